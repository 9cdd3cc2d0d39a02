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
//! **Lost names.** A file that has lost its name while it is open (`storage::file_check`) is copied. Then the shared
//! description is replaced, so that all handles use the copy.
//!
//! **Reads from memory.** `read_cached` is preadv2 with RWF_NOWAIT, which ext4, XFS and Btrfs support. On other file
//! systems (tmpfs, some network file systems), it is an ordinary read.
//!
//! **Copies.** Tools write backups and replicas wherever people tell them to, also to shares (`for_copies`).
//!
//! **Large files** that have lost their last name are closed by another thread (`release`). So their space is free only
//! some time after `remove` has returned.
//!
//! This module does not repeat failed calls, does not cache, and does not know the meaning of names.

use std::collections::{BTreeSet, HashMap};
use std::fs::{self, DirBuilder, File, OpenOptions, TryLockError};
use std::io;
use std::num::NonZeroU64;
use std::os::unix::fs::{DirBuilderExt, FileExt, FileTypeExt, MetadataExt, OpenOptionsExt};
use std::path::{Component, Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, OnceLock, PoisonError, RwLock, Weak};
use std::time::Duration;

use packmaster_core::datadir::orphans;
use packmaster_core::storage::{Disk, DiskError, DiskFile, SYNC_DIRECTORY, SYNC_FILE};
use rustix::fs::{Advice, FallocateFlags, fadvise, fallocate};
use rustix::io::{Errno, ReadWriteFlags};

use super::write_behind::BackgroundWrittenFile;
use super::{private, release};

/// A callback that receives the name of each file that this process syncs, and how long the sync took.
pub(crate) static SYNC_OBSERVER: OnceLock<fn(&str, Duration)> = OnceLock::new();

/// The file whose lock shows that a process uses this directory.
const LOCK: &str = "lock";
/// A removed file of at least this length is closed on another thread.
const LARGE_BYTES: u64 = 16 << 20;

/// A directory as a `Disk`.
pub struct PosixDisk {
    root: PathBuf,
    read_only: bool,
    writes_behind: bool,
    rules: CreationPermissions,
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
    owner: super::owner::DirectorySwapGuard,
    table: Mutex<OpenFilesAndDirtyDirs>,
    closed: Condvar,
    /// Locked while directories are synced. Contains the first error: after that, nothing is known about any directory.
    syncing: Mutex<Option<String>>,
    /// For tests that control the order in which threads proceed.
    #[cfg(test)]
    hook: std::sync::OnceLock<tests::Hook>,
}

#[derive(Default)]
struct OpenFilesAndDirtyDirs {
    /// Open files by device and inode, until they are closed.
    open: HashMap<(u64, u64), Weak<SharedOpenFile>>,
    /// Directories below the root whose entries have changed since `sync_dir`.
    changed: BTreeSet<PathBuf>,
}

/// Locks the directory for this process until it is dropped.
#[must_use = "the directory is free again when this is dropped"]
pub struct DirLock {
    file: File,
}

impl Drop for DirLock {
    fn drop(&mut self) {
        unlock(&self.file);
    }
}

impl PosixDisk {
    /// Uses an existing directory. Files are opened for reading and writing, and locked against other processes.
    pub fn new(root: impl Into<PathBuf>) -> PosixDisk {
        let root: PathBuf = root.into();
        let shared = Arc::new(SharedDiskState { root: root.clone(), ..SharedDiskState::default() });
        let rules = CreationPermissions::Umask;
        PosixDisk { root, read_only: false, writes_behind: false, rules, shared }
    }

    /// Only this user can use files and directories that are created from now on, whatever the umask permits.
    pub fn private(self) -> PosixDisk {
        PosixDisk { rules: CreationPermissions::Private, ..self }
    }

    /// For copies of the data outside of a node's directory. Created files get the modes of `disk::private`, and a file
    /// that is renamed over another one gets that one's mode and owner. The root is never created. It is no error if
    /// the file system has no locks, or cannot sync a directory.
    pub fn for_copies(self) -> PosixDisk {
        PosixDisk { rules: CreationPermissions::Copies, ..self }
    }

    fn new_file(&self) -> OpenOptions {
        let mut options = OpenOptions::new();
        options.write(true).create(true).truncate(false);
        options.mode(if self.rules == CreationPermissions::Umask { 0o666 } else { 0o600 });
        options
    }

    fn make_dirs(&self, path: &Path) -> io::Result<()> {
        if self.rules == CreationPermissions::Copies {
            let below: Vec<&Path> = path.ancestors().take_while(|dir| *dir != self.root).collect();
            return below.into_iter().rev().try_for_each(private::create_dir);
        }
        let mode = if self.rules == CreationPermissions::Umask { 0o777 } else { 0o700 };
        DirBuilder::new().recursive(true).mode(mode).create(path)
    }

    /// Opens a directory for reading only. This takes no locks, so it works beside a running node or Durus server, and
    /// without permission to write. All changes fail.
    pub fn read_only(root: impl Into<PathBuf>) -> PosixDisk {
        PosixDisk { read_only: true, ..PosixDisk::new(root) }
    }

    /// Created files are written on threads of their own (`write_behind`), for long work on an otherwise idle machine.
    pub fn writing_behind(self) -> PosixDisk {
        PosixDisk { writes_behind: true, ..self }
    }

    /// Locks the directory for this process. If another process uses it, this is an error.
    pub fn lock(&self) -> Result<DirLock, DiskError> {
        let path = self.path("lock", LOCK)?;
        let file = self.new_file().open(&path).map_err(failed("lock", &path))?;
        flock(&file, &path, "another packmaster node runs in this directory")?;
        Ok(DirLock { file })
    }

    fn path(&self, verb: &'static str, name: &str) -> Result<PathBuf, DiskError> {
        let plain = Path::new(name).components().all(|part| matches!(part, Component::Normal(_)));
        if name.is_empty() || !plain {
            let why = io::Error::new(
                io::ErrorKind::InvalidInput,
                "the name leads out of the data directory",
            );
            return Err(failed(verb, &self.root.join(name))(why));
        }
        Ok(self.root.join(name))
    }

    /// The path of a name that will be changed. Fails if read-only, and creates the directories in `name`. After the
    /// change, `mark_parent_dirs_dirty` must be called.
    fn path_to_change(&self, verb: &'static str, name: &str) -> Result<PathBuf, DiskError> {
        if self.read_only {
            let why = io::Error::new(io::ErrorKind::ReadOnlyFilesystem, "opened for reading only");
            return Err(failed(verb, &self.root.join(name))(why));
        }
        let path = self.path(verb, name)?;
        self.keep_root().map_err(failed(verb, &path))?;
        if let Some(parent) = path.parent().filter(|parent| *parent != self.root) {
            self.make_dirs(parent).map_err(failed(verb, &path))?;
        }
        Ok(path)
    }

    /// Creates the directory again if it was removed while this process runs, since open files must get names again.
    fn keep_root(&self) -> io::Result<()> {
        if let Some(directory) = self.root.metadata().ok().filter(|root| root.is_dir()) {
            let is_of_node = self.rules == CreationPermissions::Private;
            return if is_of_node {
                self.shared.owner.check(&self.root, &directory)
            } else {
                Ok(())
            };
        }
        if self.rules == CreationPermissions::Copies {
            let why = format!("{} is not a directory: mount or create it", self.root.display());
            return Err(io::Error::other(why));
        }
        self.make_dirs(&self.root)?;
        match self.root.parent().filter(|parent| !parent.as_os_str().is_empty()) {
            Some(parent) => self.sync_one_dir(parent).map_err(|(_, error)| error),
            None => Ok(()),
        }
    }

    /// Records for `sync_dir` that `path` has changed. Call this after the change, successful or not. Otherwise another
    /// thread's `sync_dir` could consume the record and sync the directory before the change. A `sync_dir` between the
    /// change and this call is harmless: the record remains for the caller's own `sync_dir`.
    fn changed(&self, path: &Path) {
        self.shared.reached(TestHookPoint::Changed, path);
        let parents = path.ancestors().skip(1).take_while(|dir| *dir != self.root);
        self.shared.table().changed.extend(parents.map(Path::to_path_buf));
    }

    /// The handle for a newly opened file: an existing one for the same inode, or this one after it was locked.
    fn handle(&self, name: &str, file: File, empty: bool) -> Result<Arc<dyn DiskFile>, DiskError> {
        let path = self.root.join(name);
        let meta = file.metadata().map_err(failed("open", &path))?;
        let key = (meta.dev(), meta.ino());
        let mut table = self.shared.table();
        let inner = loop {
            match table.open.get(&key).map(Weak::upgrade) {
                Some(Some(inner)) => break inner,
                // The last handle was dropped, and the file is being closed. Until then, its lock looks like that of
                // another process.
                Some(None) => table = self.shared.wait_closed(table),
                None => {
                    if !self.read_only {
                        self.lock_file(&file, name)?;
                    }
                    let inner = Arc::new(SharedOpenFile::new(file, key, self.shared.clone()));
                    table.open.insert(key, Arc::downgrade(&inner));
                    break inner;
                }
            }
        };
        drop(table);
        if empty {
            inner.file().set_len(0).map_err(failed("create", &path))?;
            if self.rules == CreationPermissions::Copies {
                // Restrict the mode even if an interrupted run has left the file, since its content will be a new copy.
                private::restrict(&inner.file(), private::parent(&path));
            }
        }
        Ok(Arc::new(PosixFile { name: name.to_string(), path, inner }))
    }

    fn may_ignore_error(&self, error: &io::Error) -> bool {
        self.rules == CreationPermissions::Copies && private::is_unsupported(error)
    }

    fn lock_file(&self, file: &File, name: &str) -> Result<(), DiskError> {
        match flock(file, &self.root.join(name), "another process has it open for writing") {
            Err(DiskError::Io { source, .. }) if self.may_ignore_error(&source) => Ok(()),
            locked => locked,
        }
    }

    /// Syncs a directory. The flag in an error is true if changes may be lost, and false if only the open has failed.
    fn sync_one_dir(&self, dir: &Path) -> Result<(), (bool, io::Error)> {
        let dir = File::open(dir).map_err(|error| (false, error))?;
        match dir.sync_all() {
            Err(error) if self.may_ignore_error(&error) => Ok(()),
            synced => synced.map_err(|error| (true, error)),
        }
    }

    fn list_below(&self, dir: &Path, names: &mut Vec<String>) -> Result<(), DiskError> {
        let unreadable = |error| failed("list", dir)(error);
        for entry in fs::read_dir(dir).map_err(unreadable)? {
            let entry = entry.map_err(unreadable)?;
            let path = entry.path();
            let kind = entry.file_type().map_err(unreadable)?;
            // This program creates only names in UTF-8.
            let Some(name) = path.strip_prefix(&self.root).unwrap_or(&path).to_str() else {
                continue;
            };
            if kind.is_dir() {
                // Other directories are not ours, such as lost+found and .snapshot.
                if format!("{name}/").starts_with(orphans::FOLDER) {
                    self.list_below(&path, names)?;
                }
            } else if !kind.is_socket() && name != LOCK {
                names.push(name.to_owned());
            }
        }
        Ok(())
    }
}

impl Disk for PosixDisk {
    fn open(&self, name: &str) -> Result<Arc<dyn DiskFile>, DiskError> {
        let path = self.path("open", name)?;
        let file = OpenOptions::new().read(true).write(!self.read_only).open(&path);
        self.handle(name, file.map_err(failed("open", &path))?, false)
    }

    fn create(&self, name: &str) -> Result<Arc<dyn DiskFile>, DiskError> {
        let path = self.path_to_change("create", name)?;
        // An existing file is emptied only after it was locked.
        let file = self.new_file().read(true).open(&path);
        self.changed(&path);
        let file = self.handle(name, file.map_err(failed("create", &path))?, true)?;
        Ok(if self.writes_behind { Arc::new(BackgroundWrittenFile::new(file)?) } else { file })
    }

    fn exists(&self, name: &str) -> Result<bool, DiskError> {
        self.path("look for", name)?.try_exists().map_err(failed("look for", &self.root.join(name)))
    }

    fn rename(&self, from: &str, to: &str) -> Result<(), DiskError> {
        let source = self.path_to_change("rename", from)?;
        let target = self.path_to_change("rename", to)?;
        if self.rules == CreationPermissions::Copies {
            private::inherit(&source, &target);
        }
        let renamed = fs::rename(&source, &target);
        self.changed(&source);
        self.changed(&target);
        renamed.map_err(failed("rename", &source))
    }

    fn remove(&self, name: &str) -> Result<(), DiskError> {
        let path = self.path_to_change("remove", name)?;
        let is_large = fs::symlink_metadata(&path).is_ok_and(|meta| meta.len() >= LARGE_BYTES);
        let held = is_large.then(|| File::open(&path).ok()).flatten();
        let removed = fs::remove_file(&path);
        if let Some(file) = held {
            self.shared.close(Arc::new(file));
        }
        self.changed(&path);
        removed.map_err(failed("remove", &path))
    }

    fn list(&self) -> Result<Vec<String>, DiskError> {
        let mut names = Vec::new();
        self.list_below(&self.root, &mut names)?;
        names.sort();
        Ok(names)
    }

    /// Runs on one thread at a time: a caller must wait while another thread syncs the directories that the caller has
    /// changed. After an error that may have lost changes, all calls fail, because the list of changes is gone.
    fn sync_dir(&self) -> Result<(), DiskError> {
        let mut syncing = self.shared.syncing();
        if let Some(why) = &*syncing {
            let why = io::Error::other(format!("an earlier sync of a directory failed: {why}"));
            return Err(failed(SYNC_DIRECTORY, &self.root)(why));
        }
        let changed = std::mem::take(&mut self.shared.table().changed);
        for dir in changed.iter().chain([&self.root]) {
            self.shared.reached(TestHookPoint::Syncing, dir);
            if let Err((is_lost, error)) = self.sync_one_dir(dir) {
                // The directory was removed, with all the changes in it.
                if error.kind() == io::ErrorKind::NotFound && *dir != self.root {
                    continue;
                }
                if is_lost {
                    *syncing = Some(error.to_string())
                } else {
                    self.shared.table().changed.extend(changed.iter().cloned())
                }
                return Err(failed(SYNC_DIRECTORY, dir)(error));
            }
        }
        Ok(())
    }

    fn set_link(&self, name: &str, target: &str) -> Result<(), DiskError> {
        let path = self.path_to_change("link", name)?;
        let fresh = self.path_to_change("link", &format!("{name}.new"))?;
        if let Err(error) = fs::remove_file(&fresh)
            && error.kind() != io::ErrorKind::NotFound
        {
            return Err(failed("link", &path)(error));
        }
        let linked =
            std::os::unix::fs::symlink(target, &fresh).and_then(|()| fs::rename(&fresh, &path));
        self.changed(&path);
        linked.map_err(failed("link", &path))
    }

    fn read_link(&self, name: &str) -> Result<Option<String>, DiskError> {
        match fs::read_link(self.path("read link", name)?) {
            Ok(target) => Ok(Some(target.to_string_lossy().into_owned())),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            // A file that is not a link.
            Err(error) if error.kind() == io::ErrorKind::InvalidInput => Ok(None),
            Err(error) => Err(failed("read link", &self.root.join(name))(error)),
        }
    }

    fn free_bytes(&self) -> Result<u64, DiskError> {
        let stat = rustix::fs::statvfs(&self.root)
            .map_err(|error| failed("measure", &self.root)(error.into()))?;
        Ok(stat.f_bavail.saturating_mul(stat.f_frsize))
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
    fn table(&self) -> MutexGuard<'_, OpenFilesAndDirtyDirs> {
        self.table.lock().expect("a thread panicked while it held the table of open files")
    }

    fn wait_closed<'a>(
        &self,
        table: MutexGuard<'a, OpenFilesAndDirtyDirs>,
    ) -> MutexGuard<'a, OpenFilesAndDirtyDirs> {
        self.closed.wait(table).expect("a thread panicked while it held the table of open files")
    }

    fn syncing(&self) -> MutexGuard<'_, Option<String>> {
        self.syncing.lock().expect("a thread panicked while it synced a directory")
    }

    /// Closes a file, on another thread if that may free much space. Until then, a nameless file's lock blocks nobody.
    fn close(&self, file: Arc<File>) {
        if file.metadata().is_ok_and(|meta| meta.nlink() == 0 && meta.len() >= LARGE_BYTES) {
            self.reached(TestHookPoint::ClosingBehind, Path::new(""));
            release::close_behind(file);
        }
    }

    #[cfg(test)]
    fn reached(&self, moment: TestHookPoint, path: &Path) {
        if let Some(hook) = self.hook.get() {
            hook(moment, path);
        }
    }

    #[cfg(not(test))]
    fn reached(&self, _: TestHookPoint, _: &Path) {}
}

/// One open file description, which all handles share.
struct SharedOpenFile {
    opened: RwLock<DescriptorAndInode>,
    shared: Arc<SharedDiskState>,
    /// A sync has failed: nothing is known about this file any more.
    failed: AtomicBool,
    /// The file system cannot tell whether a read would wait.
    always_waits: AtomicBool,
}

struct DescriptorAndInode {
    /// None while it is being dropped. The file is closed before it is removed from the table.
    file: Option<Arc<File>>,
    key: (u64, u64),
}

impl SharedOpenFile {
    fn new(file: File, key: (u64, u64), shared: Arc<SharedDiskState>) -> SharedOpenFile {
        let opened = DescriptorAndInode { file: Some(Arc::new(file)), key };
        let failed = AtomicBool::new(false);
        let always_waits = AtomicBool::new(false);
        SharedOpenFile { opened: RwLock::new(opened), shared, failed, always_waits }
    }

    fn file(&self) -> Arc<File> {
        let opened = self.opened.read().unwrap_or_else(PoisonError::into_inner);
        opened.file.clone().expect("a file that is being dropped has no handles")
    }

    fn key(&self) -> (u64, u64) {
        self.opened.read().unwrap_or_else(PoisonError::into_inner).key
    }

    /// Makes all handles use `file`. Returns the previous key.
    fn replace(&self, file: File, key: (u64, u64)) -> (u64, u64) {
        let mut opened = self.opened.write().unwrap_or_else(PoisonError::into_inner);
        std::mem::replace(&mut *opened, DescriptorAndInode { file: Some(Arc::new(file)), key }).key
    }
}

impl Drop for SharedOpenFile {
    fn drop(&mut self) {
        self.shared.reached(TestHookPoint::Closing, Path::new(""));
        let opened = self.opened.get_mut().unwrap_or_else(PoisonError::into_inner);
        if let Some(file) = opened.file.take() {
            unlock(&file);
            self.shared.close(file);
        }
        let mut table = self.shared.table.lock().unwrap_or_else(PoisonError::into_inner);
        table.open.remove(&opened.key);
        self.shared.closed.notify_all();
    }
}

struct PosixFile {
    name: String,
    /// The full path, for error messages.
    path: PathBuf,
    inner: Arc<SharedOpenFile>,
}

impl PosixFile {
    fn not_failed(&self, verb: &'static str) -> Result<(), DiskError> {
        if self.inner.failed.load(Ordering::Acquire) {
            let why = io::Error::other("an earlier sync of this file failed");
            return Err(failed(verb, &self.path)(why));
        }
        Ok(())
    }
}

impl DiskFile for PosixFile {
    fn name(&self) -> &str {
        &self.name
    }

    /// Looks up the name without opening a file. Follows a link.
    fn is_named(&self, name: &str) -> Result<bool, DiskError> {
        let path = self.inner.shared.root.join(name);
        match fs::metadata(&path) {
            Ok(meta) => Ok((meta.dev(), meta.ino()) == self.inner.key()),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
            Err(error) => Err(failed("look for", &path)(error)),
        }
    }

    fn lead_to(&self, name: &str) -> Result<(), DiskError> {
        let path = self.inner.shared.root.join(name);
        let opened = OpenOptions::new().read(true).write(true).open(&path);
        let file = opened.map_err(failed("open", &path))?;
        let meta = file.metadata().map_err(failed("open", &path))?;
        let key = (meta.dev(), meta.ino());
        let mut table = self.inner.shared.table();
        while let Some(other) = table.open.get(&key).map(Weak::upgrade) {
            if other.is_some() {
                // `other` may be the last handle of its file, whose drop locks the table.
                drop(table);
                let why = io::Error::other("it is already open under another name");
                return Err(failed("open", &path)(why));
            }
            table = self.inner.shared.wait_closed(table);
        }
        flock(&file, &path, "another process has it open for writing")?;
        let before = self.inner.replace(file, key);
        table.open.remove(&before);
        table.open.insert(key, Arc::downgrade(&self.inner));
        Ok(())
    }

    fn len(&self) -> Result<u64, DiskError> {
        Ok(self.inner.file().metadata().map_err(failed("measure", &self.path))?.len())
    }

    fn read_at(&self, offset: u64, buf: &mut [u8]) -> Result<(), DiskError> {
        self.inner.file().read_exact_at(buf, offset).map_err(|error| match error.kind() {
            io::ErrorKind::UnexpectedEof => {
                DiskError::Short { name: self.name.clone(), offset, wanted: buf.len() as u64 }
            }
            _ => failed("read", &self.path)(error),
        })
    }

    fn read_cached(&self, offset: u64, buf: &mut [u8]) -> Result<(), DiskError> {
        if self.inner.always_waits.load(Ordering::Relaxed) {
            return self.read_at(offset, buf);
        }
        let file = self.inner.file();
        let wanted = buf.len();
        let mut parts = [io::IoSliceMut::new(buf)];
        match rustix::io::preadv2(&file, &mut parts, offset, ReadWriteFlags::NOWAIT) {
            Ok(read) if read == wanted => Ok(()),
            // Some bytes are not in memory, or the file ends. An ordinary read will tell.
            Ok(_) | Err(Errno::AGAIN | Errno::INTR) => {
                Err(DiskError::NotCached { name: self.name.clone(), offset })
            }
            Err(error) => {
                let is_unknown = matches!(error, Errno::OPNOTSUPP | Errno::NOSYS | Errno::INVAL);
                self.inner.always_waits.fetch_or(is_unknown, Ordering::Relaxed);
                self.read_at(offset, buf)
            }
        }
    }

    fn will_read(&self, offset: u64, len: u64) {
        // Only a hint: if it fails, the reads take longer.
        let _ = fadvise(self.inner.file(), offset, NonZeroU64::new(len), Advice::WillNeed);
    }

    fn start_writing(&self, offset: u64, len: u64) {
        // Linux begins to write these pages without waiting. It would also drop pages that are written already, but
        // there are none.
        let _ = fadvise(self.inner.file(), offset, NonZeroU64::new(len), Advice::DontNeed);
    }

    fn write_at(&self, offset: u64, data: &[u8]) -> Result<(), DiskError> {
        self.not_failed("write")?;
        self.inner.file().write_all_at(data, offset).map_err(failed("write", &self.path))
    }

    fn allocate(&self, offset: u64, len: u64) -> Result<(), DiskError> {
        if len == 0 {
            return Ok(());
        }
        match fallocate(self.inner.file(), FallocateFlags::empty(), offset, len) {
            Err(Errno::OPNOTSUPP | Errno::NOSYS | Errno::INTR) => {
                self.write_at(offset, &vec![0; len as usize])
            }
            allocated => allocated.map_err(|error| failed("allocate", &self.path)(error.into())),
        }
    }

    fn truncate(&self, len: u64) -> Result<(), DiskError> {
        self.not_failed("truncate")?;
        self.inner.file().set_len(len).map_err(failed("truncate", &self.path))
    }

    fn sync(&self) -> Result<(), DiskError> {
        self.not_failed(SYNC_FILE)?;
        let began = std::time::Instant::now();
        let synced = self.inner.file().sync_data();
        SYNC_OBSERVER.get().inspect(|observe| observe(&self.name, began.elapsed()));
        synced.map_err(|error| {
            self.inner.failed.store(true, Ordering::Release);
            failed(SYNC_FILE, &self.path)(error)
        })
    }
}

fn flock(file: &File, path: &Path, held: &'static str) -> Result<(), DiskError> {
    file.try_lock().map_err(|error| {
        failed("lock", path)(match error {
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
fn failed(verb: &'static str, path: &Path) -> impl FnOnce(io::Error) -> DiskError {
    move |source| {
        let name = path.display().to_string();
        match source.kind() {
            io::ErrorKind::NotFound => DiskError::Missing { verb, name },
            _ => DiskError::Io { verb, name, source },
        }
    }
}

#[cfg(test)]
mod tests;
