//! Sends one blocking request to a node's enrolment endpoint.

use std::io::{self, Read, Write};
use std::net::{IpAddr, TcpStream, ToSocketAddrs};
use std::sync::Arc;
use std::time::Duration;

use bytes::BytesMut;
use packmaster_core::admin::render::shell::printable;
use packmaster_core::delays::SYNC_MS_MAX;
use packmaster_proto::admin::ADMIN_BYTES_MAX;
use packmaster_proto::entry::request::Kind;
use packmaster_proto::entry::{NodeRequest, Reply, Request, node_request};
use rustls::{ClientConfig, ClientConnection, StreamOwned};

use super::EnrolmentError;
use crate::net::frame::{self, FrameParseOutcome};
use crate::security::entry::{PROTOCOL, placeholder_server_name};
use crate::security::{Identity, SecurityError, explain, is_ca_mismatch};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
const ANSWER_TIMEOUT: Duration = Duration::from_secs(8);
/// A node that has completed the handshake is running, but an answer may wait for its disk. The longest request stores
/// four files with two syncs each, and may wait behind another one. The caller cannot know how long a sync takes there.
const REMOTE_DISK_WAIT_MAX: Duration = Duration::from_millis(16 * SYNC_MS_MAX);

/// Why a call has failed, for callers that treat some causes differently.
#[derive(Debug, thiserror::Error)]
pub(crate) enum CallError {
    /// The node has not answered. It may have carried the request out, or may still do so.
    #[error("{0}")]
    Unanswered(String),
    #[error("{0}")]
    Starting(String),
    /// One side does not trust the CA of the other.
    #[error("{0}")]
    OtherAuthority(String),
    #[error(transparent)]
    Other(#[from] EnrolmentError),
}

pub(crate) type CallResult<T> = std::result::Result<T, CallError>;

impl From<CallError> for EnrolmentError {
    fn from(error: CallError) -> EnrolmentError {
        match error {
            CallError::Unanswered(why) | CallError::Starting(why) => EnrolmentError::NotNow(why),
            CallError::OtherAuthority(why) => EnrolmentError::Refused(why),
            CallError::Other(error) => error,
        }
    }
}

impl From<SecurityError> for CallError {
    fn from(error: SecurityError) -> CallError {
        CallError::Other(error.into())
    }
}

/// Sends a request, and returns the reply and this host's local address on that connection. A refusal is an error.
pub(crate) fn call(
    address: &str,
    tls: &Arc<ClientConfig>,
    request: Kind,
) -> CallResult<(Reply, IpAddr)> {
    send(address, tls, None, &Request { kind: Some(request) }, ANSWER_TIMEOUT)
}

/// Like `call`, for a request between nodes. If `name` is given, nothing is sent to a node with
/// another name.
pub(crate) fn send_node_request(
    address: &str,
    tls: &Arc<ClientConfig>,
    name: Option<&str>,
    request: node_request::Kind,
) -> CallResult<Reply> {
    Ok(send(address, tls, name, &NodeRequest { kind: Some(request) }, CONNECT_TIMEOUT)?.0)
}

/// Checks that the node with this name answers at the address. It may still be starting.
pub(crate) fn check_node_reachable(
    address: &str,
    tls: &Arc<ClientConfig>,
    name: &str,
) -> io::Result<()> {
    connect_with_tls(address, tls, Some(name), CONNECT_TIMEOUT).map(drop)
}

fn send(
    address: &str,
    tls: &Arc<ClientConfig>,
    name: Option<&str>,
    request: &impl prost::Message,
    within: Duration,
) -> CallResult<(Reply, IpAddr)> {
    let unsent = |error| classify_connection_error(address, &error, false);
    let stream = connect_with_tls(address, tls, name, within).map_err(unsent)?;
    stream.sock.set_read_timeout(Some(within + REMOTE_DISK_WAIT_MAX)).map_err(unsent)?;
    let (reply, own) = write_request_read_reply(stream, request)
        .map_err(|error| classify_connection_error(address, &error, true))?;
    if reply.refused.is_empty() {
        return Ok((reply, own));
    }
    let why = Vec::from_iter(reply.refused.lines().map(printable)).join("\n");
    Err(if reply.is_unknown {
        CallError::Unanswered(why)
    } else if reply.is_starting {
        CallError::Starting(why)
    } else if reply.may_pass {
        EnrolmentError::NotNow(why).into()
    } else {
        EnrolmentError::Refused(why).into()
    })
}

/// Classifies an error of the connection. `is_sent`: the request may have reached the node.
fn classify_connection_error(address: &str, error: &io::Error, is_sent: bool) -> CallError {
    match explain(error) {
        Some(why) if is_ca_mismatch(error) => {
            CallError::OtherAuthority(format!("{address}: {why}"))
        }
        Some(why) => EnrolmentError::Refused(format!("{address}: {why}")).into(),
        None if matches!(error.kind(), io::ErrorKind::WouldBlock | io::ErrorKind::TimedOut) => {
            CallError::Unanswered(format!("{address}: no answer in time"))
        }
        None if is_sent => CallError::Unanswered(format!("{address}: {error}")),
        None => EnrolmentError::NotNow(format!("{address}: {error}")).into(),
    }
}

fn connect_with_tls(
    address: &str,
    tls: &Arc<ClientConfig>,
    name: Option<&str>,
    within: Duration,
) -> io::Result<StreamOwned<ClientConnection, TcpStream>> {
    let mut socket = connect_tcp(address)?;
    socket.set_nodelay(true)?;
    socket.set_read_timeout(Some(within))?;
    socket.set_write_timeout(Some(within))?;
    let mut connection =
        ClientConnection::new(tls.clone(), placeholder_server_name()).map_err(io::Error::other)?;
    // Nothing is sent before the other side has proved who it is.
    while connection.is_handshaking() {
        connection.complete_io(&mut socket)?;
    }
    let identity =
        connection.peer_certificates().and_then(|chain| Identity::of(chain.first()?).ok());
    if let Some(name) = name.filter(|name| identity.is_none_or(|identity| identity.name != *name)) {
        return Err(io::Error::other(format!("the node at that address is not {name}")));
    }
    if connection.alpn_protocol() != Some(PROTOCOL) {
        let why = "it was configured by hand, and does not support invitations";
        return Err(io::Error::other(why));
    }
    Ok(StreamOwned::new(connection, socket))
}

fn write_request_read_reply(
    mut stream: StreamOwned<ClientConnection, TcpStream>,
    request: &impl prost::Message,
) -> io::Result<(Reply, IpAddr)> {
    let mut bytes = BytesMut::new();
    let own = stream.sock.local_addr()?.ip().to_canonical();
    frame::encode(request, &mut bytes);
    stream.write_all(&bytes.split())?;
    stream.flush()?;
    loop {
        let taken = frame::take(&mut bytes, ADMIN_BYTES_MAX).map_err(io::Error::other)?;
        if let FrameParseOutcome::Frame(reply) = taken {
            return Ok((frame::decode("reply", reply).map_err(io::Error::other)?, own));
        }
        let mut piece = [0; 4096];
        match stream.read(&mut piece) {
            Ok(len @ 1..) => bytes.extend_from_slice(&piece[..len]),
            Err(error) if error.kind() != io::ErrorKind::UnexpectedEof => return Err(error),
            _ => return Err(io::Error::other("it has closed the connection; it may be starting")),
        }
    }
}

fn connect_tcp(address: &str) -> io::Result<TcpStream> {
    let mut last = Err(io::Error::other("the host name has no IP address"));
    for found in address.to_socket_addrs()? {
        last = last.or_else(|_| TcpStream::connect_timeout(&found, CONNECT_TIMEOUT));
    }
    last
}
