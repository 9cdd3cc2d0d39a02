//! The trait `storage::Disk` on a real directory.

pub(crate) mod bound;
pub mod destination;
pub mod durable;
pub mod free_space;
mod hash_behind;
pub mod last;
pub mod posix;
pub mod private;
pub(crate) mod release;
mod write_behind;

pub use hash_behind::HashBehind;

/// The file whose lock shows that a process uses a directory.
const LOCK_FILE_NAME: &str = "lock";

#[cfg(test)]
mod tests;
