//! Another program fills the disks.

use packmaster_sim::scenario::{Setup, millis, seconds};

scenario!(
    /// The other program takes whatever the power failure has freed, before the nodes start.
    #[seeds(4, may_miss = 0)]
    fn the_reserve_survives_a_power_failure(setup: &mut Setup) {
        let cluster = setup.with_reserves().start_voters(3);
        cluster.commit(3);
        let nodes = [0, 1, 2];
        for node in nodes {
            cluster.power_off_for(node, millis(100));
            cluster.fill_disk(node);
        }
        cluster.pass(seconds(2));
        let has_ended = cluster.happens_within(seconds(5), |cluster| {
            nodes.iter().any(|node| !cluster.is_running(*node))
        });
        cluster.require(!has_ended, "violated StaysUp: a node does not run on a full disk");
        nodes.into_iter().for_each(|node| cluster.free_disk(node));
        cluster.commit(3);
    }
);

scenario!(
    /// StatusIsTrue judges what the nodes say meanwhile.
    #[seeds(2, may_miss = 0)]
    fn disks_that_stay_full_take_no_commits(setup: &mut Setup) {
        let cluster = setup.with_reserves().start_voters(3);
        cluster.commit(3);
        (0..3).for_each(|node| cluster.fill_disk(node));
        cluster.pass(seconds(6));
        (0..3).for_each(|node| cluster.free_disk(node));
    }
);
