//! Stock Python clients that read and write the same objects through all nodes at the same time.

use std::time::Duration;

use cluster_tests::cluster::Cluster;
use cluster_tests::python::Workload;
use packmaster_sim::chaincheck;

const SECONDS: &str = "8";

/// Each client counts its acknowledged increments. `contend.py` compares the sum with the counters at the end, while
/// masters change.
#[test]
fn promotes_lose_no_update_of_contending_clients() {
    let cluster = Cluster::start();
    let first = cluster.master();
    let ports = cluster.durus_ports(&[0, 1, 2]);
    let args = ["--ports", &ports, "--workload", "hot", "--seconds", SECONDS, "--objects", "16"];
    let mut clients = Workload::start("contend.py", &args);
    for nth in 1..=4 {
        std::thread::sleep(Duration::from_millis(1200));
        let heir = cluster.nodes[(first + nth) % 3].name.clone();
        cluster.ctl(&["promote", &heir]).done();
        clients.check_running();
    }
    let said = clients.finish(60);
    let count = |key: &str| said[key].as_u64().expect("the result has this count");
    println!("{said}");
    // Every client must have made progress, and there must have been conflicts.
    assert!(count("least") > 20, "{said}");
    assert!(count("told") + count("read") + count("refused") > 50, "{said}");
    cluster.wait_level();
    let files: Vec<_> = cluster.nodes.iter().map(|node| node.file()).collect();
    let files: Vec<_> = files.iter().map(|file| file.as_path()).collect();
    chaincheck::assert_same_bytes(&files);
    chaincheck::check_file(files[0]);
    cluster.finish();
}
