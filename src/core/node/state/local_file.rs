//! This node's current data file: how far it is written, durable, committed and verified.

mod acknowledged;
mod cut_back;
mod damage;
mod disk_rate;
mod follow;
mod garbage;
mod losses;
mod marked;
mod past_chains;
mod rechain;
mod served;
mod slow_syncs;
mod space;
mod tasks;
mod transfer;

use std::collections::BTreeMap;

use roaring::RoaringTreemap;
use serde::{Deserialize, Serialize};

pub use self::{
    acknowledged::*, cut_back::*, damage::*, follow::*, garbage::*, losses::*, marked::*,
    past_chains::*, served::*, space::*, tasks::*, transfer::*,
};
use crate::durus::{
    CommitChecker, CommitContext, CommitRequest, CommitVerdict, FinalRefusal, OidPool,
};
use crate::node::state::{Context, HandlerResult, members};
use crate::replication::transfer::TransactionAssembler;
use crate::replication::wire::Position;
use crate::shelf::Shelf;
use crate::storage::task::DiskTask;
use crate::types::{Chain, CommitId, Epoch, Generation, Now, Oid, Seq, Tip};

/// The current data file with its positions, and the open files of other generations.
#[derive(Serialize, Deserialize)]
pub struct LocalFile {
    shelf: Shelf,
    durable: Tip,
    /// The handlers have not been notified of `durable` yet.
    is_durable_event_due: bool,
    /// How far the current file is known to be committed, because a chain has matched.
    committed: Seq,
    /// Epoch of the newest epoch start that is committed and applied here.
    applied_epoch: Epoch,
    /// How far the file was verified against its chain, and when, in microseconds since 1970.
    last_verified: (Seq, u64),
    /// How far the file was last noted as synced (`storage::synced`).
    last_sync_marker: Option<LastSyncMarker>,
    /// The disk is cutting back the file. Nothing is appended in the meantime.
    is_cutting: bool,
    /// The next generation's file, which follows the current one during a pack.
    next_file: Option<NextGenerationFile>,
    /// While this master marks: the oids that were stored or referred to after the mark's P, committed or not.
    touched_oids: Option<RoaringTreemap>,
    /// Dead objects of the pack in progress, once this master has marked them: no commit may refer to them any more.
    dead_oids: Option<RoaringTreemap>,
    /// Unused oids that the restore in progress gives back to their objects, once this master has found them.
    revived_oids: Option<RoaringTreemap>,
    /// Open files of older generations, for nodes that still need them.
    old_shelves: BTreeMap<Generation, Shelf>,
    block_hash_lists: BTreeMap<Generation, (Chain, BlockListState)>,
    /// Finds conflicts and repeated commits among the newest transactions.
    commit_checker: CommitChecker,
    incoming_pieces: TransactionAssembler,
    /// If the current file was removed from the directory while open: why its name cannot be restored.
    unlinked_reason: Option<String>,
    /// What was written to the current file while it had no name. It counts as durable when the file has its name
    /// again.
    tip_synced_while_unlinked: Option<(Generation, Tip)>,
    /// Bytes of file data that this process has received from other nodes.
    fetched_bytes: u64,
    received_repair_bytes: u64,
    /// Free bytes on the disk when it was last checked; None if that is unknown.
    free_disk_bytes: Option<u64>,
    capacity: Option<DiskCapacity>,
    last_mark: Option<KnownMark>,
    /// How far the file can grow; None if the data directory has no reserve.
    space_limit: Option<SpaceLimit>,
}

impl LocalFile {
    /// The file must be durable. `verified_wall_us`: when it was verified (microseconds since 1970), or None if some
    /// blocks are suspect or were not read.
    pub fn new(
        shelf: Shelf,
        commit_checker: CommitChecker,
        verified_wall_us: Option<u64>,
    ) -> LocalFile {
        let tip = shelf.tip();
        LocalFile {
            durable: tip,
            is_durable_event_due: false,
            committed: shelf.cut(),
            applied_epoch: Epoch(0),
            last_verified: verified_wall_us.map_or_else(Default::default, |at| (tip.seq, at)),
            last_sync_marker: None,
            is_cutting: false,
            next_file: None,
            touched_oids: None,
            dead_oids: None,
            revived_oids: None,
            old_shelves: BTreeMap::new(),
            block_hash_lists: BTreeMap::new(),
            commit_checker,
            incoming_pieces: TransactionAssembler::default(),
            unlinked_reason: None,
            tip_synced_while_unlinked: None,
            fetched_bytes: 0,
            received_repair_bytes: 0,
            free_disk_bytes: None,
            capacity: None,
            last_mark: None,
            space_limit: None,
            shelf,
        }
    }

    getters!(as_ref next_file: NextGenerationFile, unlinked_reason: String);
    getters!(as_ref touched_oids: RoaringTreemap, dead_oids: RoaringTreemap);
    getters!(copy durable: Tip, committed: Seq, applied_epoch: Epoch, last_verified: (Seq, u64));
    getters!(copy is_cutting: bool, fetched_bytes: u64, received_repair_bytes: u64, free_disk_bytes: Option<u64>);
    getters!(copy capacity: Option<DiskCapacity>, last_mark: Option<KnownMark>);
    getters!(ref shelf: Shelf, old_shelves: BTreeMap<Generation, Shelf>);
    getters!(ref block_hash_lists: BTreeMap<Generation, (Chain, BlockListState)>, commit_checker: CommitChecker);
    getters!(ref incoming_pieces: TransactionAssembler);

    pub fn shelf_mut(&mut self) -> &mut Shelf {
        &mut self.shelf
    }

    pub fn incoming_pieces_mut(&mut self) -> &mut TransactionAssembler {
        &mut self.incoming_pieces
    }

    pub fn tip(&self) -> Tip {
        self.shelf.tip()
    }

    pub fn generation(&self) -> Generation {
        self.shelf.generation()
    }

    pub fn base_hash(&self) -> Chain {
        self.shelf.base_hash()
    }

    /// The file, if it is exactly as the start has verified it.
    pub fn into_shelf_if_untouched(self) -> Option<Shelf> {
        let tip = self.shelf.tip();
        let is_unused =
            self.applied_epoch == Epoch(0) && self.fetched_bytes + self.received_repair_bytes == 0;
        let is_same =
            (self.durable, self.last_verified.0, self.shelf.indexed()) == (tip, tip.seq, tip.seq);
        let is_sound =
            self.last_verified.1 != 0 && !self.shelf.has_doubts() && self.unlinked_reason.is_none();
        (is_unused && is_same && is_sound).then_some(self.shelf)
    }

    pub fn raise_committed_seq(&mut self, seq: Seq) {
        self.committed = self.committed.max(seq);
    }

    /// Prepares for a file with another history, which is committed up to `end`, to replace this one.
    pub fn reset_for_other_history(&mut self, end: Seq) {
        self.committed = end;
        self.commit_checker.reset_to_seq(end);
    }

    /// The disk has truncated the file. All earlier appends were written before that, and nothing was appended since.
    pub fn finish_cut_back(&mut self) {
        self.is_cutting = false;
        self.durable = self.shelf.tip();
    }

    pub fn set_applied_epoch(&mut self, epoch: Epoch) {
        self.applied_epoch = epoch;
    }

    pub fn set_verified_up_to(&mut self, seq: Seq, now: Now) {
        self.last_verified = (seq, now.wall_us);
    }

    pub fn set_free_disk_bytes(&mut self, bytes: Option<u64>) {
        self.free_disk_bytes = bytes;
    }

    /// Begins to note what later transactions store or refer to.
    pub fn watch_touched_oids(&mut self) {
        self.touched_oids = Some(RoaringTreemap::new());
    }

    /// Ends that watch. From this very step on, commits that touch one of the `dead` objects are refused.
    pub fn set_dead_oids(&mut self, dead: Option<RoaringTreemap>) {
        self.touched_oids = None;
        self.dead_oids = dead;
    }

    pub fn set_revived_oids(&mut self, oids: Option<RoaringTreemap>) {
        self.revived_oids = oids;
    }

    /// Whether a restore is about to give this oid back to its former object.
    pub fn is_oid_being_revived(&self, oid: Oid) -> bool {
        self.revived_oids.as_ref().is_some_and(|oids| oids.contains(oid.0))
    }

    /// Notes why the current file has no name. With None it has its name again: returns what counts as durable now.
    pub fn set_unlinked_reason(&mut self, why: Option<String>) -> Option<(Generation, Tip)> {
        self.unlinked_reason = why;
        self.tip_synced_while_unlinked.take_if(|_| self.unlinked_reason.is_none())
    }

    pub fn add_repair_bytes(&mut self, bytes: u64) {
        self.received_repair_bytes += bytes;
    }

    pub fn add_fetched_bytes(&mut self, bytes: u64) {
        self.fetched_bytes += bytes;
    }

    pub fn check_commit(
        &mut self,
        request: &CommitRequest<'_>,
        acknowledgeable_seq: Seq,
        last_restore_seq: Seq,
        oid_pool: &OidPool,
    ) -> HandlerResult<CommitVerdict> {
        let object_exists = &|oid| self.shelf.contains(oid);
        let read_committed_record = &|oid| self.shelf.load(oid);
        let oids_pack_will_drop = self.dead_oids.as_ref();
        let oids_restore_revives = self.revived_oids.as_ref();
        let context = CommitContext {
            acknowledgeable_seq,
            object_exists,
            oid_pool,
            oids_pack_will_drop,
            read_committed_record,
            last_restore_seq,
            oids_restore_revives,
        };
        Ok(self.commit_checker.check_commit(request, &context)?)
    }

    /// Records that a commit was refused for lack of disk space, so that no later copy of it is stored.
    pub fn remember_refused_commit(&mut self, commit_id: CommitId, refusal: FinalRefusal) {
        self.commit_checker.remember_refusal(commit_id, refusal);
    }

    pub fn discard_incoming_pieces(&mut self) {
        self.incoming_pieces = TransactionAssembler::default();
    }

    /// Bytes that were committed since the last pack.
    pub fn bytes_after_base(&self) -> u64 {
        self.shelf.tip().offset.saturating_sub(self.shelf.base_end())
    }

    pub fn is_unlinked(&self) -> bool {
        self.unlinked_reason.is_some()
    }

    /// Says that the current file has lost its name: for the status, and as a reason why another node should be master.
    pub fn unlinked_file_text(&self) -> Option<String> {
        let why = self.unlinked_reason.as_ref()?;
        Some(format!("its data file was removed or replaced, and can't be put back: {why}"))
    }

    pub fn durable_position(&self) -> Position {
        Position { generation: self.generation(), base_hash: self.base_hash(), tip: self.durable }
    }
}

/// Makes `shelf` the current file: at once in memory, and on the disk before anything is appended to it.
pub fn make_file_current(mut shelf: Shelf, durable: Tip, cx: &mut Context) {
    let target = shelf.name().to_string();
    // Includes transactions that only this node has acknowledged (durability `local`).
    let visible = cx.file.committed.max(cx.file.shelf.indexed()).min(shelf.tip().seq);
    shelf.index_to(visible);
    shelf.cache_records(cx.setup.record_cache_bytes);
    let mut old = std::mem::replace(&mut cx.file.shelf, shelf);
    old.cache_records(0);
    old.keep_reads(false);
    cx.file.shelf.keep_reads(true);
    cx.file.durable = durable;
    cx.file.end_wait_for_space();
    cx.file.last_mark = None;
    cx.queue_task(DiskTaskPurpose::Flip, DiskTask::Flip { target });
    // The disk does this after the flip and before any append. The sync marker of the old file does not apply to the
    // new one.
    tasks::reset_sync_marker(cx);
    cx.file.old_shelves.insert(old.generation(), old);
}

pub fn assert_positions_within_file(cx: &Context) {
    let LocalFile { shelf, committed, durable, .. } = &cx.file;
    let cut = shelf.cut();
    let tip = shelf.tip();
    let acknowledged = cx.acknowledged_position.seq();
    assert!(
        [cut, durable.seq, *committed, acknowledged].iter().all(|seq| *seq <= tip.seq),
        "positions out of order: cut {cut} committed {committed} acknowledged {acknowledged} durable {durable} \
         tip {tip}"
    );
}

/// The newest transaction that a job may read: it is committed, and durable on this node.
pub fn settled_seq(cx: &Context) -> Seq {
    let durable = cx.file.durable().seq;
    if !mutant!(UncommittedPacked) { cx.file.committed().min(durable) } else { durable }
}

/// Whether this node's file has the generation and the base that were elected last.
pub fn has_elected_file(cx: &Context) -> bool {
    let elected = cx.control.generation().map(|current| (current.number, current.base_hash));
    !members::is_witness(cx) && elected == Some((cx.file.generation(), cx.file.base_hash()))
}

#[cfg(test)]
impl LocalFile {
    pub(crate) fn set_committed(&mut self, seq: Seq) {
        self.committed = seq;
    }

    pub(crate) fn set_durable(&mut self, tip: Tip) {
        self.durable = tip;
    }

    pub(crate) fn begin_cut(&mut self) {
        self.is_cutting = true;
    }
}
