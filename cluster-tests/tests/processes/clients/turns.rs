//! Conflicts that a stock server would spare its clients, waits for turns, and snapshot reads.

use std::assert_matches;
use std::time::Duration;

use cluster_tests::client::{Client, Committed, Loaded, commit_data, record};
use cluster_tests::cluster::{Builder, Cluster};
use cluster_tests::proxy::Proxy;
use cluster_tests::stock_client::StockClient;
use cluster_tests::wait::LONG_LIMIT;
use cluster_tests::{permit, python};
use rustix::process::Signal;
use serde_json::json;

#[test]
fn the_only_node_refuses_no_commit_for_an_object_that_it_has_not_used() {
    let cluster = Builder::default().nodes(1).start();
    let address = cluster.nodes[0].durus.to_string();
    let outcome = python::run("turns.py", &["writers", &address, "--computed"]);
    assert_eq!(outcome["refused"], 0, "{outcome}");
    cluster.finish();
}

/// The guide promises this to clients that need less than 30 ms between the two steps of a commit. A busy machine makes
/// some commits take longer, and those do not count among the 3,000.
#[test]
#[ignore = "the long run"]
fn long_run_proxies_refuse_fewer_than_one_commit_in_a_hundred() {
    permit::take();
    let cluster = Cluster::start();
    let proxies = [(); 2].map(|()| Proxy::start(&cluster, &[]));
    let [first, second] = proxies.each_ref().map(|proxy| proxy.address.to_string());
    let outcome = python::run_within(
        "turns.py",
        &["writers", &first, &second, "--commits=500", "--turn=0.03"],
        LONG_LIMIT,
    );
    println!("{outcome}");
    assert!(outcome["refused"].as_u64().unwrap() < 30, "{outcome}");
    drop(proxies);
    cluster.finish();
}

#[test]
fn a_client_that_stalls_in_its_turn_is_passed_over_and_then_checked() {
    let cluster = Builder::default().nodes(1).start();
    let [mut stalled, mut other] =
        [(); 2].map(|()| Client::connect(cluster.nodes[0].durus).unwrap());
    other.new_oids(1).unwrap();
    other.store(0, b"first");
    stalled.sync().unwrap();
    assert_matches!(stalled.load(0).unwrap(), Loaded::Record(_));
    stalled.send(b"C").unwrap();
    assert_eq!(stalled.receive::<4>().unwrap(), [0; 4]);
    let outcome = other.commit(&[(0, record(0, b"in between", &[]))]).unwrap();
    assert_eq!(outcome, Committed::Yes);
    stalled.send(&commit_data(&[(0, record(0, b"late", &[]))])).unwrap();
    assert_eq!(&stalled.receive::<1>().unwrap(), b"I");
    cluster.finish();
}

/// Lets a job earn a turn of about 20 s for `root['hot']`, and begin it. The last two failures have short turns.
pub fn begin_long_turn(job: &mut StockClient, rival: &mut StockClient) {
    job.commit("import time; root.update(hot=Dict(n=0))");
    for seconds in [0.0, 0.6, 0.6, 10.0] {
        assert_eq!(
            job.run(&format!("c.abort(); root['hot']['n'] += 1; time.sleep({seconds})")),
            "done"
        );
        rival.commit("root['hot']['n'] += 1");
        assert_eq!(job.run("c.commit()"), "WriteConflictError");
    }
    assert_eq!(job.run("c.abort(); root['hot']['n'] += 1"), "done");
}

#[test]
fn only_a_rival_waits_for_a_turn_and_the_status_names_the_client() {
    let cluster = Builder::default().nodes(1).start();
    let address = cluster.nodes[0].durus;
    let [mut job, mut rival, mut bystander] = [(); 3].map(|()| StockClient::connect(address));
    bystander.commit("root['own'] = Dict(n=0)");
    begin_long_turn(&mut job, &mut rival);
    let address = job.run("result = '%s:%d, ' % c.storage.s.getsockname()");
    std::thread::scope(|scope| {
        let waiting = scope.spawn(|| rival.run("c.abort(); root['hot']['n'] += 1; c.commit()"));
        let name = cluster.wait_for("the status to name the job", |cluster| {
            let status = cluster.ctl(&["status"]).json();
            let mut problems = status["problems"].as_array()?.iter();
            let name = problems.find(|it| it["code"] == "turn_awaited")?["subject"].as_str()?;
            let metric = "packmaster_turn_wait_seconds_total{turn=\"transaction\"}";
            cluster.metric(0, metric).filter(|seconds| *seconds >= 1)?;
            name.starts_with(&address).then(|| name.to_owned())
        });
        let top = cluster.ctl(&["top", "--for", "200ms"]).json();
        assert_eq!(top["awaited_clients"][0]["client"], name, "{top}");
        let waiter = &top["waiting_clients"][0];
        assert_eq!([&waiter["waits_for"], &waiter["awaited_client"]], ["turn", &name], "{top}");
        bystander.commit("root['own']['n'] += 1");
        assert!(!waiting.is_finished(), "the turn has ended before the bystander's commit");
        assert_eq!(job.run("c.commit()"), "done");
        assert_eq!(waiting.join().unwrap(), "WriteConflictError");
    });
    cluster.finish();
}

#[test]
fn an_attempt_begins_without_a_turn_when_turns_have_used_up_their_share() {
    let cluster = Builder::default().nodes(1).start();
    let proxy = Proxy::start(&cluster, &[]);
    let [mut job, mut rival] = [(); 2].map(|()| StockClient::connect(proxy.address));
    begin_long_turn(&mut job, &mut rival);
    std::thread::scope(|scope| {
        let waiting = scope.spawn(|| rival.run("c.abort(); root['hot']['n'] += 1; c.commit()"));
        cluster.wait_for("the rival to have waited for 8 s", |cluster| {
            let metric = "packmaster_turn_wait_seconds_total{turn=\"transaction\"}";
            cluster.metric(0, metric).filter(|seconds| *seconds >= 8)
        });
        assert_eq!(job.run("c.commit()"), "done");
        assert_eq!(waiting.join().unwrap(), "WriteConflictError");
    });
    cluster.ctl(&["log", "--level", "debug", "--for", "10m"]).done();
    for _ in 0..2 {
        assert_eq!(job.run("c.abort(); root['hot']['n'] += 1; time.sleep(0.6)"), "done");
        rival.commit("root['hot']['n'] += 1");
        assert_eq!(job.run("c.commit()"), "WriteConflictError");
    }
    job.commit("root['hot']['n'] += 1");
    cluster.wait_for("the master to decline the turn", |cluster| {
        cluster.nodes[0].log_text().contains("turn: declined").then_some(())
    });
    drop(proxy);
    cluster.finish();
}

/// Sends a commit of 1 MB in 2 s. Meanwhile the editor changes the root, which the job has in its cache.
fn store_slowly(job: &mut Client, oid: u64, editor: &mut Client) -> bool {
    job.sync().unwrap();
    assert_matches!(job.load(0).unwrap(), Loaded::Record(_));
    job.send(b"C").unwrap();
    assert_eq!(job.receive::<4>().unwrap(), [0; 4]);
    let data = commit_data(&[(oid, record(oid, &[7; 1_000_000], &[]))]);
    let (first, second) = data.split_at(data.len() / 2);
    let mut send = |half: &[u8]| {
        for part in half.chunks(half.len() / 20) {
            job.send(part).unwrap();
            std::thread::sleep(Duration::from_millis(50));
        }
    };
    send(first);
    std::thread::scope(|scope| {
        scope.spawn(|| editor.store(0, b"edited"));
        send(second);
    });
    &job.receive::<1>().unwrap() == b"O"
}

#[test]
fn a_refused_commit_gets_a_turn_for_its_transfer() {
    let cluster = Cluster::start();
    let proxy = Proxy::start(&cluster, &[]);
    let mut editor = Client::connect(cluster.nodes[cluster.master()].durus).unwrap();
    editor.new_oids(1).unwrap();
    editor.store(0, b"first");
    let mut job = Client::connect(proxy.address).unwrap();
    let oid = job.new_oids(1).unwrap()[0];
    assert_eq!([(); 2].map(|()| store_slowly(&mut job, oid, &mut editor)), [false, true]);
    drop(proxy);
    cluster.finish();
}

#[test]
fn a_turn_ends_with_the_proxy_of_its_client() {
    let cluster = Builder::default().nodes(1).start();
    let proxy = Proxy::start(&cluster, &[]);
    let mut job = StockClient::connect(proxy.address);
    let mut rival = StockClient::connect(cluster.nodes[0].durus);
    begin_long_turn(&mut job, &mut rival);
    let metric = "packmaster_turn_wait_seconds_total{turn=\"transaction\"}";
    let waited_s = std::thread::scope(|scope| {
        let waiting = scope.spawn(|| rival.commit("root['hot']['n'] += 1"));
        let waited_s = cluster.wait_for("the rival to wait", |cluster| {
            cluster.metric(0, metric).filter(|seconds| *seconds >= 1)
        });
        proxy.signal(Signal::KILL);
        waiting.join().unwrap();
        waited_s
    });
    let further_s = cluster.metric(0, metric).unwrap() - waited_s;
    assert!(further_s < 10, "the turn of 20 s has lasted for {further_s} s without its client");
    drop(proxy);
    cluster.finish();
}

#[test]
fn a_snapshot_outlives_a_move_of_the_proxy_and_its_loss_by_a_pack_is_counted() {
    let mut cluster = Cluster::start();
    let proxy = Proxy::start(&cluster, &["--set", "snapshot_reads=10min"]);
    let mut site = StockClient::connect(cluster.nodes[cluster.master()].durus);
    site.commit("root.update({name: Dict(n=0) for name in ['a', 'b', 'c', 'd', 'job']})");
    let mut report = StockClient::connect(proxy.address);
    report.commit("root['job']['n'] += 1");
    assert_eq!(report.run("result = root['a']['n']"), "0");
    site.commit("[root[name].update(n=1) for name in 'abcd']");
    cluster.wait_for("the proxy to move to the master", |cluster| {
        (proxy.followed(cluster) == cluster.master()).then_some(())
    });
    assert_eq!(report.run("result = root['b']['n']"), "0");
    let master = cluster.master();
    cluster.kill(master);
    assert_eq!(report.run("result = root['c']['n']"), "0");
    cluster.launch(master);
    cluster.wait_healthy();

    cluster.ctl(&["pack", "--wait"]).done();
    // A sync through the proxy is answered only when the proxy has seen the pack.
    assert_eq!(StockClient::connect(proxy.address).run("c.abort(); result = root['d']['n']"), "1");
    assert_eq!(report.run("result = root['d']['n']"), "ReadConflictError");
    let lost =
        json!({"too_old": 0, "too_many_versions": 0, "pack": 1, "node_change": 0, "reload": 0});
    assert_eq!(proxy.status()["lost_snapshots"], lost);
    drop(proxy);
    cluster.finish();
}

#[test]
fn with_snapshot_reads_a_long_report_sees_one_state_and_cannot_overwrite_a_newer_one() {
    let cluster = Builder::default().nodes(1).start();
    let report = |setting| {
        let proxy = Proxy::start(&cluster, &["--set", setting]);
        let address = proxy.address.to_string();
        python::run("turns.py", &["report", &address, &address])
    };
    assert_eq!(report("snapshot_reads=0s"), json!({"read": "conflict"}));
    assert_eq!(
        report("snapshot_reads=10min"),
        json!({"read": [100], "written": "conflict", "is_current_after_abort": true})
    );
    cluster.finish();
}
