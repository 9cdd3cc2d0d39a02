//! The next generation's file, from the end of its build until it becomes the current file. It follows the current file
//! in small steps. A node whose next file is not complete at the switch continues, and flips later.

use roaring::RoaringTreemap;
use serde::{Deserialize, Serialize};

use super::LocalFile;
use crate::delays::{RECHAIN_STEP_EVERY_US, RECHAIN_SYNC_EVERY_US};
use crate::node::state::local_file::LongTransactionRechain;
use crate::node::state::{Context, DiskTaskPurpose, rechain_onto};
use crate::shelf::Shelf;
use crate::storage::task::DiskTask;
use crate::types::{Chain, Generation, Now, Seq, Tip};

/// Unless the next file lacks only what was just appended, it is re-chained in steps of this many bytes, with pauses of
/// `RECHAIN_STEP_EVERY_US`, because the core's thread must also answer clients: about 0.6 ms of work in every 2 ms.
pub const FOLLOW_BYTES: u64 = 64 << 10;
/// A promise or an election does this many steps at once (1 MiB) if this node has not reported yet that it is ready.
/// The other nodes do not rely on the next file then, and re-chaining all of the rest could block the node for long.
const RECHAIN_STEPS_AT_ELECTION: u64 = 16;
/// After this node has reported that it is ready, it does this many steps at once, without pauses: an election may wait
/// for it.
const RECHAIN_STEPS_WHEN_READY: u64 = 4;

/// The next generation's file, following the current one.
#[derive(Serialize, Deserialize)]
pub struct NextGenerationFile {
    pub shelf: Shelf,
    pub durable_tip: Tip,
    /// Objects that the pack has removed; None if the base was fetched, since a fetched base does not record them.
    pub removed_oids: Option<RoaringTreemap>,
    pub is_reported_ready: bool,
    pub last_rechain_time: Now,
    pub long_transaction_rechain: Option<LongTransactionRechain>,
    /// The last step made no progress, because the current file cannot be read.
    pub is_rechain_stuck: bool,
}

impl NextGenerationFile {
    pub fn new(shelf: Shelf, removed_oids: Option<RoaringTreemap>, now: Now) -> NextGenerationFile {
        NextGenerationFile {
            durable_tip: shelf.tip(),
            shelf,
            removed_oids,
            is_reported_ready: false,
            last_rechain_time: now,
            long_transaction_rechain: None,
            is_rechain_stuck: false,
        }
    }

    /// Progress: the last transaction, and how many bytes of the next one are done.
    fn rechain_progress(&self) -> (Seq, usize) {
        let long = self.long_transaction_rechain.as_ref();
        (self.shelf.tip().seq, long.map_or(0, LongTransactionRechain::read_byte_count))
    }
}

impl LocalFile {
    fn is_next_file_ready_and_moving(&self) -> bool {
        self.next_file.as_ref().is_some_and(|next| next.is_reported_ready && !next.is_rechain_stuck)
    }

    /// Whether the next file, which this node has reported as ready, will soon be complete again.
    pub fn is_next_file_catching_up(&self) -> bool {
        self.is_next_file_ready_and_moving() && self.next_complete().is_none()
    }

    /// Generation and base hash of the next file, if it has everything that the current file has.
    pub fn next_complete(&self) -> Option<(Generation, Chain)> {
        let next = self.next_file.as_ref()?;
        (next.shelf.tip().seq == self.shelf.tip().seq)
            .then(|| (next.shelf.generation(), next.shelf.base_hash()))
    }

    /// The last transaction of the next file, and how many bytes of the one after it are done.
    pub fn next_file_progress(&self) -> Option<(Seq, usize)> {
        self.next_file.as_ref().map(NextGenerationFile::rechain_progress)
    }

    pub fn set_next_file(&mut self, next: NextGenerationFile) {
        self.next_file = Some(next);
    }

    pub fn take_next_file(&mut self) -> Option<NextGenerationFile> {
        self.next_file.take()
    }

    pub fn mark_next_file_reported_ready(&mut self) {
        self.next_file.as_mut().expect("complete").is_reported_ready = true;
    }
}

/// The bytes that are re-chained at once. A longer transaction takes several steps, even if an election waits for it.
pub fn rechain_at_once_bytes(cx: &Context) -> u64 {
    RECHAIN_STEPS_AT_ELECTION * cx.setup.follow_bytes
}

pub fn poll_rechain(cx: &mut Context) {
    if rechain_due_us(cx).is_some_and(|due| due <= cx.now.mono_us) {
        let is_ready = cx.file.next_file.as_ref().is_some_and(|next| next.is_reported_ready);
        let steps = if is_ready { RECHAIN_STEPS_WHEN_READY } else { 1 };
        rechain_into_next_file(steps * cx.setup.follow_bytes, cx);
    }
}

/// When the next step of re-chaining is due, in microseconds of the monotonic clock. What was just appended is
/// re-chained at once, or with the next batch.
pub fn rechain_due_us(cx: &Context) -> Option<u64> {
    let next = cx.file.next_file.as_ref()?;
    let end = cx.file.shelf.end_of(next.shelf.tip().seq)?;
    match cx.file.shelf.tip().offset - end {
        0 => None,
        lacking if lacking < cx.setup.follow_bytes && is_rechaining_in_batches(cx) => {
            Some(next.last_rechain_time.mono_us + RECHAIN_SYNC_EVERY_US)
        }
        lacking if lacking < cx.setup.follow_bytes => Some(cx.now.mono_us),
        _ if next.is_reported_ready && !next.is_rechain_stuck => Some(cx.now.mono_us),
        _ => Some(next.last_rechain_time.mono_us + RECHAIN_STEP_EVERY_US),
    }
}

/// Whether this node only waits for the others to build. Then its next file may lack the newest transactions, so that
/// not every commit waits for the syncs of two files. A promise re-chains the rest (`rechain_at_once`).
pub fn is_rechaining_in_batches(cx: &Context) -> bool {
    cx.file.is_next_file_ready_and_moving()
        && cx.control.pack().is_some_and(|pack| pack.ready.contains(&cx.setup.id))
        && cx.control.pending_election().is_none()
        && cx.voter.promised() <= cx.control.epoch()
}

/// Re-chains what is missing from the next file: everything if this node has reported that it is ready, otherwise a
/// bounded part.
pub fn rechain_at_once(cx: &mut Context) {
    let is_ready = cx.file.next_file.as_ref().is_some_and(|next| next.is_reported_ready);
    let bytes = rechain_at_once_bytes(cx);
    rechain_into_next_file(if is_ready { u64::MAX } else { bytes }, cx);
}

pub fn rechain_into_next_file(bytes_max: u64, cx: &mut Context) {
    let long_min = rechain_at_once_bytes(cx);
    let Some(next) = &mut cx.file.next_file else { return };
    next.last_rechain_time = cx.now;
    let before = next.rechain_progress();
    let long = &mut next.long_transaction_rechain;
    let done = rechain_onto(&cx.file.shelf, &mut next.shelf, long, bytes_max, long_min);
    next.is_rechain_stuck =
        next.rechain_progress() == before && next.shelf.tip().seq < cx.file.shelf.tip().seq;
    let Some((tip, offset, bytes)) = done else { return };
    // Indexes the file step by step, so that little is left to do at the flip.
    next.shelf.index_to(cx.file.committed.min(tip.seq));
    let file = next.shelf.file();
    let generation = next.shelf.generation();
    let work = DiskTask::Append { file, offset, bytes };
    cx.queue_task(DiskTaskPurpose::AppendNext { generation, tip }, work);
}

pub fn check_next_file_invariants(cx: &Context) {
    let Some(next) = &cx.file.next_file else { return };
    let (own, current) = (next.shelf.tip(), cx.file.tip());
    invariant!(
        own.seq <= current.seq,
        "a next file never has more transactions than the current file: {own} and {current}"
    );
    invariant!(
        own.seq < current.seq || own.epoch == current.epoch,
        "a complete next file ends in the epoch of the current file: {own} and {current}"
    );
    invariant!(
        next.shelf.generation() == cx.file.generation().next(),
        "a next file is of the generation after the current one"
    );
    invariant!(next.durable_tip.seq <= own.seq, "only what was appended to a next file is durable");
    invariant!(
        next.shelf.indexed() <= cx.file.committed,
        "a next file shows only what is committed"
    );
}

pub fn remove_next_file(cx: &mut Context) {
    if let Some(next) = cx.file.take_next_file() {
        super::remove_files(vec![next.shelf.name().to_string()], cx);
        cx.drop_on_other_thread(next);
    }
}

pub fn next_is_elected(cx: &Context) -> bool {
    let Some(next) = &cx.file.next_file else { return false };
    let elected = cx.control.generation().map(|record| (record.number, record.base_hash));
    elected == Some((next.shelf.generation(), next.shelf.base_hash()))
}
