//! Metrics, logs and traces of real nodes. The tests with Chromium and Prometheus are in `cluster-tests/monitoring`.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpListener;
use std::process::Stdio;
use std::sync::{Arc, Mutex};

use cluster_tests::child::{Limited, Running};
use cluster_tests::client::{Client, Loaded, commit_data, record};
use cluster_tests::cluster::{Builder, Cluster};
use cluster_tests::ports::Ports;
use cluster_tests::wait::LIMIT;
use serde_json::Value;

fn log(cluster: &Cluster, words: &str) -> Vec<Value> {
    let shown = cluster.type_line(&format!("packmaster ctl log --output json {words}"));
    shown.stdout.lines().map(|line| serde_json::from_str(line).expect("a line of JSON")).collect()
}

/// A client of node `i` that has stored one new object, and its oid.
fn writer(cluster: &Cluster, i: usize) -> (Client, u64) {
    let mut client = Client::connect(cluster.nodes[i].durus).unwrap();
    let oid = client.new_oids(1).unwrap()[0];
    client.store(oid, b"x");
    (client, oid)
}

/// The URL of a collector, and the spans that it has received.
fn collector() -> (String, Arc<Mutex<Vec<Value>>>) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    let spans = Arc::<Mutex<Vec<Value>>>::default();
    let received = spans.clone();
    std::thread::spawn(move || {
        for mut stream in listener.incoming().flatten().map(BufReader::new) {
            let head = Vec::from_iter(
                (&mut stream).lines().map_while(Result::ok).take_while(|line| !line.is_empty()),
            );
            let length =
                head.iter().find_map(|line| line.strip_prefix("content-length: ")?.parse().ok());
            // A node may be killed while it sends.
            let Ok(body) =
                serde_json::from_reader::<_, Value>((&mut stream).take(length.unwrap_or(0)))
            else {
                continue;
            };
            assert_eq!(head[0], "POST /v1/traces HTTP/1.1");
            received.lock().unwrap().extend_from_slice(
                body["resourceSpans"][0]["scopeSpans"][0]["spans"].as_array().unwrap(),
            );
            let _ = stream
                .get_mut()
                .write_all(b"HTTP/1.1 200 OK\r\nconnection: close\r\ncontent-length: 2\r\n\r\n{}");
        }
    });
    (url, spans)
}

fn sorted(values: &[Value], key: &str) -> String {
    let mut texts = Vec::from_iter(values.iter().map(|value| value[key].as_str().unwrap()));
    texts.sort();
    texts.join(", ")
}

#[test]
fn one_id_follows_a_commit_and_an_election_through_logs_and_traces() {
    let (url, spans) = collector();
    let mut cluster = Builder::default()
        .set(&format!("log.otlp_endpoint={url}"))
        .set("log.otlp_commits_one_in=1")
        .set("log.level=info")
        .start();
    let follow = |cluster: &Cluster, trace: &Value, lines: &str, names: &str| {
        let words = format!("--trace {}", trace.as_str().unwrap());
        cluster.wait_for(lines, |cluster| {
            (sorted(&log(cluster, &words), "msg") == lines).then_some(())
        });
        let found = cluster.wait_for(names, |_| {
            let found = Vec::from_iter(
                spans.lock().unwrap().iter().filter(|it| it["traceId"] == *trace).cloned(),
            );
            (sorted(&found, "name") == names).then_some(found)
        });
        let (roots, children): (Vec<_>, Vec<_>) =
            found.iter().partition(|it| it["parentSpanId"] == "");
        assert!(
            roots.len() == 1 && children.iter().all(|it| it["parentSpanId"] == roots[0]["spanId"]),
            "{found:?}"
        );
    };
    let master = cluster.master();
    let slave = (master + 1) % 3;
    let name = cluster.nodes[slave].name.clone();
    let (mut client, oid) = writer(&cluster, slave);
    cluster.wait_level();
    let raised = cluster.ctl(&["log", "--room", "commits", "--level", "debug"]).done();
    assert!(
        raised.stdout.is_empty() && raised.stderr.contains("n3 logs at level debug"),
        "{}{}",
        raised.stdout,
        raised.stderr
    );
    client.store(oid, b"x");
    let line = cluster.wait_for("a line of the commit", |cluster| {
        log(cluster, &format!("{name} --room commits")).pop()
    });
    assert_eq!(line["node"], name);
    follow(
        &cluster,
        &line["trace"],
        "commit: acknowledged, commit: answered, commit: copied, commit: copied",
        "commit, copy, copy, disk, queue, quorum",
    );

    let epoch = cluster.wait_healthy().epoch;
    cluster.kill(master);
    let opened = cluster.wait_for("the line of the new master", |cluster| {
        let mut lines = log(cluster, &format!("{name} --room decisions")).into_iter();
        lines.find(|it| {
            it["msg"] == "decision: opened" && it["fields"]["epoch"].as_u64() > Some(epoch)
        })
    });
    let lines = ["elect", "fence", "opened"]
        .map(|what| format!("decision: {what}, decision: {what}"))
        .join(", ");
    follow(&cluster, &opened["trace"], &lines, "detect, elect, elect, failover, open, open");
    let elections = format!("packmaster_elections_total{{reason={}}}", opened["fields"]["reason"]);
    assert!(cluster.metric(slave, &elections) > Some(0));
    assert!(cluster.metric(slave, "packmaster_failover_duration_seconds_count") > Some(0));
    let partial = cluster.ctl(&["log"]).stderr;
    assert!(
        partial.contains(&format!("the lines of {} are missing", cluster.nodes[master].name)),
        "{partial}"
    );
    cluster.finish();
}

#[test]
fn what_clients_do_is_counted_exactly_while_the_collector_is_down() {
    let closed = Ports::reserve();
    let collector = format!("log.otlp_endpoint=http://127.0.0.1:{}", closed.port(0));
    let cluster = Builder::default().nodes(1).set(&collector).start();
    let ((mut ann, anns), (mut bob, bobs)) = (writer(&cluster, 0), writer(&cluster, 0));
    // Ann commits while Bob is in the middle of a commit. He then writes her object, his own, or nothing.
    for written in [Some(anns), Some(bobs), None] {
        bob.sync().unwrap();
        bob.load_all(&[anns, bobs]).unwrap();
        bob.send(b"C").unwrap();
        assert_eq!(bob.receive().unwrap(), [0; 4]);
        ann.store(anns, b"x");
        bob.send(&commit_data(&Vec::from_iter(written.map(|oid| (oid, record(oid, b"y", &[]))))))
            .unwrap();
        if written.is_some() {
            assert_eq!(bob.receive().unwrap(), *b"I");
        }
    }
    assert_eq!(bob.load(anns).unwrap(), Loaded::Invalid);

    let admin =
        packmaster_cli::ctl::client::Client::new(vec![cluster.nodes[0].peer.to_string()], LIMIT);
    let text = admin.metrics_text().unwrap();
    for line in [
        "commits_total 5",
        "commit_duration_seconds_count 5",
        "commit_part_duration_seconds_count{part=\"disk\"} 5",
        "loads_total 7",
        "load_duration_seconds_count 4",
        "sync_duration_seconds_count 3",
        "conflicts_total{reason=\"write\"} 1",
        "conflicts_total{reason=\"read\"} 1",
        "conflicts_total{reason=\"aborted\"} 1",
        "conflicts_total{reason=\"stale_load\"} 1",
        "packs_total{outcome=\"done\"} 0",
        "is_master 1",
    ] {
        assert!(text.contains(&format!("\npackmaster_{line}\n")), "{line} is missing in\n{text}");
    }
    assert!(cluster.metric(0, "packmaster_fsync_duration_seconds_count{file=\"data\"}") >= Some(5));
    cluster.wait_for("dropped spans, and a warning", |cluster| {
        cluster.metric(0, "packmaster_spans_dropped_total").filter(|spans| *spans > 0)?;
        admin
            .log_tail(u32::MAX)
            .unwrap()
            .into_iter()
            .find(|line| line.msg.starts_with("cannot export traces"))
    });
    cluster.finish();
}

#[test]
fn a_follower_gets_each_decision_once_also_across_a_restart() {
    let mut cluster = Builder::default().nodes(1).start();
    let line = "exec packmaster ctl log --room decisions --follow --output json";
    let mut follower = Running::start(cluster.shell(line).stdout(Stdio::piped()));
    let mut lines = follower.take_stdout().lines();
    let mut number = 0;
    let mut read_until = |what: &str| loop {
        let line: Value = serde_json::from_str(&lines.next().expect(what).unwrap()).unwrap();
        number += 1;
        assert_eq!(line["fields"]["number"], number, "{line}");
        if line["msg"] == what {
            break;
        }
    };
    read_until("decision: opened");
    cluster.kill(0);
    cluster.launch(0);
    read_until("decision: opened");
    drop(lines);
    cluster.ctl(&["pause"]).done();
    assert!(follower.status_in_time().unwrap().success(), "it ends when nobody reads");
    cluster.finish();
}
