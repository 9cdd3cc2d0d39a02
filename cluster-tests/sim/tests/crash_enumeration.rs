//! Crashes at every change of a disk, for single operations and for whole clusters. See `packmaster_sim::crash`. This
//! prints the tables: `cargo test --workspace --test crash_enumeration -- --nocapture`, and with `--ignored long_run_`
//! those of the clusters.

#[path = "stories/crashes.rs"]
mod crashes;

use std::sync::Arc;

use packmaster_core::storage::synced::SyncedPosition;
use packmaster_core::storage::{Disk, synced};
use packmaster_core::types::Generation;
use packmaster_sim::crash::assertions::{self, ALL, threads};
use packmaster_sim::crash::cluster::{CrashOutcomeSelection, CrashStory, OTHER_FATES, USUAL_FATES};
use packmaster_sim::crash::content::{DataFileFixture, LARGE, put_current, start_node};
use packmaster_sim::crash::{cluster, operations};
use packmaster_sim::disk::Medium;
use packmaster_sim::disk::crash::CrashOutcome;
use packmaster_sim::disk::watched::{SkippedSyncs, WatchedDisk};
use packmaster_sim::scenario::Setup;

use self::crashes::STORIES;

/// A start rewrites the data file from the offset that is noted as synced. Without a note it rewrites all of it, and
/// after a clean stop nothing.
#[test]
fn a_start_rewrites_data_that_is_not_noted_as_synced() {
    let history = DataFileFixture::of(4, LARGE);
    let watched = WatchedDisk::new(Medium::new(0).mount());
    watched.begin(SkippedSyncs::About(Vec::new()));
    let disk: Arc<dyn Disk> = watched.clone();
    put_current(&disk, &history.bytes).expect("write a data file");
    let mut starts = 0;
    let mut written = || {
        let before = watched.changes().len();
        starts += 1;
        start_node(&disk, starts).expect("start the node");
        let all = watched.changes().split_off(before);
        let of_the_file =
            |change: &String| change.starts_with("write ") && change.ends_with("g00000001.durus");
        all.into_iter().filter(of_the_file).collect::<Vec<_>>()
    };
    let (generation, end) = (Generation(1), history.bytes.len() as u64);
    assert_eq!(written(), [format!("write {end} bytes at 0 of g00000001.durus")]);
    assert_eq!(written(), [""; 0], "the note covers the whole file");
    let from = history.end(3);
    synced::begin(&*disk, generation, from).expect("write a note");
    let rest = end - from;
    assert_eq!(written(), [format!("write {rest} bytes at {from} of g00000001.durus")]);
    // When the next process has started, the previous stop no longer counts as clean.
    for (stop, wanted) in [(end, 0), (end - 1, 1)] {
        synced::begin(&*disk, generation, 0).expect("write a note");
        synced::record_clean_exit(&*disk, generation, stop).expect("write a note");
        assert_eq!(written().len(), wanted, "a clean stop at {stop} of {end}");
        let note = synced::read(&*disk).expect("read the note");
        assert_eq!(note, Some(SyncedPosition { generation, offset: end, clean: false }));
    }
}

/// Files whose syncs may all be skipped without any loss, with the reason. The first part is the operation, or `ALL`.
const NOT_MISSED: &[(&str, &str, &str)] = &[
    (ALL, "synced.new", "without a note the whole file is rewritten"),
    (ALL, "room.new", "only a hint"),
    (ALL, "spare/blank.new", "each start compares its bytes, and writes it again"),
    ("identity: made", "the directory, change 4", "synced again with the second file"),
    ("replica: append", "the directory", "concerns only the name of the note"),
    (
        "raft log: a is lost after a start",
        "the directory",
        "already durable; needed only after a kill",
    ),
    ("start: damaged base kept aside", "promise", "already durable; needed only after a kill"),
    ("start: damaged base kept aside", "g00000001-blank.durus", "already synced under this name"),
    ("start: damaged blank kept aside", "promise", "already durable; needed only after a kill"),
    (
        "start: damaged blank kept aside",
        "g00000001-blank-again.durus",
        "already synced under this name",
    ),
    (
        "pack: build, name, follow, flip, remove",
        "building.durus",
        "synced later under its next name",
    ),
    (
        "fetch: blocks, name, follow, flip, remove",
        "fetching.durus",
        "synced later under its next name",
    ),
    ("first start: import, adopt", "g00000001.durus", "already synced under this name"),
    ("first start: import, adopt", "synced", "the import has noted the same offset"),
    ("first start: import with an index", "index.new", "without an index the whole file is read"),
    ("first start: an empty file", "g00000001.durus", "already synced under this name"),
    ("first start: all files", "g00000001.durus", "already synced under this name"),
    ("start: torn tail cut", "raft-a.log", "already durable; needed only after a kill"),
    ("start: hollow tail cut", "raft-a.log", "already durable; needed only after a kill"),
    ("start: damage kept aside", "raft-a.log", "already durable; needed only after a kill"),
    ("start: damaged base kept aside", "raft-a.log", "already durable; needed only after a kill"),
    ("start: damaged blank kept aside", "raft-a.log", "already durable; needed only after a kill"),
    ("start: damage kept aside", "promise.new", "the next start creates it again"),
    ("start: torn tail cut", "g00000001.durus", "a tail that is torn again is cut again"),
    ("start: hollow tail cut", "g00000001.durus", "a tail that is torn again is cut again"),
    ("start: damage kept aside", "g00000001.durus", "a tail that is damaged again is cut again"),
    (
        "raft log: records longer than sectors",
        "the directory",
        "already durable; needed only after a kill",
    ),
    ("raft log: entries replaced", "the directory", "already durable; needed only after a kill"),
];

#[test]
fn each_disk_operation_survives_a_crash_before_each_change() {
    assertions::all_survive(&operations());
}

#[test]
fn skipped_syncs_are_noticed() {
    assertions::skipped_syncs_are_noticed(&operations(), NOT_MISSED);
}

fn clusters(fates: &[CrashOutcome], tried: CrashOutcomeSelection) {
    let tallies = cluster::enumerate(STORIES, fates, tried, threads());
    println!("{:<55} {:>18} {:>6} {:>6} {:>8}", "story", "changes by node", "runs", "moot", "s");
    let mut resumed = 0;
    let mut failed = Vec::new();
    let (mut runs, mut moot, mut millis) = (0, 0, 0);
    for (story, tally) in STORIES.iter().zip(tallies) {
        match tally {
            Ok(tally) => {
                let changes = format!("{:?}", tally.changes);
                let seconds = tally.millis as f64 / 1000.0;
                let (ran, nothing) = (tally.runs, tally.moot);
                println!("{:<55} {changes:>18} {ran:>6} {nothing:>6} {seconds:>8.1}", story.name);
                resumed += tally.resumed;
                (runs, moot, millis) = (runs + ran, moot + nothing, millis + tally.millis);
            }
            Err(why) => failed.push(format!("{}: {why}", story.name)),
        }
    }
    let seconds = millis as f64 / 1000.0;
    println!("{:<55} {:>18} {runs:>6} {moot:>6} {seconds:>8.1}", "total", "");
    println!("in {resumed} runs the fetch of a base continued after the crash");
    assert!(failed.is_empty(), "{}", failed.join("\n\n"));
    assert!(resumed > 0, "no crash happened during a fetch");
}

/// Shows that the checkers work for the stories too. On disks that only claim to have synced a file, a node
/// acknowledges a commit or reports a position that is not on its disk.
#[test]
fn skipped_syncs_in_a_cluster_are_noticed() {
    for CrashStory { name, story } in STORIES {
        let violation = Setup::new(0).with_lying_disks().run(*story).report.violation.expect(name);
        println!("{name}: {}", violation.lines().next().unwrap_or_default());
        assert!(violation.starts_with("violated"), "{name}: {violation}");
    }
}

/// Each node crashes before each change of its disk, by a kill or by a power failure.
#[test]
#[ignore = "the long run"]
fn long_run_a_cluster_survives_a_crash_before_each_change_of_a_disk() {
    clusters(&USUAL_FATES, CrashOutcomeSelection::InTurn);
}

/// All outcomes for unsynced data at each change: `cargo test --workspace --test crash_enumeration -- --ignored
/// --nocapture`
#[test]
#[ignore = "takes some minutes"]
fn a_cluster_survives_each_fate_of_unsynced_data() {
    clusters(&USUAL_FATES, CrashOutcomeSelection::Each);
    clusters(&OTHER_FATES, CrashOutcomeSelection::Each);
}
