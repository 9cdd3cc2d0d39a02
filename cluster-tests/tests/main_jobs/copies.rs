//! `replicate`, backup and restore. Stock Durus opens each copy.

use std::fs;
use std::path::Path;
use std::process::Command;

use cluster_tests::binary::packmaster;
use cluster_tests::cluster::Cluster;
use cluster_tests::stock;
use cluster_tests::stock_client::StockClient;

/// The value of `root['day']` in a file.
fn day_in(client: &mut StockClient, file: &Path) -> String {
    client.run(&format!(
        "from durus.file_storage import FileStorage; \
         result = Connection(FileStorage({file:?}, readonly=True)).get_root()['day']"
    ))
}

#[test]
fn replicate_keeps_a_copy_up_to_date_through_a_pack() {
    let cluster = Cluster::start();
    let master = &cluster.nodes[cluster.master()];
    let mut client = StockClient::connect(master.durus);
    let copy = cluster.dir().join("copy.durus");
    let mut commit_and_replicate = |day: &str| {
        client.commit(&format!("root['day'] = '{day}'"));
        let mut replicate = Command::new(packmaster());
        replicate.args(["replicate", "-s", &format!("node:{}", master.peer), "-d"]).arg(&copy);
        stock::run(&mut replicate).expect("replicate");
        assert_eq!(day_in(&mut client, &copy), day);
    };

    commit_and_replicate("Monday");
    commit_and_replicate("Tuesday");
    cluster.ctl(&["pack", "--wait"]).done();
    cluster.wait_level();
    commit_and_replicate("Wednesday");

    cluster.wait_level();
    assert!(fs::read(&copy).unwrap() == fs::read(master.file()).unwrap());
    cluster.finish();
}

#[test]
fn a_restore_returns_to_the_state_of_a_backup() {
    let cluster = Cluster::start();
    let mut client = StockClient::connect(cluster.nodes[0].durus);
    let backup = cluster.dir().join("backup.durus");
    let path = backup.to_str().expect("a path in UTF-8");
    client.commit("root['day'] = 'Monday'");
    cluster.ctl(&["backup", path]).done();
    client.commit("root['day'] = 'Tuesday'");
    assert_eq!(day_in(&mut client, &backup), "Monday");

    cluster.ctl(&["restore", "--from", path, "--yes"]).done();

    assert_eq!(client.run("c.abort(); result = root['day']"), "Monday");
    client.commit("root['day'] += ' again'");
    cluster.check_files();
    assert_eq!(day_in(&mut client, &cluster.nodes[2].file()), "Monday again");
    cluster.finish();
}
