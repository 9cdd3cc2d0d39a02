//! Checks the data files whenever they are read.
//!
//! `CheckedDisk` wraps another disk. It alone holds the handles of data files, and all other code uses its handles. So
//! *no byte of a data file is served, sent, packed or verified that was not checked when it was read*. For each data
//! file there is one table with the CRC32C of its blocks (`block_table`). All handles share it, and it exists as long
//! as the file has a name. Its entries are made from
//!
//! * written bytes: a read must return what was written. Whether that was correct is checked by the writer. Appends
//!   were verified by their chain, blocks of a fetched base by its list of hashes, and a base that was built or
//!   imported is read back and verified.
//! * bytes that were read and then verified by a chain or an agreed hash (`vouch`). The entries are made from the bytes
//!   in memory, never from a second read. A saved index carries them to the next process (`shelf::index::index_file`).
//!
//! Once a base has been verified, these entries stand for its hash (`checked_base`). A pack and the indexer then do not
//! compute that hash again; a scrub does.
//!
//! A read first copies the entries and then reads the bytes; appends in the meantime change neither. If a checksum is
//! wrong, the bytes are read again while writes are blocked, because the first read may have overlapped a write, or the
//! disk may have returned another place. If it is still wrong, this and all later reads return `DiskError::Rot`, until
//! the block is repaired with `mend`.
//!
//! A write into the middle of a block, or a cut there, changes the checksum of the rest. So the rest is read and
//! checked with the old checksum. If it is damaged, it becomes *spoilt*: no checksum is ever made from damaged bytes.
//!
//! Tables are saved beside their files (`table_file`), so that a start can locate damaged blocks. `list` does not
//! return them, and they are removed with their files.
//!
//! Bytes without an entry are read unchecked. They occur in files that are not verified yet, and only the verifying
//! code reads such files.

mod file;
mod table;

use std::collections::HashMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use self::file::CheckedFile;
use self::table::FileChecksumState;
use super::task::CURRENT;
use super::{Disk, DiskError, DiskFile, reserve, table_file};

/// Name of the copy of a Durus file while it is imported.
pub(crate) const IMPORTED: &str = "import.partial";
/// Name suffixes of complete data files, and of data files that are being written.
const DATA_FILE_SUFFIXES: [&str; 2] = [".durus", ".durus.new"];
/// Whether this is the name of a data file, complete or not.
pub(crate) fn is_data_file_name(name: &str) -> bool {
    let flat = !name.contains('/');
    flat && (name == IMPORTED || DATA_FILE_SUFFIXES.iter().any(|end| name.ends_with(end)))
}

/// A disk that checks each read of a data file.
pub struct CheckedDisk {
    disk: Arc<dyn Disk>,
    /// The tables of all data files that were opened, by name. Locked while a name is created, changed or looked up, so
    /// that files and tables stay together.
    checksum_tables_by_name: Mutex<HashMap<String, Arc<FileChecksumState>>>,
    failed_check_counts: Arc<FailedCheckCounts>,
    table_save_lock: Mutex<()>,
}

/// Counts of failed checks since this disk was created.
#[derive(Default)]
struct FailedCheckCounts {
    persistent_failures: AtomicU64,
    transient_failures: AtomicU64,
}

impl CheckedDisk {
    /// Wraps `disk`. No checksums are known yet.
    pub fn new(disk: Arc<dyn Disk>) -> CheckedDisk {
        CheckedDisk {
            disk,
            checksum_tables_by_name: Mutex::default(),
            failed_check_counts: Arc::default(),
            table_save_lock: Mutex::default(),
        }
    }

    /// Number of reads that failed the checksum again when they were retried.
    pub fn rotten_reads(&self) -> u64 {
        self.failed_check_counts.persistent_failures.load(Ordering::Relaxed)
    }

    /// Number of reads that failed the checksum, but passed it when they were retried.
    #[cfg(test)]
    pub(crate) fn transient_reads(&self) -> u64 {
        self.failed_check_counts.transient_failures.load(Ordering::Relaxed)
    }

    /// Saves the tables that have changed much since they were last saved; with `all`, all that have changed. Returns
    /// their number. On a full disk they wait, so that they leave the reserve to files that cannot.
    pub fn save_tables(&self, all: bool) -> Result<u64, DiskError> {
        if reserve::is_nearly_full(self) {
            return Ok(0);
        }
        let _one = self.table_save_lock.lock().unwrap_or_else(PoisonError::into_inner);
        let tables = self.lock_checksum_tables().clone();
        let mut saved = 0;
        for (name, table) in tables {
            saved += u64::from(table.save(&*self.disk, &name, all)?);
            // The file was removed or renamed in the meantime.
            if !self.lock_checksum_tables().get(&name).is_some_and(|now| Arc::ptr_eq(now, &table)) {
                self.remove_saved_table(&name)?;
            }
        }
        Ok(saved)
    }

    fn remove_saved_table(&self, data: &str) -> Result<(), DiskError> {
        let name = table_file::table_name_for(data);
        if !self.disk.exists(&name)? {
            return Ok(());
        }
        match self.disk.remove(&name) {
            // The table may be removed by `save_tables` and by the removal of its file at the same time.
            Err(DiskError::Missing { .. }) => Ok(()),
            removed => removed,
        }
    }

    fn lock_checksum_tables(&self) -> MutexGuard<'_, HashMap<String, Arc<FileChecksumState>>> {
        self.checksum_tables_by_name.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The name of the data file itself, if `name` is one or the link to one.
    fn resolve_data_file_name(&self, name: &str) -> Result<Option<String>, DiskError> {
        if !is_data_file_name(name) {
            return Ok(None);
        }
        let target = if name == CURRENT { self.disk.read_link(name)? } else { None };
        Ok(Some(target.unwrap_or_else(|| name.to_owned())))
    }

    fn wrap_in_checked_file(
        &self,
        inner_file: Arc<dyn DiskFile>,
        data: String,
        checksum_state: Arc<FileChecksumState>,
    ) -> Arc<dyn DiskFile> {
        let disk = self.disk.clone();
        let failed_check_counts = self.failed_check_counts.clone();
        Arc::new(CheckedFile { inner_file, checksum_state, failed_check_counts, disk, data })
    }
}

impl Disk for CheckedDisk {
    fn open(&self, name: &str) -> Result<Arc<dyn DiskFile>, DiskError> {
        let Some(data) = self.resolve_data_file_name(name)? else { return self.disk.open(name) };
        let mut tables = self.lock_checksum_tables();
        let file = self.disk.open(name)?;
        let table = tables.entry(data.clone()).or_default().clone();
        Ok(self.wrap_in_checked_file(file, data, table))
    }

    fn create(&self, name: &str) -> Result<Arc<dyn DiskFile>, DiskError> {
        let Some(data) = self.resolve_data_file_name(name)? else { return self.disk.create(name) };
        let mut tables = self.lock_checksum_tables();
        let table = tables.entry(data.clone()).or_default().clone();
        // `create` empties an existing file, so its open handles stay valid and must keep sharing this table.
        let changing = table.lock_for_change();
        let file = self.disk.create(name)?;
        table.forget_all_checksums();
        drop(changing);
        Ok(self.wrap_in_checked_file(file, data, table))
    }

    fn exists(&self, name: &str) -> Result<bool, DiskError> {
        self.disk.exists(name)
    }

    fn rename(&self, from: &str, to: &str) -> Result<(), DiskError> {
        let mut tables = self.lock_checksum_tables();
        self.disk.rename(from, to)?;
        let table = tables.remove(from);
        tables.remove(to);
        if let Some(table) = table
            && is_data_file_name(to)
        {
            table.mark_table_unsaved();
            tables.insert(to.to_owned(), table);
        }
        if is_data_file_name(from) { self.remove_saved_table(from) } else { Ok(()) }
    }

    fn remove(&self, name: &str) -> Result<(), DiskError> {
        let mut tables = self.lock_checksum_tables();
        self.disk.remove(name)?;
        tables.remove(name);
        if is_data_file_name(name) { self.remove_saved_table(name) } else { Ok(()) }
    }

    fn list(&self) -> Result<Vec<String>, DiskError> {
        let mut names = self.disk.list()?;
        names.retain(|name| !table_file::is_table(name));
        Ok(names)
    }

    fn sync_dir(&self) -> Result<(), DiskError> {
        self.disk.sync_dir()
    }

    fn set_link(&self, name: &str, target: &str) -> Result<(), DiskError> {
        self.disk.set_link(name, target)
    }

    fn read_link(&self, name: &str) -> Result<Option<String>, DiskError> {
        self.disk.read_link(name)
    }

    fn under(&self) -> Option<&dyn Disk> {
        Some(&*self.disk)
    }

    fn free_bytes(&self) -> Result<u64, DiskError> {
        self.disk.free_bytes()
    }

    fn refill_spare_files(&self) {
        self.disk.refill_spare_files();
    }

    fn has_other_link(&self, name: &str) -> bool {
        self.disk.has_other_link(name)
    }

    fn take_spare_file(&self, name: &str, bytes: u64) -> bool {
        !is_data_file_name(name) && self.disk.take_spare_file(name, bytes)
    }
}

#[cfg(test)]
mod tests;
