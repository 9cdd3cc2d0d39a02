//! Makes a sound file out of a damaged one that no copy can repair: the work of `shelf salvage` and `ctl salvage`.
//!
//! A version of an object is *sound* if a hash chain, a seal or the saved checksums of its blocks verify its bytes.
//! Unverified bytes are never trusted, not even the oid of a record. So they may hide a newer version of any object,
//! and an older version is either known to be the newest one, or it is listed. A plain file of stock Durus has no
//! hashes: there, a record counts as sound if it agrees with itself.
//!
//! * `source`: the bytes, from one file or from the pieces into which a node has cut it
//! * `survey`: one pass that finds the sound versions, with `proof` for transactions and seals, and `gap` for what lies
//!   between them
//! * `plan`: which version of each object is kept, and the `report` of what that gives up
//! * `write`: the new file
//!
//! Nothing here changes or removes the damaged file.

mod gap;
mod plan;
mod proof;
mod record;
mod report;
mod source;
mod survey;
mod write;

pub use plan::SalvagedFileContent;
pub(crate) use report::Loss;
pub use report::{Damage, Report};
pub use source::DamagedFileReader;

#[cfg(test)]
mod tests;
