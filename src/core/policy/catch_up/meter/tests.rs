use std::assert_matches;

use packmaster_proto::replication::{Position, Tip};

use super::*;
use crate::policy::catch_up::{CatchUp, SlowPart};

const MIB: u64 = 1 << 20;
const STEP_MS: u64 = 50;

/// A slave whose file has a transaction for each byte.
#[derive(Default)]
struct Slave {
    meter: CatchUpMeter,
    ms: u64,
    generation: u64,
    master_bytes: u64,
    durable_bytes: u64,
    incoming_bytes: u64,
    /// None: another node measures this one.
    stored_bytes: Option<u64>,
    has_slow_link: bool,
    hears_no_master: bool,
}

impl Slave {
    fn current() -> Slave {
        let mut slave = Slave::default();
        assert!(slave.step().is_ready_for_election());
        slave
    }

    fn step(&mut self) -> CatchUp {
        self.ms += STEP_MS;
        let Slave { generation, master_bytes, durable_bytes, .. } = *self;
        let tip = Tip { seq: durable_bytes, offset: durable_bytes, ..Tip::default() };
        let mut beat = Beat {
            in_step: true,
            position: Some(Position { generation, tip: Some(tip), ..Position::default() }),
            written_seq: if self.has_slow_link { durable_bytes } else { master_bytes },
            incoming_bytes: self.incoming_bytes,
            ..Beat::default()
        };
        let goal = Goal { seq: master_bytes, generation, file_bytes: master_bytes };
        let now = Now { mono_us: self.ms * 1000, wall_us: 0 };
        let disk = self
            .stored_bytes
            .map(|stored_bytes| DiskProgress { stored_bytes, step_bytes: 4 * MIB });
        self.meter.observe(&beat, disk, (!self.hears_no_master).then_some(goal), now);
        beat.catch_up = Some(self.meter.report(beat.open));
        CatchUp::of(&beat)
    }

    /// The values during `ms`, in which the clients write and the slave stores so many bytes a second.
    fn run(&mut self, ms: u64, clients: u64, own: u64) -> Vec<CatchUp> {
        let step = |_| {
            self.master_bytes += clients * STEP_MS / 1000;
            self.durable_bytes = self.master_bytes.min(self.durable_bytes + own * STEP_MS / 1000);
            self.step()
        };
        (0..ms / STEP_MS).map(step).collect()
    }
}

fn first_ms(values: &[CatchUp], holds: impl Fn(CatchUp) -> bool) -> Option<u64> {
    values.iter().position(|value| holds(*value)).map(|at| (at as u64 + 1) * STEP_MS)
}

fn is_lasting(value: CatchUp) -> bool {
    value.backlog().is_some_and(|backlog| backlog.is_lasting)
}

#[test]
fn a_slave_at_half_the_clients_rate_falls_behind_when_it_needs_four_seconds() {
    let values = Slave::current().run(30_000, 2 * MIB, MIB);
    let behind_ms = first_ms(&values, |value| !value.is_current()).unwrap();
    assert!((4000..4300).contains(&behind_ms), "{behind_ms}");
    assert_eq!(first_ms(&values, is_lasting), Some(behind_ms + READY_GRACE_MS));
    let Some(CatchUp::FallingBehind(backlog)) = values.last() else { panic!("{values:?}") };
    assert_eq!(backlog.text(), "30.0 MiB, about 30 s");
    assert_eq!(backlog.slow_part, SlowPart::Disk);
}

#[test]
fn the_same_gap_is_nothing_for_a_fast_slave_and_much_for_a_slow_one() {
    for (own, stays_current) in [(100 * MIB, true), (MIB, false)] {
        let mut slave = Slave::current();
        slave.master_bytes = 100 * MIB;
        assert_eq!(slave.run(5000, 0, own).iter().all(|value| value.is_current()), stays_current);
    }
}

#[test]
fn a_started_slave_is_current_only_when_two_seconds_are_left() {
    let mut slave = Slave { master_bytes: 150 * MIB, has_slow_link: true, ..Slave::default() };
    let values = slave.run(30_000, 6 * MIB, 12 * MIB);
    let current_ms = first_ms(&values, CatchUp::is_current).unwrap();
    assert!((20_900..21_200).contains(&current_ms), "{current_ms}");
    assert_eq!(first_ms(&values, |value| !is_lasting(value)), Some(current_ms));
    let CatchUp::CatchingUp(backlog) = values[100] else { panic!("{:?}", values[100]) };
    assert_eq!(
        (backlog.time_text().unwrap().as_str(), backlog.slow_part),
        ("about 10 s", SlowPart::Link)
    );
}

#[test]
fn a_started_slave_that_lacks_little_is_current_as_soon_as_it_has_that() {
    let mut slave = Slave { master_bytes: 2 * MIB, ..Slave::default() };
    assert!(!slave.step().is_current());
    assert!(slave.run(STEP_MS, MIB, 100 * MIB)[0].is_current());
}

#[test]
fn one_large_commit_is_not_judged_by_the_rate_of_small_ones() {
    let mut slave = Slave::current();
    slave.run(5000, 1000, MIB);
    slave.master_bytes += 100 * MIB;
    let values = slave.run(3900, 1000, 0);
    assert!(values.iter().all(|value| value.is_current() && !value.is_ready_for_election()));
    slave.durable_bytes = slave.master_bytes;
    assert!(slave.step().is_ready_for_election());
}

#[test]
fn the_pieces_of_a_long_transaction_are_progress() {
    let mut slave = Slave { has_slow_link: true, ..Slave::current() };
    slave.master_bytes = 110 * MIB;
    for _ in 0..110 {
        slave.incoming_bytes += MIB;
        assert!(slave.step().is_current());
    }
}

#[test]
fn pieces_that_a_slow_disk_has_yet_to_store_make_no_slave_current() {
    let mut slave = Slave::current();
    slave.master_bytes = 100 * MIB;
    assert!(!slave.run(10_000, 0, 0).last().unwrap().is_current());
    (slave.durable_bytes, slave.has_slow_link) = (50 * MIB, true);
    for _ in 0..10 {
        slave.incoming_bytes += 5 * MIB;
        assert!(!slave.step().is_current());
    }
}

#[test]
fn a_started_slave_is_current_only_when_its_disk_has_shown_its_rate() {
    let mut slave = Slave { master_bytes: 100 * MIB, has_slow_link: true, ..Slave::default() };
    for _ in 0..19 {
        slave.incoming_bytes += 5 * MIB;
        assert!(!slave.step().is_current());
    }
    (slave.durable_bytes, slave.incoming_bytes) = (slave.master_bytes, 0);
    assert!(slave.step().is_current());
}

#[test]
fn the_time_for_one_long_transaction_follows_from_its_parts_also_during_an_election() {
    let mut slave = Slave { has_slow_link: true, ..Slave::current() };
    (slave.master_bytes, slave.incoming_bytes) = (100 * MIB, 99 * MIB);
    slave.step();
    (slave.has_slow_link, slave.incoming_bytes, slave.hears_no_master) = (false, 0, true);
    for step in 1..=100 {
        slave.stored_bytes = Some(step * MIB / 4);
        slave.step();
    }
    assert_eq!(slave.step().backlog().unwrap().text(), "75.0 MiB, about 15 s");
    slave.durable_bytes = slave.master_bytes;
    assert!(!slave.step().is_current(), "a master may have more");
    slave.hears_no_master = false;
    assert!(slave.step().is_current());
}

#[test]
fn a_disk_that_is_late_with_the_first_part_of_a_long_transaction_is_behind_within_two_seconds() {
    let mut slave = Slave { stored_bytes: Some(0), ..Slave::current() };
    slave.master_bytes = 24 * MIB;
    let values = slave.run(8000, 0, 0);
    assert_eq!(first_ms(&values, |value| !value.is_current()), Some(1800));
    assert_eq!(values.last().unwrap().backlog().unwrap().text(), "24.0 MiB, about 48 s");
}

#[test]
fn a_disk_that_stands_still_is_behind_whatever_its_gap() {
    let values = Slave::current().run(10_000, 100, 0);
    assert_eq!(first_ms(&values, |value| !value.is_current()), Some(4100));
    assert_matches!(values.last(), Some(CatchUp::FallingBehind(_)));
}

#[test]
fn a_short_election_keeps_the_value_and_a_long_silence_does_not() {
    for (silent_ms, is_current) in [(1500, true), (2500, false)] {
        let mut slave = Slave { hears_no_master: true, ..Slave::current() };
        slave.run(silent_ms, 10 * MIB, 0);
        slave.hears_no_master = false;
        assert_eq!(slave.step().is_current(), is_current);
    }
}

#[test]
fn a_shorter_file_of_a_new_generation_is_no_standstill() {
    let mut slave = Slave { master_bytes: 500 * MIB, durable_bytes: 500 * MIB, ..Slave::current() };
    slave.master_bytes += MIB;
    slave.run(3000, MIB, MIB);
    slave.generation += 1;
    (slave.master_bytes, slave.durable_bytes) = (11 * MIB, 10 * MIB);
    assert!(slave.run(10_000, MIB, MIB).iter().all(|value| value.is_current()));
}

#[test]
fn an_election_waits_for_a_small_gap_only_while_it_shrinks() {
    for (own, ready_ms) in [(200_000, 0), (400_000, 1500)] {
        let mut slave = Slave::current();
        slave.master_bytes = 790_000;
        slave.run(1500, 200_000, own);
        let values = slave.run(2000, 200_000, own);
        let first_ready_ms = first_ms(&values, CatchUp::is_ready_for_election).unwrap();
        assert!(first_ready_ms.abs_diff(ready_ms) <= STEP_MS, "{own}: {first_ready_ms}");
    }
}

#[test]
fn an_election_need_not_wait_for_the_commits_on_their_way_to_a_slave_that_keeps_pace() {
    for (gap_bytes, is_ready) in [(10 * MIB, true), (40 * MIB, false)] {
        let mut slave = Slave::current();
        slave.master_bytes = gap_bytes;
        let last = slave.run(4000, 50 * MIB, 50 * MIB).pop().unwrap();
        assert!(last.is_current());
        assert_eq!(last.is_ready_for_election(), is_ready);
    }
}
