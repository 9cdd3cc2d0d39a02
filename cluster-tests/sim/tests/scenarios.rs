//! Runs each story of `stories/` with all its seeds, and shows that the test of a story can fail.
//!
//! `SIM_SEED=3 SIM_ECHO=1 cargo test -p packmaster-sim --test scenarios NAME -- --nocapture` prints the trace of one
//! seed.

macro_rules! scenario_test {
    ($story:ident, $seeds:literal, $may_miss:literal $(, thorough)?) => {
        mod $story {
            #[test]
            fn in_all_seeds() {
                packmaster_sim::scenario::check(super::$story, $seeds, $may_miss);
            }
        }
    };
}

#[path = "stories/all.rs"]
mod stories;

use packmaster_sim::scenario::check;

#[test]
#[should_panic(expected = "seed 0 misses [\"the node exits\"]")]
fn a_wait_that_runs_out_fails_the_test() {
    check(|setup| setup.start_voters(3).wait_for_exit(0), 1, 0);
}

#[test]
#[should_panic(expected = "seed 0 misses [\"orphan made\"]")]
fn a_branch_that_is_not_taken_fails_the_test() {
    check(|setup| setup.start_voters(3).expect_branches(&["orphan made"]), 1, 0);
}

#[test]
#[should_panic(expected = "seed 0: violated Liveness")]
fn a_violation_fails_the_test_even_if_seeds_may_miss() {
    check(|setup| setup.start_voters(3).require(false, "violated Liveness: on purpose"), 2, 1);
}
