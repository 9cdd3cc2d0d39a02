//! Breaks every rule on purpose, and checks that the simulator notices it: with the pinned seed, or in a short search.
//! `-- --nocapture` prints the seed and the property that kill each mutant. `sample/hunts.rs` tests the search itself.

#[cfg(debug_assertions)]
#[path = "stories/without_tests.rs"]
mod stories;

#[cfg(debug_assertions)]
mod all_mutants {
    use packmaster_core::mutants::Mutant;
    use packmaster_sim::mutants::{Verdict, assert_all_killed, for_each, hunt, pins};

    use crate::stories::story_for;

    /// Whether PROPERTIES.md lists the mutant in its first table.
    fn concerns_safety(mutant: &Mutant) -> bool {
        let (safety, _) =
            include_str!("../../PROPERTIES.md").split_once("## Progress and cost").unwrap();
        safety.split([' ', ',']).any(|word| word == mutant.name())
    }

    fn hunt_all(is_chosen: fn(&Mutant) -> bool) {
        let mutants = Vec::from_iter(Mutant::ALL.iter().copied().filter(is_chosen));
        assert!(!mutants.is_empty());
        let pins = pins::read();
        let verdicts = for_each(&mutants, |mutant| {
            let pin = pins.get(mutant.name()).copied();
            let verdict = hunt(mutant, story_for(mutant), &mut pins::short_search(pin));
            println!("{verdict}");
            verdict
        });
        // A seed that fails without its mutant shows a bug of packmaster or of the simulator.
        let with_bugs = verdicts.iter().filter(|verdict| !verdict.found.is_empty());
        let with_bugs = Vec::from_iter(with_bugs.map(Verdict::to_string));
        assert!(with_bugs.is_empty(), "{}", with_bugs.join("\n"));
        assert_all_killed(&verdicts);
    }

    #[test]
    fn every_mutant_of_safety_is_killed() {
        hunt_all(concerns_safety);
    }

    #[test]
    #[ignore = "the long run"]
    fn long_run_every_other_mutant_is_killed() {
        hunt_all(|mutant| !concerns_safety(mutant));
    }
}

#[cfg(not(debug_assertions))]
#[test]
#[ignore = "rules can be broken in debug builds only"]
fn every_mutant_is_killed() {
    panic!("leave out --release");
}
