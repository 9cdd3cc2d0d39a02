//! Re-creates files that have lost their names while a process has them open: another process has removed, renamed or
//! replaced them.
//!
//! A handle outlives its name. The next process will not find what is written through it, so nothing may be
//! acknowledged on such a file. Therefore a node checks a few times per second, on the disk's thread, whether all files
//! it relies on still have their names ([`ExpectedFiles`]), and re-creates those that do not:
//!
//! * The current data file is copied from its open handle to a new file. This is synced, compared with the handle, and
//!   renamed to the old name. Then all handles use it (`DiskFile::lead_to`). Only the same thread writes data files, so
//!   the copy is complete. Reads are checked as always. A damaged block is copied as it is; its checksum stays wrong,
//!   and it is repaired as usual. The handle may be the last copy in the cluster, so it is kept until the copy is on
//!   the medium.
//! * The link to the data file is set again.
//! * The promise, the marker files, the `synced` record, the evidence of missing commits and the identity are small and
//!   known to the process. They are written again.
//! * The reserve is created again, and takes back the space that it has given up.
//!
//! A data file that is in the place of one of these is moved aside. The file is copied and not linked to a new name
//! (`linkat`), because Linux does not permit that for a file without any name. And a process that has renamed the file
//! may change it.
//!
//! If the data file cannot be re-created, for example because the disk is full, the handle stays as it is, and
//! [`FileCheckFindings::nameless`] says why. Until a later check succeeds, the core does not count anything that is
//! written to the file as durable.
//!
//! A node is *displaced* if the path of its directory leads elsewhere, as after a mount. Its disk says so when it is
//! asked for a name. Nothing is re-created then. The node exits, unless its data file has no name at all.

use std::sync::Arc;

use packmaster_proto::control::LostEnd;
use serde::{Deserialize, Serialize};

use super::loss::{self, LossBound};
use super::task::{CURRENT, RECOVERING};
use super::{Disk, DiskError, DiskFile, DiskVerb, lost_end, promise, reserve, synced, whole};
use crate::types::{Epoch, Generation};

/// Bytes copied at a time.
pub const PIECE: u64 = 1 << 20;
/// Added to a data file's name for the copy.
pub const AGAIN: &str = ".again";

/// A small file that does not change while a process runs: name and content.
pub(crate) type ConstantFile = (String, Vec<u8>);

/// The files that must exist.
pub struct ExpectedFiles {
    /// The current data file.
    pub file: Arc<dyn DiskFile>,
    /// The name of `file` in the directory.
    pub name: String,
    /// The generation of this file, and the offset up to which it is durable. None while a truncation is pending.
    pub synced: Option<(Generation, u64)>,
    /// The promised epoch; None if this disk has lost its promise.
    pub promised: Option<Epoch>,
    /// What this disk has lost and not recovered yet.
    pub loss: Option<LossBound>,
    /// The record that keeps a single node from taking commits.
    pub missing_commits: Option<Box<LostEnd>>,
    /// The names of the marker files, which are empty, and of the reserve.
    pub marks: Vec<&'static str>,
    /// Small files that never change, with their contents.
    pub kept: Arc<[ConstantFile]>,
    /// A unique suffix for files that are moved aside.
    pub aside: String,
}

/// What a check of the data directory's files has found.
#[derive(Clone, Default, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct FileCheckFindings {
    /// Names that were missing or led to another file, and have been re-created.
    pub restored: Vec<String>,
    /// The errors for the names that could not be re-created yet.
    pub failed: Vec<String>,
    /// Why the current file has no name. Everything that is written to it would be lost.
    pub nameless: Option<String>,
}

impl FileCheckFindings {
    fn record_outcome(&mut self, name: &str, done: Result<bool, DiskError>) {
        match done {
            Ok(false) => {}
            Ok(true) => self.restored.push(name.to_owned()),
            Err(error) => self.failed.push(error.to_string()),
        }
    }

    fn create_if_missing(
        &mut self,
        disk: &dyn Disk,
        name: &str,
        make: impl FnOnce() -> Result<(), DiskError>,
    ) {
        match disk.exists(name) {
            Ok(true) => {}
            Ok(false) => self.record_outcome(name, make().map(|()| true)),
            Err(error) => self.record_outcome(name, Err(error)),
        }
    }
}

/// What an error says about a displaced node.
pub enum Displaced {
    /// The file has a name, so the process can exit. With the message.
    WithName(String),
    /// The file exists only in this process. With the message.
    Nameless(String),
}

impl Displaced {
    /// None if the error has another cause.
    pub fn from_error(error: &DiskError) -> Option<Displaced> {
        let DiskError::Io { verb, source, .. } = error else { return None };
        match *verb {
            DiskVerb::LeaveDirectory => Some(Displaced::WithName(source.to_string())),
            DiskVerb::WaitForDirectory => Some(Displaced::Nameless(source.to_string())),
            _ => None,
        }
    }
}

/// Checks all names and re-creates missing ones. Must be called by the thread that writes data files.
pub fn restore_missing_files(disk: &dyn Disk, expected: &ExpectedFiles) -> FileCheckFindings {
    check_files(disk, expected).unwrap_or_else(|error| FileCheckFindings {
        nameless: Some(error.to_string()),
        ..FileCheckFindings::default()
    })
}

/// Like [`restore_missing_files`], but fails if the node is displaced and can exit.
pub(super) fn check_files(
    disk: &dyn Disk,
    expected: &ExpectedFiles,
) -> Result<FileCheckFindings, DiskError> {
    let mut findings = FileCheckFindings::default();
    // The tables of the data files belong to the handles and must not change with the names.
    let under = disk.under().unwrap_or(disk);
    match restore_file_from_handle(under, &*expected.file, &expected.name, &expected.aside) {
        Ok(was_gone) => findings.record_outcome(&expected.name, Ok(was_gone)),
        Err(error) => match Displaced::from_error(&error) {
            Some(Displaced::WithName(_)) => return Err(error),
            Some(Displaced::Nameless(why)) => {
                return Ok(FileCheckFindings { nameless: Some(why), ..findings });
            }
            None => findings.nameless = Some(error.to_string()),
        },
    }
    // A link to a missing file would look like a lost file.
    if findings.nameless.is_none() {
        let restored = restore_current_link(under, &expected.name, &expected.aside);
        findings.record_outcome(CURRENT, restored);
    }
    if let Some(promised) = expected.promised {
        findings.record_outcome(promise::NAME, promise::rewrite_if_lost(disk, promised));
    }
    if let Some(loss) = expected.loss {
        findings.create_if_missing(disk, RECOVERING, || loss::write(disk, loss));
    }
    if let Some(record) = &expected.missing_commits {
        findings.create_if_missing(disk, lost_end::FILE_NAME, || lost_end::write(disk, record));
    }
    for mark in &expected.marks {
        findings.create_if_missing(disk, mark, || whole::write(disk, mark, &[]));
    }
    if expected.marks.contains(&reserve::FILE_NAME) {
        reserve::hold_blocks_of_current(disk, &*expected.file);
        findings.record_outcome(reserve::FILE_NAME, reserve::refill(disk).map(|()| false));
    }
    if let Some((generation, offset)) = expected.synced
        && findings.nameless.is_none()
    {
        let note = || synced::write(disk, generation, offset).and_then(|()| disk.sync_dir());
        findings.create_if_missing(disk, synced::SYNCED, note);
    }
    for (name, content) in expected.kept.iter() {
        findings.create_if_missing(disk, name, || whole::write(disk, name, content));
    }
    Ok(findings)
}

/// Removes unfinished copies that an earlier process has left. If the data file itself is missing, its copy is moved
/// aside.
pub fn remove_unfinished_copies(disk: &dyn Disk, aside: &str) -> Result<(), DiskError> {
    for copy in disk.list()?.iter().filter(|name| !name.contains('/')) {
        match copy.strip_suffix(AGAIN) {
            None => {}
            Some(name) if disk.exists(name)? => disk.remove(copy)?,
            Some(name) => disk.rename(copy, &format!("orphans/{name}-copied-{aside}"))?,
        }
    }
    Ok(())
}

/// Re-creates the file under `name` from its handle if it has lost that name. Returns whether it was re-created.
fn restore_file_from_handle(
    disk: &dyn Disk,
    file: &dyn DiskFile,
    name: &str,
    aside: &str,
) -> Result<bool, DiskError> {
    if file.is_named(name)? {
        return Ok(false);
    }
    let copy_name = format!("{name}{AGAIN}");
    // An earlier check may have redirected the handles to the copy, and failed after that.
    if !file.is_named(&copy_name)? {
        ensure_space_for_copy(disk, &copy_name, file.len()?)?;
        copy_and_verify(disk, file, &copy_name)?;
        file.lead_to(&copy_name)?;
    }
    if disk.exists(name)? {
        disk.rename(name, &format!("orphans/{name}-in-its-place-{aside}"))?;
    }
    disk.rename(&copy_name, name)?;
    disk.sync_dir()?;
    Ok(true)
}

/// Removes an old copy, and fails unless `bytes` are free. A copy that does not fit would fill the disk, and the next
/// append would stop the process that has the last handle.
fn ensure_space_for_copy(disk: &dyn Disk, copy: &str, bytes: u64) -> Result<(), DiskError> {
    if disk.exists(copy)? {
        disk.remove(copy)?;
    }
    if disk.free_bytes().unwrap_or(u64::MAX) >= bytes {
        return Ok(());
    }
    let source = std::io::ErrorKind::StorageFull.into();
    Err(DiskError::Io { verb: "write".into(), name: copy.into(), source })
}

/// Copies the file and compares the copy. The content is durable when this returns, but not the name.
pub fn copy_and_verify(disk: &dyn Disk, file: &dyn DiskFile, to: &str) -> Result<(), DiskError> {
    let copy = disk.create(to)?;
    let len = file.len()?;
    let pieces = || (0..len).step_by(PIECE as usize).map(|at| (at, PIECE.min(len - at) as usize));
    for (at, bytes) in pieces() {
        copy.write_at(at, &read_even_if_damaged(file, at, bytes)?)?;
    }
    copy.sync()?;
    // Compare the copy, because a misdirected read may have returned the data of another offset.
    for (at, bytes) in pieces() {
        let mut copied = vec![0; bytes];
        copy.read_at(at, &mut copied)?;
        if copied != read_even_if_damaged(file, at, bytes)? {
            return Err(DiskError::Changed { name: to.to_owned(), offset: at });
        }
    }
    Ok(())
}

fn read_even_if_damaged(file: &dyn DiskFile, at: u64, bytes: usize) -> Result<Vec<u8>, DiskError> {
    let mut piece = vec![0; bytes];
    match file.read_at(at, &mut piece) {
        Err(DiskError::Rot { .. }) => file.read_unchecked(at, &mut piece)?,
        read => read?,
    }
    Ok(piece)
}

/// Points the link to the current file at `name`. Returns true if it was missing or led to another file.
fn restore_current_link(disk: &dyn Disk, name: &str, aside: &str) -> Result<bool, DiskError> {
    let link = disk.read_link(CURRENT)?;
    if link.as_deref() == Some(name) {
        return Ok(false);
    }
    if link.is_none() && disk.exists(CURRENT)? {
        // A regular file is in the link's place.
        disk.rename(CURRENT, &format!("orphans/{CURRENT}-in-its-place-{aside}"))?;
    }
    disk.set_link(CURRENT, name)?;
    disk.sync_dir()?;
    Ok(true)
}
