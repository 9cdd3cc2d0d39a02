//! The setting `durability` with real processes. With `all`, commits wait for every node, and the status says for
//! which. With `local` they wait for no other node, and transactions that are lost because of it are counted, named and
//! kept.

use std::assert_matches;
use std::sync::mpsc::{self, Receiver, RecvTimeoutError};
use std::thread;
use std::time::Duration;

use cluster_tests::client::{Client, Committed, Loaded, record};
use cluster_tests::cluster::Cluster;
use cluster_tests::wait::LIMIT;

/// A commit that is not acknowledged within this time is waiting for a node.
const WAITS: Duration = Duration::from_millis(1500);

/// Commits in another thread, which sends the client back when the commit is acknowledged.
fn commit_aside(mut client: Client, oid: u64, data: &'static [u8]) -> Receiver<Client> {
    let (said, heard) = mpsc::channel();
    thread::spawn(move || {
        let committed = client.commit(&[(oid, record(oid, data, &[]))]);
        assert_matches!(committed, Ok(Committed::Yes), "the commit of {oid}");
        _ = said.send(client);
    });
    heard
}

/// A client of this node. Creates the root if there is none.
fn client_with_root(cluster: &Cluster, node: usize) -> Client {
    let mut client = Client::connect(cluster.nodes[node].durus).unwrap();
    client.sync().unwrap();
    if let Loaded::NoSuchObject = client.load(0).unwrap() {
        client.new_oids(1).unwrap();
        client.commit(&[(0, record(0, b"first", &[]))]).unwrap();
    }
    client
}

/// Changes the setting, and waits until the master uses it.
fn set_durability(cluster: &Cluster, master: usize, value: &str) {
    cluster.ctl(&["config", "set", "durability", value]).done();
    cluster.wait_for("the setting", |cluster| {
        (cluster.try_status_of(master).ok()?.durability == value).then_some(())
    });
}

#[test]
fn with_durability_all_commits_wait_for_a_frozen_slave() {
    let mut cluster = Cluster::start();
    let master = cluster.wait_healthy().master.expect("there is a master");
    let master = cluster.index(&master);
    let (stopped, slave) = ((master + 1) % 3, (master + 2) % 3);
    let client = client_with_root(&cluster, master);
    set_durability(&cluster, master, "all");
    let client = commit_aside(client, 0, b"all there")
        .recv_timeout(LIMIT)
        .expect("a commit with all nodes running");

    cluster.stop(stopped);
    let waits = commit_aside(client, 0, b"waits");
    assert_eq!(waits.recv_timeout(WAITS).err(), Some(RecvTimeoutError::Timeout));
    // A client of the other slave can read meanwhile.
    let mut reader = Client::connect(cluster.nodes[slave].durus).unwrap();
    reader.sync().unwrap();
    assert_matches!(reader.load(0).unwrap(), Loaded::Record(_), "another client cannot read");
    let name = cluster.nodes[stopped].name.clone();
    let status = cluster.wait_for("the status to say for which node commits wait", |cluster| {
        let status = cluster.try_status().ok()?;
        status.summary.contains(&format!("Commits wait for {name}")).then_some(status)
    });
    assert!(status.summary.contains("durability is all"), "{}", status.summary);
    let typed = "packmaster ctl config set durability majority";
    assert!(status.next.iter().any(|next| next.starts_with(typed)), "{:?}", status.next);

    cluster.cont(stopped);
    let client =
        waits.recv_timeout(LIMIT).expect("the commit is acknowledged when the slave continues");
    // Changing the setting also releases what waits.
    cluster.stop(stopped);
    let waits = commit_aside(client, 0, b"released");
    assert_eq!(waits.recv_timeout(WAITS).err(), Some(RecvTimeoutError::Timeout));
    set_durability(&cluster, master, "majority");
    waits.recv_timeout(LIMIT).expect("the commit is acknowledged when the setting changes");
    cluster.cont(stopped);
    cluster.wait_level();
    cluster.finish();
}

#[test]
fn with_durability_local_lost_commits_are_counted_named_and_kept() {
    let mut cluster = Cluster::start();
    let master = cluster.wait_healthy().master.expect("there is a master");
    let master = cluster.index(&master);
    let slaves = [(master + 1) % 3, (master + 2) % 3];
    let mut client = client_with_root(&cluster, master);
    set_durability(&cluster, master, "local");
    client.commit(&[(0, record(0, b"everywhere", &[]))]).unwrap();
    cluster.wait_level();

    // The slaves are killed and not frozen, since a frozen process would still receive what is in its sockets.
    slaves.iter().for_each(|slave| cluster.kill(*slave));
    for data in [&b"alone 1"[..], b"alone 2", b"alone 3"] {
        let committed = client.commit(&[(0, record(0, data, &[]))]);
        assert_matches!(committed, Ok(Committed::Yes), "the master alone must acknowledge this");
    }
    assert_matches!(client.load(0).unwrap(), Loaded::Record(_));
    let told = cluster.ctl(&["status"]).json();
    assert_eq!(told["durability_now"]["only_on_master"], 3, "{told:#}");
    cluster.kill(master);
    slaves.iter().for_each(|slave| cluster.launch(*slave));
    assert!(client.sync().is_err(), "the client's node is dead");

    let new = cluster.master();
    let mut reader = Client::connect(cluster.nodes[new].durus).unwrap();
    reader.sync().unwrap();
    let Loaded::Record(found) = reader.load(0).unwrap() else { panic!("there is no root") };
    assert!(found.windows(10).any(|bytes| bytes == b"everywhere"), "{found:?}");
    reader.commit(&[(0, record(0, b"afterwards", &[]))]).unwrap();
    let told = cluster.wait_for("the possible loss in status", |cluster| {
        let told = cluster.ctl(&["status"]).json();
        told["problems"].to_string().contains("transactions_maybe_lost").then_some(told)
    });
    assert_eq!(
        told["durability_now"]["possible_losses"][0]["node"],
        cluster.nodes[master].name.as_str()
    );

    cluster.launch(master);
    let told = cluster.wait_for("the loss in status", |cluster| {
        let told = cluster.ctl(&["status"]).json();
        (told["durability_now"]["lost_transactions"] == 3).then_some(told)
    });
    let lost = &told["durability_now"]["losses"][0];
    assert_eq!(lost["node"], cluster.nodes[master].name.as_str());
    assert_eq!(lost["transactions"], 3);
    let kept = cluster.nodes[master].data.join(lost["kept"].as_str().unwrap());
    let kept = std::fs::read(kept).expect("read the file that the status names");
    assert!(kept.windows(7).any(|bytes| bytes == b"alone 3"), "the file lacks a lost transaction");
    assert!(told["summary"].as_str().unwrap().contains("LOST"), "{told:#}");
    let history = cluster.ctl(&["history"]).json();
    let decisions = history["decisions"].as_array().unwrap();
    assert!(decisions.iter().any(|decision| decision["what"] == "transactions lost"));
    // The loss is counted only once, also after a restart.
    cluster.terminate(master);
    cluster.launch(master);
    cluster.wait_healthy_at(master);
    cluster.wait_level();
    let told = cluster.ctl(&["status"]).json();
    assert_eq!(told["durability_now"]["lost_transactions"], 3);
    assert_eq!(told["durability_now"]["possible_losses"], serde_json::json!([]));
    what_was_cut_off_comes_back(&cluster, master);
    cluster.finish();
}

/// Uses only the commands for orphans: they must name the node, list the lost transactions, and export the database as
/// it was with them.
fn what_was_cut_off_comes_back(cluster: &Cluster, node: usize) {
    let listed = cluster.ctl(&["orphans", "list"]).json();
    let all = listed["orphans"].as_array().expect("the orphans are a list");
    let cut = |orphan: &&serde_json::Value| {
        orphan["what"].as_str().is_some_and(|it| it.contains("cut off for"))
    };
    let orphan = all.iter().find(cut).expect("there is an orphan with the lost transactions");
    assert_eq!(orphan["node"], cluster.nodes[node].name.as_str(), "{listed:#}");
    let name = orphan["name"].as_str().expect("an orphan has a name");
    let shown = cluster.ctl(&["orphans", "show", name]).json();
    let commits = shown["transactions"].as_array().expect("the transactions are a list");
    assert_eq!(commits.len(), 3, "{shown:#}");
    assert_eq!(commits[2]["objects"][0][0], 0, "{shown:#}");
    let file = cluster.dir().join("then.durus");
    cluster.ctl(&["orphans", "export", name, file.to_str().expect("a path in UTF-8")]).done();
    let tip = packmaster_sim::chaincheck::check_file(&file).tip().clone();
    assert_eq!(
        (tip.seq, &tip.oids[..]),
        (commits[2]["seq"].as_u64().expect("a transaction has a seq"), &[0][..])
    );
    let bytes = std::fs::read(&file).expect("read the exported file");
    assert!(bytes.ends_with(&bytes[tip.start..tip.end]));
    assert!(bytes[tip.start..].windows(7).any(|part| part == b"alone 3"));
    let again = cluster.ctl(&["orphans", "export", name, file.to_str().expect("a path in UTF-8")]);
    assert!(again.code == Some(1) && again.stderr.contains("already exists"), "{again:?}");
}
