//! A node and the clone of its host have the same name, path and origin. Only their processes differ.

use std::time::Instant;

use packmaster_core::replica::ReplicaFile;
use packmaster_core::shelf::testing::put;
use packmaster_core::storage::mem::MemDisk;
use packmaster_proto::control::ArchiveReport;

use super::*;
use crate::archive::place::WriterPlace;
use crate::archive::writer::{ArchiveUpdateRequest, UpToDateAt, WriteOutcome, Writer};

struct Node {
    database: Database,
    writer: Writer,
    health: ArchiveHealthTracker,
}

impl Node {
    fn start(store: &Arc<MemStore>, database: Database, report: ArchiveReport) -> Node {
        let mut writer = Writer::new(store.clone());
        writer.place = Some(WriterPlace::on_this_host("/srv/shop".as_ref(), Some("n1")));
        Node { database, writer, health: ArchiveHealthTracker::new(report, "") }
    }

    /// Another process with the same disk.
    fn start_again(&self, store: &Arc<MemStore>) -> Node {
        Node::start(store, self.database.clone(), self.health.current_report())
    }

    fn commit_and_archive(&mut self, time_us: u64) -> Result<(), WriteError> {
        self.database.commit(time_us, 0);
        self.archive(time_us)
    }

    fn archive(&mut self, wall_us: u64) -> Result<(), WriteError> {
        let disk = MemDisk::new();
        put(&disk, "file", self.database.bytes());
        let (file, end) = (disk.open("file").unwrap(), self.database.bytes().len() as u64);
        let origin = self.database.said.origin;
        self.writer.expected_end = self.health.expected_archive_end();
        loop {
            let update = ArchiveUpdateRequest {
                replica: ReplicaFile { file: file.clone(), end, origin, copy: 0, archived: None },
                cluster: Some(self.database.said.cluster.clone()),
                rollback_epoch: None,
                up_to_date_at: Some(UpToDateAt { instant: Instant::now(), wall_us }),
                allows_new_timeline: false,
                is_file_replaced: false,
            };
            if let WriteOutcome::Added(_) = self.writer.upload_missing(&update, 0)? {
                self.health.note_written(&self.writer, 1, 0, wall_us);
                return Ok(());
            }
        }
    }
}

fn original() -> (Site, Node) {
    let site = Site::new(Flavor::Cluster, 0);
    let mut original = Node::start(&site.store, site.database.clone(), ArchiveReport::default());
    original.commit_and_archive(10).unwrap();
    original.commit_and_archive(20).unwrap();
    (site, original)
}

#[test]
fn the_original_takes_the_archive_back_and_the_clone_stops() {
    for case in 0..8 {
        let [original_is_idle, original_packs, clone_packs] = [1, 2, 4].map(|bit| case & bit > 0);
        let (site, mut original) = original();
        let mut clone = original.start_again(&site.store);
        clone.commit_and_archive(30).unwrap();
        if clone_packs {
            clone.database.pack(0);
            clone.commit_and_archive(40).unwrap();
        }
        if !original_is_idle {
            (50..54).for_each(|time_us| original.database.commit(time_us, 0));
        }
        if original_packs {
            original.database.pack(0);
        }
        original.archive(60).unwrap();
        assert_eq!(original.writer.displaced_writer.take(), clone.writer.place, "case {case}");
        assert!(original.writer.foreign_end.is_none());
        let last = original.database.values.last().copied().unwrap();
        assert_eq!(site.value(None), Ok(last), "case {case}");
        if !original_packs {
            assert_eq!(site.value(Some(Moment::Time(45))), Ok(20), "case {case}");
        }

        let keys = site.keys();
        assert_matches!(
            clone.commit_and_archive(70),
            Err(WriteError::NeedsRebase(_)),
            "case {case}"
        );
        assert!(!clone.writer.may_prune() && site.keys() == keys);
        original.commit_and_archive(80).unwrap();
        assert_eq!((site.value(None), original.writer.displaced_writer), (Ok(80), None));
    }
}

#[test]
fn the_original_wins_if_both_append_at_the_same_moment() {
    for clone_padding in [0, 500] {
        let (site, mut original) = original();
        let mut clone = original.start_again(&site.store);
        clone.database.commit(30, clone_padding);
        let clone = Arc::new(std::sync::Mutex::new(clone));
        let racing = clone.clone();
        let race = move || racing.lock().unwrap().archive(30).unwrap();
        site.store.plan(Some((0, Event::Run(Box::new(race)))));
        original.database.commit(40, 100);
        original.archive(40).unwrap();
        assert_matches!(clone.lock().unwrap().archive(50), Err(WriteError::NeedsRebase(_)));
        original.archive(60).unwrap();
        assert_eq!(site.value(None), Ok(40));
    }
}

/// Its disk may have been put back, and the other history may be the real one.
#[test]
fn a_process_that_has_not_uploaded_takes_nothing_back() {
    let (site, mut original) = original();
    let mut restarted = original.start_again(&site.store);
    restarted.archive(25).unwrap();
    let mut other = original.start_again(&site.store);
    other.commit_and_archive(30).unwrap();
    assert_matches!(restarted.commit_and_archive(40), Err(WriteError::NeedsRebase(_)));
    assert!(restarted.writer.foreign_end.is_some());
    assert_eq!(site.value(None), Ok(30));

    // Nor is a timeline taken back that an administrator has begun.
    original.commit_and_archive(50).unwrap();
    other.writer.taken_back_timeline = Some(2);
    other.commit_and_archive(60).unwrap();
    assert_matches!(original.commit_and_archive(70), Err(WriteError::NeedsRebase(_)));
    assert_eq!(site.value(None), Ok(60));
}
