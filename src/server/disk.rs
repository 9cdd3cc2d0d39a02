//! The trait `storage::Disk` on a real directory.

pub mod destination;
pub mod free_space;
mod hash_behind;
pub mod last;
mod owner;
pub mod posix;
pub mod private;
pub(crate) mod release;
mod write_behind;

pub use hash_behind::HashBehind;

#[cfg(test)]
mod tests;
