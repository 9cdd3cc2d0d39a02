//! Removes older files that would otherwise be kept, when their space is needed. `policy::keep` gives the order.

use packmaster_proto::control::{ReleasedFile, RetentionClass};

use super::{OldFiles, RetainedFile};
use crate::control::Member;
use crate::node::state::readers::RemovalCause;
use crate::node::state::{Context, peers};
use crate::policy::keep::why_released_file_was_kept_text;

const REPORTED_RELEASES_MAX: usize = 8;

/// Whether a part of the needed space is of use.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum SpaceNeed {
    /// A file or a transaction: nothing is released if all older files together are not enough.
    Whole,
    /// The next commits.
    AnyPart,
}

impl OldFiles {
    /// The space that this node can free, or is freeing.
    pub fn releasable_bytes(&self, cx: &Context) -> u64 {
        self.removable_files(cx).map(|file| file.bytes).sum::<u64>()
            + self.space_being_freed.bytes()
    }

    /// Releases files if less than `needed` bytes are free. Returns whether that much space is about to become free.
    pub fn remove_files_for_space(
        &mut self,
        needed: u64,
        need: SpaceNeed,
        cx: &mut Context,
    ) -> bool {
        let Some(free) = cx.file.free_disk_bytes() else { return false };
        self.space_being_freed.forget_arrived_and_overdue(free, cx.now);
        if free >= needed {
            return false;
        }
        let mut expected = free + self.space_being_freed.bytes();
        // Since the files were classified, members and the archive may have caught up, or a backup made a hard link.
        if self.files.iter().any(|file| file.class.is_some()) {
            self.classify_for_retention(cx);
        }
        let mut candidates = Vec::from_iter(self.removable_files(cx));
        let most: u64 = candidates.iter().map(|file| file.bytes).sum();
        let is_worthwhile = match need {
            SpaceNeed::Whole => expected + most >= needed,
            // The files may matter more than the few commits for which they would make room.
            SpaceNeed::AnyPart => most >= cx.setup.timing.pack_gain_bytes_min.unwrap_or(0) / 4,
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
        self.release(&names, Some(needed), cx);
        expected >= needed
    }

    /// Releases one file after a write has found no space, whatever is reported as free. Returns whether there was one.
    pub fn remove_next_file(&mut self, cx: &mut Context) -> bool {
        self.classify_for_retention(cx);
        let next = self.removable_files(cx).min_by_key(|file| (file.class, file.generation));
        let Some(name) = next.map(|file| file.name.clone()) else { return false };
        self.release(&[name], None, cx);
        true
    }

    fn release(&mut self, names: &[String], needed: Option<u64>, cx: &mut Context) {
        let removed = Vec::from_iter(self.files.extract_if(.., |file| names.contains(&file.name)));
        for file in &removed {
            self.log_and_record_release(file, needed, cx);
            cx.readers.record_removal(file.generation, RemovalCause::Space);
        }
        if !removed.is_empty() {
            self.delete_files(removed, cx);
        }
    }

    fn removable_files(&self, cx: &Context) -> impl Iterator<Item = &RetainedFile> {
        let source = cx.control.restoring().and_then(|restore| restore.source.as_ref());
        let source = source.map(|source| source.generation);
        // On a disk that has lost data, an older file may be the only copy of it.
        let is_sound = cx.voter.quarantine().is_none() && cx.voter.unrecovered_loss().is_none();
        let may_remove = is_sound && !mutant!(OldFileNotReleased);
        let files = self.files.iter().filter(move |file| may_remove && file.class.is_some());
        files.filter(move |file| source != Some(file.generation.0))
    }

    fn log_and_record_release(&mut self, file: &RetainedFile, needed: Option<u64>, cx: &Context) {
        // Right after a switch, the heartbeats of the other builders are still about the old file.
        let has_moved_on = |member: &Member| {
            member.id == cx.setup.id
                || peers::live_heartbeat(member.id, cx).is_some_and(|beat| {
                    beat.pack.as_ref().is_some_and(|pack| !pack.base_hash.is_empty())
                        || beat
                            .position
                            .as_ref()
                            .is_some_and(|it| it.generation > file.generation.0)
                })
        };
        // The status warns of a file that a member has lost. A reader reports its own loss, and may have finished.
        let class = match file.class.unwrap_or_default() {
            RetentionClass::Member
                if file.is_for_reader || cx.control.data_members().all(has_moved_on) =>
            {
                RetentionClass::Spare
            }
            class => class,
        };
        let released = ReleasedFile {
            generation: file.generation.0,
            bytes: file.bytes,
            class: class.into(),
            wall_us: cx.now.wall_us,
            was_for_reader: class == RetentionClass::Spare && (file.is_for_reader || file.is_read),
        };
        let kept = why_released_file_was_kept_text(&released);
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
        self.removed_for_space.push(released);
    }
}
