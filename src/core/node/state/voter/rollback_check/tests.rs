use std::sync::Arc;

use packmaster_proto::control::peer_message::Kind;
use packmaster_proto::control::{
    Beat, FenceCommand, FenceRequest, PeerView, RaftEntry, RaftHardState, RaftMessage, RaftRecord,
    Reason, command,
};
use packmaster_proto::replication::{Append, CommonPoint, Confirm};

use crate::node::router::heartbeat::heartbeat_with_report;
use crate::node::state::voter;
use crate::node::testing::says;
use crate::node::{Action, Core, Input, testing};
use crate::plausible::CLAIM_STALE_MS;
use crate::raft::RaftLog;
use crate::replication::wire;
use crate::shelf::{self, TxMeta};
use crate::storage::mem::MemDisk;
use crate::storage::promise;
use crate::storage::task::{AMNESIAC, DiskTask, DiskTaskResult};
use crate::types::{CommitId, Epoch, NodeId, Now, Seq, Tip};

fn node(disk: &Arc<MemDisk>) -> Core {
    testing::first_of_three(disk.clone(), at(0))
}

/// A used disk on which this epoch is promised.
fn promised(epoch: u64) -> Arc<MemDisk> {
    let disk = Arc::new(MemDisk::default());
    drop(node(&disk));
    promise::write(&*disk, Epoch(epoch)).unwrap();
    disk
}

fn at(ms: u64) -> Now {
    Now { mono_us: 1 + ms * 1000, wall_us: 1 }
}

/// A heartbeat whose sender has heard that node 1 promised `epoch`, and had `seq` in it.
fn beat(epoch: u64, seq: u64) -> Kind {
    let view = PeerView {
        node: 1,
        promised: epoch,
        acked_epoch: epoch,
        acked_seq: seq,
        ..PeerView::default()
    };
    Kind::Beat(Box::new(Beat { views: vec![view], written_seq: seq.min(100), ..Beat::default() }))
}

/// Applies the fence of `epoch` to this node's replicated state.
fn fenced(core: &mut Core, epoch: u64) {
    let reason = Reason::Bootstrap.into();
    testing::decide(
        core,
        command::Kind::Fence(FenceCommand { epoch, reason, ..Default::default() }),
    );
}

fn promises(actions: &[Action], promised: u64) -> bool {
    actions.iter().any(|action| {
        matches!(action, Action::Disk { work: DiskTask::Promise { epoch }, .. } if epoch.0 == promised)
    })
}

fn fence(epoch: u64) -> Kind {
    Kind::FenceRequest(FenceRequest { epoch })
}

#[test]
fn after_a_start_a_node_promises_nothing_before_it_has_heard_the_others() {
    let disk = promised(3);
    let mut core = node(&disk);
    assert!(!promises(&says(&mut core, at(1), 2, fence(5)), 5));
    says(&mut core, at(2), 2, beat(3, 0));
    assert!(!promises(&says(&mut core, at(3), 2, fence(5)), 5), "node 3 may know more");
    says(&mut core, at(4), 3, beat(2, 0));
    assert!(promises(&says(&mut core, at(5), 2, fence(5)), 5));
    assert!(core.cx.voter.quarantine().is_none());
}

#[test]
fn after_a_start_a_node_waits_for_a_majority_but_not_for_dead_members() {
    let disk = promised(3);
    let mut core = node(&disk);
    let silence_ms = core.cx.setup.timing.silence_ms;
    assert!(!promises(&says(&mut core, at(silence_ms - 2), 2, fence(5)), 5));
    core.step(at(10 * silence_ms), Input::Tick, &mut Vec::new());
    let alone = says(&mut core, at(10 * silence_ms + 1), 2, fence(5));
    assert!(!promises(&alone, 5), "time alone proves nothing: one of three is no majority");
    says(&mut core, at(10 * silence_ms + 2), 2, beat(3, 0));
    assert!(promises(&says(&mut core, at(10 * silence_ms + 3), 2, fence(5)), 5));
}

/// Regression: a disk had been reset, and its node was behind in the
/// Raft log. It voted after half a second, just before the others elected a leader, from whom it would have learned
/// what it had forgotten.
#[test]
fn after_a_start_a_node_waits_for_the_raft_log_while_the_others_can_elect_a_leader() {
    let mut core = node(&promised(3));
    let says = |core: &mut Core, ms, from: u64, hears_silent_ms| {
        let other = PeerView { node: 5 - from, silent_ms: hears_silent_ms, ..PeerView::default() };
        let (views, takes_part) = (vec![other], true);
        let beat = Beat { views, takes_part, raft_applied: 1 << 10, ..Beat::default() };
        says(core, at(ms), from, Kind::Beat(Box::new(beat)));
    };
    for ms in (0..20_000).step_by(100) {
        says(&mut core, ms, 2, 0);
        says(&mut core, ms + 1, 3, 0);
        assert!(!voter::may(voter::Act::FollowEpoch, &core.cx), "after {ms} ms");
    }
    // The others do not hear each other any more, so they need this node's vote.
    says(&mut core, 20_000, 2, 9_000);
    says(&mut core, 20_001, 3, 9_000);
    assert!(voter::may(voter::Act::FollowEpoch, &core.cx));
}

#[test]
fn a_node_whose_disk_lacks_what_others_remember_is_quarantined() {
    for (epoch, seq, why) in [(4, 0, "promised epoch 4"), (3, 7, "had seq 7 of epoch 3")] {
        let disk = promised(3);
        let mut core = node(&disk);
        fenced(&mut core, 4);
        let mut out = says(&mut core, at(1), 2, beat(epoch, seq));
        assert!(core.cx.voter.quarantine().is_none(), "one message proves nothing");
        out.extend(says(&mut core, at(2), 3, beat(3, 0)));
        assert!(
            !voter::may(voter::Act::FollowEpoch, &core.cx),
            "and another peer's message clears nothing"
        );
        out.extend(says(&mut core, at(101), 2, beat(epoch, seq)));
        out.extend(says(&mut core, at(202), 2, beat(epoch, seq)));
        assert!(
            core.cx.voter.quarantine_reason().contains(why),
            "{:?}",
            core.cx.voter.quarantine()
        );
        let marks = out.iter().any(|action| {
            matches!(action, Action::Disk { work: DiskTask::Create { name }, .. } if name == AMNESIAC)
        });
        assert!(marks, "the next process must know it too");
    }
    let disk = Arc::new(MemDisk::default());
    crate::storage::Disk::create(&*disk, AMNESIAC).unwrap();
    assert!(node(&disk).cx.voter.quarantine().is_some());
}

/// Regression: before the claim was accepted, the node fetched what it lacked of the last
/// generation. Then the peer's next heartbeat withdrew the claim.
#[test]
fn transactions_fetched_after_the_start_do_not_refute_a_claim() {
    let disk = promised(3);
    let mut core = node(&disk);
    says(&mut core, at(1), 2, beat(3, 1));
    says(&mut core, at(2), 3, beat(3, 0));
    let epoch_start = shelf::TransactionKind::EpochStart;
    shelf::testing::append(core.cx.file.shelf_mut(), epoch_start, &[]);
    assert_eq!(core.cx.file.tip().seq, Seq(1), "it was fetched");
    says(&mut core, at(101), 2, beat(3, 1));
    assert!(!voter::may(voter::Act::FollowEpoch, &core.cx));
    says(&mut core, at(202), 2, beat(3, 1));
    assert!(
        core.cx.voter.quarantine_reason().contains("had seq 1 of epoch 3"),
        "{}",
        core.cx.voter.quarantine_reason()
    );
}

/// A forged heartbeat silences a sound node until the next heartbeat of the same peer, or until the claim expires.
#[test]
fn an_accused_node_neither_confirms_nor_promises_until_the_claim_is_settled() {
    let disk = promised(3);
    let mut core = node(&disk);
    fenced(&mut core, 4);
    let confirms = |core: &mut Core, ms| {
        let epoch = core.cx.voter.promised.0;
        let out = says(core, at(ms), 3, Kind::Confirm(Confirm { epoch, ..Confirm::default() }));
        out.iter().any(|action| {
            matches!(action, Action::Send { message, .. }
                if matches!(message.kind, Some(Kind::ConfirmReply(_))))
        })
    };
    says(&mut core, at(1), 2, beat(3, 0));
    says(&mut core, at(2), 3, beat(3, 0));
    assert!(voter::may(voter::Act::FollowEpoch, &core.cx) && confirms(&mut core, 3));
    // The claims are: it promised epoch 4; it promised an epoch that Raft does not know yet; it had seq 7.
    for (epoch, seq) in [(4, 0), (5, 0), (3, 7)] {
        says(&mut core, at(4), 2, beat(epoch, seq));
        assert!(!confirms(&mut core, 5), "epoch {epoch} seq {seq}");
        says(&mut core, at(6), 3, beat(3, 0));
        assert!(!promises(&says(&mut core, at(7), 3, fence(5)), 5), "another peer clears nothing");
        says(&mut core, at(8), 2, beat(3, 0));
        assert!(confirms(&mut core, 9));
    }
    says(&mut core, at(10), 2, beat(4, 0));
    assert!(!confirms(&mut core, 10 + CLAIM_STALE_MS));
    assert!(confirms(&mut core, 11 + CLAIM_STALE_MS));
    assert!(promises(&says(&mut core, at(2000), 3, fence(5)), 5));
    assert!(core.cx.voter.quarantine().is_none());
}

/// Regression: the same process was master of two epochs in a row. A late
/// request of the first epoch was answered for the second one, before the round with that number had begun there.
#[test]
fn a_confirm_request_of_another_epoch_is_not_answered() {
    let mut core = node(&promised(3));
    says(&mut core, at(1), 2, beat(3, 0));
    says(&mut core, at(2), 3, beat(3, 0));
    let mut answers = |epoch| {
        let confirm = Confirm { epoch, boot: 7, round: 24 };
        let out = says(&mut core, at(3), 3, Kind::Confirm(confirm));
        out.into_iter().find_map(|action| match action {
            Action::Send { message, .. } => match message.kind {
                Some(Kind::ConfirmReply(reply)) => Some((reply.epoch, reply.round)),
                _ => None,
            },
            _ => None,
        })
    };
    assert_eq!((answers(2), answers(3), answers(4)), (None, Some((3, 24)), None));
}

/// The disk was reset to a state in which its file was damaged already. So its own note of what it lost is too small.
#[test]
fn a_recovering_node_needs_what_others_have_heard_of_it_in_this_epoch() {
    let mut core = node(&promised(3));
    says(&mut core, at(1), 2, beat(3, 7));
    assert!(voter::peer_recalls_later_ack(Epoch(3), Seq(6), &core.cx));
    assert!(!voter::peer_recalls_later_ack(Epoch(3), Seq(7), &core.cx));
    assert!(
        !voter::peer_recalls_later_ack(Epoch(4), Seq(6), &core.cx),
        "a later master does not count that"
    );
    says(&mut core, at(2), 2, beat(3, 101));
    assert!(
        !voter::peer_recalls_later_ack(Epoch(3), Seq(6), &core.cx),
        "the sender does not have that much itself"
    );
}

/// Forged and true heartbeats alternate.
#[test]
fn a_forged_heartbeat_between_true_ones_does_not_quarantine_a_node() {
    let disk = promised(3);
    let mut core = node(&disk);
    fenced(&mut core, 4);
    for round in 0..9 {
        let ms = round * 100;
        says(&mut core, at(ms + 1), 2, beat(4, 0));
        says(&mut core, at(ms + 2), 2, beat(3, 0));
    }
    // A promise far from any fence is never believed, however often it is repeated, nor a seq that its sender does not
    // have itself.
    for (epoch, seq) in [(1 << 61, 0), (u64::MAX, 0), (5 + (1 << 21), 0), (3, 1 << 61)] {
        for ms in 0..9 {
            says(&mut core, at(2000 + ms * 100), 2, beat(epoch, seq));
        }
        let told = heartbeat_with_report(&core).report().disbeliefs.clone();
        assert!(told[0].node == 2 && told[0].what.contains("ours"), "{told:?}");
    }
    assert!(core.cx.voter.quarantine().is_none(), "{:?}", core.cx.voter.quarantine());
}

/// Regression: a heartbeat in the name of n2 contained a promise of an epoch that will
/// never be reached. Every node that received it accused n2 from then on.
#[test]
fn implausible_promises_of_a_peer_are_not_remembered() {
    let mut core = node(&Arc::new(MemDisk::default()));
    fenced(&mut core, 4);
    let beat = |promise_durable| {
        Kind::Beat(Box::new(Beat { promised: 4, promise_durable, ..Beat::default() }))
    };
    says(&mut core, at(1), 2, beat(1 << 60));
    says(&mut core, at(2), 2, beat(5));
    assert_eq!(voter::views_of_peers(&core.cx)[0].promised, 0);
    says(&mut core, at(3), 2, beat(4));
    assert_eq!(voter::views_of_peers(&core.cx)[0].promised, 4);
    // Epochs far ahead are ignored, so that later epochs are not derived from them.
    for promised in [1 << 61, (1 << 62) - 1, u64::MAX, 5 + (1 << 21)] {
        says(&mut core, at(4), 2, Kind::Beat(Box::new(Beat { promised, ..Beat::default() })));
        assert_eq!(core.cx.peers.health().heartbeat(NodeId(2)).unwrap().promised, 4);
        assert!(!promises(&says(&mut core, at(5), 2, fence(promised)), promised));
        assert!(
            heartbeat_with_report(&core).report().disbeliefs[0]
                .what
                .contains(&promised.to_string())
        );
    }
    // An epoch in the replicated state is believed, however far ahead it is.
    fenced(&mut core, 200_000_000);
    says(&mut core, at(700), 2, beat(4));
    assert!(promises(&says(&mut core, at(701), 2, fence(200_000_000)), 200_000_000));
}

/// Regression: two transactions were being written to a slow disk when the master said that its
/// own file has only the first one. The node cut off the second one, and considered the first one durable at once.
#[test]
fn transactions_before_a_cut_are_durable_only_when_the_disk_confirms() {
    let disk = Arc::new(MemDisk::default());
    let mut core = node(&disk);
    let blank = core.cx.file.tip();
    let transaction = |after: Tip| {
        let meta = TxMeta {
            kind: shelf::TransactionKind::EpochStart,
            epoch: Epoch(5),
            seq: after.seq.next(),
            time_us: 1,
            commit_id: CommitId::NONE,
        };
        let built = shelf::build(&after.chain, &meta, &[]).bytes;
        let tip = shelf::parse(&built).unwrap().tip(after.offset);
        (built, tip)
    };
    let (first, point) = transaction(blank);
    let (second, tip) = transaction(point);
    let (generation, base_hash) =
        (core.cx.file.generation().0, wire::put_chain(core.cx.file.base_hash()));
    let append = Append {
        epoch: 5,
        boot: 22,
        generation,
        base_hash: base_hash.clone(),
        prev: Some(wire::encode_tip(&blank)),
        commit: Some(wire::encode_tip(&blank)),
        transactions: [&first[..], &second[..]].concat().into(),
        ..Append::default()
    };
    let mut out = says(&mut core, at(1), 2, Kind::Append(append));
    assert_eq!(core.cx.file.tip(), tip);
    let common = CommonPoint {
        epoch: 5,
        boot: 22,
        generation,
        base_hash,
        point: Some(wire::encode_tip(&point)),
        newer_mismatch: Some(wire::encode_tip(&tip)),
    };
    out.extend(says(&mut core, at(2), 2, Kind::CommonPoint(common)));
    assert_eq!(core.cx.file.tip(), point, "it is cut");
    assert_eq!(core.cx.file.durable().seq, Seq(0), "the disk has said nothing yet");
    for action in out {
        if let Action::Disk { task, .. } = action {
            let done = Input::DiskDone { task, result: Ok(DiskTaskResult::Nothing) };
            core.step(at(3), done, &mut Vec::new());
        }
    }
    assert_eq!(core.cx.file.durable(), point);
}

/// Another node's disk was reset while no node that remembered was running, and Raft continued without this node, whose
/// log is the right one. This node was elected again and again, never learned of that, and did not open.
#[test]
fn a_node_whose_raft_log_contradicts_the_leader_reports_that_it_is_failing() {
    let disk = promised(0);
    let entry = |term| RaftEntry { index: 1, term, ..Default::default() };
    let (mut log, _) = RaftLog::open(disk.clone()).unwrap();
    let hard_state = Some(RaftHardState { term: 1, commit: 1, ..Default::default() });
    let entries = vec![entry(1)];
    log.append(&RaftRecord { hard_state, entries, ..Default::default() }).unwrap();
    drop(log);
    let mut core = node(&disk);
    let other = RaftMessage {
        from: 2,
        to: 1,
        msg_type: 3,
        term: 2,
        entries: vec![entry(2)],
        ..Default::default()
    };
    for nth in 0..3 {
        assert_eq!(core.role.failure_reason(&core.cx), None, "once or twice proves nothing");
        says(&mut core, at(150 * nth), 2, Kind::Raft(other.clone()));
    }
    assert!(
        core.role.failure_reason(&core.cx).unwrap().contains("it learns of no decision"),
        "{:?}",
        core.role.failure_reason(&core.cx)
    );
    core.cx.now = at(300 + CLAIM_STALE_MS + 1);
    assert_eq!(core.role.failure_reason(&core.cx), None, "the leader is another one now");
}
