//! Limits the bytes that a client gets for objects that it only reads ahead.
//!
//! A client cannot know how long a record is before it arrives. So the Python module ends a bulk load with a *limit
//! marker*: an oid that names no object, and carries a number of bytes. Only the first oid of such a load is required.
//! The others are answered until a record would exceed the limit or cannot be read. Then the status `S` ends the
//! answer.
//!
//! A server that does not know the marker answers all oids, and the marker like any missing object.

use crate::types::Oid;

/// The upper 32 bits of a marker. The lower 32 bits are the limit in bytes.
const LIMIT_MARKER_PREFIX: u64 = 0x7fff_fffe;

/// An oid that no object has.
pub(crate) const LIMIT_MARKER_OID: Oid = Oid(LIMIT_MARKER_PREFIX << 32);

/// The limit in bytes for all records but the first, if this bulk load has one.
pub(in crate::durus) fn read_ahead_byte_limit(oids: &[Oid]) -> Option<usize> {
    let [_, .., last] = oids else { return None };
    (last.0 >> 32 == LIMIT_MARKER_PREFIX).then_some(last.0 as u32 as usize)
}
