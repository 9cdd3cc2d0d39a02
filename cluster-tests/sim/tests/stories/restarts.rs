//! A node starts in a situation that random faults hardly ever produce.

use packmaster_sim::client::{COUNTERS, Order, RowTask};
use packmaster_sim::scenario::{MessageKind, Receivers, Scenario, Setup, millis, seconds};

scenario!(
    /// A bit flips among the objects of a base whose checksums are saved.
    #[seeds(4, may_miss = 0)]
    fn a_damaged_base_is_repaired_before_it_is_read(setup: &mut Setup) {
        let cluster = setup.start_voters(3);
        cluster.commit(6);
        store_several_blocks(cluster);
        let slave = pack_and_damage_a_stopped_slave(cluster);
        cluster.bring_back(slave);
        cluster.commit(20);
        cluster.wait_for_equal_files();
        cluster.expect_branches(&["file opened although its base is damaged"]);
    }
);

scenario!(
    /// The node hears the other nodes at once, and gets the Raft log only after seconds.
    #[seeds(4, may_miss = 0)]
    fn a_started_node_accepts_nothing_before_it_has_the_raft_log(setup: &mut Setup) {
        let cluster = setup.start_voters(3);
        cluster.commit(6);
        cluster.wait_for_equal_files();
        let master = cluster.master();
        let [leader] = cluster.leader_and_followers();
        let node = cluster.nodes_except(&[master, leader])[0];
        cluster.kill(node);
        cluster.fill_raft_log_to(cluster.raft_index() + 2);
        cluster.commit_through(master, 2);
        cluster.hold_to(Receivers::Only(node), MessageKind::Raft);
        let seq = cluster.last_seq(node);
        cluster.bring_back(node);
        // This is longer than a silent node counts as alive.
        cluster.pass(millis(1500));
        cluster.require(
            cluster.last_seq(node) == seq,
            "violated ProvedFirst: a node follows the master before it has the Raft log",
        );
        cluster.release_held();
        cluster.commit(2);
        cluster.wait_for_equal_files();
    }
);

scenario!(
    /// A stopping process reports that it cannot be master. The Raft leader may not be master, and the third node is
    /// cut off, so the leader must ask the next process again. In some seeds, the master knows of no possible
    /// successor, and exits before it is asked.
    #[seeds(20, may_miss = 5)]
    fn a_master_that_stops_at_its_report_is_asked_again(setup: &mut Setup) {
        let leader = 2;
        let cluster = setup.never_master(leader).start_voters(3);
        cluster.commit(6);
        cluster.wait_for_equal_files();
        make_raft_leader(cluster, leader);
        cluster.wait_until("a master serves", |cluster| {
            cluster.ledger().says(cluster.master()).is_master && cluster.has_equal_files()
        });
        let [master, other] = cluster.master_and_slaves();
        // A master that has just woken up knows of no node that could replace it, and would exit at once.
        cluster.pass(millis(150));

        // The other candidate is cut off just as the master stops, after the Raft leader has begun to count on it.
        cluster.cut_between(master, other);
        cluster.cut_between(leader, other);
        let (incarnation, elections) = (cluster.incarnation(master), cluster.elections());
        let has_exited = |cluster: &Scenario| cluster.incarnation(master) != incarnation;
        cluster.ask_to_stop_for(master, millis(400));
        cluster.wait_until("the stop takes effect", |cluster| {
            has_exited(cluster) || cluster.elections() > elections
        });
        cluster.expect("the election begins before the master exits", !has_exited(cluster));
        cluster.expect("the Raft leader may not be master", cluster.ledger().says(leader).leads);
        cluster.wait_until("the master exits", has_exited);

        // The first report of the new process, which it sends without being asked, is lost.
        cluster.hold(MessageKind::Reports);
        cluster.wait_for_held_message();
        cluster.lose_held();
        let serves =
            cluster.happens_within(seconds(10), |cluster| cluster.ledger().says(master).is_master);
        cluster.require(serves, "violated Liveness: a healthy majority has no master");
        cluster.bring_back(other);
        cluster.commit(2);
        cluster.wait_for_equal_files();
    }
);

scenario!(
    /// The first peer that is asked for the damaged block reads it from a wrong place. A client waits for that block.
    #[seeds(4, may_miss = 0)]
    fn wrong_bytes_from_a_peer_repair_nothing(setup: &mut Setup) {
        let cluster = setup.start_voters(3);
        // The second row fills most of the damaged block, so wrong bytes would change it and leave its head intact.
        let row_bytes = [2600, 4200, 3000];
        let writer = cluster.master();
        cluster.commit_through(writer, 1);
        row_bytes.into_iter().for_each(|bytes| cluster.commit_rows(writer, RowTask::Add { bytes }));
        let slave = pack_and_damage_a_stopped_slave(cluster);
        let peer = cluster.nodes_except(&[slave])[0];
        cluster.misread_for_peer(peer);
        cluster.bring_back(slave);
        let reader = cluster.add_client(slave);
        cluster.commit_rows(reader, RowTask::Read(1));
        cluster.expect("the peer sends wrong bytes", cluster.has_had_disk_error(peer));
        cluster.wait_for_equal_files();
    }
);

scenario!(
    /// The old master's file ends in a commit that no other node has. Its client loads that object without a sync.
    #[seeds(4, may_miss = 0)]
    fn a_started_node_shows_nothing_that_it_will_cut_off(setup: &mut Setup) {
        let cluster = setup.start_voters(3);
        cluster.commit(6);
        cluster.wait_for_equal_files();
        cluster.hold_replication();
        let master = cluster.master();
        cluster.commit_without_majority(master);
        cluster.kill(master);
        cluster.lose_held();
        cluster.wait_for_successor(master);
        cluster.hold(MessageKind::CommonPoints);
        cluster.bring_back(master);
        let reader = cluster.add_client(master);
        cluster.connect(reader);
        cluster.begin_step(reader, Order::Read(0));
        cluster.pass(seconds(1));
        cluster.require(
            !cluster.client(reader).plans_are_done(),
            "violated ReadIsCommittedPrefix: a client has loaded an object of a transaction that is lost",
        );
        cluster.release_held();
        cluster.wait_for_client(reader);
        cluster.commit(2);
        cluster.wait_for_equal_files();
        cluster.expect_branches(&["orphan made"]);
    }
);

/// Flips a bit in a block of the base whose checksum is saved. Returns the slave.
fn pack_and_damage_a_stopped_slave(cluster: &mut Scenario) -> usize {
    cluster.pack();
    // Only checksums of full blocks are saved. So more is appended, until the base's last block is full.
    store_several_blocks(cluster);
    cluster.wait_for_equal_files();
    let [_, slave] = cluster.master_and_slaves();
    cluster.stop(slave);
    let in_second_block = 6000;
    cluster.flip_bit(slave, in_second_block);
    slave
}

/// Stores live objects that fill several checked blocks of 4 KiB.
fn store_several_blocks(cluster: &mut Scenario) {
    let client = cluster.master();
    for counter in 0..COUNTERS {
        cluster.begin_large_commit(client, counter, 3000);
        cluster.wait_for_client(client);
    }
}

/// Kills the Raft leaders of three nodes until `wanted` is elected.
fn make_raft_leader(cluster: &mut Scenario, wanted: usize) {
    for _ in 0..30 {
        match cluster.leader() {
            Some(leader) if leader == wanted => return,
            // The rival is frozen for longer than Raft waits before an election. The old leader returns to vote.
            Some(leader) => {
                let rival = cluster.nodes_except(&[leader, wanted])[0];
                cluster.freeze_for(rival, seconds(2));
                cluster.kill_for(leader, millis(400));
            }
            None => {}
        }
        cluster.happens_within(seconds(3), |cluster| cluster.ledger().says(wanted).leads);
    }
}
