//! Tests `storage::file_check`, in memory and on a real disk.

use std::assert_matches;
use std::sync::Arc;

use packmaster_core::storage::checked::CheckedDisk;
use packmaster_core::storage::file_check::{
    AGAIN, ExpectedFiles, FileCheckFindings, PIECE, copy_and_verify, remove_unfinished_copies,
    restore_missing_files,
};
use packmaster_core::storage::loss::LossBound;
use packmaster_core::storage::mem::MemDisk;
use packmaster_core::storage::task::{AMNESIAC, CURRENT, RECOVERING};
use packmaster_core::storage::{Disk, DiskError, DiskFile, loss, promise, synced, whole};
use packmaster_core::types::{Epoch, Generation};

use crate::disk::posix::PosixDisk;

const NAME: &str = "g00000001.durus";
const OTHER: &[u8] = b"somebody else's";

fn content() -> Vec<u8> {
    (0..PIECE as usize + 5000).map(|at| (at % 251) as u8).collect()
}

fn bytes_of(disk: &dyn Disk, name: &str) -> Vec<u8> {
    let file = disk.open(name).unwrap();
    let mut bytes = vec![0; file.len().unwrap() as usize];
    file.read_at(0, &mut bytes).unwrap();
    bytes
}

fn look_of(file: &Arc<dyn DiskFile>) -> ExpectedFiles {
    ExpectedFiles {
        file: file.clone(),
        name: NAME.into(),
        synced: Some((Generation(1), 700)),
        promised: Some(Epoch(7)),
        loss: None,
        missing_commits: None,
        marks: Vec::new(),
        kept: Arc::new([("identity.toml".into(), b"node 1".to_vec())]),
        aside: "9".into(),
    }
}

/// A disk with all files that are checked, and the open data file.
fn begin(disk: &dyn Disk) -> Arc<dyn DiskFile> {
    let file = disk.create(NAME).unwrap();
    file.write_at(0, &content()).unwrap();
    file.sync().unwrap();
    disk.set_link(CURRENT, NAME).unwrap();
    promise::write(disk, Epoch(7)).unwrap();
    synced::write(disk, Generation(1), 700).unwrap();
    whole::write(disk, "identity.toml", b"node 1").unwrap();
    assert_eq!(
        restore_missing_files(disk, &look_of(&file)),
        FileCheckFindings::default(),
        "nothing is missing"
    );
    file
}

fn restored(names: &[&str]) -> FileCheckFindings {
    FileCheckFindings {
        restored: names.iter().map(|name| name.to_string()).collect(),
        ..FileCheckFindings::default()
    }
}

fn with_disks(test: impl Fn(&dyn Disk)) {
    let dir = tempfile::tempdir().unwrap();
    test(&CheckedDisk::new(Arc::new(PosixDisk::new(dir.path()))));
    test(&MemDisk::new());
    test(&CheckedDisk::new(Arc::new(MemDisk::new())));
}

#[test]
fn a_data_file_without_a_name_is_restored_and_can_be_written() {
    with_disks(|disk| {
        let file = begin(disk);
        let reader = disk.open(NAME).unwrap();
        let under = disk.under().unwrap_or(disk);
        under.remove(NAME).unwrap();
        file.write_at(content().len() as u64, b"and more").unwrap();
        let whole = [&content()[..], b"and more"].concat();
        assert_eq!(restore_missing_files(disk, &look_of(&file)), restored(&[NAME]));
        assert_eq!(bytes_of(disk, NAME), whole);
        // All handles use the restored file.
        file.write_at(whole.len() as u64, b", still").unwrap();
        let mut end = [0; 7];
        reader.read_at(whole.len() as u64, &mut end).unwrap();
        assert_eq!(&end, b", still");
        assert_eq!(bytes_of(disk, NAME), [&whole[..], b", still"].concat());
        assert!(file.is_checked() == disk.under().is_some() && file.is_named(NAME).unwrap());
        assert_eq!(restore_missing_files(disk, &look_of(&file)), FileCheckFindings::default());
        assert!(!disk.exists("g00000001.durus.again").unwrap());
    });
}

#[test]
fn a_file_in_the_place_of_the_data_file_is_moved_aside() {
    with_disks(|disk| {
        let file = begin(disk);
        let under = disk.under().unwrap_or(disk);
        under.rename(NAME, "elsewhere").unwrap();
        under.create(NAME).unwrap().write_at(0, OTHER).unwrap();
        assert_eq!(restore_missing_files(disk, &look_of(&file)), restored(&[NAME]));
        assert_eq!(bytes_of(disk, NAME), content());
        assert_eq!(bytes_of(disk, "orphans/g00000001.durus-in-its-place-9"), OTHER);
        // The renamed file is a separate one now.
        file.write_at(0, b"new").unwrap();
        assert_eq!(bytes_of(disk, "elsewhere"), content());
    });
}

#[test]
fn the_link_and_the_small_files_are_restored() {
    with_disks(|disk| {
        let file = begin(disk);
        for name in [CURRENT, promise::NAME, synced::SYNCED, "identity.toml"] {
            disk.under().unwrap_or(disk).remove(name).unwrap();
            assert_eq!(restore_missing_files(disk, &look_of(&file)), restored(&[name]));
            assert_eq!(
                restore_missing_files(disk, &look_of(&file)),
                FileCheckFindings::default(),
                "{name}"
            );
        }
        assert_eq!(bytes_of(disk, "identity.toml"), b"node 1");
        assert_eq!(synced::recorded_offset(disk, Generation(1)).unwrap(), 700);
        disk.set_link(CURRENT, "g00000002.durus").unwrap();
        assert_eq!(restore_missing_files(disk, &look_of(&file)), restored(&[CURRENT]));
        assert_eq!(disk.read_link(CURRENT).unwrap().as_deref(), Some(NAME));
        // An older promise was put in the place of the newest one.
        disk.remove(promise::NAME).unwrap();
        promise::write(disk, Epoch(3)).unwrap();
        assert_eq!(restore_missing_files(disk, &look_of(&file)), restored(&[promise::NAME]));
        assert_eq!(promise::read(disk).unwrap(), Some(Epoch(7)));
    });
}

#[test]
fn the_marks_of_a_loss_are_restored() {
    let disk = MemDisk::new();
    let file = begin(&disk);
    let loss = LossBound {
        epoch: Epoch(2),
        generation: Generation(1),
        end: 9,
        bound: None,
        is_torn: false,
    };
    let look_now = || ExpectedFiles { loss: Some(loss), marks: vec![AMNESIAC], ..look_of(&file) };
    assert_eq!(restore_missing_files(&disk, &look_now()), restored(&[RECOVERING, AMNESIAC]));
    assert_eq!(loss::read(&disk, Epoch(2)).unwrap(), Some(loss));
    assert_eq!(restore_missing_files(&disk, &look_now()), FileCheckFindings::default());
}

/// If a check fails in the middle, the handles have a complete file, and the next check continues from there.
#[test]
fn a_check_that_failed_after_the_copy_continues() {
    let disk = MemDisk::new();
    let file = begin(&disk);
    disk.remove(NAME).unwrap();
    let again = format!("{NAME}{AGAIN}");
    copy_and_verify(&disk, &*file, &again).unwrap();
    file.lead_to(&again).unwrap();
    file.write_at(0, b"after that").unwrap();
    assert_eq!(restore_missing_files(&disk, &look_of(&file)), restored(&[NAME]));
    assert_eq!(&bytes_of(&disk, NAME)[..10], b"after that");
}

#[test]
fn a_damaged_block_is_copied_and_stays_damaged() {
    let under = MemDisk::new();
    let disk = CheckedDisk::new(Arc::new(under.clone()));
    let file = begin(&disk);
    under.open(NAME).unwrap().write_at(5000, b"rot").unwrap();
    under.remove(NAME).unwrap();
    assert_eq!(restore_missing_files(&disk, &look_of(&file)), restored(&[NAME]));
    let mut block = [0; 100];
    assert_matches!(file.read_at(5000, &mut block), Err(DiskError::Rot { offset: 4096, .. }));
    let opened = disk.open(NAME).unwrap();
    assert_matches!(opened.read_at(5000, &mut block), Err(DiskError::Rot { .. }));
    assert!(file.read_at(0, &mut block).is_ok());
}

#[test]
fn unfinished_copies_are_removed() {
    let disk = MemDisk::new();
    begin(&disk);
    disk.create("g00000001.durus.again").unwrap();
    disk.create("g00000002.durus.again").unwrap().write_at(0, b"the only one").unwrap();
    remove_unfinished_copies(&disk, "5").unwrap();
    let left: Vec<String> = disk.list().unwrap();
    assert!(!left.iter().any(|name| name.ends_with(AGAIN)), "{left:?}");
    assert_eq!(bytes_of(&disk, "orphans/g00000002.durus-copied-5"), b"the only one");
}
