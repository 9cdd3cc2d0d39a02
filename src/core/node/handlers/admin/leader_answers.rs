//! Requests that only the Raft leader can decide.
//!
//! Only the state machine compares a request with what was seen: entries that are already in the log may change the
//! state before the request is applied.

use packmaster_proto::admin::admin_request::Verb;
use packmaster_proto::admin::{AdminRequest, PackVerb};
use packmaster_proto::control::command::Kind as CommandKind;
use packmaster_proto::control::{Asked, Beat, HookRan, PackCancel, PackStart, Seen};

use super::maintenance::{self, plan_drain, plan_pause, plan_scheduled_promote};
use super::members::{
    member_set_reply_text, plan_accept_loss, plan_add_member, plan_remove_member,
    plan_replace_disk, plan_set_member,
};
use super::plan::{AdminRequestPlan, Success, member_named};
use super::rejection::Rejection;
use super::restore;
use super::settings::{self, plan_archive_restart, plan_setting_changes};
use crate::admin::status::catch_up::lag_text;
use crate::control::Refusal;
use crate::failover::controller::{PromoteRequest, may_promote};
use crate::node::state::{Context, Event, consensus};
use crate::policy::pack_start::Purpose;
use crate::types::{Epoch, NodeId};

/// Carries out a request on the leader. None: a command was proposed, and the log will show the result.
pub(super) fn answer_as_leader(
    request_id: Asked,
    request: AdminRequest,
    seen: &Seen,
    own: &Beat,
    cx: &mut Context,
) -> Option<Result<Success, Rejection>> {
    let asked_by = request.asked_by;
    let decided = match request.verb {
        Some(Verb::ReplaceDisk(replace)) => plan_replace_disk(&replace, asked_by, seen, own, cx),
        Some(Verb::AddMember(add)) => plan_add_member(&add, asked_by, seen, own, cx),
        Some(Verb::RemoveMember(remove)) => plan_remove_member(&remove, asked_by, seen, own, cx),
        Some(Verb::SetMember(set)) => plan_set_member(&set, asked_by, seen, own, cx),
        Some(Verb::Promote(promote)) if !promote.accept_loss => {
            plan_promotion(promote, asked_by, seen, own, cx).map_err(Rejection::from)
        }
        Some(Verb::Pack(pack)) => plan_pack_request(pack.verb(), asked_by, seen, own, cx),
        Some(Verb::Restore(restore)) => restore::plan_restore(restore, asked_by, seen, own, cx),
        Some(Verb::Drain(drain)) => plan_drain(drain, asked_by, seen, own, cx),
        verb => {
            plan_other_request(verb, &request_id, asked_by, seen, own, cx).map_err(Rejection::from)
        }
    };
    match decided {
        Ok(AdminRequestPlan::Already(text)) => Some(Ok(Success::Unchanged(text))),
        Ok(AdminRequestPlan::Answer(text)) => Some(Ok(Success::Done(text))),
        Ok(AdminRequestPlan::For(kind)) => {
            let done = success_message(&kind, cx);
            match consensus::propose_admin_command(request_id, kind, cx) {
                Ok(()) if !mutant!(SaidBeforeDone) => None,
                Ok(()) => Some(Ok(Success::Done(done))),
                Err(why) => Some(Err(Rejection::retry_soon(why))),
            }
        }
        Err(why) => Some(Err(why)),
    }
}

/// Plans the requests that need a Raft command, and whose refusals `ctl` never repeats.
fn plan_other_request(
    verb: Option<Verb>,
    request_id: &Asked,
    asked_by: String,
    seen: &Seen,
    own: &Beat,
    cx: &Context,
) -> Result<AdminRequestPlan, Refusal> {
    match verb {
        Some(Verb::Promote(promote)) if promote.accept_loss => {
            plan_accept_loss(&promote, asked_by, seen, own, cx)
        }
        Some(Verb::SetPause(pause)) => plan_pause(&pause, asked_by, seen, cx),
        Some(Verb::NoteHook(hook)) => {
            let ran =
                HookRan { node: request_id.node, failed: hook.failed, text: hook.text, asked_by };
            Ok(AdminRequestPlan::For(CommandKind::HookRan(ran)))
        }
        Some(Verb::SchedulePromote(promote)) => {
            plan_scheduled_promote(promote, asked_by, seen, own, cx)
        }
        Some(Verb::ConfigSet(set)) => plan_setting_changes(&[set], &asked_by, seen, cx),
        Some(Verb::ConfigApply(file)) => plan_setting_changes(&file.settings, &asked_by, seen, cx),
        Some(Verb::RestartArchive(_)) => plan_archive_restart(&asked_by, seen, cx),
        _ => Err(
            "the Raft leader does not know this command: is this packmaster newer than the node?"
                .into(),
        ),
    }
}

fn plan_promotion(
    promote: packmaster_proto::admin::Promote,
    asked_by: String,
    seen: &Seen,
    own: &Beat,
    cx: &mut Context,
) -> Result<AdminRequestPlan, Refusal> {
    let target = member_named(&promote.node, cx)?.id;
    match maintenance::already_master(target, own, cx) {
        Some(plan) => Ok(plan),
        None => request_promotion(promote, asked_by, seen, own, cx).map(AdminRequestPlan::Answer),
    }
}

fn request_promotion(
    promote: packmaster_proto::admin::Promote,
    asked_by: String,
    seen: &Seen,
    own: &Beat,
    cx: &mut Context,
) -> Result<String, Refusal> {
    let target = member_named(&promote.node, cx)?.id;
    may_promote(&consensus::controller_view(own, cx), target, promote.force)?;
    let epoch = Epoch(seen.epoch);
    let present = cx.control.epoch();
    if epoch != present && !mutant!(LatePromoteTaken) {
        return Err(format!(
            "the request was made in epoch {epoch}, and now it is epoch {present}: see `packmaster status` for the \
             master, and repeat the request if {} should still take over",
            promote.node
        )
        .into());
    }
    let catch_up = consensus::controller_view(own, cx).catch_up(target);
    let lag = describe_lag(target, cx);
    if promote.dry_run && !catch_up.is_current() {
        let lag = lag_text(&promote.node, catch_up);
        return Ok(format!(
            "{lag}. It would take over only when it has caught up, and the promote would be cancelled if its gap has \
             not shrunk for a minute"
        ));
    }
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
    cx.emit(Event::PromoteAsked(PromoteRequest { target, asked_by, why }, epoch));
    cx.request_controller_run();
    let backlog = catch_up.backlog().map_or_default(|backlog| format!(" ({})", backlog.text()));
    Ok(format!("{} takes over as soon as it has nearly caught up{backlog}", promote.node))
}

fn describe_lag(target: NodeId, cx: &Context) -> String {
    let seq = |id: NodeId| {
        if id == cx.setup.id {
            cx.file.durable().seq.0
        } else {
            let position = cx.peers.health().heartbeat(id).and_then(|beat| beat.position.as_ref());
            position.and_then(|position| position.tip.as_ref()).map_or(0, |tip| tip.seq)
        }
    };
    let newest = cx.control.members().map(|member| seq(member.id)).max().unwrap_or(0);
    match newest.saturating_sub(seq(target)) {
        0 => "it is up to date".into(),
        behind => format!("it is {behind} transactions behind, which it fetches first"),
    }
}

fn plan_pack_request(
    verb: PackVerb,
    asked_by: String,
    seen: &Seen,
    own: &Beat,
    cx: &Context,
) -> Result<AdminRequestPlan, Rejection> {
    match verb {
        PackVerb::Start => {
            let view = consensus::controller_view(own, cx);
            view.pack_facts().check_start(Purpose::Pack).map_err(Rejection::from_pack_check)?;
            let current = cx.control.generation().ok_or("there is no generation yet")?;
            let generation = current.number.next().0;
            let start = PackStart { generation, asked_by, after: seen.packs_changed };
            Ok(AdminRequestPlan::For(CommandKind::PackStart(start)))
        }
        PackVerb::Cancel => {
            if cx.control.cancellable().is_none() {
                return Ok(AdminRequestPlan::Already("no pack is in progress".into()));
            }
            if seen.pack == 0 {
                return Err("the node that was asked knew of no pack: see `packmaster status`, then try to cancel \
                    again".into());
            }
            let current = cx.control.generation().ok_or("there is no generation yet")?;
            let generation = current.number.next().0;
            let cancel =
                PackCancel { pack: seen.pack, generation, why: "asked for".into(), asked_by };
            Ok(AdminRequestPlan::For(CommandKind::PackCancel(cancel)))
        }
    }
}

/// The answer for the administrator who has requested this command.
pub(super) fn success_message(kind: &CommandKind, cx: &Context) -> String {
    match kind {
        CommandKind::PackStart(start) => format!("packing into generation {}", start.generation),
        CommandKind::PackCancel(cancel) => {
            format!("the pack into generation {} is cancelled", cancel.generation)
        }
        CommandKind::RestoreStart(restore) => format!(
            "restoring into generation {}",
            restore.start.as_ref().map_or(0, |start| start.generation)
        ),
        CommandKind::Pause(pause) => maintenance::pause_reply_text(pause),
        CommandKind::NodePause(pause) => maintenance::node_pause_reply_text(pause, cx),
        CommandKind::NodeDrain(drain) => maintenance::drain_reply_text(drain, cx),
        CommandKind::PromoteSchedule(schedule) => maintenance::schedule_reply_text(schedule, cx),
        CommandKind::MemberAdded(added) => format!(
            "{} is joining. `packmaster ctl member list` shows its progress",
            added.member.as_ref().map_or("", |member| &member.name)
        ),
        CommandKind::MemberLeaves(leaves) => {
            let text = "the node is leaving, and exits once the others continue without it. `packmaster ctl member \
                        list` shows its progress";
            cx.control.with_possible_loss(text.into(), NodeId(leaves.node))
        }
        CommandKind::MemberSet(set) => member_set_reply_text(set),
        CommandKind::Rejoin(_) => {
            "the node is readmitted: it keeps its data file as an orphan, which `packmaster ctl \
            orphans list` shows, and fetches all data from the others"
                .into()
        }
        CommandKind::DiskReplaced(replaced) => {
            let text = "the new disk is admitted: the node fetches what it needs from the others, and counts from the \
                        next election on, which can take up to a minute. `packmaster status --watch` shows its \
                        progress";
            cx.control.with_possible_loss(text.into(), NodeId(replaced.node))
        }
        CommandKind::Setting(setting) => settings::reply_text(std::slice::from_ref(setting)),
        CommandKind::SettingBatch(batch) => settings::reply_text(&batch.changes),
        _ => "done".into(),
    }
}
