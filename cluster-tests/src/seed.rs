//! The seeds of random tests with real processes. They are fixed, unless `REAL_FAULTS_SEED` gives a new one, as
//! `.ci/full` does.

/// The seed for a test whose fixed one is `fixed`. Tests with different fixed seeds keep different ones.
///
/// # Panics
/// If the variable is not a number.
pub fn choose(fixed: u64) -> u64 {
    let Ok(text) = std::env::var("REAL_FAULTS_SEED") else { return fixed };
    println!("to repeat this test, set REAL_FAULTS_SEED={text}");
    fixed.wrapping_add(text.parse().expect("REAL_FAULTS_SEED is a number"))
}
