//! An administrator removes voters.

use packmaster_sim::scenario::{Setup, millis, seconds};

scenario!(
    #[seeds(4, may_miss = 0)]
    fn a_needed_voter_stays_until_the_absent_one_is_removed(setup: &mut Setup) {
        let cluster = setup.changing_members().start_voters(3);
        cluster.commit(6);
        cluster.wait_for_equal_files();
        let [master, absent, needed] = cluster.master_and_slaves();
        cluster.kill(absent);
        cluster.pass(seconds(2));
        cluster.force_removal(needed, master);
        let elections = cluster.elections_within(seconds(25));
        cluster.require(
            elections == 0,
            "violated RemovalKeepsMajority: an election for a voter that cannot leave",
        );
        cluster.force_removal(absent, master);
        cluster.wait_for_exit(needed);
    }
);

scenario!(
    /// The last voter has the removal on its disk by then, and needs no other vote.
    #[seeds(4, may_miss = 0)]
    fn the_last_voter_may_lose_its_power_when_the_other_one_has_left(setup: &mut Setup) {
        let cluster = setup.changing_members().start_voters(3);
        cluster.commit(6);
        cluster.wait_for_equal_files();
        let [last, first, second] = cluster.leader_and_followers();
        cluster.force_removal(first, last);
        cluster.wait_for_exit(first);
        cluster.pass(millis(1500));
        cluster.slow_down_disk(last, 40);
        cluster.force_removal(second, last);
        cluster.wait_for_exit(second);
        cluster.power_off_for(last, millis(1500));
    }
);
