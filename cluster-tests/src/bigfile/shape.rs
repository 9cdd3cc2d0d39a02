//! Files of tens of gigabytes. Everything in them is computed from the oids, so writing one takes no memory, and a
//! reader can check any object.

use std::fs::File;
use std::io::{self, BufWriter, Read, Seek, SeekFrom, Write};
use std::path::Path;

use super::{CHILDREN, DICT, END, NEIGHBOURS, OBJECT, TRANSACTION};

/// Texts of this length and more are holes in the file.
const HOLE_BYTES_MIN: u64 = 64 << 10;
/// What remains on the disk of a record whose text is a hole: one block, and seldom two.
const BLOCK_BYTES: u64 = 4300;
/// The length of a record, its oid twice, and the length of its data.
const HEAD_BYTES: u64 = 8 + 8 + 8 + 4;
/// Any odd number permutes a group of neighbours.
const STRIDE: u64 = 2533;

/// A plain file in which each object but the root has a text of zeros.
#[derive(Clone, Copy, Debug)]
pub struct Shape {
    pub objects: u64,
    pub text_bytes: u64,
    /// The root reaches the first so many of each hundred oids.
    pub live_percent: u64,
}

impl Shape {
    /// The number of objects that the root reaches.
    pub fn live(&self) -> u64 {
        self.objects / 100 * self.live_percent + (self.objects % 100).min(self.live_percent)
    }

    pub fn is_live(&self, oid: u64) -> bool {
        oid % 100 < self.live_percent
    }

    /// The oid of a live object; the root is the first.
    pub fn nth_live(&self, nth: u64) -> u64 {
        nth / self.live_percent * 100 + nth % self.live_percent
    }

    pub fn is_sparse(&self) -> bool {
        self.text_bytes >= HOLE_BYTES_MIN
    }

    /// About the disk space of so many nodes with the file and its packed successor. All but one have sparse copies.
    pub fn disk_bytes(&self, nodes: u64) -> u64 {
        let record = HEAD_BYTES + self.data_bytes(1);
        let with_holes = record.min(BLOCK_BYTES);
        let first = if self.is_sparse() { with_holes } else { record };
        // A live object has a reference to it in both files, and a slot in the offset map.
        self.objects * (first + (nodes - 1) * with_holes) + nodes * self.live() * (record + 24)
    }

    /// The record of an object as a client loads it.
    pub fn record(&self, oid: u64) -> Vec<u8> {
        let mut bytes = io::Cursor::new(Vec::new());
        self.write_record(oid, &mut bytes).expect("write to memory");
        bytes.into_inner().split_off(16)
    }

    /// Writes and syncs the file.
    pub fn write(&self, path: &Path) -> io::Result<()> {
        let mut out = BufWriter::with_capacity(1 << 20, File::create(path)?);
        out.write_all(b"SHELF-1\n")?;
        // An empty base, as in `super::write`.
        out.write_all(&[0_u64, 16, 1, 0].map(u64::to_be_bytes).concat())?;
        for from in (0..self.objects).step_by(NEIGHBOURS as usize) {
            let near = (0..NEIGHBOURS).map(|nth| from + nth * STRIDE % NEIGHBOURS);
            let near: Vec<u64> = near.filter(|oid| *oid < self.objects).collect();
            for oids in near.chunks(TRANSACTION as usize) {
                let bytes: u64 = oids.iter().map(|oid| self.record_bytes(*oid)).sum();
                out.write_all(&bytes.to_be_bytes())?;
                oids.iter().try_for_each(|oid| self.write_record(*oid, &mut out))?;
            }
        }
        out.into_inner()?.sync_all()
    }

    fn children(&self, oid: u64) -> impl Iterator<Item = u64> {
        let first = (oid / 100 * self.live_percent + oid % 100) * CHILDREN as u64 + 1;
        let end = if self.is_live(oid) { self.live().min(first + CHILDREN as u64) } else { 0 };
        (first..end).map(|nth| self.nth_live(nth))
    }

    fn data_bytes(&self, oid: u64) -> u64 {
        match oid {
            0 => DICT.len() as u64,
            _ => (OBJECT.len() + 4 + END.len()) as u64 + self.text_bytes,
        }
    }

    fn record_bytes(&self, oid: u64) -> u64 {
        HEAD_BYTES + self.data_bytes(oid) + 8 * self.children(oid).count() as u64
    }

    fn write_record(&self, oid: u64, out: &mut (impl Write + Seek)) -> io::Result<()> {
        for number in [self.record_bytes(oid) - 8, oid, oid] {
            out.write_all(&number.to_be_bytes())?;
        }
        out.write_all(&(self.data_bytes(oid) as u32).to_be_bytes())?;
        if oid == 0 {
            out.write_all(DICT)?;
        } else {
            out.write_all(OBJECT)?;
            out.write_all(&(self.text_bytes as u32).to_le_bytes())?;
            if self.is_sparse() {
                out.seek(SeekFrom::Current(self.text_bytes as i64))?
            } else {
                io::copy(&mut io::repeat(0).take(self.text_bytes), out)?
            };
            out.write_all(END)?;
        }
        self.children(oid).try_for_each(|child| out.write_all(&child.to_be_bytes()))
    }
}
