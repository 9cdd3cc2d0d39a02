//! This node's current data file: how far it is written, durable, committed and verified.

pub mod acknowledged;
pub mod cut_back;
pub mod damage;
pub mod follow;
pub mod garbage;
pub mod losses;
pub mod rechain;
pub mod served;
pub mod tasks;
pub mod transfer;

use std::collections::BTreeMap;

use roaring::RoaringTreemap;
use serde::{Deserialize, Serialize};

use crate::durus::CommitChecker;
use crate::node::ground::context::Context;
use crate::node::ground::local_file::follow::Next;
use crate::node::ground::local_file::served::Listed;
use crate::node::ground::local_file::tasks::{Purpose, SyncedNoted};
use crate::replication::transfer::Incoming;
use crate::shelf::Shelf;
use crate::storage::task::DiskTask;
use crate::types::{Chain, Epoch, Generation, Seq, Tip};

/// The current data file with its positions, and the open files of other generations.
#[derive(Serialize, Deserialize)]
pub struct LocalFile {
    pub shelf: Shelf,
    /// How far the disk has confirmed the current file.
    pub durable: Tip,
    /// The machines have not been told of `durable` yet.
    durable_is_new: bool,
    /// How far the current file is known to be committed, because a chain has matched.
    pub committed: Seq,
    /// Epoch of the newest epoch start that is committed and applied here.
    pub applied_epoch: Epoch,
    /// How far the file was verified against its chain, and when, in microseconds since 1970.
    pub verified: (Seq, u64),
    /// How far the file was last noted as synced (`storage::synced`).
    pub synced_noted: Option<SyncedNoted>,
    /// The disk is cutting back the file. Nothing is appended in the meantime.
    pub cutting: bool,
    /// The next generation's file, which follows the current one during a pack.
    pub next: Option<Next>,
    /// Dead objects of the pack in progress, once this master has marked them: no commit may refer to them any more.
    pub dropped: Option<RoaringTreemap>,
    /// Open files of older generations, for nodes that still need them.
    pub old: BTreeMap<Generation, Shelf>,
    /// The block hashes of the bases that are here, by generation.
    pub lists: BTreeMap<Generation, (Chain, Listed)>,
    /// Finds conflicts and repeated commits among the newest transactions.
    pub checker: CommitChecker,
    /// What has arrived of a transaction that is sent in pieces.
    pub incoming: Incoming,
    /// If the current file has lost its name: why it cannot be restored.
    pub nameless: Option<String>,
    /// What was written to the current file while it had no name. It counts as durable when the file has its name
    /// again.
    pub held_nameless: Option<(Generation, Tip)>,
    /// Bytes of file data that this process has received from other nodes.
    pub fetched_bytes: u64,
}

impl LocalFile {
    /// The file must be durable, and verified at `verified_wall_us` (microseconds since 1970), or None if some blocks
    /// are doubtful.
    pub fn new(shelf: Shelf, checker: CommitChecker, verified_wall_us: Option<u64>) -> LocalFile {
        let tip = shelf.tip();
        LocalFile {
            durable: tip,
            durable_is_new: false,
            committed: shelf.cut(),
            applied_epoch: Epoch(0),
            verified: verified_wall_us.map_or_else(Default::default, |at| (tip.seq, at)),
            synced_noted: None,
            cutting: false,
            next: None,
            dropped: None,
            old: BTreeMap::new(),
            lists: BTreeMap::new(),
            checker,
            incoming: Incoming::default(),
            nameless: None,
            held_nameless: None,
            fetched_bytes: 0,
            shelf,
        }
    }
}

impl Context {
    /// Makes `shelf` the current file: at once in memory, and on the disk before anything is appended to it.
    pub fn take_file(&mut self, mut shelf: Shelf, durable: Tip) {
        let target = shelf.name().to_string();
        // Includes transactions that only this node has acknowledged (durability `local`).
        let shown = self.file.committed.max(self.file.shelf.indexed()).min(shelf.tip().seq);
        shelf.index_to(shown);
        shelf.cache_records(self.setup.record_cache_bytes);
        let mut old = std::mem::replace(&mut self.file.shelf, shelf);
        old.cache_records(0);
        old.keep_reads(false);
        self.file.shelf.keep_reads(true);
        self.file.durable = durable;
        self.disk(Purpose::Flip, DiskTask::Flip { target });
        // The disk does this after the flip and before any append. The note about the old file does not apply to the
        // new one.
        self.file.synced_noted = None;
        self.note_synced();
        self.file.old.insert(old.generation(), old);
    }

    /// Bytes that were committed since the last pack.
    pub fn tail_bytes(&self) -> u64 {
        self.file.shelf.tip().offset.saturating_sub(self.file.shelf.base_end())
    }

    /// If the current file has no name, what is durable up to `tip` does not count yet. Then this notes it for later
    /// and returns true.
    pub fn hold_nameless(&mut self, generation: Generation, tip: Tip) -> bool {
        if self.file.nameless.is_none() {
            return false;
        }
        self.file.held_nameless = Some((generation, tip));
        true
    }

    /// The noted transactions were cut off.
    pub fn forget_held(&mut self) {
        self.file.held_nameless = None;
    }

    pub fn is_nameless(&self) -> bool {
        self.file.nameless.is_some()
    }

    /// Used for the status, and as the reason why another node should be master.
    pub fn nameless_text(&self) -> Option<String> {
        let why = self.file.nameless.as_ref()?;
        Some(format!("its data file has lost its name, and can't be restored: {why}"))
    }
}
