//! Records what a step of the core reads, and returns the same again in a replay (see `recorder`).
//!
//! A step reads files, and tables that grow with the database. A recording has neither. So every such access goes
//! through [`record_or_replay`], and the tables are marked `#[serde(skip)]`. Like `work`, the log is thread-local, so
//! that no function has to pass it on.

use std::borrow::Cow;
use std::cell::{Cell, RefCell};
use std::panic::resume_unwind;

use bytes::{Buf, Bytes};
use postcard::ser_flavors::Flavor;
use postcard::{BufferFull, DeserializerError, UnexpectedEnd};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

/// Whether reads are recorded, answered from a recording, or neither.
#[derive(Clone, Copy, PartialEq)]
enum ReplayLogMode {
    Off,
    Recording,
    Replaying,
}

thread_local! {
    static MODE: Cell<ReplayLogMode> = const { Cell::new(ReplayLogMode::Off) };
    static WRITTEN: RefCell<ReplayLog> = const { RefCell::new(ReplayLog::new(Vec::new(), 0)) };
    static UNREAD: RefCell<Bytes> = const { RefCell::new(Bytes::new()) };
}

/// Encoded values, up to a limit.
#[derive(Default)]
pub(crate) struct ReplayLog {
    pub bytes: Vec<u8>,
    bytes_max: usize,
    /// A value did not fit, or could not be encoded. The end of `bytes` is useless.
    pub is_incomplete: bool,
}

/// The panic payload that ends a replayed step whose reads differ from the recorded ones.
pub struct DivergencePanic;

impl ReplayLog {
    pub const fn new(bytes: Vec<u8>, bytes_max: usize) -> ReplayLog {
        ReplayLog { bytes, bytes_max, is_incomplete: false }
    }

    pub(crate) fn append_value<T: Serialize + ?Sized>(&mut self, value: &T) {
        self.is_incomplete =
            self.is_incomplete || postcard::serialize_with_flavor(value, &mut *self).is_err();
    }
}

impl Flavor for &mut ReplayLog {
    type Output = ();
    type PushError = BufferFull;
    type FinalizeError = !;

    #[inline]
    fn try_extend(&mut self, data: &[u8]) -> Result<(), BufferFull> {
        if self.bytes.len() + data.len() > self.bytes_max {
            return Err(BufferFull);
        }
        match data {
            // Most numbers have one byte, for which a call of memcpy would cost more than all the rest.
            [byte] => self.bytes.push(*byte),
            _ => self.bytes.extend_from_slice(data),
        }
        Ok(())
    }

    #[inline]
    fn try_push(&mut self, byte: u8) -> Result<(), BufferFull> {
        self.try_extend(&[byte])
    }

    fn finalize(self) -> Result<(), !> {
        Ok(())
    }
}

pub type DecodeError = DeserializerError<UnexpectedEnd, !>;

/// Decodes the first value, and removes it from `bytes`.
pub fn decode_next<T: DeserializeOwned>(bytes: &mut Bytes) -> Result<T, DecodeError> {
    let (value, rest) = postcard::take_from_bytes(bytes)?;
    bytes.advance(bytes.len() - rest.len());
    Ok(value)
}

/// Records this thread's reads into `tape`, until `end_recording`.
pub fn start_recording(tape: ReplayLog) {
    WRITTEN.set(tape);
    MODE.set(ReplayLogMode::Recording);
}

pub fn end_recording() -> ReplayLog {
    MODE.set(ReplayLogMode::Off);
    WRITTEN.take()
}

/// This thread's reads are answered from `reads`, until `end_replay`.
pub fn start_replay(reads: Bytes) {
    UNREAD.set(reads);
    MODE.set(ReplayLogMode::Replaying);
}

/// Ends the replay of a step. Returns whether all recorded reads were consumed.
pub fn end_replay() -> bool {
    MODE.set(ReplayLogMode::Off);
    UNREAD.take().is_empty()
}

/// Calls `access` and records its result. A replay returns that result instead, so `access` must change nothing that a
/// recording has.
#[inline]
pub fn record_or_replay<T: Serialize + DeserializeOwned>(access: impl FnOnce() -> T) -> T {
    // Reads inside of `access` do not happen in a replay.
    let mode = MODE.replace(ReplayLogMode::Off);
    let value = if mode == ReplayLogMode::Replaying { next_replayed_value() } else { access() };
    if mode == ReplayLogMode::Recording {
        WRITTEN.with_borrow_mut(|tape| tape.append_value(&value));
    }
    MODE.set(mode);
    value
}

/// Records the bytes that a [`record_or_replay`] has put into `buf`. A replay puts them there.
pub fn record_or_replay_buffer(buf: &mut [u8]) {
    match MODE.get() {
        ReplayLogMode::Off => {}
        ReplayLogMode::Recording => {
            WRITTEN.with_borrow_mut(|tape| tape.append_value(&SerializeAsBytes(buf)))
        }
        ReplayLogMode::Replaying => match next_replayed_value::<Bytes>() {
            bytes if bytes.len() == buf.len() => buf.copy_from_slice(&bytes),
            _ => resume_unwind(Box::new(DivergencePanic)),
        },
    }
}

/// Like [`record_or_replay`] for bytes that were found in a table, without a copy unless this is a replay.
#[inline]
pub fn borrowed(found: Option<&[u8]>) -> Option<Cow<'_, [u8]>> {
    match MODE.get() {
        ReplayLogMode::Off => {}
        ReplayLogMode::Recording => {
            WRITTEN.with_borrow_mut(|tape| tape.append_value(&found.map(SerializeAsBytes)))
        }
        ReplayLogMode::Replaying => {
            return next_replayed_value::<Option<Bytes>>().map(|bytes| Cow::Owned(bytes.into()));
        }
    }
    found.map(Cow::Borrowed)
}

fn next_replayed_value<T: DeserializeOwned>() -> T {
    UNREAD.with_borrow_mut(decode_next).unwrap_or_else(|_| resume_unwind(Box::new(DivergencePanic)))
}

/// Serializes a slice as one byte string; serde would encode it byte by byte.
struct SerializeAsBytes<'a>(&'a [u8]);

impl Serialize for SerializeAsBytes<'_> {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        to.serialize_bytes(self.0)
    }
}

// ---- types that serde cannot derive ----

/// A constant text in a recorded type.
/// Its field needs `#[serde(deserialize_with = "replay_log::deserialize_literal")]`.
pub type Literal = &'static str;

/// Deserializes a `Literal` by leaking it. Only replays call this, so the leak is bounded by a recording.
pub fn deserialize_literal<'de, D: Deserializer<'de>>(from: D) -> Result<Literal, D::Error> {
    Ok(String::deserialize(from)?.leak())
}

/// A logger that discards everything, for deserialized state. A replay sets its own logger.
pub fn discarding_logger() -> slog::Logger {
    slog::Logger::root(slog::Discard, slog::o!())
}

/// Serializes an I/O error as its text and whether the disk is full, which is all that the core uses.
pub mod io_error {
    use std::io::{Error, ErrorKind};

    use super::{Deserialize, Deserializer, Serialize, Serializer};

    pub fn serialize<S: Serializer>(error: &Error, to: S) -> Result<S::Ok, S::Error> {
        let is_full = matches!(error.kind(), ErrorKind::StorageFull | ErrorKind::QuotaExceeded);
        (is_full, error.to_string()).serialize(to)
    }

    pub fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<Error, D::Error> {
        let (is_full, text) = <(bool, String)>::deserialize(from)?;
        Ok(Error::new(if is_full { ErrorKind::StorageFull } else { ErrorKind::Other }, text))
    }
}

/// Serializes a possibly long `Vec<u8>` as one byte string, so that exceeding the log's limit is noticed at once.
pub fn serialize_as_byte_string<S: Serializer>(bytes: &[u8], to: S) -> Result<S::Ok, S::Error> {
    to.serialize_bytes(bytes)
}

/// Serializes the state of an unfinished SHA-1 hash.
pub mod hasher {
    use serde::de::Error;
    use sha1::Sha1;
    use sha1::digest::common::hazmat::{SerializableState, SerializedState};

    use super::{Bytes, Deserialize, Deserializer, Serializer};

    pub fn serialize<S: Serializer>(hash: &Sha1, to: S) -> Result<S::Ok, S::Error> {
        to.serialize_bytes(&SerializableState::serialize(hash))
    }

    pub fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<Sha1, D::Error> {
        let state = SerializedState::<Sha1>::try_from(&Bytes::deserialize(from)?[..])
            .map_err(Error::custom)?;
        SerializableState::deserialize(&state).map_err(Error::custom)
    }
}
