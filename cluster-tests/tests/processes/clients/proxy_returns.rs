//! Proxies whose cluster changes under them: disks are put back, members are replaced, nodes are gone, or another
//! cluster answers.

use std::fs;
use std::net::SocketAddr;
use std::process::Command;

use cluster_tests::binary::packmaster;
use cluster_tests::client::{Client, Committed, Loaded, commit_data, record};
use cluster_tests::cluster::{Builder, Cluster};
use cluster_tests::proxy::Proxy;
use rustix::process::Signal;

use crate::support::common::connect;

fn holds(oid: u64, data: &[u8]) -> Loaded {
    Loaded::Record(record(oid, data, &[]))
}

/// Creates the root, and the objects 1 and 2 to which it refers.
fn fill(to: SocketAddr) -> Client {
    let mut client = connect(to);
    assert_eq!(client.new_oids(3).unwrap(), [0, 1, 2]);
    let refs = |oid| if oid == 0 { &[1, 2][..] } else { &[] };
    let objects = [0, 1, 2].map(|oid| (oid, record(oid, b"old", refs(oid))));
    assert_eq!(client.commit(&objects).unwrap(), Committed::Yes);
    client
}

fn wait_until(cluster: &Cluster, what: &str, mut is_so: impl FnMut() -> bool) {
    cluster.wait_for(what, |_| is_so().then_some(()));
}

/// Kills all nodes, runs `command` with each data directory in `$d`, and starts them again.
fn restart_all(cluster: &mut Cluster, command: &str) {
    let all = cluster.running();
    all.iter().for_each(|node| cluster.stop(*node));
    all.iter().for_each(|node| cluster.kill(*node));
    for node in all {
        cluster.type_line(&format!("d={}; {command}", cluster.nodes[node].data.display())).done();
        cluster.launch(node);
    }
    cluster.wait_healthy();
}

const SNAPSHOT: &str = "cp -a $d $d.snapshot";
const PUT_BACK: &str = "rm -r $d && mv $d.snapshot $d";

/// The proxy caches a commit that is then lost, and a client has begun a commit on it. The proxy returns after
/// `meanwhile`.
fn put_back_under_a_proxy(
    mut cluster: Cluster,
    stops_commits: bool,
    meanwhile: impl Fn(&mut Cluster),
) {
    let proxy = Proxy::start(&cluster, &[]);
    let mut client = fill(proxy.address);
    restart_all(&mut cluster, SNAPSHOT);
    // The lost history has later epochs than the new one will have at first.
    (0..2).for_each(|_| restart_all(&mut cluster, "true"));
    client.store(1, b"lost");
    assert_eq!(client.load(1).unwrap(), holds(1, b"lost"));
    client.send(b"C").unwrap();
    assert_eq!(client.receive().unwrap(), [0; 4]);

    proxy.signal(Signal::STOP);
    restart_all(&mut cluster, PUT_BACK);
    meanwhile(&mut cluster);
    client.send(&commit_data(&[(1, record(1, b"built on the lost one", &[]))])).unwrap();
    proxy.signal(Signal::CONT);
    let answer = client.receive::<1>();
    assert!(answer.is_err(), "the commit is answered with {answer:?}");
    assert!(client.is_closed_soon());

    if stops_commits {
        cluster.wait_for("the loss", |it| {
            it.ctl(&["status"]).stdout.contains("commits_missing").then_some(())
        });
        cluster.ctl(&["accept-loss"]).done();
    }
    proxy.followed(&cluster);
    let mut later = connect(proxy.address);
    assert_eq!(later.load(1).unwrap(), holds(1, b"old"));
    later.store(1, b"new");
    cluster.finish();
}

/// The new history passes the epoch and the seq of the lost one.
fn grow(cluster: &mut Cluster) {
    (0..4).for_each(|_| restart_all(cluster, "true"));
    let mut direct = connect(cluster.nodes[0].durus);
    (0..20).for_each(|_| direct.store(2, b"grown"));
}

#[test]
fn a_proxy_notices_that_an_idle_cluster_was_put_back() {
    // After an election, `fill` may get other oids. The restarts get the usual limit, since they may wait that long.
    let mut cluster = Cluster::start();
    cluster.set("timing.silence_ms=500");
    put_back_under_a_proxy(cluster, false, |_| ());
}

#[test]
fn a_proxy_notices_that_a_node_was_put_back_and_has_grown_past_it() {
    put_back_under_a_proxy(Builder::default().nodes(1).start(), true, grow);
}

#[test]
fn a_proxy_commits_nothing_on_a_position_that_packs_have_made_unprovable() {
    put_back_under_a_proxy(Builder::default().nodes(1).start(), false, |cluster| {
        grow(cluster);
        (0..2).for_each(|_| _ = cluster.ctl(&["pack", "--wait"]).done());
        restart_all(cluster, "true");
    });
}

#[test]
fn a_reloaded_proxy_still_notices_a_lost_history() {
    let mut cluster = Builder::default().nodes(1).start();
    let proxy = Proxy::start(&cluster, &[]);
    let mut client = fill(proxy.address);
    restart_all(&mut cluster, SNAPSHOT);
    client.store(1, b"lost");
    cluster.kill(0);
    wait_until(&cluster, "a proxy without a node", || proxy.status()["ready"] == false);
    cluster.type_line(&format!("packmaster proxy reload {}", proxy.socket)).done();
    proxy.signal(Signal::STOP);
    cluster.launch(0);
    restart_all(&mut cluster, PUT_BACK);
    grow(&mut cluster);
    proxy.signal(Signal::CONT);
    assert!(client.is_closed_soon());
    cluster.finish();
}

#[test]
fn oids_of_a_lost_history_are_not_used_although_the_position_is_proved() {
    let mut cluster = Builder::default().nodes(1).start();
    let proxy = Proxy::start(&cluster, &[]);
    fill(proxy.address);
    let mut client = connect(proxy.address);
    client.sync().unwrap();
    cluster.stop(0);
    cluster.type_line(&format!("d={}; {SNAPSHOT}", cluster.nodes[0].data.display())).done();
    cluster.cont(0);
    // More than the block that the master had at the snapshot.
    let held = (0..100).flat_map(|_| client.new_oids(255).unwrap()).max().unwrap();

    proxy.signal(Signal::STOP);
    restart_all(&mut cluster, PUT_BACK);
    let mut direct = connect(cluster.nodes[0].durus);
    while !direct.new_oids(255).unwrap().contains(&held) {}
    direct.store(held, b"of the new history");
    // The limit of the oids passes all that the proxy has.
    (0..100).for_each(|_| _ = direct.new_oids(255).unwrap());
    drop(direct);
    restart_all(&mut cluster, "true");
    proxy.signal(Signal::CONT);
    assert!(client.is_closed_soon());
    cluster.finish();
}

/// A proxy whose list has only the first node.
fn proxy_of_first(cluster: &mut Cluster, args: &[&str]) -> Proxy {
    let others = cluster.nodes.split_off(1);
    let proxy = Proxy::launch(cluster, Command::new(packmaster()), args);
    cluster.nodes.extend(others);
    proxy
}

#[test]
fn a_proxy_outlives_every_node_of_its_list_also_through_a_reload_and_a_restart() {
    let mut cluster = Cluster::start();
    let file = cluster.dir().join("members");
    let setting = format!("members_file={}", file.display());
    let proxy = proxy_of_first(&mut cluster, &["--set", &setting]);
    proxy.followed(&cluster);
    let mut client = fill(proxy.address);
    let last = cluster.nodes[2].peer.to_string();
    wait_until(&cluster, "the file", || {
        fs::read_to_string(&file).is_ok_and(|text| text.contains(&last))
    });
    cluster.ctl(&["member", "remove", "n1", "--force", "--reason", "test", "--wait"]).done();
    cluster.wait_ended(0);
    client.store(1, b"without its list");

    fs::rename(&file, file.with_extension("aside")).unwrap();
    cluster.type_line(&format!("packmaster proxy reload {}", proxy.socket)).done();
    client.store(1, b"reloaded");
    wait_until(&cluster, "the file again", || file.exists());
    drop(proxy);
    let proxy = proxy_of_first(&mut cluster, &["--set", &setting]);
    proxy.followed(&cluster);
    assert_eq!(connect(proxy.address).load(1).unwrap(), holds(1, b"reloaded"));
    cluster.finish();
}

#[test]
fn a_reload_passes_on_commands_that_wait_for_a_node() {
    let mut cluster = Builder::default().nodes(1).start();
    let proxy = Proxy::start(&cluster, &[]);
    let mut committer = fill(proxy.address);
    let [mut syncer, mut loader, mut taker] = [(); 3].map(|()| connect(proxy.address));
    loader.sync().unwrap();
    committer.send(b"C").unwrap();
    assert_eq!(committer.receive().unwrap(), [0; 4]);
    cluster.kill(0);
    committer.send(&commit_data(&[(1, record(1, b"waited", &[]))])).unwrap();
    syncer.send(b"S").unwrap();
    loader.send(&[&b"L"[..], &2u64.to_be_bytes()].concat()).unwrap();
    taker.send(b"N").unwrap();
    // This one has never had a node.
    let fresh = Proxy::launch(&cluster, Command::new(packmaster()), &[]);
    let mut early = cluster.wait_for("a listener", |_| {
        Client::connect_silent(fresh.address).ok().filter(|_| !fresh.status().is_null())
    });
    early.send(b"S").unwrap();

    for proxy in [&proxy, &fresh, &proxy] {
        wait_until(&cluster, "a proxy without a node", || proxy.status()["ready"] == false);
        let reloaded =
            cluster.type_line(&format!("packmaster proxy reload {}", proxy.socket)).done();
        assert!(reloaded.stderr.contains("still not ready"), "{reloaded:?}");
    }
    cluster.launch(0);
    assert_eq!(committer.receive().unwrap(), *b"O");
    assert_eq!(loader.receive().unwrap(), *b"O");
    for client in [&mut syncer, &mut early] {
        // The commit may come before the sync, or after it.
        if client.receive().unwrap() != [0; 4] {
            assert_eq!(client.receive().unwrap(), 1u64.to_be_bytes());
        }
        client.sync().unwrap();
        assert_eq!(client.load(1).unwrap(), holds(1, b"waited"));
    }
    let oid = u64::from_be_bytes(taker.receive().unwrap());
    taker.store(oid, b"its own");
    cluster.finish();
}

#[test]
fn a_dead_proxy_gives_the_oid_of_the_root_back() {
    let cluster = Builder::default().nodes(1).start();
    let mut proxy = Proxy::start(&cluster, &[]);
    let mut first = connect(proxy.address);
    assert_eq!(
        (first.load(0).unwrap(), first.new_oids(1).unwrap()),
        (Loaded::NoSuchObject, vec![0])
    );
    proxy.child.kill().unwrap();
    wait_until(&cluster, "the root's oid", || {
        let mut next = connect(cluster.nodes[0].durus);
        next.load(0).unwrap() == Loaded::NoSuchObject && next.new_oids(1).unwrap() == [0]
    });
    cluster.finish();
}

#[test]
fn a_proxy_that_reaches_only_another_cluster_says_so_everywhere() {
    let mut cluster = Builder::default().nodes(1).start();
    let proxy = Proxy::start(&cluster, &["--set", "name=web1"]);
    let mut client = fill(proxy.address);
    let misnamed = Proxy::launch(&cluster, Command::new(packmaster()), &["--set", "cluster=other"]);
    restart_all(&mut cluster, "mv $d $d.own; find $(dirname $d) -name '*.created-*' -delete");
    assert!(client.is_closed_soon());
    for proxy in [&proxy, &misnamed] {
        wait_until(&cluster, "its status", || proxy.status()["other_cluster"] == true);
        assert!(Client::connect_silent(proxy.address).unwrap().is_closed_soon());
    }
    wait_until(&cluster, "the cluster's status", || {
        cluster.ctl(&["status"]).json()["proxies"]["of_other_cluster"][0] == "web1 (127.0.0.1)"
    });
    let table =
        cluster.type_line(&format!("packmaster ctl status --node {}", cluster.nodes[0].peer));
    assert!(table.stdout.contains("web1 (127.0.0.1) belongs to another cluster"), "{table:?}");

    restart_all(&mut cluster, "rm -r $d && mv $d.own $d");
    proxy.followed(&cluster);
    wait_until(&cluster, "its own cluster", || proxy.status()["other_cluster"] == false);
    assert_eq!(connect(proxy.address).load(1).unwrap(), holds(1, b"old"));
    cluster.finish();
}
