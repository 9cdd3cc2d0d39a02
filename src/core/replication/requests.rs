//! Converts requests to the master and its replies between the types of `durus` and protobuf messages.

use std::sync::Arc;

use bytes::Bytes;
use packmaster_proto::replication as pb;
use packmaster_proto::replication::client_reply::Answer as PbAnswer;
use packmaster_proto::replication::client_request::Ask as PbAsk;
use roaring::RoaringTreemap;
use serde::{Deserialize, Serialize};

use super::wire::{self, WireError};
use crate::durus::waits::decode_client_name;
use crate::durus::{
    Announcement, ClientThread, CommitForm, ForwardedCommit, MasterAnswer, RequestToMaster,
    TurnGrant, TurnKind, TurnRequest, TurnScope, UncommittedTail,
};
use crate::shelf::TxDraft;
use crate::types::{BootId, Epoch, Generation, Oid, Seq};

/// A request from the sessions of one node.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct RequestEnvelope {
    pub epoch: Epoch,
    pub boot: BootId,
    /// 0 for a node. For a proxy, the number of nodes that it has followed so far.
    pub incarnation: u64,
    pub id: u64,
    pub ask: RequestToMaster,
}

/// The master's answer to a `RequestEnvelope`, with the same `id`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct ReplyEnvelope {
    /// The epoch of the master that answers.
    pub epoch: Epoch,
    pub boot: BootId,
    pub id: u64,
    pub answer: MasterAnswer,
}

pub(crate) fn encode_request(request: RequestEnvelope) -> pb::ClientRequest {
    let RequestEnvelope { epoch, boot, incarnation, id, ask } = request;
    let ask = match ask {
        RequestToMaster::Sync => PbAsk::Sync(pb::Sync { sender_confirms: false }),
        RequestToMaster::ConfirmedSync => PbAsk::Sync(pb::Sync { sender_confirms: true }),
        RequestToMaster::Commit(commit) => PbAsk::Commit(encode_commit(&commit)),
        RequestToMaster::CommitAgain { commit_id, full_send_count: copy, announced } => {
            let Announcement { session, bytes: announced_bytes, client_name } = announced;
            let commit_id = Bytes::copy_from_slice(&commit_id.0);
            PbAsk::Commit(pb::Commit {
                commit_id,
                again: true,
                copy,
                session,
                announced_bytes,
                client: client_name.to_string(),
                ..pb::Commit::default()
            })
        }
        RequestToMaster::NewOids { session, count } => {
            PbAsk::NewOids(pb::NewOids { session, count })
        }
        RequestToMaster::Turn(turn) => PbAsk::Reserve(pb::Reserve {
            session: turn.session,
            touched: encode_touched_oids(turn.scope.protected_oids.as_ref()),
            has_touched: turn.scope.protected_oids.is_some(),
            hold_ms: turn.hold_ms,
            least_ms: Some(turn.least_ms),
            is_for_transfer: turn.is_for_transfer,
            starved_ms: turn.starved_ms,
            is_for_commit: turn.kind == TurnKind::Commit,
            changes_after: turn.report_changes_after.map(|seq| seq.0),
            thread: turn.thread.map(|thread| thread.0),
            contested: turn.scope.contested_oids.as_ref().map(encode_oid_set),
            client: turn.client_name.to_string(),
        }),
        RequestToMaster::Release { session } => {
            PbAsk::Release(pb::Release { session, ..pb::Release::default() })
        }
        // An older master takes this for a release. That also ends the wait for memory.
        RequestToMaster::AwaitsRoom { session } => {
            PbAsk::Release(pb::Release { session, awaits_room: true, ..pb::Release::default() })
        }
        RequestToMaster::Arriving { session, arrival } => PbAsk::Release(pb::Release {
            session: session.unwrap_or(0),
            arrival: Some(arrival),
            is_on_link: session.is_none(),
            awaits_room: false,
        }),
        RequestToMaster::FirstRoot { session } => PbAsk::FirstRoot(pb::FirstRoot { session }),
        RequestToMaster::FreeSession { session } => PbAsk::FreeSession(pb::FreeSession { session }),
        RequestToMaster::Pack => PbAsk::Pack(pb::Pack {}),
        RequestToMaster::OldestConnection(generation) => {
            PbAsk::OldestConnection(pb::OldestConnection { generation: generation.0 })
        }
    };
    pb::ClientRequest { epoch: epoch.0, boot: boot.0, incarnation, id, ask: Some(ask) }
}

fn encode_commit(commit: &ForwardedCommit) -> pb::Commit {
    let record =
        |(oid, record): &(Oid, Bytes)| pb::ObjectRecord { oid: oid.0, record: record.clone() };
    pb::Commit {
        commit_id: Bytes::copy_from_slice(&commit.commit_id.0),
        session: commit.session,
        base_seq: commit.client_synced_seq.0,
        ahead_epoch: commit.uncommitted_tip_seen.map_or(0, |(epoch, _)| epoch.0),
        ahead_seq: commit.uncommitted_tip_seen.map_or(0, |(_, seq)| seq.0),
        records: commit.records.iter().map(record).collect(),
        has_touched: commit.read_set.is_some(),
        touched: encode_touched_oids(commit.read_set.as_ref()),
        again: false,
        copy: 0,
        claimed: commit.claimed.iter().map(|oid| oid.0).collect(),
        thread: commit.client_thread.map(|thread| thread.0),
        announced_bytes: 0,
        draft: Bytes::new(),
        is_for_draft: commit.form != CommitForm::Records,
        client: commit.client_name.to_string(),
        holds_room: commit.holds_room,
    }
}

fn encode_touched_oids(touched: Option<&RoaringTreemap>) -> Bytes {
    touched.map_or_default(encode_oid_set)
}

fn decode_touched_oids(has: bool, bytes: &[u8]) -> Result<Option<RoaringTreemap>, WireError> {
    has.then(|| decode_oid_set(bytes)).transpose()
}

pub(crate) fn encode_oid_set(oids: &RoaringTreemap) -> Bytes {
    let mut bytes = Vec::with_capacity(oids.serialized_size());
    oids.serialize_into(&mut bytes).expect("writing to memory");
    bytes.into()
}

pub(crate) fn decode_oid_set(bytes: &[u8]) -> Result<RoaringTreemap, WireError> {
    RoaringTreemap::deserialize_from(bytes).map_err(|error| WireError::Oids(error.to_string()))
}

pub fn decode_request(request: pb::ClientRequest) -> Result<RequestEnvelope, WireError> {
    let pb::ClientRequest { epoch, boot, incarnation, id, ask } = request;
    let ask = match ask.ok_or(WireError::Missing("the content of a request"))? {
        PbAsk::Sync(pb::Sync { sender_confirms: false }) => RequestToMaster::Sync,
        PbAsk::Sync(pb::Sync { sender_confirms: true }) => RequestToMaster::ConfirmedSync,
        PbAsk::Commit(commit) if commit.again => RequestToMaster::CommitAgain {
            commit_id: wire::decode_commit_id(&commit.commit_id)?,
            full_send_count: commit.copy,
            announced: Announcement {
                session: commit.session,
                bytes: commit.announced_bytes,
                client_name: decode_client_name(&commit.client),
            },
        },
        PbAsk::Commit(commit) => RequestToMaster::Commit(Arc::new(decode_commit(commit)?)),
        PbAsk::NewOids(pb::NewOids { session, count }) => {
            RequestToMaster::NewOids { session, count }
        }
        PbAsk::Reserve(turn) => RequestToMaster::Turn(decode_turn_request(&turn)?.into()),
        PbAsk::Release(pb::Release { session, arrival: Some(arrival), is_on_link, .. }) => {
            RequestToMaster::Arriving { session: (!is_on_link).then_some(session), arrival }
        }
        PbAsk::Release(pb::Release { session, awaits_room: false, .. }) => {
            RequestToMaster::Release { session }
        }
        PbAsk::Release(pb::Release { session, awaits_room: true, .. }) => {
            RequestToMaster::AwaitsRoom { session }
        }
        PbAsk::FirstRoot(wanted) => RequestToMaster::FirstRoot { session: wanted.session },
        PbAsk::FreeSession(gone) => RequestToMaster::FreeSession { session: gone.session },
        PbAsk::Pack(_) => RequestToMaster::Pack,
        PbAsk::OldestConnection(oldest) => {
            RequestToMaster::OldestConnection(Generation(oldest.generation))
        }
    };
    Ok(RequestEnvelope { epoch: Epoch(epoch), boot: BootId(boot), incarnation, id, ask })
}

fn decode_turn_request(turn: &pb::Reserve) -> Result<TurnRequest, WireError> {
    Ok(TurnRequest {
        session: turn.session,
        kind: if turn.is_for_commit { TurnKind::Commit } else { TurnKind::Attempt },
        hold_ms: turn.hold_ms,
        least_ms: turn.least_ms(),
        is_for_transfer: turn.is_for_transfer && turn.is_for_commit,
        starved_ms: turn.starved_ms,
        scope: TurnScope {
            protected_oids: decode_touched_oids(turn.has_touched, &turn.touched)?,
            contested_oids: turn.contested.as_deref().map(decode_oid_set).transpose()?,
        },
        report_changes_after: turn.changes_after.map(Seq),
        thread: turn.thread.map(ClientThread),
        client_name: decode_client_name(&turn.client),
    })
}

fn decode_commit(commit: pb::Commit) -> Result<ForwardedCommit, WireError> {
    let (form, records) = if commit.draft.is_empty() {
        (
            CommitForm::Records,
            commit.records.into_iter().map(|object| (Oid(object.oid), object.record)).collect(),
        )
    } else {
        let (draft, records) =
            TxDraft::parse(commit.draft).ok_or(WireError::Missing("a part of a commit's draft"))?;
        (CommitForm::Draft(draft), records)
    };
    let uncommitted_tip_seen =
        (commit.ahead_seq != 0).then_some((Epoch(commit.ahead_epoch), Seq(commit.ahead_seq)));
    Ok(ForwardedCommit {
        commit_id: wire::decode_commit_id(&commit.commit_id)?,
        session: commit.session,
        client_synced_seq: Seq(commit.base_seq),
        uncommitted_tip_seen,
        records: Arc::new(records),
        read_set: decode_touched_oids(commit.has_touched, &commit.touched)?,
        claimed: commit.claimed.into_iter().map(Oid).collect(),
        client_thread: commit.thread.map(ClientThread),
        client_name: decode_client_name(&commit.client),
        holds_room: commit.holds_room,
        form,
    })
}

pub(crate) fn encode_reply(reply: ReplyEnvelope) -> pb::ClientReply {
    let ReplyEnvelope { epoch, boot, id, answer } = reply;
    let copy = if let MasterAnswer::SendRecords { copy } = answer { copy } else { 0 };
    let stalled_id =
        if let MasterAnswer::Progress { stalled_id } = answer { stalled_id } else { 0 };
    let tail = match &answer {
        MasterAnswer::Turn(TurnGrant { tail: Some(tail), .. }) => {
            Some(pb::Tail { epoch: tail.epoch.0, oids: encode_oid_set(&tail.oids) })
        }
        _ => None,
    };
    let is_turn_declined = matches!(&answer, MasterAnswer::Turn(grant) if grant.is_declined);
    let is_for_transfer = matches!(&answer, MasterAnswer::Turn(grant) if grant.is_for_transfer);
    let numbers = |oids: Vec<Oid>| oids.into_iter().map(|oid| oid.0).collect();
    let answer = match answer {
        MasterAnswer::Synced(seq) => PbAnswer::SyncedSeq(seq.0),
        MasterAnswer::Committed(seq) => PbAnswer::CommittedSeq(seq.0),
        MasterAnswer::Conflict { why, packed_away_oids: dead, conflicting_seq: changed_by } => {
            let dead = numbers(dead);
            let changed_by = changed_by.0;
            PbAnswer::Conflict(pb::Conflict { why, dead, changed_by, no_space: false })
        }
        MasterAnswer::NoSpace => {
            let why = "too few voters have disk space".to_owned();
            PbAnswer::Conflict(pb::Conflict { why, no_space: true, ..pb::Conflict::default() })
        }
        MasterAnswer::SendTouched => PbAnswer::SendTouched(true),
        MasterAnswer::SendRecords { .. } => PbAnswer::SendRecords(true),
        MasterAnswer::Oids(oids) => PbAnswer::Oids(pb::OidGrant { oids: numbers(oids) }),
        MasterAnswer::Turn(grant) => PbAnswer::ReservedSeq(grant.seq.0),
        MasterAnswer::StillWaiting | MasterAnswer::Progress { .. } => PbAnswer::StillWaiting(true),
        MasterAnswer::Root(seq) => PbAnswer::RootSeq(seq.0),
        MasterAnswer::Refused(why) => PbAnswer::Refused(why),
        MasterAnswer::RegisterFirst => PbAnswer::RegisterFirst(true),
        MasterAnswer::Done => PbAnswer::Done(true),
    };
    pb::ClientReply {
        epoch: epoch.0,
        boot: boot.0,
        id,
        answer: Some(answer),
        copy,
        tail,
        is_turn_declined,
        is_for_transfer,
        stalled_id,
    }
}

fn decode_tail(seq: Seq, tail: &pb::Tail) -> Result<UncommittedTail, WireError> {
    Ok(UncommittedTail { epoch: Epoch(tail.epoch), seq, oids: decode_oid_set(&tail.oids)? })
}

pub fn decode_reply(reply: pb::ClientReply) -> Result<ReplyEnvelope, WireError> {
    let oids = |numbers: Vec<u64>| numbers.into_iter().map(Oid).collect();
    let answer = match reply.answer.ok_or(WireError::Missing("the content of a reply"))? {
        PbAnswer::SyncedSeq(seq) => MasterAnswer::Synced(Seq(seq)),
        PbAnswer::CommittedSeq(seq) => MasterAnswer::Committed(Seq(seq)),
        PbAnswer::Conflict(pb::Conflict { no_space: true, .. }) => MasterAnswer::NoSpace,
        PbAnswer::Conflict(pb::Conflict { why, dead, changed_by, .. }) => MasterAnswer::Conflict {
            why,
            packed_away_oids: oids(dead),
            conflicting_seq: Seq(changed_by),
        },
        PbAnswer::SendTouched(_) => MasterAnswer::SendTouched,
        PbAnswer::SendRecords(_) => MasterAnswer::SendRecords { copy: reply.copy },
        PbAnswer::Oids(grant) => MasterAnswer::Oids(oids(grant.oids)),
        PbAnswer::ReservedSeq(seq) => MasterAnswer::Turn(TurnGrant {
            seq: Seq(seq),
            tail: reply.tail.map(|tail| decode_tail(Seq(seq), &tail)).transpose()?,
            is_declined: reply.is_turn_declined,
            is_for_transfer: reply.is_for_transfer,
        }),
        PbAnswer::StillWaiting(_) if reply.id == 0 => {
            MasterAnswer::Progress { stalled_id: reply.stalled_id }
        }
        PbAnswer::StillWaiting(_) => MasterAnswer::StillWaiting,
        PbAnswer::RootSeq(seq) => MasterAnswer::Root(Seq(seq)),
        PbAnswer::Refused(why) => MasterAnswer::Refused(why),
        PbAnswer::RegisterFirst(_) => MasterAnswer::RegisterFirst,
        PbAnswer::Done(_) => MasterAnswer::Done,
    };
    Ok(ReplyEnvelope { epoch: Epoch(reply.epoch), boot: BootId(reply.boot), id: reply.id, answer })
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;
    use crate::types::CommitId;

    #[test]
    fn all_requests_and_replies_survive_both_conversions() {
        let touched = Some(RoaringTreemap::from_iter([1, 1 << 40]));
        let commit = ForwardedCommit {
            commit_id: CommitId([3; 16]),
            session: 4,
            client_synced_seq: Seq(5),
            uncommitted_tip_seen: Some((Epoch(6), Seq(7))),
            records: Arc::new(vec![(Oid(8), Bytes::from_static(b"record"))]),
            read_set: touched.clone(),
            claimed: vec![Oid(8)],
            client_thread: Some(ClientThread(0)),
            client_name: "a client".into(),
            holds_room: true,
            form: CommitForm::Records,
        };
        let turn = TurnRequest {
            is_for_transfer: false,
            starved_ms: Some(700),
            session: 1,
            kind: TurnKind::Attempt,
            hold_ms: 240,
            least_ms: 7,
            scope: TurnScope::default(),
            client_name: "a client".into(),
            report_changes_after: None,
            thread: None,
        };
        let asks = [
            RequestToMaster::Sync,
            RequestToMaster::ConfirmedSync,
            RequestToMaster::Commit(Arc::new(ForwardedCommit {
                uncommitted_tip_seen: None,
                read_set: None,
                ..commit.clone()
            })),
            RequestToMaster::Commit(Arc::new(commit)),
            RequestToMaster::CommitAgain {
                commit_id: CommitId([9; 16]),
                full_send_count: 2,
                announced: Announcement { session: 3, bytes: 4, client_name: "a client".into() },
            },
            RequestToMaster::NewOids { session: 1, count: 2 },
            RequestToMaster::Turn(turn.clone().into()),
            RequestToMaster::Turn(Box::new(TurnRequest {
                kind: TurnKind::Commit,
                scope: TurnScope { protected_oids: touched.clone(), contested_oids: touched },
                report_changes_after: Some(Seq(0)),
                thread: Some(ClientThread(9)),
                ..turn
            })),
            RequestToMaster::Release { session: 1 },
            RequestToMaster::AwaitsRoom { session: 1 },
            RequestToMaster::Arriving {
                session: Some(0),
                arrival: pb::Arrival { arrived_bytes: 1, total_bytes: 2 },
            },
            RequestToMaster::Arriving { session: None, arrival: pb::Arrival::default() },
            RequestToMaster::FirstRoot { session: 1 },
            RequestToMaster::FreeSession { session: 1 },
            RequestToMaster::Pack,
            RequestToMaster::OldestConnection(Generation(3)),
        ];
        let (epoch, boot) = (Epoch(1), BootId(2));
        for (id, ask) in (0..).zip(asks) {
            let sent = RequestEnvelope { epoch, boot, incarnation: id % 2, id, ask };
            assert_eq!(decode_request(encode_request(sent.clone())), Ok(sent));
        }
        let answers = [
            MasterAnswer::Synced(Seq(1)),
            MasterAnswer::Committed(Seq(2)),
            MasterAnswer::Conflict {
                why: "both".into(),
                packed_away_oids: vec![Oid(3)],
                conflicting_seq: Seq(4),
            },
            MasterAnswer::NoSpace,
            MasterAnswer::SendTouched,
            MasterAnswer::SendRecords { copy: 2 },
            MasterAnswer::Oids(vec![Oid(5), Oid(6)]),
            MasterAnswer::Turn(TurnGrant {
                seq: Seq(7),
                tail: None,
                is_declined: true,
                is_for_transfer: false,
            }),
            MasterAnswer::Turn(TurnGrant {
                is_declined: false,
                is_for_transfer: true,
                seq: Seq(7),
                tail: Some(UncommittedTail { epoch: Epoch(2), seq: Seq(7), oids: [3].into() }),
            }),
            MasterAnswer::StillWaiting,
            MasterAnswer::Root(Seq(0)),
            MasterAnswer::Refused("no".into()),
            MasterAnswer::RegisterFirst,
            MasterAnswer::Done,
        ];
        for (id, answer) in (0..).zip(answers) {
            let sent = ReplyEnvelope { epoch, boot, id, answer };
            assert_eq!(decode_reply(encode_reply(sent.clone())), Ok(sent));
        }
    }

    #[test]
    fn invalid_requests_and_replies_are_refused() {
        let empty = pb::ClientRequest::default();
        assert_eq!(decode_request(empty), Err(WireError::Missing("the content of a request")));
        let short = pb::Commit { commit_id: vec![1; 15].into(), ..pb::Commit::default() };
        let short = pb::ClientRequest { ask: Some(PbAsk::Commit(short)), ..Default::default() };
        assert_matches!(decode_request(short), Err(WireError::Length { len: 15, .. }));
        let turn =
            pb::Reserve { touched: vec![7; 5].into(), has_touched: true, ..Default::default() };
        let garbage = pb::ClientRequest { ask: Some(PbAsk::Reserve(turn)), ..Default::default() };
        assert_matches!(decode_request(garbage), Err(WireError::Oids(_)));
    }
}
