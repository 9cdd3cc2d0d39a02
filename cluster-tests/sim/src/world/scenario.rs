//! Runs that follow a story, for sequences of events that random faults hardly ever produce.
//!
//! A *story* is a function that starts a cluster and then says what happens to it. The seed determines only the timing.
//! All checkers watch the run, as they do under random faults. After the story, all faults end, the cluster must
//! settle, and the history is checked. The stories are in `tests/stories`.
//!
//! A run can go wrong in two ways:
//!
//! * It *fails* if a checker, the core or the story panics. [`Scenario::require`] states a property that only a story
//!   can check, such as RemovalKeepsMajority.
//! * It *misses* its situation if a wait runs out, or if [`Scenario::expect`] or [`Scenario::expect_branches`] is not
//!   met. The story then continues, because the properties must hold anyway. A test decides how many seeds may miss.
//!
//! Nodes are numbered from 0, and each node has one client with the same number. The verbs of a story are in `nodes`,
//! `clients`, `messages`, `admin`, `mishaps`, `power`, `load` and `space`.

mod admin;
mod clients;
mod crash_point;
mod load;
mod messages;
mod mishaps;
mod nodes;
mod power;
mod run;
mod space;

use std::collections::BTreeSet;
use std::panic::resume_unwind;
use std::time::Duration;

pub use admin::StartedPack;
pub use crash_point::CrashAt;
pub use messages::{MessageCopy, MessageKind, Receivers};
pub use power::Unsynced;
pub use run::{Outcome, Setup, Story, check};

use super::World;
pub use super::rest::Work;
use crate::ledger::Ledger;

/// The limit of a wait, in simulated time.
const PATIENCE: Duration = seconds(25);
/// So long that a fault lasts until the story ends it.
const INDEFINITELY: Duration = Duration::from_micros(1 << 40);

pub const fn seconds(count: u64) -> Duration {
    Duration::from_secs(count)
}

pub const fn millis(count: u64) -> Duration {
    Duration::from_millis(count)
}

fn as_us(time: Duration) -> u64 {
    time.as_micros() as u64
}

/// A running cluster, as a story sees it.
pub struct Scenario {
    world: World,
    /// The nodes that the story has killed, stopped or cut off. They get no requests, and no pack waits for them.
    absent: BTreeSet<usize>,
    /// What the last request about the pause has asked for.
    is_paused: bool,
    expected_branches: Vec<&'static str>,
    missed: Vec<&'static str>,
}

/// What the world consults in the middle of an event, where a story cannot act.
#[derive(Default)]
pub(super) struct Hooks {
    pub(super) messages: messages::Interceptor,
    pub(super) crash_point: crash_point::CrashPoint,
    pub(super) never_master: Option<usize>,
    /// The file that every node imports when it starts.
    pub(super) import: Option<Vec<u8>>,
    /// The size of a disk that all nodes share.
    shared_disk_bytes: Option<u64>,
    held_bytes_max: Option<u64>,
}

impl Hooks {
    pub(super) fn has_crash_point(&self) -> bool {
        self.crash_point.crash.is_some()
    }
}

impl Scenario {
    /// What the checkers know of disks and messages.
    pub fn ledger(&self) -> &Ledger {
        &self.world.ledger
    }

    /// Lets time pass.
    pub fn pass(&mut self, time: Duration) {
        self.happens_within(time, |_| false);
    }

    /// Lets time pass until `is_done`. If that takes too long, the run has missed `situation`.
    pub fn wait_until(&mut self, situation: &'static str, is_done: impl Fn(&Scenario) -> bool) {
        let has_happened = self.happens_within(PATIENCE, is_done);
        self.expect(situation, has_happened);
    }

    /// Lets time pass until `is_done`, but at most `limit`.
    pub fn happens_within(&mut self, limit: Duration, is_done: impl Fn(&Scenario) -> bool) -> bool {
        self.handle_events(limit, &is_done)
    }

    /// Lets time pass, and counts the elections that begin.
    pub fn elections_within(&mut self, time: Duration) -> usize {
        let before = self.elections();
        self.pass(time);
        self.elections() - before
    }

    /// What the nodes do during a part of the story.
    pub fn work_during(&mut self, part: impl FnOnce(&mut Scenario)) -> Work {
        let before = self.world.work();
        part(self);
        self.world.work().since(before)
    }

    /// How many elections have begun.
    pub fn elections(&self) -> usize {
        self.world.fences.len()
    }

    /// States a situation that the story is written for.
    pub fn expect(&mut self, situation: &'static str, is_reached: bool) {
        let result = if is_reached { "reaches" } else { "MISSES" };
        self.world.trace.line(format_args!("STORY {result}: {situation}"));
        if !is_reached {
            self.missed.push(situation);
        }
    }

    /// Names rare branches that the run takes before it ends, as `Report::sometimes` counts them.
    pub fn expect_branches(&mut self, branches: &[&'static str]) {
        self.expected_branches.extend(branches);
    }

    /// Fails the run unless a property holds. `violation` has the form of the checkers' messages.
    #[track_caller]
    pub fn require(&self, holds: bool, violation: &str) {
        // Only the first line of a failure can kill a mutant, and a story that has gone astray proves nothing.
        assert!(holds || self.missed.is_empty(), "the story missed {:?}\n{violation}", self.missed);
        assert!(holds, "{violation}");
    }

    fn handle_events(&mut self, limit: Duration, is_done: &dyn Fn(&Scenario) -> bool) -> bool {
        let end_us = self.world.now + as_us(limit);
        while self.world.handle_next(end_us) {
            if self.hooks().crash_point.is_moot {
                // This leaves the story without the message of a panic.
                resume_unwind(Box::new(run::Abandoned));
            }
            if is_done(self) {
                return true;
            }
        }
        is_done(self)
    }

    fn hooks(&mut self) -> &mut Hooks {
        self.world.scenario.as_mut().expect("the world of a scenario has hooks")
    }
}
