//! Packs that meet a restart, a slow node or a node that has missed them.

use packmaster_sim::scenario::{MessageKind, Scenario, Setup, StartedPack, millis, seconds};

const MIB: u64 = 1 << 20;
const LIVE_MIB: u64 = 14;

fn wait_for_phase(cluster: &mut Scenario, node: usize, phase: &'static str) {
    cluster.wait_until("the node is in its phase", |it| it.ledger().says(node).phase == phase);
}

fn has_switched(cluster: &Scenario, node: usize, old_generation: u64) -> bool {
    cluster.ledger().current(node).is_some_and(|(generation, _)| generation > old_generation)
}

/// Returns when these nodes are ready, and only a pause holds the switch back.
fn start_paused_pack(cluster: &mut Scenario, builders: &[usize]) -> StartedPack {
    let master = cluster.master();
    cluster.set("pack.rate", "1B");
    let pack = cluster.start_pack();
    wait_for_phase(cluster, master, "mark");
    cluster.toggle_pause(master);
    cluster.pass(millis(500));
    cluster.set("pack.rate", "default");
    builders.iter().for_each(|node| wait_for_phase(cluster, *node, "ready"));
    pack
}

/// Three disks of the recommended size, on which garbage has left the room for one packed file, but not for two.
fn start_on_recommended_disks(setup: &mut Setup) -> &mut Scenario {
    let cluster = setup.with_disks_of_mib(4 * LIVE_MIB + 32).start_voters(3);
    cluster.commit_through(0, 2);
    cluster.import_mib(LIVE_MIB);
    cluster.wait_for_equal_files();
    cluster.set("pack.on_low_space", "off");
    let [master, slaves @ ..] = cluster.master_and_slaves::<3>();
    // Another program stands in for the garbage, which would only make the run long.
    slaves.into_iter().for_each(|slave| cluster.leave_free_mib(slave, 2 * LIVE_MIB + 7));
    cluster.start_tree_writer(master);
    cluster.start_writer(master, 4000, 20_000);
    cluster
}

/// The first slave to build restarts in `phase`. Afterwards its disk has no room for a second file.
fn restart_builder(cluster: &mut Scenario, phase: &'static str, meanwhile: fn(&mut Scenario)) {
    let master = cluster.master();
    let builder = cluster.nodes_except(&[master])[0];
    let generation = cluster.generation();
    cluster.set("pack.rate", "32MiB");
    cluster.start_pack();
    wait_for_phase(cluster, builder, "build");
    cluster.leave_free_mib(builder, LIVE_MIB + 8);
    wait_for_phase(cluster, builder, phase);
    cluster.kill(builder);
    meanwhile(cluster);
    cluster.bring_back(builder);
    let is_back = cluster.happens_within(seconds(60), |cluster| {
        has_switched(cluster, builder, generation) && cluster.says_ready(builder)
    });
    cluster.require(is_back, "violated ComesBackInSync: a file of its own blocks the node");
    cluster.free_disk(builder);
    cluster.dismiss_clients();
}

scenario!(
    /// The seed chooses the phase, and whether the node returns before or after the switch.
    #[seeds(8, may_miss = 0, thorough)]
    fn a_builder_with_a_recommended_disk_comes_back_after_a_restart(setup: &mut Setup) {
        let seed = setup.seed() as usize;
        let meanwhile: [fn(&mut Scenario); 2] =
            [|it| it.pass(millis(200)), |it| it.pass(seconds(12))];
        let phase = ["ready", "verify", "build", "ready"][seed / 2 % 4];
        restart_builder(start_on_recommended_disks(setup), phase, meanwhile[seed % 2]);
    }
);

scenario!(
    /// The pack starts again while the node is down, so its finished file is of no use.
    #[seeds(1, may_miss = 0, thorough)]
    fn a_builder_removes_the_file_of_an_interrupted_pack(setup: &mut Setup) {
        restart_builder(start_on_recommended_disks(setup), "ready", |cluster| {
            let master = cluster.master();
            cluster.promote(cluster.nodes_except(&[master])[1]);
            cluster.wait_until("the pack starts again", |it| {
                it.ledger().says(it.master()).phase == "mark"
            });
            let builder = cluster.nodes_except(&[master])[0];
            cluster.bring_back(builder);
            let is_blocked = cluster
                .happens_within(seconds(8), |it| it.ledger().says(builder).phase == "failed");
            cluster.require(
                !is_blocked,
                "violated FilesHaveOwners: the old file takes the room for the new one",
            );
        });
    }
);

scenario!(
    #[seeds(4, may_miss = 0)]
    fn a_restarted_node_uses_the_base_that_it_has_built(setup: &mut Setup) {
        let cluster = setup.start_voters(3);
        cluster.commit(6);
        let builder = cluster.nodes_except(&[cluster.master()])[0];
        let pack = start_paused_pack(cluster, &[0, 1, 2]);
        cluster.commit(3);
        cluster.power_off_for(builder, millis(100));
        cluster.pass(seconds(5));
        let is_ready = cluster.ledger().says(builder).phase == "ready";
        cluster.require(is_ready, "violated SwitchKeepsItsPack: a restarted node gets no turn");
        cluster.toggle_pause(cluster.master());
        cluster.wait_for_switch(pack);
        let builds =
            cluster.times_logged("pack: building") + cluster.times_logged("rebasing: building");
        cluster
            .require(builds == 3, &format!("violated FilesHaveOwners: {builds} builds on 3 nodes"));
        cluster.commit(3);
    }
);

scenario!(
    /// The slave without the file reports at once, and a node that is ready only after a second.
    #[seeds(4, may_miss = 0)]
    fn a_switch_waits_for_the_nodes_that_are_ready(setup: &mut Setup) {
        let cluster = setup.start_voters(3);
        cluster.commit(6);
        cluster.wait_for_equal_files();
        let [master, ready, unready] = cluster.master_and_slaves();
        cluster.kill(unready);
        let pack = start_paused_pack(cluster, &[master, ready]);
        cluster.set("pack.rate", "1B");
        cluster.bring_back(unready);
        cluster.pass(seconds(12));
        let late = if cluster.leader() == Some(ready) { master } else { ready };
        cluster.hold_from(late, MessageKind::Reports);
        let elections = cluster.elections();
        cluster.toggle_pause(master);
        cluster.wait_until("the switch begins", |cluster| cluster.elections() > elections);
        cluster.pass(seconds(1));
        cluster.release_held();
        cluster.pass(seconds(1));
        cluster.require(
            has_switched(cluster, ready, 1),
            "violated SwitchKeepsItsPack: a node without the new file has completed the majority",
        );
        cluster.set("pack.rate", "default");
        cluster.wait_for_switch(pack);
    }
);

scenario!(
    /// At its rate, the rebase would take hours.
    #[seeds(4, may_miss = 0)]
    fn a_rebase_that_commits_wait_for_is_not_throttled(setup: &mut Setup) {
        let does_master_fail = setup.seed().is_multiple_of(2);
        let cluster = setup.start_voters(3);
        cluster.commit(6);
        cluster.wait_for_equal_files();
        let [master, back, other] = cluster.master_and_slaves();
        cluster.kill(back);
        cluster.pack();
        cluster.set("pack.rate", "1B");
        cluster.starve_jobs(true);
        cluster.bring_back(back);
        let is_unthrottled = cluster.happens_within(seconds(10), |it| has_switched(it, back, 1));
        cluster.expect("the rate holds while no commit waits", !is_unthrottled);
        let lost = if does_master_fail { master } else { other };
        cluster.kill(lost);
        let is_back = cluster.happens_within(seconds(5), |it| has_switched(it, back, 1));
        cluster.require(is_back, "violated CommitsResume: they wait for a throttled rebase");
        cluster.commit(2);
        cluster.starve_jobs(false);
        cluster.set("pack.rate", "default");
        cluster.bring_back(lost);
    }
);

scenario!(
    /// Each tail is shorter than the base, but together they are longer.
    #[seeds(1, may_miss = 0, thorough)]
    fn a_node_that_has_missed_much_garbage_fetches_the_base(setup: &mut Setup) {
        let cluster = setup.with_disks_of_mib(1024).start_voters(3);
        cluster.commit_through(0, 2);
        cluster.import_mib(3);
        cluster.wait_for_equal_files();
        let away = *cluster.nodes_except(&[cluster.master(), 0]).last().unwrap();
        cluster.kill(away);
        for _ in 0..3 {
            cluster.begin_large_commit(0, 0, 2 * MIB as usize);
            cluster.wait_for_client(0);
            cluster.commit_through(0, 1);
            cluster.pack();
        }
        cluster.bring_back(away);
        cluster.wait_for_equal_files();
        let fetched = cluster.status_json(away)["nodes"][away]["fetched_bytes"].as_u64().unwrap();
        cluster.require(
            fetched < 4 * MIB,
            &format!("violated CheapestRebase: {fetched} bytes are fetched"),
        );
    }
);
