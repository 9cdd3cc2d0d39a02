//! The requests of a web application on the recommended cluster, stock Durus, ZEO and RelStorage (`peers_bench.py`).
//! Options: `--rounds`, `--seconds`.
//!
//! It installs ZEO and RelStorage from PyPI, and uses PostgreSQL if that is installed. Printed are the median of the
//! requests per second, and the median of the ratio to packmaster in the same round. The last line is JSON.

use cluster_tests::invited::InvitedCluster;
use cluster_tests::journal::median;
use cluster_tests::ports::Ports;
use cluster_tests::{python, stock};
use serde::Deserialize;
use serde_json::json;

use crate::support::{Options, WORK_LIMIT};

const ROUNDS: usize = 5;
const SECONDS: f64 = 1.0;
const LIBRARIES: [&str; 3] = ["ZEO~=6.0", "RelStorage~=4.1", "psycopg2-binary~=2.9"];

/// The rates of one server in all rounds. The rows of one workload begin with that of packmaster.
#[derive(Deserialize)]
struct Rates {
    workload: String,
    clients: u32,
    server: String,
    per_s: Vec<f64>,
}

pub fn run(options: &Options) {
    let libraries = stock::made("peer-databases", |dir| {
        stock::run(
            stock::pip(&stock::python()).args(["install", "--target"]).arg(dir).args(LIBRARIES),
        )
    });
    let libraries = libraries.expect("install ZEO and RelStorage");
    let dir = tempfile::tempdir_in(stock::target_dir()).expect("create a directory");
    let (cluster, ports) = (InvitedCluster::start(), Ports::reserve());
    let stock = stock::Server::start(&dir.path().join("stock.durus"), ports.port(0));
    let arguments = [
        format!("--proxy={}", cluster.proxy),
        format!("--stock={}", stock.address),
        format!("--libraries={}", libraries.display()),
        format!("--first-port={}", ports.port(1)),
        format!("--sessions={}", if options.services { "separate" } else { "shared" }),
        format!("--rounds={}", options.rounds(ROUNDS)),
        format!("--seconds={}", options.seconds(SECONDS)),
    ];
    let measured =
        python::run_within("peers_bench.py", &arguments.each_ref().map(String::as_str), WORK_LIMIT);
    let measured: Vec<Rates> = serde_json::from_value(measured).expect("read the rates");
    let mut rows = Vec::new();
    for servers in measured.chunk_by(|a, b| (&a.workload, a.clients) == (&b.workload, b.clients)) {
        let ours = &servers[0];
        let title = format!("{}, clients: {}", ours.workload, ours.clients);
        println!("{title:<20} {:>10} {:>14}", "requests/s", "/ packmaster");
        for Rates { workload, clients, server, per_s } in servers {
            let ratio =
                median(per_s.iter().zip(&ours.per_s).map(|(own, ours)| own / ours).collect());
            let per_s = median(per_s.clone());
            println!("  {server:<18} {per_s:>10.0} {ratio:>14.2}");
            rows.push(json!({
                "workload": workload, "clients": clients, "server": server, "per_s": per_s, "ratio": ratio,
            }));
        }
    }
    println!("{}", json!({ "benchmark": "peers", "rows": rows }));
}
