//! Requests of administrators. Any node answers them, and forwards to the Raft leader what only the leader can decide.

use std::collections::BTreeMap;

use bytes::Bytes;
use packmaster_proto::admin::admin_request::Verb;
use packmaster_proto::admin::{AdminReply, AdminRequest, ConfigSet, Outcome, PackVerb};
use packmaster_proto::control::command::Kind as CommandKind;
use packmaster_proto::control::peer_message::Kind;
use packmaster_proto::control::{
    AdminForward, AdminForwardReply, Asked, Beat, Command, HookRan, PackCancel, PackStart,
    PeerView, Seen, Setting,
};
use prost::Message;
use serde::{Deserialize, Serialize};

use crate::admin::view::{ClusterView, LastBeat};
use crate::admin::{
    config, data_reply, done_reply, generations, history_reply, refusal, status_reply,
};
use crate::control::{self, ApplyOutcome, Member, Refusal, settings};
use crate::delays::{
    FORWARD_AGAIN_MS, LEADER_WAIT_MS, NEWCOMER_MS, REQUEST_FORGOTTEN_MS, RetryTimer,
};
use crate::failover::controller::{PromoteRequest, may_promote, preflight};
use crate::failover::health::PeerLiveness;
use crate::mutants::{self, Mutant};
use crate::node::handlers::admin::members::{
    ask_accept_loss, ask_add_member, ask_remove_member, ask_replace_disk, ask_set_member,
};
use crate::node::state::members::{believes_to_be_alone, other_disk, waiting_elsewhere};
use crate::node::state::{Context, Event, HandlerResult, consensus, time};
use crate::replication::quorum::Durability;
use crate::types::{Epoch, NodeId, Now};

mod forwarded;
mod maintenance;
mod members;
mod rejection;
mod restore;

use forwarded::ForwardedRequests;
use maintenance::{ask_drain, ask_pause, ask_schedule};
use members::what_was_set;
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
pub struct Admin {
    /// The last number in use. A request gets a new number each time it is given to a leader.
    count: u64,
    open: BTreeMap<u64, PendingAdminRequest>,
    heard: ForwardedRequests,
}

impl Admin {
    pub fn has_open(&self) -> bool {
        !self.open.is_empty()
    }
}

/// An administrator's request that is not answered yet.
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
    /// Sends the request to the leader of the present term, if that is due.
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

fn is_status(request: &AdminRequest) -> bool {
    matches!(request.verb, Some(Verb::Status(_)))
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

fn is_ours(asked: &Asked, cx: &Context) -> bool {
    asked.node == cx.setup.id.0 && asked.boot == cx.setup.boot.0
}

// Only the state machine compares a request with what was seen: entries that are already in the log may change the
// state before the request is applied.

fn ask_setting(
    set: ConfigSet,
    asked_by: String,
    seen: &Seen,
    cx: &Context,
) -> Result<AdminRequestPlan, Refusal> {
    let ConfigSet { name, value } = set;
    let checked = settings::canonical(&name, &value)?;
    let shown = checked.clone().unwrap_or_else(|| settings::DEFAULT.to_owned());
    if checked.as_deref() == cx.control.setting(&name) {
        return Ok(AdminRequestPlan::Already(format!("{name} is {shown:?} already")));
    }
    let after = seen.setting_changed;
    Ok(AdminRequestPlan::For(CommandKind::Setting(Setting { name, value: shown, asked_by, after })))
}

fn lag_of(target: NodeId, cx: &Context) -> String {
    let seq = |id: NodeId| {
        if id == cx.setup.id {
            cx.file.durable().seq.0
        } else {
            let position = cx.peers.health().beat(id).and_then(|beat| beat.position.as_ref());
            position.and_then(|position| position.tip.as_ref()).map_or(0, |tip| tip.seq)
        }
    };
    let newest = cx.control.members().map(|member| seq(member.id)).max().unwrap_or(0);
    match newest.saturating_sub(seq(target)) {
        0 => "it is up to date".into(),
        behind => format!("it is {behind} transactions behind, which it fetches first"),
    }
}

impl Admin {
    fn tell(&mut self, number: u64, done: Result<String, Rejection>, cx: &mut Context) {
        let Some(PendingAdminRequest { request, message, .. }) = self.open.remove(&number) else {
            return;
        };
        cx.answer_request(request, rejection::answer(&message, done));
    }

    /// The Raft leader has answered a request that this node passed on.
    pub fn on_admin_forward_reply(
        &mut self,
        forwarded: AdminForwardReply,
        cx: &mut Context,
    ) -> HandlerResult {
        let AdminForwardReply { asked, reply, term } = forwarded;
        let asked = asked.ok_or("an answer without a recipient")?;
        let reply = AdminReply::decode(reply)?;
        // A late answer of an earlier leader says nothing about what the present one does.
        let fits =
            |open: &PendingAdminRequest| open.given == Some(term) && open.message.id == reply.id;
        if is_ours(&asked, cx)
            && self.open.get(&asked.number).is_some_and(fits)
            && let Some(open) = self.open.remove(&asked.number)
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
        let (Some(asked), Some(kind)) = (&command.asked, &command.kind) else { return };
        if !is_ours(asked, cx) {
            return;
        }
        match applied {
            ApplyOutcome::Changed => self.tell(asked.number, Ok(what_was_done(kind, cx)), cx),
            ApplyOutcome::Refused(_) if outdated => {
                if let Some(open) = self.open.get_mut(&asked.number) {
                    open.given = None;
                }
            }
            ApplyOutcome::Refused(why) => {
                let Some(open) = self.open.get(&asked.number) else { return };
                let declined = Rejection::by_state(why.clone(), &open.seen, cx);
                self.tell(asked.number, Err(declined), cx);
            }
        }
    }

    /// Answers the requests that were given to leaders with "outcome unknown": the leader's snapshot has replaced a
    /// part of the log, so this node cannot learn their results.
    pub fn on_log_skipped(&mut self, cx: &mut Context) {
        let given = self.open.iter().filter(|(_, open)| open.given.is_some());
        let numbers: Vec<u64> = given.map(|(number, _)| *number).collect();
        for number in numbers {
            let open = self.open.remove(&number).expect("just seen");
            let message =
                "this node was too far behind to learn the result: see `packmaster ctl history`";
            let outcome = Outcome::Unknown.into();
            let reply = AdminReply { outcome, ..reply(open.message.id, Err(message.into())) };
            cx.answer_request(open.request, reply);
        }
    }
}

/// Answers requests that every node can answer.
fn answer_here(request: &AdminRequest, own: &Beat, cx: &Context) -> Option<AdminReply> {
    match request.verb.as_ref() {
        Some(Verb::Status(_)) => {
            let data = time::cluster_time(cx).unwrap_or_default().encode_to_vec().into();
            Some(AdminReply { data, ..status_reply(request.id, &cluster_view(own, cx)) })
        }
        Some(Verb::History(history)) => {
            let state = cx.control.message();
            Some(history_reply(request.id, &cx.setup.cluster, &state, history.number))
        }
        Some(Verb::ConfigShow(_)) => {
            let (cluster, keep) = (&cx.setup.cluster, cx.setup.keep_generations);
            Some(data_reply(request.id, &config::show(cluster, &cx.control.message(), keep)))
        }
        Some(Verb::Generations(_)) => {
            let told = generations::generations(&cluster_view(own, cx));
            Some(data_reply(request.id, &told))
        }
        Some(_) => None,
        None => Some(refusal(
            request.id,
            "the request contains no known command: is this packmaster newer than the node?",
        )),
    }
}

fn cluster_view(own: &Beat, cx: &Context) -> ClusterView {
    let me = cx.setup.id;
    let mut heard = BTreeMap::from([(me, LastBeat { beat: own.clone(), age_ms: 0 })]);
    let mut view = ClusterView {
        cluster: cx.setup.cluster.clone(),
        own: me,
        durability: cx.settings.durability.name().to_string(),
        state: cx.control.message(),
        raft_leader: cx.raft.driver().leader(),
        silence_ms: cx.setup.timing.silence_ms,
        beat_ms: cx.setup.timing.beat_ms,
        now_wall_us: cx.now.wall_us,
        ..ClusterView::default()
    };
    for id in cx.control.members().map(|member| member.id).filter(|id| *id != me) {
        if let Some((beat, at)) = cx.peers.health().peer(id).and_then(|peer| peer.beat.as_ref()) {
            heard.insert(id, LastBeat { beat: beat.clone(), age_ms: cx.now.since_ms(*at) });
        }
        if cx.peers.health().peer_status(id, cx.setup.timing.silence_ms, cx.now)
            == PeerLiveness::Refused
        {
            view.refused.insert(id);
        }
        if cx.peers.health().peer(id).is_some_and(|peer| !peer.unreachable) {
            view.accepting.insert(id);
        }
        if believes_to_be_alone(id, cx) {
            view.believe_to_be_alone.insert(id);
        }
    }
    let with_other_disks = cx
        .control
        .members()
        .filter_map(|member| Some((member.id, other_disk(member.id, cx)?.can_replace)));
    view.other_disks = with_other_disks.collect();
    let is_strange = |known: &PeerView| {
        known.node == me.0
            && !known.disk_uuid.is_empty()
            && known.disk_uuid[..] != cx.setup.disk_uuid
    };
    let mut led = heard.values().filter(|last| last.beat.raft_leader != 0);
    view.own_disk_is_strange = led.any(|last| last.beat.views.iter().any(is_strange));
    let asking = cx
        .members
        .newcomers()
        .values()
        .filter(|newcomer| cx.now.since_ms(newcomer.1) < NEWCOMER_MS);
    view.newcomers = asking.map(|(member, _)| member.clone()).collect();
    let moved = waiting_elsewhere(cx).filter(|(_, moved)| !moved.certified);
    view.moved = moved.map(|(member, moved)| (member.id, moved.peer.clone())).collect();
    view.heard = heard;
    view
}

// ---- the leader ----

/// Carries out a request on the leader. None: a command was proposed, and the log will show the result.
fn answer_as_leader(
    asked: Asked,
    request: AdminRequest,
    seen: &Seen,
    own: &Beat,
    cx: &mut Context,
) -> Option<Result<String, Rejection>> {
    let asked_by = request.asked_by;
    let decided = match request.verb {
        Some(Verb::ReplaceDisk(replace)) => ask_replace_disk(&replace, asked_by, seen, own, cx),
        Some(Verb::AddMember(add)) => ask_add_member(&add, asked_by, seen, cx),
        Some(Verb::RemoveMember(remove)) => ask_remove_member(&remove, asked_by, seen, own, cx),
        Some(Verb::SetMember(set)) => ask_set_member(&set, asked_by, seen, own, cx),
        Some(Verb::Promote(promote)) if !promote.accept_loss => {
            return Some(ask_promote(promote, asked_by, seen, own, cx).map_err(Rejection::from));
        }
        verb => ask_other(verb, &asked, asked_by, seen, own, cx).map_err(Rejection::from),
    };
    match decided {
        Ok(AdminRequestPlan::Already(done)) => Some(Ok(done)),
        Ok(AdminRequestPlan::For(kind)) => {
            let done = what_was_done(&kind, cx);
            let refused =
                consensus::propose_asked(asked, kind, cx).err().map(Rejection::soon).map(Err);
            let early = mutants::broken(Mutant::SaidBeforeDone);
            refused.or_else(|| early.then_some(Ok(done)))
        }
        Err(why) => Some(Err(why)),
    }
}

/// Plans the requests that need a Raft command and do not change the members.
fn ask_other(
    verb: Option<Verb>,
    asked: &Asked,
    asked_by: String,
    seen: &Seen,
    own: &Beat,
    cx: &Context,
) -> Result<AdminRequestPlan, Refusal> {
    match verb {
        Some(Verb::Promote(promote)) if promote.accept_loss => {
            ask_accept_loss(&promote, asked_by, seen, own, cx)
        }
        Some(Verb::Pack(pack)) => ask_pack(pack.verb(), asked_by, seen, own, cx),
        Some(Verb::Restore(restore)) => restore::ask(restore, asked_by, seen, own, cx),
        Some(Verb::SetPause(pause)) => ask_pause(&pause, asked_by, seen, cx),
        Some(Verb::NoteHook(hook)) => {
            let ran = HookRan { node: asked.node, failed: hook.failed, text: hook.text, asked_by };
            Ok(AdminRequestPlan::For(CommandKind::HookRan(ran)))
        }
        Some(Verb::Drain(drain)) => ask_drain(drain, asked_by, seen, own, cx),
        Some(Verb::SchedulePromote(promote)) => ask_schedule(promote, asked_by, seen, cx),
        Some(Verb::ConfigSet(set)) => ask_setting(set, asked_by, seen, cx),
        _ => Err(
            "the Raft leader does not know this command: is this packmaster newer than the node?"
                .into(),
        ),
    }
}

fn ask_promote(
    promote: packmaster_proto::admin::Promote,
    asked_by: String,
    seen: &Seen,
    own: &Beat,
    cx: &mut Context,
) -> Result<String, Refusal> {
    let target = member_named(&promote.node, cx)?.id;
    may_promote(&consensus::view(own, cx), target, promote.force)?;
    let (epoch, present) = (Epoch(seen.epoch), cx.control.epoch());
    if epoch != present && !mutants::broken(Mutant::LatePromoteTaken) {
        return Err(format!(
            "the request was made in epoch {epoch}, and now it is epoch {present}: see `packmaster ctl status` for the \
             master, and repeat the request if {} should still take over",
            promote.node
        )
        .into());
    }
    let lag = lag_of(target, cx);
    if promote.dry_run {
        return Ok(format!(
            "{} would take over: {lag}; clients of every node would wait for some milliseconds",
            promote.node
        ));
    }
    let why = if promote.reason.is_empty() {
        format!("{} was asked for", promote.node)
    } else {
        promote.reason
    };
    let asked = PromoteRequest { target, asked_by, why };
    cx.emit(Event::PromoteAsked(asked, epoch));
    cx.decide_soon();
    Ok(format!("{} takes over as soon as it has nearly caught up", promote.node))
}

fn member_named<'a>(name: &str, cx: &'a Context) -> Result<&'a Member, Refusal> {
    let names = || cx.control.members().map(|member| member.name.as_str()).collect::<Vec<_>>();
    let unknown = || format!("there is no member {name:?}; members are {}", names().join(", "));
    cx.control.member_by_name(name).ok_or_else(|| unknown().into())
}

/// Answers a dry run: whether the command would be refused, and if not, what it would do.
fn try_out(kind: CommandKind, what: String, cx: &Context) -> Result<AdminRequestPlan, Refusal> {
    let mut state = cx.control.clone();
    let command = control::command(state.epoch(), cx.now.wall_us, cx.setup.id, kind);
    match state.apply(state.applied() + 1, &command) {
        ApplyOutcome::Changed => Ok(AdminRequestPlan::Already(what)),
        ApplyOutcome::Refused(why) => Err(why),
    }
}

fn ask_pack(
    verb: PackVerb,
    asked_by: String,
    seen: &Seen,
    own: &Beat,
    cx: &Context,
) -> Result<AdminRequestPlan, Refusal> {
    match verb {
        PackVerb::Start => {
            preflight(&consensus::view(own, cx))?;
            let current = cx.control.generation().ok_or("there is no generation yet")?;
            let generation = current.number.next().0;
            let after = seen.packs_changed;
            Ok(AdminRequestPlan::For(CommandKind::PackStart(PackStart {
                generation,
                asked_by,
                after,
            })))
        }
        PackVerb::Cancel => {
            if cx.control.cancellable().is_none() {
                return Err("no pack is in progress".into());
            }
            if seen.pack == 0 {
                return Err("the node that was asked knew of no pack: see `packmaster ctl status`, then try to cancel \
                    again".into());
            }
            let current = cx.control.generation().ok_or("there is no generation yet")?;
            let (pack, generation) = (seen.pack, current.number.next().0);
            let why = "asked for".to_string();
            Ok(AdminRequestPlan::For(CommandKind::PackCancel(PackCancel {
                pack,
                generation,
                why,
                asked_by,
            })))
        }
    }
}

impl Admin {
    /// Handles an administrator's request. If this node cannot answer it alone, the request waits for the Raft leader.
    pub fn on_admin(&mut self, request: u64, message: AdminRequest, own: &Beat, cx: &mut Context) {
        if let Some(why) = knows_no_decision(cx).filter(|_| !is_status(&message)) {
            let outcome = Outcome::Elsewhere.into();
            let reply = AdminReply { outcome, ..refusal(message.id, why) };
            cx.answer_request(request, reply);
            return;
        }
        if let Some(reply) = answer_here(&message, own, cx) {
            cx.answer_request(request, reply);
            return;
        }
        if self.open.len() >= OPEN_MAX {
            let why = "too many requests wait for the Raft leader; try again later";
            cx.answer_request(request, refusal(message.id, why));
            return;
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
            let newest = if mutants::broken(Mutant::GivenTwice) {
                cx.raft.driver().term()
            } else {
                cx.raft.driver().applied_term()
            };
            let free = open.given.is_none_or(|term| newest > term);
            match cx.raft.driver().leader() {
                _ if waited_ms >= REQUEST_FORGOTTEN_MS => {
                    self.open.remove(&number);
                }
                Some(leader) if free => self.give(number, leader, own, cx),
                Some(_) if mutants::broken(Mutant::ForwardedOnce) => {}
                Some(leader)
                    if leader != cx.setup.id && open.given == Some(cx.raft.driver().term()) =>
                {
                    open.forward(number, leader, cx)
                }
                None if free && waited_ms >= LEADER_WAIT_MS => {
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
        let (number, given) = (self.count, Some(cx.raft.driver().term()));
        let open = PendingAdminRequest { given, forwarded: RetryTimer::default(), ..open };
        let open = self.open.entry(number).or_insert(open);
        if leader != cx.setup.id {
            return open.forward(number, leader, cx);
        }
        let (asked, message) = (own_asked(number, cx), open.message.clone());
        if let Some(done) = answer_as_leader(asked, message, &open.seen, own, cx) {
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
        let AdminForward { asked, request, term, seen } = forward;
        let asked = asked.ok_or("a request without a sender")?;
        let seen = seen.ok_or("a request that does not say what it acts on")?;
        let request = AdminRequest::decode(request)?;
        // If this node does not lead in that term, there is a later term or will be soon, and the asking node gives the
        // request to the leader of that term.
        if !cx.raft.driver().is_leader() || cx.raft.driver().term() != term {
            return Ok(());
        }
        let answer = self.heard.once(term, &asked, || {
            let done = answer_as_leader(asked, request.clone(), &seen, own, cx)?;
            Some(rejection::answer(&request, done).encode_to_vec().into())
        });
        if let Some(reply) = answer {
            let reply = AdminForwardReply { asked: Some(asked), reply, term };
            cx.send(from, Kind::AdminForwardReply(reply));
        }
        Ok(())
    }
}

/// What must be done to fulfil a request.
enum AdminRequestPlan {
    /// Nothing, since the state is as requested already.
    Already(String),
    For(CommandKind),
}

pub fn reply(id: u64, done: Result<String, Refusal>) -> AdminReply {
    match done {
        Ok(message) => done_reply(id, message, Vec::new()),
        Err(why) => refusal(id, why.0),
    }
}

/// The answer for the administrator who has requested this command.
fn what_was_done(kind: &CommandKind, cx: &Context) -> String {
    match kind {
        CommandKind::PackStart(start) => format!("packing into generation {}", start.generation),
        CommandKind::PackCancel(cancel) => {
            format!("the pack into generation {} is cancelled", cancel.generation)
        }
        CommandKind::RestoreStart(restore) =>
            format!("restoring into generation {}", restore.start.as_ref().map_or(0, |start| start.generation)),
        CommandKind::Pause(pause) => maintenance::paused(pause),
        CommandKind::NodePause(pause) => maintenance::node_paused(pause, cx),
        CommandKind::NodeDrain(drain) => maintenance::drained(drain, cx),
        CommandKind::PromoteSchedule(schedule) => maintenance::scheduled(schedule, cx),
        CommandKind::MemberAdded(added) => format!(
            "{} is joining. `packmaster ctl member list` shows its progress",
            added.member.as_ref().map_or("", |member| &member.name)
        ),
        CommandKind::MemberLeaves(_) => {
            "the node is leaving, and exits once the others continue without it. `packmaster ctl member list` shows \
             its progress".into()
        }
        CommandKind::MemberSet(set) => what_was_set(set),
        CommandKind::DiskReplaced(_) => "the new disk is admitted: the node fetches what it needs from the others, and \
            counts from the next election on, which can take up to a minute. `packmaster ctl status --watch` shows its \
            progress"
            .into(),
        CommandKind::Setting(Setting { name, value, .. }) => {
            let checked = settings::check(name, value).ok().flatten();
            let shown = checked.as_deref().unwrap_or(settings::DEFAULT);
            match Durability::from_name(shown).filter(|_| name == settings::DURABILITY) {
                Some(durability) => format!("{name} is {shown:?}: {}", durability.permits()),
                None if name == settings::ARCHIVE_RECIPIENT && checked.is_some() => format!(
                    "{name} is {shown:?}. An existing archive gets a new full copy under this key. Its earlier states \
                     are not encrypted again, so keep their key: `packmaster archive list` shows which key each range \
                     needs"
                ),
                None => format!("{name} is {shown:?}"),
            }
        }
        _ => "done".into(),
    }
}

#[cfg(test)]
mod tests;
