//! The sockets on which this node listens.
//!
//! All of them are bound before anything is served. So a node either listens on all its addresses, or reports which one
//! it cannot use and why, and does not start.

use std::io::{self, ErrorKind, IoSlice};
use std::net::{IpAddr, SocketAddr, ToSocketAddrs};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::SocketAddr as UnixAddr;
use std::path::PathBuf;
use std::sync::{Arc, Mutex};

use bytes::Bytes;
use rustix::net::Shutdown;
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;
use tokio::net::{TcpListener, TcpStream, UnixListener, UnixStream};

use super::activation::SystemdListener;
use super::sockets::set_client_tcp_options;
use super::unix_socket::{self, SocketFile, UnixError};
use crate::config::{DurusAddress, UnixSocketPermissions, host_and_port};
use crate::system::lock;

/// Why a listening socket cannot be opened. `key` is its key in the configuration.
#[derive(Debug, thiserror::Error)]
pub(crate) enum BindError {
    #[error("cannot listen on {name} ({key}): {source}{}", bind_error_advice(.name, source))]
    Socket { key: &'static str, name: String, source: io::Error },
    #[error("cannot listen on {name} ({key}): {source}")]
    Unix { key: &'static str, name: String, source: UnixError },
}

/// The end of an error message: what to do.
fn bind_error_advice(name: &str, error: &io::Error) -> String {
    let port = host_and_port(name).map_or(0, |(_, port)| port);
    match error.kind() {
        ErrorKind::AddrInUse if port > 0 => {
            format!(": stop the process that uses it (`ss -ltnp sport = :{port}` shows it), or choose another port")
        }
        ErrorKind::AddrInUse => {
            ": stop the process that uses it (`ss -lxp` shows it), or choose another name".into()
        }
        ErrorKind::PermissionDenied if port > 0 && port < 1024 => {
            ": ports below 1024 are reserved for root: choose another one, or give this process \
             CAP_NET_BIND_SERVICE".into()
        }
        ErrorKind::AddrNotAvailable => {
            ": no network interface of this machine has this address: correct it, or listen on 0.0.0.0 or [::]. If \
             the host of a node has a new address, see \"Move a node\" in guides/operate.md".into()
        }
        _ if port > 0 => ": check that this machine can resolve the host's name".into(),
        _ => String::new(),
    }
}

/// One of the addresses to which Durus clients can connect.
pub(crate) struct BoundDurusListener {
    /// The address as configured, for the log.
    pub name: String,
    // Fields are dropped in this order.
    socket: Mutex<Arc<ListeningSocket>>,
    path: Option<SocketPath>,
}

/// The path at which clients look for a Unix socket.
struct SocketPath {
    path: PathBuf,
    /// As from `file_at`, when the socket was bound.
    inode: Mutex<Option<(u64, u64)>>,
    /// None if the file is systemd's.
    own_file: Option<(UnixSocketPermissions, SocketFile)>,
}

impl SocketPath {
    fn of_own(file: SocketFile, permissions: &UnixSocketPermissions) -> SocketPath {
        let path = SocketPath::of_systemd(file.0.clone());
        SocketPath { own_file: Some((permissions.clone(), file)), ..path }
    }

    fn of_systemd(path: PathBuf) -> SocketPath {
        SocketPath { inode: Mutex::new(unix_socket::file_at(&path)), path, own_file: None }
    }
}

enum ListeningSocket {
    Tcp(TcpListener),
    Unix(UnixListener),
}

/// Binds HOST:PORT, for the peers or the pages.
pub(crate) async fn bind_tcp(key: &'static str, address: &str) -> Result<TcpListener, BindError> {
    let failed = |source| BindError::Socket { key, name: address.to_string(), source };
    TcpListener::bind(address).await.map_err(failed)
}

/// Where to listen for the Durus clients of HOST:PORT. Stock clients try only the IPv4 address of a name. So if that
/// port is in use, no other address may stand in for it.
pub fn resolve_client_port(address: &str) -> io::Result<SocketAddr> {
    let is_foreign = |found: &SocketAddr| {
        let mut any_port = *found;
        any_port.set_port(0);
        std::net::UdpSocket::bind(any_port).is_err()
    };
    let best = address.to_socket_addrs()?.min_by_key(|found| (found.is_ipv6(), is_foreign(found)));
    best.ok_or_else(|| io::Error::other("the host name has no IP address"))
}

/// Fails if HOST in HOST:PORT is not an address of this machine now, as after a boot without a network. Ignores PORT.
pub(crate) fn check_local(key: &'static str, address: &str) -> Result<(), BindError> {
    let bind_any_port = || {
        let mut found = Vec::from_iter(address.to_socket_addrs()?);
        found.iter_mut().for_each(|address| address.set_port(0));
        std::net::UdpSocket::bind(found.as_slice()).map(drop)
    };
    bind_any_port().map_err(|source| BindError::Socket { key, name: address.to_string(), source })
}

pub(crate) async fn bind_durus(
    key: &'static str,
    address: &DurusAddress,
    permissions: &UnixSocketPermissions,
) -> Result<BoundDurusListener, BindError> {
    let name = address.to_string();
    let failed = |source| BindError::Socket { key, name: address.to_string(), source };
    let (socket, path) = match address {
        DurusAddress::Tcp(address) => {
            let listener = TcpListener::bind(resolve_client_port(address).map_err(failed)?).await;
            (ListeningSocket::Tcp(listener.map_err(failed)?), None)
        }
        DurusAddress::Path(path) => {
            let (listener, file) = unix_socket::listen(path, permissions)
                .map_err(|source| BindError::Unix { key, name: name.clone(), source })?;
            let path = SocketPath::of_own(file, permissions);
            (ListeningSocket::Unix(unix(listener).map_err(failed)?), Some(path))
        }
        DurusAddress::Abstract(abstract_name) => {
            let bind = || {
                let at = UnixAddr::from_abstract_name(abstract_name)?;
                unix(std::os::unix::net::UnixListener::bind_addr(&at)?)
            };
            (ListeningSocket::Unix(bind().map_err(failed)?), None)
        }
    };
    Ok(BoundDurusListener::new(name, socket, path))
}

/// Takes a socket from systemd, which also owns the files of its Unix sockets.
pub(crate) fn adopt_systemd_listener(
    number: usize,
    passed: SystemdListener,
) -> Result<BoundDurusListener, BindError> {
    let mut name = format!("systemd's socket {number}");
    let adopted = match passed {
        SystemdListener::Tcp(listener) => {
            if let Ok(address) = listener.local_addr() {
                name += &format!(" ({address})");
            }
            let nonblocking = listener.set_nonblocking(true);
            nonblocking.and_then(|()| TcpListener::from_std(listener)).map(ListeningSocket::Tcp)
        }
        SystemdListener::Unix(listener) => {
            if let Ok(address) = listener.local_addr() {
                name += &format!(" ({})", describe_unix_address(&address));
            }
            unix(listener).map(ListeningSocket::Unix)
        }
    };
    match adopted {
        Ok(socket) => Ok(BoundDurusListener::of_systemd(name, socket)),
        Err(source) => Err(BindError::Socket { key: "LISTEN_FDS", name, source }),
    }
}

/// Takes a socket from the previous process, where it had this name.
pub(crate) fn adopt_inherited_listener(
    name: String,
    socket: OwnedFd,
    permissions: &UnixSocketPermissions,
) -> io::Result<BoundDurusListener> {
    let socket = match rustix::net::sockopt::socket_domain(&socket)? {
        rustix::net::AddressFamily::UNIX => ListeningSocket::Unix(unix(socket.into())?),
        _ => ListeningSocket::Tcp(TcpListener::from_std(socket.into())?),
    };
    if !name.starts_with('/') {
        return Ok(BoundDurusListener::of_systemd(name, socket));
    }
    let path = SocketPath::of_own(SocketFile(name.clone().into()), permissions);
    Ok(BoundDurusListener::new(name, socket, Some(path)))
}

impl AsFd for ListeningSocket {
    fn as_fd(&self) -> BorrowedFd<'_> {
        match self {
            ListeningSocket::Tcp(listener) => listener.as_fd(),
            ListeningSocket::Unix(listener) => listener.as_fd(),
        }
    }
}

fn describe_unix_address(address: &UnixAddr) -> String {
    match (address.as_pathname(), address.as_abstract_name()) {
        (Some(path), _) => path.display().to_string(),
        (None, Some(name)) => format!("@{}", name.escape_ascii()),
        (None, None) => "without a name".into(),
    }
}

pub(crate) fn unix(listener: std::os::unix::net::UnixListener) -> io::Result<UnixListener> {
    listener.set_nonblocking(true)?;
    UnixListener::from_std(listener)
}

impl BoundDurusListener {
    fn new(name: String, socket: ListeningSocket, path: Option<SocketPath>) -> BoundDurusListener {
        BoundDurusListener { name, socket: Mutex::new(Arc::new(socket)), path }
    }

    /// For a socket without a file of this process.
    fn of_systemd(name: String, socket: ListeningSocket) -> BoundDurusListener {
        let path = match &socket {
            ListeningSocket::Tcp(_) => None,
            ListeningSocket::Unix(listener) => listener.local_addr().ok(),
        };
        let path = path.as_ref().and_then(|address| address.as_pathname()).map(PathBuf::from);
        // A sandbox may hide the file.
        let path = path.map(SocketPath::of_systemd).filter(|path| lock(&path.inode).is_some());
        BoundDurusListener::new(name, socket, path)
    }

    /// The socket that listens at present.
    pub fn socket(&self) -> Arc<impl AsFd + use<>> {
        lock(&self.socket).clone()
    }

    pub fn has_path(&self) -> bool {
        self.path.is_some()
    }

    /// Listens anew if the path no longer leads to the socket. Returns whether it has, or else why it cannot. A running
    /// `accept` must then begin again.
    pub fn keep_path(&self) -> Result<bool, String> {
        let Some(SocketPath { path, inode, own_file }) = &self.path else { return Ok(false) };
        if unix_socket::file_at(path).is_some_and(|file| Some(file) == *lock(inode)) {
            return Ok(false);
        }
        let Some((permissions, _)) = own_file else {
            return Err("its file is systemd's: restart the socket's unit".to_owned());
        };
        let listener =
            unix_socket::bind_and_listen(path, permissions).map_err(|why| why.to_string())?;
        let listener = unix(listener).map_err(|why| why.to_string())?;
        *lock(inode) = unix_socket::file_at(path);
        *lock(&self.socket) = Arc::new(ListeningSocket::Unix(listener));
        Ok(true)
    }

    /// Returns the next client, its IP address (None on a Unix socket), and a description of it for the log.
    pub async fn accept(&self) -> io::Result<(AcceptedStream, Option<IpAddr>, String)> {
        let socket = lock(&self.socket).clone();
        match &*socket {
            ListeningSocket::Tcp(listener) => {
                let (stream, from) = listener.accept().await?;
                set_client_tcp_options(&stream)?;
                Ok((AcceptedStream::Tcp(stream), Some(from.ip()), from.to_string()))
            }
            ListeningSocket::Unix(listener) => {
                let (stream, _) = listener.accept().await?;
                let from = match stream.peer_cred() {
                    Ok(cred) => match cred.pid() {
                        Some(pid) => format!("process {pid} of user {}", cred.uid()),
                        None => format!("a process of user {}", cred.uid()),
                    },
                    Err(_) => "a process of this machine".into(),
                };
                Ok((AcceptedStream::Unix(stream), None, from))
            }
        }
    }
}

/// An accepted connection from which nothing was read yet.
pub(crate) enum AcceptedStream {
    Tcp(TcpStream),
    Unix(UnixStream),
}

/// A client's connection. The core's thread reads it and writes short answers. A task writes what the connection does
/// not accept at once.
pub(crate) struct ClientSocket(AsyncFd<OwnedFd>);

impl ClientSocket {
    pub fn of(accepted: AcceptedStream) -> io::Result<ClientSocket> {
        ClientSocket::new(match accepted {
            AcceptedStream::Tcp(stream) => stream.into_std()?.into(),
            AcceptedStream::Unix(stream) => stream.into_std()?.into(),
        })
    }

    #[expect(
        deprecated,
        reason = "its successor is unsafe for types that may lie about their fd: an OwnedFd does not"
    )]
    pub(crate) fn new(fd: OwnedFd) -> io::Result<ClientSocket> {
        Ok(ClientSocket(AsyncFd::with_interest(fd, Interest::WRITABLE)?))
    }

    /// Returns how many bytes the connection accepted at once. Errors are left to the task that waits for this
    /// connection.
    pub(crate) fn try_write(&self, parts: &[Bytes]) -> usize {
        let slices: Vec<IoSlice<'_>> = parts.iter().map(|part| IoSlice::new(part)).collect();
        rustix::io::writev(self, &slices).unwrap_or(0)
    }

    /// Returns how many of the bytes the connection accepted.
    pub async fn write(&self, bytes: &[u8]) -> io::Result<usize> {
        loop {
            let mut room = self.0.writable().await?;
            if let Ok(done) = room.try_io(|fd| Ok(rustix::io::write(fd, bytes)?)) {
                return done;
            }
        }
    }

    /// Ends the sending side.
    pub fn shutdown(&self) {
        // The connection may already be closed.
        let _ = rustix::net::shutdown(self, Shutdown::Write);
    }
}

impl AsFd for ClientSocket {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.0.get_ref().as_fd()
    }
}
