//! Keeps the replica's files in the directory of the replica, whatever a mount, a link or a rename puts at its path.
//!
//! A follower continues in another directory only if the file there is its replica, or a beginning of its source.

use std::path::Path;
use std::sync::Arc;

use anyhow::{Result, bail, ensure};
use packmaster_core::replica::{Replica, SharedSource, locked};
use packmaster_core::storage::layer::{DirectoryOperation, DiskLayer};
use packmaster_core::storage::task::CURRENT;
use packmaster_core::storage::{Disk, DiskError, DiskFile};
use packmaster_server::archive::DirectoryBinding;
use packmaster_server::disk::posix::PosixDisk;

/// How many of a file's last bytes identify it. They include its chain. The round that follows verifies the rest.
const COMPARED_BYTES: u64 = 64 << 10;

/// A disk that fails while its path leads to another directory than the bound one.
struct BoundDisk {
    disk: PosixDisk,
    binding: DirectoryBinding,
}

impl DiskLayer for BoundDisk {
    fn disk(&self) -> &dyn Disk {
        &self.disk
    }

    fn before(&self, _: DirectoryOperation<'_>) -> Result<(), DiskError> {
        let name = "the replica's directory";
        self.binding.check().map_err(|source| DiskError::Io {
            verb: "use".into(),
            name: name.into(),
            source,
        })
    }
}

/// The length and the last bytes of a file.
#[derive(PartialEq, Eq)]
struct FileEnd {
    len: u64,
    bytes: Vec<u8>,
}

impl FileEnd {
    fn read(file: &dyn DiskFile, len: u64) -> Result<FileEnd, DiskError> {
        let mut bytes = vec![0; len.min(COMPARED_BYTES) as usize];
        file.read_at(len - bytes.len() as u64, &mut bytes)?;
        Ok(FileEnd { len, bytes })
    }

    fn is_in_source(&self, source: &SharedSource) -> Result<bool> {
        let mut source = locked(source);
        let mut theirs = vec![0; self.bytes.len()];
        for offer in source.files()?.iter().filter(|offer| offer.len >= self.len) {
            source.read(offer.id, self.len - theirs.len() as u64, &mut theirs, self.len)?;
            if theirs == self.bytes {
                return Ok(true);
            }
        }
        Ok(false)
    }
}

/// The directory of the replica.
pub(super) struct Destination {
    bound_disk: Arc<BoundDisk>,
    file_name: String,
    /// It is kept in memory, since the open replica cannot be read after its share has gone.
    replica_end: Option<FileEnd>,
    has_had_replica: bool,
}

impl Destination {
    pub fn new(dir: &Path, file_name: &str) -> Destination {
        let disk = PosixDisk::new(dir).for_copies().writing_behind();
        Destination {
            bound_disk: Arc::new(BoundDisk { disk, binding: DirectoryBinding::new(dir) }),
            file_name: file_name.to_owned(),
            replica_end: None,
            has_had_replica: dir.join(file_name).exists(),
        }
    }

    pub fn disk(&self) -> Arc<dyn Disk> {
        self.bound_disk.clone()
    }

    /// Whether the path no longer leads to the directory of the replica.
    pub fn is_displaced(&self) -> bool {
        self.bound_disk.binding.check().is_err()
    }

    /// Remembers how the replica ends. Call this after each round.
    pub fn remember(&mut self, replica: &Replica) {
        let Some((file, len)) = replica.file() else { return };
        self.has_had_replica = true;
        self.replica_end = FileEnd::read(&*file, len).ok();
    }

    /// Continues in the directory that is at the path now, or says why that is not the replica's.
    pub fn rebind(&mut self, source: impl FnOnce() -> Result<SharedSource>) -> Result<()> {
        let BoundDisk { disk, binding } = &*self.bound_disk;
        let Some(present) = binding.present() else { bail!("it is gone") };
        ensure!(!disk.exists(CURRENT)?, "it is now the data directory of a node");
        let name = &self.file_name;
        if disk.exists(name)? {
            let file = disk.open(name)?;
            let end = FileEnd::read(&*file, file.len()?)?;
            ensure!(
                self.replica_end.as_ref() == Some(&end) || end.is_in_source(&source()?)?,
                "another directory is at its path, and {name} there is not proved to be this replica"
            );
        } else {
            ensure!(!self.has_had_replica, "another directory is at its path, without {name}");
        }
        binding.bind_to(Some(present));
        Ok(())
    }
}
