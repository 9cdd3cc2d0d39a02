//! A temporary file without a name, which the kernel removes however the process exits.

use std::fs::{File, Permissions};
use std::io;
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::fs::{FileExt, PermissionsExt};

use packmaster_core::storage::DiskError;
use packmaster_core::storage::view::ReadableFile;
use packmaster_server::system::disk_error;

use crate::client::{Failure, refused};

pub(super) struct UnnamedFile(File);

impl UnnamedFile {
    pub fn create() -> Result<UnnamedFile, Failure> {
        let file = tempfile::tempfile().map_err(|error| refused(UnnamedFile::explain(error)))?;
        let _ = file.set_permissions(Permissions::from_mode(0o600));
        Ok(UnnamedFile(file))
    }

    fn explain(error: io::Error) -> io::Error {
        io::Error::other(format!(
            "cannot write a temporary file in {}: {error}. Set TMPDIR to a directory with space for the database",
            std::env::temp_dir().display()
        ))
    }
}

impl io::Write for UnnamedFile {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.write(bytes).map_err(UnnamedFile::explain)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl AsFd for UnnamedFile {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.0.as_fd()
    }
}

impl ReadableFile for UnnamedFile {
    fn name(&self) -> &str {
        "the temporary copy"
    }

    fn size(&self) -> Result<u64, DiskError> {
        Ok(self.0.metadata().map_err(|error| disk_error("measure", self.name(), error))?.len())
    }

    fn read_at(&self, offset: u64, buf: &mut [u8]) -> Result<(), DiskError> {
        self.0.read_exact_at(buf, offset).map_err(|error| disk_error("read", self.name(), error))
    }
}
