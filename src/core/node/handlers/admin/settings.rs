//! Requests that change settings, on the Raft leader, and their answers.

use packmaster_proto::admin::ConfigSet;
use packmaster_proto::control::command::Kind;
use packmaster_proto::control::{Seen, Setting, SettingBatch};

use super::plan::AdminRequestPlan;
use crate::admin::listings::config;
use crate::control::Refusal;
use crate::control::settings::{ARCHIVE_RECIPIENT, ARCHIVE_URL, DEFAULT, DURABILITY, with_unit};
use crate::node::state::Context;
use crate::replication::quorum::Durability;

pub(super) fn plan_setting_changes(
    wanted: &[ConfigSet],
    asked_by: &str,
    seen: &Seen,
    cx: &Context,
) -> Result<AdminRequestPlan, Refusal> {
    let present = config::show("", &cx.control, cx.setup.keep_generations);
    let differences = present.differences(wanted)?;
    let changes = differences.iter().map(|it| change(&it.name, &it.wanted, asked_by, seen, cx));
    let mut changes = Vec::from_iter(changes);
    Ok(match (changes.len(), wanted) {
        (0, [ConfigSet { name, .. }]) => {
            let value = present.setting(name)?.typed_value();
            AdminRequestPlan::Already(format!("{name} is {value:?} already"))
        }
        (0, _) => AdminRequestPlan::Already("the settings have these values already".into()),
        // Release 0.9.0 knows this command.
        (1, _) => AdminRequestPlan::For(Kind::Setting(changes.remove(0))),
        _ => AdminRequestPlan::For(Kind::SettingBatch(SettingBatch { changes })),
    })
}

/// Turns the archive off and on in one command. The nodes forget what they know of it when its setting changes.
pub(super) fn plan_archive_restart(
    asked_by: &str,
    seen: &Seen,
    cx: &Context,
) -> Result<AdminRequestPlan, Refusal> {
    let url = cx.control.setting(ARCHIVE_URL).ok_or("this database has no archive")?;
    let changes = [DEFAULT, url].map(|value| change(ARCHIVE_URL, value, asked_by, seen, cx));
    Ok(AdminRequestPlan::For(Kind::SettingBatch(SettingBatch { changes: changes.into() })))
}

fn change(name: &str, value: &str, asked_by: &str, seen: &Seen, cx: &Context) -> Setting {
    // The asked node knew every change of this setting up to the last one that it has seen of any.
    let after = cx.control.setting_changed(name).min(seen.setting_changed);
    Setting { name: name.into(), value: value.into(), asked_by: asked_by.into(), after }
}

pub(super) fn reply_text(changes: &[Setting]) -> String {
    Vec::from_iter(changes.iter().map(describe)).join("\n")
}

fn describe(Setting { name, value, .. }: &Setting) -> String {
    let value = with_unit(name, value);
    match Durability::from_name(&value) {
        Some(durability) if name == DURABILITY => {
            format!("{name} is {value:?}: {}", durability.permits())
        }
        _ if name == ARCHIVE_RECIPIENT && value != DEFAULT => format!(
            "{name} is {value:?}. An existing archive gets a new full copy under this key. Its earlier states are not \
             encrypted again, so keep their key: `packmaster archive list` shows which key each range needs"
        ),
        _ => format!("{name} is {value:?}"),
    }
}
