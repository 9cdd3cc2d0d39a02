//! Serializes commands that wait for the cluster, so that another process can continue them. See `saved`.
//!
//! A command that has had no effect goes back into its session's input, and is executed again. The others keep the id
//! of their request, so that the master recognises it.

use std::sync::Arc;

use bytes::Bytes;
use roaring::RoaringTreemap;
use serde::{Deserialize, Serialize};

use super::Sessions;
use super::node::SessionAction;
use super::wait_state::{BulkLoadProgress, CommandAwaitingSeq, CommitInFlight, WaitState};
use crate::durus::reads::read_ahead;
use crate::durus::turns::CommandAwaitingTurn;
use crate::types::{ConnId, Generation, Now, Oid, Seq};

/// The commands that wait for the cluster, by connection, in serialized form.
#[derive(Default, Serialize, Deserialize)]
pub struct SavedWaitingCommands(Vec<(ConnId, SavedWaitingCommand)>);

/// What another process needs to continue one waiting command.
#[derive(Serialize, Deserialize)]
enum SavedWaitingCommand {
    /// The fields of `BulkLoadProgress`.
    Load {
        oids: Vec<Oid>,
        answered_count: u64,
        as_of: Seq,
        generation: Generation,
        invalid_oids: RoaringTreemap,
    },
    NewOids {
        request_id: u64,
        count: u32,
    },
    /// `closed`: the client is gone, but the session's oids are not free before the outcome is known.
    Commit {
        request_id: u64,
        base_seq: Seq,
        records: Vec<(Oid, Bytes)>,
        is_client_gone: bool,
    },
}

/// The bytes of the waiting command if it must be executed again; otherwise none.
pub(super) fn encode_command_to_repeat(waiting: Option<&WaitState>) -> Vec<u8> {
    let reading = match waiting {
        Some(WaitState::Sync(reading) | WaitState::Visible { then: reading, .. }) => reading,
        Some(WaitState::FirstRoot { .. }) => &CommandAwaitingSeq::FirstRoot,
        Some(WaitState::Turn { then: CommandAwaitingTurn::Sync, .. }) => &CommandAwaitingSeq::Sync,
        Some(WaitState::Turn { .. }) => &CommandAwaitingSeq::Commit,
        _ => return Vec::new(),
    };
    let load = |oid: Oid| [&b"L"[..], &oid.0.to_be_bytes()].concat();
    match reading {
        CommandAwaitingSeq::Load(oid) => load(*oid),
        CommandAwaitingSeq::FirstRoot => load(Oid::ROOT),
        CommandAwaitingSeq::Bulk(oids) => {
            let head = b"B".iter().copied().chain((oids.len() as u32).to_be_bytes());
            head.chain(oids.iter().flat_map(|oid| oid.0.to_be_bytes())).collect()
        }
        CommandAwaitingSeq::RestOfLoad(_) => Vec::new(),
        CommandAwaitingSeq::Sync => b"S".to_vec(),
        CommandAwaitingSeq::Commit => b"C".to_vec(),
    }
}

impl Sessions {
    /// Whether each session waits only for its client or for the cluster. Other waits end by themselves.
    pub fn can_be_saved(&self) -> bool {
        use WaitState::{Commit, FirstRoot, NewOids, Prefetch, Room, Sync, Turn, Visible};
        let mut waits = self.sessions.values().flat_map(|session| session.stage.wait());
        waits.all(|waiting| {
            matches!(waiting, Sync(_) | Visible { .. } | Turn { .. } | FirstRoot { .. })
                || matches!(waiting, Prefetch(_) | Room | NewOids { .. } | Commit(_))
        })
    }

    /// Saves the waiting commands that [`Sessions::save`] leaves out.
    pub fn save_waiting_commands(&self) -> SavedWaitingCommands {
        let waits = self.sessions.iter().filter_map(|(conn, session)| {
            let wait = match session.stage.wait()? {
                wait if let Some(bulk) = wait.unfinished_load() => SavedWaitingCommand::Load {
                    oids: bulk.oids.clone(),
                    answered_count: bulk.answered_count as u64,
                    as_of: bulk.as_of_seq,
                    generation: bulk.generation,
                    invalid_oids: bulk.invalid_oids.clone(),
                },
                WaitState::NewOids { request_id, count } => {
                    SavedWaitingCommand::NewOids { request_id: *request_id, count: *count }
                }
                WaitState::Commit(commit) => SavedWaitingCommand::Commit {
                    request_id: commit.request_id,
                    base_seq: commit.base_seq,
                    records: commit.records.to_vec(),
                    is_client_gone: session.is_closed,
                },
                _ => return None,
            };
            Some((*conn, wait))
        });
        SavedWaitingCommands(waits.collect())
    }

    /// Loads the saved waits after [`Sessions::restore`]. Their answers must not arrive before
    /// [`Sessions::resume_restored_session`].
    pub fn restore_waits(&mut self, saved: SavedWaitingCommands, out: &mut Vec<SessionAction>) {
        let now = Now::default();
        for (conn, wait) in saved.0 {
            match wait {
                SavedWaitingCommand::Load {
                    oids,
                    answered_count,
                    as_of,
                    generation,
                    invalid_oids,
                } => {
                    let read_ahead_bytes_left = read_ahead::read_ahead_byte_limit(&oids);
                    let bulk = BulkLoadProgress {
                        oids,
                        answered_count: answered_count as usize,
                        as_of_seq: as_of,
                        generation,
                        invalid_oids,
                        read_ahead_bytes_left,
                    };
                    self.set_wait_state(conn, WaitState::Bulk(bulk), now);
                }
                SavedWaitingCommand::NewOids { request_id, count } => {
                    self.send_oid_request(conn, request_id, count, now, out)
                }
                SavedWaitingCommand::Commit { request_id, base_seq, records, is_client_gone } => {
                    let data_bytes = records.iter().map(|(_, record)| record.len() as u64).sum();
                    let commit = CommitInFlight {
                        request_id,
                        base_seq,
                        uncommitted_tip_seen: None,
                        records: Arc::new(records),
                        data_bytes,
                        seq: None,
                        is_settled: false,
                    };
                    self.start_commit_request(conn, commit, now, out);
                    if is_client_gone {
                        self.on_connection_closed(conn, out);
                    }
                }
            }
        }
    }
}
