//! The data directory on a real disk.
//!
//! **Handles.** Reads and writes name their position (pread, pwrite), so threads share handles without a lock. `sync`
//! calls fdatasync. After it has failed, all later writes and syncs of this file fail, too, because the kernel may have
//! dropped the pages, and a second fdatasync would succeed without writing them.
//!
//! **Locks.** Each file that is opened for writing is locked with flock, exclusively and without waiting. Stock Durus
//! does the same before it writes. So a Durus server that is started by mistake on a node's data file gets an error,
//! and the other way round. A flock belongs to one open file description. So all handles of a file in this process must
//! share one: `open` looks up device and inode among the open files. If the last handle of the same file is just being
//! closed, `open` waits until its lock is released.
//!
//! **Binding.** A private disk that has locked its directory stays with that directory, not with its path (`bound`).
//!
//! **Blocks.** A node's files have blocks beyond their ends, but only as many as it asks for (`blocks`).
//!
//! **Copies.** Tools write backups and replicas wherever people tell them to, also to shares (`for_copies`).
//!
//! **Large files** that have lost their last name are closed by another thread (`release`). So their space is free only
//! some time after `remove` has returned.
//!
//! This module does not repeat failed calls, does not cache, and does not know the meaning of names.

mod blocks;
mod file;

use std::collections::{BTreeSet, HashMap};
use std::fs::{self, DirBuilder, File, OpenOptions, TryLockError};
use std::io;
use std::os::unix::fs::{DirBuilderExt, FileTypeExt, MetadataExt, OpenOptionsExt};
use std::path::{Component, Path, PathBuf};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, OnceLock, Weak};
use std::time::Duration;

use packmaster_core::datadir::orphans;
use packmaster_core::storage::{Disk, DiskError, DiskFile, DiskVerb};

use self::file::{PosixFile, SharedOpenFile};
use super::bound::BoundDirectory;
use super::write_behind::BackgroundWrittenFile;
use super::{LOCK_FILE_NAME, private, release};
use crate::bound_fs::{self, Binding, BoundPath};
use crate::root;

/// A callback that receives the name of each file that this process syncs, and how long the sync took.
pub(crate) static SYNC_OBSERVER: OnceLock<fn(&str, Duration)> = OnceLock::new();

/// A removed file of at least this length is closed on another thread.
const BACKGROUND_CLOSE_BYTES_MIN: u64 = 16 << 20;

/// A directory as a `Disk`.
pub struct PosixDisk {
    root: PathBuf,
    read_only: bool,
    writes_in_background: bool,
    permissions: CreationPermissions,
    shared: Arc<SharedDiskState>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum CreationPermissions {
    Umask,
    /// See `PosixDisk::private`.
    Private,
    /// See `PosixDisk::for_copies`.
    Copies,
}

/// State that the disk and its open files share.
#[derive(Default)]
struct SharedDiskState {
    root: PathBuf,
    /// Set when a private disk locks its directory.
    bound: OnceLock<Arc<BoundDirectory>>,
    free_space: super::free_space::FreeSpaceMeter,
    open_files: Mutex<OpenFilesAndDirtyDirs>,
    file_closed_signal: Condvar,
    /// Locked while directories are synced. Contains the first error: after that, nothing is known about any directory.
    dir_sync_error: Mutex<Option<String>>,
    /// For tests that control the order in which threads proceed.
    #[cfg(test)]
    test_hook: std::sync::OnceLock<tests::Hook>,
}

#[derive(Default)]
struct OpenFilesAndDirtyDirs {
    /// Open files by device and inode, until they are closed.
    files_by_inode: HashMap<(u64, u64), Weak<SharedOpenFile>>,
    /// Directories below the root whose entries have changed since `sync_dir`.
    dirty_dirs: BTreeSet<PathBuf>,
}

type LockedFiles<'a> = MutexGuard<'a, OpenFilesAndDirtyDirs>;

/// Locks the directory for this process until it is dropped.
#[must_use = "the directory is free again when this is dropped"]
pub struct DirLock {
    file: File,
    bound: Weak<BoundDirectory>,
}

impl Drop for DirLock {
    fn drop(&mut self) {
        unlock(&self.file);
        self.bound.upgrade().inspect(|bound| bound.unlock());
    }
}

impl PosixDisk {
    /// Uses an existing directory. Files are opened for reading and writing, and locked against other processes.
    pub fn new(root: impl Into<PathBuf>) -> PosixDisk {
        let root: PathBuf = root.into();
        let shared = Arc::new(SharedDiskState { root: root.clone(), ..SharedDiskState::default() });
        let permissions = CreationPermissions::Umask;
        PosixDisk { root, read_only: false, writes_in_background: false, permissions, shared }
    }

    /// Only this user can use files and directories that are created from now on, whatever the umask permits.
    pub fn private(self) -> PosixDisk {
        PosixDisk { permissions: CreationPermissions::Private, ..self }
    }

    /// For copies of the data outside of a node's directory. Created files get the modes of `disk::private`, and a file
    /// that is renamed over another one gets that one's mode and owner. The root is never created. It is no error if
    /// the file system has no locks, or cannot sync a directory.
    pub fn for_copies(self) -> PosixDisk {
        PosixDisk { permissions: CreationPermissions::Copies, ..self }
    }

    fn create_file_options(&self) -> OpenOptions {
        let mut options = OpenOptions::new();
        options.write(true).create(true).truncate(false);
        options.mode(if self.permissions == CreationPermissions::Umask { 0o666 } else { 0o600 });
        options
    }

    /// Creates `path` with the directories between it and `root`.
    fn make_dirs(&self, root: &Path, path: &Path) -> io::Result<()> {
        if self.permissions == CreationPermissions::Copies {
            let below: Vec<&Path> = path.ancestors().take_while(|dir| *dir != root).collect();
            return below.into_iter().rev().try_for_each(private::create_dir);
        }
        let mode = if self.permissions == CreationPermissions::Umask { 0o777 } else { 0o700 };
        DirBuilder::new().recursive(true).mode(mode).create(path)
    }

    /// Opens a directory for reading only. This takes no locks, so it works beside a running node or Durus server, and
    /// without permission to write. All changes fail.
    pub fn read_only(root: impl Into<PathBuf>) -> PosixDisk {
        PosixDisk { read_only: true, ..PosixDisk::new(root) }
    }

    /// Created files are written on threads of their own (`write_behind`), for long work on an otherwise idle machine.
    pub fn writing_behind(self) -> PosixDisk {
        PosixDisk { writes_in_background: true, ..self }
    }

    /// Locks the directory for this process. If another process uses it, this is an error. A private disk is bound to
    /// that directory from now on.
    pub fn lock(&self) -> Result<DirLock, DiskError> {
        let path = self.checked_path("lock", LOCK_FILE_NAME)?;
        let failed = |error| to_disk_error("lock", &path)(error);
        let bound = match self.shared.bound.get() {
            None if self.permissions == CreationPermissions::Private => {
                Some(BoundDirectory::open(&self.root).map_err(failed)?)
            }
            bound => bound.cloned(),
        };
        let root = bound.as_ref().map_or_else(|| self.shared.root(), |bound| bound.path());
        let place = root.map_err(failed)?.join(LOCK_FILE_NAME);
        let file = self.create_file_options().open(&place).map_err(failed)?;
        root::give_to_owner(&place);
        flock(&file, &path, "another packmaster node runs in this directory")?;
        let bound = bound.map(|bound| self.shared.bound.get_or_init(|| bound));
        bound.into_iter().for_each(bound_fs::register);
        Ok(DirLock { file, bound: bound.map_or_default(Arc::downgrade) })
    }

    /// Like `lock`, but writes nothing, so it works on a read-only disk. None if nobody has ever locked the directory.
    pub(crate) fn lock_if_used(&self) -> Result<Option<DirLock>, DiskError> {
        let path = self.checked_path("lock", LOCK_FILE_NAME)?;
        let file = match File::open(&path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            opened => opened.map_err(to_disk_error("lock", &path))?,
        };
        // On NFS, a file that is open for reading can have only a shared lock.
        file.try_lock_shared()
            .map_err(|error| match error {
                TryLockError::WouldBlock => {
                    io::Error::other("a packmaster node runs in this directory")
                }
                TryLockError::Error(error) => error,
            })
            .map_err(to_disk_error("lock", &path))?;
        Ok(Some(DirLock { file, bound: Weak::new() }))
    }

    /// The path of a name, for messages. System calls need `SharedDiskState::locate`.
    fn checked_path(
        &self,
        verb: impl Into<DiskVerb> + Copy,
        name: &str,
    ) -> Result<PathBuf, DiskError> {
        let plain = Path::new(name).components().all(|part| matches!(part, Component::Normal(_)));
        if name.is_empty() || !plain {
            let why = "the name leads out of the data directory";
            let why = io::Error::new(io::ErrorKind::InvalidInput, why);
            return Err(to_disk_error(verb, &self.root.join(name))(why));
        }
        Ok(self.root.join(name))
    }

    /// The root, through which to change `names`. Fails if read-only, and creates the directories in the names. After
    /// the change, `mark_parent_dirs_dirty` must be called.
    fn prepare_for_write(
        &self,
        verb: impl Into<DiskVerb> + Copy,
        names: &[&str],
    ) -> Result<BoundPath, DiskError> {
        let failed = |error| to_disk_error(verb, &self.root.join(names[0]))(error);
        if self.read_only {
            let why = io::Error::new(io::ErrorKind::ReadOnlyFilesystem, "opened for reading only");
            return Err(failed(why));
        }
        names.iter().try_for_each(|name| self.checked_path(verb, name).map(drop))?;
        let root = self.ensure_root_directory().map_err(failed)?;
        for name in names {
            let path = root.join(name);
            if let Some(parent) = path.parent().filter(|parent| **parent != *root) {
                self.make_dirs(&root, parent).map_err(failed)?;
                root::give_to_owner(parent);
            }
        }
        Ok(root)
    }

    /// Like `prepare_for_write`, for a new name. No other change waits for a removed directory, which has no files.
    fn prepare_for_creation(
        &self,
        verb: impl Into<DiskVerb> + Copy,
        name: &str,
    ) -> Result<BoundPath, DiskError> {
        self.shared.bound.get().inspect(|bound| bound.wait_until_files_can_be_created());
        self.prepare_for_write(verb, &[name])
    }

    /// Creates the directory again if it was removed while this process runs, since open files must get names again.
    fn ensure_root_directory(&self) -> io::Result<BoundPath> {
        if let Some(bound) = self.shared.bound.get() {
            // A displaced node changes its own directory, until the check of its files reports this error.
            let _ = bound.recreate_if_gone();
            return bound.path();
        }
        let root = bound_fs::path_for_change(&self.root)?;
        if root.is_dir() {
            return Ok(root);
        }
        if self.permissions == CreationPermissions::Copies {
            let why = format!("{} is not a directory: mount or create it", self.root.display());
            return Err(io::Error::other(why));
        }
        self.make_dirs(&root, &root)?;
        if let Some(parent) = self.root.parent().filter(|parent| !parent.is_empty()) {
            self.sync_one_dir(bound_fs::path_for_use(parent)).map_err(|(_, error)| error)?;
        }
        Ok(root)
    }

    /// Records for `sync_dir` that `path` has changed. Call this after the change, successful or not. Otherwise another
    /// thread's `sync_dir` could consume the record and sync the directory before the change. A `sync_dir` between the
    /// change and this call is harmless: the record remains for the caller's own `sync_dir`.
    fn mark_parent_dirs_dirty(&self, path: &Path) {
        self.shared.run_test_hook(TestHookPoint::Changed, path);
        let parents = path.ancestors().skip(1).take_while(|dir| *dir != self.root);
        self.shared.lock_open_files().dirty_dirs.extend(parents.map(Path::to_path_buf));
    }

    /// The handle for a newly opened file: an existing one for the same inode, or this one after it was locked.
    fn register_open_file(
        &self,
        name: &str,
        file: File,
        empty: bool,
    ) -> Result<Arc<dyn DiskFile>, DiskError> {
        let path = self.root.join(name);
        let meta = file.metadata().map_err(to_disk_error("open", &path))?;
        let key = (meta.dev(), meta.ino());
        let mut table = self.shared.lock_open_files();
        let inner = loop {
            match table.files_by_inode.get(&key).map(Weak::upgrade) {
                Some(Some(inner)) => break inner,
                // The last handle was dropped, and the file is being closed. Until then, its lock looks like that of
                // another process.
                Some(None) => table = self.shared.wait_for_file_close(table),
                None => {
                    if !self.read_only {
                        self.lock_file(&file, name)?;
                    }
                    let inner = Arc::new(SharedOpenFile::new(file, key, self.shared.clone()));
                    table.files_by_inode.insert(key, Arc::downgrade(&inner));
                    break inner;
                }
            }
        };
        drop(table);
        if empty {
            inner.held_blocks.forget();
            inner.file().set_len(0).map_err(to_disk_error("create", &path))?;
            if self.permissions == CreationPermissions::Copies {
                // Restrict the mode even if an interrupted run has left the file, since its content will be a new copy.
                private::set_private_mode(&inner.file(), crate::system::parent(&path));
            }
        }
        let holds_blocks = self.holds_blocks();
        Ok(Arc::new(PosixFile { name: name.to_string(), path, open_file: inner, holds_blocks }))
    }

    fn may_ignore_error(&self, error: &io::Error) -> bool {
        self.permissions == CreationPermissions::Copies && private::is_unsupported_error(error)
    }

    fn lock_file(&self, file: &File, name: &str) -> Result<(), DiskError> {
        match flock(file, &self.root.join(name), "another process has it open for writing") {
            Err(DiskError::Io { source, .. }) if self.may_ignore_error(&source) => Ok(()),
            locked => locked,
        }
    }

    /// Syncs a directory. The flag in an error is true if changes may be lost, and false if only the open has failed.
    fn sync_one_dir(&self, dir: io::Result<BoundPath>) -> Result<(), (bool, io::Error)> {
        let dir = dir.and_then(File::open).map_err(|error| (false, error))?;
        match dir.sync_all() {
            Err(error) if self.may_ignore_error(&error) => Ok(()),
            synced => synced.map_err(|error| (true, error)),
        }
    }

    /// `dir` is relative to the root.
    fn collect_file_names(&self, dir: &Path, names: &mut Vec<String>) -> Result<(), DiskError> {
        let shown = PathBuf::from_iter(self.root.join(dir).components());
        let unreadable = |error| to_disk_error("list", &shown)(error);
        let place = self.shared.locate(dir).map_err(unreadable)?;
        for entry in fs::read_dir(&place).map_err(unreadable)? {
            let entry = entry.map_err(unreadable)?;
            let path = dir.join(entry.file_name());
            let kind = entry.file_type().map_err(unreadable)?;
            // This program creates only names in UTF-8.
            let Some(name) = path.to_str() else { continue };
            if kind.is_dir() {
                // Other directories are not ours, such as lost+found and .snapshot.
                if format!("{name}/").starts_with(orphans::ORPHANS_DIRECTORY) {
                    self.collect_file_names(&path, names)?;
                }
            } else if !kind.is_socket() && name != LOCK_FILE_NAME {
                names.push(name.to_owned());
            }
        }
        Ok(())
    }
}

impl Disk for PosixDisk {
    fn open(&self, name: &str) -> Result<Arc<dyn DiskFile>, DiskError> {
        let path = self.checked_path("open", name)?;
        let open = |place| OpenOptions::new().read(true).write(!self.read_only).open(place);
        let file = self.shared.locate(name).and_then(open);
        self.register_open_file(name, file.map_err(to_disk_error("open", &path))?, false)
    }

    fn create(&self, name: &str) -> Result<Arc<dyn DiskFile>, DiskError> {
        let place = self.prepare_for_creation("create", name)?.join(name);
        let path = self.root.join(name);
        // An existing file is emptied only after it was locked.
        let file = self.create_file_options().read(true).open(&place);
        root::give_to_owner(&place);
        self.mark_parent_dirs_dirty(&path);
        let file =
            self.register_open_file(name, file.map_err(to_disk_error("create", &path))?, true)?;
        Ok(if self.writes_in_background {
            Arc::new(BackgroundWrittenFile::new(file)?)
        } else {
            file
        })
    }

    fn exists(&self, name: &str) -> Result<bool, DiskError> {
        let path = self.checked_path("look for", name)?;
        match self.shared.locate(name).and_then(fs::metadata) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
            found => found.map(|_| true).map_err(to_disk_error("look for", &path)),
        }
    }

    fn rename(&self, from: &str, to: &str) -> Result<(), DiskError> {
        let root = self.prepare_for_write("rename", &[from, to])?;
        let (source, target) = (root.join(from), root.join(to));
        if self.permissions == CreationPermissions::Copies {
            private::copy_mode_and_owner(&source, &target);
        }
        let renamed = fs::rename(&source, &target);
        self.mark_parent_dirs_dirty(&self.root.join(from));
        self.mark_parent_dirs_dirty(&self.root.join(to));
        renamed.map_err(to_disk_error("rename", &self.root.join(from)))
    }

    fn rename_new(&self, from: &str, to: &str) -> Result<(), DiskError> {
        let root = self.prepare_for_write("rename", &[from, to])?;
        let renamed = private::rename_new(&root.join(from), &root.join(to));
        self.mark_parent_dirs_dirty(&self.root.join(from));
        self.mark_parent_dirs_dirty(&self.root.join(to));
        renamed.map_err(to_disk_error("create", &self.root.join(to)))
    }

    fn remove(&self, name: &str) -> Result<(), DiskError> {
        let place = self.prepare_for_write("remove", &[name])?.join(name);
        let path = self.root.join(name);
        let is_large =
            fs::symlink_metadata(&place).is_ok_and(|meta| meta.len() >= BACKGROUND_CLOSE_BYTES_MIN);
        let held = is_large.then(|| File::open(&place).ok()).flatten();
        let removed = fs::remove_file(&place);
        if let Some(file) = held {
            self.shared.close_file(Arc::new(file));
        }
        self.mark_parent_dirs_dirty(&path);
        removed.map_err(to_disk_error("remove", &path))
    }

    fn list(&self) -> Result<Vec<String>, DiskError> {
        let mut names = Vec::new();
        self.collect_file_names(Path::new(""), &mut names)?;
        names.sort();
        Ok(names)
    }

    /// Runs on one thread at a time: a caller must wait while another thread syncs the directories that the caller has
    /// changed. After an error that may have lost changes, all calls fail, because the list of changes is gone.
    fn sync_dir(&self) -> Result<(), DiskError> {
        let mut syncing = self.shared.lock_dir_sync();
        if let Some(why) = &*syncing {
            let why = io::Error::other(format!("an earlier sync of a directory failed: {why}"));
            return Err(to_disk_error(DiskVerb::SyncDirectory, &self.root)(why));
        }
        let changed = std::mem::take(&mut self.shared.lock_open_files().dirty_dirs);
        for dir in changed.iter().chain([&self.root]) {
            self.shared.run_test_hook(TestHookPoint::Syncing, dir);
            let below = dir.strip_prefix(&self.root).expect("only such directories are recorded");
            if let Err((is_lost, error)) = self.sync_one_dir(self.shared.locate(below)) {
                // The directory was removed, with all the changes in it.
                if error.kind() == io::ErrorKind::NotFound && *dir != self.root {
                    continue;
                }
                if is_lost {
                    *syncing = Some(error.to_string())
                } else {
                    self.shared.lock_open_files().dirty_dirs.extend(changed.iter().cloned())
                }
                return Err(to_disk_error(DiskVerb::SyncDirectory, dir)(error));
            }
        }
        Ok(())
    }

    fn set_link(&self, name: &str, target: &str) -> Result<(), DiskError> {
        let root = self.prepare_for_creation("link", name)?;
        let (place, fresh) = (root.join(name), root.join(format!("{name}.new")));
        let path = self.root.join(name);
        if let Err(error) = fs::remove_file(&fresh)
            && error.kind() != io::ErrorKind::NotFound
        {
            return Err(to_disk_error("link", &path)(error));
        }
        let linked = match std::os::unix::fs::symlink(target, &fresh) {
            // A full XFS has no inode for a new link. A second name for the same one also changes the directory.
            Err(error)
                if error.kind() == io::ErrorKind::StorageFull
                    && fs::read_link(&place).is_ok_and(|present| present == Path::new(target)) =>
            {
                fs::hard_link(&place, &fresh).and_then(|()| fs::remove_file(&fresh))
            }
            made => made.and_then(|()| fs::rename(&fresh, &place)),
        };
        self.mark_parent_dirs_dirty(&path);
        linked.map_err(to_disk_error("link", &path))
    }

    fn read_link(&self, name: &str) -> Result<Option<String>, DiskError> {
        let path = self.checked_path("read link", name)?;
        match self.shared.locate(name).and_then(fs::read_link) {
            Ok(target) => Ok(Some(target.to_string_lossy().into_owned())),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            // A file that is not a link.
            Err(error) if error.kind() == io::ErrorKind::InvalidInput => Ok(None),
            Err(error) => Err(to_disk_error("read link", &path)(error)),
        }
    }

    fn free_bytes(&self) -> Result<u64, DiskError> {
        let free_bytes =
            self.shared.root().and_then(|root| self.shared.free_space.free_bytes(&root));
        free_bytes.map_err(to_disk_error("measure", &self.root))
    }

    fn has_other_link(&self, name: &str) -> bool {
        self.shared.locate(name).and_then(fs::symlink_metadata).is_ok_and(|meta| meta.nlink() > 1)
    }

    fn refill_spare_files(&self) {
        // The next call tries again.
        let _ = self.create_missing_spares();
    }

    fn take_spare_file(&self, name: &str, bytes: u64) -> bool {
        self.rename_spare_to(name, bytes)
    }
}

/// Points where a test can interrupt a thread.
enum TestHookPoint {
    /// Something in the directory has changed, and is not recorded yet.
    Changed,
    /// The directory will be synced.
    Syncing,
    /// The last handle of a file was dropped, and the file will be closed.
    Closing,
    /// A large file without a name is given to another thread.
    ClosingBehind,
}

impl SharedDiskState {
    /// The directory, for system calls.
    fn root(&self) -> io::Result<BoundPath> {
        self.bound.get().map_or_else(|| bound_fs::path_for_use(&self.root), |bound| bound.path())
    }

    fn locate(&self, name: impl AsRef<Path>) -> io::Result<BoundPath> {
        Ok(self.root()?.join(name))
    }

    fn lock_open_files(&self) -> LockedFiles<'_> {
        self.open_files.lock().expect("a thread panicked while it held the table of open files")
    }

    fn wait_for_file_close<'a>(&self, table: LockedFiles<'a>) -> LockedFiles<'a> {
        let table = self.file_closed_signal.wait(table);
        table.expect("a thread panicked while it held the table of open files")
    }

    fn lock_dir_sync(&self) -> MutexGuard<'_, Option<String>> {
        self.dir_sync_error.lock().expect("a thread panicked while it synced a directory")
    }

    /// Closes a file, on another thread if that may free much space. Until then, a nameless file's lock blocks nobody.
    fn close_file(&self, file: Arc<File>) {
        let meta = file.metadata();
        if meta.is_ok_and(|meta| meta.nlink() == 0 && meta.len() >= BACKGROUND_CLOSE_BYTES_MIN) {
            self.run_test_hook(TestHookPoint::ClosingBehind, Path::new(""));
            release::close_in_background(file, self.root().ok());
        }
    }

    #[cfg(test)]
    fn run_test_hook(&self, moment: TestHookPoint, path: &Path) {
        if let Some(hook) = self.test_hook.get() {
            hook(moment, path);
        }
    }

    #[cfg(not(test))]
    fn run_test_hook(&self, _: TestHookPoint, _: &Path) {}
}

fn flock(file: &File, path: &Path, held: &'static str) -> Result<(), DiskError> {
    file.try_lock().map_err(|error| {
        to_disk_error("lock", path)(match error {
            TryLockError::WouldBlock => io::Error::new(io::ErrorKind::WouldBlock, held),
            TryLockError::Error(error) => error,
        })
    })
}

/// Unlocks explicitly. Closing is not enough: a child that another thread is starting shares the lock until its exec.
fn unlock(file: &File) {
    // If this fails, the lock still ends when the file is closed.
    let _ = file.unlock();
}

/// Returns a function that converts an I/O error into a `DiskError` with the whole path.
fn to_disk_error(
    verb: impl Into<DiskVerb> + Copy,
    path: &Path,
) -> impl FnOnce(io::Error) -> DiskError {
    move |source| {
        let name = path.display().to_string();
        match source.kind() {
            io::ErrorKind::NotFound => DiskError::Missing { verb: verb.into(), name },
            _ => DiskError::Io { verb: verb.into(), name, source },
        }
    }
}

#[cfg(test)]
mod tests;
