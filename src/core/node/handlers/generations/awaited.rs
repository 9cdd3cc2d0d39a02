//! The one rule for the jobs that commits wait for. They run at normal priority, and `pack.rate` does not apply.
//!
//! Both limits exist to spare the clients, which they cannot do while the clients wait for that very job. The exception
//! is a pack that an administrator has asked for, while commits wait for its space: it keeps the chosen rate.

use super::room::has_current_file;
use crate::control::Requester;
use crate::node::state::{Context, GenerationJob, JobPurpose, local_file, peers};
use crate::policy::catch_up::CatchUp;
use crate::policy::commit_space::is_disk_full;
use crate::replication::quorum::{Durability, majority};
use crate::types::NodeId;

/// What this node knows about waiting commits, apart from what the context has.
#[derive(Clone, Copy)]
pub struct Waiters {
    /// The master holds commits until a mark or a pack has ended.
    wait_for_space: bool,
    /// A client of this node waits for an answer.
    has_own_client: bool,
}

impl Waiters {
    pub fn new(wait_for_space: bool, has_own_client: bool) -> Waiters {
        Waiters { wait_for_space, has_own_client }
    }
}

/// Why commits wait for a job.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Cause {
    Space,
    /// An election waits for this node's report, and that for its next file.
    Switch,
    /// They need a node that has to rebase or to repair its file.
    Node,
}

fn cause_of(purpose: JobPurpose, waiters: Waiters, cx: &Context) -> Option<Cause> {
    use GenerationJob::{BaseFetch, Mark, NewBase, OpenOld, Rechain, Serve};
    let is_node_awaited = || match purpose {
        JobPurpose::Generations(NewBase | Rechain | BaseFetch) => {
            let is_voter = || cx.control.voters().contains(&cx.setup.id);
            !local_file::has_elected_file(cx)
                && (waiters.has_own_client || (is_voter() && are_too_few_voters_able(cx)))
        }
        JobPurpose::Generations(OpenOld | Serve)
        | JobPurpose::Repair
        | JobPurpose::Examine
        | JobPurpose::ServeBlocks
        | JobPurpose::Reconstruct => are_too_few_voters_able(cx),
        JobPurpose::Generations(Mark)
        | JobPurpose::Scrub
        | JobPurpose::Index
        | JobPurpose::Copy => false,
    };
    match purpose {
        _ if is_node_awaited() && !mutant!(AwaitedRebaseThrottled) => Some(Cause::Node),
        JobPurpose::Generations(Rechain) if local_file::does_report_wait_for_next_file(cx) => {
            Some(Cause::Switch)
        }
        // A pack may need the node that rebases.
        JobPurpose::Generations(Mark | NewBase | Rechain | BaseFetch) if waiters.wait_for_space => {
            Some(Cause::Space)
        }
        _ => None,
    }
}

fn jobs_with_causes(waiters: Waiters, cx: &Context) -> impl Iterator<Item = (u64, Cause)> {
    cx.jobs.running().filter_map(move |(job, purpose)| Some((job, cause_of(purpose, waiters, cx)?)))
}

pub fn awaited_jobs(waiters: Waiters, cx: &Context) -> impl Iterator<Item = u64> {
    let jobs = jobs_with_causes(waiters, cx);
    jobs.filter(|(_, cause)| *cause != Cause::Space || !mutant!(UrgentJobStarves))
        .map(|(job, _)| job)
}

/// The rate of this node's jobs: the setting `pack.rate`, or 0 for no limit.
pub fn job_rate(waiters: Waiters, cx: &Context) -> u64 {
    let is_automatic = || {
        let pack = cx.control.pack();
        pack.is_none_or(|pack| matches!(Requester::of(&pack.asked_by), Requester::Cluster(_)))
            && !mutant!(AwaitedJobThrottled)
    };
    let lifts_rate = |(_, cause)| cause != Cause::Space || is_automatic();
    let is_lifted = cx.settings.rate == 0 || jobs_with_causes(waiters, cx).any(lifts_rate);
    if is_lifted { 0 } else { cx.settings.rate }
}

/// Whether commits cannot continue until a further voter is back, as far as this node knows.
pub fn are_too_few_voters_able(cx: &Context) -> bool {
    let voters = cx.control.voters();
    let master = cx.control.master().filter(|_| cx.control.is_open());
    let needed = match cx.settings.durability {
        Durability::Local if master.is_some_and(|(id, _)| can_acknowledge(id, cx)) => 1,
        Durability::All => voters.len(),
        _ => majority(voters.len()),
    };
    voters.into_iter().filter(|id| can_acknowledge(*id, cx)).count() < needed
}

/// A peer counts as able until its first heartbeat is due.
fn can_acknowledge(id: NodeId, cx: &Context) -> bool {
    if id == cx.setup.id {
        return local_file::has_elected_file(cx) && cx.voter.quarantine_to_report().is_none();
    }
    peers::is_peer_alive(id, cx)
        && cx.peers.health().heartbeat(id).is_none_or(|beat| {
            let lags = CatchUp::of(beat).backlog().is_some_and(|backlog| backlog.is_lasting);
            has_current_file(beat, cx) && !lags && !is_disk_full(beat)
        })
}
