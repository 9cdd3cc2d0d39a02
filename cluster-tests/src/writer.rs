//! A client that stores commits of one size at a steady rate, like uploads or an import.
//!
//! Each commit appends a *link* to a list that the root reaches, so a packed file still shows every commit. A link has
//! the commit's number, and refers to the objects that the commit has added, and then to the next link.

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::sync::mpsc::{self, RecvTimeoutError, Sender};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use crate::client::{Client, Committed, Loaded, record};
use crate::clock::monotonic;

const IMPORTED_OBJECTS_PER_COMMIT: u8 = 200;
const IMPORTED_OBJECT_BYTES: usize = 1000;
/// Nobody else stores the writer's objects. But a commit that waits through an election or for space can be refused.
const ATTEMPTS_MAX: u32 = 100;

/// What the commits store.
#[derive(Clone, Copy)]
pub enum Pattern {
    /// One object of this length, at least 8 bytes. Every second commit adds it, and the others replace one.
    Uploads { bytes: usize },
    /// Many small objects, all of which stay.
    Import,
}

impl Pattern {
    /// The number of objects in a commit, and the length of each.
    fn objects(self) -> (u8, usize) {
        match self {
            Pattern::Uploads { bytes } => (1, bytes),
            Pattern::Import => (IMPORTED_OBJECTS_PER_COMMIT, IMPORTED_OBJECT_BYTES),
        }
    }

    pub fn commit_bytes(self) -> usize {
        let (count, bytes) = self.objects();
        usize::from(count) * bytes
    }

    fn replaces(self, number: u64) -> bool {
        matches!(self, Pattern::Uploads { .. }) && number.is_multiple_of(2)
    }
}

/// An acknowledged commit. Times are seconds of the monotonic clock.
pub struct Commit {
    pub begun: f64,
    pub acknowledged: f64,
    link: u64,
    objects: Vec<u64>,
}

pub struct Writer {
    client: Client,
    pattern: Pattern,
    /// The object that commits replace.
    replaced_oid: u64,
    /// The oid and the record of the last link.
    last_link: (u64, Vec<u8>),
    /// The first has the number 1.
    pub commits: Vec<Commit>,
}

/// A writer in its own thread. Dropping this stops the writer.
pub struct RunningWriter {
    stop: Sender<()>,
    thread: JoinHandle<(Writer, io::Result<()>)>,
}

fn content(number: u64, bytes: usize) -> Vec<u8> {
    let mut data = vec![number as u8; bytes];
    data[..8].copy_from_slice(&number.to_be_bytes());
    data
}

impl Writer {
    /// Adds the writer's list to the root, which it creates if necessary. Nobody else may change the root meanwhile.
    pub fn connect(to: SocketAddr, pattern: Pattern) -> Writer {
        let mut client = Client::connect(to).expect("connect");
        client.sync().expect("sync");
        let mut root = match client.load(0).expect("load the root") {
            Loaded::Record(root) => root,
            _ => {
                assert_eq!(client.new_oids(1).expect("get the root's oid"), [0]);
                record(0, b"root", &[])
            }
        };
        let oids = client.new_oids(2).expect("get oids");
        root.extend(oids.iter().flat_map(|oid| oid.to_be_bytes()));
        let [replaced, link] = [oids[0], oids[1]].map(|oid| (oid, record(oid, b"first", &[])));
        let (replaced_oid, last_link) = (replaced.0, link.clone());
        assert_eq!(client.commit(&[(0, root), replaced, link]).expect("commit"), Committed::Yes);
        Writer { client, pattern, replaced_oid, last_link, commits: Vec::new() }
    }

    /// Stores the next commit.
    pub fn commit(&mut self) -> io::Result<()> {
        let number = self.commits.len() as u64 + 1;
        let (count, bytes) = self.pattern.objects();
        let data = content(number, bytes);
        let begun = monotonic();
        let added_count = if self.pattern.replaces(number) { 0 } else { count };
        let mut added = self.client.new_oids(added_count + 1)?;
        let link = added.pop().expect("one oid is for the link");
        let link_record = record(link, &number.to_be_bytes(), &added);
        let objects = if added.is_empty() { vec![self.replaced_oid] } else { added };
        let mut records = Vec::from_iter(objects.iter().map(|&oid| (oid, record(oid, &data, &[]))));
        let (last_oid, last_record) = &self.last_link;
        records.push((*last_oid, [last_record, &link.to_be_bytes()[..]].concat()));
        records.push((link, link_record.clone()));
        for _ in 0..ATTEMPTS_MAX {
            if self.client.commit(&records)? == Committed::Yes {
                self.last_link = (link, link_record);
                self.commits.push(Commit { begun, acknowledged: monotonic(), link, objects });
                return Ok(());
            }
            self.client.sync()?;
        }
        Err(io::Error::other(format!("commit {number} was refused {ATTEMPTS_MAX} times")))
    }

    /// Stores at least this many bytes, without a pause.
    #[track_caller]
    pub fn store(&mut self, bytes: usize) {
        for _ in 0..bytes.div_ceil(self.pattern.commit_bytes()) {
            self.commit().expect("commit");
        }
    }

    /// Commits at this rate until it is stopped. After a delay, it does not pause until it has caught up.
    pub fn start(mut self, bytes_per_s: usize) -> RunningWriter {
        let (stop, stopped) = mpsc::channel();
        let interval_s = self.pattern.commit_bytes() as f64 / bytes_per_s as f64;
        let thread = thread::spawn(move || {
            let mut due = monotonic();
            loop {
                if let Err(error) = self.commit() {
                    return (self, Err(error));
                }
                due += interval_s;
                let pause = Duration::from_secs_f64((due - monotonic()).max(0.0));
                if stopped.recv_timeout(pause) != Err(RecvTimeoutError::Timeout) {
                    return (self, Ok(()));
                }
            }
        });
        RunningWriter { stop, thread }
    }

    /// Panics unless a file with these newest records has every acknowledged commit.
    #[track_caller]
    pub fn check_stored(&self, records: &BTreeMap<u64, Vec<u8>>) {
        let (_, bytes) = self.pattern.objects();
        for (nth, commit) in self.commits.iter().enumerate() {
            let number = nth as u64 + 1;
            let replaces = self.pattern.replaces(number);
            let mut references = if replaces { Vec::new() } else { commit.objects.clone() };
            references.extend(self.commits.get(nth + 1).map(|next| next.link));
            let link = record(commit.link, &number.to_be_bytes(), &references);
            assert!(records.get(&commit.link) == Some(&link), "commit {number} is missing");
            let is_replaced_later = replaces && nth + 2 < self.commits.len();
            if !is_replaced_later {
                let data = content(number, bytes);
                let is_stored = |oid: &u64| records.get(oid) == Some(&record(*oid, &data, &[]));
                assert!(commit.objects.iter().all(is_stored), "commit {number} has lost an object");
            }
        }
    }
}

impl RunningWriter {
    /// Waits for the commit in progress. Returns the writer, and the error that has ended it early.
    pub fn stop(self) -> (Writer, io::Result<()>) {
        drop(self.stop);
        self.thread.join().expect("the writer does not panic")
    }
}
