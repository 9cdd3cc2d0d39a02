//! TLS after the handshake. There is no socket in here, so that the core's thread can read and write its sockets as
//! without TLS.
//!
//! When a key has reached its usage limit, rustls sends a key update as a part of the same stream. The answer to that
//! is sent with the next data in the other direction. Between nodes no such data exists, and the answer is not needed.

use std::io::{self, BufRead};

use bytes::{BufMut, BytesMut};
use rustls::Connection;

/// Encrypts and decrypts the data of one connection.
pub(crate) struct TlsRecordCodec(Connection);

impl TlsRecordCodec {
    pub fn new(connection: impl Into<Connection>) -> TlsRecordCodec {
        let mut connection = connection.into();
        // No limit is needed, since encrypted data is taken out at once.
        connection.set_buffer_limit(None);
        TlsRecordCodec(connection)
    }

    /// Encrypts `plain`, and appends the result to `sealed`. Those bytes must be sent completely and in order.
    pub fn seal(&mut self, plain: &[u8], sealed: &mut BytesMut) -> io::Result<()> {
        io::Write::write_all(&mut self.0.writer(), plain)?;
        let mut sealed = sealed.writer();
        while self.0.wants_write() {
            self.0.write_tls(&mut sealed)?;
        }
        Ok(())
    }

    /// Decrypts `sealed`, and appends the content of all records that it completes to `plain`.
    pub fn open(&mut self, mut sealed: &[u8], plain: &mut BytesMut) -> io::Result<()> {
        while !sealed.is_empty() {
            if self.0.read_tls(&mut sealed)? == 0 {
                // The other side has closed the TLS stream.
                return Ok(());
            }
            self.drain_plaintext(plain)?;
        }
        Ok(())
    }

    /// Appends the plaintext that has already arrived, for example together with the end of the handshake.
    pub(super) fn drain_plaintext(&mut self, plain: &mut BytesMut) -> io::Result<()> {
        let state = self.0.process_new_packets().map_err(io::Error::other)?;
        let mut left = state.plaintext_bytes_to_read();
        let mut reader = self.0.reader();
        while left > 0 {
            let chunk = reader.fill_buf()?;
            let len = chunk.len();
            plain.extend_from_slice(chunk);
            reader.consume(len);
            left -= len;
        }
        Ok(())
    }
}
