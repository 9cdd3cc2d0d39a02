//! The Raft leader's answer to `ctl restore`.

use packmaster_proto::admin::Restore;
use packmaster_proto::control::command::Kind as CommandKind;
use packmaster_proto::control::{Beat, PackStart, RestoreStart, Seen};

use super::plan::{AdminRequestPlan, dry_run_command};
use super::rejection::Rejection;
use crate::control;
use crate::node::state::{Context, consensus};
use crate::policy::pack_start::Purpose;

pub(super) fn plan_restore(
    restore: Restore,
    asked_by: String,
    seen: &Seen,
    own: &Beat,
    cx: &Context,
) -> Result<AdminRequestPlan, Rejection> {
    let view = consensus::controller_view(own, cx);
    if cx.control.pack().is_some() && cx.control.restoring().is_none() {
        return Err("a pack is in progress. Cancel it with `packmaster ctl pack --cancel`, or wait for it with \
            `packmaster ctl pack --wait`, and then restore"
            .into());
    }
    let purpose = Purpose::Restore {
        bytes_max: restore.source.as_ref().and_then(|source| source.file_bytes),
    };
    view.pack_facts().check_start(purpose).map_err(Rejection::from_pack_check)?;
    let generation = cx.control.generation().ok_or("there is no generation yet")?.number.next().0;
    let start = Some(PackStart { generation, asked_by, after: seen.packs_changed });
    let kind = CommandKind::RestoreStart(RestoreStart { start, source: restore.source });
    if !restore.dry_run {
        return Ok(AdminRequestPlan::For(kind));
    }
    let command = control::command(cx.control.epoch(), 0, cx.setup.id, kind.clone());
    consensus::check_members_know_command(&command, cx)?;
    Ok(dry_run_command(kind, format!("the restore would create generation {generation}"), cx)?)
}
