//! Compares a master's answers to requests with its earlier answers, and checks that no newer master could have existed
//! when it answered a read.

use std::collections::{BTreeMap, BTreeSet};

use packmaster_proto::control::PeerMessage;
use packmaster_proto::control::peer_message::Kind as Message;
use packmaster_proto::replication::client_reply::Answer;
use packmaster_proto::replication::client_request::Ask;

use super::{DiskCondition, Ledger};
use crate::parse::Tx;

/// Syncs, confirmations and refusals seen so far. Every message gets a number, which serves as the time here.
#[derive(Default)]
pub(super) struct Confirmations {
    now: u64,
    /// When each sync first reached the master of an epoch, by epoch, the asker's boot, and the request's number.
    asked: BTreeMap<(u64, u64, u64), u64>,
    /// The syncs that have arrived with their sender's confirmation: the same key, and the sender.
    carried: BTreeSet<((u64, u64, u64), usize)>,
    /// Commits that were refused as conflicts, by the same key.
    refused: BTreeSet<(u64, u64, u64)>,
    /// When each node last confirmed that it follows no newer master, by epoch and node.
    confirmed: BTreeMap<(u64, usize), u64>,
}

/// The epoch that a node confirms with this message, if any.
pub(super) fn confirmed_epoch(message: &PeerMessage) -> Option<u64> {
    match message.kind.as_ref()? {
        Message::ConfirmReply(reply) => Some(reply.epoch),
        Message::ClientRequest(request) => {
            matches!(request.ask, Some(Ask::Sync(sync)) if sync.sender_confirms)
                .then_some(request.epoch)
        }
        _ => None,
    }
}

impl Ledger {
    /// The present value of the message counter, which [`Ledger::check_sync_confirmed`] takes as a time.
    pub fn message_clock(&self) -> u64 {
        self.fresh.now
    }

    /// Checks that a majority of some epoch's voters has confirmed that epoch since a client sent its sync. `server`
    /// is the node or proxy that answers the client. A node knows its own promise without a message.
    pub fn check_sync_confirmed(&self, server: usize, since: u64) {
        let is_confirmed = |epoch: u64| {
            let confirmed = &self.fresh.confirmed;
            self.most_are(epoch, |node| {
                node == server || confirmed.get(&(epoch, node)) > Some(&since)
            })
        };
        assert!(
            self.voters.epochs().rev().any(is_confirmed),
            "violated FreshRead: n{} answers a sync, but no majority has confirmed a master since the client sent it",
            server + 1
        );
    }

    /// Records that a node passes the answer to a sync on to a proxy. For the master, that counts as its confirmation.
    pub fn note_synced_to_proxy(&mut self, from: usize, epoch: u64) {
        if self.masters.get(&epoch).is_none_or(|(master, _)| *master == from as u64 + 1) {
            self.fresh.now += 1;
            self.fresh.confirmed.insert((epoch, from), self.fresh.now);
        }
    }

    pub(super) fn note_asked(&mut self, from: usize, message: &PeerMessage) {
        self.fresh.now += 1;
        if let Some(Message::ClientRequest(request)) = &message.kind
            && matches!(request.ask, Some(Ask::Sync(_)))
        {
            let key = (request.epoch, request.boot, request.id);
            self.fresh.asked.entry(key).or_insert(self.fresh.now);
            if confirmed_epoch(message).is_some() {
                self.fresh.carried.insert((key, from));
            }
        }
    }

    /// Checks that a sync is answered only after a majority has confirmed, since the sync arrived, that it follows no
    /// newer master. Also checks that a commit which was refused as a conflict stays refused if it arrives again, since
    /// its client may have been told.
    pub(super) fn is_fresh(&mut self, from: usize, message: &PeerMessage) {
        let fresh = &mut self.fresh;
        fresh.now += 1;
        if let Some(epoch) = confirmed_epoch(message) {
            let promise = self.disks[from].promise;
            assert!(
                promise <= epoch,
                "violated NoAckBelowPromise: node {} confirms epoch {epoch} with promise {promise} on its disk",
                from + 1
            );
            fresh.confirmed.insert((epoch, from), fresh.now);
        }
        match &message.kind {
            Some(Message::ClientReply(reply))
                if matches!(reply.answer, Some(Answer::SyncedSeq(_))) =>
            {
                fresh.confirmed.insert((reply.epoch, from), fresh.now);
                let (key, fresh) = ((reply.epoch, reply.boot, reply.id), &self.fresh);
                let Some(since) = fresh.asked.get(&key) else { return };
                let confirms = |node: usize| {
                    fresh.confirmed.get(&(reply.epoch, node)) > Some(since)
                        || fresh.carried.contains(&(key, node))
                };
                assert!(
                    self.most_are(reply.epoch, confirms),
                    "violated FreshRead: node {} answers a sync in epoch {}, but no majority has confirmed since it \
                     arrived",
                    from + 1,
                    reply.epoch
                );
            }
            Some(Message::ClientReply(reply)) => {
                let key = (reply.epoch, reply.boot, reply.id);
                match reply.answer {
                    Some(Answer::Conflict(_)) => _ = fresh.refused.insert(key),
                    Some(Answer::CommittedSeq(seq)) => assert!(
                        !fresh.refused.contains(&key),
                        "violated RefusedStays: node {} answers seq {seq} to a commit that it had refused in epoch {}",
                        from + 1,
                        reply.epoch
                    ),
                    _ => {}
                }
            }
            _ => {}
        }
    }

    /// Checks an answer to a sync that was sent when everything up to `before` was committed. The node's file must not
    /// contradict that history.
    pub fn is_on_committed(&self, node: usize, before: u64) {
        let view = &self.disks[node];
        let Some(file) = view.current.and_then(|number| view.files.get(&number)) else { return };
        let newest = file.txs.last().map_or(file.cut, |tx| tx.0).min(before);
        let Some(chain) = file.at(newest).filter(|_| newest > file.cut) else { return };
        let committed =
            self.committed.get(&newest).is_none_or(|hash| *hash == self.txs[&chain].data_hash);
        assert!(
            committed || view.hurt || view.fate != DiskCondition::Sound,
            "violated FreshRead: node {} answers a sync, but the transaction at seq {newest} of its file is not the \
             committed one",
            node + 1
        );
    }

    /// Checks that a client's node does not send a commit to the next master if an earlier master has left it in the
    /// history and the node has it. (With durability `all` it may, since only the master knows who has everything. A
    /// node that has received a forged message in place of the true one is exempt too.)
    pub fn is_sent_once(&self, from: usize, message: &PeerMessage) {
        let Some(Message::ClientRequest(request)) = &message.kind else { return };
        let Some(Ask::Commit(commit)) = &request.ask else { return };
        let view = &self.disks[from];
        // A proxy does not know which transactions its node has.
        if view.deceived || request.incarnation != 0 {
            return;
        }
        let Some(file) = view.current.and_then(|number| view.files.get(&number)) else { return };
        let txs = || file.txs.iter().map(|(_, _, chain)| &self.txs[chain]);
        let is_it = |tx: &&Tx| tx.commit_id[..] == commit.commit_id[..];
        let Some(known) = txs().find(is_it).filter(|_| !commit.records.is_empty()) else { return };
        let carried = self.starts.get(&request.epoch).is_some_and(|start| {
            let (mut at, mut seq) = (*start, u64::MAX);
            while let Some(tx) = self.txs.get(&at).filter(|_| seq > known.seq) {
                (at, seq) = (tx.prev, tx.seq);
                if tx.data_hash == known.data_hash {
                    return true;
                }
            }
            false
        });
        assert!(
            !carried,
            "violated SentOnce: node {} sends a commit to the master of epoch {} again, but already has it at \
             seq {}, before that epoch",
            from + 1,
            request.epoch,
            known.seq
        );
    }
}
