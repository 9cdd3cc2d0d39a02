//! A valid history, and a violation of each rule, which the judge must name.

use std::collections::BTreeMap;

use super::{
    Commit, Event, History, HistoryStats, LocalReads, NEVER, ObjectVersionStamp, Oid, Outcome,
    Rule, Session, SessionEventKind, Step, Tag, check,
};
use crate::parse::Object;

const ROOT: Oid = 0;
const X: Oid = 1;
const Y: Oid = 2;
const SETUP: Tag = tag(0);

const fn tag(n: u128) -> Tag {
    n.to_be_bytes()
}

/// An object of these tests. Its data is the tag and the count.
fn object(of: Tag, count: u8, refs: &[Oid]) -> Object {
    Object { data: [&of[..], &[count]].concat(), refs: refs.to_vec() }
}

fn mark(data: &[u8]) -> Option<ObjectVersionStamp> {
    let tag = data.get(..16)?.try_into().ok()?;
    Some(ObjectVersionStamp { tag, count: u64::from(data[16]) })
}

fn event(asked: u64, answered: u64, what: SessionEventKind) -> Event {
    Event { asked, answered, what }
}

fn loaded(at: u64, oid: Oid, of: Tag) -> Event {
    event(at, at + 1, SessionEventKind::Loaded { oid, tag: Some(of) })
}

fn synced(at: u64, invalid: &[Oid]) -> Event {
    event(at, at + 1, SessionEventKind::Synced { invalid: invalid.to_vec() })
}

fn commit(at: u64, answered: u64, of: Tag, reads: &[(Oid, Tag)], outcome: Outcome) -> Event {
    let writes = vec![X];
    event(
        at,
        answered,
        SessionEventKind::Commit(Commit { tag: of, reads: reads.to_vec(), writes, outcome }),
    )
}

/// The root refers to X and Y. Session 0 changes X with tag 1. Then session 1 syncs, sees that, and changes X with tag
/// 2.
struct Sample {
    transactions: Vec<(u64, Vec<(Oid, Object)>)>,
    /// The base of each pack, and the index of the transaction before which it comes.
    packs: Vec<(usize, BTreeMap<Oid, Object>)>,
    sessions: Vec<Vec<Event>>,
    /// By the number of the session.
    local_reads: BTreeMap<usize, LocalReads>,
}

fn initial() -> BTreeMap<Oid, Object> {
    let objects =
        [(ROOT, object(SETUP, 0, &[X, Y])), (X, object(SETUP, 1, &[])), (Y, object(SETUP, 1, &[]))];
    objects.into()
}

fn sample() -> Sample {
    let x = |of, count| vec![(X, object(of, count, &[]))];
    let begun = |at| event(at, at + 1, SessionEventKind::Begun { invalid: vec![] });
    Sample {
        transactions: vec![(1, vec![]), (2, x(tag(1), 2)), (3, x(tag(2), 3))],
        packs: vec![],
        local_reads: BTreeMap::new(),
        sessions: vec![
            vec![
                loaded(10, X, SETUP),
                begun(12),
                commit(14, 16, tag(1), &[(X, SETUP)], Outcome::Acknowledged),
            ],
            vec![
                loaded(11, X, SETUP),
                synced(20, &[X]),
                loaded(22, X, tag(1)),
                loaded(24, Y, SETUP),
                begun(26),
                commit(28, 30, tag(2), &[(X, tag(1)), (Y, SETUP)], Outcome::Acknowledged),
            ],
        ],
    }
}

impl Sample {
    fn judge(&self) -> Result<HistoryStats, Rule> {
        let mut order = Vec::new();
        for (place, (seq, objects)) in self.transactions.iter().enumerate() {
            for (generation, (_, base)) in
                self.packs.iter().enumerate().filter(|(_, pack)| pack.0 == place)
            {
                let generation = generation as u64 + 2;
                order.push(Step::Pack { generation, base, switch: Some(*seq) });
            }
            order.push(Step::Transaction { seq: *seq, objects });
        }
        let session = |(n, events): (usize, &Vec<Event>)| Session {
            name: format!("s{n}"),
            events: events.clone(),
            elsewhere: false,
            local_reads: self.local_reads.get(&n).copied(),
        };
        let sessions = self.sessions.iter().enumerate().map(session).collect();
        let judged =
            check(&History { initial: initial(), order, sessions, mark, abandoned: false });
        judged.map_err(|violation| {
            println!("{violation}");
            violation.rule
        })
    }

    fn commit(&mut self, session: usize) -> &mut Commit {
        let events = self.sessions[session].iter_mut();
        let found = events.rev().find_map(|event| match &mut event.what {
            SessionEventKind::Commit(commit) => Some(commit),
            _ => None,
        });
        found.expect("the session has a commit")
    }
}

fn broken_by(change: impl FnOnce(&mut Sample)) -> Rule {
    let mut sample = sample();
    change(&mut sample);
    sample.judge().expect_err("an invalid history passed")
}

#[test]
fn valid_history_passes() {
    let wanted = HistoryStats {
        transactions: 3,
        acknowledged: 2,
        loads: 4,
        syncs: 1,
        ..HistoryStats::default()
    };
    assert_eq!(sample().judge(), Ok(wanted));
}

#[test]
fn commit_with_an_unknown_outcome_may_be_stored_or_not() {
    let mut found = sample();
    found.commit(1).outcome = Outcome::Unknown;
    assert_eq!(found.judge().unwrap().unknown_found, 1);
    let mut absent = found;
    absent.transactions.pop();
    assert_eq!(absent.judge().unwrap().unknown_absent, 1);
    absent.commit(1).outcome = Outcome::Conflict;
    let judged = absent.judge().unwrap();
    assert_eq!((judged.conflicts, judged.needless_conflicts), (1, 1));
    absent.commit(1).outcome = Outcome::GivenUp;
    assert_eq!(absent.judge().unwrap().given_up, 1);
}

/// Session 0 is refused because session 1 has changed X, which it had read. In the test above, nobody had.
#[test]
fn justified_conflict_is_not_counted_as_needless() {
    let mut needed = sample();
    needed.sessions[0].push(commit(40, 41, tag(9), &[(X, tag(1))], Outcome::Conflict));
    let judged = needed.judge().unwrap();
    assert_eq!((judged.conflicts, judged.needless_conflicts), (1, 0));
}

#[test]
fn one_order() {
    let swapped = broken_by(|sample| sample.transactions[0].0 = 2);
    assert_eq!(swapped, Rule::OneOrder);
}

#[test]
fn exactly_once() {
    let stored_twice = broken_by(|sample| {
        let again = sample.transactions[1].1.clone();
        sample.transactions.push((4, again));
    });
    assert_eq!(stored_twice, Rule::ExactlyOnce);
    let sent_twice = broken_by(|sample| sample.commit(1).tag = tag(1));
    assert_eq!(sent_twice, Rule::ExactlyOnce);
}

#[test]
fn as_sent() {
    let nobodys = broken_by(|sample| sample.transactions[2].1[0].1 = object(tag(7), 3, &[]));
    assert_eq!(nobodys, Rule::AsSent);
    let a_part = broken_by(|sample| sample.commit(0).writes = vec![X, Y]);
    assert_eq!(a_part, Rule::AsSent);
    let more = broken_by(|sample| sample.transactions[1].1.push((Y, object(tag(1), 2, &[]))));
    assert_eq!(more, Rule::AsSent);
    let mixed = broken_by(|sample| sample.transactions[1].1.push((Y, object(tag(2), 2, &[]))));
    assert_eq!(mixed, Rule::AsSent);
}

#[test]
fn acked_is_durable() {
    let lost = broken_by(|sample| _ = sample.transactions.pop());
    assert_eq!(lost, Rule::AckedIsDurable);
}

#[test]
fn refused_is_absent() {
    let refused = broken_by(|sample| sample.commit(1).outcome = Outcome::Conflict);
    assert_eq!(refused, Rule::RefusedIsAbsent);
    let given_up = broken_by(|sample| sample.commit(1).outcome = Outcome::GivenUp);
    assert_eq!(given_up, Rule::RefusedIsAbsent);
}

/// Two transactions without common objects. The first was answered before the second was sent, but they are stored in
/// the other order.
#[test]
fn real_time() {
    let apart = |sample: &mut Sample| {
        sample.transactions[2].1 = vec![(Y, object(tag(2), 2, &[]))];
        sample.sessions[1] = vec![commit(28, 30, tag(2), &[], Outcome::Acknowledged)];
        sample.commit(1).writes = vec![Y];
        let (seq1, seq2) = (sample.transactions[1].0, sample.transactions[2].0);
        sample.transactions.swap(1, 2);
        (sample.transactions[1].0, sample.transactions[2].0) = (seq1, seq2);
    };
    assert_eq!(broken_by(apart), Rule::RealTime);
    let mut overlapping = sample();
    apart(&mut overlapping);
    overlapping.sessions[1][0].asked = 15;
    overlapping.judge().unwrap();
}

#[test]
fn stale_read() {
    // Y changes after session 1 has read it and before its commit, which does not write Y.
    let unseen = broken_by(|sample| {
        sample.transactions.insert(2, (3, vec![(Y, object(tag(3), 2, &[]))]));
        sample.transactions[3].0 = 4;
        sample.sessions.push(vec![commit(25, NEVER, tag(3), &[], Outcome::Unknown)]);
        sample.commit(2).writes = vec![Y];
    });
    assert_eq!(unseen, Rule::StaleRead);
}

#[test]
fn lost_update() {
    let lost = broken_by(|sample| sample.transactions[2].1[0].1 = object(tag(2), 2, &[]));
    assert_eq!(lost, Rule::LostUpdate);
}

#[test]
fn generation_equivalent() {
    let as_of = |of, count| {
        let mut base = initial();
        base.insert(X, object(of, count, &[]));
        base
    };
    let mut good = sample();
    good.packs.push((2, as_of(tag(1), 2)));
    assert_eq!(good.judge().unwrap().packs, 1);
    let old = broken_by(|sample| sample.packs.push((2, initial())));
    assert_eq!(old, Rule::GenerationEquivalent);
    let dropped = broken_by(|sample| {
        let mut base = as_of(tag(1), 2);
        base.remove(&Y);
        sample.packs.push((2, base));
    });
    assert_eq!(dropped, Rule::GenerationEquivalent);
    let made_up = broken_by(|sample| {
        let mut base = as_of(tag(1), 2);
        base.insert(9, object(tag(1), 2, &[]));
        sample.packs.push((2, base));
    });
    assert_eq!(made_up, Rule::GenerationEquivalent);
}

#[test]
fn references_closed() {
    let dangling = broken_by(|sample| sample.transactions[2].1[0].1 = object(tag(2), 3, &[77]));
    assert_eq!(dangling, Rule::ReferencesClosed);
}

#[test]
fn read_is_committed_prefix() {
    let nobodys = broken_by(|sample| sample.sessions[1][3] = loaded(24, Y, tag(8)));
    assert_eq!(nobodys, Rule::ReadIsCommittedPrefix);
    // The transaction exists but did not store Y.
    let another = broken_by(|sample| sample.sessions[1][3] = loaded(24, Y, tag(1)));
    assert_eq!(another, Rule::ReadIsCommittedPrefix);
    let uncommitted = broken_by(|sample| {
        sample.transactions.pop();
        sample.commit(1).outcome = Outcome::Unknown;
        sample.sessions.push(vec![loaded(29, X, tag(2))]);
    });
    assert_eq!(uncommitted, Rule::ReadIsCommittedPrefix);
}

#[test]
fn read_from_future() {
    let future = broken_by(|sample| sample.sessions[1][0] = loaded(11, X, tag(1)));
    assert_eq!(future, Rule::ReadFromFuture);
}

#[test]
fn session_monotone() {
    let after_a_sync = broken_by(|sample| sample.sessions[1][2] = loaded(22, X, SETUP));
    assert_eq!(after_a_sync, Rule::SessionMonotone);
    // A session without syncs must not see an older state than in its own loads.
    let by_its_own_loads = broken_by(|sample| {
        sample.sessions.push(vec![loaded(15, X, tag(1)), loaded(17, X, SETUP)]);
    });
    assert_eq!(by_its_own_loads, Rule::SessionMonotone);
    let new_session = broken_by(|sample| sample.sessions.push(vec![loaded(17, X, SETUP)]));
    assert_eq!(new_session, Rule::SessionMonotone);
    let mut in_time = sample();
    in_time.sessions.push(vec![loaded(16, X, SETUP)]);
    in_time.judge().unwrap();
}

/// X is changed at time 16. A session at a proxy with a bound of 10 syncs, and is not told.
#[test]
fn local_reads_may_miss_only_recent_commits_of_other_servers() {
    let judged = |events: &[Event], writer_at_same_proxy: bool| {
        let (mut sample, reads) = (sample(), LocalReads { proxy: 0, max_staleness: 10 });
        sample.sessions.push([&[loaded(1, X, SETUP)], events].concat());
        sample.local_reads.insert(2, reads);
        sample.local_reads.extend(writer_at_same_proxy.then_some((0, reads)));
        sample.judge().err()
    };
    let (first, missed) = (synced(3, &[]), Some(Rule::ToldOfChanges));
    assert_eq!(judged(&[first.clone(), synced(25, &[])], false), None);
    assert_eq!(judged(&[first.clone(), synced(27, &[])], false), missed);
    assert_eq!(judged(&[first.clone(), synced(25, &[])], true), missed);
    assert_eq!(judged(&[synced(25, &[])], false), missed);
    assert_eq!(
        judged(&[first, event(5, 6, SessionEventKind::Invalid { oid: Y }), synced(25, &[])], false),
        missed
    );
}

/// The session has Y from before transaction 3. Without a sync, it then loads X from transaction 3.
#[test]
fn snapshot() {
    let both = |sample: &mut Sample| {
        sample.transactions[2].1.push((Y, object(tag(2), 2, &[])));
        sample.commit(1).writes = vec![X, Y];
        sample.sessions.push(vec![loaded(18, Y, SETUP), loaded(40, X, tag(2))]);
    };
    assert_eq!(broken_by(both), Rule::Snapshot);
    let mut told = sample();
    both(&mut told);
    told.sessions[2].insert(1, synced(35, &[Y]));
    told.judge().unwrap();
}

#[test]
fn told_of_changes() {
    let by_sync = broken_by(|sample| sample.sessions[1][1] = synced(20, &[]));
    assert_eq!(by_sync, Rule::ToldOfChanges);
    // The session's own commit follows a change of Y, which the session has in its cache and was not told of.
    let by_commit = broken_by(|sample| {
        sample.transactions.insert(2, (3, vec![(Y, object(tag(3), 2, &[]))]));
        sample.transactions[3].0 = 4;
        sample.sessions.push(vec![commit(25, NEVER, tag(3), &[], Outcome::Unknown)]);
        sample.commit(2).writes = vec![Y];
        sample.commit(1).reads.clear();
    });
    assert_eq!(by_commit, Rule::ToldOfChanges);
}

#[test]
fn told_of_taken() {
    const GARBAGE: Oid = 9;
    let packed = |sample: &mut Sample| {
        sample.commit(0).writes = vec![X, GARBAGE];
        sample.transactions[1].1.push((GARBAGE, object(tag(1), 0, &[])));
        let mut base = initial();
        base.insert(X, object(tag(1), 2, &[]));
        sample.packs.push((2, base));
        sample.sessions[1].insert(3, loaded(23, GARBAGE, tag(1)));
    };
    let untold = broken_by(|sample| {
        packed(sample);
        sample.sessions[1].push(synced(40, &[]));
    });
    assert_eq!(untold, Rule::ToldOfTaken);
    let mut told = sample();
    packed(&mut told);
    told.sessions[1].push(synced(40, &[GARBAGE]));
    told.judge().unwrap();
}

#[test]
fn not_missing() {
    let missing = |oid| event(24, 25, SessionEventKind::Missing { oid });
    let there = broken_by(|sample| sample.sessions[1][3] = missing(Y));
    assert_eq!(there, Rule::NotMissing);
    let mut nowhere = sample();
    nowhere.sessions[1].insert(3, missing(50));
    nowhere.judge().unwrap();
}
