//! The framing of messages between nodes, and between a node and `ctl`: a length as a big-endian u32, then that many
//! bytes of one message.
//!
//! The length may be wrong. It is checked against the connection's limit, and memory is allocated as the bytes arrive,
//! not as they are announced.

use std::io;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use packmaster_core::durus::TRANSACTION_BYTES_MOST;
pub use packmaster_proto::admin::ADMIN_BYTES_MAX;
use packmaster_proto::control::Lane;
use prost::Message;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};

pub(crate) const HELLO_BYTES_MAX: u32 = 4 << 10;
/// Greatest length of a frame that may carry a client's commit, which is one message. Half of it is for the records,
/// the rest for their framing and the list of objects that the client may have read.
const COMMIT_FRAME_BYTES_MAX: u32 = 2 * TRANSACTION_BYTES_MOST as u32;
const CONTROL_BULK_FRAME_BYTES_MAX: u32 = 16 << 20;

/// How much buffer space is allocated in advance, at least and at most.
const READ_RESERVE_BYTES_MIN: usize = 64 << 10;
const READ_RESERVE_BYTES_MAX: usize = 1 << 20;

/// What is wrong with the bytes of a connection. The connection is unusable afterwards.
#[derive(Debug, thiserror::Error)]
pub enum FrameError {
    #[error("{0}")]
    Io(#[from] io::Error),
    #[error("the connection ended inside a frame, after {got} of its bytes")]
    Truncated { got: usize },
    #[error("a frame has {len} bytes, but at most {max} are allowed here")]
    TooLong { len: u32, max: u32 },
    #[error("cannot decode the {what}: {source}")]
    Malformed { what: &'static str, source: prost::DecodeError },
}

pub(crate) fn bytes_max(lane: Lane) -> u32 {
    match lane {
        // A registration contains the oids that all sessions of a node hold.
        Lane::Live | Lane::Requests => COMMIT_FRAME_BYTES_MAX,
        Lane::Control | Lane::Bulk => CONTROL_BULK_FRAME_BYTES_MAX,
    }
}

/// Appends the message as a frame.
pub fn encode(message: &impl Message, out: &mut BytesMut) {
    let len = message.encoded_len();
    out.reserve(4 + len);
    out.put_u32(u32::try_from(len).expect("we make no message of 4 GiB"));
    message.encode(out).expect("a BytesMut grows");
}

/// Writes one message as a frame, and flushes the stream.
pub(crate) async fn send(
    to: &mut (impl AsyncWrite + Unpin),
    message: &impl Message,
) -> io::Result<()> {
    let mut out = BytesMut::new();
    encode(message, &mut out);
    to.write_all(&out).await?;
    // TLS may have encrypted the message without sending all of it.
    to.flush().await
}

pub fn decode<M: Message + Default>(what: &'static str, frame: Bytes) -> Result<M, FrameError> {
    M::decode(frame).map_err(|source| FrameError::Malformed { what, source })
}

/// Extracts frames from a stream of bytes.
pub struct FrameReader<R> {
    source: R,
    buf: BytesMut,
}

impl<R: AsyncRead + Unpin> FrameReader<R> {
    pub fn new(source: R) -> Self {
        FrameReader { source, buf: BytesMut::new() }
    }

    /// The next frame without its length; `None` if the stream ends between two frames. The future can be dropped and
    /// the method called again without losing data.
    pub async fn next(&mut self, max: u32) -> Result<Option<Bytes>, FrameError> {
        loop {
            let missing = match take(&mut self.buf, max)? {
                FrameParseOutcome::Frame(frame) => return Ok(Some(frame)),
                FrameParseOutcome::Missing(missing) => missing,
            };
            self.buf.reserve(missing.clamp(READ_RESERVE_BYTES_MIN, READ_RESERVE_BYTES_MAX));
            if self.source.read_buf(&mut self.buf).await? == 0 {
                return check_no_partial_frame(&self.buf).map(|()| None);
            }
        }
    }

    pub fn stream(&mut self) -> &mut R {
        &mut self.source
    }

    /// The stream, and the bytes that were read after the last frame.
    pub(crate) fn into_parts(self) -> (R, BytesMut) {
        (self.source, self.buf)
    }
}

/// What the beginning of a buffer contains.
pub enum FrameParseOutcome {
    /// A frame without its length. It has been removed from the buffer.
    Frame(Bytes),
    /// An incomplete frame, of which at least this many bytes are missing.
    Missing(usize),
}

/// Removes a frame from the beginning of the buffer.
pub fn take(buf: &mut BytesMut, max: u32) -> Result<FrameParseOutcome, FrameError> {
    let Some(mut head) = buf.get(..4) else { return Ok(FrameParseOutcome::Missing(4 - buf.len())) };
    let len = head.get_u32();
    if len > max {
        return Err(FrameError::TooLong { len, max });
    }
    let whole = 4 + len as usize;
    if buf.len() < whole {
        return Ok(FrameParseOutcome::Missing(whole - buf.len()));
    }
    buf.advance(4);
    Ok(FrameParseOutcome::Frame(buf.split_to(len as usize).freeze()))
}

/// Checks what is left at the end of the stream. A partial frame is an error.
pub(crate) fn check_no_partial_frame(rest: &[u8]) -> Result<(), FrameError> {
    match rest.len() {
        0 => Ok(()),
        got => Err(FrameError::Truncated { got }),
    }
}

#[cfg(test)]
mod tests {
    use packmaster_proto::control::Hello;
    use tokio::io::AsyncWriteExt;

    use super::*;

    /// Reads these bytes, followed by the end of the stream.
    fn read_all(bytes: &[u8], max: u32) -> Result<Vec<Bytes>, FrameError> {
        let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
        runtime.block_on(async {
            let (mut write, read) = tokio::io::duplex(7);
            let bytes = bytes.to_vec();
            let writer = tokio::spawn(async move { write.write_all(&bytes).await });
            let mut reader = FrameReader::new(read);
            let mut frames = Vec::new();
            let end = loop {
                match reader.next(max).await {
                    Ok(Some(frame)) => frames.push(frame),
                    Ok(None) => break Ok(frames),
                    Err(error) => break Err(error),
                }
            };
            drop(reader);
            let _ = writer.await.unwrap();
            end
        })
    }

    #[test]
    fn known_bytes() {
        let hello = Hello { protocol_version: 1, cluster: "c".into(), node: 2, ..Hello::default() };
        let mut out = BytesMut::new();
        encode(&hello, &mut out);
        assert_eq!(&out[..], b"\0\0\0\x07\x08\x01\x12\x01c\x18\x02");
        let frames = read_all(&out, 100).unwrap();
        assert_eq!(decode::<Hello>("hello", frames[0].clone()).unwrap(), hello);
    }

    #[test]
    fn several_frames_in_small_pieces() {
        let bytes = b"\0\0\0\x02ab\0\0\0\0\0\0\0\x0a0123456789";
        assert_eq!(read_all(bytes, 10).unwrap(), [&b"ab"[..], b"", b"0123456789"]);
        assert!(read_all(b"", 10).unwrap().is_empty());
    }

    #[test]
    fn invalid_frames_are_explained() {
        let cases: [(&[u8], &str); 4] = [
            (b"GET / HTTP/1.1\r\n\r\n", "a frame has 1195725856 bytes, but at most 10"),
            (b"\0\0\0\x0b0123456789a", "a frame has 11 bytes"),
            (b"\0\0\0\x050123", "ended inside a frame, after 8 of its bytes"),
            (b"\0\0", "ended inside a frame, after 2 of its bytes"),
        ];
        for (bytes, wanted) in cases {
            let error = read_all(bytes, 10).unwrap_err().to_string();
            assert!(error.contains(wanted), "{error}");
        }
        let error = decode::<Hello>("hello", Bytes::from_static(b"\xff\xff")).unwrap_err();
        assert!(error.to_string().starts_with("cannot decode the hello:"), "{error}");
    }
}
