//! Settings that should be the same in the configurations of all nodes. Nodes compare them when they connect. A
//! difference is reported, but nothing is refused for it: while a setting is changed on one node after the other, they
//! differ.

use std::collections::BTreeMap;

use packmaster_core::node::Timing;

use crate::config::{Config, RawTiming};

/// One line `KEY = VALUE` for each setting. The members are left out: Raft has agreed on them.
pub fn shared_setting_lines(config: &Config) -> Vec<String> {
    let timing = timing_with_defaults(&config.timing);
    vec![
        format!("timing.beat_ms = {}", timing.beat_ms),
        format!("timing.silence_ms = {}", timing.silence_ms),
        format!("timing.raft_tick_ms = {}", timing.raft_tick_ms),
        format!("timing.raft_election_ticks = {}", timing.raft_election_ticks),
        format!("timing.open_timeout_ms = {}", timing.open_timeout_ms),
    ]
}

pub fn timing_with_defaults(raw: &RawTiming) -> Timing {
    let default = Timing::default();
    // An explicitly configured timeout for a silent master or Raft leader is not adapted.
    let is_fixed = raw.silence_ms.or(raw.raft_tick_ms).or(raw.raft_election_ticks).is_some();
    Timing {
        silence_adapts_after_ms: if is_fixed { None } else { default.silence_adapts_after_ms },
        beat_ms: raw.beat_ms.unwrap_or(default.beat_ms),
        silence_ms: raw.silence_ms.unwrap_or(default.silence_ms),
        raft_tick_ms: raw.raft_tick_ms.unwrap_or(default.raft_tick_ms),
        raft_election_ticks: raw.raft_election_ticks.unwrap_or(default.raft_election_ticks),
        open_timeout_ms: raw.open_timeout_ms.unwrap_or(default.open_timeout_ms),
        ..default
    }
}

/// The differences as text; empty if there are none. Settings that a node of another version does not report do not
/// count. `here` and `there` are the names of the two nodes.
pub fn differences(ours: &[String], theirs: &[String], (here, there): (&str, &str)) -> String {
    let split = |lines: &[String]| -> BTreeMap<String, String> {
        let lines = lines.iter().filter_map(|line| line.split_once(" = "));
        lines.map(|(key, value)| (key.to_owned(), value.to_owned())).collect()
    };
    let theirs = split(theirs);
    let differences = split(ours).into_iter().filter_map(|(key, our)| {
        let their = theirs.get(&key)?;
        (our != *their).then(|| format!("{key} is {our} on {here} and {their} on {there}"))
    });
    Vec::from_iter(differences).join("; ")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::EXAMPLE;

    const NAMES: (&str, &str) = ("n1", "n2");

    fn lines(edit: impl Fn(&mut Config)) -> Vec<String> {
        let mut config = Config::parse(EXAMPLE, "example", &[]).unwrap();
        edit(&mut config);
        shared_setting_lines(&config)
    }

    #[test]
    fn only_differences_are_reported() {
        let ours = lines(|_| ());
        assert_eq!(differences(&ours, &ours, NAMES), "");
        assert_eq!(differences(&ours, &[], NAMES), "", "an older program");
        let usual = lines(|config| config.timing.silence_ms = Some(Timing::default().silence_ms));
        assert_eq!(differences(&ours, &usual, NAMES), "");
        let other = lines(|config| {
            config.timing.silence_ms = Some(60_000);
            config.members.pop();
        });
        let told = differences(&ours, &other, NAMES);
        assert_eq!(told, "timing.silence_ms is 500 on n1 and 60000 on n2");
    }
}
