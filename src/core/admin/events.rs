//! The events for which hooks run. They are derived from the status and the history, so the core does not know of them.
//!
//! A decision gives its event once. Role, verdict, quarantine and problems are states: an event says that the state
//! differs from the last one that was reported.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use time::OffsetDateTime;
use time::format_description::well_known::Rfc3339;

use super::listings::history::Decision;
use super::model::{Status, Verdict};
use super::problems::{Problem, Severity};
use super::rfc3339;
use crate::control::DecisionKind;
use crate::types::Now;

/// Every election briefly changes the verdict and leaves all nodes without a role. Such changes count after this time.
const STATE_DEBOUNCE_MS: u64 = 1000;
/// A problem begins or ends for hooks when the status has shown that for this long. A restart causes shorter ones.
const PROBLEM_DEBOUNCE_MS: u64 = 3000;

/// The kinds of events that can trigger a hook.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum EventKind {
    /// This node's role has changed.
    Role,
    /// A different node has started to serve as master.
    Promote,
    /// A pack has begun or ended.
    Pack,
    /// A member is quarantined, or no longer.
    Quarantine,
    /// The members have changed.
    Member,
    /// The verdict of this node's status has changed.
    Verdict,
    /// A problem in this node's status has begun or ended.
    Problem,
}

impl EventKind {
    /// The same word as in JSON.
    pub fn name(self) -> String {
        format!("{self:?}").to_lowercase()
    }
}

/// The JSON that a hook is given. Fields may be added, never changed.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct Event {
    /// The event's id. It is the same in each attempt of a hook and, for a decision, also on each node.
    pub id: String,
    /// The kind of event.
    pub event: EventKind,
    /// The new state, such as `master` or `degraded`.
    pub state: String,
    /// The member that the event concerns.
    pub node: Option<String>,
    /// A description for people.
    pub text: String,
    /// When the event happened, in RFC 3339.
    pub time: Option<String>,
    /// The cluster's name.
    pub cluster: String,
    /// The node that runs the hook.
    pub seen_by: String,
    /// The serving master, as that node knows it.
    pub master: Option<String>,
    /// The epoch in which it happened.
    pub epoch: u64,
    /// The further fields of an event of the kind `problem`.
    #[serde(flatten)]
    pub problem: Option<ProblemDetails>,
}

/// What a hook learns about a problem besides its text. [`Problem`] describes the fields.
#[derive(Clone, Debug, PartialEq, Serialize)]
#[allow(missing_docs)]
pub struct ProblemDetails {
    pub code: String,
    pub severity: Severity,
    pub subject: Option<String>,
    pub advice: String,
}

/// Derives the events for hooks from successive statuses. It remembers what this process has already reported.
#[derive(Default)]
pub struct EventDetector {
    /// A starting node applies old decisions again. Until it is in sync, those from before this start time are skipped.
    skip_decisions_before_us: Option<u64>,
    last_decision_number: u64,
    last_serving_master: Option<String>,
    last_reported_states: BTreeMap<(EventKind, Option<String>), LastReportedState>,
    /// The problems that have begun or are about to, by code and subject.
    watched_problems: BTreeMap<(String, Option<String>), WatchedProblem>,
}

/// A problem as the status last showed it, and what hooks know of it.
struct WatchedProblem {
    problem: Problem,
    is_reported_to_hooks: bool,
    differs_since: Option<Now>,
}

/// The state that hooks were last given for one kind of event and node, and since when the real state differs.
struct LastReportedState {
    state: String,
    unreported_change_since: Option<Now>,
}

impl EventDetector {
    /// For a process that starts now.
    pub fn new(now: Now) -> EventDetector {
        EventDetector { skip_decisions_before_us: Some(now.wall_us), ..EventDetector::default() }
    }

    /// Whether [`EventDetector::detect_events`] needs the history with this status.
    pub fn needs_history(&self, status: &Status) -> bool {
        status.decisions > self.last_decision_number
    }

    /// What has happened since the last call.
    pub fn detect_events(&mut self, status: &Status, history: &[Decision], now: Now) -> Vec<Event> {
        let new = self.last_decision_number + 1..=status.decisions;
        let new = history.iter().filter(|decision| new.contains(&decision.number));
        let mut events = Vec::new();
        for decision in new {
            events.extend(self.event_for_decision(status, decision, now));
        }
        if status.own_node().is_some_and(|own| own.in_step) && !self.needs_history(status) {
            self.skip_decisions_before_us = None;
        }
        // A master that is cut off knows of no Raft leader.
        let is_connected = status.master.is_some() && status.raft_leader.is_some();
        let own = if is_connected { status.own_node() } else { None };
        let me = &status.answered_by;
        let role = own.map_or("none", |own| &own.role);
        let event = |kind, node, state, text| event(status, kind, node, state, text, now);
        let of_role =
            event(EventKind::Role, Some(me), role, format!("the role of {me} is now: {role}"));
        let settle_ms = if own.is_some() { 0 } else { STATE_DEBOUNCE_MS };
        events.extend(self.if_changed(of_role, "", settle_ms, now));
        for node in status.nodes.iter().filter(|node| node.answering) {
            let (state, text) = match &node.quarantined {
                Some(why) => ("quarantined", format!("{} is quarantined: {why}", node.name)),
                None => ("released", format!("{} is no longer quarantined", node.name)),
            };
            let quarantine = event(EventKind::Quarantine, Some(&node.name), state, text);
            events.extend(self.if_changed(quarantine, "released", 0, now));
        }
        let verdict =
            event(EventKind::Verdict, None, status.verdict.as_str(), status.summary.clone());
        events.extend(self.if_changed(verdict, "healthy", STATE_DEBOUNCE_MS, now));
        events.extend(self.detect_problem_events(status, now));
        events
    }

    fn detect_problem_events(&mut self, status: &Status, now: Now) -> Vec<Event> {
        let key = |problem: &Problem| (problem.code.clone(), problem.subject.clone());
        let present =
            BTreeMap::from_iter(status.problems.iter().map(|problem| (key(problem), problem)));
        for (key, &problem) in &present {
            let new = || WatchedProblem {
                problem: problem.clone(),
                is_reported_to_hooks: false,
                differs_since: None,
            };
            let watched = self.watched_problems.entry(key.clone()).or_insert_with(new);
            watched.problem.clone_from(problem);
        }
        // A node that is cut off cannot see the problems of the others, which does not end them.
        let is_informed = status.verdict != Verdict::Unavailable;
        let mut events = Vec::new();
        self.watched_problems.retain(|key, watched| {
            let is_present = present.contains_key(key);
            if is_present == watched.is_reported_to_hooks || (!is_present && !is_informed) {
                watched.differs_since = None;
            } else if now.since_ms(*watched.differs_since.get_or_insert(now)) >= PROBLEM_DEBOUNCE_MS
            {
                watched.is_reported_to_hooks = is_present;
                watched.differs_since = None;
                events.push(problem_event(status, watched, now));
            }
            is_present || watched.is_reported_to_hooks
        });
        events
    }

    /// Returns the event if its state has differed from the reported one for `settle_ms`. `first` is the initial state.
    fn if_changed(&mut self, event: Event, first: &str, settle_ms: u64, now: Now) -> Option<Event> {
        let first = || LastReportedState { state: first.to_owned(), unreported_change_since: None };
        let key = (event.event, event.node.clone());
        let reported = self.last_reported_states.entry(key).or_insert_with(first);
        let differs = reported.state != event.state;
        if differs && now.since_ms(*reported.unreported_change_since.get_or_insert(now)) < settle_ms
        {
            return None;
        }
        *reported = LastReportedState { state: event.state.clone(), unreported_change_since: None };
        differs.then_some(event)
    }

    fn event_for_decision(
        &mut self,
        status: &Status,
        decision: &Decision,
        now: Now,
    ) -> Option<Event> {
        let Decision { number, what, why, node, time, epoch, .. } = decision;
        self.last_decision_number = *number;
        let follows_election =
            self.last_serving_master.is_some() || self.skip_decisions_before_us.is_none();
        let (kind, state) = match decision.kind() {
            DecisionKind::Opened if self.last_serving_master != *node => {
                self.last_serving_master.clone_from(node);
                (EventKind::Promote, "master")
            }
            DecisionKind::PackStart | DecisionKind::RestoreStart => (EventKind::Pack, "started"),
            // The first generation is recorded before the first master serves, and is not the result of a pack.
            DecisionKind::Generation if follows_election => (EventKind::Pack, "done"),
            DecisionKind::PackCancel
            | DecisionKind::PackInterrupted
            | DecisionKind::RestoreCancelled => (EventKind::Pack, "cancelled"),
            DecisionKind::MemberAdded => (EventKind::Member, "added"),
            DecisionKind::MemberLeaves => (EventKind::Member, "leaving"),
            DecisionKind::MemberStep | DecisionKind::MemberSet => (EventKind::Member, "changed"),
            DecisionKind::DiskReplaced => (EventKind::Member, "replaced"),
            DecisionKind::Drain => (EventKind::Member, "drained"),
            DecisionKind::DrainUndone => (EventKind::Member, "undrained"),
            _ => return None,
        };
        let decided_us =
            OffsetDateTime::parse(time.as_deref()?, &Rfc3339).ok()?.unix_timestamp_nanos() / 1000;
        if self.skip_decisions_before_us.is_some_and(|started| decided_us < started.into()) {
            return None;
        }
        let text = match (kind, node) {
            (EventKind::Promote, Some(node)) => format!("{node} is master in epoch {epoch}"),
            _ => format!("{what}: {why}"),
        };
        let id = format!("{}-{epoch}-{number}", status.cluster);
        let time = time.clone();
        let epoch = *epoch;
        Some(Event { id, time, epoch, ..event(status, kind, node.as_ref(), state, text, now) })
    }
}

fn problem_event(status: &Status, watched: &WatchedProblem, now: Now) -> Event {
    let Problem { code, severity, subject, text, advice } = watched.problem.clone();
    let (state, text) = if watched.is_reported_to_hooks {
        ("began", text)
    } else {
        ("ended", format!("Resolved: {text}"))
    };
    let member = subject.as_ref().filter(|name| status.node(name).is_some());
    let plain = event(status, EventKind::Problem, member, state, text, now);
    // Several problems may begin at once.
    let Status { cluster, answered_by, .. } = status;
    let about = subject.as_ref().unwrap_or(cluster);
    let id = format!("{cluster}-{answered_by}-{}-{code}-{about}", now.wall_us);
    Event { id, problem: Some(ProblemDetails { code, severity, subject, advice }), ..plain }
}

fn event(
    status: &Status,
    kind: EventKind,
    node: Option<&String>,
    state: &str,
    text: String,
    now: Now,
) -> Event {
    let cluster = status.cluster.clone();
    let seen_by = status.answered_by.clone();
    let about = node.unwrap_or(&seen_by);
    Event {
        id: format!("{cluster}-{seen_by}-{}-{}-{about}", now.wall_us, kind.name()),
        event: kind,
        state: state.to_owned(),
        node: node.cloned(),
        text,
        time: rfc3339(now.wall_us),
        cluster,
        seen_by,
        master: status.master.clone(),
        epoch: status.epoch,
        problem: None,
    }
}
