//! The files that nodes import at their first start.

use std::sync::Arc;

use packmaster_core::datadir::import;
use packmaster_core::shelf;
use packmaster_core::shelf::{Shelf, TransactionKind, TxMeta};
use packmaster_core::storage::Disk;
use packmaster_core::storage::mem::MemDisk;
use packmaster_core::types::{CommitId, Epoch, Tip};

use super::World;
use crate::crash::content::record;

impl World {
    /// Imports a first file as a node does before the core starts, if this node has one.
    pub(super) fn import(&mut self, node: usize) {
        let source = match (&self.scenario, &self.payload) {
            (Some(hooks), _) => hooks
                .import
                .as_ref()
                .filter(|_| node < self.options.nodes && !self.hosts[node].damaged),
            (None, Some((by, file))) if *by == node && !self.hosts[node].damaged => Some(file),
            (None, _) => None,
        };
        let Some(source) = source else { return };
        let disk = self.hosts[node].disk.clone().expect("a running node has a disk");
        let imported = import::import(&*disk, &mut &source[..], source.len() as u64);
        let broken = self.hosts[node].medium.lock().is_broken();
        assert!(broken || imported.is_ok(), "node {} cannot import: {imported:?}", node + 1);
    }
}

/// The first file of the node that brings its own: a plain Durus file, or a copy of another cluster's file.
pub(super) fn first_file(seed: u64) -> Vec<u8> {
    match seed / 5 % 3 {
        0 => file_of_a_cluster(2, &[1, 6]),
        _ => plain_file(2),
    }
}

/// A stock file without objects and transactions, so that the checkers know everything in it. `width` is the number of
/// bytes per slot in its offset map, which has no slots. Different widths give different bases.
pub(super) fn plain_file(width: u64) -> Vec<u8> {
    let mut plain = b"SHELF-1\n".to_vec();
    for number in [0u64, 16, width, 0] {
        plain.extend(number.to_be_bytes());
    }
    plain
}

/// A stock file with a transaction, so that its seal does not follow the offset map. No root refers to the object.
pub(super) fn used_plain_file() -> Vec<u8> {
    const OID: u64 = 1;
    let record = [&OID.to_be_bytes()[..], &record(OID, b"imported", &[])].concat();
    let lengths = [record.len() as u64 + 8, record.len() as u64].map(u64::to_be_bytes).concat();
    [plain_file(1), lengths, record].concat()
}

/// A copy of another cluster's file: a plain file, its seal, and the epoch starts of masters in these epochs.
fn file_of_a_cluster(width: u64, epochs: &[u64]) -> Vec<u8> {
    const NAME: &str = "copied.durus";
    let bytes = plain_file(width);
    let disk: Arc<dyn Disk> = Arc::new(MemDisk::default());
    let file = disk.create(NAME).expect("create a file in memory");
    file.write_at(0, &bytes).expect("write to memory");
    shelf::adopt(&*disk, NAME).expect("adopt a plain file");
    let mut tip = Shelf::open(&*disk, NAME).expect("open an adopted file").shelf.tip();
    for &epoch in epochs {
        let (kind, epoch) = (TransactionKind::EpochStart, Epoch(epoch));
        let commit_id = CommitId::NONE;
        let meta = TxMeta { kind, epoch, seq: tip.seq.next(), time_us: 0, commit_id };
        let built = shelf::build(&tip.chain, &meta, &[]);
        file.write_at(tip.offset, &built.bytes).expect("write to memory");
        let offset = tip.offset + built.bytes.len() as u64;
        tip = Tip { epoch, seq: meta.seq, offset, chain: built.chain };
    }
    let mut all = vec![0; tip.offset as usize];
    file.read_at(0, &mut all).expect("read from memory");
    all
}
