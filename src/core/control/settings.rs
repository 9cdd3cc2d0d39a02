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
use crate::replication::quorum::{DURABILITIES, Durability};

/// The value that restores the default.
pub const DEFAULT: &str = "default";
/// A cluster has at most this many voters, and only voters build.
const BUILDERS_MAX: u64 = 7;
const GENERATIONS_MAX: u64 = 1_000_000;
/// A hundred years. Longer durations would overflow times.
const DURATION_S_MAX: u64 = 100 * 365 * 86_400;
const HOUR_US: u64 = 3_600_000_000;
const HAND_OVER: &str = "hand_over";
/// Name of the setting that says which voters must have a commit before its client gets the answer.
pub const DURABILITY: &str = "durability";

/// The type of a setting, which says what values `check` accepts.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Kind {
    Number {
        min: u64,
        max: u64,
    },
    Bytes,
    Duration,
    Hours,
    /// One of these words.
    Choice(&'static [&'static str]),
}

impl Kind {
    /// The values that are allowed, for an error message.
    fn values(&self) -> String {
        match self {
            Kind::Number { min, max } => format!("a number from {min} to {max}"),
            Kind::Bytes => "a number of bytes, such as 500MB or 20GiB".into(),
            Kind::Duration => "a time in whole seconds, such as 90s, 12h or 7days".into(),
            Kind::Hours => "hours such as 22-5".into(),
            Kind::Choice(words) => words.join(" or "),
        }
    }
}

/// One setting, as `ctl config show` presents it and as `check` checks it.
#[derive(Debug)]
pub struct Definition {
    pub name: &'static str,
    pub kind: Kind,
    /// Unit of the value.
    pub unit: &'static str,
    /// In the form that `check` returns, so sizes are in bytes. `keep.generations` has none: its default is in each node's
    /// configuration.
    pub default: &'static str,
    pub help: &'static str,
}

/// All settings, in the order in which they are shown.
pub const TABLE: [Definition; 15] = [
    Definition {
        name: "pack.garbage_share",
        kind: Kind::Number { min: 0, max: 99 },
        unit: "percent",
        default: "0",
        help: "start a pack automatically when this share of the file is garbage; 0: never",
    },
    Definition {
        name: "pack.bytes",
        kind: Kind::Bytes,
        unit: "bytes",
        default: "0",
        help: "start a pack automatically when this much was committed since the last pack; 0: never",
    },
    Definition {
        name: "pack.hours",
        kind: Kind::Hours,
        unit: "UTC hours",
        default: "",
        help: "hours in which packs may start automatically, such as 22-5 or 1-3,12-13; empty: all",
    },
    Definition {
        name: "pack.min_distance",
        kind: Kind::Duration,
        unit: "time",
        default: "1h",
        help: "shortest time between the end of a pack and the next automatic one",
    },
    Definition {
        name: "pack.builders",
        kind: Kind::Number { min: 1, max: BUILDERS_MAX },
        unit: "slaves",
        default: "1",
        help: "number of slaves that build the new generation at the same time; the master builds last",
    },
    Definition {
        name: "pack.master",
        kind: Kind::Choice(&["last", HAND_OVER]),
        unit: "",
        default: "last",
        help: "last: the master builds after the slaves, and stays master; hand_over: a slave becomes master of the new \
               generation, and the old master builds afterwards",
    },
    Definition {
        name: "pack.rate",
        kind: Kind::Bytes,
        unit: "bytes a second",
        default: "0",
        help: "limit for what a pack reads and writes on each node; 0: no limit",
    },
    Definition {
        name: "keep.generations",
        kind: Kind::Number { min: 1, max: GENERATIONS_MAX },
        unit: "files",
        default: "",
        help: "number of older generations to keep; default: keep_generations in each node's configuration",
    },
    Definition {
        name: "keep.age",
        kind: Kind::Duration,
        unit: "time",
        default: "0s",
        help: "also keep older generations for this time after they were replaced; 0s: do not keep any for their age",
    },
    Definition {
        name: "keep.bytes",
        kind: Kind::Bytes,
        unit: "bytes",
        default: "0",
        help: "limit for the total size of older generations on each node; 0: no limit",
    },
    Definition {
        name: "scrub.every",
        kind: Kind::Duration,
        unit: "time",
        default: "1day",
        help: "time between two complete verifications of each node's file; 0s: only when `ctl verify` asks for one",
    },
    Definition {
        name: "scrub.rate",
        kind: Kind::Bytes,
        unit: "bytes a second",
        default: "16777216",
        help: "limit for what a verification reads on each node; 0: no limit",
    },
    Definition {
        name: "repair.replaced_disk",
        kind: Kind::Choice(&["manual", AUTOMATIC]),
        unit: "",
        default: "manual",
        help: "manual: a member's new disk waits for `ctl member replace`; automatic: it is let in while all other voters are in step",
    },
    Definition {
        name: "repair.replace_after",
        kind: Kind::Duration,
        unit: "time",
        default: "10m",
        help: "how long the old disk must have been silent before a new one is let in automatically; 0s: at once",
    },
    Definition {
        name: DURABILITY,
        kind: Kind::Choice(&DURABILITIES),
        unit: "",
        default: "majority",
        help: "which nodes must have a commit on disk before its client gets the answer. majority: more than half of the \
               voters. all: every voter; survives the loss of all disks but one, but commits wait while any voter is down. \
               local: the master alone; commits of its own clients that no majority has yet are LOST if mastership moves",
    },
];

/// All settings, typed.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Settings {
    /// Percent; 0: off.
    pub garbage_share: u64,
    /// 0: off.
    pub pack_bytes: u64,
    pub hours: Hours,
    pub min_distance_ms: u64,
    pub builders: usize,
    /// The master does not build, but hands over to a slave that has built.
    pub hand_over: bool,
    /// Limit for packs and other jobs, in bytes per second; 0: unlimited.
    pub rate: u64,
    /// 0: no scrub begins automatically.
    pub scrub_every_ms: u64,
    /// Bytes per second; 0: unlimited.
    pub scrub_rate: u64,
    /// None: as each node is configured.
    pub keep_generations: Option<u64>,
    /// 0: no file is kept because of its age.
    pub keep_age_us: u64,
    /// 0: no limit.
    pub keep_bytes: u64,
    /// A new disk is let in when the old one has been silent for this long. None: only by an administrator.
    pub replace_after_ms: Option<u64>,
    pub durability: Durability,
}

impl Settings {
    pub fn of(state: &State) -> Settings {
        Settings::from_texts(&state.settings)
    }

    /// Texts that are missing, or that this version does not understand, count as the default.
    pub fn from_texts(texts: &BTreeMap<String, String>) -> Settings {
        let value = |name: &str| -> Value {
            let set = texts.get(name).and_then(|text| Value::parse(definition(name)?.kind, text));
            set.unwrap_or_else(|| default(name))
        };
        let number = |name: &str| value(name).number();
        Settings {
            garbage_share: number("pack.garbage_share"),
            pack_bytes: number("pack.bytes"),
            hours: match value("pack.hours") {
                Value::Hours(hours) => hours,
                _ => Hours::default(),
            },
            min_distance_ms: number("pack.min_distance") * 1000,
            builders: number("pack.builders") as usize,
            hand_over: value("pack.master") == Value::Choice(HAND_OVER),
            rate: number("pack.rate"),
            scrub_every_ms: number("scrub.every") * 1000,
            scrub_rate: number("scrub.rate"),
            keep_generations: texts
                .contains_key("keep.generations")
                .then(|| number("keep.generations"))
                .filter(|count| *count > 0),
            keep_age_us: number("keep.age") * 1_000_000,
            keep_bytes: number("keep.bytes"),
            replace_after_ms: (value("repair.replaced_disk") == Value::Choice(AUTOMATIC))
                .then(|| number("repair.replace_after") * 1000),
            durability: match value(DURABILITY) {
                Value::Choice(name) => Durability::from_name(name).unwrap_or(Durability::Majority),
                _ => Durability::Majority,
            },
        }
    }
}

fn definition(name: &str) -> Option<&'static Definition> {
    TABLE.iter().find(|definition| definition.name == name)
}

fn default(name: &str) -> Value {
    let known = definition(name).expect("asked by a name of the table");
    // The empty default of `keep.generations` is not a number.
    Value::parse(known.kind, known.default).unwrap_or(Value::Number(0))
}

/// Why a setting cannot be changed like that.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum SettingError {
    #[error("unknown setting {0:?}; the settings are {names}", names = names())]
    Unknown(String),
    #[error("{name} cannot be {value:?}: the value must be {wanted}, or {DEFAULT:?}", wanted = kind.values())]
    Value { name: &'static str, value: String, kind: Kind },
}

fn names() -> String {
    TABLE.map(|definition| definition.name).join(", ")
}

/// Returns the canonical text of a value, or None for the default.
pub fn check(name: &str, value: &str) -> Result<Option<String>, SettingError> {
    let known = definition(name).ok_or_else(|| SettingError::Unknown(name.to_owned()))?;
    if value.trim() == DEFAULT {
        return Ok(None);
    }
    let Definition { name, kind, .. } = *known;
    let parsed = Value::parse(kind, value);
    let parsed = parsed.ok_or_else(|| SettingError::Value { name, value: value.to_owned(), kind });
    Ok(Some(parsed?.text()))
}

#[derive(Clone, PartialEq, Eq, Debug)]
enum Value {
    Number(u64),
    Bytes(u64),
    /// Seconds.
    Duration(u64),
    Hours(Hours),
    Choice(&'static str),
}

impl Value {
    fn parse(kind: Kind, text: &str) -> Option<Value> {
        let text = text.trim();
        match kind {
            Kind::Number { min, max } => {
                let number = text.parse().ok().filter(|number| (min..=max).contains(number));
                number.map(Value::Number)
            }
            Kind::Bytes => parse_bytes(text).map(Value::Bytes),
            Kind::Duration => parse_seconds(text).map(Value::Duration),
            Kind::Hours => Hours::parse(text).map(Value::Hours),
            Kind::Choice(words) => {
                words.iter().find(|word| **word == text).map(|word| Value::Choice(word))
            }
        }
    }

    fn text(&self) -> String {
        match self {
            Value::Number(number) | Value::Bytes(number) => number.to_string(),
            Value::Duration(seconds) => {
                humantime::format_duration(Duration::from_secs(*seconds)).to_string()
            }
            Value::Hours(hours) => hours.text(),
            Value::Choice(word) => word.to_string(),
        }
    }

    fn number(&self) -> u64 {
        match self {
            Value::Number(number) | Value::Bytes(number) | Value::Duration(number) => *number,
            Value::Hours(_) | Value::Choice(_) => 0,
        }
    }
}

/// Reads "17", "500MB" (powers of 1000) or "20GiB" and "20G" (powers of 1024).
fn parse_bytes(text: &str) -> Option<u64> {
    let digits = text.bytes().take_while(u8::is_ascii_digit).count();
    let (number, unit) = text.split_at(digits);
    let unit = unit.trim().to_ascii_lowercase();
    let power = |unit: &str| match unit {
        "k" => Some(1),
        "m" => Some(2),
        "g" => Some(3),
        "t" => Some(4),
        _ => None,
    };
    let factor = match unit.as_str() {
        "" | "b" => 1,
        unit => match (unit.strip_suffix("ib"), unit.strip_suffix('b')) {
            (Some(binary), _) => 1024_u64.pow(power(binary)?),
            (None, Some(decimal)) => 1000_u64.pow(power(decimal)?),
            (None, None) => 1024_u64.pow(power(unit)?),
        },
    };
    number.parse::<u64>().ok()?.checked_mul(factor)
}

fn parse_seconds(text: &str) -> Option<u64> {
    if text == "0" {
        return Some(0);
    }
    let time = humantime::parse_duration(text).ok()?;
    (time.subsec_nanos() == 0 && time.as_secs() <= DURATION_S_MAX).then_some(time.as_secs())
}

/// Hours of the day in UTC. An empty list means every hour.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Hours(Vec<(u8, u8)>);

impl Hours {
    /// Reads "22-5,12-13": each range goes from a full hour until just before another one.
    fn parse(text: &str) -> Option<Hours> {
        if text.is_empty() || text == "always" {
            return Some(Hours::default());
        }
        let span = |span: &str| {
            let (from, to) = span.split_once('-')?;
            let hour = |text: &str, max| text.trim().parse::<u8>().ok().filter(|hour| *hour <= max);
            let (from, to) = (hour(from, 23)?, hour(to, 24)?);
            (from != to % 24 || (from, to) == (0, 24)).then_some((from, to))
        };
        text.split(',').map(span).collect::<Option<Vec<_>>>().map(Hours)
    }

    fn text(&self) -> String {
        let spans: Vec<String> = self.0.iter().map(|(from, to)| format!("{from}-{to}")).collect();
        spans.join(",")
    }

    /// `wall_us` is the time by the caller's clock.
    pub fn contain(&self, wall_us: u64) -> bool {
        let hour = (wall_us / HOUR_US % 24) as u8;
        let inside = |(from, to): &(u8, u8)| match from < to {
            true => (*from..*to).contains(&hour),
            false => hour >= *from || hour < *to,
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
            let value = Value::parse(known.kind, known.default).expect(known.name);
            assert_eq!(Value::parse(known.kind, &value.text()), Some(value), "{}", known.name);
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
    }

    #[test]
    fn hours_wrap_at_midnight() {
        let at = |hour: u64| hour * HOUR_US + 5;
        let hours = set(&[("pack.hours", "22-5,12-13")]).hours;
        let inside: Vec<u64> = (0..24).filter(|hour| hours.contain(at(*hour))).collect();
        assert_eq!(inside, [0, 1, 2, 3, 4, 12, 22, 23]);
        assert!(hours.contain(at(24 * 20_000 + 23)), "on any day");
        assert!((0..24).all(|hour| Hours::default().contain(at(hour))));
        assert!((0..24).all(|hour| set(&[("pack.hours", "0-24")]).hours.contain(at(hour))));
    }
}
