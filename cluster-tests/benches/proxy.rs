//! What a proxy costs and gains.
//! Options: `--rounds`, `--seconds`.
//!
//! Clients use the proxy's Unix socket for the speed. A is the node that the proxy follows, over TCP, or a relay from a
//! Unix socket to that node which only copies bytes.

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::os::unix::net::UnixListener;
use std::sync::{Arc, Mutex};
use std::thread::{self, sleep};
use std::time::{Duration, Instant};

use cluster_tests::client::{Busy, Client, Committed, record};
use cluster_tests::cluster::{Builder, Cluster};
use cluster_tests::journal::median;
use cluster_tests::proxy::Proxy;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use serde_json::{Value, json};

use crate::support::Options;
use crate::support::driver::{REQUESTS, drive_at};
use crate::support::turns::{paired, print_head};

const PAIRS: usize = 7;
/// Until a proxy has moved to the best node.
const SETTLED: Duration = Duration::from_millis(1500);
/// Until the nodes know how punctual the others are, and have forgotten the last fault.
const CALM: Duration = Duration::from_secs(11);

pub fn run(options: &Options) {
    let mut rows = Vec::new();
    for (name, part) in [
        ("speed", speed as fn(&mut Cluster, &Options) -> Vec<Value>),
        ("pauses", pauses),
        ("clients", clients),
    ] {
        if options.wants(name) {
            let mut cluster = Builder::default().shipped_timing().start();
            let root = Client::connect(cluster.nodes[0].durus)
                .and_then(|mut it| it.commit(&[(0, record(0, b"root", &[]))]));
            assert_eq!(root.expect("create the root"), Committed::Yes);
            rows.extend(part(&mut cluster, options));
            cluster.finish();
        }
    }
    println!("{}", json!({ "benchmark": "proxy", "rows": rows }));
}

fn speed(cluster: &mut Cluster, options: &Options) -> Vec<Value> {
    print_head();
    let mut rows = Vec::new();
    for (cache, target) in [("0", ">= 0.7"), ("64MiB", ">= 1.5")] {
        let proxy = Proxy::start(cluster, &["--set", &format!("cache={cache}")]);
        sleep(SETTLED);
        let node = cluster.nodes[proxy.followed(cluster)].durus;
        let direct = node.to_string();
        let rate = |address: &str, workload, clients| {
            drive_at(address, workload, clients, options.seconds(1.0)).figure(REQUESTS)
        };
        for (workload, target) in [("load", target), ("bulk", ""), ("commit", "")] {
            let what = format!("{workload}s/s, 16 clients, cache {cache}");
            rows.push(paired(&what, target, options.rounds(PAIRS), |which| {
                rate([&direct, &proxy.socket][which], workload, 16)
            }));
        }
        if cache == "0" {
            let relayed = relay(cluster, node);
            let us = |address: &str, workload| 1e6 / rate(address, workload, 1);
            for workload in ["load", "commit"] {
                let added = |which: usize| {
                    us([&relayed, &proxy.socket][which], workload) - us(&direct, workload)
                };
                rows.push(paired(
                    &format!("added us of a {workload}; A: relay"),
                    "<= 1.3",
                    options.rounds(PAIRS),
                    added,
                ));
            }
        }
    }
    rows
}

fn relay(cluster: &Cluster, to: SocketAddr) -> String {
    fn copy(mut from: impl Read, mut to: impl Write) {
        let mut buffer = vec![0; 64 << 10];
        while from
            .read(&mut buffer)
            .is_ok_and(|len| len > 0 && to.write_all(&buffer[..len]).is_ok())
        {}
    }
    let path = cluster.dir().join("relay");
    let listener = UnixListener::bind(&path).expect("listen");
    thread::spawn(move || {
        for client in listener.incoming().flatten() {
            let node = TcpStream::connect(to).expect("connect");
            node.set_nodelay(true).expect("an option of TCP");
            let back = (
                node.try_clone().expect("a second handle"),
                client.try_clone().expect("a second handle"),
            );
            thread::spawn(|| copy(back.0, back.1));
            thread::spawn(move || {
                copy(client, &node);
                node.shutdown(std::net::Shutdown::Both)
            });
        }
    });
    path.display().to_string()
}

/// The longest commit of four clients that was not answered before the fault.
fn pauses(cluster: &mut Cluster, options: &Options) -> Vec<Value> {
    let proxy = Proxy::start(cluster, &[]);
    let rows = [("kill -9", 50), ("SIGSTOP", 7)].map(|(fault, rounds)| {
        let rounds = options.rounds(rounds);
        let all = Vec::from_iter((0..rounds).map(|_| pause(cluster, &proxy, fault == "SIGSTOP")));
        let what = format!("{fault} of its node, the master");
        let (worst, median) = (all.iter().copied().fold(0.0, f64::max), median(all));
        println!("{what:<34} median {median:.1} ms, worst of {rounds}: {worst:.1} ms");
        json!({ "what": what, "median_ms": median, "max_ms": worst })
    });
    rows.into()
}

fn pause(cluster: &mut Cluster, proxy: &Proxy, freezes: bool) -> f64 {
    if freezes {
        sleep(CALM);
    }
    let node = cluster.master();
    let longest = Arc::new(Mutex::new(Duration::ZERO));
    let busy = Busy::start((0..4).map(|_| {
        let (mut client, longest) =
            (Client::connect(proxy.address).expect("connect"), longest.clone());
        let oid = client.new_oids(1).expect("a new oid")[0];
        move || {
            let began = Instant::now();
            assert_eq!(
                client.commit(&[(oid, record(oid, &[0; 100], &[]))]).expect("commit"),
                Committed::Yes
            );
            let mut longest = longest.lock().expect("no client has panicked");
            *longest = began.elapsed().max(*longest);
        }
    }));
    cluster.wait_for("the proxy to follow the master", |cluster| {
        (proxy.followed(cluster) == node).then_some(())
    });
    sleep(Duration::from_millis(100));
    *longest.lock().expect("no client has panicked") = Duration::ZERO;
    if freezes {
        cluster.stop(node)
    } else {
        cluster.kill(node)
    }
    sleep(Duration::from_millis(100));
    busy.finish();
    if freezes {
        // A node that is back at once gets more time for its answers from then on.
        sleep(Duration::from_secs(1));
        cluster.cont(node)
    } else {
        cluster.launch(node)
    }
    cluster.wait_level();
    sleep(Duration::from_millis(200));
    longest.lock().expect("no client has panicked").as_secs_f64() * 1e3
}

fn clients(cluster: &mut Cluster, _: &Options) -> Vec<Value> {
    const MANY: u32 = 5000;
    let limit = getrlimit(Resource::Nofile);
    setrlimit(Resource::Nofile, Rlimit { current: limit.maximum, ..limit })
        .expect("allow more files");
    let began = Instant::now();
    let proxy = Proxy::launch(
        cluster,
        std::process::Command::new(cluster_tests::binary::packmaster()),
        &[],
    );
    let visit = || Client::connect(proxy.address).and_then(|mut it| it.load(0).map(|_| it));
    while visit().is_err() {
        sleep(Duration::from_micros(200));
    }
    let (start_ms, empty, began) =
        (began.elapsed().as_secs_f64() * 1e3, proxy.resident_bytes() >> 20, Instant::now());
    (0..MANY).for_each(|_| drop(visit().expect("connect and load")));
    let per_second = f64::from(MANY) / began.elapsed().as_secs_f64();
    let _idle = Vec::from_iter((0..MANY).map(|_| visit().expect("connect and load")));
    let full = proxy.resident_bytes() >> 20;
    println!(
        "first load {start_ms:.1} ms after the start; {per_second:.0} connections/s; {empty} MiB, with {MANY} idle \
         clients {full} MiB"
    );
    vec![json!({ "start_ms": start_ms, "connections_per_second": per_second, "empty_mib": empty,
            "idle_clients_mib": full })]
}
