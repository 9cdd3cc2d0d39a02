//! Finds the user, the process and the program of a Durus client on this host.
//!
//! A client is served only once it has its name, so that its first commit has the whole author too. Of a TCP socket the
//! kernel tells only the user. Its process is searched among those whose open files this one may list.

use std::collections::HashMap;
use std::net::SocketAddr;
use std::sync::{LazyLock, Mutex};
use std::time::{Duration, Instant};

use rustix::process::{Pid, geteuid, getpid};

use crate::config::HostSystemFiles;
use crate::net::bind::AcceptedStream;
use crate::net::loopback_user::{LocalSocket, ask_kernel};
use crate::procfs;
use crate::system::{lock, user_name};

/// A client whose name takes longer is served without it. A user database or another process may hang.
const LOOKUP_LIMIT: Duration = Duration::from_secs(2);
const PROGRAM_CHARS_MAX: usize = 40;
const REMEMBERED_SOCKETS_MAX: usize = 1 << 16;

/// One lookup runs at a time, so that a crowd of clients takes one thread.
static FINDER: LazyLock<tokio::sync::Mutex<Finder>> = LazyLock::new(Default::default);
static LOOKUP_BEGAN: Mutex<Option<Instant>> = Mutex::new(None);

/// What an accepted socket tells about a client on this host.
#[derive(Clone, Copy)]
pub(super) enum LocalClient {
    Unix { uid: u32, pid: Option<Pid> },
    Tcp { client: SocketAddr, server: SocketAddr },
}

impl LocalClient {
    pub fn of(stream: &AcceptedStream) -> Option<LocalClient> {
        match stream {
            AcceptedStream::Unix(stream) => {
                let peer = stream.peer_cred().ok()?;
                Some(LocalClient::Unix { uid: peer.uid(), pid: peer.pid().and_then(Pid::from_raw) })
            }
            AcceptedStream::Tcp(stream) => {
                let (client, server) = (stream.peer_addr().ok()?, stream.local_addr().ok()?);
                let is_local =
                    client.ip().to_canonical().is_loopback() || client.ip() == server.ip();
                is_local.then_some(LocalClient::Tcp { client, server })
            }
        }
    }
}

/// Adds what this host tells about the client to `from`, which its listener has described it by.
pub(super) async fn complete(from: String, local: Option<LocalClient>) -> String {
    let is_stuck = lock(&LOOKUP_BEGAN).is_some_and(|began| began.elapsed() > LOOKUP_LIMIT);
    let Some(local) = local.filter(|_| !is_stuck) else { return from };
    let look_up = async {
        let mut finder = FINDER.lock().await;
        let describe = move || {
            *lock(&LOOKUP_BEGAN) = Some(Instant::now());
            let process = finder.describe(local);
            *lock(&LOOKUP_BEGAN) = None;
            process
        };
        tokio::task::spawn_blocking(describe).await.ok()?
    };
    match (tokio::time::timeout(LOOKUP_LIMIT, look_up).await, local) {
        (Ok(Some(process)), LocalClient::Unix { .. }) => process,
        (Ok(Some(process)), LocalClient::Tcp { .. }) => format!("{from}, {process}"),
        _ => from,
    }
}

#[derive(Default)]
struct Finder {
    /// The sockets that earlier searches have passed, by inode. Clients often arrive together.
    pids_by_socket: HashMap<u32, Pid>,
    last_found: Option<Pid>,
}

impl Finder {
    fn describe(&mut self, client: LocalClient) -> Option<String> {
        let (uid, pid) = match client {
            LocalClient::Unix { uid, pid } => (uid, pid),
            LocalClient::Tcp { client, server } => {
                let LocalSocket { uid, inode } = ask_kernel(client, server).ok()??;
                let may_search = geteuid().is_root() || geteuid().as_raw() == uid;
                (uid, may_search.then(|| self.process_with_socket(inode)).flatten())
            }
        };
        let process = pid.map_or("a process".to_owned(), |pid| format!("process {pid}"));
        let program = pid.and_then(procfs::command_line).and_then(|line| program_of(&line));
        let program = program.map_or_default(|program| format!(" ({program})"));
        Some(format!("{process} of user {}@{}{program}", user_name(uid), HostSystemFiles::name()))
    }

    /// Tries the process of the previous client, and then the newest processes and their newest files first.
    fn process_with_socket(&mut self, inode: u32) -> Option<Pid> {
        if let Some(pid) = self.pids_by_socket.remove(&inode) {
            return Some(pid);
        }
        if self.pids_by_socket.len() > REMEMBERED_SOCKETS_MAX {
            self.pids_by_socket.clear();
        }
        let others =
            std::iter::once_with(|| Vec::from_iter(procfs::pids()).into_iter().rev()).flatten();
        for pid in self.last_found.into_iter().chain(others).filter(|pid| *pid != getpid()) {
            for socket in procfs::socket_inodes(pid) {
                if socket == inode {
                    self.last_found = Some(pid);
                    return Some(pid);
                }
                self.pids_by_socket.insert(socket, pid);
            }
        }
        None
    }
}

/// The name of the program, or of the script or module that Python runs. Other arguments may be secret.
fn program_of(command_line: &[u8]) -> Option<String> {
    let line = String::from_utf8_lossy(command_line);
    let mut words = line.split('\0').filter(|word| !word.is_empty());
    let file_name = |path: &str| path.rsplit('/').next().unwrap_or(path).to_owned();
    // A process may have written a title, or its whole command, over its first argument.
    let mut program = file_name(words.next()?.split(' ').next()?);
    let is_python = ["python", "pypy"].iter().any(|name| program.starts_with(name));
    while let Some(word) = words.next().filter(|_| is_python) {
        let Some(options) = word.strip_prefix('-') else {
            program = file_name(word);
            break;
        };
        let Some(at) = options.find(['c', 'm', 'W', 'X']).filter(|_| !options.starts_with('-'))
        else {
            if options.is_empty() { break } else { continue }
        };
        let value =
            Some(&options[at + 1..]).filter(|value| !value.is_empty()).or_else(|| words.next());
        match &options[at..=at] {
            "m" => program = value?.to_owned(),
            "c" => {}
            _ => continue,
        }
        break;
    }
    Some(program.trim_end_matches(':').chars().take(PROGRAM_CHARS_MAX).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_program_is_named_without_its_arguments() {
        for (line, program) in [
            ("/usr/bin/python3|/srv/app/worker.py|--password|x", "worker.py"),
            ("python3.14|-u|-X|dev|-Werror|jobs.py", "jobs.py"),
            ("python|-um|celery|worker", "celery"),
            ("python|-mshop.cron", "shop.cron"),
            ("python|-c|print('/secret')", "python"),
            ("python|-|secret", "python"),
            ("python", "python"),
            ("gunicorn: worker [shop]|||", "gunicorn"),
            ("/usr/bin/uwsgi|--ini|shop.ini", "uwsgi"),
        ] {
            assert_eq!(program_of(line.replace('|', "\0").as_bytes()).as_deref(), Some(program));
        }
        assert_eq!(program_of(b""), None);
    }
}
