//! Pins a seed that kills each mutant: `cargo run -p packmaster-sim --example mutants -- [SECONDS [NAME...]]`.
//!
//! A pinned seed that still kills its mutant stays. For the others, the simulator tries one seed after the other, for
//! at most this many seconds each. Rules can be broken in debug builds only.

#[cfg(debug_assertions)]
#[path = "../tests/stories/without_tests.rs"]
mod stories;

use std::process::ExitCode;

#[cfg(not(debug_assertions))]
fn main() -> ExitCode {
    eprintln!("rules can be broken in debug builds only; leave out --release");
    ExitCode::from(2)
}

#[cfg(debug_assertions)]
fn main() -> ExitCode {
    use std::sync::Mutex;
    use std::time::Instant;

    use packmaster_core::mutants::Mutant;
    use packmaster_sim::mutants::{for_each, hunt, named, pins};

    let mut arguments = std::env::args().skip(1);
    let Ok(seconds) = arguments.next().map_or(Ok(600), |text| text.parse::<u64>()) else {
        eprintln!("usage: mutants [SECONDS [NAME...]]");
        return ExitCode::from(2);
    };
    let names = Vec::from_iter(arguments);
    let exists = |name: &str| named(name).is_some();
    if let Some(name) = names.iter().find(|name| !exists(name)) {
        eprintln!("there is no mutant {name}");
        return ExitCode::from(2);
    }
    let is_wanted =
        |mutant: &Mutant| names.is_empty() || names.iter().any(|name| name == mutant.name());
    let wanted = Vec::from_iter(Mutant::ALL.iter().copied().filter(is_wanted));

    let mut pins = pins::read();
    pins.retain(|name, _| exists(name));
    let pins = Mutex::new(pins);
    let pins = || pins.lock().expect("no thread panics with the pins");
    let are_well = for_each(&wanted, |mutant| {
        let pinned = pins().get(mutant.name()).copied();
        let began = Instant::now();
        let is_in_time = |seed: &u64| Some(*seed) == pinned || began.elapsed().as_secs() < seconds;
        let mut seeds = pins::endless_search(pinned).take_while(is_in_time);
        let verdict = hunt(mutant, stories::story_for(mutant), &mut seeds);
        println!("{verdict}");
        let Some(kill) = verdict.kill else { return false };
        // Whoever pins a seed should see that the broken rule is the cause.
        if Some(kill.seed) != pinned || !names.is_empty() {
            println!("    {}", kill.violation.lines().next().unwrap_or_default());
        }
        // After each one, so that an interrupted run loses nothing.
        let mut pins = pins();
        pins.insert(mutant.name().to_owned(), kill.seed);
        pins::write(&pins).expect("write the pins");
        verdict.found.is_empty()
    });
    if are_well.contains(&false) { ExitCode::FAILURE } else { ExitCode::SUCCESS }
}
