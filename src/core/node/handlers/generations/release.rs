//! Removes older files that would otherwise be kept, when the disk is short of space. `policy::keep` gives the order.

use packmaster_proto::control::{ReleasedFile, RetentionClass};
use serde::{Deserialize, Serialize};

use super::GenerationHandler;
use super::old_files::{OldFiles, RetainedFile};
use super::rebase::RebaseStage;
use crate::node::state::Context;
use crate::policy::disk_space;
use crate::policy::keep::why_was_kept_text;
use crate::types::Now;

/// The space of a removed file is expected to be free after this time at the latest.
const SPACE_FREED_WITHIN_MS: u64 = 30_000;
const REPORTED_RELEASES_MAX: usize = 8;

/// Files that were removed, and whose space the disk does not show as free yet.
#[derive(Clone, Copy, Serialize, Deserialize)]
pub(super) struct PendingSpace {
    pub(super) bytes: u64,
    /// The least free space since the removal. Commits continue to use space meanwhile.
    lowest_free_bytes_seen: u64,
    removed_at: Now,
}

/// What space is needed for. This decides which files may be released.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum SpaceNeed {
    /// A later pack: only the files that are kept by number or age.
    Reserve,
    /// A new base: any file, but none if all of them together are not enough.
    Build,
    /// Commits: any file.
    Commits,
}

impl OldFiles {
    /// The space that this node can free, or is freeing.
    pub fn releasable_bytes(&self) -> u64 {
        let releasable = self.files.iter().filter(|file| file.class.is_some());
        releasable.map(|file| file.bytes).sum::<u64>() + self.bytes_being_freed()
    }

    /// The part of `releasable_bytes` that members, the archive or the undoing of a restore need.
    pub fn bytes_others_need(&self) -> u64 {
        let held = self.files.iter().filter(|file| file.class > Some(RetentionClass::Spare));
        held.map(|file| file.bytes).sum()
    }

    pub fn is_freeing_space(&self) -> bool {
        self.space_being_freed.is_some()
    }

    fn bytes_being_freed(&self) -> u64 {
        self.space_being_freed.map_or(0, |pending| pending.bytes)
    }

    pub(super) fn expect_freed_bytes(&mut self, bytes: u64, cx: &Context) {
        let Some(lowest_free_bytes_seen) = cx.file.free_disk_bytes() else { return };
        let bytes = bytes + self.bytes_being_freed();
        self.space_being_freed =
            Some(PendingSpace { bytes, lowest_free_bytes_seen, removed_at: cx.now });
    }

    fn stop_waiting_if_freed(&mut self, free_bytes: u64, now: Now) {
        let Some(pending) = &mut self.space_being_freed else { return };
        pending.lowest_free_bytes_seen = pending.lowest_free_bytes_seen.min(free_bytes);
        let has_arrived = free_bytes - pending.lowest_free_bytes_seen >= pending.bytes / 2;
        if has_arrived || now.since_ms(pending.removed_at) >= SPACE_FREED_WITHIN_MS {
            self.space_being_freed = None;
        }
    }

    /// Releases files if less than `needed` bytes are free. Returns whether that much space is about to become free.
    pub(super) fn remove_files_for_space(
        &mut self,
        needed: u64,
        need: SpaceNeed,
        cx: &mut Context,
    ) -> bool {
        let Some(free) = cx.file.free_disk_bytes() else { return false };
        self.stop_waiting_if_freed(free, cx.now);
        if free >= needed {
            return false;
        }
        let mut expected = free + self.bytes_being_freed();
        let mut candidates = self.removable_files(need, cx);
        let most: u64 = candidates.iter().map(|file| file.bytes).sum();
        let is_worthwhile = match need {
            SpaceNeed::Build => expected + most >= needed,
            // The files may matter more than the few commits for which they would make room.
            _ => most >= cx.setup.timing.pack_gain_bytes_min.unwrap_or(0) / 4,
        };
        if !is_worthwhile {
            return expected >= needed;
        }
        candidates.sort_by_key(|file| (file.class, file.generation));
        let mut names = Vec::new();
        for file in candidates {
            if expected >= needed {
                break;
            }
            expected += file.bytes;
            names.push(file.name.clone());
        }
        let removed = Vec::from_iter(self.files.extract_if(.., |file| names.contains(&file.name)));
        for file in &removed {
            self.log_and_record_release(file, needed, cx);
        }
        if !removed.is_empty() {
            self.delete_files(removed, cx);
        }
        expected >= needed
    }

    fn removable_files(&self, need: SpaceNeed, cx: &Context) -> Vec<&RetainedFile> {
        let source = cx.control.restoring().and_then(|restore| restore.source.as_ref());
        let is_source = |file: &RetainedFile| {
            source.is_some_and(|source| source.generation == file.generation.0)
        };
        // On a disk that has lost data, an older file may be the only copy of it.
        let is_sound = cx.voter.quarantine().is_none() && cx.voter.unrecovered_loss().is_none();
        let may_remove = |file: &&RetainedFile| match file.class {
            None => false,
            Some(_) if is_source(file) || !is_sound => false,
            Some(_) if mutant!(OldFileNotReleased) => false,
            Some(RetentionClass::Spare) => true,
            Some(_) => need != SpaceNeed::Reserve,
        };
        self.files.iter().filter(may_remove).collect()
    }

    fn log_and_record_release(&mut self, file: &RetainedFile, needed: u64, cx: &Context) {
        let class = file.class.unwrap_or_default();
        let kept = why_was_kept_text(class);
        slog::warn!(cx.log, "the disk is short of space: removing an older generation"; "was_kept" => kept,
            "generation" => file.generation.0, "bytes" => file.bytes, "free_bytes" => cx.file.free_disk_bytes(),
            "needed_bytes" => needed);
        if class == RetentionClass::Restore {
            self.newest_evicted_pre_restore = self.newest_evicted_pre_restore.max(file.generation);
        }
        if self.removed_for_space.len() == REPORTED_RELEASES_MAX {
            // The releases that have consequences stay longest.
            let least =
                (0..REPORTED_RELEASES_MAX).min_by_key(|nth| self.removed_for_space[*nth].class);
            self.removed_for_space.remove(least.unwrap_or(0));
        }
        self.removed_for_space.push(ReleasedFile {
            generation: file.generation.0,
            bytes: file.bytes,
            class: class.into(),
            wall_us: cx.now.wall_us,
        });
    }
}

impl GenerationHandler {
    /// Keeps the space for the next base free, whether a pack or a rebase will write it.
    pub(super) fn free_space_for_next_base(&mut self, cx: &mut Context) {
        self.old_files.reclassify_needed_files(cx);
        let file_bytes = cx.file.tip().offset;
        let mut needed = disk_space::needed_for_pack(file_bytes, self.estimated_garbage_bytes(cx));
        let mut need = SpaceNeed::Reserve;
        if self.is_rebasing() {
            let master = cx.control.master().and_then(|(id, _)| cx.peers.health().heartbeat(id));
            let base_bytes =
                master.map_or(0, |beat| beat.file_bytes.saturating_sub(beat.tail_bytes));
            needed = disk_space::needed_for_base(base_bytes);
            if matches!(self.rebase, Some(RebaseStage::Failed { .. })) {
                need = SpaceNeed::Build;
            }
        }
        self.old_files.remove_files_for_space(needed, need, cx);
    }
}
