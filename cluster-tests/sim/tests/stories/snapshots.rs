//! A client of a proxy reads an earlier state, while others commit.

use packmaster_sim::client::Order;
use packmaster_sim::scenario::{Scenario, Setup, millis, seconds};

const NODES: usize = 3;
const PROXY: usize = NODES;
const WRITER: usize = 0;

scenario!(
    /// Only the first saved index has the place of the version that the reader needs. The second one has a later one.
    #[seeds(4, may_miss = 0)]
    fn a_snapshot_outlives_the_next_saved_index(setup: &mut Setup) {
        let cluster = setup.with_proxy().start_voters(NODES);
        cluster.commit_through(WRITER, 1);
        cluster.configure_saved_indexes();
        cluster.configure_snapshot_reads(seconds(10));
        (0..NODES).for_each(|node| cluster.kill_for(node, millis(100)));
        cluster.kill_proxy();
        cluster.pass(seconds(3));
        change_until_indexed(cluster, &[2]);

        let reader = cluster.add_client(PROXY);
        cluster.connect(reader);
        take_step(cluster, reader, Order::Sync);
        take_step(cluster, reader, Order::Read(0));
        change_until_indexed(cluster, &[0, 1]);
        take_step(cluster, reader, Order::Read(1));
        cluster.expect("the reader has no conflict", cluster.client(reader).conflicts == 0);
    }
);

/// Changes these counters by commits that are so long that each node saves a new index.
fn change_until_indexed(cluster: &mut Scenario, counters: &[usize]) {
    for &counter in counters {
        cluster.begin_large_commit(WRITER, counter, 3000);
        cluster.wait_for_client(WRITER);
    }
    cluster.pass(seconds(1));
}

fn take_step(cluster: &mut Scenario, client: usize, step: Order) {
    cluster.begin_step(client, step);
    cluster.wait_for_client(client);
}
