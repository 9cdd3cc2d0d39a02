//! The disk of one node is reset to an earlier image, while the other nodes or a proxy keep running.

use packmaster_proto::admin::AcceptLoss;
use packmaster_proto::admin::admin_request::Verb;
use packmaster_sim::scenario::{Scenario, Setup, millis, seconds};

scenario!(
    /// The image has the node's promise and its whole Raft log. Only the master's memory of an acknowledgement shows
    /// the reset, and the node must be silent from the first heartbeat that claims it.
    #[seeds(4, may_miss = 0)]
    fn a_node_that_lacks_what_it_has_acknowledged_takes_no_part(setup: &mut Setup) {
        let cluster = setup.start_voters(3);
        cluster.commit(6);
        cluster.wait_for_equal_files();
        let [leader] = cluster.leader_and_followers();
        let master = cluster.master();
        let node = cluster.nodes_except(&[master, leader])[0];
        cluster.pass(seconds(1));
        let (image, raft_index) = (cluster.disk_image(node), cluster.raft_index());
        cluster.commit_through(master, 2);
        cluster.wait_for_equal_files();
        // The last acknowledgement must reach the master.
        cluster.pass(millis(100));
        cluster.expect("the image has the whole Raft log", cluster.raft_index() == raft_index);
        cluster.power_off_for(node, millis(100));
        cluster.reset_disk(node, &image);
        cluster.wait_until("the node is quarantined", |cluster| {
            let state = cluster.ledger().says(node);
            state.boot != 0 && !state.counts
        });
        cluster.commit(2);
        cluster.wait_for_equal_files();
    }
);

/// It comes after the single node and its spare.
const PROXY: usize = 2;
const COMMITS_MISSING: &str = "commits_missing";

/// Returns the proxy's client, when the node knows of the loss.
fn lose_commit_of_proxy(cluster: &mut Scenario, node: usize) -> usize {
    cluster.commit(3);
    let of_proxy = cluster.add_client(PROXY);
    cluster.commit_through(of_proxy, 1);
    cluster.roll_back_next_commit(of_proxy);
    cluster.wait_until("the proxy has shown the loss", |cluster| {
        cluster.has_problem(node, COMMITS_MISSING, node)
    });
    of_proxy
}

fn require_no_commit_or_pack(cluster: &mut Scenario, node: usize) {
    let (acknowledged, generation) = (cluster.acknowledged_commits(), cluster.generation());
    cluster.begin_commit(node);
    cluster.start_pack();
    cluster.pass(seconds(3));
    cluster.require(
        cluster.acknowledged_commits() == acknowledged,
        "violated NoCommitOverLoss: a node takes a commit, although it knows that an earlier one is missing",
    );
    cluster.require(
        cluster.generation() == generation,
        "violated NoCommitOverLoss: a node packs, although it knows that a commit is missing",
    );
}

scenario!(
    /// Only the proxy knows of the lost commit. It is away at the restart, and at the acceptance.
    #[seeds(4, may_miss = 0)]
    fn a_single_node_takes_no_commit_until_its_loss_is_accepted(setup: &mut Setup) {
        let node = 0;
        let cluster = setup.with_proxy().start_single_node();
        let of_proxy = lose_commit_of_proxy(cluster, node);
        require_no_commit_or_pack(cluster, node);

        cluster.keep_proxy_away_for(seconds(8));
        cluster.power_off_for(node, millis(100));
        cluster.pass(seconds(1));
        require_no_commit_or_pack(cluster, node);

        cluster.request(node, Verb::AcceptLoss(AcceptLoss {}));
        cluster.power_off_for(node, millis(100));
        cluster.pass(seconds(8));
        cluster.require(
            !cluster.has_problem(node, COMMITS_MISSING, node),
            "violated NoCommitOverLoss: a loss that was accepted stops the node again",
        );
        cluster.commit_through(node, 1);
        cluster.commit_through(of_proxy, 1);
    }
);

scenario!(
    /// The record is removed while the node runs. The proxy, which has shown the loss, is away at the next start.
    #[seeds(4, may_miss = 0)]
    fn a_single_node_keeps_its_record_of_missing_commits(setup: &mut Setup) {
        let node = 0;
        let cluster = setup.with_proxy().start_single_node();
        lose_commit_of_proxy(cluster, node);
        cluster.pass(seconds(1));
        cluster.remove_file(node, "lost-end");
        cluster.pass(seconds(1));
        cluster.keep_proxy_away_for(seconds(8));
        cluster.power_off_for(node, millis(100));
        cluster.pass(seconds(1));
        require_no_commit_or_pack(cluster, node);
        cluster.request(node, Verb::AcceptLoss(AcceptLoss {}));
    }
);
