//! The limits of `[limits]`. A client that exceeds one is disconnected, one line of the log names it, and `/metrics`
//! counts it. Other clients notice nothing. Also tests how much memory a node needs for clients within the limits, such
//! as thousands of idle ones.

use std::assert_matches;
use std::fs;
use std::io::{Read, Write};
use std::time::{Duration, Instant};

use cluster_tests::client::{Client, Committed, Loaded, commit_data, connect_tcp, record};
use cluster_tests::cluster::{Builder, Cluster};
use cluster_tests::permit;
use cluster_tests::ports::allow_connections;

use crate::support::common::connect;

fn metric(cluster: &Cluster, name: &str, limit: &str) -> f64 {
    metric_of(cluster, 0, name, limit)
}

fn metric_of(cluster: &Cluster, node: usize, name: &str, limit: &str) -> f64 {
    let mut page = connect_tcp(cluster.nodes[node].http).expect("connect to the HTTP port");
    page.write_all(b"GET /metrics HTTP/1.0\r\n\r\n").expect("send a request");
    let mut answer = String::new();
    page.read_to_string(&mut answer).expect("read the answer");
    let wanted = format!("{name}{{limit=\"{limit}\"}} ");
    let line = answer.lines().find_map(|line| line.strip_prefix(wanted.as_str()));
    line.unwrap_or_else(|| panic!("no {wanted}in {answer}")).parse().expect("a metric is a number")
}

/// Checks that the line about this limit has the client's address and listener, and that one hit was counted.
fn is_said_and_counted(cluster: &Cluster, limit: &str, from: &str) {
    cluster.wait_for(limit, |cluster| {
        let log = cluster.nodes[0].log_text();
        let line = log.lines().find(|line| line.contains(&format!("limit: limits.{limit},")))?;
        assert!(
            line.contains("WARN") && line.contains(from) && line.contains(" at 127.0.0.1:"),
            "{line}"
        );
        (metric(cluster, "packmaster_limit_hits_total", limit) == 1.0).then_some(())
    });
}

/// Stores the root and objects 1 to `last`, each with `bytes` bytes of data.
fn fill(client: &mut Client, last: u64, bytes: usize) {
    let oids = client.new_oids(last as u8 + 1).expect("new oids");
    let records: Vec<_> =
        oids.iter().map(|oid| (*oid, record(*oid, &vec![b'x'; bytes], &[]))).collect();
    assert_eq!(client.commit(&records).expect("the first commit"), Committed::Yes);
}

#[test]
fn each_exceeded_limit_disconnects_the_client_and_is_logged_and_counted() {
    let settings = [
        "clients_max=4",
        "transaction_bytes_max=\"64 KiB\"",
        "record_bytes_max=\"32 KiB\"",
        "objects_per_transaction_max=20",
        "bulk_oids_max=50",
        "session_bytes_max=\"256 KiB\"",
        "input_buffered_bytes_max=\"16 KiB\"",
        "commits_waiting_bytes_max=\"64 KiB\"",
        "unused_oids_max=255",
    ];
    let mut builder = Builder::default().nodes(1);
    for setting in settings {
        builder = builder.set(&format!("limits.{setting}"));
    }
    let cluster = builder.start();
    let to = cluster.nodes[0].durus;
    let mut bystander = connect(to);
    fill(&mut bystander, 9, 6000);
    let bulk = |count: u32, oid: u64| {
        let oids = (0..count).flat_map(|_| oid.to_be_bytes());
        [&b"B"[..], &count.to_be_bytes()].concat().into_iter().chain(oids).collect::<Vec<u8>>()
    };
    let commit = |records: &[(u64, Vec<u8>)]| [b"C", &commit_data(records)[..]].concat();
    // One client loads 70,000 objects that do not exist, with oids far apart, so that the list of them is long. Then
    // it loads one that exists.
    let wide = |nth: u64| (0..50).flat_map(move |n| ((50 * nth + n + 1) << 32).to_be_bytes());
    let wide = |nth| [b"B\0\0\0\x32".to_vec(), wide(nth).collect()].concat();
    let many: Vec<_> = (0..21).map(|oid| (oid, record(oid, b"x", &[]))).collect();
    let offences = [
        ("transaction_bytes_max", [&b"C"[..], &100_000_u32.to_be_bytes()].concat()),
        ("record_bytes_max", commit(&[(1, record(1, &[0; 40_000], &[]))])),
        ("objects_per_transaction_max", commit(&many)),
        ("bulk_oids_max", bulk(51, 1)),
        ("session_bytes_max", b"L\0\0\0\0\0\0\0\x01".to_vec()),
        ("unused_oids_max", b"M\xffM\xff".to_vec()),
    ];
    for (limit, bytes) in &offences {
        // For a stock client, which sends its version, a bulk load ends at the first missing object.
        let mut offender = Client::connect_silent(to).expect("connect");
        let from = offender.address().to_string();
        // A first read would wait for a sync, and what is sent meanwhile would exceed `input_buffered_bytes_max`.
        offender.sync().expect("sync");
        // So does each load of a missing object.
        for nth in (0..1400).filter(|_| *limit == "session_bytes_max") {
            let Ok(answer) = offender.send(&wide(nth)).and_then(|()| offender.receive()) else {
                break;
            };
            assert_eq!(answer, [b'K'; 50]);
        }
        // The node may close the connection before it has read everything.
        let _ = offender.send(bytes);
        assert!(offender.is_closed_soon(), "{limit}: the client is still connected");
        is_said_and_counted(&cluster, limit, &from);
        assert_matches!(bystander.load(1).expect("load"), Loaded::Record(_), "{limit}");
    }
    assert_eq!(metric(&cluster, "packmaster_limit", "session_bytes_max"), 262_144.0);
    // Forty clients that exceed the number of clients are all counted, but logged only now and then.
    let _held: Vec<Client> = (0..3).map(|_| connect(to)).collect();
    for _ in 0..40 {
        let mut refused = Client::connect_silent(to).expect("connect");
        assert!(refused.is_closed_soon(), "a fifth client was accepted");
    }
    cluster.wait_for("40 refused clients to be counted", |cluster| {
        (metric(cluster, "packmaster_limit_hits_total", "clients_max") == 40.0).then_some(())
    });
    cluster.wait_logged(0, "limits.clients_max,", 1);
    let log = cluster.nodes[0].log_text();
    let lines = log.lines().filter(|line| line.contains("limits.clients_max,")).count();
    assert!((1..10).contains(&lines), "{lines} lines about 40 refused clients");
    bystander.sync().expect("the other client can continue");
    cluster.finish();
}

/// This limit has a node of its own, since on a busy machine any client may pause for a second inside a long command.
#[test]
fn a_pause_inside_a_command_disconnects_the_client_and_is_logged_and_counted() {
    let cluster = Builder::default().nodes(1).set("limits.command_max=\"1s\"").start();
    let to = cluster.nodes[0].durus;
    let (mut bystander, mut offender) = (connect(to), connect(to));
    let from = offender.address().to_string();
    offender.send(b"L\0\0").expect("send");
    assert!(offender.is_closed_soon(), "the client is still connected");
    is_said_and_counted(&cluster, "command_max", &from);
    assert_eq!(metric(&cluster, "packmaster_limit", "command_max"), 1.0);
    assert_eq!(bystander.load(0).expect("load"), Loaded::NoSuchObject);
    cluster.finish();
}

/// While a disk is slow, commits wait for it, and so does what their clients send next. Both are limited.
#[test]
fn commits_and_input_that_wait_for_a_slow_disk_are_limited() {
    // The sync lasts until the test ends it.
    const SLOW_MS: u64 = 600_000;
    let cluster = Builder::default()
        .nodes(1)
        .slow_disks()
        .set("limits.transaction_bytes_max=\"64 KiB\"")
        .set("limits.record_bytes_max=\"64 KiB\"")
        .set("limits.commits_waiting_bytes_max=\"64 KiB\"")
        .set("limits.input_buffered_bytes_max=\"16 KiB\"")
        .start();
    let to = cluster.nodes[0].durus;
    let mut bystander = connect(to);
    fill(&mut bystander, 3, 10);
    // A commit of 40 KiB. Two of them exceed the limit of 64 KiB.
    let begin = |oid: u64| {
        let mut client = connect(to);
        client.send(b"C").expect("send");
        assert_eq!(client.receive::<4>().expect("read the answer to C"), [0; 4]);
        let from = client.address().to_string();
        (client, from, commit_data(&[(oid, record(oid, &[b'x'; 40_000], &[]))]))
    };
    let (mut waits, _, data) = begin(1);
    let (mut second, second_from, second_data) = begin(2);
    let (mut ahead, ahead_from, _) = begin(3);
    cluster.nodes[0].slow_disk().set_ms(SLOW_MS);
    // The file may not grow, since the disk's thread may already wait in the sync of another file.
    let appended = |cluster: &Cluster| {
        cluster.ctl(&["status"]).json()["nodes"][0]["written_seq"].as_u64().expect("a seq")
    };
    let before = appended(&cluster);
    waits.send(&data).expect("send");
    cluster.wait_for("the first commit to be appended", |cluster| {
        (appended(cluster) > before).then_some(())
    });
    second.send(&second_data).expect("send");
    assert!(second.is_closed_soon(), "80 KiB of waiting commits were accepted");
    is_said_and_counted(&cluster, "commits_waiting_bytes_max", &second_from);
    // A small commit still fits. What its client sends next waits with it.
    ahead.send(&commit_data(&[(3, record(3, b"small", &[]))])).expect("send");
    ahead.send(&vec![b'S'; 17 << 10]).expect("send");
    // The limit is checked when input arrives for a waiting commit. The node may have read both at once.
    cluster.wait_for("17 KiB of waiting input to be refused", |_| {
        (ahead.send(b"S").is_err() || ahead.is_closed_within(Duration::from_millis(100)))
            .then_some(())
    });
    is_said_and_counted(&cluster, "input_buffered_bytes_max", &ahead_from);
    cluster.nodes[0].slow_disk().set_ms(0);
    // The first commit was within every limit.
    assert_eq!(waits.receive::<1>().expect("read the answer to the commit"), *b"O");
    assert_matches!(bystander.load(2).expect("load"), Loaded::Record(_));
    cluster.finish();
}

/// Clients ask for much more data than a session may hold. A node must hold little of it at a time, and a client that
/// reads quickly must get all of it.
#[test]
fn large_answers_are_sent_only_as_fast_as_the_client_reads() {
    const OBJECT: usize = 1 << 20;
    const MANY: usize = 100;
    let cluster = Builder::default()
        .nodes(1)
        .set("limits.session_bytes_max=\"24 MiB\"")
        .set("limits.transaction_bytes_max=\"16 MiB\"")
        .set("limits.record_bytes_max=\"16 MiB\"")
        .set("limits.command_max=\"2s\"")
        .start();
    let to = cluster.nodes[0].durus;
    let mut bystander = connect(to);
    fill(&mut bystander, 3, OBJECT);
    let mut quick = connect(to);
    assert_matches!(quick.load(1).expect("load"), Loaded::Record(_));
    let before = resident_bytes(&cluster);
    let held = |cluster: &Cluster| resident_bytes(cluster).saturating_sub(before);
    // The first client reads nothing. It asks for 100 GB.
    let mut stalled = connect(to);
    assert_matches!(stalled.load(1).expect("load"), Loaded::Record(_));
    let load = [b"L", &1_u64.to_be_bytes()[..]].concat();
    stalled.send(&load.repeat(100_000)).expect("send");
    // The second client reads slowly.
    let mut slow = connect(to);
    let bulk = [&b"B"[..], &(MANY as u32).to_be_bytes(), &1_u64.to_be_bytes().repeat(MANY)];
    slow.send(&bulk.concat()).expect("send");
    let mut most = 0;
    let mut left = MANY * (5 + record(1, &[b'x'; OBJECT], &[]).len());
    while left >= 1 << 16 {
        slow.receive::<{ 1 << 16 }>().expect("read a part of the answer");
        left -= 1 << 16;
        std::thread::sleep(Duration::from_millis(2));
        if left % (16 << 16) < 1 << 16 {
            most = most.max(held(&cluster));
        }
    }
    for _ in 0..left {
        slow.receive::<1>().expect("read the end of the answer");
    }
    assert_matches!(slow.load(2).expect("load"), Loaded::Record(_));
    println!("the node held {} MiB more", most >> 20);
    assert!(most < 32 << 20, "the node held {} MiB more", most >> 20);
    // The third client reads at once.
    assert_eq!(quick.load_all(&[1; MANY]).expect("load").len(), MANY);
    cluster.wait_for("the client that reads nothing to be disconnected", |cluster| {
        (metric(cluster, "packmaster_limit_hits_total", "command_max") == 1.0).then_some(())
    });
    assert_eq!(metric(&cluster, "packmaster_limit_hits_total", "session_bytes_max"), 0.0);
    assert_matches!(bystander.load(2).expect("load"), Loaded::Record(_));
    cluster.finish();
}

/// `P` is answered at once, so a client can send it again and again. All these requests must lead to only a few packs.
#[test]
fn thousands_of_pack_requests_start_only_a_few_packs() {
    const ASKED: usize = 128 << 10;
    // At this level the log has the commands that were refused.
    let cluster = Builder::default().set("log.level=\"debug\"").start();
    let to = cluster.nodes[cluster.master()].durus;
    let mut bystander = connect(to);
    fill(&mut bystander, 0, 10);
    let mut asks = connect(to);
    asks.send(&vec![b'P'; ASKED]).expect("send");
    let since = Instant::now();
    // The root is loaded because a pack removes all other objects.
    assert_matches!(bystander.load(0).expect("load"), Loaded::Record(_));
    let records = [(0, record(0, b"y", &[]))];
    assert_eq!(bystander.commit(&records).expect("commit"), Committed::Yes);
    println!("a load and a commit during {ASKED} pack requests took {:?}", since.elapsed());
    let answers = asks.receive::<ASKED>().expect("read the answers");
    assert!(answers.iter().all(|answer| *answer == b'O'));
    let started = |cluster: &Cluster| {
        let history = cluster.ctl(&["history"]).json();
        let decisions = history["decisions"].as_array().expect("the history has decisions");
        decisions.iter().filter(|told| told["what"] == "pack start").count()
    };
    // `P` is answered before the pack begins.
    cluster.wait_for("a pack to begin", |cluster| (started(cluster) > 0).then_some(()));
    cluster.wait_for("the packs to end", |cluster| {
        let status = cluster.try_status().ok()?;
        status.is_level().then_some(())
    });
    let packs = started(&cluster);
    assert!((1..=5).contains(&packs), "{packs} packs");
    for node in &cluster.nodes {
        let refused = node.log_text().matches("command refused").count();
        assert!(refused < 20, "{refused} commands were refused");
    }
    bystander.sync().expect("the other client can continue");
    cluster.finish();
}

/// Two of three nodes are dead, so a commit can neither be acknowledged nor refused. Its client is disconnected after
/// `limits.wait_max`.
#[test]
fn without_a_majority_a_waiting_client_is_disconnected_after_wait_max() {
    let mut cluster = Builder::default().set("limits.wait_max=\"2s\"").start();
    let last = cluster.master();
    let mut idle = connect(cluster.nodes[last].durus);
    let mut client = connect(cluster.nodes[last].durus);
    fill(&mut client, 3, 10);
    cluster.wait_level();
    for i in (0..3).filter(|&i| i != last) {
        cluster.kill(i);
    }
    let since = Instant::now();
    client.send(b"C").expect("send");
    client.send(&commit_data(&[(1, record(1, b"y", &[]))])).expect("send");
    assert!(client.is_closed_soon());
    assert!(since.elapsed() >= Duration::from_millis(1900), "{:?}", since.elapsed());
    assert!(!idle.is_closed_within(Duration::from_secs(1)), "an idle client was disconnected");
    let hits =
        |cluster: &Cluster| metric_of(cluster, last, "packmaster_limit_hits_total", "wait_max");
    cluster.wait_logged(last, "limit: limits.wait_max,", 1);
    assert_eq!(hits(&cluster), 1.0);
    // The same applies to a node that has not been able to serve since its start.
    cluster.kill(last);
    cluster.launch(last);
    let mut early = cluster.wait_for("the node to listen", |cluster| {
        Client::connect_silent(cluster.nodes[last].durus).ok()
    });
    let mut idle = Client::connect_silent(cluster.nodes[last].durus).expect("connect");
    let since = Instant::now();
    early.send(&[b"L", &[0; 8][..]].concat()).expect("send");
    assert!(early.is_closed_soon(), "the client is still connected");
    assert!(since.elapsed() >= Duration::from_millis(1900), "{:?}", since.elapsed());
    assert!(!idle.is_closed_within(Duration::from_secs(1)), "an idle client was disconnected");
    cluster.wait_logged(last, "limit: limits.wait_max,", 2);
    assert_eq!(hits(&cluster), 1.0, "the new process counts from 0");
    let log = cluster.nodes[last].log_text();
    let lines: Vec<&str> =
        log.lines().filter(|line| line.contains("limit: limits.wait_max,")).collect();
    assert!(lines.len() == 2 && lines.iter().all(|line| line.contains("WARN")), "{lines:?}");
    for i in (0..3).filter(|&i| i != last) {
        cluster.launch(i);
    }
    cluster.wait_healthy();
    cluster.finish();
}

fn resident_bytes(cluster: &Cluster) -> u64 {
    let pid = cluster.nodes[0].pid().expect("the node is running").as_raw_nonzero();
    let status =
        fs::read_to_string(format!("/proc/{pid}/status")).expect("read the status of the process");
    let line =
        status.lines().find_map(|line| line.strip_prefix("VmRSS:")).expect("the status has VmRSS");
    let kib = line.trim().trim_end_matches(" kB").parse::<u64>().expect("a number of KiB");
    kib << 10
}

/// Each client has said hello and loaded an object, which needs more memory than a silent connection. While they are
/// idle, another client stores a million objects.
#[test]
#[ignore = "the long run"]
fn long_run_five_thousand_idle_clients_need_less_than_500_mib() {
    permit::take();
    const MANY: usize = 5000;
    const MOST: u64 = 500 << 20;
    allow_connections(MANY);
    // The node itself must raise its soft limit of 1,024 files.
    let mut cluster = Builder::default().nodes(1).set("limits.clients_max=6000").prepare();
    let mut few_files = std::process::Command::new("prlimit");
    few_files.args(["--nofile=1024:", "--"]).arg(cluster_tests::binary::packmaster());
    cluster.launch_by(0, few_files);
    cluster.wait_healthy();
    let to = cluster.nodes[0].durus;
    fill(&mut connect(to), 3, 1000);
    let before = resident_bytes(&cluster);
    let mut all: Vec<Client> = Vec::new();
    for _ in 0..MANY {
        let mut client = connect(to);
        assert_matches!(client.load(1).expect("load"), Loaded::Record(_));
        all.push(client);
    }
    let mut busy = connect(to);
    for _ in 0..50 {
        let oids = (0..80).flat_map(|_| busy.new_oids(250).expect("new oids"));
        let records: Vec<_> = oids.map(|oid| (oid, record(oid, b"x", &[]))).collect();
        assert_eq!(busy.commit(&records).expect("commit"), Committed::Yes);
    }
    drop(busy);
    cluster.wait_for("the busy client to be gone", |cluster| {
        (cluster.wait_healthy().nodes[0].clients as usize == MANY).then_some(())
    });
    let with = resident_bytes(&cluster);
    println!(
        "{MANY} idle clients: {} MiB resident, {} MiB without them, {} bytes each",
        with >> 20,
        before >> 20,
        (with - before) / MANY as u64
    );
    assert!(with < MOST, "{} MiB", with >> 20);
    assert_eq!(cluster.wait_healthy().nodes[0].clients as usize, MANY);
    for client in all.iter_mut().step_by(500) {
        assert_matches!(client.load(2).expect("load"), Loaded::Record(_));
    }
    drop(all);
    cluster.finish();
}

#[test]
fn log_says_if_clients_max_exceeds_the_open_files_limit() {
    let mut cluster = Builder::default().nodes(1).set("limits.clients_max=5000").prepare();
    let mut few_files = std::process::Command::new("prlimit");
    few_files.args(["--nofile=300:600", "--"]).arg(cluster_tests::binary::packmaster());
    cluster.launch_by(0, few_files);
    cluster.wait_healthy();
    let line = cluster.wait_for("the warning in the log", |cluster| {
        let log = cluster.nodes[0].log_text();
        log.lines().find(|line| line.contains("limits.clients_max cannot be met")).map(String::from)
    });
    assert!(line.contains("LimitNOFILE=") && line.contains("clients_let_in: 258"), "{line}");
    assert_eq!(metric(&cluster, "packmaster_limit", "clients_max"), 258.0);
    cluster.finish();
}
