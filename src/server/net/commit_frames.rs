//! Sends and receives the frames of long commits without a second copy in memory.
//!
//! A protobuf message may name a field twice, and the receiver merges the two. So a frame is the message without its
//! records, followed by the same path of fields with only the commit's draft. That is encoded while it is sent.

use bytes::{Buf, BufMut, Bytes, BytesMut};
use packmaster_core::replication::transfer::RESERVED_BYTES_MAX;
use packmaster_core::shelf::TxDraft;
use packmaster_core::types::Oid;
use packmaster_proto::control::{PeerMessage, peer_message};
use packmaster_proto::proxy::{LinkMessage, link_message};
use packmaster_proto::replication::client_request::Ask;
use packmaster_proto::replication::{Arrival, ClientRequest};
use prost::Message;
use prost::encoding::{WireType, encode_key, encode_varint};

use super::frame::{self, FrameError, FrameParseOutcome};

/// The numbers of `ClientRequest.commit` and of `Commit.draft`.
const COMMIT_FIELD: u32 = 5;
const DRAFT_FIELD: u32 = 14;
const CHUNK_BYTES: usize = 128 << 10;
/// A longer frame gets a buffer of its own. The pieces of a transaction are shorter.
const SHARED_FRAME_BYTES_MAX: usize = 2 << 20;
/// More than one read may add to a buffer after the end of a frame.
const READ_BYTES_MAX: usize = 256 << 10;

/// A message that can carry a commit.
pub(crate) trait Carrier: Message {
    /// The number of its field with the `ClientRequest`.
    const REQUEST_FIELD: u32;

    fn request_mut(&mut self) -> Option<&mut ClientRequest>;
}

impl Carrier for LinkMessage {
    const REQUEST_FIELD: u32 = 6;

    fn request_mut(&mut self) -> Option<&mut ClientRequest> {
        if let Some(link_message::Kind::Request(request)) = &mut self.kind {
            Some(request)
        } else {
            None
        }
    }
}

impl Carrier for PeerMessage {
    const REQUEST_FIELD: u32 = 31;

    fn request_mut(&mut self) -> Option<&mut ClientRequest> {
        if let Some(peer_message::Kind::ClientRequest(request)) = &mut self.kind {
            Some(request)
        } else {
            None
        }
    }
}

/// The frame of a commit with a draft, as chunks that are encoded one by one.
pub(crate) struct DraftFrame {
    pub unsent_bytes: usize,
    part: Bytes,
    later_parts: Box<dyn Iterator<Item = Bytes> + Send>,
}

impl DraftFrame {
    /// Takes the records out of the message, if the core wants them sent as a draft.
    pub fn take_from<M: Carrier>(message: &mut M) -> Option<DraftFrame> {
        let Some(Ask::Commit(commit)) = &mut message.request_mut()?.ask else { return None };
        let records = std::mem::take(&mut commit.is_for_draft)
            .then(|| std::mem::take(&mut commit.records))?;
        let draft_len = TxDraft::len_for(records.iter().map(|object| object.record.len()));
        let mut path = Vec::new();
        for field in [DRAFT_FIELD, COMMIT_FIELD, M::REQUEST_FIELD] {
            let mut outer = Vec::new();
            encode_key(field, WireType::LengthDelimited, &mut outer);
            encode_varint((path.len() + draft_len) as u64, &mut outer);
            path = [outer, path].concat();
        }
        let len = message.encoded_len() + path.len() + draft_len;
        let length = u32::try_from(len).expect("we make no message of 4 GiB").to_be_bytes();
        let records = records.into_iter().map(|object| (Oid(object.oid), object.record));
        Some(DraftFrame {
            unsent_bytes: length.len() + len,
            part: [&length[..], &message.encode_to_vec(), &path].concat().into(),
            later_parts: Box::new(TxDraft::parts(draft_len, records)),
        })
    }
}

impl Iterator for DraftFrame {
    type Item = Bytes;

    fn next(&mut self) -> Option<Bytes> {
        let len = Some(self.unsent_bytes.min(CHUNK_BYTES)).filter(|len| *len > 0)?;
        self.unsent_bytes -= len;
        if self.part.len() >= len {
            return Some(self.part.split_to(len));
        }
        let mut chunk = BytesMut::with_capacity(len);
        while chunk.len() < len {
            if self.part.is_empty() {
                self.part = self.later_parts.next().expect("the length counts all parts");
            }
            let missing = len - chunk.len();
            chunk.put(Buf::take(&mut self.part, missing));
        }
        Some(chunk.freeze())
    }
}

/// Like `frame::take`, for a node or a proxy. A long frame is the only user of its memory.
pub(crate) fn take_frame(buffer: &mut BytesMut, max: u32) -> Result<Option<Bytes>, FrameError> {
    match frame::take(buffer, max)? {
        FrameParseOutcome::Frame(frame) => {
            if frame.len() > SHARED_FRAME_BYTES_MAX {
                *buffer = BytesMut::from(&buffer[..]);
            }
            Ok(Some(frame))
        }
        FrameParseOutcome::Missing(missing) => {
            let whole = (buffer.len() + missing).min(RESERVED_BYTES_MAX as usize);
            if whole > SHARED_FRAME_BYTES_MAX.max(buffer.capacity()) {
                let begun =
                    std::mem::replace(buffer, BytesMut::with_capacity(whole + READ_BYTES_MAX));
                buffer.put(begun);
            }
            Ok(None)
        }
    }
}

/// How much of the frame at the start of the buffer has arrived. None before its length has.
pub(crate) fn arrival_of_frame(buffer: &[u8]) -> Option<Arrival> {
    let (length, arrived) = buffer.split_first_chunk()?;
    Some(Arrival {
        arrived_bytes: arrived.len() as u64,
        total_bytes: u32::from_be_bytes(*length).into(),
    })
}

#[cfg(test)]
mod tests {
    use packmaster_proto::replication::Commit;
    use packmaster_proto::replication::ObjectRecord;

    use super::*;

    fn request(commit: Commit) -> ClientRequest {
        ClientRequest { epoch: 1, boot: 2, id: 3, incarnation: 4, ask: Some(Ask::Commit(commit)) }
    }

    fn to_node(commit: Commit) -> LinkMessage {
        LinkMessage {
            incarnation: 4,
            arrival: None,
            kind: Some(link_message::Kind::Request(request(commit))),
        }
    }

    fn records() -> Vec<ObjectRecord> {
        [3, 3 << 20, 70_000]
            .map(|len| ObjectRecord { oid: len, record: vec![7; len as usize].into() })
            .into()
    }

    fn check_arrives_as_draft<M: Carrier + Default + PartialEq>(wrap: fn(Commit) -> M) {
        let plain = Commit { session: 9, ..Commit::default() };
        let mut sent = wrap(Commit { records: records(), is_for_draft: true, ..plain.clone() });
        let mut buffer = BytesMut::new();
        let frame = DraftFrame::take_from(&mut sent).unwrap().find_map(|chunk| {
            buffer.put(chunk);
            take_frame(&mut buffer, u32::MAX).unwrap()
        });
        let frame = frame.unwrap();
        assert!(frame.is_unique() && buffer.is_empty());
        let len = TxDraft::len_for(records().iter().map(|object| object.record.len()));
        let parts = TxDraft::parts(
            len,
            records().into_iter().map(|object| (Oid(object.oid), object.record)),
        );
        assert!(
            M::decode(frame).unwrap()
                == wrap(Commit { draft: Vec::from_iter(parts).concat().into(), ..plain })
        );
    }

    #[test]
    fn records_arrive_as_a_draft() {
        check_arrives_as_draft(to_node);
        check_arrives_as_draft(|commit| PeerMessage {
            kind: Some(peer_message::Kind::ClientRequest(request(commit))),
        });
    }
}
