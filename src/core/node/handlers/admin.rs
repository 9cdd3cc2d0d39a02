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

use crate::admin::remedies::with_remedy;
use crate::admin::{done_reply, refusal};
use crate::control::{ApplyOutcome, Refusal};
use crate::delays::{FORWARD_AGAIN_MS, LEADER_WAIT_MS, REQUEST_FORGOTTEN_MS, RetryTimer};
use crate::failover::speed::Steps;
use crate::node::state::members::other_disk;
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

use forwarded::ForwardedRequests;
use leader_answers::{answer_as_leader, what_was_done};
use local_answers::answer_here;
use rejection::Rejection;

/// Greatest number of requests that wait for the leader or for the log. Further ones are refused.
const OPEN_MAX: usize = 1000;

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
    count: u64,
    open: BTreeMap<u64, PendingAdminRequest>,
    heard: ForwardedRequests,
}

#[derive(Serialize, Deserialize)]
struct PendingAdminRequest {
    /// The shell's number for the answer.
    request: u64,
    message: AdminRequest,
    seen: Seen,
    since: Now,
    /// The term of the leader that has the request. None if no leader has it, or if its leader can no longer carry it
    /// out.
    given: Option<u64>,
    forwarded: RetryTimer,
}

impl PendingAdminRequest {
    fn forward(&mut self, number: u64, leader: NodeId, cx: &mut Context) {
        if !self.forwarded.take(FORWARD_AGAIN_MS, cx.now) {
            return;
        }
        let forward = AdminForward {
            asked: Some(own_asked(number, cx)),
            request: self.message.encode_to_vec().into(),
            term: cx.raft.driver().term(),
            seen: Some(self.seen.clone()),
        };
        cx.send(leader, Kind::AdminForward(forward));
    }
}

fn own_asked(number: u64, cx: &Context) -> Asked {
    Asked { node: cx.setup.id.0, boot: cx.setup.boot.0, number }
}

/// For a node that has lost its Raft log: the refusal that explains why it knows none of the cluster's decisions, and
/// cannot forward requests.
fn knows_no_decision(cx: &Context) -> Option<String> {
    if cx.control.applied() > 0 {
        return None;
    }
    let why = match cx.voter.rejoins() {
        true if cx.voter.is_new() => {
            "it is new: it has not heard from all members yet, and has not been admitted"
        }
        true => "its Raft log is lost, and the Raft leader has not sent it yet",
        false if cx.voter.quarantined().is_some() => cx.voter.why_quarantined(),
        false => return None,
    };
    Some(format!("ask another node; this node is not taking part in the cluster: {why}"))
}

/// The state that a request acts on, as this node knows it now.
pub fn seen(request: &AdminRequest, cx: &Context) -> Seen {
    let state = &cx.control;
    let setting = match &request.verb {
        Some(Verb::ConfigSet(set)) => set.name.as_str(),
        _ => "",
    };
    let replaced = match &request.verb {
        Some(Verb::ReplaceDisk(replace)) => state.member_by_name(&replace.node),
        _ => None,
    };
    let other_disk = replaced.and_then(|member| other_disk(member.id, cx));
    Seen {
        epoch: state.epoch().0,
        pack: state.cancellable().map_or(0, |id| id.0),
        packs_changed: state.packs_changed(),
        pause_changed: state.pause_changed(),
        setting_changed: state.setting_changed(setting),
        members_changed: state.members_changed(),
        other_disk: other_disk.map_or(Bytes::new(), |disk| disk.uuid.to_vec().into()),
    }
}

fn is_ours(request_id: &Asked, cx: &Context) -> bool {
    request_id.node == cx.setup.id.0 && request_id.boot == cx.setup.boot.0
}

impl AdminRequestHandler {
    pub fn has_open(&self) -> bool {
        !self.open.is_empty()
    }

    /// Handles an administrator's request. If this node cannot answer it alone, the request waits for the Raft leader.
    pub fn on_admin(&mut self, request: u64, message: AdminRequest, own: &Beat, cx: &mut Context) {
        if !matches!(message.verb, Some(Verb::Status(_)))
            && let Some(why) = knows_no_decision(cx)
        {
            let outcome = Outcome::Elsewhere.into();
            return cx.answer_request(request, AdminReply { outcome, ..refusal(message.id, why) });
        }
        if let Some(reply) = answer_here(&message, own, cx) {
            return cx.answer_request(request, reply);
        }
        if self.open.len() >= OPEN_MAX {
            let why = "too many requests wait for the Raft leader; try again later";
            return cx.answer_request(request, refusal(message.id, why));
        }
        self.count += 1;
        let seen = seen(&message, cx);
        let forwarded = RetryTimer::default();
        let open =
            PendingAdminRequest { request, message, seen, since: cx.now, given: None, forwarded };
        self.open.insert(self.count, open);
    }

    /// Gives each request to the leader, unless an earlier leader may still carry it out.
    pub fn poll_admin(&mut self, own: &Beat, cx: &mut Context) {
        let numbers: Vec<u64> = self.open.keys().copied().collect();
        for number in numbers {
            let open = self.open.get_mut(&number).expect("it is open");
            let waited_ms = cx.now.since_ms(open.since);
            let raft = cx.raft.driver();
            let newest_term = if !mutant!(GivenTwice) { raft.applied_term() } else { raft.term() };
            let may_submit = open.given.is_none_or(|term| newest_term > term);
            match raft.leader() {
                _ if waited_ms >= REQUEST_FORGOTTEN_MS => {
                    self.open.remove(&number);
                }
                Some(leader) if may_submit => self.give(number, leader, own, cx),
                Some(_) if mutant!(ForwardedOnce) => {}
                Some(leader) if leader != cx.setup.id && open.given == Some(raft.term()) => {
                    open.forward(number, leader, cx)
                }
                None if may_submit
                    && waited_ms >= LEADER_WAIT_MS + speed::ms_for(Steps::RAFT_ELECTION, cx) =>
                {
                    let why = "the nodes have no Raft leader: fewer than a majority can reach each other. Start the \
                        missing nodes; `packmaster ctl status` lists them";
                    self.tell(number, Err(Rejection::soon(why)), cx);
                }
                _ => {}
            }
        }
    }

    fn give(&mut self, number: u64, leader: NodeId, own: &Beat, cx: &mut Context) {
        let open = self.open.remove(&number).expect("it is open");
        self.count += 1;
        let number = self.count;
        let given = Some(cx.raft.driver().term());
        let open = PendingAdminRequest { given, forwarded: RetryTimer::default(), ..open };
        let open = self.open.entry(number).or_insert(open);
        if leader != cx.setup.id {
            return open.forward(number, leader, cx);
        }
        let message = open.message.clone();
        if let Some(done) = answer_as_leader(own_asked(number, cx), message, &open.seen, own, cx) {
            self.tell(number, done, cx);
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
        let answer = self.heard.once(term, &request_id, || {
            let done = answer_as_leader(request_id, request.clone(), &seen, own, cx)?;
            Some(rejection::answer(&request, done).encode_to_vec().into())
        });
        if let Some(reply) = answer {
            let reply = AdminForwardReply { asked: Some(request_id), reply, term };
            cx.send(from, Kind::AdminForwardReply(reply));
        }
        Ok(())
    }

    fn tell(&mut self, number: u64, done: Result<String, Rejection>, cx: &mut Context) {
        let Some(open) = self.open.remove(&number) else { return };
        cx.answer_request(open.request, rejection::answer(&open.message, done));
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
        let fits =
            |open: &PendingAdminRequest| open.given == Some(term) && open.message.id == reply.id;
        if is_ours(&request_id, cx)
            && self.open.get(&request_id.number).is_some_and(fits)
            && let Some(open) = self.open.remove(&request_id.number)
        {
            cx.answer_request(open.request, reply);
        }
        Ok(())
    }

    /// A command that an administrator has requested was applied. `outdated`: it was decided in an older epoch. If it
    /// was refused for that reason, the next leader gets the request again.
    pub fn on_asked_applied(
        &mut self,
        command: &Command,
        outdated: bool,
        applied: &ApplyOutcome,
        cx: &mut Context,
    ) {
        let Command { asked: Some(request_id), kind: Some(kind), .. } = command else { return };
        if !is_ours(request_id, cx) {
            return;
        }
        match applied {
            ApplyOutcome::Changed => self.tell(request_id.number, Ok(what_was_done(kind, cx)), cx),
            ApplyOutcome::Refused(_) if outdated => {
                if let Some(open) = self.open.get_mut(&request_id.number) {
                    open.given = None;
                }
            }
            ApplyOutcome::Refused(refusal) => {
                let Some(open) = self.open.get(&request_id.number) else { return };
                let declined = Rejection::by_state(with_remedy(refusal), &open.seen, cx);
                self.tell(request_id.number, Err(declined), cx);
            }
        }
    }

    /// Answers the requests that were given to leaders with "outcome unknown": the leader's snapshot has replaced a
    /// part of the log, so this node cannot learn their results.
    pub fn on_log_skipped(&mut self, cx: &mut Context) {
        for (_, open) in self.open.extract_if(.., |_, open| open.given.is_some()) {
            let message =
                "this node was too far behind to learn the result: see `packmaster ctl history`";
            let outcome = Outcome::Unknown.into();
            let reply = AdminReply { outcome, ..reply(open.message.id, Err(message.into())) };
            cx.answer_request(open.request, reply);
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
