//! A proxy fetches ahead for stock clients, and takes long records in pieces.

use cluster_tests::cluster::Builder;
use cluster_tests::proxy::Proxy;
use cluster_tests::stock_client::StockClient;

#[test]
fn a_walk_misses_few_objects_and_sees_what_has_changed_since_they_were_fetched() {
    let cluster = Builder::default().nodes(1).start();
    let mut writer = StockClient::connect(cluster.nodes[0].durus);
    writer.commit("root['all'] = [Dict(all=[Dict(n=1) for _ in range(20)]) for _ in range(100)]");
    let proxy = Proxy::start(&cluster, &[]);
    let cache = |name: &str| proxy.status()["cache"][name].as_u64().unwrap();
    let mut reader = StockClient::connect(proxy.address);
    assert_eq!(
        reader.run("result = root['all'][0]['all'][0]['n'] + root['all'][1]['all'][0]['n']"),
        "2"
    );
    assert!(cache("objects") > 20);

    // The reader has not loaded it, so that is no conflict.
    writer.commit("root['all'][0]['all'][1]['n'] = 2");
    assert_eq!(reader.run("root['mine'] = 1; c.commit()"), "done");
    assert_eq!(
        reader.run(
            "c.abort(); result = sum(one['n'] for some in root['all'] for one in some['all'])"
        ),
        "2001"
    );
    assert!(cache("misses") < 150, "{}", proxy.status());
    drop(proxy);
    cluster.finish();
}

#[test]
fn long_records_of_several_clients_arrive_whole_while_they_change() {
    let cluster = Builder::default().nodes(1).start();
    let mut writer = StockClient::connect(cluster.nodes[0].durus);
    writer.commit("import os, zlib; root['all'] = [Dict() for _ in range(3)]");
    let change = "data = os.urandom(3_000_000); [one.update(data=data, sum=zlib.crc32(data)) for one in root['all']]";
    writer.commit(change);
    let proxy = Proxy::start(&cluster, &["--set", "cache=0"]);
    std::thread::scope(|scope| {
        for nth in 0..3 {
            let mut reader = StockClient::connect(proxy.address);
            let read = format!(
                "import zlib; c.abort(); one = root['all'][{nth}]; one._p_set_status_ghost(); result = \
                 zlib.crc32(one['data']) == one['sum']"
            );
            scope.spawn(move || (0..10).for_each(|_| assert_eq!(reader.run(&read), "True")));
        }
        (0..3).for_each(|_| writer.commit(change));
    });
    assert!(!proxy.log_text().contains("no node sends"), "{}", proxy.log_text());
    drop(proxy);
    cluster.finish();
}
