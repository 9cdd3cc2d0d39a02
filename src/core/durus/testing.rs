//! One node with its sessions, for tests: they send and receive bytes as clients, and answer requests as the master.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use super::*;
use crate::types::{BootId, CommitId, ConnId, Epoch, Generation, Now, Oid, Seq};

pub(crate) const A: ConnId = ConnId(1);
pub(crate) const B: ConnId = ConnId(2);

#[derive(Default)]
pub struct Store {
    pub records: BTreeMap<Oid, Bytes>,
    pub applied: Seq,
    /// Clients may be told that visible transactions are stored up to this one; None: all of them.
    pub acknowledged: Option<Seq>,
    /// Earlier visible states, as far as they are kept.
    pub before: BTreeMap<Seq, BTreeMap<Oid, Bytes>>,
    /// Transactions in the file that are not visible yet, of epoch 7, each as the oids that it stores.
    pub ahead: Vec<Vec<u64>>,
    /// Objects whose records are damaged.
    pub damaged: BTreeSet<Oid>,
    /// Objects whose records are not in memory.
    pub evicted: BTreeSet<Oid>,
    pub is_only_node: bool,
}

impl CommittedStateView for Store {
    fn load(&self, oid: Oid) -> Result<Option<Bytes>, ReadError> {
        if oid == Oid(666) {
            return Err(ReadError::Failed("bad sector".to_string()));
        }
        if self.damaged.contains(&oid) {
            return Err(ReadError::Damaged);
        }
        if self.evicted.contains(&oid) {
            return Err(ReadError::NotCached);
        }
        Ok(self.records.get(&oid).cloned())
    }

    fn load_as_of_seq(&self, oid: Oid, seq: Seq) -> Result<Option<Option<Bytes>>, ReadError> {
        if self.evicted.contains(&oid) {
            return Err(ReadError::NotCached);
        }
        let records = if seq == self.applied { Some(&self.records) } else { self.before.get(&seq) };
        Ok(records.map(|records| records.get(&oid).cloned()))
    }

    fn load_removals_since(&self, position: ClientPosition) -> Result<Option<Bytes>, ReadError> {
        Ok(Some(removal_record(Some([position.generation.0].into()))))
    }

    fn visible_seq(&self) -> Seq {
        self.applied
    }

    fn acknowledgeable_seq(&self) -> Seq {
        self.acknowledged.unwrap_or(self.applied)
    }

    fn is_only_node(&self) -> bool {
        self.is_only_node
    }

    fn has_root(&self) -> bool {
        self.records.contains_key(&Oid::ROOT)
    }

    fn uncommitted_tail(&self) -> Option<UncommittedTail> {
        let seq = Seq(self.applied.0 + self.ahead.len() as u64);
        let oids = self.ahead.iter().flatten().copied().collect();
        (!self.ahead.is_empty()).then_some(UncommittedTail { epoch: Epoch(7), seq, oids })
    }
}

pub struct Node {
    pub sessions: Sessions,
    pub store: Store,
    pub now: Now,
    pub out: Vec<SessionAction>,
}

pub fn record(oid: u64, data: &[u8]) -> Bytes {
    let mut bytes = oid.to_be_bytes().to_vec();
    bytes.extend((data.len() as u32).to_be_bytes());
    bytes.extend(data);
    bytes.into()
}

/// A record with a state and these references.
pub(crate) fn referring(oid: u64, references: &[u64]) -> Bytes {
    let references = references.iter().flat_map(|oid| oid.to_be_bytes());
    record(oid, b"state").into_iter().chain(references).collect()
}

/// A record whose state is `None`.
pub(crate) fn stateless(oid: u64) -> Bytes {
    record(oid, b"\x80\x02cshop\nTotal\nq\x00.\x80\x02N.")
}

pub(crate) fn found(record: &[u8]) -> Vec<u8> {
    [b"O", &(record.len() as u32).to_be_bytes()[..], record].concat()
}

pub fn load(oid: u64) -> Vec<u8> {
    [&b"L"[..], &oid.to_be_bytes()].concat()
}

pub fn bulk(oids: &[u64]) -> Vec<u8> {
    let mut bytes = b"B".to_vec();
    bytes.extend((oids.len() as u32).to_be_bytes());
    oids.iter().for_each(|oid| bytes.extend(oid.to_be_bytes()));
    bytes
}

pub(crate) fn told(oids: &[u64]) -> Vec<u8> {
    bulk(oids)[1..].to_vec()
}

pub(crate) fn commit_data(records: &[(u64, Bytes)]) -> Vec<u8> {
    let mut data = Vec::new();
    for (oid, record) in records {
        data.extend((8 + record.len() as u32).to_be_bytes());
        data.extend(oid.to_be_bytes());
        data.extend(&record[..]);
    }
    [&(data.len() as u32).to_be_bytes()[..], &data].concat()
}

impl Node {
    pub fn new() -> Node {
        Node::limited(Limits::default())
    }

    /// A node with the objects 0 to 4, as of seq 10.
    pub(crate) fn limited(limits: Limits) -> Node {
        let mut store = Store { applied: Seq(10), ..Store::default() };
        for oid in 0..5 {
            store.records.insert(Oid(oid), record(oid, b"old"));
        }
        let sessions = Sessions::new(limits, BootId(9), Seq(10), Generation(1));
        Node { sessions, store, now: Now::default(), out: Vec::new() }
    }

    /// A node with the clients A and B, after their first sync.
    pub(crate) fn with_two() -> Node {
        let mut node = Node::new();
        for conn in [A, B] {
            node.open(conn);
            node.send(conn, b"S");
            node.sync_all();
            assert_eq!(node.sent(conn), told(&[]));
        }
        node
    }

    pub fn open(&mut self, conn: ConnId) {
        self.sessions.on_client_connected(conn, Default::default(), self.now, &mut self.out);
    }

    pub fn send(&mut self, conn: ConnId, bytes: &[u8]) {
        self.sessions.on_client_data(conn, bytes, self.now, &self.store, &mut self.out);
    }

    pub(crate) fn name_thread(&mut self, conn: ConnId, thread: u64) {
        self.send(conn, &load(0x7fff_fffc << 32 | thread));
        assert_eq!(self.sent(conn), b"T");
    }

    pub(crate) fn run_queued_work(&mut self) {
        self.sessions.run_queued_work(self.now, &self.store, &mut self.out);
    }

    /// Something was repaired.
    pub fn mended(&mut self) {
        self.sessions.resume_after_repair(self.now, &self.store, &mut self.out);
    }

    /// The objects that the session asked for are in memory, for this step.
    pub(crate) fn prefetched(&mut self, conn: ConnId) {
        let evicted = std::mem::take(&mut self.store.evicted);
        self.sessions.on_prefetched(conn, self.now, &self.store, &mut self.out);
        self.store.evicted = evicted;
    }

    /// The client has taken all that it was sent. False if the session has not asked for a report.
    pub fn drain(&mut self, conn: ConnId) -> bool {
        let before = self.out.len();
        self.out.retain(|action| *action != SessionAction::Drain { conn });
        let asked = before > self.out.len();
        if asked {
            self.sessions.on_output_drained(conn, self.now, &mut self.out);
        }
        asked
    }

    pub fn synced(&mut self, id: u64, seq: u64) {
        self.sessions.on_sync_answer(id, Seq(seq), self.now, &self.store, &mut self.out);
    }

    pub fn committed(&mut self, id: u64, seq: u64) {
        self.sessions.on_committed_answer(id, Seq(seq), self.now, &self.store, &mut self.out);
    }

    pub fn conflict(&mut self, id: u64, dead: &[Oid]) {
        self.conflict_with(id, dead, 0);
    }

    /// A conflict with transaction `seq`.
    pub(crate) fn conflict_with(&mut self, id: u64, dead: &[Oid], seq: u64) {
        self.sessions.on_conflict_answer(id, dead, Seq(seq), self.now, &self.store, &mut self.out);
    }

    /// One transaction becomes visible.
    pub fn apply(&mut self, records: &[(u64, Bytes)], commit_id: CommitId) {
        if self.sessions.oldest_bulk_load_seq().is_some()
            || self.sessions.snapshot_age_ms_max.is_some()
        {
            _ = self.store.before.insert(self.store.applied, self.store.records.clone())
        } else {
            self.store.before.clear()
        }
        self.store.applied = self.store.applied.next();
        let oids: Vec<Oid> = records.iter().map(|(oid, _)| Oid(*oid)).collect();
        for (oid, record) in records {
            self.store.records.insert(Oid(*oid), record.clone());
        }
        self.sessions.on_transaction_visible(self.store.applied, &oids, commit_id);
        self.sessions.wake_waiters(self.now, &self.store, &mut self.out);
    }

    /// A client on another node changed these objects.
    pub(crate) fn others_change(&mut self, oids: &[u64]) {
        let records: Vec<_> = oids.iter().map(|oid| (*oid, record(*oid, b"new"))).collect();
        self.apply(&records, CommitId::NONE);
    }

    /// Takes the bytes that were sent to a client since the last call.
    pub fn sent(&mut self, conn: ConnId) -> Vec<u8> {
        let mut bytes = Vec::new();
        self.out.retain(|action| match action {
            SessionAction::Send { conn: to, bytes: more } if *to == conn => {
                bytes.extend_from_slice(more);
                false
            }
            _ => true,
        });
        bytes
    }

    /// Takes all other actions.
    pub fn asked(&mut self) -> Vec<SessionAction> {
        let sends = |action: &mut SessionAction| !matches!(action, SessionAction::Send { .. });
        self.out.extract_if(.., sends).collect()
    }

    pub(crate) fn asked_one(&mut self) -> SessionAction {
        let mut asked = self.asked();
        assert_eq!(asked.len(), 1, "{asked:?}");
        asked.remove(0)
    }

    /// The id and the content of the only request, a commit.
    pub(crate) fn asked_commit(&mut self) -> (u64, ForwardedCommit) {
        match self.asked_one() {
            SessionAction::Ask { id, ask: RequestToMaster::Commit(commit) } => {
                (id, (*commit).clone())
            }
            other => panic!("{other:?}"),
        }
    }

    /// The id of the only request, for oids.
    pub(crate) fn oids_id(&mut self) -> u64 {
        match self.asked_one() {
            SessionAction::Ask { id, ask: RequestToMaster::NewOids { .. } } => id,
            other => panic!("{other:?}"),
        }
    }

    pub(crate) fn sync_id(&mut self) -> u64 {
        match self.asked_one() {
            SessionAction::Ask { id, ask: RequestToMaster::Sync } => id,
            other => panic!("{other:?}"),
        }
    }

    /// The request id and the commit id of the only request, a commit.
    pub fn commit_id(&mut self) -> (u64, CommitId) {
        match self.asked_one() {
            SessionAction::Ask { id, ask: RequestToMaster::Commit(commit) } => {
                (id, commit.commit_id)
            }
            other => panic!("{other:?}"),
        }
    }

    /// Grants the turn if a session asks for one.
    pub(crate) fn give_turn(&mut self) {
        if let [SessionAction::Ask { id, ask: RequestToMaster::Turn(_) }] = self.asked()[..] {
            self.turn(id, self.store.applied.0);
        }
    }

    /// `seq` 0: there is no root, and no other client creates one.
    pub(crate) fn first_root(&mut self, id: u64, seq: u64) {
        self.sessions.on_first_root_answer(id, Seq(seq), self.now, &self.store, &mut self.out);
    }

    pub fn turn(&mut self, id: u64, seq: u64) {
        let grant =
            TurnGrant { seq: Seq(seq), tail: None, is_declined: false, is_for_transfer: false };
        self.sessions.on_turn_granted(id, &grant, self.now, &self.store, &mut self.out);
    }

    /// Answers syncs with the newest position until none is out.
    pub fn sync_all(&mut self) {
        while let Some(at) = self.out.iter().position(|action| {
            matches!(action, SessionAction::Ask { ask: RequestToMaster::Sync, .. })
        }) {
            let SessionAction::Ask { id, .. } = self.out.remove(at) else { unreachable!() };
            self.synced(id, self.store.applied.0);
        }
    }

    /// Sends loads of which some are of missing objects, and lets them finish.
    pub(crate) fn send_and_confirm(&mut self, conn: ConnId, bytes: &[u8]) {
        self.send(conn, bytes);
        self.sync_all();
        while self.sessions.has_queued_work() {
            self.run_queued_work();
            self.sync_all();
        }
    }

    pub(crate) fn closed_for(&mut self) -> CloseReason {
        match self.asked_one() {
            SessionAction::Close { reason, .. } => reason,
            other => panic!("{other:?}"),
        }
    }

    pub fn later(&mut self, ms: u64) {
        self.now.mono_us += ms * 1000;
        self.sessions.tick(self.now, &mut self.out);
    }
}

/// A master that accepts everything at once.
pub fn serve(node: &mut Node) {
    let mut next = 40
        + node
            .sessions
            .unused_oids_by_session()
            .iter()
            .map(|(_, oids)| oids.len() as u64)
            .sum::<u64>();
    next += u64::from(node.store.records.contains_key(&Oid(40)));
    while let asked = node.asked()
        && !asked.is_empty()
    {
        for action in asked {
            match action {
                SessionAction::Ask { id, ask: RequestToMaster::Sync } => {
                    node.synced(id, node.store.applied.0)
                }
                SessionAction::Ask { id, ask: RequestToMaster::Commit(commit) } => {
                    let records = commit.records.iter().map(|(oid, it)| (oid.0, it.clone()));
                    node.apply(&records.collect::<Vec<_>>(), commit.commit_id);
                    node.committed(id, node.store.applied.0);
                }
                SessionAction::Ask { id, ask: RequestToMaster::NewOids { count, .. } } => {
                    let oids: Vec<_> = (next..next + u64::from(count)).map(Oid).collect();
                    next += u64::from(count);
                    node.sessions.on_oids_granted(id, &oids, node.now, &node.store, &mut node.out);
                }
                SessionAction::Ask { ask: RequestToMaster::Pack, .. } => {}
                SessionAction::Ask { id, ask: RequestToMaster::FirstRoot { .. } } => {
                    node.first_root(id, 0)
                }
                other => panic!("{other:?}"),
            }
        }
    }
}
