//! `packmaster proxy`. Its histories are checked in `real_faults.rs` and `simulation`, and stock Durus's own tests use
//! it in `stock_suite.rs`.

use std::io::{Read, Write};
use std::net::SocketAddr;
use std::process::Command;
use std::time::Duration;

use cluster_tests::binary::packmaster;
use cluster_tests::client::{Busy, Client, Committed, Loaded, commit_data, connect_tcp, record};
use cluster_tests::cluster::{Builder, Certificates, Cluster};
use cluster_tests::permit;
use cluster_tests::ports::{Ports, allow_connections};
use cluster_tests::proxy::Proxy;
use packmaster_proto::control::Hello;
use packmaster_server::net::frame;
use packmaster_server::security::Role;
use rustix::process::{Pid, Signal, kill_process};
use serde_json::{Value, json};

use crate::support::common::connect;

/// Creates the objects 0 to 9. The root refers to all but the last one.
fn fill(to: SocketAddr) -> Client {
    let mut client = connect(to);
    let oids = client.new_oids(10).unwrap();
    let object =
        |oid: &u64| (*oid, record(*oid, b"old", if *oid == 0 { &oids[1..9] } else { &[] }));
    assert_eq!(client.commit(&Vec::from_iter(oids.iter().map(object))).unwrap(), Committed::Yes);
    client
}

fn page(from: SocketAddr, path: &str) -> String {
    let (mut stream, mut text) = (connect_tcp(from).unwrap(), String::new());
    write!(stream, "GET {path} HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n").unwrap();
    stream.read_to_string(&mut text).unwrap();
    text
}

fn send(stream: &mut impl Write, message: &impl prost::Message) {
    let mut bytes = bytes::BytesMut::new();
    frame::encode(message, &mut bytes);
    stream.write_all(&bytes).unwrap();
}

fn greet_as_proxy(stream: &mut (impl Read + Write)) -> Hello {
    send(stream, &Hello { proxy: true, ..packmaster_core::versions::hello() });
    let mut len = [0; 4];
    stream.read_exact(&mut len).unwrap();
    let mut answer = vec![0; u32::from_be_bytes(len) as usize];
    stream.read_exact(&mut answer).unwrap();
    frame::decode("hello", answer.into()).unwrap()
}

fn wait_until(cluster: &Cluster, what: &str, mut is_so: impl FnMut() -> bool) {
    cluster.wait_for(what, |_| is_so().then_some(()));
}

fn proxies(cluster: &Cluster) -> Value {
    cluster.ctl(&["status"]).json()["proxies"].take()
}

#[test]
fn answers_across_a_kill_equal_those_of_a_node_that_lived() {
    let mut cluster = Cluster::start();
    let proxy = Proxy::start(&cluster, &[]);
    let master = cluster.master();
    let victim = cluster.wait_for("a slave", |cluster| {
        Some(proxy.followed(cluster)).filter(|node| *node != master)
    });
    let lives = cluster.nodes[master].durus;
    let mut writer = fill(lives);
    let mut both = [connect(proxy.address), connect(lives)];
    let oids = both.each_mut().map(|client| {
        client.load_all(&[1, 2, 3]).unwrap();
        client.new_oids(1).unwrap()[0]
    });
    // The node dies without having passed these changes on.
    cluster.stop(victim);
    [1, 4].into_iter().for_each(|oid| writer.store(oid, b"new"));
    cluster.kill(victim);
    writer.store(2, b"new");
    connect(proxy.address).sync().unwrap();

    let [proxied, direct] = both.each_mut().map(|client| {
        let loads =
            |client: &mut Client| [1, 2, 3, 4, 5, 1 << 40].map(|oid| client.load(oid).unwrap());
        (loads(client), client.sync().unwrap(), client.sync().unwrap(), loads(client))
    });
    assert_eq!(proxied, direct);
    assert_eq!((&direct.0[0], &direct.1[..]), (&Loaded::Invalid, &[1, 2, 4][..]));
    both[0].store(oids[0], b"its oid is still its own");
    cluster.finish();
}

#[test]
fn clients_stay_through_a_restart_of_all_nodes_and_through_packs_that_the_proxy_has_missed() {
    let mut cluster = Cluster::start();
    let proxy = Proxy::start(&cluster, &[]);
    let mut client = fill(proxy.address);
    client.load_all(&[1, 9]).unwrap();
    (0..3).for_each(|node| cluster.kill(node));
    client.send(b"C").unwrap();
    assert_eq!(client.receive().unwrap(), [0; 4]);
    client.send(&commit_data(&[(2, record(2, b"waited", &[]))])).unwrap();
    wait_until(&cluster, "a proxy that is not ready", || {
        page(proxy.http, "/ready").starts_with("HTTP/1.1 503")
    });
    (0..3).for_each(|node| cluster.launch(node));
    assert_eq!(client.receive().unwrap(), *b"O");

    proxy.signal(Signal::STOP);
    wait_until(&cluster, "a silent proxy", || proxies(&cluster)["silent"] == 1);
    (0..3).for_each(|node| cluster.kill(node));
    (0..3).for_each(|node| cluster.launch(node));
    cluster.wait_healthy();
    connect(cluster.nodes[0].durus).store(1, b"new");
    for _ in 0..2 {
        cluster.ctl(&["pack", "--wait"]).done();
        cluster.wait_level();
    }
    assert!(
        !connect(cluster.nodes[0].durus).new_oids(255).unwrap().contains(&9),
        "a client still knows the old object"
    );
    proxy.signal(Signal::CONT);
    assert_eq!(client.sync().unwrap(), Vec::from_iter(0..10));
    assert_eq!(
        [1, 9].map(|oid| client.load(oid).unwrap()),
        [Loaded::Record(record(1, b"new", &[])), Loaded::NoSuchObject]
    );
    cluster.finish();
}

#[test]
#[ignore = "the long run"]
fn long_run_thousands_of_clients_share_one_link_one_load_and_one_block_of_oids() {
    permit::take();
    allow_connections(5000);
    let cluster = Builder::default().nodes(1).set("limits.clients_max=1").start();
    let proxy = Proxy::start(&cluster, &["--set", "name=web1"]);
    fill(proxy.address);
    for _ in 0..300 {
        assert!(connect(proxy.address).new_oids(32).unwrap()[31] < 10 + 1024);
    }
    let mut idle = Vec::from_iter((0..5000).map(|_| connect(proxy.address)));
    idle.iter_mut().for_each(|client| _ = client.load_all(&[1]).unwrap());
    assert!(proxy.resident_bytes() < 300 << 20);

    let web1 = json!({"name": "web1 (127.0.0.1)", "node": "n1", "clients": 5000, "certificate": null,
        "reaches": ["n1"]});
    let wanted = json!({"connected": [web1], "silent": 0});
    wait_until(&cluster, "the proxy in the status", || proxies(&cluster) == wanted);
    for text in
        [cluster.type_line("packmaster ctl status --all").stdout, page(cluster.nodes[0].http, "/")]
    {
        assert!(text.contains("follows n1, 5000 clients"), "{text}");
    }
    let metrics = page(proxy.http, "/metrics");
    assert!(
        metrics.contains("cache_hits_total 4999\n") && metrics.contains("cache_misses_total 1\n"),
        "{metrics}"
    );
    for name in metrics
        .lines()
        .filter(|it| it.starts_with("packmaster_proxy"))
        .filter_map(|it| it.split([' ', '{']).next())
    {
        assert!(
            include_str!("../../../../deploy/guides/monitor.md").contains(name),
            "{name} is not documented"
        );
    }
    cluster.finish();
}

#[test]
fn listeners_have_their_rules_and_the_limits_of_the_node_apply_too() {
    let cluster = Builder::default().nodes(1).set("limits.objects_per_transaction_max=10").start();
    let ports = Ports::reserve();
    let [reads, closed, passed] =
        [0, 1, 2].map(|nth| SocketAddr::from(([127, 0, 0, 1], ports.port(nth))));
    let config = cluster.dir().join("proxy.toml");
    let rules = format!(
        "[[listener]]\naddress = '{reads}'\nread_only = true\n[[listener]]\naddress = '{closed}'\nallow = '10.0.0.0/8'"
    );
    std::fs::write(&config, include_str!("../../../../deploy/proxy.toml").to_owned() + &rules)
        .unwrap();
    let mut proxy = Proxy::launch(
        &cluster,
        crate::clients::listeners::activated(&[passed.to_string()]),
        &["--config", config.to_str().unwrap()],
    );
    proxy.listener = passed.to_string();
    proxy.followed(&cluster);
    let mut owner = fill(passed);
    assert!(Client::connect(closed).is_err());
    let mut reader = connect(reads);
    reader.load_all(&[1]).unwrap();
    assert!(reader.commit(&[(1, record(1, b"no", &[]))]).is_err());

    let objects = Vec::from_iter(
        owner.new_oids(11).unwrap().into_iter().map(|oid| (oid, record(oid, b"", &[]))),
    );
    assert!(connect(passed).commit(&objects[..1]).is_err(), "the oid is another client's");
    assert_eq!(owner.commit(&objects[..1]).unwrap(), Committed::Yes);
    assert!(owner.commit(&objects).is_err());
    wait_until(&cluster, "the reason", || {
        proxy.log_text().contains("objects_per_transaction_max of node n1")
    });
    cluster.finish();
}

#[test]
fn only_the_certificate_of_a_proxy_is_let_in_and_it_allows_nothing_else() {
    let mut cluster = Builder::default().tls().start();
    let certs = Certificates::open(&cluster.dir().join("certs"));
    let plain = Proxy::launch(&cluster, Command::new(packmaster()), &[]);
    wait_until(&cluster, "the reason", || {
        plain.status()["nodes"][0]["error"].to_string().contains("packmaster cert proxy NAME")
    });

    let own = certs.issue(Role::Proxy, "web1");
    let proxy = Proxy::start(&cluster, &["--tls", own.to_str().unwrap()]);
    let (mut client, large) =
        (fill(proxy.address), Vec::from_iter((0..20_000_000u32).map(|it| (it % 251) as u8)));
    client.store(1, &large);
    cluster.kill(proxy.followed(&cluster));
    assert!(client.load_all(&[1, 1]).unwrap() == [(); 2].map(|()| record(1, &large, &[])));

    // The proxy itself would not even start with these.
    let node = cluster.nodes[cluster.running()[0]].peer;
    for role in [Role::Client, Role::Viewer, Role::Admin, Role::Proxy] {
        let credentials =
            packmaster_server::security::Credentials::load(Some(&certs.issue(role, "eve")))
                .unwrap();
        let mut stream = credentials.connect("", connect_tcp(node).unwrap()).unwrap();
        assert_eq!(greet_as_proxy(&mut stream).refused.is_empty(), role == Role::Proxy, "{role:?}");
    }
    cluster.certificate = Some(own);
    assert!(cluster.try_status().unwrap_err().contains("not of an administrator"));
    cluster.finish();
}

#[test]
fn a_draining_proxy_frees_its_address_keeps_its_clients_and_then_leaves_the_cluster() {
    let cluster = Builder::default().nodes(1).start();
    let mut old = Proxy::start(&cluster, &["--set", "drain=1h"]);
    let mut stays = fill(old.address);
    old.signal(Signal::TERM);
    wait_until(&cluster, "the address to be free", || connect_tcp(old.address).is_err());
    let mut new =
        Proxy::start(&cluster, &["--listen", &old.address.to_string(), "--set", "drain=0s"]);
    stays.store(1, b"still served");
    drop(stays);
    assert!(cluster.wait_for("the old proxy to end", |_| old.child.try_wait().unwrap()).success());

    let [mut idle, mut commits] = [(); 2].map(|()| connect(old.address));
    commits.send(b"C").unwrap();
    assert_eq!(commits.receive().unwrap(), [0; 4]);
    new.signal(Signal::TERM);
    assert!(idle.is_closed_soon());
    commits.send(&commit_data(&[(1, record(1, b"last", &[]))])).unwrap();
    assert_eq!(commits.receive().unwrap(), *b"O");
    assert!(cluster.wait_for("the new proxy to end", |_| new.child.try_wait().unwrap()).success());
    let none = json!({"connected": [], "silent": 0});
    wait_until(&cluster, "a status without proxies", || proxies(&cluster) == none);
    cluster.finish();
}

#[test]
fn a_proxy_leaves_the_cluster_although_a_client_never_finishes_its_commit() {
    let cluster = Builder::default().nodes(1).start();
    let mut proxy = Proxy::start(&cluster, &["--set", "drain=0s"]);
    let mut stuck = fill(proxy.address);
    stuck.send(b"C").unwrap();
    assert_eq!(stuck.receive().unwrap(), [0; 4]);
    proxy.signal(Signal::TERM);
    assert!(cluster.wait_for("the proxy to end", |_| proxy.child.try_wait().unwrap()).success());
    let none = json!({"connected": [], "silent": 0});
    wait_until(&cluster, "a status without proxies", || proxies(&cluster) == none);
    cluster.finish();
}

#[test]
fn a_reload_changes_program_and_configuration_and_keeps_every_session() {
    let cluster = Builder::default().nodes(1).start();
    let [program, newer, config] =
        ["program", "newer", "proxy.toml"].map(|name| cluster.dir().join(name));
    std::os::unix::fs::symlink(packmaster(), &program).unwrap();
    std::fs::write(&config, "").unwrap();
    let proxy =
        Proxy::launch(&cluster, Command::new(&program), &["--config", config.to_str().unwrap()]);
    proxy.followed(&cluster);
    let (to, reload) = (proxy.address, format!("packmaster proxy reload {}", proxy.socket));
    let mut writer = fill(to);
    let mut readers = Vec::from_iter((0..300).map(|_| connect(to)));
    readers.iter_mut().for_each(|it| _ = it.load_all(&[1]).unwrap());
    writer.store(1, b"new");
    let visitors = Busy::start([move || _ = connect(to).load_all(&[2]).unwrap()]);

    for (text, why) in [
        ("cachee = 0", "unknown field"),
        ("cluster = 'other'", "would reach no node"),
        ("[[listener]]\naddress = '@other'", "needs a restart"),
    ] {
        std::fs::write(&config, text).unwrap();
        let refused = cluster.type_line(&reload);
        assert!(refused.code == Some(1) && refused.stderr.contains(why), "{refused:?}");
    }
    std::fs::write(&config, "name = 'second'\nlimits.command_max = '1min'").unwrap();
    let install = format!(
        "cp {} {1} && ln -sf {1} {2}",
        packmaster().display(),
        newer.display(),
        program.display()
    );
    cluster.type_line(&install).done();
    cluster.type_line(&reload).done();
    assert_eq!(
        std::fs::read_link(format!("/proc/{}/exe", proxy.child.id())).unwrap(),
        newer.canonicalize().unwrap()
    );
    assert_eq!(proxy.status()["name"], "second");

    let oid = writer.new_oids(1).unwrap()[0];
    let data = commit_data(&[(oid, record(oid, b"in two parts", &[]))]);
    writer.send(&[b"C", &data[..10]].concat()).unwrap();
    cluster.type_line(&reload).done();
    writer.send(&data[10..]).unwrap();
    assert_eq!(writer.receive().unwrap(), *b"\0\0\0\0O");
    for reader in &mut readers {
        assert_eq!(
            (reader.load(1).unwrap(), reader.sync().unwrap()),
            (Loaded::Invalid, vec![1, oid])
        );
    }
    visitors.finish();
    std::fs::write(&config, "limits.clients_max = 5").unwrap();
    (0..2).for_each(|_| _ = cluster.type_line(&reload).done());
    readers.iter_mut().for_each(|it| _ = it.sync().unwrap());
    assert!(Client::connect(to).is_err());
    cluster.finish();
}

#[test]
fn signals_during_a_reload_do_not_end_the_proxy() {
    let cluster = Builder::default().nodes(1).start();
    let mut proxy = Proxy::start(&cluster, &[]);
    let (mut client, pid) = (fill(proxy.address), Pid::from_child(&proxy.child));
    let hangups = Busy::start([move || {
        kill_process(pid, Signal::HUP).unwrap();
        std::thread::sleep(Duration::from_millis(1));
    }]);
    for _ in 0..5 {
        cluster.type_line(&format!("packmaster proxy reload {}", proxy.socket)).done();
        client.store(1, b"still served");
    }
    hangups.finish();
    drop(client);
    proxy.signal(Signal::TERM);
    assert!(cluster.wait_for("the proxy to end", |_| proxy.child.try_wait().unwrap()).success());
    cluster.finish();
}

#[test]
fn top_names_the_proxy_and_the_object_of_its_conflicts() {
    let cluster = Builder::default().nodes(1).start();
    let proxy = Proxy::start(&cluster, &["--set", "name=web1"]);
    let (mut writer, mut reader) = (fill(proxy.address), connect(proxy.address));
    let busy = Busy::start([move || {
        reader.sync().unwrap();
        reader.load_all(&[7]).unwrap();
        writer.store(7, b"hot");
        assert_eq!(reader.load(7).unwrap(), Loaded::Invalid);
    }]);
    let top = cluster.ctl(&["top"]).json();
    busy.finish();
    let (node, hottest) = (&top["nodes"][0], &top["objects"][0]);
    let rows = node["clients"].as_array().unwrap();
    let writes = |row: &&serde_json::Value| row["counts"]["commits"] == node["total"]["commits"];
    assert!(
        node["connected"] == 2 && rows.len() == 2 && rows.iter().filter(writes).count() == 1,
        "{top}"
    );
    assert!(rows.iter().all(|row| row["proxy"] == "web1 (127.0.0.1)"), "{top}");
    assert!(
        hottest["oid"] == 7
            && hottest["counts"] == node["total"]
            && node["total"]["conflicts"] != 0,
        "{top}"
    );
    cluster.finish();
}

#[test]
fn a_proxy_cannot_take_the_id_of_a_node() {
    use packmaster_proto::proxy::link_message::Kind;
    use packmaster_proto::proxy::{Follow, LinkMessage};
    let cluster = Builder::default().nodes(1).start();
    let mut stream = connect_tcp(cluster.nodes[0].peer).unwrap();
    let follow = Follow { proxy: greet_as_proxy(&mut stream).boot, ..Follow::default() };
    send(
        &mut stream,
        &LinkMessage { incarnation: 1, arrival: None, kind: Some(Kind::Follow(follow)) },
    );
    wait_until(&cluster, "the refusal", || {
        cluster.nodes[0].log_text().contains("no proxy sends here")
    });
    cluster.finish();
}
