//! Removes the leftovers of packs, and sets aside what this node cannot account for, as `policy::leftovers` decides.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use packmaster_proto::control::{NewFile, NodeReport};
use serde::{Deserialize, Serialize};

use crate::datadir::orphans::{is_unaccounted, unaccounted_name};
use crate::node::handlers::generations::names::{file_name, is_new_file};
use crate::node::state::{Act, Context, DiskTaskPurpose, local_file, members, voter};
use crate::policy::leftovers::{Circumstances, Evidence, Fate, fate_of};
use crate::shelf::{Shelf, compare};
use crate::storage::task::{
    DiskTask, generation_of, generation_of_partial, name_before_displacement,
};
use crate::storage::{Disk, DiskError, DiskFile};
use crate::types::{Chain, Generation};

const REPORTED_FILES_MAX: usize = 8;

#[derive(Default, Serialize, Deserialize)]
pub struct Leftovers {
    /// The later generations of which the own file had all transactions at the start, with their lengths. That proof
    /// holds if the own file is cut back since, because an orphan then keeps what was cut off.
    contained_at_start: BTreeMap<String, u64>,
    /// The files that were found to be older generations. They do not change any more.
    older: BTreeSet<String>,
    /// Whether the state was current, and the file in sync, at the last search. None if the next one is due.
    searched_when: Option<(bool, bool)>,
    /// What the last search has found in `orphans/`.
    unaccounted: Vec<String>,
    /// The finished bases that the start has found, and that nothing has taken or removed since. Each has its end.
    finished_at_start: BTreeMap<String, u64>,
    /// The files after the current one that the last search has left.
    new_files: BTreeMap<String, NewFile>,
}

/// A base that an earlier process has finished.
pub struct FinishedFile {
    name: String,
    file: Arc<dyn DiskFile>,
    /// The transactions after this offset are all in the node's own file.
    base_end: u64,
}

impl FinishedFile {
    pub fn name(&self) -> &str {
        &self.name
    }

    pub fn base_end(&self) -> u64 {
        self.base_end
    }

    pub fn into_file(self) -> Arc<dyn DiskFile> {
        self.file
    }
}

/// Whether the replicated state has all that was decided before this process started. The start begins with an older
/// state, and applies the Raft log again.
fn is_state_current(cx: &Context) -> bool {
    let raft = cx.raft.driver();
    voter::may(Act::Acknowledge, cx)
        && members::live_raft_leader(cx).is_some()
        && raft.applied_term() == raft.term()
}

fn is_in_sync(cx: &Context) -> bool {
    local_file::has_elected_file(cx)
        && cx.voter.unrecovered_loss().is_none()
        && cx.control.is_open()
        && cx.file.durable().epoch == cx.control.epoch()
}

fn stage_of_start(cx: &Context) -> (bool, bool) {
    (is_state_current(cx), is_in_sync(cx))
}

fn is_setting_aside(cx: &Context) -> bool {
    cx.tasks.has_purpose(|purpose| matches!(purpose, DiskTaskPurpose::SetAside))
}

/// Whether the current file, or an open one of an elected generation, has all transactions of this file.
pub fn is_contained_in_own_files(name: &str, cx: &Context) -> bool {
    let Ok(file) = cx.setup.disk.open(name) else { return false };
    let is_elected = |shelf: &&Shelf| {
        let record = cx.control.generation_record(shelf.generation());
        shelf.name() != name && record.is_some_and(|record| record.base_hash == shelf.base_hash())
    };
    let older = cx.file.old_shelves().values().filter(is_elected);
    [cx.file.shelf()].into_iter().chain(older).any(|own| compare::has_all_transactions(own, &*file))
}

struct FilesOnDisk<'a> {
    known: &'a Leftovers,
    cx: &'a Context,
}

impl Evidence for FilesOnDisk<'_> {
    fn is_reusable(&self, name: &str) -> bool {
        self.known.finished_at_start.contains_key(name)
    }

    fn is_contained(&self, name: &str) -> bool {
        let len = || self.cx.setup.disk.open(name).and_then(|file| file.len()).ok();
        self.known.contained_at_start.get(name).is_some_and(|bytes| Some(*bytes) == len())
            || is_contained_in_own_files(name, self.cx)
    }

    fn outlasts_own_base(&self, name: &str) -> bool {
        let own = self.cx.file.shelf();
        let outlasts = || {
            let last = compare::last_epoch(&*self.cx.setup.disk.open(name).ok()?)?;
            Some(last > own.meta_at(own.cut()).ok()??.epoch)
        };
        !self.known.older.contains(name) && outlasts() == Some(true)
    }
}

impl Leftovers {
    /// Examines the later generations, before the own file changes.
    pub fn read(disk: &dyn Disk, own: &Shelf) -> Result<Leftovers, DiskError> {
        let contained = |name: String| {
            generation_of(&name).filter(|generation| *generation > own.generation())?;
            let file = disk.open(&name).ok()?;
            compare::has_all_transactions(own, &*file).then_some((name, file.len().ok()?))
        };
        let names = disk.list()?;
        let contained_at_start = BTreeMap::from_iter(names.iter().cloned().filter_map(contained));
        let finished = |name: String| {
            generation_of(&name).filter(|it| *it >= own.generation() && name != own.name())?;
            let file = disk.open(&name).ok()?;
            let seal = compare::seal_in(&*file)?;
            let has_nothing_else =
                file.len().ok()? == seal.end || contained_at_start.contains_key(&name);
            (has_nothing_else && name == file_name(seal.info.generation, seal.base_hash))
                .then_some((name, seal.end))
        };
        let finished_at_start = names.into_iter().filter_map(finished).collect();
        Ok(Leftovers { contained_at_start, finished_at_start, ..Leftovers::default() })
    }

    /// Whether a leftover waits for the state. A later process could not compare it with another own file.
    pub fn is_any_undecided(&self) -> bool {
        !self.contained_at_start.is_empty() && !self.has_current_state()
    }

    /// The file with this base, if it is on the disk and can be used. The caller opens or removes it.
    pub fn take_finished_file(
        &mut self,
        generation: Generation,
        base_hash: Chain,
        cx: &Context,
    ) -> Option<FinishedFile> {
        let name = file_name(generation, base_hash);
        let base_end =
            self.finished_at_start.remove(&name).filter(|_| !mutant!(FinishedBaseBuiltAgain))?;
        let file = cx.setup.disk.open(&name).ok()?;
        self.contained_at_start.remove(&name);
        Some(FinishedFile { name, file, base_end })
    }

    /// Whether the node neither uses this file, nor may remove it.
    pub fn is_in_the_way(&self, name: &str) -> bool {
        self.new_files.get(name).is_some_and(|file| !file.is_in_use)
    }

    /// Whether something has happened on which the fate of a file depends. The caller then searches the directory.
    pub fn take_due_search(&mut self, cx: &Context) -> bool {
        let stage = Some(stage_of_start(cx));
        !is_setting_aside(cx) && std::mem::replace(&mut self.searched_when, stage) != stage
    }

    pub fn has_current_state(&self) -> bool {
        self.searched_when.is_some_and(|(is_current, _)| is_current)
    }

    /// Decides the fate of each file in `names`, and leaves only the older generations there. Returns the leftovers,
    /// which the caller removes.
    pub fn sort_out(
        &mut self,
        names_in_work: &[String],
        names: &mut Vec<String>,
        cx: &mut Context,
    ) -> Vec<String> {
        let unaccounted = names.iter().filter(|name| is_unaccounted(name)).cloned().collect();
        if std::mem::replace(&mut self.unaccounted, unaccounted) != self.unaccounted {
            cx.request_heartbeat();
        }
        let (is_state_current, is_in_sync) = stage_of_start(cx);
        let node = Circumstances {
            id: cx.setup.id,
            state: &cx.control,
            is_state_current,
            own_generation: cx.file.generation(),
            is_in_sync,
            has_elected_file: local_file::has_elected_file(cx),
            names_in_work,
        };
        let evidence = FilesOnDisk { known: self, cx };
        names.retain(|name| name != cx.file.shelf().name());
        let fates = Vec::from_iter(names.iter().map(|name| fate_of(name, &node, &evidence)));
        let with_fate = |wanted| {
            let files = names.iter().zip(&fates).filter(|(_, fate)| **fate == wanted);
            Vec::from_iter(files.map(|(name, _)| name.clone()))
        };
        let [owned, staying, older, leftovers, aside] =
            [Fate::Owned, Fate::Stays, Fate::Older, Fate::Leftover, Fate::SetAside].map(with_fate);
        for known in [&mut self.contained_at_start, &mut self.finished_at_start] {
            known.retain(|name, _| staying.contains(name) || owned.contains(name));
        }
        let new_files = owned.iter().chain(&staying).filter(|name| is_new_file(name, cx));
        let described =
            |name: &String| (name.clone(), describe_new_file(name, owned.contains(name), cx));
        self.new_files = new_files.map(described).collect();
        self.older = older.iter().cloned().collect();
        *names = older;
        cx.file.close_old_shelves_if(|old| leftovers.iter().chain(&aside).any(|name| name == old));
        for name in aside {
            self.set_aside(name, cx);
        }
        leftovers
    }

    fn set_aside(&mut self, name: String, cx: &mut Context) {
        // Two files can have had the same name.
        let wall_us = cx.now.wall_us + self.unaccounted.len() as u64;
        let to = unaccounted_name(name_before_displacement(&name), wall_us);
        slog::error!(cx.log, "a data file may have commits that this node lacks, and is set aside: see `packmaster \
            status`"; "file" => &name, "orphan" => &to);
        self.unaccounted.push(to.clone());
        self.searched_when = None;
        cx.queue_task(DiskTaskPurpose::SetAside, DiskTask::Rename { from: name, to });
        cx.request_heartbeat();
    }

    pub fn fill_node_report(&self, report: &mut NodeReport) {
        let newest = self.unaccounted.iter().rev().take(REPORTED_FILES_MAX);
        report.unaccounted_files = newest.cloned().collect();
        report.new_files = self.new_files.values().take(REPORTED_FILES_MAX).copied().collect();
    }
}

fn describe_new_file(name: &str, is_in_use: bool, cx: &Context) -> NewFile {
    let generation = generation_of(name).or(generation_of_partial(name));
    let generation = generation.unwrap_or(cx.file.generation().next()).0;
    NewFile { generation, bytes: file_bytes(name, cx), is_in_use }
}

/// 0 if the file is gone.
pub(super) fn file_bytes(name: &str, cx: &Context) -> u64 {
    cx.setup.disk.open(name).and_then(|file| file.len()).unwrap_or(0)
}
