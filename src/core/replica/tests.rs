//! Replicas of files in memory, with all kinds of sources: chained and plain, packed, with another history, and
//! disconnected in the middle.

use std::assert_matches;
use std::ops::Range;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use sha1::{Digest, Sha1};

use super::{
    FileOffer, Options, Replica, ReplicaError, Report, SharedSource, Source, SourceError,
    UpdateMethod,
};
use crate::pack::{BuildBaseJob, Job, JobOutcome};
use crate::shelf::testing::{commit, plain_file, plain_transaction};
use crate::shelf::{Moment, Shelf, adopt};
use crate::storage::Disk;
use crate::storage::mem::MemDisk;
use crate::types::{Chain, Generation, Seq};

/// Files by identity, the newest first. After `budget` bytes, the connection is lost.
struct Files {
    files: Vec<(String, Vec<u8>)>,
    budget: usize,
    hashes: bool,
    read: usize,
}

impl Source for Files {
    fn files(&mut self) -> Result<Vec<FileOffer>, SourceError> {
        let offered = |(id, (identity, bytes)): (usize, &(String, Vec<u8>))| FileOffer {
            id: id as u32,
            name: "source".to_owned(),
            identity: identity.clone(),
            len: bytes.len() as u64,
        };
        Ok(self.files.iter().enumerate().map(offered).collect())
    }

    fn read(&mut self, file: u32, offset: u64, buf: &mut [u8], _: u64) -> Result<(), SourceError> {
        if buf.len() > self.budget {
            return Err(SourceError::Lost("the connection was lost".to_owned()));
        }
        self.budget -= buf.len();
        self.read += buf.len();
        let bytes = &self.files[file as usize].1;
        buf.copy_from_slice(&bytes[offset as usize..offset as usize + buf.len()]);
        Ok(())
    }

    fn hashes(
        &mut self,
        file: u32,
        range: Range<u64>,
        piece: u64,
    ) -> Result<Option<Vec<Chain>>, SourceError> {
        let bytes = &self.files[file as usize].1[range.start as usize..range.end as usize];
        let hashes = bytes.chunks(piece.max(1) as usize);
        let hashes = hashes.map(|piece| Chain(Sha1::digest(piece).into())).collect();
        Ok(self.hashes.then_some(hashes))
    }

    fn wait(&mut self, _: Duration) -> Result<(), SourceError> {
        Ok(())
    }
}

struct Fixture {
    disk: MemDisk,
    files: Arc<Mutex<Files>>,
}

impl Fixture {
    fn new(bytes: Vec<u8>) -> Fixture {
        let files = vec![("first".to_owned(), bytes)];
        let files = Files { files, budget: usize::MAX, hashes: true, read: 0 };
        Fixture { disk: MemDisk::new(), files: Arc::new(Mutex::new(files)) }
    }

    fn source(&self) -> std::sync::MutexGuard<'_, Files> {
        self.files.lock().unwrap()
    }

    fn set(&self, bytes: Vec<u8>) {
        self.source().files[0].1 = bytes;
    }

    /// The source gets a new file. `keeps`: the previous one can still be read.
    fn pack(&self, identity: &str, bytes: Vec<u8>, keeps: bool) {
        let mut source = self.source();
        source.files.insert(0, (identity.to_owned(), bytes));
        source.files.truncate(if keeps { 2 } else { 1 });
    }

    fn replica(&self, options: Options) -> Replica {
        Replica::new(Arc::new(self.disk.clone()), "copy", options, Box::new(|_, _| {}))
    }

    fn run(&self, options: Options) -> Result<Report, ReplicaError> {
        self.source().read = 0;
        let source: SharedSource = self.files.clone();
        let mut replica = self.replica(options);
        let report = replica.round(&source)?;
        replica.keep_note()?;
        Ok(report)
    }

    fn round(&self) -> Report {
        self.run(Options::default()).unwrap()
    }

    fn copy(&self) -> Vec<u8> {
        read(&self.disk, "copy")
    }
}

fn read(disk: &MemDisk, name: &str) -> Vec<u8> {
    let file = disk.open(name).unwrap();
    let mut bytes = vec![0; file.len().unwrap() as usize];
    file.read_at(0, &mut bytes).unwrap();
    bytes
}

/// A file with a chain, for commits.
struct Chained {
    disk: MemDisk,
    name: String,
    shelf: Shelf,
}

impl Chained {
    fn new() -> Chained {
        let disk = MemDisk::new();
        let mut shelf = Shelf::create(&disk, "g1").unwrap();
        commit(&mut shelf, &[(0, b"root", &[1, 2]), (1, b"one", &[]), (2, b"two", &[])]);
        commit(&mut shelf, &[(0, b"root", &[1, 3]), (3, &[b'3'; 3000], &[])]);
        Chained { disk, name: "g1".to_owned(), shelf }
    }

    fn commit(&mut self, data: &[u8]) {
        commit(&mut self.shelf, &[(1, data, &[])]);
    }

    fn bytes(&self) -> Vec<u8> {
        read(&self.disk, &self.name)
    }

    /// Packs like a cluster: marked at P, sealed at F, with the later transactions after the new base.
    fn pack(&mut self, p: Seq, f: Seq) {
        let next = Generation(self.shelf.generation().0 + 1);
        let name = format!("g{}", next.0);
        let build = BuildBaseJob::new(self.name.clone(), next, p, f, name.clone());
        let Ok(JobOutcome::Built(_)) = Job::Build(build).run(&self.disk) else { panic!("no base") };
        let mut fresh = Shelf::open(&self.disk, &name).unwrap().shelf;
        let mut at = self.shelf.end_of(f).unwrap();
        while at < self.shelf.tip().offset {
            let tx = self.shelf.read_range(at, 1).unwrap();
            at += tx.len() as u64;
            let again = crate::shelf::rechain(&fresh.tip().chain, &tx);
            let parsed = crate::shelf::parse(&again.bytes).unwrap();
            fresh.file().write_at(fresh.tip().offset, &again.bytes).unwrap();
            fresh.append(&parsed, again.bytes);
            fresh.written_to(fresh.tip().offset);
        }
        fresh.index_to(fresh.tip().seq);
        (self.name, self.shelf) = (name, fresh);
    }
}

#[test]
fn a_chained_file_is_copied_and_then_compared_by_20_bytes() {
    let mut file = Chained::new();
    let fixture = Fixture::new(file.bytes());
    let made = fixture.round();
    assert_eq!((made.way, made.newest.unwrap().0), (UpdateMethod::Begun, 2));
    assert_eq!(fixture.copy(), file.bytes());
    assert_eq!(fixture.round().way, UpdateMethod::InStep);
    assert_eq!(fixture.source().read, Chain::LEN);
    file.commit(b"more");
    file.commit(b"and more");
    let tail = file.bytes().len() - fixture.copy().len();
    fixture.set(file.bytes());
    let appended = fixture.round();
    assert_eq!((appended.way, appended.transactions), (UpdateMethod::Appended, 2));
    assert_eq!(fixture.copy(), file.bytes());
    assert_eq!(fixture.source().read, Chain::LEN + tail);
    // The same without the note. Then the replica is read.
    fixture.disk.remove("copy.replica").unwrap();
    assert_eq!(fixture.round().way, UpdateMethod::InStep);
}

#[test]
fn a_plain_file_is_followed_and_its_unfinished_commit_is_left_out() {
    let plain = plain_file(&[(0, b"root", &[1]), (1, b"one", &[])], &[&[(1, b"uno", &[])]]);
    let fixture = Fixture::new(plain.clone());
    assert_eq!(fixture.round().newest, None);
    assert_eq!(fixture.copy(), plain);
    // Stock Durus writes a length of 0, the records, and the length last.
    let commit = plain_transaction(&[(1, b"eins", &[])]);
    for written in [4, 8, 20, commit.len()] {
        let begun = [&plain[..], &[0; 8][..written.min(8)], &commit[8.min(written)..written]];
        fixture.set(begun.concat());
        let report = fixture.round();
        assert_eq!(
            (report.way, fixture.copy().len()),
            (UpdateMethod::InStep, plain.len()),
            "{written}"
        );
        assert_eq!(report.unfinished, written as u64);
    }
    let whole = [&plain[..], &commit].concat();
    fixture.set(whole.clone());
    assert_eq!(fixture.round().transactions, 1);
    assert_eq!(fixture.copy(), whole);
    // If the same file has another identity, all of it is compared once.
    fixture.source().files[0].0 = "restored".to_owned();
    assert_eq!(fixture.round().way, UpdateMethod::InStep);
    // If only the end is the same, it is another file.
    let mut other = whole;
    other[45] ^= 1;
    fixture.set(other);
    fixture.source().files[0].0 = "other".to_owned();
    assert_matches!(fixture.run(Options::default()), Err(ReplicaError::Diverged(_)));
}

#[test]
fn a_plain_file_that_is_adopted_is_followed() {
    let plain = plain_file(&[(0, b"root", &[1]), (1, b"one", &[])], &[]);
    let fixture = Fixture::new(plain.clone());
    fixture.round();
    let disk = MemDisk::new();
    disk.create("f").unwrap().write_at(0, &plain).unwrap();
    adopt(&disk, "f").unwrap();
    fixture.set(read(&disk, "f"));
    assert_eq!(fixture.round().way, UpdateMethod::Appended);
    assert_eq!(fixture.copy(), read(&disk, "f"));
}

#[test]
fn a_copy_continues_after_a_lost_connection() {
    let mut file = Chained::new();
    let old = file.bytes();
    file.commit(&[b'x'; 3000]);
    let new = file.bytes();
    for budget in (0..new.len()).step_by(61) {
        let fixture = Fixture::new(old.clone());
        fixture.source().budget = budget;
        if let Err(error) = fixture.run(Options::default()) {
            assert_matches!(error, ReplicaError::Source(SourceError::Lost(_)), "{error}");
        }
        fixture.source().budget = usize::MAX;
        fixture.round();
        assert_eq!(fixture.copy(), old);
        fixture.set(new.clone());
        fixture.source().budget = budget;
        let _ = fixture.run(Options::default());
        assert!(new.starts_with(&fixture.copy()), "only complete transactions");
        fixture.source().budget = usize::MAX;
        fixture.round();
        assert_eq!(fixture.copy(), new);
    }
}

#[test]
fn packs_of_a_cluster_are_verified_by_their_seals() {
    for (keeps, hashes) in [(true, true), (false, true), (false, false)] {
        let mut file = Chained::new();
        let fixture = Fixture::new(file.bytes());
        fixture.source().hashes = hashes;
        fixture.round();
        if keeps {
            // The replica does not have these before the pack.
            file.commit(b"late");
            fixture.set(file.bytes());
        }
        let before = file.bytes();
        let f = file.shelf.tip().seq;
        file.pack(Seq(1), f);
        file.commit(b"after");
        fixture.pack("g2", file.bytes(), keeps);
        let report = fixture.round();
        assert_eq!(report.way, UpdateMethod::Rebased);
        assert_eq!(fixture.copy(), file.bytes());
        assert!(fixture.source().read < before.len(), "most records were copied from the replica");
        assert_eq!(fixture.round().way, UpdateMethod::InStep);
        assert_eq!(fixture.disk.list().unwrap(), ["copy", "copy.replica"]);
    }
}

#[test]
fn a_pack_without_the_transactions_after_the_cut_is_refused() {
    let mut file = Chained::new();
    file.commit(b"cut here");
    let f = file.shelf.tip().seq;
    file.commit(b"after the cut");
    let fixture = Fixture::new(file.bytes());
    fixture.round();
    let mut other = Chained::new();
    other.commit(b"cut here");
    other.pack(Seq(1), f);
    other.commit(b"something else");
    file.pack(Seq(1), f);
    fixture.pack("g2", other.bytes(), false);
    let copy = fixture.copy();
    let refused = fixture.run(Options::default()).unwrap_err();
    assert_matches!(refused, ReplicaError::Diverged(_), "{refused}");
    assert_eq!((fixture.copy(), fixture.disk.list().unwrap().len()), (copy, 2));
    fixture.set(file.bytes());
    assert_eq!(fixture.round().way, UpdateMethod::Rebased);
    assert_eq!(fixture.copy(), file.bytes());
}

/// Stock Durus packs while clients commit: it writes each object in its state when the walk reaches it, and then one
/// transaction for each object that has changed.
#[test]
fn packs_of_stock_durus_are_verified_by_their_objects() {
    let one = [b'1'; 3000];
    let old = plain_file(
        &[(0, b"root", &[1, 2]), (1, &one, &[]), (2, b"two", &[]), (3, b"garbage", &[])],
        &[&[(2, b"TWO", &[])], &[(2, b"Two!", &[])]],
    );
    let packed = plain_file(
        &[(0, b"root", &[1, 2]), (1, &one, &[]), (2, b"TWO", &[])],
        &[&[(2, b"Two!", &[])], &[(1, b"new", &[])]],
    );
    for keeps in [true, false] {
        let fixture = Fixture::new(old.clone());
        fixture.round();
        fixture.pack("packed", packed.clone(), keeps);
        assert_eq!(fixture.round().way, UpdateMethod::Rebased);
        assert_eq!(fixture.copy(), packed);
        assert!(fixture.source().read < packed.len());
    }
    // The replica had less, and the missing transactions are gone. So it cannot be verified that this is the same
    // database.
    let fixture =
        Fixture::new(old[..old.len() - plain_transaction(&[(2, b"Two!", &[])]).len()].to_vec());
    fixture.round();
    let lost = plain_file(&[(0, b"root", &[1, 2]), (1, &one, &[]), (2, b"2222", &[])], &[]);
    fixture.pack("packed", lost.clone(), false);
    let copy = fixture.copy();
    let refused = fixture.run(Options::default()).unwrap_err().to_string();
    assert!(refused.contains("does not have object 2 as it is in copy"), "{refused}");
    assert_eq!(fixture.copy(), copy);
    let report = fixture.run(Options { rebase: true, ..Options::default() }).unwrap();
    assert_eq!(report.way, UpdateMethod::Replaced { kept: "copy.aside-1".to_owned() });
    assert_eq!((fixture.copy(), read(&fixture.disk, "copy.aside-1")), (lost, copy));
}

#[test]
fn another_database_is_copied_only_on_request() {
    let fixture = Fixture::new(Chained::new().bytes());
    fixture.round();
    let copy = fixture.copy();
    let mut other = Chained::new();
    other.commit(b"mine");
    let mut mine = Chained::new();
    mine.commit(b"theirs, and more");
    mine.commit(b"and more");
    for (ours, theirs) in [(other.bytes(), mine.bytes()), (mine.bytes(), other.bytes())] {
        fixture.disk.create("copy").unwrap().write_at(0, &ours).unwrap();
        fixture.set(theirs.clone());
        let refused = fixture.run(Options::default()).unwrap_err().to_string();
        assert!(refused.contains("They are the same up to seq 2"), "{refused}");
        assert_eq!(fixture.copy(), ours);
    }
    // A source that has less, but nothing different, is not an error.
    fixture.disk.create("copy").unwrap().write_at(0, &mine.bytes()).unwrap();
    fixture.set(copy);
    assert_eq!(fixture.round().way, UpdateMethod::Ahead);
    assert_eq!(fixture.copy(), mine.bytes());
}

#[test]
fn a_damaged_end_after_a_power_failure_is_copied_again() {
    let mut file = Chained::new();
    let fixture = Fixture::new(file.bytes());
    fixture.round();
    let synced = fixture.copy();
    file.commit(b"one more");
    file.commit(b"and another one");
    let whole = file.bytes();
    fixture.set(whole.clone());
    let copy = || fixture.disk.open("copy").unwrap();
    for (rest, is_kept) in [
        (vec![0; whole.len() - synced.len()], false),
        (whole[synced.len()..whole.len() - 30].to_vec(), false),
        ([vec![0; 60], whole[synced.len() + 60..].to_vec()].concat(), true),
        (b"\0\0\0\0\0\0\x10\0something of somebody else".to_vec(), true),
    ] {
        copy().truncate(synced.len() as u64).unwrap();
        copy().write_at(synced.len() as u64, &rest).unwrap();
        let cut = fixture.round().cut;
        assert_eq!(fixture.copy(), whole);
        assert_eq!(cut.is_some(), is_kept);
        if let Some(cut) = cut {
            assert_eq!(read(&fixture.disk, &cut), rest);
        }
        // Back to the state before the failure.
        fixture.disk.remove("copy.replica").unwrap();
        copy().truncate(synced.len() as u64).unwrap();
        fixture.set(synced.clone());
        fixture.round();
        fixture.set(whole.clone());
    }
}

#[test]
fn a_first_copy_can_end_at_a_moment() {
    let mut file = Chained::new();
    let at = file.bytes();
    file.commit(b"later");
    let fixture = Fixture::new(file.bytes());
    let until = Some(Moment::Seq(Seq(2)));
    let report = fixture.run(Options { until, ..Options::default() }).unwrap();
    assert_eq!((report.newest.unwrap().0, fixture.copy()), (2, at.clone()));
    // The moment is before the pack. So the copy is made from the older file, if it is available.
    let fixture = Fixture::new(file.bytes());
    file.pack(Seq(1), Seq(3));
    fixture.pack("g2", file.bytes(), true);
    fixture.run(Options { until, ..Options::default() }).unwrap();
    assert_eq!(fixture.copy(), at);
    let fixture = Fixture::new(file.bytes());
    let refused = fixture.run(Options { until, ..Options::default() }).unwrap_err().to_string();
    assert!(refused.contains("the oldest available state is seq 3"), "{refused}");
}

/// Regression: a cluster that had begun with the file of a busy stock server could not be backed up as of an
/// earlier moment.
#[test]
fn a_moment_is_found_in_an_adopted_file_with_plain_transactions() {
    let disk = MemDisk::new();
    let plain = plain_file(&[(0, b"root", &[1])], &[&[(1, b"by stock", &[])]]);
    disk.create("f").unwrap().write_at(0, &plain).unwrap();
    adopt(&disk, "f").unwrap();
    let mut shelf = Shelf::open(&disk, "f").unwrap().shelf;
    commit(&mut shelf, &[(1, b"then", &[])]);
    let then = read(&disk, "f");
    commit(&mut shelf, &[(1, b"now", &[])]);
    let options = Options { until: Some(Moment::Seq(Seq(1))), ..Options::default() };
    let fixture = Fixture::new(read(&disk, "f"));
    fixture.run(options).unwrap();
    assert!(fixture.copy() == then);
    let refused = Fixture::new(plain).run(options).unwrap_err().to_string();
    assert!(refused.contains("plain Durus file"), "{refused}");
}

#[test]
fn verify_all_finds_damage_before_the_last_bytes() {
    let plain = plain_file(&[(0, b"root", &[]), (1, &[b'x'; 100], &[])], &[&[(1, b"end", &[])]]);
    let fixture = Fixture::new(plain.clone());
    fixture.round();
    let mut rotten = plain;
    rotten[45] ^= 1;
    fixture.disk.open("copy").unwrap().write_at(0, &rotten).unwrap();
    let all = Options { verify_all: true, ..Options::default() };
    assert_matches!(fixture.run(all), Err(ReplicaError::Diverged(_)));
}
