//! A source on another host: a node of a cluster, or `packmaster source` started by ssh.
//!
//! Both use the protocol of ctl: a hello in each direction, then requests and replies. Several reads are open at a
//! time, so that distance does not slow the copy down.

use std::collections::VecDeque;
use std::fmt::Display;
use std::io::{Read, Write};
use std::ops::Range;
use std::process::{Child, Command, Stdio};
use std::thread::sleep;
use std::time::{Duration, Instant};

use bytes::{Buf, Bytes};
use packmaster_core::admin::model::Status;
use packmaster_core::admin::render::shell::quoted;
use packmaster_core::replica::{FileOffer, Provenance, Source, SourceError};
use packmaster_core::types::Chain;
use packmaster_proto::admin::admin_request::Verb;
use packmaster_proto::admin::{
    AdminReply, AdminRequest, HashFile, ListFiles, ListLag, OfferedFile, Outcome, ReadFile,
    RefusalCode, WaitFiles,
};
use packmaster_proto::control::Hello;
use packmaster_server::security::Stream;

use crate::client;
use crate::client::GreetingError::{Failed, Starting, TurnedAway, Unreachable};

type Result<T, E = SourceError> = std::result::Result<T, E>;

pub const READ_REQUEST_BYTES: u32 = 1 << 20;
const READ_AHEAD_BYTES: u64 = 8 << 20;
/// How often a node is asked whether it has new data.
const NEW_DATA_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// A node that does not greet within this time counts as unreachable.
const HELLO_TIMEOUT: Duration = Duration::from_secs(10);
/// A node that sends nothing for this long after a read counts as lost. Its disk may be busy.
const READ_REPLY_TIMEOUT: Duration = Duration::from_secs(15);
/// The silence limit for requests other than reads. A node that cannot reach a majority says so within about 2 s.
const REPLY_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a process may take to exit after its input was closed.
const SSH_EXIT_TIMEOUT: Duration = Duration::from_secs(2);

enum Transport {
    Node(Stream),
    Ssh(Child),
}

impl Read for Transport {
    fn read(&mut self, buf: &mut [u8]) -> std::io::Result<usize> {
        match self {
            Transport::Node(stream) => stream.read(buf),
            Transport::Ssh(child) => child.stdout.as_mut().map_or(Ok(0), |out| out.read(buf)),
        }
    }
}

impl Write for Transport {
    fn write(&mut self, buf: &[u8]) -> std::io::Result<usize> {
        match self {
            Transport::Node(stream) => stream.write(buf),
            Transport::Ssh(child) => child.stdin.as_mut().map_or(Ok(0), |input| input.write(buf)),
        }
    }

    fn flush(&mut self) -> std::io::Result<()> {
        match self {
            Transport::Node(stream) => stream.flush(),
            Transport::Ssh(child) => child.stdin.as_mut().map_or(Ok(()), Write::flush),
        }
    }
}

impl Drop for Transport {
    fn drop(&mut self) {
        match self {
            Transport::Node(stream) => stream.close(),
            Transport::Ssh(child) => {
                drop(child.stdin.take());
                if wait_for_exit_code(child, SSH_EXIT_TIMEOUT).is_none() {
                    // The process hangs on a dead connection.
                    let _ = child.kill();
                    let _ = child.wait();
                }
            }
        }
    }
}

/// The exit status, if the process exits within that time.
fn wait_for_exit_code(child: &mut Child, within: Duration) -> Option<i32> {
    let until = Instant::now() + within;
    loop {
        match child.try_wait() {
            Ok(Some(status)) => return Some(status.code().unwrap_or(-1)),
            Ok(None) if Instant::now() < until => sleep(Duration::from_millis(5)),
            _ => return None,
        }
    }
}

/// A connection to a remote source: a node, or `packmaster source` over ssh.
pub struct RemoteSource {
    transport: Transport,
    /// Name of the source in messages.
    display_name: String,
    pub(super) received_hello: Hello,
    /// The node has refused the last request because of the user's role.
    pub(super) was_refused_for_role: bool,
    /// The node has refused the last request because it must first catch up.
    pub(super) reported_lag: Option<ListLag>,
    /// As in `ListFiles`. It counts for one request.
    pub(super) ticket: u64,
    last_request_id: u64,
    /// Reads that are not answered yet: number of the request, offset and length.
    outstanding_reads: VecDeque<(u64, u64, u32)>,
    /// File and offset of the next byte to be received.
    next_read_position: (u32, u64),
    buffered_reply_data: Bytes,
    /// The node should offer all the data that it has, without asking a majority.
    pub allow_stale: bool,
    last_listing_provenance: Option<Provenance>,
    /// What `packmaster source` has said about its file with the last listing.
    obsolete_notice: Option<String>,
}

fn greeting_error(address: &str, error: client::GreetingError) -> SourceError {
    match error {
        Unreachable(why)
        | Failed(why)
        | Starting(why)
        | client::GreetingError::OtherVersion(why) => {
            SourceError::Lost(format!("{address}: {why}"))
        }
        TurnedAway(why) => SourceError::Refused(format!("{address}: {why}")),
    }
}

impl RemoteSource {
    /// Connects to a node, by its peer address. Without a certificate, a client of a node on this host connects through
    /// that node.
    pub fn connect_to_node(client: &client::Client, address: &str) -> Result<RemoteSource> {
        let greeted = client.only(address).greet_for_hello(address, Instant::now() + HELLO_TIMEOUT);
        let (stream, received_hello) = greeted.map_err(|why| greeting_error(address, why))?;
        let source = RemoteSource::from_transport(Transport::Node(stream), address);
        Ok(RemoteSource { received_hello, ..source })
    }

    /// Opens a file on another host. `ssh` is the system's command with its options, and `packmaster` the command to
    /// run on that host.
    pub fn connect_by_ssh(ssh: &str, host: &str, packmaster: &str, file: &str) -> Result<Self> {
        let mut words = split_ssh_command(ssh)?.into_iter();
        let program = words.next().unwrap_or_else(|| "ssh".to_owned());
        let mut command = Command::new(&program);
        command.args(words);
        if program.rsplit('/').next() == Some("ssh") {
            // A dead connection is noticed after 15 s.
            command.args(["-o", "ServerAliveInterval=5", "-o", "ServerAliveCountMax=3"]);
        }
        command.args(["--", host]).arg(format!("{packmaster} source {}", quote_remote_path(file)));
        let child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn();
        let child = child
            .map_err(|error| SourceError::Refused(format!("cannot run {program}: {error}")))?;
        let mut transport = Transport::Ssh(child);
        if let Err(why) = client::exchange_hellos(&mut transport) {
            return Err(explain_missing_hello(&mut transport, host, packmaster, &why.to_string()));
        }
        Ok(RemoteSource::from_transport(transport, host))
    }

    fn from_transport(transport: Transport, name: &str) -> RemoteSource {
        RemoteSource {
            transport,
            display_name: name.to_owned(),
            received_hello: Hello::default(),
            was_refused_for_role: false,
            reported_lag: None,
            ticket: 0,
            last_request_id: 0,
            outstanding_reads: VecDeque::new(),
            next_read_position: (0, 0),
            buffered_reply_data: Bytes::new(),
            allow_stale: false,
            last_listing_provenance: None,
            obsolete_notice: None,
        }
    }

    /// The cluster as the node sees it.
    pub(super) fn fetch_cluster_status(&mut self) -> Result<Status> {
        let reply = self.request_and_wait(Verb::Status(Default::default()))?;
        packmaster_server::telemetry::parse_status(&reply.json)
            .map_err(|error| self.source_lost_error(format!("cannot read its status ({error})")))
    }

    pub(super) fn source_lost_error(&self, why: impl Display) -> SourceError {
        SourceError::Lost(format!("{}: {why}", self.display_name))
    }

    fn send_request(&mut self, verb: Verb) -> Result<u64> {
        self.last_request_id += 1;
        let id = self.last_request_id;
        let request = AdminRequest { id, verb: Some(verb), ..Default::default() };
        client::send(&mut self.transport, &request).map_err(|why| self.source_lost_error(why))?;
        Ok(id)
    }

    fn receive_reply(&mut self, id: u64, silence_max: Duration) -> Result<AdminReply> {
        if let Transport::Node(stream) = &self.transport {
            stream.set_read_timeout(silence_max).map_err(|error| self.source_lost_error(error))?;
        }
        let reply: AdminReply =
            client::receive(&mut self.transport).map_err(|why| self.source_lost_error(why))?;
        if reply.id != id {
            return Err(self.source_lost_error("answered a different request"));
        }
        self.was_refused_for_role = reply.refusal_code() == RefusalCode::RoleTooLow;
        self.reported_lag = reply.list_lag.as_deref().copied();
        match reply.outcome() {
            Outcome::Done => Ok(reply),
            Outcome::Refused => Err(SourceError::Refused(reply.message)),
            Outcome::Unknown | Outcome::Elsewhere => Err(self.source_lost_error(&reply.message)),
        }
    }

    fn request_and_wait(&mut self, verb: Verb) -> Result<AdminReply> {
        self.discard_outstanding_reads()?;
        let id = self.send_request(verb)?;
        self.receive_reply(id, REPLY_TIMEOUT)
    }

    /// Receives and discards the answers to all outstanding reads.
    fn discard_outstanding_reads(&mut self) -> Result<()> {
        self.buffered_reply_data = Bytes::new();
        while let Some((id, ..)) = self.outstanding_reads.pop_front() {
            self.receive_reply(id, READ_REPLY_TIMEOUT)?;
        }
        Ok(())
    }

    /// Sends more read requests until enough are outstanding.
    fn send_read_ahead_requests(&mut self, upto: u64) -> Result<()> {
        let (file, next) = self.next_read_position;
        loop {
            let last = self.outstanding_reads.back();
            let offset = last.map_or(next, |(_, offset, len)| offset + u64::from(*len));
            if offset >= upto || offset >= next + READ_AHEAD_BYTES {
                return Ok(());
            }
            let len = (upto - offset).min(u64::from(READ_REQUEST_BYTES)) as u32;
            let read = ReadFile { file, offset, len, ..ReadFile::default() };
            let id = self.send_request(Verb::ReadFile(read))?;
            self.outstanding_reads.push_back((id, offset, len));
        }
    }
}

/// Splits the value of `--ssh` as a shell does. No shell sees it, so a leading `~/` is expanded here.
fn split_ssh_command(command: &str) -> Result<Vec<String>> {
    let words = shlex::split(command).ok_or_else(|| {
        SourceError::Refused(format!("--ssh has a quote that is not closed: {command}"))
    })?;
    let expand = |word: String| match (word.strip_prefix("~/"), std::env::home_dir()) {
        (Some(below), Some(home)) => home.join(below).to_string_lossy().into_owned(),
        _ => word,
    };
    Ok(words.into_iter().map(expand).collect())
}

/// A path as one word for the remote shell, which expands a leading `~/` or `~user/` and nothing else.
fn quote_remote_path(path: &str) -> String {
    let is_home = |first: &str| {
        let is_of_name = |c: char| c.is_ascii_alphanumeric() || "._-".contains(c);
        first.strip_prefix('~').is_some_and(|user| user.chars().all(is_of_name))
    };
    match path.split_once('/') {
        Some((home, below)) if is_home(home) => format!("{home}/{}", quoted(below)),
        _ if path.starts_with('-') => quoted(&format!("./{path}")),
        _ => quoted(path),
    }
}

fn explain_missing_hello(
    ssh: &mut Transport,
    host: &str,
    packmaster: &str,
    why: &str,
) -> SourceError {
    let status = match ssh {
        Transport::Ssh(child) => wait_for_exit_code(child, SSH_EXIT_TIMEOUT),
        Transport::Node(_) => None,
    };
    match status {
        Some(127) => SourceError::Refused(format!(
            "{packmaster} was not found on {host}: install it there, or give its path with --remote-command \
             /PATH/packmaster"
        )),
        Some(1 | 2 | 126) => {
            SourceError::Refused(format!("{packmaster} on {host} refused, see above"))
        }
        // ssh itself has reported the reason, or one of the processes was killed.
        Some(_) => SourceError::Lost(format!("ssh could not reach packmaster on {host}")),
        None => SourceError::Refused(format!(
            "the answer from {host} is not from packmaster ({why}): check whether its shell prints something at every \
             login"
        )),
    }
}

impl Source for RemoteSource {
    fn files(&mut self) -> Result<Vec<FileOffer>> {
        let ticket = std::mem::take(&mut self.ticket);
        let list = ListFiles { allow_stale: self.allow_stale, ticket, ..ListFiles::default() };
        self.reported_lag = None;
        let reply = self.request_and_wait(Verb::ListFiles(list))?;
        self.last_listing_provenance = reply.provenance.map(Provenance::from);
        let is_of_file = matches!(self.transport, Transport::Ssh(_));
        self.obsolete_notice = Some(reply.message).filter(|text| is_of_file && !text.is_empty());
        let offer = |OfferedFile { id, name, identity, len }| FileOffer { id, name, identity, len };
        Ok(reply.files.into_iter().map(offer).collect())
    }

    fn provenance(&self) -> Option<Provenance> {
        self.last_listing_provenance.clone()
    }

    fn obsolete_notice(&self) -> Option<String> {
        self.obsolete_notice.clone()
    }

    fn read(&mut self, file: u32, offset: u64, mut buf: &mut [u8], upto: u64) -> Result<()> {
        if self.next_read_position != (file, offset) {
            self.discard_outstanding_reads()?;
            self.next_read_position = (file, offset);
        }
        let upto = upto.max(offset + buf.len() as u64);
        while !buf.is_empty() {
            if self.buffered_reply_data.is_empty() {
                // An earlier answer was shorter than requested, so the next outstanding read would leave a gap.
                let next_read = self.outstanding_reads.front();
                if next_read.is_some_and(|(_, offset, _)| *offset != self.next_read_position.1) {
                    self.discard_outstanding_reads()?;
                }
                self.send_read_ahead_requests(upto)?;
                let (id, ..) =
                    self.outstanding_reads.pop_front().expect("there is something to read");
                self.buffered_reply_data = self.receive_reply(id, READ_REPLY_TIMEOUT)?.data;
                if self.buffered_reply_data.is_empty() {
                    return Err(self.source_lost_error("has less data than it reported"));
                }
            }
            let len = buf.len().min(self.buffered_reply_data.len());
            let (now, later) = buf.split_at_mut(len);
            self.buffered_reply_data.copy_to_slice(now);
            self.next_read_position.1 += len as u64;
            buf = later;
        }
        Ok(())
    }

    fn hashes(&mut self, file: u32, range: Range<u64>, piece: u64) -> Result<Option<Vec<Chain>>> {
        let Range { start: from, end: to } = range;
        let data = self.request_and_wait(Verb::HashFile(HashFile { file, from, to, piece }))?.data;
        let (hashes, rest) = data.as_chunks::<{ Chain::LEN }>();
        if from < to && data.is_empty() {
            return Ok(None);
        }
        if rest.is_empty() && hashes.len() as u64 == (to - from).div_ceil(piece.max(1)) {
            Ok(Some(hashes.iter().map(|hash| Chain(*hash)).collect()))
        } else {
            Err(self.source_lost_error("sent different hashes than requested"))
        }
    }

    fn wait(&mut self, within: Duration) -> Result<()> {
        match &self.transport {
            Transport::Node(_) => sleep(NEW_DATA_POLL_INTERVAL.min(within)),
            Transport::Ssh(_) => {
                let within_ms = within.as_millis().min(u32::MAX.into()) as u32;
                self.request_and_wait(Verb::WaitFiles(WaitFiles { within_ms }))?;
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_remote_shell_expands_only_a_home_directory() {
        for (path, word) in [
            ("~/site.durus", "~/site.durus"),
            ("~durus/my site", "~durus/'my site'"),
            ("/srv/~/a b", "'/srv/~/a b'"),
            ("~a b/site", "'~a b/site'"),
            ("-site", "./-site"),
        ] {
            assert_eq!(quote_remote_path(path), word);
        }
    }

    #[test]
    fn the_ssh_command_is_split_as_by_a_shell() {
        let words = split_ssh_command("ssh -o 'ConnectTimeout 5' -F ~/config").unwrap();
        let config = std::env::home_dir().unwrap().join("config");
        assert_eq!(words, ["ssh", "-o", "ConnectTimeout 5", "-F", config.to_str().unwrap()]);
        assert!(split_ssh_command("ssh -o 'Port").unwrap_err().to_string().contains("not closed"));
    }
}
