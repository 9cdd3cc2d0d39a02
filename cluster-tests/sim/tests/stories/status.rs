//! A node knows less than the others. StatusIsTrue judges what it says.

use packmaster_proto::control::Lane;
use packmaster_sim::scenario::{Setup, millis};

scenario!(
    #[seeds(2, may_miss = 0)]
    fn a_node_that_is_cut_off_does_not_deny_the_commits_of_the_others(setup: &mut Setup) {
        let cluster = setup.start_voters(3);
        cluster.commit(6);
        let [master, slave, _] = cluster.master_and_slaves();
        cluster.cut_off(slave);
        for _ in 0..60 {
            cluster.commit_through(master, 1);
            cluster.pass(millis(100));
        }
    }
);

scenario!(
    /// Elections are paused, so the master stays.
    #[seeds(2, may_miss = 0)]
    fn slaves_that_miss_only_heartbeats_do_not_deny_commits(setup: &mut Setup) {
        let cluster = setup.detecting_stalls().start_voters(3);
        cluster.commit(6);
        let [master, first, second] = cluster.master_and_slaves();
        cluster.toggle_pause(master);
        cluster.pass(millis(500));
        [first, second]
            .into_iter()
            .for_each(|slave| cluster.stall_lane(master, slave, Lane::Control));
        for _ in 0..140 {
            cluster.commit_through(master, 1);
            cluster.pass(millis(50));
        }
        [first, second].into_iter().for_each(|slave| cluster.end_stall(master, slave));
        cluster.pass(millis(2000));
        cluster.toggle_pause(master);
    }
);

scenario!(
    #[seeds(2, may_miss = 0)]
    fn durability_all_takes_no_commits_without_a_voter(setup: &mut Setup) {
        let cluster = setup.start_voters(3);
        cluster.commit(6);
        cluster.set_durability_all();
        let [_, slave] = cluster.master_and_slaves();
        cluster.kill(slave);
        cluster.pass(millis(5000));
    }
);
