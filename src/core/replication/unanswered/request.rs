//! One unanswered request, and the form in which it is sent next.

use std::sync::Arc;

use packmaster_proto::control::MemoryLimit;
use serde::{Deserialize, Serialize};

use crate::durus::{Announcement, CommitForm, ForwardedCommit, RequestToMaster, memory};
use crate::types::{Epoch, Now};

/// The master to which requests go, and how it takes long commits.
pub(super) struct Receiver<'a> {
    pub epoch: Epoch,
    /// A longer commit is not repeated, and travels as a draft.
    pub again_bytes_max: u64,
    pub memory_limit: Option<&'a MemoryLimit>,
}

#[derive(Serialize, Deserialize)]
pub(super) struct UnansweredRequest {
    pub ask: RequestToMaster,
    /// The epoch in which the request was last sent, and when.
    pub sent: Option<(Epoch, Now)>,
    /// Grows with each copy of a commit, and with each announcement.
    copies: u32,
    /// The master was asked whether the last copy has arrived.
    is_outcome_query_sent: bool,
    /// The epoch whose master has asked for the commit's records, until they are sent.
    invited_in: Option<Epoch>,
    /// The epoch in which the records were last sent, until that has ended.
    records_sent_in: Option<Epoch>,
    /// The epoch in which the records were first sent.
    records_first_sent_in: Option<Epoch>,
    pub failed_master_count: u32,
}

impl UnansweredRequest {
    pub fn new(ask: RequestToMaster) -> UnansweredRequest {
        UnansweredRequest {
            ask,
            sent: None,
            copies: 0,
            is_outcome_query_sent: false,
            invited_in: None,
            records_sent_in: None,
            records_first_sent_in: None,
            failed_master_count: 0,
        }
    }

    pub fn commit_bytes(&self) -> Option<u64> {
        if let RequestToMaster::Commit(commit) = &self.ask { Some(commit.bytes()) } else { None }
    }

    /// The request in the form in which it is sent now.
    ///
    /// A long commit is not repeated. Instead the master is asked whether it has arrived. The master reads that
    /// question after the last copy, so if it does not have the commit by then, it will not get it. A new epoch is no
    /// exception: its master is often the same node, and a copy for each epoch would queue on the connection. Nor is
    /// a proxy's change of its node.
    ///
    /// Under a memory limit, the question also *announces* the first copy. The master answers when it has room.
    pub fn prepare_to_send(&mut self, to: &Receiver<'_>, now: Now) -> RequestToMaster {
        let before = self.sent.replace((to.epoch, now));
        let RequestToMaster::Commit(commit) = &self.ask else { return self.ask.clone() };
        let bytes = commit.bytes();
        let is_long = bytes > to.again_bytes_max;
        let is_invited = self.invited_in.take() == Some(to.epoch);
        let is_repeated = match before {
            Some((epoch, _)) => epoch == to.epoch || !mutant!(SentInEachEpoch),
            None => {
                !is_invited
                    && self.records_sent_in == Some(to.epoch)
                    && !mutant!(SentThroughEachNode)
            }
        };
        let needs_room = to.memory_limit.is_some_and(|limit| memory::needs_room(limit, bytes));
        self.is_outcome_query_sent = is_long && (is_repeated || (needs_room && !is_invited));
        if !(is_long && is_repeated) {
            self.copies = self.copies.saturating_add(1);
        }
        if self.is_outcome_query_sent {
            let announced = Announcement {
                session: commit.session,
                bytes,
                client_name: commit.client_name.clone(),
            };
            return RequestToMaster::CommitAgain {
                commit_id: commit.commit_id,
                full_send_count: self.copies,
                announced,
            };
        }
        self.records_sent_in = Some(to.epoch);
        self.records_first_sent_in.get_or_insert(to.epoch);
        if is_long {
            let drafted =
                ForwardedCommit { form: CommitForm::ToBeDrafted, ..ForwardedCommit::clone(commit) };
            return RequestToMaster::Commit(Arc::new(drafted));
        }
        self.ask.clone()
    }

    /// Takes a `MasterAnswer::SendRecords`, if it refers to the last copy of the commit. Several `CommitAgain` may have
    /// queued behind an earlier copy, and each gets that answer.
    pub fn on_records_wanted(&mut self, epoch: Epoch, copy: u32) {
        if (self.is_outcome_query_sent && copy == self.copies) || mutant!(SentForEachAnswer) {
            self.sent = None;
            self.invited_in = Some(epoch);
        }
    }

    /// Whether this is a commit that may be in the history before the start of this epoch.
    pub fn may_be_stored_before(&self, epoch: Epoch) -> bool {
        self.records_first_sent_in.is_some_and(|sent_in| sent_in < epoch)
    }

    pub fn mark_as_unsent(&mut self) {
        self.sent = None;
        self.invited_in = None;
    }

    /// Whether the records went to the master of an epoch before this one. True once for each such master.
    pub fn take_has_lost_its_master(&mut self, epoch: Epoch) -> bool {
        self.records_sent_in.take_if(|sent_in| *sent_in < epoch).is_some()
    }
}
