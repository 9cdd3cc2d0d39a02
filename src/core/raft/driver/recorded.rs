//! The driver's state in a flight recording.
//!
//! raft-rs has private state while it waits for the disk. When it is at rest, its public fields say everything. So a
//! replay starts a new `RawNode` from the log, and sets those.

use packmaster_proto::control::RaftRecord;
use raft::{Progress, ProgressState, RawNode, StateRole};
use serde::{Deserialize, Deserializer, Serialize, Serializer, de};

use super::{Driver, MemLog, PersistBatch, RaftOutput, convert, raft_config};
use crate::replay_log;
use crate::types::NodeId;

const ROLES: [StateRole; 4] =
    [StateRole::Follower, StateRole::PreCandidate, StateRole::Candidate, StateRole::Leader];
const PROGRESS_STATES: [ProgressState; 3] =
    [ProgressState::Probe, ProgressState::Replicate, ProgressState::Snapshot];

/// The serializable form of `Driver`. It is not a Raft snapshot.
#[derive(Serialize, Deserialize)]
struct RecordedDriverState {
    id: u64,
    voters: Vec<u64>,
    learners: Vec<u64>,
    greatest_member_id: NodeId,
    last_record_number: u64,
    applied_index: u64,
    log: RaftRecord,
    /// An index into `ROLES`.
    role_index: usize,
    leader: u64,
    leadership_transfer_target: Option<u64>,
    election_timeout_ticks: usize,
    election_elapsed: usize,
    received_votes: Vec<(u64, bool)>,
    follower_progress: Vec<(u64, RecordedFollowerProgress)>,
}

/// The serializable form of raft-rs's `Progress`.
#[derive(Serialize, Deserialize)]
struct RecordedFollowerProgress {
    /// An index into `PROGRESS_STATES`.
    state_index: usize,
    progress_indexes: [u64; 4],
    paused: bool,
    recent_active: bool,
    in_flight_indexes: Vec<u64>,
}

impl Driver {
    /// Whether nothing waits for the disk or for `poll`. Only then the driver can be serialized.
    pub(crate) fn is_at_rest(&self) -> bool {
        let is_written = self.batch_being_written.is_none()
            && self.next_batch.is_empty()
            && self.next_batch.last_ready_number == 0;
        is_written && self.out.is_empty() && !self.raw_node.has_ready()
    }
}

impl RecordedFollowerProgress {
    fn of(progress: &Progress) -> RecordedFollowerProgress {
        // The indexes in flight are private, but freeing them one by one from a copy reveals them.
        let mut left = progress.ins.clone();
        let mut in_flight_indexes = Vec::new();
        for index in progress.matched..progress.next_idx {
            let before = left.count();
            if before == 0 {
                break;
            }
            left.free_to(index);
            in_flight_indexes.extend((left.count()..before).map(|_| index));
        }
        let state = PROGRESS_STATES.iter().position(|state| *state == progress.state);
        let Progress { matched, next_idx, pending_snapshot, committed_index, .. } = *progress;
        RecordedFollowerProgress {
            state_index: state.expect("all are listed"),
            progress_indexes: [matched, next_idx, pending_snapshot, committed_index],
            paused: progress.paused,
            recent_active: progress.recent_active,
            in_flight_indexes,
        }
    }

    fn restore_into(self, progress: &mut Progress) -> Option<()> {
        let Progress { matched, next_idx, pending_snapshot, committed_index, .. } = progress;
        [*matched, *next_idx, *pending_snapshot, *committed_index] = self.progress_indexes;
        progress.state = *PROGRESS_STATES.get(self.state_index)?;
        progress.paused = self.paused;
        progress.recent_active = self.recent_active;
        self.in_flight_indexes.into_iter().for_each(|index| progress.ins.add(index));
        Some(())
    }
}

impl Serialize for Driver {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        let raft = &self.raw_node.raft;
        let (snapshot, entries) = self.raw_node.store().snapshot_and_entries();
        let log = RaftRecord {
            hard_state: Some(convert::hard_state_from_raft(&raft.hard_state())),
            entries: entries.iter().map(convert::entry_from_raft).collect(),
            snapshot: Some(convert::snapshot_from_raft(snapshot)),
        };
        let followers =
            raft.prs().iter().map(|(id, progress)| (*id, RecordedFollowerProgress::of(progress)));
        let at_rest = RecordedDriverState {
            id: self.id,
            voters: self.members.voters.clone(),
            learners: self.members.learners.clone(),
            greatest_member_id: self.greatest_member_id,
            last_record_number: self.last_record_number,
            applied_index: self.applied_index,
            log,
            role_index: ROLES.iter().position(|role| *role == raft.state).expect("all are listed"),
            leader: raft.leader_id,
            leadership_transfer_target: raft.lead_transferee,
            election_timeout_ticks: raft.election_timeout(),
            election_elapsed: raft.election_elapsed,
            received_votes: raft.prs().votes().iter().map(|(id, vote)| (*id, *vote)).collect(),
            follower_progress: followers.collect(),
        };
        at_rest.serialize(to)
    }
}

impl<'de> Deserialize<'de> for Driver {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Driver, D::Error> {
        restore_driver(RecordedDriverState::deserialize(from)?)
            .ok_or_else(|| de::Error::custom("an impossible state of Raft"))
    }
}

fn restore_driver(saved: RecordedDriverState) -> Option<Driver> {
    let RecordedDriverState { id, voters, learners, applied_index, log, .. } = saved;
    let members = raft::eraftpb::ConfState { voters, learners, ..Default::default() };
    let log = MemLog::new(
        convert::hard_state_to_raft(&log.hard_state?),
        members.clone(),
        convert::snapshot_to_raft(&log.snapshot?),
        log.entries.iter().map(convert::entry_to_raft).collect(),
    );
    let config = raft_config(id, applied_index, saved.election_timeout_ticks);
    let mut raw_node = RawNode::new(&config, log, &replay_log::discarding_logger()).ok()?;
    let raft = &mut raw_node.raft;
    raft.state = *ROLES.get(saved.role_index)?;
    raft.leader_id = saved.leader;
    raft.lead_transferee = saved.leadership_transfer_target;
    raft.election_elapsed = saved.election_elapsed;
    saved.received_votes.into_iter().for_each(|(id, vote)| raft.mut_prs().record_vote(id, vote));
    for (id, follower) in saved.follower_progress {
        follower.restore_into(raft.mut_prs().get_mut(id)?)?;
    }
    let mut driver = Driver {
        id,
        members,
        greatest_member_id: saved.greatest_member_id,
        stored_term: raw_node.raft.term,
        raw_node,
        next_batch: PersistBatch::default(),
        batch_being_written: None,
        last_record_number: saved.last_record_number,
        applied_index,
        out: RaftOutput::default(),
        defers_commit_index_write: false,
    };
    // raft-rs reports the new role.
    driver.poll().is_empty().then_some(driver)
}
