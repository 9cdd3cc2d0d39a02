//! Protobuf messages are recorded in their own encoding. Deriving serde's traits for all of them would take much longer to compile.

use bytes::Bytes;
use prost::Message;
use serde::{Deserialize, Deserializer, Serialize, Serializer, de, ser};

use crate::proto::control::command::Kind;
use crate::proto::{admin, control, replication};

/// A longer message is not copied, and leaves a gap in the recording.
const MESSAGE_BYTES_MAX: usize = 4 << 20;

macro_rules! messages {
    ($($message:ty),*) => {$(
        impl Serialize for $message {
            fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
                let len = self.encoded_len();
                if len > MESSAGE_BYTES_MAX {
                    return Err(ser::Error::custom("the message is too long"));
                }
                let mut bytes = Vec::with_capacity(len);
                self.encode_raw(&mut bytes);
                to.serialize_bytes(&bytes)
            }
        }

        impl<'de> Deserialize<'de> for $message {
            fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
                Self::decode(Bytes::deserialize(from)?).map_err(de::Error::custom)
            }
        }
    )*};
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
    control::CertificateReport,
    control::Command,
    control::Maintenance,
    control::Member,
    control::PeerMessage,
    control::Process,
    control::Quarantine,
    control::RaftRecord,
    control::Seen,
    control::TailLost,
    replication::FetchReply,
    replication::Position,
    replication::Register,
    replication::RepairReply
);
enums!(control::OddityKind, control::Reason, control::RebaseMethod);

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
