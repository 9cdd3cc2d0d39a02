use std::sync::Arc;

use bytes::Bytes;
use packmaster_proto::replication as pb;

use super::*;
use crate::node::testing::{carry_out, first_of};
use crate::replication::wire;
use crate::shelf::{self, Shelf};
use crate::storage::mem::MemDisk;
use crate::storage::task;
use crate::types::{ConnId, Tip};

/// Each pass of a poll answers one of them. (Regression: what a step had left over waited for the next input.)
#[test]
fn requests_that_a_client_sends_together_are_answered_without_a_pause() {
    const REQUESTS: usize = 3 * POLL_PASSES_MAX;
    let mut now = Now { mono_us: 1_000_000, wall_us: 1 };
    let mut core = first_of(1, Arc::new(MemDisk::default()), now);
    while core.role.as_open_master().is_none_or(|master| master.oids().oids_left_in_blocks() == 0) {
        now.mono_us += 10_000;
        let mut out = Vec::new();
        core.step(now, Input::Tick, &mut out);
        carry_out(&mut core, now, out);
    }
    let conn = ConnId(1);
    let mut out = Vec::new();
    core.step(now, Input::ClientOpened { conn, access: Default::default() }, &mut out);
    let asked = b"M\x01".repeat(REQUESTS);
    core.step(now, Input::ClientData { conn, bytes: Bytes::from(asked) }, &mut out);
    while core.deadline() <= now.mono_us {
        core.step(now, Input::Tick, &mut out);
    }
    let sent = |action: &Action| match action {
        Action::ClientSend { bytes, .. } => bytes.len(),
        _ => 0,
    };
    assert_eq!(out.iter().map(sent).sum::<usize>(), 8 * REQUESTS);
}

fn from_master(append: pb::Append) -> Input {
    let message = PeerMessage { kind: Some(Kind::Append(append)) };
    Input::Peer { from: NodeId(2), from_disk: [2; 16], message }
}

/// Steps through the inputs as one round.
fn round(core: &mut Core, now: Now, inputs: Vec<Input>) -> Vec<Action> {
    let (mut inputs, mut out) = (inputs.into_iter(), Vec::new());
    while let Some(input) = inputs.next() {
        let poll = input.poll_before(inputs.as_slice().first());
        core.step_in_round(now, input, poll, &mut out);
    }
    out
}

#[test]
fn writes_that_finish_in_one_round_are_acknowledged_once() {
    let now = Now { mono_us: 1_000_000, wall_us: 1 };
    let disk = Arc::new(MemDisk::default());
    let mut core = first_of(3, disk.clone(), now);
    let mut masters = Shelf::create(&MemDisk::default(), "g").unwrap();
    let mut next = |kind, objects| {
        let prev = Some(wire::encode_tip(&masters.tip()));
        from_master(pb::Append {
            epoch: 1,
            boot: 22,
            generation: masters.generation().0,
            base_hash: wire::put_chain(masters.base_hash()),
            prev,
            commit: Some(wire::encode_tip(&Tip::default())),
            transactions: shelf::testing::append(&mut masters, kind, objects),
            ..pb::Append::default()
        })
    };
    let opening = round(&mut core, now, vec![next(shelf::TransactionKind::EpochStart, &[])]);
    carry_out(&mut core, now, opening);

    let appends = (0..3).map(|_| next(shelf::TransactionKind::Commit, &[(0, b"root", &[])]));
    let tasks = round(&mut core, now, appends.collect()).into_iter().filter_map(|it| match it {
        Action::Disk { task, work } => Some((task, work)),
        _ => None,
    });
    let done = task::perform(&*disk, tasks.collect()).into_iter();
    let out = round(
        &mut core,
        now,
        done.map(|(task, result)| Input::DiskDone { task, result }).collect(),
    );
    let acknowledged = out.into_iter().filter_map(|action| match action {
        Action::Send { message: PeerMessage { kind: Some(Kind::AppendReply(it)) }, .. } => {
            it.durable
        }
        _ => None,
    });
    assert_eq!(acknowledged.map(|tip| tip.seq).collect::<Vec<_>>(), [4]);
}

#[test]
fn only_traffic_shares_a_poll() {
    let traffic = || from_master(pb::Append::default());
    assert_eq!(traffic().poll_before(Some(&traffic())), PollTiming::Later);
    assert_eq!(traffic().poll_before(None), PollTiming::Now);
    assert_eq!(traffic().poll_before(Some(&Input::Stop)), PollTiming::Now);
    assert_eq!(Input::Stop.poll_before(Some(&traffic())), PollTiming::Now);
}
