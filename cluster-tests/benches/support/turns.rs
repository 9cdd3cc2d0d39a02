//! Measures in turns, so that other work on the machine affects all that are compared.

use cluster_tests::journal::median;
use serde_json::{Value, json};

/// Measures each of `count` subjects once in every round, and begins each round with another one. Returns the results
/// by subject.
pub fn in_turns<T>(
    rounds: usize,
    count: usize,
    mut measure: impl FnMut(usize) -> T,
) -> Vec<Vec<T>> {
    let mut results: Vec<Vec<T>> = (0..count).map(|_| Vec::new()).collect();
    for which in (0..rounds).flat_map(|round| (round..round + count).map(|nth| nth % count)) {
        results[which].push(measure(which));
    }
    results
}

pub fn print_head() {
    println!(
        "{:<44} {:>12} {:>12} {:>6} {:>6} {:>6}  target",
        "medians", "A", "B", "B/A", "min", "max"
    );
}

/// Measures and prints a row. `measure` gets 0 for A and 1 for B.
pub fn paired(what: &str, target: &str, pairs: usize, measure: impl FnMut(usize) -> f64) -> Value {
    let figures = in_turns(pairs, 2, measure);
    row(what, target, &figures[0], &figures[1])
}

/// Prints the medians of A and B, and the median, least and greatest ratio of the pairs.
pub fn row(what: &str, target: &str, a: &[f64], b: &[f64]) -> Value {
    let mut ratios: Vec<f64> = a.iter().zip(b).map(|(a, b)| b / a).collect();
    ratios.sort_by(f64::total_cmp);
    let (least, most) = (ratios[0], ratios[ratios.len() - 1]);
    let [a, b, ratio] = [a.to_vec(), b.to_vec(), ratios].map(median);
    println!("{what:<44} {a:>12.3} {b:>12.3} {ratio:>6.2} {least:>6.2} {most:>6.2}  {target}");
    json!({ "what": what, "a": a, "b": b, "ratio": ratio, "least": least, "most": most })
}
