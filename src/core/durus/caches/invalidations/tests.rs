use std::collections::BTreeSet;

use super::*;

/// What stock Durus does: each client has a set, and every commit adds to all of them.
#[derive(Default, Clone)]
struct Naive {
    invalid: BTreeSet<u64>,
}

struct Lcg(u64);

impl Lcg {
    fn below(&mut self, n: u64) -> u64 {
        self.0 = self.0.wrapping_mul(6364136223846793005).wrapping_add(1442695040888963407);
        (self.0 >> 33) % n
    }
}

#[test]
fn the_shared_log_gives_the_same_result_as_one_set_for_each_session() {
    let none = RoaringTreemap::new();
    let everything: RoaringTreemap = (0..30).collect();
    for seed in 0..200 {
        let mut random = Lcg(seed);
        let mut log = ChangeLog::new(Seq(5), Generation(1));
        let mut naive = vec![Naive::default(); 4];
        let mut real: Vec<SessionInvalidations> =
            (0..4).map(|_| SessionInvalidations::new(&log)).collect();
        let conn = |n: usize| ConnId(n as u64);
        for _ in 0..400 {
            let who = random.below(4) as usize;
            let oids: Vec<u64> = (0..random.below(4)).map(|_| random.below(30)).collect();
            match random.below(12) {
                0..5 => {
                    let own = random.below(2) == 0;
                    let seq = log.last_seq().next();
                    let oid_list: Vec<Oid> = oids.iter().map(|oid| Oid(*oid)).collect();
                    log.push(seq, own.then_some(conn(who)), &oid_list, true);
                    if own {
                        real[who].record_own_commit(seq);
                    }
                    let others = naive.iter_mut().enumerate();
                    for (_, naive) in others.filter(|(n, _)| !own || *n != who) {
                        naive.invalid.extend(&oids);
                    }
                }
                5 => {
                    let generation = log.generation().next();
                    log.record_pack_removal(generation, &oids.iter().copied().collect());
                    naive.iter_mut().for_each(|naive| naive.invalid.extend(&oids));
                }
                6 => {
                    // Brings some sessions forward, in a round that may have begun long ago.
                    if log.trim_pass.is_none() {
                        log.begin_trim_pass();
                    }
                    let (_, after) = log.take_due_trim_work(0, 4);
                    let begin = after.map_or(0, |conn| conn.0 as usize + 1);
                    let end = begin + random.below(4) as usize;
                    let turns = real.iter_mut().enumerate().take(end).skip(begin);
                    turns.for_each(|(n, invalid)| log.advance_session_cursor(conn(n), invalid));
                    if end > 4 {
                        log.end_trim_pass();
                    }
                }
                7 => {
                    let told =
                        real.iter().map(SessionInvalidations::known_generation).min().unwrap();
                    log.drop_reported_removals(told);
                }
                8 => {
                    let told = real[who].take_invalidations(conn(who), &log, &everything);
                    let expected = std::mem::take(&mut naive[who].invalid);
                    assert!(told.iter().eq(expected), "seed {seed}");
                }
                _ => {
                    let oid = random.below(30);
                    let invalid = real[who].check_load_is_invalid(conn(who), Oid(oid), &none, &log);
                    assert_eq!(invalid, naive[who].invalid.contains(&oid), "seed {seed}");
                }
            }
        }
    }
}

/// The same steps as in `Sessions`.
fn push(log: &mut ChangeLog, oids: &[Oid], readers: &mut [SessionInvalidations]) {
    log.push(log.last_seq().next(), None, oids, true);
    let (turns, after) = log.take_due_trim_work(oids.len(), readers.len());
    let begin = after.map_or(0, |conn| conn.0 as usize + 1);
    let end = begin + turns;
    for (n, invalid) in readers.iter_mut().enumerate().take(end).skip(begin) {
        log.advance_session_cursor(ConnId(n as u64), invalid);
    }
    if end > readers.len() {
        log.end_trim_pass();
    }
}

#[test]
fn a_full_log_is_read_by_all_sessions_and_then_dropped() {
    let cases = [
        (1, 1, 10_000),
        (3, 1, 20_000),
        (3, 50, 5000),
        (1000, 1, 10_000),
        (2, 2 * LOG_OIDS_MAX, 20),
        (100, 700, 500),
    ];
    for (sessions, oids_each, transactions) in cases {
        let mut log = ChangeLog::new(Seq(0), Generation(1));
        let mut readers: Vec<SessionInvalidations> =
            (0..sessions).map(|_| SessionInvalidations::new(&log)).collect();
        let oids = |n: u64| -> Vec<Oid> { (0..oids_each as u64).map(|k| Oid(n + k)).collect() };
        for n in 0..transactions {
            push(&mut log, &oids(n), &mut readers);
            let most = 2 * LOG_OIDS_MAX + 2 * oids_each;
            assert!(log.logged_oid_count <= most && log.changes.len() <= 2 * LOG_TRANSACTIONS_MAX);
            assert_eq!(log.logged_oid_count, log.changes.len() * oids_each);
        }
        let none = RoaringTreemap::new();
        for (n, invalid) in readers.iter_mut().enumerate() {
            let conn = ConnId(n as u64);
            let last = transactions - 1;
            assert!([0, last].iter().all(|oid| invalid.check_load_is_invalid(
                conn,
                Oid(*oid),
                &none,
                &log
            )));
            let told = invalid.take_invalidations(conn, &log, &none);
            assert_eq!(told.len(), last + oids_each as u64);
        }
    }
}

/// With a limit of 0 bytes. For objects that the client has touched, reports and answers are the same as without a
/// limit. Other objects may be invalid without need, but only if they have ever changed.
#[test]
fn an_idle_session_reports_only_what_its_client_may_have() {
    let (mut refused, mut ever) = (0, BTreeSet::new());
    for seed in 0..200 {
        let mut random = Lcg(seed);
        let mut log = ChangeLog::new(Seq(5), Generation(1));
        let (conn, mut invalid) = (ConnId(1), SessionInvalidations::new(&log));
        let mut naive = Naive::default();
        let mut touched = RoaringTreemap::new();
        ever.clear();
        for _ in 0..100 {
            let oids: Vec<u64> = (0..random.below(4)).map(|_| random.below(30)).collect();
            match random.below(10) {
                0..3 => {
                    let oid_list: Vec<Oid> = oids.iter().map(|oid| Oid(*oid)).collect();
                    log.push(log.last_seq().next(), None, &oid_list, true);
                    naive.invalid.extend(&oids);
                    ever.extend(oids);
                }
                3 => {
                    log.record_pack_removal(
                        log.generation().next(),
                        &oids.iter().copied().collect(),
                    );
                    naive.invalid.extend(&oids);
                }
                4 | 5 => {
                    log.begin_trim_pass();
                    log.advance_session_cursor(conn, &mut invalid);
                    log.shrink_idle_invalidations(&mut invalid, random.below(4) == 0, &touched, 0);
                    log.end_trim_pass();
                }
                6 => {
                    let told = invalid.take_invalidations(conn, &log, &touched);
                    let invalid = std::mem::take(&mut naive.invalid);
                    let due = invalid.iter().filter(|oid| touched.contains(**oid));
                    assert!(due.into_iter().all(|oid| told.contains(*oid)), "seed {seed}");
                    assert!(told.iter().all(|oid| invalid.contains(&oid)), "seed {seed}");
                    touched -= told;
                }
                _ => {
                    let oid = random.below(30);
                    let invalid = invalid.check_load_is_invalid(conn, Oid(oid), &touched, &log);
                    let may_differ = invalid && !touched.contains(oid) && ever.contains(&oid);
                    let expected = naive.invalid.contains(&oid);
                    assert!(invalid == expected || may_differ, "seed {seed}");
                    refused += u64::from(invalid && !expected);
                    if !invalid {
                        touched.insert(oid);
                    }
                }
            }
        }
    }
    assert!(refused > 0, "no session was idle");
}

/// The session starts at seq 10, which is not visible yet.
#[test]
fn a_session_that_starts_ahead_is_not_brought_back() {
    let mut log = ChangeLog::new(Seq(0), Generation(1));
    let mut starting = [SessionInvalidations::new(&log)];
    starting[0].start_at(Seq(10));
    let many: Vec<Oid> = (0..LOG_OIDS_MAX as u64).map(Oid).collect();
    for _ in 1..=10 {
        push(&mut log, &many, &mut starting);
    }
    let none = RoaringTreemap::new();
    assert!(
        log.changes.is_empty()
            && !starting[0].check_load_is_invalid(ConnId(0), Oid(7), &none, &log)
    );
    push(&mut log, &[Oid(7)], &mut starting);
    assert!(starting[0].check_load_is_invalid(ConnId(0), Oid(7), &none, &log));
}
