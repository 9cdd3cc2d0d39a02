//! Several clients of one node compete for object 1, with the master's turns, in steps of a millisecond.

use crate::delays::RESERVATION_MS;
use crate::durus::testing::*;
use crate::durus::{
    ForwardedCommit, QueuedTurn, RequestToMaster, SessionAction, SessionHost, SessionKey,
    TurnLimits, TurnQueue,
};
use crate::types::{ConnId, NodeId};

const LIMITS: TurnLimits =
    TurnLimits { length_ms_max: 30_000, wait_ms_max: 30_000, bytes_per_s_min: 0 };

/// What a thread waits for.
#[derive(Clone)]
enum Awaits {
    Sync,
    Work { until_ms: u64 },
    Changes,
    Master { id: u64, commit: ForwardedCommit },
}

/// In each round it syncs all its connections, works, and commits on all of them.
struct Thread {
    conns: Vec<ConnId>,
    works_ms: u64,
    /// The index of the connection that it uses now.
    at: usize,
    awaits: Awaits,
    stored: u64,
    round_began_ms: u64,
    longest_round_ms: u64,
}

struct Contest {
    node: Node,
    turns: TurnQueue<u64>,
    now_ms: u64,
}

fn key(conn_number: u64) -> SessionKey {
    SessionKey { host: SessionHost::Node(NodeId(1)), conn_number }
}

impl Contest {
    fn thread(&mut self, conns: Vec<ConnId>, works_ms: u64) -> Thread {
        conns.iter().for_each(|conn| self.node.open(*conn));
        self.send(conns[0], b"S");
        let awaits = Awaits::Sync;
        Thread { conns, works_ms, at: 0, awaits, stored: 0, round_began_ms: 0, longest_round_ms: 0 }
    }

    fn send(&mut self, conn: ConnId, bytes: &[u8]) {
        self.node.send(conn, bytes);
        self.serve();
    }

    /// Passes requests for turns to the master, and answers syncs.
    fn serve(&mut self) {
        self.node.sync_all();
        for action in self.node.asked() {
            match action {
                SessionAction::Ask { id, ask: RequestToMaster::Turn(request) } => {
                    let wanted = QueuedTurn {
                        reply_to: id,
                        request_id: id,
                        session: key(request.session),
                        request: *request,
                        asked_at: self.node.now,
                        limits: LIMITS,
                    };
                    self.turns.enqueue_request(wanted, self.node.now);
                }
                SessionAction::Release { session, asked, .. } => {
                    self.turns.end_turn_of_session(key(session), asked)
                }
                other => panic!("{other:?}"),
            }
        }
    }

    /// Returns false if the thread must wait.
    fn step(&mut self, thread: &mut Thread) -> bool {
        let (conn, mine) = (thread.conns[thread.at], [(1, record(1, b"mine"))]);
        let answer = self.node.sent(conn);
        match thread.awaits.clone() {
            Awaits::Sync | Awaits::Changes if answer.is_empty() => return false,
            Awaits::Sync => {
                self.send(conn, &load(1));
                self.node.sent(conn);
                let until_ms = self.now_ms + thread.works_ms;
                self.next(thread, Awaits::Sync, Awaits::Work { until_ms });
            }
            Awaits::Work { until_ms } if self.now_ms < until_ms => return false,
            Awaits::Work { .. } => {
                thread.awaits = Awaits::Changes;
                self.send(conn, b"C");
            }
            Awaits::Changes if answer == told(&[]) => {
                self.node.send(conn, &commit_data(&mine));
                let (id, commit) = self.node.asked_commit();
                self.turns.end_commit_turn(key(conn.0), id);
                thread.awaits = Awaits::Master { id, commit };
            }
            Awaits::Changes => {
                self.send(conn, &[0; 4]);
                self.next(thread, Awaits::Changes, Awaits::Sync);
            }
            Awaits::Master { commit, .. }
                if self
                    .turns
                    .delay_commit_if_protected(key(conn.0), &commit, &|_| true, self.node.now)
                    .is_some() =>
            {
                return false;
            }
            Awaits::Master { id, commit: ForwardedCommit { commit_id, client_synced_seq, .. } } => {
                self.turns.end_turn_of_session(key(conn.0), id);
                if self.node.store.applied == client_synced_seq {
                    self.node.apply(&mine, commit_id);
                    self.node.committed(id, self.node.store.applied.0);
                    thread.stored += 1;
                } else {
                    self.node.conflict(id, &[]);
                }
                self.node.sent(conn);
                self.next(thread, Awaits::Changes, Awaits::Sync);
            }
        }
        true
    }

    /// The thread does the `same` on its next connection, or goes on `after` the last one.
    fn next(&mut self, thread: &mut Thread, same: Awaits, after: Awaits) {
        thread.at = (thread.at + 1) % thread.conns.len();
        thread.awaits = if thread.at == 0 { after } else { same };
        thread.longest_round_ms = thread.longest_round_ms.max(self.now_ms - thread.round_began_ms);
        match thread.awaits {
            Awaits::Sync => {
                if thread.at == 0 {
                    thread.round_began_ms = self.now_ms;
                }
                self.send(thread.conns[thread.at], b"S");
            }
            Awaits::Changes => self.send(thread.conns[thread.at], b"C"),
            Awaits::Work { .. } | Awaits::Master { .. } => {}
        }
    }
}

/// Runs threads with so many connections and such times of work, for `ms`. With `fast_writers`, clients of other nodes
/// change the object whenever no session has a turn.
fn compete(threads: &[(u64, u64)], fast_writers: bool, ms: u64) -> Vec<Thread> {
    let mut contest = Contest { node: Node::new(), turns: TurnQueue::default(), now_ms: 0 };
    let mut ids = (1..).map(ConnId);
    let mut threads = Vec::from_iter(threads.iter().map(|(conns, works_ms)| {
        contest.thread(ids.by_ref().take(*conns as usize).collect(), *works_ms)
    }));
    for now_ms in 1..=ms {
        contest.now_ms = now_ms;
        let node = &mut contest.node;
        node.later(1);
        node.sessions.wake_waiters(node.now, &node.store, &mut node.out);
        contest.serve();
        for thread in &mut threads {
            while contest.step(thread) {}
        }
        if fast_writers && contest.turns.is_free(contest.node.now) {
            contest.node.others_change(&[1]);
        }
        if let Some(id) =
            contest.turns.grant_next_turn(|_| false, contest.node.now).map(|turn| turn.reply_to)
        {
            contest.node.turn(id, contest.node.store.applied.0);
        }
        contest.serve();
    }
    threads
}

#[test]
fn slow_clients_of_one_node_all_get_through_beside_fast_ones() {
    for works_ms in [&[50, 50][..], &[100; 4], &[50; 10], &[40, 90, 300, 300, 1000]] {
        let threads = Vec::from_iter(works_ms.iter().map(|works_ms| (1, *works_ms)));
        let stored =
            Vec::from_iter(compete(&threads, true, 30_000).iter().map(|thread| thread.stored));
        assert!(stored.iter().all(|stored| *stored >= 2), "{works_ms:?} ms: {stored:?}");
    }
}

#[test]
fn a_thread_with_competing_connections_waits_in_proportion_to_their_number() {
    for (conns, fast_writers) in [(2, false), (3, true), (5, false), (10, false), (10, true)] {
        let round_ms = compete(&[(conns, 1)], fast_writers, 60_000)[0].longest_round_ms;
        let expected_ms = RESERVATION_MS..=10 * conns * RESERVATION_MS;
        assert!(expected_ms.contains(&round_ms), "{conns} connections: {round_ms} ms");
    }
}
