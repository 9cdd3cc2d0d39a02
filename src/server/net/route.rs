//! Connects to a peer at HOST:PORT, where HOST can be a name with several addresses.
//!
//! All addresses are tried, each a moment after the previous one, and the first that answers is used (RFC 8305, "Happy
//! Eyeballs"). So an address that does not answer does not block the others. Resolving a name has its own time limit,
//! since a resolver waits seconds for each of its servers; in the meantime the last working address is tried. If
//! something other than the peer accepts connections at an address, the other addresses are tried first.

use std::io;
use std::net::SocketAddr;
use std::sync::Mutex;
use std::time::Duration;

use packmaster_proto::control::OddityKind;
use tokio::net::{TcpStream, lookup_host};
use tokio::task::{JoinHandle, JoinSet};
use tokio::time::{sleep, timeout};

use super::sockets::tune;
use crate::system::lock;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
const NEXT_ADDRESS_DELAY: Duration = Duration::from_millis(250);
/// Time before the second attempt of `PeerConnector::race_with_refusal_probe`.
const REFUSAL_PROBE_DELAY: Duration = Duration::from_millis(2);
/// Longer than a resolver needs if its first servers do not answer (resolv.conf: 5 s for each, twice).
const DNS_TIMEOUT: Duration = Duration::from_secs(30);
/// The time limit for resolving a name if a working address is already known.
const DNS_TIMEOUT_WITH_FALLBACK: Duration = Duration::from_millis(200);
const SILENT_ADDRESSES_MAX: usize = 8;

/// Why an attempt to connect to a peer has failed.
#[derive(Debug, PartialEq)]
pub(crate) enum ConnectFailure {
    /// All addresses of the peer refuse, so it is not running.
    Refused,
    /// A new process answers, which has no core yet. So the previous process has exited.
    Starting,
    /// The connection was accepted and then closed without an answer.
    Reset(String),
    /// The peer answers but refuses this connection.
    TurnedAway(OddityKind, String),
    /// The process that answers has a certificate of a CA that this side does not trust.
    OtherAuthority(OddityKind, String),
    /// The connection was accepted, but no usable answer came.
    Unusable(String),
    Other(String),
}

impl ConnectFailure {
    fn combined_with(self, other: ConnectFailure) -> ConnectFailure {
        match (self, other) {
            (ConnectFailure::Refused, other) => other,
            (failure, ConnectFailure::Refused) => failure,
            (ConnectFailure::Other(one), ConnectFailure::Other(two)) => {
                ConnectFailure::Other(format!("{one}; {two}"))
            }
            (failure, _) => failure,
        }
    }
}

impl From<io::Error> for ConnectFailure {
    fn from(error: io::Error) -> ConnectFailure {
        match error.kind() {
            io::ErrorKind::ConnectionRefused => ConnectFailure::Refused,
            io::ErrorKind::ConnectionReset | io::ErrorKind::BrokenPipe => {
                ConnectFailure::Reset(error.to_string())
            }
            _ => ConnectFailure::Other(error.to_string()),
        }
    }
}

type LookUp = JoinHandle<io::Result<Vec<SocketAddr>>>;

/// Opens connections to one HOST:PORT, and remembers which of the host's addresses has worked.
pub(crate) struct PeerConnector {
    address: String,
    state: Mutex<PeerConnectorState>,
}

/// What earlier attempts to connect have found out about a host's addresses.
#[derive(Default)]
struct PeerConnectorState {
    /// A name look-up in progress. It may take longer than one attempt to connect waits for it.
    pending_dns_lookup: Option<LookUp>,
    last_working_address: Option<SocketAddr>,
    /// Addresses that accepted a connection but sent no hello. They are tried last, the newest at the very end.
    silent_addresses: Vec<SocketAddr>,
}

impl PeerConnector {
    pub fn new(address: &str) -> PeerConnector {
        PeerConnector { address: address.to_string(), state: Mutex::default() }
    }

    pub async fn connect(&self) -> Result<TcpStream, ConnectFailure> {
        let mut addresses = self.resolve_addresses().await?;
        let silent = lock(&self.state).silent_addresses.clone();
        addresses.sort_by_key(|address| silent.iter().position(|mute| mute == address));
        let (stream, address) = connect_to_first_answering(addresses).await?;
        lock(&self.state).last_working_address = Some(address);
        Ok(stream)
    }

    /// Runs an attempt to connect to a peer whose connection was just lost. If it takes long, a second attempt checks
    /// whether the port refuses. The first one's packet may have been dropped, and TCP resends it only after a second.
    /// Or it may use the same ports as an earlier connection in TIME_WAIT, which delays the refusal by 10 ms.
    pub(crate) async fn race_with_refusal_probe<T>(
        &self,
        attempt: impl Future<Output = Result<T, ConnectFailure>>,
    ) -> Result<T, ConnectFailure> {
        let again = async {
            sleep(REFUSAL_PROBE_DELAY).await;
            self.connect().await
        };
        tokio::select! {
            ended = attempt => ended,
            Err(ConnectFailure::Refused) = again => Err(ConnectFailure::Refused),
        }
    }

    /// Records that the last connection got no hello, so that its address is tried last from now on.
    pub(crate) fn mark_last_address_silent(&self) {
        let mut state = lock(&self.state);
        let Some(address) = state.last_working_address.take() else { return };
        state.silent_addresses.retain(|mute| *mute != address);
        state.silent_addresses.push(address);
        if state.silent_addresses.len() > SILENT_ADDRESSES_MAX {
            state.silent_addresses.remove(0);
        }
    }

    /// Records that the peer answered on the last connection, and forgets the addresses that sent no hello.
    pub(crate) fn clear_silent_addresses(&self) {
        lock(&self.state).silent_addresses.clear();
    }

    async fn resolve_addresses(&self) -> Result<Vec<SocketAddr>, ConnectFailure> {
        if let Ok(address) = self.address.parse() {
            return Ok(vec![address]);
        }
        let (look_up, good) = {
            let mut state = lock(&self.state);
            (state.pending_dns_lookup.take(), state.last_working_address)
        };
        let mut look_up = look_up.unwrap_or_else(|| {
            let name = self.address.clone();
            tokio::spawn(async move { Ok(lookup_host(name).await?.collect()) })
        });
        let patience = if good.is_some() { DNS_TIMEOUT_WITH_FALLBACK } else { DNS_TIMEOUT };
        let found = match timeout(patience, &mut look_up).await {
            Ok(found) => found.expect("a look-up does not panic"),
            Err(_) => {
                lock(&self.state).pending_dns_lookup = Some(look_up);
                Err(io::Error::other(format!("no name server has answered within {patience:?}")))
            }
        };
        match (found, good) {
            (Ok(found), _) if !found.is_empty() => Ok(found),
            (_, Some(good)) => Ok(vec![good]),
            (Ok(_), None) => Err(ConnectFailure::Other("its host name has no IP address".into())),
            (Err(error), None) => {
                Err(ConnectFailure::Other(format!("cannot resolve its name: {error}")))
            }
        }
    }
}

async fn connect_to_first_answering(
    addresses: Vec<SocketAddr>,
) -> Result<(TcpStream, SocketAddr), ConnectFailure> {
    let mut attempts = JoinSet::new();
    let mut failure = ConnectFailure::Refused;
    let mut next = addresses.into_iter();
    loop {
        if let Some(address) = next.next() {
            attempts.spawn(attempt(address));
        }
        tokio::select! {
            ended = attempts.join_next() => match ended {
                Some(Ok(Ok(connected))) => return Ok(connected),
                Some(Ok(Err(other))) => failure = failure.combined_with(other),
                Some(Err(error)) => panic!("an attempt to connect: {error}"),
                None => return Err(failure),
            },
            () = sleep(NEXT_ADDRESS_DELAY), if next.len() > 0 => {}
        }
    }
}

async fn attempt(address: SocketAddr) -> Result<(TcpStream, SocketAddr), ConnectFailure> {
    let connected = timeout(CONNECT_TIMEOUT, TcpStream::connect(address)).await;
    let stream =
        connected.map_err(|_| ConnectFailure::Other(format!("{address} does not answer")))??;
    // A connection to an unused port of the ephemeral range can connect to itself.
    if stream.local_addr().ok() == stream.peer_addr().ok() {
        return Err(ConnectFailure::Refused);
    }
    tune(&stream)?;
    Ok((stream, address))
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;
    use std::task::{Context, Waker};
    use std::time::Instant;

    use super::*;

    /// An address that neither accepts nor refuses connections, since its queue is full.
    fn silent() -> (TcpListener, Vec<std::net::TcpStream>, SocketAddr) {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        rustix::net::listen(&listener, 0).unwrap();
        let address = listener.local_addr().unwrap();
        let connect = || std::net::TcpStream::connect_timeout(&address, Duration::from_millis(50));
        let held = std::iter::from_fn(|| connect().ok()).collect();
        (listener, held, address)
    }

    fn closed() -> SocketAddr {
        TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap()
    }

    #[tokio::test]
    async fn an_address_without_an_answer_does_not_block_others() {
        let (_listener, _held, silent) = silent();
        let there = TcpListener::bind("127.0.0.1:0").unwrap();
        let good = there.local_addr().unwrap();
        let began = Instant::now();
        let (_, address) = connect_to_first_answering(vec![closed(), silent, good]).await.unwrap();
        assert_eq!(address, good);
        assert!(began.elapsed() >= NEXT_ADDRESS_DELAY);
        let failure = connect_to_first_answering(vec![silent, closed()]).await.unwrap_err();
        assert_eq!(failure, ConnectFailure::Other(format!("{silent} does not answer")));
        assert_eq!(
            connect_to_first_answering(vec![closed(), closed()]).await.unwrap_err(),
            ConnectFailure::Refused
        );
    }

    #[tokio::test]
    async fn the_next_address_is_tried_before_the_previous_one_is_given_up() {
        let (_listener, _held, silent) = silent();
        let there = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let mut connecting =
            Box::pin(connect_to_first_answering(vec![silent, there.local_addr().unwrap()]));
        let mut context = Context::from_waker(Waker::noop());
        assert!(connecting.as_mut().poll(&mut context).is_pending());
        sleep(NEXT_ADDRESS_DELAY).await;
        // This is the last poll, so no attempt can begin later.
        assert!(connecting.as_mut().poll(&mut context).is_pending());
        let accepted = timeout(crate::TEST_WAIT_LIMIT, there.accept()).await;
        accepted.expect("the second address is tried").unwrap();
    }

    #[tokio::test]
    async fn a_closed_port_is_noticed_although_the_first_attempt_gets_no_answer() {
        let unanswered = std::future::pending::<Result<(), ConnectFailure>>();
        let route = PeerConnector::new(&closed().to_string());
        assert_eq!(route.race_with_refusal_probe(unanswered).await, Err(ConnectFailure::Refused));
        let there = TcpListener::bind("127.0.0.1:0").unwrap();
        let slow = async {
            sleep(10 * REFUSAL_PROBE_DELAY).await;
            Ok(())
        };
        let route = PeerConnector::new(&there.local_addr().unwrap().to_string());
        assert_eq!(route.race_with_refusal_probe(slow).await, Ok(()));
    }

    #[tokio::test]
    async fn the_last_working_address_is_tried_while_a_name_is_resolved() {
        let there = TcpListener::bind("127.0.0.1:0").unwrap();
        let good = there.local_addr().unwrap();
        let route = PeerConnector::new(&format!("localhost:{}", good.port()));
        route.connect().await.unwrap();
        assert_eq!(lock(&route.state).last_working_address, Some(good));
        // Simulates a name server that no longer answers.
        lock(&route.state).pending_dns_lookup = Some(tokio::spawn(std::future::pending()));
        let began = Instant::now();
        route.connect().await.unwrap();
        assert!(
            began.elapsed() >= DNS_TIMEOUT_WITH_FALLBACK
                && lock(&route.state).pending_dns_lookup.is_some()
        );
        let unknown = PeerConnector::new("no.such.name.invalid:1");
        let Err(ConnectFailure::Other(why)) = unknown.connect().await else {
            panic!("it has no address")
        };
        assert!(why.starts_with("cannot resolve its name"), "{why}");
    }
}
