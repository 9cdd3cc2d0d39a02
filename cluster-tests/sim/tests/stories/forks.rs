//! A master has transactions that no other node has, and another history replaces them.

use std::time::Duration;

use packmaster_proto::control::peer_message::Kind;
use packmaster_sim::scenario::{MessageKind, Scenario, Setup, millis, seconds};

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

scenario!(
    /// A probe arrives without the transaction that would show the fork. So the old master acknowledges the end of its
    /// own file, at a seq where its successor has a commit that no other node has.
    #[seeds(4, may_miss = 0)]
    fn an_acknowledgement_of_another_history_does_not_count(setup: &mut Setup) {
        let cluster = setup.start_voters(3);
        cluster.commit(6);
        cluster.wait_for_equal_files();
        cluster.hold_replication();
        let old_master = cluster.master();
        // The successor needs one seq for its epoch start, and one for its commit.
        let seq = cluster.last_seq(old_master) + 2;
        for counter in 1..=2 {
            cluster.begin_commit_of_new_client(old_master, counter);
        }
        cluster.wait_until("the master is ahead", |cluster| cluster.last_seq(old_master) == seq);
        cluster.kill(old_master);
        cluster.lose_held();
        let successor = cluster.wait_for_successor(old_master);

        bring_back_without_cut(cluster, old_master);
        cluster.keep_copies(MessageKind::Appends);
        wait_for_refused_probe(cluster);
        let mut probes = cluster.take_copies();
        probes.retain(|copy| copy.receiver() == old_master);
        for copy in &mut probes {
            if let Some(Kind::Append(append)) = copy.content() {
                append.transactions.clear();
                append.piece = None;
            }
        }

        cluster.hold_replication();
        cluster.commit_without_majority(successor);
        let ends = [old_master, successor].map(|node| cluster.last_seq(node));
        cluster.expect("both files end at the same seq", ends == [seq; 2]);
        cluster.deliver_after(Duration::ZERO, probes);
        let epoch = cluster.ledger().promise(successor);
        cluster.wait_until("the old master acknowledges", |cluster| {
            cluster.ledger().heard_acks(old_master, epoch) == Some(seq)
        });
        cluster.pass(millis(100));
        cluster.release_held();
        cluster.commit(2);
        cluster.wait_for_equal_files();
        cluster.expect_branches(&["orphan made"]);
    }
);

scenario!(
    /// The successor's probe announces a committed seq at which the old master has a commit whose client still waits.
    #[seeds(4, may_miss = 0)]
    fn a_committed_position_does_not_cover_another_history(setup: &mut Setup) {
        let cluster = setup.start_voters(3);
        cluster.commit(6);
        cluster.wait_for_equal_files();
        cluster.hold_replication();
        let old_master = cluster.master();
        cluster.commit_without_majority(old_master);
        cluster.cut_off(old_master);
        cluster.lose_held();
        cluster.wait_for_successor(old_master);
        bring_back_without_cut(cluster, old_master);
        wait_for_refused_probe(cluster);
        cluster.pass(millis(100));
        cluster.release_held();
        cluster.commit(2);
        cluster.wait_for_equal_files();
        cluster.expect_branches(&["orphan made"]);
    }
);

/// The node follows the new master, but keeps its own history, since the common points are held back.
fn bring_back_without_cut(cluster: &mut Scenario, node: usize) {
    cluster.hold(MessageKind::CommonPoints);
    cluster.bring_back(node);
    cluster.wait_for_held_message();
    // The first common points may answer the node's hello, before it has got any probe.
    cluster.pass(millis(100));
}

/// Waits until the master answers a further refusal with a common point, which is held back too.
fn wait_for_refused_probe(cluster: &mut Scenario) {
    cluster.lose_held();
    cluster.hold(MessageKind::CommonPoints);
    cluster.wait_for_held_message();
}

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

scenario!(
    /// What is cut off is longer than all that the next master writes in its place.
    #[seeds(3, may_miss = 0)]
    fn nothing_of_a_long_commit_stays_after_its_cut(setup: &mut Setup) {
        let cluster = setup.start_voters(3);
        cluster.commit(3);
        let master = cluster.master();
        cluster.prepare_commits(&[(master, 20_000)]);
        cluster.cut_off(master);
        let seq = cluster.last_seq(master);
        cluster.send_prepared_commit(master);
        cluster.wait_until("the master has the commit", |cluster| cluster.last_seq(master) > seq);
        cluster.hang_up(master);
        cluster.kill(master);
        cluster.wait_for_successor(master);
        cluster.bring_back(master);
        cluster.wait_for_equal_files();
        cluster.expect_branches(&["orphan made"]);
    }
);
