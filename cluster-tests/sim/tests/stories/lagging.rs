//! A slave that is in sync, and needs long to catch up.

use packmaster_proto::admin::Promote;
use packmaster_proto::admin::admin_request::Verb;
use packmaster_sim::physics::mb;
use packmaster_sim::scenario::{Scenario, Setup, millis, seconds};
use packmaster_sim::switches::Part;

const NODES: usize = 3;
const PROXY: usize = NODES;
/// The proxy shares its host with this node, and so follows it.
const NODE_OF_PROXY: usize = 0;

scenario!(
    /// By itself, the proxy would try the node again and again, and its clients would wait each time.
    #[seeds(2, may_miss = 0)]
    fn a_proxy_does_not_return_to_a_node_that_lags(setup: &mut Setup) {
        let cluster =
            setup.with_speeds().with_proxy().never_master(NODE_OF_PROXY).start_voters(NODES);
        cluster.commit(3);
        let client = cluster.add_client(PROXY);
        cluster.commit_through(client, 1);
        cluster.limit_disk(NODE_OF_PROXY, 2);
        cluster.start_import(cluster.master(), 300_000, 8);
        cluster.pass(seconds(10));
        cluster.dismiss_clients();
        for _ in 0..30 {
            cluster.begin_commit(client);
            cluster.pass(millis(500));
            cluster.require(
                cluster.client(client).plans_are_done(),
                "violated ClaimKeepsItsTime: a proxy follows a node that is not ready, and its client waits",
            );
        }
        cluster.expect("the node still lags", !cluster.has_equal_files());
        cluster.end_import();
    }
);

scenario!(
    /// By the state on its disk it is still the master, and so lacks nothing.
    #[seeds(2, may_miss = 0)]
    fn a_former_master_that_returns_far_behind_is_not_ready(setup: &mut Setup) {
        let cluster = setup.with_speeds().start_voters(3);
        cluster.commit(3);
        cluster.dismiss_clients();
        let former = cluster.master();
        cluster.kill(former);
        let master = cluster.wait_for_successor(former);
        cluster.start_import(master, 900_000, 30);
        cluster.pass(seconds(3));
        cluster.limit_disk(former, 8);
        cluster.bring_back(former);
        for _ in 0..20 {
            cluster.pass(millis(100));
            let is_ready = cluster.says_ready(former);
            cluster.require(!is_ready, "violated ClaimKeepsItsTime: it is ready, and far behind");
        }
        cluster.end_import();
    }
);

scenario!(
    /// It takes itself for the master until the cut ends, and lacks nothing of its own file.
    #[seeds(2, may_miss = 0)]
    fn a_master_that_was_cut_off_for_long_is_not_ready(setup: &mut Setup) {
        let cluster = setup.with_speeds().start_voters(NODES);
        cluster.commit(3);
        cluster.dismiss_clients();
        let former = cluster.master();
        cluster.cut_off(former);
        let master = cluster.wait_for_successor(former);
        cluster.start_import(master, 900_000, 30);
        cluster.pass(seconds(5));
        cluster.limit_disk(former, 2);
        cluster.reconnect(former, &cluster.nodes_except(&[former]));
        for _ in 0..100 {
            cluster.pass(millis(50));
            let is_ready = cluster.says_ready(former);
            cluster.require(!is_ready, "violated ClaimKeepsItsTime: it is ready, and far behind");
        }
        cluster.expect("the node still lags", !cluster.has_equal_files());
        cluster.end_import();
    }
);

scenario!(
    /// For a moment, it hears no node of its own epoch.
    #[seeds(3, may_miss = 0)]
    fn an_election_does_not_make_a_lagging_slave_ready(setup: &mut Setup) {
        let cluster = setup.with_speeds().never_master(0).start_voters(3);
        cluster.commit(3);
        cluster.dismiss_clients();
        cluster.limit_disk(0, 1);
        cluster.start_import(cluster.master(), 900_000, 10);
        cluster.pass(seconds(9));
        for _ in 0..3 {
            cluster.promote(cluster.nodes_except(&[0, cluster.master()])[0]);
            for _ in 0..10 {
                cluster.pass(millis(100));
                let is_ready = cluster.says_ready(0);
                cluster.require(!is_ready, "violated ClaimKeepsItsTime: an election hides a lag");
            }
        }
        cluster.end_import();
    }
);

/// Restarts these nodes while node 0 is far behind. None of the started ones knows what is committed.
fn restart_while_a_slave_lags(cluster: &mut Scenario, restarted: &[usize]) {
    cluster.commit(3);
    cluster.dismiss_clients();
    cluster.limit_disk(0, 1);
    cluster.start_import(cluster.master(), 900_000, 10);
    cluster.pass(seconds(9));
    cluster.dismiss_clients();
    restarted.iter().for_each(|node| cluster.kill_for(*node, millis(300)));
    require_lag_is_shown(cluster, "violated ClaimKeepsItsTime: a restart hides a lag");
}

/// For 5 s, node 0 must not be ready, and no node may say that the cluster survives a failure.
fn require_lag_is_shown(cluster: &mut Scenario, violation: &str) {
    for _ in 0..100 {
        cluster.pass(millis(50));
        let is_claimed = |asked| cluster.status_json(asked)["survives_failures"] == 1;
        let is_hidden = cluster.says_ready(0) || (0..NODES).any(is_claimed);
        cluster.require(!is_hidden, violation);
    }
    cluster.expect("the node still lags", !cluster.has_equal_files());
    cluster.end_import();
}

scenario!(
    #[seeds(4, may_miss = 0)]
    fn a_restart_of_the_others_does_not_hide_a_lag(setup: &mut Setup) {
        let cluster = setup.with_speeds().never_master(0).start_voters(NODES);
        restart_while_a_slave_lags(cluster, &[1, 2]);
    }
);

scenario!(
    #[seeds(4, may_miss = 0)]
    fn a_restart_of_all_nodes_does_not_hide_a_lag(setup: &mut Setup) {
        let cluster = setup.with_speeds().never_master(0).start_voters(NODES);
        restart_while_a_slave_lags(cluster, &[0, 1, 2]);
    }
);

scenario!(
    /// The node returns and lacks one long transaction. Its link needs a second for that, and its disk 25 s.
    #[seeds(4, may_miss = 0)]
    fn a_fast_link_does_not_hide_a_slow_disk(setup: &mut Setup) {
        let cluster = setup.with_speeds().never_master(0).start_voters(NODES);
        cluster.commit(3);
        cluster.dismiss_clients();
        cluster.kill(0);
        cluster.start_writer(cluster.master(), 200_000, 100_000);
        let is_committed =
            cluster.happens_within(seconds(60), |cluster| cluster.fewest_imported_commits() > 0);
        cluster.expect("the long transaction is committed", is_committed);
        cluster.dismiss_clients();
        cluster.slow_down(0, Part::Downlink, mb(40));
        cluster.limit_disk(0, 2);
        cluster.bring_back(0);
        require_lag_is_shown(cluster, "violated ClaimKeepsItsTime: a fast link hides a slow disk");
    }
);

scenario!(
    /// The target is current when it needs 2 s, but the clients would wait that long for its election.
    #[seeds(4, may_miss = 0)]
    fn a_promote_waits_for_a_small_gap_on_a_slow_link(setup: &mut Setup) {
        let cluster = setup.with_speeds().start_voters(NODES);
        cluster.commit(3);
        cluster.dismiss_clients();
        let [master, target] = cluster.master_and_slaves();
        cluster.slow_down(target, Part::Downlink, mb(10));
        cluster.start_import(master, 900_000, 30);
        cluster.pass(seconds(4));
        cluster.dismiss_clients();
        let client = cluster.add_client(master);
        let promote = Promote { node: format!("n{}", target + 1), ..Promote::default() };
        cluster.begin_request(master, Verb::Promote(promote));
        for _ in 0..100 {
            cluster.begin_commit(client);
            cluster.pass(millis(200));
            let is_done = cluster
                .happens_within(millis(1000), |cluster| cluster.client(client).plans_are_done());
            cluster.require(is_done, "violated WorkHarmsNobody: a commit waits for a promote");
        }
        cluster.expect("the target is master", cluster.master() == target);
        cluster.end_import();
    }
);

scenario!(
    /// The client comes at once, and waits for longer than the bound. Meanwhile the node says that it is not ready.
    #[seeds(2, may_miss = 0)]
    fn a_node_that_has_missed_a_pack_is_ready_only_when_it_can_serve(setup: &mut Setup) {
        let cluster = setup.with_speeds().with_shipped_wait_limit().start_voters(3);
        cluster.commit(3);
        let [master, absent] = cluster.master_and_slaves();
        cluster.kill(absent);
        cluster.pack();
        cluster.start_import(master, 900_000, 30);
        cluster.pass(seconds(3));
        cluster.dismiss_clients();
        cluster.limit_disk(absent, 4);
        cluster.bring_back(absent);
        let client = cluster.add_client(absent);
        cluster.begin_commit(client);
        let is_served = |cluster: &Scenario| cluster.client(client).plans_are_done();
        let is_early = cluster.happens_within(seconds(8), is_served);
        cluster.expect("the client waits for long", !is_early);
        for _ in 0..400 {
            if cluster.says_ready(absent) {
                break;
            }
            cluster.pass(millis(100));
        }
        cluster.expect("the node is ready", cluster.says_ready(absent));
        let is_in_time = cluster.happens_within(seconds(5), is_served);
        cluster.require(is_in_time, "violated ClaimKeepsItsTime: the client of a ready node waits");
        cluster.end_import();
    }
);
