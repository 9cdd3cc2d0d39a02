use packmaster_proto::proxy::NodeState;

use super::*;
use crate::durus::RequestToMaster;
use crate::types::{BootId, Epoch};

const NOW: Now = Now { mono_us: 1_000_000, wall_us: 0 };

fn sync(id: u64) -> RequestEnvelope {
    RequestEnvelope {
        epoch: Epoch(4),
        boot: BootId(2),
        incarnation: 1,
        id,
        ask: RequestToMaster::Sync,
    }
}

/// Three voters on the links 1 to 3. The first one is the master.
fn candidates() -> Vec<ConfirmCandidate> {
    let candidate = |link| ConfirmCandidate {
        link: LinkId(link),
        state: NodeState { is_master: link == 1, majority: 2, ..NodeState::default() },
        round_trip_us: 1000,
    };
    (1..=3).map(candidate).collect()
}

fn voter(boot: u64, disk: u8) -> Voter {
    Voter { boot, disk: vec![disk; 16].into() }
}

fn from_master(round: u64) -> ConfirmReply {
    let voters = vec![voter(1, 1), voter(2, 2), voter(3, 3)];
    let master = Some(MasterPosition { committed_seq: 70, voters, majority: 2 });
    ConfirmReply { round, voter: Some(voter(1, 1)), master }
}

fn from_slave(round: u64, voter: Option<Voter>) -> ConfirmReply {
    ConfirmReply { round, voter, master: None }
}

#[test]
fn the_master_and_one_voter_answer_a_sync() {
    let mut confirmations = SyncConfirmer::default();
    let (round, asked) = confirmations.begin(&sync(9), candidates(), NOW).unwrap();
    assert_eq!(asked, [LinkId(1), LinkId(2)]);
    assert_eq!(confirmations.on_reply(LinkId(1), from_master(round)), None);
    let reply = confirmations.on_reply(LinkId(2), from_slave(round, Some(voter(2, 2)))).unwrap();
    assert_eq!((reply.id, reply.answer), (9, MasterAnswer::Synced(Seq(70))));
    assert_eq!(confirmations.next_timeout_us(), None);
}

#[test]
fn a_refusal_another_process_a_replaced_disk_or_the_master_again_is_no_majority() {
    for other in [None, Some(voter(7, 2)), Some(voter(2, 7)), Some(voter(1, 1))] {
        let mut confirmations = SyncConfirmer::default();
        let (round, _) = confirmations.begin(&sync(9), candidates(), NOW).unwrap();
        assert_eq!(confirmations.on_reply(LinkId(1), from_master(round)), None);
        assert_eq!(confirmations.on_reply(LinkId(2), from_slave(round, other)), None);
        assert_eq!(confirmations.take_overdue_sync(NOW), Some(sync(9)));
        assert_eq!(confirmations.take_overdue_sync(NOW), None);
    }
}

#[test]
fn a_silent_voter_delays_one_sync_and_its_late_answer_counts_only_for_that() {
    let mut confirmations = SyncConfirmer::default();
    let (first, _) = confirmations.begin(&sync(9), candidates(), NOW).unwrap();
    confirmations.on_reply(LinkId(1), from_master(first));
    assert_eq!(confirmations.take_overdue_sync(NOW), None);
    let later = Now { mono_us: confirmations.next_timeout_us().unwrap(), ..NOW };
    assert_eq!(confirmations.take_overdue_sync(later), Some(sync(9)));

    let (second, asked) = confirmations.begin(&sync(10), candidates(), later).unwrap();
    assert_eq!(asked, [LinkId(1), LinkId(3)]);
    confirmations.on_reply(LinkId(1), from_master(second));
    let answered = confirmations.on_reply(LinkId(2), from_slave(first, Some(voter(2, 2))));
    assert_eq!(answered.map(|reply| reply.id), Some(9));
}

#[test]
fn without_the_master_or_enough_voters_no_round_begins() {
    for nodes in [1..3, 0..1] {
        let candidates = candidates().drain(nodes).collect();
        assert_eq!(SyncConfirmer::default().begin(&sync(9), candidates, NOW), None);
    }
}
