//! Checks that a large commit is sent again only when a master has reported it missing.
//!
//! A proxy could make any commit missing by leaving its node. So it may do that only at the start of a transfer, or if
//! something is wrong with that node or its link.

use std::collections::BTreeMap;

use packmaster_core::delays::NODE_STUCK_MS;
use packmaster_proto::control::PeerMessage;
use packmaster_proto::control::peer_message::Kind as Message;
use packmaster_proto::replication::client_reply::Answer;
use packmaster_proto::replication::client_request::Ask;
use packmaster_proto::replication::{ClientReply, ClientRequest};

use super::Ledger;

/// The large commits that were sent, by the boot of their node or proxy and the number of the request.
pub(super) type LargeCommits = BTreeMap<(u64, u64), LargeCommit>;

/// What has happened since a commit was last sent in full.
pub(super) struct LargeCommit {
    epoch: u64,
    /// `Commit.copy` of the queries about this commit that were sent since then. Their answers repeat that number.
    question: Option<u32>,
    is_missing: bool,
    /// Unused answers `RegisterFirst` and `SendTouched`. Each permits one more copy, whichever message it answers.
    permits: u32,
    /// For a proxy: when it has sent the commit, and whether it has left a working node long after that.
    sent_us: u64,
    is_transfer_abandoned: bool,
}

impl Ledger {
    /// To be called when a message arrives at a process.
    pub(super) fn note_missing(&mut self, message: &PeerMessage) {
        if let Some(Message::ClientReply(reply)) = &message.kind {
            self.note_reply_about_commit(reply);
        }
    }

    /// To be called when a reply arrives at a node or a proxy.
    pub fn note_reply_about_commit(&mut self, reply: &ClientReply) {
        let Some(sent) = self.resent.get_mut(&(reply.boot, reply.id)) else { return };
        match reply.answer {
            // The number 0 stands for any copy. The answer to a forged question can have it.
            Some(Answer::SendRecords(_)) => {
                sent.is_missing |=
                    sent.question.is_some_and(|copy| [copy, 0].contains(&reply.copy));
            }
            Some(Answer::RegisterFirst(_) | Answer::SendTouched(_)) => sent.permits += 1,
            _ => {}
        }
    }

    /// Checks a message when a node sends it. A commit with records of more than `small_bytes_max` is large.
    pub fn is_sent_when_missing(
        &mut self,
        from: usize,
        message: &PeerMessage,
        small_bytes_max: u64,
    ) {
        let Some(Message::ClientRequest(request)) = &message.kind else { return };
        // Forged answers are not seen here. A proxy's requests are checked where they begin.
        if request.incarnation != 0 || self.disks[from].deceived {
            return;
        }
        let Some(before) = self.note_copy(request, small_bytes_max, 0) else { return };
        // A master asks itself without a message.
        let was_master =
            self.masters.range(before.epoch..).any(|(_, master)| master.1 == request.boot);
        assert!(
            before.is_missing || before.permits > 0 || was_master,
            "violated SentWhenMissing: node {} sends a large commit again in epoch {}, but no master has missed the \
             one that it sent in epoch {}",
            from + 1,
            request.epoch,
            before.epoch
        );
    }

    /// The same for a proxy, which may also send one copy to each new master unasked.
    pub fn is_sent_once_by_proxy(
        &mut self,
        proxy: usize,
        request: &ClientRequest,
        small_bytes_max: u64,
        now_us: u64,
    ) {
        let before = self.note_copy(request, small_bytes_max, now_us);
        let Some(before) = before.filter(|before| before.epoch == request.epoch) else { return };
        assert!(
            before.is_missing || before.permits > 0,
            "violated LargeCommitSentOnce: p{proxy} sends a large commit again, although no master has asked"
        );
        assert!(
            !before.is_transfer_abandoned,
            "violated LargeCommitSentOnce: p{proxy} sends a large commit again, since it has left a node that works"
        );
    }

    /// The proxy with this id has left a node, although nothing is wrong with that node or its link.
    pub fn note_working_node_left(&mut self, boot: u64, now_us: u64) {
        for (_, sent) in self.resent.range_mut((boot, 0)..=(boot, u64::MAX)) {
            sent.is_transfer_abandoned |= now_us >= sent.sent_us + NODE_STUCK_MS * 1000;
        }
    }

    /// The proxy with this id has closed all its connections for a handover.
    pub fn forget_large_commits_of(&mut self, boot: u64) {
        self.resent.retain(|(of, _), _| *of != boot);
    }

    /// Notes a request. If that is a further copy of a large commit, returns what has happened since the last copy.
    fn note_copy(
        &mut self,
        request: &ClientRequest,
        small_bytes_max: u64,
        sent_us: u64,
    ) -> Option<LargeCommit> {
        let Some(Ask::Commit(commit)) = &request.ask else { return None };
        let key = (request.boot, request.id);
        if commit.again {
            self.resent.entry(key).and_modify(|sent| sent.question = Some(commit.copy));
            return None;
        }
        let bytes: u64 = commit.records.iter().map(|stored| stored.record.len() as u64).sum();
        if bytes <= small_bytes_max {
            return None;
        }
        let permits = self
            .resent
            .get(&key)
            .map_or(0, |before| before.permits.saturating_sub(u32::from(!before.is_missing)));
        let sent = LargeCommit {
            epoch: request.epoch,
            question: None,
            is_missing: false,
            permits,
            sent_us,
            is_transfer_abandoned: false,
        };
        self.resent.insert(key, sent)
    }
}
