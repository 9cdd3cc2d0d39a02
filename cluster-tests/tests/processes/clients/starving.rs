//! A slow stock client beside fast ones that change the same object.

use cluster_tests::cluster::Cluster;
use cluster_tests::permit;
use cluster_tests::proxy::Proxy;
use cluster_tests::python;
use cluster_tests::wait::LONG_LIMIT;

/// Eight conflicts before a client counts as starving, four in which its reservations grow to seconds, and as many
/// again for a machine whose speed changes.
const ATTEMPTS_MAX: &str = "24";

#[test]
#[ignore = "the long run"]
fn long_run_a_large_commit_gets_through_the_master_a_slave_and_a_proxy() {
    permit::take();
    let cluster = Cluster::start();
    let proxy = Proxy::start(&cluster, &[]);
    let master = cluster.master();
    let fast = cluster.nodes[master].durus;
    for slow in [fast, cluster.nodes[(master + 1) % 3].durus, proxy.address] {
        let (slow, fast) = (slow.to_string(), fast.to_string());
        let args =
            ["--write", &slow, "--read", &fast, "--attempts", ATTEMPTS_MAX, "2000000", "2000000"];
        let said = python::run_within("large.py", &args, LONG_LIMIT);
        println!("{slow}: {said}");
        let count = |key: &str| said[key].as_u64().expect("the result has this count");
        assert_eq!(count("large"), 2, "{slow}: {said}");
        assert!(count("small") > 0, "{slow}: {said}");
        assert_eq!(count("counter"), count("small") + count("large"), "{slow}: {said}");
    }
    drop(proxy);
    cluster.finish();
}
