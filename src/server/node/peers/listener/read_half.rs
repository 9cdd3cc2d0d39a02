//! Reads the messages of one lane of a peer, on the core's thread.

use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::time::{Duration, Instant};

use bytes::BytesMut;
use packmaster_core::node::io::Input;
use packmaster_core::types::NodeId;
use packmaster_proto::control::peer_message::Kind;
use packmaster_proto::control::{Keepalive, Lane, PeerMessage};
use tokio::sync::oneshot;

use super::{PeerPortContext, ProtocolError};
use crate::net::commit_frames::{arrival_of_frame, take_frame};
use crate::net::frame::{self, FrameError, FrameReader};
use crate::runtime::reactor::{self, ReadStatus, SocketInputSource};
use crate::security::{MaybeTlsStream, TlsRecordCodec};

/// How often a partial message is reported. Well below the time after which the core suspects a link.
const PARTIAL_REPORT_INTERVAL: Duration = Duration::from_millis(300);

pub(super) async fn feed_messages_to_core(
    port: &PeerPortContext,
    frames: FrameReader<MaybeTlsStream>,
    from: MessageSource,
) -> Result<(), ProtocolError> {
    let (end_sender, end_receiver) = oneshot::channel();
    let read_half = ReadHalf::new(frames, from, end_sender).map_err(FrameError::Io)?;
    let _attached = port.to_core.attach(Box::new(read_half));
    // An error means that the core has ended.
    end_receiver.await.unwrap_or(Ok(()))
}

/// The origin of a connection's messages.
#[derive(Clone, Copy)]
pub(super) struct MessageSource {
    pub(super) node: NodeId,
    pub(super) disk_uuid: [u8; 16],
    pub(super) lane: Lane,
}

/// The part of a peer's lane that the core's thread reads.
struct ReadHalf {
    stream: OwnedFd,
    /// The TLS state for decrypting; None without TLS.
    tls_decryptor: Option<TlsRecordCodec>,
    message_source: MessageSource,
    partial_frame: BytesMut,
    /// When the message in `partial_frame` began to arrive, or when it was last reported to the core.
    last_partial_report_time: Option<Instant>,
    /// Reports the end of the connection to its task. None after that.
    conn_end_sender: Option<EndSender>,
}

type EndSender = oneshot::Sender<Result<(), ProtocolError>>;

impl ReadHalf {
    fn new(
        frames: FrameReader<MaybeTlsStream>,
        message_source: MessageSource,
        end_sender: EndSender,
    ) -> io::Result<ReadHalf> {
        let (socket, mut partial_frame) = frames.into_parts();
        let (stream, tls_decryptor) = socket.into_reader(&mut partial_frame)?;
        let stream = stream.into_std()?.into();
        Ok(ReadHalf {
            stream,
            tls_decryptor,
            message_source,
            partial_frame,
            last_partial_report_time: None,
            conn_end_sender: Some(end_sender),
        })
    }

    fn decode_complete_frames(&mut self, out: &mut Vec<Input>) -> Result<(), ProtocolError> {
        let MessageSource { node, disk_uuid, lane } = self.message_source;
        let max = frame::bytes_max(lane);
        while let Some(frame) = take_frame(&mut self.partial_frame, max)? {
            let message: PeerMessage = frame::decode("peer message", frame)?;
            if message.kind.is_none() {
                return Err(ProtocolError::UnknownKind);
            }
            out.push(Input::Peer { from: node, from_disk: disk_uuid, message });
        }
        Ok(())
    }

    /// Reports to the core from time to time that a long message is still arriving, so that the core does not mistake a
    /// slow connection for a stalled one.
    fn report_partial_message(&mut self, out: &mut Vec<Input>) {
        let now = Instant::now();
        if now - *self.last_partial_report_time.get_or_insert(now) >= PARTIAL_REPORT_INTERVAL {
            self.last_partial_report_time = Some(now);
            let MessageSource { node, disk_uuid, lane } = self.message_source;
            let arrival = arrival_of_frame(&self.partial_frame);
            let keepalive =
                Keepalive { lane: lane.into(), is_partial: true, arrival, ..Keepalive::default() };
            let message = PeerMessage { kind: Some(Kind::Keepalive(keepalive)) };
            out.push(Input::Peer { from: node, from_disk: disk_uuid, message });
        }
    }

    fn read_and_decode_messages(
        &mut self,
        buf: &mut [u8],
        out: &mut Vec<Input>,
    ) -> Result<Option<usize>, ProtocolError> {
        let read = reactor::read(self.stream.as_fd(), buf).map_err(FrameError::Io)?;
        if let Some(len) = read {
            match &mut self.tls_decryptor {
                None => self.partial_frame.extend_from_slice(&buf[..len]),
                Some(opener) => {
                    opener.open(&buf[..len], &mut self.partial_frame).map_err(FrameError::Io)?
                }
            }
        }
        // Includes bytes that arrived together with the hello, or with the end of the TLS handshake.
        let before = out.len();
        self.decode_complete_frames(out)?;
        if out.len() > before {
            self.last_partial_report_time = None;
        } else if read.is_some_and(|len| len > 0) {
            self.report_partial_message(out);
        }
        if read == Some(0) {
            frame::check_no_partial_frame(&self.partial_frame)?;
        }
        Ok(read)
    }
}

impl SocketInputSource for ReadHalf {
    fn fd(&self) -> BorrowedFd<'_> {
        self.stream.as_fd()
    }

    fn read_inputs(&mut self, buf: &mut [u8], ending: bool, out: &mut Vec<Input>) -> ReadStatus {
        let end = match self.read_and_decode_messages(buf, out) {
            Ok(None) => return ReadStatus::Enough,
            Ok(Some(0)) => Ok(()),
            Ok(Some(len)) if ending || len == buf.len() => return ReadStatus::More,
            Ok(Some(_)) => return ReadStatus::Enough,
            Err(error) => Err(error),
        };
        if let Some(end_sender) = self.conn_end_sender.take() {
            // Fails if the connection was replaced.
            let _ = end_sender.send(end);
        }
        ReadStatus::Ended
    }
}

#[cfg(test)]
mod tests;
