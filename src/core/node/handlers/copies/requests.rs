//! The requests for lists that wait for their confirmation.
//!
//! Each is answered within seconds, so that the tool can ask another node. While clients write, a node that lags would
//! never confirm a new request in that time. So its refusal has a *ticket*, with which the next request continues the
//! same confirmation. The goal then stays where it was, and even a node that falls behind reaches it.

use std::collections::VecDeque;

use packmaster_proto::admin::AdminReply;
use serde::{Deserialize, Serialize};

use super::confirm::{self, MasterConfirmation};
use super::lag::Lag;
use super::{Files, ask_elsewhere_reply, file_list_reply, too_many_copies_refusal};
use crate::control::Refusal;
use crate::delays::CONFIRM_COPY_MS;
use crate::failover::speed::Steps;
use crate::node::state::{Act, Context, VisibleExtent, local_file, speed, voter};
use crate::policy::catch_up::CatchUp;
use crate::types::Now;

const PENDING_LISTS_MAX: usize = 64;
/// A request whose ticket was dropped begins a new confirmation.
const TICKETS_MAX: usize = 64;

#[derive(Default, Serialize, Deserialize)]
pub struct ListRequests {
    pending: Vec<ListRequest>,
    /// The confirmations of requests that were refused with a ticket, oldest first.
    suspended: VecDeque<MasterConfirmation>,
    confirmations_started: u64,
}

#[derive(Serialize, Deserialize)]
struct ListRequest {
    /// The shell's number of the request, and the tool's.
    reply_handle: u64,
    request_id: u64,
    received_at: Now,
    has_ticket: bool,
    /// None while there is no master to ask.
    confirmation: Option<MasterConfirmation>,
}

impl ListRequests {
    /// `ticket` is 0 if the request has none.
    pub fn add(
        &mut self,
        reply_handle: u64,
        request_id: u64,
        ticket: u64,
        cx: &Context,
    ) -> Result<(), Refusal> {
        if self.pending.len() >= PENDING_LISTS_MAX {
            return Err(too_many_copies_refusal(cx));
        }
        local_file::check_tools_may_copy(VisibleExtent::Committed, cx)?;
        let place = self.suspended.iter().position(|confirmation| {
            confirmation.ticket() == ticket || mutant!(CopyTakesAnyTicket)
        });
        let confirmation = place.and_then(|place| self.suspended.remove(place));
        self.pending.push(ListRequest {
            reply_handle,
            request_id,
            received_at: cx.now,
            has_ticket: ticket != 0,
            confirmation: confirmation.filter(|_| !mutant!(CopyGoalMoves)),
        });
        Ok(())
    }

    pub fn is_any_pending(&self) -> bool {
        !self.pending.is_empty()
    }

    /// Asks the master, and answers the requests that are confirmed or have waited long enough.
    pub fn poll(&mut self, own: CatchUp, files: Files<'_>, cx: &mut Context) {
        let ListRequests { pending, suspended, confirmations_started } = self;
        pending.retain_mut(|request| {
            let Some(reply) = request.poll(confirmations_started, own, files, cx) else {
                return true;
            };
            if reply.list_lag.is_some() {
                suspended.extend(request.confirmation.take());
                suspended.drain(..suspended.len().saturating_sub(TICKETS_MAX));
            }
            cx.answer_request(request.reply_handle, reply);
            false
        });
    }

    /// All confirmations that an answer of the master may be for.
    pub fn confirmations(&mut self) -> impl Iterator<Item = &mut MasterConfirmation> {
        let pending = self.pending.iter_mut().filter_map(|list| list.confirmation.as_mut());
        pending.chain(&mut self.suspended)
    }
}

impl ListRequest {
    /// The answer, if it is due. `begun` counts the confirmations.
    fn poll(
        &mut self,
        begun: &mut u64,
        own: CatchUp,
        files: Files<'_>,
        cx: &mut Context,
    ) -> Option<AdminReply> {
        if self.poll_confirmation(begun, cx) {
            return Some(file_list_reply(self.request_id, VisibleExtent::Committed, files, cx));
        }
        let limit_ms = CONFIRM_COPY_MS + speed::time_for_ms(Steps::ELECTION_OR_PACK_PHASE, cx);
        let is_late = cx.now.since_ms(self.received_at) >= limit_ms;
        let goal = self.confirmation.as_ref().and_then(MasterConfirmation::goal);
        // A tool learns at once that this node is far behind. With a ticket, it has chosen to wait.
        let may_refuse_early = goal.is_some() && !self.has_ticket;
        if !is_late && !may_refuse_early {
            return None;
        }
        match Lag::find(goal, own, cx).filter(|_| !mutant!(CopyHidesLag)) {
            Some(lag) if is_late || lag.outlasts(limit_ms) => Some(self.lag_reply(&lag, files, cx)),
            _ => is_late.then(|| ask_elsewhere_reply(self.request_id, self.why_unconfirmed(cx))),
        }
    }

    /// Whether the list can be given now.
    fn poll_confirmation(&mut self, begun: &mut u64, cx: &mut Context) -> bool {
        if mutant!(CopyUnconfirmed) {
            return true;
        }
        let Some((epoch, master)) = confirm::master_to_ask(cx) else {
            self.confirmation = None;
            return false;
        };
        self.confirmation.take_if(|confirmation| !confirmation.is_for_epoch(epoch));
        let confirmation = self.confirmation.get_or_insert_with(|| {
            *begun += 1;
            MasterConfirmation::new(*begun, (epoch, master), cx)
        });
        confirmation.poll(cx)
    }

    /// The refusal of a node that waits for `lag`. For the archiver, it lists what is committed here, once a majority
    /// has confirmed the master and the file has that master's epoch start. Before that, the file may end within the
    /// transactions that a pack or a restore has re-chained.
    fn lag_reply(&self, lag: &Lag, files: Files<'_>, cx: &Context) -> AdminReply {
        let confirmation = self.confirmation.as_ref();
        let ticket = confirmation.map_or(0, MasterConfirmation::ticket);
        let mut reply = ask_elsewhere_reply(self.request_id, lag.text(cx));
        reply.list_lag = Some(Box::new(lag.to_protobuf(ticket, cx)));
        let (committed, _) = cx.file.durable_committed_end();
        let has_epoch_start = cx.control.opened_seq().is_some_and(|start| committed >= start);
        if confirmation.and_then(MasterConfirmation::goal).is_some() && has_epoch_start {
            let listed = file_list_reply(self.request_id, VisibleExtent::Committed, files, cx);
            (reply.files, reply.provenance) = (listed.files, listed.provenance);
            reply.provenance.iter_mut().for_each(|provenance| provenance.confirmed = false);
        }
        reply
    }

    fn why_unconfirmed(&self, cx: &Context) -> String {
        let why = match &self.confirmation {
            Some(confirmation) if voter::may(Act::FollowEpoch, cx) => {
                confirmation.why_unconfirmed(cx)
            }
            _ => confirm::why_no_master(cx).to_owned(),
        };
        format!("{} {why}, so its data may be stale", cx.setup.me.name)
    }
}
