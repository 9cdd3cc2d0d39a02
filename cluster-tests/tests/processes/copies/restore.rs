//! `ctl restore`, seen by stock clients.

use cluster_tests::cluster::{Builder, Cluster};
use cluster_tests::proxy::Proxy;
use cluster_tests::stock_client::StockClient;
use serde_json::{Value, json};

use crate::support::standby::{Standby, put};

/// The number of the last commit.
pub fn seq(cluster: &Cluster) -> String {
    // Only the master is sure to know of a commit that was just acknowledged.
    let master = cluster.master();
    let level = cluster.wait_for("all nodes to have the last commit", |cluster| {
        cluster.try_status_of(master).ok().filter(|status| status.is_healthy() && status.is_level())
    });
    level.node(&cluster.nodes[master].name).committed_seq.to_string()
}

#[track_caller]
pub fn restore(cluster: &Cluster, state: &[&str]) -> Value {
    cluster.ctl(&[&["restore", "--yes"], state].concat()).done().json()
}

#[track_caller]
fn refused(cluster: &Cluster, words: &[&str], says: &str) {
    let answer = cluster.ctl(&[&["restore"], words].concat());
    assert!(answer.code == Some(1) && answer.stderr.contains(says), "{answer:?}");
}

fn state_on(cluster: &Cluster, node: usize) -> String {
    StockClient::connect(cluster.nodes[node].durus).state()
}

#[test]
fn clients_stay_and_see_the_earlier_state_and_the_restore_is_taken_back() {
    let cluster = Cluster::start();
    let proxy = Proxy::start(&cluster, &[]);
    let mut clients =
        [proxy.address, cluster.nodes[0].durus, cluster.nodes[1].durus].map(StockClient::connect);
    clients[0].commit("root['a'], root['b'] = Dict(n=1), Dict(n=1)");
    let good = seq(&cluster);
    clients[0].commit("root['a']['n'] = 2; del root['b']");
    clients[0].commit("root['c'] = Dict(n=1)");
    let (bad, before) = (seq(&cluster), "{'a': 2, 'c': 1}");
    clients.iter_mut().for_each(|client| assert_eq!(client.state(), before));

    let plan = cluster.ctl(&["restore", "--at-seq", &good, "--dry-run"]).done().json();
    assert_eq!(plan["commits_given_up"], 2);
    let changes = json!({"changed": 2, "removed": 1, "brought_back": 0});
    assert_eq!(plan["classes"], json!({"durus.persistent_dict.PersistentDict": changes}));
    refused(&cluster, &["--at-seq", &good], "--yes");
    refused(&cluster, &["--at-seq", "999", "--yes"], "there is no seq 999 yet");
    assert_eq!(clients[0].state(), before);

    let fetched = |cluster: &Cluster| {
        cluster.wait_level().nodes.iter().map(|node| node.rebases.base.wire_bytes).sum::<u64>()
    };
    restore(&cluster, &["--at-seq", &good]);
    assert_eq!(fetched(&cluster), 0);
    for client in &mut clients {
        assert!(client.run("root['a']['n'] += 1; c.commit()").ends_with("ConflictError"));
        assert_eq!(client.state(), "{'a': 1, 'b': 1}");
    }
    clients[0].commit("root['d'] = Dict(n=1)");
    assert!(seq(&cluster).parse::<u64>().unwrap() > bad.parse().unwrap());

    let history = cluster.ctl(&["history"]).done().stdout;
    let advice = history.split("to take this back: ").last().unwrap().split('"').next().unwrap();
    cluster.type_line(&format!("{advice} --yes")).done();
    clients.iter_mut().for_each(|client| assert_eq!(client.state(), before));
    cluster.wait_level();
    drop(proxy);
    cluster.finish();
}

#[test]
fn the_list_of_commits_leads_to_a_time() {
    let cluster = Builder::default().nodes(1).start();
    let mut client = StockClient::connect(cluster.nodes[0].durus);
    client.commit("root['a'] = Dict(n=1)");
    let good = seq(&cluster);
    let time = client.run(
        "import time, datetime; time.sleep(1); result = \
        datetime.datetime.now(datetime.timezone.utc).isoformat(); time.sleep(1)",
    );
    client.commit("root['b'] = Dict(n=2)");
    let listed = cluster.ctl(&["history", "--commits"]).done().stdout;
    assert!(listed.contains("PersistentDict"), "{listed}");
    assert_eq!(restore(&cluster, &["--at-time", &time])["seq"].to_string(), good);
    assert_eq!(client.state(), "{'a': 1}");
    let commits = cluster.ctl(&["history", "--commits"]).done().json()["commits"].take();
    let last = commits.as_array().unwrap().last().unwrap();
    assert_eq!(last["given_up"], true);
    assert!(
        cluster
            .ctl(&["undo", &last["seq"].to_string()])
            .stderr
            .contains("was discarded by a restore")
    );
    cluster.ctl(&["undo", &good]).done();
    assert_eq!(client.state(), "{}");
    cluster.finish();
}

#[test]
fn a_node_that_was_away_brings_no_commit_back() {
    let mut cluster = Cluster::start();
    let (master, away) = (cluster.master(), (cluster.master() + 1) % 3);
    let mut client = StockClient::connect(cluster.nodes[master].durus);
    client.commit("root['a'] = Dict(n=1)");
    let good = seq(&cluster);
    client.commit("root['a']['n'] = 2");
    cluster.wait_level();
    cluster.kill(away);
    client.commit("root['b'] = Dict(n=1)");
    restore(&cluster, &["--at-seq", &good]);
    client.commit("root['c'] = Dict(n=1)");
    cluster.launch(away);
    cluster.wait_level();
    assert_eq!(state_on(&cluster, away), "{'a': 1, 'c': 1}");
    cluster.finish();
}

#[test]
fn a_state_before_a_pack_disconnects_clients_only_if_an_oid_was_given_again() {
    let cluster = Builder::default().nodes(1).start();
    cluster.ctl(&["config", "set", "keep.generations", "5"]).done();
    let mut client = StockClient::connect(cluster.nodes[0].durus);
    client.commit("root['a'], root['b'] = Dict(n=1), Dict(n=1, all=[Dict() for _ in range(100)])");
    let (good, oid_of_b) = (seq(&cluster), client.run("result = root['b']._p_format_oid()"));
    let remove_b = |client: &mut StockClient| {
        client.commit("del root['b']");
        cluster.ctl(&["pack", "--wait"]).done();
    };
    remove_b(&mut client);
    restore(&cluster, &["--at-seq", &good]);
    assert_eq!(client.state(), "{'a': 1, 'b': 1}");
    client.commit("root['a']['all'] = [Dict(n=7) for _ in range(2000)]");
    assert_eq!(client.run("result = sum(map(len, root['b']['all']))"), "0");

    remove_b(&mut client);
    drop(client);
    let mut client = StockClient::connect(cluster.nodes[0].durus);
    // The restore has held back a whole block of oids. Those are holes now, and the lowest hole is given out last.
    client.commit("root['c'] = Dict(n=1, all=[Dict(n=7) for _ in range(20000)])");
    let is_given =
        format!("result = '{oid_of_b}' in [d._p_format_oid() for d in root['c']['all']]");
    assert_eq!(client.run(&is_given), "True");
    restore(&cluster, &["--at-seq", &good]);
    assert!(["ShortRead", "ConnectionResetError", "BrokenPipeError"].contains(&&*client.state()));
    assert_eq!(state_on(&cluster, 0), "{'a': 1, 'b': 1}");
    cluster.finish();
}

#[test]
fn a_proxy_that_has_oids_of_the_earlier_state_loses_only_the_client_that_holds_them() {
    let cluster = Builder::default().nodes(1).start();
    cluster.ctl(&["config", "set", "keep.generations", "5"]).done();
    let proxy = Proxy::start(&cluster, &[]);
    let mut reader = StockClient::connect(proxy.address);
    StockClient::connect(proxy.address)
        .commit("root['a'] = Dict(n=1, all=[Dict() for _ in range(5000)]); root['b'] = Dict(n=1)");
    let good = seq(&cluster);
    reader.commit("del root['a']");
    cluster.ctl(&["pack", "--wait"]).done();
    assert_eq!(reader.state(), "{'b': 1}");
    let mut holder = StockClient::connect(proxy.address);
    assert_eq!(holder.run("c.storage.new_oid()"), "done");
    restore(&cluster, &["--at-seq", &good]);
    assert_eq!(reader.state(), "{'a': 1, 'b': 1}");
    holder.run("c.abort(); root['c'] = Dict(n=7); c.commit()");
    StockClient::connect(proxy.address)
        .commit("root['d'] = Dict(all=[Dict(n=7) for _ in range(2000)])");
    assert_eq!(reader.run("c.abort(); result = sum(map(len, root['a']['all']))"), "0");
    drop(proxy);
    cluster.finish();
}

#[test]
fn a_backup_is_restored_and_so_is_a_file_of_stock_durus() {
    let (cluster, standby) = (Cluster::start(), Standby::new(None));
    let path = |name| standby.path(name).display().to_string();
    let n = |node: usize| StockClient::connect(cluster.nodes[node].durus).run("result = root['n']");
    put(cluster.nodes[0].durus, 1);
    cluster.ctl(&["backup", &path("friday.durus")]).done();
    put(cluster.nodes[0].durus, 2);
    assert_eq!(restore(&cluster, &["--from", &path("friday.durus")])["commits_given_up"], 1);
    assert_eq!(n(1), "1");

    standby.put("other.durus", 7);
    let whole = std::fs::read(path("other.durus")).unwrap();
    std::fs::write(path("short.durus"), &whole[..whole.len() - 3]).unwrap();
    refused(&cluster, &["--yes", "--from", &path("short.durus")], "short.durus");
    refused(&cluster, &["--yes", "--from", &path("missing.durus")], "missing.durus");
    restore(&cluster, &["--from", &path("other.durus")]);
    cluster.wait_level();
    (0..3).for_each(|node| assert_eq!(n(node), "7"));
    put(cluster.nodes[0].durus, 8);
    cluster.ctl(&["pack", "--wait"]).done();
    cluster.wait_level();
    cluster.finish();
}

#[test]
fn a_follower_and_its_archive_go_on() {
    let (cluster, standby) = (Builder::default().nodes(1).start(), Standby::new(None));
    let node = &cluster.nodes[0];
    put(node.durus, 1);
    let good = seq(&cluster);
    put(node.durus, 2);
    let bad = seq(&cluster);
    let _follower = standby
        .follow(&format!("-s node:{} --archive archive --archive-every 100ms", node.peer), &[]);
    standby.wait_same(&node.file());
    restore(&cluster, &["--at-seq", &good]);
    standby.wait_same(&node.file());
    assert_eq!(standby.n("replica.durus"), 1);
    put(node.durus, 3);
    let last =
        format!("packmaster replicate -s archive:archive -d last.durus --at-seq {}", seq(&cluster));
    standby.wait_for("the archive", || standby.run(&last).code == Some(0));
    assert_eq!(standby.n("last.durus"), 3);
    assert_eq!(standby.restored("archive", &format!("--at-seq {bad}")), 2);
    standby.run("packmaster archive verify archive").done();
    cluster.finish();
}

/// The command that confirms the restore of this state.
fn advised_restore(cluster: &Cluster, state: &str) -> String {
    let answer = cluster.type_line(&format!("packmaster ctl restore {state} </dev/null"));
    let line = answer.stderr.lines().find_map(|line| line.strip_prefix("next: "));
    line.unwrap_or_else(|| panic!("{answer:?}")).to_owned()
}

#[test]
fn the_advised_command_restores_the_state_that_was_shown_and_only_in_its_cluster() {
    let cluster = Builder::default().nodes(1).start();
    let mut client = StockClient::connect(cluster.nodes[0].durus);
    client.commit("root['a'] = Dict(n=1)");
    let good = seq(&cluster);
    let [copy, archive] = ["copy.durus", "archive"].map(|name| cluster.dir().join(name));
    let [copy, archive] = [copy.display(), archive.display()];
    let peer = cluster.nodes[0].peer;
    let update = format!("packmaster replicate --node {peer} -d {copy} --archive {archive}");
    cluster.type_line(&update).done();
    let time = humantime::format_rfc3339_micros(std::time::SystemTime::now());
    client.commit("root['a']['n'] = 2");
    let states =
        [format!("--at-time={time}"), format!("--from {copy}"), format!("--from {archive}")];
    let lines = states.map(|state| advised_restore(&cluster, &state));
    cluster.type_line(&update).done();

    for line in &lines {
        assert!(
            line.contains(&format!(" --at-seq {good} ")) && !line.contains("--at-time"),
            "{line}"
        );
        StockClient::connect(cluster.nodes[0].durus).commit("root['a']['n'] = 3");
        let elsewhere = cluster.type_line(&line.replace("--cluster-id=", "--cluster-id=0123"));
        assert!(elsewhere.code == Some(1) && elsewhere.stderr.contains("the right cluster"));
        assert_eq!(state_on(&cluster, 0), "{'a': 3}");
        cluster.type_line(line).done();
        assert_eq!(state_on(&cluster, 0), "{'a': 1}", "{line}");
    }
    cluster.finish();
}
