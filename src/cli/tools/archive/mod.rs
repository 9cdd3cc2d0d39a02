//! Archives: the history of a database as objects in a directory or in S3. FORMAT.md describes them.
//!
//! From the bottom up:
//!
//! * `store`, `directory`, `s3`: where the objects are
//! * `names`, `object`, `encoding`, `version_1`: what they are called and what they contain
//! * `fetch`, `folder`, `survey`: which files they form, and what is missing
//! * `choice`, `reader`: restores; `command`: `archive list` and `archive verify`
//! * `relation`, `upload`, `writer`: whether a replica continues the archive, and its upload
//! * `prune`: removes old folders
//!
//! Nothing else removes an object, and no clock decides which history is the newest.

mod choice;
mod command;
mod directory;
mod encoding;
mod fetch;
mod folder;
mod names;
mod object;
mod prune;
mod reader;
mod relation;
mod s3;
mod store;
mod survey;
mod upload;
mod version_1;
mod words;
mod writer;

#[cfg(test)]
mod property_tests;
#[cfg(test)]
mod testing;
#[cfg(test)]
mod tests;

pub(crate) use choice::{UpTo, Whole};
pub use command::{Verb, run};
pub(crate) use encoding::{IdentityOption, Keys, recipient};
pub(crate) use reader::{Reader, RestoreError, Wish, restore};
pub(crate) use store::open;
pub(crate) use writer::{Current, Update, WriteError, Writer, Written};
