//! The settings of the cluster as `ctl config show` presents them.

use packmaster_proto::admin::ConfigSet;
use serde::{Deserialize, Serialize};

use crate::control::State;
use crate::control::settings::{
    DEFAULT, KEEP_GENERATIONS, PACK_ON_LOW_SPACE, SettingError, SettingValueType, TABLE,
    canonicalize_user_input, check, low_space_default, with_unit,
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

/// A setting that a request would change.
#[derive(Debug, PartialEq, Serialize)]
pub struct Difference {
    /// The setting's name.
    pub name: String,
    /// As in `Setting`.
    pub value: String,
    /// In the same form, or `default`.
    pub wanted: String,
}

impl ConfigListing {
    /// The setting with this name.
    pub fn setting(&self, name: &str) -> Result<&Setting, SettingError> {
        let found = self.settings.iter().find(|setting| setting.name == name);
        found.ok_or_else(|| SettingError::Unknown(name.to_owned()))
    }

    /// Checks what a user has typed, and returns what differs from the present values.
    pub fn differences(&self, wanted: &[ConfigSet]) -> Result<Vec<Difference>, SettingError> {
        let mut differences = Vec::new();
        for (nth, ConfigSet { name, value }) in wanted.iter().enumerate() {
            if wanted[..nth].iter().any(|earlier| earlier.name == *name) {
                return Err(SettingError::Twice(name.clone()));
            }
            let present = self.setting(name)?;
            // What is stored may be repeated as it is stored.
            if check(name, value).is_ok_and(|value| present.is(value.as_deref())) {
                continue;
            }
            let wanted = canonicalize_user_input(name, value)?;
            if !present.is(wanted.as_deref()) {
                let wanted = wanted.unwrap_or_else(|| DEFAULT.to_owned());
                differences.push(Difference {
                    name: name.clone(),
                    value: present.value.clone(),
                    wanted,
                });
            }
        }
        Ok(differences)
    }
}

impl Setting {
    /// Whether the setting has this canonical value, or with None, no value of its own.
    fn is(&self, value: Option<&str>) -> bool {
        value.map_or(self.is_default, |value| value == self.value && self.is_same_on_all_nodes())
    }

    fn is_same_on_all_nodes(&self) -> bool {
        !self.is_default || self.name != KEEP_GENERATIONS
    }

    /// The value as `ctl config set` takes it. Setting that changes nothing.
    pub fn typed_value(&self) -> String {
        if self.is_same_on_all_nodes() {
            with_unit(&self.name, &self.value)
        } else {
            DEFAULT.into()
        }
    }
}

/// Lists the settings. `keep_generations` comes from the configuration of the answering node.
pub fn show(cluster: &str, state: &State, keep_generations: u32) -> ConfigListing {
    let setting = |known: &crate::control::settings::SettingDefinition| {
        let default = match known.name {
            KEEP_GENERATIONS => keep_generations.to_string(),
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
    fn only_a_value_that_has_an_effect_is_a_difference() {
        let settings = [("keep.bytes".to_owned(), "20".to_owned())].into();
        let state = packmaster_proto::control::ControlState { settings, ..Default::default() };
        let shown = show("c", &crate::admin::testing::sketched(state), 3);
        let set = |name: &str, value: &str| ConfigSet { name: name.into(), value: value.into() };
        let all = Vec::from_iter(shown.settings.iter().map(|it| set(&it.name, &it.typed_value())));
        assert_eq!(shown.differences(&all), Ok(Vec::new()));
        assert_eq!(shown.differences(&[set("keep.bytes", "20")]), Ok(Vec::new()));
        for (name, value) in [("keep.bytes", "default"), ("keep.generations", "3")] {
            assert_eq!(shown.differences(&[set(name, value)]).unwrap()[0].wanted, value);
        }
        assert!(shown.differences(&[set("keep.bytes", "21")]).is_err());
        assert!(shown.differences(&[set("pack.rate", "0"), set("pack.rate", "1M")]).is_err());
    }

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
