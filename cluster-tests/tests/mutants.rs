//! Breaks every rule on purpose, and checks that the simulator notices. `cargo test --workspace --test mutants --
//! --ignored --nocapture` prints the table. The normal test gives each rule only two seeds, in which over a third must be
//! noticed. The environment variable `MUTANTS` has the names of the mutants to run, separated by commas.

#![cfg(debug_assertions)]

use std::time::Duration;

use cluster_tests::mutants::{Hunt, Limit, hunt_all, hunt_one, is_elusive, table};
use cluster_tests::sim::run;
use cluster_tests::sim::world::script::{
    APPEND_AT_CUT, CUT_ID, LATE_ACK, LATE_CUT, LATE_SEAL, LOST_ELSEWHERE, OUTDATED, SHOWN_ALONE,
    STOPPED,
};
use packmaster::mutants::{self, Mutant};

/// In the normal test: the number of seeds for each rule, and how many broken rules must be noticed.
const FEW_SEEDS: u64 = 2;
const NOTICED_SOON_MIN: usize = 55;

fn hunts(elusive: bool) -> Vec<Hunt> {
    let named = std::env::var("MUTANTS").ok();
    let is_named = |mutant: &Mutant| {
        named.as_ref().is_none_or(|names| names.split(',').any(|name| name == mutant.name()))
    };
    let wanted =
        Mutant::ALL.iter().filter(|mutant| is_elusive(**mutant) == elusive && is_named(mutant));
    wanted.map(|mutant| Hunt::new(*mutant)).collect()
}

fn hunt(elusive: bool, limit: Limit) {
    let verdicts = hunt_all(&hunts(elusive), limit);
    println!("{}", table(&verdicts));
    let survivors: Vec<&str> = verdicts
        .iter()
        .filter(|verdict| verdict.kill.is_none())
        .map(|verdict| verdict.mutant.name())
        .collect();
    assert!(survivors.is_empty(), "these broken rules were not noticed: {survivors:?}");
    for verdict in &verdicts {
        let name = verdict.mutant.name();
        assert!(
            verdict.found.is_empty(),
            "{name}: violations with all rules kept: {:?}",
            verdict.found
        );
    }
}

/// Shows whether a checker has stopped working, since several mutants would then survive.
#[test]
fn many_broken_rules_are_noticed_in_two_seeds() {
    let limit = Limit { seeds: FEW_SEEDS, time: Duration::MAX };
    let verdicts = hunt_all(&hunts(false), limit);
    println!("{}", table(&verdicts));
    let noticed = verdicts.iter().filter(|verdict| verdict.kill.is_some()).count();
    let all = verdicts.len();
    assert!(
        noticed >= NOTICED_SOON_MIN.min(all),
        "only {noticed} of {all} were noticed in {FEW_SEEDS} seeds each"
    );
}

#[test]
#[ignore = "takes long: up to 400 seeds each"]
fn every_broken_rule_is_noticed() {
    hunt(false, Limit { seeds: 400, time: Duration::MAX });
}

#[test]
#[ignore = "takes long: up to 100,000 seeds each"]
fn every_elusive_broken_rule_is_noticed() {
    hunt(true, Limit { seeds: 100_000, time: Duration::MAX });
}

/// Scripts create schedules that random seeds hardly ever reach. Each script must show its mutant at once.
///
/// Two rules prevent the seal of a cancelled pack from removing objects that clients have linked since. No seal counts for
/// another pack, and a master cancels a pack if it has not marked the agreed seal. `PackIdentityNotChecked` breaks the first
/// rule only, and the second one reports SealOfItsPack. `LateSealBuilt` breaks both, and a linked object is lost.
#[test]
fn each_script_shows_its_mutant() {
    let limit = Limit { seeds: 1, time: Duration::MAX };
    let killed = [
        (Mutant::PackIdentityNotChecked, &LATE_SEAL, "SealOfItsPack"),
        (Mutant::LateSealBuilt, &LATE_SEAL, "ReferencesClosed"),
        (Mutant::LocalToldElsewhere, &LOST_ELSEWHERE, "AckedIsDurable"),
        (Mutant::CutIdsKept, &CUT_ID, "AckedIsDurable"),
        (Mutant::OldEpochReply, &LATE_ACK, "SoundNotAccused"),
        (Mutant::LateMismatchTaken, &LATE_CUT, "CommittedNeverTruncated"),
        (Mutant::AppendWhileCutting, &APPEND_AT_CUT, "AckedIsDurable"),
        (Mutant::GoneStillReported, &STOPPED, "Liveness"),
        (Mutant::SuspectTakes, &OUTDATED, "AmnesiacSilent"),
        (Mutant::SuspectConfirms, &OUTDATED, "AmnesiacSilent"),
        (Mutant::HeldStillAsks, &SHOWN_ALONE, "FreshRead"),
        (Mutant::HeldGoOnEarly, &SHOWN_ALONE, "FreshRead"),
    ];
    for (mutant, script, property) in killed {
        let verdict = hunt_one(&Hunt::scripted(mutant, script), limit);
        assert!(verdict.found.is_empty(), "violations with all rules kept: {:?}", verdict.found);
        let kill = verdict.kill.unwrap_or_else(|| panic!("{} is not noticed", mutant.name()));
        assert!(kill.property.starts_with(property), "{}: {}", mutant.name(), kill.violation);
    }
}

/// The seed keeps all properties, and violates this one when the rule is broken. If a change of the schedule ends that,
/// `every_broken_rule_is_noticed` finds another seed: it is one less than the number of seeds in its table.
fn seed_shows(mutant: Mutant, seed: u64, property: &str) {
    let options = Hunt::new(mutant).options;
    assert_eq!(run(seed, &options).violation, None, "with all rules kept");
    let (report, _) = mutants::with(mutant, || run(seed, &options));
    let violation = report.violation.unwrap_or_else(|| panic!("{} is not noticed", mutant.name()));
    assert!(violation.contains(&format!("violated {property}:")), "{violation}");
}

#[test]
fn a_copy_that_no_majority_has_confirmed_is_noticed() {
    seed_shows(Mutant::CopyUnconfirmed, 0, "CopyIsCurrent");
}

#[test]
fn a_copy_from_a_node_that_is_behind_is_noticed() {
    seed_shows(Mutant::CopyNotAwaited, 0, "CopyIsCurrent");
}

#[test]
fn a_copy_without_what_the_master_acknowledged_alone_is_noticed() {
    seed_shows(Mutant::CopyLacksAlone, 3, "CopyIsCurrent");
}

#[test]
fn a_copy_with_uncommitted_transactions_is_noticed() {
    seed_shows(Mutant::CopyUncommitted, 0, "CopyIsCommitted");
}

#[test]
fn a_stale_copy_that_lacks_what_its_node_holds_is_noticed() {
    seed_shows(Mutant::StaleOnlyCommitted, 0, "StaleHasAll");
}

#[test]
fn a_lost_request_to_the_leader_is_noticed() {
    seed_shows(Mutant::ForwardedOnce, 1, "RequestsAnswered");
}

#[test]
fn a_lost_answer_of_the_leader_is_noticed() {
    seed_shows(Mutant::AnsweredOnce, 2, "RequestsAnswered");
}
