//! Messages on a blocking connection. Each is preceded by its length as a big-endian u32.

use std::io::{ErrorKind, Read, Write};

use packmaster_core::versions::VersionMismatch;
use packmaster_server::security::explain;
use prost::Message;

/// Greatest length of a message in bytes. Replies are never longer.
const FRAME_BYTES_MAX: usize = 64 << 20;

/// Why a message could not be exchanged. The text is written to follow the node's address.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ConnectionError {
    #[error("this user may not connect: use sudo, or see [ctl] in the node's configuration")]
    NotPermitted,
    #[error("no node listens at that address")]
    NoListener,
    #[error("no answer in time")]
    TimedOut,
    #[error("closed the connection")]
    Closed,
    #[error(transparent)]
    Version(#[from] VersionMismatch),
    #[error("sent a message of {0} bytes: this is not a packmaster node")]
    TooLong(usize),
    #[error("sent invalid data: this is not a packmaster node")]
    Undecodable,
    /// A TLS failure. The text has the explanation and the remedy.
    #[error("{0}")]
    Tls(String),
    #[error(transparent)]
    Io(std::io::Error),
}

impl From<std::io::Error> for ConnectionError {
    fn from(error: std::io::Error) -> ConnectionError {
        if let Some(why) = explain(&error) {
            return ConnectionError::Tls(why);
        }
        match error.kind() {
            ErrorKind::WouldBlock | ErrorKind::TimedOut => ConnectionError::TimedOut,
            ErrorKind::UnexpectedEof => ConnectionError::Closed,
            _ => ConnectionError::Io(error),
        }
    }
}

pub(crate) fn send(stream: &mut impl Write, message: &impl Message) -> Result<(), ConnectionError> {
    let body = message.encode_to_vec();
    let mut frame = (body.len() as u32).to_be_bytes().to_vec();
    frame.extend_from_slice(&body);
    Ok(stream.write_all(&frame)?)
}

pub(crate) fn receive<M: Message + Default>(stream: &mut impl Read) -> Result<M, ConnectionError> {
    receive_frame_or_eof(stream)?.ok_or(ConnectionError::Closed)
}

/// The next message; None if the other side has closed the connection.
pub(crate) fn receive_frame_or_eof<M: Message + Default>(
    stream: &mut impl Read,
) -> Result<Option<M>, ConnectionError> {
    let mut len = [0; 4];
    loop {
        match stream.read(&mut len[..1]) {
            Ok(0) => return Ok(None),
            Ok(_) => break,
            // Linux interrupts a read that has a timeout when the process is stopped and continued (Ctrl-Z, `fg`).
            Err(error) if error.kind() == ErrorKind::Interrupted => {}
            Err(error) => return Err(error.into()),
        }
    }
    stream.read_exact(&mut len[1..])?;
    let len = u32::from_be_bytes(len) as usize;
    if len > FRAME_BYTES_MAX {
        return Err(ConnectionError::TooLong(len));
    }
    let mut body = vec![0; len];
    stream.read_exact(&mut body)?;
    let message = M::decode(bytes::Bytes::from(body));
    message.map(Some).map_err(|_| ConnectionError::Undecodable)
}
