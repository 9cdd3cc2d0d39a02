//! A master has transactions that no other node has, and another history replaces them.

use std::time::Duration;

use packmaster_proto::control::peer_message::Kind;
use packmaster_sim::scenario::{MessageKind, Scenario, Setup, seconds};

scenario!(
    /// The node of the client sends the commit again, to the same process that has had it and cut it off.
    #[seeds(20, may_miss = 0)]
    fn a_commit_that_was_cut_off_is_stored_again(setup: &mut Setup) {
        let cluster = setup.start_voters(3);
        cluster.commit(6);
        cluster.wait_for_equal_files();
        cluster.hold_replication();
        let (master, client) = (cluster.master(), cluster.least_preferred_slave());
        cluster.commit_without_majority(client);
        cluster.cut_off(master);
        cluster.lose_held();
        cluster.hold(MessageKind::Commits);
        cluster.wait_for_successor(master);
        cluster.bring_back(master);
        cluster.wait_for_equal_files();
        // All nodes must reach the old master again.
        cluster.pass(seconds(1));
        cluster.promote(master);
        cluster.expect("the client still waits", cluster.client(client).awaits_commit().is_some());
        cluster.lose_held();
        cluster.pass(seconds(2));
        cluster.commit(2);
        cluster.wait_for_equal_files();
        cluster.expect_branches(&["orphan made"]);
    }
);

scenario!(
    /// The message that says where two histories differ arrives again, when the file has the right history.
    #[seeds(20, may_miss = 0)]
    fn a_late_common_point_cuts_nothing(setup: &mut Setup) {
        let cluster = setup.start_voters(3);
        let old_master = replace_master_that_is_ahead(cluster);
        cluster.keep_copies(MessageKind::CommonPoints);
        cluster.bring_back(old_master);
        cluster.wait_for_equal_files();
        let common_points = cluster.take_copies();
        cluster.send(common_points);
        cluster.pass(seconds(1));
        cluster.commit(2);
        cluster.wait_for_equal_files();
        cluster.expect_branches(&["orphan made"]);
    }
);

scenario!(
    /// A refused append arrives again during the cut. In some seeds, the master learns where the slave's file ends
    /// before it has sent an append that could be repeated.
    #[seeds(20, may_miss = 5)]
    fn nothing_is_appended_while_a_file_is_cut(setup: &mut Setup) {
        let cluster = setup.start_voters(3);
        let old_master = replace_master_that_is_ahead(cluster);
        cluster.keep_copies(MessageKind::Appends);
        cluster.bring_back(old_master);
        cluster.wait_for_cut_back(old_master);
        cluster.slow_down_disk(old_master, 40);
        let mut appends = cluster.take_copies();
        appends.retain(|copy| copy.receiver() == old_master);
        let has_transactions = appends.iter_mut().any(|copy| match copy.content() {
            Some(Kind::Append(append)) => !append.transactions.is_empty(),
            _ => false,
        });
        cluster.expect("transactions arrive during the cut", has_transactions);
        cluster.deliver_after(Duration::from_micros(200), appends);
        cluster.wait_for_equal_files();
        cluster.commit(2);
        cluster.wait_for_equal_files();
        cluster.expect_branches(&["orphan made"]);
    }
);

scenario!(
    /// A client learns of uncommitted transactions before its commit. The next master has others at their seqs.
    #[seeds(4, may_miss = 0)]
    fn a_commit_that_counts_on_lost_transactions_conflicts(setup: &mut Setup) {
        let cluster = setup.start_voters(3);
        cluster.commit(6);
        cluster.wait_for_equal_files();
        cluster.hold_replication();
        let master = cluster.master();
        let seq = cluster.last_seq(master);
        for counter in 1..=3 {
            cluster.begin_commit_of_new_client(master, counter);
        }
        cluster.wait_until("the master is ahead", |cluster| cluster.last_seq(master) == seq + 3);
        cluster.commit_without_majority(master);
        cluster.expect("the commit follows the others", cluster.last_seq(master) == seq + 4);
        cluster.cut_off(master);
        cluster.lose_held();
        let successor = cluster.wait_for_successor(master);
        cluster.commit_through(successor, 2);
        cluster.bring_back(master);
        cluster.pass(seconds(2));
        cluster.commit(2);
        cluster.wait_for_equal_files();
        cluster.expect_branches(&["orphan made"]);
    }
);

/// The master dies with a commit that only it has, and its successor commits others. Returns the dead master.
fn replace_master_that_is_ahead(cluster: &mut Scenario) -> usize {
    cluster.commit(6);
    cluster.wait_for_equal_files();
    cluster.hold_replication();
    let [master, slave] = cluster.master_and_slaves();
    cluster.commit_without_majority(slave);
    cluster.kill(master);
    cluster.lose_held();
    cluster.commit(2);
    master
}
