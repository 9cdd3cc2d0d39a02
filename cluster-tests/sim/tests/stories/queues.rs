//! Disks that are slower than the clients.

use std::time::Duration;

use packmaster_sim::physics::mb;
use packmaster_sim::scenario::{Scenario, Setup, seconds};
use packmaster_sim::switches::Part;

const PROXY: usize = 3;
const PROBLEM: &str = "master_disk_slow";

/// Starts three nodes and a proxy, whose usual clients have left.
fn start(setup: &mut Setup) -> &mut Scenario {
    let cluster = setup.with_speeds().with_proxy().start_voters(3);
    cluster.commit(3);
    cluster.dismiss_clients();
    cluster
}

#[track_caller]
fn require_no_election(cluster: &mut Scenario, time: Duration, when: &str) {
    let elections = cluster.elections_within(time);
    cluster.require(elections == 0, &format!("violated SlowMasterHandsOver: an election {when}"));
}

/// The master stays until its disk is reported, and for some time after that.
#[track_caller]
fn require_reported_master_stays(cluster: &mut Scenario, when: &str) {
    let master = cluster.master();
    for _ in 0..40 {
        if cluster.has_problem(master, PROBLEM, master) {
            return require_no_election(cluster, seconds(2), when);
        }
        require_no_election(cluster, seconds(1), when);
    }
    cluster.require(false, "violated SlowMasterHandsOver: no problem names the master's disk");
}

#[track_caller]
fn require_handover(cluster: &mut Scenario) {
    let (old, elections) = (cluster.master(), cluster.elections());
    cluster.happens_within(seconds(20), |cluster| cluster.master() != old);
    let has_handed_over = cluster.master() != old && cluster.elections() == elections + 1;
    cluster.require(has_handed_over, "violated SlowMasterHandsOver: the slow master stays");
    cluster.expect_branches(&["election: slow disk"]);
}

scenario!(
    #[seeds(2, may_miss = 0)]
    fn commits_wait_for_the_masters_slow_disk(setup: &mut Setup) {
        let cluster = start(setup);
        cluster.limit_disk(cluster.master(), 2);
        cluster.start_import(PROXY, 900_000, 30);
        require_no_election(cluster, seconds(5), "after a short burst");
        cluster.end_import();
    }
);

scenario!(
    /// The window has grown while the disk was fast.
    #[seeds(2, may_miss = 0, thorough)]
    fn a_slow_slave_gets_only_what_fits_its_memory(setup: &mut Setup) {
        let setup = setup.with_speeds().with_memory_for_commits_of(&[40_000]);
        let cluster = setup.never_master(0).start_voters(3);
        cluster.commit(3);
        cluster.dismiss_clients();
        cluster.start_import(cluster.master(), 1_000_000, 40);
        cluster.limit_disk(0, 25);
        cluster.pass(seconds(2));
        cluster.limit_disk(0, 4);
        cluster.pass(seconds(1));
        cluster.end_import();
    }
);

scenario!(
    /// The disk needs 25 s for the commit, and others wait for that. Durability `local` rules out a handover.
    #[seeds(2, may_miss = 0, thorough)]
    fn a_long_commit_on_a_slow_disk_causes_no_election(setup: &mut Setup) {
        let cluster = start(setup);
        cluster.set_durability_local();
        cluster.limit_disk(cluster.master(), 2);
        let slave = cluster.least_preferred_slave();
        let [long, short] = [PROXY, slave].map(|through| cluster.add_client(through));
        let before = cluster.acknowledged_commits();
        cluster.begin_large_commit(long, 0, 195_000);
        require_no_election(cluster, seconds(3), "during a long commit");
        cluster.begin_large_commit(short, 1, 0);
        require_no_election(cluster, seconds(26), "during a long commit");
        let are_stored = cluster.acknowledged_commits() == before + 2;
        cluster.require(are_stored, "violated Liveness: a commit is not stored on a slow disk");
        cluster.end_import();
    }
);

scenario!(
    /// Each part of the commit takes longer than a short write may.
    #[seeds(2, may_miss = 0)]
    fn a_disk_gets_more_time_while_much_waits_for_it(setup: &mut Setup) {
        let cluster = start(setup);
        cluster.slow_down(cluster.master(), Part::Disk, mb(1) / 3);
        let client = cluster.add_client(PROXY);
        cluster.begin_large_commit(client, 0, 195_000);
        require_no_election(cluster, seconds(10), "during a long commit");
        cluster.end_import();
    }
);

scenario!(
    /// Two of the five commits fit. Each client still gets its share.
    #[seeds(2, may_miss = 0)]
    fn the_master_keeps_only_some_of_the_commits_that_wait(setup: &mut Setup) {
        let cluster = start(setup.with_waiting_commits_of(10_000_000));
        cluster.limit_disk(cluster.master(), 10);
        cluster.start_import(PROXY, 4_000_000, 100);
        cluster.pass(seconds(7));
        let has_shares = cluster.fewest_imported_commits() >= 2;
        cluster.require(has_shares, "violated Liveness: a client starves at a slow master");
        cluster.expect_branches(&["commit left with its sender"]);
        cluster.end_import();
    }
);

scenario!(
    /// Then the disks change places, as with volumes that earn their bursts back. The third node cannot be master.
    #[seeds(2, may_miss = 0, thorough)]
    fn a_slow_master_hands_over_once(setup: &mut Setup) {
        let cluster = start(setup.never_master(2));
        cluster.limit_disk(cluster.master(), 4);
        cluster.start_import(PROXY, 4_000_000, 16);
        require_handover(cluster);
        cluster.heal_disks();
        cluster.limit_disk(cluster.master(), 4);
        require_reported_master_stays(cluster, "back to the node that has handed over");
        cluster.end_import();
    }
);

scenario!(
    /// The other disks are only a third faster.
    #[seeds(2, may_miss = 0, thorough)]
    fn a_master_stays_if_all_disks_are_slow(setup: &mut Setup) {
        let cluster = start(setup);
        (0..3).for_each(|node| cluster.limit_disk(node, 8));
        cluster.limit_disk(cluster.master(), 6);
        cluster.start_import(PROXY, 6_000_000, 100);
        require_reported_master_stays(cluster, "although no disk is clearly faster");
        cluster.end_import();
    }
);

scenario!(
    /// Each obstacle begins before the last one ends.
    #[seeds(2, may_miss = 0, thorough)]
    fn a_slow_master_stays_while_an_election_would_do_harm(setup: &mut Setup) {
        let cluster = start(setup);
        let master = cluster.master();
        cluster.set("pack.rate", "1000B");
        cluster.limit_disk(master, 4);
        cluster.start_import(PROXY, 4_000_000, 16);
        cluster.pass(seconds(2));
        cluster.start_pack();
        cluster.wait_until("the pack runs", |cluster| cluster.ledger().is_packing());
        require_reported_master_stays(cluster, "during a pack");
        cluster.toggle_pause(master);
        cluster.pass(seconds(1));
        let elections = cluster.elections();
        cluster.cancel_pack();
        cluster.pass(seconds(2));
        let has_stayed = cluster.elections() == elections;
        cluster.require(has_stayed, "violated SlowMasterHandsOver: an election during a pause");
        cluster.set_durability_local();
        cluster.toggle_pause(master);
        require_no_election(cluster, seconds(2), "under durability local");
        cluster.end_import();
    }
);
