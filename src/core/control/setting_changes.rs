//! Commands that change settings. All changes of one command take effect, or none.

use packmaster_proto::control as pb;

use super::apply::{CommandResult, TEXT_BYTES_MAX, refuse_if, stale_change_reason};
use super::refusal::{refuse, refuse_as_outdated};
use super::state::{Role, State};
use super::{DecisionKind, settings};
use crate::next_step::ctl;
use crate::replication::quorum::Durability;
use crate::types::NodeId;

/// Limit for the archive's recipient keys, in bytes. A post-quantum public key alone has about 2,000 bytes.
const KEYS_MAX: usize = 8192;

impl State {
    pub(super) fn on_settings_changed(
        &mut self,
        at: u64,
        changes: &[pb::Setting],
    ) -> CommandResult {
        let count = changes.len();
        let fits = (1..=settings::TABLE.len()).contains(&count);
        refuse_if(!fits, || format!("no command changes {count} settings"))?;
        let mut next = self.clone();
        let applied = changes.iter().try_for_each(|change| {
            next.change_setting(at, change, self.setting_changed(&change.name))
        });
        if applied.is_ok() || mutant!(SettingsAppliedInPart) {
            *self = next;
        }
        applied
    }

    /// `changed` is the Raft index of the setting's last change before this command.
    fn change_setting(&mut self, at: u64, setting: &pb::Setting, changed: u64) -> CommandResult {
        let pb::Setting { name, value, asked_by, after } = setting;
        let bytes_max = if name == settings::ARCHIVE_RECIPIENT { KEYS_MAX } else { TEXT_BYTES_MAX };
        let len = value.len();
        refuse_if(len > bytes_max, || format!("a value of {len} bytes is too long"))?;
        let value = settings::check(name, value)?;
        let is_dropped =
            |id: &NodeId| self.members[id].role == Role::Voter && !self.settled_voters.contains(id);
        let lacks_copies =
            self.may_shrink() && (!self.is_open() || self.raft_voters.iter().any(is_dropped));
        let is_all = value.as_deref() == Some(Durability::All.name());
        if lacks_copies && name == settings::DURABILITY && is_all {
            let reason = "commits would not wait for a voter that was dropped";
            return refuse(reason, ctl("status", "Try again when this command reports healthy"));
        }
        let before = self.settings.get(name).cloned();
        refuse_if(value == before, || format!("{name} is {} already", value_text(name, &value)))?;
        if *after != changed && !mutant!(LateSettingTaken) {
            return refuse_as_outdated("config show", stale_change_reason(name, *after, changed));
        }
        let why =
            format!("{name} = {}, was {}", value_text(name, &value), value_text(name, &before));
        match value {
            Some(value) => self.settings.insert(name.clone(), value),
            None => self.settings.remove(name),
        };
        self.settings_changed.insert(name.clone(), self.applied_index);
        self.add_history(at, DecisionKind::Setting, None, asked_by, &why);
        self.record_local_durability_epoch();
        Ok(())
    }
}

fn value_text(name: &str, value: &Option<String>) -> String {
    match value {
        None => settings::DEFAULT.to_owned(),
        Some(text) if text.is_empty() => "empty".to_owned(),
        Some(text) => settings::with_unit(name, text),
    }
}
