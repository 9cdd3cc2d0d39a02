//! Strict serializability: stock Durus clients transfer money and append to lists, while nodes are killed, frozen and
//! promoted and packs run. A checker that shares no code with packmaster, and knows neither its files nor its protocol,
//! judges what they saw (python/serializability.py).
//!
//! The test takes about a minute. A longer run checks each round separately:
//!
//! `SERIALIZABILITY_MINUTES=60 cargo test -p cluster-tests --test processes for_long -- --ignored --nocapture`

use std::fs;
use std::time::{Duration, Instant};

use cluster_tests::cluster::{Builder, Cluster};
use cluster_tests::fixture::print;
use cluster_tests::permit;
use cluster_tests::python::{self, Workload};
use cluster_tests::wait::LONG_LIMIT;
use packmaster_sim::rng::Rng;

const CLIENTS: usize = 6;
/// Mean pause of a client between two transactions, in seconds.
const PACE: &str = "0.004";
const ROUND: Duration = Duration::from_secs(40);
/// A round with fewer committed transactions tests too little.
const COMMITTED_MIN: u64 = 500;

/// All objects as the server at this node shows them, as one line of JSON.
fn state(cluster: &Cluster, node: usize, make: bool) -> String {
    let port = cluster.nodes[node].durus.port().to_string();
    let mut args = vec!["--port", &port];
    args.extend(make.then_some("--make"));
    python::run("accounts.py", &args).to_string()
}

/// Kills or freezes a node, promotes a slave, or packs.
fn disturb(cluster: &mut Cluster, rng: &mut Rng) {
    let master = cluster.master();
    let slave = (master + 1 + rng.index(2)) % 3;
    match rng.index(5) {
        0 => kill(cluster, master, rng),
        1 => kill(cluster, slave, rng),
        2 => {
            let stopped = if rng.index(2) == 0 { master } else { slave };
            cluster.stop(stopped);
            pause(rng, 200, 1500);
            cluster.cont(stopped);
        }
        3 => {
            let name = cluster.nodes[slave].name.clone();
            cluster.ctl(&["promote", &name]).done();
        }
        _ => {
            cluster.ctl(&["pack", "--wait"]).done();
        }
    }
    cluster.wait_healthy();
}

fn kill(cluster: &mut Cluster, node: usize, rng: &mut Rng) {
    cluster.kill(node);
    pause(rng, 0, 1000);
    cluster.launch(node);
}

fn pause(rng: &mut Rng, least: u64, most: u64) {
    std::thread::sleep(Duration::from_millis(rng.between(least, most)));
}

/// Runs the clients for one round, checks what they saw, and returns the checker's counts.
fn round(cluster: &mut Cluster, number: u64, rng: &mut Rng) -> serde_json::Value {
    let first = state(cluster, rng.index(3), false);
    let path = |name: &str| {
        let path = cluster.dir().join(name);
        path.to_str().expect("a path in UTF-8").to_owned()
    };
    let records: Vec<String> = (1..=CLIENTS).map(|nth| path(&format!("client{nth}"))).collect();
    let states = path("states");
    let mut clients = Vec::new();
    for (nth, record) in records.iter().enumerate() {
        let ports = cluster.durus_ports(&[nth % 3, (nth + 1) % 3, (nth + 2) % 3]);
        // Numbers differ between clients and rounds, so every appended value is unique.
        let (own, seed) = (number * 100 + nth as u64 + 1, rng.between(0, 1 << 40));
        let (own, seed) = (own.to_string(), seed.to_string());
        let args = ["--ports", &ports, "--record", record, "--number", &own, "--seed", &seed];
        clients.push(Workload::start("transactions.py", &[&args[..], &["--pace", PACE]].concat()));
    }
    let began = Instant::now();
    while began.elapsed() < ROUND {
        pause(rng, 500, 2000);
        clients.iter_mut().for_each(Workload::check_running);
        disturb(cluster, rng);
    }
    for client in clients {
        let said = client.finish();
        assert_eq!(said["errors"], serde_json::json!([]), "a client saw an unexpected error");
    }
    let last = state(cluster, 0, false);
    for node in 1..3 {
        assert_eq!(state(cluster, node, false), last, "two nodes show different objects");
    }
    fs::write(&states, format!("{first}\n{last}\n")).expect("write the states");
    let mut args = vec!["--spoil", &states];
    args.extend(records.iter().map(String::as_str));
    let judged = python::run_within("serializability.py", &args, LONG_LIMIT);
    print(&format!("serializability: round {number}: {judged}"));
    assert!(judged["committed"].as_u64() >= Some(COMMITTED_MIN), "too few commits to judge");
    judged
}

fn rounds(time: Duration, seed: u64) {
    permit::take();
    let seed = cluster_tests::seed::choose(seed);
    println!("seed {seed}");
    let mut rng = Rng::new(seed);
    let mut cluster = Builder::default().shipped_timing().start();
    state(&cluster, 0, true);
    let (began, mut number) = (Instant::now(), 0);
    while number == 0 || began.elapsed() < time {
        number += 1;
        round(&mut cluster, number, &mut rng);
    }
    cluster.wait_level();
    cluster.finish();
}

#[test]
#[ignore = "the long run"]
fn long_run_stock_clients_see_a_strictly_serializable_history() {
    rounds(Duration::ZERO, 5);
}

#[test]
#[ignore = "runs for SERIALIZABILITY_MINUTES"]
fn stock_clients_see_a_strictly_serializable_history_for_long() {
    let minutes = std::env::var("SERIALIZABILITY_MINUTES")
        .map_or(60, |text| text.parse().expect("SERIALIZABILITY_MINUTES is a number"));
    rounds(Duration::from_secs(minutes * 60), 6);
}
