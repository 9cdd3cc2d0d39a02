//! A node knows less than the others. StatusIsTrue judges what it says.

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
