//! Owns the waits of the sessions.
//!
//! A session's `Stage` says what it waits for. `Waiters` finds the sessions that an event concerns, and follows from
//! their stages. Only `Waiters::change_stage` changes a wait, so the two always agree.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::wait_state::{CommitInFlight, WaitState};
use crate::durus::progress::WaitProgress;
use crate::types::{ConnId, Now, Seq};

/// What one session waits for.
#[derive(Default, Serialize, Deserialize)]
pub(in crate::durus) struct Stage {
    wait: Option<WaitState>,
    since: Now,
    progress: WaitProgress,
    timeout_due_us: Option<u64>,
}

impl Stage {
    /// None: the session waits only for its client.
    pub fn wait(&self) -> Option<&WaitState> {
        self.wait.as_ref()
    }

    pub fn is_waiting(&self) -> bool {
        self.wait.is_some()
    }

    /// The commit whose outcome the session waits for.
    pub fn commit(&self) -> Option<&CommitInFlight> {
        if let Some(WaitState::Commit(commit)) = &self.wait { Some(commit) } else { None }
    }

    /// When the present or the last wait began.
    pub fn since(&self) -> Now {
        self.since
    }

    pub fn count_wait_from(&mut self, since: Now) {
        self.since = since;
        self.progress = WaitProgress::at(since);
    }

    pub fn progress(&self) -> WaitProgress {
        self.progress
    }

    pub fn set_progress(&mut self, progress: WaitProgress) {
        self.progress = progress;
    }

    pub fn is_timed_out(&self, now: Now) -> bool {
        self.timeout_due_us.is_some_and(|due_us| due_us <= now.mono_us)
    }
}

/// The waiting sessions, by what they wait for. Syncs wait in `SyncRounds`, and turns in `TurnOwners`.
#[derive(Default, PartialEq, Serialize, Deserialize)]
pub(in crate::durus) struct Waiters {
    by_request_id: BTreeMap<u64, ConnId>,
    until_visible: BTreeSet<(Seq, ConnId)>,
    /// Their commits are visible on this node, but their clients may not be told yet.
    until_acknowledged: BTreeSet<(Seq, ConnId)>,
    /// With the seq as of which the load is answered.
    unfinished_loads: BTreeSet<(Seq, ConnId)>,
    until_repair: BTreeSet<ConnId>,
    commit_bytes: u64,
    timeouts: BTreeSet<(u64, ConnId)>,
}

impl Waiters {
    /// Replaces what the session waits for, and returns that. The time of the wait runs on.
    pub fn change_stage(
        &mut self,
        conn: ConnId,
        stage: &mut Stage,
        next: Option<WaitState>,
    ) -> Option<WaitState> {
        let before = std::mem::replace(&mut stage.wait, next);
        before.iter().for_each(|wait| self.set_listed(conn, wait, false));
        stage.wait.iter().for_each(|wait| self.set_listed(conn, wait, true));
        before
    }

    pub fn begin_wait(&mut self, conn: ConnId, stage: &mut Stage, wait: WaitState, now: Now) {
        self.change_stage(conn, stage, Some(wait));
        stage.count_wait_from(now);
    }

    pub fn end_wait(&mut self, conn: ConnId, stage: &mut Stage) -> Option<WaitState> {
        self.change_stage(conn, stage, None)
    }

    /// Records news of the commit that the session waits for.
    pub fn update_commit(
        &mut self,
        conn: ConnId,
        stage: &mut Stage,
        update: impl FnOnce(&mut CommitInFlight),
    ) {
        let mut wait = self.end_wait(conn, stage);
        if let Some(WaitState::Commit(commit)) = &mut wait {
            update(commit);
        }
        self.change_stage(conn, stage, wait);
    }

    /// Sets the session's only timer.
    pub fn set_timeout(&mut self, conn: ConnId, stage: &mut Stage, due_us: Option<u64>) {
        if stage.timeout_due_us != due_us {
            if let Some(old_us) = std::mem::replace(&mut stage.timeout_due_us, due_us) {
                self.timeouts.remove(&(old_us, conn));
            }
            self.timeouts.extend(due_us.map(|due_us| (due_us, conn)));
        }
    }

    /// Adds or removes all entries for one wait.
    fn set_listed(&mut self, conn: ConnId, wait: &WaitState, is_listed: bool) {
        let request_id = match wait {
            WaitState::Commit(CommitInFlight { request_id, .. })
            | WaitState::NewOids { request_id, .. }
            | WaitState::FirstRoot { request_id } => Some(*request_id),
            _ => None,
        };
        match request_id {
            Some(id) if is_listed => _ = self.by_request_id.insert(id, conn),
            Some(id) => _ = self.by_request_id.remove(&id),
            None => {}
        }
        if let Some(load) = wait.unfinished_load() {
            set_member(&mut self.unfinished_loads, (load.as_of_seq, conn), is_listed);
        }
        match wait {
            WaitState::Visible { seq, .. } => {
                set_member(&mut self.until_visible, (*seq, conn), is_listed)
            }
            WaitState::Commit(CommitInFlight { seq, is_settled, data_bytes, .. }) => {
                if let Some(seq) = seq {
                    let Waiters { until_visible, until_acknowledged, .. } = self;
                    let set = if *is_settled { until_visible } else { until_acknowledged };
                    set_member(set, (*seq, conn), is_listed);
                }
                if is_listed {
                    self.commit_bytes += data_bytes;
                } else {
                    self.commit_bytes -= data_bytes;
                }
            }
            WaitState::Repair(_) => set_member(&mut self.until_repair, conn, is_listed),
            WaitState::Bulk(_) | WaitState::Prefetch(_) => {}
            WaitState::Sync(_) | WaitState::Turn { .. } | WaitState::Room => {}
            WaitState::NewOids { .. } | WaitState::FirstRoot { .. } => {}
            WaitState::Invalidations(_) | WaitState::Commands => {}
        }
    }

    pub fn session_of_request(&self, id: u64) -> Option<ConnId> {
        self.by_request_id.get(&id).copied()
    }

    pub fn newest_request_ids(&self) -> impl Iterator<Item = u64> {
        self.by_request_id.keys().rev().copied()
    }

    /// A session that may continue if this seq is visible.
    pub fn next_visible(&self, visible: Seq) -> Option<ConnId> {
        first_up_to(&self.until_visible, visible)
    }

    /// A session whose commit may be answered if this seq is visible and acknowledged.
    pub fn next_acknowledged(&self, acknowledged: Seq) -> Option<ConnId> {
        first_up_to(&self.until_acknowledged, acknowledged)
    }

    pub fn oldest_load_seq(&self) -> Option<Seq> {
        self.unfinished_loads.first().map(|(as_of, _)| *as_of)
    }

    pub fn awaiting_repair(&self) -> &BTreeSet<ConnId> {
        &self.until_repair
    }

    /// The data of all commits whose outcome is awaited.
    pub fn commit_bytes(&self) -> u64 {
        self.commit_bytes
    }

    /// When the next timer is due, in microseconds of the monotonic clock, and for which session.
    pub fn next_timeout(&self) -> Option<(u64, ConnId)> {
        self.timeouts.first().copied()
    }

    pub fn check_invariants<'a>(&self, stages: impl Iterator<Item = (ConnId, &'a Stage)>) {
        let mut expected = Waiters::default();
        for (conn, stage) in stages {
            stage.wait.iter().for_each(|wait| expected.set_listed(conn, wait, true));
            expected.timeouts.extend(stage.timeout_due_us.map(|due_us| (due_us, conn)));
        }
        invariant!(*self == expected, "the waiters are the sessions that wait");
    }
}

pub(in crate::durus) fn set_member<T: Ord>(set: &mut BTreeSet<T>, value: T, is_member: bool) {
    if is_member {
        set.insert(value);
    } else {
        set.remove(&value);
    }
}

fn first_up_to(waiters: &BTreeSet<(Seq, ConnId)>, last: Seq) -> Option<ConnId> {
    waiters.first().filter(|(seq, _)| *seq <= last).map(|(_, conn)| *conn)
}
