//! Stock Python clients that read and write the same objects through all nodes at the same time.

use cluster_tests::cluster::Cluster;
use cluster_tests::permit;
use cluster_tests::python::Workload;

/// The clients work in rounds of a fixed time, until the test has seen enough.
/// Each round is this much longer than the one before, since a busy machine may need long for `COMMITS_BETWEEN`.
const ROUND_SECONDS: usize = 3;
const ROUNDS_MAX: usize = 20;
const PROMOTES: usize = 4;
const COMMITS_BETWEEN: u64 = 100;

/// Each client counts its acknowledged increments. `contend.py` compares the sum with the counters at the end, while
/// masters change.
#[test]
#[ignore = "the long run"]
fn long_run_promotes_lose_no_update_of_contending_clients() {
    permit::take();
    let cluster = Cluster::start();

    let ports = cluster.durus_ports(&[0, 1, 2]);
    let (mut rounds, mut promotes, mut least, mut conflicts) = (0, 0, 0, 0);
    // Every client must make progress, and there must be conflicts.
    while promotes < PROMOTES || least <= 20 || conflicts <= 50 {
        rounds += 1;
        assert!(
            rounds <= ROUNDS_MAX,
            "{promotes} promotes, {least} commits of the slowest client, {conflicts} conflicts"
        );
        let seconds = (rounds * ROUND_SECONDS).to_string();
        let args =
            ["--ports", &ports, "--workload", "hot", "--seconds", &seconds, "--objects", "16"];
        let mut clients = Workload::start("contend.py", &args);
        while promotes < PROMOTES {
            let wanted = cluster.committed_seq() + COMMITS_BETWEEN;
            cluster.wait_for("commits", |cluster| {
                (clients.has_ended() || cluster.committed_seq() >= wanted).then_some(())
            });
            let transfer_target = (cluster.master() + 1) % 3;
            cluster.ctl(&["promote", &cluster.nodes[transfer_target].name]).done();
            if clients.has_ended() {
                break;
            }
            promotes += 1;
        }
        let said = clients.finish();
        println!("{said}");
        let count = |key: &str| said[key].as_u64().expect("the result has this count");
        least += count("least");
        conflicts += count("told") + count("read") + count("refused");
    }
    cluster.check_files();
    cluster.finish();
}
