//! Files for reading only: a part of another file, or a file that is not on this disk.

use std::io;
use std::sync::Arc;

use super::{DiskError, DiskFile, DiskVerb};

/// The operations that are needed to read something like a file.
pub trait ReadableFile: Send + Sync {
    /// The name to use in messages.
    fn name(&self) -> &str;
    /// Present length in bytes.
    fn size(&self) -> Result<u64, DiskError>;
    /// Fills `buf` from `offset`, or returns `DiskError::Short`.
    fn read_at(&self, offset: u64, buf: &mut [u8]) -> Result<(), DiskError>;
}

/// Makes a file out of a `ReadableFile`. All changes fail.
pub struct ReadOnlyFileAdapter<V>(pub V);

impl<V: ReadableFile> ReadOnlyFileAdapter<V> {
    fn read_only_error(&self, verb: impl Into<DiskVerb> + Copy) -> DiskError {
        let source = io::Error::new(io::ErrorKind::Unsupported, "it is open for reading only");
        DiskError::Io { verb: verb.into(), name: self.0.name().to_owned(), source }
    }
}

impl<V: ReadableFile> DiskFile for ReadOnlyFileAdapter<V> {
    fn name(&self) -> &str {
        self.0.name()
    }
    fn is_named(&self, name: &str) -> Result<bool, DiskError> {
        Ok(self.0.name() == name)
    }
    fn lead_to(&self, _: &str) -> Result<(), DiskError> {
        Err(self.read_only_error("replace"))
    }
    fn len(&self) -> Result<u64, DiskError> {
        self.0.size()
    }
    fn read_at(&self, offset: u64, buf: &mut [u8]) -> Result<(), DiskError> {
        self.0.read_at(offset, buf)
    }
    fn write_at(&self, _: u64, _: &[u8]) -> Result<(), DiskError> {
        Err(self.read_only_error("write"))
    }
    fn truncate(&self, _: u64) -> Result<(), DiskError> {
        Err(self.read_only_error("truncate"))
    }
    fn sync(&self) -> Result<(), DiskError> {
        Err(self.read_only_error(DiskVerb::SyncFile))
    }
}

/// The first bytes of a file that may be longer.
pub struct FilePrefix {
    file: Arc<dyn DiskFile>,
    len: u64,
}

impl FilePrefix {
    /// The file as if it ended at `len`, which must not be after its end.
    pub fn of(file: Arc<dyn DiskFile>, len: u64) -> Arc<dyn DiskFile> {
        Arc::new(ReadOnlyFileAdapter(FilePrefix { file, len }))
    }
}

impl ReadableFile for FilePrefix {
    fn name(&self) -> &str {
        self.file.name()
    }
    fn size(&self) -> Result<u64, DiskError> {
        Ok(self.len)
    }
    fn read_at(&self, offset: u64, buf: &mut [u8]) -> Result<(), DiskError> {
        let wanted = buf.len() as u64;
        if offset.checked_add(wanted).is_none_or(|end| end > self.len) {
            return Err(DiskError::Short { name: self.name().to_owned(), offset, wanted });
        }
        self.file.read_at(offset, buf)
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;
    use crate::storage::Disk;
    use crate::storage::mem::MemDisk;

    #[test]
    fn a_beginning_has_its_own_end_and_is_read_only() {
        let disk = MemDisk::new();
        let file = disk.create("f").unwrap();
        file.write_at(0, b"0123456789").unwrap();
        let part = FilePrefix::of(file, 4);
        let mut read = [0; 4];
        part.read_at(0, &mut read).unwrap();
        assert_eq!((&read, part.len().unwrap()), (b"0123", 4));
        assert_matches!(part.read_at(1, &mut read), Err(DiskError::Short { .. }));
        assert!(part.write_at(0, b"x").is_err() && part.truncate(1).is_err());
    }
}
