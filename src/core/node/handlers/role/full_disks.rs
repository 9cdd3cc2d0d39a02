//! What a master and a slave do when disks are full.
//!
//! **The master** checks the space last, when it knows that a commit is not in its chain and has no conflict. A commit
//! that does not fit (`policy::commit_space`) waits, and is then checked again from the start. So a repeated commit
//! that any master has appended is recognised, and never refused. A refusal is final, like a conflict.
//!
//! **A slave** that has no space for a transaction takes no more appends until it has. It still votes, confirms syncs,
//! and learns what is committed.

use std::sync::Arc;

use packmaster_proto::control::DiskSpace;
use serde::{Deserialize, Serialize};

use crate::delays::{NO_SPACE_DELAY_MS, NO_SPACE_REPORTED_MS, SPACE_ELECTION_WAIT_MS};
use crate::durus::ForwardedCommit;
use crate::node::handlers::role::Role;
use crate::node::handlers::role::master::Master;
use crate::node::handlers::role::serve::RequestKey;
use crate::node::state::{Context, local_file, peers};
use crate::policy::commit_space::{self, Admission, VoterSpace};
use crate::policy::disk_space::FREE_BYTES_MIN;
use crate::policy::eligible;
use crate::replication::quorum::majority;
use crate::types::{NodeId, Now, bytes_text};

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

#[derive(Default, Serialize, Deserialize)]
pub struct CommitsWithoutSpace {
    waiting: Vec<WaitingCommit>,
    /// The length of the last refused commit, and when it was refused.
    last_refusal: Option<(u64, Now)>,
}

#[derive(Serialize, Deserialize)]
struct WaitingCommit {
    asker: RequestKey,
    commit: Arc<ForwardedCommit>,
    bytes: u64,
    since: Now,
}

impl CommitsWithoutSpace {
    pub fn contains(&self, asker: &RequestKey) -> bool {
        self.waiting.iter().any(|waiting| waiting.asker == *asker)
    }
}

fn transaction_bytes(commit: &ForwardedCommit) -> u64 {
    commit.bytes()
        + commit.records.len() as u64 * RECORD_OVERHEAD_BYTES
        + TRANSACTION_OVERHEAD_BYTES
}

fn space_of(voter: NodeId, bytes: u64, cx: &Context) -> VoterSpace {
    let Some(beat) = cx.peers.health().beat(voter) else { return VoterSpace::Unknown };
    let has_same_file =
        eligible::counts(beat, Some((cx.file.generation(), Some(cx.file.base_hash()))));
    if commit_space::is_full(beat) {
        VoterSpace::Short
    } else if !has_same_file {
        VoterSpace::Unknown
    } else if !commit_space::can_grow_to(beat, cx.file.tip().offset + bytes) {
        VoterSpace::Short
    } else if peers::is_heard(voter, cx) {
        VoterSpace::Enough
    } else {
        VoterSpace::Unknown
    }
}

fn fits_here(bytes: u64, cx: &Context) -> bool {
    bytes <= cx.file.commit_space_bytes() && !cx.file.is_disk_full()
}

impl Master {
    fn admission(&self, bytes: u64, cx: &Context) -> Admission {
        let others = self.voters.iter().filter(|voter| **voter != cx.setup.id);
        let others: Vec<VoterSpace> = others.map(|voter| space_of(*voter, bytes, cx)).collect();
        let may_shrink = cx.control.may_shrink();
        let fits = fits_here(bytes, cx);
        match commit_space::admission(fits, &others, cx.settings.durability, may_shrink) {
            Admission::Append if self.takes_space_of_pack(bytes, cx) => Admission::Wait,
            admission => admission,
        }
    }

    /// Whether the commit would leave this master, or all but a minority, too little space to finish the pack in
    /// progress. The disks would then stay full, since only the end of a pack frees space.
    fn takes_space_of_pack(&self, bytes: u64, cx: &Context) -> bool {
        if cx.control.pack().is_none() || cx.control.restoring().is_some() {
            return false;
        }
        let end_offset = cx.file.tip().offset + bytes;
        let exceeds = |limit_bytes: u64| limit_bytes != 0 && end_offset > limit_bytes;
        let is_short = |voter: &&NodeId| {
            let space = cx.peers.health().beat(**voter).and_then(|beat| beat.pack_space);
            space.is_some_and(|space| space.is_pack_due && exceeds(space.file_bytes_max))
        };
        let others = self.voters.iter().filter(|voter| **voter != cx.setup.id);
        let builders = self.voters.len() - others.filter(is_short).count();
        exceeds(cx.file.pack_limit_bytes()) || builders < majority(self.voters.len())
    }

    /// Whether a waiting commit must be checked again now, because it fits or has waited long enough.
    fn is_due(&self, waiting: &WaitingCommit, cx: &Context) -> bool {
        let waited_ms = cx.now.since_ms(waiting.since);
        match self.admission(waiting.bytes, cx) {
            Admission::Append => true,
            Admission::Wait => {
                waited_ms >= SPACE_ELECTION_WAIT_MS.min(cx.setup.limits.wait_max_ms / 2)
            }
            Admission::Refuse => waited_ms >= NO_SPACE_DELAY_MS,
        }
    }

    /// The length of a commit that is refused at present: 0 if all are, None if none is known to be.
    fn refused_bytes(&self, cx: &Context) -> Option<u64> {
        if self.admission(0, cx) == Admission::Refuse {
            return Some(0);
        }
        let (bytes, at) = self.without_space.last_refusal?;
        let is_recent = cx.now.since_ms(at) < NO_SPACE_REPORTED_MS;
        (is_recent && self.admission(bytes, cx) != Admission::Append).then_some(bytes)
    }

    pub(super) fn report_space_needs(&self, space: &mut DiskSpace, cx: &Context) {
        space.wanted_bytes = self.bytes_for_other_master(cx).unwrap_or(0);
        if self.open
            && let Some(bytes) = self.refused_bytes(cx)
        {
            space.refuses_commits = true;
            space.refused_bytes = bytes;
        }
    }

    /// Whether this master, beside a witness, should continue without the slave. It does not if its own disk is nearly
    /// full: that would gain few commits, and no other node could serve reads after a failure.
    pub(super) fn is_held_back_by(&self, slave: NodeId, cx: &Context) -> bool {
        let bytes =
            self.without_space.waiting.iter().map(|waiting| waiting.bytes).max().unwrap_or(0);
        cx.file.has_reserve()
            && space_of(slave, bytes, cx) == VoterSpace::Short
            && fits_here(bytes + FREE_BYTES_MIN, cx)
    }

    pub(super) fn has_space_for(&self, commit: &ForwardedCommit, cx: &mut Context) -> bool {
        if !cx.file.has_reserve() {
            return true;
        }
        let bytes = transaction_bytes(commit);
        local_file::measure_space(bytes, cx);
        self.admission(bytes, cx) == Admission::Append
    }

    /// Keeps a commit that does not fit. The delay also keeps clients that retry at once from spinning.
    pub(super) fn wait_for_space(
        &mut self,
        asker: RequestKey,
        commit: Arc<ForwardedCommit>,
        cx: &Context,
    ) {
        let bytes = transaction_bytes(&commit);
        self.without_space.waiting.push(WaitingCommit { asker, commit, bytes, since: cx.now });
    }

    /// Makes the refusal of a commit final, and reports it.
    pub(super) fn refuse_for_space(&mut self, commit: &ForwardedCommit, cx: &mut Context) {
        cx.file.note_refused(commit.commit_id);
        let bytes = transaction_bytes(commit);
        let before = self.without_space.last_refusal.replace((bytes, cx.now));
        if before.is_none_or(|(_, at)| cx.now.since_ms(at) >= NO_SPACE_REPORTED_MS) {
            slog::error!(cx.log, "commits are refused, because too few voters have disk space for them: free disk \
                space; `packmaster ctl status` shows where"; "commit_bytes" => bytes);
            cx.heartbeat_soon();
        }
    }

    /// Appends or refuses the commits that have waited for space.
    pub(super) fn poll_commits_without_space(&mut self, cx: &mut Context) {
        while let Some(WaitingCommit { asker, commit, .. }) = self.take_due_commit(cx) {
            if let Err(why) = self.check_and_append(asker, commit, None, WithoutSpace::Refuse, cx) {
                slog::warn!(cx.log, "can't check a commit that has waited for disk space"; "why" => why.why());
            }
        }
    }

    fn take_due_commit(&mut self, cx: &Context) -> Option<WaitingCommit> {
        if self.holds_for(cx).is_some() || self.preparing.is_some() {
            return None;
        }
        loop {
            let mut waiting = self.without_space.waiting.iter();
            let index = waiting.position(|waiting| self.is_due(waiting, cx))?;
            let due = self.without_space.waiting.remove(index);
            // The next process of the node may have given the same oids to other sessions.
            if self.has_registered(&due.asker) {
                return Some(due);
            }
        }
    }

    /// The length of a waiting commit that fits on enough other voters, but not on this master.
    fn bytes_for_other_master(&self, cx: &Context) -> Option<u64> {
        let lengths = self.without_space.waiting.iter().map(|waiting| waiting.bytes);
        lengths
            .filter(|bytes| !fits_here(*bytes, cx) && self.admission(*bytes, cx) == Admission::Wait)
            .max()
    }
}

impl Role {
    pub fn poll_awaited_space(&mut self, cx: &mut Context) {
        if cx.file.has_awaited_space() {
            slog::info!(cx.log, "there is disk space again: this node catches up");
            cx.file.end_wait_for_space();
            cx.heartbeat_soon();
            self.hello_master(cx);
        }
    }

    pub(super) fn space_failure(&self, cx: &Context) -> Option<String> {
        if cx.file.is_disk_full() {
            return Some("its disk is full".to_owned());
        }
        if let Some(bytes) = self.as_master().and_then(|master| master.bytes_for_other_master(cx)) {
            return Some(format!("its disk has no space for a commit of {}", bytes_text(bytes)));
        }
        let free_bytes = cx.file.free_bytes().filter(|bytes| *bytes < FREE_BYTES_MIN)?;
        Some(format!("its disk is nearly full: {} KiB are left", free_bytes >> 10))
    }
}

/// Whether this slave has the space to write `bytes`. If not, it takes no more appends until it has.
pub(super) fn take_space(bytes: u64, cx: &mut Context) -> bool {
    if local_file::has_space_for_copy(bytes, cx) {
        return true;
    }
    if !cx.file.awaits_space() {
        slog::warn!(cx.log, "the disk is full: this node takes no more transactions until space is freed";
            "needed_bytes" => bytes);
        cx.heartbeat_soon();
    }
    cx.file.await_space(bytes);
    false
}
