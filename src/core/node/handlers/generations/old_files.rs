//! The data files other than the current one: older generations, which are kept as `policy::keep` decides, and
//! leftovers of packs that were cancelled.
//!
//! The directory itself shows which files exist, so leftovers are found even after a crash. `leftovers` sorts them out
//! first, and only what it takes for an older generation is ever removed by age or for space.

mod leftovers;
mod pending_space;
mod release;

use packmaster_proto::control::{NodeReport, OldFile, ReleasedFile, RetentionClass};
use serde::{Deserialize, Serialize};

pub use self::leftovers::{FinishedFile, is_contained_in_own_files};
use self::leftovers::{Leftovers, file_bytes};
use self::pending_space::PendingSpace;
pub use self::release::SpaceNeed;
use super::discarded_base::DiscardedBases;
use super::names::generation_of_file;
use crate::delays::{OLD_FILES_EVERY_MS, RetryTimer};
use crate::node::state::readers::RemovalCause;
use crate::node::state::{Context, archive, local_file, peers, way_back};
use crate::policy::keep::{
    KeepReason, MemberGeneration, OldGenerationSize, RetentionInputs, retention_class_of, why_kept,
};
use crate::shelf::Shelf;
use crate::storage::disk_space::removal_ms;
use crate::storage::{Disk, DiskError};
use crate::types::{Chain, Generation, Now};

/// The data files of older generations, as they were when the directory was last searched.
#[derive(Default, Serialize, Deserialize)]
pub struct OldFiles {
    directory_scan_timer: RetryTimer,
    leftovers: Leftovers,
    /// At the last search this node had the current file, and was fetching nothing.
    was_settled: bool,
    /// The generation of which the directory then had a disputed base.
    disputed_generation: Option<Generation>,
    /// Oldest first.
    files: Vec<RetainedFile>,
    space_being_freed: PendingSpace,
    /// Until this time of the monotonic clock, a write may still get the space of a removed file.
    removal_ends_us: u64,
    /// The newest pre-restore generation that was removed to free space.
    newest_evicted_pre_restore: Generation,
    /// The files that were removed to free space, oldest first.
    removed_for_space: Vec<ReleasedFile>,
}

/// A data file of an older generation that is still on the disk.
#[derive(Serialize, Deserialize)]
struct RetainedFile {
    name: String,
    generation: Generation,
    bytes: u64,
    /// Whether the rules of `policy::keep` keep the file.
    is_kept: bool,
    /// A backup or a replica has recently read the file.
    is_read: bool,
    /// The file is kept for such a tool, and not for a member, the archive or a restore.
    is_for_reader: bool,
    /// None if the file must not be released, or if that would free nothing.
    class: Option<RetentionClass>,
}

impl OldFiles {
    pub fn read(disk: &dyn Disk, own: &Shelf) -> Result<OldFiles, DiskError> {
        Ok(OldFiles { leftovers: Leftovers::read(disk, own)?, ..OldFiles::default() })
    }

    /// Whether a pack or a rebase must wait, until the files that the start has found are sorted out.
    pub fn is_leftover_undecided(&self) -> bool {
        self.leftovers.is_any_undecided()
    }

    /// The file with this base, if an earlier process has finished it. The caller opens or removes it.
    pub fn take_finished_file(
        &mut self,
        generation: Generation,
        base_hash: Chain,
        cx: &Context,
    ) -> Option<FinishedFile> {
        self.leftovers.take_finished_file(generation, base_hash, cx)
    }

    /// Whether this is a file after the current one whose space the node cannot count on.
    pub fn is_in_the_way(&self, name: &str) -> bool {
        self.leftovers.is_in_the_way(name)
    }

    /// Removes files of unfinished generations. Whoever needs their space waits for it.
    pub fn remove_leftovers(&mut self, names: Vec<String>, cx: &mut Context) {
        if !names.is_empty() {
            slog::info!(cx.log, "removing what a pack has left"; "files" => names.join(" "));
            self.expect_space(names.iter().map(|name| file_bytes(name, cx)).sum(), cx);
            local_file::remove_files(names, cx);
        }
    }

    pub fn rescan_directory_soon(&mut self) {
        self.directory_scan_timer.reset();
    }

    /// Generation, name and length in bytes of each file.
    pub fn iter_files(&self) -> impl Iterator<Item = (Generation, &str, u64)> {
        self.files.iter().map(|file| (file.generation, file.name.as_str(), file.bytes))
    }

    pub fn fill_node_report(&self, report: &mut NodeReport) {
        let reported = |file: &RetainedFile| OldFile {
            generation: file.generation.0,
            bytes: file.bytes,
            is_read: file.is_read,
        };
        report.old_files = self.files.iter().map(reported).collect();
        self.leftovers.fill_node_report(report);
        report.evicted_generation = self.newest_evicted_pre_restore.0;
        report.released_files.clone_from(&self.removed_for_space);
    }

    /// Decides for each file whether it is kept, and how soon it is released.
    fn classify_for_retention(&mut self, cx: &Context) {
        let others = cx.control.data_members().filter(|member| member.id != cx.setup.id);
        let mut members = Vec::from_iter(others.map(|member| {
            let beat = cx.peers.health().heartbeat(member.id);
            let position = beat.and_then(|beat| beat.position.as_ref());
            let generation = position.map(|position| position.generation);
            let is_reachable = peers::is_peer_alive(member.id, cx);
            MemberGeneration { name: member.name.clone(), generation, is_reachable }
        }));
        let has_archive = !cx.settings.archive_url.is_empty() && !mutant!(UnarchivedRemoved);
        if has_archive {
            members.push(MemberGeneration::for_archive(archive::furthest_archive_report(cx)));
        }
        let archive = if has_archive { members.last() } else { None };
        let records = cx.control.generations();
        let since = records.map(|record| (record.number.0, record.since_wall_us)).collect();
        let rules = RetentionInputs {
            settings: &cx.settings,
            keep_count_from_config: u64::from(cx.setup.keep_generations),
            members: &members,
            generation_start_wall_us: &since,
            now_wall_us: cx.now.wall_us,
            wall_us_for_ages: cx.clock.wall_us_for_ages(),
            pre_restore_files: &way_back::kept_pre_restore_files(cx),
            disputed_generation: self.disputed_generation.map(|generation| generation.0),
        };
        let size = |(generation, _, bytes): (Generation, _, _)| OldGenerationSize {
            generation: generation.0,
            bytes,
            is_read: cx.readers.was_read_recently(generation, cx.now),
        };
        let sizes = Vec::from_iter(self.iter_files().map(size));
        let watches_space = cx.setup.timing.pack_gain_bytes_min.is_some();
        let pre_restore = rules.pre_restore_files;
        for ((file, why), size) in self.files.iter_mut().zip(why_kept(&sizes, &rules)).zip(&sizes) {
            let class = retention_class_of(file.generation.0, why.as_ref(), archive, pre_restore);
            file.is_read = size.is_read;
            file.is_for_reader = matches!(why, Some(KeepReason::Read | KeepReason::AfterRead));
            let is_releasable = watches_space
                || file.is_for_reader
                || matches!(why, Some(KeepReason::Restore { .. }));
            file.is_kept = why.is_some();
            file.class =
                (is_releasable && !cx.setup.disk.has_other_link(&file.name)).then_some(class);
        }
    }

    pub fn record_removal(&mut self, bytes: u64, now: Now) {
        self.removal_ends_us = self.removal_ends_us.max(now.mono_us + 1000 * removal_ms(bytes));
    }

    pub fn is_removal_recent(&self, now: Now) -> bool {
        now.mono_us < self.removal_ends_us
    }

    pub fn is_space_being_freed(&self) -> bool {
        self.space_being_freed.bytes() > 0
    }

    /// The free space and the length of the files that this node is writing, measured together.
    pub fn on_space_measured(&mut self, free_bytes: u64, own_file_bytes: u64, now: Now) {
        self.space_being_freed.on_measured(free_bytes, own_file_bytes, now);
    }

    fn expect_space(&mut self, bytes: u64, cx: &Context) {
        self.record_removal(bytes, cx.now);
        if let Some(free_bytes) = cx.file.free_disk_bytes() {
            self.space_being_freed.add_removal(bytes, free_bytes, cx.now);
        }
    }

    /// Closes and deletes the files in `gone`, which the caller has already taken out of `files`.
    fn delete_files(&mut self, gone: Vec<RetainedFile>, cx: &mut Context) {
        let releasable = gone.iter().filter(|file| file.class.is_some());
        self.expect_space(releasable.map(|file| file.bytes).sum(), cx);
        let open: Vec<_> = gone.iter().map(|file| cx.file.take_old(file.generation)).collect();
        cx.drop_on_other_thread(open);
        let oldest = self.files.first().map_or(cx.file.generation(), |old| old.generation);
        cx.file.drop_block_lists_below(oldest);
        let names: Vec<String> = gone.into_iter().map(|file| file.name).collect();
        slog::info!(cx.log, "removing older generations"; "files" => names.join(" "));
        local_file::remove_files(names, cx);
    }
}

impl OldFiles {
    /// Searches the directory periodically. While this node rebases, older generations go only for their space.
    /// `names_in_work` gives the files on which a pack or a rebase works.
    pub fn scan_and_prune(
        &mut self,
        is_rebasing_or_fetching: bool,
        names_in_work: impl FnOnce(&Context) -> Vec<String>,
        discarded_bases: &DiscardedBases,
        cx: &mut Context,
    ) {
        let due = self.directory_scan_timer.is_due(OLD_FILES_EVERY_MS, cx.now);
        let is_sound = cx.voter.quarantine().is_none() && cx.voter.unrecovered_loss().is_none();
        let settled = is_sound && local_file::has_elected_file(cx) && !is_rebasing_or_fetching;
        let may_need_space = cx.setup.timing.pack_gain_bytes_min.is_some();
        let has_just_settled = settled && !self.was_settled;
        if !(self.leftovers.take_due_search(cx) || due || has_just_settled) {
            return;
        }
        self.was_settled = settled;
        self.directory_scan_timer = RetryTimer::since(cx.now);
        // Other code notices a disk that does not answer.
        let Ok(mut names) = cx.setup.disk.list() else { return };
        let leftovers = self.leftovers.sort_out(&names_in_work(cx), &mut names, cx);
        self.remove_leftovers(leftovers, cx);
        if !is_sound || !(settled || may_need_space) {
            return self.files.retain(|file| names.contains(&file.name));
        }
        self.refresh_old_file_list(&names, cx);
        self.disputed_generation = discarded_bases.still_disputed(cx);
        self.classify_for_retention(cx);
        if settled && self.leftovers.has_current_state() && cx.control.restoring().is_none() {
            let gone = Vec::from_iter(self.files.extract_if(.., |file| !file.is_kept));
            for file in &gone {
                let cause = if file.is_read { RemovalCause::Limit } else { RemovalCause::Idle };
                cx.readers.record_removal(file.generation, cause);
            }
            if !gone.is_empty() {
                self.delete_files(gone, cx);
            }
        }
    }

    fn refresh_old_file_list(&mut self, names: &[String], cx: &mut Context) {
        let current = cx.file.generation();
        let before = std::mem::take(&mut self.files);
        for name in names {
            // An old file does not change any more.
            let known = before.iter().find(|file| file.name == *name);
            let generation = known.map(|file| file.generation);
            let generation = generation.or_else(|| generation_of_file(name, cx));
            let Some(generation) = generation.filter(|number| *number < current) else { continue };
            let bytes = known.map_or_else(|| file_bytes(name, cx), |file| file.bytes);
            self.files.push(RetainedFile {
                name: name.clone(),
                generation,
                bytes,
                is_kept: true,
                is_read: false,
                is_for_reader: false,
                class: None,
            });
        }
        self.files.sort_by_key(|file| file.generation);
    }
}
