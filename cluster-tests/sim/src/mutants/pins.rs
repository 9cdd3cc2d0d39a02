//! For each mutant, a seed that has killed it: its *pin*. `pins.txt` has them, a line each.
//!
//! A pin is a hint that saves time. A change of the core or of the simulator can change what a seed does, and the test
//! then searches for another one. If that search fails or has become slow,
//! `cargo run -p packmaster-sim --example mutants` searches longer, and writes the file.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::{fs, io};

const SEARCH_SEEDS_MIN: u64 = 100;
const SEARCH_SEEDS_MAX: u64 = 1000;

/// The pins, by the name of the mutant.
pub type Pins = BTreeMap<String, u64>;

/// The seeds that a test tries. A high pin shows that few seeds kill the mutant, so its search is longer.
pub fn short_search(pin: Option<u64>) -> impl Iterator<Item = u64> {
    let count = pin.unwrap_or(0).saturating_mul(8).clamp(SEARCH_SEEDS_MIN, SEARCH_SEEDS_MAX);
    endless_search(pin).take(count as usize)
}

/// The pin, and then all other seeds.
pub fn endless_search(pin: Option<u64>) -> impl Iterator<Item = u64> {
    pin.into_iter().chain((0..).filter(move |seed| Some(*seed) != pin))
}

/// # Panics
/// If the file cannot be read, or a line is not a name and a seed.
pub fn read() -> Pins {
    let text = fs::read_to_string(path()).expect("read the pins");
    let parse = |line: &str| {
        let (name, seed) = line.split_once(' ')?;
        Some((name.to_owned(), seed.parse().ok()?))
    };
    text.lines().map(|line| parse(line).unwrap_or_else(|| panic!("not a pin: {line}"))).collect()
}

pub fn write(pins: &Pins) -> io::Result<()> {
    let lines = pins.iter().map(|(name, seed)| format!("{name} {seed}\n"));
    fs::write(path(), String::from_iter(lines))
}

fn path() -> PathBuf {
    PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("src/mutants/pins.txt")
}
