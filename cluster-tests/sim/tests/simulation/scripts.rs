//! Schedules that random seeds do not reach (`src/world/script/`).

use packmaster_sim::world::script;
use packmaster_sim::world::script::Script;

/// Runs the script with 20 seeds, which vary the timing. Each run must reach the script's situation.
fn holds_and_is_reached(script: &Script) {
    holds_and_is_reached_by(script, 20);
}

/// The same for scripts where chance decides too: at least `wanted` of the 20 runs must reach the situation.
fn holds_and_is_reached_by(script: &Script, wanted: usize) {
    let mut missed = Vec::new();
    for seed in 0..20 {
        let run = script::run(script, seed, None);
        assert_eq!(run.violation, None, "seed {seed}:\n{}", run.tail(150));
        let missing: Vec<_> =
            script.reaches.iter().filter(|what| !run.counts.contains_key(**what)).collect();
        if !missing.is_empty() {
            missed.push(format!("seed {seed} does not reach {missing:?}:\n{}", run.tail(150)));
        }
    }
    assert!(20 - missed.len() >= wanted, "{}", missed.join("\n"));
}

#[test]
fn a_cancelled_packs_late_seal_is_refused() {
    holds_and_is_reached(&script::LATE_SEAL);
}

#[test]
fn a_commit_that_only_a_dead_master_has_is_not_acknowledged() {
    holds_and_is_reached(&script::LOST_ELSEWHERE);
}

#[test]
fn a_commit_that_was_cut_off_is_stored_again() {
    holds_and_is_reached(&script::CUT_ID);
}

#[test]
fn a_late_common_point_cuts_nothing() {
    holds_and_is_reached(&script::LATE_CUT);
}

#[test]
fn an_acknowledgement_of_an_earlier_epoch_does_not_count() {
    holds_and_is_reached(&script::LATE_ACK);
}

#[test]
fn a_quarantined_node_does_not_answer_its_master() {
    holds_and_is_reached(&script::OUTDATED);
}

#[test]
fn a_master_that_stops_at_its_report_is_asked_again() {
    // A master that knows of no possible successor ends before it is asked.
    holds_and_is_reached_by(&script::STOPPED, 15);
}

#[test]
fn nothing_is_appended_while_a_file_is_cut() {
    // The master may learn where the slave's file ends before it has sent an append that could be repeated.
    holds_and_is_reached_by(&script::APPEND_AT_CUT, 15);
}

#[test]
fn a_client_that_saw_a_lost_transaction_is_told_of_the_loss() {
    holds_and_is_reached(&script::SHOWN_ALONE);
}

#[test]
fn records_of_lost_transactions_are_not_served_from_the_cache() {
    holds_and_is_reached(&script::LOADED_ALONE);
}

#[test]
fn objects_that_a_pack_removes_are_not_linked_again() {
    [
        script::REMOVED_LINKED,
        script::SEALED_LINKED,
        script::LINKED_IN_MARK,
        script::REFUSED_AGAIN,
        script::ELECTION_IN_PACK,
    ]
    .iter()
    .for_each(holds_in_a_few_seeds);
}

#[test]
fn what_only_a_minority_had_counts_for_nothing() {
    [script::LONGER_FORK, script::TOLD_AHEAD, script::FAR_COMMIT]
        .iter()
        .for_each(holds_in_a_few_seeds);
}

#[test]
fn a_forced_removal_waits_while_the_vote_is_needed() {
    holds_in_a_few_seeds(&script::NEEDED_VOTER_LEAVES);
}

#[test]
fn a_restart_forgets_no_doubt() {
    [script::OUTDATED_RESTARTS, script::BAD_BASE, script::LOG_IS_LATE, script::LAST_BUT_ONE_LEAVES]
        .iter()
        .for_each(holds_in_a_few_seeds);
}

#[test]
fn a_node_that_lacks_something_decides_nothing_alone() {
    [
        script::ELECTED_BEHIND,
        script::FILE_IS_LOST,
        script::LOG_IS_LOST,
        script::POWER_FAILS_IN_RAFT,
    ]
    .iter()
    .for_each(holds_in_a_few_seeds);
}

#[test]
fn a_repeated_request_gets_no_other_answer() {
    [script::ASKED_UNDER_ALL, script::QUESTIONS_PILE_UP, script::PACK_REQUEST_AGAIN]
        .iter()
        .for_each(holds_in_a_few_seeds);
}

/// For scripts whose mutant has a pinned seed, which shows that they reach their situation.
fn holds_in_a_few_seeds(script: &Script) {
    let runs = Vec::from_iter((0..4).map(|seed| script::run(script, seed, None)));
    for (seed, run) in runs.iter().enumerate() {
        assert_eq!(run.violation, None, "{}, seed {seed}:\n{}", script.name, run.tail(150));
    }
    for what in script.reaches {
        assert!(
            runs.iter().any(|run| run.counts.contains_key(what)),
            "{}: never {what}",
            script.name
        );
    }
}
