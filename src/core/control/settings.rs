//! The settings that can be changed while the cluster runs, with their types and defaults.
//!
//! `check` checks a value twice: when somebody asks for the change, and when the command is applied. The state holds
//! its canonical text, or nothing for the default. Code that depends on a setting reads it typed, with `Settings::of`.
//! A text that this version does not understand (a later version may have set it) counts as not set.

use std::collections::BTreeMap;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::State;
use super::apply::AUTOMATIC;
use crate::parse::{self, DURATION_MAX, ParseError};
use crate::replication::quorum::{DURABILITIES, Durability};

/// The value that restores the default.
pub const DEFAULT: &str = "default";
/// A cluster has at most this many voters, and only voters build.
const BUILDERS_MAX: u64 = 7;
const GENERATIONS_MAX: u64 = 1_000_000;

const HOUR_US: u64 = 3_600_000_000;
const HAND_OVER_CHOICE: &str = "hand_over";
const REPLACED_DISK_SETTING: &str = "repair.replaced_disk";
/// Name of the setting that says which voters must have a commit before its client gets the answer.
pub const DURABILITY: &str = "durability";
/// Name of the setting that lets the cluster pack by itself when disk space is low. Its values are `on` and `off`.
pub const PACK_ON_LOW_SPACE: &str = "pack.on_low_space";
/// Name of the only setting whose default is each node's own.
pub const KEEP_GENERATIONS: &str = "keep.generations";
/// How the names of the archive's settings begin.
pub const ARCHIVE: &str = "archive.";
/// Name of the setting that says where the archive is.
pub const ARCHIVE_URL: &str = "archive.url";
/// Name of the setting with the public keys of the archive.
pub const ARCHIVE_RECIPIENT: &str = "archive.recipient";

/// The type of a setting, which says what values `check` accepts.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum SettingValueType {
    Number {
        min: u64,
        max: u64,
    },
    Bytes {
        /// A smaller number without a unit, other than 0, is more likely meant as MiB or GiB.
        bare_min: u64,
    },
    Duration,
    Hours,
    /// One of these words.
    Choice(&'static [&'static str]),
    /// A place in S3, or an absolute path.
    Place,
    /// Public keys of age.
    Recipients,
}

const AMOUNT: SettingValueType = SettingValueType::Bytes { bare_min: 1_000_000 };
const RATE: SettingValueType = SettingValueType::Bytes { bare_min: 64 << 10 };

impl SettingValueType {
    fn allowed_values(&self) -> String {
        match self {
            Self::Number { min, max } => format!("a number from {min} to {max}"),
            Self::Bytes { .. } => "a number of bytes, such as 500MB or 20GiB".into(),
            Self::Duration => "a time in whole seconds, such as 90s, 12h or 7days".into(),
            Self::Hours => "a range of hours, such as 22-5".into(),
            Self::Choice(words) => words.join(" or "),
            Self::Place => "s3://BUCKET/PREFIX without keys or options, or the absolute path of a \
                directory that all nodes reach"
                .into(),
            Self::Recipients => {
                "public keys that begin with age1, as printed by `age-keygen -y FILE`".into()
            }
        }
    }
}

/// One setting, as `ctl config show` presents it and as `check` checks it.
#[derive(Debug)]
pub struct SettingDefinition {
    pub name: &'static str,
    /// The command level that has introduced the setting (`levels`). A new setting needs a new level, since an older
    /// member would refuse its name while the others apply it.
    pub command_level: u32,
    pub kind: SettingValueType,
    pub unit: &'static str,
    /// In the form that `check` returns, so sizes are in bytes. `keep.generations` has none: its default is in each
    /// node's configuration. That of `pack.on_low_space` depends on the cluster (`low_space_default`).
    pub default: &'static str,
    pub help: &'static str,
}

/// Declares [`TABLE`] and [`Settings`]. A row is `name, level, kind, unit, default, help => field: type = conversion;`.
/// A row has no field if another row's conversion reads it.
macro_rules! settings {
    ($($name:expr, level $level:literal, $kind:expr, $unit:literal, $default:literal, $help:literal
        $(=> $field:ident: $type:ty = $convert:expr)?;)*) => {
        /// All settings, in the order in which they are shown.
        pub const TABLE: [SettingDefinition; [$($name),*].len()] =
            [$(SettingDefinition { name: $name, command_level: $level, kind: $kind,
                unit: $unit, default: $default, help: $help }),*];

        /// All settings, typed. A field's name has its unit if that is not the unit of the setting.
        #[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
        pub struct Settings {
            $($(#[doc = $help] pub $field: $type,)?)*
        }

        impl Settings {
            /// Texts that are missing, or that this version does not understand, count as the default.
            pub fn from_texts(texts: &BTreeMap<String, String>) -> Settings {
                Settings { $($($field: SettingLookup { name: $name, texts }.convert($convert),)?)* }
            }
        }
    };
}

settings! {
    "pack.garbage_share", level 0, SettingValueType::Number { min: 0, max: 99 }, "percent", "0",
        "start a pack automatically when this share of the file is garbage; 0: never"
        => garbage_share: u64 = |given| given.number();
    "pack.bytes", level 0, AMOUNT, "bytes", "0",
        "start a pack automatically when this much was committed since the last pack; 0: never"
        => pack_bytes: u64 = |given| given.number();
    "pack.hours", level 0, SettingValueType::Hours, "UTC hours", "",
        "hours in which packs may start automatically, such as 22-5 or 1-3,12-13; empty: all"
        => hours: HoursOfDay = |given| given.hours();
    "pack.min_distance", level 0, SettingValueType::Duration, "time", "1h",
        "shortest time between the end of a pack and the next automatic one"
        => min_distance_ms: u64 = |given| given.number() * 1000;
    PACK_ON_LOW_SPACE, level 3, SettingValueType::Choice(&["on", "off"]), "", "off",
        "start a pack automatically, at any time, before a voter lacks the disk space for it; on by default unless a \
         version before 0.5.0 created the cluster";
    "pack.builders", level 0, SettingValueType::Number { min: 1, max: BUILDERS_MAX }, "slaves", "1",
        "number of slaves that build the new generation at the same time; the master builds last"
        => builders: usize = |given| given.number() as usize;
    "pack.master", level 0, SettingValueType::Choice(&["last", HAND_OVER_CHOICE]), "", "last",
        "last: the master builds after the slaves, and stays master; hand_over: a slave becomes master of the new \
         generation, and the old master builds afterwards"
        => hand_over: bool = |given| given.chosen_word() == HAND_OVER_CHOICE;
    "pack.rate", level 0, RATE, "bytes a second", "0",
        "limit for what a pack reads and writes on each node, beyond what clients commit meanwhile; 0: no limit"
        => rate: u64 = |given| given.number();
    KEEP_GENERATIONS, level 0, SettingValueType::Number { min: 1, max: GENERATIONS_MAX }, "files", "",
        "number of older generations to keep; default: keep_generations in each node's configuration"
        => keep_generations: Option<u64> = |given| Some(given.number()).filter(|count| *count > 0);
    "keep.age", level 0, SettingValueType::Duration, "time", "0s",
        "also keep older generations for this time after they were replaced; 0s: do not keep any for their age"
        => keep_age_us: u64 = |given| given.number() * 1_000_000;
    "keep.bytes", level 0, AMOUNT, "bytes", "0",
        "limit for the total size of older generations on each node; 0: no limit"
        => keep_bytes: u64 = |given| given.number();
    "scrub.every", level 0, SettingValueType::Duration, "time", "1day",
        "time between two complete verifications of each node's file; 0s: only when `ctl verify` asks for one"
        => scrub_every_ms: u64 = |given| given.number() * 1000;
    "scrub.rate", level 0, RATE, "bytes a second", "16777216",
        "limit for what a verification reads on each node; 0: no limit"
        => scrub_rate: u64 = |given| given.number();
    REPLACED_DISK_SETTING, level 0, SettingValueType::Choice(&["manual", AUTOMATIC]), "", "manual",
        "manual: a member's new disk waits for `ctl member replace`; automatic: it is admitted while all other voters \
         are in sync";
    "repair.replace_after", level 0, SettingValueType::Duration, "time", "10m",
        "how long the old disk must have been silent before a new one is admitted automatically; 0s: at once"
        => replace_after_ms: Option<u64> =
            |given| (given.for_setting(REPLACED_DISK_SETTING).chosen_word() == AUTOMATIC)
                .then(|| given.number() * 1000);
    DURABILITY, level 0, SettingValueType::Choice(&DURABILITIES), "", "majority",
        "which nodes must have a commit on disk before its client gets the answer. majority: more than half of the \
         voters. all: every voter; survives the loss of all disks but one, but commits wait while any voter is down. \
         local: the master alone; commits of its own clients that no majority has yet are LOST if mastership moves"
        => durability: Durability = |given| Durability::from_name(given.chosen_word()).unwrap_or(Durability::Majority);
    "turn.max", level 3, SettingValueType::Duration, "time", "1h",
        "longest time for which commits wait for one turn of another client; 0s: no turns. A turn also ends after half \
         of the master's limits.wait_max"
        => turn_ms_max: u64 = |given| given.number() * 1000;
    ARCHIVE_URL, level 2, SettingValueType::Place, "", "",
        "s3://BUCKET/PREFIX, or a directory that all nodes reach, to which one node writes every commit; empty: no \
         archive"
        => archive_url: String = |given| given.text();
    "archive.every", level 2, SettingValueType::Duration, "time", "10s",
        "time between two updates of the archive; at least 1s"
        => archive_every_ms: u64 = |given| given.number().max(1) * 1000;
    ARCHIVE_RECIPIENT, level 2, SettingValueType::Recipients, "", "",
        "age public keys to which the archive is encrypted, separated by commas; empty: it is not encrypted"
        => archive_recipients: String = |given| given.text();
    "archive.keep", level 2, SettingValueType::Duration, "time", "0s",
        "how far back the archive must allow a restore; older data is removed; 0s: remove nothing"
        => archive_keep_us: u64 = |given| given.number() * 1_000_000;
}

impl Settings {
    /// The settings that the cluster has agreed on.
    pub fn of(state: &State) -> Settings {
        Settings::from_texts(&state.settings)
    }
}

/// The default of `pack.on_low_space`, given what the replicated state says. A pack discards history, so a cluster does
/// not begin to pack by itself because it was upgraded.
pub(crate) fn low_space_default(is_on_by_default: bool) -> &'static str {
    if is_on_by_default { "on" } else { "off" }
}

/// Whether `pack.on_low_space` is on, given the texts of all settings.
pub(crate) fn packs_on_low_space(texts: &BTreeMap<String, String>, is_on_by_default: bool) -> bool {
    texts.get(PACK_ON_LOW_SPACE).map_or(is_on_by_default, |value| value == "on")
}

impl State {
    pub(crate) fn packs_on_low_space_by_default(&self) -> bool {
        self.packs_on_low_space_by_default
    }

    pub(crate) fn packs_on_low_space(&self) -> bool {
        packs_on_low_space(&self.settings, self.packs_on_low_space_by_default)
    }
}

/// One setting among the texts of all.
#[derive(Clone, Copy)]
struct SettingLookup<'a> {
    name: &'static str,
    texts: &'a BTreeMap<String, String>,
}

impl SettingLookup<'_> {
    fn convert<T>(self, convert: fn(Self) -> T) -> T {
        convert(self)
    }

    /// Another setting among the same texts.
    fn for_setting(self, name: &'static str) -> Self {
        SettingLookup { name, ..self }
    }

    /// None if it is not set and has no default.
    fn value(self) -> Option<SettingValue> {
        let known = definition(self.name).expect("asked by a name of the table");
        let set = self.texts.get(self.name).and_then(|text| SettingValue::parse(known.kind, text));
        set.or_else(|| SettingValue::parse(known.kind, known.default))
    }

    /// A number, bytes or seconds; 0 without a value.
    fn number(self) -> u64 {
        match self.value() {
            Some(SettingValue::Number(number) | SettingValue::Duration(number)) => number,
            _ => 0,
        }
    }

    fn chosen_word(self) -> &'static str {
        if let Some(SettingValue::Choice(word)) = self.value() { word } else { "" }
    }

    fn text(self) -> String {
        if let Some(SettingValue::Text(text)) = self.value() { text } else { String::new() }
    }

    fn hours(self) -> HoursOfDay {
        let Some(SettingValue::Hours(hours)) = self.value() else { return HoursOfDay::default() };
        hours
    }
}

pub(super) fn definition(name: &str) -> Option<&'static SettingDefinition> {
    TABLE.iter().find(|definition| definition.name == name)
}

/// Why a setting's name or new value is refused.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum SettingError {
    #[error("unknown setting {0:?}; the settings are {names}", names = all_setting_names())]
    Unknown(String),
    #[error("{name} cannot be {value:?}: the value must be {wanted}, or {DEFAULT:?}", wanted = kind.allowed_values())]
    Value { name: &'static str, value: String, kind: SettingValueType },
    /// The error does not include the value, which may contain a secret.
    #[error("{name} must be {wanted}, or {DEFAULT:?}", wanted = kind.allowed_values())]
    Secret { name: &'static str, kind: SettingValueType },
    #[error("{name}: {}", ambiguous_duration_text(why))]
    Ambiguous { name: &'static str, why: ParseError },
    #[error("{0} is given twice")]
    Twice(String),
    #[error(
        "{name}: the unit is missing: write {number}MiB or {number}GiB, or {number}B for bytes"
    )]
    NoSizeUnit { name: &'static str, number: String },
}

/// Settings are whole seconds, so milliseconds are not suggested.
fn ambiguous_duration_text(why: &ParseError) -> String {
    match why {
        ParseError::NoUnit(number) => {
            format!("the unit is missing: write {number}s, {number}min or {number}h")
        }
        other => other.to_string(),
    }
}

fn all_setting_names() -> String {
    TABLE.map(|definition| definition.name).join(", ")
}

/// Like [`check`], for user input: also refuses ambiguous durations and sizes. The canonical text is what gets
/// proposed, since every version parses it the same way.
pub fn canonicalize_user_input(name: &str, value: &str) -> Result<Option<String>, SettingError> {
    if let Some(SettingDefinition { name, kind: SettingValueType::Duration, .. }) = definition(name)
        && let Err(why @ (ParseError::MinutesOrMonths { .. } | ParseError::NoUnit(_))) =
            parse::duration(value)
    {
        return Err(SettingError::Ambiguous { name, why });
    }
    let number = value.trim();
    if let Some(&SettingDefinition { name, kind: SettingValueType::Bytes { bare_min }, .. }) =
        definition(name)
        && !number.ends_with(char::is_alphabetic)
        && number.contains(|digit| matches!(digit, '1'..='9'))
        && parse::byte_size(number).is_ok_and(|bytes| bytes < bare_min)
    {
        return Err(SettingError::NoSizeUnit { name, number: number.to_owned() });
    }
    check(name, value)
}

/// A canonical text as people read and type it: a size has its unit, and stays exact.
pub fn with_unit(name: &str, canonical: &str) -> String {
    match (definition(name).map(|known| known.kind), canonical.parse()) {
        (Some(SettingValueType::Bytes { .. }), Ok(bytes @ 1..)) => parse::exact_size_text(bytes),
        _ => canonical.to_owned(),
    }
}

/// Returns the canonical text of a value, or None for the default.
pub fn check(name: &str, value: &str) -> Result<Option<String>, SettingError> {
    let known = definition(name).ok_or_else(|| SettingError::Unknown(name.to_owned()))?;
    if value.trim() == DEFAULT {
        return Ok(None);
    }
    let SettingDefinition { name, kind, .. } = *known;
    let parsed = SettingValue::parse(kind, value);
    if matches!(kind, SettingValueType::Place | SettingValueType::Recipients) {
        let text = parsed.ok_or(SettingError::Secret { name, kind })?.canonical_text();
        return Ok(Some(text).filter(|text| !text.is_empty()));
    }
    let parsed = parsed.ok_or_else(|| SettingError::Value { name, value: value.to_owned(), kind });
    Ok(Some(parsed?.canonical_text()))
}

#[derive(Clone, PartialEq, Eq, Debug)]
enum SettingValue {
    Number(u64),
    /// Seconds.
    Duration(u64),
    Hours(HoursOfDay),
    Choice(&'static str),
    Text(String),
}

impl SettingValue {
    fn parse(kind: SettingValueType, text: &str) -> Option<SettingValue> {
        let text = text.trim();
        match kind {
            SettingValueType::Number { min, max } => {
                let number = text.parse().ok().filter(|number| (min..=max).contains(number));
                number.map(SettingValue::Number)
            }
            SettingValueType::Bytes { .. } => parse::byte_size(text).ok().map(SettingValue::Number),
            SettingValueType::Duration => parse_seconds(text).map(SettingValue::Duration),
            SettingValueType::Hours => HoursOfDay::parse(text).map(SettingValue::Hours),
            SettingValueType::Place => parse_archive_location(text).map(SettingValue::Text),
            SettingValueType::Recipients => parse_recipients(text).map(SettingValue::Text),
            SettingValueType::Choice(words) => {
                words.iter().find(|word| **word == text).map(|word| SettingValue::Choice(word))
            }
        }
    }

    fn canonical_text(&self) -> String {
        match self {
            SettingValue::Number(number) => number.to_string(),
            SettingValue::Duration(seconds) => {
                humantime::format_duration(Duration::from_secs(*seconds)).to_string()
            }
            SettingValue::Hours(hours) => hours.text(),
            SettingValue::Text(text) => text.clone(),
            SettingValue::Choice(word) => word.to_string(),
        }
    }
}

/// Parses an archive's location. A URL with credentials or options is refused, to keep keys out of the replicated
/// state.
fn parse_archive_location(text: &str) -> Option<String> {
    let is_bucket = |rest: &str| {
        let bucket = rest.split('/').next().unwrap_or_default();
        !bucket.is_empty() && !bucket.contains(':') && !rest.contains(['@', '?', '#'])
    };
    let text = text.trim_prefix("archive:");
    let text = text.trim_prefix("file://");
    let place = text.trim_end_matches('/');
    let is_place = text.is_empty()
        || place.starts_with('/')
        || place.strip_prefix("s3://").is_some_and(is_bucket);
    (is_place && !place.contains(char::is_control)).then(|| place.to_owned())
}

/// Parses age public keys. Their checksums are not verified here, but by `ctl` and the archiver.
fn parse_recipients(text: &str) -> Option<String> {
    let words = text.trim_start_matches("# public key:").split([',', ' ', '\n', '\r']);
    let keys: Vec<&str> = words.filter(|word| !word.is_empty()).collect();
    let is_key = |key: &&str| {
        key.starts_with("age1") && key.bytes().all(|byte| byte.is_ascii_alphanumeric())
    };
    keys.iter().all(is_key).then(|| keys.join(","))
}

/// Parses a duration. Also accepts what a leader of 0.2.0 proposes: the user's text as given, in which M means months.
fn parse_seconds(text: &str) -> Option<u64> {
    let time = parse::duration(text).ok().or_else(|| humantime::parse_duration(text).ok())?;
    (time.subsec_nanos() == 0 && time <= DURATION_MAX).then_some(time.as_secs())
}

/// Hours of the day in UTC. An empty list means every hour.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct HoursOfDay(Vec<(u8, u8)>);

impl HoursOfDay {
    /// Reads "22-5,12-13": each range goes from a full hour until just before another one.
    fn parse(text: &str) -> Option<HoursOfDay> {
        if text.is_empty() || text == "always" {
            return Some(HoursOfDay::default());
        }
        let span = |span: &str| {
            let (from, to) = span.split_once('-')?;
            let hour = |text: &str, max| text.trim().parse::<u8>().ok().filter(|hour| *hour <= max);
            let from = hour(from, 23)?;
            let to = hour(to, 24)?;
            (from != to % 24 || (from, to) == (0, 24)).then_some((from, to))
        };
        text.trim_end_matches(',').split(',').map(span).collect::<Option<Vec<_>>>().map(HoursOfDay)
    }

    fn text(&self) -> String {
        let spans: Vec<String> = self.0.iter().map(|(from, to)| format!("{from}-{to}")).collect();
        spans.join(",")
    }

    /// Whether the time `wall_us`, by the caller's clock, lies within these hours.
    pub(crate) fn contains_time(&self, wall_us: u64) -> bool {
        let hour = (wall_us / HOUR_US % 24) as u8;
        let inside = |(from, to): &(u8, u8)| {
            if from < to { (*from..*to).contains(&hour) } else { hour >= *from || hour < *to }
        };
        self.0.is_empty() || self.0.iter().any(inside)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn set(pairs: &[(&str, &str)]) -> Settings {
        let texts = pairs.iter().map(|(name, value)| (name.to_string(), value.to_string()));
        Settings::from_texts(&texts.collect())
    }

    #[test]
    fn every_default_is_canonical() {
        for known in TABLE.iter().filter(|known| known.name != "keep.generations") {
            let value = SettingValue::parse(known.kind, known.default).expect(known.name);
            assert_eq!(
                SettingValue::parse(known.kind, &value.canonical_text()),
                Some(value),
                "{}",
                known.name
            );
        }
        let unset = set(&[]);
        assert_eq!((unset.garbage_share, unset.pack_bytes, unset.rate), (0, 0, 0), "off");
        assert_eq!((unset.min_distance_ms, unset.builders), (3_600_000, 1));
        assert_eq!((unset.keep_generations, unset.durability), (None, Durability::Majority));
        assert_eq!(set(&[("durability", "all")]).durability, Durability::All);
        assert_eq!(set(&[("durability", "local")]).durability, Durability::Local);
    }

    #[test]
    fn values_become_canonical_and_refusals_say_what_is_allowed() {
        let ok = |name, value| check(name, value).unwrap();
        assert_eq!(ok("pack.rate", "20 MiB").as_deref(), Some("20971520"));
        assert_eq!(ok("pack.bytes", "3GB").as_deref(), Some("3000000000"));
        assert_eq!(ok("pack.bytes", "3g").as_deref(), Some("3221225472"));
        assert_eq!(ok("pack.min_distance", "90m").as_deref(), Some("1h 30m"));
        assert_eq!(ok("keep.age", "0").as_deref(), Some("0s"));
        assert_eq!(ok("pack.hours", " 22-5, 12-13").as_deref(), Some("22-5,12-13"));
        assert_eq!(ok("pack.hours", "always").as_deref(), Some(""));
        assert_eq!(ok("pack.rate", "default"), None);
        for (name, value) in [
            ("pack.garbage_share", "100"),
            ("pack.garbage_share", "50%"),
            ("pack.bytes", "-1"),
            ("pack.bytes", "GB"),
            ("pack.bytes", "99999999999T"),
            ("pack.hours", "22"),
            ("pack.hours", "5-5"),
            ("pack.hours", "24-5"),
            ("pack.min_distance", "soon"),
            ("pack.min_distance", "1500ms"),
            ("keep.age", "900years"),
            ("pack.builders", "0"),
            ("pack.master", "first"),
            ("keep.generations", "0"),
            ("durability", "async"),
        ] {
            let why = check(name, value).expect_err(value).to_string();
            assert!(why.contains(name) && why.contains("the value must be "), "{why}");
        }
        let why = check("pack.colour", "red").unwrap_err().to_string();
        assert!(why.contains("pack.colour") && why.contains("durability"), "{why}");
    }

    #[test]
    fn values_that_are_not_understood_count_as_not_set() {
        let typed = set(&[
            ("pack.garbage_share", "50"),
            ("pack.min_distance", "1m"),
            ("keep.generations", "3"),
            ("keep.age", "1day"),
            ("pack.builders", "hundreds"),
            ("pack.master", "hand_over"),
            ("of a later version", "x"),
        ]);
        assert_eq!((typed.garbage_share, typed.min_distance_ms, typed.builders), (50, 60_000, 1));
        assert!(typed.hand_over && !set(&[("pack.master", "last")]).hand_over);
        assert_eq!((typed.keep_generations, typed.keep_age_us), (Some(3), 86_400_000_000));
        assert_eq!(typed.replace_after_ms, None);
        assert_eq!(set(&[(REPLACED_DISK_SETTING, AUTOMATIC)]).replace_after_ms, Some(600_000));
    }

    #[test]
    fn a_small_size_needs_its_unit_unless_it_is_stored() {
        for name in ["pack.bytes", "pack.rate", "keep.bytes", "scrub.rate"] {
            for typed in ["1", " 20 ", "0.4", "1.5", "20_480"] {
                let why = canonicalize_user_input(name, typed).unwrap_err().to_string();
                assert!(why.contains("the unit is missing"), "{why}");
            }
            for typed in ["0", "20B", "20k", "1000000", "default"] {
                assert_eq!(canonicalize_user_input(name, typed), check(name, typed));
            }
            assert_eq!(check(name, "20"), Ok(Some("20".into())));
            for (stored, shown) in [("0", "0"), ("20", "20B"), ("1610612736", "1536MiB")] {
                assert_eq!(with_unit(name, stored), shown);
                assert_eq!(canonicalize_user_input(name, shown), Ok(Some(stored.into())));
            }
        }
        assert_eq!(with_unit("pack.builders", "2"), "2");
    }

    #[test]
    fn hours_wrap_at_midnight() {
        let at = |hour: u64| hour * HOUR_US + 5;
        let hours = set(&[("pack.hours", "22-5,12-13")]).hours;
        let inside: Vec<u64> = (0..24).filter(|hour| hours.contains_time(at(*hour))).collect();
        assert_eq!(inside, [0, 1, 2, 3, 4, 12, 22, 23]);
        assert!(hours.contains_time(at(24 * 20_000 + 23)), "on any day");
        assert!((0..24).all(|hour| HoursOfDay::default().contains_time(at(hour))));
        assert!((0..24).all(|hour| set(&[("pack.hours", "0-24")]).hours.contains_time(at(hour))));
    }

    #[test]
    fn what_is_typed_is_proposed_in_a_form_that_0_2_0_reads() {
        assert_eq!(canonicalize_user_input("keep.age", "1H").unwrap().unwrap(), "1h");
        assert_eq!(
            canonicalize_user_input("keep.bytes", "1.5 GiB").unwrap().unwrap(),
            "1610612736"
        );
        assert!(
            canonicalize_user_input("keep.age", "1M")
                .unwrap_err()
                .to_string()
                .ends_with("1min or 1months")
        );
        assert_eq!(check("keep.age", "1M").unwrap().unwrap(), "1month");
    }
}
