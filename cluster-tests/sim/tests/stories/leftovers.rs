//! Data files beside the current one: those that a node can account for, and those that it cannot.

use packmaster_sim::disk::LostFile;
use packmaster_sim::scenario::{Scenario, Setup, millis, seconds};

const PROBLEM: &str = "data_file_set_aside";

fn pack_and_commit(cluster: &mut Scenario) {
    cluster.pack();
    cluster.commit(3);
    cluster.wait_for_equal_files();
}

fn tip_of(cluster: &Scenario, node: usize) -> [u8; 20] {
    cluster.ledger().current(node).expect("the node has a file").1
}

fn require_no_problem(cluster: &mut Scenario, node: usize) {
    cluster.wait_for_equal_files();
    cluster.pass(seconds(7));
    cluster.require(
        !cluster.has_problem(node, PROBLEM, node),
        "violated LeftoversAreKnown: a file is set aside, although the node has all of it",
    );
}

scenario!(
    /// The node no longer knows that its file was current, and fetches the same base again.
    #[seeds(4, may_miss = 0)]
    fn a_file_with_a_commit_that_no_node_has_is_set_aside(setup: &mut Setup) {
        let cluster = setup.start_voters(3);
        cluster.commit(3);
        pack_and_commit(cluster);
        let [node, other] = cluster.master_and_slaves();
        cluster.hold_replication();
        cluster.commit_without_majority(node);
        cluster.cut_off(node);
        cluster.lose_held();
        let only_here = tip_of(cluster, node);
        cluster.lose_file(node, LostFile::Link, seconds(5));
        cluster.wait_until("there is another master", |cluster| cluster.master() != node);
        cluster.pass(seconds(1));
        cluster.bring_back(node);
        cluster.commit(3);
        for _ in 0..3 {
            cluster.wait_for_equal_files();
            cluster.pass(seconds(7));
            cluster.require(
                !cluster.files_with(node, &only_here).is_empty(),
                "violated OnlyLeftoversGo: the only file with a transaction is gone",
            );
            cluster.require(
                cluster.has_problem(other, PROBLEM, node),
                "violated OnlyLeftoversGo: the status does not tell of the file",
            );
            pack_and_commit(cluster);
            cluster.power_off_for(node, millis(10));
            cluster.pass(seconds(2));
        }
        for name in cluster.files_with(node, &only_here) {
            cluster.remove_file(node, &name);
        }
        require_no_problem(cluster, node);
    }
);

scenario!(
    #[seeds(4, may_miss = 0)]
    fn a_link_that_was_put_back_is_corrected(setup: &mut Setup) {
        let cluster = setup.start_voters(3);
        cluster.commit(3);
        let node = cluster.least_preferred_slave();
        let image = cluster.disk_image(node);
        pack_and_commit(cluster);
        let tip = tip_of(cluster, node);
        cluster.kill(node);
        cluster.put_link_back(node, &image);
        cluster.bring_back(node);
        cluster.wait_until("the node starts", |cluster| cluster.is_running(node));
        cluster.require(
            tip_of(cluster, node) == tip,
            "violated OnlyLeftoversGo: the node starts without its acknowledged commits",
        );
        require_no_problem(cluster, node);
    }
);

scenario!(
    /// The other nodes have all that the newer generations have.
    #[seeds(4, may_miss = 0)]
    fn an_old_copy_over_the_directory_of_one_node_leaves_no_problem(setup: &mut Setup) {
        let cluster = setup.start_voters(3);
        cluster.commit(3);
        let node = cluster.least_preferred_slave();
        let image = cluster.disk_image(node);
        pack_and_commit(cluster);
        pack_and_commit(cluster);
        cluster.kill(node);
        cluster.overlay_disk(node, &image);
        cluster.bring_back(node);
        cluster.pass(seconds(5));
        cluster.commit(3);
        require_no_problem(cluster, node);
    }
);

scenario!(
    /// The node fetches the base again, beside a file that has the same base.
    #[seeds(4, may_miss = 0)]
    fn a_file_of_an_imported_database_is_no_stranger(setup: &mut Setup) {
        let cluster = setup.importing_used_file().start_single_node();
        cluster.commit(2);
        let before_join = cluster.disk_image(1);
        let learner = cluster.add_learner();
        cluster.commit(3);
        cluster.wait_for_equal_files();
        cluster.kill(learner);
        cluster.put_link_back(learner, &before_join);
        cluster.bring_back(learner);
        cluster.pass(seconds(3));
        cluster.commit(3);
        require_no_problem(cluster, learner);
    }
);
