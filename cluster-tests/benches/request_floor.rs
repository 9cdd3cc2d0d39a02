//! One stock client's read and write through the proxy, as multiples of their floors (`floor_bench.py`).
//! Options: `--rounds`, `--seconds`, `--old`.
//!
//! The *floor* is the time of the same client with servers that only pass the same messages, and sync the same data on
//! the same disk (`floor::one_client`). Two more servers show its parts. Each build runs as a cluster of `serve` and
//! `join`, so with TLS. Printed are the median time of a request, and the quartiles of its ratio to the floor in the
//! same round. The last line is JSON.

use std::collections::BTreeMap;

use cluster_tests::invited::InvitedCluster;
use cluster_tests::journal::median;
use cluster_tests::ports::Ports;
use cluster_tests::{python, stock};
use serde_json::json;

use crate::support::steady::quantile_of;
use crate::support::{Options, WORK_LIMIT, floor};

const ROUNDS: usize = 30;
const SECONDS: f64 = 0.2;

pub fn run(options: &Options) {
    let dir = tempfile::tempdir_in(stock::target_dir()).expect("create a directory");
    let ports = Ports::reserve();
    let stock = stock::Server::start(&dir.path().join("stock.durus"), ports.port(0));
    let builds = options.builds();
    let clusters = Vec::from_iter(builds.iter().map(|build| InvitedCluster::start_with(build)));
    let mut servers = vec![
        ("the floor".to_owned(), floor::one_client::start(Some(dir.path()))),
        ("  without its syncs".to_owned(), floor::one_client::start(None)),
        ("  the client, and a server that does nothing".to_owned(), floor::start()),
        ("stock Durus".to_owned(), stock.address),
    ];
    for (build, cluster) in builds.iter().zip(&clusters) {
        servers.push((build.display().to_string(), cluster.proxy));
    }
    let mut arguments = Vec::from_iter(servers.iter().map(|(_, address)| address.to_string()));
    arguments.push(format!("--rounds={}", options.rounds(ROUNDS)));
    arguments.push(format!("--seconds={}", options.seconds(SECONDS)));
    let arguments = Vec::from_iter(arguments.iter().map(String::as_str));
    let times = python::run_within("floor_bench.py", &arguments, WORK_LIMIT);
    let workloads: BTreeMap<String, Vec<Vec<f64>>> =
        serde_json::from_value(times).expect("read the times");
    let mut rows = Vec::new();
    for (workload, times) in workloads {
        println!(
            "{:<48} {:>6}  times the floor: quartiles",
            format!("a {workload} of one client"),
            "us"
        );
        for ((name, _), own) in servers.iter().zip(&times) {
            let ratios = Vec::from_iter(own.iter().zip(&times[0]).map(|(own, floor)| own / floor));
            let quartiles = [0.25, 0.5, 0.75].map(|quantile| quantile_of(&ratios, quantile));
            let us = median(own.clone());
            println!("{name:<48} {us:>6.0}  {quartiles:.2?}");
            rows.push(json!({ "workload": workload, "server": name.trim(), "us": us, "times_floor": quartiles }));
        }
    }
    println!("{}", json!({ "benchmark": "request_floor", "rows": rows }));
}
