//! The commits that arrive at a node: memory limits, drafts, and a commit that kills the master which receives it.

use packmaster_core::node::Input;
use packmaster_core::shelf::TxDraft;
use packmaster_core::types::Oid;
use packmaster_proto::control::{MemoryLimit, Reason, peer_message};
use packmaster_proto::proxy::link_message;
use packmaster_proto::replication::Commit;
use packmaster_proto::replication::client_request::Ask;

use super::World;

const RESTART_AFTER_US: u64 = 500_000;

#[derive(Default)]
pub(super) struct CommitWatch {
    /// A commit of this length or more kills a master.
    pub deadly_bytes: Option<usize>,
    pub killed_masters: usize,
    /// The length of each commit that has arrived at a master, in a story.
    pub arrivals: Vec<usize>,
    /// When each election began that nobody had planned.
    failovers_us: Vec<u64>,
}

impl CommitWatch {
    pub fn on_election(&mut self, reason: Reason, now_us: u64) {
        if !matches!(reason, Reason::Promote | Reason::GenerationSwitch | Reason::HandOver) {
            self.failovers_us.push(now_us);
        }
    }
}

fn commit_in(input: &mut Input) -> Option<&mut Commit> {
    let request = match input {
        Input::Peer { message, .. } => match &mut message.kind {
            Some(peer_message::Kind::ClientRequest(request)) => request,
            _ => return None,
        },
        Input::Link { message, .. } => match &mut message.kind {
            Some(link_message::Kind::Request(request)) => request,
            _ => return None,
        },
        _ => return None,
    };
    if let Some(Ask::Commit(commit)) = &mut request.ask { Some(commit) } else { None }
}

impl World {
    /// Proxies are numbered after the hosts.
    pub(super) fn memory_limit_of(&self, host: usize) -> Option<MemoryLimit> {
        let commit_bytes = *self.options.commit_bytes_by_host.get(host)?;
        let holder = format!("n{}", host + 1);
        Some(MemoryLimit {
            bytes: 4 * commit_bytes,
            commit_bytes,
            commit_objects: packmaster_core::AMOUNT_MAX,
            holder,
        })
    }

    /// Does what the shells do to a commit on its way. The node may be dead afterwards.
    pub(super) fn receive_commit(&mut self, node: usize, input: &mut Input) {
        let Some(commit) = commit_in(input).filter(|commit| !commit.again) else { return };
        let lengths = || commit.records.iter().map(|object| object.record.len());
        let (bytes, draft_len) = (lengths().sum(), TxDraft::len_for(lengths()));
        if std::mem::take(&mut commit.is_for_draft) {
            let records = commit.records.drain(..).map(|object| (Oid(object.oid), object.record));
            commit.draft = Vec::from_iter(TxDraft::parts(draft_len, records)).concat().into();
            self.count("commit that arrives as a draft");
        }
        if self.scenario.is_none()
            || self.hosts[node].process.is_none()
            || self.ledger.master() != Some(node)
        {
            return;
        }
        self.memory.arrivals.push(bytes);
        if !self.mending && self.memory.deadly_bytes.is_some_and(|deadly| bytes >= deadly) {
            self.memory.killed_masters += 1;
            self.dies(node, false, RESTART_AFTER_US);
        }
    }

    /// Whether the commit of this client is too large for some node or proxy.
    pub(super) fn is_commit_oversized(&self, client: usize) -> bool {
        self.options
            .commit_bytes_by_host
            .iter()
            .any(|most| self.clients[client].sending_bytes > *most)
    }

    /// Whether the client has left this connection, or has waited for its commit through three failovers.
    pub(super) fn may_commit_be_abandoned(&self, client: usize, conn: u64) -> bool {
        let client = &self.clients[client];
        let sent_us = client.awaits_commit().and_then(|tag| self.sent_at.get(&tag));
        // The commit may have gone to a master whose successor was already being elected.
        let is_later =
            |at_us: &&u64| sent_us.is_some_and(|sent_us| **at_us + 5_000_000 >= *sent_us);
        client.connection.as_ref().is_none_or(|connection| connection.conn != conn)
            || self.memory.failovers_us.iter().filter(is_later).count() >= 3
    }
}
