//! Listens for the members of an earlier cluster, before `serve` creates a new database at a member's address.
//!
//! Members never stop connecting to a member that is down. A node without a directory has no CA, so it can neither
//! check them nor show a certificate that they accept, and the handshake ends before they say who they are. But their
//! first TLS message is distinctive, in all releases. Proxies and `ctl` with a certificate send the same message, and
//! show an earlier cluster just as well.
//!
//! Anybody can send that message. So it only keeps a database from being created: nothing is stored, deleted or
//! answered because of it.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Duration;

use nix::ifaddrs::getifaddrs;
use packmaster_proto::control::Hello;
use rustls::server::{Acceptor, ClientHello};
use rustls::{CipherSuite, NamedGroup};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::mpsc;
use tokio::time::{sleep, timeout};
use tokio_rustls::LazyConfigAcceptor;

use crate::net::ACCEPT_PAUSE;
use crate::net::frame::{self, FrameReader, HELLO_BYTES_MAX};
use crate::runtime::first_process::Pid1StartupSignals;

/// Longer than a member's longest pause between two attempts to connect, which `links::dial` checks.
pub(super) const LISTEN_DURATION: Duration = Duration::from_millis(2500);
/// What every release since 0.3.0 offers, in this order. Browsers, scanners and TLS libraries offer more.
const PACKMASTER_CIPHER_SUITES: [CipherSuite; 3] = [
    CipherSuite::TLS13_AES_128_GCM_SHA256,
    CipherSuite::TLS13_AES_256_GCM_SHA384,
    CipherSuite::TLS13_CHACHA20_POLY1305_SHA256,
];
const PACKMASTER_KEY_EXCHANGES: [NamedGroup; 2] = [NamedGroup::X25519, NamedGroup::secp256r1];

/// Listens on this peer port for a moment. Returns the address of the first caller that looks like a member.
pub fn listen(port: u16) -> io::Result<Option<IpAddr>> {
    let _signals = Pid1StartupSignals::install_exit_handlers();
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    Ok(runtime.block_on(async {
        let (found, mut callers) = mpsc::channel(1);
        for listener in bind_on_all_addresses(port).await {
            tokio::spawn(report_member_like_callers(listener, found.clone()));
        }
        drop(found);
        timeout(LISTEN_DURATION, callers.recv()).await.ok().flatten()
    }))
}

/// Binds the port on all addresses, since the one that the members know is lost with the directory. Addresses that are
/// covered already, or that another process has, fail to bind.
async fn bind_on_all_addresses(port: u16) -> Vec<TcpListener> {
    let interfaces = getifaddrs().into_iter().flatten().filter_map(|interface| {
        let address = interface.address?;
        let v4 = address.as_sockaddr_in().map(|v4| IpAddr::from(v4.ip()));
        v4.or(address.as_sockaddr_in6().map(|v6| IpAddr::from(v6.ip())))
    });
    let wildcards = [IpAddr::from(Ipv6Addr::UNSPECIFIED), IpAddr::from(Ipv4Addr::UNSPECIFIED)];
    let mut listeners = Vec::new();
    for address in wildcards.into_iter().chain(interfaces) {
        listeners.extend(TcpListener::bind(SocketAddr::new(address, port)).await.ok());
    }
    listeners
}

async fn report_member_like_callers(listener: TcpListener, found: mpsc::Sender<IpAddr>) {
    loop {
        let Ok((stream, from)) = listener.accept().await else {
            sleep(ACCEPT_PAUSE).await;
            continue;
        };
        let found = found.clone();
        tokio::spawn(async move {
            if caller_looks_like_member(stream).await {
                // Fails if another caller was first.
                let _ = found.try_send(from.ip().to_canonical());
            }
        });
    }
}

async fn caller_looks_like_member(stream: TcpStream) -> bool {
    let mut first = [0];
    if stream.peek(&mut first).await.is_err() {
        return false;
    }
    // A frame begins with 0, the highest byte of its length. It comes from a cluster without TLS, or from `ctl`.
    if first == [0] {
        let mut frames = FrameReader::new(stream);
        let Ok(Some(bytes)) = frames.next(HELLO_BYTES_MAX).await else { return false };
        return frame::decode::<Hello>("hello", bytes)
            .is_ok_and(|hello| hello.node != 0 && hello.boot != 0);
    }
    let handshake = LazyConfigAcceptor::new(Acceptor::default(), stream).await;
    handshake.is_ok_and(|handshake| is_packmaster_tls_hello(&handshake.client_hello()))
}

fn is_packmaster_tls_hello(hello: &ClientHello<'_>) -> bool {
    let suites = hello.cipher_suites().iter();
    let offered = suites.filter(|suite| **suite != CipherSuite::TLS_EMPTY_RENEGOTIATION_INFO_SCSV);
    offered.eq(&PACKMASTER_CIPHER_SUITES)
        && hello.named_groups() == Some(&PACKMASTER_KEY_EXCHANGES)
        && hello.server_name().is_none()
        && hello.alpn().is_none()
}
