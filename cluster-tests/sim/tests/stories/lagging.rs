//! A slave that is in sync, and needs long to catch up.

use packmaster_sim::scenario::{Setup, millis, seconds};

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
