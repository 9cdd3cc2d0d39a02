//! Sockets that systemd has opened and passes to this process by number (LISTEN_FDS and LISTEN_PID).

use std::io;
use std::net::TcpListener;
use std::os::fd::AsFd;
use std::os::unix::net::UnixListener;

use listenfd::ListenFd;
use rustix::net::sockopt::socket_acceptconn;

/// Why a socket that systemd has passed cannot be used.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ActivationError {
    #[error(
        "socket {number} passed by systemd is neither a TCP nor a Unix stream socket ({source}): use only \
         ListenStream="
    )]
    Kind { number: usize, source: io::Error },
    #[error(
        "socket {number} passed by systemd is a connection instead of a listening socket: set Accept=no in the \
         .socket unit"
    )]
    NotListening { number: usize },
}

pub(crate) enum SystemdListener {
    Tcp(TcpListener),
    Unix(UnixListener),
}

/// Takes all passed sockets. It removes the variables from the environment, so it must be called only once, before
/// other threads exist.
pub(crate) fn take_systemd_listeners() -> Result<Vec<SystemdListener>, ActivationError> {
    let mut given = ListenFd::from_env();
    let mut passed = Vec::new();
    for number in 0..given.len() {
        let one = take_listener(&mut given, number)
            .map_err(|source| ActivationError::Kind { number: number + 1, source })?;
        let fd = match &one {
            SystemdListener::Tcp(socket) => socket.as_fd(),
            SystemdListener::Unix(socket) => socket.as_fd(),
        };
        if !socket_acceptconn(fd).unwrap_or(false) {
            return Err(ActivationError::NotListening { number: number + 1 });
        }
        passed.push(one);
    }
    Ok(passed)
}

fn take_listener(given: &mut ListenFd, number: usize) -> io::Result<SystemdListener> {
    const TAKEN: &str = "each number is taken only once";
    if let Ok(socket) = given.take_tcp_listener(number) {
        return Ok(SystemdListener::Tcp(socket.expect(TAKEN)));
    }
    Ok(SystemdListener::Unix(given.take_unix_listener(number)?.expect(TAKEN)))
}
