//! A quick sample of the simulator's tests, with fixed seeds. The targets `simulation`, `scenarios`, `mutants` and
//! `crash_enumeration` have all of them.

macro_rules! scenario_test {
    ($story:ident, $seeds:literal, $may_miss:literal, thorough) => {
        const _: fn(&mut packmaster_sim::scenario::Setup) = $story;
    };
    ($story:ident, $seeds:literal, $may_miss:literal) => {
        mod $story {
            /// With the fewest seeds of which one must reach the story's situation.
            #[test]
            fn in_the_first_seeds() {
                packmaster_sim::scenario::check(super::$story, $may_miss + 1, $may_miss);
            }
        }
    };
}

#[path = "../stories/crashes.rs"]
mod crashes;
// Rules can be broken in debug builds only.
#[cfg(debug_assertions)]
mod hunts;
#[path = "../stories/all.rs"]
mod stories;

use packmaster_sim::crash::cluster::{self, CrashOutcomeSelection, USUAL_FATES};
use packmaster_sim::crash::{assertions, operation};
use packmaster_sim::{Options, Report, run};

fn run_without_violation(seed: u64, options: &Options) -> Report {
    let report = run(seed, options);
    assert!(report.violation.is_none(), "{}", report.story(200));
    report
}

#[test]
fn random_seeds_keep_all_properties() {
    for seed in 0..8 {
        run_without_violation(seed, &Options::of_seed(seed));
    }
}

#[test]
fn proxies_and_restores_keep_all_properties() {
    run_without_violation(0, &Options::with_proxies());
    run_without_violation(1, &Options::with_restores());
}

#[test]
fn kept_objects_and_passed_oids_keep_all_properties() {
    run_without_violation(0, &Options::with_passed_oids());
}

#[test]
fn a_witness_and_changing_members_keep_all_properties() {
    run_without_violation(0, &Options::with_witness());
    run_without_violation(0, &Options { spares: 2, siege_permille: 0, ..Options::default() });
}

#[test]
fn a_seed_repeats_its_run() {
    let trace_hash = || run_without_violation(8, &Options::of_seed(8)).hash;
    assert_eq!(trace_hash(), trace_hash());
}

#[test]
fn some_disk_operations_survive_a_crash_before_each_change() {
    let names = ["promise, a second and third", "cut back, then append", "flip"];
    assertions::all_survive(&names.map(operation));
}

#[test]
fn skipped_syncs_of_a_promise_are_noticed() {
    assertions::skipped_syncs_are_noticed(&[operation("promise, a second and third")], &[]);
}

#[test]
fn a_cluster_survives_some_of_its_crash_points() {
    // An odd distance meets each fate and each downtime, which take turns.
    let sample = CrashOutcomeSelection::Sample { one_in: 37 };
    let tallies = cluster::enumerate(crashes::STORIES, &USUAL_FATES, sample, 1);
    let mut runs = 0;
    for (story, tally) in crashes::STORIES.iter().zip(tallies) {
        runs += tally.unwrap_or_else(|why| panic!("{}: {why}", story.name)).runs;
    }
    assert!(runs >= 10, "only {runs} crashes have happened");
}
