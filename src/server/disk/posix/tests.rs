use std::assert_matches;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::mpsc;
use std::thread;
use std::time::Duration;

use bytes::Bytes;
use packmaster_core::storage::task::{DiskTask, DiskTaskResult, perform};
use rustix::fs::{Advice, fadvise};
use rustix::io::{Errno, ReadWriteFlags};

use super::*;

fn disk() -> (tempfile::TempDir, PosixDisk) {
    let dir = tempfile::tempdir().unwrap();
    let disk = PosixDisk::new(dir.path());
    (dir, disk)
}

fn content(file: &dyn DiskFile) -> Vec<u8> {
    let mut bytes = vec![0; file.len().unwrap() as usize];
    file.read_at(0, &mut bytes).unwrap();
    bytes
}

#[test]
fn a_handle_survives_rename_replacement_and_removal() {
    let (_dir, disk) = disk();
    let old = disk.create("a.durus").unwrap();
    old.write_at(0, b"old").unwrap();
    let fresh = disk.create("b.durus").unwrap();
    fresh.write_at(0, b"fresh").unwrap();
    disk.rename("b.durus", "a.durus").unwrap();
    assert_eq!(content(&*old), b"old");
    assert_eq!(content(&*disk.open("a.durus").unwrap()), b"fresh");
    disk.remove("a.durus").unwrap();
    assert_eq!(content(&*fresh), b"fresh");
    assert!(matches!(disk.open("a.durus"), Err(DiskError::Missing { .. })));
}

#[test]
fn reading_past_the_end_is_short_and_never_zeros() {
    let (_dir, disk) = disk();
    let file = disk.create("x").unwrap();
    file.write_at(0, b"12345").unwrap();
    let error = file.read_at(3, &mut [0; 3]).unwrap_err();
    assert_matches!(error, DiskError::Short { offset: 3, wanted: 3, .. }, "{error}");
}

#[test]
fn an_open_file_is_locked_against_other_processes_only() {
    let (dir, disk) = disk();
    let first = disk.create("a.durus").unwrap();
    first.write_at(0, b"x").unwrap();
    let second = disk.open("a.durus").unwrap();
    drop(first);
    // A second file description, as another process would have it. For flock there is no difference.
    let other = PosixDisk::new(dir.path());
    let error = other.open("a.durus").err().unwrap();
    assert!(error.to_string().contains("another process"), "{error}");
    assert_eq!(other.create("a.durus").err().unwrap().to_string(), error.to_string());
    assert_eq!(content(&*second), b"x", "a refused creation must not have emptied it");
    assert_eq!(content(&*PosixDisk::read_only(dir.path()).open("a.durus").unwrap()), b"x");
    drop(second);
    other.open("a.durus").unwrap();
}

#[test]
fn a_read_only_disk_changes_nothing() {
    let (dir, disk) = disk();
    disk.create("a").unwrap();
    let looking = PosixDisk::read_only(dir.path());
    looking.create("b").err().unwrap();
    looking.remove("a").unwrap_err();
    looking.open("a").unwrap().write_at(0, b"x").unwrap_err();
    assert_eq!(looking.list().unwrap(), ["a"]);
}

#[test]
fn only_one_process_can_lock_a_directory() {
    let (dir, disk) = disk();
    let held = disk.lock().unwrap();
    assert!(PosixDisk::new(dir.path()).lock().is_err());
    drop(held);
    let _held = PosixDisk::new(dir.path()).lock().unwrap();
    assert!(disk.list().unwrap().is_empty());
}

/// A child that another thread starts has copies of all descriptors until it runs its program.
#[test]
fn a_copy_of_a_descriptor_does_not_keep_its_lock() {
    let (_dir, disk) = disk();
    let (lock, file) = (disk.lock().unwrap(), disk.create("x").unwrap());
    let open =
        disk.shared.lock_open_files().files_by_inode.values().find_map(Weak::upgrade).unwrap();
    let _copies = [lock.file.try_clone().unwrap(), open.file().try_clone().unwrap()];
    drop((lock, file, open));
    assert_eq!((disk.open("x").is_ok(), disk.lock().is_ok()), (true, true));
}

#[test]
fn names_in_directories_and_links() {
    let (_dir, disk) = disk();
    disk.create("orphans/deep/one").unwrap();
    disk.create("g1").unwrap();
    assert_eq!(disk.read_link("current").unwrap(), None);
    disk.set_link("current", "g1").unwrap();
    disk.set_link("current", "g2").unwrap();
    assert_eq!(disk.read_link("current").unwrap().as_deref(), Some("g2"));
    assert!(!disk.exists("current").unwrap(), "g2 is not there");
    assert_eq!(disk.list().unwrap(), ["current", "g1", "orphans/deep/one"]);
    disk.sync_dir().unwrap();
    for name in ["../x", "/etc/passwd", "", "a/../../b"] {
        assert!(disk.create(name).is_err(), "{name}");
    }
    assert!(disk.free_bytes().unwrap() > 0);
}

#[test]
fn a_batch_of_appends_is_written_in_order_and_a_failure_ends_it() {
    let (_dir, disk) = disk();
    let file = disk.create("g").unwrap();
    let append = |offset, bytes: &'static [u8]| DiskTask::Append {
        file: file.clone(),
        offset,
        bytes: Bytes::from_static(bytes),
        note_for: None,
    };
    let create = |name: &str| DiskTask::Create { name: name.into() };
    let tasks = vec![
        (1, append(0, b"ab")),
        (2, append(2, b"cd")),
        (3, create("next")),
        (4, append(4, b"ef")),
        (5, create("../out")),
        (6, append(6, b"gh")),
    ];
    let results = perform(&disk, tasks);
    let numbers: Vec<u64> = results.iter().map(|(number, _)| *number).collect();
    assert_eq!(numbers, [1, 2, 3, 4, 5, 6]);
    assert!(matches!(results[2].1, Ok(DiskTaskResult::Created(_))));
    assert!(results[3].1.is_ok() && results[4].1.is_err() && results[5].1.is_err());
    assert_eq!(content(&*file), b"abcdef");
}

/// Called at each point where a test can interrupt a thread.
pub(super) type Hook = Box<dyn Fn(TestHookPoint, &Path) + Send + Sync>;

fn hook(disk: &PosixDisk, hook: impl Fn(TestHookPoint, &Path) + Send + Sync + 'static) {
    assert!(disk.shared.test_hook.set(Box::new(hook)).is_ok(), "one hook for each disk");
}

#[test]
fn only_a_large_file_without_a_name_is_closed_on_another_thread() {
    let (dir, disk) = disk();
    let behind = Arc::new(AtomicUsize::new(0));
    let count = behind.clone();
    hook(&disk, move |moment, _| {
        count.fetch_add(
            usize::from(matches!(moment, TestHookPoint::ClosingBehind)),
            Ordering::Relaxed,
        );
    });
    let closed = || behind.swap(0, Ordering::Relaxed);
    for (name, len) in [
        ("small", BACKGROUND_CLOSE_BYTES_MIN - 1),
        ("shut", BACKGROUND_CLOSE_BYTES_MIN),
        ("open", BACKGROUND_CLOSE_BYTES_MIN),
    ] {
        disk.create(name).unwrap().truncate(len).unwrap();
    }
    disk.remove("small").unwrap();
    assert_eq!(closed(), 0);
    disk.remove("shut").unwrap();
    assert_eq!(closed(), 1);
    let (ours, backup) = (disk.open("open").unwrap(), File::open(dir.path().join("open")).unwrap());
    disk.remove("open").unwrap();
    assert_eq!((closed(), disk.list().unwrap().len()), (1, 0));
    drop(ours);
    assert_eq!(closed(), 1, "the last handle");
    assert_eq!(backup.metadata().unwrap().len(), BACKGROUND_CLOSE_BYTES_MIN);
}

/// Records the synced directories, and whether `name` existed at that time. If so, it survives a power failure.
#[derive(Default)]
struct Kept {
    syncs: Mutex<Vec<(PathBuf, bool)>>,
}

impl Kept {
    fn note(&self, dir: &Path, name: &Path) {
        self.syncs.lock().unwrap().push((dir.to_path_buf(), name.exists()));
    }

    fn is_kept(&self, dir: &Path) -> bool {
        self.syncs.lock().unwrap().iter().any(|(synced, there)| *there && synced == dir)
    }
}

/// Regression: the directory was recorded before the file was created. If another thread synced it in
/// between, the record was gone when the file existed. So a file was cut back before the name of the orphan was
/// durable.
#[test]
fn a_sync_by_another_thread_does_not_miss_new_names() {
    let changes: [fn(&PosixDisk); 4] = [
        |disk| _ = disk.create("orphans/one").unwrap(),
        |disk| disk.rename("there", "orphans/one").unwrap(),
        |disk| disk.set_link("orphans/one", "../there").unwrap(),
        // The directory itself is new, too.
        |disk| _ = disk.create("orphans/deep/two").and(disk.create("orphans/one")).unwrap(),
    ];
    for change in changes {
        let (dir, disk) = disk();
        disk.create("there").unwrap();
        let (disk, kept) = (Arc::new(disk), Arc::new(Kept::default()));
        let orphans = dir.path().join("orphans");
        let (weak, watch, name) = (Arc::downgrade(&disk), kept.clone(), orphans.join("one"));
        hook(&disk, move |moment, path| match moment {
            TestHookPoint::Changed => {
                let disk = weak.upgrade().unwrap();
                thread::spawn(move || disk.sync_dir().unwrap()).join().unwrap();
            }
            TestHookPoint::Syncing => watch.note(path, &name),
            TestHookPoint::Closing | TestHookPoint::ClosingBehind => {}
        });
        // A sync before the change must not matter.
        disk.sync_dir().unwrap();
        change(&disk);
        disk.sync_dir().unwrap();
        assert!(kept.is_kept(&orphans), "{:?}", kept.syncs.lock().unwrap());
    }
}

/// The other order: another thread has taken the record, and has not synced yet.
#[test]
fn sync_dir_waits_for_the_sync_of_another_thread() {
    let (dir, disk) = disk();
    disk.create("orphans/one").unwrap();
    let (at_sync, is_at_sync) = mpsc::channel();
    let (go_on, goes_on) = mpsc::channel::<()>();
    let goes_on = Mutex::new(goes_on);
    let orphans = dir.path().join("orphans");
    hook(&disk, move |moment, path| {
        if matches!(moment, TestHookPoint::Syncing) && path == orphans {
            at_sync.send(()).unwrap();
            goes_on.lock().unwrap().recv().unwrap();
        }
    });
    let (said, hears) = mpsc::channel();
    thread::scope(|scope| {
        scope.spawn(|| disk.sync_dir().unwrap());
        is_at_sync.recv().unwrap();
        scope.spawn(|| said.send(disk.sync_dir()).unwrap());
        // The records of this thread were taken, but it must not report success yet.
        assert!(hears.recv_timeout(Duration::from_millis(100)).is_err());
        go_on.send(()).unwrap();
        hears.recv().unwrap().unwrap();
    });
}

/// Regression: the last handle was dropped, so `open` could not share it. The file was not closed yet,
/// so its lock was still held, and `open` reported another process.
#[test]
fn a_file_that_is_being_closed_can_be_opened_again() {
    let (_dir, disk) = disk();
    let first = disk.create("a").unwrap();
    let (at_close, is_closing) = mpsc::channel();
    let (go_on, goes_on) = mpsc::channel::<()>();
    let (goes_on, closes) = (Mutex::new(goes_on), AtomicUsize::new(0));
    hook(&disk, move |moment, _| {
        if matches!(moment, TestHookPoint::Closing) && closes.fetch_add(1, Ordering::Relaxed) == 0 {
            at_close.send(()).unwrap();
            goes_on.lock().unwrap().recv().unwrap();
        }
    });
    thread::scope(|scope| {
        scope.spawn(|| drop(first));
        is_closing.recv().unwrap();
        let (said, hears) = mpsc::channel();
        let disk = &disk;
        scope.spawn(move || said.send(disk.open("a").map(|_| ())).unwrap());
        // Other files are not affected.
        disk.create("b").unwrap();
        let early = hears.recv_timeout(Duration::from_millis(100));
        go_on.send(()).unwrap();
        assert!(early.is_err(), "{early:?}");
        hears.recv().unwrap().unwrap();
    });
}

#[test]
fn threads_can_open_and_drop_the_same_file() {
    let (_dir, disk) = disk();
    disk.create("a").unwrap();
    thread::scope(|scope| {
        for _ in 0..3 {
            scope.spawn(|| (0..3000).for_each(|_| drop(disk.open("a").unwrap())));
        }
    });
}

#[test]
fn a_cached_read_does_not_wait_for_the_disk() {
    let (dir, disk) = disk();
    let file = disk.create("a.durus").unwrap();
    file.write_at(0, &[7; 100_000]).unwrap();
    file.sync().unwrap();
    let mut bytes = [0; 10_000];
    file.read_cached(50_000, &mut bytes).unwrap();
    assert_eq!(bytes, [7; 10_000]);
    let same = File::open(dir.path().join("a.durus")).unwrap();
    let kernel_read = || {
        let mut bytes = [0; 10_000];
        let mut parts = [io::IoSliceMut::new(&mut bytes)];
        rustix::io::preadv2(&same, &mut parts, 50_000, ReadWriteFlags::NOWAIT)
    };
    if kernel_read() == Err(Errno::OPNOTSUPP) {
        return println!("this file system cannot tell");
    }
    // The kernel starts a read of the disk, and succeeds if that ends before it looks again, as it may each time on a
    // virtual disk. So `read_cached` must fail at least once, unless the kernel's own call hardly ever fails.
    let evict = || fadvise(&same, 0, None, Advice::DontNeed).unwrap();
    let mut kernel_refusals = 0;
    for _ in 0..5000 {
        evict();
        if let Err(error) = file.read_cached(50_000, &mut bytes) {
            assert_matches!(error, DiskError::NotCached { offset: 50_000, .. });
            break;
        }
        evict();
        kernel_refusals += u32::from(kernel_read() == Err(Errno::AGAIN));
        assert!(kernel_refusals < 500, "the read waits for the disk");
    }
    file.will_read(50_000, 10_000);
    file.read_at(50_000, &mut bytes).unwrap();
    file.read_cached(50_000, &mut bytes).unwrap();
    // Only an ordinary read can tell whether the file ends there.
    let read = file.read_cached(95_000, &mut bytes);
    assert_matches!(read, Err(DiskError::NotCached { .. }));
}

/// Changes in a removed directory are gone with it. Later syncs must not fail for them.
#[test]
fn a_removed_directory_does_not_stop_later_syncs() {
    let (dir, disk) = disk();
    disk.create("orphans/a").unwrap();
    fs::remove_dir_all(dir.path().join("orphans")).unwrap();
    disk.sync_dir().unwrap();
    fs::remove_dir_all(dir.path()).unwrap();
    assert_matches!(disk.sync_dir(), Err(DiskError::Missing { .. }));
    disk.create("b").unwrap();
    disk.sync_dir().unwrap();
}

fn mode(path: &Path) -> u32 {
    fs::metadata(path).unwrap().mode() & 0o777
}

fn set_mode(path: &Path, mode: u32) {
    fs::set_permissions(path, std::os::unix::fs::PermissionsExt::from_mode(mode)).unwrap();
}

#[test]
fn copies_are_private_unless_their_directory_is_shared() {
    for (dir_mode, file_mode, below_mode) in [(0o755, 0o600, 0o700), (0o2775, 0o640, 0o750)] {
        let (dir, disk) = disk();
        set_mode(dir.path(), dir_mode);
        let (disk, left) = (disk.for_copies(), dir.path().join("left.part"));
        fs::write(&left, "of an interrupted run").unwrap();
        set_mode(&left, 0o644);
        for name in ["new", "left.part", "below/new"] {
            disk.create(name).unwrap();
            assert_eq!(mode(&dir.path().join(name)), file_mode, "{name}");
        }
        assert_eq!(mode(&dir.path().join("below")), below_mode);
        assert_eq!(mode(dir.path()), dir_mode & 0o777);
    }
}

#[test]
fn a_copy_that_replaces_another_gets_its_mode() {
    let (dir, disk) = disk();
    let (disk, replica) = (disk.for_copies(), dir.path().join("replica"));
    disk.create("replica").unwrap();
    set_mode(&replica, 0o664);
    disk.open("replica").unwrap();
    disk.create("part").unwrap().write_at(0, b"packed").unwrap();
    disk.rename("part", "replica").unwrap();
    assert_eq!((mode(&replica), fs::read(&replica).unwrap()), (0o664, b"packed".to_vec()));
}

#[test]
fn the_directory_of_a_copy_is_never_created() {
    let dir = tempfile::tempdir().unwrap();
    let disk = PosixDisk::new(dir.path().join("mnt/nas")).for_copies();
    let error = disk.create("copy").err().unwrap().to_string();
    assert!(error.contains("mnt/nas is not a directory"), "{error}");
    assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 0);
}
