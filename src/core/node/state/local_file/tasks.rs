//! The disk tasks that the core has started, and what to do when they are done.

use std::collections::BTreeMap;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::LocalFile;
use super::disk_rate::DiskRateMeter;
use super::slow_syncs::SlowSyncs;
use crate::delays::{DISK_STUCK_MS, NOTE_SYNCED_MS};
use crate::failover::speed::RecentDuration;
use crate::milestones::{self, Milestone};
use crate::node::state::{Context, Event, speed};
use crate::shelf::damage::unwritten::SECTOR_BYTES;
use crate::shelf::{self, ParsedTx};
use crate::storage::task::DiskTask;
use crate::types::{Epoch, Generation, Now, Tip};

/// On a slow disk, `write_sync_marker_if_due` takes at most one of this many syncs.
const SYNCS_PER_SYNC_MARKER: u64 = 20;
/// During an election, `write_sync_marker_if_due` waits this long after the last note.
const ELECTION_MARKER_INTERVAL_MS: u64 = 120_000;

#[derive(Serialize, Deserialize)]
pub enum DiskTaskPurpose {
    /// Transactions were appended to the current file, up to `tip`.
    Append { generation: Generation, tip: Tip },
    /// A part of a long append was written to the current file. The last part has the purpose `Append`.
    AppendPart,
    /// Transactions were appended to the next generation's file, up to `tip`.
    AppendNext { generation: Generation, tip: Tip },
    /// The promise of this epoch is stored.
    Promise { epoch: Epoch },
    /// The current file is truncated, and its end is kept as an orphan.
    CutBack,
    /// The link to the current file changes to the next generation's file.
    Flip,
    /// A built or fetched base gets its name.
    BaseNamed,
    /// The file for a base that is being fetched is created.
    BaseFile { fetch_id: u64 },
    /// A fetched block is written to that file.
    BaseBlock { fetch_id: u64, block: u64 },
    /// The marker file `recovering` is removed.
    Recovered,
    /// The marker file `rejoining` is removed.
    Rejoined,
    /// The first promise of a new cluster is stored.
    Founded,
    /// This disk is marked so that the next process begins with an empty Raft log.
    Outdated,
    /// Damaged blocks are repaired.
    Repair,
    /// Damaged blocks are reconstructed from other damaged files.
    Reconstruct,
    /// The names of all files are checked.
    Names,
    /// A data file that this node cannot account for is moved to `orphans/`.
    SetAside,
    /// An administrator's acceptance of missing commits is stored. `request` and `id` are for the answer.
    LossAccepted { request: u64, id: u64 },
    /// No handler acts on the result, for example when a file is removed.
    Housekeeping,
}

impl DiskTaskPurpose {
    /// Whether the task is a `DiskTask::Append`.
    pub fn is_append(&self) -> bool {
        matches!(
            self,
            Self::Append { .. }
                | Self::AppendPart
                | Self::AppendNext { .. }
                | Self::BaseBlock { .. }
        )
    }
}

/// The last marker of how far the file is synced, and when it was written.
#[derive(Serialize, Deserialize)]
pub struct LastSyncMarker {
    generation: Generation,
    synced_offset: u64,
    written_at: Now,
}

#[derive(Serialize, Deserialize)]
struct PendingDiskTask {
    purpose: DiskTaskPurpose,
    queued_at: Now,
    write_bytes: u64,
}

/// The disk tasks that have not ended, by number. A process never uses a number twice.
#[derive(Default, Serialize, Deserialize)]
pub struct PendingDiskTasks {
    last_task_id: u64,
    /// Unfinished tasks. The disk does them in this order.
    unfinished: BTreeMap<u64, PendingDiskTask>,
    pending_write_bytes: u64,
    /// When the last task ended. The next task has waited for the disk until then.
    last_task_end_time: Now,
    rate_meter: DiskRateMeter,
    slow_syncs: SlowSyncs,
    last_sample_time: Now,
    recent_sync_duration: RecentDuration,
}

impl PendingDiskTasks {
    getters!(copy pending_write_bytes: u64);

    pub fn has_purpose(&self, is_wanted: impl Fn(&DiskTaskPurpose) -> bool) -> bool {
        self.unfinished.values().any(|task| is_wanted(&task.purpose))
    }

    pub fn is_append(&self, task: u64) -> bool {
        self.unfinished.get(&task).is_some_and(|task| task.purpose.is_append())
    }

    /// How long the disk has been working on the oldest task, minus the time that a slow disk needs for all the bytes
    /// it was given.
    pub fn oldest_task_overdue_ms(&self, now: Now, bytes_per_s_min: u64) -> u64 {
        self.running_batch_overdue_ms(now, self.pending_write_bytes, bytes_per_s_min)
    }

    /// The same if the batch on which the disk works has at most `bytes_max`.
    pub fn running_batch_overdue_ms(&self, now: Now, bytes_max: u64, bytes_per_s_min: u64) -> u64 {
        let bytes_ms = self.pending_write_bytes.min(bytes_max) * 1000 / bytes_per_s_min.max(1);
        let Some((_, oldest)) = self.unfinished.first_key_value() else { return 0 };
        let took_ms = now.since_ms(oldest.queued_at).min(now.since_ms(self.last_task_end_time));
        took_ms.saturating_sub(bytes_ms)
    }

    /// How long the oldest task has waited for the disk.
    pub fn oldest_task_age_ms(&self, now: Now) -> u64 {
        self.unfinished.first_key_value().map_or(0, |(_, task)| now.since_ms(task.queued_at))
    }

    /// Registers a task that is given to the disk, and returns its number.
    pub fn register_task(&mut self, purpose: DiskTaskPurpose, work: &DiskTask, now: Now) -> u64 {
        self.last_task_id += 1;
        let write_bytes = work.appended_bytes();
        self.pending_write_bytes += write_bytes;
        let task = PendingDiskTask { purpose, queued_at: now, write_bytes };
        self.unfinished.insert(self.last_task_id, task);
        self.last_task_id
    }

    /// Ends a task, and returns why it was started; None if there is no such task.
    fn finish_task(&mut self, id: u64, now: Now, bytes_per_s_min: u64) -> Option<DiskTaskPurpose> {
        let task = self.unfinished.remove(&id)?;
        let last_end = std::mem::replace(&mut self.last_task_end_time, now);
        let began = std::cmp::max_by_key(task.queued_at, last_end, |time| time.mono_us);
        self.rate_meter.record(task.write_bytes, began, now);
        let is_one_sync =
            task.write_bytes > 0 || matches!(task.purpose, DiskTaskPurpose::Promise { .. });
        if is_one_sync && task.queued_at.mono_us >= self.last_sample_time.mono_us {
            let bytes_ms = self.pending_write_bytes * 1000 / bytes_per_s_min.max(1);
            self.record_sync_duration(now.since_ms(task.queued_at).saturating_sub(bytes_ms), now);
        }
        self.pending_write_bytes -= task.write_bytes;
        Some(task.purpose)
    }

    /// Records how long a sync has taken that ends now. The Raft log's syncs count too.
    pub fn record_sync_duration(&mut self, ms: u64, now: Now) {
        self.slow_syncs.record(ms, now);
        self.last_sample_time = now;
        self.recent_sync_duration.record_measurement(ms, now);
    }

    pub fn recent_fsync_ms(&self, now: Now) -> u64 {
        self.recent_sync_duration.current_ms(now)
    }
}

impl LocalFile {
    /// Appends a verified transaction to the current file in memory. `write_appended` then sends the bytes to the disk.
    pub fn append_in_memory(&mut self, tx: &ParsedTx, bytes: Bytes) {
        self.commit_checker.on_transaction_appended(tx, &bytes, &|oid| self.shelf.contains(oid));
        if let Some(touched) = &mut self.touched_oids {
            for record in &tx.records {
                touched.insert(record.oid.0);
                // Parsing has checked the record.
                touched.extend(
                    shelf::refs(record.record(&bytes)).into_iter().flatten().map(|oid| oid.0),
                );
            }
        }
        self.shelf.append(tx, bytes);
        milestones::record_milestone(Milestone::Appended(tx.meta.commit_id, tx.meta.seq));
    }

    /// The disk has everything up to `tip` in the file of `generation`, which may not be the current one any more.
    pub fn on_append_durable(&mut self, generation: Generation, tip: Tip) {
        if generation != self.shelf.generation() {
            // The bytes were written to the old file before the flip. The new file has its own copy.
            if let Some(old) = self.old_shelves.get_mut(&generation) {
                old.written_to(tip.offset);
            }
            return;
        }
        if tip.seq > self.shelf.tip().seq {
            return; // It was cut back in the meantime.
        }
        if self.is_unlinked() {
            // Until the file has its name in the directory again, synced data does not count as durable.
            self.tip_synced_while_unlinked = Some((generation, tip));
            return;
        }
        self.shelf.written_to(tip.offset);
        self.durable = tip;
        milestones::record_milestone(Milestone::Durable(tip.seq));
        self.is_durable_event_due = true;
    }

    pub fn on_next_file_append_durable(&mut self, generation: Generation, tip: Tip) {
        match &mut self.next_file {
            Some(next) if next.generation() == generation => next.on_append_durable(tip),
            // The file has become the current one in the meantime.
            _ => self.on_append_durable(generation, tip),
        }
    }
}

/// Writes `bytes`, which must be everything that was appended since `offset`. A long append is divided, so that
/// the disk can report its progress (`storage::batch`). The parts end with sectors: a start recognises an unfinished
/// write only by a whole sector of zeros, and a sector that two parts share could reach the disk with only the first.
pub fn write_appended(mut offset: u64, mut bytes: Bytes, cx: &mut Context) {
    let tip = cx.file.shelf.tip();
    assert_eq!(offset + bytes.len() as u64, tip.offset, "all that was appended is written");
    let generation = cx.file.shelf.generation();
    let file = cx.file.shelf.file();
    let part_bytes_max = cx.setup.pacing.piece_max.next_multiple_of(SECTOR_BYTES);
    while bytes.len() as u64 > part_bytes_max {
        let part_bytes =
            part_bytes_max - if !mutant!(PartsShareSectors) { offset % SECTOR_BYTES } else { 0 };
        let part = bytes.split_to(part_bytes as usize);
        let work = DiskTask::Append { file: file.clone(), offset, bytes: part, note_for: None };
        cx.queue_task(DiskTaskPurpose::AppendPart, work);
        offset += part_bytes;
    }
    let work = DiskTask::Append { file, offset, bytes, note_for: Some(generation) };
    cx.queue_task(DiskTaskPurpose::Append { generation, tip }, work);
}

/// How much of the current file is on the disk, with the finished parts of a long append.
pub fn stored_bytes(cx: &Context) -> u64 {
    let stored = cx.file.tip().offset.saturating_sub(cx.tasks.pending_write_bytes);
    stored.max(cx.file.durable.offset)
}

/// Syncs the record of how far the file is synced, at most once per `NOTE_SYNCED_MS`. Each append notes its end there,
/// but a power failure may lose those notes (`storage::synced`).
pub fn write_sync_marker_if_due(cx: &mut Context) {
    let generation = cx.file.shelf.generation();
    let offset = cx.file.durable.offset;
    // During an election, the note's sync would delay the commits that wait for the new master.
    let every_ms = if cx.control.is_electing() {
        ELECTION_MARKER_INTERVAL_MS
    } else {
        NOTE_SYNCED_MS.max(SYNCS_PER_SYNC_MARKER * cx.tasks.recent_fsync_ms(cx.now))
    };
    let is_enough = |noted: &LastSyncMarker| {
        noted.generation == generation
            && (noted.synced_offset == offset || cx.now.since_ms(noted.written_at) < every_ms)
    };
    // While the file is being cut back, the durable position is about to decrease.
    if cx.file.last_sync_marker.as_ref().is_some_and(is_enough) || cx.file.is_cutting {
        return;
    }
    cx.file.last_sync_marker =
        Some(LastSyncMarker { generation, synced_offset: offset, written_at: cx.now });
    let work = DiskTask::RaiseSynced { generation, offset };
    cx.queue_task(DiskTaskPurpose::Housekeeping, work);
}

/// Replaces the record of the previous file. Without one, the next start would write the whole file again.
pub(super) fn reset_sync_marker(cx: &mut Context) {
    let (generation, offset) = (cx.file.shelf.generation(), cx.file.durable.offset);
    cx.file.last_sync_marker =
        Some(LastSyncMarker { generation, synced_offset: offset, written_at: cx.now });
    cx.queue_task(DiskTaskPurpose::Housekeeping, DiskTask::ResetSynced { generation, offset });
}

pub fn write_sync_marker_now(cx: &mut Context) {
    cx.file.last_sync_marker = None;
    write_sync_marker_if_due(cx);
}

/// Notifies the handlers once of all appends that the disk has finished in this round.
pub fn emit_durable_event_if_due(cx: &mut Context) {
    if std::mem::take(&mut cx.file.is_durable_event_due) {
        cx.emit(Event::Durable);
    }
}

pub fn remove_files(names: Vec<String>, cx: &mut Context) {
    cx.queue_task(DiskTaskPurpose::Housekeeping, DiskTask::Remove { names });
}

/// How long the disk or the Raft log has been late with a task, if that is long enough to count as stuck.
pub fn disk_stuck_ms(cx: &Context) -> Option<u64> {
    let log_ms = cx.raft.pending_write_since().map_or(0, |since| cx.now.since_ms(since));
    let mut bytes_per_s_min = cx.setup.timing.disk_bytes_per_s_min;
    if mutant!(DiskStuckByClock) {
        bytes_per_s_min = u64::MAX;
    }
    let late_ms = cx.tasks.oldest_task_overdue_ms(cx.now, bytes_per_s_min);
    // If most disks are that slow, another master or Raft leader would be no better.
    Some(late_ms.max(log_ms)).filter(|ms| *ms >= DISK_STUCK_MS && *ms >= speed::disk_task_ms(cx))
}

/// Ends a task that the disk has finished or failed, and returns its purpose; None if the task is unknown.
pub fn finish_disk_task(task: u64, cx: &mut Context) -> Option<DiskTaskPurpose> {
    cx.tasks.finish_task(task, cx.now, cx.setup.timing.disk_bytes_per_s_min)
}

/// At least how fast the disk writes. None if it has had too little to write to tell.
pub fn disk_bytes_per_s(cx: &Context) -> Option<u64> {
    cx.tasks.rate_meter.bytes_per_s(cx.setup.pacing.piece_max)
}

pub fn slow_sync_ms_to_report(cx: &Context) -> Option<u64> {
    if cx.setup.timing.reports_times { cx.tasks.slow_syncs.slow_median_ms(cx.now) } else { None }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::storage::Disk;
    use crate::storage::mem::MemDisk;

    /// A master that wrote a large transaction to a slow disk was replaced, because its disk seemed to hang. The next
    /// master had the same problem.
    #[test]
    fn a_disk_gets_the_time_that_its_bytes_need() {
        let at = |ms: u64| Now { mono_us: ms * 1000, wall_us: 0 };
        let file = MemDisk::default().create("current").unwrap();
        let mut tasks = PendingDiskTasks::default();
        let append =
            DiskTask::Append { file, offset: 0, bytes: vec![0; 4000].into(), note_for: None };
        let task = tasks.register_task(DiskTaskPurpose::Housekeeping, &append, at(0));
        assert_eq!(tasks.oldest_task_overdue_ms(at(3000), 1000), 0);
        assert_eq!(tasks.oldest_task_overdue_ms(at(5000), 1000), 1000);
        // The time of the second task begins when the first one has ended.
        let short = DiskTask::Remove { names: Vec::new() };
        tasks.register_task(DiskTaskPurpose::Housekeeping, &short, at(100));
        tasks.finish_task(task, at(5000), 1000);
        assert_eq!(tasks.oldest_task_overdue_ms(at(5000), 1000), 0);
        assert_eq!(tasks.oldest_task_overdue_ms(at(7000), 1000), 2000);
    }

    #[test]
    fn one_slow_sync_does_not_make_a_slow_disk() {
        let at = |ms: u64| Now { mono_us: ms * 1000, wall_us: 0 };
        let file = MemDisk::default().create("current").unwrap();
        let append =
            DiskTask::Append { file, offset: 0, bytes: vec![0; 10].into(), note_for: None };
        let mut tasks = PendingDiskTasks::default();
        let slow = [0, 1000, 2000].map(|ms| {
            for task in [(); 8]
                .map(|()| tasks.register_task(DiskTaskPurpose::Housekeeping, &append, at(ms)))
            {
                tasks.finish_task(task, at(ms + 600), 1 << 20);
            }
            tasks.slow_syncs.slow_median_ms(at(ms + 600))
        });
        assert_eq!(slow, [None, None, Some(600)]);
        assert_eq!(tasks.slow_syncs.slow_median_ms(at(62_600)), None);
    }
}
