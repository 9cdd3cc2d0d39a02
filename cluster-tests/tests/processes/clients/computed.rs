//! Stock clients use a `ComputedAttribute`, which they never load. They must see what they would on a stock server.

use cluster_tests::client::{Client, Committed, record};
use cluster_tests::cluster::Cluster;
use cluster_tests::proxy::Proxy;
use cluster_tests::stock_client::StockClient;

use crate::copies::restore::{restore, seq};

/// `Total` is a subclass with a name of its own.
const CREATE: &str = "root['price'], root['orders'], root['total'] = Dict(n=1), Dict(n=0), Total()";
const TOTAL: &str = "root['total'].get(lambda: root['price']['n'])";

fn set_price(writer: &mut StockClient, price: u32) {
    writer.commit(&format!("root['price']['n'] = {price}; root['total'].invalidate()"));
}

#[track_caller]
fn assert_total(readers: &mut [StockClient], expected: u32) {
    for reader in readers {
        assert_eq!(reader.run(&format!("c.abort(); result = {TOTAL}")), expected.to_string());
    }
}

/// Changes so many scattered objects that an idle session keeps only the changes of what its client has loaded.
fn change_many_others(cluster: &Cluster) {
    let mut client = Client::connect(cluster.nodes[cluster.master()].durus).unwrap();
    let oids = (0..1300).flat_map(|_| client.new_oids(255).unwrap().into_iter().step_by(16));
    let records = Vec::from_iter(oids.map(|oid| (oid, record(oid, b"other", &[]))));
    for _ in 0..3 {
        records
            .chunks(2000)
            .for_each(|some| assert_eq!(client.commit(some).unwrap(), Committed::Yes));
    }
}

#[test]
fn a_value_is_computed_again_after_a_long_idle_time_a_reload_of_the_proxy_and_a_restore() {
    let cluster = Cluster::start();
    let proxy = Proxy::start(&cluster, &[]);
    let mut writer = StockClient::connect(cluster.nodes[0].durus);
    writer.commit(CREATE);
    let first_price = seq(&cluster);
    let mut readers = [proxy.address, cluster.nodes[1].durus].map(StockClient::connect);
    assert_total(&mut readers, 1);

    cluster.type_line(&format!("packmaster proxy reload {}", proxy.socket)).done();
    set_price(&mut writer, 2);
    change_many_others(&cluster);
    assert_total(&mut readers, 2);

    restore(&cluster, &["--at-seq", &first_price]);
    assert_total(&mut readers, 1);
    drop(proxy);
    cluster.finish();
}

/// One client takes an order at the computed price. Another one raises the price because there is no order.
#[test]
fn of_two_transactions_that_exclude_each_other_only_one_is_stored() {
    let cluster = Cluster::start();
    let proxy = Proxy::start(&cluster, &[]);
    let mut seller = StockClient::connect(cluster.nodes[0].durus);
    for (address, compresses) in [(cluster.nodes[1].durus, "True"), (proxy.address, "False")] {
        let set =
            format!("import durus; durus.serialize.WRITE_COMPRESSED_STATE_PICKLES = {compresses}");
        assert_eq!(seller.run(&set), "done");
        seller.commit(CREATE);
        let mut buyer = StockClient::connect(address);
        assert_total(std::slice::from_mut(&mut buyer), 1);
        // After this, the buyer has the computed value, but not the object from which it was computed.
        seller.commit("root['price']['currency'] = 'EUR'");
        assert_eq!(buyer.run(&format!("c.abort(); root['orders']['n'] += {TOTAL}")), "done");
        // The buyer is told of this change when it begins its commit, and then waits for a line.
        seller.commit("root['price']['currency'] = 'USD'");
        cluster.wait_for("the proxy to have the change", |cluster| {
            (proxy.status()["seq"].as_u64() == seq(cluster).parse().ok()).then_some(())
        });
        let commit = "handle = c._handle_invalidations; \
            c._handle_invalidations = lambda oids: (handle(oids), print('begun', flush=True), sys.stdin.readline()); \
            c.commit()";
        assert_eq!(buyer.run(commit), "begun");
        seller.commit("root['price']['n'] += root['orders']['n'] == 0; root['total'].invalidate()");
        assert_eq!(buyer.run("go on"), "WriteConflictError");
    }
    drop(proxy);
    cluster.finish();
}
