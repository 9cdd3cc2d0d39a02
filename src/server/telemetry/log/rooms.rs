//! Log levels by component. A component, which the code calls a *room*, is a part of the program with its own level.

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Instant;

use serde::{Deserialize, Serialize};
use slog::Level;

use crate::telemetry::lock;

/// The names of the log levels, most important first.
pub const LEVELS: [&str; 6] = ["critical", "error", "warning", "info", "debug", "trace"];
pub(super) const DECISIONS_COMPONENT: &str = "decisions";
/// The room of all packmaster modules that no other room lists.
const DEFAULT_COMPONENT: &str = "node";
/// Administrators do not need a library's INFO records, so only warnings and errors pass by default.
const LIBRARIES_COMPONENT: &str = "libraries";

/// Each room with its modules. Of the names in a module's path, the last one that is listed counts.
const MODULES_BY_COMPONENT: [(&str, &[&str]); 11] = [
    ("clients", &["clients", "durus_listener", "limits", "admission", "proxies"]),
    ("commits", &["commits", "serve", "held"]),
    (DECISIONS_COMPONENT, &["decisions"]),
    ("elections", &["leader", "voter", "promise", "members"]),
    (LIBRARIES_COMPONENT, &[]),
    (DEFAULT_COMPONENT, &[]),
    ("pack", &["generations", "handover"]),
    ("peers", &["dial", "listener", "join", "certificate", "context", "heartbeats"]),
    ("raft", &["consensus", "raft"]),
    ("replication", &["role", "cut_back", "tail_fetch"]),
    (
        "storage",
        &[
            "start",
            "prepare",
            "damage",
            "repair",
            "reconstruct",
            "scrub",
            "file_check",
            "disk_space",
        ],
    ),
];

#[derive(Debug, thiserror::Error)]
pub(crate) enum UnknownLogNameError {
    #[error("there is no log component {0:?}; the components are {all}",
        all = Vec::from_iter(component_names()).join(", "))]
    Room(String),
    #[error("there is no level {0:?}; the levels are {all}", all = LEVELS.join(", "))]
    Level(String),
}

pub fn component_names() -> impl Iterator<Item = &'static str> {
    MODULES_BY_COMPONENT.iter().map(|(name, _)| *name)
}

pub(super) fn component_of_module(module: &str) -> &'static str {
    if !module.starts_with("packmaster") {
        return LIBRARIES_COMPONENT;
    }
    let room = |name| MODULES_BY_COMPONENT.iter().find(|(_, modules)| modules.contains(&name));
    module.rsplit("::").find_map(room).map_or(DEFAULT_COMPONENT, |(room, _)| room)
}

pub(super) fn parse_component(text: &str) -> Result<&'static str, UnknownLogNameError> {
    component_names()
        .find(|name| *name == text)
        .ok_or_else(|| UnknownLogNameError::Room(text.to_owned()))
}

pub(super) fn parse_level(text: &str) -> Result<Level, UnknownLogNameError> {
    let at = LEVELS.iter().position(|name| *name == text);
    at.and_then(|at| Level::from_usize(at + 1))
        .ok_or_else(|| UnknownLogNameError::Level(text.to_owned()))
}

pub(super) fn level_name(level: Level) -> &'static str {
    LEVELS[level.as_usize() - 1]
}

/// A component that logs more than is configured.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct RaisedLevel {
    pub room: String,
    pub level: String,
    pub seconds_left: u64,
}

/// The log level of each component. No component ever logs less than is configured, so that nobody can hide something
/// from the log.
pub(super) struct Levels {
    configured: Level,
    /// By room: the level, and when it ends.
    raised_levels: Mutex<BTreeMap<&'static str, (Level, Instant)>>,
    /// The least important level that any room logs. Less important records are rejected without taking the lock.
    widest: AtomicUsize,
}

impl Levels {
    pub fn new(configured: Level) -> Levels {
        Levels { configured, raised_levels: Mutex::default(), widest: configured.as_usize().into() }
    }

    pub fn is_enabled_anywhere(&self, level: Level) -> bool {
        level.as_usize() <= self.widest.load(Ordering::Relaxed)
    }

    pub fn expire_and_check_level(&self, room: &str, level: Level, now: Instant) -> bool {
        if self.is_enabled_by_config(room, level) {
            return true;
        }
        let mut raised = lock(&self.raised_levels);
        raised.retain(|_, (_, until)| now < *until);
        let levels = raised.values().map(|(level, _)| level.as_usize());
        self.widest.store(levels.fold(self.configured.as_usize(), usize::max), Ordering::Relaxed);
        raised.get(room).is_some_and(|(least, _)| level.is_at_least(*least))
    }

    fn is_enabled_by_config(&self, room: &str, level: Level) -> bool {
        level.is_at_least(self.configured)
            && (room != LIBRARIES_COMPONENT || level.is_at_least(Level::Warning))
    }

    /// Raises the level of `room` until the time `until`. Without a `room`, applies to all rooms except `libraries`.
    pub fn raise_level_until(&self, room: Option<&str>, level: Level, until: Instant) {
        let mut raised = lock(&self.raised_levels);
        let is_meant =
            |name: &&str| room.map_or(*name != LIBRARIES_COMPONENT, |room| room == *name);
        for name in component_names().filter(is_meant) {
            if self.is_enabled_by_config(name, level) {
                raised.remove(name)
            } else {
                raised.insert(name, (level, until))
            };
        }
        self.widest.fetch_max(level.as_usize(), Ordering::Relaxed);
    }

    pub fn active_raised_levels(&self, now: Instant) -> Vec<RaisedLevel> {
        let raised = lock(&self.raised_levels);
        let lasting = raised.iter().filter(|(_, (_, until))| now < *until);
        lasting
            .map(|(room, (level, until))| RaisedLevel {
                room: (*room).to_owned(),
                level: level_name(*level).to_owned(),
                seconds_left: (*until - now).as_secs() + 1,
            })
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn the_innermost_listed_module_decides() {
        assert_eq!(
            component_of_module("packmaster_core::node::handlers::role::open::held"),
            "commits"
        );
        assert_eq!(
            component_of_module("packmaster_core::node::handlers::role::slave"),
            "replication"
        );
        assert_eq!(component_of_module("packmaster_server::node::server"), DEFAULT_COMPONENT);
        assert_eq!(component_of_module("raft::raft"), LIBRARIES_COMPONENT);
    }

    #[test]
    fn a_level_is_raised_for_one_room_and_ends_by_itself() {
        let (levels, now) = (Levels::new(Level::Info), Instant::now());
        let until = now + Duration::from_secs(60);
        levels.raise_level_until(Some("pack"), Level::Debug, until);
        assert!(
            levels.expire_and_check_level("pack", Level::Debug, now)
                && levels.is_enabled_anywhere(Level::Debug)
        );
        assert!(!levels.expire_and_check_level("raft", Level::Debug, now));
        assert!(
            !levels.expire_and_check_level("pack", Level::Debug, until)
                && !levels.is_enabled_anywhere(Level::Debug)
        );

        levels.raise_level_until(None, Level::Debug, until);
        assert!(
            levels.expire_and_check_level("raft", Level::Debug, now)
                && !levels.expire_and_check_level(LIBRARIES_COMPONENT, Level::Info, now)
        );
        levels.raise_level_until(None, Level::Error, until);
        assert!(
            levels.expire_and_check_level("raft", Level::Info, now)
                && levels.active_raised_levels(now).is_empty()
        );
    }
}
