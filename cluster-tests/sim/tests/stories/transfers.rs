//! Data needs much longer for its way than any time limit, and keeps moving.

use std::collections::BTreeSet;

use packmaster_proto::control::peer_message::Kind;
use packmaster_sim::physics::{SCALE, mb};
use packmaster_sim::scenario::{MessageKind, Scenario, Setup, millis, seconds};
use packmaster_sim::switches::Part;

const NODES: usize = 3;
const PROXY: usize = NODES;
/// The proxy shares its host with this node, and so follows it.
const NODE_OF_PROXY: usize = 0;
/// At `SLOW`, this takes 10 s.
const LARGE_BYTES: usize = 10_000_000 / SCALE as usize;
const SLOW: u64 = mb(1);

scenario!(
    #[seeds(3, may_miss = 0)]
    fn a_commit_crosses_the_slow_uplink_of_a_proxy_once(setup: &mut Setup) {
        let (cluster, client) = start_with_proxy_at_slave(setup);
        cluster.slow_down(PROXY, Part::Uplink, SLOW);
        store_once(cluster, client);
    }
);

scenario!(
    #[seeds(3, may_miss = 0)]
    fn a_proxy_stays_with_a_slave_that_passes_its_commit_on_slowly(setup: &mut Setup) {
        let (cluster, client) = start_with_proxy_at_slave(setup);
        cluster.slow_down(NODE_OF_PROXY, Part::Uplink, SLOW);
        store_once(cluster, client);
    }
);

scenario!(
    /// The master has the commit, and does not ask for it.
    #[seeds(3, may_miss = 0)]
    fn a_proxy_that_loses_its_node_does_not_repeat_a_large_commit(setup: &mut Setup) {
        let (cluster, client) = start_with_proxy_at_slave(setup);
        cluster.hold(MessageKind::Acks);
        cluster.begin_large_commit(client, 0, LARGE_BYTES);
        cluster.wait_until("the master has the commit", |cluster| {
            cluster.commits_received(LARGE_BYTES) > 0
        });
        cluster.kill_for(NODE_OF_PROXY, seconds(1));
        cluster.pass(millis(800));
        cluster.release_held();
        cluster.wait_for_client(client);
    }
);

scenario!(
    #[seeds(3, may_miss = 0)]
    fn a_client_waits_while_its_commit_reaches_the_slaves(setup: &mut Setup) {
        let cluster = setup.with_speeds().with_wait_limit(seconds(6)).start_voters(NODES);
        cluster.commit(3);
        let [master, slave] = cluster.master_and_slaves();
        cluster.slow_down(master, Part::Uplink, SLOW);
        store_without_reconnecting(cluster, master);
        store_without_reconnecting(cluster, slave);
        cluster.end_slowdowns();
    }
);

scenario!(
    /// The slave has missed a commit and a pack, and each answer takes several seconds.
    #[seeds(3, may_miss = 0)]
    fn a_node_does_not_ask_again_for_what_is_arriving(setup: &mut Setup) {
        let cluster = setup.with_speeds().start_voters(NODES);
        cluster.commit(3);
        let [master, slave] = cluster.master_and_slaves();
        cluster.kill(slave);
        cluster.begin_large_commit(master, 0, 3000);
        cluster.wait_for_client(master);
        cluster.pack();
        cluster.slow_down(slave, Part::Downlink, SLOW / 16);
        cluster.keep_copies(MessageKind::Fetches);
        cluster.bring_back(slave);
        cluster.pass(seconds(10));
        let mut copies = cluster.take_copies();
        let asked = Vec::from_iter(copies.iter_mut().filter_map(|copy| match copy.content() {
            Some(Kind::Fetch(fetch)) => Some((fetch.generation, fetch.offset)),
            _ => None,
        }));
        cluster.expect("the slave fetches", !asked.is_empty());
        cluster.require(
            BTreeSet::from_iter(&asked).len() == asked.len(),
            "violated TransferEnds: a node asks again for data that is arriving",
        );
        cluster.end_slowdowns();
        cluster.wait_for_equal_files();
    }
);

scenario!(
    /// The master's probes arrive, but their answers are lost, so the pauses between them have become long.
    #[seeds(6, may_miss = 0)]
    fn a_slave_catches_up_as_soon_as_it_reaches_its_master(setup: &mut Setup) {
        let cluster = setup.start_voters(NODES);
        cluster.commit(3);
        let [master, slave] = cluster.master_and_slaves();
        cluster.kill(slave);
        cluster.begin_large_commit(master, 0, LARGE_BYTES);
        cluster.wait_for_client(master);
        cluster.hold(MessageKind::Acks);
        cluster.bring_back(slave);
        cluster.pass(seconds(1));
        cluster.cut_one_way(slave, master);
        cluster.pass(seconds(4));
        cluster.lose_held();
        cluster.reconnect(slave, &[master]);
        let is_level = cluster.happens_within(millis(600), Scenario::has_equal_files);
        cluster.require(
            is_level,
            "violated ProgressIsPatience: a slave waits for its master's next probe",
        );
    }
);

/// Returns a client of the proxy that has committed before.
fn start_with_proxy_at_slave(setup: &mut Setup) -> (&mut Scenario, usize) {
    let cluster = setup.with_speeds().with_proxy().never_master(NODE_OF_PROXY).start_voters(NODES);
    cluster.commit(3);
    let client = cluster.add_client(PROXY);
    cluster.commit_through(client, 1);
    cluster.pass(seconds(2));
    (cluster, client)
}

fn store_once(cluster: &mut Scenario, client: usize) {
    store_without_reconnecting(cluster, client);
    cluster.expect("the master gets the commit", cluster.commits_received(LARGE_BYTES) == 1);
    cluster.end_slowdowns();
}

fn store_without_reconnecting(cluster: &mut Scenario, client: usize) {
    let connection =
        |cluster: &Scenario| cluster.client(client).connection.as_ref().map(|open| open.conn);
    cluster.commit_through(client, 1);
    let (before, commits) = (connection(cluster), cluster.client(client).commits_here);
    cluster.begin_large_commit(client, 0, LARGE_BYTES);
    cluster.wait_until("the commit ends", |cluster| {
        cluster.client(client).commits_here > commits || connection(cluster) != before
    });
    cluster.require(
        connection(cluster) == before,
        "violated TransferEnds: a client is disconnected while its commit moves",
    );
}
