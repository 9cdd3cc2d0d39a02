//! The clients of `--chaos`, one for each node, and the count of their commits.
//!
//! Each writer appends its numbers 1, 2, 3, ... to a list of its own in the database, one in each commit. It loads the
//! list every time, so a commit that the cluster has lost stays lost. The lists are `root["chaos"]`: Python can read
//! them, and packs keep them.

use std::collections::HashSet;
use std::io;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use packmaster_server::system::lock;
use serde::Serialize;

use crate::client::durus::{CommitAnswer, DurusClient, LoadResponse, broken, whole};

/// Pause between two commits of a writer, and before it connects again.
const PACE: Duration = Duration::from_millis(20);
/// A writer returns to its own node after this many commits.
const COMMITS_PER_CONNECTION: usize = 100;
const NUMBERS_PER_PAGE: usize = 200;

/// The clients that commit during a chaos run. They stop when this is dropped.
pub struct Writers(Arc<SharedWriterState>);

struct SharedWriterState {
    addresses: Vec<String>,
    /// The oid of each writer's newest page.
    heads: Vec<u64>,
    ended: AtomicBool,
    told: Mutex<Acknowledgements>,
}

/// The commits that were acknowledged to the writers, and the longest pause between two of them.
struct Acknowledgements {
    /// The acknowledged numbers of each writer.
    numbers: Vec<Vec<u64>>,
    last: Instant,
    longest_pause: Duration,
}

/// The result of comparing the acknowledged commits with the database.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize)]
pub struct CommitAuditCounts {
    pub acknowledged: usize,
    /// Acknowledged commits that the database has.
    pub found: usize,
    pub stored_twice: usize,
}

impl Writers {
    /// Starts one writer for each address. The database must be empty.
    pub fn start(addresses: Vec<String>) -> io::Result<Writers> {
        let heads = create_lists(&mut DurusClient::connect(&addresses[0])?, addresses.len())?;
        let numbers = vec![Vec::new(); heads.len()];
        let acks =
            Acknowledgements { numbers, last: Instant::now(), longest_pause: Duration::ZERO };
        let ended = AtomicBool::new(false);
        let shared = SharedWriterState { addresses, heads, ended, told: Mutex::new(acks) };
        let writers = Writers(Arc::new(shared));
        for writer in 0..writers.0.heads.len() {
            let shared = writers.0.clone();
            let thread = std::thread::Builder::new().name("writer".into());
            thread.spawn(move || shared.write(writer))?;
        }
        Ok(writers)
    }

    /// Checks which of the commits acknowledged so far the node at `address` has.
    pub fn count_at(&self, address: &str) -> io::Result<CommitAuditCounts> {
        let acknowledged = lock(&self.0.told).numbers.clone();
        let mut client = DurusClient::connect(address)?;
        let mut tally = CommitAuditCounts::default();
        for (head, acknowledged) in self.0.heads.iter().zip(acknowledged) {
            let mut stored = HashSet::new();
            let mut next = Some(*head);
            while let Some(oid) = next {
                let NumberListPage { numbers, older } = load(&mut client, oid)?;
                for number in numbers {
                    tally.stored_twice += usize::from(!stored.insert(number));
                }
                next = older;
            }
            tally.acknowledged += acknowledged.len();
            tally.found += acknowledged.iter().filter(|number| stored.contains(number)).count();
        }
        Ok(tally)
    }

    pub fn have_committed_since(&self, time: Instant) -> bool {
        lock(&self.0.told).last > time
    }

    /// The longest time without any acknowledged commit since the last call.
    pub fn take_longest_pause(&self) -> Duration {
        std::mem::take(&mut lock(&self.0.told).longest_pause)
    }
}

impl Drop for Writers {
    fn drop(&mut self) {
        self.0.ended.store(true, Ordering::Relaxed);
    }
}

impl SharedWriterState {
    fn write(&self, writer: usize) {
        let mut node = writer;
        let mut number = 0;
        while !self.ended.load(Ordering::Relaxed) {
            node = match self.write_at(&self.addresses[node], writer, &mut number) {
                Ok(()) => writer,
                Err(_) => (node + 1) % self.addresses.len(),
            };
            std::thread::sleep(PACE);
        }
    }

    fn write_at(&self, address: &str, writer: usize, number: &mut u64) -> io::Result<()> {
        let mut client = DurusClient::connect(address)?;
        for _ in (0..COMMITS_PER_CONNECTION).take_while(|_| !self.ended.load(Ordering::Relaxed)) {
            *number += 1;
            if append(&mut client, self.heads[writer], *number)? == CommitAnswer::Yes {
                let mut acks = lock(&self.told);
                acks.numbers[writer].push(*number);
                acks.longest_pause = acks.longest_pause.max(acks.last.elapsed());
                acks.last = Instant::now();
            }
            std::thread::sleep(PACE);
        }
        Ok(())
    }
}

fn create_lists(client: &mut DurusClient, count: usize) -> io::Result<Vec<u64>> {
    // The first oid of an empty database is that of the root.
    let is_first = client.new_oids(1)? == [0];
    let heads = client.new_oids(count as u8)?;
    let lists: Vec<u8> = heads.iter().flat_map(|oid| reference(*oid)).collect();
    let root = [ROOT_BEFORE, &lists, ROOT_AFTER].concat();
    let mut records = vec![(0, whole(0, &root, &heads))];
    records.extend(heads.iter().map(|oid| NumberListPage::default().record(*oid)));
    if is_first && client.commit(&records)? == CommitAnswer::Yes {
        Ok(heads)
    } else {
        Err(broken("another client has created the root".into()))
    }
}

fn append(client: &mut DurusClient, head: u64, number: u64) -> io::Result<CommitAnswer> {
    client.sync()?;
    let mut page = load(client, head)?;
    let mut records = Vec::new();
    if page.numbers.len() >= NUMBERS_PER_PAGE {
        let oid = client.new_oids(1)?[0];
        records.push(page.record(oid));
        page = NumberListPage { numbers: Vec::new(), older: Some(oid) };
    }
    page.numbers.push(number);
    records.push(page.record(head));
    client.commit_unless_changed(&records, &[head])
}

/// Loads a page. An object that is missing, or is no longer a page, counts as an empty page.
fn load(client: &mut DurusClient, oid: u64) -> io::Result<NumberListPage> {
    loop {
        match client.load(oid)? {
            LoadResponse::Record(record) => {
                return Ok(NumberListPage::parse(record).unwrap_or_default());
            }
            LoadResponse::Missing => return Ok(NumberListPage::default()),
            LoadResponse::Invalid => drop(client.sync()?),
        }
    }
}

/// The pickles of a PersistentDict with the key "chaos", around the items of a tuple.
const ROOT_BEFORE: &[u8] =
    b"\x80\x03cdurus.persistent_dict\nPersistentDict\n.\x80\x03}X\x04\0\0\0data}X\x05\0\0\0chaos(";
const ROOT_AFTER: &[u8] = b"tss.";
/// The pickles of a Persistent, up to the length of its text `numbers`.
const PAGE_BEFORE: &[u8] = b"\x80\x03cdurus.persistent\nPersistent\n.\x80\x03}X\x07\0\0\0numbersX";

fn reference(oid: u64) -> Vec<u8> {
    [b"C\x08", &oid.to_be_bytes()[..], b"cdurus.persistent\nPersistent\n\x86Q"].concat()
}

/// A part of a list. In Python it has the attributes `numbers`, which is a text, and `older`.
#[derive(Debug, Default, PartialEq)]
struct NumberListPage {
    numbers: Vec<u64>,
    older: Option<u64>,
}

impl NumberListPage {
    fn record(&self, oid: u64) -> (u64, Vec<u8>) {
        let text = self.numbers.iter().map(u64::to_string).collect::<Vec<_>>().join(" ");
        let len = (text.len() as u32).to_le_bytes();
        let older = self.older.map_or(b"N".to_vec(), reference);
        let data =
            [PAGE_BEFORE, &len, text.as_bytes(), b"sX\x05\0\0\0older", &older, b"s."].concat();
        (oid, whole(oid, &data, self.older.as_slice()))
    }

    fn parse(record: &[u8]) -> Option<NumberListPage> {
        let (len, rest) = record.get(8..)?.split_first_chunk()?;
        let (data, references) = rest.split_at_checked(u32::from_be_bytes(*len) as usize)?;
        let (len, rest) = data.strip_prefix(PAGE_BEFORE)?.split_first_chunk()?;
        let text = str::from_utf8(rest.get(..u32::from_le_bytes(*len) as usize)?).ok()?;
        let numbers =
            text.split_whitespace().map(|word| word.parse().ok()).collect::<Option<_>>()?;
        Some(NumberListPage { numbers, older: references.try_into().ok().map(u64::from_be_bytes) })
    }
}
