//! What administrators see in a terminal.

use cluster_tests::client::{Busy, Client, record};
use cluster_tests::cluster::Cluster;

#[test]
fn top_names_the_client_and_the_object_of_conflicts() {
    let cluster = Cluster::start();
    let [mut writer, mut loser] = [1, 2].map(|i| Client::connect(cluster.nodes[i].durus).unwrap());
    let from = loser.address().to_string();
    let root = [(0, record(0, b"\x80\x02cshop\nStock\n.", &[]))];
    writer.load(0).unwrap();
    writer.new_oids(1).unwrap();
    writer.commit(&root).unwrap();
    let busy = Busy::start([move || {
        loser.sync().unwrap();
        // After the second commit, the other node is likely to show the first one.
        (0..2).for_each(|_| _ = writer.commit(&root).unwrap());
        loser.load(0).unwrap();
    }]);
    let top = cluster.wait_for("a conflict", 20, |cluster| {
        let top = cluster.ctl(&["top", "--for", "300ms"]).done().json();
        let counts = &top["objects"][0]["counts"];
        (counts["conflicts"].as_u64() > Some(0) && counts["commits"].as_u64() > Some(0))
            .then_some(top)
    });
    busy.finish();
    assert_eq!(top["objects"][0]["class"], "shop.Stock", "{top:#}");
    assert_eq!(top["nodes"][2]["clients"][0]["from"], from, "{top:#}");
    assert_eq!(top["nodes"][1]["total"]["conflicts"], 0, "{top:#}");
    cluster.wait_for("the latency of n2 to be known on n1", 20, |cluster| {
        let nodes = &cluster.ctl_on(0, &["status"]).json()["nodes"];
        assert!(nodes[2]["commit_latency_ms"].is_null());
        nodes[1]["commit_latency_ms"].as_f64()
    });
    cluster.finish();
}
