//! A majority of the disks is lost for good, and `ctl rescue` begins a new cluster with what is left.

use std::fs;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use cluster_tests::cluster::{Builder, Certificates, Cluster};
use cluster_tests::wait;
use packmaster_server::security::Role;
use serde_json::Value;

use crate::support::common::python;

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
    python(&script)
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
    let line = cluster.wait_for(&says, |cluster| {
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
    cluster.wait_for("a master", |cluster| cluster.try_status().ok()?.master);
    assert_eq!(add(cluster.nodes[last].durus, 4), "1 2 4");
    let_in(&mut cluster, old, last);
    let_in(&mut cluster, lost, last);
    // The cluster is healthy and level already while the two nodes are still becoming voters.
    cluster.wait_for("all nodes to count", |cluster| {
        let status = cluster.try_status().ok()?;
        (status.is_healthy() && status.is_level() && status.survives_failures == 1).then_some(())
    });
    assert_eq!(add(cluster.nodes[old].durus, 5), "1 2 4 5");
    assert_eq!(crate::packs::low_space::low_space_setting(&cluster), "on");
    let log = cluster.nodes[old].log_text();
    assert!(log.contains("belongs to a cluster that was replaced"), "the old node has to say so");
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
    cluster.wait_for("a master", |cluster| cluster.try_status().ok()?.master);
    assert_eq!(add(cluster.nodes[0].durus, 2), "1 2");

    cluster.terminate(0);
    let file = fs::read(cluster.nodes[0].file()).unwrap();
    fs::remove_dir_all(&data).unwrap();
    fs::create_dir(&data).unwrap();
    fs::write(data.join("current.durus"), file).unwrap();
    let told = show(&cluster, &[&data]);
    cluster.type_line(told["next"].as_str().unwrap()).done();
    cluster.launch(0);
    cluster.wait_for("a master", |cluster| cluster.try_status().ok()?.master);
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
    cluster.wait_for("a master", |cluster| cluster.try_status().ok()?.master);
    cluster.launch(1);
    // Without a pause, since the moment is short.
    wait::until_ok_every(Duration::ZERO, "the old node to start again", || {
        let log = cluster.nodes[1].log_text();
        log.find("node stops").ok_or(log)
    });
    cluster.terminate(1);
    cluster.finish();
}

/// Neither `show` nor `apply` goes on with the stopped n1. `tls` is the certificate of ctl, and `cause` a part of the
/// refusal.
#[track_caller]
fn assert_others_run(cluster: &Cluster, tls: &Path, cause: &str) {
    let data = &cluster.nodes[0].data;
    for verb in ["show", "apply --accept-loss unknown"] {
        let line = format!("PACKMASTER_TLS={tls:?} packmaster ctl rescue {verb} {data:?}");
        let told = cluster.type_line(&line);
        assert_eq!((told.code, told.stdout.as_str()), (Some(1), ""), "{told:?}");
        let n2 = format!("n2 at {}: ", cluster.nodes[1].peer);
        for part in ["they are running", &n2, cause, "--tls DIR", "must be stopped"] {
            assert!(told.stderr.contains(part), "no {part:?} in {told:?}");
        }
    }
    assert!(!data.join("rescue").exists());
}

fn stranger(cluster: &Cluster) -> PathBuf {
    Certificates::make(&cluster.dir().join("strangers")).issue(Role::Admin, "eve")
}

#[test]
fn nodes_that_refuse_the_certificate_are_not_lost() {
    let mut cluster = Builder::default().tls().start();
    add(cluster.nodes[0].durus, 1);
    cluster.wait_level();
    cluster.terminate(0);
    assert_others_run(&cluster, Path::new(""), "TLS");
    assert_others_run(&cluster, &stranger(&cluster), "trusted CA");
    cluster.wait_for("the right certificate to show the master", |cluster| {
        let line = format!("packmaster ctl rescue show {:?}", cluster.nodes[0].data);
        cluster.type_line(&line).stdout.contains("has a master").then_some(())
    });
    cluster.finish();
}

#[test]
fn nodes_without_tls_and_frozen_ones_are_not_lost() {
    let mut cluster = Cluster::start();
    add(cluster.nodes[0].durus, 1);
    cluster.wait_level();
    cluster.terminate(0);
    assert_others_run(&cluster, &stranger(&cluster), "n3 at");
    cluster.kill(2);
    cluster.stop(1);
    assert_others_run(&cluster, Path::new(""), "no answer in time");

    // The way on.
    cluster.kill(1);
    let told = show(&cluster, &[&cluster.nodes[0].data]);
    assert_eq!(told["missing"], serde_json::json!(["n2", "n3"]), "{told:#}");
    cluster.type_line(told["next"].as_str().expect("a command")).done();
    cluster.finish();
}

/// The name is short, since it is part of the path of a socket.
#[test]
fn running_nodes_need_no_rescue() {
    let mut cluster = Builder::default().shipped_timing().start();
    add(cluster.nodes[0].durus, 1);
    cluster.wait_level();
    let suggests_rescue = |next: &[String]| next.iter().any(|line| line.contains("ctl rescue"));
    cluster.kill(2);
    cluster.stop(1);
    let status = cluster.wait_for("n1 to miss the others", |cluster| {
        let status = cluster.try_status_of(0).ok()?;
        status.nodes[1..].iter().all(|node| !node.answering).then_some(status)
    });
    assert!(!suggests_rescue(&status.next), "n2 is only frozen: {:#?}", status.next);

    cluster.cont(1);
    cluster.terminate(0);
    cluster.protect(0, &Certificates::make(&cluster.dir().join("certs")), "required");
    cluster.launch(0);
    let socket = cluster.nodes[0].data.join("ctl.sock");
    let ask = format!("packmaster ctl status --node {socket:?}");
    let status = cluster.wait_for("n1 to be refused", |cluster| {
        Some(cluster.type_line(&ask).stdout).filter(|text| text.contains("cannot connect"))
    });
    assert!(!status.contains("ctl rescue"), "n2 only has no TLS: {status}");
    cluster.kill(1);
    cluster.wait_for("the advice, now that n2 is gone", |cluster| {
        cluster.type_line(&ask).stdout.contains("rescue show").then_some(())
    });
    cluster.finish();
}

#[test]
fn the_directory_of_a_removed_member_is_neither_suggested_nor_accepted() {
    let mut cluster = Cluster::start();
    let master = cluster.master();
    let removed = (master + 1) % 3;
    add(cluster.nodes[master].durus, 1);
    let name = cluster.nodes[removed].name.clone();
    cluster.ctl(&["member", "remove", &name, "--force", "--reason", "test"]).done();
    cluster.wait_ended(removed);
    cluster.running().into_iter().for_each(|node| cluster.kill(node));
    // The node may have heard of its removal before its Raft log had it. A node of `join` then writes this marker.
    let data = &cluster.nodes[removed].data;
    fs::write(data.join("removed"), "").unwrap();

    assert!(show(&cluster, &[data])["next"].is_null());
    let both = show(&cluster, &[data, &cluster.nodes[master].data]);
    assert_eq!(both["best"], cluster.nodes[master].name.as_str(), "{both:#}");
    let refused =
        cluster.ctl(&["rescue", "apply", data.to_str().unwrap(), "--accept-loss", "unknown"]);
    assert!(refused.code == Some(1) && refused.stderr.contains("was removed"), "{refused:?}");
    assert!(!data.join("rescue").exists());
}
