//! Connections from outside the cluster. Hundreds of silent connections must not keep out members, administrators,
//! readers of HTTP pages or Durus clients. A process that claims to be a member, but does not run at that member's
//! address, must not displace it, and must be named. Files of a node must be readable for its own user only.

use std::assert_matches;
use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use cluster_tests::binary::packmaster;
use cluster_tests::child::{Limited, Running};
use cluster_tests::client::{Busy, Client, Committed, Loaded, record};
use cluster_tests::cluster::{Builder, Cluster, STEADY_SILENCE};
use cluster_tests::ports::{Ports, allow_connections};
use cluster_tests::wait::LIMIT;

use crate::security::lost_connections;

/// More than a node accepts on each port.
const MANY: usize = 600;

/// A crowd must not delay a page until the node has timed its connections out.
const PAGE_IN_CROWD_WITHIN: Duration = Duration::from_secs(10);

pub fn page(address: SocketAddr, path: &str) -> String {
    page_within(address, path, LIMIT)
}

fn page_within(address: SocketAddr, path: &str, limit: Duration) -> String {
    page_of_host(address, "localhost", path, limit)
}

fn page_of_host(address: SocketAddr, host: &str, path: &str, limit: Duration) -> String {
    let mut stream = TcpStream::connect_timeout(&address, limit).expect("connect");
    stream.set_read_timeout(Some(limit)).expect("set a timeout");
    write!(stream, "GET {path} HTTP/1.1\r\nHost: {host}\r\nConnection: close\r\n\r\n")
        .expect("send");
    let mut text = String::new();
    stream.read_to_string(&mut text).expect("read the page");
    text
}

/// A browser on the node's host sends the name of a foreign site, if that site has made its name lead to 127.0.0.1.
#[test]
fn a_foreign_site_in_a_local_browser_is_no_administrator() {
    let cluster = Cluster::start();
    let code = |host: &str, path: &str| {
        page_of_host(cluster.nodes[0].http, host, path, LIMIT)["HTTP/1.1 ".len()..][..3].to_owned()
    };
    let own_name =
        std::fs::read_to_string("/proc/sys/kernel/hostname").expect("read the host's name");
    for host in ["localhost:4972", "LOCALHOST", "127.0.0.1:4972", "[::1]:4972", own_name.trim()] {
        assert_eq!(code(host, "/status"), "200", "{host}");
    }
    for host in ["site.example:4972", "localhost.example", "127.0.0.1.example"] {
        assert_eq!([code(host, "/status"), code(host, "/")], ["403", "403"], "{host}");
        assert_eq!(code(host, "/metrics"), "200", "{host}");
    }
    cluster.finish();
}

/// Opens connections without end, sends only `greeting` on each, and keeps the last MANY of them open.
fn crowd(
    to: SocketAddr,
    greeting: &'static [u8],
    opened: Arc<AtomicUsize>,
) -> impl FnMut() + Send + 'static {
    let mut held = std::collections::VecDeque::new();
    move || {
        // The node may also refuse or reset a connection.
        if let Ok(mut stream) = TcpStream::connect_timeout(&to, LIMIT) {
            let _ = stream.write_all(greeting);
            held.push_back(stream);
            opened.fetch_add(1, Ordering::Relaxed);
        }
        if held.len() > MANY {
            held.pop_front();
        }
        if held.len() == MANY {
            std::thread::sleep(Duration::from_millis(5));
        }
    }
}

#[test]
fn silent_connections_keep_nobody_out() {
    let mut cluster = Cluster::start();
    let master = cluster.master();
    let (slave, other) = ((master + 1) % 3, (master + 2) % 3);
    let node = &cluster.nodes[slave];
    allow_connections(2 * MANY);
    let opened = [(); 2].map(|()| Arc::new(AtomicUsize::new(0)));
    let crowds = Busy::start([
        Box::new(crowd(node.peer, b"", opened[0].clone())) as Box<dyn FnMut() + Send>,
        Box::new(crowd(node.http, b"GET /status HTTP/1.1\r\nX: ", opened[1].clone())),
    ]);
    cluster.wait_for("the crowds", |_| {
        opened.iter().all(|count| count.load(Ordering::Relaxed) > MANY).then_some(())
    });
    let (durus, http) = (node.durus, node.http);
    let files = || {
        let pid = cluster.nodes[slave].pid().expect("the node is running").as_raw_nonzero();
        std::fs::read_dir(format!("/proc/{pid}/fd")).expect("list its open files").count()
    };
    assert!(files() < 500, "{} open files", files());
    let ready = page_within(http, "/ready", PAGE_IN_CROWD_WITHIN);
    assert!(ready.starts_with("HTTP/1.1 200"), "{ready}");
    cluster.ctl_on(slave, &["status"]).done();
    // A member that starts now must be able to talk to the crowded node, in both directions.
    cluster.kill(other);
    cluster.launch(other);
    let began = Instant::now();
    cluster.wait_healthy();
    println!("healthy {:.1} s after a start in a crowd", began.elapsed().as_secs_f64());
    let loaded = Client::connect(durus).and_then(|mut client| client.load(0));
    assert_matches!(loaded, Ok(Loaded::Record(_) | Loaded::NoSuchObject));
    crowds.finish();
    let log = cluster.nodes[slave].log_text();
    let lines = log.lines().filter(|line| line.contains("connection on the peer port closed"));
    assert!(lines.count() < 100, "the node logs too many closed connections");
    cluster.finish();
}

/// A node's directory is copied and started a second time, as after copying a virtual machine. (Regression: the
/// copy displaced the real node every 20 ms, and the cluster committed at a tenth of its rate.)
#[test]
fn a_copy_of_a_node_does_not_displace_it_and_is_reported() {
    let mut cluster = Cluster::start();
    let epoch = cluster.wait_healthy().epoch;
    let copied = (cluster.master() + 1) % 3;
    let (name, data) = (cluster.nodes[copied].name.clone(), cluster.nodes[copied].data.clone());
    let dir = tempfile::tempdir().expect("make a directory");
    // Freeze the node meanwhile: a copy of a changing file is torn and does not start.
    cluster.stop(copied);
    let twin = dir.path().join("data");
    let done = Command::new("cp").arg("-a").args([&data, &twin]).status_in_time().expect("run cp");
    assert!(done.success());
    cluster.cont(copied);
    cluster.wait_healthy();
    let ports = Ports::reserve();
    let set = |key: &str, value: String| format!("--set={key}={value}");
    let address = |port: u16| format!("127.0.0.1:{port}");
    let mut command = Command::new(packmaster());
    command.arg("node").arg("--config").arg(data.with_extension("toml")).args([
        set("data", twin.display().to_string()),
        set("listen.durus", address(ports.port(0))),
        set("listen.peer", address(ports.port(1))),
        set("listen.http", address(ports.port(2))),
        set("timing.silence_ms", STEADY_SILENCE.as_millis().to_string()),
        set("log.file", dir.path().join("log").display().to_string()),
    ]);
    let process = Running::start(&mut command);
    let status = cluster.wait_for("the copy to be reported", |cluster| {
        let status = cluster.try_status().ok()?;
        status
            .summary
            .contains(&format!("Another process that claims to be {name} was refused"))
            .then_some(status)
    });
    assert!(status.is_healthy() && status.epoch <= epoch + 1, "{status:?}");
    let lost_before = lost_connections(&cluster);
    let mut client = Client::connect(cluster.nodes[copied].durus).expect("connect");
    for number in 0..200u64 {
        client.sync().expect("sync");
        let data = number.to_be_bytes();
        let oid = client.new_oids(1).expect("a new oid")[0];
        let stored = client.commit(&[(oid, record(oid, &data, &[]))]).expect("commit");
        assert_eq!(stored, Committed::Yes);
    }
    assert_eq!(lost_connections(&cluster), lost_before, "the copy has displaced the node");
    // The copy logs it too.
    let refusal = format!("accepts connections of {name} only from the process that answers at");
    cluster.wait_for(&refusal, |_| {
        std::fs::read_to_string(dir.path().join("log")).ok()?.find(&refusal)
    });
    drop(process);
    let after = cluster.wait_healthy();
    assert!(after.epoch <= epoch + 1, "epoch {} after {epoch}", after.epoch);
    cluster.finish();
}

/// A node that has just started refuses its peers until its own connections have reached them.
#[test]
fn members_that_were_reached_late_are_not_reported_as_copies() {
    let mut cluster = Builder::default().lines().start();
    let master = cluster.master();
    let (late, others) = ((master + 1) % 3, [master, (master + 2) % 3]);
    cluster.kill(late);
    others.iter().for_each(|&other| cluster.lines().stall(late, other));
    cluster.launch(late);
    cluster.wait_for("both peers to be suspected", |cluster| {
        let log = cluster.nodes[late].log_text();
        let is_suspected =
            |i: usize| log.contains(&format!("answer at {}'s address", cluster.nodes[i].name));
        others.into_iter().all(is_suspected).then_some(())
    });
    others.iter().for_each(|&other| cluster.lines().resume(late, other));
    let status = cluster.wait_healthy_at(late);
    assert!(!status.summary.contains("Another process"), "{}", status.summary);
    assert!(!status.next.concat().contains("second process"), "{:?}", status.next);
    cluster.finish();
}

#[test]
fn files_of_a_node_are_readable_for_its_own_user_only() {
    let mut cluster = Cluster::start();
    let mode =
        |path: &Path| std::fs::metadata(path).expect("read the mode").permissions().mode() & 0o777;
    // A running node may rename a temporary file after it was listed.
    (0..3).for_each(|node| cluster.stop(node));
    for node in &cluster.nodes {
        assert_eq!(mode(&node.data), 0o700);
        for entry in std::fs::read_dir(&node.data).expect("read the directory").flatten() {
            let wanted = if entry.path().is_dir() { 0o700 } else { 0o600 };
            assert_eq!(mode(&entry.path()), wanted, "{}", entry.path().display());
        }
    }
    (0..3).for_each(|node| cluster.cont(node));
    cluster.finish();
}
