//! Incidents in which a new operator was misled. `--nocapture` shows what the operator sees now.

use cluster_tests::client::{Client, Loaded, record};
use cluster_tests::cluster::{Builder, Cluster};
use cluster_tests::damage::{self, BLOCK};

use super::advice::line;

fn connect(cluster: &Cluster, node: usize) -> Client {
    Client::connect(cluster.nodes[node].durus).unwrap()
}

fn store(client: &mut Client, data: &[u8]) {
    client.commit(&[(0, record(0, data, &[]))]).unwrap();
}

/// `ctl status` of the first node.
fn screen(cluster: &Cluster) -> String {
    let line = format!("packmaster ctl status --node {}", cluster.nodes[0].peer);
    let screen = cluster.type_line(&line).done().stdout;
    println!("{screen}");
    screen
}

/// The advice of the first node that contains `says`, if there is one now.
fn advice_now(cluster: &Cluster, says: &str) -> Option<String> {
    let status = cluster.wait_for("a status", |cluster| cluster.try_status_of(0).ok());
    status.next.into_iter().find(|line| line.contains(says))
}

#[test]
fn a_slow_disk_is_named() {
    let cluster = Builder::default().slow_disks().prefer(0).start();
    let mut client = connect(&cluster, 0);
    for (ms, is_named) in [(200, true), (0, false)] {
        cluster.nodes[2].slow_disk().set_ms(ms);
        cluster.wait_for("the advice to follow the disk", |cluster| {
            store(&mut client, b"a write");
            (advice_now(cluster, "n3 has a slow disk").is_some() == is_named).then_some(())
        });
        cluster.wait_healthy();
        screen(&cluster);
    }
    cluster.finish();
}

#[test]
fn a_storm_of_conflicts_points_at_ctl_top() {
    let cluster = Cluster::start();
    let mut winner = connect(&cluster, 1);
    let mut losers = [(); 20].map(|()| connect(&cluster, 1));
    let top = cluster.wait_for("the advice", |cluster| {
        store(&mut winner, b"mine");
        for loser in &mut losers {
            loser.load(0).unwrap();
            loser.sync().unwrap();
        }
        advice_now(cluster, "ended in a conflict")
    });
    screen(&cluster);
    cluster.type_line(&top).done();
    cluster.finish();
}

#[test]
fn the_same_damage_on_all_nodes_is_repaired_from_a_backup() {
    for is_in_base in [false, true] {
        let mut cluster = Builder::default().prefer(0).start();
        let mut client = connect(&cluster, 0);
        let large = client.new_oids(2).unwrap().into_iter().max().unwrap();
        let root = |data: &[u8]| (0, record(0, data, &[large]));
        client.commit(&[root(b"before"), (large, record(large, &[7; 50_000], &[]))]).unwrap();
        if is_in_base {
            cluster.ctl(&["pack", "--wait"]).done();
        }
        cluster.wait_level();
        let backup = cluster.dir().join("backup.durus").display().to_string();
        cluster.ctl_on(cluster.master(), &["backup", &backup]).done();
        connect(&cluster, 0).commit(&[root(b"after the backup")]).unwrap();
        cluster.wait_level();
        cluster.nodes.iter().for_each(|node| damage::flip(&node.file(), 5 * BLOCK));
        cluster.ctl(&["verify"]).done();

        line(&cluster, 0, "ctl salvage");
        let line = line(&cluster, 0, "shelf repair");
        let shown = screen(&cluster);
        assert!(shown.lines().count() < 50 && !shown.contains("next    dmesg"));
        let repair = line.replace("BACKUP", &backup);
        assert!(cluster.type_line(&repair).stderr.contains("stop the node first"));
        let node = (0..3).find(|i| line.contains(&format!("n{} must be stopped", i + 1))).unwrap();
        let [_, stop, _, start, _] = line.split('`').collect::<Vec<_>>()[..] else {
            panic!("{line}")
        };
        cluster.type_line(stop).done();
        cluster.wait_ended(node);
        cluster.type_line(&repair).done();
        cluster.launch_typed(node, start);
        cluster.wait_healthy();
        cluster.ctl(&["verify", "--wait"]).done();
        let newest = Loaded::Record(root(b"after the backup").1);
        assert_eq!(connect(&cluster, node).load(0).unwrap(), newest);
        cluster.finish();
    }
}

/// The estimate was 97 %. A small record counted with the length of the large one that replaced it. And the share of
/// replaced records that a pack had found was applied to new objects.
#[test]
fn a_large_object_is_not_taken_for_garbage() {
    let cluster = Builder::default().nodes(1).start();
    let mut client = connect(&cluster, 0);
    (0..30).for_each(|_| store(&mut client, &[1; 1000]));
    cluster.ctl(&["pack", "--wait"]).done();
    (0..30).for_each(|_| store(&mut client, &[2; 1000]));
    store(&mut client, &vec![3; 400_000]);
    let status = cluster.ctl(&["status"]).done().json();
    let estimate = status["nodes"][0]["disk"]["garbage_bytes"].as_u64().unwrap();
    screen(&cluster);
    let pack = cluster.ctl(&["pack", "--wait"]).done().json();
    let [before, after] =
        ["file_bytes_before", "file_bytes"].map(|key| pack[key].as_u64().unwrap());
    assert!(estimate.abs_diff(before - after) < before / 20, "{estimate}, {pack}");
    cluster.finish();
}

/// The log said CRIT, and told the operator to stop the node.
#[test]
fn a_rollback_that_heals_itself_is_a_warning() {
    let mut cluster = Builder::default().prefer(0).start();
    let data = cluster.nodes[2].data.display().to_string();
    cluster.kill(2);
    cluster.type_line(&format!("cp -a {data} {data}.old")).done();
    cluster.launch(2);
    cluster.wait_healthy_at(2);
    cluster.ctl(&["promote", "n3"]).done();
    cluster.wait_level();
    cluster.kill(2);
    cluster.type_line(&format!("rm -r {data} && mv {data}.old {data}")).done();
    cluster.launch(2);
    cluster.wait_for("the node to come back", |cluster| {
        cluster.nodes[2].log_text().find("comes back by itself")?;
        cluster.try_status_of(2).ok()?.is_healthy().then_some(())
    });
    let log = cluster.nodes[2].log_text();
    println!("{log}");
    for misleading in ["CRIT", "Stop this node", "the message is ignored"] {
        assert!(!log.contains(misleading), "{misleading}");
    }
    cluster.finish();
}

#[test]
fn a_failed_pack_says_why_and_what_to_do() {
    let cluster = Cluster::start();
    store(&mut connect(&cluster, 0), b"a root");
    let in_each_directory = |line: &str| {
        for node in &cluster.nodes {
            cluster.type_line(&format!("cd {} && {line}", node.data.display())).done();
        }
    };
    // Permissions would not stop root.
    in_each_directory("mkdir $(seq -f building-%g.durus 0 20)");
    let said = cluster.type_line("packmaster ctl pack --wait").stderr;
    println!("{said}");
    let why = "cannot create the packed file in its data directory: Is a directory";
    assert!(said.contains("the pack has failed") && said.contains(why));
    let again = line(&cluster, 0, "the last pack has failed");
    screen(&cluster);
    assert!(again.contains(why) && !again.contains("(pack "));
    in_each_directory("rmdir building-*");
    cluster.type_line(&again).done();
    cluster.wait_level();
    assert_eq!(advice_now(&cluster, "has failed"), None);
    cluster.finish();
}
