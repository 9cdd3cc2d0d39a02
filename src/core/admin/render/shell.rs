//! Quotes text for commands that people paste into a shell.

pub use crate::next_step::{printable, quoted};
