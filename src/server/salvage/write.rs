//! Writes the salvaged objects as the base of a new file.

use std::sync::Arc;

use packmaster_core::shelf;
use packmaster_core::shelf::{
    MAP_SLOTS_MAX, OffsetMapLayout, OidMap, PREFIX, Reader, SealInfo, SlotValueGenerator,
    TransactionKind, TxMeta,
};
use packmaster_core::storage::{Disk, DiskError, DiskFile};
use packmaster_core::types::{Chain, CommitId, Generation, Oid, Seq};
use sha1::{Digest, Sha1};

use super::plan::SalvagedFileContent;
use super::proof::{BASE_START, TX_BYTES_MIN};
use super::record::empty_object_record;

type Result<T> = std::result::Result<T, DiskError>;

/// Bytes that are written or hashed at a time.
const CHUNK_BYTES: usize = 1 << 20;

impl SalvagedFileContent {
    /// Writes the file `name` durably, and returns its base hash. It is a plain file if the source is one.
    pub fn write(&self, disk: &dyn Disk, name: &str, generation: Generation) -> Result<Chain> {
        // An incomplete file would only take space.
        self.write_to(disk.create(name)?, generation).inspect_err(|_| _ = disk.remove(name))
    }

    pub(crate) fn greatest_oid(&self) -> Option<Oid> {
        self.kept_record_offsets.last().max(self.emptied_object_classes.keys().next_back().copied())
    }

    fn write_to(&self, file: Arc<dyn DiskFile>, generation: Generation) -> Result<Chain> {
        let mut out = SequentialFileWriter { file, at: 0, buffer: [&PREFIX[..], &[0; 8]].concat() };
        let mut places = OidMap::new();
        let kept =
            self.kept_record_offsets.iter().map(|(oid, offset)| (oid, self.read_record_at(offset)));
        let classes = self.emptied_object_classes.iter();
        let emptied =
            classes.map(|(oid, class)| (*oid, Ok(empty_object_record(*oid, class.as_deref()))));
        for (oid, record) in kept.chain(emptied) {
            let record = record?;
            places.insert(oid, out.end_offset());
            let bytes = out.buffer_with_room()?;
            bytes.extend((8 + record.len() as u64).to_be_bytes());
            bytes.extend(oid.0.to_be_bytes());
            bytes.extend(record);
        }
        let shape = OffsetMapLayout::new(out.end_offset(), self.greatest_oid())
            .filter(|shape| shape.slots <= MAP_SLOTS_MAX);
        let shape = shape.ok_or_else(|| DiskError::Io {
            verb: "write".into(),
            name: out.file.name().to_owned(),
            source: std::io::Error::other("an oid is too large for an offset map"),
        })?;
        out.buffer_with_room()?.extend(shape.head());
        let mut stitch = SlotValueGenerator::new(shape);
        for slot in 0..shape.slots {
            stitch.push(slot, places.get(Oid(slot)), out.buffer_with_room()?);
        }
        out.flush()?;
        out.file.write_at(8, &(shape.start - BASE_START).to_be_bytes())?;
        let mut chain = out.hash_written_bytes()?;
        if !self.findings.is_unchained_file {
            let seal = shelf::build(&chain, &self.new_seal_meta(generation), &[]);
            out.file.write_at(out.at, &seal.bytes)?;
            chain = seal.chain;
        }
        out.file.sync()?;
        Ok(chain)
    }

    /// The seal of the new file, which does not continue the old file as after a pack. So its cut is a seq that the old
    /// file never had, and it names no chain: nobody can resume from a position in the old file, such as a proxy cache.
    fn new_seal_meta(&self, generation: Generation) -> TxMeta {
        let (epoch, seq) = self.findings.last_epoch_and_seq;
        let last = self.findings.verified_txs.last();
        let proved_to = last.map_or(0, |last| last.end);
        let unproved_bytes = self.source.len().max(self.findings.unreadable_damage_end) - proved_to;
        let cut = Seq(seq.0 + unproved_bytes / TX_BYTES_MIN + 1);
        TxMeta {
            kind: TransactionKind::Seal(SealInfo { generation, cut, previous_chain: Chain::ZERO }),
            epoch,
            seq: cut,
            time_us: last.map_or(0, |last| last.time_us),
            commit_id: CommitId::NONE,
        }
    }
}

struct SequentialFileWriter {
    file: Arc<dyn DiskFile>,
    at: u64,
    buffer: Vec<u8>,
}

impl SequentialFileWriter {
    fn end_offset(&self) -> u64 {
        self.at + self.buffer.len() as u64
    }

    fn buffer_with_room(&mut self) -> Result<&mut Vec<u8>> {
        if self.buffer.len() >= CHUNK_BYTES {
            self.flush()?;
        }
        Ok(&mut self.buffer)
    }

    fn flush(&mut self) -> Result<()> {
        self.file.write_at(self.at, &self.buffer)?;
        self.at = self.end_offset();
        self.buffer.clear();
        Ok(())
    }

    fn hash_written_bytes(&self) -> Result<Chain> {
        let mut reader = Reader::new(self.file.clone(), self.at);
        let mut hash = Sha1::new();
        for at in (0..self.at).step_by(CHUNK_BYTES) {
            hash.update(reader.bytes(at, (self.at - at).min(CHUNK_BYTES as u64) as usize)?);
        }
        Ok(Chain(hash.finalize().into()))
    }
}
