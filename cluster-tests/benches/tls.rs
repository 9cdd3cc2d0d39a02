//! What TLS between the nodes costs.
//! Options: `--rounds`, `--seconds`.
//!
//! * `clients`: commits and loads at the master of a cluster without TLS (A) and of one with it (B)
//! * `failover`: the pause after kill -9 of the master, in the same two clusters
//! * `storm`: clients of a cluster with TLS, without (A) and with (B) 1,000 handshakes a second on the master's peer
//!   port
//!
//! A and B take turns, in changing order. Printed are their medians, and the median, least and greatest ratio of the
//! pairs. The last line of the output has all figures as JSON.

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use cluster_tests::client::Busy;
use cluster_tests::cluster::{Builder, Cluster};
use packmaster_server::security::Credentials;
use serde_json::json;

use crate::support::driver::{P99_MS, REQUESTS, drive_master};
use crate::support::turns::{paired, print_head};
use crate::support::{Options, pause};

const CLIENT_PAIRS: usize = 9;
const FAILOVER_PAIRS: usize = 15;
const STORM_PAIRS: usize = 3;
const STORM_THREADS: usize = 8;
const HANDSHAKE_EVERY: Duration = Duration::from_millis(1);

pub fn run(options: &Options) {
    let mut clusters = [
        Builder::default().shipped_timing().start(),
        Builder::default().shipped_timing().tls().start(),
    ];
    clusters.iter().for_each(pause::make_root);
    print_head();
    let mut rows = Vec::new();
    // First, while the files are small and a node starts fast.
    if options.wants("failover") {
        rows.push(paired("failover, ms", "B-A <= 2", options.rounds(FAILOVER_PAIRS), |which| {
            let round = pause::round(&mut clusters[which], pause::Mode::Kill);
            assert_eq!(round.errors, 0, "a client of another node has failed");
            round.pause * 1e3
        }));
    }
    if options.wants("clients") {
        for (what, target, workload, clients) in [
            ("commits/s, 1 client", ">= 0.90", "commit", 1),
            ("commits/s, 16 clients", ">= 0.85", "commit", 16),
            ("loads/s, 16 clients", "1", "load", 16),
        ] {
            rows.push(paired(what, target, options.rounds(CLIENT_PAIRS), |which| {
                drive_master(&clusters[which], workload, clients, options.seconds(1.0))
                    .figure(REQUESTS)
            }));
        }
    }
    if options.wants("storm") {
        for workload in ["commit", "load"] {
            let what = format!("storm: {workload}, 4 clients, 99 % ms");
            let p99 = |seconds| {
                drive_master(&clusters[1], workload, 4, options.seconds(seconds)).figure(P99_MS)
            };
            rows.push(paired(&what, "<= 2", options.rounds(STORM_PAIRS), |which| match which {
                0 => p99(4.0),
                _ => in_storm(&clusters[1], || p99(10.0)),
            }));
        }
    }
    clusters.into_iter().for_each(Cluster::finish);
    println!("{}", json!({ "benchmark": "tls", "rows": rows }));
}

/// Strangers repeat one ClientHello. The node exchanges keys and signs for each, while the strangers compute nothing,
/// and so take little from the processors that they share with it here.
fn in_storm(cluster: &Cluster, measure: impl FnOnce() -> f64) -> f64 {
    let (to, hello) = (cluster.nodes[cluster.master()].peer, client_hello(cluster));
    let (began, count) = (Instant::now(), Arc::new(AtomicU32::new(0)));
    let storm = Busy::start((0..STORM_THREADS).map(|_| {
        let (hello, count) = (hello.clone(), count.clone());
        move || {
            let due = HANDSHAKE_EVERY * count.fetch_add(1, Ordering::Relaxed);
            thread::sleep(due.saturating_sub(began.elapsed()));
            begin_handshake(to, &hello);
        }
    }));
    let figure = measure();
    storm.finish();
    let rate = f64::from(count.load(Ordering::Relaxed)) / began.elapsed().as_secs_f64();
    eprintln!("  the node answered {rate:.0} handshakes a second");
    figure
}

pub fn begin_handshake(to: SocketAddr, hello: &[u8]) {
    let mut stream = TcpStream::connect(to).expect("connect");
    stream.write_all(hello).expect("send a ClientHello");
    let mut first = [0];
    stream.read_exact(&mut first).expect("read the answer");
    assert_eq!(first, [0x16], "the answer is no handshake");
}

/// What `ctl` sends first.
pub fn client_hello(cluster: &Cluster) -> Vec<u8> {
    let credentials = Credentials::load(cluster.certificate.as_deref()).expect("a certificate");
    let listener = TcpListener::bind("127.0.0.1:0").expect("listen");
    let stream = TcpStream::connect(listener.local_addr().expect("an address")).expect("connect");
    // It fails when this function returns.
    thread::spawn(move || credentials.connect("", stream).is_ok());
    let (mut stream, mut hello) = (listener.accept().expect("accept").0, vec![0; 5]);
    stream.read_exact(&mut hello).expect("read the head of a record");
    hello.resize(5 + usize::from(u16::from_be_bytes([hello[3], hello[4]])), 0);
    stream.read_exact(&mut hello[5..]).expect("read the record");
    hello
}
