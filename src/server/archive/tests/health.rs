//! What the status says can be restored is restorable: through commits, packs, changes of the archiver and of the key,
//! nodes that see another directory, and stores that lose objects or cannot read them.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Instant;

use age::secrecy::ExposeSecret;
use fastrand::Rng;
use packmaster_core::replica::ReplicaFile;
use packmaster_core::shelf::Moment;
use packmaster_core::shelf::testing::put;
use packmaster_core::storage::Disk;
use packmaster_core::storage::mem::MemDisk;
use packmaster_proto::control::ArchiveReport;

use crate::archive::encoding::{ArchiveEncryptionKeys, parse_secret_key};
use crate::archive::health::ArchiveHealthTracker;
use crate::archive::names::Piece;
use crate::archive::reader::RestorePoint;
use crate::archive::store::Store;
use crate::archive::testing::{Database, Flavor, MemStore, value_in};
use crate::archive::writer::{ArchiveUpdateRequest, UpToDateAt, WriteError, WriteOutcome, Writer};

const DAY_US: u64 = 86_400_000_000;

/// A rule that the archiver breaks on purpose.
#[derive(Clone, Copy, PartialEq, Debug)]
enum Mutant {
    /// The archiver does not look for what was written before.
    ExpectsNothing,
    /// The archiver continues to vouch for what was written under the former key.
    KeyChangeIgnored,
    /// The archiver does not read the objects back.
    NeverReads,
}

struct World {
    rng: Rng,
    mutant: Option<Mutant>,
    now_us: u64,
    database: Database,
    /// What a restore reads.
    share: Arc<MemStore>,
    /// What a host sees that has not mounted the share. None: it is S3.
    local: Option<Arc<MemStore>>,
    key: age::x25519::Identity,
    /// The key that the archiver believes to be the present one.
    believed_key: String,
    report: ArchiveReport,
    seen: BTreeSet<&'static str>,
}

#[allow(deprecated, reason = "post-quantum keys are slow in a debug build")]
fn new_key() -> age::x25519::Identity {
    age::x25519::Identity::generate()
}

impl World {
    fn new(seed: u64, mutant: Option<Mutant>) -> World {
        let mut database = Database::new(Flavor::Cluster, 1);
        database.commit(10, 0);
        let key = new_key();
        World {
            rng: Rng::with_seed(seed),
            mutant,
            now_us: 10,
            database,
            share: Arc::default(),
            local: seed.is_multiple_of(2).then(Arc::default),
            believed_key: key.to_public().to_string(),
            key,
            report: ArchiveReport::default(),
            seen: BTreeSet::new(),
        }
    }

    fn commit(&mut self) {
        self.now_us += 10;
        self.database.commit(self.now_us, self.rng.usize(..300));
    }

    /// A whole term of an archiver: one update, one review and one verification. `is_mounted`: it sees the share.
    fn archive(&mut self, is_mounted: bool) {
        let place = self.local.clone().filter(|_| !is_mounted).unwrap_or(self.share.clone());
        let own = place.with_keys(
            ArchiveEncryptionKeys::for_recipients(&self.key.to_public().to_string()).unwrap(),
        );
        let (store, health): (Arc<dyn Store>, _) =
            (own.clone(), ArchiveHealthTracker::new(self.report.clone(), &self.believed_key));
        let (disk, mut writer) = (MemDisk::new(), Writer::new(store.clone()));
        (writer.piece_bytes, writer.parallel_uploads) = (1000, 1);
        put(&disk, "file", self.database.bytes());
        let (file, end) = (disk.open("file").unwrap(), self.database.bytes().len() as u64);
        let replica =
            ReplicaFile { file, end, origin: self.database.said.origin, copy: 0, archived: None };
        let up_to_date_at = Some(UpToDateAt { instant: Instant::now(), wall_us: self.now_us });
        let update = ArchiveUpdateRequest {
            replica,
            cluster: None,
            rollback_epoch: None,
            up_to_date_at,
            allows_new_timeline: false,
            is_file_replaced: false,
        };
        loop {
            writer.expected_end = health
                .expected_archive_end()
                .filter(|_| self.mutant != Some(Mutant::ExpectsNothing));
            match writer.upload_missing(&update, 0) {
                Ok(WriteOutcome::Added(_)) => break,
                Err(WriteError::Missing(why)) if self.local.is_none() => {
                    health.record_archive_lost(&why)
                }
                Err(WriteError::Missing(why)) => {
                    health.record_directory_missing(&why);
                    assert_eq!(
                        *own.objects(),
                        *place.objects(),
                        "it has written to the wrong directory"
                    );
                    self.seen.insert("missing");
                    return self.report = health.current_report();
                }
                other => panic!("{other:?}"),
            }
        }
        health.note_written(&writer, 1, self.database.values.len() as u64, self.now_us);
        let mut review = health.inspect_and_update_report(&store, 0).unwrap();
        if self.mutant != Some(Mutant::NeverReads) {
            // Like `scrub.every`, if that is as short as a step.
            health.continue_verification(&*store, &mut review, 1, self.now_us, &|| false).unwrap();
        }
        let objects = own.objects().clone();
        (*place.objects(), self.report) = (objects, health.current_report());
    }

    fn step(&mut self) {
        self.commit();
        let keys = Vec::from_iter(self.share.objects().keys().cloned());
        let is_old =
            |key: &&(String, String)| key.0 != self.report.folder && Piece::parse(&key.1).is_some();
        let old_piece = self.rng.choice(Vec::from_iter(keys.iter().filter(is_old)));
        match self.rng.usize(..12) {
            0..=2 => {
                self.archive(true);
                self.database.pack(0);
            }
            3 => {
                self.key = new_key();
                if self.mutant != Some(Mutant::KeyChangeIgnored) {
                    self.believed_key = self.key.to_public().to_string();
                }
                self.seen.insert("new key");
            }
            4 => self.share.objects().clear(),
            5 if old_piece.is_some() => self.share.objects().retain(|key, _| key.0 != keys[0].0),
            6 => old_piece.into_iter().for_each(|key| self.share.flip(key, 1000)),
            // The operator sets the URL again.
            7 if !self.report.fault.is_empty() => {
                self.report = ArchiveReport::default();
                return self.archive(true);
            }
            _ => {}
        }
        let (before, is_mounted) = (self.report.clone(), self.rng.usize(..4) > 0);
        self.archive(is_mounted);
        assert!(before.lost.is_empty() || !self.report.fault.is_empty(), "a loss is forgotten");
        let has_less = self.report.first_wall_us > before.first_wall_us && before.first_wall_us > 0;
        assert!(
            !has_less || !self.report.fault.is_empty() || self.report.keys != before.keys,
            "a silent loss"
        );
    }

    fn check(&mut self) {
        let report = &self.report;
        if !report.missing.is_empty() {
            return;
        }
        let secret_keys = vec![parse_secret_key(self.key.to_string().expose_secret()).unwrap()];
        let store = self
            .share
            .with_keys(ArchiveEncryptionKeys { secret_keys, ..ArchiveEncryptionKeys::default() });
        let state_at = |moment| {
            store
                .restore(RestorePoint { moment, ..RestorePoint::default() })
                .map(|(file, _)| value_in(&file))
        };
        assert_eq!(state_at(None).unwrap(), Some(report.current_wall_us), "the newest state");
        assert!(report.first_wall_us > 0, "the status vouches for nothing");
        let times = (report.first_wall_us..=self.now_us).step_by(10);
        for time_us in [report.first_wall_us, self.rng.choice(Vec::from_iter(times)).unwrap()] {
            assert_eq!(state_at(Some(Moment::Time(time_us))).unwrap(), Some(time_us), "{report:?}");
        }
        let damage = report.verification.clone().unwrap_or_default().fault;
        self.seen.extend(
            [("lost", &report.lost), ("damaged", &damage)]
                .iter()
                .filter(|(_, text)| !text.is_empty())
                .map(|(case, _)| *case),
        );
    }
}

fn run(seed: u64, mutant: Option<Mutant>) -> BTreeSet<&'static str> {
    let mut world = World::new(seed, mutant);
    world.archive(true);
    for _ in 0..15 {
        world.step();
        world.check();
    }
    world.seen
}

const SEEDS: u64 = 8;

#[test]
fn what_the_status_says_can_be_restored_is_restorable() {
    let seen = BTreeSet::from_iter((0..SEEDS).flat_map(|seed| run(seed, None)));
    assert_eq!(seen, ["damaged", "lost", "missing", "new key"].into());
}

#[test]
fn that_check_notices_each_broken_rule() {
    for mutant in [Mutant::ExpectsNothing, Mutant::KeyChangeIgnored, Mutant::NeverReads] {
        let fails = |seed| std::panic::catch_unwind(|| run(seed, Some(mutant))).is_err();
        assert!((0..SEEDS).any(fails), "{mutant:?}");
    }
}

#[test]
fn a_long_pass_keeps_to_its_daily_budget_and_another_archiver_continues_it() {
    let mut world = World::new(1, None);
    (0..3000).for_each(|_| world.commit());
    world.archive(true);
    let store: Arc<dyn Store> = world.share.clone();
    let pieces = world.share.objects().len() as u64;
    assert!((700..1200).contains(&pieces), "{pieces}");
    let mut days = 0;
    while world.report.verified_wall_us < DAY_US {
        days += 1;
        let (health, now_us) = (
            ArchiveHealthTracker::new(world.report, &world.believed_key),
            world.now_us + days * DAY_US,
        );
        assert!(health.is_verification_due(DAY_US, now_us));
        health
            .continue_verification(
                &*store,
                &mut health.inspect_and_update_report(&store, 0).unwrap(),
                DAY_US,
                now_us,
                &|| false,
            )
            .unwrap();
        world.report = health.current_report();
        assert!(
            world.report.verified_wall_us > DAY_US
                || !health.is_verification_due(DAY_US, now_us + DAY_US / 2)
        );
    }
    assert_eq!(
        (days, world.report.verified_wall_us),
        (pieces.div_ceil(300), world.now_us + DAY_US)
    );
}
