//! The cluster needs an operator, who only follows the status.

use packmaster_sim::scenario::{Setup, millis, seconds};

scenario!(
    /// The other data node and the witness could elect a master, but not with this durability.
    #[seeds(2, may_miss = 0)]
    fn the_advice_ends_durability_all_if_that_blocks_an_election(setup: &mut Setup) {
        let cluster = setup.with_witness().start_voters(3);
        cluster.commit(6);
        cluster.set_durability_all();
        cluster.commit(2);
        let [master, slave] = cluster.master_and_slaves();
        cluster.lose_host(master);
        cluster.pass(seconds(6));
        let advice = cluster.advised_command(slave, "config set durability majority");
        cluster.require(advice.is_some(), "violated AdviceHeals: no advice unblocks the election");
        cluster.follow_advice_of(slave);
    }
);

scenario!(
    /// The replacement of a disk needs `--force` only until a missing voter has left the voters.
    #[seeds(2, may_miss = 0)]
    fn advice_may_return_without_force(setup: &mut Setup) {
        let cluster = setup.changing_members().start_voters(5);
        cluster.commit(6);
        cluster.wait_for_equal_files();
        let [master, replaced, missing] = cluster.master_and_slaves();
        cluster.lose_host(missing);
        cluster.lose_disk(replaced, millis(100));
        cluster.pass(seconds(3));
        let elections = cluster.elections();
        cluster.force_removal(missing, master);
        cluster.wait_until("the voters begin to change", |cluster| cluster.elections() > elections);
        let is_forced = |command: String| command.contains("--force");
        let before = cluster.advised_command(master, "member replace").map(is_forced);
        cluster.restart_before_advice_is_followed(master);
        let after = cluster.advised_command(master, "member replace").map(is_forced);
        cluster
            .expect("the advice loses its `--force`", (before, after) == (Some(true), Some(false)));
        cluster.follow_advice_of(master);
    }
);
