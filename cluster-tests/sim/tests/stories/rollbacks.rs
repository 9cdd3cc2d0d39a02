//! The disk of one node is reset to an earlier image, while the other nodes keep running.

use packmaster_sim::scenario::{Setup, millis, seconds};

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
