//! A node stays quarantined while its master reaches it.
//!
//! With random faults, a quarantined node restarts within milliseconds, or another node keeps accusing it. Then other
//! rules keep it silent. Here only its Raft log is outdated, so only the Raft leader accuses it. Afterwards it hears
//! only the master, and so does not know whether the others could readmit it.

use std::time::Duration;

use packmaster_sim::scenario::{Scenario, Setup, millis, seconds};

const DOWNTIME: Duration = millis(100);
/// Time in which a command reaches every Raft log.
const AGREEMENT: Duration = millis(300);
/// Time after which an accusation has expired, and a silent node no longer counts as alive.
const EXPIRY: Duration = seconds(2);

scenario!(
    /// The node takes part again when it hears both other nodes.
    #[seeds(20, may_miss = 0)]
    fn a_quarantined_node_does_not_answer_its_master(setup: &mut Setup) {
        let cluster = setup.start_voters(3);
        let node = quarantine_a_slave(cluster);
        cluster.commit_through(cluster.master(), 3);
        cluster.pass(seconds(1));
        cluster.dismiss_clients();
        cluster.bring_back(node);
        cluster.commit(2);
        cluster.wait_for_equal_files();
    }
);

scenario!(
    /// The next process is quarantined too, although no node accuses it.
    #[seeds(4, may_miss = 0)]
    fn a_quarantine_outlives_a_restart(setup: &mut Setup) {
        let cluster = setup.start_voters(3);
        let node = quarantine_a_slave(cluster);
        cluster.kill_for(node, DOWNTIME);
        cluster.pass(EXPIRY);
        cluster.commit_through(cluster.master(), 3);
        cluster.pass(seconds(1));
        cluster.dismiss_clients();
        cluster.bring_back(node);
        cluster.commit(2);
        cluster.wait_for_equal_files();
    }
);

scenario!(
    /// While the accuser is down, the others cannot elect a successor.
    #[seeds(10, may_miss = 0)]
    fn a_quarantined_master_commits_nothing(setup: &mut Setup) {
        let cluster = setup.start_voters(3);
        cluster.commit(4);
        let [master, slave, accuser] = cluster.master_and_slaves();
        cluster.kill(accuser);
        cluster.pass(EXPIRY);
        cluster.commit(2);
        cluster.accuse(master, accuser);
        cluster.expect("the master is quarantined", !cluster.ledger().says(master).counts);

        let before = cluster.acknowledged_commits();
        cluster.begin_commit_of_new_client(slave, 0);
        cluster.pass(EXPIRY);
        cluster.require(
            cluster.acknowledged_commits() == before,
            "violated AmnesiacSilent: a quarantined master has acknowledged a commit",
        );
        cluster.bring_back(accuser);
        cluster.commit(2);
        cluster.wait_for_equal_files();
    }
);

/// Returns a node that is quarantined, and hears only the master.
fn quarantine_a_slave(cluster: &mut Scenario) -> usize {
    cluster.commit(6);
    let [leader] = cluster.leader_and_followers();
    cluster.move_master_from(leader);
    cluster.commit(2);
    cluster.wait_for_equal_files();
    let master = cluster.master();
    cluster.expect("the master does not lead Raft", cluster.leader() != Some(master));
    let node = cluster.nodes_except(&[master, leader])[0];

    cluster.pass(AGREEMENT);
    let image = cluster.disk_image(node);
    for _ in 0..2 {
        cluster.toggle_pause(leader);
        cluster.pass(AGREEMENT);
    }
    cluster.power_off_for(node, DOWNTIME);
    cluster.reset_disk(node, &image);

    let is_quarantined = |cluster: &Scenario| {
        let state = cluster.ledger().says(node);
        state.boot != 0 && !state.counts
    };
    cluster.cut_between(node, master);
    cluster.wait_until("the node is quarantined", is_quarantined);
    let incarnation = cluster.incarnation(node);
    cluster.cut_between(node, leader);
    cluster.pass(EXPIRY);
    cluster.reconnect(node, &[master]);
    cluster.pass(EXPIRY);
    cluster.expect("the node has not restarted", cluster.incarnation(node) == incarnation);
    cluster.expect("the node is still quarantined", is_quarantined(cluster));
    node
}
