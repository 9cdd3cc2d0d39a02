//! Keeps a copy of a Durus file up to date, without a cluster.
//!
//! The copy (the *replica*) is equal to the beginning of its source, byte for byte, and ends with a complete
//! transaction. To verify that, a round compares only 20 bytes. For a file with a chain, these are the chain at the end
//! of the replica; for a plain file of stock Durus, a hash of the bytes before that place. Then the missing bytes are
//! appended. So the work does not depend on the length of the file, except for the first copy.
//!
//! A pack gives the source a new file. The replica follows if this is verified to be the same database (`rebase`). It
//! has the same records, and only needs their new order. If the database cannot be verified, the replica is replaced
//! only on request, and the old one is kept under another name.
//!
//! * `note`: a small file beside the replica, which says how far it is durable and which hash the next run compares
//! * `state`: opens the replica
//! * `pull`, `copying`: copy a file from the source in one pass, while a scan verifies it
//! * `round`: one comparison, and the resulting changes
//! * `rebase`: follows a source through its packs
//! * `lineage`, `provenance`: follows a cluster through packs whose files are gone, by what its nodes say
//! * `watch`: notices changes that something else has made to the replica
//! * `explain`: finds the first difference of two files
//!
//! Nothing here knows where the source is, reads a clock or waits. A round depends only on the files of the source and
//! of the replica. It may be interrupted at any point, also by a crash of either side; the next round continues.

mod copying;
mod explain;
mod lineage;
mod note;
mod provenance;
mod pull;
mod rebase;
mod round;
mod state;
mod watch;

#[cfg(test)]
mod tests;

use std::ops::Range;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

pub use note::note_name;
pub use provenance::{GenerationDescriptor, Origin, Provenance};
pub use rebase::{base_of, file_at, first_state, seal_of};
pub use round::{Options, Replica, Report, UpdateMethod, partial_file_name};
pub use state::ReplicaFile;

use crate::pack::JobError;
use crate::shelf::ShelfError;
use crate::storage::DiskError;
use crate::types::Chain;

/// For a plain file that was compared before: the number of bytes at the end that are compared by their hash.
pub(crate) const TAIL_BYTES: u64 = 1 << 20;

/// A file that a source offers.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct FileOffer {
    /// The number that names it in requests.
    pub id: u32,
    /// The file's name, for messages.
    pub name: String,
    /// Identifies the file. Another file has another identity, even if it has the same name.
    pub identity: String,
    /// Number of bytes that can be read.
    pub len: u64,
}

/// The source of a replica's bytes.
pub trait Source: Send {
    /// The files of the source, the newest first. The older ones are those from before its packs. They can be read
    /// until the next call.
    fn files(&mut self) -> Result<Vec<FileOffer>, SourceError>;

    /// What the source has reported about its database with the last list of files. None if the source is not a node.
    fn provenance(&self) -> Option<Provenance> {
        None
    }

    /// Why the source's file is no longer the database that it once was, if that is known. Call this after `files`.
    fn obsolete_notice(&self) -> Option<String> {
        None
    }

    /// Fills `buf` from `offset`. The caller will probably continue to read up to `upto`.
    fn read(
        &mut self,
        file: u32,
        offset: u64,
        buf: &mut [u8],
        upto: u64,
    ) -> Result<(), SourceError>;

    /// The SHA-1 of each `piece` bytes of a range; the last piece may be shorter. None if the source cannot compute
    /// hashes. Then its files must have chains.
    fn hashes(
        &mut self,
        file: u32,
        range: Range<u64>,
        piece: u64,
    ) -> Result<Option<Vec<Chain>>, SourceError>;

    /// Returns when the files may have changed, or after `within`.
    fn wait(&mut self, within: Duration) -> Result<(), SourceError>;
}

/// A source that several readers share.
pub type SharedSource = Arc<Mutex<dyn Source>>;

/// Locks the source. Poisoning is ignored, since a panic of another reader leaves the source in a valid state.
pub fn locked(source: &SharedSource) -> MutexGuard<'_, dyn Source + 'static> {
    source.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Why a request to a source has failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SourceError {
    /// The source may be available later: the connection was lost, or a file is just being replaced.
    #[error("{0}")]
    Lost(String),
    /// Another attempt would also fail.
    #[error("{0}")]
    Refused(String),
}

/// Why a round has failed. The replica is unchanged, or closer to its source than before.
#[derive(Debug, thiserror::Error)]
pub enum ReplicaError {
    /// The source cannot be reached or read.
    #[error(transparent)]
    Source(#[from] SourceError),
    /// The two files cannot be verified to be the same database.
    #[error("{0}")]
    Diverged(String),
    /// The request cannot be carried out. The text says why.
    #[error("{0}")]
    Refused(String),
    /// A file is not a valid shelf.
    #[error(transparent)]
    Shelf(ShelfError),
    /// The replica's disk has failed.
    #[error(transparent)]
    Disk(DiskError),
    /// Building the packed file has failed.
    #[error(transparent)]
    Job(JobError),
}

/// The error of a source that was read through the trait `DiskFile`.
fn extract_source_error(error: &DiskError) -> Option<SourceError> {
    let DiskError::Io { source, .. } = error else { return None };
    source.get_ref()?.downcast_ref::<SourceError>().cloned()
}

impl From<DiskError> for ReplicaError {
    fn from(error: DiskError) -> ReplicaError {
        extract_source_error(&error).map_or(ReplicaError::Disk(error), ReplicaError::Source)
    }
}

impl From<ShelfError> for ReplicaError {
    fn from(error: ShelfError) -> ReplicaError {
        match error {
            ShelfError::Io(error) => error.into(),
            other => ReplicaError::Shelf(other),
        }
    }
}

impl From<JobError> for ReplicaError {
    fn from(error: JobError) -> ReplicaError {
        match error {
            JobError::Disk(error) => error.into(),
            JobError::Shelf(error) => error.into(),
            other => ReplicaError::Job(other),
        }
    }
}
