//! The requests of a node's or a proxy's sessions that no master has answered yet, and when each must be sent.
//!
//! Nothing is sent to a master before it has confirmed the registration. Only the master to which a request was last
//! sent can answer it.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::delays::ASK_AGAIN_MS;
use crate::durus::{BLOCK_SESSION_ID, MasterAnswer, RequestToMaster, SessionAction, Sessions};
use crate::types::{Epoch, Now};

#[derive(Serialize, Deserialize)]
struct UnansweredRequest {
    ask: RequestToMaster,
    /// The epoch in which the request was last sent, and when.
    sent: Option<(Epoch, Now)>,
    copies: u32,
    /// The master was asked whether the last copy has arrived.
    is_outcome_query_sent: bool,
}

impl UnansweredRequest {
    /// The request in the form in which it is sent now.
    ///
    /// A commit of more than `again_bytes_max` is not repeated. Instead the master is asked whether it has arrived. The
    /// master reads that question after the last copy, so if it does not have the commit by then, it will not get it. A
    /// new epoch is no exception: its master is often the same node, and a copy for each epoch would queue on the
    /// connection.
    fn prepare_to_send(&mut self, epoch: Epoch, again_bytes_max: u64, now: Now) -> RequestToMaster {
        let before = self.sent.replace((epoch, now));
        let is_repeated = before.is_some_and(|(to, _)| to == epoch || !mutant!(SentInEachEpoch));
        match &self.ask {
            RequestToMaster::Commit(commit) if is_repeated && commit.bytes() > again_bytes_max => {
                self.is_outcome_query_sent = true;
                RequestToMaster::CommitAgain {
                    commit_id: commit.commit_id,
                    full_send_count: self.copies,
                }
            }
            ask => {
                self.copies = self.copies.saturating_add(1);
                self.is_outcome_query_sent = false;
                ask.clone()
            }
        }
    }

    /// Whether a `MasterAnswer::SendRecords` refers to the last copy of the commit. Several `CommitAgain` may have
    /// queued behind an earlier copy, and each gets that answer. A master of 0.1.0 does not name the copy: `copy` is 0.
    fn is_about_last_copy(&self, copy: u32) -> bool {
        (self.is_outcome_query_sent && [self.copies, 0].contains(&copy))
            || mutant!(SentForEachAnswer)
    }
}

/// The requests that the master has not answered yet, by id, and whether the master knows the sessions.
#[derive(Default, Serialize, Deserialize)]
pub struct PendingMasterRequests {
    open: BTreeMap<u64, UnansweredRequest>,
    /// The epoch whose master knows the sessions.
    registered_epoch: Option<Epoch>,
    last_registration_sent: Option<(Epoch, Now)>,
    may_have_unsent: bool,
    /// The last request for a pack. One at a time is enough for all clients.
    last_pack_request_id: Option<u64>,
}

impl PendingMasterRequests {
    pub fn add(&mut self, id: u64, ask: RequestToMaster) {
        if matches!(ask, RequestToMaster::Pack) {
            if self.last_pack_request_id.is_some_and(|id| self.open.contains_key(&id)) {
                return;
            }
            self.last_pack_request_id = Some(id);
        }
        self.open.insert(
            id,
            UnansweredRequest { ask, sent: None, copies: 0, is_outcome_query_sent: false },
        );
        self.may_have_unsent = true;
    }

    /// See [`SessionAction::Release`].
    pub fn add_turn_release(&mut self, id: u64, session: u64, turn_request: u64) {
        self.open.remove(&turn_request);
        self.add(id, RequestToMaster::Release { session });
    }

    /// Drops the syncs before `id`, since the answer to a sync is also valid for all earlier ones.
    pub fn drop_syncs_before(&mut self, id: u64) {
        self.open.extract_if(..id, |_, open| open.ask == RequestToMaster::Sync).for_each(drop);
    }

    pub fn iter(&self) -> impl Iterator<Item = (u64, &RequestToMaster)> {
        self.open.iter().map(|(id, open)| (*id, &open.ask))
    }

    pub fn is_empty(&self) -> bool {
        self.open.is_empty()
    }

    /// The time at which a request or the registration must be repeated, in microseconds of the monotonic clock. None
    /// if no request is open, or nothing was sent yet.
    pub fn resend_deadline_us(&self) -> Option<u64> {
        if self.open.is_empty() {
            return None;
        }
        let sent = self.open.values().filter_map(|open| open.sent).map(|(_, at)| at.mono_us).min();
        let register = self.last_registration_sent.map(|(_, at)| at.mono_us);
        sent.into_iter().chain(register).min().map(|at| at + ASK_AGAIN_MS * 1000)
    }

    pub fn is_registered(&self, epoch: Epoch) -> bool {
        self.registered_epoch == Some(epoch)
    }

    /// Whether the caller must send a registration now.
    pub fn take_registration_due(
        &mut self,
        epoch: Epoch,
        sessions: &mut Sessions,
        now: Now,
    ) -> bool {
        if self.last_registration_sent.is_none_or(|(to, _)| to < epoch) {
            sessions.on_new_master();
        }
        let is_recent = |(to, at)| to == epoch && now.since_ms(at) < ASK_AGAIN_MS;
        let waits = self.last_registration_sent.is_some_and(is_recent);
        if !waits {
            self.last_registration_sent = Some((epoch, now));
        }
        !waits
    }

    pub fn on_registered(&mut self, epoch: Epoch) {
        self.registered_epoch = Some(epoch);
        self.may_have_unsent = true;
    }

    pub fn forget_registration(&mut self) {
        self.registered_epoch = None;
        self.last_registration_sent = None;
    }

    /// Registers and sends all requests again, since everything that was sent may be lost.
    pub fn mark_all_as_unsent(&mut self) {
        self.forget_registration();
        self.open.values_mut().for_each(|open| open.sent = None);
    }

    pub fn set_may_have_unsent(&mut self) {
        self.may_have_unsent = true;
    }

    pub fn may_have_due_requests(&self, now: Now) -> bool {
        self.may_have_unsent || self.resend_deadline_us().is_some_and(|due| due <= now.mono_us)
    }

    /// The requests that this master has not received yet, or has not answered for too long. Commits that went to an
    /// earlier master are among them only with `earlier_commits`.
    pub fn take_due(
        &mut self,
        epoch: Epoch,
        earlier_commits: bool,
        again_bytes_max: u64,
        sessions: &Sessions,
        now: Now,
    ) -> Vec<(u64, RequestToMaster)> {
        self.may_have_unsent = false;
        let mut due = Vec::new();
        self.open.retain(|id, open| {
            let is_due = match open.sent {
                None => true,
                Some((to, at)) if to == epoch => now.since_ms(at) >= ASK_AGAIN_MS,
                Some(_) => earlier_commits || !matches!(open.ask, RequestToMaster::Commit(_)),
            };
            if !is_due || !is_request_still_needed(*id, &open.ask, sessions) {
                return !is_due;
            }
            due.push((*id, open.prepare_to_send(epoch, again_bytes_max, now)));
            true
        });
        due
    }

    /// Whether an answer of this master counts. A newer master already knows which oids the sessions hold. So answers
    /// of older masters, which may contain oids, come too late.
    pub fn is_answer_awaited(&self, epoch: Epoch, id: u64) -> bool {
        let late = self.last_registration_sent.is_some_and(|(to, _)| to > epoch);
        !late && self.open.get(&id).and_then(|open| open.sent).is_some_and(|(to, _)| to == epoch)
    }

    /// Takes an answer that is awaited. Returns it if it is final; then the caller gives it to the sessions.
    pub fn on_answer(
        &mut self,
        epoch: Epoch,
        id: u64,
        answer: MasterAnswer,
        sessions: &mut Sessions,
        out: &mut Vec<SessionAction>,
    ) -> Option<MasterAnswer> {
        let request = self.open.get_mut(&id)?;
        match answer {
            MasterAnswer::RegisterFirst => {
                // The master has not looked at the request. If it took an earlier copy, it recognises the commit by its
                // id.
                request.sent = None;
                if self.is_registered(epoch) {
                    self.forget_registration();
                }
            }
            MasterAnswer::SendRecords { copy } => {
                if request.is_about_last_copy(copy) {
                    request.sent = None;
                    self.may_have_unsent = true;
                }
            }
            MasterAnswer::SendTouched => {
                if matches!(&request.ask, RequestToMaster::Commit(commit) if commit.read_set.is_none())
                {
                    self.open.remove(&id);
                    sessions.resend_commit_with_read_set(id, out);
                }
            }
            MasterAnswer::StillWaiting => sessions.on_still_waiting(id, out),
            answer => return self.open.remove(&id).map(|_| answer),
        }
        None
    }
}

/// Whether a request must still be sent. A request whose answer a session needs is dropped when the session no longer
/// waits. (Otherwise a master that has not heard of the session's end would give it oids.) A request that only informs
/// the master is repeated until the master has answered.
fn is_request_still_needed(id: u64, ask: &RequestToMaster, sessions: &Sessions) -> bool {
    match ask {
        RequestToMaster::NewOids { session: BLOCK_SESSION_ID, .. } => true,
        RequestToMaster::Sync
        | RequestToMaster::ConfirmedSync
        | RequestToMaster::Commit(_)
        | RequestToMaster::CommitAgain { .. }
        | RequestToMaster::NewOids { .. }
        | RequestToMaster::Turn(_)
        | RequestToMaster::FirstRoot { .. } => sessions.is_request_outstanding(id),
        RequestToMaster::FreeSession { .. }
        | RequestToMaster::PackSeen(_)
        | RequestToMaster::StillCached(_)
        | RequestToMaster::Release { .. }
        | RequestToMaster::Pack => true,
    }
}
