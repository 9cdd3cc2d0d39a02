//! With durability `local`, a master loses transactions that it has already shown or acknowledged.

use packmaster_core::node::FIRST;
use packmaster_sim::disk::LostFile;
use packmaster_sim::scenario::{MessageKind, Scenario, Setup, millis, seconds};

const POSSIBLE_LOSS: &str = "transactions_maybe_lost";

scenario!(
    /// The client of another node gets its answer only after the next master has stored the commit.
    #[seeds(20, may_miss = 0)]
    fn a_commit_that_only_a_dead_master_has_is_not_acknowledged(setup: &mut Setup) {
        let cluster = setup.start_voters(3);
        cluster.commit(6);
        cluster.set_durability_local();
        cluster.wait_for_equal_files();
        cluster.hold_replication();
        let [master, slave] = cluster.master_and_slaves();
        cluster.commit_without_majority(slave);
        cluster.kill(master);
        cluster.lose_held();
        cluster.commit(2);
        cluster.bring_back(master);
        cluster.wait_for_equal_files();
        cluster.expect_branches(&["commit carried over by another election", "orphan made"]);
    }
);

scenario!(
    /// The client's sync waits until its node knows that the transactions are lost.
    #[seeds(20, may_miss = 0)]
    fn a_client_that_saw_a_lost_transaction_is_told_of_the_loss(setup: &mut Setup) {
        let cluster = setup.start_voters(3);
        cluster.commit(6);
        cluster.set_durability_local();
        cluster.commit(2);
        cluster.wait_for_equal_files();
        cluster.hold_replication();
        let master = cluster.master();
        cluster.commit_through(master, 3);
        cluster.cut_off(master);
        cluster.lose_held();
        cluster.wait_for_successor(master);
        cluster.begin_commit(master);
        cluster.pass(millis(200));
        cluster.expect("the old master's client syncs", cluster.client(master).awaits_sync());
        cluster.hold(MessageKind::CommonPoints);
        cluster.bring_back(master);
        cluster.pass(seconds(3));
        cluster.release_held();
        cluster.commit(2);
        cluster.wait_for_equal_files();
        cluster.expect_branches(&["orphan made"]);
    }
);

scenario!(
    /// The client sends nothing until its node has cut the commit off and has the new history.
    #[seeds(4, may_miss = 0)]
    fn an_idle_client_does_not_continue_after_its_commit_is_lost(setup: &mut Setup) {
        let cluster = setup.start_voters(3);
        cluster.commit(6);
        cluster.set_durability_local();
        cluster.commit(2);
        cluster.wait_for_equal_files();
        cluster.hold_replication();
        let master = cluster.master();
        cluster.commit_through(master, 1);
        cluster.cut_off(master);
        cluster.lose_held();
        cluster.wait_for_successor(master);
        cluster.bring_back(master);
        cluster.wait_for_equal_files();
        cluster.commit_through(master, 1);
        cluster.commit(2);
        cluster.wait_for_equal_files();
        cluster.expect_branches(&["orphan made"]);
    }
);

scenario!(
    /// The old master has loaded records of the transactions that it cuts off.
    #[seeds(20, may_miss = 0)]
    fn records_of_lost_transactions_are_not_served_from_the_cache(setup: &mut Setup) {
        let cluster = setup.start_voters(3);
        cluster.commit(60);
        cluster.set_durability_local();
        cluster.commit(2);
        cluster.wait_for_equal_files();
        cluster.hold_replication();
        // The clients connect again each time, and load what was committed the time before.
        cluster.commit(30);
        cluster.commit(10);
        cluster.commit(4);
        let master = cluster.master();
        cluster.cut_off(master);
        cluster.lose_held();
        cluster.wait_for_successor(master);
        cluster.bring_back(master);
        cluster.wait_for_equal_files();
        cluster.commit(20);
        cluster.wait_for_equal_files();
        cluster.expect_branches(&["orphan made"]);
    }
);

scenario!(
    /// The first master takes part in an election before it has cut its file back.
    #[seeds(4, may_miss = 0)]
    fn an_election_prefers_the_newer_epoch_to_the_longer_file(setup: &mut Setup) {
        let cluster = setup.start_voters(3);
        cluster.commit(6);
        cluster.set_durability_local();
        cluster.commit(2);
        cluster.wait_for_equal_files();
        cluster.hold_replication();
        let first = cluster.master();
        cluster.commit_through(first, 6);
        cluster.kill(first);
        cluster.lose_held();
        let second = cluster.wait_for_successor(first);
        cluster.commit_through(second, 1);
        cluster
            .expect("the older file is longer", cluster.last_seq(first) > cluster.last_seq(second));
        cluster.kill(second);
        cluster.bring_back(first);
        cluster.wait_for_successor(second);
        cluster.bring_back(second);
        cluster.commit(2);
        cluster.wait_for_equal_files();
        cluster.expect_branches(&["orphan made"]);
    }
);

fn start_local(setup: &mut Setup) -> &mut Scenario {
    let cluster = setup.start_voters(3);
    cluster.commit(6);
    cluster.set_durability_local();
    cluster.commit(2);
    cluster.wait_for_equal_files();
    cluster
}

/// The master acknowledges a commit alone, and is killed. Returns that node and its successor.
fn lose_a_commit(cluster: &mut Scenario) -> [usize; 2] {
    cluster.hold_replication();
    let old = cluster.master();
    cluster.commit_through(old, 1);
    cluster.kill(old);
    cluster.lose_held();
    [old, cluster.wait_for_successor(old)]
}

#[track_caller]
fn require_possible_loss(cluster: &mut Scenario, old: usize, is_possible: bool) {
    cluster.pass(seconds(2));
    for asked in cluster.nodes_except(&[old]) {
        let violation =
            if is_possible { "a possible loss is not told" } else { "no commit was at risk" };
        cluster.require(
            cluster.has_problem(asked, POSSIBLE_LOSS, old) == is_possible,
            &format!("violated LossIsTold: {violation}: {}", cluster.status_json(asked)["summary"]),
        );
    }
}

/// The other nodes forget the heartbeats that they have heard.
fn restart_others(cluster: &mut Scenario, old: usize) {
    for node in cluster.nodes_except(&[old]) {
        cluster.kill_for(node, millis(10));
    }
    cluster.pass(seconds(3));
    cluster.commit(1);
}

scenario!(
    #[seeds(4, may_miss = 0)]
    fn a_loss_is_possible_until_the_master_returns_with_its_disk(setup: &mut Setup) {
        let cluster = start_local(setup);
        let [old, _] = lose_a_commit(cluster);
        require_possible_loss(cluster, old, true);
        restart_others(cluster, old);
        require_possible_loss(cluster, old, true);
        cluster.bring_back(old);
        cluster.wait_for_equal_files();
        require_possible_loss(cluster, old, false);
    }
);

scenario!(
    #[seeds(4, may_miss = 0)]
    fn a_loss_stays_possible_when_the_masters_disk_is_replaced(setup: &mut Setup) {
        let cluster = start_local(setup);
        let [old, new] = lose_a_commit(cluster);
        cluster.wipe_disk(old);
        cluster.bring_back(old);
        cluster.pass(seconds(3));
        cluster.follow_advice_of(new);
        require_possible_loss(cluster, old, true);
    }
);

scenario!(
    #[seeds(4, may_miss = 0)]
    fn a_loss_stays_possible_when_the_master_is_removed(setup: &mut Setup) {
        let cluster = start_local(setup.changing_members());
        let [old, new] = lose_a_commit(cluster);
        cluster.pass(seconds(2));
        cluster.force_removal(old, new);
        cluster.wait_until("the member is gone", |cluster| {
            !cluster.ledger().members().all.contains(&old)
        });
        require_possible_loss(cluster, old, true);
        cluster.wipe_disk(old);
    }
);

scenario!(
    /// The disk stays the same, and nobody has to admit it.
    #[seeds(4, may_miss = 0)]
    fn a_loss_stays_possible_when_the_master_returns_without_its_file(setup: &mut Setup) {
        let cluster = start_local(setup);
        cluster.hold_replication();
        let old = cluster.master();
        cluster.commit_through(old, 1);
        cluster.lose_file(old, LostFile::Data, seconds(5));
        cluster.lose_held();
        cluster.wait_for_successor(old);
        cluster.pass(seconds(8));
        cluster.wait_for_equal_files();
        require_possible_loss(cluster, old, true);
    }
);

scenario!(
    /// The old master cannot fetch up to the cut of any pack, so it never compares its file with another one.
    #[seeds(4, may_miss = 0)]
    fn a_master_that_returns_after_two_packs_counts_its_loss(setup: &mut Setup) {
        let cluster = start_local(setup);
        let [old, new] = lose_a_commit(cluster);
        for _ in 0..2 {
            cluster.commit(2);
            cluster.pack();
        }
        for node in cluster.nodes_except(&[old]) {
            cluster.remove_file(node, FIRST);
        }
        restart_others(cluster, old);
        cluster.bring_back(old);
        cluster.wait_for_equal_files();
        cluster.pass(seconds(2));
        let count = cluster.status_json(new)["durability_now"]["lost_transactions"].clone();
        cluster.require(
            count == 1,
            &format!("violated LossIsTold: {count} lost commits instead of 1"),
        );
        cluster.expect_branches(&["base fetch"]);
    }
);

scenario!(
    /// Each of these masters stays away, and the others do not remember its heartbeats.
    #[seeds(4, may_miss = 0)]
    fn no_loss_is_possible_if_the_master_has_shown_its_file(setup: &mut Setup) {
        let cluster = start_local(setup);
        let stopped = cluster.master();
        cluster.ask_to_stop_for(stopped, seconds(1000));
        cluster.wait_until("another node is elected", |cluster| cluster.master() != stopped);
        cluster.kill(stopped);
        cluster.commit(1);
        restart_others(cluster, stopped);
        require_possible_loss(cluster, stopped, false);
        cluster.bring_back(stopped);
        cluster.wait_for_equal_files();
        cluster.pass(seconds(2));

        let returned = cluster.master();
        cluster.kill(returned);
        cluster.wait_for_successor(returned);
        cluster.bring_back(returned);
        cluster.wait_for_equal_files();
        cluster.pass(seconds(2));
        cluster.kill(returned);
        restart_others(cluster, returned);
        require_possible_loss(cluster, returned, false);
        cluster.bring_back(returned);
        cluster.wait_for_equal_files();

        cluster.set("durability", "majority");
        cluster.pass(seconds(2));
        let no_longer_local = cluster.master();
        cluster.kill(no_longer_local);
        cluster.wait_for_successor(no_longer_local);
        require_possible_loss(cluster, no_longer_local, false);
        cluster.bring_back(no_longer_local);
    }
);
