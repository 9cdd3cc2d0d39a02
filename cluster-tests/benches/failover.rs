//! How long no client can commit when mastership moves: `cargo bench --workspace --bench failover [-- ROUNDS [MODE]]`.
//!
//! In each round four clients at the surviving nodes commit small objects of their own as fast as they get answers. The
//! *pause* is the time from the fault to the first acknowledgement of a commit that a client began after the fault.
//! Answers that were already on their way do not count. For a promote, which is no fault, the pause is the longest time
//! in which no client got an acknowledgement. The last line of the output has the table as JSON.

mod pause;

use cluster_tests::cluster::Cluster;
use pause::{CLIENTS, Mode, Round, make_root, round};
use serde_json::json;

const ROUNDS: usize = 20;

const MODES: [(Mode, &str, &str, f64); 4] = [
    (Mode::Kill, "kill", "kill -9 of the master, not the Raft leader", 0.1),
    (Mode::KillWithLeader, "kill-with-leader", "kill -9 of the master, also the Raft leader", 0.1),
    (Mode::Stop, "stop", "SIGSTOP of the master", 1.0),
    (Mode::Promote, "promote", "ctl promote, longest gap", 0.02),
];

fn main() {
    // cargo adds the argument --bench.
    let args: Vec<String> = std::env::args().skip(1).filter(|arg| arg != "--bench").collect();
    let rounds = args.first().map_or(ROUNDS, |n| n.parse().expect("parse the number of rounds"));
    let wanted = args.get(1);
    let mut rows = Vec::new();
    println!(
        "{:<46} {:>8} {:>8} {:>8} {:>8} {:>7}",
        "ms", "median", "max", "target", "usual", "errors"
    );
    for (mode, name, what, target) in MODES {
        if wanted.is_some_and(|wanted| wanted != name) {
            continue;
        }
        let mut cluster = Cluster::start();
        make_root(&cluster);
        let seen: Vec<Round> = (0..rounds).map(|_| round(&mut cluster, mode)).collect();
        cluster.finish();
        let rounds_ms: Vec<_> = seen
            .iter()
            .map(|round| json!({ "pause": round.pause * 1e3, "gap": round.gap * 1e3 }))
            .collect();
        let mut pauses: Vec<f64> = seen.iter().map(|round| round.pause * 1e3).collect();
        let mut usual: Vec<f64> = seen.iter().map(|round| round.usual * 1e3).collect();
        let middle = median(&mut pauses);
        let max = pauses.last().copied().unwrap_or_default();
        let usual = median(&mut usual);
        let errors: usize = seen.iter().map(|round| round.errors).sum();
        let target = target * 1e3;
        println!("{what:<46} {middle:>8.1} {max:>8.1} {target:>8.0} {usual:>8.1} {errors:>7}");
        rows.push(json!({
            "mode": name, "what": what, "rounds": rounds, "median_ms": middle, "max_ms": max,
            "target_ms": target, "usual_gap_ms": usual, "errors": errors, "rounds_ms": rounds_ms,
        }));
    }
    println!("{}", json!({ "benchmark": "failover", "clients": CLIENTS, "rows": rows }));
}

/// Sorts the values, and returns their median.
fn median(values: &mut [f64]) -> f64 {
    values.sort_by(f64::total_cmp);
    let n = values.len();
    if n == 0 { 0.0 } else { (values[(n - 1) / 2] + values[n / 2]) / 2.0 }
}
