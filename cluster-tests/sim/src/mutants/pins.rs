//! For each mutant, the seed that kills it and the property that it violates then. `pins.txt` has them, a line each.
//!
//! A change of the core or of the simulator can change what a seed does.
//! `cargo run -p packmaster-sim --example mutants` then finds new seeds for the mutants that need one, and writes the
//! file.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::{fs, io};

pub struct MutantKillingSeed {
    pub seed: u64,
    pub property: String,
}

/// The pins, by the name of the mutant.
pub type Pins = BTreeMap<String, MutantKillingSeed>;

fn path() -> PathBuf {
    PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("src/mutants/pins.txt")
}

/// # Panics
/// If the file cannot be read, or a line is not a name, a seed and a property.
pub fn read() -> Pins {
    let text = fs::read_to_string(path()).expect("read the pins");
    let parse = |line: &str| {
        let (name, rest) = line.split_once(' ')?;
        let (seed, property) = rest.split_once(' ')?;
        Some((
            name.to_owned(),
            MutantKillingSeed { seed: seed.parse().ok()?, property: property.to_owned() },
        ))
    };
    text.lines().map(|line| parse(line).unwrap_or_else(|| panic!("not a pin: {line}"))).collect()
}

pub fn write(pins: &Pins) -> io::Result<()> {
    let lines = pins.iter().map(|(name, pin)| format!("{name} {} {}\n", pin.seed, pin.property));
    fs::write(path(), String::from_iter(lines))
}
