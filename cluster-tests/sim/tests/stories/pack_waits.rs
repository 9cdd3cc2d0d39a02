//! What a pack waits for, and what waits for a pack.

use packmaster_sim::scenario::{Scenario, Setup, millis, seconds};

fn is_marking(cluster: &Scenario) -> bool {
    cluster.ledger().says(cluster.master()).phase == "mark"
}

fn require_reason(cluster: &mut Scenario, words: &str) {
    let is_told = cluster.happens_within(seconds(3), |cluster| {
        let status = cluster.status_json(cluster.master());
        status["pack_waits"].as_str().is_some_and(|why| why.contains(words))
    });
    cluster.require(is_told, &format!("violated StatusIsTrue: no word of {words:?}"));
}

scenario!(
    /// Without clients, the mark and two rounds of builds move 12 MiB, and take a minute. Clients write at twice
    /// its rate.
    #[seeds(1, may_miss = 0, thorough)]
    fn a_low_rate_does_not_multiply_the_work(setup: &mut Setup) {
        let cluster = setup.with_disks_of_mib(4096).start_voters(3);
        cluster.commit_through(0, 2);
        cluster.import_mib(1);
        cluster.set("pack.builders", "2");
        cluster.set("pack.rate", "200KiB");
        cluster.start_tree_writer(0);
        cluster.start_writer(0, 100_000, 400 << 10);
        let pack = cluster.start_pack();
        let is_early = cluster.happens_within(seconds(20), |cluster| cluster.generation() > 1);
        cluster.require(!is_early, "violated RateIsKept: the pack is faster than its rate allows");
        let has_ended = cluster.happens_within(seconds(90), |cluster| cluster.generation() > 1);
        cluster.require(has_ended, "violated WorkEnds: a low rate multiplies the work of a pack");
        cluster.wait_for_switch(pack);
        cluster.dismiss_clients();
    }
);

scenario!(
    /// The file has several times its length when the election comes. The new master has been restarted before.
    #[seeds(1, may_miss = 0, thorough)]
    fn a_pack_that_starts_again_takes_no_longer(setup: &mut Setup) {
        let cluster = setup.with_disks_of_mib(4096).start_voters(3);
        cluster.commit_through(0, 2);
        cluster.import_mib(1);
        cluster.set("pack.builders", "2");
        cluster.set("pack.rate", "200KiB");
        let successor = *cluster.nodes_except(&[cluster.master(), 0]).last().unwrap();
        let pack = cluster.start_pack();
        cluster.wait_until("the master marks", is_marking);
        for _ in 0..6 {
            cluster.begin_large_commit(0, 0, 2 << 20);
            cluster.wait_for_client(0);
        }
        cluster.power_off_for(successor, millis(100));
        cluster.pass(seconds(2));
        cluster.wait_for_equal_files();
        cluster.promote(successor);
        let has_ended = cluster.happens_within(seconds(90), |cluster| cluster.generation() > 1);
        cluster.require(has_ended, "violated WorkEnds: each start makes a slow pack longer");
        cluster.wait_for_switch(pack);
    }
);

scenario!(
    /// The commit links garbage again, and no slave gets it for a while.
    #[seeds(4, may_miss = 0)]
    fn a_mark_waits_for_a_slow_commit(setup: &mut Setup) {
        let cluster = setup.with_shipped_wait_limit().start_voters(3);
        cluster.commit(6);
        let master = cluster.master();
        cluster.unlink_object(master);
        cluster.set("pack.rate", "1B");
        let pack = cluster.start_pack();
        cluster.wait_until("the master marks", is_marking);
        // Otherwise the master would be replaced as a stalled one.
        cluster.toggle_pause(master);
        cluster.pass(seconds(1));
        cluster.hold_replication();
        cluster.begin_link_without_load(master);
        cluster.wait_for_stored_commit(master);
        cluster.set("pack.rate", "default");
        cluster.pass(seconds(8));
        let cancels = cluster.times_logged("pack: cancelled");
        cluster.require(cancels == 0, "violated WorkEnds: the mark gives up for one slow commit");
        require_reason(cluster, "a commit");
        cluster.release_held();
        cluster.wait_for_client(master);
        cluster.toggle_pause(master);
        cluster.wait_for_switch(pack);
    }
);

scenario!(
    /// Each pack is requested as soon as the one before it has ended.
    #[seeds(3, may_miss = 0)]
    fn packs_that_follow_each_other_do_not_starve_a_join(setup: &mut Setup) {
        let cluster = setup.changing_members().start_voters(3);
        cluster.commit(6);
        let learner = cluster.add_learner();
        cluster.wait_for_equal_files();
        for round in 0..4 {
            // A rebase takes as long as one build.
            cluster.set("pack.rate", "10000B");
            let pack = cluster.start_pack();
            cluster.wait_until("the master marks", is_marking);
            if round == 0 {
                cluster.make_voter(learner, cluster.master());
                cluster.pass(seconds(2));
                let is_told = cluster.has_problem(cluster.master(), "join_waiting", learner);
                cluster.require(is_told, "violated StatusIsTrue: no word of a join that waits");
            }
            cluster.bring_back(learner);
            cluster.happens_within(seconds(120), |cluster| {
                let ledger = cluster.ledger();
                ledger.is_voter(learner) || ledger.says(cluster.master()).phase == "build"
            });
            if cluster.ledger().is_voter(learner) {
                cluster.set("pack.rate", "default");
                return cluster.wait_for_switch(pack);
            }
            // The learner rebases only when the next pack has begun.
            cluster.kill(learner);
            cluster.set("pack.rate", "default");
            cluster.wait_for_switch(pack);
            cluster.pass(millis(200));
        }
        cluster.require(false, "violated WorkEnds: packs starve a join");
    }
);

scenario!(
    #[seeds(3, may_miss = 0)]
    fn the_status_says_why_a_pack_waits(setup: &mut Setup) {
        let cluster = setup.with_witness().start_voters(3);
        cluster.commit(6);
        let master = cluster.master();
        cluster.set("pack.rate", "1B");
        cluster.start_pack();
        cluster.wait_until("the master marks", is_marking);
        cluster.kill(1 - master);
        cluster.commit(2);
        require_reason(cluster, "no second copy");
        cluster.bring_back(1 - master);
        cluster.wait_until("the pack starts again", is_marking);
        cluster.toggle_pause(master);
        cluster.pass(seconds(1));
        cluster.set("pack.rate", "default");
        cluster.pass(seconds(3));
        require_reason(cluster, "ctl resume");
        cluster.toggle_pause(master);
        cluster.wait_until("the pack ends", |cluster| cluster.generation() == 2);
    }
);
