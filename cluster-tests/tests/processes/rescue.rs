//! A majority of the disks is lost for good, and `ctl rescue` begins a new cluster with what is left.

use std::fs;
use std::net::SocketAddr;
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use cluster_tests::cluster::{Builder, Cluster};
use cluster_tests::stock;
use serde_json::Value;

const SOON_S: u64 = 20;

/// Adds `number` to the list in the root with stock Durus, and returns the whole list.
fn add(at: SocketAddr, number: usize) -> String {
    let script = format!(
        "from durus.client_storage import ClientStorage\n\
         from durus.connection import Connection\n\
         connection = Connection(ClientStorage(address=('127.0.0.1', {})))\n\
         root = connection.get_root()\n\
         root['numbers'] = root.get('numbers', ()) + ({number},)\n\
         connection.commit()\n\
         print(*root['numbers'])",
        at.port()
    );
    let output = Command::new(stock::python()).arg("-c").arg(script).output().expect("run Python");
    assert!(output.status.success(), "{output:?}");
    String::from_utf8(output.stdout).expect("text").trim().to_owned()
}

fn show(cluster: &Cluster, places: &[&Path]) -> Value {
    let places = places.iter().map(|place| place.to_str().expect("a path in UTF-8"));
    let args: Vec<&str> = ["rescue", "show"].into_iter().chain(places).collect();
    cluster.ctl(&args).done().json()
}

/// Starts a node that the new cluster does not know, and types what the status of `asked` says about it.
fn let_in(cluster: &mut Cluster, i: usize, asked: usize) {
    cluster.launch(i);
    let says = format!("ctl member replace {}", cluster.nodes[i].name);
    let line = cluster.wait_for(&says, SOON_S, |cluster| {
        let next = cluster.try_status_of(asked).ok()?.next;
        next.into_iter().find(|line| line.contains(&says))
    });
    cluster.type_line(&line).done();
}

#[test]
fn a_cluster_continues_on_the_last_disk_and_old_nodes_do_no_harm() {
    let mut cluster = Cluster::start();
    let master = cluster.master();
    let (last, lost, old) = ((master + 1) % 3, master, (master + 2) % 3);
    add(cluster.nodes[last].durus, 1);
    cluster.ctl(&["pack", "--wait"]).done();
    add(cluster.nodes[last].durus, 2);
    cluster.wait_level();
    let data = cluster.nodes[last].data.clone();
    let busy = cluster.ctl(&["rescue", "show", data.to_str().unwrap()]);
    assert!(busy.code == Some(1) && busy.stderr.contains("Stop that node"), "{busy:?}");

    cluster.kill(last);
    assert_eq!(add(cluster.nodes[old].durus, 3), "1 2 3", "the last disk lacks this commit");
    let works = cluster.ctl(&["rescue", "apply", data.to_str().unwrap()]);
    assert!(works.code == Some(1) && works.stderr.contains("has a master"), "{works:?}");
    cluster.kill(lost);
    cluster.kill(old);
    fs::remove_dir_all(&cluster.nodes[lost].data).unwrap();

    // Another disk on the same host has more.
    let both = show(&cluster, &[&data, &cluster.nodes[old].data]);
    assert_eq!(both["best"], cluster.nodes[old].name.as_str(), "{both:#}");
    // It is not available now.
    let told = show(&cluster, &[&data]);
    assert_eq!(told["best"], cluster.nodes[last].name.as_str(), "{told:#}");
    assert_eq!(told["missing"].as_array().map(Vec::len), Some(2), "{told:#}");
    assert_eq!(told["loss"]["accept_loss"], "unknown", "{told:#}");
    let typed = told["next"].as_str().expect("a command");
    let hasty = cluster.ctl(&["rescue", "apply", data.to_str().unwrap(), "--accept-loss", "0"]);
    assert!(hasty.code == Some(1) && hasty.stderr.contains(typed), "{hasty:?}");
    cluster.type_line(typed).done();
    let again = cluster.type_line(typed);
    assert!(again.stderr.contains("was chosen before"), "{again:?}");

    cluster.launch(last);
    cluster.wait_for("a master", SOON_S, |cluster| cluster.try_status().ok()?.master);
    assert_eq!(add(cluster.nodes[last].durus, 4), "1 2 4");
    let_in(&mut cluster, old, last);
    let_in(&mut cluster, lost, last);
    cluster.wait_for("all nodes to count", 60, |cluster| {
        cluster.try_status().ok().filter(|status| status.is_healthy() && status.is_level())
    });
    assert_eq!(add(cluster.nodes[old].durus, 5), "1 2 4 5");
    let log = cluster.nodes[old].log_text();
    assert!(log.contains("belongs to a cluster that was given up"), "the old node has to say so");
    // What only the old node had is kept.
    let orphans = cluster.ctl(&["orphans", "list"]).done().json();
    let of_old = |it: &&Value| it["node"] == cluster.nodes[old].name.as_str();
    let cut = orphans["orphans"].as_array().unwrap().iter().filter(of_old);
    assert!(cut.clone().any(|it| it["name"].as_str().unwrap().ends_with(".orphan")), "{orphans:#}");
    // The new cluster survives the loss of a node, like the first one.
    cluster.kill(last);
    assert_eq!(add(cluster.nodes[lost].durus, 6), "1 2 4 5 6");
    cluster.launch(last);
    cluster.wait_healthy();
    cluster.finish();
}

#[test]
fn a_directory_without_its_raft_log_and_a_data_file_alone_are_enough() {
    let mut cluster = Builder::default().nodes(2).start();
    add(cluster.nodes[0].durus, 1);
    cluster.wait_level();
    for i in [0, 1] {
        cluster.terminate(i);
    }
    let data = cluster.nodes[0].data.clone();
    fs::remove_dir_all(&cluster.nodes[1].data).unwrap();
    // Nothing is acknowledged before both nodes have it.
    assert_eq!(show(&cluster, &[&data])["loss"]["accept_loss"], "0");

    for name in ["raft-a.log", "raft-b.log"] {
        fs::remove_file(data.join(name)).unwrap();
    }
    let told = show(&cluster, &[&data]);
    assert_eq!(told["loss"]["accept_loss"], "unknown", "{told:#}");
    cluster.type_line(told["next"].as_str().unwrap()).done();
    cluster.launch(0);
    cluster.wait_for("a master", SOON_S, |cluster| cluster.try_status().ok()?.master);
    assert_eq!(add(cluster.nodes[0].durus, 2), "1 2");

    cluster.terminate(0);
    let file = fs::read(cluster.nodes[0].file()).unwrap();
    fs::remove_dir_all(&data).unwrap();
    fs::create_dir(&data).unwrap();
    fs::write(data.join("current.durus"), file).unwrap();
    let told = show(&cluster, &[&data]);
    cluster.type_line(told["next"].as_str().unwrap()).done();
    cluster.launch(0);
    cluster.wait_for("a master", SOON_S, |cluster| cluster.try_status().ok()?.master);
    assert_eq!(add(cluster.nodes[0].durus, 3), "1 2 3");
    let_in(&mut cluster, 1, 0);
    cluster.wait_healthy();
    cluster.finish();
}

/// An old node replaces its process when it hears of the new cluster. A SIGTERM in between must not be lost.
#[test]
fn a_node_that_is_starting_again_can_be_stopped() {
    let mut cluster = Cluster::start();
    add(cluster.nodes[0].durus, 1);
    cluster.wait_level();
    (0..3).for_each(|i| cluster.kill(i));
    let told = show(&cluster, &[&cluster.nodes[0].data]);
    cluster.type_line(told["next"].as_str().expect("a command")).done();
    cluster.launch(0);
    cluster.wait_for("a master", SOON_S, |cluster| cluster.try_status().ok()?.master);
    cluster.launch(1);
    let deadline = Instant::now() + Duration::from_secs(SOON_S);
    // Without a pause, since the moment is short.
    while !cluster.nodes[1].log_text().contains("node stops") {
        assert!(Instant::now() < deadline, "the old node does not start again");
    }
    cluster.terminate(1);
    cluster.finish();
}
