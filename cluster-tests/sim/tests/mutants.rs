//! Breaks every rule on purpose, and checks that the simulator notices it with the pinned seed.

#[cfg(debug_assertions)]
#[test]
fn every_mutant_is_killed_by_its_pinned_seed() {
    use std::time::Duration;

    use packmaster_core::mutants::Mutant;
    use packmaster_sim::mutants::{for_each, hunt, pins};

    let pins = pins::read();
    let failures = for_each(Mutant::ALL, |mutant| {
        let Some(pin) = pins.get(mutant.name()) else {
            return Some(format!("{} has no pinned seed", mutant.name()));
        };
        let verdict = hunt(mutant, [pin.seed], Duration::MAX);
        let is_as_pinned = verdict.kill.as_ref().is_some_and(|kill| kill.property == pin.property);
        (!is_as_pinned).then(|| format!("{verdict}\n    pinned: {}", pin.property))
    });
    let failures = Vec::from_iter(failures.into_iter().flatten());
    assert!(
        failures.is_empty(),
        "{}\nIf seeds now do something else, pin new ones: cargo run -p packmaster-sim --example mutants",
        failures.join("\n")
    );
}

#[cfg(not(debug_assertions))]
#[test]
#[ignore = "rules can be broken in debug builds only"]
fn every_mutant_is_killed_by_its_pinned_seed() {
    panic!("leave out --release");
}
