//! Measures two clusters, A and B, in turns.

use std::process::Command;

use cluster_tests::binary::packmaster;
use cluster_tests::cluster::Cluster;
use cluster_tests::journal::median;
use serde_json::{Value, json};

pub fn print_head() {
    println!(
        "{:<34} {:>10} {:>10} {:>6} {:>6} {:>6}  target",
        "medians", "A", "B", "B/A", "min", "max"
    );
}

/// `measure` gets 0 for A and 1 for B.
pub fn paired(
    what: &str,
    target: &str,
    pairs: usize,
    mut measure: impl FnMut(usize) -> f64,
) -> Value {
    let mut figures = [Vec::new(), Vec::new()];
    for which in (0..pairs).flat_map(|pair| [pair % 2, (pair + 1) % 2]) {
        figures[which].push(measure(which));
    }
    let [a, b] = figures;
    let mut ratios: Vec<f64> = a.iter().zip(&b).map(|(a, b)| b / a).collect();
    ratios.sort_by(f64::total_cmp);
    let (least, most) = (ratios[0], ratios[pairs - 1]);
    let [a, b, ratio] = [a, b, ratios].map(median);
    println!("{what:<34} {a:>10.3} {b:>10.3} {ratio:>6.2} {least:>6.2} {most:>6.2}  {target}");
    json!({ "what": what, "a": a, "b": b, "ratio": ratio, "least": least, "most": most })
}

pub fn drive(cluster: &Cluster, workload: &str, clients: u32, seconds: u32, figure: &str) -> f64 {
    drive_at(&cluster.nodes[cluster.master()].durus.to_string(), workload, clients, seconds, figure)
}

pub fn drive_at(address: &str, workload: &str, clients: u32, seconds: u32, figure: &str) -> f64 {
    let output = Command::new(packmaster())
        .args(["bench", "--output=json", "--objects=1000", "--workload", workload])
        .args([
            format!("--address={address}"),
            format!("--clients={clients}"),
            format!("--time={seconds}s"),
        ])
        .output()
        .expect("start the driver");
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    let answer: Value = serde_json::from_slice(&output.stdout).expect("JSON");
    answer.pointer(figure).and_then(Value::as_f64).expect("the figure")
}
