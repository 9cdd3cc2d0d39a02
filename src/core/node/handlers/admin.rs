//! Requests of administrators. Any node answers them, and forwards to the Raft leader what only the leader can decide.
//!
//! This file keeps the open requests and forwards them. The answers come from `local_answers` and `leader_answers`.

use std::collections::BTreeMap;

use bytes::Bytes;
use packmaster_proto::admin::admin_request::Verb;
use packmaster_proto::admin::{AdminReply, AdminRequest, Outcome};
use packmaster_proto::control::peer_message::Kind;
use packmaster_proto::control::{AdminForward, AdminForwardReply, Asked, Beat, Command, Seen};
use prost::Message;
use serde::{Deserialize, Serialize};

pub use self::local_answers::cluster_view;
use crate::admin::status::is_shut_out;
use crate::admin::{done_reply, refusal};
use crate::control::{ARCHIVE_URL, ApplyOutcome, Refusal};
use crate::delays::{FORWARD_AGAIN_MS, LEADER_WAIT_MS, REQUEST_FORGOTTEN_MS, RetryTimer};
use crate::failover::speed::Steps;
use crate::node::state::members::unexpected_disk_of;
use crate::node::state::{Context, HandlerResult, speed};
use crate::types::{NodeId, Now};

mod forwarded;
mod leader_answers;
mod local_answers;
mod maintenance;
mod members;
mod plan;
mod rejection;
mod restore;
mod settings;

use forwarded::ForwardedRequests;
use leader_answers::{answer_as_leader, success_message};
use local_answers::answer_here;
use plan::Success;
use rejection::Rejection;

/// Greatest number of requests that wait for the leader or for the log. Further ones are refused.
const PENDING_REQUESTS_MAX: usize = 1000;

/// Requests that only the Raft leader can carry out, and that are not answered yet.
///
/// A change counts as done when it is applied, and not earlier: a leader may die with its proposals, and a command that
/// was decided in an older epoch is refused. The log contains the `Asked` of the request. So the node that took the
/// request learns the result, whichever leader has proposed it. A request that was given to the leader of one term,
/// and is not applied before the first entry of a later term, will never be applied. Only then is it given to the next
/// leader, so that it is carried out only once. Within a term it is repeated under the same number, since the request
/// or its answer is lost if a connection is not up. The leader recognises the repetition (`forwarded`).
///
/// A request also contains what it acts on (`Seen`), as this node knew it when it took the request. If the request is
/// delayed, or another leader must be found, it must not be applied to something newer: to another pack, to a setting
/// that was changed since, or to the master of a later epoch. In these cases it is refused, and the administrator must
/// look again.
#[derive(Default, Serialize, Deserialize)]
pub struct AdminRequestHandler {
    /// The last number in use. A request gets a new number each time it is given to a leader.
    last_request_number: u64,
    pending_requests: BTreeMap<u64, PendingAdminRequest>,
    requests_from_peers: ForwardedRequests,
}

#[derive(Serialize, Deserialize)]
struct PendingAdminRequest {
    /// The shell's number for the answer.
    reply_handle: u64,
    message: AdminRequest,
    state_at_arrival: Seen,
    received_at: Now,
    /// The term of the leader that has the request. None if no leader has it, or if its leader can no longer carry it
    /// out.
    submitted_in_term: Option<u64>,
    forward_timer: RetryTimer,
}

impl PendingAdminRequest {
    fn forward_to_leader_if_due(&mut self, number: u64, leader: NodeId, cx: &mut Context) {
        if !self.forward_timer.take_if_due(FORWARD_AGAIN_MS, cx.now) {
            return;
        }
        let forward = AdminForward {
            asked: Some(own_request_id(number, cx)),
            request: self.message.encode_to_vec().into(),
            term: cx.raft.driver().term(),
            seen: Some(self.state_at_arrival.clone()),
        };
        cx.send(leader, Kind::AdminForward(forward));
    }
}

fn own_request_id(number: u64, cx: &Context) -> Asked {
    Asked { node: cx.setup.id.0, boot: cx.setup.boot.0, number }
}

/// For a node that has lost its Raft log: the refusal that explains why it knows none of the cluster's decisions, and
/// cannot forward requests.
fn refusal_without_raft_log(cx: &Context) -> Option<String> {
    if cx.control.applied() > 0 {
        return None;
    }
    let why = match cx.voter.is_awaiting_raft_log() {
        true if cx.voter.has_new_disk() => {
            "it is new: it has not heard from all members yet, and has not been admitted"
        }
        true => "its Raft log is lost, and the Raft leader has not sent it yet",
        false if cx.voter.quarantine().is_some() => cx.voter.quarantine_reason(),
        false => return None,
    };
    Some(format!("ask another node; this node is not taking part in the cluster: {why}"))
}

/// A disk that the cluster has replaced gets no Raft log, so its history and its generations are out of date.
fn refusal_of_stale_listing(request: &AdminRequest, own: &Beat, cx: &Context) -> Option<String> {
    let is_listing = matches!(request.verb, Some(Verb::History(_) | Verb::Generations(_)));
    let why =
        "ask another node; the cluster does not admit this one, so what it knows is out of date";
    (is_listing && is_shut_out(&local_answers::cluster_view(own, cx))).then(|| why.to_owned())
}

/// The state that a request acts on, as this node knows it now.
pub fn state_seen_by_request(request: &AdminRequest, cx: &Context) -> Seen {
    let state = &cx.control;
    let settings = match &request.verb {
        Some(Verb::ConfigSet(set)) => vec![set.name.as_str()],
        Some(Verb::ConfigApply(file)) => file.settings.iter().map(|set| &*set.name).collect(),
        Some(Verb::RestartArchive(_)) => vec![ARCHIVE_URL],
        _ => Vec::new(),
    };
    let replaced = match &request.verb {
        Some(Verb::ReplaceDisk(replace)) => state.member_by_name(&replace.node),
        _ => None,
    };
    let other_disk = replaced.and_then(|member| unexpected_disk_of(member.id, cx));
    Seen {
        epoch: state.epoch().0,
        pack: state.cancellable().map_or(0, |id| id.0),
        packs_changed: state.packs_changed(),
        pause_changed: state.pause_changed(),
        setting_changed: settings.iter().map(|name| state.setting_changed(name)).max().unwrap_or(0),
        members_changed: state.members_changed(),
        other_disk: other_disk.map_or(Bytes::new(), |disk| disk.uuid.to_vec().into()),
    }
}

fn is_own_request(request_id: &Asked, cx: &Context) -> bool {
    request_id.node == cx.setup.id.0 && request_id.boot == cx.setup.boot.0
}

impl AdminRequestHandler {
    pub fn has_pending_requests(&self) -> bool {
        !self.pending_requests.is_empty()
    }

    /// Handles an administrator's request. If this node cannot answer it alone, the request waits for the Raft leader.
    pub fn on_admin(&mut self, request: u64, message: AdminRequest, own: &Beat, cx: &mut Context) {
        if !matches!(message.verb, Some(Verb::Status(_)))
            && let Some(why) =
                refusal_without_raft_log(cx).or_else(|| refusal_of_stale_listing(&message, own, cx))
        {
            let outcome = Outcome::Elsewhere.into();
            return cx.answer_request(request, AdminReply { outcome, ..refusal(message.id, why) });
        }
        if let Some(reply) = answer_here(&message, own, cx) {
            return cx.answer_request(request, reply);
        }
        if self.pending_requests.len() >= PENDING_REQUESTS_MAX {
            let why = "too many requests wait for the Raft leader; try again later";
            return cx.answer_request(request, refusal(message.id, why));
        }
        self.last_request_number += 1;
        let open = PendingAdminRequest {
            reply_handle: request,
            state_at_arrival: state_seen_by_request(&message, cx),
            message,
            received_at: cx.now,
            submitted_in_term: None,
            forward_timer: RetryTimer::default(),
        };
        self.pending_requests.insert(self.last_request_number, open);
    }

    /// Gives each request to the leader, unless an earlier leader may still carry it out.
    pub fn poll_pending_requests(&mut self, own: &Beat, cx: &mut Context) {
        let numbers: Vec<u64> = self.pending_requests.keys().copied().collect();
        for number in numbers {
            let open = self.pending_requests.get_mut(&number).expect("it is open");
            let waited_ms = cx.now.since_ms(open.received_at);
            let raft = cx.raft.driver();
            let newest_term = if !mutant!(GivenTwice) { raft.applied_term() } else { raft.term() };
            let may_submit = open.submitted_in_term.is_none_or(|term| newest_term > term);
            let is_in_this_term = open.submitted_in_term == Some(raft.term());
            let patience_ms = || LEADER_WAIT_MS + speed::time_for_ms(Steps::RAFT_ELECTION, cx);
            match raft.leader() {
                _ if waited_ms >= REQUEST_FORGOTTEN_MS => {
                    self.pending_requests.remove(&number);
                }
                Some(leader) if may_submit => self.submit_to_leader(number, leader, own, cx),
                Some(_) if mutant!(ForwardedOnce) => {}
                Some(leader) if leader != cx.setup.id && is_in_this_term => {
                    open.forward_to_leader_if_due(number, leader, cx)
                }
                None if may_submit && waited_ms >= patience_ms() => {
                    let why = "the nodes have no Raft leader: fewer than a majority can reach each other. Start the \
                        missing nodes; `packmaster status` lists them";
                    self.answer(number, Err(Rejection::retry_soon(why)), cx);
                }
                _ => {}
            }
        }
    }

    fn submit_to_leader(&mut self, number: u64, leader: NodeId, own: &Beat, cx: &mut Context) {
        let open = self.pending_requests.remove(&number).expect("it is open");
        self.last_request_number += 1;
        let number = self.last_request_number;
        let submitted_in_term = Some(cx.raft.driver().term());
        let open =
            PendingAdminRequest { submitted_in_term, forward_timer: RetryTimer::default(), ..open };
        let open = self.pending_requests.entry(number).or_insert(open);
        if leader != cx.setup.id {
            return open.forward_to_leader_if_due(number, leader, cx);
        }
        let message = open.message.clone();
        let request_id = own_request_id(number, cx);
        if let Some(done) = answer_as_leader(request_id, message, &open.state_at_arrival, own, cx) {
            self.answer(number, done, cx);
        }
    }

    /// A peer passes on an administrator's request to this node as the Raft leader.
    pub fn on_admin_forward(
        &mut self,
        from: NodeId,
        forward: AdminForward,
        own: &Beat,
        cx: &mut Context,
    ) -> HandlerResult {
        let AdminForward { asked: request_id, request, term, seen } = forward;
        let request_id = request_id.ok_or("a request without a sender")?;
        let seen = seen.ok_or("a request that does not say what it acts on")?;
        let request = AdminRequest::decode(request)?;
        // If this node does not lead in that term, there is a later term or will be soon, and the asking node gives the
        // request to the leader of that term.
        if !cx.raft.driver().is_leader() || cx.raft.driver().term() != term {
            return Ok(());
        }
        let answer = self.requests_from_peers.execute_once(term, &request_id, || {
            let done = answer_as_leader(request_id, request.clone(), &seen, own, cx)?;
            Some(rejection::build_reply(&request, done).encode_to_vec().into())
        });
        if let Some(reply) = answer {
            let reply = AdminForwardReply { asked: Some(request_id), reply, term };
            cx.send(from, Kind::AdminForwardReply(reply));
        }
        Ok(())
    }

    fn answer(&mut self, number: u64, done: Result<Success, Rejection>, cx: &mut Context) {
        let Some(open) = self.pending_requests.remove(&number) else { return };
        cx.answer_request(open.reply_handle, rejection::build_reply(&open.message, done));
    }

    /// The Raft leader has answered a request that this node passed on.
    pub fn on_admin_forward_reply(
        &mut self,
        forwarded: AdminForwardReply,
        cx: &mut Context,
    ) -> HandlerResult {
        let AdminForwardReply { asked: request_id, reply, term } = forwarded;
        let request_id = request_id.ok_or("an answer without a recipient")?;
        let reply = AdminReply::decode(reply)?;
        // A late answer of an earlier leader says nothing about what the present one does.
        let fits = |open: &PendingAdminRequest| {
            open.submitted_in_term == Some(term) && open.message.id == reply.id
        };
        if is_own_request(&request_id, cx)
            && self.pending_requests.get(&request_id.number).is_some_and(fits)
            && let Some(open) = self.pending_requests.remove(&request_id.number)
        {
            cx.answer_request(open.reply_handle, reply);
        }
        Ok(())
    }

    /// A command that an administrator has requested was applied. `outdated`: it was decided in an older epoch. If it
    /// was refused for that reason, the next leader gets the request again.
    pub fn on_requested_command_applied(
        &mut self,
        command: &Command,
        outdated: bool,
        applied: &ApplyOutcome,
        cx: &mut Context,
    ) {
        let Command { asked: Some(request_id), kind: Some(kind), .. } = command else { return };
        if !is_own_request(request_id, cx) {
            return;
        }
        match applied {
            ApplyOutcome::Changed => {
                self.answer(request_id.number, Ok(Success::Done(success_message(kind, cx))), cx)
            }
            ApplyOutcome::Refused(_) if outdated => {
                if let Some(open) = self.pending_requests.get_mut(&request_id.number) {
                    open.submitted_in_term = None;
                }
            }
            ApplyOutcome::Refused(refusal) => {
                let Some(open) = self.pending_requests.get(&request_id.number) else { return };
                let why = refusal.for_administrator();
                let declined = Rejection::from_state_machine(why, &open.state_at_arrival, cx);
                self.answer(request_id.number, Err(declined), cx);
            }
        }
    }

    /// Answers the requests that were given to leaders with "outcome unknown": the leader's snapshot has replaced a
    /// part of the log, so this node cannot learn their results.
    pub fn on_raft_snapshot_installed(&mut self, cx: &mut Context) {
        let requests = &mut self.pending_requests;
        for (_, open) in requests.extract_if(.., |_, open| open.submitted_in_term.is_some()) {
            let message =
                "this node was too far behind to learn the result: see `packmaster ctl history`";
            let outcome = Outcome::Unknown.into();
            let reply = AdminReply { outcome, ..reply(open.message.id, Err(message.into())) };
            cx.answer_request(open.reply_handle, reply);
        }
    }
}

pub fn reply(id: u64, done: Result<String, Refusal>) -> AdminReply {
    match done {
        Ok(message) => done_reply(id, message, Vec::new()),
        Err(why) => refusal(id, why.0),
    }
}

#[cfg(test)]
mod tests;
