//! What a commit and a load cost on each node.
//! Options: `--seconds`.
//!
//! 16 clients are spread over three nodes. Processor time, wake-ups and bytes come from `/proc`. System calls and syncs
//! are counted by `perf stat` in a second run, because counting makes them slower; without `perf` or the permission to
//! use tracepoints, these columns are empty. The last line of the output has all
//! figures as JSON.

use std::fs;
use std::process::{Command, Stdio};

use cluster_tests::child::{Limited, Running};
use cluster_tests::cluster::{Builder, Cluster};
use cluster_tests::usage::Usage;
use serde_json::{Value, json};

use crate::support::Options;
use crate::support::driver::drive;

const SECONDS: f64 = 3.0;
const CLIENTS: u32 = 16;
const COLUMNS: [&str; 8] =
    ["µs", "in kernel", "wake-ups", "bytes read", "to disk", "calls", "sends", "syncs"];
/// The tracepoints whose sums are the last columns.
const COUNTED: [&[&str]; 3] = [
    &["raw_syscalls:sys_enter"],
    &["syscalls:sys_enter_sendto", "syscalls:sys_enter_writev"],
    &["syscalls:sys_enter_fdatasync", "syscalls:sys_enter_fsync"],
];

pub fn run(options: &Options) {
    let seconds = options.seconds(SECONDS);
    let cluster = Builder::default().shipped_timing().start();
    let rows = ["commit", "load"].map(|workload| measure(&cluster, workload, seconds));
    cluster.finish();
    println!("{}", json!({ "benchmark": "cost", "rows": rows }));
}

fn measure(cluster: &Cluster, workload: &str, seconds: f64) -> Value {
    let pids = cluster.pids();
    let requests = || drive(&cluster.addresses(), workload, CLIENTS, seconds).figure("/requests");
    let before: Vec<Usage> = pids.iter().map(|pid| Usage::of(*pid)).collect();
    let done = requests();
    let used = pids.iter().zip(before).map(|(pid, before)| {
        let used = Usage::of(*pid).since(before);
        [used.processor_us, used.kernel_us, used.wake_ups, used.bytes_read, used.bytes_to_disk]
            .map(|sum| sum / done)
    });
    let mut nodes: Vec<Vec<f64>> = used.map(Vec::from).collect();

    let counters: Vec<_> = pids.iter().map(|pid| Counter::start(*pid)).collect();
    let counted = requests();
    for (figures, counter) in nodes.iter_mut().zip(counters) {
        figures.extend(
            counter.and_then(Counter::finish).into_iter().flatten().map(|sum| sum / counted),
        );
    }

    let heading = format!("per {workload}, {:.0}/s", done / seconds);
    println!("{heading:<22}{}", COLUMNS.map(|name| format!("{name:>11}")).concat());
    let all = (0..nodes[0].len()).map(|nth| nodes.iter().filter_map(|it| it.get(nth)).sum());
    let master = cluster.master();
    let role = |node| if node == master { "master" } else { "slave" };
    let rows = nodes.iter().cloned().enumerate().map(|(node, figures)| (role(node), figures));
    let rows = rows.chain([("together", all.collect())]).map(|(who, figures): (_, Vec<f64>)| {
        let cells: Vec<String> = figures.iter().map(|it| format!("{it:>11.2}")).collect();
        println!("{who:<22}{}", cells.concat());
        json!({ "who": who, "figures": figures })
    });
    json!({ "workload": workload, "columns": COLUMNS, "nodes": rows.collect::<Vec<_>>() })
}

/// `perf stat` on all threads of a process.
struct Counter {
    perf: Running,
    output: tempfile::NamedTempFile,
}

impl Counter {
    /// None if `perf` is not installed.
    fn start(pid: i32) -> Option<Counter> {
        let output = tempfile::NamedTempFile::new().expect("create a file");
        let mut perf = Command::new("perf");
        perf.args(["stat", "-x,", "-p", &pid.to_string(), "-e", &COUNTED.concat().join(","), "-o"]);
        // It counts until the command ends, and that ends with its input.
        perf.arg(output.path()).arg("cat").stdin(Stdio::piped()).stderr(Stdio::null());
        Some(Counter { perf: Running::try_start(&mut perf).ok()?, output })
    }

    /// The sums of `COUNTED`; None if `perf` could not count.
    fn finish(mut self) -> Option<Vec<f64>> {
        self.perf.status_in_time().expect("wait for perf");
        let text = fs::read_to_string(self.output.path()).ok()?;
        let count = |event: &&str| {
            let line = text.lines().find(|line| line.contains(&format!(",{event},")))?;
            line.split(',').next()?.parse::<f64>().ok()
        };
        COUNTED.iter().map(|events| events.iter().map(count).sum()).collect()
    }
}
