use std::assert_matches;
use std::sync::atomic::AtomicBool;

use super::*;
use crate::storage::CHECK_BLOCK;
use crate::storage::layer::{DiskLayer, FileLayer};
use crate::storage::mem::MemDisk;

const BLOCK: usize = CHECK_BLOCK as usize;
const NAME: &str = "g00000001.durus";

fn bytes(len: usize) -> Vec<u8> {
    (0..len).map(|at| (at * 31 % 251) as u8).collect()
}

/// A checked disk, and the wrapped one, where bytes can be changed without the checks.
fn disk() -> (CheckedDisk, MemDisk) {
    let mem = MemDisk::new();
    (CheckedDisk::new(Arc::new(mem.clone())), mem)
}

fn flip(mem: &MemDisk, name: &str, at: u64) {
    let file = mem.open(name).unwrap();
    let mut byte = [0];
    file.read_at(at, &mut byte).unwrap();
    file.write_at(at, &[byte[0] ^ 4]).unwrap();
}

fn read(file: &Arc<dyn DiskFile>, offset: u64, len: usize) -> Result<Vec<u8>, DiskError> {
    let mut buf = vec![0; len];
    file.read_at(offset, &mut buf).map(|()| buf)
}

#[track_caller]
fn expect_rot(result: Result<Vec<u8>, DiskError>, block: u64) {
    match result {
        Err(DiskError::Rot { offset, .. }) => assert_eq!(offset, block),
        other => panic!("no damage at {block}: {other:?}"),
    }
}

/// Reads of many lengths at many places, with all positions relative to the blocks.
#[test]
fn a_read_returns_the_written_bytes_or_names_the_damaged_block() {
    let (disk, mem) = disk();
    let content = bytes(100_000);
    let file = disk.create(NAME).unwrap();
    file.write_at(0, &content).unwrap();
    let spots = [0, 1, 100, 4095, 4096, 4097, 8192, 30_000, 65_536, 90_000, 99_999];
    let lens = [1, 100, 4096, 4097, 20_000, 65_536, 70_000, 100_000];
    let fits = |at: usize, len: usize| at + len <= content.len();
    for (at, len) in spots.iter().flat_map(|at| lens.map(|len| (*at, len))) {
        if fits(at, len) {
            assert_eq!(read(&file, at as u64, len).unwrap(), content[at..at + len])
        } else {
            let wanted = len as u64;
            let error = read(&file, at as u64, len).unwrap_err();
            assert_matches!(
                error,
                DiskError::Short { offset, wanted: w, .. } if (offset, w) == (at as u64, wanted),
                "{error}"
            );
        }
    }
    // Damage in the middle of the file, and in the last, incomplete block.
    for rotten in [33_333_u64, 99_000] {
        flip(&mem, NAME, rotten);
        let block = rotten / CHECK_BLOCK * CHECK_BLOCK;
        for (at, len) in spots.iter().flat_map(|at| lens.map(|len| (*at, len))) {
            if !fits(at, len) {
                continue;
            }
            let touches = (at as u64) < block + CHECK_BLOCK && ((at + len) as u64) > block;
            if touches {
                expect_rot(read(&file, at as u64, len), block)
            } else {
                assert_eq!(read(&file, at as u64, len).unwrap(), content[at..at + len])
            }
        }
        flip(&mem, NAME, rotten);
    }
    assert!(disk.rotten_reads() > 0);
}

#[test]
fn all_handles_of_a_file_are_checked_under_all_its_names() {
    let (disk, mem) = disk();
    let content = bytes(10_000);
    let first = disk.create("building-7.durus").unwrap();
    first.write_at(0, &content).unwrap();
    disk.rename("building-7.durus", "g00000002-01234567.durus").unwrap();
    disk.set_link(CURRENT, "g00000002-01234567.durus").unwrap();
    let by_name = disk.open("g00000002-01234567.durus").unwrap();
    let by_link = disk.open(CURRENT).unwrap();
    drop(first);
    by_link.write_at(10_000, &content).unwrap();
    flip(&mem, "g00000002-01234567.durus", 15_000);
    expect_rot(read(&by_name, 14_000, 2000), 3 * CHECK_BLOCK);
    expect_rot(read(&by_link, 14_000, 2000), 3 * CHECK_BLOCK);
    drop((by_name, by_link));
    let again = disk.open("g00000002-01234567.durus").unwrap();
    expect_rot(read(&again, 14_000, 2000), 3 * CHECK_BLOCK);
    // A new file with the same name is another file.
    disk.remove("g00000002-01234567.durus").unwrap();
    let other = disk.create("g00000002-01234567.durus").unwrap();
    other.write_at(0, b"something else").unwrap();
    assert_eq!(read(&other, 0, 14).unwrap(), b"something else");
    // Files that are not data files are not checked.
    let note = disk.create("synced").unwrap();
    note.write_at(0, b"note").unwrap();
    flip(&mem, "synced", 0);
    assert_ne!(read(&note, 0, 4).unwrap(), b"note");
    for name in ["g00000001.durus.new", "fetching-g00000003-00000000.durus", IMPORTED] {
        assert!(is_data_file_name(name));
    }
    assert!(
        !is_data_file_name("orphans/g00000001.durus")
            && !is_data_file_name("promise")
            && !is_data_file_name("raft-a.log")
    );
}

#[test]
fn unverified_bytes_are_readable_and_checked_after_vouching() {
    let (disk, mem) = disk();
    let content = bytes(3 * BLOCK + 50);
    mem.create(NAME).unwrap().write_at(0, &content).unwrap();
    let file = disk.open(NAME).unwrap();
    assert_eq!(read(&file, 0, content.len()).unwrap(), content);
    file.vouch(0, &content[..BLOCK + 10]);
    flip(&mem, NAME, 5);
    flip(&mem, NAME, 2 * CHECK_BLOCK);
    expect_rot(read(&file, 4000, 10), 0);
    assert!(read(&file, 2 * CHECK_BLOCK, 10).is_ok(), "not verified");
    // If only a part of a block is known, this part is checked.
    assert!(read(&file, CHECK_BLOCK + 20, 10).is_ok());
    flip(&mem, NAME, CHECK_BLOCK + 9);
    expect_rot(read(&file, CHECK_BLOCK, 30), CHECK_BLOCK);
    assert!(read(&file, CHECK_BLOCK + 20, 10).is_ok());
}

#[test]
fn a_repaired_block_is_readable_again() {
    let (disk, mem) = disk();
    let content = bytes(2 * BLOCK + 100);
    let file = disk.create(NAME).unwrap();
    file.write_at(0, &content).unwrap();
    for block in 0..3_u64 {
        let at = block * CHECK_BLOCK;
        let end = content.len().min(at as usize + BLOCK);
        flip(&mem, NAME, at + 7);
        expect_rot(read(&file, at, 20), at);
        let mut rotten = vec![0; end - at as usize];
        file.read_unchecked(at, &mut rotten).unwrap();
        assert_ne!(rotten, content[at as usize..end]);
        file.mend(at, &content[at as usize..end]).unwrap();
        assert_eq!(read(&file, 0, content.len()).unwrap(), content);
    }
    // The last block has grown since the bytes were verified that repair it.
    flip(&mem, NAME, 2 * CHECK_BLOCK);
    file.write_at(content.len() as u64, b"more").unwrap();
    expect_rot(read(&file, 2 * CHECK_BLOCK, 104), 2 * CHECK_BLOCK);
    file.mend(2 * CHECK_BLOCK, &content[2 * BLOCK..]).unwrap();
    assert_eq!(
        read(&file, 2 * CHECK_BLOCK, 104).unwrap(),
        [&content[2 * BLOCK..], b"more"].concat()
    );
}

#[test]
fn no_checksum_is_made_from_damaged_bytes() {
    let content = bytes(2 * BLOCK);
    // After a cut in the middle of a damaged block, and after a write there.
    for cut in [true, false] {
        let (disk, mem) = disk();
        let file = disk.create(NAME).unwrap();
        file.write_at(0, &content).unwrap();
        flip(&mem, NAME, CHECK_BLOCK + 3);
        if cut {
            file.truncate(CHECK_BLOCK + 1000).unwrap()
        } else {
            file.write_at(CHECK_BLOCK + 1000, b"written").unwrap()
        }
        expect_rot(read(&file, CHECK_BLOCK, 10), CHECK_BLOCK);
        file.write_at(CHECK_BLOCK + 1000, b"appended").unwrap();
        expect_rot(read(&file, CHECK_BLOCK + 990, 12), CHECK_BLOCK);
        assert_eq!(read(&file, CHECK_BLOCK + 1000, 8).unwrap(), b"appended");
        file.mend(CHECK_BLOCK, &content[BLOCK..BLOCK + 1000]).unwrap();
        assert_eq!(read(&file, CHECK_BLOCK, 1000).unwrap(), content[BLOCK..BLOCK + 1000]);
    }
}

/// Random writes, cuts and reads compared with a model. Handles are opened and dropped.
#[test]
fn random_writes_and_cuts_keep_all_checksums_right() {
    let (disk, mem) = disk();
    let mut model: Vec<u8> = Vec::new();
    let mut state = 7_u64;
    let mut below = |limit: usize| {
        state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
        (state >> 33) as usize % limit.max(1)
    };
    let mut file = disk.create(NAME).unwrap();
    for round in 0..3000 {
        let len = below(3 * BLOCK) + 1;
        let data: Vec<u8> = (0..len).map(|at| (at + round) as u8).collect();
        match below(10) {
            0..4 => {
                file.write_at(model.len() as u64, &data).unwrap();
                model.extend_from_slice(&data);
            }
            4..6 => {
                let at = below(model.len() + 1);
                file.write_at(at as u64, &data).unwrap();
                model.resize(model.len().max(at + len), 0);
                model[at..at + len].copy_from_slice(&data);
            }
            6 => {
                let to = model.len().saturating_sub(len);
                file.truncate(to as u64).unwrap();
                model.truncate(to);
            }
            7 => file = disk.open(NAME).unwrap(),
            _ => {
                let at = below(model.len());
                let len = below(model.len() - at);
                assert_eq!(read(&file, at as u64, len).unwrap(), model[at..at + len]);
            }
        }
        if model.len() > 40 * BLOCK {
            file.truncate(1000).unwrap();
            model.truncate(1000);
        }
    }
    assert_eq!((disk.rotten_reads(), disk.transient_reads()), (0, 0));
    // All bytes are known, so each flipped bit is detected.
    for _ in 0..200 {
        let at = below(model.len()) as u64;
        flip(&mem, NAME, at);
        expect_rot(read(&file, at, 1), at / CHECK_BLOCK * CHECK_BLOCK);
        flip(&mem, NAME, at);
    }
}

#[test]
fn a_missing_end_is_reported_as_damage() {
    let (disk, mem) = disk();
    let file = disk.create(NAME).unwrap();
    file.write_at(0, &bytes(2 * BLOCK + 100)).unwrap();
    mem.open(NAME).unwrap().truncate(CHECK_BLOCK + 50).unwrap();
    expect_rot(read(&file, CHECK_BLOCK + 10, 10), CHECK_BLOCK);
    expect_rot(read(&file, 2 * CHECK_BLOCK, 100), 2 * CHECK_BLOCK);
    assert!(read(&file, 100, 100).is_ok());
}

/// A disk whose next read or next write goes wrong.
struct Odd {
    disk: MemDisk,
    armed: Arc<Armed>,
}

struct OddFile {
    file: Arc<dyn DiskFile>,
    armed: Arc<Armed>,
}

#[derive(Default)]
struct Armed {
    read: AtomicBool,
    write: AtomicBool,
}

impl DiskLayer for Odd {
    fn disk(&self) -> &dyn Disk {
        &self.disk
    }

    fn wrap(&self, file: Arc<dyn DiskFile>) -> Arc<dyn DiskFile> {
        Arc::new(OddFile { file, armed: self.armed.clone() })
    }
}

impl FileLayer for OddFile {
    fn file(&self) -> &dyn DiskFile {
        &*self.file
    }

    fn on_read(&self, offset: u64, buf: &mut [u8]) -> Result<(), DiskError> {
        let astray = self.armed.read.swap(false, Ordering::Relaxed);
        self.file.read_at(if astray { 0 } else { offset }, buf)
    }

    fn on_write(&self, offset: u64, data: &[u8]) -> Result<(), DiskError> {
        if !self.armed.write.swap(false, Ordering::Relaxed) {
            return self.file.write_at(offset, data);
        }
        self.file.write_at(offset, &data[..data.len() / 2])?;
        let source = std::io::Error::other("no room");
        Err(DiskError::Io { verb: "write".into(), name: self.file.name().to_owned(), source })
    }
}

#[test]
fn a_wrong_read_is_repeated_and_a_failed_write_spoils_its_bytes() {
    let armed: Arc<Armed> = Arc::default();
    let disk = CheckedDisk::new(Arc::new(Odd { disk: MemDisk::new(), armed: armed.clone() }));
    let file = disk.create(NAME).unwrap();
    let content = bytes(3 * BLOCK);
    file.write_at(0, &content).unwrap();
    armed.read.store(true, Ordering::Relaxed);
    assert_eq!(read(&file, 5000, 500).unwrap(), content[5000..5500]);
    assert_eq!((disk.rotten_reads(), disk.transient_reads()), (0, 1));

    // The write also reads the rest of the block.
    armed.read.store(true, Ordering::Relaxed);
    armed.write.store(true, Ordering::Relaxed);
    file.write_at(CHECK_BLOCK + 100, &[9; 200]).unwrap_err();
    expect_rot(read(&file, CHECK_BLOCK + 100, 1), CHECK_BLOCK);
    assert_eq!(read(&file, CHECK_BLOCK, 100).unwrap(), content[BLOCK..BLOCK + 100]);
    assert_eq!(read(&file, CHECK_BLOCK + 300, 100).unwrap(), content[BLOCK + 300..BLOCK + 400]);
}

/// A read during an append returns the bytes from before or after it.
#[test]
#[expect(clippy::disallowed_methods, reason = "the threads of the shell share a file")]
fn reads_during_appends_are_correct() {
    let (disk, _) = disk();
    let file = disk.create(NAME).unwrap();
    let content = bytes(60 * BLOCK);
    file.write_at(0, &content[..100]).unwrap();
    let done = AtomicBool::new(false);
    std::thread::scope(|scope| {
        scope.spawn(|| {
            let mut at = 100;
            while at < content.len() {
                let end = content.len().min(at + 1 + at % 311);
                file.write_at(at as u64, &content[at..end]).unwrap();
                if at % 7 == 0 {
                    file.truncate(at as u64).unwrap();
                } else {
                    at = end;
                }
                if at % 7 == 0 && at < content.len() {
                    at += 1;
                    file.write_at(at as u64 - 1, &content[at - 1..at]).unwrap();
                }
            }
            done.store(true, Ordering::Relaxed);
        });
        let mut reads = 0;
        while !done.load(Ordering::Relaxed) || reads < 100 {
            let len = file.len().unwrap() as usize;
            let from = len.saturating_sub(600) / 2;
            let wanted = len.saturating_sub(600) - from;
            assert_eq!(read(&file, from as u64, wanted).unwrap(), content[from..from + wanted]);
            reads += 1;
        }
    });
    assert_eq!(disk.rotten_reads(), 0);
}

#[test]
fn tables_are_saved_and_removed_with_their_files() {
    use crate::storage::table_file::DataFileIdentity;
    use crate::types::{Chain, Generation};

    let (disk, mem) = disk();
    let content = bytes(300 * BLOCK + 10);
    let file = disk.create(NAME).unwrap();
    file.write_at(0, &content).unwrap();
    file.sync().unwrap();
    assert_eq!(disk.save_tables(true).unwrap(), 0, "the file is not verified yet");
    let of = DataFileIdentity { generation: Generation(1), base_hash: Chain([1; 20]) };
    file.identify(of, 0);
    assert_eq!(disk.save_tables(false).unwrap(), 1);
    assert_eq!(disk.save_tables(true).unwrap(), 0, "nothing has changed");
    assert_eq!(disk.list().unwrap(), [NAME]);
    // Too few new blocks for saving the table, unless all are saved. Unsynced blocks are not saved.
    file.write_at(content.len() as u64, &content[..3 * BLOCK]).unwrap();
    assert_eq!(disk.save_tables(true).unwrap(), 0);
    file.sync().unwrap();
    assert_eq!(disk.save_tables(false).unwrap(), 0);
    assert_eq!(disk.save_tables(true).unwrap(), 1);
    flip(&mem, NAME, 7 * CHECK_BLOCK + 1);

    let later = CheckedDisk::new(Arc::new(mem.clone()));
    let bad = later.open(NAME).unwrap().bad_blocks().unwrap().unwrap();
    assert_eq!(
        (bad.of, bad.known_to, &bad.offsets[..]),
        (of, 303 * CHECK_BLOCK, &[7 * CHECK_BLOCK][..])
    );

    // After a cut, the table is saved again.
    file.truncate(20 * CHECK_BLOCK).unwrap();
    assert_eq!(disk.save_tables(false).unwrap(), 1);
    let bad = later.open(NAME).unwrap().bad_blocks().unwrap().unwrap();
    assert_eq!((bad.known_to, &bad.offsets[..]), (20 * CHECK_BLOCK, &[7 * CHECK_BLOCK][..]));
    disk.rename(NAME, "g00000002-00000000.durus").unwrap();
    assert_eq!(mem.list().unwrap(), ["g00000002-00000000.durus"]);
    assert_eq!(disk.save_tables(true).unwrap(), 1);
    assert_eq!(mem.list().unwrap().len(), 2);
    disk.remove("g00000002-00000000.durus").unwrap();
    assert!(mem.list().unwrap().is_empty());
}

#[test]
fn reads_from_memory_are_checked() {
    let (disk, mem) = disk();
    let file = disk.create(NAME).unwrap();
    file.write_at(0, &bytes(3 * BLOCK)).unwrap();
    let cached = |offset: u64, len: usize| {
        let mut buf = vec![0; len];
        file.read_cached(offset, &mut buf).map(|()| buf)
    };
    assert_eq!(cached(100, 5000).unwrap(), bytes(3 * BLOCK)[100..5100]);
    flip(&mem, NAME, CHECK_BLOCK + 5);
    expect_rot(cached(100, 5000), CHECK_BLOCK);
    mem.evict(true);
    assert_matches!(cached(0, 100), Err(DiskError::NotCached { .. }));
}

#[test]
fn the_hint_to_start_writing_reaches_the_disk() {
    struct Hinted(Arc<dyn DiskFile>, Mutex<Vec<(u64, u64)>>);
    impl FileLayer for Hinted {
        fn file(&self) -> &dyn DiskFile {
            &*self.0
        }
        fn on_start_writing(&self, offset: u64, len: u64) {
            self.1.lock().unwrap().push((offset, len));
        }
    }
    let (disk, mem) = disk();
    let inner = Arc::new(Hinted(mem.create(NAME).unwrap(), Mutex::default()));
    disk.wrap_in_checked_file(inner.clone(), NAME.into(), Arc::default()).start_writing(4096, 100);
    assert_eq!(*inner.1.lock().unwrap(), [(4096, 100)]);
}

#[test]
fn a_truncation_is_reported_even_if_an_append_has_hidden_it() {
    let (disk, mem) = disk();
    let file = disk.create(NAME).unwrap();
    file.write_at(0, &bytes(20_000)).unwrap();
    file.truncate(15_000).unwrap();
    assert_eq!(file.take_truncated_range(20_000), None, "this process has truncated the file");
    mem.open(NAME).unwrap().truncate(5000).unwrap();
    assert_eq!(file.take_truncated_range(15_000), Some(5000..15_000));
    file.write_at(15_000, &bytes(100)).unwrap();
    assert_eq!(file.take_truncated_range(15_100), Some(5000..15_000));
    assert_eq!(file.take_truncated_range(15_100), None);
}
