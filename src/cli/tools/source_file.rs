//! Reads one file of a source, such as a node, like a local one.

use std::io;
use std::sync::Arc;

use packmaster_core::replica::{FileOffer, SharedSource, locked};
use packmaster_core::shelf::Moment;
use packmaster_core::storage::view::{ReadOnlyFileAdapter, ReadableFile};
use packmaster_core::storage::{DiskError, DiskFile};
use packmaster_server::false_times::{self, UntrustedTimesError};
use packmaster_server::system::disk_error;

/// A file that a source offers, readable like a local file.
struct OfferedFileReader(SharedSource, FileOffer);

impl ReadableFile for OfferedFileReader {
    fn name(&self) -> &str {
        &self.1.name
    }

    fn size(&self) -> Result<u64, DiskError> {
        Ok(self.1.len)
    }

    fn read_at(&self, offset: u64, buf: &mut [u8]) -> Result<(), DiskError> {
        let read = locked(&self.0).read(self.1.id, offset, buf, offset + buf.len() as u64);
        read.map_err(|error| disk_error("read", self.name(), io::Error::other(error)))
    }
}

/// Opens an offered file for reading. It ends at the length that the source has offered.
pub fn open_offered_file(source: &SharedSource, offer: &FileOffer) -> Arc<dyn DiskFile> {
    Arc::new(ReadOnlyFileAdapter(OfferedFileReader(source.clone(), offer.clone())))
}

pub fn check_commit_times_trusted(
    source: &SharedSource,
    offer: &FileOffer,
    moment: Moment,
) -> Result<(), UntrustedTimesError> {
    false_times::check_times_trusted(&open_offered_file(source, offer), offer.len, Some(moment))
}
