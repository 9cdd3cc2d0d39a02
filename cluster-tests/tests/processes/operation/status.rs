//! What the status, the metrics and a starting node say is true.

use std::io::{BufRead, BufReader, Write};
use std::net::TcpListener;
use std::sync::mpsc;
use std::time::SystemTime;

use cluster_tests::client::{Client, record};
use cluster_tests::cluster::{Builder, Cluster};
use cluster_tests::proxy::Proxy;
use cluster_tests::wait::LIMIT;
use serde_json::Value;

use crate::operation::advice::{has_commits, line};
use crate::security::strangers::page;

fn node_of(cluster: &Cluster, asked: usize, node: usize) -> Value {
    cluster.ctl_on(asked, &["status"]).done().json()["nodes"][node].clone()
}

#[test]
fn the_clients_of_a_proxy_are_counted_once() {
    let cluster = Cluster::start();
    let proxy = Proxy::start(&cluster, &[]);
    let mut client = Client::connect(proxy.address).unwrap();
    client.load(0).unwrap();
    client.new_oids(1).unwrap();
    client.commit(&[(0, record(0, b"first", &[]))]).unwrap();
    // The proxy now moves to the master, and the node of the commits is asked below.
    cluster.wait_for("the master", |cluster| {
        (proxy.followed(cluster) == cluster.master()).then_some(())
    });
    for nth in 1..50u8 {
        client.commit(&[(0, record(0, &[nth], &[]))]).unwrap();
    }
    let sum = |name| (0..3).map(|i| cluster.metric(i, name).unwrap()).sum::<u64>();
    cluster.wait_for("the commits", |_| (sum("packmaster_commits_total") >= 50).then_some(()));
    assert_eq!(sum("packmaster_commits_total"), 50);
    assert_eq!(sum("packmaster_commit_duration_seconds_count"), 50);
    assert_eq!(sum("packmaster_loads_total"), 1);
    // If the master stalls, the proxy follows another node for a while, which knows nothing of the commits.
    cluster.wait_for("the followed node to report the client and its latency", |cluster| {
        let followed = proxy.followed(cluster);
        let node = node_of(cluster, followed, followed);
        (node["clients"] == 1 && node["commit_latency_ms"].as_f64() > Some(0.0)).then_some(())
    });

    // If the last appends were slow, the status has advice about the disks, until further appends are fast.
    cluster.wait_for("no disk to count as slow", |cluster| {
        cluster.wait_level();
        let is_slow = (0..3).any(|i| cluster.status_of(i).summary.contains(" is slow."));
        if is_slow {
            client.store(0, b"another append");
        }
        (!is_slow).then_some(())
    });
    let status = cluster.type_line("packmaster status").done().stdout;
    assert!(status.lines().count() <= 10 && status.matches("Healthy").count() == 1, "{status}");
    assert!(cluster.type_line("packmaster status --all").done().stdout.contains("would take over"));
    drop(proxy);
    cluster.finish();
}

#[test]
fn the_lag_is_the_age_of_the_oldest_missing_commit() {
    let mut cluster = Builder::default().prefer(0).start();
    cluster
        .ctl(&["member", "set", "n3", "--role", "learner", "--force", "--reason", "test", "--wait"])
        .done();
    has_commits(&cluster, 0, b"on all");
    // n2 is asked for the lag, so it must have heard that n3 has this commit.
    let seq = cluster.wait_level().node("n3").seq;
    cluster.wait_for("n2 to hear how far n3 is", |cluster| {
        (cluster.try_status_of(1).ok()?.node("n3").seq >= seq).then_some(())
    });
    cluster.kill(2);
    let before = SystemTime::now();
    has_commits(&cluster, 0, b"missed");
    let lag = |cluster: &Cluster| node_of(cluster, 1, 2)["lag"]["seconds"].as_f64().unwrap();
    cluster
        .wait_for("the lag to grow without commits", |cluster| (lag(cluster) > 2.0).then_some(()));
    has_commits(&cluster, 0, b"newer");
    cluster.ctl(&["pack", "--wait"]).done();
    let seconds = lag(&cluster);
    assert!(seconds > 2.0 && seconds <= before.elapsed().unwrap().as_secs_f64(), "{seconds}");

    let status = cluster.type_line("packmaster status").done().stdout;
    assert!(status.lines().next().unwrap().contains("but the learner n3 is not"), "{status}");
    assert_eq!(cluster.metric(0, "packmaster_learner_in_step{node=\"n3\"}"), Some(0));
    cluster.launch(2);
    cluster.wait_level();
    cluster.wait_for("n2 to see no lag", |cluster| (lag(cluster) == 0.0).then_some(()));
    cluster.finish();
}

#[test]
fn a_starting_node_says_how_far_it_is() {
    let mut cluster = Builder::default().slow_disks().prefer(0).start();
    has_commits(&cluster, 0, &vec![7; 1 << 20]);
    cluster.wait_level();
    cluster.kill(2);
    cluster.nodes[2].slow_disk().set_ms(600_000);
    cluster.launch(2);
    let ask = line(&cluster, 0, "n3 is starting");
    let socket = cluster.nodes[2].data.join("ctl.sock");
    cluster.wait_for("the socket for ctl", |cluster| {
        let answer =
            cluster.type_line(&format!("packmaster status --check --node {}", socket.display()));
        (answer.code == Some(3) && answer.stderr.contains("it is starting: ")).then_some(())
    });
    let answer = cluster.type_line(&ask);
    assert!(answer.code == Some(3) && answer.stderr.contains("it is starting: "), "{answer:?}");
    let page = page(cluster.nodes[2].http, "/");
    assert!(page.contains(" 503 ") && page.contains("this node is starting: "), "{page}");
    cluster.wait_logged(2, "starting, stage: ", 2);
    assert_eq!(node_of(&cluster, 0, 2)["state"], "starting");
    cluster.nodes[2].slow_disk().set_ms(0);
    cluster.wait_healthy();
    cluster.finish();
}

#[test]
fn the_advice_has_no_secret_of_the_command_line() {
    let hook = Builder::default()
        .set("hook.chat.url=http://127.0.0.1:1/SECRET")
        .set("hook.chat.on=['quarantine']");
    let mut cluster = hook.set("timing.beat_ms=50").start();
    cluster.wait_healthy();
    cluster.kill(2);
    let start = line(&cluster, 0, "so it is not running");
    assert!(
        start.contains("'hook.chat.url=(left out)'") && start.contains("timing.beat_ms=50"),
        "{start}"
    );
    assert!(!page(cluster.nodes[0].http, "/status").contains("SECRET"));
    cluster.launch(2);
    cluster.finish();
}

/// A server that gives these answers, and then 200. Sends the time and the body of each request.
fn receiver(answers: &'static [&'static str]) -> (String, mpsc::Receiver<(SystemTime, String)>) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let (url, (sender, requests)) =
        (format!("http://{}", listener.local_addr().unwrap()), mpsc::channel());
    std::thread::spawn(move || {
        for (stream, answer) in listener
            .incoming()
            .flatten()
            .zip(answers.iter().chain(std::iter::repeat(&"200 OK\r\n\r\n")))
        {
            let mut reader = BufReader::new(&stream);
            let head = Vec::from_iter(
                (&mut reader).lines().map_while(Result::ok).take_while(|line| !line.is_empty()),
            );
            let length =
                head.iter().find_map(|line| line.strip_prefix("content-length: ")?.parse().ok());
            let mut body = vec![0; length.unwrap_or(0)];
            let _ = std::io::Read::read_exact(&mut reader, &mut body);
            let _ = sender.send((SystemTime::now(), String::from_utf8(body).unwrap()));
            let _ = write!(&stream, "HTTP/1.0 {answer}");
        }
    });
    (url, requests)
}

#[test]
fn spans_count_as_exported_only_if_the_collector_has_taken_them() {
    let (url, requests) = receiver(&[
        "503 Busy\r\nRetry-After: 1\r\n\r\n",
        "200 OK\r\n\r\n{\"partialSuccess\": {\"rejectedSpans\": \"1\"}}",
        "302 Found\r\nLocation: /login\r\n\r\n",
    ]);
    let cluster = Builder::default()
        .nodes(1)
        .set(&format!("log.otlp_endpoint={url}"))
        .set("log.otlp_commits_one_in=1")
        .start();
    has_commits(&cluster, 0, b"first");
    let (first, again) =
        (requests.recv_timeout(LIMIT).unwrap(), requests.recv_timeout(LIMIT).unwrap());
    assert!(again.1 == first.1 && again.0.duration_since(first.0).unwrap().as_secs() >= 1);
    has_commits(&cluster, 0, b"second");
    let redirected = requests.recv_timeout(LIMIT).unwrap().1.matches("spanId").count() as u64;
    cluster.wait_for("the dropped spans", |cluster| {
        cluster
            .metric(0, "packmaster_spans_dropped_total")
            .filter(|dropped| *dropped == 1 + redirected)
    });
    cluster.finish();
}

#[test]
fn a_webhook_waits_as_long_as_it_is_asked_to() {
    let (url, requests) = receiver(&["429 Slow down\r\nRetry-After: 3\r\n\r\n"]);
    let cluster = Builder::default()
        .nodes(1)
        .set(&format!("hook.chat.url={url}"))
        .set("hook.chat.on=['role']")
        .start();
    let (first, again) =
        (requests.recv_timeout(LIMIT).unwrap(), requests.recv_timeout(LIMIT).unwrap());
    assert!(again.1 == first.1 && again.0.duration_since(first.0).unwrap().as_secs() >= 3);
    cluster.finish();
}
