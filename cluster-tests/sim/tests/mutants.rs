//! Breaks every rule on purpose, and checks that the simulator notices it: with the pinned seed, or in a short search.
//! `-- --nocapture` prints the seed and the property that kill each mutant. `sample/hunts.rs` tests the search itself.

#[cfg(debug_assertions)]
#[path = "stories/without_tests.rs"]
mod stories;

#[cfg(debug_assertions)]
mod all_mutants {
    use std::sync::LazyLock;

    use packmaster_core::mutants::Mutant;
    use packmaster_sim::mutants::{Verdict, assert_all_killed, for_each, hunt, pins};

    use crate::stories::story_for;

    static VERDICTS: LazyLock<Vec<Verdict>> = LazyLock::new(|| {
        let pins = pins::read();
        for_each(Mutant::ALL, |mutant| {
            let pin = pins.get(mutant.name()).copied();
            let verdict = hunt(mutant, story_for(mutant), &mut pins::short_search(pin));
            println!("{verdict}");
            verdict
        })
    });

    #[test]
    fn every_mutant_is_killed() {
        assert_all_killed(&VERDICTS);
    }

    /// Such a seed says nothing about the mutant, but it shows a bug of packmaster or of the simulator.
    #[test]
    fn no_seed_fails_without_its_mutant() {
        let with_bugs = VERDICTS.iter().filter(|verdict| !verdict.found.is_empty());
        let with_bugs = Vec::from_iter(with_bugs.map(Verdict::to_string));
        assert!(with_bugs.is_empty(), "{}", with_bugs.join("\n"));
    }
}

#[cfg(not(debug_assertions))]
#[test]
#[ignore = "rules can be broken in debug builds only"]
fn every_mutant_is_killed() {
    panic!("leave out --release");
}
