//! Tests `CommitChecker` by example, and then together with sessions and oids: clients move money between objects, on
//! two nodes that lag behind the master, in random orders.

use std::assert_matches;
use std::collections::BTreeMap;

use bytes::Bytes;
use roaring::RoaringTreemap;

use crate::durus::oids::FileOidBounds;
use crate::durus::*;
use crate::shelf::{self, ShelfError};
use crate::types::{BootId, CommitId, ConnId, Epoch, Generation, NodeId, Now, Oid, Seq};

const S1: SessionKey =
    SessionKey { host: crate::durus::SessionHost::Node(NodeId(1)), conn_number: 1 };
const BOOT: BootId = BootId(3);

fn id(count: u64) -> CommitId {
    CommitId::new(BOOT, count)
}

fn record(oid: u64, value: i64, references: &[u64]) -> (Oid, Bytes) {
    let mut bytes = oid.to_be_bytes().to_vec();
    bytes.extend(8u32.to_be_bytes());
    bytes.extend(value.to_be_bytes());
    references.iter().for_each(|oid| bytes.extend(oid.to_be_bytes()));
    (Oid(oid), bytes.into())
}

fn value(record: &[u8]) -> i64 {
    i64::from_be_bytes(record[12..20].try_into().unwrap())
}

fn set(oids: &[u64]) -> RoaringTreemap {
    oids.iter().copied().collect()
}

/// Oids 0 to 9 exist.
fn exists(oid: Oid) -> bool {
    oid.0 < 10
}

/// These objects refer to nothing.
fn stored(oid: Oid) -> Result<Option<Bytes>, ShelfError> {
    Ok(exists(oid).then(|| record(oid.0, 0, &[]).1))
}

/// Seq 101 changed object 1, 102 changed 2 (both committed), and 103 changed 3 (not committed yet).
fn checker() -> CommitChecker {
    let mut checker = CommitChecker::new(Seq(100));
    for n in 1..=3 {
        checker.record_transaction(Seq(100 + n), id(n), &[Oid(n)]);
    }
    checker
}

struct Asked {
    commit_id: CommitId,
    base: u64,
    ahead: Option<u64>,
    records: Vec<(Oid, Bytes)>,
    touched: Option<RoaringTreemap>,
}

fn ask(base: u64, oids: &[u64]) -> Asked {
    let records = oids.iter().map(|oid| record(*oid, 0, &[])).collect();
    Asked { commit_id: id(1000 + base), base, ahead: None, records, touched: None }
}

fn judge_on(
    checker: &mut CommitChecker,
    ask: &Asked,
    context: &CommitContext<'_>,
) -> CommitVerdict {
    let request = CommitRequest {
        commit_id: ask.commit_id,
        session: S1,
        client_synced_seq: Seq(ask.base),
        known_uncommitted_seq: ask.ahead.map(Seq),
        records: &ask.records,
        read_set: ask.touched.as_ref(),
    };
    checker.check_commit(&request, context).unwrap()
}

fn judge(checker: &mut CommitChecker, ask: &Asked) -> CommitVerdict {
    let mut pool = OidPool::default();
    pool.register_host_oids(S1.host, BOOT, &[(1, vec![Oid(20)]), (2, vec![Oid(21)])], &exists);
    let acknowledgeable_seq = Seq(102);
    let context = CommitContext {
        last_restore_seq: Seq(0),
        oids_restore_revives: None,
        acknowledgeable_seq,
        object_exists: &exists,
        oid_pool: &pool,
        oids_pack_will_drop: None,
        read_committed_record: &stored,
    };
    judge_on(checker, ask, &context)
}

fn is_conflict(verdict: &CommitVerdict) -> bool {
    matches!(verdict, CommitVerdict::Conflict { .. })
}

#[test]
fn a_commit_with_the_newest_base_needs_no_read_set() {
    assert_eq!(judge(&mut checker(), &ask(103, &[1, 2, 3, 20, 0])), CommitVerdict::Accept);
}

#[test]
fn a_write_conflicts_with_later_changes_committed_or_not() {
    assert!(is_conflict(&judge(&mut checker(), &ask(101, &[5, 2]))));
    assert!(is_conflict(&judge(&mut checker(), &ask(102, &[3]))));
}

#[test]
fn a_read_conflicts_only_with_later_changes_of_the_same_object() {
    let mut read = ask(102, &[5]);
    assert_eq!(judge(&mut checker(), &read), CommitVerdict::SendTouched);
    read.touched = Some(set(&[1, 2, 5]));
    assert_eq!(judge(&mut checker(), &read), CommitVerdict::Accept);
    read.touched = Some(set(&[3, 5]));
    assert!(is_conflict(&judge(&mut checker(), &read)));
}

#[test]
fn a_repeated_commit_is_recognised_by_its_id() {
    let mut checker = checker();
    let again = |count| Asked { commit_id: id(count), ..ask(100, &[count]) };
    assert_eq!(judge(&mut checker, &again(2)), CommitVerdict::AlreadyCommitted(Seq(102)));
    assert_eq!(judge(&mut checker, &again(3)), CommitVerdict::InFlight(Seq(103)));
    checker.forget_transactions_after(Seq(102));
    assert_eq!((checker.last(), checker.seq_of_commit(id(3))), (Seq(102), None));
    let mut again = again(3);
    again.base = 102;
    assert_eq!(judge(&mut checker, &again), CommitVerdict::Accept);
    checker.record_transaction(Seq(103), CommitId::NONE, &[]);
    assert_eq!(judge(&mut checker, &again), CommitVerdict::Accept);
}

#[test]
fn a_change_of_a_stateless_object_conflicts_with_every_commit_but_its_creation_does_not() {
    let mut checker = checker();
    let store = |checker: &mut CommitChecker, seq, oid| {
        checker.record_transaction(Seq(seq), id(seq), &[Oid(oid)]);
        checker.record_stateless_write(Oid(oid), exists(Oid(oid)));
    };
    let unrelated =
        |base, count| Asked { commit_id: id(count), touched: Some(set(&[5])), ..ask(base, &[5]) };
    store(&mut checker, 104, 50);
    assert_eq!(judge(&mut checker, &unrelated(103, 900)), CommitVerdict::Accept);
    // Another node may show the new object already, although this one does not.
    store(&mut checker, 105, 50);
    assert!(is_conflict(&judge(&mut checker, &unrelated(104, 901))));
    assert_eq!(judge(&mut checker, &unrelated(105, 902)), CommitVerdict::Accept);
    checker.forget_transactions_after(Seq(104));
    assert_eq!(judge(&mut checker, &unrelated(104, 903)), CommitVerdict::Accept);
    store(&mut checker, 105, 7);
    assert!(is_conflict(&judge(&mut checker, &unrelated(104, 904))));
    assert_eq!(
        judge(&mut checker, &Asked { ahead: Some(105), ..unrelated(104, 905) }),
        CommitVerdict::Accept
    );
}

#[test]
fn a_conflict_is_final() {
    let mut checker = checker();
    let asked = ask(102, &[3]);
    assert!(is_conflict(&judge(&mut checker, &asked)));
    // The transaction that it conflicted with is gone, but the client may have been told of the conflict.
    checker.forget_transactions_after(Seq(102));
    assert!(is_conflict(&judge(&mut checker, &asked)));
    assert_eq!(judge(&mut checker, &Asked { commit_id: id(55), ..asked }), CommitVerdict::Accept);
}

#[test]
fn an_unknown_outcome_is_reported_as_such() {
    let CommitVerdict::Refused(why) = judge(&mut checker(), &ask(99, &[5])) else { panic!() };
    assert!(why.contains("outcome unknown"), "{why}");
    let CommitVerdict::Refused(why) = judge(&mut checker(), &ask(104, &[5])) else { panic!() };
    assert!(why.contains("the chain ends at 103"), "{why}");
    let mut jumped = checker();
    jumped.reset_to_seq(Seq(500));
    assert_matches!(judge(&mut jumped, &ask(103, &[5])), CommitVerdict::Refused(_));
}

#[test]
fn the_window_of_changes_is_bounded_and_a_base_before_it_conflicts() {
    let mut checker = CommitChecker::new(Seq(0));
    let many: Vec<Oid> = (1000..401_000).map(Oid).collect();
    for seq in 1..=4 {
        checker.record_transaction(Seq(seq), id(seq), &many);
    }
    let quiet = |base| Asked { touched: Some(set(&[5])), ..ask(base, &[5]) };
    assert_eq!(judge(&mut checker, &quiet(2)), CommitVerdict::Accept);
    assert!(is_conflict(&judge(&mut checker, &quiet(1))));
    let own = Asked { commit_id: id(1), ..quiet(0) };
    assert_eq!(judge(&mut checker, &own), CommitVerdict::AlreadyCommitted(Seq(1)));
}

#[test]
fn oids_of_other_sessions_and_unknown_oids_are_refused() {
    for (oid, why) in [(21, "held by another session"), (22, "never given out")] {
        let CommitVerdict::Refused(said) = judge(&mut checker(), &ask(103, &[5, oid])) else {
            panic!()
        };
        assert!(said.contains(why), "{said}");
    }
}

#[test]
fn the_master_checks_records_itself() {
    let mut twice = ask(103, &[5, 5]);
    assert_matches!(judge(&mut checker(), &twice), CommitVerdict::Refused(_));
    twice.records = vec![(Oid(5), record(6, 0, &[]).1)];
    assert_matches!(judge(&mut checker(), &twice), CommitVerdict::Refused(_));
    twice.records = vec![];
    assert_matches!(judge(&mut checker(), &twice), CommitVerdict::Refused(_));
}

#[test]
fn removed_objects_cannot_be_used_again() {
    // The base has 0 to 5, and holes at 6 and 7; 6 to 9 were stored later. 10 to 29 were given out; S1 holds 12, and
    // another session holds 13.
    let base = FileOidBounds {
        base_holes: Some(set(&[6, 7])),
        base_oids_end: Oid(8),
        file_oids_end: Oid(8),
        removals: Removals::default(),
    };
    let mut pool = OidPool::new(base, Oid(40));
    pool.add_block(Oid(30), Oid(40));
    pool.register_host_oids(S1.host, BOOT, &[(1, vec![Oid(12)]), (2, vec![Oid(13)])], &exists);
    let dead = set(&[4, 7]);
    let acknowledgeable_seq = Seq(103);
    let context = CommitContext {
        last_restore_seq: Seq(0),
        oids_restore_revives: None,
        acknowledgeable_seq,
        object_exists: &exists,
        oid_pool: &pool,
        oids_pack_will_drop: None,
        read_committed_record: &stored,
    };
    let during = CommitContext { oids_pack_will_drop: Some(&dead), ..context };
    let refers = |base, oids: &[u64]| Asked { records: vec![record(5, 0, oids)], ..ask(base, &[]) };
    let gone = |verdict| match verdict {
        CommitVerdict::Conflict { dead, .. } => dead.iter().map(|oid| oid.0).collect::<Vec<_>>(),
        other => panic!("{other:?}"),
    };
    assert_eq!(gone(judge_on(&mut checker(), &refers(103, &[1, 7, 4]), &during)), [4, 7]);
    assert_eq!(gone(judge_on(&mut checker(), &ask(103, &[7]), &during)), [7]);
    assert_eq!(judge_on(&mut checker(), &refers(103, &[1, 2]), &during), CommitVerdict::Accept);
    // After the pack. 6 and 7 exist again; the object of another session's oid does not exist yet.
    assert_eq!(
        gone(judge_on(&mut checker(), &refers(102, &[1, 10, 13, 6, 12]), &context)),
        [10, 13]
    );
    assert_eq!(gone(judge_on(&mut checker(), &ask(102, &[14]), &context)), [14]);
    // The same for clients that were told of the removal: stock Durus would store a reference to a missing object.
    assert_eq!(gone(judge_on(&mut checker(), &refers(103, &[10]), &context)), [10]);
    assert_eq!(gone(judge_on(&mut checker(), &ask(103, &[14]), &context)), [14]);
    // Accepted: references to what this commit stores, to oids of this session, and to oids that were never given out
    // (stock Durus accepts these).
    let mut both = refers(103, &[12]);
    both.records.push(record(12, 0, &[12, 5]));
    assert_eq!(judge_on(&mut checker(), &both, &context), CommitVerdict::Accept);
    assert_eq!(
        judge_on(&mut checker(), &refers(103, &[12, 35, 99]), &context),
        CommitVerdict::Accept
    );
    assert_matches!(
        judge_on(&mut checker(), &ask(103, &[35]), &context),
        CommitVerdict::Refused(_)
    );
}

/// Regression: until its restart, the master knew what the last pack had dropped, but
/// nothing of the packs before.
#[test]
fn an_old_reference_to_a_missing_object_is_accepted() {
    let base = FileOidBounds {
        base_holes: Some(set(&[10, 11])),
        base_oids_end: Oid(12),
        file_oids_end: Oid(12),
        removals: Removals::default(),
    };
    let pool = OidPool::new(base, Oid(12));
    let before = |oid: Oid| Ok((oid.0 == 5).then(|| record(5, 0, &[1, 10]).1));
    let context = CommitContext {
        last_restore_seq: Seq(0),
        oids_restore_revives: None,
        acknowledgeable_seq: Seq(103),
        object_exists: &exists,
        oid_pool: &pool,
        oids_pack_will_drop: None,
        read_committed_record: &before,
    };
    let refers =
        |oid: u64, to: &[u64]| Asked { records: vec![record(oid, 1, to)], ..ask(103, &[]) };
    assert_eq!(judge_on(&mut checker(), &refers(5, &[10, 1]), &context), CommitVerdict::Accept);
    assert!(is_conflict(&judge_on(&mut checker(), &refers(5, &[10, 11]), &context)));
    assert!(is_conflict(&judge_on(&mut checker(), &refers(6, &[10]), &context)));
    // If the offset map could not be read, each object is looked up.
    let pool = OidPool::new(
        FileOidBounds {
            base_holes: None,
            base_oids_end: Oid(12),
            file_oids_end: Oid(12),
            removals: Removals::default(),
        },
        Oid(12),
    );
    let context = CommitContext { oid_pool: &pool, ..context };
    assert_eq!(judge_on(&mut checker(), &refers(6, &[1, 9]), &context), CommitVerdict::Accept);
    assert!(is_conflict(&judge_on(&mut checker(), &refers(6, &[10]), &context)));
}

// ---- sessions, checker and oids together ----

const ACCOUNTS: u64 = 6;
const EACH: i64 = 100;
/// Oid of the first client's journal; those of the others follow.
const JOURNAL: u64 = ACCOUNTS;

/// Knuth's generator: good enough for random orders, and the same on every machine.
struct Lcg(u64);

impl Lcg {
    fn below(&mut self, n: u64) -> u64 {
        self.0 = self.0.wrapping_mul(6364136223846793005).wrapping_add(1442695040888963407);
        (self.0 >> 33) % n
    }
}

/// One transaction, as the master appended it.
type Appended = (CommitId, Vec<(Oid, Bytes)>);

struct Member {
    sessions: Sessions,
    records: BTreeMap<Oid, Bytes>,
    applied: Seq,
    out: Vec<SessionAction>,
}

/// The state that a member shows, and the transactions that its file contains beyond that.
struct Shown<'a>(&'a BTreeMap<Oid, Bytes>, Seq, &'a [Appended]);

impl CommittedStateView for Shown<'_> {
    fn load(&self, oid: Oid) -> Result<Option<Bytes>, ReadError> {
        Ok(self.0.get(&oid).cloned())
    }
    fn load_as_of_seq(&self, _: Oid, _: Seq) -> Result<Option<Option<Bytes>>, ReadError> {
        panic!("no load takes more than one share")
    }
    fn load_removals_since(&self, _: ClientPosition) -> Result<Option<Bytes>, ReadError> {
        Ok(None)
    }

    fn visible_seq(&self) -> Seq {
        self.1
    }
    fn acknowledgeable_seq(&self) -> Seq {
        self.1
    }
    fn has_root(&self) -> bool {
        true
    }
    fn uncommitted_tail(&self) -> Option<UncommittedTail> {
        let Shown(_, Seq(applied), ahead) = *self;
        let oids = ahead.iter().flat_map(|(_, records)| records.iter().map(|(oid, _)| oid.0));
        let seq = Seq(applied + ahead.len() as u64);
        (!ahead.is_empty()).then(|| UncommittedTail { epoch: Epoch(1), seq, oids: oids.collect() })
    }
}

/// A client with a cache, like a Durus connection.
#[derive(Default)]
struct Client {
    member: usize,
    cache: BTreeMap<u64, i64>,
    moved: u64,
    conflicts: u64,
}

struct Bank {
    chain: Vec<Appended>,
    committed: Seq,
    checker: CommitChecker,
    pool: OidPool,
    members: Vec<Member>,
    clients: Vec<Client>,
    random: Lcg,
}

impl Bank {
    fn new(seed: u64) -> Bank {
        let records: Vec<_> = (0..ACCOUNTS + 4).map(|oid| record(oid, EACH, &[])).collect();
        let members = (0..2).map(|n| Member {
            sessions: Sessions::new(Limits::default(), BootId(n + 1), Seq(1), Generation(1)),
            records: records.iter().cloned().collect(),
            applied: Seq(1),
            out: Vec::new(),
        });
        let clients = (0..4).map(|n| Client { member: n % 2, ..Client::default() });
        let mut bank = Bank {
            chain: vec![(CommitId::NONE, records.clone())],
            committed: Seq(1),
            checker: CommitChecker::new(Seq(1)),
            pool: OidPool::default(),
            members: members.collect(),
            clients: clients.collect(),
            random: Lcg(seed),
        };
        for conn in 0..4 {
            let member = &mut bank.members[conn % 2];
            member.sessions.on_client_connected(
                ConnId(conn as u64),
                Default::default(),
                Now::default(),
                &mut member.out,
            );
            bank.settle(conn);
        }
        bank
    }

    /// A member shows one more transaction, if it is committed.
    fn apply(&mut self, member: usize) {
        let member = &mut self.members[member];
        if member.applied < self.committed {
            member.applied = member.applied.next();
            let (commit_id, records) = &self.chain[member.applied.0 as usize - 1];
            member.records.extend(records.iter().cloned());
            let oids: Vec<Oid> = records.iter().map(|(oid, _)| *oid).collect();
            member.sessions.on_transaction_visible(member.applied, &oids, *commit_id);
            let shown = Shown(&member.records, member.applied, &[]);
            member.sessions.wake_waiters(Now::default(), &shown, &mut member.out);
        }
    }

    /// Answers one request as the master.
    fn serve(&mut self, member: usize, action: SessionAction) {
        let now = Now::default();
        let mut out = Vec::new();
        let asking = &mut self.members[member];
        let shown = Shown(&asking.records, asking.applied, &[]);
        match action {
            SessionAction::Ask { id, ask: RequestToMaster::Sync } => {
                asking.sessions.on_sync_answer(id, self.committed, now, &shown, &mut out);
            }
            SessionAction::Ask { id, ask: RequestToMaster::Commit(commit) } => {
                let ForwardedCommit {
                    commit_id,
                    session,
                    client_synced_seq,
                    uncommitted_tip_seen,
                    records,
                    read_set,
                    ..
                } = (*commit).clone();
                let request = CommitRequest {
                    commit_id,
                    session: SessionKey {
                        host: crate::durus::SessionHost::Node(NodeId(member as u64 + 1)),
                        conn_number: session,
                    },
                    client_synced_seq,
                    known_uncommitted_seq: uncommitted_tip_seen.map(|(_, seq)| seq),
                    records: &records,
                    read_set: read_set.as_ref(),
                };
                let exists = |oid: Oid| oid.0 < ACCOUNTS + 4;
                let context = CommitContext {
                    last_restore_seq: Seq(0),
                    oids_restore_revives: None,
                    acknowledgeable_seq: self.committed,
                    object_exists: &exists,
                    oid_pool: &self.pool,
                    oids_pack_will_drop: None,
                    read_committed_record: &stored,
                };
                match self.checker.check_commit(&request, &context).unwrap() {
                    CommitVerdict::Accept => {
                        let oids: Vec<Oid> = records.iter().map(|(oid, _)| *oid).collect();
                        self.chain.push((commit_id, records.to_vec()));
                        self.checker.record_transaction(
                            Seq(self.chain.len() as u64),
                            commit_id,
                            &oids,
                        );
                        // The answer is lost: the request is sent again.
                    }
                    CommitVerdict::InFlight(seq) | CommitVerdict::AlreadyCommitted(seq) => {
                        asking.sessions.on_committed_answer(id, seq, now, &shown, &mut out);
                    }
                    CommitVerdict::Conflict { dead, changed_by, .. } => {
                        asking
                            .sessions
                            .on_conflict_answer(id, &dead, changed_by, now, &shown, &mut out);
                    }
                    CommitVerdict::SendTouched => {
                        asking.sessions.resend_commit_with_read_set(id, &mut out)
                    }
                    other @ (CommitVerdict::Refused(_) | CommitVerdict::NoSpace) => {
                        panic!("{other:?}")
                    }
                }
            }
            // Granted at once: delaying the commits of others does not change which commits are accepted.
            SessionAction::Ask { id, ask: RequestToMaster::Turn(_) } => {
                let grant = TurnGrant {
                    seq: Seq(self.chain.len() as u64),
                    tail: shown.uncommitted_tail(),
                    is_declined: false,
                    is_for_transfer: false,
                };
                asking.sessions.on_turn_granted(id, &grant, now, &shown, &mut out);
            }
            SessionAction::Release { .. } => {}
            other => panic!("{other:?}"),
        }
        self.members[member].out.extend(out);
    }

    /// Runs the members until the client's request is answered, and returns what the client was sent.
    fn settle(&mut self, client: usize) -> Vec<u8> {
        let (member, conn) = (self.clients[client].member, ConnId(client as u64));
        let mut sent = Vec::new();
        for _ in 0..20 {
            let mut requests = Vec::new();
            for action in std::mem::take(&mut self.members[member].out) {
                match action {
                    SessionAction::Send { conn: to, bytes } => {
                        assert_eq!(to, conn, "no other client has a request");
                        sent.extend(bytes);
                    }
                    request => requests.push(request),
                }
            }
            for request in requests {
                let copies = if matches!(
                    request,
                    SessionAction::Ask { ask: RequestToMaster::Commit(_), .. }
                ) {
                    2
                } else {
                    1
                };
                for _ in 0..copies {
                    self.serve(member, request.clone());
                }
            }
            // Everything in the chain is committed, and the member shows one more transaction.
            self.committed = Seq(self.chain.len() as u64);
            self.apply(member);
        }
        sent
    }

    fn ask(&mut self, client: usize, bytes: &[u8]) -> Vec<u8> {
        let member = &mut self.members[self.clients[client].member];
        // The member's file contains some transactions that it does not show yet.
        let appended = &self.chain[member.applied.0 as usize..];
        let ahead = self.random.below(appended.len() as u64 + 1) as usize;
        let shown = Shown(&member.records, member.applied, &appended[..ahead]);
        let conn = ConnId(client as u64);
        member.sessions.on_client_data(conn, bytes, Now::default(), &shown, &mut member.out);
        self.settle(client)
    }

    /// Removes the objects from the client's cache that the answer to `S` or `C` names.
    fn forget(&mut self, client: usize, told: &[u8]) -> Vec<u64> {
        let oids: Vec<u64> =
            told[4..].as_chunks().0.iter().map(|oid| u64::from_be_bytes(*oid)).collect();
        assert_eq!(u32::from_be_bytes(told[..4].try_into().unwrap()) as usize, oids.len());
        self.clients[client].cache.retain(|oid, _| !oids.contains(oid));
        oids
    }

    fn sync(&mut self, client: usize) {
        let told = self.ask(client, b"S");
        self.forget(client, &told);
    }

    /// The balance, cached or loaded; None if it is invalid.
    fn balance(&mut self, client: usize, oid: u64) -> Option<i64> {
        if let Some(balance) = self.clients[client].cache.get(&oid) {
            return Some(*balance);
        }
        let answer = self.ask(client, &[&b"L"[..], &oid.to_be_bytes()].concat());
        if answer == b"I" {
            return None;
        }
        let balance = value(&answer[5..]);
        self.clients[client].cache.insert(oid, balance);
        Some(balance)
    }

    /// One transaction: reads all accounts and moves an amount. Other clients may commit in between.
    fn move_money(&mut self, client: usize, depth: u32) {
        let mut balances = Vec::new();
        for oid in 0..ACCOUNTS {
            let Some(balance) = self.balance(client, oid) else { return self.sync(client) };
            balances.push(balance);
            self.interfere(client, depth);
        }
        assert_eq!(balances.iter().sum::<i64>(), EACH * ACCOUNTS as i64, "one state");
        let (from, to) = (self.random.below(ACCOUNTS), self.random.below(ACCOUNTS));
        if from == to {
            return;
        }
        let told = self.ask(client, b"C");
        self.interfere(client, depth);
        if !self.forget(client, &told).is_empty() {
            self.clients[client].conflicts += 1;
            assert_eq!(self.ask(client, &[0; 4]), b"");
            return;
        }
        let (less, more) = (balances[from as usize] - 1, balances[to as usize] + 1);
        let changed = match self.random.below(3) {
            // Stores a value that it has read, with a reference to its account. No other client changes this object.
            0 => vec![record(JOURNAL + client as u64, less + 1, &[from])],
            _ => vec![record(from, less, &[]), record(to, more, &[])],
        };
        let mut data = Vec::new();
        for (oid, record) in &changed {
            data.extend((8 + record.len() as u32).to_be_bytes());
            data.extend(oid.0.to_be_bytes());
            data.extend(&record[..]);
        }
        match &self.ask(client, &[&(data.len() as u32).to_be_bytes()[..], &data].concat())[..] {
            b"O" => {
                let cached = changed.iter().map(|(oid, record)| (oid.0, value(record)));
                self.clients[client].cache.extend(cached);
                self.clients[client].moved += 1;
            }
            b"I" => {
                self.clients[client].conflicts += 1;
                self.sync(client);
            }
            other => panic!("{other:?}"),
        }
    }

    /// Each journal entry must be true at its place in the chain.
    fn check_journals(&self) {
        let mut state = BTreeMap::new();
        for (_, records) in &self.chain {
            for (oid, record) in records {
                if let Some(read) = shelf::refs(record).unwrap().next() {
                    assert_eq!(value(record), state[&read], "{read} as it was then");
                }
                state.insert(*oid, value(record));
            }
        }
    }

    fn interfere(&mut self, client: usize, depth: u32) {
        if depth < 2 && self.random.below(12) == 0 {
            let other = self.random.below(4) as usize;
            if other != client && depth == 0 {
                self.move_money(other, 2);
            }
        }
        let member = self.random.below(2) as usize;
        self.apply(member);
    }
}

#[test]
fn no_money_is_lost_or_seen_twice() {
    for seed in 0..60 {
        let mut bank = Bank::new(seed);
        for _ in 0..40 {
            let client = bank.random.below(4) as usize;
            bank.move_money(client, 0);
        }
        let moved: u64 = bank.clients.iter().map(|client| client.moved).sum();
        let conflicts: u64 = bank.clients.iter().map(|client| client.conflicts).sum();
        assert_eq!(moved, bank.chain.len() as u64 - 1, "seed {seed}: every O is one transaction");
        bank.check_journals();
        assert!(moved > 5 && conflicts > 0, "seed {seed}: {moved} moved, {conflicts} conflicts");
    }
}
