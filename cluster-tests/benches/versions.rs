//! Two builds of packmaster compared, to see whether a change costs anything.
//! Options: `--old`, `--seconds`, `--rounds`.
//!
//! A is the old build and B this one. In each round every workload runs on a playground of one build, then on one of
//! the other. The order changes every round, so that other work on the machine affects both. B drives the clients for
//! both.
//!
//! Printed are the medians, and the median, least and greatest ratio of all rounds. Further rows: the time until a node
//! serves a file of a million objects, after a clean stop and after kill -9. The last line of the output has all
//! figures as JSON.

use std::io::BufRead;
use std::path::Path;
use std::process::{Command, Stdio};

use cluster_tests::child::{Limited, Running};
use cluster_tests::ports::Ports;
use cluster_tests::{bigfile, stock};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::{Value, json};

use crate::support::driver::{self, MEDIAN_MS, REQUESTS, drive};
use crate::support::single::Node;
use crate::support::turns::{in_turns, paired, print_head, row};
use crate::support::{Options, TEXT};

const SECONDS: f64 = 4.0;
const ROUNDS: usize = 5;
const OBJECTS: u64 = 1_000_000;

/// Each workload's name, its kind, the number of clients, and the figure in the driver's answer.
const WORKLOADS: [(&str, &str, u32, &str); 6] = [
    ("loads/s, 16 clients", "load", 16, REQUESTS),
    ("load, 1 client, median ms", "load", 1, MEDIAN_MS),
    ("bulk loads, 16 clients, 1 KB objects/s", "bulk", 16, driver::OBJECTS),
    ("commits/s, 16 clients", "commit", 16, REQUESTS),
    ("commit, 1 client, median ms", "commit", 1, MEDIAN_MS),
    ("mixed, 16 clients, requests/s", "mixed", 16, REQUESTS),
];

/// A playground of one build. Dropping it ends the processes.
struct Playground {
    child: Running,
    nodes: Vec<Value>,
    _ports: Ports,
}

impl Playground {
    fn start(binary: &Path) -> Playground {
        let ports = Ports::reserve();
        // The playground takes three ports at the base, 1000 above it and 2000 above it. Only the first three are
        // reserved.
        let base = ports.port(0).to_string();
        let mut command = Command::new(binary);
        command
            .args(["playground", "--output", "json", "--restart-after", "never"])
            .args(["--port-base", &base])
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::null());
        let mut child = Running::start(&mut command);
        let mut line = String::new();
        child.take_stdout().read_line(&mut line).expect("read its addresses");
        let told: Value = serde_json::from_str(&line).expect("JSON");
        let nodes = told["nodes"].as_array().expect("nodes").clone();
        Playground { child, nodes, _ports: ports }
    }

    fn addresses(&self) -> Vec<String> {
        let of = |node: &Value| node["durus"].as_str().expect("read an address").to_owned();
        self.nodes.iter().map(of).collect()
    }
}

impl Drop for Playground {
    fn drop(&mut self) {
        let pid = Pid::from_child(&self.child);
        // This fails only if the playground has already ended.
        let _ = kill_process(pid, Signal::TERM);
        let _ = self.child.status_in_time();
    }
}

pub fn run(options: &Options) {
    let builds = options.builds();
    assert_eq!(builds.len(), 2, "name one other binary with --old");
    let (seconds, rounds) = (options.seconds(SECONDS), options.rounds(ROUNDS));
    print_head();
    let figures = in_turns(rounds, 2, |which| {
        let playground = Playground::start(&builds[which]);
        WORKLOADS.map(|(_, workload, clients, figure)| {
            drive(&playground.addresses(), workload, clients, seconds).figure(figure)
        })
    });
    let mut rows = Vec::new();
    for (nth, (name, ..)) in WORKLOADS.iter().enumerate() {
        let of = |which: usize| Vec::from_iter(figures[which].iter().map(|round| round[nth]));
        rows.push(row(name, "", &of(0), &of(1)));
    }
    let dir = tempfile::tempdir_in(stock::target_dir()).expect("create a directory");
    let file = dir.path().join("large.durus");
    bigfile::write(&file, OBJECTS, TEXT).expect("write the file");
    for (name, signal) in
        [("restart, a million objects, s", Signal::TERM), ("after kill -9, s", Signal::KILL)]
    {
        rows.push(paired(name, "", rounds, |which| {
            let dir = tempfile::tempdir_in(stock::target_dir()).expect("create a directory");
            let mut node = Node::start(&builds[which], dir.path(), &file);
            node.restart(signal)
        }));
    }
    println!(
        "{}",
        json!({ "benchmark": "versions", "seconds": seconds, "rounds": rounds, "rows": rows })
    );
}
