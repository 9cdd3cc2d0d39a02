//! Checks that a node sends a large commit again only when a master has reported it missing.

use std::collections::BTreeMap;

use packmaster_proto::control::PeerMessage;
use packmaster_proto::control::peer_message::Kind as Message;
use packmaster_proto::replication::client_reply::Answer;
use packmaster_proto::replication::client_request::Ask;

use super::Ledger;

/// The large commits that were sent, by the boot of their node and the number of the request.
pub(super) type LargeCommits = BTreeMap<(u64, u64), LargeCommit>;

/// What has happened since a commit was last sent in full.
pub(super) struct LargeCommit {
    epoch: u64,
    /// `Commit.copy` of the queries about this commit that were sent since then. Their answers repeat that number.
    question: Option<u32>,
    is_missing: bool,
    /// Unused answers `RegisterFirst` and `SendTouched`. Each permits one more copy, whichever message it answers.
    permits: u32,
}

impl Ledger {
    /// To be called when a message arrives at a process.
    pub(super) fn note_missing(&mut self, message: &PeerMessage) {
        let Some(Message::ClientReply(reply)) = &message.kind else { return };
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
        let Some(Ask::Commit(commit)) = &request.ask else { return };
        // The answers that reach a proxy, and forged ones, are not seen here.
        if request.incarnation != 0 || self.disks[from].deceived {
            return;
        }
        let key = (request.boot, request.id);
        if commit.again {
            self.resent.entry(key).and_modify(|sent| sent.question = Some(commit.copy));
            return;
        }
        if commit.records.iter().map(|stored| stored.record.len() as u64).sum::<u64>()
            <= small_bytes_max
        {
            return;
        }
        let permits = self
            .resent
            .get(&key)
            .map_or(0, |before| before.permits.saturating_sub(u32::from(!before.is_missing)));
        let sent = LargeCommit { epoch: request.epoch, question: None, is_missing: false, permits };
        let Some(before) = self.resent.insert(key, sent) else { return };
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
}
