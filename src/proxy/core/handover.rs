//! Passes the sessions on to the next process of this proxy, which may be of another version.
//!
//! Further input of clients is held until every command is answered. What remains is small and simple: no request, no load and no commit
//! is on its way. The next process is the next incarnation of the same proxy, so for the cluster it only changes its node. Saving
//! changes nothing: if the handover fails, this process continues. The cache is not passed on.

use std::collections::BTreeMap;

use bytes::Bytes;
use roaring::RoaringTreemap;
use serde::{Deserialize, Serialize};

use super::cache::Position;
use super::{Proxy, Setup, Stage};
use crate::delays::HANDOVER_PATIENCE_MS;
use crate::durus::{Access, SavedSessions};
use crate::node::core::{Action, Input};
use crate::types::{BootId, ConnId, Epoch, Generation, Now, Oid, Seq};

/// The version of what [`Proxy::save`] returns: `Saved` in the encoding of postcard 1. Only processes with the same one hand over.
pub const SAVED_FORMAT: u32 = 1;
/// The wait ends early if clients send this much meanwhile.
const HELD_BYTES_MAX: usize = 256 << 20;

/// Why the sessions stay with this process.
#[derive(Debug, thiserror::Error)]
pub enum HandoverError {
    /// It has no position yet, or was asked to stop.
    #[error("the proxy has not begun to serve, or is stopping")]
    NotServing,
    /// The sessions have not come to rest in time.
    #[error(
        "a command is still not answered, for lack of a master or because its client reads slowly"
    )]
    Busy,
    /// The bytes are not from [`Proxy::save`].
    #[error("the saved sessions cannot be read")]
    Invalid,
}

pub(super) struct Hold {
    since: Now,
    inputs: Vec<Input>,
    bytes: usize,
    is_answered: bool,
}

#[derive(Serialize, Deserialize)]
struct Saved {
    id: BootId,
    enrolled: u64,
    incarnation: u64,
    origin: Bytes,
    epoch: Epoch,
    seq: Seq,
    generation: Generation,
    has_root: bool,
    free: Vec<Oid>,
    lent: Vec<(u64, RoaringTreemap)>,
    sessions: SavedSessions,
    /// What the client of each session has sent during the hold. The end of its input will be read again.
    sent: BTreeMap<ConnId, Vec<u8>>,
}

impl Proxy {
    /// The state for [`Proxy::restore`], and the connections that belong to it. For the moment after `Action::StartAgain`.
    pub fn save(&mut self) -> Result<(Vec<u8>, Vec<ConnId>), HandoverError> {
        let position = self.enrollment.position.filter(|_| self.stage == Stage::Serving);
        let Position { seq, generation, has_root, .. } =
            position.ok_or(HandoverError::NotServing)?;
        if !self.is_at_rest() {
            return Err(HandoverError::Busy);
        }
        let own = &mut self.enrollment;
        let mut sent: BTreeMap<_, Vec<u8>> =
            own.sessions.conns().map(|conn| (conn, Vec::new())).collect();
        for input in self.hold.iter().flat_map(|it| &it.inputs) {
            if let Input::ClientData { conn, bytes } = input {
                sent.entry(*conn).and_modify(|it| it.extend_from_slice(bytes));
            }
        }
        let ((free, lent), (origin, epoch)) = (own.block.save(), self.nodes.cluster());
        let (id, enrolled, incarnation, sessions) =
            (own.id, own.index, self.incarnation, own.sessions.save());
        let saved = Saved {
            id,
            enrolled,
            incarnation,
            origin,
            epoch,
            seq,
            generation,
            has_root,
            free,
            lent,
            sessions,
            sent,
        };
        Ok((
            postcard::to_extend(&saved, Vec::new()).expect("writing to memory"),
            saved.sent.into_keys().collect(),
        ))
    }

    /// Each saved connection must be announced by `ClientOpened` or `ClientClosed`, and new ones need greater numbers than any before.
    /// The proxy that has saved the state must not do another step.
    pub fn restore(setup: Setup, saved: &[u8]) -> Result<Proxy, HandoverError> {
        let saved: Saved = postcard::from_bytes(saved).map_err(|_| HandoverError::Invalid)?;
        let Saved { id, seq, generation, has_root, .. } = saved;
        let mut proxy = Proxy::new(Setup { id, ..setup });
        (proxy.incarnation, proxy.inherited) = (saved.incarnation, saved.sent);
        proxy.nodes.stay_in(saved.origin, saved.epoch);
        let own = &mut proxy.enrollment;
        (own.index, own.position) =
            (saved.enrolled, Some(Position { seq, generation, has_root, acknowledged: Seq(0) }));
        own.block.restore(saved.free, saved.lent);
        own.sessions.restore(saved.sessions);
        Ok(proxy)
    }

    pub(super) fn on_hold(&mut self, on: bool) {
        if on {
            self.hold.get_or_insert(Hold {
                since: self.now,
                inputs: Vec::new(),
                bytes: 0,
                is_answered: false,
            });
        } else {
            self.hold
                .take()
                .into_iter()
                .flat_map(|it| it.inputs)
                .for_each(|input| self.on_client(input));
        }
    }

    /// Returns a client's input unless it is held, or announces a restored session.
    pub(super) fn unless_handed_over(&mut self, input: Input) -> Option<Input> {
        match (&input, &mut self.hold) {
            (Input::ClientData { bytes, .. }, Some(hold)) => {
                hold.bytes += bytes.len();
                hold.inputs.push(input);
            }
            (Input::ClientFinished { .. }, Some(hold)) => hold.inputs.push(input),
            (Input::ClientOpened { conn, access }, _) if self.inherited.contains_key(conn) => {
                self.reopen(*conn, *access)
            }
            (Input::ClientClosed { conn }, _) => {
                self.inherited.remove(conn);
                return Some(input);
            }
            _ => return Some(input),
        }
        None
    }

    fn reopen(&mut self, conn: ConnId, access: Access) {
        let sent = self.inherited.remove(&conn).unwrap_or_default();
        match self.enrollment.sessions.is_open(conn) {
            true => self.with_view(None, |sessions, now, view, actions| {
                sessions.reopened(conn, access, &sent, now, view, actions)
            }),
            // A new session would not know what the client has in its cache.
            false => self.out.push(Action::ClientClose {
                conn,
                reason: "its session has ended".into(),
                limit: None,
            }),
        }
    }

    fn is_at_rest(&self) -> bool {
        self.inherited.is_empty()
            && self.enrollment.requests.is_empty()
            && self.enrollment.sessions.are_at_rest()
    }

    pub(super) fn is_hold_over(&self) -> bool {
        let is_over = |it: &Hold| {
            it.bytes > HELD_BYTES_MAX
                || self.now.since_ms(it.since) >= HANDOVER_PATIENCE_MS
                || self.is_at_rest()
        };
        self.hold.as_ref().is_some_and(|it| !it.is_answered && is_over(it))
    }

    /// For the end of a tick, which is the last input of a round: the shell carries out no action after this one.
    pub(super) fn poll_hold(&mut self) {
        if self.is_hold_over()
            && let Some(hold) = &mut self.hold
        {
            hold.is_answered = true;
            self.out.push(Action::StartAgain { reason: "handover".into() });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// If this fails, older versions cannot hand over to this one: raise `SAVED_FORMAT`.
    #[test]
    fn a_session_in_format_1_continues_its_half_sent_command() {
        let set = |oids: &[u64]| RoaringTreemap::from_iter(oids);
        let session = (
            3u64,
            &b"L\0\0"[..],
            None::<u64>,
            (set(&[4]), 2u64, false, false),
            set(&[4]),
            [set(&[8]), set(&[]), set(&[])],
            [true, true, false, true],
        );
        let sessions = (70u64, (50u64, 2u64, set(&[]), vec![(2u64, set(&[9]))]), vec![session]);
        let sent = vec![(3u64, &b"\0\0\0\0\0\x04C"[..])];
        let saved = (
            [77u64, 5, 6],
            &b"origin"[..],
            [7u64, 50, 2],
            true,
            vec![10u64],
            vec![(3u64, set(&[8]))],
            sessions,
            sent,
        );
        let (name, nodes, limits, log) =
            (String::new(), Vec::new(), Default::default(), crate::tape::no_log());
        let setup = Setup {
            id: BootId(1),
            name,
            nodes,
            limits,
            cache_bytes_max: 0,
            block_oids: 1,
            sent_again_bytes_max: 0,
            drain_ms: 0,
            log,
        };
        let (mut proxy, mut out) = (
            Proxy::restore(setup, &postcard::to_extend(&saved, Vec::new()).unwrap()).unwrap(),
            Vec::new(),
        );
        proxy.step(
            Now::default(),
            Input::ClientOpened { conn: ConnId(3), access: Access::default() },
            &mut out,
        );
        let answers = out.into_iter().flat_map(|it| {
            if let Action::ClientSend { bytes, .. } = it { bytes } else { Bytes::new() }
        });
        assert_eq!(Vec::from_iter(answers), b"I\0\0\0\x01\0\0\0\0\0\0\0\x04");
        assert_eq!(
            (proxy.enrollment.sessions.pools(), proxy.enrollment.sessions.new_id()),
            (vec![(3, vec![Oid(8)])], 71)
        );
    }
}
