//! The stories for targets that only look for mutants in them.

macro_rules! scenario_test {
    ($story:ident, $seeds:literal, $may_miss:literal $(, thorough)?) => {};
}

#[allow(dead_code, reason = "a story need not have a mutant")]
#[path = "all.rs"]
mod all;

pub use all::story_for;
