//! Records protobuf messages in their own encoding, since deriving serde's traits for all would slow the build a lot.
//! Only the two messages of every commit are recorded field by field, which needs no lengths, buffer or second copy.

use bytes::Bytes;
use prost::Message;
use serde::{Deserialize, Deserializer, Serialize, Serializer, de, ser};

use crate::control::command::Kind;
use crate::control::{PeerMessage, peer_message};
use crate::replication::{Append, AppendReply, Tip};
use crate::{admin, control, proxy, replication};

/// A longer message is not copied, and leaves a gap in the recording.
const MESSAGE_BYTES_MAX: usize = 4 << 20;

struct Encoded<'a, M>(&'a M);

impl<M: Message> Serialize for Encoded<'_, M> {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        let len = self.0.encoded_len();
        if len > MESSAGE_BYTES_MAX {
            return Err(ser::Error::custom("the message is too long"));
        }
        let mut bytes = Vec::with_capacity(len);
        self.0.encode_raw(&mut bytes);
        to.serialize_bytes(&bytes)
    }
}

macro_rules! messages {
    ($($message:ty),*) => {$(
        impl Serialize for $message {
            fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
                Encoded(self).serialize(to)
            }
        }

        impl<'de> Deserialize<'de> for $message {
            fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
                Self::decode(Bytes::deserialize(from)?).map_err(de::Error::custom)
            }
        }
    )*};
}

macro_rules! fields {
    ($message:ident: $($field:ident),*) => {
        impl Serialize for $message {
            fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
                ($(&self.$field),*).serialize(to)
            }
        }

        impl<'de> Deserialize<'de> for $message {
            fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
                let ($($field),*) = Deserialize::deserialize(from)?;
                Ok($message { $($field),* })
            }
        }
    };
}

macro_rules! enums {
    ($($choice:ty),*) => {$(
        impl Serialize for $choice {
            fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
                i32::from(*self).serialize(to)
            }
        }

        impl<'de> Deserialize<'de> for $choice {
            fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
                Self::try_from(i32::deserialize(from)?).map_err(de::Error::custom)
            }
        }
    )*};
}

messages!(
    admin::AdminRequest,
    control::Beat,
    control::CatchUpReport,
    control::CertificateReport,
    control::Command,
    control::EnrolmentReport,
    control::Maintenance,
    control::GarbageMark,
    control::Member,
    control::MemberWait,
    control::NewFile,
    control::PackPause,
    control::MemoryLimit,
    control::OversizedCommit,
    control::Process,
    control::Quarantine,
    control::Replacements,
    control::UnseenTail,
    control::FormerName,
    control::RaftRecord,
    control::ReleasedFile,
    control::Seen,
    control::SlowCommit,
    control::SpaceReport,
    control::TailLost,
    control::LostEnd,
    control::LossEvidence,
    control::Acceptance,
    proxy::LinkMessage,
    replication::Arrival,
    proxy::Load,
    control::ArchiveDirectory,
    control::RefusedBackup,
    control::BackupAttempts,
    control::ArchiveReport,
    control::Archiver,
    control::Restores,
    proxy::Member,
    proxy::NodeState,
    replication::FetchReply,
    replication::Incoming,
    replication::Piece,
    replication::Position,
    replication::Register,
    replication::RegisterReply,
    replication::RepairReply
);
enums!(control::OddityKind, control::Reason, control::RebaseMethod, control::RetentionClass);
fields!(Tip: epoch, seq, offset, chain);
fields!(Append: epoch, boot, generation, base_hash, prev, transactions, want_reply, commit, acknowledged_seq, number,
    piece, authors);
fields!(AppendReply: epoch, boot, generation, base_hash, durable, matched, hello, recovering, written, points, number,
    incoming, bad_after);

/// A `PeerMessage`: borrowed when it is recorded, and owned when it is replayed.
#[derive(Serialize, Deserialize)]
enum Peer<A, R, O> {
    Append(A),
    Reply(R),
    Other(O),
}

impl Serialize for PeerMessage {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        let recorded = match &self.kind {
            Some(peer_message::Kind::Append(append)) => Peer::Append(append),
            Some(peer_message::Kind::AppendReply(reply)) => Peer::Reply(reply),
            _ => Peer::Other(Encoded(self)),
        };
        recorded.serialize(to)
    }
}

impl<'de> Deserialize<'de> for PeerMessage {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        let kind = match Peer::<_, _, Bytes>::deserialize(from)? {
            Peer::Append(append) => peer_message::Kind::Append(append),
            Peer::Reply(reply) => peer_message::Kind::AppendReply(reply),
            Peer::Other(bytes) => return Self::decode(bytes).map_err(de::Error::custom),
        };
        Ok(PeerMessage { kind: Some(kind) })
    }
}

impl Serialize for Kind {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        control::Command { kind: Some(self.clone()), ..Default::default() }.serialize(to)
    }
}

impl<'de> Deserialize<'de> for Kind {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        control::Command::deserialize(from)?
            .kind
            .ok_or_else(|| de::Error::custom("an unknown command"))
    }
}
