//! Random commits, packs and rollbacks; writers that die or overlap; lost and damaged objects. Each restore must be the
//! right state or a refusal, the advice of a refusal must work, and an archive without faults must refuse nothing. With
//! every other seed, pages are so small that the writers see only the archive's end.
//!
//! `ARCHIVE_SEEDS=17..18` runs other seeds.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex};

use fastrand::Rng;
use packmaster_core::shelf::Moment;
use packmaster_core::types::Seq;

use crate::archive::inspect::inspect;
use crate::archive::names::{HEAD_OBJECT, NEXT};
use crate::archive::reader::{RestoreError, RestorePoint};
use crate::archive::store::Store;
use crate::archive::testing::{Database, Event, Flavor, MemStore, Standby, value_in};
use crate::archive::writer::{WriteError, WriteOutcome};

const STEPS: usize = 40;

struct World {
    rng: Rng,
    now_us: u64,
    store: Arc<MemStore>,
    database: Database,
    backups: Vec<Database>,
    standbys: [Arc<Mutex<Standby>>; 2],
    /// What each standby has copied.
    copied: [Vec<u64>; 2],
    /// The history that a writer has last reported as archived.
    promised: Vec<u64>,
    /// Histories that writers have worked on since. The archive may have some of them.
    attempted: Vec<Vec<u64>>,
    /// Values that were reported as archived, in any timeline.
    ever_promised: BTreeSet<u64>,
    /// Whether this run removes objects from the archive itself, and has done so.
    loses: bool,
    has_lost: bool,
    /// An upload has been cut short, and no later one has succeeded.
    is_interrupted: bool,
    /// Two writers have raced for the head, and no update has followed.
    head_may_lag: bool,
    seen: BTreeSet<&'static str>,
}

/// Lists the archive if a check fails.
struct OnPanic(Arc<MemStore>);

impl Drop for OnPanic {
    fn drop(&mut self) {
        if std::thread::panicking() {
            self.0.objects().keys().for_each(|(folder, name)| println!("{folder}/{name:.40}"));
        }
    }
}

impl World {
    fn new(seed: u64) -> World {
        let mut rng = Rng::with_seed(seed);
        let flavor = [Flavor::Plain, Flavor::File, Flavor::Cluster][seed as usize % 3];
        let store = Arc::new(MemStore::with_pages_of((seed % 2 == 1).then_some(2)));
        let piece_bytes = [300, 1000, 1 << 20][rng.usize(..3)];
        let standbys = [(); 2].map(|()| Arc::new(Mutex::new(Standby::new(&store, piece_bytes))));
        let mut database = Database::new(flavor, 1);
        database.commit(1000, 10);
        World {
            loses: rng.usize(..3) == 0,
            rng,
            now_us: 1000,
            store,
            backups: vec![database.clone()],
            database,
            standbys,
            copied: Default::default(),
            promised: Vec::new(),
            attempted: Vec::new(),
            ever_promised: BTreeSet::new(),
            has_lost: false,
            is_interrupted: false,
            head_may_lag: false,
            seen: BTreeSet::new(),
        }
    }

    fn tick(&mut self) -> u64 {
        self.now_us += 10;
        self.now_us
    }

    fn commit(&mut self) {
        let now_us = self.tick();
        self.database.commit(now_us, self.rng.usize(..400));
    }

    fn step(&mut self) {
        let nth = self.rng.usize(..2);
        let step = self.rng.usize(..20);
        println!("{} us: step {step} of standby {nth}", self.now_us);
        match step {
            0..=5 => self.commit(),
            6 | 7 => {
                self.commit();
                self.database.pack(self.rng.usize(..3));
            }
            8 => self.backups.push(self.database.clone()),
            9 => self.roll_back(nth),
            10 => self.follow(nth),
            11 => self.die(nth),
            12 | 13 => self.overlap(nth),
            14 if self.loses => self.lose(),
            15 => self.standbys[nth].lock().unwrap().restart(false),
            _ => self.run(nth),
        }
    }

    fn follow(&mut self, nth: usize) {
        let (source, now_us) = (self.database.source(usize::MAX), self.tick());
        let follows = self.standbys[nth].lock().unwrap().follow(&source, now_us);
        assert!(follows, "a replica has given up on its own database");
        self.copied[nth] = self.database.values.clone();
        self.attempted.push(self.copied[nth].clone());
    }

    fn on_written(&mut self, nth: usize, written: &Result<WriteOutcome, WriteError>) {
        match written {
            Ok(WriteOutcome::Added(_)) => {
                self.ever_promised.extend(&self.copied[nth]);
                if !self.promised.starts_with(&self.copied[nth]) {
                    self.promised = self.copied[nth].clone();
                }
            }
            Ok(WriteOutcome::Undecided) => {}
            Err(WriteError::Failed(_)) => self.is_interrupted = true,
            Err(refusal) => panic!("a writer of the archive's own history was refused: {refusal}"),
        }
    }

    /// A writer works until it reports success.
    fn run(&mut self, nth: usize) {
        for _ in 0..2 {
            self.follow(nth);
            let written = self.standbys[nth].lock().unwrap().archive();
            self.on_written(nth, &written);
            if let WriteOutcome::Added(_) = written.unwrap() {
                (self.is_interrupted, self.head_may_lag) = (false, false);
                self.attempted.clear();
                let newest = self.store.restore(RestorePoint::default());
                assert!(
                    newest.unwrap().0 == self.database.bytes(),
                    "success, but the restore differs"
                );
                return;
            }
        }
        panic!("the second round has decided nothing");
    }

    fn die(&mut self, nth: usize) {
        self.follow(nth);
        let event = if self.rng.bool() { Event::Outage } else { Event::Garble };
        self.has_lost |= matches!(event, Event::Garble);
        self.store.plan(Some((self.rng.usize(..4), event)));
        let written = self.standbys[nth].lock().unwrap().archive();
        self.store.plan(None);
        self.on_written(nth, &written);
        if self.is_interrupted {
            self.seen.insert("interrupted");
        }
        self.standbys[nth].lock().unwrap().restart(false);
    }

    /// The other writer does a whole update in the middle of this one's, with an older or a newer state.
    fn overlap(&mut self, nth: usize) {
        let first = self.rng.usize(..2);
        self.follow(first);
        self.commit();
        self.follow(1 - first);
        let (other, result) = (self.standbys[1 - nth].clone(), Arc::new(Mutex::new(None)));
        let slot = result.clone();
        let run = move || *slot.lock().unwrap() = Some(other.lock().unwrap().archive());
        self.store.plan(Some((self.rng.usize(..3), Event::Run(Box::new(run)))));
        let written = self.standbys[nth].lock().unwrap().archive();
        self.store.plan(None);
        self.on_written(nth, &written);
        if let Some(written) = result.lock().unwrap().take() {
            self.seen.insert("overlap");
            self.head_may_lag = true;
            self.on_written(1 - nth, &written);
        }
    }

    /// As an operator does it: the standbys are stopped, and started again with --rebase unless the cluster has
    /// recorded the rollback.
    fn roll_back(&mut self, nth: usize) {
        self.commit();
        self.run(nth);
        self.run(1 - nth);
        let backup = self.backups[self.rng.usize(..self.backups.len())].clone();
        self.backups.retain(|older| backup.values.starts_with(&older.values));
        let is_recorded = self.database.flavor == Flavor::Cluster && self.rng.bool();
        let now_us = self.tick();
        self.database.roll_back(&backup, is_recorded, now_us);
        for nth in [nth, 1 - nth] {
            self.standbys[nth].lock().unwrap().restart(!is_recorded);
            self.run(nth);
            self.standbys[nth].lock().unwrap().restart(false);
        }
        self.seen.insert(if is_recorded { "recorded rollback" } else { "rollback" });
    }

    /// Removes one object, or the oldest ones as a lifecycle rule does. The next update must mend the newest folder.
    fn lose(&mut self) {
        self.run(0);
        let keys: Vec<_> = self.store.objects().keys().cloned().collect();
        let end = self.rng.usize(1..=keys.len());
        let start = if self.rng.bool() { end - 1 } else { 0 };
        keys[start..end].iter().for_each(|key| _ = self.store.objects().remove(key));
        self.has_lost = true;
        if self.store.pieces_per_page.is_some() {
            self.standbys[0].lock().unwrap().audit();
        }
        self.run(0);
        self.seen.insert("mended");
    }

    /// Checks the archive, and a copy of it with faults.
    fn check(&mut self) {
        if self.promised.is_empty() {
            return;
        }
        let is_perfect = !self.has_lost && !self.is_interrupted;
        self.check_restores(&self.store.clone(), is_perfect);
        let store = self.store.copy();
        let keys: Vec<_> = store.objects().keys().cloned().collect();
        let faults = self.rng.usize(1..=3).min(keys.len());
        for key in self.rng.choose_multiple(keys, faults) {
            // An archive that loses its last objects together with all that names them looks like an earlier one.
            let may_vanish = faults == 1 || ![HEAD_OBJECT, NEXT].contains(&key.1.as_str());
            println!("fault in {}/{:.40}", key.0, key.1);
            if may_vanish && !self.head_may_lag && self.rng.bool() {
                store.objects().remove(&key);
            } else {
                store.flip(&key, self.rng.usize(..));
            }
        }
        let restores = self.check_restores(&store, false);
        let is_sound =
            inspect(&(store as Arc<dyn Store>), true).is_ok_and(|found| found.is_sound());
        assert!(restores || !is_sound, "verify has passed an archive that cannot be restored");
    }

    /// Returns whether the newest state can be restored.
    fn check_restores(&mut self, store: &Arc<MemStore>, is_perfect: bool) -> bool {
        let histories: Vec<_> = self.attempted.iter().chain([&self.promised]).cloned().collect();
        let _objects = OnPanic(store.clone());
        let newest = self.restore(store, None, is_perfect);
        if let Some((value, _)) = newest {
            let is_right = |values: &Vec<u64>| {
                values.starts_with(&self.promised)
                    && values[self.promised.len() - 1..].contains(&value)
            };
            assert!(
                histories.iter().any(is_right),
                "the newest state is {value}, not {:?}",
                self.promised.last()
            );
        }
        if self.database.flavor == Flavor::Plain {
            return newest.is_some();
        }
        let seq = self.rng.usize(1..self.database.values.len() + 3);
        let is_there = is_perfect && seq <= self.promised.len();
        if let Some((value, remark)) =
            self.restore(store, Some(Moment::Seq(Seq(seq as u64))), is_there)
        {
            let is_right = histories.iter().any(|values| values.get(seq - 1) == Some(&value));
            assert!(is_right || remark.is_some() && !is_there, "seq {seq} is {value}");
        }
        // Commits are made at multiples of 10.
        let time_us = self.rng.choice(&self.ever_promised).unwrap() + self.rng.u64(..10);
        let then = time_us / 10 * 10;
        let is_there = is_perfect && (time_us == then || self.promised.last() != Some(&then));
        if let Some((value, _)) = self.restore(store, Some(Moment::Time(time_us)), is_there) {
            // When the folders of a timeline that was given up are removed, the history that has stayed answers.
            let stayed = self.promised.iter().rfind(|value| **value <= time_us);
            assert!(
                value == then
                    || !is_perfect && value < then && stayed.is_none_or(|stayed| *stayed <= value),
                "the state at {time_us} is {value}"
            );
        }
        let future = Some(Moment::Time(self.now_us + 1));
        assert!(self.restore(store, future, false).is_none(), "a state of the future");
        newest.is_some()
    }

    /// The value of the restored state and the remark about it; None after a refusal, whose advice is then taken.
    fn restore(
        &mut self,
        store: &Arc<MemStore>,
        moment: Option<Moment>,
        must_succeed: bool,
    ) -> Option<(u64, Option<String>)> {
        let refusal = match store.restore(RestorePoint { moment, ..RestorePoint::default() }) {
            Ok((file, remark)) => {
                return Some((value_in(&file).expect("a state with a root"), remark));
            }
            Err(refusal) => refusal,
        };
        assert!(!must_succeed, "{moment:?} is refused: {refusal:?}");
        if let RestoreError::Lacks { why, fallback_state: Some(whole) } = refusal {
            let moment = whole.last_tx.map(|last| Moment::Seq(Seq(last.seq)));
            let restore_point =
                RestorePoint { moment, up_to: Some(whole.up_to.clone()), has_older: false };
            let (file, _) = store
                .restore(restore_point)
                .unwrap_or_else(|error| panic!("{why}; {whole:?}: {error:?}"));
            assert_eq!(file.len() as u64, whole.file_bytes, "{why}");
            self.seen.insert("advice");
        }
        None
    }
}

#[test]
fn each_restore_is_the_right_state_or_a_refusal() {
    let seeds = std::env::var("ARCHIVE_SEEDS").unwrap_or_else(|_| "0..4".to_owned());
    let (from, to) = seeds.split_once("..").expect("ARCHIVE_SEEDS=FROM..TO");
    run_seeds(from.parse().unwrap()..to.parse().unwrap());
}

#[test]
#[ignore = "the long run"]
fn long_run_restores_reach_every_case() {
    let all = ["advice", "interrupted", "mended", "overlap", "recorded rollback", "rollback"];
    assert_eq!(run_seeds(0..60), all.into());
}

/// Returns the cases that the seeds have reached.
fn run_seeds(seeds: std::ops::Range<u64>) -> BTreeSet<&'static str> {
    let mut seen = BTreeSet::new();
    for seed in seeds {
        println!("seed {seed}");
        let mut world = World::new(seed);
        world.run(0);
        world.run(1);
        for _ in 0..STEPS {
            world.step();
            world.check();
        }
        seen.extend(world.seen);
    }
    seen
}
