//! Converts between our messages and raft-rs's, field by field.
//!
//! Messages from peers are checked here, as far as a single message can be checked by itself.

use bytes::Bytes;
use packmaster_proto::control::{
    RaftConfState, RaftEntry, RaftHardState, RaftMessage, RaftSnapshot,
};
use raft::eraftpb::{self, EntryType, MessageType};

use crate::types::NodeId;

/// Greater terms and indexes are refused, since raft-rs increments what it receives.
const NUMBER_MAX: u64 = 1 << 62;

/// What is wrong with a message from a peer.
#[derive(Clone, Debug, PartialEq, thiserror::Error)]
pub enum MessageError {
    /// The type is unknown, or not one that peers exchange.
    #[error("peers may not send messages of type {0}")]
    Type(u32),
    /// The entries follow this index, for which the message gives no term.
    #[error("there are entries after index {0}, which has no term")]
    NoTerm(u64),
    /// An entry does not follow the one before it.
    #[error("entry {index} of term {term} is out of order")]
    Order {
        /// Its position in the log.
        index: u64,
        /// The term that it claims.
        term: u64,
    },
    /// The entry at this index is a configuration change of raft-rs, which packmaster never proposes.
    #[error("entry {0} would change the members")]
    Members(u64),
    /// A snapshot does not fit the message that carries it.
    #[error("it has a snapshot at index {index} of term {term}")]
    Snapshot {
        /// Its position in the log.
        index: u64,
        /// The term that it claims.
        term: u64,
    },
    /// A snapshot has an unacceptable set of members.
    #[error("it has a snapshot of other members: {0:?}")]
    OtherMembers(Option<eraftpb::ConfState>),
    /// The message's fields contradict each other, or packmaster never sends such values.
    #[error("{0}")]
    Absurd(&'static str),
}

/// The message types that peers send each other. All other types of raft-rs are local, or not used here.
fn parse_peer_message_type(number: u32) -> Result<MessageType, MessageError> {
    let types = [
        MessageType::MsgAppend,
        MessageType::MsgAppendResponse,
        MessageType::MsgRequestVote,
        MessageType::MsgRequestVoteResponse,
        MessageType::MsgSnapshot,
        MessageType::MsgHeartbeat,
        MessageType::MsgHeartbeatResponse,
        MessageType::MsgTimeoutNow,
        MessageType::MsgRequestPreVote,
        MessageType::MsgRequestPreVoteResponse,
    ];
    let found = types.into_iter().find(|known| *known as u32 == number);
    found.ok_or(MessageError::Type(number))
}

pub(crate) fn entry_to_raft(entry: &RaftEntry) -> eraftpb::Entry {
    eraftpb::Entry {
        entry_type: EntryType::EntryNormal,
        term: entry.term,
        index: entry.index,
        data: entry.data.clone(),
        context: entry.context.clone(),
        ..Default::default()
    }
}

pub(crate) fn entry_from_raft(entry: &eraftpb::Entry) -> RaftEntry {
    RaftEntry {
        entry_type: entry.entry_type as u32,
        term: entry.term,
        index: entry.index,
        data: entry.data.clone(),
        context: entry.context.clone(),
    }
}

pub(crate) fn hard_state_to_raft(state: &RaftHardState) -> eraftpb::HardState {
    let RaftHardState { term, vote, commit } = *state;
    eraftpb::HardState { term, vote, commit, ..Default::default() }
}

pub(crate) fn hard_state_from_raft(state: &eraftpb::HardState) -> RaftHardState {
    RaftHardState { term: state.term, vote: state.vote, commit: state.commit }
}

/// Builds raft-rs's configuration from the voters and the learners, both sorted ascending.
pub(crate) fn conf_state(voters: &[NodeId], learners: &[NodeId]) -> eraftpb::ConfState {
    let numbers = |ids: &[NodeId]| {
        let mut numbers: Vec<u64> = ids.iter().map(|id| id.0).collect();
        numbers.sort_unstable();
        numbers
    };
    let voters = numbers(voters);
    eraftpb::ConfState { voters, learners: numbers(learners), ..Default::default() }
}

/// The members of a snapshot; None if it has no voters, or was taken during a change in two steps, which packmaster
/// never makes.
pub(crate) fn non_joint_conf_state(state: &RaftConfState) -> Option<eraftpb::ConfState> {
    let RaftConfState { voters, learners, voters_outgoing, learners_next, auto_leave: _ } = state;
    let mut all: Vec<&u64> = voters.iter().chain(learners).collect();
    all.sort_unstable();
    let is_plain = !voters.is_empty()
        && voters_outgoing.is_empty()
        && learners_next.is_empty()
        && all.windows(2).all(|pair| pair[0] != pair[1]);
    let ids = |numbers: &[u64]| numbers.iter().copied().map(NodeId).collect::<Vec<_>>();
    is_plain.then(|| conf_state(&ids(voters), &ids(learners)))
}

pub(crate) fn snapshot_to_raft(snapshot: &RaftSnapshot) -> eraftpb::Snapshot {
    let metadata = eraftpb::SnapshotMetadata {
        conf_state: snapshot.conf_state.as_ref().and_then(non_joint_conf_state).into(),
        index: snapshot.index,
        term: snapshot.term,
        ..Default::default()
    };
    let data = snapshot.data.clone();
    eraftpb::Snapshot { data, metadata: Some(metadata).into(), ..Default::default() }
}

pub(crate) fn snapshot_from_raft(snapshot: &eraftpb::Snapshot) -> RaftSnapshot {
    let metadata = snapshot.get_metadata();
    RaftSnapshot {
        data: snapshot.data.clone(),
        conf_state: Some(RaftConfState {
            voters: metadata.get_conf_state().voters.clone(),
            learners: metadata.get_conf_state().learners.clone(),
            ..Default::default()
        }),
        index: metadata.index,
        term: metadata.term,
    }
}

/// Converts a peer's message for raft-rs. Fails if its type, numbers or snapshot are impossible.
pub fn message_to_raft(message: &RaftMessage) -> Result<eraftpb::Message, MessageError> {
    let msg_type = parse_peer_message_type(message.msg_type)?;
    check_terms_and_indexes(message)?;
    let entries = message.entries.iter().map(entry_to_raft).collect::<Vec<_>>();
    let mut converted = eraftpb::Message {
        msg_type,
        to: message.to,
        from: message.from,
        term: message.term,
        log_term: message.log_term,
        index: message.index,
        entries: entries.into(),
        commit: message.commit,
        commit_term: message.commit_term,
        reject: message.reject,
        reject_hint: message.reject_hint,
        context: message.context.clone(),
        priority: message.priority,
        ..Default::default()
    };
    match (&message.snapshot, msg_type) {
        (Some(snapshot), MessageType::MsgSnapshot) => {
            check_snapshot(snapshot, message)?;
            converted.set_snapshot(snapshot_to_raft(snapshot));
        }
        (None, MessageType::MsgSnapshot) => {
            return Err(MessageError::Absurd("the snapshot message has no snapshot"));
        }
        (Some(_), _) => {
            return Err(MessageError::Absurd("there is a snapshot in a message of another type"));
        }
        (None, _) => {}
    }
    Ok(converted)
}

fn check_terms_and_indexes(message: &RaftMessage) -> Result<(), MessageError> {
    // Term 0 marks raft-rs's local messages, whose terms it does not check.
    if message.term == 0 {
        return Err(MessageError::Absurd("term 0"));
    }
    let RaftMessage { term, log_term, index, commit, commit_term, reject_hint, .. } = *message;
    if [term, log_term, index, commit, commit_term, reject_hint].iter().any(|n| *n >= NUMBER_MAX) {
        return Err(MessageError::Absurd("a term or index is impossibly large"));
    }
    if message.request_snapshot != 0 {
        return Err(MessageError::Absurd("it requests a snapshot, which packmaster never does"));
    }
    let is_append = message.msg_type == MessageType::MsgAppend as u32;
    if !message.entries.is_empty() && !is_append {
        return Err(MessageError::Absurd("there are entries in a message of a type that has none"));
    }
    // For an index that it does not have, raft-rs assumes term 0, and would take such a message for one that continues
    // its log.
    if is_append && message.log_term == 0 && message.index != 0 {
        return Err(MessageError::NoTerm(message.index));
    }
    let mut previous = message.log_term.max(1);
    for (entry, index) in message.entries.iter().zip(message.index + 1..) {
        if entry.index != index || entry.term < previous || entry.term > message.term {
            return Err(MessageError::Order { index: entry.index, term: entry.term });
        }
        if entry.entry_type != EntryType::EntryNormal as u32 {
            return Err(MessageError::Members(index));
        }
        previous = entry.term;
    }
    Ok(())
}

fn check_snapshot(snapshot: &RaftSnapshot, message: &RaftMessage) -> Result<(), MessageError> {
    let RaftSnapshot { index, term: snapshot_term, .. } = *snapshot;
    if index == 0 || index >= NUMBER_MAX || snapshot_term == 0 || snapshot_term > message.term {
        return Err(MessageError::Snapshot { index, term: snapshot_term });
    }
    // raft-rs ignores a snapshot without its receiver, and the sender would repeat it for ever.
    let members = snapshot.conf_state.as_ref().and_then(non_joint_conf_state);
    let has_receiver = |members: &eraftpb::ConfState| {
        members.voters.contains(&message.to) || members.learners.contains(&message.to)
    };
    if !members.as_ref().is_some_and(has_receiver) {
        return Err(MessageError::OtherMembers(members));
    }
    Ok(())
}

/// Converts a message of raft-rs for sending. An empty snapshot is left out.
pub fn message_from_raft(message: &eraftpb::Message) -> RaftMessage {
    let snapshot = message.snapshot.as_ref().filter(|snapshot| !snapshot.is_empty());
    RaftMessage {
        msg_type: message.msg_type as u32,
        to: message.to,
        from: message.from,
        term: message.term,
        log_term: message.log_term,
        index: message.index,
        entries: message.entries.iter().map(entry_from_raft).collect(),
        commit: message.commit,
        snapshot: snapshot.map(snapshot_from_raft),
        request_snapshot: message.request_snapshot,
        reject: message.reject,
        reject_hint: message.reject_hint,
        context: Bytes::clone(&message.context),
        commit_term: message.commit_term,
        priority: message.priority,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn append() -> RaftMessage {
        let entry = |index, term| RaftEntry {
            index,
            term,
            data: Bytes::from_static(b"x"),
            ..Default::default()
        };
        RaftMessage {
            msg_type: 3,
            to: 1,
            from: 2,
            term: 7,
            log_term: 4,
            index: 10,
            entries: vec![entry(11, 5), entry(12, 7)],
            commit: 10,
            ..Default::default()
        }
    }

    fn snapshot() -> RaftMessage {
        let conf_state = Some(RaftConfState { voters: vec![2, 1], ..Default::default() });
        let snapshot = Some(RaftSnapshot { index: 9, term: 7, conf_state, ..Default::default() });
        RaftMessage { msg_type: 7, to: 1, from: 2, term: 7, snapshot, ..Default::default() }
    }

    #[test]
    fn messages_survive_both_conversions() {
        let message = append();
        let there = message_to_raft(&message).unwrap();
        assert_eq!(message_from_raft(&there), message);
        let mut message = snapshot();
        let there = message_to_raft(&message).unwrap();
        let conf_state = Some(RaftConfState { voters: vec![1, 2], ..Default::default() });
        message.snapshot.as_mut().unwrap().conf_state = conf_state;
        assert_eq!(message_from_raft(&there), message);
    }

    #[test]
    fn invalid_messages_of_peers_are_refused() {
        let append_with = |spoil: fn(&mut RaftMessage)| {
            let mut message = append();
            spoil(&mut message);
            message_to_raft(&message).unwrap_err().to_string()
        };
        let snapshot_with = |spoil: fn(&mut RaftMessage)| {
            let mut message = snapshot();
            spoil(&mut message);
            message_to_raft(&message).unwrap_err().to_string()
        };
        assert!(append_with(|m| m.msg_type = 2).contains("type 2"), "a proposal");
        assert!(append_with(|m| m.msg_type = 0).contains("type 0"), "a local message");
        assert!(append_with(|m| m.msg_type = 15).contains("type 15"), "a read index");
        assert!(append_with(|m| m.msg_type = 99).contains("type 99"));
        assert!(append_with(|m| m.term = 0).contains("term 0"));
        assert!(append_with(|m| m.term = u64::MAX).contains("impossibly large"));
        assert!(append_with(|m| m.request_snapshot = 1).contains("requests"));
        assert!(append_with(|m| m.entries[1].index = 13).contains("out of order"));
        assert!(append_with(|m| m.entries[0].term = 3).contains("out of order"));
        assert!(append_with(|m| m.entries[1].term = 8).contains("out of order"));
        assert!(append_with(|m| m.log_term = 0).contains("no term"));
        assert!(
            append_with(
                |m| (m.log_term, m.index, m.entries[0].index, m.entries[0].term) = (0, 0, 1, 0)
            )
            .contains("out of order")
        );
        assert!(append_with(|m| m.entries[0].entry_type = 1).contains("members"));
        assert!(append_with(|m| m.msg_type = 8).contains("has none"));
        assert!(append_with(|m| m.snapshot = Some(RaftSnapshot::default())).contains("another"));
        assert!(snapshot_with(|m| m.snapshot = None).contains("has no snapshot"));
        assert!(snapshot_with(|m| m.snapshot.as_mut().unwrap().index = 0).contains("index 0"));
        assert!(snapshot_with(|m| m.snapshot.as_mut().unwrap().term = 8).contains("term 8"));
        assert!(snapshot_with(|m| m.snapshot.as_mut().unwrap().conf_state = None).contains("None"));
    }
}
