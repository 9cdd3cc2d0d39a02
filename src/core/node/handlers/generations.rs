//! Packs, and the ways in which a node that is behind reaches the current generation. Each way has its own module.

pub mod base_fetch;
mod discarded_base;
pub mod fetch_server;
mod full_disk;
pub mod full_start;
mod garbage_marks;
mod growth;
mod mark_request;
pub mod new_base;
mod old_files;
pub mod outdated_file;
pub mod packing;
mod pending_space;
pub mod rebase;
pub mod rebase_stats;
mod release;
mod space;
pub mod tail_fetch;

use std::cmp::Ordering;

use packmaster_proto::control::{Beat, NodeReport, SpaceReport};
use serde::{Deserialize, Serialize};

use crate::control::Requester;
use crate::node::handlers::generations::base_fetch::BaseFetch;
use crate::node::handlers::generations::discarded_base::DiscardedBases;
use crate::node::handlers::generations::fetch_server::BaseFetchServer;
use crate::node::handlers::generations::old_files::OldFiles;
use crate::node::handlers::generations::outdated_file::RoomWait;
use crate::node::handlers::generations::packing::PackRun;
use crate::node::handlers::generations::rebase::RebaseStage;
use crate::node::handlers::generations::rebase_stats::RebaseStats;
use crate::node::handlers::generations::space::SpaceWatch;
use crate::node::handlers::generations::tail_fetch::TailFetch;
use crate::node::state::{Context, GenerationJob, JobDone, NextGenerationFile, local_file};
use crate::pack::JobOutcome;
use crate::replica::seal_of;
use crate::replication::wire;
use crate::storage::task::{FIRST, generation_of};
use crate::storage::{Disk, DiskError};
use crate::types::{Chain, Generation, Now};

const BUILDING_FILE_PREFIX: &str = "building";

/// The name of the base that this job builds. Each job has its own name, so that a cancelled job cannot interfere with
/// the next one.
pub fn temporary_base_name(job: u64) -> String {
    format!("{BUILDING_FILE_PREFIX}-{job}.durus")
}

/// Drops the result of a job that nothing waits for any more. If the job has built a base, the file is removed.
pub fn discard_job_result(done: JobDone, cx: &mut Context) {
    if let Ok(JobOutcome::Built(_)) = done.result {
        local_file::remove_files(vec![temporary_base_name(done.job_id)], cx);
    }
}

/// Whether this is the name of an unfinished base: one that is being built, or one that a crash has left behind.
pub fn is_building(name: &str) -> bool {
    name.starts_with(BUILDING_FILE_PREFIX)
}

/// Whether a pack or a rebase is writing this file, to make it the current one.
fn is_new_file(name: &str, cx: &Context) -> bool {
    let is_later = generation_of(name).is_some_and(|number| number > cx.file.generation());
    name.ends_with(".durus") && (is_later || is_building(name) || base_fetch::is_partial(name))
}

/// The file name of a generation that was made by a pack.
pub fn file_name(generation: Generation, base_hash: Chain) -> String {
    format!("g{:08}-{}.durus", generation.0, &base_hash.to_string()[..8])
}

/// Whether the file is a leftover of a pack that was cancelled. A pack never makes the first generation. If it is not
/// known which base was agreed for a generation, its files are kept.
fn is_cancelled_pack_leftover(
    name: &str,
    current: (Generation, &str),
    agreed: impl Fn(Generation) -> Option<Chain>,
) -> bool {
    let Some(generation) = generation_of(name) else { return is_building(name) };
    match generation.cmp(&current.0) {
        Ordering::Greater => true,
        _ if generation == Generation(1) => false,
        Ordering::Equal => name != current.1,
        Ordering::Less => {
            agreed(generation).is_some_and(|base| name != file_name(generation, base))
        }
    }
}

/// The generation of the imported file, if the cluster began with generation 2 or later. It is read from the seal,
/// since every imported file is named `FIRST`, and so is the empty file of a node that has joined.
fn imported_generation(cx: &Context) -> Option<Generation> {
    cx.control.generations().next().filter(|first| first.number > Generation(1))?;
    let (seal, _, base_hash) = seal_of(&cx.setup.disk.open(FIRST).ok()?).ok()??;
    let record = cx.control.generation_record(seal.generation)?;
    (record.base_hash == base_hash).then_some(seal.generation)
}

fn generation_of_file(name: &str, cx: &Context) -> Option<Generation> {
    (name == FIRST).then(|| imported_generation(cx)).flatten().or_else(|| generation_of(name))
}

/// The name of this node's file with that base.
fn find_generation_file(generation: Generation, base_hash: &[u8], cx: &Context) -> Option<String> {
    let imported = || (imported_generation(cx)? == generation).then(|| FIRST.to_owned());
    file_of_base(&cx.setup.disk.list().ok()?, generation, base_hash).or_else(imported)
}

/// Finds the file of this base by its name. The first generation's file may have any name with its number.
fn file_of_base(names: &[String], generation: Generation, base_hash: &[u8]) -> Option<String> {
    let base = wire::decode_chain("base hash", base_hash).ok()?;
    let exact = file_name(generation, base);
    let named = |wanted: &str| names.iter().find(|name| *name == wanted);
    let first = || {
        named(FIRST).or_else(|| names.iter().find(|name| generation_of(name) == Some(generation)))
    };
    let found = named(&exact).or_else(|| if generation == Generation(1) { first() } else { None });
    found.cloned()
}

/// This node's packs and rebases, and its files of other generations.
#[derive(Default, Serialize, Deserialize)]
pub struct GenerationHandler {
    pack: PackRun,
    rebase: Option<RebaseStage>,
    /// Why the last attempt to rebase has not begun.
    room_wait: Option<RoomWait>,
    tail_fetch: Option<TailFetch>,
    /// A tail fetch whose epoch has ended. Its last answer may still arrive.
    abandoned_tail_request: Option<tail_fetch::AbandonedFetchRequest>,
    base_fetch: Option<BaseFetch>,
    past_fetches: base_fetch::PastBaseFetchState,
    fetch_server: BaseFetchServer,
    rebase_stats: RebaseStats,
    /// How the last rebase was done, for the status.
    last_rebase_summary: Option<String>,
    /// No peer had the transactions that this node needs to reach the cut of this generation.
    tail_failed_generation: Option<Generation>,
    /// The restore generation whose base this node has tried to build. If the build fails, the base is fetched.
    restore_tried_generation: Option<Generation>,
    /// The job that opens an older file for other nodes, and the file's generation and name.
    old_file_open_job: Option<(u64, Generation, String)>,
    old_file_failed_to_open: Option<String>,
    /// The files of older generations on the disk, open or not.
    old_files: OldFiles,
    space: SpaceWatch,
    /// When an append last found no space, unless the disk has been told to repeat it.
    append_failed_at: Option<Now>,
    /// How many rebases in a row could not write their base.
    unwritten_base_count: u32,
    /// A generation, and how many bytes of unreachable objects a mark has found in its file.
    generation_and_dead_bytes: (Generation, u64),
    discarded_bases: DiscardedBases,
}

impl GenerationHandler {
    pub fn new(disk: &dyn Disk) -> Result<GenerationHandler, DiskError> {
        Ok(GenerationHandler { discarded_bases: DiscardedBases::read(disk)?, ..Default::default() })
    }

    /// Whether this node is moving to another generation, or fetching transactions that are missing from its file.
    pub fn is_rebasing_or_fetching(&self) -> bool {
        self.rebase.is_some() || self.tail_fetch.is_some()
    }

    pub fn is_rebasing(&self) -> bool {
        self.rebase.is_some()
    }

    pub fn is_fetching_tail(&self) -> bool {
        self.tail_fetch.is_some()
    }

    /// Takes the next generation's file if it is complete and was elected. The caller must make it the current file.
    pub fn take_elected_next_file(&mut self, cx: &mut Context) -> Option<NextGenerationFile> {
        if !local_file::next_is_elected(cx) || cx.file.next_complete().is_none() {
            return None;
        }
        let next = cx.file.take_next_file()?;
        self.pack.reset_build_state();
        Some(next)
    }

    pub fn on_generation_switched(&mut self, cx: &mut Context) {
        self.room_wait = None;
        self.unwritten_base_count = 0;
        self.space.on_generation_switched(cx);
        self.old_files.rescan_directory_soon();
    }

    /// The jobs of a mark or a pack that holds back commits, and of a rebase, since that pack may need this node. A
    /// pack of a damaged file holds back the backups.
    pub fn urgent_jobs(&self, cx: &Context) -> Vec<u64> {
        let mut jobs = self
            .pack
            .running_jobs()
            .chain(self.space.mark_job())
            .chain(self.rebase_job())
            .peekable();
        let is_urgent = jobs.peek().is_some()
            && (self.space.are_commits_held(cx) || local_file::is_damage_only_garbage(cx));
        jobs.filter(|_| is_urgent && !mutant!(UrgentJobStarves)).collect()
    }

    /// The setting `pack.rate`, or 0 for no limit while commits wait for work that nobody has asked for.
    pub fn job_rate(&self, cx: &Context) -> u64 {
        let is_automatic = || {
            cx.control
                .pack()
                .is_none_or(|pack| matches!(Requester::of(&pack.asked_by), Requester::Cluster(_)))
        };
        let is_lifted = cx.settings.rate != 0 && self.space.are_commits_held(cx) && is_automatic();
        if is_lifted && !mutant!(AwaitedJobThrottled) { 0 } else { cx.settings.rate }
    }

    /// A job has ended. The pack, rebase or fetch that started it may have ended before.
    pub fn on_job_done(&mut self, purpose: GenerationJob, done: JobDone, cx: &mut Context) {
        let job = done.job_id;
        if matches!(purpose, GenerationJob::NewBase) && full_disk::has_job_lacked_space(&done) {
            self.old_files.remove_next_file(cx);
        }
        match purpose {
            GenerationJob::Mark if self.pack.has_job(job) => self.on_mark_job_done(done, cx),
            GenerationJob::Mark if self.space.mark_job() == Some(job) => {
                self.space.on_mark_job_done(done, cx)
            }
            GenerationJob::NewBase if self.pack.has_job(job) => {
                cx.request_heartbeat();
                self.advance_pack_base(|base, cx| base.on_job_done(done, None, cx), cx);
            }
            GenerationJob::NewBase if self.is_rebase_job(job) => {
                self.advance_rebase_base(
                    |base, record, cx| base.on_job_done(done, Some(record), cx),
                    cx,
                );
            }
            GenerationJob::CheckPartial if self.is_partial_check_job(job) => {
                self.on_partial_base_checked(done.result, cx)
            }
            GenerationJob::Mark | GenerationJob::NewBase | GenerationJob::CheckPartial => {
                discard_job_result(done, cx)
            }
            GenerationJob::OpenOld => self.on_old_file_opened(done.result, cx),
            GenerationJob::Serve => self.on_serve_job_done(job, done.result, cx),
        }
    }

    pub fn on_base_renamed(&mut self, task: u64, cx: &mut Context) {
        self.advance_pack_base(|base, cx| base.on_renamed(task, cx), cx);
        self.advance_rebase_base(|base, _, cx| base.on_renamed(task, cx), cx);
    }

    pub fn on_job_progress(&mut self, job: u64, permille: u32, moved: u64, cx: &mut Context) {
        self.pack.on_job_progress(job, permille, moved);
        self.on_rebase_progress(job, permille, cx);
    }

    /// The current file was truncated. The next generation's file, which followed it, may be gone.
    pub fn on_file_truncated(&mut self, cx: &Context) {
        if cx.file.next_file().is_none() {
            self.pack.on_next_file_removed();
        }
    }

    pub fn fill_heartbeat(&self, beat: &mut Beat, cx: &Context) {
        beat.pack = self.pack_progress(cx);
        beat.garbage_bytes = self.estimated_garbage_bytes(cx);
        beat.releasable_bytes = self.old_files.releasable_bytes(cx);
        let keeps_outdated_file = self.room_wait == Some(RoomWait::Orphans);
        beat.pack_space = self.space.report().map(|it| SpaceReport { keeps_outdated_file, ..it });
    }

    pub fn fill_node_report(&self, report: &mut NodeReport, cx: &Context) {
        report.rebase = self.last_rebase_summary.clone().unwrap_or_default();
        report.rebases = Some(self.rebase_stats.report(cx.now));
        report.discarded_base = self.discarded_bases.report(cx);
        self.old_files.fill_node_report(report);
    }
}

#[cfg(test)]
mod tests;
