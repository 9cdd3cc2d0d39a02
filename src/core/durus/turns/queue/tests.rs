use std::sync::Arc;

use bytes::Bytes;

use super::*;
use crate::durus::testing::{record, stateless};
use crate::durus::{
    ClientThread, SessionHost, TurnLimits, TurnScope, TurnWaitMeter, allowed_turn_ms,
};
use crate::types::{CommitId, NodeId, Oid, Seq};

type Queue = TurnQueue<u64>;

fn session(conn_number: u64) -> SessionKey {
    SessionKey { host: SessionHost::Node(NodeId(1)), conn_number }
}

/// The first request of session `of`, for the shortest commit turn that protects all objects.
fn turn(of: u64) -> QueuedTurn<u64> {
    let request = TurnRequest {
        session: of,
        kind: TurnKind::Commit,
        hold_ms: RESERVATION_MS,
        least_ms: 0,
        is_for_transfer: false,
        starved_ms: None,
        scope: TurnScope::default(),
        client_name: format!("client {of}").into(),
        report_changes_after: None,
        thread: None,
    };
    let limits = TurnLimits { length_ms_max: 30_000, wait_ms_max: 30_000, bytes_per_s_min: 0 };
    QueuedTurn {
        reply_to: of,
        request_id: 1,
        session: session(of),
        request,
        asked_at: at(0),
        limits,
    }
}

impl QueuedTurn<u64> {
    fn protecting(mut self, oids: &[u64]) -> Self {
        self.request.scope.protected_oids = Some(oids.iter().collect());
        self
    }

    /// A long attempt turn that protects only this object.
    fn starving_for(mut self, oid: u64) -> Self {
        self.request.scope.contested_oids = Some([oid].into());
        self.protecting(&[oid]).lasting(TurnKind::Attempt, 1000)
    }

    fn lasting(mut self, kind: TurnKind, hold_ms: u64) -> Self {
        self.request = TurnRequest { kind, hold_ms, ..self.request };
        self
    }

    fn in_thread(mut self, thread: u32) -> Self {
        self.request.thread = Some(ClientThread(thread));
        self
    }
}

fn at(ms: u64) -> Now {
    Now { mono_us: ms * 1000, ..Now::default() }
}

fn begin(turns: &mut Queue, ms: u64) -> Option<u64> {
    turns.grant_next_turn(|_| false, at(ms)).map(|turn| turn.reply_to)
}

fn commit(records: Vec<(Oid, Bytes)>) -> ForwardedCommit {
    ForwardedCommit {
        commit_id: CommitId::NONE,
        session: 0,
        client_synced_seq: Seq(0),
        uncommitted_tip_seen: None,
        records: Arc::new(records),
        read_set: None,
        claimed: Vec::new(),
        client_thread: None,
        client_name: "a client".into(),
        holds_room: false,
        form: Default::default(),
    }
}

fn storing(oids: &[u64]) -> ForwardedCommit {
    commit(oids.iter().map(|oid| (Oid(*oid), record(*oid, b"state"))).collect())
}

fn held(turns: &mut Queue, of: u64, oids: &[u64], ms: u64) -> bool {
    turns.delay_commit_if_protected(session(of), &storing(oids), &|_| true, at(ms)).is_some()
}

#[test]
fn turns_are_granted_one_by_one_in_the_order_of_requests() {
    let mut turns = Queue::default();
    assert_eq!(begin(&mut turns, 0), None);
    (1..=3).for_each(|of| _ = turns.enqueue_request(turn(of), at(0)));
    assert_eq!([begin(&mut turns, 1), begin(&mut turns, 2)], [Some(1), None]);
    // A waiting session can give up, too.
    turns.end_turn_of_session(session(2), 2);
    assert!(!turns.take_has_turn_ended(at(2)));
    turns.end_turn_of_session(session(1), 2);
    assert!(turns.take_has_turn_ended(at(3)));
    assert_eq!(begin(&mut turns, 3), Some(3));
    turns.end_turn_of_session(session(3), 2);
    // A second request of the same session replaces the first.
    turns.enqueue_request(turn(4), at(4));
    turns.enqueue_request(QueuedTurn { reply_to: 40, request_id: 2, ..turn(4) }, at(4));
    assert_eq!(begin(&mut turns, 5), Some(40));
    assert!(turns.waiting.is_empty());
}

#[test]
fn only_commits_that_store_protected_or_stateless_objects_wait() {
    let mut turns = Queue::default();
    turns.enqueue_request(turn(1).protecting(&[7, 8]), at(0));
    assert!(!held(&mut turns, 2, &[7], 0));
    begin(&mut turns, 0);
    assert!(held(&mut turns, 2, &[6, 7], 1) && !held(&mut turns, 2, &[6, 9], 1));
    assert!(!held(&mut turns, 1, &[7], 1));
    let computed = commit(vec![(Oid(9), stateless(9))]);
    for exists in [true, false] {
        assert_eq!(
            turns.delay_commit_if_protected(session(2), &computed, &|_| exists, at(1)).is_some(),
            exists
        );
    }
}

#[test]
fn a_turn_ends_after_its_time() {
    let mut turns = Queue::default();
    (1..=2).for_each(|of| _ = turns.enqueue_request(turn(of), at(0)));
    begin(&mut turns, 5);
    let end = 5 + RESERVATION_MS;
    assert_eq!(turns.next_change_due_us(), Some(end * 1000));
    assert!(held(&mut turns, 3, &[1], end - 1) && begin(&mut turns, end - 1).is_none());
    assert!(!held(&mut turns, 3, &[1], end) && turns.take_has_turn_ended(at(end)));
    assert_eq!((turns.next_change_due_us(), begin(&mut turns, end)), (None, Some(2)));
    // The late release of the first turn does not end the second.
    turns.end_turn_of_session(session(1), 2);
    assert!(held(&mut turns, 3, &[1], end + 1));
}

#[test]
fn repeated_and_late_requests_cost_no_place_and_no_turn() {
    let mut turns = Queue::default();
    let long = |of| QueuedTurn { request_id: 7, ..turn(of).starving_for(1) };
    (1..=3).for_each(|of| assert_eq!(turns.enqueue_request(long(of), at(0)), TurnStatus::Queued));
    assert_eq!(begin(&mut turns, 0), Some(1));
    assert_eq!(turns.enqueue_request(long(2), at(300)), TurnStatus::StillWaiting);
    assert_eq!(turns.enqueue_request(long(1), at(300)), TurnStatus::MayContinue);
    turns.end_turn_of_session(session(1), 6);
    assert!(held(&mut turns, 4, &[1], 999) && !held(&mut turns, 4, &[1], 1000));
    assert_eq!(begin(&mut turns, 1000), Some(2));
}

#[test]
fn commit_turns_begin_at_once_beside_a_long_attempt() {
    let mut turns = Queue::default();
    for of in [1, 2] {
        turns.enqueue_request(turn(of).lasting(TurnKind::Attempt, 20_000).protecting(&[7]), at(0));
    }
    turns.enqueue_request(turn(3).lasting(TurnKind::Commit, 500).protecting(&[8]), at(0));
    assert_eq!([(); 3].map(|()| begin(&mut turns, 0)), [Some(1), Some(3), None]);
    assert!(
        held(&mut turns, 4, &[7], 1)
            && held(&mut turns, 4, &[8], 1)
            && !held(&mut turns, 4, &[9], 1)
    );
    (1..=3).for_each(|of| turns.end_commit_turn(session(of), 2));
    assert!(held(&mut turns, 4, &[7], 2) && !held(&mut turns, 4, &[8], 2));
}

#[test]
fn a_thread_never_waits_for_its_own_turn() {
    let mut turns = Queue::default();
    turns.enqueue_request(turn(1).lasting(TurnKind::Attempt, 20_000).in_thread(5), at(0));
    begin(&mut turns, 0);
    for (thread, waits) in [(5, false), (6, true)] {
        let commit = ForwardedCommit { client_thread: Some(ClientThread(thread)), ..storing(&[1]) };
        assert_eq!(
            turns.delay_commit_if_protected(session(2), &commit, &|_| true, at(1)).is_some(),
            waits
        );
        let attempt = turn(2).lasting(TurnKind::Attempt, 100).in_thread(thread);
        let status = turns.enqueue_request(attempt, at(1));
        assert_eq!(status == TurnStatus::Queued, waits);
    }
    // The commits of that thread, and of the turn's own session, stay exact.
    for of in [1, 4] {
        let commit_turn = QueuedTurn { request_id: 2, ..turn(of).protecting(&[]).in_thread(5) };
        assert_eq!(turns.enqueue_request(commit_turn, at(2)), TurnStatus::Queued);
    }
    assert_eq!(begin(&mut turns, 2), Some(1));
    assert!(held(&mut turns, 3, &[1], 2), "the attempt turn continues");
}

#[test]
fn attempt_turns_wait_only_for_rivals_and_the_older_one_wins() {
    let mut turns = Queue::default();
    for (of, oid) in [(1, 7), (2, 7), (3, 8)] {
        turns.enqueue_request(turn(of).starving_for(oid).protecting(&[0, oid]), at(0));
    }
    assert_eq!([(); 3].map(|()| begin(&mut turns, 0)), [Some(1), Some(3), None]);
    assert!(!held(&mut turns, 1, &[0], 1) && held(&mut turns, 3, &[0], 1));
    turns.end_turn_of_session(session(1), 2);
    assert!(turns.grant_next_turn(|_| true, at(2)).is_none(), "a held commit goes first");
    assert_eq!(begin(&mut turns, 2), Some(2));
}

fn declined(turns: &mut Queue, ms: u64) -> Option<u64> {
    turns.decline_next_turn(at(ms)).map(|turn| turn.reply_to)
}

#[test]
fn a_turn_that_delays_nobody_costs_no_share() {
    let mut turns = Queue::default();
    for of in 0..10 {
        turns.enqueue_request(turn(of).lasting(TurnKind::Attempt, 30_000), at(30_000 * of));
        assert_eq!(
            (declined(&mut turns, 30_000 * of), begin(&mut turns, 30_000 * of)),
            (None, Some(of))
        );
        assert!(turns.awaited_turns(at(30_000 * of)).is_empty());
    }
}

#[test]
fn attempt_turns_are_declined_while_their_share_is_used_up() {
    let mut turns = Queue::default();
    turns.enqueue_request(turn(1).starving_for(7).lasting(TurnKind::Attempt, 4000), at(0));
    assert_eq!(begin(&mut turns, 0), Some(1));
    turns.enqueue_request(turn(2).starving_for(7), at(1000));
    turns.awaited_turns(at(1000));
    assert_eq!([3400, 3401, 3402].map(|ms| declined(&mut turns, ms)), [None, Some(2), None]);
    turns.enqueue_request(turn(3), at(3500));
    assert_eq!((declined(&mut turns, 3500), begin(&mut turns, 3500)), (None, Some(3)));
    for (ms, is_declined) in [(6999, true), (7000, false)] {
        turns.enqueue_request(turn(4).lasting(TurnKind::Attempt, 100), at(ms));
        assert_eq!(declined(&mut turns, ms).is_some(), is_declined);
    }
    assert_eq!(begin(&mut turns, 7000), Some(4));
}

/// A turn for a transfer begins at `from_ms`, and its data moves for 4 s while a commit waits. Returns its length.
fn transfer(turns: &mut Queue, of: u64, from_ms: u64) -> u64 {
    let mut asked = QueuedTurn { request_id: 2, ..turn(of).lasting(TurnKind::Commit, 500) };
    asked.request.is_for_transfer = true;
    turns.enqueue_request(asked, at(from_ms));
    assert_eq!(begin(turns, from_ms), Some(of));
    assert!(held(turns, 99, &[1], from_ms));
    let is_over = |ms: &u64| {
        let arrival = Arrival { arrived_bytes: *ms, total_bytes: 4000 };
        turns.on_arrival(|_| true, TransferStep::Client, arrival, at(from_ms + ms));
        turns.awaited_turns(at(from_ms + ms));
        turns.running_commit_turn(at(from_ms + ms)).is_none()
    };
    let length_ms = (0..4000).step_by(100).find(is_over).unwrap_or(4000);
    turns.end_turn_of_session(session(of), 3);
    turns.awaited_turns(at(from_ms + length_ms));
    length_ms
}

#[test]
fn a_transfer_is_extended_while_the_share_lasts_or_within_an_attempt_turn() {
    let mut turns = Queue::default();
    // It takes 3.5 s of the share, which is earned after 21 s. The advance covers 12 s of that.
    assert_eq!(transfer(&mut turns, 1, 10_000), 4000);
    assert_eq!(transfer(&mut turns, 2, 18_900), 500);
    assert_eq!(transfer(&mut turns, 3, 19_600), 4000);
    let mut turns = Queue::default();
    turns.enqueue_request(turn(1).lasting(TurnKind::Attempt, 11_000), at(0));
    begin(&mut turns, 0);
    assert!(held(&mut turns, 99, &[1], 0));
    turns.awaited_turns(at(0));
    assert_eq!(transfer(&mut turns, 1, 10_000), 4000);
}

#[test]
fn each_request_names_the_client_that_it_waits_for() {
    let mut turns = Queue::default();
    turns.enqueue_request(turn(1).starving_for(7), at(0));
    begin(&mut turns, 0);
    turns.enqueue_request(turn(2).starving_for(7).protecting(&[7, 8]), at(0));
    turns.enqueue_request(turn(3).starving_for(8), at(0));
    turns.enqueue_request(turn(4).starving_for(9), at(0));
    let held = ClientName::from("held");
    let waits = turns.waits(|_| Some(&held), |_| None, at(1));
    let awaited = Vec::from_iter(waits.iter().filter_map(|wait| wait.awaited_client.as_deref()));
    assert_eq!(awaited, ["client 1", "client 2", "held"]);
}

#[test]
fn waits_are_blamed_on_the_client_whose_turn_causes_them() {
    let (mut turns, mut meter) = (Queue::default(), TurnWaitMeter::default());
    let mut measure = |turns: &mut Queue, ms| {
        let waits = meter.measure(turns.awaited_turns(at(ms)), at(ms)).into_iter();
        Vec::from_iter(
            waits.map(|it| format!("{} {} {}", it.client_name, it.added_us, it.longest_us)),
        )
    };
    for (of, oid) in [(1, 7), (2, 7), (3, 8)] {
        turns.enqueue_request(turn(of).starving_for(oid), at(0));
        begin(&mut turns, 0);
    }
    assert!(measure(&mut turns, 0).is_empty());
    assert!(held(&mut turns, 4, &[7], 1));
    assert_eq!(measure(&mut turns, 1), ["client 1 1000 1000"]);
    turns.end_turn_of_session(session(1), 2);
    assert_eq!(measure(&mut turns, 3), ["client 1 4000 3000"]);
    assert!(measure(&mut turns, 9).is_empty());
}

#[test]
fn many_stalled_clients_do_not_get_the_full_time_each() {
    let mut turns = Queue::default();
    for of in 1..=9 {
        turns.enqueue_request(turn(of).lasting(TurnKind::Commit, COMMIT_TURN_MS_MAX), at(0));
    }
    let mut now_ms = 0;
    let mut next_length = |turns: &mut Queue| {
        let hold_ms = turns.grant_next_turn(|_| false, at(now_ms)).unwrap().request.hold_ms;
        now_ms += hold_ms;
        hold_ms
    };
    assert_eq!([(); 8].map(|()| next_length(&mut turns)), [500, 500, 250, 125, 62, 31, 30, 30]);
    turns.end_turn_of_session(session(8), 2);
    assert_eq!(next_length(&mut turns), 500);
}

#[test]
fn the_setting_shortens_turns_and_denies_those_that_cannot_help() {
    let allowed = |kind, hold_ms, max_ms| {
        allowed_turn_ms(
            &TurnRequest { kind, hold_ms, least_ms: hold_ms / 2, ..turn(1).request },
            max_ms,
        )
    };
    assert_eq!(allowed(TurnKind::Commit, 0, 1000), Some(RESERVATION_MS));
    assert_eq!(allowed(TurnKind::Commit, 500, 0), None);
    assert_eq!(allowed(TurnKind::Attempt, 2000, 1000), Some(1000));
    assert_eq!(allowed(TurnKind::Attempt, 2002, 1000), None);
}

#[test]
fn the_number_of_waiting_sessions_is_bounded() {
    let mut turns = Queue::default();
    turns.waiting.extend((0..WAITING_REQUESTS_MAX as u64).map(turn));
    assert_eq!(turns.enqueue_request(turn(u64::MAX), at(0)), TurnStatus::MayContinue);
    assert_eq!(turns.waiting.len(), WAITING_REQUESTS_MAX);
}
