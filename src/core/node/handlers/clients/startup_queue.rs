//! Keeps the input of clients that this node does not serve yet. After a start, the file may show transactions that
//! will be cut off. So input waits until everything in the file is known to be committed, but not longer than a command
//! may wait. The limits for the buffered input of one client, and for the memory of all clients, apply here, too.

use std::collections::{BTreeMap, VecDeque};

use serde::{Deserialize, Serialize};

use crate::durus::{CloseReason, Limits};
use crate::node::state::{Action, Input};
use crate::types::{ConnId, Now};

/// What clients have sent to a node that does not serve them yet, in the order in which it arrived.
#[derive(Default, Serialize, Deserialize)]
pub struct StartupQueue {
    inputs: VecDeque<(Now, Input)>,
    /// For each client that has sent something: since when it waits, and how many bytes it has sent.
    waiting_clients: BTreeMap<ConnId, (Now, u64)>,
    queued_bytes: u64,
}

impl StartupQueue {
    /// Queues an input. `awaited`: bytes that the client may send in addition to the limit for buffered input.
    pub fn enqueue(
        &mut self,
        input: Input,
        awaited: u64,
        limits: &Limits,
        now: Now,
        out: &mut Vec<Action>,
    ) {
        let mut over = None;
        match &input {
            Input::ClientClosed { conn } => return self.drop_client_input(*conn),
            // The client has only checked whether the port is open.
            Input::ClientFinished { conn } if !self.has_input_from(*conn) => {
                return self.close_client(*conn, &CloseReason::Finished, out);
            }
            Input::ClientData { conn, bytes } => {
                let (_, sent) = self.waiting_clients.entry(*conn).or_insert((now, 0));
                *sent += bytes.len() as u64;
                let most = limits.input_buffered_bytes_max.saturating_add(awaited);
                over = (*sent > most).then_some((*conn, *sent));
                self.queued_bytes += bytes.len() as u64;
            }
            _ => {}
        }
        self.inputs.push_back((now, input));
        if let Some((conn, sent)) = over {
            let reason = CloseReason::Limit {
                name: "input_buffered_bytes_max",
                limit: limits.input_buffered_bytes_max,
                what: format!("{sent} bytes sent before this node could serve"),
            };
            self.close_client(conn, &reason, out);
        }
        let most = self.waiting_clients.iter().map(|(conn, (_, sent))| (*sent, *conn)).max();
        if self.queued_bytes > limits.clients_bytes_max
            && let Some((sent, conn)) = most
        {
            let reason = CloseReason::Limit {
                name: "clients_bytes_max",
                limit: limits.clients_bytes_max,
                what: format!(
                    "{} bytes from all clients, and {sent} from this one, the most of all",
                    self.queued_bytes
                ),
            };
            self.close_client(conn, &reason, out);
        }
    }

    pub fn has_input_from(&self, conn: ConnId) -> bool {
        self.waiting_clients.contains_key(&conn)
    }

    /// When the first client will have waited for too long, in microseconds of the monotonic clock.
    pub fn deadline_us(&self, limits: &Limits) -> Option<u64> {
        let since = self.waiting_clients.values().map(|(since, _)| since.mono_us).min()?;
        Some(since.saturating_add(limits.wait_max_ms * 1000))
    }

    /// Disconnects clients that have waited for `wait_max`.
    pub fn close_timed_out_clients(&mut self, limits: &Limits, now: Now, out: &mut Vec<Action>) {
        let waits =
            self.waiting_clients.iter().map(|(conn, (since, _))| (*conn, now.since_ms(*since)));
        let late = Vec::from_iter(waits.filter(|(_, waited_ms)| *waited_ms >= limits.wait_max_ms));
        for (conn, waited_ms) in late {
            let what = "a command to a node that does not serve yet";
            self.close_client(conn, &CloseReason::Unanswered { what, waited_ms }, out);
        }
    }

    fn close_client(&mut self, conn: ConnId, reason: &CloseReason, out: &mut Vec<Action>) {
        self.drop_client_input(conn);
        let limit = reason.limit();
        out.push(Action::ClientClose { conn, reason: reason.to_string(), limit });
    }

    fn drop_client_input(&mut self, conn: ConnId) {
        self.queued_bytes -= self.waiting_clients.remove(&conn).map_or(0, |(_, sent)| sent);
        self.inputs.retain(|(_, input)| match input {
            Input::ClientOpened { conn: of, .. }
            | Input::ClientData { conn: of, .. }
            | Input::ClientFinished { conn: of } => *of != conn,
            _ => true,
        });
    }

    /// All inputs, in the order in which they arrived.
    pub fn iter(&self) -> impl Iterator<Item = &Input> {
        self.inputs.iter().map(|(_, input)| input)
    }

    /// Removes and returns all inputs, in the order in which they arrived.
    pub fn take_inputs(&mut self) -> impl Iterator<Item = Input> + use<> {
        self.waiting_clients.clear();
        self.queued_bytes = 0;
        std::mem::take(&mut self.inputs).into_iter().map(|(_, input)| input)
    }
}

#[cfg(test)]
mod tests {

    use bytes::Bytes;

    use super::*;

    fn at(ms: u64) -> Now {
        Now { mono_us: 1 + ms * 1000, wall_us: 0 }
    }

    fn opened(conn: u64) -> Input {
        Input::ClientOpened { conn: ConnId(conn), access: Default::default() }
    }

    fn data(conn: u64, len: usize) -> Input {
        Input::ClientData { conn: ConnId(conn), bytes: Bytes::from(vec![b'S'; len]) }
    }

    fn closed(out: &[Action]) -> Vec<(u64, Option<&'static str>)> {
        let closed = out.iter().map(|action| match action {
            Action::ClientClose { conn, limit, .. } => (conn.0, *limit),
            _ => panic!("not a close"),
        });
        closed.collect()
    }

    #[test]
    fn clients_that_have_sent_something_wait_for_a_limited_time_and_idle_ones_for_ever() {
        let limits = Limits { wait_max_ms: 500, input_buffered_bytes_max: 9, ..Limits::default() };
        let (mut early, mut out) = (StartupQueue::default(), Vec::new());
        for input in [opened(1), opened(2), opened(3), data(2, 4), data(3, 5)] {
            early.enqueue(input, 0, &limits, at(0), &mut out);
        }
        early.enqueue(data(2, 5), 0, &limits, at(100), &mut out);
        early.enqueue(data(3, 5), 0, &limits, at(100), &mut out);
        assert_eq!(closed(&out), [(3, Some("input_buffered_bytes_max"))]);
        assert_eq!(early.deadline_us(&limits), Some(at(500).mono_us));
        out.clear();
        early.close_timed_out_clients(&limits, at(499), &mut out);
        assert!(out.is_empty());
        early.close_timed_out_clients(&limits, at(500), &mut out);
        assert_eq!(closed(&out), [(2, Some("wait_max"))]);
        assert_eq!(early.deadline_us(&limits), None);
        let left: Vec<Input> = early.take_inputs().collect();
        assert!(matches!(left[..], [Input::ClientOpened { conn: ConnId(1), .. }]));
    }

    #[test]
    fn a_client_that_has_sent_nothing_is_closed_when_it_ends_its_side() {
        let limits = Limits::default();
        let (mut early, mut out) = (StartupQueue::default(), Vec::new());
        let finished = |conn| Input::ClientFinished { conn: ConnId(conn) };
        for input in [opened(1), opened(2), data(2, 4), finished(1), finished(2)] {
            early.enqueue(input, 0, &limits, at(0), &mut out);
        }
        assert_eq!(closed(&out), [(1, None)]);
        let left: Vec<Input> = early.take_inputs().collect();
        assert!(matches!(left[2], Input::ClientFinished { conn: ConnId(2) }) && left.len() == 3);
    }

    /// Regression: a node began to hold its clients in the middle of a large commit, and
    /// disconnected its client.
    #[test]
    fn the_data_of_a_commit_that_has_begun_may_exceed_the_limit() {
        let limits = Limits { input_buffered_bytes_max: 9, ..Limits::default() };
        let (mut early, mut out) = (StartupQueue::default(), Vec::new());
        early.enqueue(data(1, 30), 21, &limits, at(0), &mut out);
        assert!(out.is_empty());
        early.enqueue(data(1, 1), 21, &limits, at(0), &mut out);
        assert_eq!(closed(&out), [(1, Some("input_buffered_bytes_max"))]);
    }

    #[test]
    fn the_input_of_all_clients_together_is_limited() {
        let limits = Limits { clients_bytes_max: 20, ..Limits::default() };
        let (mut early, mut out) = (StartupQueue::default(), Vec::new());
        for input in [data(1, 9), data(2, 8), data(3, 3), data(3, 1)] {
            assert!(out.is_empty());
            early.enqueue(input, 0, &limits, at(0), &mut out);
        }
        assert_eq!(closed(&out), [(1, Some("clients_bytes_max"))]);
        out.clear();
        early.enqueue(data(4, 8), 0, &limits, at(0), &mut out);
        assert!(out.is_empty(), "there is space again");
        assert_eq!(early.take_inputs().count(), 4);
        early.enqueue(data(4, 20), 0, &limits, at(0), &mut out);
        assert!(out.is_empty());
    }
}
