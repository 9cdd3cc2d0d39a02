//! How far the current file can grow. The core asks before it appends, since an append cannot be taken back.
//!
//! The free space and the reserve (`storage::reserve`) count together. New commits must leave the whole reserve and a
//! margin. Transactions that a master has already appended must leave only the part for elections.

use serde::{Deserialize, Serialize};

use super::LocalFile;
use crate::delays::{FILE_GROWTH_LIMIT_EVERY_MS, RetryTimer};
use crate::node::state::Context;
use crate::policy::disk_space::FREE_BYTES_MIN;
use crate::storage::reserve::{self, ELECTION_BYTES, RESERVE_BYTES};
use crate::types::Generation;

/// New commits leave this much free beside the reserve, for files that do not use it, such as certificates.
const FREE_MARGIN_BYTES: u64 = 1 << 20;
/// A disk counts as full if it has less space than this for new commits.
const FULL_BELOW_BYTES: u64 = 64 << 10;
/// The space is measured again before the file grows by more than this.
const MEASURE_EVERY_BYTES: u64 = 256 << 10;

/// The last measurement of the disk of a node that has a reserve.
#[derive(Default, Serialize, Deserialize)]
pub struct SpaceLimit {
    measure_timer: RetryTimer,
    generation: Generation,
    measured_tip_offset: u64,
    /// The length at which the file would have used up the free space and the reserve.
    file_bytes_max: u64,
    /// This slave has not taken a transaction of this many bytes, and waits for the space.
    awaited_space_bytes: Option<u64>,
    /// The length of the master's committed file, by its last append.
    committed_file_bytes: u64,
    /// Transactions after the end of the file are committed, while this slave waits for space.
    lacks_committed_data: bool,
}

impl LocalFile {
    /// Makes the node check the space before it appends. The data directory must have a reserve.
    pub fn enable_space_checks(&mut self) {
        self.space_limit = Some(SpaceLimit::default());
    }

    pub fn has_disk_reserve(&self) -> bool {
        self.space_limit.is_some()
    }

    /// The bytes that can be appended so that `kept_bytes` remain of the free space and the reserve.
    fn appendable_bytes_leaving(&self, kept_bytes: u64) -> u64 {
        match &self.space_limit {
            Some(space) if space.generation == self.generation() => {
                space.file_bytes_max.saturating_sub(self.tip().offset + kept_bytes)
            }
            _ => u64::MAX,
        }
    }

    pub fn space_for_commits_bytes(&self) -> u64 {
        self.appendable_bytes_leaving(RESERVE_BYTES + FREE_MARGIN_BYTES)
    }

    pub fn is_disk_full(&self) -> bool {
        self.space_for_commits_bytes() < FULL_BELOW_BYTES || self.is_waiting_for_space()
    }

    pub fn is_waiting_for_space(&self) -> bool {
        self.space_limit.as_ref().is_some_and(|space| space.awaited_space_bytes.is_some())
    }

    /// Whether this slave lacks committed transactions for lack of space. It cannot answer a sync then.
    pub fn is_behind_for_lack_of_space(&self) -> bool {
        self.space_limit.as_ref().is_some_and(|space| space.lacks_committed_data)
    }

    pub fn begin_wait_for_space(&mut self, bytes: u64) {
        if let Some(space) = &mut self.space_limit {
            space.awaited_space_bytes = Some(bytes);
        }
    }

    pub fn set_committed_file_bytes(&mut self, bytes: u64) {
        if let Some(space) = &mut self.space_limit {
            space.committed_file_bytes = if !mutant!(GarbageFetchedUntilFull) { bytes } else { 0 };
        }
    }

    /// The committed bytes that this slave lacks. It takes none of them unless all fit: a part would fill its disk, and
    /// leave it out of sync all the same.
    pub fn missed_bytes(&self) -> u64 {
        let committed = self.space_limit.as_ref().map_or(0, |space| space.committed_file_bytes);
        committed.saturating_sub(self.tip().offset)
    }

    /// The space that this slave waits for, if it does.
    pub fn awaited_space_bytes(&self) -> Option<u64> {
        Some(self.space_limit.as_ref()?.awaited_space_bytes?.max(self.missed_bytes()))
    }

    /// Whether the space that this slave waits for is there, with as much as new commits need.
    pub fn is_awaited_space_free(&self) -> bool {
        self.awaited_space_bytes().is_some_and(|bytes| bytes <= self.space_for_commits_bytes())
    }

    pub fn mark_behind_for_lack_of_space(&mut self) {
        if let Some(space) = &mut self.space_limit {
            space.lacks_committed_data = true;
        }
    }

    pub fn end_wait_for_space(&mut self) {
        if let Some(space) = &mut self.space_limit {
            space.awaited_space_bytes = None;
            space.committed_file_bytes = 0;
            space.lacks_committed_data = false;
        }
    }
}

/// Whether this node cannot serve clients because its disk is full: it lacks commits, or a whole generation.
pub fn is_behind_on_full_disk(cx: &Context) -> bool {
    let lacks_generation =
        cx.control.generation().is_some_and(|current| current.number > cx.file.generation());
    cx.file.is_behind_for_lack_of_space()
        || (lacks_generation && cx.file.is_disk_full() && cx.file.next_file().is_none())
}

/// Measures the space if that is due, or if the file is about to grow much: by `bytes`.
pub fn measure_disk_space_if_due(bytes: u64, cx: &mut Context) {
    let Some(space) = &cx.file.space_limit else { return };
    let generation = cx.file.generation();
    let measured_tip_offset = cx.file.tip().offset;
    let is_recent = space.generation == generation
        && !space.measure_timer.is_due(FILE_GROWTH_LIMIT_EVERY_MS, cx.now)
        && measured_tip_offset.saturating_add(bytes)
            <= space.measured_tip_offset + MEASURE_EVERY_BYTES;
    if is_recent {
        return;
    }
    let was_full = cx.file.is_disk_full();
    // If the disk cannot be measured, the write shows whether there is space.
    let file_bytes_max = measure_file_bytes_max(cx).unwrap_or(u64::MAX);
    let Some(space) = &mut cx.file.space_limit else { return };
    let measure_timer = RetryTimer::since(cx.now);
    *space =
        SpaceLimit { measure_timer, generation, measured_tip_offset, file_bytes_max, ..*space };
    if cx.file.is_disk_full() != was_full {
        cx.file.set_free_disk_bytes(cx.setup.disk.free_bytes().ok());
        cx.request_heartbeat();
    }
}

fn measure_file_bytes_max(cx: &Context) -> Option<u64> {
    // The length is read first, so that bytes which are written meanwhile do not count as free.
    let len = cx.file.shelf.file().len().ok()?;
    let free_bytes = cx.setup.disk.free_bytes().ok()?;
    // With that much free, the reserve is complete or about to be.
    let reserve_bytes = if free_bytes >= FREE_BYTES_MIN {
        RESERVE_BYTES
    } else {
        reserve::reserved_bytes(&*cx.setup.disk)
    };
    Some(len.saturating_add(free_bytes).saturating_add(reserve_bytes))
}

/// Whether this node has the space for `bytes` of transactions that a master has already appended.
pub fn has_space_to_replicate(bytes: u64, cx: &mut Context) -> bool {
    measure_disk_space_if_due(bytes, cx);
    bytes <= cx.file.appendable_bytes_leaving(ELECTION_BYTES) || mutant!(FullSlaveTakes)
}
