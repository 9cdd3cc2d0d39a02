//! The requests of a node's or a proxy's sessions that no master has answered yet, and when each must be sent.
//!
//! Nothing is sent to a master before it has confirmed the registration. Only the master to which a request was last
//! sent can answer it.
//!
//! A request is repeated because it may be lost. One that is known to be on its way is not, since its copies would
//! fill a slow link.
//!
//! A commit may be what makes its master fail, such as by using up the memory. So it is *abandoned* after a few such
//! failures, or after one if its client has left. Its connection is closed, since the commit may be stored. That
//! happens only when a later master serves: no copy can be appended any more, so the session's oids may be freed.

mod request;

use std::collections::BTreeMap;

use packmaster_proto::replication::RegisterReply;
use serde::{Deserialize, Serialize};

use self::request::{Receiver, UnansweredRequest};
use super::requests::ReplyEnvelope;
use crate::delays::ASK_AGAIN_MS;
use crate::durus::{BLOCK_SESSION_ID, MasterAnswer, RequestToMaster, SessionAction, Sessions};
use crate::types::{Epoch, Now};

/// A commit is abandoned when so many masters have failed after it was sent to them.
const FAILED_MASTERS_MAX: u32 = 3;
/// After a sign of progress, commits behind it count as on their way for this long. Longer than the interval of the
/// master's notices.
const PROGRESS_VALID_MS: u64 = ASK_AGAIN_MS * 3 / 2;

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
    /// For a proxy: what it has sent from this time on is still on its link, in microseconds of the monotonic clock.
    received_until_us: Option<u64>,
    /// When the master has last shown progress with something that precedes all requests with a greater id.
    last_progress: Option<(u64, Now)>,
}

impl PendingMasterRequests {
    pub fn add(&mut self, id: u64, ask: RequestToMaster) {
        if matches!(ask, RequestToMaster::Pack) {
            if self.last_pack_request_id.is_some_and(|id| self.open.contains_key(&id)) {
                return;
            }
            self.last_pack_request_id = Some(id);
        }
        self.open.insert(id, UnansweredRequest::new(ask));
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
        let is_recent = |(to, at)| to == epoch && !may_be_lost(at, self.received_until_us, now);
        let waits = self.last_registration_sent.is_some_and(is_recent);
        if !waits {
            self.last_registration_sent = Some((epoch, now));
        }
        !waits
    }

    /// The master takes requests from now on. Abandons the commits that must not be sent to it.
    pub fn on_registered(
        &mut self,
        reply: &RegisterReply,
        sessions: &mut Sessions,
        out: &mut Vec<SessionAction>,
    ) {
        let epoch = Epoch(reply.epoch);
        self.registered_epoch = Some(epoch);
        self.may_have_unsent = true;
        self.open.retain(|id, open| {
            if !open.take_has_lost_its_master(epoch) || reply.is_epoch_planned || sessions.is_commit_visible(*id) {
                return true;
            }
            open.failed_master_count += 1;
            let why = if open.failed_master_count >= FAILED_MASTERS_MAX && !mutant!(ResentWithoutEnd) {
                format!("{FAILED_MASTERS_MAX} masters in a row have failed with this commit, perhaps out of memory")
            } else if sessions.has_client_left(*id) && !mutant!(ResentForNobody) {
                "a master has failed with this commit, and its client has left".to_owned()
            } else {
                return true;
            };
            sessions.on_request_refused(*id, &format!("outcome unknown, and not sent again: {why}"), out);
            false
        });
    }

    /// The commits that have one try left, except for the shortest. They wait, so that one does not take all with it.
    fn commits_awaiting_last_try(&self, sessions: &Sessions) -> Vec<u64> {
        let suspects = self.open.iter().filter(|(id, open)| {
            open.failed_master_count + 1 == FAILED_MASTERS_MAX
                && sessions.is_request_outstanding(**id)
                && !sessions.is_commit_visible(**id)
                && !mutant!(SuspectsSentTogether)
        });
        let mut suspects = Vec::from_iter(suspects.map(|(id, open)| (open.commit_bytes(), *id)));
        suspects.sort();
        suspects.into_iter().skip(1).map(|(_, id)| id).collect()
    }

    pub fn forget_registration(&mut self) {
        self.registered_epoch = None;
        self.last_registration_sent = None;
    }

    /// Registers and sends all requests again, since everything that was sent may be lost.
    pub fn mark_all_as_unsent(&mut self) {
        self.forget_registration();
        self.open.values_mut().for_each(UnansweredRequest::mark_as_unsent);
    }

    pub fn set_received_until_us(&mut self, sent_us: u64) {
        self.received_until_us = Some(sent_us);
    }

    /// To be called for each reply of the master, whether it is awaited or not.
    pub fn note_progress(&mut self, reply: &ReplyEnvelope, now: Now) {
        let ahead = match reply.answer {
            MasterAnswer::Committed(_) | MasterAnswer::Conflict { .. } => reply.id,
            MasterAnswer::Progress { stalled_id } => stalled_id,
            _ => return,
        };
        self.last_progress = Some((ahead, now));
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
        let postponed = self.commits_awaiting_last_try(sessions);
        self.may_have_unsent = !postponed.is_empty();
        let receiver =
            Receiver { epoch, again_bytes_max, memory_limit: sessions.cluster_memory_limit() };
        let mut due = Vec::new();
        let progress = self.last_progress.filter(|(_, at)| now.since_ms(*at) < PROGRESS_VALID_MS);
        self.open.retain(|id, open| {
            let is_due = match open.sent {
                _ if postponed.contains(id) => false,
                None => earlier_commits || !open.may_be_stored_before(epoch),
                Some((to, at)) if to == epoch => {
                    let is_late = may_be_lost(at, self.received_until_us, now);
                    let is_queued = is_late
                        && progress.is_some_and(|(ahead, _)| ahead < *id)
                        && open.commit_bytes().is_some_and(|bytes| bytes <= again_bytes_max);
                    if is_queued {
                        open.sent = Some((to, now));
                    }
                    is_late && !is_queued
                }
                Some(_) => earlier_commits || !matches!(open.ask, RequestToMaster::Commit(_)),
            };
            if !is_due || !is_request_still_needed(*id, &open.ask, sessions) {
                return !is_due;
            }
            due.push((*id, open.prepare_to_send(&receiver, now)));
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
                request.mark_as_unsent();
                if self.is_registered(epoch) {
                    self.forget_registration();
                }
            }
            MasterAnswer::SendRecords { copy } => {
                request.on_records_wanted(epoch, copy);
                self.may_have_unsent |= request.sent.is_none();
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

fn may_be_lost(sent: Now, received_until_us: Option<u64>, now: Now) -> bool {
    now.since_ms(sent) >= ASK_AGAIN_MS
        && received_until_us.is_none_or(|until_us| sent.mono_us < until_us)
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
        | RequestToMaster::OldestConnection(_)
        | RequestToMaster::Release { .. }
        | RequestToMaster::AwaitsRoom { .. }
        | RequestToMaster::Arriving { .. }
        | RequestToMaster::Pack => true,
    }
}
