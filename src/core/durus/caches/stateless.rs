//! Recognises the records of stateless objects, which a client uses without loading them.
//!
//! The state of Durus's `ComputedAttribute`, and of its subclasses, is `None`. A client gets such an object from a
//! reference in another record, computes a value, and keeps that value until it is told that the oid has changed. No
//! node sees any of this. So two rules apply:
//!
//! * A client is told of every changed object that its records have referred to (`Session::referenced`).
//! * The master assumes that every client has read every stateless object (`CommitChecker`).

use crate::shelf;

/// How the data of a record ends if its state is `None`. The data is the pickle of the class, which ends with a full
/// stop, and then the pickle of the state.
const NONE_STATE_PICKLE_ENDINGS: [&[u8]; 10] = [
    // The pickle protocols 0 and 1, and 2 to 5. Durus writes protocol 2.
    b".N.",
    b".\x80\x02N.",
    b".\x80\x03N.",
    b".\x80\x04N.",
    b".\x80\x05N.",
    // The same states, compressed. The compressed bytes depend on the zlib library, but its stream always ends with
    // the Adler-32 checksum of the content. Another state with the same checksum can only cause a needless conflict.
    b"\x00\xcc\x00\x7d",
    b"\x02\xd4\x00\xff",
    b"\x02\xd7\x01\x00",
    b"\x02\xda\x01\x01",
    b"\x02\xdd\x01\x02",
];

/// Whether the state in this record is `None`.
pub(crate) fn has_none_as_state(record: &[u8]) -> bool {
    let Some(data) = shelf::record_pickles(record) else { return false };
    // Every load runs this, and for nearly all records the last two bytes decide without a function call.
    let last = data.last_chunk::<2>();
    let mut endings = NONE_STATE_PICKLE_ENDINGS.iter();
    endings.any(|ending| ending.last_chunk() == last && data.ends_with(ending))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::durus::testing::{record, referring};

    const CLASS: &[u8] = b"\x80\x02cshop\nTotal\nq\x00.";

    fn has_no_state(state: &[u8]) -> bool {
        has_none_as_state(&record(7, &[CLASS, state].concat()))
    }

    /// A zlib stream with one block that is not compressed (RFC 1950 and 1951).
    fn zlib_stored(content: &[u8]) -> Vec<u8> {
        let step = |(a, b), byte: &u8| (a + u16::from(*byte), b + a + u16::from(*byte));
        let (a, b) = content.iter().fold((1, 0), step);
        let len = content.len() as u8;
        [&[0x78, 1, 1, len, 0, !len, 0xff], content, &b.to_be_bytes(), &a.to_be_bytes()].concat()
    }

    #[test]
    fn none_is_recognised_in_every_pickle_protocol_compressed_or_not() {
        for none in [&b"N."[..], b"\x80\x02N.", b"\x80\x03N.", b"\x80\x04N.", b"\x80\x05N."] {
            assert!(has_no_state(none) && has_no_state(&zlib_stored(none)), "{none:?}");
        }
        // As Durus writes it with the usual zlib.
        assert!(has_no_state(b"x\x9ck`\xf2\xd3\x03\x00\x02\xd4\x00\xff"));
    }

    #[test]
    fn other_states_are_not() {
        // An empty dictionary, {"a": None}, and the number 78, whose byte is that of None.
        for state in [&b"\x80\x02}q\x01."[..], b"\x80\x02}X\x01\0\0\0aNs.", b"\x80\x02KN."] {
            assert!(!has_no_state(state) && !has_no_state(&zlib_stored(state)), "{state:?}");
        }
        assert!(!has_none_as_state(&referring(7, &[0x02d4_00ff])) && !has_none_as_state(b".N."));
    }
}
