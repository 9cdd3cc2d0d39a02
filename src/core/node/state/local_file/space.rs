//! How far the current file can grow. The core asks before it appends, since an append cannot be taken back.
//!
//! The free space and the reserve (`storage::reserve`) count together. New commits must leave the whole reserve and a
//! margin. Transactions that a master has already appended must leave only the part for elections.

use serde::{Deserialize, Serialize};

use super::LocalFile;
use crate::delays::{RetryTimer, SPACE_LIMIT_EVERY_MS};
use crate::node::state::Context;
use crate::policy::disk_space::FREE_BYTES_MIN;
use crate::storage::reserve::{self, ELECTION_BYTES, RESERVE_BYTES};
use crate::types::Generation;

/// New commits leave this much free beside the reserve, for files that do not use it, such as certificates.
const MARGIN_BYTES: u64 = 1 << 20;
/// A disk counts as full if it has less space than this for new commits.
const FULL_BELOW_BYTES: u64 = 64 << 10;
/// The space is measured again before the file grows by more than this.
const MEASURE_EVERY_BYTES: u64 = 256 << 10;

/// The last measurement of the disk of a node that has a reserve.
#[derive(Default, Serialize, Deserialize)]
pub struct SpaceLimit {
    measured: RetryTimer,
    generation: Generation,
    tip_offset: u64,
    /// The length at which the file would have used up the free space and the reserve.
    end_offset_max: u64,
    /// This slave has not taken a transaction of this many bytes, and waits for the space.
    awaited_bytes: Option<u64>,
    /// Transactions after the end of the file are committed, while this slave waits for space.
    is_left_behind: bool,
}

impl LocalFile {
    /// Makes the node check the space before it appends. The data directory must have a reserve.
    pub fn use_reserve(&mut self) {
        self.space = Some(SpaceLimit::default());
    }

    pub fn has_reserve(&self) -> bool {
        self.space.is_some()
    }

    /// The bytes that can be appended so that `kept_bytes` remain of the free space and the reserve.
    fn bytes_until(&self, kept_bytes: u64) -> u64 {
        match &self.space {
            Some(space) if space.generation == self.generation() => {
                space.end_offset_max.saturating_sub(self.tip().offset + kept_bytes)
            }
            _ => u64::MAX,
        }
    }

    pub fn commit_space_bytes(&self) -> u64 {
        self.bytes_until(RESERVE_BYTES + MARGIN_BYTES)
    }

    pub fn is_disk_full(&self) -> bool {
        self.commit_space_bytes() < FULL_BELOW_BYTES || self.awaits_space()
    }

    pub fn awaits_space(&self) -> bool {
        self.space.as_ref().is_some_and(|space| space.awaited_bytes.is_some())
    }

    /// Whether this slave lacks committed transactions for lack of space. It cannot answer a sync then.
    pub fn is_left_behind(&self) -> bool {
        self.space.as_ref().is_some_and(|space| space.is_left_behind)
    }

    pub fn await_space(&mut self, bytes: u64) {
        if let Some(space) = &mut self.space {
            space.awaited_bytes = Some(bytes);
        }
    }

    /// Whether the space that this slave waits for is there, with as much as new commits need.
    pub fn has_awaited_space(&self) -> bool {
        let awaited_bytes = self.space.as_ref().and_then(|space| space.awaited_bytes);
        awaited_bytes.is_some_and(|bytes| bytes <= self.commit_space_bytes())
    }

    pub fn note_left_behind(&mut self) {
        if let Some(space) = &mut self.space {
            space.is_left_behind = true;
        }
    }

    pub fn end_wait_for_space(&mut self) {
        if let Some(space) = &mut self.space {
            space.awaited_bytes = None;
            space.is_left_behind = false;
        }
    }
}

/// Whether this node cannot serve clients because its disk is full: it lacks commits, or a whole generation.
pub fn is_behind_on_full_disk(cx: &Context) -> bool {
    let lacks_generation =
        cx.control.generation().is_some_and(|current| current.number > cx.file.generation());
    cx.file.is_left_behind()
        || (lacks_generation && cx.file.is_disk_full() && cx.file.next().is_none())
}

/// Measures the space if that is due, or if the file is about to grow much: by `bytes`.
pub fn measure_space(bytes: u64, cx: &mut Context) {
    let Some(space) = &cx.file.space else { return };
    let generation = cx.file.generation();
    let tip_offset = cx.file.tip().offset;
    let is_recent = space.generation == generation
        && !space.measured.is_due(SPACE_LIMIT_EVERY_MS, cx.now)
        && tip_offset.saturating_add(bytes) <= space.tip_offset + MEASURE_EVERY_BYTES;
    if is_recent {
        return;
    }
    let was_full = cx.file.is_disk_full();
    // If the disk cannot be measured, the write shows whether there is space.
    let end_offset_max = end_offset_max(cx).unwrap_or(u64::MAX);
    let Some(space) = &mut cx.file.space else { return };
    let measured = RetryTimer::since(cx.now);
    *space = SpaceLimit { measured, generation, tip_offset, end_offset_max, ..*space };
    if cx.file.is_disk_full() != was_full {
        cx.file.note_free_bytes(cx.setup.disk.free_bytes().ok());
        cx.heartbeat_soon();
    }
}

fn end_offset_max(cx: &Context) -> Option<u64> {
    // The length is read first, so that bytes which are written meanwhile do not count as free.
    let len = cx.file.shelf.file().len().ok()?;
    let free_bytes = cx.setup.disk.free_bytes().ok()?;
    // With that much free, the reserve is complete or about to be.
    let reserve_bytes =
        if free_bytes >= FREE_BYTES_MIN { RESERVE_BYTES } else { reserve::bytes(&*cx.setup.disk) };
    Some(len.saturating_add(free_bytes).saturating_add(reserve_bytes))
}

/// Whether this node has the space for `bytes` of transactions that a master has already appended.
pub fn has_space_for_copy(bytes: u64, cx: &mut Context) -> bool {
    measure_space(bytes, cx);
    bytes <= cx.file.bytes_until(ELECTION_BYTES) || mutant!(FullSlaveTakes)
}
