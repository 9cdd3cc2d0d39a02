//! The data files other than the current one: older generations, which are kept as `policy::keep` decides, and
//! leftovers of packs that were cancelled.
//!
//! The directory itself shows which files exist, so leftovers are found even after a crash: their generation does not
//! exist yet, or another base was agreed for it. They are not removed during a pack or a rebase, which could use them.

use packmaster_proto::control::{NodeReport, OldFile};
use serde::{Deserialize, Serialize};

use super::{GenerationHandler, generation_of_file, is_left};
use crate::delays::{OLD_FILES_EVERY_MS, RetryTimer};
use crate::mutants::{self, Mutant};
use crate::node::state::{Context, archive, local_file, peers, way_back};
use crate::policy::disk_space;
use crate::policy::keep::{
    KeepReason, MemberGeneration, OldGenerationSize, RetentionInputs, why_kept,
};
use crate::types::{Generation, Now};

/// The space of a removed file is expected to be free after this time at the latest.
const FREED_WITHIN_MS: u64 = 30_000;

/// The data files of older generations, as they were when the directory was last searched.
#[derive(Default, Serialize, Deserialize)]
pub struct OldFiles {
    searched: RetryTimer,
    /// Oldest first.
    files: Vec<RetainedFile>,
    /// After the removal of a pre-restore file: the expected free space in bytes, and when the removal began.
    freeing: Option<(u64, Now)>,
    /// The newest pre-restore generation that was removed to free space.
    evicted: Generation,
}

/// A data file of an older generation that is still on the disk.
#[derive(Serialize, Deserialize)]
struct RetainedFile {
    name: String,
    generation: Generation,
    bytes: u64,
    /// The file is kept only so that a restore can be undone; no member needs it.
    is_releasable: bool,
}

impl OldFiles {
    /// Makes the next `poll_generations` search the directory.
    pub fn search_soon(&mut self) {
        self.searched.reset();
    }

    /// Generation, name and length in bytes of each file.
    pub fn there(&self) -> impl Iterator<Item = (Generation, &str, u64)> {
        self.files.iter().map(|file| (file.generation, file.name.as_str(), file.bytes))
    }

    pub fn put_report(&self, report: &mut NodeReport) {
        let told =
            |file: &RetainedFile| OldFile { generation: file.generation.0, bytes: file.bytes };
        report.old_files = self.files.iter().map(told).collect();
        report.evicted_generation = self.evicted.0;
    }

    pub fn releasable_bytes(&self) -> u64 {
        self.files.iter().filter(|file| file.is_releasable).map(|file| file.bytes).sum()
    }

    /// Removes pre-restore files, oldest first, if less than `needed` bytes are free. Returns whether that much space
    /// is about to become free. With `is_all_or_nothing`, removes nothing if the removal would not free enough.
    pub fn make_space(&mut self, needed: u64, is_all_or_nothing: bool, cx: &mut Context) -> bool {
        let Some(free) = cx.file.free_bytes() else { return false };
        self.freeing.take_if(|(expected, since)| {
            free >= *expected || cx.now.since_ms(*since) >= FREED_WITHIN_MS
        });
        if free >= needed {
            return false;
        }
        let mut expected = self.freeing.map_or(free, |(expected, _)| expected);
        let source = cx.control.restoring().and_then(|restore| restore.source.as_ref());
        let source = source.map(|source| Generation(source.generation));
        let may_go = |file: &RetainedFile| file.is_releasable && Some(file.generation) != source;
        let most: u64 = self.files.iter().filter(|file| may_go(file)).map(|file| file.bytes).sum();
        if is_all_or_nothing && expected.saturating_add(most) < needed {
            return false;
        }
        let gone = Vec::from_iter(self.files.extract_if(.., |file| {
            let goes = expected < needed && may_go(file);
            expected += if goes { file.bytes } else { 0 };
            goes
        }));
        if let Some(newest) = gone.last() {
            slog::warn!(cx.log, "the disk is short of space: removing the state from before a restore";
                "generation" => newest.generation.0, "free_bytes" => free, "needed_bytes" => needed);
            (self.freeing, self.evicted) = (Some((expected, cx.now)), newest.generation);
            self.remove(gone, cx);
        }
        expected >= needed
    }

    /// Closes and deletes the files in `gone`, which the caller has already taken out of `files`.
    fn remove(&self, gone: Vec<RetainedFile>, cx: &mut Context) {
        let open: Vec<_> = gone.iter().map(|file| cx.file.take_old(file.generation)).collect();
        cx.free(open);
        let oldest = self.files.first().map_or(cx.file.generation(), |old| old.generation);
        cx.file.drop_lists_below(oldest);
        let names: Vec<String> = gone.into_iter().map(|file| file.name).collect();
        slog::info!(cx.log, "removing older generations that no longer need to be kept"; "files" => names.join(" "));
        local_file::remove(names, cx);
    }
}

/// Removes leftovers of packs that were cancelled, perhaps while this node was not running. They are also removed
/// from `names`.
fn remove_leftovers(names: &mut Vec<String>, cx: &mut Context) {
    let current = (cx.file.generation(), cx.file.shelf().name());
    let agreed = |of| cx.control.generation_record(of).map(|record| record.base_hash);
    let left: Vec<String> = names.extract_if(.., |name| is_left(name, current, agreed)).collect();
    if !left.is_empty() {
        cx.file.close_old(|old| left.iter().any(|name| name == old));
        slog::info!(cx.log, "removing what a pack has left"; "files" => left.join(" "));
        local_file::remove(left, cx);
    }
}

impl GenerationHandler {
    /// Searches the directory periodically, and removes files that need not be kept. Waits while this node rebases.
    pub fn poll_generations(&mut self, cx: &mut Context) {
        self.old_files.make_space(disk_space::for_commits(cx.file.tip().offset), false, cx);
        let due = self.old_files.searched.is_due(OLD_FILES_EVERY_MS, cx.now);
        let settled = local_file::is_current_file(cx)
            && cx.voter.quarantined().is_none()
            && cx.voter.recovering().is_none()
            && self.rebase.is_none()
            && self.tail_fetch.is_none();
        if !due || !settled {
            return;
        }
        self.old_files.searched = RetryTimer::since(cx.now);
        // Other code notices a disk that does not answer.
        let Ok(mut names) = cx.setup.disk.list() else { return };
        if cx.control.pack().is_none() && cx.file.next().is_none() {
            remove_leftovers(&mut names, cx);
        }
        self.list_old(&names, cx);
        if cx.control.restoring().is_none() {
            self.remove_old(cx);
        }
    }

    fn list_old(&mut self, names: &[String], cx: &mut Context) {
        let current = cx.file.generation();
        let before = std::mem::take(&mut self.old_files.files);
        for name in names.iter().filter(|name| *name != cx.file.shelf().name()) {
            // An old file does not change any more.
            let known = before.iter().find(|file| file.name == *name);
            let generation = known.map(|file| file.generation);
            let generation = generation.or_else(|| generation_of_file(name, cx));
            let Some(generation) = generation.filter(|number| *number < current) else { continue };
            let measured = || cx.setup.disk.open(name).and_then(|file| file.len()).unwrap_or(0);
            let bytes = known.map_or_else(measured, |file| file.bytes);
            let is_releasable = known.is_some_and(|file| file.is_releasable);
            self.old_files.files.push(RetainedFile {
                name: name.clone(),
                generation,
                bytes,
                is_releasable,
            });
        }
        self.old_files.files.sort_by_key(|file| file.generation);
    }

    fn remove_old(&mut self, cx: &mut Context) {
        let others = cx.control.data_members().filter(|member| member.id != cx.setup.id);
        let mut members: Vec<MemberGeneration> = others
            .map(|member| {
                let beat = cx.peers.health().beat(member.id);
                let position = beat.and_then(|beat| beat.position.as_ref());
                let generation = position.map(|position| position.generation);
                MemberGeneration {
                    name: member.name.clone(),
                    generation,
                    answers: peers::is_heard(member.id, cx),
                }
            })
            .collect();
        let is_short = cx.file.free_bytes().is_some_and(|free| {
            disk_space::enough(free, disk_space::for_pack(cx.file.tip().offset, 0)).is_err()
        });
        if !cx.settings.archive_url.is_empty()
            && !is_short
            && !mutants::broken(Mutant::UnarchivedRemoved)
        {
            members.push(MemberGeneration::archive(archive::newest_report(cx)));
        }
        let since = cx
            .control
            .generations()
            .map(|record| (record.number.0, record.since_wall_us))
            .collect();
        let rules = RetentionInputs {
            settings: &cx.settings,
            keep_generations: u64::from(cx.setup.keep_generations),
            members: &members,
            since_wall_us: &since,
            now_wall_us: cx.now.wall_us,
            ages_wall_us: cx.clock.ages_us(),
            ways_back: &way_back::kept(cx),
        };
        let old: Vec<OldGenerationSize> = self
            .old_files
            .files
            .iter()
            .map(|file| OldGenerationSize { generation: file.generation.0, bytes: file.bytes })
            .collect();
        let mut reasons = why_kept(&old, &rules).into_iter();
        let gone = Vec::from_iter(self.old_files.files.extract_if(.., |file| {
            let why = reasons.next().flatten();
            file.is_releasable = matches!(why, Some(KeepReason::Restore { .. }));
            why.is_none()
        }));
        if !gone.is_empty() {
            self.old_files.remove(gone, cx);
        }
    }
}
