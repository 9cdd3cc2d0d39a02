//! Single stories of writers and restores. `property_tests` mixes them at random.

mod clones;
mod health;
mod old;
mod property;

use std::assert_matches;
use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes;
use packmaster_core::shelf::Moment;
use packmaster_core::storage::Disk;
use packmaster_core::types::{Chain, Seq};
use sha1::{Digest, Sha1};

use super::encoding::ArchiveEncryptionKeys;
use super::health::ArchiveHealthTracker;
use super::inspect::inspect;
use super::names::{FolderName, HEAD_OBJECT, NEXT, Piece};
use super::object::encode_without_payload;
use super::prune::prune;
use super::reader::{RestoreError, RestorePoint};
use super::store::Store;
use super::testing::{Database, Event, Flavor, MemStore, Standby, value_in};
use super::writer::WriteError;

const FLAVORS: [Flavor; 3] = [Flavor::Plain, Flavor::File, Flavor::Cluster];

struct Site {
    store: Arc<MemStore>,
    database: Database,
    standby: Standby,
    now_us: u64,
}

impl Site {
    /// With this many commits, each archived by itself.
    fn new(flavor: Flavor, commits: usize) -> Site {
        let store = Arc::new(MemStore::default());
        let standby = Standby::new(&store, 1 << 20);
        let mut site = Site { store, database: Database::new(flavor, 1), standby, now_us: 0 };
        (0..commits).for_each(|_| site.commit_and_archive());
        site
    }

    fn commit(&mut self) {
        self.now_us += 10;
        self.database.commit(self.now_us, 20);
    }

    fn commit_and_archive(&mut self) {
        self.commit();
        self.standby.run(&self.database.source(2), self.now_us).unwrap();
    }

    fn value(&self, moment: Option<Moment>) -> Result<u64, String> {
        match self.store.restore(RestorePoint { moment, ..RestorePoint::default() }) {
            Ok((file, _)) => Ok(value_in(&file).unwrap()),
            Err(RestoreError::Lacks { why, .. }) => Err(why),
            Err(RestoreError::Other(error)) => Err(error.to_string()),
        }
    }

    /// The result of a new standby's first run.
    fn other_writer(&self, database: &Database, rebase: bool) -> Result<u64, WriteError> {
        let mut standby = Standby::new(&self.store, 1 << 20);
        standby.restart(rebase);
        standby.run(&database.source(1), self.now_us)
    }

    fn keys(&self) -> Vec<(String, String)> {
        self.store.objects().keys().cloned().collect()
    }

    /// Stores the database's newest file as version 0.2.0 did, in objects that end at these offsets.
    fn put_version_1(&self, stamp: &str, ends: &[usize]) {
        let disk = packmaster_core::storage::mem::MemDisk::new();
        packmaster_core::shelf::testing::put(&disk, "f", self.database.bytes());
        let base = super::relation::read_base_identity(&disk.open("f").unwrap()).unwrap();
        let generation =
            base.generation.map_or("plain".to_owned(), |number| format!("g{number:08}"));
        for (from, to) in [0].iter().chain(ends).zip(ends) {
            let bytes = Bytes::copy_from_slice(&self.database.bytes()[*from..*to]);
            let name = format!("{from:015}-{to:015}-{}", Chain(Sha1::digest(&bytes).into()));
            self.store
                .objects()
                .insert((format!("{stamp}-{generation}-{}", base.hash), name), bytes);
        }
    }
}

#[test]
fn the_loss_of_any_one_object_is_named() {
    for flavor in FLAVORS {
        let site = Site::new(flavor, 4);
        for key in site.keys() {
            let store = site.store.copy();
            store.objects().remove(&key);
            let Err(RestoreError::Lacks { why, .. }) = store.restore(RestorePoint::default())
            else {
                panic!("{flavor:?}: restored without {key:?}");
            };
            assert!(why.contains(&format!("{}/{}", key.0, key.1)), "{why}");
        }
    }
}

#[test]
fn the_loss_of_the_newest_folder_is_noticed_and_mended() {
    for flavor in FLAVORS {
        let mut site = Site::new(flavor, 2);
        site.database.pack(0);
        site.commit_and_archive();
        let newest = site.keys().pop().unwrap().0;
        site.store.objects().retain(|(folder, _), _| *folder != newest);
        assert!(site.value(None).unwrap_err().contains(&newest));
        site.standby.restart(false);
        site.commit_and_archive();
        assert_eq!(site.value(None), Ok(site.now_us));
    }
}

#[test]
fn a_state_before_the_damage_is_restored() {
    let site = Site::new(Flavor::Cluster, 4);
    site.store.flip(&site.keys()[2], 999);
    assert_eq!(site.value(Some(Moment::Seq(Seq(2)))), Ok(20));
    assert!(site.value(Some(Moment::Seq(Seq(3)))).unwrap_err().contains("is damaged"));
    assert!(
        site.value(Some(Moment::Time(25))).is_err(),
        "the damaged object may have a commit of that time"
    );
}

#[test]
fn moments_outside_of_the_archive_are_refused() {
    let mut site = Site::new(Flavor::Cluster, 2);
    site.commit();
    site.commit();
    site.commit();
    site.database.pack(0);
    site.commit();
    // The node has not kept its old file.
    site.standby.run(&site.database.source(1), 65).unwrap();
    for (moment, why) in [
        (Moment::Time(9), "the oldest available state"),
        (Moment::Seq(Seq(3)), "nothing between seq 2"),
        (Moment::Time(30), "nothing between seq 2"),
        (Moment::Seq(Seq(7)), "ends with seq 6"),
        (Moment::Time(66), "ends with seq 6"),
    ] {
        let refusal = site.value(Some(moment)).unwrap_err();
        assert!(refusal.contains(why), "{moment:?}: {refusal}");
    }
    assert_eq!(site.value(Some(Moment::Seq(Seq(5)))), Ok(50));
    assert_eq!(site.value(Some(Moment::Time(65))), Ok(60));
}

#[test]
fn an_older_copy_needs_rebase_and_then_is_the_newest() {
    for (flavor, packs) in FLAVORS.into_iter().flat_map(|flavor| [(flavor, false), (flavor, true)])
    {
        let mut site = Site::new(flavor, 2);
        let backup = site.database.clone();
        site.commit_and_archive();
        if packs {
            site.database.pack(0);
            site.commit_and_archive();
        }
        let (keys, given_up) = (site.keys(), site.now_us);
        assert_matches!(site.other_writer(&backup, false), Err(WriteError::NeedsRebase(_)));
        assert_eq!((site.keys(), site.value(None)), (keys, Ok(given_up)));
        site.other_writer(&backup, true).unwrap();
        assert_eq!(site.value(None), Ok(20), "{flavor:?}");
        // The writer of the history that was given up does not take the archive back.
        site.commit();
        let refused = site.standby.run(&site.database.source(2), site.now_us);
        assert_matches!(refused, Err(WriteError::NeedsRebase(_)), "{flavor:?}: {refused:?}");
        assert_eq!(site.value(None), Ok(20));
    }
}

#[test]
fn another_database_is_refused() {
    for flavor in FLAVORS {
        let site = Site::new(flavor, 2);
        let mut other = Database::new(flavor, 2);
        for commits in [1, 5, 1] {
            (0..commits).for_each(|_| other.commit(7777, 30));
            let keys = site.keys();
            assert!(site.other_writer(&other, false).is_err(), "{flavor:?}");
            if flavor == Flavor::Cluster {
                assert_matches!(site.other_writer(&other, true), Err(WriteError::OtherDatabase(_)));
            }
            assert_eq!(site.keys(), keys);
            if other.values.len() > 1 {
                other.pack(0);
            }
        }
    }
}

#[test]
fn two_databases_that_begin_one_archive_at_once_are_both_refused() {
    for flavor in FLAVORS {
        let mut site = Site::new(flavor, 0);
        let mut other = Database::new(flavor, 2);
        other.commit(7777, 30);
        let (mut rival, source) = (Standby::new(&site.store, 1 << 20), other.source(1));
        site.store.plan(Some((0, Event::Run(Box::new(move || _ = rival.run(&source, 1))))));
        site.commit_and_archive();
        assert!(site.value(None).unwrap_err().contains("two histories"), "{flavor:?}");
        site.commit();
        assert!(site.standby.run(&site.database.source(1), 0).is_err());
        site.standby.restart(true);
        site.commit_and_archive();
        assert_eq!(site.value(None), Ok(site.now_us));
    }
}

#[test]
fn bytes_that_the_replica_has_lost_are_not_archived() {
    let mut site = Site::new(Flavor::Cluster, 1);
    site.commit();
    site.standby.follow(&site.database.source(1), 0);
    let replica = site.standby.disk.open("replica").unwrap();
    replica.write_at(replica.len().unwrap() - 140, b"?").unwrap();
    assert_matches!(site.standby.archive(), Err(WriteError::Failed(_)));
    assert_eq!(site.value(None), Ok(10));
}

#[test]
fn an_interrupted_first_upload_is_continued() {
    let mut site = Site::new(Flavor::Cluster, 0);
    (0..20).for_each(|_| site.commit());
    site.standby = Standby::new(&site.store, 300);
    site.store.plan(Some((5, Event::Outage)));
    assert!(site.standby.run(&site.database.source(1), 0).is_err());
    assert!(site.value(None).unwrap_err().contains("has not finished"));
    site.store.plan(None);
    let added = site.standby.run(&site.database.source(1), 0).unwrap();
    assert_eq!(added as usize, site.database.bytes().len() - 5 * 300);
}

#[test]
fn a_repeated_restore_fetches_only_the_pieces_that_its_partial_file_lacks() {
    for (flavor, moment) in [(Flavor::Plain, None), (Flavor::Cluster, Some(Moment::Time(55)))] {
        let site = Site::new(flavor, 6);
        let pieces = Vec::from_iter(site.keys().iter().filter_map(|key| Piece::parse(&key.1)));
        let point = || RestorePoint { moment, ..RestorePoint::default() };
        let mut part = site.database.bytes()[..pieces[4].from as usize + 9].to_vec();
        part[pieces[2].from as usize + 20] ^= 1;
        let disk = packmaster_core::storage::mem::MemDisk::new();
        packmaster_core::shelf::testing::put(&disk, "back.packmaster.part", &part);
        site.store.fetched_names.lock().unwrap().clear();
        let (file, _) = site.store.restore_to(&disk, point()).unwrap();
        let names = site.store.fetched_names.lock().unwrap().clone();
        let fetched = BTreeSet::from_iter(names.iter().filter_map(|name| Piece::parse(name)));
        assert_eq!(fetched, [pieces[2], pieces[4], pieces[5]].into(), "{flavor:?}");
        assert!(file == site.store.restore(point()).unwrap().0);
    }
}

#[test]
fn archives_of_version_1_are_restored_and_continued() {
    for flavor in FLAVORS {
        let mut site = Site::new(flavor, 0);
        let mut ends = Vec::new();
        for _ in 0..4 {
            site.commit();
            ends.push(site.database.bytes().len());
        }
        // Two writers, whose objects overlap.
        site.put_version_1("20260101T000000Z", &[ends[0], ends[2]]);
        site.put_version_1("20260101T000000Z", &[ends[0], ends[1], ends[3]]);
        assert_eq!(site.value(None), Ok(40));
        if flavor != Flavor::Plain {
            assert_eq!(site.value(Some(Moment::Time(35))), Ok(30));
            assert!(site.value(Some(Moment::Seq(Seq(5)))).is_err());
        }
        let (gap, damaged) = (site.store.copy(), site.store.copy());
        gap.objects().retain(|(_, name), _| Piece::parse(name).unwrap().from != ends[0] as u64);
        damaged.flip(&site.keys().pop().unwrap(), 80);
        for (store, end) in [(gap, ends[0]), (damaged, ends[2])] {
            let Err(RestoreError::Lacks { fallback_state, .. }) =
                store.restore(RestorePoint::default())
            else {
                panic!()
            };
            assert_eq!(fallback_state.unwrap().file_bytes, end as u64);
        }
        // The replica of that version meets a pack in its first run with this one.
        site.standby.follow(&site.database.source(1), 0);
        site.standby.restart(false);
        site.commit();
        site.database.pack(0);
        site.commit_and_archive();
        assert_eq!(site.value(None), Ok(60));
        assert!(flavor == Flavor::Plain || site.value(Some(Moment::Seq(Seq(5)))) == Ok(50));
        assert!(inspect(&(site.store as Arc<dyn Store>), true).unwrap().is_sound());
    }
}

#[test]
fn later_formats_are_refused() {
    let site = Site::new(Flavor::Cluster, 2);
    let (folder, _) = site.keys().remove(0);
    let head = site.store.objects()[&(folder.clone(), HEAD_OBJECT.to_owned())].clone();
    let text = String::from_utf8_lossy(&head[..head.len() - Chain::LEN]).replace("identity", "xz");
    let packed = [text.as_bytes(), &Sha1::digest(&text)].concat();
    site.store.objects().insert((folder, HEAD_OBJECT.to_owned()), packed.into());
    assert!(site.value(None).unwrap_err().contains("encoding xz"));
    site.store.objects().insert(("v3-t0001-other".to_owned(), "object".to_owned()), Bytes::new());
    assert!(site.value(None).unwrap_err().contains("format 3"));
    assert!(site.other_writer(&site.database, true).is_err());
}

#[test]
fn the_example_of_the_format_document_is_what_is_written() {
    let site = Site::new(Flavor::Cluster, 2);
    let document = include_str!("FORMAT.md");
    for (folder, name) in site.keys() {
        assert!(document.contains(&folder) && document.contains(&name), "{folder}/{name}");
    }
    let folder = FolderName::parse(&site.keys()[0].0).unwrap();
    let header =
        document.split("    packmaster archive 2\n").nth(1).unwrap().split("\n\n").next().unwrap();
    let header: serde_json::Value = serde_json::from_str(header).unwrap();
    let fields =
        super::object::read_header_fields::<serde_json::Value>(&*site.store, &folder, HEAD_OBJECT)
            .unwrap();
    let written = encode_without_payload(&folder, HEAD_OBJECT, &fields);
    let written = written.split(|byte| *byte == b'\n').nth(1).unwrap();
    assert_eq!(serde_json::from_slice::<serde_json::Value>(written).unwrap(), header);
}

impl Site {
    fn prune(&self, since_us: u64) -> Result<usize, String> {
        let store: Arc<dyn Store> = self.store.clone();
        prune(&store, since_us)
            .map(|removed| removed.map_or(0, |(folders, _)| folders))
            .map_err(|error| error.to_string())
    }

    /// Each file has three commits after its cut.
    fn pack_and_commit(&mut self, packs: usize) {
        for _ in 0..packs {
            self.database.pack(0);
            (0..3).for_each(|_| self.commit_and_archive());
        }
    }
}

#[test]
fn pruning_keeps_every_later_moment_through_packs_and_a_rollback() {
    let mut site = Site::new(Flavor::Cluster, 3);
    site.pack_and_commit(1);
    let earlier = site.database.clone();
    site.pack_and_commit(2);
    site.now_us += 10;
    site.database.roll_back(&earlier, true, site.now_us);
    site.standby.restart(true);
    site.commit_and_archive();
    site.pack_and_commit(2);
    let (whole, end_us) = (site.store.copy(), site.now_us);
    let states = Vec::from_iter(
        (0..=end_us).step_by(5).map(|at| (at, site.value(Some(Moment::Time(at))).ok())),
    );
    let mut removed = Vec::new();
    for since_us in (0..end_us + 20).step_by(5) {
        site.store = whole.copy();
        removed.push(site.prune(since_us).unwrap());
        for (at, state) in states.iter().filter(|(at, _)| *at >= since_us) {
            assert_eq!(
                site.value(Some(Moment::Time(*at))).ok(),
                *state,
                "{at} after pruning up to {since_us}"
            );
        }
        assert_eq!(site.value(None), Ok(end_us));
        assert!(inspect(&(site.store.clone() as Arc<dyn Store>), true).unwrap().is_sound());
    }
    assert!(removed.is_sorted() && removed[0] == 0 && removed.last() == Some(&6), "{removed:?}");
}

#[test]
fn nothing_is_pruned_while_what_would_stay_is_damaged() {
    let mut site = Site::new(Flavor::Cluster, 3);
    site.pack_and_commit(1);
    let (keys, whole) = (site.keys(), site.store.copy());
    for key in keys.iter().filter(|(folder, _)| *folder == keys.last().unwrap().0) {
        site.store = whole.copy();
        site.store.flip(key, 300);
        assert_ne!(site.prune(u64::MAX), Ok(1), "{key:?}");
        assert_eq!(site.keys(), keys);
    }
}

#[test]
fn expired_folders_are_pruned_wherever_the_first_upload_of_a_new_folder_stops() {
    for writes in 0.. {
        let mut site = Site::new(Flavor::Cluster, 0);
        site.standby = Standby::new(&site.store, 256);
        site.commit_and_archive();
        site.pack_and_commit(1);
        let oldest = site.keys()[0].0.clone();
        site.database.pack(0);
        site.commit();
        site.store.plan(Some((writes, Event::Outage)));
        if site.standby.run(&site.database.source(2), site.now_us).is_ok() {
            assert!(writes > 3, "the upload had only {writes} objects");
            return;
        }
        assert!(site.standby.may_prune());
        site.prune(u64::MAX).unwrap();
        assert!(site.keys().iter().all(|(folder, _)| *folder != oldest), "after {writes} writes");
        site.store.plan(None);
        site.commit_and_archive();
        assert_eq!(site.value(None), Ok(site.now_us));
        assert!(inspect(&(site.store.clone() as Arc<dyn Store>), true).unwrap().is_sound());
    }
}

#[test]
fn a_writer_that_cannot_continue_the_archive_may_not_prune_it() {
    let mut site = Site::new(Flavor::Cluster, 2);
    let older = site.database.clone();
    site.pack_and_commit(1);
    let mut other = Database::new(Flavor::Cluster, 2);
    other.commit(10, 0);
    site.store.plan(Some((0, Event::Outage)));
    for database in [older, other] {
        let mut standby = Standby::new(&site.store, 1 << 20);
        assert!(standby.run(&database.source(1), site.now_us).is_err());
        assert!(!standby.may_prune());
    }
}

#[test]
fn the_remains_of_an_interrupted_removal_are_due_for_pruning() {
    let mut site = Site::new(Flavor::Cluster, 3);
    site.pack_and_commit(1);
    let (oldest, first_piece) = site.keys().remove(0);
    for name in [NEXT, HEAD_OBJECT, &first_piece] {
        site.store.remove(&oldest, name).unwrap();
    }
    let store: Arc<dyn Store> = site.store.clone();
    let health = ArchiveHealthTracker::new(Default::default(), "");
    let removal_us =
        health.inspect_and_update_report(&store, 0).unwrap().next_prunable_time_us().unwrap();
    assert_eq!(site.prune(removal_us), Ok(1));
    assert_eq!(health.inspect_and_update_report(&store, 0).unwrap().next_prunable_time_us(), None);
}

#[test]
fn the_loss_of_a_folder_ends_when_the_folder_would_have_expired() {
    let mut site = Site::new(Flavor::Cluster, 3);
    site.pack_and_commit(1);
    let store: Arc<dyn Store> = site.store.clone();
    let health = ArchiveHealthTracker::new(Default::default(), "");
    let removal_us =
        health.inspect_and_update_report(&store, 0).unwrap().next_prunable_time_us().unwrap();
    let oldest = site.keys()[0].0.clone();
    site.store.objects().retain(|(folder, _), _| *folder != oldest);
    health.inspect_and_update_report(&store, removal_us - 1).unwrap();
    assert_eq!(health.current_report().lost_folder, oldest);
    health.inspect_and_update_report(&store, removal_us).unwrap();
    assert_eq!(health.current_report().fault, "");
}

#[test]
fn an_encrypted_archive_is_written_and_checked_without_its_secret() {
    let [secret, other] = [(); 2].map(|()| age::pq::Identity::generate());
    let read = |key: &age::pq::Identity| {
        super::encoding::parse_secret_key(age::secrecy::ExposeSecret::expose_secret(
            &key.to_string(),
        ))
        .unwrap()
    };
    let public = || ArchiveEncryptionKeys::for_recipients(&secret.to_public().to_string()).unwrap();
    let mut site = Site::new(Flavor::Cluster, 0);
    site.store = site.store.with_keys(public());
    site.standby = Standby::new(&site.store, 256);
    (0..3).for_each(|_| site.commit_and_archive());
    site.pack_and_commit(1);
    site.other_writer(&site.database, false).unwrap();
    assert_eq!(site.prune(u64::MAX), Ok(1));
    let written = site.store.clone();
    let is_sound =
        |store: Arc<MemStore>| inspect(&(store as Arc<dyn Store>), true).unwrap().is_sound();
    assert!(is_sound(written.copy()));
    for key in site.keys() {
        let damaged = written.copy();
        let object = written.objects()[&key].clone();
        assert!(
            Piece::parse(&key.1).is_none()
                || object.windows(22).any(|bytes| bytes == b"age-encryption.org/v1\n")
        );
        damaged.flip(&key, (object.len() - 25) * 8);
        assert!(!is_sound(damaged), "{key:?}");
    }

    site.store = written.copy();
    assert!(site.value(None).unwrap_err().contains("--identity FILE"));
    site.commit();
    assert!(
        site.other_writer(&site.database, true)
            .unwrap_err()
            .to_string()
            .contains("--archive-recipient")
    );
    site.store = written.with_keys(ArchiveEncryptionKeys {
        secret_keys: vec![read(&other)],
        ..ArchiveEncryptionKeys::default()
    });
    assert!(site.value(None).unwrap_err().contains("another key"));
    site.store = written.with_keys(ArchiveEncryptionKeys {
        secret_keys: vec![read(&other), read(&secret)],
        ..ArchiveEncryptionKeys::default()
    });
    assert_eq!(site.value(None), Ok(site.now_us - 10));
}

#[test]
fn pieces_are_compressed() {
    let mut site = Site::new(Flavor::File, 0);
    site.database.commit(10, 100_000);
    site.standby.run(&site.database.source(1), 10).unwrap();
    assert!(site.store.objects().values().map(Bytes::len).sum::<usize>() < 2000);
    assert_eq!(site.value(None), Ok(10));
}
