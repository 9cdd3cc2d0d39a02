//! Finds the proxies of this host by their status sockets.
//!
//! Only a proxy's answer says where it listens. So all proxies are asked at once, and a frozen one delays no other.

use std::io::{BufRead, BufReader, ErrorKind, Read};
use std::os::unix::net::UnixStream;
use std::sync::mpsc;
use std::time::{Duration, Instant};

use super::monitor::{ProxyStatusReport, STATUS_SOCKET_PREFIX};
use crate::enrolment::findable;

pub(super) const ANSWER_BYTES_MAX: u64 = 1 << 20;
const ANSWER_TIMEOUT: Duration = Duration::from_secs(2);
/// When the proxy at an address has answered, a draining proxy with the same address has this much more time.
const PREDECESSOR_WITHIN: Duration = Duration::from_millis(300);
const NO_ANSWER_MESSAGE: &str =
    "a proxy does not answer. To find its process: ss -lxp | grep packmaster-proxy";

/// A proxy's report, and the connection on which a reload can be requested.
type FoundProxy = (ProxyStatusReport, UnixStream);

/// Asks all proxies. Each answers within `ANSWER_TIMEOUT`, or yields an error.
fn query_all() -> mpsc::Receiver<Result<FoundProxy, String>> {
    let (sender, receiver) = mpsc::channel();
    for socket in findable::list_sockets(STATUS_SOCKET_PREFIX) {
        let sender = sender.clone();
        // The send fails if nobody waits any longer.
        std::thread::spawn(move || match findable::connect(&socket) {
            Ok(stream) => _ = sender.send(read_report(&stream).map(|report| (report, stream))),
            // The proxy has ended since the sockets were listed.
            Err(error) if error.kind() == ErrorKind::ConnectionRefused => {}
            Err(_) => _ = sender.send(Err(NO_ANSWER_MESSAGE.to_owned())),
        });
    }
    receiver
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
    query_all().into_iter().flatten().map(|(report, _)| report).find(|report| report.pid == pid)
}

/// The proxies that listen on this address or on any, and why others may be missing.
pub(super) fn find_local_proxies(address: Option<&str>) -> (Vec<FoundProxy>, Vec<String>) {
    let mut found = Vec::new();
    let mut errors = Vec::new();
    let answers = query_all();
    let mut deadline = Instant::now() + 2 * ANSWER_TIMEOUT;
    while let Ok(answer) = answers.recv_timeout(deadline.duration_since(Instant::now())) {
        match (answer, address) {
            (Ok(proxy), None) => found.push(proxy),
            (Ok((report, stream)), Some(address)) if listens_on(&report, address) => {
                if !report.status.draining {
                    deadline = deadline.min(Instant::now() + PREDECESSOR_WITHIN);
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
