//! The trait `storage::Disk` on a real directory.

pub mod posix;
pub mod private;
pub(crate) mod release;
mod write_behind;

#[cfg(test)]
mod names_tests;
