//! Clients of a single node. The fuzzer chooses their bytes, where these are split, and when the disk, the Raft log,
//! packs and the clock continue or the process is killed.
//!
//! A model reads the same bytes and knows which answers each connection may get: their kind, order and form, and the
//! content of objects. At the end, each acknowledged commit must be in the history once, as one transaction. No object
//! may exist whose oid was not given out. The files of all generations must be valid and agree with each other.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use bytes::Bytes;
use packmaster_sim::format;

use super::machine::{Event, Machine, Word, limits};
use super::recorded::record;
use super::script::Script;

const CONNECTIONS: u64 = 4;
/// Longer than any timeout of a session.
const LONG_US: u64 = 8_000_000;

pub fn run(bytes: &[u8]) {
    let mut script = Script::new(bytes);
    let mut world = World::new();
    while !script.is_over() && world.machine.exit.is_none() {
        world.act(&mut script);
    }
    world.end();
}

struct World {
    machine: Machine,
    /// The connection at each place. The script refers to clients by place.
    places: [Option<u64>; CONNECTIONS as usize],
    opened: u64,
    talks: BTreeMap<u64, Talk>,
    /// All records that clients have ever sent, by oid.
    sent: BTreeMap<u64, BTreeSet<Vec<u8>>>,
    given: BTreeSet<u64>,
    /// The records of each acknowledged commit.
    acknowledged: Vec<Vec<(u64, Vec<u8>)>>,
}

impl World {
    /// A node that serves clients, with a root and two more objects.
    fn new() -> World {
        let mut world = World {
            machine: Machine::new(1, 1),
            places: [None; CONNECTIONS as usize],
            opened: 0,
            talks: BTreeMap::new(),
            sent: BTreeMap::new(),
            given: BTreeSet::new(),
            acknowledged: Vec::new(),
        };
        world.open(0);
        world.says(0, b"V\0\0\0\x01M\x03");
        world.settle();
        world.later(1_000_000);
        let [one, two] =
            world.given.iter().copied().filter(|oid| *oid != 0).collect::<Vec<_>>()[..]
        else {
            panic!("expected the root's oid and two more")
        };
        world.commits(0, &[(0, record(0, b"root", &[one])), (one, record(one, b"one", &[0, two]))]);
        world.commits(0, &[(two, record(two, b"two", &[]))]);
        world.settle();
        assert_eq!(world.acknowledged.len(), 2, "the first commits were not acknowledged");
        world
    }

    fn act(&mut self, script: &mut Script<'_>) {
        let what = script.byte();
        let place = usize::from(what / 16) % CONNECTIONS as usize;
        match what % 16 {
            0 => self.open(place),
            1 | 2 => self.says(place, script.piece()),
            3 => script.piece().iter().for_each(|byte| self.says(place, &[*byte])),
            4 => self.hangs_up(place),
            5 => self.happens(Event::Disk),
            6 => self.happens(Event::Raft),
            7 => self.happens(Event::Jobs),
            8 => self.later(20_000 * u64::from(script.byte())),
            9 | 10 => {
                let records = self.invent(script);
                self.commits(place, &records);
            }
            11 => self.says(place, &[b'M', script.byte() % 40]),
            12 => self.loads(place, script),
            13 => self.says(place, b"S"),
            14 => self.settle(),
            _ => self.restarts(),
        }
    }

    fn happens(&mut self, event: Event) {
        self.machine.apply(event);
        self.listen();
    }

    fn later(&mut self, us: u64) {
        // In short steps, since the disk must not stand still for so long.
        for _ in 0..us.div_ceil(50_000) {
            self.happens(Event::Later(us.min(50_000)));
            self.settle();
        }
    }

    fn settle(&mut self) {
        self.machine.settle();
        self.listen();
    }

    fn open(&mut self, place: usize) {
        if self.places[place].is_some() {
            return;
        }
        self.opened += 1;
        self.places[place] = Some(self.opened);
        self.talks.insert(self.opened, Talk::default());
        self.happens(Event::ClientOpened(self.opened));
    }

    fn says(&mut self, place: usize, bytes: &[u8]) {
        let Some(conn) = self.places[place] else { return };
        let talk = self.talks.get_mut(&conn).expect("the connection is open");
        for (oid, record) in talk.says(bytes) {
            self.sent.entry(oid).or_default().insert(record);
        }
        self.happens(Event::ClientData(conn, Bytes::copy_from_slice(bytes)));
    }

    fn hangs_up(&mut self, place: usize) {
        if let Some(conn) = self.places[place].take() {
            self.talks.get_mut(&conn).expect("the connection is open").gone = true;
            self.happens(Event::ClientClosed(conn));
        }
    }

    fn restarts(&mut self) {
        self.places = [None; CONNECTIONS as usize];
        self.talks.values_mut().for_each(|talk| talk.gone = true);
        let old = std::mem::replace(&mut self.machine, Machine::new(1, 1));
        self.machine =
            old.restarted().unwrap_or_else(|error| panic!("the node cannot start: {error}"));
    }

    /// Mostly objects that a client may store, and some that it may not.
    fn invent(&mut self, script: &mut Script<'_>) -> Vec<(u64, Vec<u8>)> {
        let given: Vec<u64> = self.given.iter().copied().collect();
        let oid = |script: &mut Script<'_>| match script.byte() {
            255 => u64::MAX,
            254 => u64::from(script.byte()),
            nth => given[usize::from(nth) % given.len()],
        };
        let mut records = Vec::new();
        for _ in 0..=script.below(4) {
            let (own, data) = (oid(script), script.piece());
            let refs: Vec<u64> = (0..script.below(4)).map(|_| oid(script)).collect();
            records.push((own, record(own, data, &refs)));
        }
        records
    }

    fn commits(&mut self, place: usize, records: &[(u64, Vec<u8>)]) {
        let mut data = Vec::new();
        for (oid, record) in records {
            data.extend((8 + record.len() as u32).to_be_bytes());
            data.extend(oid.to_be_bytes());
            data.extend(record);
        }
        let len = (data.len() as u32).to_be_bytes();
        self.says(place, &[b"C", &len[..], &data].concat());
    }

    fn loads(&mut self, place: usize, script: &mut Script<'_>) {
        let given: Vec<u64> = self.given.iter().copied().collect();
        let oids: Vec<u64> =
            (0..script.below(6)).map(|_| given[script.below(given.len())]).collect();
        let mut bytes = b"B".to_vec();
        bytes.extend((oids.len() as u32).to_be_bytes());
        bytes.extend(oids.iter().flat_map(|oid| oid.to_be_bytes()));
        self.says(place, &bytes);
    }

    /// Checks what the node has sent to each client since the last call.
    fn listen(&mut self) {
        let mut given = Vec::new();
        while let Some((conn, word)) = self.machine.said.pop_front() {
            let talk =
                self.talks.get_mut(&conn).expect("the node knows only connections that existed");
            assert!(!talk.closed, "client {conn} was closed, but then got {word:?}");
            match word {
                Word::Bytes(bytes) => talk.heard.extend(&bytes),
                Word::Closed(why) => {
                    assert!(!why.is_empty());
                    talk.closed = true;
                    self.places
                        .iter_mut()
                        .for_each(|place| *place = place.filter(|it| *it != conn));
                    self.machine.apply(Event::ClientClosed(conn));
                }
            }
            while let Some(answer) = talk.take() {
                match answer {
                    Answer::Given(oids) => given.push((conn, oids)),
                    Answer::Loaded(oid, record) => {
                        let known = self.sent.get(&oid).is_some_and(|all| all.contains(&record));
                        assert!(known, "oid {oid} is {record:02x?}, which no client has stored");
                    }
                    Answer::Committed(records) => {
                        talk.holds.retain(|oid| records.iter().all(|(stored, _)| stored != oid));
                        self.acknowledged.push(records);
                    }
                    Answer::Other => {}
                }
            }
        }
        for (conn, oids) in given {
            self.holds(conn, &oids);
        }
    }

    /// While a session holds an unused oid, no other session may get it.
    fn holds(&mut self, conn: u64, oids: &[u64]) {
        for oid in oids {
            for (other, talk) in &self.talks {
                let there = !talk.gone && !talk.closed && talk.holds.contains(oid);
                assert!(!there, "OidUnique: oid {oid} of client {other} was also given to {conn}");
            }
            self.given.insert(*oid);
            self.talks.get_mut(&conn).expect("the connection exists").holds.insert(*oid);
        }
    }

    /// Ends the input. Every client must have been answered or closed, and the files must have what was acknowledged.
    fn end(mut self) {
        if self.machine.exit.is_none() {
            self.settle();
            self.later(1_000_000);
            self.happens(Event::Later(LONG_US));
            self.settle();
            for (conn, talk) in &self.talks {
                talk.check_over(*conn);
            }
        }
        check_files(&self.machine, &self.acknowledged, &self.given);
        let again = self.machine.restarted();
        again.unwrap_or_else(|error| panic!("the node cannot start: {error}"));
    }
}

/// Checks the history in the files of all generations. Where two files have the same seq, they must have the same
/// transaction.
fn check_files(machine: &Machine, acknowledged: &[Vec<(u64, Vec<u8>)>], given: &BTreeSet<u64>) {
    let mut history = BTreeMap::new();
    let mut ids = BTreeSet::new();
    for (name, bytes) in machine.files() {
        let whole = format::whole(&bytes).unwrap_or_else(|why| panic!("{name}: {why}"));
        assert!(whole.map_is_right, "{name}: the offset map is wrong");
        let strict = packmaster_sim::chaincheck::check(&bytes);
        strict.unwrap_or_else(|why| panic!("{name}: {why}"));
        for link in &whole.links[1..] {
            let before = history.insert(link.seq, link.clone());
            let same = before.is_none_or(|before| before.data_hash == link.data_hash);
            assert!(same, "GenerationEquivalent: seq {} of {name}", link.seq);
        }
        assert!(
            whole.objects.keys().all(|oid| given.contains(oid)),
            "{name}: an oid was never given out"
        );
    }
    for link in history.values() {
        assert!(
            link.commit_id == [0; 16] || ids.insert(link.commit_id),
            "ExactlyOnce: a commit id occurs twice"
        );
        assert!(link.oids.iter().all(|oid| given.contains(oid)), "an oid was never given out");
    }
    let objects = |link: format::ParsedChainedTransaction| {
        Vec::from_iter(link.oids.into_iter().zip(link.records))
    };
    let mut stored: Vec<_> = history.into_values().map(objects).collect();
    for records in acknowledged {
        let found = stored.iter().position(|objects| objects == records);
        let found = found.unwrap_or_else(|| panic!("AckedIsDurable: {records:02x?} is missing"));
        stored.remove(found);
    }
}

// ---- one connection ----

/// An answer that a client waits for.
#[derive(Debug)]
enum Wanted {
    Version,
    Oids(u8),
    /// The oid, and the number of the bulk load that it belongs to, or 0. A client that has sent V, and that is not
    /// hasty, gets the objects of a bulk load only up to the first one that has no record.
    Object(u64, u64),
    /// A count and oids: the answer to S, and the first one to C.
    Invalid,
    /// The answer to a commit's data.
    Verdict(Vec<(u64, Vec<u8>)>),
    Packed,
}

/// An answer that a client got.
enum Answer {
    Given(Vec<u64>),
    Loaded(u64, Vec<u8>),
    Committed(Vec<(u64, Vec<u8>)>),
    Other,
}

#[derive(Default)]
struct Talk {
    /// The bytes that it sent after the last complete command.
    rest: Vec<u8>,
    /// It has sent C, but not all of the data yet.
    in_commit: bool,
    /// Nothing that it sends counts any more, because it broke a rule or said goodbye.
    over: bool,
    wanted: VecDeque<Wanted>,
    /// It has sent V.
    greeted: bool,
    /// It sent something before it had all its answers, or two commands at once. Stock clients never do.
    hasty: bool,
    bulks: u64,
    /// Oids that it was given and has not stored.
    holds: BTreeSet<u64>,
    heard: Vec<u8>,
    closed: bool,
    gone: bool,
}

fn be32(bytes: &[u8]) -> Option<u32> {
    bytes.first_chunk().map(|bytes| u32::from_be_bytes(*bytes))
}

fn be64(bytes: &[u8]) -> Option<u64> {
    bytes.first_chunk().map(|bytes| u64::from_be_bytes(*bytes))
}

impl Talk {
    /// Parses all complete commands. Returns the records in them that may be stored.
    fn says(&mut self, bytes: &[u8]) -> Vec<(u64, Vec<u8>)> {
        self.hasty |= !self.wanted.is_empty();
        self.rest.extend(bytes);
        let mut stored = Vec::new();
        while !self.over {
            let rest = std::mem::take(&mut self.rest);
            match self.command(&rest, &mut stored) {
                Some(used) => {
                    self.rest = rest[used..].to_vec();
                    self.hasty |= !self.rest.is_empty();
                }
                None => {
                    self.rest = rest;
                    break;
                }
            }
        }
        stored
    }

    /// Parses the command at the front, and returns its length. `None` if it is incomplete.
    fn command(&mut self, rest: &[u8], stored: &mut Vec<(u64, Vec<u8>)>) -> Option<usize> {
        if self.in_commit {
            let len = be32(rest)? as usize;
            if len as u64 > limits().transaction_bytes_max {
                self.over = true;
                return Some(4);
            }
            let data = rest[4..].get(..len)?;
            self.in_commit = false;
            match records_of(data) {
                Some(records) if records.is_empty() => {}
                Some(records) => {
                    stored.extend(records.iter().cloned());
                    self.wanted.push_back(Wanted::Verdict(records));
                }
                None => self.over = true,
            }
            return Some(4 + len);
        }
        let (&command, body) = rest.split_first()?;
        let used = match command {
            b'V' => {
                let version = be32(body)?;
                self.greeted = true;
                self.wanted.push_back(Wanted::Version);
                self.over = version != 1;
                4
            }
            b'N' => {
                self.wanted.push_back(Wanted::Oids(1));
                0
            }
            b'M' => {
                let count = *body.first()?;
                self.wanted.extend((count > 0).then_some(Wanted::Oids(count)));
                1
            }
            b'L' => {
                self.wanted.push_back(Wanted::Object(be64(body)?, 0));
                8
            }
            b'B' => {
                let count = be32(body)?;
                if count > limits().bulk_oids_max {
                    self.over = true;
                    return Some(rest.len());
                }
                let len = 8 * count as usize;
                let oids = body[4..].get(..len)?.as_chunks().0.iter().copied();
                self.bulks += 1;
                let wanted = |oid| Wanted::Object(u64::from_be_bytes(oid), self.bulks);
                self.wanted.extend(oids.map(wanted));
                4 + len
            }
            b'S' => {
                self.wanted.push_back(Wanted::Invalid);
                0
            }
            b'C' => {
                self.wanted.push_back(Wanted::Invalid);
                self.in_commit = true;
                0
            }
            b'P' => {
                self.wanted.push_back(Wanted::Packed);
                0
            }
            _ => {
                self.over = true;
                0
            }
        };
        Some(1 + used)
    }

    /// The next answer, if all of it has arrived.
    fn take(&mut self) -> Option<Answer> {
        if self.heard.is_empty() {
            return None;
        }
        let wanted = self.wanted.front();
        let wanted = wanted.unwrap_or_else(|| panic!("unexpected bytes {:02x?}", self.heard));
        let status = self.heard[0];
        let (len, answer) = match wanted {
            Wanted::Version => {
                assert_eq!(be32(&self.heard)?, 1, "the protocol version");
                (4, Answer::Other)
            }
            Wanted::Oids(count) => {
                let len = 8 * usize::from(*count);
                let oids = self.heard.get(..len)?.as_chunks().0.iter().copied();
                (len, Answer::Given(oids.map(u64::from_be_bytes).collect()))
            }
            &Wanted::Object(oid, bulk) => match status {
                b'O' => {
                    let len = be32(&self.heard[1..])? as usize;
                    let record = self.heard[5..].get(..len)?.to_vec();
                    assert_eq!(be64(&record), Some(oid), "the answer is another object");
                    (5 + len, Answer::Loaded(oid, record))
                }
                b'K' | b'I' => {
                    if bulk > 0 && self.greeted && !self.hasty {
                        self.wanted.truncate(1);
                    }
                    (1, Answer::Other)
                }
                other => panic!("{other} is no answer to a load"),
            },
            Wanted::Invalid => {
                let len = 4 + 8 * be32(&self.heard)? as usize;
                let oids = self.heard.get(4..len)?;
                assert!(oids.as_chunks::<8>().0.is_sorted(), "the oids must ascend");
                (len, Answer::Other)
            }
            Wanted::Verdict(records) => match status {
                b'O' => (1, Answer::Committed(records.clone())),
                b'I' => (1, Answer::Other),
                other => panic!("{other} is no answer to a commit"),
            },
            Wanted::Packed => {
                assert_eq!(status, b'O', "the answer to a pack");
                (1, Answer::Other)
            }
        };
        self.heard.drain(..len);
        self.wanted.pop_front();
        Some(answer)
    }

    fn check_over(&self, conn: u64) {
        if self.gone || self.closed {
            return;
        }
        assert!(self.heard.is_empty(), "client {conn}: incomplete answer: {:02x?}", self.heard);
        assert!(self.wanted.is_empty(), "client {conn} still waits for {:?}", self.wanted);
        assert!(!self.over, "client {conn} broke a rule, but is still connected");
        // A client that stops within a command must have been disconnected by now.
        assert!(
            self.rest.is_empty() && !self.in_commit,
            "client {conn} stopped within a command, but is still connected"
        );
    }
}

/// The records of a commit, or `None` if it breaks a rule that does not depend on other clients.
fn records_of(mut data: &[u8]) -> Option<Vec<(u64, Vec<u8>)>> {
    let mut records: Vec<(u64, Vec<u8>)> = Vec::new();
    while !data.is_empty() {
        let len = be32(data)? as usize;
        let record = data[4..].get(..len)?;
        let oid = be64(record)?;
        format::check_object(oid, &record[8..]).ok()?;
        let again = records.iter().any(|(other, _)| *other == oid);
        let long = (len - 8) as u64 > limits().record_bytes_max;
        if again || long || records.len() == limits().objects_per_transaction_max {
            return None;
        }
        records.push((oid, record[8..].to_vec()));
        data = &data[4 + len..];
    }
    Some(records)
}
