//! Requests that change the members: `ctl member add`, `set`, `remove` and `replace`, and `ctl promote --accept-loss`.
//! The Raft leader answers them.

use packmaster_proto::admin::{AddMember, Promote, RemoveMember, ReplaceDisk, SetMember};
use packmaster_proto::control::command::Kind as CommandKind;
use packmaster_proto::control::proxy_trouble::Cause;
use packmaster_proto::control::{
    Beat, DiskReplaced, LossAccepted, Member as MemberMessage, MemberAdded, MemberChange,
    MemberLeaves, MemberSet, Rejoin, Seen,
};

use super::maintenance::already_master;
use super::plan::{
    AdminRequestPlan, dry_run_command, member_formerly_named, member_named, was_removed,
};
use super::rejection::Rejection;
use crate::admin::advice::address_taken_text;
use crate::control::{Member, PROVISIONAL_ID_MIN, Refusal, Role, level_of_peer};
use crate::delays::NEWCOMER_MS;
use crate::failover::health::PeerLiveness;
use crate::node::state::{Context, consensus, members, missing_commits, peers};
use crate::policy::quorums::{self, VoterCounts};
use crate::types::{NodeId, Now};
use crate::versions::{Release, skips_a_release};

/// Plans `ctl member replace`. The old disk may have transactions that only one other voter has. So all other members
/// must be in sync, unless the old disk is known to be gone for good.
pub(super) fn plan_replace_disk(
    replace: &ReplaceDisk,
    asked_by: String,
    seen: &Seen,
    own: &Beat,
    cx: &Context,
) -> Result<AdminRequestPlan, Rejection> {
    let member = member_named(&replace.node, cx)?;
    let name = &member.name;
    let id = member.id;
    if let Some(beat) = peers::live_heartbeat(id, cx)
        && beat.report().sole_voter_copy.is_some()
        && cx.control.voters() != [id]
    {
        let effect = format!(
            "{name} would keep its data file as an orphan, and fetch all data from the others"
        );
        let kind = CommandKind::Rejoin(Rejoin { node: id.0, boot: beat.boot });
        return plan_or_dry_run(kind, replace.dry_run, effect, seen, cx);
    }
    let Some((was, disk)) = member.disk_uuid.zip(members::unexpected_disk_of(id, cx)) else {
        return plan_without_new_disk(member, seen, cx);
    };
    if !disk.may_replace_known_disk {
        return Err(Rejection::retry_soon(format!(
            "{name}'s disk still has a Raft log that the cluster does not know: {name} will set that log aside \
             automatically. Repeat this command in a few seconds"
        )));
    }
    if seen.other_disk[..] != disk.uuid {
        return Err(Rejection::retry_soon(format!(
            "the node that was asked does not see this disk of {name}: see `packmaster status`, and repeat the \
             request"
        )));
    }
    let behind = members::other_voters_out_of_sync(id, own, cx);
    let behind = Vec::from_iter(behind.into_iter().map(|id| cx.control.member_name(id)));
    if cx.control.voters() == [id] {
        return Err(format!(
            "only the old disk of {name} has all commits. If it is gone for good, `packmaster status` shows the \
             command for a rescue"
        ).into());
    }
    if !behind.is_empty() && !replace.force {
        return Err(Rejection::retry_soon(format!(
            "{} is not in sync, so the old disk of {name} may have transactions that only one other node has. Wait \
             until `packmaster status` shows all others in sync. If the old disk is gone for good, use --force \
             --reason TEXT: nothing that a majority has is lost",
            behind.join(" and ")
        )));
    }
    let was = was.to_vec().into();
    let disk_uuid = disk.uuid.to_vec().into();
    let reason = replace.reason.clone();
    let kind =
        CommandKind::DiskReplaced(DiskReplaced { node: id.0, was, disk_uuid, asked_by, reason });
    let effect = format!(
        "{name}'s new disk would be admitted, and fetch all data from the others. The old disk could not come back \
         without this command"
    );
    plan_or_dry_run(kind, replace.dry_run, cx.control.with_possible_loss(effect, id), seen, cx)
}

fn plan_without_new_disk(
    member: &Member,
    seen: &Seen,
    cx: &Context,
) -> Result<AdminRequestPlan, Rejection> {
    let Member { id, name, .. } = member;
    // A new process accepts connections before its first heartbeat has shown its disk.
    let is_running = peers::is_peer_alive(*id, cx) && cx.peers.health().heartbeat(*id).is_some()
        || *id == cx.setup.id;
    if is_running && cx.control.has_replaced_disk_of(*id) {
        return Ok(AdminRequestPlan::Already(format!(
            "{name} runs on the disk that was admitted last, and no newer one is waiting"
        )));
    }
    let now = if is_running { "runs on its first disk" } else { "does not answer" };
    let why = format!(
        "no new disk of {name} is waiting to be admitted: {name} {now}. To replace its disk, first start {name} with \
         an empty data directory"
    );
    Err(if is_running {
        why.into()
    } else if seen.other_disk.is_empty() {
        Rejection::retry_when_node_runs(why)
    } else {
        Rejection::retry_soon(why) // the node that was asked already hears from the new disk
    })
}

/// Plans `ctl promote --accept-loss`. It is allowed only if no voter that answers has its data, and the target has a
/// file that counts in an election.
pub(super) fn plan_accept_loss(
    promote: &Promote,
    asked_by: String,
    seen: &Seen,
    own: &Beat,
    cx: &Context,
) -> Result<AdminRequestPlan, Refusal> {
    let name = &promote.node;
    let id = member_named(&promote.node, cx)?.id;
    if let Some(plan) = already_master(id, own, cx) {
        return Ok(plan);
    }
    let view = consensus::controller_view(own, cx);
    let sound = |id: NodeId| view.live_heartbeat(id).filter(|beat| beat.quarantined.is_none());
    if let Some(voter) = cx.control.voters().into_iter().find(|id| sound(*id).is_some()) {
        let voter = cx.control.member_name(voter);
        return Err(format!(
            "{voter} is running and counts as a voter, so nothing needs to be discarded: see \
            `packmaster status`"
        )
        .into());
    }
    if seen.epoch != cx.control.epoch().0 {
        let why = "there was an election since this request was made: see `packmaster status`";
        return Err(why.into());
    }
    let is_current = |beat: &&Beat| {
        let both = beat.position.as_ref().zip(cx.control.generation());
        beat.takes_part && both.is_some_and(|(has, agreed)| has.base_hash[..] == agreed.base_hash.0)
    };
    let Some(beat) = sound(id).filter(is_current) else {
        return Err(format!(
            "{name} does not answer, or has no undamaged file of the current generation: see `packmaster ctl rescue \
             show --help`"
        ).into());
    };
    let has_more =
        |member: &&Member| sound(member.id).is_some_and(|theirs| theirs.order() > beat.order());
    if let Some(better) = cx.control.members().find(has_more) {
        return Err(format!(
            "{} has commits that {name} lacks. A rescue from its disk keeps them: packmaster ctl rescue show {}",
            better.name, better.peer
        ).into());
    }
    if !promote.force
        && !promote.dry_run
        && let Some(silent) = silent_voter_that_may_run(cx)
    {
        return Err(format!(
            "{} is silent, so it may just be cut off or suspended, and would continue to acknowledge commits. Make \
             sure that it has stopped, and repeat this with --force",
            cx.control.member_name(silent)
        ).into());
    }
    let after = seen.members_changed;
    let reason = promote.reason.clone();
    let accepted = LossAccepted { node: id.0, boot: beat.boot, after, asked_by, reason };
    let kind = CommandKind::LossAccepted(accepted);
    if !promote.dry_run {
        return Ok(AdminRequestPlan::For(kind));
    }
    let what = format!(
        "{name} would continue after seq {}. Every later commit would be lost, and nobody knows how many there are. \
         Make sure that the last master has stopped: if it is only cut off, it still acknowledges commits. Then repeat \
         this without --dry-run",
        beat.written_seq
    );
    dry_run_command(kind, what, cx)
}

fn silent_voter_that_may_run(cx: &Context) -> Option<NodeId> {
    cx.control.voters().into_iter().filter(|id| *id != cx.setup.id).find(|id| {
        let status = cx.peers.health().peer_status(*id, cx.setup.timing.silence_ms, cx.now);
        matches!(status, PeerLiveness::Silent { .. })
            && members::unexpected_disk_of(*id, cx).is_none()
    })
}

pub(super) fn plan_add_member(
    add: &AddMember,
    asked_by: String,
    seen: &Seen,
    own: &Beat,
    cx: &Context,
) -> Result<AdminRequestPlan, Rejection> {
    let name = &add.node;
    if let Some(member) = cx.control.member_by_name(name) {
        return plan_repeated_addition(add, member, cx);
    }
    let is_refused_by_proxy =
        own.report().troubled_proxies.iter().any(|proxy| proxy.cause() == Cause::FormerVoters);
    if is_refused_by_proxy || members::unknown_member(cx).is_some() {
        let leader = cx.control.member_name(cx.setup.id);
        return Err(format!(
            "{leader} seems to run on an old copy of its directory, and a new member would make a second cluster of \
             it: see `packmaster status` on the host of {leader}"
        ).into());
    }
    if cx.missing_commits.stops_commits() {
        return Err(missing_commits::REFUSAL.into());
    }
    let is_asking = |(member, heard): &&(MemberMessage, Now)| {
        member.name == *name && cx.now.since_ms(*heard) < NEWCOMER_MS
    };
    let Some((member, _)) = cx.members.join_candidates().values().find(is_asking) else {
        return Err(Rejection::retry_when_node_runs(format!(
            "no node named {name:?} is asking to join. Put the peer address of a member into `join` in the new node's \
             configuration, and start that node with an empty data directory. Then repeat this command"
        )));
    };
    if !add.peer.is_empty() && add.peer != member.peer {
        let peer = &member.peer;
        return Err(format!("{name} reports the peer address {peer}, and not {}", add.peer).into());
    }
    if let Some(owner) = member_at(&member.peer, cx) {
        let has_own_ca = cx.peers.builtin_ca_report().is_some();
        return Err(address_taken_text(&owner.name, &owner.peer, has_own_ca).into());
    }
    check_release_fits(member, cx)?;
    let role = if add.role.is_empty() { &member.role } else { &add.role };
    let id = if member.id < PROVISIONAL_ID_MIN { member.id } else { cx.control.last_node().0 + 1 };
    let effect = format!("{name} at {} would join as a {role}", member.peer);
    let member =
        Some(MemberMessage { id, role: role.into(), release: String::new(), ..member.clone() });
    let added =
        MemberAdded { member, asked_by, after: seen.members_changed, reason: add.reason.clone() };
    plan_or_dry_run(CommandKind::MemberAdded(added), add.dry_run, effect, seen, cx)
}

fn plan_repeated_addition(
    add: &AddMember,
    Member { id, name, role, peer, .. }: &Member,
    cx: &Context,
) -> Result<AdminRequestPlan, Rejection> {
    let role = role.name();
    if cx.control.is_leaving(*id) {
        return Err(format!("{name} is leaving the cluster: add it again afterwards").into());
    }
    if !(add.role.is_empty() || add.role == role) || !(add.peer.is_empty() || add.peer == *peer) {
        return Err(format!(
            "{name} is a member, but a {role} at {peer}: see `packmaster ctl member set --help`"
        )
        .into());
    }
    Ok(AdminRequestPlan::Already(format!("{name} is a member already")))
}

fn member_at<'a>(peer: &str, cx: &'a Context) -> Option<&'a Member> {
    cx.control.members().find(|member| member.peer.eq_ignore_ascii_case(peer))
}

/// A member that cannot apply the cluster's commands would stop, and then count against the majority.
fn check_release_fits(newcomer: &MemberMessage, cx: &Context) -> Result<(), Rejection> {
    let MemberMessage { name, release, .. } = newcomer;
    if level_of_peer(Release::of(release)) < cx.control.command_level() {
        return Err(format!(
            "{name} runs packmaster {release}, which lacks a command that the cluster has used: install {} on the host \
             of {name}, and start that node again",
            cx.setup.version
        ).into());
    }
    let beats = cx.control.members().filter_map(|member| cx.peers.health().heartbeat(member.id));
    let mut versions = beats.map(|beat| &beat.report().version).chain([&cx.setup.version]);
    let Some(other) = versions.find(|version| skips_a_release(version, release)) else {
        return Ok(());
    };
    Err(format!(
        "{name} runs packmaster {release}, and a member runs {other}. Versions may differ by one release: install \
         {other} on the host of {name}, and start that node again"
    ).into())
}

pub(super) fn plan_remove_member(
    remove: &RemoveMember,
    asked_by: String,
    seen: &Seen,
    own: &Beat,
    cx: &Context,
) -> Result<AdminRequestPlan, Rejection> {
    if was_removed(&remove.node, cx) {
        return Ok(AdminRequestPlan::Already(format!("{} was removed already", remove.node)));
    }
    let member = member_named(&remove.node, cx)?;
    let name = &member.name;
    let id = member.id;
    if cx.control.is_leaving(id) {
        return Ok(AdminRequestPlan::Already(format!("{name} is leaving already")));
    }
    if !remove.force {
        survives_without(id, name, own, cx)?;
    }
    let is_given_up = remove.force && id != cx.setup.id && !peers::is_peer_alive(id, cx);
    if !remove.dry_run && !is_given_up {
        check_ca_key_survives(id, name, cx)?;
    }
    let reason = remove.reason.clone();
    let leaves = MemberLeaves { node: id.0, asked_by, after: seen.members_changed, reason };
    let effect =
        cx.control.with_possible_loss(format!("{name} would leave the cluster, and then stop"), id);
    plan_or_dry_run(CommandKind::MemberLeaves(leaves), remove.dry_run, effect, seen, cx)
}

/// Refuses to remove the last member with the CA key. The node that was asked has normally passed the key on
/// (`plan_ca_key_handover`), but only the leader can tell if two removals each rely on the other's member.
fn check_ca_key_survives(id: NodeId, name: &str, cx: &Context) -> Result<(), Rejection> {
    let keeps_key = |id: NodeId| {
        let report = if id == cx.setup.id {
            cx.peers.builtin_ca_report()
        } else {
            cx.peers.health().heartbeat(id).and_then(|beat| beat.report().enrolment.as_ref())
        };
        report.is_some_and(|report| report.has_key) && !cx.control.is_leaving(id)
    };
    if !keeps_key(id) || cx.control.members().any(|other| other.id != id && keeps_key(other.id)) {
        return Ok(());
    }
    Err(Rejection::retry_soon(format!(
        "{name} alone has the CA key. Copy the key first: packmaster ctl authority --copy-to NODE"
    )))
}

pub(super) fn plan_set_member(
    set: &SetMember,
    asked_by: String,
    seen: &Seen,
    own: &Beat,
    cx: &Context,
) -> Result<AdminRequestPlan, Rejection> {
    let change = set.change.clone().unwrap_or_default();
    let renamed = member_formerly_named(&set.node, cx);
    let member = match renamed.filter(|member| change.name.as_ref() == Some(&member.name)) {
        Some(renamed) => renamed,
        None => member_named(&set.node, cx)?,
    };
    let name = &member.name;
    let id = member.id;
    if change == MemberChange::default() {
        return Err(format!("no change was specified for {name}: {MEMBER_SET_FLAGS_HINT}").into());
    }
    if change.role.is_some() && cx.control.is_leaving(id) {
        return Err(format!(
            "{name} is leaving the cluster, and that cannot be undone: add it again afterwards"
        )
        .into());
    }
    let changes = cx.control.changes_of(id, &change)?;
    if changes.is_empty() {
        let text = format!("nothing to change: {name} already has these values");
        return Ok(AdminRequestPlan::Already(text));
    }
    let steps_down = change.role.as_deref() == Some(Role::Learner.name())
        && (cx.control.voters().contains(&id) || cx.control.raft_voters().contains(&id));
    if steps_down && !set.force {
        survives_without(id, name, own, cx)?;
    }
    let is_away = |member: &&Member| {
        member.id != cx.setup.id && member.id != id && !peers::is_peer_alive(member.id, cx)
    };
    if change.name.is_some()
        && !set.force
        && let Some(away) = cx.control.members().find(is_away)
    {
        return Err(format!(
            "{} does not answer. With TLS, it would refuse a certificate with the new name until it learns of the \
             change. Start that node first, or use --force --reason TEXT",
            away.name
        )
        .into());
    }
    let owner = change.peer.as_ref().and_then(|peer| member_at(peer, cx));
    if let Some(Member { name: owner, peer, .. }) =
        owner.filter(|owner| owner.id != id && !set.force)
    {
        return Err(format!(
            "{peer} is the address of {owner}. Give {owner} its new address first, or remove it. If the two swap their \
             addresses, use --force --reason TEXT"
        )
        .into());
    }
    let moves = change.peer.as_ref().is_some_and(|peer| *peer != member.peer);
    if moves && (id == cx.setup.id || peers::is_peer_alive(id, cx)) && !set.force {
        return Err(format!(
            "{name} is still running, and answers at {}. Two processes of one member would endanger the data: stop it \
             first. If both addresses lead to the same process, use --force --reason TEXT",
            member.peer
        )
        .into());
    }
    let after = seen.members_changed;
    let reason = set.reason.clone();
    let command = MemberSet { node: id.0, asked_by, after, reason, change: Some(change) };
    let effect = format!("{name} would be changed: {changes}");
    plan_or_dry_run(CommandKind::MemberSet(command), set.dry_run, effect, seen, cx)
}

/// Refuses if, without this voter, the cluster would tolerate no failure at all, and would be worse off than now.
fn survives_without(id: NodeId, name: &str, own: &Beat, cx: &Context) -> Result<(), Rejection> {
    let view = consensus::controller_view(own, cx);
    let is_current = |id: &NodeId| view.catch_up(*id).is_current();
    let votes = |id: &NodeId| view.live_heartbeat(*id).is_some_and(|beat| beat.takes_part);
    let state = &cx.control;
    // Earlier requested changes count as complete, so that two changes cannot each rely on the other's member.
    let stays = |id: &NodeId| {
        !state.is_leaving(*id)
            && state.member(*id).is_some_and(|member| member.role != Role::Learner)
    };
    let survives = |without: Option<NodeId>, works: &dyn Fn(&NodeId) -> bool| {
        let [raft, data] = [state.raft_voters(), state.voters()].map(|mut voters| {
            voters.retain(|id| stays(id) && Some(*id) != without);
            voters
        });
        let may_shrink = state.may_shrink() && raft.iter().any(|id| state.is_witness(*id));
        let raft = VoterCounts::count(&raft, votes);
        quorums::tolerated_failures(raft, VoterCounts::count(&data, works), may_shrink)
    };
    // During an election, and until the next heartbeats, no voter is in sync. So those that vote are counted instead.
    let (when, works): (_, &dyn Fn(&NodeId) -> bool) = match survives(None, &is_current) {
        Some(_) if state.is_open() => ("now", &is_current),
        _ => ("once its voters are in sync,", &votes),
    };
    let now = survives(None, works);
    let then = survives(Some(id), works);
    // `Some(n)`: the cluster survives n failures. None: it takes no commits even without a failure.
    if then < now && then < Some(1) {
        let describe = |failures: Option<usize>| match failures {
            None => "would take no commits".to_owned(),
            Some(0) => "survives no failure".to_owned(),
            Some(1) => "survives one failure".to_owned(),
            Some(more) => format!("survives {more} failures"),
        };
        let why = format!(
            "{when} the cluster {}; without {name} it {}. Add another node first, or use --force --reason TEXT",
            describe(now),
            describe(then)
        );
        return Err(if is_changing(own, cx) { Rejection::retry_soon(why) } else { why.into() });
    }
    Ok(())
}

/// Whether a member that answers has not reached its role yet, or is a voter that is not in sync. Also true whenever no
/// master is serving.
fn is_changing(own: &Beat, cx: &Context) -> bool {
    let view = consensus::controller_view(own, cx);
    let state = &cx.control;
    let has_its_role = |member: &Member, beat: &Beat| {
        let has_data = state.voters().contains(&member.id) && (beat.in_step || beat.open);
        let counts = beat.takes_part && state.raft_voters().contains(&member.id);
        member.role == Role::Learner || (counts && (has_data || member.role == Role::Witness))
    };
    let lacks_role = |member: &Member| {
        view.live_heartbeat(member.id).is_some_and(|beat| !has_its_role(member, beat))
    };
    !state.is_open() || state.members().any(lacks_role)
}

/// Plans a change of the members. A dry run only checks the command, and answers with `effect`.
fn plan_or_dry_run(
    kind: CommandKind,
    is_dry_run: bool,
    effect: String,
    seen: &Seen,
    cx: &Context,
) -> Result<AdminRequestPlan, Rejection> {
    if !is_dry_run {
        return Ok(AdminRequestPlan::For(kind));
    }
    dry_run_command(kind, effect, cx).map_err(|why| Rejection::from_state_machine(why, seen, cx))
}

const MEMBER_SET_FLAGS_HINT: &str = "use --name, --role, --priority, --may-be-master, --peer, --durus or --http \
    (`packmaster ctl member set --help`)";

pub(super) fn member_set_reply_text(set: &MemberSet) -> String {
    if let Some(name) = set.change.as_ref().and_then(|change| change.name.as_deref()) {
        return format!(
            "the member is called {name} now. Its old name stays valid in its configuration and its certificate until \
             it starts with the new name. If the nodes are configured by hand, also correct the name in their \
             [[member]] lists: a node with a new disk relies on that list"
        );
    }
    match set.change.as_ref().and_then(|change| change.role.as_deref()) {
        Some(role) => format!(
            "the node becomes a {role}, step by step. `packmaster ctl member list` shows when that is complete"
        ),
        None => "the member is changed".into(),
    }
}
