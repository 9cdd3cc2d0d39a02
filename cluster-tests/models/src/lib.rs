//! The protocol as small state machines, searched exhaustively.
//!
//! The simulator runs the production code through some of what can happen; a model is searched through all of it, in a
//! small scope: three nodes, three epochs, three transactions, messages lost, doubled and out of order, crashes. The
//! models are written by hand after `src/core/failover`, `src/core/node` and `src/core/control/apply`, and share no
//! code with them. What they leave out, and why nothing is lost by it, is said at the head of each.
//!
//! Every rule that a model keeps can be switched off, one at a time: then the search must find a counterexample. A
//! rule whose absence nobody notices is not needed, or its model is too weak.

// Only for the features that it gives to libraries.
use packmaster_features as _;

pub mod archiver;
pub mod commit_room;
pub mod data_voters;
pub mod early_promise;
pub mod election;
pub mod identity;
pub mod kept_oids;
pub mod known_voters;
pub mod log;
pub mod outdated_file;
pub mod packs;
pub mod raft_rejoin;
pub mod raft_voters;
pub mod restore;
pub mod saved_index;
pub mod sole_voter;
pub mod started_voter;
pub mod switch;
pub mod syncs;
pub mod torn_end;
pub mod turn_queue;
pub mod turns;
pub mod unseen_tail;

use std::collections::BTreeSet;
use std::fmt::{self, Debug, Display};
use std::marker::PhantomData;
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Instant;

use stateright::{Checker, HasDiscoveries, Model};

/// Threads of one search.
const THREADS: usize = 2;

/// The set that contains only this number. A set of nodes, epochs or terms has one bit for each.
fn bit(number: u8) -> u8 {
    1 << number
}

/// Whether the set `nodes` contains a majority of the set `voters`.
fn is_majority(nodes: u8, voters: u8) -> bool {
    (nodes & voters).count_ones() > voters.count_ones() / 2
}

/// A model: how far its search goes, which of its rules are off, and which points of interest the search has reached.
#[derive(Clone)]
pub struct ProtocolModel<Scope, Rule, Point = ()> {
    scope: Scope,
    off: Vec<Rule>,
    /// A bit for each point. Clones share it.
    seen: Arc<AtomicU32>,
    point: PhantomData<Point>,
}

impl<Scope, Rule: PartialEq, Point> ProtocolModel<Scope, Rule, Point> {
    pub fn new(scope: Scope) -> Self {
        ProtocolModel { scope, off: Vec::new(), seen: Arc::default(), point: PhantomData }
    }

    pub fn without(mut self, rule: Rule) -> Self {
        self.off.push(rule);
        self
    }

    fn on(&self, rule: Rule) -> bool {
        !self.off.contains(&rule)
    }
}

impl<Scope, Rule, Point: Copy + Debug + Into<u32>> ProtocolModel<Scope, Rule, Point> {
    fn saw(&self, point: Point) {
        // Writing the shared atomic in every state would slow down the other search thread.
        if !self.has_seen(point) {
            self.seen.fetch_or(1 << point.into(), Ordering::Relaxed);
        }
    }

    fn has_seen(&self, point: Point) -> bool {
        self.seen.load(Ordering::Relaxed) & 1 << point.into() != 0
    }

    /// Fails unless the search has reached all these points.
    #[track_caller]
    pub fn reached(&self, points: &[Point]) {
        let missed: Vec<&Point> = points.iter().filter(|point| !self.has_seen(**point)).collect();
        assert!(missed.is_empty(), "the search never reached {missed:?}");
    }
}

/// Names the rules that are off.
impl<Scope, Rule: Debug, Point> Display for ProtocolModel<Scope, Rule, Point> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let off: Vec<String> = self.off.iter().map(|rule| format!("{rule:?}")).collect();
        f.pad(&if off.is_empty() { "all rules".into() } else { off.join(" ") })
    }
}

/// A model that can describe its states and steps in a counterexample.
pub trait TraceableModel: Model + Display {
    /// One line of a counterexample.
    fn trace(&self, state: &Self::State, step: Option<&Self::Action>) -> String;
}

/// The statistics of a search, printed as a row of the table.
pub struct SearchStats {
    pub states: usize,
    pub depth: usize,
    pub seconds: f64,
}

/// Waits until no other test searches, since each search uses both cores. Then prints the head of the table.
pub fn one_at_a_time() -> MutexGuard<'static, ()> {
    static SEARCHING: Mutex<()> = Mutex::new(());
    let guard = SEARCHING.lock().unwrap_or_else(PoisonError::into_inner);
    println!(
        "\n{:<22} {:<22} {:>10} {:>6} {:>8}  killed by",
        "model", "rule off", "states", "depth", "seconds"
    );
    guard
}

fn print_row(model: &str, rule: &str, searched: &SearchStats, by: &str) {
    let SearchStats { states, depth, seconds } = searched;
    println!("{model:<22} {rule:<22} {states:>10} {depth:>6} {seconds:>8.2}  {by}");
}

/// Searches all states, and panics unless every invariant holds and every `sometimes` property is reached.
pub fn hold<M>(name: &str, model: M) -> M
where
    M: TraceableModel + Clone + Send + Sync + 'static,
    M::State: Clone + Debug + std::hash::Hash + PartialEq + Send + Sync,
    M::Action: Clone + Debug + PartialEq + Send + Sync,
{
    let begun = Instant::now();
    let search = model.clone().checker().threads(THREADS).finish_when(HasDiscoveries::AnyFailures);
    let search = search.spawn_bfs().join();
    let searched = SearchStats {
        states: search.unique_state_count(),
        depth: search.max_depth(),
        seconds: begun.elapsed().as_secs_f64(),
    };
    print_row(name, &model.to_string(), &searched, "-");
    let found = search.discoveries();
    for property in model.properties() {
        let is_failure = property.expectation.discovery_is_failure();
        match found.get(property.name) {
            Some(path) if is_failure => panic!("{}", story(&model, property.name, path.clone())),
            None if !is_failure => panic!("{name}: never: {}", property.name),
            _ => {}
        }
    }
    model
}

/// Searches for a counterexample to `property`, and must find it.
pub fn fall<M>(name: &str, model: M, property: &'static str)
where
    M: TraceableModel + Clone + Send + Sync + 'static,
    M::State: Clone + Debug + std::hash::Hash + PartialEq + Send + Sync,
    M::Action: Clone + Debug + PartialEq + Send + Sync,
{
    let begun = Instant::now();
    let wanted = HasDiscoveries::AnyOf(BTreeSet::from([property]));
    let search = model.clone().checker().threads(THREADS).finish_when(wanted).spawn_bfs().join();
    let searched = SearchStats {
        states: search.unique_state_count(),
        depth: search.max_depth(),
        seconds: begun.elapsed().as_secs_f64(),
    };
    let found = search.discovery(property);
    print_row(
        name,
        &model.to_string(),
        &searched,
        if found.is_some() { property } else { "NOTHING" },
    );
    let Some(path) = found else {
        let others: Vec<_> = search.discoveries().into_keys().collect();
        panic!("{name} without {model} keeps {property}; found: {others:?}");
    };
    if std::env::var_os("PACKMASTER_MODEL_TRACES").is_some() {
        println!("{}", story(&model, property, path));
    }
}

fn story<M: TraceableModel>(
    model: &M,
    property: &str,
    path: stateright::Path<M::State, M::Action>,
) -> String {
    let lines = path.into_vec().into_iter();
    let lines: Vec<String> =
        lines.map(|(state, step)| model.trace(&state, step.as_ref())).collect();
    format!("{property} is broken, with {model}:\n  {}", lines.join("\n  "))
}
