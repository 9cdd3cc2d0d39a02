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

use crate::client::durus::{CommitAnswer, DurusClient, LoadResponse, bad_data, encode_record};

/// Pause between two commits of a writer, and before it connects again.
const PAUSE_BETWEEN_COMMITS: Duration = Duration::from_millis(20);
/// A writer returns to its own node after this many commits.
const COMMITS_PER_CONNECTION: usize = 100;
const NUMBERS_PER_PAGE: usize = 200;

/// The clients that commit during a chaos run. They stop when this is dropped.
pub struct Writers(Arc<SharedWriterState>);

struct SharedWriterState {
    node_addresses: Vec<String>,
    /// The oid of each writer's newest page.
    heads: Vec<u64>,
    should_stop: AtomicBool,
    acknowledgements: Mutex<Acknowledgements>,
}

/// The commits that were acknowledged to the writers, and the longest pause between two of them.
struct Acknowledgements {
    /// The acknowledged numbers of each writer.
    numbers_by_writer: Vec<Vec<u64>>,
    last_ack_time: Instant,
    longest_pause: Duration,
}

/// The result of comparing the acknowledged commits with the database.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize)]
pub struct CommitAuditCounts {
    pub acknowledged: usize,
    /// Acknowledged commits that the database has.
    #[serde(rename = "found")]
    pub acked_found: usize,
    pub stored_twice: usize,
}

impl Writers {
    /// Starts one writer for each address. The database must be empty.
    pub fn start(node_addresses: Vec<String>) -> io::Result<Writers> {
        let count = node_addresses.len();
        let heads = create_root_and_lists(&mut DurusClient::connect(&node_addresses[0])?, count)?;
        let acknowledgements = Mutex::new(Acknowledgements {
            numbers_by_writer: vec![Vec::new(); heads.len()],
            last_ack_time: Instant::now(),
            longest_pause: Duration::ZERO,
        });
        let should_stop = AtomicBool::new(false);
        let shared = SharedWriterState { node_addresses, heads, should_stop, acknowledgements };
        let writers = Writers(Arc::new(shared));
        for writer in 0..writers.0.heads.len() {
            let shared = writers.0.clone();
            let thread = std::thread::Builder::new().name("writer".into());
            thread.spawn(move || shared.run_writer_loop(writer))?;
        }
        Ok(writers)
    }

    /// Checks which of the commits acknowledged so far the node at `address` has.
    pub fn audit_commits_at(&self, address: &str) -> io::Result<CommitAuditCounts> {
        let acknowledged = lock(&self.0.acknowledgements).numbers_by_writer.clone();
        let mut client = DurusClient::connect(address)?;
        let mut tally = CommitAuditCounts::default();
        for (head, acknowledged) in self.0.heads.iter().zip(acknowledged) {
            let mut stored = HashSet::new();
            let mut next = Some(*head);
            while let Some(oid) = next {
                let NumberListPage { numbers, older_page_oid } = load_list_page(&mut client, oid)?;
                for number in numbers {
                    tally.stored_twice += usize::from(!stored.insert(number));
                }
                next = older_page_oid;
            }
            tally.acknowledged += acknowledged.len();
            tally.acked_found +=
                acknowledged.iter().filter(|number| stored.contains(number)).count();
        }
        Ok(tally)
    }

    pub fn have_committed_since(&self, time: Instant) -> bool {
        lock(&self.0.acknowledgements).last_ack_time > time
    }

    /// The longest time without any acknowledged commit since the last call.
    pub fn take_longest_pause(&self) -> Duration {
        std::mem::take(&mut lock(&self.0.acknowledgements).longest_pause)
    }
}

impl Drop for Writers {
    fn drop(&mut self) {
        self.0.should_stop.store(true, Ordering::Relaxed);
    }
}

impl SharedWriterState {
    fn run_writer_loop(&self, writer: usize) {
        let mut node = writer;
        let mut number = 0;
        while !self.should_stop.load(Ordering::Relaxed) {
            node = match self.commit_at_node(&self.node_addresses[node], writer, &mut number) {
                Ok(()) => writer,
                Err(_) => (node + 1) % self.node_addresses.len(),
            };
            std::thread::sleep(PAUSE_BETWEEN_COMMITS);
        }
    }

    fn commit_at_node(&self, address: &str, writer: usize, number: &mut u64) -> io::Result<()> {
        let mut client = DurusClient::connect(address)?;
        let should_continue = |_: &usize| !self.should_stop.load(Ordering::Relaxed);
        for _ in (0..COMMITS_PER_CONNECTION).take_while(should_continue) {
            *number += 1;
            if append_number(&mut client, self.heads[writer], *number)? == CommitAnswer::Yes {
                let mut acks = lock(&self.acknowledgements);
                acks.numbers_by_writer[writer].push(*number);
                acks.longest_pause = acks.longest_pause.max(acks.last_ack_time.elapsed());
                acks.last_ack_time = Instant::now();
            }
            std::thread::sleep(PAUSE_BETWEEN_COMMITS);
        }
        Ok(())
    }
}

fn create_root_and_lists(client: &mut DurusClient, count: usize) -> io::Result<Vec<u64>> {
    // The first oid of an empty database is that of the root.
    let is_first = client.allocate_oids(1)? == [0];
    let heads = client.allocate_oids(count as u8)?;
    let lists: Vec<u8> = heads.iter().flat_map(|oid| page_reference_pickle(*oid)).collect();
    let root = [ROOT_PICKLE_PREFIX, &lists, ROOT_PICKLE_SUFFIX].concat();
    let mut records = vec![(0, encode_record(0, &root, &heads))];
    records.extend(heads.iter().map(|oid| NumberListPage::default().to_durus_record(*oid)));
    if !is_first || client.commit(&records)? != CommitAnswer::Yes {
        return Err(bad_data("another client has created the root".into()));
    }
    Ok(heads)
}

fn append_number(client: &mut DurusClient, head: u64, number: u64) -> io::Result<CommitAnswer> {
    client.sync_invalidations()?;
    let mut page = load_list_page(client, head)?;
    let mut records = Vec::new();
    if page.numbers.len() >= NUMBERS_PER_PAGE {
        let oid = client.allocate_oids(1)?[0];
        records.push(page.to_durus_record(oid));
        page = NumberListPage { numbers: Vec::new(), older_page_oid: Some(oid) };
    }
    page.numbers.push(number);
    records.push(page.to_durus_record(head));
    client.commit_unless_changed(&records, &[head])
}

/// Loads a page. An object that is missing, or is no longer a page, counts as an empty page.
fn load_list_page(client: &mut DurusClient, oid: u64) -> io::Result<NumberListPage> {
    loop {
        match client.load(oid)? {
            LoadResponse::Record(record) => {
                return Ok(NumberListPage::from_durus_record(record).unwrap_or_default());
            }
            LoadResponse::Missing => return Ok(NumberListPage::default()),
            LoadResponse::Invalid => drop(client.sync_invalidations()?),
        }
    }
}

/// The pickles of a PersistentDict with the key "chaos", around the items of a tuple.
const ROOT_PICKLE_PREFIX: &[u8] =
    b"\x80\x03cdurus.persistent_dict\nPersistentDict\n.\x80\x03}X\x04\0\0\0data}X\x05\0\0\0chaos(";
const ROOT_PICKLE_SUFFIX: &[u8] = b"tss.";
/// The pickles of a Persistent, up to the length of its text `numbers`.
const PAGE_BEFORE: &[u8] = b"\x80\x03cdurus.persistent\nPersistent\n.\x80\x03}X\x07\0\0\0numbersX";

fn page_reference_pickle(oid: u64) -> Vec<u8> {
    [b"C\x08", &oid.to_be_bytes()[..], b"cdurus.persistent\nPersistent\n\x86Q"].concat()
}

/// A part of a list. In Python it has the attributes `numbers`, which is a text, and `older`.
#[derive(Debug, Default, PartialEq)]
struct NumberListPage {
    numbers: Vec<u64>,
    older_page_oid: Option<u64>,
}

impl NumberListPage {
    fn to_durus_record(&self, oid: u64) -> (u64, Vec<u8>) {
        let text = self.numbers.iter().map(u64::to_string).collect::<Vec<_>>().join(" ");
        let len = (text.len() as u32).to_le_bytes();
        let older = self.older_page_oid.map_or(b"N".to_vec(), page_reference_pickle);
        let data =
            [PAGE_BEFORE, &len, text.as_bytes(), b"sX\x05\0\0\0older", &older, b"s."].concat();
        (oid, encode_record(oid, &data, self.older_page_oid.as_slice()))
    }

    fn from_durus_record(record: &[u8]) -> Option<NumberListPage> {
        let (len, rest) = record.get(8..)?.split_first_chunk()?;
        let (data, references) = rest.split_at_checked(u32::from_be_bytes(*len) as usize)?;
        let (len, rest) = data.strip_prefix(PAGE_BEFORE)?.split_first_chunk()?;
        let text = str::from_utf8(rest.get(..u32::from_le_bytes(*len) as usize)?).ok()?;
        let numbers =
            text.split_whitespace().map(|word| word.parse().ok()).collect::<Option<_>>()?;
        let older_page_oid = references.try_into().ok().map(u64::from_be_bytes);
        Some(NumberListPage { numbers, older_page_oid })
    }
}
