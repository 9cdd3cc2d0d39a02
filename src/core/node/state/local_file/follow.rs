//! The next generation's file, from the end of its build until it becomes the current file. It follows the current file
//! in small steps. A node whose next file is not complete at the switch continues, and flips later.

use roaring::RoaringTreemap;
use serde::{Deserialize, Serialize};

use super::LocalFile;
use crate::delays::{FOLLOW_BATCH_US, FOLLOW_EVERY_US};
use crate::node::state::local_file::LongTransactionRechain;
use crate::node::state::{Context, DiskTaskPurpose, rechain_onto};
use crate::shelf::Shelf;
use crate::storage::task::DiskTask;
use crate::types::{Chain, Generation, Now, Seq, Tip};

/// Unless the next file lacks only what was just appended, it is re-chained in steps of this many bytes, with pauses of
/// `FOLLOW_EVERY_US`, because the core's thread must also answer clients. (A step takes about 0.6 ms in every 2 ms.)
pub const FOLLOW_BYTES: u64 = 64 << 10;
/// A promise or an election does this many steps at once (1 MiB) if this node has not reported yet that it is ready.
/// The other nodes do not rely on the next file then, and re-chaining all of the rest could block the node for long.
const AT_ONCE_STEPS: u64 = 16;
/// After this node has reported that it is ready, it does this many steps at once, without pauses: an election may wait
/// for it.
const READY_STEPS: u64 = 4;

/// The next generation's file, following the current one.
#[derive(Serialize, Deserialize)]
pub struct NextGenerationFile {
    pub shelf: Shelf,
    pub durable: Tip,
    /// Objects that the pack has removed; None if the base was fetched, since a fetched base does not record them.
    pub removed: Option<RoaringTreemap>,
    pub said_ready: bool,
    pub followed: Now,
    pub long: Option<LongTransactionRechain>,
    /// The last step made no progress, because the current file cannot be read.
    pub stuck: bool,
}

impl NextGenerationFile {
    pub fn new(shelf: Shelf, removed: Option<RoaringTreemap>, now: Now) -> NextGenerationFile {
        NextGenerationFile {
            durable: shelf.tip(),
            shelf,
            removed,
            said_ready: false,
            followed: now,
            long: None,
            stuck: false,
        }
    }

    /// Progress: the last transaction, and how many bytes of the next one are done.
    fn at(&self) -> (Seq, usize) {
        (self.shelf.tip().seq, self.long.as_ref().map_or(0, LongTransactionRechain::done))
    }
}

impl LocalFile {
    /// Whether the next file, which this node has reported as ready, will soon be complete again.
    pub fn next_is_coming(&self) -> bool {
        let is_coming = |next: &NextGenerationFile| next.said_ready && !next.stuck;
        self.next.as_ref().is_some_and(is_coming) && self.next_complete().is_none()
    }

    /// Generation and base hash of the next file, if it has everything that the current file has.
    pub fn next_complete(&self) -> Option<(Generation, Chain)> {
        let next = self.next.as_ref()?;
        (next.shelf.tip().seq == self.shelf.tip().seq)
            .then(|| (next.shelf.generation(), next.shelf.base_hash()))
    }

    /// The last transaction of the next file, and how many bytes of the one after it are done.
    pub fn next_at(&self) -> Option<(Seq, usize)> {
        self.next.as_ref().map(NextGenerationFile::at)
    }

    pub fn begin_next(&mut self, next: NextGenerationFile) {
        self.next = Some(next);
    }

    pub fn take_next(&mut self) -> Option<NextGenerationFile> {
        self.next.take()
    }

    pub fn note_said_ready(&mut self) {
        self.next.as_mut().expect("complete").said_ready = true;
    }
}

/// The bytes that are re-chained at once. A longer transaction takes several steps, even if an election waits for it.
pub fn at_once_bytes(cx: &Context) -> u64 {
    AT_ONCE_STEPS * cx.setup.follow_bytes
}

pub fn poll_follow(cx: &mut Context) {
    if follow_due_us(cx).is_some_and(|due| due <= cx.now.mono_us) {
        let is_ready = cx.file.next.as_ref().is_some_and(|next| next.said_ready);
        let steps = if is_ready { READY_STEPS } else { 1 };
        follow_next(steps * cx.setup.follow_bytes, cx);
    }
}

/// When the next step of re-chaining is due, in microseconds of the monotonic clock. What was just appended is
/// re-chained at once, or with the next batch.
pub fn follow_due_us(cx: &Context) -> Option<u64> {
    let next = cx.file.next.as_ref()?;
    let end = cx.file.shelf.end_of(next.shelf.tip().seq)?;
    match cx.file.shelf.tip().offset - end {
        0 => None,
        lacking if lacking < cx.setup.follow_bytes && follows_in_batches(cx) => {
            Some(next.followed.mono_us + FOLLOW_BATCH_US)
        }
        lacking if lacking < cx.setup.follow_bytes => Some(cx.now.mono_us),
        _ if next.said_ready && !next.stuck => Some(cx.now.mono_us),
        _ => Some(next.followed.mono_us + FOLLOW_EVERY_US),
    }
}

/// Whether this node only waits for the others to build. Then its next file may lack the newest transactions, so that
/// not every commit waits for the syncs of two files. A promise re-chains the rest (`follow_at_once`).
pub fn follows_in_batches(cx: &Context) -> bool {
    cx.file.next.as_ref().is_some_and(|next| next.said_ready && !next.stuck)
        && cx.control.pack().is_some_and(|pack| pack.ready.contains(&cx.setup.id))
        && cx.control.fencing().is_none()
        && cx.voter.promised() <= cx.control.epoch()
}

/// Re-chains what is missing from the next file: everything if this node has reported that it is ready, otherwise a
/// bounded part.
pub fn follow_at_once(cx: &mut Context) {
    let is_ready = cx.file.next.as_ref().is_some_and(|next| next.said_ready);
    let bytes = at_once_bytes(cx);
    follow_next(if is_ready { u64::MAX } else { bytes }, cx);
}

pub fn follow_next(bytes_max: u64, cx: &mut Context) {
    let long_min = at_once_bytes(cx);
    let Some(next) = &mut cx.file.next else { return };
    next.followed = cx.now;
    let before = next.at();
    let done = rechain_onto(&cx.file.shelf, &mut next.shelf, &mut next.long, bytes_max, long_min);
    next.stuck = next.at() == before && next.shelf.tip().seq < cx.file.shelf.tip().seq;
    let Some((tip, offset, bytes)) = done else { return };
    // Indexes the file step by step, so that little is left to do at the flip.
    next.shelf.index_to(cx.file.committed.min(tip.seq));
    let file = next.shelf.file();
    let generation = next.shelf.generation();
    let work = DiskTask::Append { file, offset, bytes };
    cx.disk(DiskTaskPurpose::AppendNext { generation, tip }, work);
}

pub fn next_is_elected(cx: &Context) -> bool {
    let next = cx.file.next.as_ref().map(|next| (next.shelf.generation(), next.shelf.base_hash()));
    let current = cx.control.generation().map(|record| (record.number, record.base_hash));
    next.is_some() && next == current
}
