//! Disks on which marks, packs and handovers cannot help, or only just.

use packmaster_sim::scenario::{Scenario, Setup, millis, seconds};

const NODES: [usize; 3] = [0, 1, 2];

/// Three nodes whose database has its root.
fn start(setup: &mut Setup, disk_mib: u64) -> &mut Scenario {
    let cluster = setup.with_disks_of_mib(disk_mib).start_voters(3);
    cluster.commit_through(0, 2);
    cluster
}

/// Large disks, and a file with 8 MiB of live data and 5 MiB of garbage.
fn start_with_garbage(setup: &mut Setup) -> &mut Scenario {
    let cluster = start(setup, 1024);
    cluster.import_mib(5);
    cluster.orphan_imported_data();
    cluster.import_mib(8);
    cluster
}

fn commit_each_second(cluster: &mut Scenario, count: u64) {
    for _ in 0..count {
        cluster.commit_through(0, 1);
        cluster.pass(seconds(1));
    }
}

scenario!(
    /// The second import takes the room to pack a quarter of the disk, when a mark has found more than that live.
    #[seeds(1, may_miss = 0, thorough)]
    fn no_commit_waits_on_a_disk_without_garbage(setup: &mut Setup) {
        let cluster = start(setup, 48);
        let work = cluster.work_during(|cluster| {
            cluster.starve_jobs(true);
            cluster.import_mib(15);
            NODES.into_iter().for_each(|node| cluster.kill_for(node, millis(100)));
            // The wait for the election is not needless.
            cluster.wait_until("a master serves", |cluster| {
                cluster.ledger().says(cluster.master()).is_master
            });
            commit_each_second(cluster, 2);
            cluster.starve_jobs(false);
            cluster.pass(seconds(15));
            cluster.starve_jobs(true);
            cluster.import_mib(8);
            cluster.starve_jobs(false);
        });
        let has_waited = work.waits_for_space > 0 || work.slow_commits > 0;
        cluster.require(!has_waited, &format!("violated NoNeedlessWait: {work:?}"));
    }
);

scenario!(
    /// No index counts this garbage, and no mark ends unless commits wait for it.
    #[seeds(1, may_miss = 0, thorough)]
    fn unreachable_objects_leave_the_room_for_a_pack(setup: &mut Setup) {
        let cluster = start(setup, 40);
        cluster.pack();
        cluster.set("pack.rate", "1KiB");
        while cluster.generation() == 2 {
            cluster.import_mib(1);
            cluster.orphan_imported_data();
            cluster.require(
                cluster.refused_commits() == 0,
                "violated GarbageNeverFillsDisks: a commit is refused",
            );
        }
        cluster.set("pack.rate", "default");
    }
);

scenario!(
    #[seeds(1, may_miss = 0, thorough)]
    fn marks_become_rare_and_still_find_orphaned_data(setup: &mut Setup) {
        let cluster = start(setup, 32);
        cluster.import_mib(6);
        commit_each_second(cluster, 80);
        let work = cluster.work_during(|cluster| commit_each_second(cluster, 80));
        let files_read = work.read_bytes / (6 << 20);
        cluster.require(
            files_read <= 9,
            &format!("violated ComesToRest: the file is read {files_read} times"),
        );
        cluster.orphan_imported_data();
        let has_packed = cluster.happens_within(seconds(300), |cluster| cluster.generation() > 1);
        cluster.require(
            has_packed,
            "violated GarbageNeverFillsDisks: no mark finds the orphaned data",
        );
    }
);

scenario!(
    #[seeds(1, may_miss = 0, thorough)]
    fn a_shared_disk_with_room_for_two_bases_is_packed(setup: &mut Setup) {
        let cluster = start_with_garbage(setup);
        cluster.share_one_disk(22);
        let elections = cluster.elections_within(seconds(60));
        cluster.require(elections <= 2, &format!("violated ComesToRest: {elections} elections"));
        cluster.require(
            cluster.generation() == 2,
            "violated PackSucceeds: a majority has built in vain",
        );
    }
);

scenario!(
    #[seeds(1, may_miss = 0, thorough)]
    fn failing_packs_become_rare_until_the_disk_grows(setup: &mut Setup) {
        let cluster = start_with_garbage(setup);
        cluster.share_one_disk(15);
        cluster.pass(seconds(100));
        let work = cluster.work_during(|cluster| cluster.pass(seconds(100)));
        let is_one_pack = work.proposals <= 6 && work.elections == 0;
        cluster.require(is_one_pack, &format!("violated ComesToRest: {work:?}"));
        cluster.share_one_disk(30);
        let has_packed = cluster.happens_within(seconds(40), |cluster| cluster.generation() > 1);
        cluster.require(has_packed, "violated PackSucceeds: the pause outlasts the lack of space");
    }
);

scenario!(
    /// The last mark has found so much live data that commits wait for no other.
    #[seeds(1, may_miss = 0, thorough)]
    fn a_large_deletion_is_noticed_before_the_last_room_is_gone(setup: &mut Setup) {
        let cluster = start(setup, 100);
        cluster.import_mib(6);
        NODES.into_iter().for_each(|node| cluster.leave_free_mib(node, 8));
        commit_each_second(cluster, 80);
        cluster.orphan_imported_data();
        for _ in 0..5 {
            cluster.import_mib(1);
            cluster.orphan_imported_data();
            cluster.pass(seconds(2));
        }
        cluster.require(
            cluster.generation() > 1,
            "violated GarbageNeverFillsDisks: no pack after a deletion",
        );
        NODES.into_iter().for_each(|node| cluster.free_disk(node));
    }
);

scenario!(
    /// A program runs wherever the master is, and leaves it little space.
    #[seeds(2, may_miss = 0)]
    fn handovers_that_gain_no_room_become_rare(setup: &mut Setup) {
        let cluster = start(setup, 100);
        let work = cluster.work_during(|cluster| {
            for _ in 0..100 {
                NODES.into_iter().for_each(|node| cluster.free_disk(node));
                cluster.leave_free_mib(cluster.master(), 10);
                cluster.pass(seconds(1));
            }
        });
        cluster.expect("the master hands over", work.elections > 1);
        cluster.require(work.elections <= 5, &format!("violated ComesToRest: {work:?}"));
        NODES.into_iter().for_each(|node| cluster.free_disk(node));
    }
);

/// Fills the node's disk unnoticed, and commits more than its reserve holds.
fn require_commits_fit(cluster: &mut Scenario, node: usize) {
    let incarnation = cluster.incarnation(node);
    let wanted_seq = cluster.last_seq(node) + 16;
    cluster.fill_disk_unreported(node);
    cluster.begin_import_mib(4);
    let has_exited = |cluster: &Scenario| cluster.incarnation(node) != incarnation;
    cluster.wait_until("the node has the commits", |cluster| {
        cluster.last_seq(node) >= wanted_seq || has_exited(cluster)
    });
    cluster.require(!has_exited(cluster), "violated StaysUp: a node exits beside a spare file");
    cluster.free_disk(node);
}

scenario!(
    #[seeds(1, may_miss = 0, thorough)]
    fn an_older_file_goes_when_a_write_finds_no_space(setup: &mut Setup) {
        let cluster = start_with_garbage(setup);
        cluster.pack();
        cluster.pass(seconds(6));
        require_commits_fit(cluster, cluster.master());
    }
);

scenario!(
    #[seeds(1, may_miss = 0, thorough)]
    fn an_unfinished_base_goes_when_a_write_finds_no_space(setup: &mut Setup) {
        let cluster = start_with_garbage(setup);
        let [_, builder] = cluster.master_and_slaves();
        // The node reads its base back so slowly that the commits come first.
        cluster.set("pack.rate", "4MiB");
        cluster.start_pack();
        let has_built = cluster.happens_within(seconds(60), |cluster| {
            cluster.ledger().says(builder).phase == "verify"
        });
        cluster.expect("the base is written", has_built);
        cluster.starve_jobs(true);
        require_commits_fit(cluster, builder);
        cluster.starve_jobs(false);
    }
);
