//! The running nodes lack something that the cluster has relied on.

use std::time::Duration;

use packmaster_sim::disk::LostFile;
use packmaster_sim::scenario::{Setup, millis, seconds};

const DOWNTIME: Duration = millis(100);

scenario!(
    /// The only running node with the last commits may not be master.
    #[seeds(4, may_miss = 0)]
    fn an_elected_node_fetches_the_commits_that_it_lacks(setup: &mut Setup) {
        let cluster = setup.never_master(2).start_voters(3);
        cluster.commit(6);
        let [master, behind] = cluster.master_and_slaves();
        cluster.kill(behind);
        cluster.commit(4);
        cluster.kill(master);
        cluster.bring_back(behind);
        cluster.wait_for_successor(master);
        cluster.bring_back(master);
        cluster.commit(2);
        cluster.wait_for_equal_files();
        cluster.expect_branches(&["floor fetched by the elected"]);
    }
);

scenario!(
    /// Of the two nodes with the last commits, one is down and the other one has lost its file.
    #[seeds(4, may_miss = 0)]
    fn no_node_is_elected_while_the_last_commits_are_missing(setup: &mut Setup) {
        let cluster = setup.start_voters(3);
        cluster.commit(6);
        let [master, behind, second_copy] = cluster.master_and_slaves();
        cluster.kill(behind);
        cluster.commit(4);
        cluster.lose_file(second_copy, LostFile::Data, DOWNTIME);
        cluster.kill(master);
        cluster.bring_back(behind);
        cluster.pass(seconds(4));
        cluster.bring_back(master);
        cluster.commit(2);
        cluster.wait_for_equal_files();
        cluster.expect_branches(&["lost data file noticed at a start"]);
    }
);

scenario!(
    /// Zeros at the end of a file look like an append that never reached the disk.
    #[seeds(4, may_miss = 0)]
    fn damage_to_the_last_commit_before_a_kill_is_no_torn_end(setup: &mut Setup) {
        let cluster = setup.start_voters(3);
        cluster.commit(6);
        let [_, slave] = cluster.master_and_slaves();
        cluster.commit(2);
        cluster.wait_for_equal_files();
        cluster.kill(slave);
        cluster.zero_last_transaction(slave);
        cluster.bring_back(slave);
        cluster.wait_until("the slave starts", |cluster| cluster.is_running(slave));
        cluster.require(
            cluster.is_recovering(slave),
            "violated DamageIsNotTorn: a synced transaction is cut off as a torn end",
        );
        cluster.commit(2);
        cluster.wait_for_equal_files();
    }
);

scenario!(
    /// The leader, which would notice the loss, is down.
    #[seeds(4, may_miss = 0)]
    fn a_node_that_has_lost_its_raft_log_does_not_vote(setup: &mut Setup) {
        let cluster = setup.start_voters(3);
        cluster.commit(6);
        let [leader, follower] = cluster.leader_and_followers();
        cluster.kill(leader);
        cluster.lose_file(follower, LostFile::RaftLog, DOWNTIME);
        cluster.pass(seconds(4));
        cluster.bring_back(leader);
        cluster.commit(2);
        cluster.wait_for_equal_files();
        cluster.expect_branches(&["node starts without its Raft log"]);
    }
);

scenario!(
    /// The power fails while a node writes the entry. The leader has no reason to accuse that node.
    #[seeds(4, may_miss = 0)]
    fn a_raft_entry_is_not_acknowledged_before_it_is_durable(setup: &mut Setup) {
        let cluster = setup.start_voters(3);
        cluster.commit(6);
        let [leader, follower] = cluster.leader_and_followers();
        cluster.slow_down_disk(follower, 400);
        cluster.toggle_pause(leader);
        // This is enough only for an answer that does not wait for the disk.
        cluster.pass(millis(15));
        cluster.power_off_for(follower, DOWNTIME);
        cluster.pass(seconds(2));
        cluster.commit(2);
        cluster.wait_for_equal_files();
    }
);
