//! What the master does when disks are full.
//!
//! The master checks the space last, when it knows that a commit is not in its chain and has no conflict. A commit
//! that does not fit (`policy::commit_space`) waits, and is then checked again from the start. So a repeated commit
//! that any master has appended is recognised, and never refused. A refusal is final, like a conflict.
//!
//! A commit that would take the room for a pack (`policy::pack_room`) waits in the same way.

use std::sync::Arc;

use packmaster_proto::control::DiskSpace;
use serde::{Deserialize, Serialize};

use super::asker::RequestKey;
use super::register::Registrations;
use crate::delays::{NO_SPACE_REFUSAL_DELAY_MS, NO_SPACE_REPORTED_MS, SPACE_ELECTION_WAIT_MS};
use crate::durus::waits::{Wait, WaitCause};
use crate::durus::{FinalRefusal, ForwardedCommit};
use crate::node::state::{Context, WaitingCommits, local_file, peers};
use crate::policy::commit_space::{self, Admission, VoterSpace};
use crate::policy::disk_space::{self, FREE_BYTES_MIN};
use crate::policy::pack_room::{Line, Room, Voter};
use crate::policy::{eligible, pack_start};
use crate::types::{NodeId, Now};

/// Upper bounds for the bytes that a transaction has besides its records: once, and for each record.
const TRANSACTION_OVERHEAD_BYTES: u64 = 256;
const RECORD_OVERHEAD_BYTES: u64 = 16;

/// What the master does with a commit for which there is no space.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum WithoutSpace {
    Wait,
    /// The commit has waited long enough.
    Refuse,
}

/// Decides whether the voters have space for a commit, and keeps the commits for which they have none.
#[derive(Serialize, Deserialize)]
pub struct CommitSpace {
    data_voters: Vec<NodeId>,
    waiting: Vec<WaitingCommit>,
    /// The length of the last refused commit, and when it was refused.
    last_refused_len_and_time: Option<(u64, Now)>,
}

#[derive(Serialize, Deserialize)]
struct WaitingCommit {
    request_key: RequestKey,
    commit: Arc<ForwardedCommit>,
    transaction_bytes: u64,
    waiting_since: Now,
}

fn estimated_tx_bytes(commit: &ForwardedCommit) -> u64 {
    let overhead_of_records = commit.records.len() as u64 * RECORD_OVERHEAD_BYTES;
    commit.bytes() + overhead_of_records + TRANSACTION_OVERHEAD_BYTES
}

fn voter_space_for(voter: NodeId, bytes: u64, cx: &Context) -> VoterSpace {
    let Some(beat) = cx.peers.health().heartbeat(voter) else { return VoterSpace::Unknown };
    let has_same_file =
        eligible::counts(beat, Some((cx.file.generation(), Some(cx.file.base_hash()))));
    let end_offset = cx.file.tip().offset + bytes;
    let is_short = commit_space::is_disk_full(beat)
        || (has_same_file && !commit_space::can_file_grow_to(beat, end_offset));
    let will_release = beat.releasable_bytes > 0 && disk_space::can_hold(beat, end_offset);
    if is_short && !(has_same_file && will_release) {
        VoterSpace::Short
    } else if !is_short && has_same_file && peers::is_peer_alive(voter, cx) {
        VoterSpace::Enough
    } else {
        VoterSpace::Unknown
    }
}

/// Whether the commit fits on this node once its older files are gone.
fn fits_after_release(bytes: u64, cx: &Context) -> bool {
    let needed = disk_space::needed_to_write_file(cx.file.tip().offset + bytes);
    cx.file.capacity().is_some_and(|it| it.releasable_bytes > 0 && it.bytes >= needed)
}

fn voter_after_commit(id: NodeId, bytes: u64, line: &Line, cx: &Context) -> Voter {
    let is_master = id == cx.setup.id;
    let beat = cx.peers.health().heartbeat(id);
    let capacity_bytes = if is_master {
        cx.file.capacity().map(|capacity| capacity.bytes)
    } else {
        beat.map(disk_space::capacity_bytes)
    };
    Voter {
        room: capacity_bytes.map_or(Room::Kept, |it| line.room_after_commit(it, bytes)),
        is_master,
        is_in_sync: is_master || peers::live_heartbeat(id, cx).is_some_and(|beat| beat.in_step),
        may_take_over: beat.is_none_or(|beat| pack_start::may_take_over(&cx.control, id, beat)),
    }
}

fn fits_on_own_disk(bytes: u64, cx: &Context) -> bool {
    bytes <= cx.file.space_for_commits_bytes() && !cx.file.is_disk_full()
}

impl CommitSpace {
    pub fn new(data_voters: &[NodeId]) -> CommitSpace {
        let data_voters = data_voters.to_vec();
        CommitSpace { data_voters, waiting: Vec::new(), last_refused_len_and_time: None }
    }

    pub fn is_waiting(&self, asker: &RequestKey) -> bool {
        self.waiting.iter().any(|waiting| waiting.request_key == *asker)
    }

    pub fn waiting_requests(&self) -> impl Iterator<Item = RequestKey> {
        self.waiting.iter().map(|waiting| waiting.request_key)
    }

    pub fn waiting_bytes(&self) -> u64 {
        self.waiting.iter().map(|waiting| waiting.commit.bytes()).sum()
    }

    pub fn oldest(&self) -> Option<&ForwardedCommit> {
        self.waiting.first().map(|waiting| &*waiting.commit)
    }

    /// The commit that began to wait last, if it is that of `asker`.
    pub fn newest_from(&self, asker: &RequestKey) -> Option<&ForwardedCommit> {
        let newest = self.waiting.last().filter(|waiting| waiting.request_key == *asker);
        newest.map(|waiting| &*waiting.commit)
    }

    pub fn drop_commit(&mut self, asker: &RequestKey) {
        self.waiting.retain(|waiting| waiting.request_key != *asker);
    }

    pub fn waits(&self) -> impl Iterator<Item = Wait> {
        let commits = self.waiting.iter().map(|waiting| &waiting.commit);
        commits.map(|commit| Wait::for_cluster(&commit.client_name, WaitCause::DiskSpace))
    }

    pub fn longest_waiting_bytes(&self) -> Option<u64> {
        self.transaction_lengths().max()
    }

    fn transaction_lengths(&self) -> impl Iterator<Item = u64> {
        self.waiting.iter().map(|waiting| waiting.transaction_bytes)
    }

    fn recently_refused_bytes(&self, now: Now) -> Option<u64> {
        let (bytes, at) = self.last_refused_len_and_time?;
        (now.since_ms(at) < NO_SPACE_REPORTED_MS).then_some(bytes)
    }

    fn decide_space_admission(&self, bytes: u64, cx: &Context) -> Admission {
        let others = self.data_voters.iter().filter(|voter| **voter != cx.setup.id);
        let others: Vec<_> = others.map(|voter| voter_space_for(*voter, bytes, cx)).collect();
        let may_shrink = cx.control.may_shrink();
        let fits = fits_on_own_disk(bytes, cx);
        match commit_space::decide_admission(fits, &others, cx.settings.durability, may_shrink) {
            Admission::Append if self.takes_room_for_pack(bytes, cx) => Admission::Wait,
            Admission::Refuse if !fits && fits_after_release(bytes, cx) => Admission::Wait,
            // Only the end of a pack frees space.
            Admission::Refuse if self.takes_room_for_pack(bytes, cx) => Admission::Wait,
            admission => admission,
        }
    }

    fn takes_room_for_pack(&self, bytes: u64, cx: &Context) -> bool {
        let line = local_file::file_sizes(cx).and_then(|sizes| Line::new(sizes, &cx.control));
        line.is_some_and(|line| {
            let voters =
                self.data_voters.iter().map(|id| voter_after_commit(*id, bytes, &line, cx));
            line.holds_back(&Vec::from_iter(voters), &cx.control)
        })
    }

    pub fn commits_waiting_for_space(&self, cx: &Context) -> WaitingCommits {
        let longest = self.longest_waiting_bytes();
        let wanted = longest.max(self.recently_refused_bytes(cx.now));
        WaitingCommits {
            bytes: longest.unwrap_or(0),
            are_held_for_pack: wanted.is_some_and(|bytes| self.takes_room_for_pack(bytes, cx)),
        }
    }

    /// Whether a waiting commit must be checked again now, because it fits or has waited long enough.
    fn is_space_recheck_due(&self, waiting: &WaitingCommit, cx: &Context) -> bool {
        let waited_ms = cx.now.since_ms(waiting.waiting_since);
        let election_wait_ms = SPACE_ELECTION_WAIT_MS.min(cx.setup.limits.wait_max_ms / 2);
        match self.decide_space_admission(waiting.transaction_bytes, cx) {
            Admission::Append => true,
            Admission::Wait => waited_ms >= election_wait_ms,
            Admission::Refuse => waited_ms >= NO_SPACE_REFUSAL_DELAY_MS,
        }
    }

    /// The length of a commit that is refused at present: 0 if all are, None if none is known to be.
    fn refused_commit_len(&self, cx: &Context) -> Option<u64> {
        if self.decide_space_admission(0, cx) == Admission::Refuse {
            return Some(0);
        }
        let refused = self.recently_refused_bytes(cx.now);
        refused.filter(|bytes| self.decide_space_admission(*bytes, cx) != Admission::Append)
    }

    pub fn report_space_needs(&self, space: &mut DiskSpace, cx: &Context) {
        space.wanted_bytes = self.bytes_for_other_master(cx).unwrap_or(0);
        if let Some(bytes) = self.refused_commit_len(cx) {
            space.refuses_commits = true;
            space.refused_bytes = bytes;
        }
    }

    pub fn voters_have_space_for(&self, commit: &ForwardedCommit, cx: &mut Context) -> bool {
        if !cx.file.has_disk_reserve() {
            return true;
        }
        let bytes = estimated_tx_bytes(commit);
        local_file::measure_disk_space_if_due(bytes, cx);
        self.decide_space_admission(bytes, cx) == Admission::Append
    }

    /// Keeps a commit that does not fit. The delay also keeps clients that retry at once from spinning.
    pub fn hold_commit_for_space(
        &mut self,
        request_key: RequestKey,
        commit: Arc<ForwardedCommit>,
        cx: &Context,
    ) {
        let transaction_bytes = estimated_tx_bytes(&commit);
        let waiting_since = cx.now;
        let waiting = WaitingCommit { request_key, commit, transaction_bytes, waiting_since };
        self.waiting.push(waiting);
    }

    /// Makes the refusal of a commit final, and reports it.
    pub fn refuse_commit_for_space(&mut self, commit: &ForwardedCommit, cx: &mut Context) {
        cx.file.remember_refused_commit(commit.commit_id, FinalRefusal::NoSpace);
        let bytes = estimated_tx_bytes(commit);
        let is_news = self.recently_refused_bytes(cx.now).is_none();
        self.last_refused_len_and_time = Some((bytes, cx.now));
        if !is_news {
            return;
        }
        if self.takes_room_for_pack(bytes, cx) {
            slog::error!(cx.log, "commits are refused until a pack has freed disk space"; "commit_bytes" => bytes);
        } else {
            slog::error!(cx.log, "commits are refused, because too few voters have disk space for them: free disk \
                space; `packmaster status` shows where"; "commit_bytes" => bytes);
        }
        cx.request_heartbeat();
    }

    /// Takes the next commit that must be checked again.
    pub fn take_due(
        &mut self,
        registered: &Registrations,
        cx: &Context,
    ) -> Option<(RequestKey, Arc<ForwardedCommit>)> {
        loop {
            let mut waiting = self.waiting.iter();
            let index = waiting.position(|waiting| self.is_space_recheck_due(waiting, cx))?;
            let due = self.waiting.remove(index);
            // The next process of the node may have given the same oids to other sessions.
            if registered.has_sender(&due.request_key) {
                return Some((due.request_key, due.commit));
            }
        }
    }

    /// The length of a waiting commit that fits on enough other voters, but not on this master.
    pub fn bytes_for_other_master(&self, cx: &Context) -> Option<u64> {
        let fits_only_elsewhere = |bytes: &u64| {
            !fits_on_own_disk(*bytes, cx)
                && !fits_after_release(*bytes, cx)
                && !self.takes_room_for_pack(*bytes, cx)
                && self.decide_space_admission(*bytes, cx) == Admission::Wait
        };
        self.transaction_lengths().filter(fits_only_elsewhere).max()
    }
}

/// Whether this master, beside a witness, should continue without the slave. It does not if its own disk is nearly
/// full: that would gain few commits, and no other node could serve reads after a failure.
pub fn is_blocked_by_full_slave(slave: NodeId, bytes: u64, cx: &Context) -> bool {
    cx.file.has_disk_reserve()
        && voter_space_for(slave, bytes, cx) == VoterSpace::Short
        && fits_on_own_disk(bytes + FREE_BYTES_MIN, cx)
}
