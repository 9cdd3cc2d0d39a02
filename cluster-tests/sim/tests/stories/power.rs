//! All nodes lose their power while they write commits, and some sectors never reach the disks.

use packmaster_sim::scenario::Unsynced::{HoleAfterFirstWrite, HoleAt, Kept, Lost};
use packmaster_sim::scenario::{MessageKind, Scenario, Setup, Unsynced, millis, seconds};

const COMMIT_BYTES: usize = 6000;
const IN_FIRST: Unsynced = HoleAt(COMMIT_BYTES / 2);
const IN_SECOND: Unsynced = HoleAt(COMMIT_BYTES * 3 / 2);

/// Two commits reach the nodes that `outcomes` names, and then the power of these nodes fails.
fn tear(cluster: &mut Scenario, outcomes: &[(usize, Unsynced)]) {
    let clients = [(); 2].map(|()| (cluster.add_client(cluster.master()), COMMIT_BYTES));
    cluster.prepare_commits(&clients);
    cluster.pass_file_check();
    cluster.hang_syncs();
    clients.iter().for_each(|(client, _)| cluster.send_prepared_commit(*client));
    let writers = outcomes.iter().filter(|(_, unsynced)| !matches!(unsynced, Lost));
    cluster.wait_for_unsynced(&Vec::from_iter(writers.map(|(node, _)| *node)), 2 * COMMIT_BYTES);
    cluster.cut_power(outcomes);
}

/// Like `tear`, for the nodes from 0 on, which then all start again.
fn tear_and_restart(cluster: &mut Scenario, outcomes: &[Unsynced]) {
    tear(cluster, &Vec::from_iter(outcomes.iter().copied().enumerate()));
    (0..outcomes.len()).for_each(|node| cluster.bring_back(node));
}

fn require_return(cluster: &mut Scenario) {
    let committed = cluster.ledger().committed_top;
    let commits = |cluster: &Scenario| cluster.ledger().committed_top > committed;
    let has_returned = cluster.happens_within(seconds(10), commits);
    cluster.require(has_returned, "violated PowerFailureHeals: all nodes run, but none is master");
    cluster.commit(2);
    cluster.expect_branches(&["hole in unsynced data"]);
}

scenario!(
    #[seeds(18, may_miss = 0)]
    fn three_nodes_return_with_holes_in_unsynced_commits(setup: &mut Setup) {
        let outcomes = [
            [IN_SECOND, IN_SECOND, IN_SECOND],
            [IN_FIRST, IN_FIRST, IN_FIRST],
            [IN_FIRST, IN_FIRST, Lost],
            [IN_FIRST, IN_SECOND, Lost],
            [Kept, IN_SECOND, IN_SECOND],
            [IN_FIRST, Lost, Lost],
        ];
        let seed = setup.seed() as usize;
        let cluster = setup.start_voters(3);
        cluster.commit(4);
        match seed / outcomes.len() % 3 {
            0 => {}
            1 => cluster.set_durability_all(),
            _ => cluster.set_durability_local(),
        }
        tear_and_restart(cluster, &outcomes[seed % outcomes.len()]);
        require_return(cluster);
    }
);

scenario!(
    /// A long commit is written in parts, and the disks have stored a sector only as the first part left it.
    #[seeds(4, may_miss = 0)]
    fn nodes_return_with_holes_between_the_parts_of_a_commit(setup: &mut Setup) {
        let cluster = setup.start_voters(3);
        cluster.commit(4);
        tear_and_restart(cluster, &[HoleAfterFirstWrite; 3]);
        require_return(cluster);
    }
);

scenario!(
    #[seeds(4, may_miss = 0)]
    fn five_nodes_return_with_holes_in_unsynced_commits(setup: &mut Setup) {
        let cluster = setup.start_voters(5);
        cluster.commit(4);
        tear_and_restart(cluster, &[IN_FIRST, IN_SECOND, Lost, IN_FIRST, IN_SECOND]);
        require_return(cluster);
    }
);

scenario!(
    #[seeds(4, may_miss = 0)]
    fn two_voters_return_with_holes_in_unsynced_commits(setup: &mut Setup) {
        let outcomes = [IN_SECOND, IN_SECOND, Lost];
        let nodes = 2 + setup.seed() as usize % 2;
        let cluster = if nodes == 3 { setup.with_witness() } else { setup }.start_voters(nodes);
        cluster.commit(4);
        tear_and_restart(cluster, &outcomes[..nodes]);
        require_return(cluster);
    }
);

scenario!(
    #[seeds(4, may_miss = 0)]
    fn a_voter_and_its_learner_return_with_holes_in_unsynced_commits(setup: &mut Setup) {
        let cluster = setup.start_voter_and_learner();
        cluster.commit(2);
        tear_and_restart(cluster, &[IN_FIRST, IN_FIRST]);
        require_return(cluster);
    }
);

scenario!(
    /// The slaves lack what the master has acknowledged, and would be a majority without it.
    #[seeds(4, may_miss = 0)]
    fn a_torn_master_keeps_what_it_has_acknowledged_alone(setup: &mut Setup) {
        let cluster = setup.start_voters(3);
        cluster.commit(4);
        cluster.set_durability_local();
        let [master, slave, other] = cluster.master_and_slaves();
        let clients = [(); 3].map(|()| (cluster.add_client(master), COMMIT_BYTES));
        cluster.prepare_commits(&clients);
        cluster.hold(MessageKind::Appends);
        cluster.send_prepared_commit(clients[0].0);
        cluster.wait_for_stored_commit(clients[0].0);
        cluster.pass(millis(30));
        cluster.hang_syncs();
        cluster.send_prepared_commit(clients[1].0);
        cluster.wait_for_unsynced(&[master], COMMIT_BYTES);
        cluster.cut_power(&[(master, IN_FIRST), (slave, Lost), (other, Lost)]);
        cluster.lose_held();
        let epochs = [cluster.ledger().promise(master)].into();
        (0..3).for_each(|node| cluster.bring_back(node));
        require_return(cluster);
        cluster.require(
            !cluster.ledger().has_overwritten(&epochs),
            "violated PowerFailureHeals: a commit is lost, although all nodes have returned with their disks",
        );
    }
);

scenario!(
    /// The hole is in a commit that follows the seal, or in the first ones of the new generation. One node has missed
    /// the pack.
    #[seeds(6, may_miss = 0)]
    fn nodes_return_with_holes_around_a_pack(setup: &mut Setup) {
        let has_switched = setup.seed().is_multiple_of(2);
        let cluster = setup.start_voters(3);
        cluster.commit(8);
        let [master, slave, absent] = cluster.master_and_slaves();
        cluster.kill(absent);
        cluster.commit(2);
        if !has_switched {
            cluster.hold(MessageKind::Bases);
        }
        let pack = cluster.start_pack();
        if has_switched {
            cluster.wait_for_switch(pack);
            cluster.commit(1);
        } else {
            cluster.wait_for_held_message();
        }
        tear(cluster, &[(master, IN_SECOND), (slave, IN_SECOND)]);
        cluster.lose_held();
        (0..3).for_each(|node| cluster.bring_back(node));
        require_return(cluster);
    }
);

scenario!(
    /// The seed decides how far the start, the election or the new epoch has come.
    #[seeds(12, may_miss = 0)]
    fn the_power_fails_again_during_the_return(setup: &mut Setup) {
        let delay = millis(5 + 40 * (setup.seed() % 12));
        let cluster = setup.start_voters(3);
        cluster.commit(4);
        tear_and_restart(cluster, &[IN_SECOND, IN_FIRST, IN_SECOND]);
        cluster.pass(delay);
        cluster.cut_power(&[(0, Lost), (1, Kept), (2, Lost)]);
        (0..3).for_each(|node| cluster.bring_back(node));
        require_return(cluster);
    }
);

scenario!(
    /// Only a node that may not be master has the first commit whole.
    #[seeds(4, may_miss = 0)]
    fn a_torn_node_fetches_its_floor_from_another_torn_node(setup: &mut Setup) {
        let cluster = setup.never_master(2).start_voters(3);
        cluster.commit(4);
        tear_and_restart(cluster, &[IN_FIRST, IN_FIRST, IN_SECOND]);
        require_return(cluster);
        cluster.expect_branches(&["floor fetched by the elected"]);
    }
);

/// Only `holder` and `torn` have the last commit, which is acknowledged. Then damage makes it look torn on `torn`. All
/// three nodes are down.
fn disguise_damage(cluster: &mut Scenario, [holder, torn, behind]: [usize; 3]) {
    cluster.kill(behind);
    cluster.commit(2);
    cluster.begin_large_commit(torn, 0, COMMIT_BYTES);
    cluster.wait_for_client(torn);
    cluster.pass(millis(30));
    cluster.kill(holder);
    cluster.kill(torn);
    cluster.lose_last_note(torn);
    cluster.zero_synced_sector(torn, COMMIT_BYTES / 2);
}

scenario!(
    #[seeds(4, may_miss = 0)]
    fn a_torn_end_is_not_given_up_before_every_voter_has_reported(setup: &mut Setup) {
        let cluster = setup.start_voters(3);
        cluster.commit(4);
        let [holder, torn, behind] = cluster.master_and_slaves();
        disguise_damage(cluster, [holder, torn, behind]);
        cluster.bring_back(torn);
        cluster.bring_back(behind);
        cluster.pass(seconds(6));
        let status = cluster.status_json(torn).to_string();
        cluster.require(
            status.contains(&format!("Start n{}", holder + 1)) && !status.contains("salvage"),
            &format!("violated SaysWhy: the status does not ask for the missing voter: {status}"),
        );
        cluster.bring_back(holder);
        require_return(cluster);
    }
);

scenario!(
    /// The node with the whole commit may not be master, and dies before the elected node has fetched that commit.
    #[seeds(4, may_miss = 0)]
    fn an_elected_torn_node_recovers_until_it_has_the_floor(setup: &mut Setup) {
        let cluster = setup.never_master(2).start_voters(3);
        cluster.commit(4);
        let (torn, holder) = (cluster.master(), 2);
        let behind = cluster.nodes_except(&[torn, holder])[0];
        disguise_damage(cluster, [holder, torn, behind]);
        cluster.hold(MessageKind::Fetches);
        (0..3).for_each(|node| cluster.bring_back(node));
        cluster.wait_for_held_message();
        cluster.kill(holder);
        cluster.lose_held();
        cluster.pass(seconds(15));
        cluster.bring_back(holder);
        require_return(cluster);
    }
);

scenario!(
    /// Each node has lost another sector of the last commit, so the nodes can reconstruct it.
    #[seeds(4, may_miss = 0)]
    fn holes_in_a_commit_that_is_noted_as_synced_are_no_torn_end(setup: &mut Setup) {
        let cluster = setup.start_voters(3);
        cluster.commit(4);
        cluster.begin_large_commit(0, 0, COMMIT_BYTES);
        cluster.wait_for_client(0);
        cluster.wait_for_equal_files();
        (0..3).for_each(|node| cluster.kill(node));
        for node in 0..3 {
            cluster.zero_synced_sector(node, 1500 * (node + 1));
            cluster.bring_back(node);
        }
        cluster.commit(2);
        cluster.wait_for_equal_files();
    }
);
