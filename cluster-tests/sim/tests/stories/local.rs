//! With durability `local`, a master loses transactions that it has already shown or acknowledged.

use packmaster_sim::scenario::{MessageKind, Setup, millis, seconds};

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
