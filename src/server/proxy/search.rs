//! Finds the proxies of this host by their status sockets.
//!
//! Only a proxy's answer says where it listens. So all proxies are asked at once, and a frozen one delays no other.

use std::collections::BTreeSet;
use std::io::{BufRead, BufReader, Read};
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{SocketAddr, UnixStream};
use std::sync::mpsc;
use std::time::{Duration, Instant};

use super::monitor::{ProxyStatusReport, STATUS_SOCKET_PREFIX};

pub(super) const ANSWER_BYTES_MAX: u64 = 1 << 20;
const ANSWER_TIMEOUT: Duration = Duration::from_secs(2);
/// When the proxy at an address has answered, a draining proxy with the same address has this much more time.
const PREDECESSOR_WITHIN: Duration = Duration::from_millis(300);
const NO_ANSWER_MESSAGE: &str =
    "a proxy does not answer. To find its process: ss -lxp | grep packmaster-proxy";

/// A proxy's report, and the connection on which a reload can be requested.
type FoundProxy = (ProxyStatusReport, UnixStream);

/// The answers of the proxies, in the order of their arrival. A proxy that is silent until `deadline` yields an error.
struct Answers {
    /// `None` comes from a proxy that has ended since the sockets were listed.
    receiver: mpsc::Receiver<Option<Result<FoundProxy, String>>>,
    pending_count: usize,
    deadline: Instant,
}

impl Answers {
    fn query_all(sockets: BTreeSet<String>) -> Answers {
        let (sender, receiver) = mpsc::channel();
        let pending_count = sockets.len();
        for name in sockets {
            let sender = sender.clone();
            // Without its thread, a proxy counts as silent. The send fails if nobody waits any longer.
            let _ = std::thread::Builder::new()
                .spawn(move || _ = sender.send(query_proxy_status(&name)));
        }
        Answers { receiver, pending_count, deadline: Instant::now() + ANSWER_TIMEOUT }
    }
}

impl Iterator for Answers {
    type Item = Result<FoundProxy, String>;

    fn next(&mut self) -> Option<Self::Item> {
        while self.pending_count > 0 {
            self.pending_count -= 1;
            let patience = self.deadline.saturating_duration_since(Instant::now());
            match self.receiver.recv_timeout(patience) {
                Ok(None) => {}
                Ok(answer) => return answer,
                Err(_) => return Some(Err(NO_ANSWER_MESSAGE.to_owned())),
            }
        }
        None
    }
}

fn status_socket_names() -> BTreeSet<String> {
    let all = std::fs::read("/proc/self/net/unix").unwrap_or_default();
    let all = String::from_utf8_lossy(&all);
    let names = all.lines().filter_map(|line| Some(line.rsplit_once(" @")?.1));
    names.filter(|name| name.starts_with(STATUS_SOCKET_PREFIX)).map(str::to_owned).collect()
}

fn query_proxy_status(socket: &str) -> Option<Result<FoundProxy, String>> {
    let stream = UnixStream::connect_addr(&SocketAddr::from_abstract_name(socket).ok()?).ok()?;
    Some(read_report(&stream).map(|report| (report, stream)))
}

fn read_report(stream: &UnixStream) -> Result<ProxyStatusReport, String> {
    let mut json = String::new();
    let mut lines = BufReader::new(stream.take(ANSWER_BYTES_MAX));
    match stream.set_read_timeout(Some(ANSWER_TIMEOUT)).and_then(|()| lines.read_line(&mut json)) {
        Ok(0) => {
            crate::sudo::note_needs_root();
            Err("a proxy of another user runs here: use sudo".into())
        }
        Ok(_) => serde_json::from_str(&json)
            .map_err(|error| format!("a proxy's answer is invalid: {error}")),
        Err(_) => Err(NO_ANSWER_MESSAGE.to_owned()),
    }
}

fn listens_on(report: &ProxyStatusReport, address: &str) -> bool {
    report.listeners.iter().any(|own| own == address || own.ends_with(&format!("({address})")))
}

pub(super) fn report_of_pid(pid: u32) -> Option<ProxyStatusReport> {
    let mut reports = Answers::query_all(status_socket_names()).flatten().map(|(report, _)| report);
    reports.find(|report| report.pid == pid)
}

/// The proxies that listen on this address or on any, and why others may be missing.
pub(super) fn find_local_proxies(address: Option<&str>) -> (Vec<FoundProxy>, Vec<String>) {
    let mut found = Vec::new();
    let mut errors = Vec::new();
    let mut answers = Answers::query_all(status_socket_names());
    while let Some(answer) = answers.next() {
        match (answer, address) {
            (Ok(proxy), None) => found.push(proxy),
            (Ok((report, stream)), Some(address)) if listens_on(&report, address) => {
                if !report.status.draining {
                    answers.deadline = answers.deadline.min(Instant::now() + PREDECESSOR_WITHIN);
                }
                found.push((report, stream));
            }
            (Ok(_), Some(_)) => {}
            (Err(why), _) => errors.push(why),
        }
    }
    if address.is_some() && !found.is_empty() {
        errors.clear();
    }
    if found.is_empty() && errors.is_empty() {
        let place = address.map_or("runs on this host".to_owned(), |address| {
            format!("of this host listens on {address}")
        });
        errors.push(format!(
            "no proxy {place}. A proxy with a systemd socket starts when its first client connects. To start a proxy, \
             see: packmaster proxy --help"
        ));
    }
    found.sort_by_key(|(report, _)| report.pid);
    (found, errors)
}
