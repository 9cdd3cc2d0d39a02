//! The only voter, which no other node corrects, and its learner.

use packmaster_sim::disk::BuildDefect;
use packmaster_sim::scenario::{Scenario, Setup, millis, seconds};

const VOTER: usize = 0;
const LEARNER: usize = 1;

/// The problem outlasts a restart of the node, and ends with the next pack.
fn require_problem_until_next_pack(cluster: &mut Scenario, node: usize) {
    let is_told = |cluster: &Scenario| cluster.has_problem(VOTER, "pack_result_differs", node);
    cluster.require(is_told(cluster), "violated WrongBaseIsTold: the status has no problem");
    cluster.power_off_for(node, millis(10));
    cluster.pass(seconds(4));
    cluster.require(is_told(cluster), "violated WrongBaseIsTold: a restart has ended the problem");
    cluster.pack();
    cluster.wait_for_equal_files();
    cluster.pass(seconds(2));
    cluster
        .require(!is_told(cluster), "violated WrongBaseIsTold: the problem outlasts a right pack");
}

scenario!(
    /// The next process leads the same term again, and gets another command at the same index.
    #[seeds(6, may_miss = 0)]
    fn a_sole_voter_dies_before_its_term_is_stored(setup: &mut Setup) {
        let cluster = setup.start_voter_and_learner();
        cluster.kill_for(VOTER, millis(10));
        cluster.wait_until("the voter starts", |cluster| cluster.is_running(VOTER));
        cluster.slow_down_disk(VOTER, 100_000);
        cluster.wait_until("the voter leads", |cluster| cluster.leader() == Some(VOTER));
        cluster.toggle_pause(VOTER);
        cluster.pass(millis(300));
        cluster.power_off_for(VOTER, millis(10));
        cluster.pass(seconds(2));
        cluster.commit(2);
    }
);

scenario!(
    #[seeds(3, may_miss = 0)]
    fn a_sole_voter_discards_its_wrong_base(setup: &mut Setup) {
        let cluster = setup.start_voter_and_learner();
        for defect in [BuildDefect::FlippedBit, BuildDefect::OnDisk] {
            let generation = cluster.generation();
            cluster.spoil_next_build(VOTER, defect);
            cluster.start_pack();
            cluster.pass(seconds(3));
            cluster.require(
                cluster.generation() == generation,
                "violated GenerationEquivalent: a wrong base is elected",
            );
            cluster.commit(2);
            require_problem_until_next_pack(cluster, VOTER);
        }
    }
);

scenario!(
    #[seeds(3, may_miss = 0)]
    fn the_status_tells_of_a_learners_wrong_base(setup: &mut Setup) {
        let cluster = setup.start_voter_and_learner();
        for defect in [BuildDefect::FlippedBit, BuildDefect::OnDisk] {
            cluster.spoil_next_build(LEARNER, defect);
            cluster.pack();
            cluster.wait_for_equal_files();
            cluster.pass(seconds(2));
            require_problem_until_next_pack(cluster, LEARNER);
        }
    }
);

scenario!(
    /// No node can know which of the two bases is right, and later packs say nothing about that.
    #[seeds(3, may_miss = 0)]
    fn a_learner_keeps_a_disputed_base_until_it_is_taken_away(setup: &mut Setup) {
        let cluster = setup.start_voter_and_learner();
        let is_told =
            |cluster: &Scenario| cluster.has_problem(VOTER, "pack_result_differs", LEARNER);
        cluster.spoil_next_build(LEARNER, BuildDefect::Hidden);
        for _ in 0..3 {
            cluster.pack();
            cluster.wait_for_equal_files();
            cluster.power_off_for(LEARNER, millis(10));
            cluster.pass(seconds(3));
            cluster.require(is_told(cluster), "violated WrongBaseIsTold: the dispute is forgotten");
        }
        let kept = Vec::from_iter(cluster.ledger().seals_on(LEARNER).unwrap().into_values());
        cluster.require(
            kept.contains(&1) && kept.contains(&2),
            "violated WrongBaseIsTold: the files to compare are gone",
        );
        cluster.remove_file(LEARNER, "disputed-2.durus");
        cluster.pass(seconds(2));
        cluster.require(!is_told(cluster), "violated WrongBaseIsTold: the problem does not end");
    }
);

scenario!(
    /// The voter has told its learner of a commit by its chain in the next generation, which no disk has yet. The file
    /// of the previous generation has the commit.
    #[seeds(4, may_miss = 0)]
    fn a_sole_voter_loses_its_power_just_after_its_flip(setup: &mut Setup) {
        let cluster = setup.start_voter_and_learner();
        let is_announced = |cluster: &Scenario| {
            cluster.ledger().sometimes.contains_key("commit announced before its flip is durable")
        };
        let second = cluster.add_client(VOTER);
        for _ in 0..200 {
            cluster.wait_for_equal_files();
            cluster.pass(millis(50));
            cluster.prepare_commits(&[(VOTER, 17_000), (second, 0)]);
            let generation = cluster.generation();
            cluster.start_pack();
            // Both commits must come between the pack's readiness and the fence. A job re-chains the long one, so the
            // short one gets into the next file only after the voter's promise.
            cluster.wait_until("the voter is ready", |cluster| {
                cluster.ledger().says(VOTER).phase == "ready" || cluster.generation() > generation
            });
            cluster.send_prepared_commit(VOTER);
            cluster.wait_for_client(VOTER);
            cluster.send_prepared_commit(second);
            cluster.wait_until("the pack ends", |cluster| {
                is_announced(cluster) || cluster.generation() > generation
            });
            if is_announced(cluster) {
                break;
            }
            cluster.wait_for_client(second);
        }
        cluster.expect("a commit is announced by a new chain", is_announced(cluster));
        cluster.power_off_for(VOTER, millis(10));
        cluster.pass(seconds(2));
        cluster.wait_for_equal_files();
    }
);
