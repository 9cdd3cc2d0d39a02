//! Passes the sessions on to the next process of this proxy, which may be of another version.
//!
//! Further input of clients is held until every command is answered, or until it is clear that the cluster does not
//! answer. Then the waiting commands are passed on as well. The next process is the next incarnation of the same proxy,
//! so for the cluster it only changes its node. Saving changes nothing: if the handover fails, this process continues.
//! The cache and the turns are not passed on.

use std::collections::BTreeMap;

use bytes::Bytes;
use roaring::RoaringTreemap;
use serde::{Deserialize, Serialize};

use super::cache::FeedPosition;
use super::{Proxy, ProxyLifecycle, Setup};
use crate::delays::HANDOVER_PATIENCE_MS;
use crate::durus::{
    ListenerPolicy, RequestToMaster, SavedPositions, SavedReferences, SavedSessions, SavedThreads,
    SavedWaitingCommands,
};
use crate::node::{Action, Input};
use crate::types::{BootId, Chain, CommitId, ConnId, Epoch, Generation, Now, Oid, Seq};

/// The format version of what [`Proxy::save`] returns: `SavedProxy`, `SavedProxyExtension`, `SavedReferences`,
/// `SavedThreads`, `KnownVoters` and `SavedPositions` in the encoding of postcard. A handover needs the same format in
/// both processes. Release 0.9.0 neither writes nor reads the last part.
pub const SAVED_FORMAT: u32 = 1;
/// The wait for answers ends early if clients send more than this many bytes meanwhile.
const HELD_INPUT_BYTES_MAX: usize = 256 << 20;

/// Why a handover has failed. The sessions then stay with the old process.
#[derive(Debug, thiserror::Error)]
pub enum HandoverError {
    /// The proxy was asked to stop.
    #[error("the proxy is stopping")]
    NotServing,
    /// The sessions have not become idle in time.
    #[error(
        "a command is still not answered, because there is no master or its client reads slowly"
    )]
    Busy,
    /// The bytes are not from [`Proxy::save`].
    #[error("the saved sessions cannot be read")]
    Invalid,
}

/// The inputs that the proxy holds back during a handover.
#[derive(Default)]
pub(super) struct HeldInputs {
    held_since: Now,
    inputs: Vec<Input>,
    byte_count: usize,
    is_handover_requested: bool,
}

/// The state that a proxy passes on to its next process.
#[derive(Serialize, Deserialize)]
struct SavedProxy {
    id: BootId,
    enrollment_index: u64,
    incarnation: u64,
    cluster_id: Bytes,
    epoch: Epoch,
    feed_seq: Seq,
    /// 0: there is no position, and `unread_client_input` has the clients that wait for one.
    generation: Generation,
    has_root: bool,
    free_oids: Vec<Oid>,
    lent_oids_by_session: Vec<(u64, RoaringTreemap)>,
    sessions: SavedSessions,
    /// What the client of each session has sent during the hold. The end of its input will be read again.
    unread_client_input: BTreeMap<ConnId, Vec<u8>>,
}

/// Further state, which is encoded after `SavedProxy`.
#[derive(Serialize, Deserialize)]
struct SavedProxyExtension {
    chain: Option<Chain>,
    commit_id: Option<CommitId>,
    verified_from_seq: Seq,
    learned_addresses: Vec<String>,
    waiting_commands: SavedWaitingCommands,
    /// Unanswered requests that no session waits for: the id, and the session that has ended, or none for a pack.
    pending_master_notices: Vec<(u64, Option<u64>)>,
}

impl Proxy {
    /// Returns the state for [`Proxy::restore`], and its connections. To be called right after `Action::StartAgain`.
    pub fn save(&mut self) -> Result<(Vec<u8>, Vec<ConnId>), HandoverError> {
        if self.lifecycle != ProxyLifecycle::Serving {
            return Err(HandoverError::NotServing);
        }
        if !self.can_be_saved() {
            return Err(HandoverError::Busy);
        }
        let unread_client_input = self.unread_input_by_client();
        let own = &mut self.enrollment;
        let FeedPosition { seq, generation, has_root, chain, commit_id, proved_from, .. } =
            own.feed_position.unwrap_or_default();
        let notices = own.requests.iter().filter_map(|(id, ask)| match ask {
            RequestToMaster::FreeSession { session } => Some((id, Some(*session))),
            RequestToMaster::Pack => Some((id, None)),
            _ => None,
        });
        let extension = SavedProxyExtension {
            chain,
            commit_id,
            verified_from_seq: proved_from,
            learned_addresses: self.nodes.learned_addresses(),
            waiting_commands: own.sessions.save_waiting_commands(),
            pending_master_notices: notices.collect(),
        };
        let (free_oids, lent_oids_by_session) = own.oid_pool.save();
        let (cluster_id, epoch) = self.nodes.cluster_id_and_epoch();
        let references = own.sessions.save_references();
        let threads = own.sessions.save_client_threads();
        let positions = own.sessions.save_positions();
        let saved = SavedProxy {
            id: own.id,
            enrollment_index: own.index,
            incarnation: self.incarnation,
            cluster_id,
            epoch,
            feed_seq: seq,
            generation,
            has_root,
            free_oids,
            lent_oids_by_session,
            sessions: own.sessions.save(),
            unread_client_input,
        };
        let voters = self.nodes.known_voters();
        let bytes = postcard::to_vec(&(&saved, extension, references, threads, voters, positions));
        Ok((bytes.expect("writing to memory"), saved.unread_client_input.into_keys().collect()))
    }

    /// Every client, with the bytes that it has sent and that no session has received yet.
    fn unread_input_by_client(&self) -> BTreeMap<ConnId, Vec<u8>> {
        let mut sent: BTreeMap<_, Vec<u8>> =
            self.enrollment.sessions.open_connections().map(|conn| (conn, Vec::new())).collect();
        let held = self.held_inputs.iter().flat_map(|hold| &hold.inputs);
        for input in self.startup_queue.iter().chain(held) {
            match input {
                Input::ClientOpened { conn, .. } => _ = sent.insert(*conn, Vec::new()),
                Input::ClientData { conn, bytes } => {
                    sent.entry(*conn).and_modify(|sent| sent.extend_from_slice(bytes));
                }
                _ => {}
            }
        }
        sent
    }

    /// Continues from a saved state. Each saved connection must be announced by `ClientOpened` or `ClientClosed`, and
    /// new ones need greater numbers than any before. The proxy that has saved the state must not do another step.
    pub fn restore(setup: Setup, saved: &[u8]) -> Result<Proxy, HandoverError> {
        type Parts<Voters> =
            (SavedProxy, SavedProxyExtension, SavedReferences, SavedThreads, Voters);
        let ((saved, extension, references, threads, voters), rest): (Parts<_>, _) =
            postcard::take_from_bytes(saved).map_err(|_| HandoverError::Invalid)?;
        let positions: SavedPositions = postcard::from_bytes(rest).unwrap_or_default();
        let mut proxy = Proxy::new(Setup { id: saved.id, ..setup });
        proxy.nodes.set_known_voters(voters);
        proxy.incarnation = saved.incarnation;
        proxy.inherited_client_input = saved.unread_client_input;
        if !saved.cluster_id.is_empty() {
            proxy.nodes.add_learned_nodes(extension.learned_addresses);
        }
        proxy.nodes.set_cluster_id_and_epoch(saved.cluster_id, saved.epoch);
        let own = &mut proxy.enrollment;
        let position = FeedPosition {
            seq: saved.feed_seq,
            generation: saved.generation,
            acknowledgeable_seq: Seq(0),
            has_root: saved.has_root,
            chain: extension.chain,
            commit_id: extension.commit_id,
            proved_from: extension.verified_from_seq,
        };
        own.index = saved.enrollment_index;
        own.feed_position = (saved.generation > Generation(0)).then_some(position);
        own.oid_pool.restore(saved.free_oids, saved.lent_oids_by_session);
        own.sessions.restore(saved.sessions, positions);
        own.sessions.restore_references(references);
        own.sessions.restore_client_threads(threads);
        for (id, ended) in extension.pending_master_notices {
            let free_session = ended.map(|session| RequestToMaster::FreeSession { session });
            own.requests.add(id, free_session.unwrap_or(RequestToMaster::Pack));
        }
        proxy.call_sessions(None, |sessions, _, _, actions| {
            sessions.restore_waits(extension.waiting_commands, actions)
        });
        Ok(proxy)
    }

    pub(super) fn hold_or_release_input(&mut self, on: bool) {
        if on {
            self.held_inputs
                .get_or_insert(HeldInputs { held_since: self.now, ..HeldInputs::default() });
            // The handover waits for delayed commits, which must not wait for a client whose input it holds.
            self.call_sessions(None, |sessions, now, _, actions| {
                sessions.give_up_all_turns(now, actions)
            });
        } else if let Some(hold) = self.held_inputs.take() {
            hold.inputs.into_iter().for_each(|input| self.on_client_input(input));
        }
    }

    /// Returns a client's input, or None if the input is held or only announces a restored session.
    pub(super) fn intercept_handover_input(&mut self, input: Input) -> Option<Input> {
        match (&input, &mut self.held_inputs) {
            (Input::ClientData { bytes, .. }, Some(hold)) => {
                hold.byte_count += bytes.len();
                hold.inputs.push(input);
            }
            (Input::ClientFinished { .. }, Some(hold)) => hold.inputs.push(input),
            (Input::ClientOpened { conn, access }, _)
                if self.inherited_client_input.contains_key(conn) =>
            {
                self.resume_inherited_client(*conn, *access)
            }
            (Input::ClientClosed { conn }, _) => {
                self.inherited_client_input.remove(conn);
                return Some(input);
            }
            _ => return Some(input),
        }
        None
    }

    fn resume_inherited_client(&mut self, conn: ConnId, access: ListenerPolicy) {
        let sent = self.inherited_client_input.remove(&conn).unwrap_or_default();
        if self.enrollment.feed_position.is_none() {
            self.on_client_input(Input::ClientOpened { conn, access });
            if !sent.is_empty() {
                self.on_client_input(Input::ClientData { conn, bytes: sent.into() });
            }
            return;
        }
        if self.enrollment.sessions.is_open(conn) {
            self.call_sessions(None, |sessions, now, view, actions| {
                sessions.resume_restored_session(conn, access, &sent, now, view, actions)
            })
        } else {
            // A new session would not know what the client has in its cache.
            let reason = "its session has ended".into();
            self.actions.push(Action::ClientClose { conn, reason, limit: None })
        }
    }

    fn can_be_saved(&self) -> bool {
        self.inherited_client_input.is_empty() && self.enrollment.sessions.can_be_saved()
    }

    /// Whether no client waits for an answer.
    pub fn has_no_pending_work(&self) -> bool {
        self.inherited_client_input.is_empty()
            && self.enrollment.requests.is_empty()
            && self.enrollment.sessions.are_all_idle()
    }

    pub(super) fn is_handover_due(&self) -> bool {
        let is_over = |hold: &HeldInputs| {
            hold.byte_count > HELD_INPUT_BYTES_MAX
                || self.now.since_ms(hold.held_since) >= HANDOVER_PATIENCE_MS
                || self.has_no_pending_work()
                || !self.nodes.is_followed_node_usable(self.now) && self.can_be_saved()
        };
        self.held_inputs.as_ref().is_some_and(|hold| !hold.is_handover_requested && is_over(hold))
    }

    /// Requests the handover when the hold is over. Called at the end of a tick, which is the last input of a round:
    /// the shell carries out no action after this one.
    pub(super) fn request_process_handover(&mut self) {
        if self.is_handover_due()
            && let Some(hold) = &mut self.held_inputs
        {
            hold.is_handover_requested = true;
            self.actions.push(Action::StartAgain { reason: "handover".into() });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// If this test fails, the previous release cannot hand over to this one: raise `SAVED_FORMAT`.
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
        // Of the further parts, all options and lists are empty.
        let saved = (saved, [0u8; 16]);
        let (name, nodes, limits, log) =
            (String::new(), Vec::new(), Default::default(), crate::replay_log::discarding_logger());
        let setup = Setup {
            id: BootId(1),
            name,
            nodes,
            limits,
            cache_bytes_max: 0,
            piece_bytes: 0,
            block_oids: 1,
            sent_again_bytes_max: 0,
            drain_ms: 0,
            log,
        };
        let (mut proxy, mut out) =
            (Proxy::restore(setup, &postcard::to_vec(&saved).unwrap()).unwrap(), Vec::new());
        proxy.step(
            Now::default(),
            Input::ClientOpened { conn: ConnId(3), access: ListenerPolicy::default() },
            &mut out,
        );
        let answers = out.into_iter().flat_map(|it| {
            if let Action::ClientSend { bytes, .. } = it { bytes } else { Bytes::new() }
        });
        assert_eq!(Vec::from_iter(answers), b"I\0\0\0\x01\0\0\0\0\0\0\0\x04");
        assert_eq!(
            (
                proxy.enrollment.sessions.unused_oids_by_session(),
                proxy.enrollment.sessions.next_request_id()
            ),
            (vec![(3, vec![Oid(8)])], 71)
        );
    }
}
