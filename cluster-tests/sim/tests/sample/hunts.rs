//! A few mutants, and what counts as a kill.

use std::cell::Cell;

use packmaster_core::mutants::{Mutant, broken};
use packmaster_sim::mutants::{Verdict, assert_all_killed, hunt, pins};
use packmaster_sim::scenario::{Setup, Story};

use crate::stories::story_for;

/// Has no effect without a pack, so the stories below decide what happens to it.
const HARMLESS: Mutant = Mutant::RemovedNotRefused;
const VIOLATION: &str = "violated Liveness: on purpose";

fn hunt_in_two_seeds(story: Story) -> Verdict {
    hunt(HARMLESS, Some(story), &mut (0..2))
}

#[test]
fn random_faults_stories_and_crashes_kill_mutants() {
    use Mutant as M;
    let pins = pins::read();
    let mutants = [
        M::AckBeforeSync,
        M::InvalidationLost,
        M::LateCutTaken,
        M::NeededVoterLeaves,
        M::FlipInTwoSteps,
    ];
    assert_all_killed(&mutants.map(|mutant| {
        let pin = pins.get(mutant.name()).copied();
        hunt(mutant, story_for(mutant), &mut pins::short_search(pin))
    }));
}

#[test]
fn a_search_follows_a_stale_pin() {
    // The nodes of every third seed have no record cache, so no cache can keep a record.
    let (mutant, stale_pin) = (Mutant::CutRecordKept, 3);
    let verdict = hunt(mutant, story_for(mutant), &mut pins::short_search(Some(stale_pin)));
    assert!(verdict.kill.as_ref().is_some_and(|kill| kill.seed != stale_pin), "{verdict}");
}

#[test]
fn a_search_begins_with_the_pin_and_is_bounded() {
    assert_eq!(Vec::from_iter(pins::short_search(Some(1)).take(4)), [1, 0, 2, 3]);
    let lengths = [None, Some(50), Some(u64::MAX)].map(|pin| pins::short_search(pin).count());
    assert_eq!(lengths, [100, 400, 1000]);
}

#[test]
#[should_panic(expected = "SURVIVES")]
fn a_survivor_fails_the_test() {
    assert_all_killed(&[hunt_in_two_seeds(|setup| setup.start_voters(3).commit(1))]);
}

#[test]
fn a_seed_that_fails_without_the_mutant_kills_nothing() {
    let verdict = hunt_in_two_seeds(|setup| setup.start_voters(3).require(false, VIOLATION));
    assert!(verdict.kill.is_none() && verdict.found.len() == 2, "{verdict}");
}

#[test]
fn a_story_that_fails_to_set_itself_up_kills_nothing() {
    let stories: [Story; 3] = [
        |setup| setup.start_voters(3).expect("the situation", !broken(HARMLESS)),
        |setup| {
            setup.start_voters(3);
            assert!(!broken(HARMLESS), "an assertion that names no property");
        },
        |setup| {
            let cluster = setup.start_voters(3);
            cluster.expect("the situation", !broken(HARMLESS));
            cluster.require(!broken(HARMLESS), VIOLATION);
        },
    ];
    for verdict in stories.map(hunt_in_two_seeds) {
        assert!(verdict.kill.is_none() && verdict.found.is_empty(), "{verdict}");
    }
}

#[test]
fn mutants_share_the_run_without_a_mutant() {
    thread_local!(static RUNS: Cell<u32> = const { Cell::new(0) });
    const MUTANTS: [Mutant; 2] = [HARMLESS, Mutant::DeadReferredTo];
    let story: Story = |setup: &mut Setup| {
        RUNS.set(RUNS.get() + 1);
        setup.start_voters(3).require(!MUTANTS.into_iter().any(broken), VIOLATION);
    };
    assert_all_killed(&MUTANTS.map(|mutant| hunt(mutant, Some(story), &mut (0..1))));
    assert_eq!(RUNS.get(), 3);
}
