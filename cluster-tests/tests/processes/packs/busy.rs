//! A pack beside a writer that never pauses: it lets commits through, ends at its first attempt, and loses no commit.
//!
//! The switch must be the only election. That shows only that the pack asks for no other one, and never silences the
//! master for 2 s, or for 5 s beside a commit of 50 MB. The shipped limit is 0.2 to 0.5 s, but a busy machine can
//! exceed that without a pack. The simulator checks the shipped timing (`WorkHarmsNobody`).
//!
//! `pack.rate` gives the writer time to commit in each phase.

use cluster_tests::cluster::{Builder, Cluster};
use cluster_tests::permit;
use cluster_tests::writer::{Pattern, RunningWriter, Writer};

use crate::support::common::generation;

const MIB: usize = 1 << 20;

fn set(cluster: &Cluster, name: &str, value: &str) {
    cluster.ctl(&["config", "set", name, value]).done();
}

/// A writer at the master, which has stored so much that the pack has work to do.
fn writer_after(cluster: &Cluster, pattern: Pattern, stored_bytes: usize) -> Writer {
    let mut writer = Writer::connect(cluster.nodes[cluster.master()].durus, pattern);
    writer.store(stored_bytes);
    writer
}

/// Returns the epoch before the pack.
fn start_pack(cluster: &Cluster) -> u64 {
    let epoch = cluster.wait_healthy().epoch;
    cluster.ctl(&["pack"]).done();
    epoch
}

/// Starts a pack that would take minutes, waits for commits beside it, and then lets it continue at `rate`. So the
/// writer meets the pack on a machine of any speed. Returns the epoch before the pack.
fn start_pack_beside_commits(cluster: &Cluster, rate: &str) -> u64 {
    set(cluster, "pack.rate", "200KB");
    let epoch = start_pack(cluster);
    cluster.wait_for("the pack", |cluster| cluster.try_status().ok()?.pack);
    cluster.wait_for_commits(2);
    assert_eq!(generation(&cluster.status()), 1, "the commits have waited for the end of the pack");
    set(cluster, "pack.rate", rate);
    epoch
}

/// Stops the writer only when every node has the new generation and has taken commits in it. Then checks the files.
fn finish_pack_at_first_attempt(
    cluster: Cluster,
    epoch_before: u64,
    running: RunningWriter,
    others: &[Writer],
) {
    cluster.wait_for("the new generation on every node", |cluster| {
        let status = cluster.try_status().ok()?;
        assert!(status.epoch <= epoch_before + 1, "{}", cluster.ctl(&["history"]).stdout);
        let has_switched = status.nodes.iter().all(|node| node.generation == 2);
        (has_switched && generation(&status) == 2).then_some(())
    });
    cluster.wait_for_commits(2);
    let (writer, outcome) = running.stop();
    outcome.expect("the writer keeps its connection");
    let file = cluster.check_files();
    assert_eq!(file.generation(), 2);
    others.iter().chain([&writer]).for_each(|writer| writer.check_stored(&file.objects));
    assert_eq!(cluster.status().epoch, epoch_before + 1, "{}", cluster.ctl(&["history"]).stdout);
    cluster.finish();
}

/// No commit occupies the master's core for long, so the cluster tolerates less silence than a steady one.
fn pack_beside_uploads(bytes: usize) {
    permit::take();
    let cluster = Builder::default().set("timing.silence_ms=2000").start();
    let writer = writer_after(&cluster, Pattern::Uploads { bytes }, 8 * MIB).start(3 * MIB);
    let epoch = start_pack_beside_commits(&cluster, "16MiB");
    finish_pack_at_first_attempt(cluster, epoch, writer, &[]);
}

#[test]
fn a_pack_ends_beside_commits_of_300_kb() {
    pack_beside_uploads(300_000);
}

#[test]
fn a_pack_ends_beside_commits_of_900_kb() {
    pack_beside_uploads(900_000);
}

#[test]
fn a_pack_ends_beside_commits_of_4_mb() {
    pack_beside_uploads(4_000_000);
}

#[test]
fn a_pack_ends_after_a_commit_of_50_mb_while_the_slaves_are_ready() {
    permit::take();
    let cluster = Cluster::start();
    set(&cluster, "pack.builders", "2");
    set(&cluster, "pack.rate", "4MB");
    let earlier = writer_after(&cluster, Pattern::Uploads { bytes: MIB }, 10 * MIB);
    let mut large = writer_after(&cluster, Pattern::Uploads { bytes: 50_000_000 }, 0);
    let small = writer_after(&cluster, Pattern::Uploads { bytes: 3000 }, 0).start(100_000);
    let epoch = start_pack(&cluster);
    cluster.wait_for("two nodes that are ready", |cluster| {
        let pack = cluster.try_status().ok()?.pack?;
        let ready = pack["nodes"].as_array()?.iter().filter(|node| node["phase"] == "ready");
        (ready.count() >= 2).then_some(())
    });
    // The master builds last. Its build is to outlast the commit.
    set(&cluster, "pack.rate", "500KB");
    large.commit().expect("commit");
    set(&cluster, "pack.rate", "0");
    finish_pack_at_first_attempt(cluster, epoch, small, &[earlier, large]);
}

#[test]
fn a_slow_pack_of_one_node_ends_beside_an_import() {
    permit::take();
    let cluster = Builder::default().nodes(1).start();
    let writer = writer_after(&cluster, Pattern::Import, 10 * MIB).start(2 * MIB);
    let epoch = start_pack_beside_commits(&cluster, "8MiB");
    finish_pack_at_first_attempt(cluster, epoch, writer, &[]);
}
