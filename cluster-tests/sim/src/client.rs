//! Durus clients at the level of bytes. Like a stock client, each sends one command at a time.
//!
//! They work on a small graph of objects (`plans`). A transaction reads some objects (from the client's cache, unless
//! it was told that they have changed) and writes some. It writes its unique tag into each of them.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use super::client_log::{ClientLog, Outcome, SentCommit, SessionInfo, Tag};
use super::ledger::{MAGIC, tag_text};
use super::parse::{Object, be32, be64, object};
use super::rng::Rng;
use crate::history::{Session, SessionEventKind, Time};

mod computed;
mod kept;
mod orders;
mod plans;
mod rows;
mod tree;

use computed::NO_STATE;
pub use orders::{Order, Pace};
use plans::{Plan, PlanPrerequisite};
pub use rows::RowTask;

pub const COUNTERS: usize = 5;
const NEW_AT_ONCE: u8 = 16;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Wait {
    Nothing,
    Version,
    Oids,
    Load(u64),
    /// Further answers of a bulk load.
    Bulk,
    Sync,
    CommitStart,
    CommitEnd,
    Pack,
}

/// What the client must do next because of an answer.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Todo {
    /// Send the data of the commit.
    Data,
    /// Send no data, which aborts the commit.
    Decline,
    /// Ask for oids for the objects of a new root.
    Oids,
    /// Commit a new root.
    Root,
    /// Sync, because a scenario says so.
    Sync,
}

/// Size of an unreferenced object in the data of a commit, without its share of a large commit.
pub const HEAP_BYTES: usize = 60;
/// Now and then a client makes its objects longer, by up to this many bytes.
pub const FILLER_BYTES_MAX: usize = 3000;
/// Size of an object without references and filler.
const SHORTEST: usize = 4 + 8 + 4 + MAGIC.len() + size_of::<Tag>() + 8;

pub struct Connection {
    pub node: usize,
    pub conn: u64,
    pub session: usize,
    received: Vec<u8>,
}

pub struct Client {
    pub id: u64,
    pub connection: Option<Connection>,
    wait: Wait,
    /// The last thing that the client has done was to end a transaction, by a commit that was stored or not.
    has_ended_transaction: bool,
    cache: BTreeMap<u64, (Tag, Object)>,
    /// Every object that this connection has loaded or stored (`kept`).
    kept: BTreeMap<u64, Tag>,
    /// The client loads objects that it has kept, and the new objects of other clients.
    pub passes_oids: bool,
    pool: Vec<u64>,
    /// The number of oids that the client has asked for.
    new_asked: u8,
    plan: Option<Plan>,
    reads: BTreeMap<u64, Tag>,
    writes: Vec<(u64, Object)>,
    tag: Tag,
    count: u64,
    /// The time of the current request, on the clock of the `ClientLog`.
    asked: Time,
    /// The oids of a bulk load that are not answered yet.
    bulk: Vec<u64>,
    /// What the client must do next, before it continues its plan.
    todo: Option<Todo>,
    /// A journal entry that the client has unlinked from its head, and will link again elsewhere.
    hand: Option<u64>,
    /// How often in a row the client could not load an object that should exist.
    missing: u32,
    /// Set for clients that only test whether commits work on this node.
    pub probing: Option<usize>,
    /// The client waits this much longer after each answer.
    pub rest_us: u64,
    pub packs: bool,
    /// The client uses a stateless object (`computed`), and creates one with the root.
    pub computes: bool,
    /// The oid of that object, once the client has seen a reference to it.
    stateless: Option<u64>,
    /// The version of the stateless object that the client has just begun to use. Not yet in the `ClientLog`.
    computed: Option<(u64, Tag)>,
    /// How often the client has used the computed value without having the source.
    pub uses_without_source: u64,
    pub commits_here: u64,
    /// How many transactions have ended in a conflict, and how many of these the master has refused.
    pub conflicts: u64,
    pub refusals: u64,
    /// None: the client sometimes pauses for long, and its waits are not measured.
    pub pace: Option<Pace>,
    /// Number of bytes by which each object of its next commit is longer.
    pub large: usize,
    /// Approximate total size of its next commit in bytes.
    pub large_commit: usize,
    /// Number of new objects in its next commit to which nothing refers.
    pub heap: usize,
    /// Size of the data of its last commit in bytes.
    pub sending_bytes: u64,
    pub longest_commit_bytes: u64,
    /// Each of its commits has this many further bytes.
    pub padding_bytes: usize,
    /// The greatest number of invalidations that the client has received in one answer.
    pub told_most: usize,
    /// The client reads its answers slowly.
    pub reads_slowly: bool,
    /// The client changes this counter, and reads no other.
    pub only_counter: Option<usize>,
    /// With `only_counter`: the client reads it, and changes nothing.
    pub only_reads: bool,
    /// The client changes one of these rows after the other, at random.
    pub only_rows: Vec<usize>,
    /// The client changes the `tree`, and nothing else.
    pub works_on_tree: bool,
    /// The plans given by a story. Such a client does nothing else, and stays connected in between.
    directed: Option<VecDeque<Plan>>,
    /// The client finishes its current plan and then leaves.
    pub quiet: bool,
    /// The newest committed seq when the client sent its last sync.
    pub committed_before: u64,
    /// When the client sent its last sync, by the ledger's clock. `None` if that ledger's history was discarded.
    pub sync_sent: Option<u64>,
    /// The time at which the last answer on its way reaches the client.
    last_arrival: u64,
    /// The time at which the client's last message reaches its node.
    last_sent: u64,
    /// The number of its next turn. Events of older turns are ignored.
    pub turn: u64,
}

/// What the client does next.
pub enum Next {
    Say(Vec<u8>),
    /// Wait for a while.
    Think,
    Leave,
}

impl Client {
    pub fn new(id: u64) -> Client {
        Client {
            id,
            connection: None,
            wait: Wait::Nothing,
            has_ended_transaction: true,
            cache: BTreeMap::new(),
            kept: BTreeMap::new(),
            passes_oids: false,
            pool: Vec::new(),
            new_asked: 0,
            plan: None,
            reads: BTreeMap::new(),
            writes: Vec::new(),
            tag: [0; 16],
            count: 0,
            asked: 0,
            bulk: Vec::new(),
            todo: None,
            hand: None,
            missing: 0,
            probing: None,
            rest_us: 0,
            packs: false,
            computes: false,
            stateless: None,
            computed: None,
            uses_without_source: 0,
            commits_here: 0,
            conflicts: 0,
            refusals: 0,
            pace: None,
            large: 0,
            large_commit: 0,
            heap: 0,
            told_most: 0,
            sending_bytes: 0,
            longest_commit_bytes: 0,
            padding_bytes: 0,
            reads_slowly: false,
            only_counter: None,
            only_reads: false,
            only_rows: Vec::new(),
            works_on_tree: false,
            directed: None,
            quiet: false,
            committed_before: 0,
            sync_sent: None,
            last_arrival: 0,
            last_sent: 0,
            turn: 0,
        }
    }

    pub fn connected(&mut self, node: usize, conn: u64, book: &mut ClientLog) -> Vec<u8> {
        let session = book.sessions.len();
        let name = format!("session {session} of c{} at n{}", self.id, node + 1);
        book.sessions.push(Session { name, ..Session::default() });
        book.homes.push(SessionInfo {
            node,
            conn,
            tip: None,
            is_served: false,
            got_root_oid: false,
        });
        self.connection = Some(Connection { node, conn, session, received: Vec::new() });
        self.last_sent = 0;
        self.cache.clear();
        self.kept.clear();
        self.pool.clear();
        self.plan = None;
        self.hand = None;
        self.stateless = None;
        self.todo = None;
        self.bulk.clear();
        self.missing = 0;
        self.commits_here = 0;
        self.wait = Wait::Version;
        vec![b'V', 0, 0, 0, 1]
    }

    /// Takes note that the connection is closed.
    pub fn closed(&mut self, book: &mut ClientLog) {
        if self.wait == Wait::CommitEnd {
            book.sent.get_mut(&self.tag).expect("the transaction was sent").outcome =
                Outcome::Unknown;
            book.unknown += 1;
        }
        book.closed += 1;
        self.connection = None;
        self.wait = Wait::Nothing;
    }

    /// The tag of the transaction whose final answer this client awaits, if any.
    pub fn awaits_commit(&self) -> Option<Tag> {
        (self.wait == Wait::CommitEnd).then_some(self.tag)
    }

    /// Whether the client sends the data of a commit in its next turn.
    pub fn is_about_to_send_data(&self) -> bool {
        self.wait == Wait::Nothing && matches!(self.todo, Some(Todo::Data))
    }

    pub fn awaits_oids(&self) -> bool {
        self.wait == Wait::Oids
    }

    /// Whether this client waits for the answer to a sync.
    pub fn awaits_sync(&self) -> bool {
        self.wait == Wait::Sync
    }

    /// The delay after which an answer that is sent now arrives. Answers keep their order.
    pub fn arrival(&mut self, now: u64, after_us: u64) -> u64 {
        self.last_arrival = (now + after_us).max(self.last_arrival + 1);
        self.last_arrival - now
    }

    /// The delay after which a request that the client sends now arrives. Requests keep their order.
    pub fn departure(&mut self, now: u64, after_us: u64) -> u64 {
        self.last_sent = (now + after_us).max(self.last_sent);
        self.last_sent - now
    }

    /// The time until all answers on their way have arrived.
    pub fn until_free(&self, now: u64) -> u64 {
        self.last_arrival.saturating_sub(now)
    }

    /// An oid that both clients were given and neither has used. The oid of the root does not count, since it is
    /// offered to every client while there is no root.
    pub fn shares_oid(&self, other: &Client) -> Option<u64> {
        self.pool.iter().copied().find(|oid| *oid != 0 && other.pool.contains(oid))
    }

    /// How many commits the client has begun.
    pub fn commits_begun(&self) -> u64 {
        self.count
    }

    /// Whether the client has sent the data of a commit, and has no answer yet.
    pub fn awaits_outcome(&self) -> bool {
        self.wait == Wait::CommitEnd
    }

    pub fn is_idle(&self) -> bool {
        self.wait == Wait::Nothing
    }

    pub fn waits_for(&self) -> String {
        format!("{:?}", self.wait)
    }

    /// Takes bytes from the node. Returns true if they completed an answer.
    pub fn received(&mut self, bytes: &[u8], book: &mut ClientLog) -> Result<bool, String> {
        let Some(connection) = &mut self.connection else { return Ok(false) };
        connection.received.extend_from_slice(bytes);
        let mut any = false;
        loop {
            let data = &self.connection.as_ref().expect("the client is connected").received;
            if data.is_empty() {
                return Ok(any);
            }
            let Some(len) = self.answer_len(data) else { return Ok(any) };
            let answer: Vec<u8> = self
                .connection
                .as_mut()
                .expect("the client is connected")
                .received
                .drain(..len)
                .collect();
            self.answered(&answer, book)?;
            any = true;
        }
    }

    /// The length of the answer at the front, once it has arrived completely.
    fn answer_len(&self, data: &[u8]) -> Option<usize> {
        let len = match self.wait {
            Wait::Nothing => 1,
            Wait::Version => 4,
            Wait::Oids => 8 * usize::from(self.new_asked),
            Wait::Load(_) | Wait::Bulk => match data[0] {
                b'O' => 5 + be32(data, 1)? as usize,
                _ => 1,
            },
            Wait::Sync | Wait::CommitStart => 4 + 8 * be32(data, 0)? as usize,
            Wait::CommitEnd | Wait::Pack => 1,
        };
        (data.len() >= len).then_some(len)
    }

    fn answered(&mut self, answer: &[u8], book: &mut ClientLog) -> Result<(), String> {
        let session = self.connection.as_ref().expect("the client is connected").session;
        let wait = std::mem::replace(&mut self.wait, Wait::Nothing);
        self.has_ended_transaction = wait == Wait::CommitEnd;
        match wait {
            Wait::Nothing => return Err(format!("an unexpected answer: {answer:?}")),
            Wait::Version => {
                book.homes[session].is_served = true;
                if answer != [0, 0, 0, 1] {
                    return Err(format!("unexpected version {answer:?}"));
                }
            }
            Wait::Oids => {
                let oids = answer.as_chunks().0.iter().map(|oid| u64::from_be_bytes(*oid));
                book.homes[session].got_root_oid |= oids.clone().any(|oid| oid == 0);
                let cached = oids.clone().find(|oid| *oid != 0 && self.cache.contains_key(oid));
                assert!(
                    cached.is_none(),
                    "violated OidUnique: c{} is given oid {cached:?}, but has an object with it in its cache",
                    self.id
                );
                // The oid of the root is for a new root only, which another client may have created meanwhile.
                self.pool.extend(oids.filter(|oid| *oid != 0));
            }
            Wait::Load(oid) => self.loaded(oid, answer, session, book)?,
            Wait::Bulk => {
                let oid = self.bulk.remove(0);
                if answer[0] != b'O' {
                    // A stock client stops reading here, so the node must send no more.
                    self.bulk.clear();
                }
                if !self.bulk.is_empty() {
                    self.wait = Wait::Bulk;
                }
                self.loaded(oid, answer, session, book)?;
            }
            Wait::Sync => {
                let invalid = self.told(answer).into_iter().collect();
                book.note(session, self.asked, SessionEventKind::Synced { invalid });
            }
            Wait::CommitStart => self.commit_started(answer, session, book),
            Wait::CommitEnd => self.commit_ended(answer[0], session, book)?,
            Wait::Pack => {
                if answer != b"O" {
                    return Err(format!("unexpected answer to a pack: {answer:?}"));
                }
            }
        }
        Ok(())
    }

    /// Takes the oids that have changed since the last answer of this kind.
    fn told(&mut self, answer: &[u8]) -> BTreeSet<u64> {
        let oids: BTreeSet<u64> =
            answer[4..].as_chunks().0.iter().map(|oid| u64::from_be_bytes(*oid)).collect();
        // An unused oid must not be invalidated: the client would have to drop a new object created under it.
        let given = self.pool.iter().find(|oid| oids.contains(oid));
        assert!(
            given.is_none(),
            "violated OidUnique: c{} is told that oid {given:?} has changed, but was given it as an unused one",
            self.id
        );
        self.cache.retain(|oid, _| !oids.contains(oid));
        self.told_most = self.told_most.max(oids.len());
        oids
    }

    fn loaded(
        &mut self,
        oid: u64,
        answer: &[u8],
        session: usize,
        book: &mut ClientLog,
    ) -> Result<(), String> {
        match answer[0] {
            b'O' => {
                let (inner, object) = object(&answer[5..])?;
                if inner != oid {
                    return Err(format!("asked for oid {oid}, got {inner}"));
                }
                let tag = super::ledger::tag_of(&object.data).ok_or_else(|| {
                    format!(
                        "violated RotNeverLeaves: oid {oid} has data that no client has written"
                    )
                })?;
                if book.records.get(&(tag, oid)).is_some_and(|sent| *sent != object) {
                    return Err(format!(
                        "violated RotNeverLeaves: oid {oid} differs from what {} has stored",
                        tag_text(&tag)
                    ));
                }
                book.note(session, self.asked, SessionEventKind::Loaded { oid, tag: Some(tag) });
                self.keep(oid, tag, book);
                self.cache.insert(oid, (tag, object));
                self.missing = 0;
            }
            b'I' => {
                book.invalid_loads += 1;
                book.note(session, self.asked, SessionEventKind::Invalid { oid });
                self.give_up();
            }
            b'K' if oid == 0 => self.begin_root(),
            b'K' => {
                book.missing_loads += 1;
                book.note(session, self.asked, SessionEventKind::Missing { oid });
                if self.plan == Some(Plan::Recall { oid }) {
                    self.plan = None;
                    return Ok(());
                }
                self.missing += 1;
                if self.missing > 20 {
                    return Err(format!(
                        "violated ReferencesClosed: oid {oid} is referred to but missing, \
                         however often this client syncs"
                    ));
                }
                // A pack may have removed the object since the last sync. Start again from the root.
                self.give_up();
                self.cache.clear();
                self.hand = None;
            }
            other => return Err(format!("unexpected answer {other} to a load")),
        }
        Ok(())
    }

    /// Aborts the transaction. The next one begins with a sync.
    fn give_up(&mut self) {
        self.conflicts += 1;
        self.plan = None;
        self.reads.clear();
        self.writes.clear();
    }

    fn commit_started(&mut self, answer: &[u8], session: usize, book: &mut ClientLog) {
        let changed = self.told(answer);
        let invalid = changed.iter().copied().collect();
        book.note(session, self.asked, SessionEventKind::Begun { invalid });
        let touched = |oid: &u64| {
            self.reads.contains_key(oid) || self.writes.iter().any(|(own, _)| own == oid)
        };
        if changed.iter().any(touched) {
            book.aborted += 1;
            self.give_up();
            self.todo = Some(Todo::Decline);
        } else {
            self.todo = Some(Todo::Data);
        }
    }

    fn commit_ended(
        &mut self,
        status: u8,
        session: usize,
        book: &mut ClientLog,
    ) -> Result<(), String> {
        let sent = book.sent.get_mut(&self.tag).expect("the transaction was sent");
        match status {
            b'O' => {
                sent.outcome = Outcome::Acked;
                book.acked += 1;
                self.commits_here += 1;
                let event = sent.event(self.tag);
                book.sessions[session].events.push(event);
                for (oid, object) in std::mem::take(&mut self.writes) {
                    self.keep(oid, self.tag, book);
                    self.cache.insert(oid, (self.tag, object));
                    if self.pool.contains(&oid) {
                        book.newest_object = Some(oid);
                    }
                    self.pool.retain(|own| *own != oid);
                }
                self.plan = None;
                self.reads.clear();
            }
            b'I' => {
                sent.outcome = Outcome::Refused;
                book.refused += 1;
                self.refusals += 1;
                self.give_up();
            }
            other => return Err(format!("unexpected answer {other} to a commit")),
        }
        Ok(())
    }

    fn commit_data(&mut self, book: &mut ClientLog) -> Vec<u8> {
        let made = self.writes.iter().map(|(oid, _)| *oid).filter(|oid| self.pool.contains(oid));
        book.made.insert(self.tag, made.collect());
        self.note_identities(book);
        let session = self.connection.as_ref().expect("the client is connected").session;
        let reads = self.reads.iter().map(|(oid, tag)| (*oid, *tag)).collect();
        let writes = self.writes.iter().map(|(oid, _)| *oid).collect();
        let (outcome, asked) = (Outcome::Open, book.clock());
        let (seq, answered, local, alone) = (0, 0, false, false);
        let sent =
            SentCommit { session, reads, writes, outcome, asked, seq, answered, local, alone };
        book.sent.insert(self.tag, sent);
        let mut data = Vec::new();
        for (oid, object) in &self.writes {
            book.records.insert((self.tag, *oid), object.clone());
            let record = record(*oid, object);
            data.extend_from_slice(&(record.len() as u32 + 8).to_be_bytes());
            data.extend_from_slice(&oid.to_be_bytes());
            data.extend_from_slice(&record);
        }
        self.sending_bytes = data.len() as u64;
        self.longest_commit_bytes = self.longest_commit_bytes.max(self.sending_bytes);
        [&(data.len() as u32).to_be_bytes()[..], &data].concat()
    }

    /// Starts to commit the objects in `writes`.
    fn commit(&mut self, filler: usize) -> Next {
        self.count += 1;
        self.tag[..8].copy_from_slice(&self.id.to_be_bytes());
        self.tag[8..].copy_from_slice(&self.count.to_be_bytes());
        for (_, object) in &mut self.writes {
            object.data = [&MAGIC[..], &self.tag, &object.data].concat();
            if !object.data.ends_with(NO_STATE) {
                object.data.resize(object.data.len() + filler, 0x55);
            }
        }
        self.wait = Wait::CommitStart;
        Next::Say(b"C".to_vec())
    }

    // ---- what to do ----

    /// Decides what to send next, if no request is outstanding.
    pub fn next(&mut self, rng: &mut Rng, book: &mut ClientLog) -> Next {
        if self.wait != Wait::Nothing || self.connection.is_none() {
            return Next::Think;
        }
        self.asked = book.clock();
        match self.todo.take() {
            Some(Todo::Data) => {
                let data = self.commit_data(book);
                self.wait = Wait::CommitEnd;
                return Next::Say(data);
            }
            Some(Todo::Decline) => {
                self.has_ended_transaction = true;
                return Next::Say(vec![0; 4]);
            }
            Some(Todo::Oids) => return self.ask_for_oids(NEW_AT_ONCE),
            Some(Todo::Root) => return self.commit(0),
            Some(Todo::Sync) => {
                self.wait = Wait::Sync;
                return Next::Say(b"S".to_vec());
            }
            None => {}
        }
        if self.plan.is_none() {
            if self.quiet {
                return Next::Leave;
            }
            if let Some(plans) = &mut self.directed {
                let Some(plan) = plans.pop_front() else { return Next::Think };
                self.plan = Some(plan);
                self.reads.clear();
                self.writes.clear();
                if let Plan::Recall { .. } = plan {
                    return self.go_on(rng);
                }
                self.wait = Wait::Sync;
                return Next::Say(b"S".to_vec());
            }
            if rng.chance(15) && self.probing.is_none() {
                return Next::Leave;
            }
            if self.packs && rng.chance(20) {
                self.wait = Wait::Pack;
                return Next::Say(b"P".to_vec());
            }
            self.plan = Some(self.choose_recall(rng, book).unwrap_or_else(|| self.choose(rng)));
            self.reads.clear();
            self.writes.clear();
            if self.probing.is_some()
                || rng.chance(600)
                || self.cache.is_empty()
                || self.missing > 0
            {
                self.wait = Wait::Sync;
                return Next::Say(b"S".to_vec());
            }
        }
        let next = self.go_on(rng);
        if let Some(((oid, tag), connection)) = self.computed.take().zip(self.connection.as_ref()) {
            book.note(connection.session, self.asked, SessionEventKind::Computed { oid, tag });
        }
        next
    }

    /// For stories: adds an entry to a journal, then unlinks the last entry of that journal and keeps it in hand.
    pub fn unlink(&mut self) {
        self.hand = None;
        let plans = [Plan::Journal { head: 0 }, Plan::Move { from: 0, to: 0 }];
        self.directed.get_or_insert_default().extend(plans);
    }

    /// For stories: commits a change of one counter.
    pub fn change(&mut self) {
        self.change_counter(0);
    }

    /// For stories: commits a change of this counter.
    pub fn change_counter(&mut self, counter: usize) {
        let plan = Plan::Count { a: counter, b: None, read: counter };
        self.directed.get_or_insert_default().push_back(plan);
    }

    /// For stories: links the entry in hand into another journal. Returns false if it has none in hand.
    pub fn link_again(&mut self) -> bool {
        self.directed.get_or_insert_default().push_back(Plan::Move { from: 0, to: 1 });
        self.hand.is_some()
    }

    /// For stories: links the entry in hand into another journal, and does not load it.
    pub fn link_unloaded(&mut self) {
        let plan = self.hand.take().map(|entry| Plan::Link { entry, to: 1 });
        self.directed.get_or_insert_default().extend(plan);
    }

    /// For stories: whether all plans were carried out or refused.
    pub fn plans_are_done(&self) -> bool {
        let none_left = self.directed.as_ref().is_none_or(|plans| plans.is_empty());
        none_left && self.plan.is_none() && self.is_idle() && self.todo.is_none()
    }

    fn go_on(&mut self, rng: &mut Rng) -> Next {
        let plan = self.plan.expect("the client has a plan");
        match self.work_out(plan) {
            Ok(()) if self.writes.is_empty() => {
                self.plan = None;
                Next::Think
            }
            Ok(()) if self.pool.len() < self.heap => {
                self.writes.clear();
                self.ask_for_oids(u8::MAX)
            }
            Ok(()) => {
                let before = self.writes.len();
                let heap = self.pool.iter().take(std::mem::take(&mut self.heap));
                let object = || Object { data: vec![0; 8], refs: Vec::new() };
                self.writes.extend(heap.map(|oid| (*oid, object())));
                let filler = match self.writes.len() > before {
                    true => HEAP_BYTES - SHORTEST,
                    false if self.works_on_tree => 0,
                    false if rng.chance(150) => rng.index(FILLER_BYTES_MAX),
                    false => rng.index(40),
                };
                let filler = filler + std::mem::take(&mut self.large) + self.padding_bytes;
                let filler = filler + std::mem::take(&mut self.large_commit) / self.writes.len();
                self.commit(filler)
            }
            Err(PlanPrerequisite::Oids) => {
                self.writes.clear();
                self.ask_for_oids(NEW_AT_ONCE)
            }
            Err(PlanPrerequisite::Load(oid)) => {
                self.writes.clear();
                self.wait = Wait::Load(oid);
                Next::Say([&b"L"[..], &oid.to_be_bytes()].concat())
            }
            Err(PlanPrerequisite::Bulk(oids)) => {
                self.writes.clear();
                self.wait = Wait::Bulk;
                self.bulk = oids.clone();
                let mut bytes = vec![b'B'];
                bytes.extend_from_slice(&(oids.len() as u32).to_be_bytes());
                oids.iter().for_each(|oid| bytes.extend_from_slice(&oid.to_be_bytes()));
                Next::Say(bytes)
            }
        }
    }

    fn ask_for_oids(&mut self, count: u8) -> Next {
        self.new_asked = count;
        self.wait = Wait::Oids;
        Next::Say(vec![b'M', count])
    }
}

pub fn value_of(object: &Object) -> u64 {
    be64(&object.data, 24).unwrap_or(0)
}

fn record(oid: u64, object: &Object) -> Vec<u8> {
    let mut record = oid.to_be_bytes().to_vec();
    record.extend_from_slice(&(object.data.len() as u32).to_be_bytes());
    record.extend_from_slice(&object.data);
    object.refs.iter().for_each(|oid| record.extend_from_slice(&oid.to_be_bytes()));
    record
}
