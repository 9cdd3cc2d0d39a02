//! What all sockets share: their options, and the signal to stop.

use std::io;
use std::time::Duration;

use rustix::net::sockopt;
use tokio::net::TcpStream;
use tokio::sync::watch;

/// The kernel closes a connection whose other side acknowledges nothing for this long. After a network failure is
/// repaired, a new connection is faster than the increasingly rare retransmissions.
const UNACKNOWLEDGED_TIMEOUT: Duration = Duration::from_secs(5);
/// The same for the connection of a tool: as long as a tool may take between two requests.
const TOOL_UNREAD_TIMEOUT: Duration = Duration::from_secs(120);

/// The kernel probes an idle client's connection after this long. NAT gateways and load balancers forget a connection
/// after a few silent minutes.
const CLIENT_KEEPALIVE_INTERVAL: Duration = Duration::from_secs(60);
/// A client whose host answers none of this many probes, one every `CLIENT_KEEPALIVE_INTERVAL`, is disconnected.
const CLIENT_KEEPALIVE_PROBES: u32 = 120;

/// Options for a client's connection: data is sent without delay. An idle client is never disconnected, as with a stock
/// server, and its connection survives a network failure of up to two hours.
pub(crate) fn set_client_tcp_options(stream: &TcpStream) -> io::Result<()> {
    stream.set_nodelay(true)?;
    sockopt::set_socket_keepalive(stream, true)?;
    sockopt::set_tcp_keepidle(stream, CLIENT_KEEPALIVE_INTERVAL)?;
    sockopt::set_tcp_keepintvl(stream, CLIENT_KEEPALIVE_INTERVAL)?;
    sockopt::set_tcp_keepcnt(stream, CLIENT_KEEPALIVE_PROBES)?;
    Ok(())
}

/// Options for a connection between nodes: also notices a dead peer when nothing is sent.
pub(crate) fn tune(stream: &TcpStream) -> io::Result<()> {
    stream.set_nodelay(true)?;
    sockopt::set_socket_keepalive(stream, true)?;
    sockopt::set_tcp_keepidle(stream, UNACKNOWLEDGED_TIMEOUT)?;
    sockopt::set_tcp_keepintvl(stream, Duration::from_secs(1))?;
    sockopt::set_tcp_user_timeout(stream, UNACKNOWLEDGED_TIMEOUT.as_millis() as u32)?;
    Ok(())
}

/// After `tune`, for the connection of a tool. The kernel's limit also ends a connection whose other side is there but
/// does not read, as a backup does while it waits for its own disk.
pub(crate) fn tune_for_tool(stream: &TcpStream) -> io::Result<()> {
    Ok(sockopt::set_tcp_user_timeout(stream, TOOL_UNREAD_TIMEOUT.as_millis() as u32)?)
}

/// The signal to stop. Dropping it gives the signal as well.
pub(crate) struct ShutdownSender(watch::Sender<bool>);

#[derive(Clone)]
pub(crate) struct ShutdownReceiver(watch::Receiver<bool>);

impl ShutdownSender {
    pub(crate) fn pair() -> (ShutdownSender, ShutdownReceiver) {
        let (sender, receiver) = watch::channel(false);
        (ShutdownSender(sender), ShutdownReceiver(receiver))
    }

    pub(crate) fn request_shutdown(&self) {
        self.0.send_replace(true);
    }
}

impl ShutdownReceiver {
    pub(crate) async fn wait_for_shutdown(&self) {
        // An error means that the sender was dropped, which counts as the signal.
        let _ = self.0.clone().wait_for(|stop| *stop).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn an_idle_client_is_probed_before_a_gateway_forgets_it() {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let stream = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        set_client_tcp_options(&stream).unwrap();
        assert!(sockopt::socket_keepalive(&stream).unwrap());
        let times = [sockopt::tcp_keepidle(&stream), sockopt::tcp_keepintvl(&stream)];
        assert_eq!(times.map(Result::unwrap), [Duration::from_secs(60); 2]);
    }
}
