//! Reads the base: its objects, and the offset map after them.

use super::{ChecksumMode, FIRST_RECORD_OFFSET, PREFIX, Scan, ScanItem, ScanPhase};
use crate::shelf::ShelfError;
use crate::shelf::offset_map::{MAP_HEAD, MapBlockChecksummer, OffsetMapLayout};
use crate::shelf::scan::reader::READ_CHUNK_BYTES;
use crate::shelf::transaction::{RECORD_HEAD, read_be_u64_at};
use crate::types::Oid;

impl Scan {
    pub(super) fn read_file_header(&mut self) -> Result<(), ShelfError> {
        let head = FIRST_RECORD_OFFSET as usize;
        if self.reader.end() < FIRST_RECORD_OFFSET || self.reader.bytes(0, 8)? != PREFIX {
            let head = self.reader.end().min(PREFIX.len() as u64) as usize;
            let what = describe_non_shelf_file(self.reader.bytes(0, head)?);
            return Err(ShelfError::NotShelf { name: self.file.name().to_owned(), what });
        }
        let len = read_be_u64_at(self.reader.bytes(0, head)?, 8).unwrap_or_default();
        self.base_end_offset = FIRST_RECORD_OFFSET.saturating_add(len);
        if self.base_end_offset > self.reader.end() {
            return Err(self.corrupt("the base transaction runs past the end of the file"));
        }
        self.hash_and_advance_to(FIRST_RECORD_OFFSET)?;
        self.phase = if len == 0 { ScanPhase::Map } else { ScanPhase::Base };
        if self.skips_base {
            self.offset = self.base_end_offset;
            self.phase = ScanPhase::Map;
        }
        Ok(())
    }

    /// Reads at least one record of the base, and none that begins at `until` or later. All that are in the buffer are
    /// hashed together, which is faster than one by one.
    pub(super) fn read_base_records(
        &mut self,
        until: u64,
        visit: &mut dyn FnMut(ScanItem<'_>),
    ) -> Result<(), ShelfError> {
        let mut at = self.offset;
        let mut rest = self.reader.buffered_bytes_from(at);
        while at < until
            && let Some(head) = BaseRecordHeader::parse(rest, self.base_end_offset - at)
            && let Some((record, others)) = rest.split_at_checked(head.len as usize)
            && !refers_to_reserved_oid(&record[head.refs_at as usize..])
        {
            self.base_record_count += 1;
            visit(ScanItem::Base { oid: head.oid, offset: at });
            at += head.len;
            rest = others;
        }
        if at > self.offset {
            self.hash_and_advance_to(at)?
        } else {
            self.read_one_base_record(visit)?
        }
        if self.offset == self.base_end_offset {
            self.phase = ScanPhase::Map;
        }
        Ok(())
    }

    /// Reads one record of any length, or says what is wrong with it.
    fn read_one_base_record(
        &mut self,
        visit: &mut dyn FnMut(ScanItem<'_>),
    ) -> Result<(), ShelfError> {
        let offset = self.offset;
        let room = self.base_end_offset - self.offset;
        let head = self.reader.bytes(offset, room.min(RECORD_HEAD as u64) as usize)?;
        let Some(BaseRecordHeader { oid, len, refs_at }) = BaseRecordHeader::parse(head, room)
        else {
            return Err(self.corrupt("a record of the base transaction contradicts itself"));
        };
        self.hash_and_advance_to(offset + refs_at)?;
        self.check_base_references(offset, offset + len)?;
        self.base_record_count += 1;
        visit(ScanItem::Base { oid, offset });
        Ok(())
    }

    /// Checks the references of the base record at `offset`, which are the rest of the record, up to `end`.
    fn check_base_references(&mut self, offset: u64, end: u64) -> Result<(), ShelfError> {
        while self.offset < end {
            let piece = (end - self.offset).min(READ_CHUNK_BYTES as u64) as usize;
            if refers_to_reserved_oid(self.reader.bytes(self.offset, piece)?) {
                self.offset = offset;
                return Err(self.corrupt("a record of the base refers to the reserved oid"));
            }
            self.hash_and_advance_to(self.offset + piece as u64)?;
        }
        Ok(())
    }

    pub(super) fn read_offset_map(&mut self, until: u64) -> Result<(), ShelfError> {
        if self.offset_map_state.is_none() {
            let bad = "there is no complete offset map after the base transaction";
            if self.reader.end() - self.offset < MAP_HEAD as u64 {
                return Err(self.corrupt(bad));
            }
            let shape =
                OffsetMapLayout::parse(self.offset, self.reader.bytes(self.offset, MAP_HEAD)?);
            let shape = shape.filter(|shape| shape.end() <= self.reader.end());
            let shape = shape.ok_or_else(|| self.corrupt(bad))?;
            self.hash_and_advance_to(shape.slots_start())?;
            self.offset_map_state = Some((shape, MapBlockChecksummer::new(&shape)));
        }
        let Some((shape, sums)) = &mut self.offset_map_state else { unreachable!("made above") };
        let to = shape.end().min(until.max(self.offset + READ_CHUNK_BYTES as u64));
        while self.offset < to {
            let piece = (to - self.offset).min(READ_CHUNK_BYTES as u64) as usize;
            let bytes = self.reader.bytes(self.offset, piece)?;
            sums.update(bytes);
            self.prefix_hasher.iter_mut().for_each(|whole| whole.update(bytes));
            let is_verified = self.prefix_hasher.is_some() || self.checked_base.is_some();
            if is_verified && self.checksum_mode != ChecksumMode::Off {
                self.block_checksums.push(bytes);
            }
            self.offset += piece as u64;
        }
        if self.offset == shape.end() {
            self.phase = ScanPhase::Tail;
        }
        Ok(())
    }
}

/// What the first bytes of a record say. Lengths are in bytes, from the beginning of its length field.
struct BaseRecordHeader {
    oid: Oid,
    len: u64,
    refs_at: u64,
}

impl BaseRecordHeader {
    /// None if the head is incomplete or contradicts itself, or if the record is longer than `room`.
    fn parse(bytes: &[u8], room: u64) -> Option<BaseRecordHeader> {
        let head = bytes.first_chunk::<RECORD_HEAD>()?;
        let field = |at| read_be_u64_at(head, at).unwrap_or_default();
        let len = field(0).checked_add(8)?;
        let oid = field(8);
        let inner = field(16);
        let refs_at = RECORD_HEAD as u64 + (field(20) & u64::from(u32::MAX));
        let fits = len <= room && len.checked_sub(refs_at)? % 8 == 0;
        let is_valid = fits && oid == inner && oid != u64::MAX;
        is_valid.then_some(BaseRecordHeader { oid: Oid(oid), len, refs_at })
    }
}

fn refers_to_reserved_oid(refs: &[u8]) -> bool {
    refs.as_chunks::<8>().0.contains(&Oid::CHAIN.0.to_be_bytes())
}

/// Says what a file is that does not begin like a SHELF-1 file, and what to do with it.
fn describe_non_shelf_file(head: &[u8]) -> &'static str {
    match head {
        [] => {
            "is empty, which stock Durus takes for a new database; to start without data, leave out import and --file"
        }
        [b'D', b'F', b'S', b'2', b'0', ..] => {
            "is a DFS20 file, an older format of Durus; to convert it: packmaster shelf import OLD NEW.durus"
        }
        [b'S', b'Q', b'L', b'i', b't', b'e', ..] => {
            "is an SQLite database; to convert an SQLite storage of Durus: packmaster shelf import OLD NEW.durus"
        }
        _ => "is not a Durus file: it does not begin with SHELF-1",
    }
}
