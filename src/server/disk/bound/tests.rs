use std::fs;
use std::path::{Path, PathBuf};
use std::sync::mpsc;

use packmaster_core::storage::file_check::Displaced;
use packmaster_core::storage::{Disk, DiskFile, whole};

use crate::bound_fs;
use crate::disk::durable;
use crate::disk::posix::{DirLock, PosixDisk};

fn locked(top: &Path) -> (PathBuf, PosixDisk, DirLock) {
    let data = top.join("parent/data");
    fs::create_dir_all(&data).unwrap();
    let disk = PosixDisk::new(&data).private();
    let lock = disk.lock().unwrap();
    (data, disk, lock)
}

fn displaced(file: &dyn DiskFile) -> Displaced {
    Displaced::from_error(&file.is_named(file.name()).unwrap_err()).unwrap()
}

fn is_empty(directory: &Path) -> bool {
    fs::read_dir(directory).unwrap().next().is_none()
}

#[test]
fn a_disk_stays_with_its_directory() {
    let top = tempfile::tempdir().unwrap();
    let (data, disk, _lock) = locked(top.path());
    let (file, old) = (disk.create("a").unwrap(), top.path().join("old"));
    fs::rename(&data, &old).unwrap();
    fs::create_dir(&data).unwrap();
    whole::write(&disk, "orphans/b", b"b").unwrap();
    disk.set_link("link", "a").unwrap();
    disk.refill_spare_files();
    assert_eq!(disk.list().unwrap(), ["a", "link", "orphans/b"]);
    assert!(is_empty(&data) && old.join("orphans/b").exists());
    assert!(matches!(displaced(&*file), Displaced::WithName(_)));
    disk.remove("a").unwrap();
    assert!(matches!(displaced(&*file), Displaced::Nameless(_)));
}

#[test]
fn other_writers_are_refused_under_each_name_of_the_path() {
    let top = tempfile::tempdir().unwrap();
    let (data, _disk, _lock) = locked(top.path());
    let alias = top.path().join("alias");
    std::os::unix::fs::symlink(&data, &alias).unwrap();
    durable::write(&data.join("own"), "own", 0o600).unwrap();
    fs::rename(&data, top.path().join("old")).unwrap();
    fs::create_dir(&data).unwrap();
    for directory in [&data, &alias, &data.join("../data")] {
        crate::disk::durable::write(&directory.join("a"), "a", 0o600).unwrap_err();
        durable::write(&directory.join("b"), "b", 0o600).unwrap_err();
        whole::write(&PosixDisk::new(directory), "c", b"c").unwrap_err();
    }
    assert!(is_empty(&data));
    crate::disk::durable::write(&data.with_extension("beside"), "not in the directory", 0o600)
        .unwrap();
}

#[test]
fn a_change_that_has_begun_ends_in_the_bound_directory() {
    let top = tempfile::tempdir().unwrap();
    let (data, _disk, _lock) = locked(top.path());
    let place = bound_fs::path_for_change(&data.join("a")).unwrap();
    fs::rename(&data, top.path().join("old")).unwrap();
    fs::create_dir(&data).unwrap();
    fs::write(&place, "a").unwrap();
    assert!(is_empty(&data) && top.path().join("old/a").exists());
}

#[test]
fn a_directory_that_is_created_again_is_locked_as_long_as_the_first() {
    let top = tempfile::tempdir().unwrap();
    let (data, disk, lock) = locked(top.path());
    fs::remove_dir_all(top.path().join("parent")).unwrap();
    disk.create("a").unwrap();
    assert!(data.join("a").exists() && PosixDisk::new(&data).lock().is_err());
    drop(lock);
    assert!(PosixDisk::new(&data).lock().is_ok());
}

#[test]
fn a_renamed_directory_is_created_again_only_after_its_removal() {
    let top = tempfile::tempdir().unwrap();
    let (data, disk, _lock) = locked(top.path());
    let (file, old) = (disk.create("a").unwrap(), top.path().join("old"));
    fs::rename(&data, &old).unwrap();
    disk.create("b").unwrap();
    assert!(matches!(displaced(&*file), Displaced::WithName(_)));
    assert!(old.join("b").exists() && !data.exists());
    fs::remove_dir_all(&old).unwrap();
    assert!(!file.is_named("a").unwrap() && data.is_dir());
}

#[test]
fn another_parent_gets_the_directory_only_if_no_other_copy_is_left() {
    let top = tempfile::tempdir().unwrap();
    let (data, disk, _lock) = locked(top.path());
    let (file, parent) = (disk.create("a").unwrap(), top.path().join("parent"));
    fs::rename(&parent, top.path().join("old")).unwrap();
    fs::create_dir(&parent).unwrap();
    assert!(matches!(displaced(&*file), Displaced::WithName(_)) && is_empty(&parent));
    fs::remove_dir_all(top.path().join("old")).unwrap();
    assert!(!file.is_named("a").unwrap() && data.is_dir());
}

#[test]
fn a_thread_that_must_not_fail_waits_for_the_path_of_a_removed_directory() {
    let top = tempfile::tempdir().unwrap();
    let (data, disk, _lock) = locked(top.path());
    fs::remove_dir_all(&data).unwrap();
    fs::create_dir(&data).unwrap();
    assert!(disk.create("a").is_err(), "other threads do not wait");
    let (report, reports) = mpsc::channel();
    std::thread::scope(|scope| {
        scope.spawn(|| {
            super::let_this_thread_wait(move |why| _ = report.send(why));
            disk.create("a").unwrap();
        });
        let why = reports.recv().unwrap();
        fs::remove_dir(&data).unwrap();
        assert!(matches!(Displaced::from_error(&why), Some(Displaced::Nameless(_))), "{why}");
    });
    assert!(data.join("a").exists());
}
