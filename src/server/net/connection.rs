//! The connection of a link. Two writers take turns: the core's thread, and the link's task while data is queued.
//! With TLS the order of the encrypted bytes matters. So whoever encrypts something also has to send it, or leaves
//! the rest to the task, which sends it first.

use std::io;
use std::sync::Mutex;

use bytes::{Buf, Bytes, BytesMut};
use tokio::net::TcpStream;

use crate::security::{MaybeTlsStream, TlsRecordCodec};

/// The sending side of a link's TCP connection, with or without TLS.
pub struct Connection {
    stream: TcpStream,
    /// Encrypts what is sent; None for a connection without TLS.
    tls_encryptor: Option<Mutex<TlsRecordCodec>>,
}

/// What a connection has not accepted at once.
#[derive(Debug, PartialEq)]
pub enum UnsentBytes {
    Nothing,
    /// Nothing was sent. These are the frames as they were given.
    All(Bytes),
    /// The unsent rest, encrypted if this connection uses TLS. It cannot be sent on any other connection.
    Rest(Bytes),
}

impl Connection {
    pub fn new(socket: MaybeTlsStream) -> Connection {
        let (stream, sealer) = socket.into_writer();
        Connection { stream, tls_encryptor: sealer.map(Mutex::new) }
    }

    /// Writes without waiting. The link's task will notice an error.
    pub fn try_send(&self, frames: Bytes) -> UnsentBytes {
        let Some(sealer) = &self.tls_encryptor else {
            return match self.stream.try_write(&frames).unwrap_or(0) {
                0 => UnsentBytes::All(frames),
                written => unsent_remainder(frames, written),
            };
        };
        let Ok(sealed) = encrypt(sealer, &frames) else {
            self.shut_down_sending();
            return UnsentBytes::Nothing;
        };
        let written = self.stream.try_write(&sealed).unwrap_or(0);
        unsent_remainder(sealed, written)
    }

    pub async fn send(&self, frames: &[u8]) -> io::Result<()> {
        match &self.tls_encryptor {
            None => self.send_raw(frames).await,
            Some(sealer) => self.send_raw(&encrypt(sealer, frames)?).await,
        }
    }

    /// Sends an `UnsentBytes::Rest` of this connection.
    pub async fn send_raw(&self, mut bytes: &[u8]) -> io::Result<()> {
        while !bytes.is_empty() {
            match self.stream.try_write(bytes) {
                Ok(written) => bytes = &bytes[written..],
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                    self.stream.writable().await?;
                }
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }

    pub fn shut_down_sending(&self) {
        // Only closing is left to do, and its result does not matter.
        let _ = rustix::net::shutdown(&self.stream, rustix::net::Shutdown::Write);
    }

    /// Waits until the connection ends, and returns why. The other side must send nothing after its hello.
    pub async fn wait_until_closed(&self) -> String {
        loop {
            if let Err(error) = self.stream.readable().await {
                return error.to_string();
            }
            match self.stream.try_read(&mut [0; 1]) {
                Ok(0) => return "closed by the peer".into(),
                Ok(_) => {
                    return "the peer sent data on a connection that is only for this node's messages"
                        .into();
                }
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                Err(error) => return error.to_string(),
            }
        }
    }
}

fn unsent_remainder(mut bytes: Bytes, written: usize) -> UnsentBytes {
    bytes.advance(written);
    if bytes.is_empty() { UnsentBytes::Nothing } else { UnsentBytes::Rest(bytes) }
}

fn encrypt(sealer: &Mutex<TlsRecordCodec>, plain: &[u8]) -> io::Result<Bytes> {
    let mut sealed = BytesMut::with_capacity(plain.len() + plain.len() / 64 + 64);
    let mut sealer = sealer.lock().expect("a thread panicked while it encrypted");
    sealer.seal(plain, &mut sealed)?;
    Ok(sealed.freeze())
}
