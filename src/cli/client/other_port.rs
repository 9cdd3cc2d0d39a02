//! Recognises addresses that are not a node's peer port, and suggests the right one.

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::time::Duration;

use packmaster_server::config::host_and_port;

/// How long a command waits for each answer. It has already failed, and only looks for better advice.
pub const PROBE_TIMEOUT: Duration = Duration::from_millis(300);
/// The usual distance from the Durus port, and from the HTTP port, to the peer port (as in the playground).
const DURUS_TO_PEER_PORT_OFFSET: i32 = 1000;
const HTTP_TO_PEER_PORT_OFFSET: i32 = -1000;

/// What listens at `address`, if it is another port of a node. `node` is the address as the user wrote it. Called when
/// the answer was not that of a peer port.
pub fn explain_wrong_port(node: &str, address: &SocketAddr, patience: Duration) -> Option<String> {
    let probe = |question: &[u8]| probe_port(address, question, patience);
    // A Durus server answers with its protocol version.
    let (what, distance) = if probe(b"V\0\0\0\x01")?.starts_with(&[0, 0, 0]) {
        ("Durus clients", DURUS_TO_PEER_PORT_OFFSET)
    } else if probe(b"GET /health HTTP/1.0\r\n\r\n")?.starts_with(b"HTTP/") {
        ("status pages (HTTP)", HTTP_TO_PEER_PORT_OFFSET)
    } else {
        return None;
    };
    let (host, port) = host_and_port(node)?;
    let meant = i32::from(port) + distance;
    Some(format!(
        "this is the port for {what}; ctl needs the peer port (`peer` in the configuration), which is usually \
         {host}:{meant}"
    ))
}

/// Sends `question` and returns the beginning of the answer.
fn probe_port(address: &SocketAddr, question: &[u8], patience: Duration) -> Option<Vec<u8>> {
    let mut stream = TcpStream::connect_timeout(address, patience).ok()?;
    stream.set_read_timeout(Some(patience)).ok()?;
    stream.write_all(question).ok()?;
    let mut answer = vec![0; 5];
    // A timeout or an error gives an empty answer, so that the caller tries the next protocol.
    let len = stream.read(&mut answer).unwrap_or(0);
    answer.truncate(len);
    Some(answer)
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;

    use super::*;

    /// Opens a port that gives this answer to this question.
    fn port(question: &'static [u8], answer: &'static [u8]) -> SocketAddr {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap();
        std::thread::spawn(move || {
            for stream in listener.incoming() {
                let mut stream = stream.unwrap();
                let mut heard = vec![0; question.len()];
                if stream.read_exact(&mut heard).is_ok() && heard == question {
                    stream.write_all(answer).unwrap();
                }
            }
        });
        address
    }

    #[test]
    fn other_ports_are_recognised() {
        // A limit against hangs: these ports answer or close at once.
        let recognise =
            |node, address: &_| explain_wrong_port(node, address, crate::TEST_WAIT_LIMIT);
        let durus = recognise("db1:2972", &port(b"V\0\0\0\x01", &[0, 0, 0, 1])).unwrap();
        assert!(durus.contains("for Durus clients") && durus.ends_with("db1:3972"), "{durus}");
        let http = recognise("db1:4972", &port(b"GET /", b"HTTP/1.1 200 OK")).unwrap();
        assert!(http.contains("(HTTP)") && http.ends_with("db1:3972"), "{http}");
        assert_eq!(recognise("db1:5", &port(b"?", b"!")), None);
    }
}
