//! Slow jobs get through, and cost others no more than the rules of turns allow.

use packmaster_sim::{Options, SlowJob};

use crate::seeds::{Length, short_and_long};

short_and_long!(
    only_rivals_wait_for_a_turn,
    repeated_aborts_do_not_starve_a_job,
    a_turn_ends_when_a_reader_has_succeeded,
    a_job_that_gives_up_costs_one_more_turn,
    a_snapshot_outlives_the_moves_of_its_proxy,
    a_turn_leaves_a_warm_cache_alone,
    a_job_over_many_objects_gets_through_in_its_share_of_the_time,
    uploads_wait_only_for_each_others_work,
    all_turns_keep_one_share_and_no_job_starves,
    a_job_gets_through_among_eight_fast_rivals,
    a_job_without_a_conflict_needs_two_attempts,
    a_turn_dies_with_its_owner,
    a_proxy_stays_with_its_node_during_a_long_turn,
);

/// Every second seed has a cluster of one node.
fn options(job: SlowJob) -> impl Fn(u64) -> Options {
    move |seed| Options { nodes: if seed % 2 == 0 { 1 } else { 3 }, ..Options::with_slow_job(job) }
}

fn only_rivals_wait_for_a_turn(length: Length) {
    length.run(4, 24, options(SlowJob::Writes));
}

fn repeated_aborts_do_not_starve_a_job(length: Length) {
    length.run(2, 16, options(SlowJob::AbortsRepeatedly));
}

fn a_turn_ends_when_a_reader_has_succeeded(length: Length) {
    length.run(2, 16, options(SlowJob::Reads));
}

fn a_job_that_gives_up_costs_one_more_turn(length: Length) {
    length.demand(&length.run(2, 16, options(SlowJob::GivesUp)), &["wait for a job's last turn"]);
}

fn a_snapshot_outlives_the_moves_of_its_proxy(length: Length) {
    let options = Options::with_slow_job(SlowJob::Reports);
    length.all_happen(&options, 12, &["snapshot read after a move"]);
}

fn a_turn_leaves_a_warm_cache_alone(length: Length) {
    length.run(4, 24, options(SlowJob::HasWarmCache));
}

fn a_job_over_many_objects_gets_through_in_its_share_of_the_time(length: Length) {
    length.run(2, 8, options(SlowJob::UsesManyObjects));
}

fn uploads_wait_only_for_each_others_work(length: Length) {
    length.demand(
        &length.run(6, 60, Options::with_uploads),
        &["wait for a turn", "wait for memory", "wait for a handover"],
    );
}

fn all_turns_keep_one_share_and_no_job_starves(length: Length) {
    length.run(2, 12, options(SlowJob::SharesTheTime));
}

fn a_job_gets_through_among_eight_fast_rivals(length: Length) {
    length.run(2, 12, options(SlowJob::HasManyRivals));
}

fn a_job_without_a_conflict_needs_two_attempts(length: Length) {
    length.run(6, 32, options(SlowJob::Imports));
}

fn a_turn_dies_with_its_owner(length: Length) {
    length.demand(&length.run(4, 16, options(SlowJob::Dies)), &["turn of a client that has died"]);
}

fn a_proxy_stays_with_its_node_during_a_long_turn(length: Length) {
    let options = Options::with_slow_job(SlowJob::HasMovingProxy);
    length.demand(&length.run(2, 12, |_| options.clone()), &["proxy moves after a turn"]);
}
