//! Data needs much longer for its way than any time limit, and keeps moving.

use std::collections::BTreeSet;
use std::time::Duration;

use packmaster_proto::control::peer_message::Kind;
use packmaster_sim::client::COUNTERS;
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
const WAIT_MAX: Duration = seconds(4);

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

scenario!(
    #[seeds(2, may_miss = 0)]
    fn uploads_at_the_master_give_no_time_to_a_commit_at_a_slave(setup: &mut Setup) {
        let (cluster, [master, slave]) = start_waiting_for_all(setup);
        cluster.slow_down(master, Part::Uplink, 2 * SLOW);
        require_timeout_beside_uploads(cluster, slave, master);
    }
);

scenario!(
    #[seeds(2, may_miss = 0)]
    fn uploads_give_no_time_to_an_earlier_commit_at_the_same_node(setup: &mut Setup) {
        let (cluster, [_, slave]) = start_waiting_for_all(setup);
        cluster.slow_down(slave, Part::Uplink, 2 * SLOW);
        require_timeout_beside_uploads(cluster, slave, slave);
    }
);

scenario!(
    #[seeds(2, may_miss = 0)]
    fn uploads_give_no_time_to_an_earlier_commit_at_the_same_proxy(setup: &mut Setup) {
        let (cluster, _) = start_waiting_for_all(setup);
        cluster.slow_down(PROXY, Part::Uplink, 2 * SLOW);
        require_timeout_beside_uploads(cluster, PROXY, PROXY);
    }
);

scenario!(
    #[seeds(2, may_miss = 0)]
    fn a_client_waits_while_its_commit_crosses_the_link_of_its_proxy(setup: &mut Setup) {
        let (cluster, client) = start_with_proxy_at_slave(setup.with_wait_limit(WAIT_MAX));
        cluster.slow_down(PROXY, Part::Uplink, SLOW);
        store_once(cluster, client);
    }
);

scenario!(
    /// The slave needs 17 s, and acknowledges nothing meanwhile.
    #[seeds(3, may_miss = 0)]
    fn a_slave_that_writes_a_long_commit_is_not_dropped(setup: &mut Setup) {
        let (cluster, [master, _]) = start_slow_write_beside_witness(setup);
        let elections = cluster.elections();
        cluster.wait_for_client(master);
        cluster.require(
            cluster.elections() == elections,
            "violated ProgressIsPatience: a slave that writes is dropped",
        );
        cluster.end_slowdowns();
    }
);

scenario!(
    #[seeds(3, may_miss = 0)]
    fn an_election_does_not_drop_a_slave_that_writes(setup: &mut Setup) {
        let (cluster, [master, slave]) = start_slow_write_beside_witness(setup);
        cluster.wait_for_stored_commit(master);
        cluster.pass(millis(800));
        let elections = cluster.elections();
        cluster.kill_for(master, millis(10));
        cluster.pass(seconds(22));
        cluster.expect(
            "the slave has the commit",
            cluster.last_seq(slave) == cluster.last_seq(master),
        );
        cluster.require(
            cluster.elections() == elections + 1,
            "violated ProgressIsPatience: a slave that writes is dropped, and has to be admitted again",
        );
        cluster.end_slowdowns();
    }
);

scenario!(
    #[seeds(3, may_miss = 0)]
    fn a_slave_whose_disk_stops_in_a_long_commit_is_dropped(setup: &mut Setup) {
        let (cluster, [master, slave]) = start_slow_write_beside_witness(setup);
        cluster.wait_for_stored_commit(master);
        cluster.pass(seconds(2));
        cluster.slow_down_disk(slave, 1_000_000);
        let commits = cluster.client(master).commits_here;
        let has_ended = cluster
            .happens_within(seconds(10), |cluster| cluster.client(master).commits_here > commits);
        cluster.require(has_ended, "violated Liveness: commits wait for a disk that hangs");
        cluster.kill_for(slave, millis(10));
        cluster.end_slowdowns();
    }
);

/// Returns the master, whose client has begun a commit of 11 MB, and the slave, whose disk needs 1.5 s for each part.
fn start_slow_write_beside_witness(setup: &mut Setup) -> (&mut Scenario, [usize; 2]) {
    let cluster = setup.with_speeds().with_witness().with_shipped_wait_limit().start_voters(NODES);
    cluster.commit(3);
    let master = cluster.master();
    let slave = 1 - master;
    cluster.commit_through(master, 1);
    cluster.pass(seconds(2));
    cluster.slow_down(slave, Part::Disk, SLOW * 2 / 3);
    cluster.begin_large_commit(master, 0, mb(11) as usize);
    (cluster, [master, slave])
}

/// Durability is `all`, and one voter is down. Returns the master and the other slave.
fn start_waiting_for_all(setup: &mut Setup) -> (&mut Scenario, [usize; 2]) {
    let cluster = setup.with_speeds().with_proxy().with_wait_limit(WAIT_MAX).start_voters(NODES);
    cluster.commit(3);
    cluster.set_durability_all();
    let [master, slave, down] = cluster.master_and_slaves();
    cluster.kill(down);
    cluster.pass(seconds(2));
    (cluster, [master, slave])
}

/// A short commit is stored wherever it can be. Then other clients begin uploads, which take 2 s each.
fn require_timeout_beside_uploads(cluster: &mut Scenario, host: usize, host_of_uploads: usize) {
    let client = cluster.add_client(host);
    cluster.begin_large_commit(client, 0, 0);
    cluster.wait_for_stored_commit(client);
    let commit = cluster.client(client).awaits_commit();
    for counter in 1..COUNTERS {
        let uploader = cluster.add_client(host_of_uploads);
        cluster.begin_large_commit(uploader, counter, mb(4) as usize);
        cluster.pass(seconds(2));
    }
    cluster.require(
        cluster.client(client).awaits_commit() != commit,
        "violated WaitEnds: the uploads of other clients keep a commit waiting",
    );
    cluster.end_slowdowns();
    (0..NODES).for_each(|node| cluster.bring_back(node));
}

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
