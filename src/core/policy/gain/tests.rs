use std::assert_matches;

use super::*;

const MB: u64 = 1_000_000;
const TICKS_PER_S: u64 = 10;
const TOLERANCE: Tolerance = Tolerance { bytes: MB, delay_ms: 2000 };

/// The verdict in each second of ten minutes. The functions give the bytes that clients add, and that the chaser can
/// take, in a tick.
fn chase(
    backlog_bytes: u64,
    clients: impl Fn(u64) -> u64,
    chaser: impl Fn(u64) -> u64,
) -> Vec<Option<Shortfall>> {
    let mut meter = GainMeter::default();
    let (mut goal_bytes, mut done_bytes) = (backlog_bytes, 0);
    let verdicts = (0..600 * TICKS_PER_S).filter_map(|tick| {
        goal_bytes += clients(tick);
        done_bytes = goal_bytes.min(done_bytes + chaser(tick));
        meter.observe(goal_bytes, done_bytes, TOLERANCE, at(tick));
        tick.is_multiple_of(TICKS_PER_S).then(|| meter.shortfall())
    });
    verdicts.collect()
}

fn at(tick: u64) -> Now {
    Now { mono_us: tick * 1_000_000 / TICKS_PER_S, wall_us: 0 }
}

fn steady(bytes_per_s: u64) -> impl Fn(u64) -> u64 {
    move |_| bytes_per_s / TICKS_PER_S
}

fn commits(bytes: u64, every_s: u64) -> impl Fn(u64) -> u64 {
    move |tick| if tick.is_multiple_of(every_s * TICKS_PER_S) { bytes } else { 0 }
}

fn changing(at_s: u64, before_per_s: u64, after_per_s: u64) -> impl Fn(u64) -> u64 {
    move |tick| (if tick < at_s * TICKS_PER_S { before_per_s } else { after_per_s }) / TICKS_PER_S
}

/// The seconds in which the alarm begins or ends.
fn changes(verdicts: &[Option<Shortfall>]) -> Vec<usize> {
    (1..verdicts.len()).filter(|s| verdicts[*s].is_some() != verdicts[s - 1].is_some()).collect()
}

#[test]
fn a_slower_chaser_is_reported_after_a_minute_with_both_rates() {
    let verdicts = chase(10 * MB, steady(10 * MB), steady(4 * MB));
    assert_eq!(changes(&verdicts), [60]);
    let Shortfall { own_bytes_per_s, clients_bytes_per_s, gap_bytes } = verdicts[100].unwrap();
    assert_eq!((own_bytes_per_s, clients_bytes_per_s, gap_bytes / MB), (4 * MB, 10 * MB, 610));
}

#[test]
fn the_alarm_comes_within_two_minutes_and_stays() {
    let all = [
        chase(0, steady(10 * MB), steady(9_500_000)),
        chase(0, commits(4 * MB, 1), steady(MB)),
        chase(0, commits(50 * MB, 10), steady(4 * MB)),
        chase(0, commits(50 * MB, 25), steady(1_700_000)),
        chase(500 * MB, steady(10 * MB), steady(10 * MB)),
        chase(0, steady(10 * MB), commits(50 * MB, 20)),
    ];
    for (nth, verdicts) in all.iter().enumerate() {
        let changes = changes(verdicts);
        assert_matches!(changes[..], [60..=110], "{nth}: {changes:?}");
        let mut alarms = verdicts.iter().flatten();
        assert!(alarms.all(|alarm| alarm.own_bytes_per_s <= alarm.clients_bytes_per_s));
    }
}

#[test]
fn a_chaser_that_keeps_up_gains_or_stands_still_is_not_reported() {
    let all = [
        ("idle", chase(0, steady(0), steady(MB))),
        ("large commits", chase(0, commits(50 * MB, 55), steady(MB))),
        ("one long transfer", chase(50 * MB, steady(1000), steady(100_000))),
        ("a burst", chase(0, changing(45, 100 * MB, 1000), steady(10 * MB))),
        ("gains slowly", chase(5000 * MB, steady(10 * MB), steady(10_100_000))),
        ("gains beside large commits", chase(5000 * MB, commits(50 * MB, 25), steady(2_100_000))),
        ("gains beside rare commits", chase(5000 * MB, commits(50 * MB, 45), steady(1_200_000))),
        ("a constant delay", chase(40 * MB, steady(46 * MB), steady(46 * MB))),
        ("stopped", chase(0, steady(10 * MB), steady(0))),
        ("stops", chase(0, steady(10 * MB), changing(20, MB, 0))),
        ("returns", chase(0, steady(10 * MB), changing(59, 0, 11 * MB))),
    ];
    for (name, verdicts) in all {
        assert!(verdicts.iter().all(Option::is_none), "{name}: {:?}", changes(&verdicts));
    }
}

#[test]
fn the_alarm_ends_when_its_cause_does() {
    let all = [
        ("clients stop", chase(0, changing(200, 100 * MB, 0), steady(MB))),
        ("clients slow down", chase(0, changing(200, 10 * MB, 3 * MB), steady(4 * MB))),
        ("chaser speeds up", chase(0, steady(10 * MB), changing(200, MB, 20 * MB))),
        ("chaser stops", chase(0, steady(10 * MB), changing(200, MB, 0))),
    ];
    for (name, verdicts) in all {
        let changes = changes(&verdicts);
        assert_matches!(changes[..], [60..=62, 201..=261], "{name}: {changes:?}");
    }
}

#[test]
fn numbers_from_a_faulty_peer_cause_no_panic() {
    let mut meter = GainMeter::default();
    for tick in 0..2000 {
        let goal_bytes = if tick % 7 == 0 { u64::MAX } else { 100 * MB };
        meter.observe(goal_bytes, tick % 1500, TOLERANCE, at(tick));
    }
}
