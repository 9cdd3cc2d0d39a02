//! Archives: the history of a database as objects in a directory or in S3. FORMAT.md describes them.
//!
//! From the bottom up:
//!
//! * `store`, `directory`, `s3`, `s3_settings`, `credentials`: where the objects are
//! * `binding`, `bound_store`: keep the work in one directory, whatever appears at its path
//! * `names`, `object`, `place`, `encoding`, `version_1`: what they are called and what they contain
//! * `listing`, `row`, `fetch`, `folder`, `survey`: which files they form, and what is missing
//! * `choice`, `reader`: restores; `inspect`: what can be restored
//! * `relation`, `upload`, `writer`, `audit`: whether a replica continues the archive, and its upload
//! * `proof`, `prune`: remove old folders, only from the archive that the writer continues
//! * `health`, `verification`: what a cluster's status may say about its archive
//!
//! Only `prune` removes objects, and no clock decides which history is the newest. Nothing keeps a list of all
//! pieces in memory.

mod audit;
mod binding;
mod bound_store;
mod choice;
mod credentials;
mod directory;
mod encoding;
mod fetch;
mod folder;
mod health;
mod inspect;
mod listing;
mod names;
mod object;
mod place;
mod proof;
mod prune;
mod reader;
mod relation;
mod row;
mod s3;
mod s3_settings;
mod store;
mod survey;
mod upload;
mod verification;
mod version_1;
pub mod words;
mod writer;

#[cfg(test)]
mod testing;
#[cfg(test)]
mod tests;

pub use audit::Audit;
pub use binding::{DirectoryBinding, DirectoryId};
pub(crate) use bound_store::BoundStore;
pub use choice::{FolderUpToPiece, VerifiedState};
pub use encoding::{ArchiveEncryptionKeys, SecretKeyFileArg};
pub use folder::FolderRecipients;
pub(crate) use health::{ArchiveHealthTracker, InspectedListing};
pub use inspect::{RestorableInventory, RestorableRange, gap, inspect_archive, newest_settings};
pub use names::{FolderName, Piece};
pub use object::{PieceSummary, TransactionRef};
pub(crate) use place::FormerRetention;
pub use place::{OwnUploads, WriterPlace};
pub(crate) use proof::ArchiveProof;
pub(crate) use prune::prune;
pub use reader::{Reader, RestoreError, RestorePoint, restore};
pub use s3::Patience;
pub use s3_settings::AwsVariables;
pub use store::{Cursor, Page, Store, local_path, open};
pub use writer::{ArchiveUpdateRequest, PruneJob, UpToDateAt, WriteError, WriteOutcome, Writer};
