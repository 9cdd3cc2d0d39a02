//! Parses records, and checks them for self-consistency.

use std::collections::BTreeSet;

use packmaster_core::shelf::{CHAIN_RECORD_LEN, SEAL_RECORD_LEN, refs};
use packmaster_core::types::Oid;

use crate::pickle;

/// Length of the fixed part of a record in the file: its length, its oid twice, and the length of its data.
pub const HEAD_BYTES: u64 = 28;
/// An object state that decompresses to more bytes than this counts as damaged.
const STATE_BYTES_MAX: usize = 1 << 31;

/// The fixed part of a record.
#[derive(Clone, Copy)]
pub struct RecordHeader {
    pub oid: Oid,
    repeated_oid: Oid,
    /// The length of the whole record, including its length field.
    pub len: u64,
    data_len: u64,
}

impl RecordHeader {
    /// Decodes a head without any checks. None if there are too few bytes.
    pub fn decode_unchecked(bytes: &[u8]) -> Option<RecordHeader> {
        Some(RecordHeader {
            len: read_u64_at(bytes, 0)?.saturating_add(8),
            oid: Oid(read_u64_at(bytes, 8)?),
            repeated_oid: Oid(read_u64_at(bytes, 16)?),
            data_len: read_u64_at(bytes, 20)? & u64::from(u32::MAX),
        })
    }

    /// None if the head contradicts itself, or if the record is longer than `room`.
    pub fn parse(bytes: &[u8], room: u64) -> Option<RecordHeader> {
        let head = RecordHeader::decode_unchecked(bytes)
            .filter(|head| head.oid == head.repeated_oid && head.has_plausible_length(room))?;
        let is_chain_record = [CHAIN_RECORD_LEN, SEAL_RECORD_LEN].contains(&(head.len as usize));
        (head.oid != Oid::CHAIN || is_chain_record).then_some(head)
    }

    fn has_plausible_length(&self, room: u64) -> bool {
        let refs = self.len.checked_sub(HEAD_BYTES + self.data_len);
        self.len <= room && refs.is_some_and(|bytes| bytes.is_multiple_of(8))
    }

    /// Whether the record has data. Any number followed by zeros looks like the head of a root without data.
    pub fn has_data(&self) -> bool {
        self.data_len > 0
    }

    /// The objects to which a damaged head may belong, if a part of it is still right.
    pub fn candidate_oids(&self, room: u64) -> Vec<Oid> {
        let is_head =
            self.has_data() && (self.has_plausible_length(room) || self.oid == self.repeated_oid);
        if is_head { vec![self.oid, self.repeated_oid] } else { Vec::new() }
    }
}

/// The big-endian number at this place.
pub fn read_u64_at(bytes: &[u8], at: usize) -> Option<u64> {
    bytes.get(at..)?.first_chunk().map(|bytes| u64::from_be_bytes(*bytes))
}

/// The two pickles of a pack-record. None if they are malformed, or if compressed data does not match its checksum.
fn parse_pickles(record: &[u8]) -> Option<pickle::Reader> {
    let data_len = read_u64_at(record, 4)? & u64::from(u32::MAX);
    let mut reader = pickle::Reader::default();
    let (_, state) = reader.read(record.get(12..12 + data_len as usize)?)?;
    // The first byte of zlib data; no pickle begins with it.
    let state = if state.first() == Some(&b'x') {
        miniz_oxide::inflate::decompress_to_vec_zlib_with_limit(state, STATE_BYTES_MAX).ok()?
    } else {
        state.to_vec()
    };
    let (_, rest) = reader.read(&state)?;
    (rest.is_empty() && !reader.has_invalid_utf8()).then_some(reader)
}

/// Whether a pack-record has well-formed pickles, which refer to exactly the objects that it lists.
pub fn has_consistent_pickles(record: &[u8]) -> bool {
    let Some(reader) = parse_pickles(record) else { return false };
    let Ok(listed) = refs(record) else { return false };
    let pickled: BTreeSet<u64> = reader.references().map(|(oid, _)| oid).collect();
    pickled == listed.map(|oid| oid.0).collect()
}

/// The objects to which a pack-record refers, with the classes that it gives them.
pub fn classes_of_references(record: &[u8]) -> Vec<(Oid, String)> {
    let Some(reader) = parse_pickles(record) else { return Vec::new() };
    reader.references().map(|(oid, class)| (Oid(oid), reader.format_value(class))).collect()
}

/// A pack-record of an object of this class without any content. Durus loads it, and it keeps the oid from being given
/// out again.
pub fn empty_object_record(oid: Oid, class: Option<&str>) -> Vec<u8> {
    let named =
        class.filter(|class| !class.contains('\n')).and_then(|class| class.rsplit_once('.'));
    let (module, name) = named.unwrap_or(("durus.persistent_dict", "PersistentDict"));
    let state: &[u8] = match (module, name) {
        ("durus.persistent_dict", "PersistentDict") => b"}X\x04\0\0\0data}s",
        ("durus.persistent_list", "PersistentList") => b"}X\x04\0\0\0data]s",
        ("durus.persistent_set", "PersistentSet") => b"}X\x01\0\0\0sc__builtin__\nset\n)Rs",
        _ => b"}",
    };
    let class = format!("c{module}\n{name}\n.");
    let data = [b"\x80\x02", class.as_bytes(), b"\x80\x02", state, b"."].concat();
    [&oid.0.to_be_bytes()[..], &(data.len() as u32).to_be_bytes(), &data].concat()
}
