//! Drives Raft on this node: messages, proposals, snapshots and compaction.

use packmaster_proto::control::command::Kind as CommandKind;
use packmaster_proto::control::peer_message::Kind;
use packmaster_proto::control::{
    Asked, Beat, Command, FenceCommand, Member as MemberMessage, MemberUp, OddityKind, Propose,
    RaftMessage, RaftRecord, SnapshotPlace,
};
use prost::Message;

use super::leadership::{forget_dead_leader_on_vote, yield_to_better_candidate};
use crate::control::{self, INSTALL_NEWER, Refusal, Settings, State};
use crate::delays::{COMMIT_INDEX_WAIT_MS, PROPOSE_AGAIN_MS, RetryTimer};
use crate::failover::controller::ControllerView;
use crate::failover::speed::Steps;
use crate::milestones::{self, DecisionMilestone, Milestone};
use crate::node::state::{
    AMNESIA_REMEDY, Act, Action, Context, HandlerResult, VotingEligibilityChange, consensus,
    refuse, speed, voter,
};
use crate::plausible::{ImplausibleNumber, PeerClaimKind};
use crate::raft::{Driver, DriverError, HEARTBEAT_MESSAGE_TYPE, RaftOutput, SYNCS_PER_RECORD};
use crate::storage::DiskError;
use crate::types::NodeId;

/// The result of checking a number that a peer has sent.
pub type NumberCheck = Result<(), ImplausibleNumber>;

/// Gives a peer's message to Raft, unless this node must not take part or the message is implausible.
pub fn on_raft_message(from: NodeId, message: RaftMessage, cx: &mut Context) -> HandlerResult {
    if message.from != from.0 {
        return refuse(format!("a Raft message of node {}, sent by node {from}", message.from));
    }
    let is_about_votes = Driver::is_about_votes(&message) && !mutant!(UnprovedVotes);
    if !voter::may(if is_about_votes { Act::Vote } else { Act::FollowRaftLog }, cx) {
        return Ok(());
    }
    let position = check_snapshot_position(&message);
    if !check_plausible(from, position, cx) || replaces_own_disk(&message, cx) {
        return Ok(());
    }
    forget_dead_leader_on_vote(&message, cx);
    match cx.raft.driver.step(&message) {
        Ok(()) => {
            if message.msg_type == HEARTBEAT_MESSAGE_TYPE {
                cx.peers.claims_mut().withdraw_claim(from, PeerClaimKind::RaftLogForgotten);
            }
            yield_to_better_candidate(&message, cx);
        }
        Err(DriverError::Disbelieved { implausible_number: number, .. }) => {
            report_implausible(from, &number.to_string(), cx)
        }
        Err(DriverError::Claimed { number, claim, .. }) => {
            return on_raft_claim(from, &message, claim, &number, cx);
        }
        Err(error @ DriverError::Contradicts { .. }) => {
            cx.peers.claims_mut().record_claim(from, PeerClaimKind::OtherLog, cx.now);
            report_implausible(from, &error.to_string(), cx);
        }
        Err(error) => return refuse(error),
    }
    Ok(())
}

/// Whether the message has the command that replaces this disk. The replaced disk must not acknowledge it: a node that
/// then votes for this disk must lack the command, so a majority must have it without this disk (model `raft_rejoin`).
fn replaces_own_disk(message: &RaftMessage, cx: &Context) -> bool {
    // The leader may send entries from before this disk was admitted. They are about earlier disks.
    let entries = message.entries.iter().filter(|entry| entry.index > cx.raft.driver.applied());
    let commands = entries.filter_map(|entry| Command::decode(&entry.data[..]).ok());
    commands.filter_map(|command| command.kind).any(|kind| match kind {
        CommandKind::DiskReplaced(replaced) => {
            replaced.node == cx.setup.id.0 && replaced.disk_uuid[..] != cx.setup.disk_uuid
        }
        _ => false,
    })
}

/// Handles a claim that a single message does not prove (see "Claims" in `plausible`).
fn on_raft_claim(
    from: NodeId,
    message: &RaftMessage,
    claim: PeerClaimKind,
    number: &ImplausibleNumber,
    cx: &mut Context,
) -> HandlerResult {
    if !cx.peers.claims_mut().record_claim(from, claim, cx.now) {
        let what = number.to_string();
        if claim != PeerClaimKind::RaftLogForgotten {
            report_implausible(from, &what, cx);
        } else if cx.peers.oddities_mut().record_oddity(from, OddityKind::Number, &what, cx.now) {
            slog::warn!(cx.log, "a peer sends what can't be true unless this disk was reset; it counts only if it is \
                repeated";
                "peer" => cx.control.member_name(from), "what" => what);
            cx.request_heartbeat();
        }
        return Ok(());
    }
    if claim == PeerClaimKind::FarAhead {
        return Ok(cx.raft.driver.step_claimed(message)?);
    }
    let name = cx.control.member_name(from);
    let why = format!(
        "its Raft log is behind what it has acknowledged: it acknowledged index {} to {name}, the Raft leader, and the \
         log ends at {}. The disk was reset or replaced. {AMNESIA_REMEDY}",
        number.peer_value, number.own_value
    );
    cx.voter.change_eligibility(VotingEligibilityChange::Forgot(why));
    slog::warn!(cx.log, "this node has forgotten what it acknowledged; it is quarantined";
        "why" => cx.voter.quarantine_reason());
    voter::write_rollback_markers(cx);
    Ok(())
}

/// Reports an implausible value from a peer in the log and in the status. The caller ignores the message.
pub fn report_implausible(from: NodeId, what: &str, cx: &mut Context) {
    if cx.peers.oddities_mut().record_oddity(from, OddityKind::Number, what, cx.now) {
        slog::error!(cx.log, "a peer sends what can't be true; the message is ignored";
            "node" => cx.control.member_name(from),
            "what" => what);
        cx.request_heartbeat();
    }
}

/// Returns whether a peer's number has passed its check, and reports it if not.
pub fn check_plausible(from: NodeId, check: NumberCheck, cx: &mut Context) -> bool {
    check.map_err(|number| report_implausible(from, &number.to_string(), cx)).is_ok()
}

/// The shell has noticed something unusual about a peer. An empty `what` means that the condition has ended.
pub fn on_peer_oddity(peer: NodeId, kind: OddityKind, what: &str, cx: &mut Context) {
    if what.is_empty() {
        return cx.peers.oddities_mut().remove_oddity(peer, kind);
    }
    if cx.peers.oddities_mut().record_oddity(peer, kind, what, cx.now) {
        let node = cx.control.member_name(peer);
        match kind {
            OddityKind::Stranger => {
                slog::warn!(cx.log, "another process claims to be a member; its connection is refused"; "node" => node,
                    "what" => what);
            }
            OddityKind::Configuration => {
                slog::warn!(cx.log, "a member has a different configuration"; "node" => node, "what" => what);
            }
            // The other kinds are logged by the code that detects them.
            _ => {}
        }
        cx.request_heartbeat();
    }
}

/// The shell has written the record with this number to the Raft log. If the write failed, the process exits.
pub fn on_raft_done(number: u64, result: Result<(), DiskError>, cx: &mut Context) {
    if let Some(since) = cx.raft.pending_write_since.take() {
        cx.tasks.record_sync_duration(cx.now.since_ms(since) / SYNCS_PER_RECORD, cx.now);
    }
    match result {
        Ok(()) => cx.raft.driver.persisted(number),
        Err(error) => cx.fail(&format!("the Raft log can't be written: {error}")),
    }
    // A member that leaves waits until this node has stored its departure.
    if cx.control.members().any(|member| cx.control.is_leaving(member.id)) {
        cx.request_heartbeat();
    }
}

/// Encodes a snapshot: the replicated state, and the Raft index and term at which it was taken.
pub fn encode_state_snapshot(cx: &Context) -> Vec<u8> {
    let raft_index = cx.raft.driver.applied();
    let raft_term = cx.raft.driver.applied_term();
    let place = SnapshotPlace { raft_index, raft_term };
    [cx.control.encode(), place.encode_to_vec()].concat()
}

/// Replaces the applied entries by a snapshot, if there are many of them or the members have changed.
pub fn compact_raft_log_if_due(cx: &mut Context) {
    let applied = cx.raft.driver.applied();
    let is_long = applied >= cx.raft.compacted_index + cx.setup.timing.raft_compact_every;
    // A later start knows the members from the snapshot, whatever its configuration says by then.
    let has_new_members = cx.control.members_changed() > cx.raft.compacted_index;
    if is_long || has_new_members {
        cx.raft.compacted_index = applied;
        let snapshot = encode_state_snapshot(cx);
        cx.raft.driver.compact(applied, snapshot);
    }
}

/// Creates a command that is based on the state as this node has applied it.
fn new_command(kind: CommandKind, cx: &Context) -> Command {
    // The age of an old generation counts from the election of the next one.
    let may_switch = matches!(kind, CommandKind::Elect(_)) && cx.control.pack().is_some();
    let at_wall_us = if may_switch { cx.clock.wall_us_for_new_item() } else { cx.now.wall_us };
    control::command(cx.control.epoch(), at_wall_us, cx.setup.id, kind)
}

/// On the leader: proposes a command for an administrator who waits for the result. After an error the command is
/// not in the log and never will be.
pub fn propose_admin_command(
    origin: Asked,
    kind: CommandKind,
    cx: &mut Context,
) -> Result<(), Refusal> {
    let command = Command { asked: Some(origin), ..new_command(kind, cx) };
    propose_as_leader(&command, cx)
}

fn propose_as_leader(command: &Command, cx: &mut Context) -> Result<(), Refusal> {
    check_members_know_command(command, cx)?;
    // This ensures that a node with a change of the members in its log knows that the previous change is committed
    // (`raft::driver`).
    let appended = if changes_members(command) && !cx.raft.driver.is_up_to_date() {
        Err(DriverError::Busy)
    } else {
        cx.raft.has_new_proposal = true;
        cx.raft.driver.propose(command.encode_to_vec())
    };
    appended.map_err(|error| format!("{error}; try again").into())
}

/// Refuses a command that the version of a member may not know (`control::levels`).
pub fn check_members_know_command(command: &Command, cx: &Context) -> Result<(), Refusal> {
    let known = |id| {
        if id == cx.setup.id {
            Some(cx.setup.command_level)
        } else {
            cx.peers.health().heartbeat(id).map(|beat| beat.command_level)
        }
    };
    let Some(member) = cx.control.member_lacking_level(command.level, known) else { return Ok(()) };
    let why = format!(
        "{} does not answer, or runs a version that does not know this command: see `packmaster ctl upgrade check`",
        member.name
    );
    Err(why.into())
}

/// On the leader: takes a command from any node. `ControllerRunner` first checks a request for a pack.
pub fn queue_or_propose_command(command: Command, cx: &mut Context) {
    match &command.kind {
        Some(CommandKind::PackStart(_)) => cx.raft.unchecked_pack_requests.push(command),
        _ => propose_unless_in_log(&command, cx),
    }
}

/// Proposes a command. If that fails, its sender proposes it again, until the state shows the effect.
pub fn propose_unless_in_log(command: &Command, cx: &mut Context) {
    // On a slow disk, each repetition would delay the next command by a record of the log.
    let is_in_log = unapplied_commands(cx).any(|earlier| is_repeated_by(&earlier, command));
    if is_in_log && !mutant!(ProposalsPileUp) {
        return;
    }
    if let Err(error) = propose_as_leader(command, cx) {
        slog::debug!(cx.log, "not proposed"; "why" => %error);
    }
}

fn unapplied_commands(cx: &Context) -> impl Iterator<Item = Command> {
    cx.raft.driver.unapplied_commands().into_iter().filter_map(|bytes| Command::decode(bytes).ok())
}

/// Whether `later` asks for the same as `earlier`. The steps of an election are repeated with newer details.
fn is_repeated_by(earlier: &Command, later: &Command) -> bool {
    use CommandKind::{Elect, Fence, Opened};
    let is_same_step = matches!(
        (&earlier.kind, &later.kind),
        (Some(Fence(_)), Some(Fence(_)))
            | (Some(Elect(_)), Some(Elect(_)))
            | (Some(Opened(_)), Some(Opened(_)))
    );
    earlier.on_epoch == later.on_epoch && (is_same_step || earlier.kind == later.kind)
}

/// The fence that is in this node's log, and will end the present epoch if Raft commits it.
pub fn unapplied_fence(cx: &Context) -> Option<FenceCommand> {
    let epoch = cx.control.epoch().0;
    unapplied_commands(cx).find_map(|command| match command.kind? {
        CommandKind::Fence(fence) if command.on_epoch == epoch => Some(fence),
        _ => None,
    })
}

pub fn log_new_decisions(before: &State, cx: &Context) {
    log_outvoted_bases(before, cx);
    if before.pack_again().is_none() && cx.control.pack_again().is_some() {
        slog::info!(cx.log, "pack: an election cancelled it; it starts again automatically");
    }
    let known = before.history().next_back().map_or(0, |entry| entry.number);
    for entry in cx.control.history().filter(|entry| entry.number > known) {
        let fencing = cx.control.pending_election().filter(|fencing| fencing.epoch == entry.epoch);
        let member = entry.node.and_then(|id| cx.control.member(id).or(before.member(id)));
        milestones::record_milestone(Milestone::Decided(Box::new(DecisionMilestone {
            number: entry.number,
            wall_us: entry.wall_us,
            epoch: entry.epoch,
            what: entry.kind_name.clone(),
            why: entry.why.clone(),
            asked_by: entry.asked_by.clone(),
            node: member.map(|member| member.name.clone()),
            clients_waited_us: entry.clients_waited_us,
            reason: fencing.map(|fencing| fencing.reason),
        })));
    }
}

fn log_outvoted_bases(before: &State, cx: &Context) {
    let known: Vec<_> = before.outvoted_builds().collect();
    for (node, odd) in cx.control.outvoted_builds().filter(|odd| !known.contains(odd)) {
        slog::error!(cx.log, "pack: a node's base was outvoted: check or replace its disk and memory"; "node" => node.0,
            "base" => %odd.base_hash);
    }
    let base = |state: &State| state.pack().and_then(|pack| Some((pack.id, pack.base_hash?)));
    if let (Some((id, old)), Some((same, new))) = (base(before), base(&cx.control))
        && id == same
        && old != new
    {
        slog::warn!(cx.log, "pack: two equal bases have outvoted the first"; "first" => %old, "agreed" => %new);
    }
}

pub fn controller_view<'a>(own_heartbeat: &'a Beat, cx: &'a Context) -> ControllerView<'a> {
    ControllerView {
        me: cx.setup.id,
        now: cx.now,
        state: &cx.control,
        health: cx.peers.health(),
        own_heartbeat,
        timing: &cx.setup.timing,
    }
}

/// Proposes a command if this node is the Raft leader, or sends it to the leader. The state shows whether it was
/// applied.
pub fn propose(kind: CommandKind, cx: &mut Context) {
    let command = new_command(kind, cx);
    match cx.raft.driver.leader() {
        Some(leader) if leader == cx.setup.id => queue_or_propose_command(command, cx),
        // An older leader would drop the parts that it does not know.
        Some(leader) if check_members_know_command(&command, cx).is_ok() => {
            cx.send(leader, Kind::Propose(Propose { command: Some(command) }));
        }
        _ => {}
    }
}

/// A peer asks this node, as the Raft leader, to propose a command.
pub fn on_propose(from: NodeId, propose: Propose, cx: &mut Context) -> HandlerResult {
    let mut command = propose.command.ok_or("propose without a command")?;
    if !cx.raft.driver.is_leader() || !consensus::check_peer_proposal(from, &command, cx)? {
        return Ok(());
    }
    // The command is decided here and now, so the leader's time counts: a time far ahead would stay in the state.
    // No administrator waits for its result.
    command.at_wall_us = cx.now.wall_us;
    command.by = from.0;
    command.asked = None;
    command.format = control::COMMAND_FORMAT;
    queue_or_propose_command(command, cx);
    Ok(())
}

/// Announces this node's disk, and what its configuration says about it, to the cluster through Raft.
pub fn announce_own_member_data(cx: &mut Context) {
    let Some(known) = cx.control.member(cx.setup.id) else { return };
    let me = &cx.setup.me;
    let is_announced = known.configured.as_ref().is_some_and(|configured| {
        configured.name == me.name
            && (&*configured.durus, &*configured.peer, &*configured.http)
                == (&*me.durus, &*me.peer, &*me.http)
            && (configured.priority, configured.may_be_master) == (me.priority, me.may_be_master)
    });
    let is_known = known.disk_uuid == Some(cx.setup.disk_uuid);
    if is_known && is_announced {
        return log_overridden_configuration(cx);
    }
    if !voter::may(Act::FollowRaftLog, cx) || !voter::may(Act::FollowEpoch, cx) {
        return;
    }
    if known.disk_uuid.is_some() && !is_known {
        return voter::quarantine_for_rollback("the cluster knows another disk under its id", cx);
    }
    if !cx.raft.member_up_sent.is_due(PROPOSE_AGAIN_MS, cx.now) || cx.raft.driver.leader().is_none()
    {
        return;
    }
    cx.raft.member_up_sent = RetryTimer::since(cx.now);
    let disk_uuid = bytes::Bytes::copy_from_slice(&cx.setup.disk_uuid);
    let member = MemberMessage { disk_uuid, ..cx.setup.me.clone() };
    propose(CommandKind::MemberUp(MemberUp { member: Some(member) }), cx);
}

/// Logs once which values administrators have set differently from this node's configuration.
fn log_overridden_configuration(cx: &mut Context) {
    let changed = cx.control.members_changed();
    if cx.raft.overrides_logged_index == Some(changed) {
        return;
    }
    cx.raft.overrides_logged_index = Some(changed);
    let me = cx.control.member(cx.setup.id).expect("this node is a member");
    let differs = me.differs_from_configuration();
    if !differs.is_empty() {
        slog::info!(cx.log, "`ctl member set` changed this node after its configuration was edited, so it overrides \
            the configuration";
            "changes" => differs);
    }
}

/// Replaces the state with the leader's snapshot. Returns the state before, or None if the snapshot is unusable and
/// this node stops.
pub fn install_state_snapshot(snapshot: &[u8], cx: &mut Context) -> Option<State> {
    let applied = cx.raft.driver.applied();
    let error = match State::decode(snapshot) {
        Ok(state) if state.applied() <= applied => {
            cx.raft.compacted_index = applied;
            voter::remove_rejoining_marker(cx);
            return Some(std::mem::replace(&mut cx.control, state));
        }
        Ok(state) => format!("its state is of index {}, and Raft is at {applied}", state.applied()),
        Err(error) => error.to_string(),
    };
    cx.fail(&format!("can't read the leader's snapshot: {error}"));
    None
}

pub fn known_command(index: u64, bytes: &[u8], cx: &mut Context) -> Option<Command> {
    let why = match Command::decode(bytes) {
        Ok(Command { level, .. }) if level > cx.setup.command_level => format!("level {level}"),
        Ok(command) if command.kind.is_some() => return Some(command),
        Ok(_) => "unknown kind".to_string(),
        Err(error) => error.to_string(),
    };
    // The other nodes apply the command. If this node skipped it, its state would differ from then on, and nothing
    // would show that.
    let version = &cx.setup.version;
    let why = format!(
        "the cluster has agreed on a command that this node's program (version {version}) does not know (Raft index \
         {index}: {why}): the program is older than the cluster's. {INSTALL_NEWER}"
    );
    cx.fail(&why);
    None
}

/// Returns Raft's pending work. During an election, entries follow each other at once and clients wait for each one. So
/// the commit index then gets no record of its own, which would delay them.
pub fn poll_raft_driver(cx: &mut Context) -> RaftOutput {
    if !cx.raft.driver.has_unwritten() {
        cx.raft.last_fully_written_time = cx.now;
    }
    let waits = cx.control.is_electing()
        && !cx.shutdown.is_stop_requested()
        && cx.now.since_ms(cx.raft.last_fully_written_time)
            < COMMIT_INDEX_WAIT_MS + speed::time_for_ms(Steps::ELECTION_OR_PACK_PHASE, cx);
    cx.raft.driver.let_commit_wait(waits);
    cx.raft.driver.poll()
}

/// Gives the shell a record for the Raft log, and sends messages that need not wait for it.
pub fn persist_record_and_send(
    persist: Option<(u64, RaftRecord)>,
    messages: Vec<RaftMessage>,
    cx: &mut Context,
) {
    if let Some((number, record)) = persist {
        cx.raft.pending_write_since = Some(cx.now);
        cx.actions.push(Action::RaftPersist { number, record });
    }
    if cx.voter.is_awaiting_raft_log() {
        return; // it has nothing to say in Raft yet
    }
    for message in messages {
        cx.send(NodeId(message.to), Kind::Raft(message));
    }
}

pub fn reload_cluster_settings(cx: &mut Context) {
    cx.settings = Settings::of(&cx.control);
}

fn changes_members(command: &Command) -> bool {
    use CommandKind::{MemberAdded, MemberLeaves, MemberSet, MemberStep};
    matches!(command.kind, Some(MemberAdded(_) | MemberLeaves(_) | MemberSet(_) | MemberStep(_)))
}

/// The data of a snapshot contains the Raft index and term at which it was taken. The message must name the same ones,
/// because they become the end of this node's log. With wrong ones, no leader could ever continue this log.
pub fn check_snapshot_position(message: &RaftMessage) -> NumberCheck {
    let Some(snapshot) = &message.snapshot else { return Ok(()) };
    let place = SnapshotPlace::decode(&snapshot.data[..]).unwrap_or_default();
    if place == SnapshotPlace::default() || mutant!(FarIndexBelieved) {
        return Ok(());
    }
    let both = [
        ("snapshot index", snapshot.index, place.raft_index),
        ("snapshot term", snapshot.term, place.raft_term),
    ];
    for (field, peer_value, own_value) in both {
        if peer_value != own_value {
            return Err(ImplausibleNumber { field, peer_value, own_value });
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests;
