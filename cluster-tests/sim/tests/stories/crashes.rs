//! The stories in which `packmaster_sim::crash::cluster` crashes each node before each change of its disk.

use packmaster_core::node::FIRST;
use packmaster_sim::crash::cluster::CrashStory;
use packmaster_sim::scenario::{millis, seconds};

/// Entries between two compactions of the Raft log. The usual number would take most of the enumeration's time.
const COMPACT_EVERY: u64 = 48;

pub const STORIES: &[CrashStory] = &[
    CrashStory {
        name: "start, adopt an import, commit",
        story: |setup| {
            let cluster = setup.start_importing_voters(3);
            cluster.begin_crash_points();
            cluster.commit(3);
            cluster.wait_for_equal_files();
        },
    },
    CrashStory {
        name: "commits",
        story: |setup| {
            let cluster = setup.start_voters(3);
            cluster.commit(4);
            cluster.begin_crash_points();
            cluster.commit(6);
            cluster.wait_for_equal_files();
        },
    },
    CrashStory {
        name: "divergent tail, cut back",
        story: |setup| {
            let cluster = setup.start_voters(3);
            cluster.commit(4);
            cluster.keep_committing(3);
            cluster.begin_crash_points();
            let master = cluster.master();
            cluster.cut_off(master);
            cluster.keep_committing(4);
            cluster.dismiss_clients();
            cluster.bring_back(master);
            cluster.wait_for_equal_files();
            cluster.expect_branches(&["orphan made"]);
        },
    },
    CrashStory {
        name: "promote",
        story: |setup| {
            let cluster = setup.start_voters(3);
            cluster.commit(4);
            cluster.begin_crash_points();
            let [_, slave] = cluster.master_and_slaves();
            cluster.promote(slave);
            cluster.commit(2);
            cluster.wait_for_equal_files();
            cluster.expect_branches(&["election: promote"]);
        },
    },
    CrashStory {
        name: "pack, switch, flip",
        story: |setup| {
            let cluster = setup.start_voters(3);
            cluster.commit(6);
            cluster.begin_crash_points();
            cluster.pack();
            cluster.commit(2);
            cluster.wait_for_equal_files();
            cluster.expect_branches(&["generation switch"]);
        },
    },
    CrashStory {
        name: "away during a pack, tip after the cut: local rebuild",
        story: |setup| {
            let cluster = setup.start_voters(3);
            cluster.commit(6);
            let pack = cluster.start_pack();
            cluster.wait_for_seal(pack);
            let [_, slave] = cluster.master_and_slaves();
            cluster.kill(slave);
            cluster.wait_for_switch(pack);
            cluster.commit(2);
            cluster.begin_crash_points();
            cluster.bring_back(slave);
            cluster.wait_for_equal_files();
            cluster.expect_branches(&["local rebuild"]);
        },
    },
    CrashStory {
        name: "away before the cut: tail fetch, rebuild",
        story: |setup| {
            let cluster = setup.start_voters(3);
            cluster.commit(6);
            let [_, slave] = cluster.master_and_slaves();
            cluster.kill(slave);
            cluster.commit(3);
            cluster.pack();
            cluster.commit(2);
            cluster.begin_crash_points();
            cluster.bring_back(slave);
            cluster.wait_for_equal_files();
            cluster.expect_branches(&["tail fetch", "local rebuild"]);
        },
    },
    CrashStory {
        name: "away over two packs: base fetch",
        story: |setup| {
            let cluster = setup.start_voters(3);
            cluster.commit(6);
            let [_, slave] = cluster.master_and_slaves();
            cluster.kill(slave);
            cluster.commit(3);
            cluster.pack();
            cluster.commit(2);
            cluster.pack();
            for node in cluster.nodes_except(&[slave]) {
                cluster.remove_file(node, FIRST);
                cluster.kill_for(node, millis(10));
            }
            cluster.pass(seconds(1));
            cluster.commit(2);
            cluster.begin_crash_points();
            cluster.bring_back(slave);
            cluster.wait_for_equal_files();
            cluster.expect_branches(&["base fetch"]);
        },
    },
    CrashStory {
        name: "join an imported database",
        story: |setup| {
            let cluster = setup.importing_used_file().start_single_node();
            cluster.commit(2);
            cluster.begin_crash_points();
            cluster.add_learner();
            cluster.commit(2);
            cluster.wait_for_equal_files();
            cluster.expect_branches(&["base fetch"]);
        },
    },
    CrashStory {
        name: "Raft log compaction",
        story: |setup| {
            let cluster = setup.compacting_every(COMPACT_EVERY).start_voters(3);
            cluster.commit(4);
            cluster.fill_raft_log_to(COMPACT_EVERY - 4);
            cluster.begin_crash_points();
            cluster.fill_raft_log_to(COMPACT_EVERY + 2);
            cluster.wait_for_compacted_raft_logs();
            cluster.commit(2);
            cluster.wait_for_equal_files();
        },
    },
];
