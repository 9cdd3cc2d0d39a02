//! The settings of the cluster as `ctl config show` presents them.

use serde::{Deserialize, Serialize};

use crate::control::State;
use crate::control::settings::{
    DEFAULT, PACK_ON_LOW_SPACE, SettingValueType, TABLE, low_space_default,
};

/// `ctl config show --output json`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct ConfigListing {
    /// Version of this layout: 1.
    pub version: u32,
    /// The cluster's name.
    pub cluster: String,
    /// All settings, in the order of the table of settings.
    pub settings: Vec<Setting>,
}

/// One setting of the cluster, in the output of `ctl config show`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Setting {
    /// The setting's name, as `ctl config set` takes it.
    pub name: String,
    /// The present value.
    pub value: String,
    /// The value after a reset.
    pub default: String,
    /// The setting was never changed, or was reset.
    pub is_default: bool,
    /// `number`, `bytes`, `duration`, `hours`, `choice` or `text`.
    pub kind: String,
    /// What the value counts, such as "percent"; may be empty.
    pub unit: String,
    /// What the setting does, for people.
    pub help: String,
}

/// Lists the settings. `keep_generations` comes from the configuration of the answering node.
pub fn show(cluster: &str, state: &State, keep_generations: u32) -> ConfigListing {
    let setting = |known: &crate::control::settings::SettingDefinition| {
        let default = match known.name {
            "keep.generations" => keep_generations.to_string(),
            PACK_ON_LOW_SPACE => {
                low_space_default(state.packs_on_low_space_by_default()).to_owned()
            }
            _ => known.default.to_owned(),
        };
        let set = state.setting(known.name);
        Setting {
            name: known.name.to_owned(),
            value: set.unwrap_or(&default).to_owned(),
            default,
            is_default: set.is_none(),
            kind: value_type_name(known.kind).to_owned(),
            unit: known.unit.to_owned(),
            help: known.help.to_owned(),
        }
    };
    let settings = TABLE.iter().map(setting).collect();
    ConfigListing { version: 1, cluster: cluster.to_owned(), settings }
}

fn value_type_name(kind: SettingValueType) -> &'static str {
    match kind {
        SettingValueType::Number { .. } => "number",
        SettingValueType::Bytes { .. } => "bytes",
        SettingValueType::Duration => "duration",
        SettingValueType::Hours => "hours",
        SettingValueType::Choice(_) => "choice",
        SettingValueType::Place | SettingValueType::Recipients => "text",
    }
}

/// The value for people: bytes with a unit, and an empty value as "(empty)".
pub fn display_value(setting: &Setting) -> String {
    let value = match (setting.kind.as_str(), setting.value.parse()) {
        ("bytes", Ok(bytes)) if bytes > 0 => crate::admin::render::bytes(bytes),
        _ if setting.value.is_empty() => "(empty)".to_owned(),
        _ => setting.value.clone(),
    };
    if setting.is_default { format!("{value} ({DEFAULT})") } else { value }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn present_values_and_defaults_are_shown() {
        let settings = [("pack.rate".to_owned(), "20971520".to_owned())].into();
        let shown = show(
            "c",
            &crate::admin::testing::sketched(packmaster_proto::control::ControlState {
                settings,
                ..Default::default()
            }),
            3,
        );
        assert_eq!(shown.settings.len(), TABLE.len());
        let find = |name: &str| shown.settings.iter().find(|setting| setting.name == name).unwrap();
        let rate = find("pack.rate");
        assert_eq!((rate.value.as_str(), rate.is_default), ("20971520", false));
        assert_eq!(display_value(rate), "20.0 MiB");
        let keep = find("keep.generations");
        assert_eq!((keep.value.as_str(), keep.is_default), ("3", true), "as configured");
        assert_eq!(display_value(find("pack.hours")), "(empty) (default)");
        assert_eq!(display_value(find("pack.min_distance")), "1h (default)");
    }
}
