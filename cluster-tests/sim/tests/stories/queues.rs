//! Disks that are slower than the clients.

use packmaster_sim::scenario::{Setup, seconds};

scenario!(
    #[seeds(2, may_miss = 0)]
    fn commits_wait_for_the_masters_slow_disk(setup: &mut Setup) {
        let cluster = setup.with_speeds().with_proxy().start_voters(3);
        cluster.commit(3);
        cluster.dismiss_clients();
        cluster.limit_disk(cluster.master(), 8);
        cluster.start_import(3, 900_000, 30);
        let elections = cluster.elections_within(seconds(4));
        cluster.require(elections == 0, "violated WorkHarmsNobody: a slow disk causes an election");
        cluster.end_import();
    }
);

scenario!(
    /// The window has grown while the disk was fast.
    #[seeds(2, may_miss = 0)]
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
