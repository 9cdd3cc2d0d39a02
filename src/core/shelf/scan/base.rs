//! Reads the base: its objects, and the offset map after them.

use super::{BASE_START, ChecksumMode, PREFIX, Scan, ScanItem, ScanPhase};
use crate::shelf::ShelfError;
use crate::shelf::offset_map::{MAP_HEAD, MapBlockChecksummer, OffsetMapLayout};
use crate::shelf::reader::READ;
use crate::shelf::transaction::{RECORD_HEAD, u64_at};
use crate::types::Oid;

impl Scan {
    pub(super) fn start(&mut self) -> Result<(), ShelfError> {
        let head = BASE_START as usize;
        if self.reader.end() < BASE_START || self.reader.bytes(0, 8)? != PREFIX {
            let head = self.reader.end().min(PREFIX.len() as u64) as usize;
            let what = foreign(self.reader.bytes(0, head)?);
            return Err(ShelfError::NotShelf { name: self.name(), what });
        }
        let len = u64_at(self.reader.bytes(0, head)?, 8).unwrap_or_default();
        self.base_end = BASE_START.saturating_add(len);
        if self.base_end > self.reader.end() {
            return Err(self.corrupt("the base transaction runs past the end of the file"));
        }
        self.accept(BASE_START)?;
        self.phase = if len == 0 { ScanPhase::Map } else { ScanPhase::Base };
        if self.skips_base {
            self.at = self.base_end;
            self.phase = ScanPhase::Map;
        }
        Ok(())
    }

    /// Reads at least one record of the base, and none that begins at `until` or later. All that are in the buffer are
    /// hashed together, which is faster than one by one.
    pub(super) fn pass_base(
        &mut self,
        until: u64,
        visit: &mut dyn FnMut(ScanItem<'_>),
    ) -> Result<(), ShelfError> {
        let mut at = self.at;
        let mut rest = self.reader.buffered(at);
        while at < until
            && let Some(head) = BaseRecordHeader::parse(rest, self.base_end - at)
            && let Some((record, others)) = rest.split_at_checked(head.len as usize)
            && !has_reserved(&record[head.refs_at as usize..])
        {
            self.base_records += 1;
            visit(ScanItem::Base { oid: head.oid, offset: at });
            at += head.len;
            rest = others;
        }
        if at > self.at {
            self.accept(at)?
        } else {
            self.base_record(visit)?
        }
        if self.at == self.base_end {
            self.phase = ScanPhase::Map;
        }
        Ok(())
    }

    /// Reads one record of any length, or says what is wrong with it.
    fn base_record(&mut self, visit: &mut dyn FnMut(ScanItem<'_>)) -> Result<(), ShelfError> {
        let offset = self.at;
        let room = self.base_end - self.at;
        let head = self.reader.bytes(offset, room.min(RECORD_HEAD as u64) as usize)?;
        let Some(BaseRecordHeader { oid, len, refs_at }) = BaseRecordHeader::parse(head, room)
        else {
            return Err(self.corrupt("a record of the base transaction contradicts itself"));
        };
        self.accept(offset + refs_at)?;
        self.base_refs(offset, offset + len)?;
        self.base_records += 1;
        visit(ScanItem::Base { oid, offset });
        Ok(())
    }

    /// Checks the references of the base record at `offset`, which are the rest of the record, up to `end`.
    fn base_refs(&mut self, offset: u64, end: u64) -> Result<(), ShelfError> {
        while self.at < end {
            let piece = (end - self.at).min(READ as u64) as usize;
            if has_reserved(self.reader.bytes(self.at, piece)?) {
                self.at = offset;
                return Err(self.corrupt("a record of the base refers to the reserved oid"));
            }
            self.accept(self.at + piece as u64)?;
        }
        Ok(())
    }

    pub(super) fn pass_map(&mut self, until: u64) -> Result<(), ShelfError> {
        if self.map.is_none() {
            let bad = "there is no complete offset map after the base transaction";
            if self.reader.end() - self.at < MAP_HEAD as u64 {
                return Err(self.corrupt(bad));
            }
            let shape = OffsetMapLayout::parse(self.at, self.reader.bytes(self.at, MAP_HEAD)?);
            let shape = shape.filter(|shape| shape.end() <= self.reader.end());
            let shape = shape.ok_or_else(|| self.corrupt(bad))?;
            self.accept(shape.slots_start())?;
            self.map = Some((shape, MapBlockChecksummer::new(&shape)));
        }
        let Some((shape, sums)) = &mut self.map else { unreachable!("made above") };
        let to = shape.end().min(until.max(self.at + READ as u64));
        while self.at < to {
            let piece = (to - self.at).min(READ as u64) as usize;
            let bytes = self.reader.bytes(self.at, piece)?;
            sums.update(bytes);
            if let Some(whole) = &mut self.whole {
                whole.update(bytes);
                if self.summing != ChecksumMode::Off {
                    self.sums.push(bytes);
                }
            }
            self.at += piece as u64;
        }
        if self.at == shape.end() {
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
        let field = |at| u64_at(head, at).unwrap_or_default();
        let len = field(0).checked_add(8)?;
        let oid = field(8);
        let inner = field(16);
        let refs_at = RECORD_HEAD as u64 + (field(20) & u64::from(u32::MAX));
        let fits = len <= room && len.checked_sub(refs_at)? % 8 == 0;
        let is_valid = fits && oid == inner && oid != u64::MAX;
        is_valid.then_some(BaseRecordHeader { oid: Oid(oid), len, refs_at })
    }
}

fn has_reserved(refs: &[u8]) -> bool {
    refs.as_chunks::<8>().0.contains(&Oid::CHAIN.0.to_be_bytes())
}

/// Says what a file is that does not begin like a SHELF-1 file, and what to do with it.
fn foreign(head: &[u8]) -> &'static str {
    match head {
        [] => {
            "is empty, which stock Durus takes for a new database; to start without data, leave out import and --file"
        }
        [b'D', b'F', b'S', b'2', b'0', ..] => {
            "is a DFS20 file, an older format of Durus; to convert it: packmaster shelf import"
        }
        [b'S', b'Q', b'L', b'i', b't', b'e', ..] => {
            "is an SQLite database; to convert an SQLite storage of Durus: packmaster shelf import"
        }
        _ => "is not a Durus file: it does not begin with SHELF-1",
    }
}
