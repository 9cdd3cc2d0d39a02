//! What packs, joins and doing nothing cost a cluster of `serve` and `join` with a proxy.
//! Options: `--objects`, `--rounds`, `--seconds` (of idleness), `--old`.
//!
//! Packs run on idle nodes, beside `shelf pack` of the first build. During joins and a rebase, one client commits every
//! 10 ms. For a second rebase, the node has a file system of its own, in `/dev/shm`. The traffic is all that passes
//! loopback, so nothing else may run.
//!
//! The part `stalls` has a file of 1 GiB, and gives each node a tmpfs of its own, so it needs root. It shows what
//! commits wait for besides a disk that they share with the bulk work.

use std::path::Path;
use std::thread::sleep;
use std::time::Duration;
use std::{array, fs};

use cluster_tests::disks::SmallDisk;
use cluster_tests::invited::InvitedCluster;
use cluster_tests::stock;

use crate::support::committing::{seconds, settle, while_committing};
use crate::support::{Options, etcd, large};

pub const PARTS: &[&str] = &["packs", "stalls", "idle"];
const PACK_ROWS: [&str; 10] = [
    "shelf pack, s",
    "the pack of one node, s",
    "  times shelf pack (target 2.5)",
    "the pack of three nodes, s",
    "  times shelf pack (target 6)",
    "a join, s",
    "a rebase, s",
    "longest commit during two joins, ms (target 50)",
    "longest commit during the rebase, ms (target 50)",
    "  if the node has its own file system",
];
const STALL_ROWS: [&str; 6] = [
    "a join, s",
    "a pack of two nodes, s",
    "a rebase, s",
    "longest commit during two joins, ms (target 50)",
    "longest commit during the pack, ms",
    "longest commit during the rebase, ms (target 50)",
];
const IDLE_ROWS: [&str; 7] = [
    "an idle node, % of a processor",
    "an idle member of etcd",
    "  their ratio (target 1)",
    "traffic with one proxy, KiB/s (target 20)",
    "traffic of etcd",
    "etcd with an election timeout of 100 ms, %",
    "  its traffic",
];
/// After this time, the quick detection of failures is at work.
const CALM: Duration = Duration::from_secs(11);
const PACK: &str = "pack --wait --timeout 20m";

pub fn run(options: &Options) {
    let rounds = options.rounds(3);
    if options.wants("packs") {
        let (file, _) = large::file(options.objects.unwrap_or(1_000_000));
        large::compare(options, PACK_ROWS, rounds, |program, _| {
            packs(program, &options.builds()[0], &file)
        });
    }
    if options.wants("stalls") {
        let (file, _) = large::file(options.objects.unwrap_or(4_000_000));
        large::compare(options, STALL_ROWS, rounds, |program, _| stalls(program, &file));
    }
    if options.wants("idle") {
        assert!(etcd::version().is_some(), "etcd is not installed");
        let cost = |pids: &[u32]| idle_cost(pids, options.seconds(10.0));
        let [[etcd_percent, etcd_traffic], [tuned_percent, tuned_traffic]] =
            etcd::TIMINGS.map(|(_, flags)| etcd::while_idle(flags, cost));
        large::compare(options, IDLE_ROWS, rounds, |program, _| {
            let cluster = InvitedCluster::start_with(program);
            let [percent, traffic] = cost(&cluster.node_pids());
            [
                percent,
                etcd_percent,
                percent / etcd_percent,
                traffic,
                etcd_traffic,
                tuned_percent,
                tuned_traffic,
            ]
        });
    }
}

fn packs(program: &Path, first_build: &Path, file: &Path) -> [f64; 10] {
    let dir = tempfile::tempdir_in(stock::target_dir()).expect("create a directory");
    let apart = tempfile::tempdir_in("/dev/shm").expect("create a directory");
    settle();
    let (offline, _) = large::pack(first_build, file, &dir.path().join("packed"));
    let pack = |cluster: &InvitedCluster| {
        settle();
        seconds(|| drop(cluster.ctl(PACK)))
    };
    let one = pack(&InvitedCluster::single(program, Some(file)));
    let mut cluster = InvitedCluster::single(program, Some(file));
    let [(join, first_ms), (_, second_ms)] =
        [1, 2].map(|node| while_committing(cluster.proxy, || cluster.join(node)));
    let three = pack(&cluster);
    let [(rebase, rebase_ms), (_, apart_ms)] = [None, Some(apart.path())].map(|parent| {
        cluster.kill(2);
        parent.inspect(|parent| cluster.move_node(2, parent));
        pack(&cluster);
        // The other nodes remove an old file first.
        settle();
        while_committing(cluster.proxy, || cluster.start_node(2, "join"))
    });
    [
        offline,
        one,
        one / offline,
        three,
        three / offline,
        join,
        rebase,
        first_ms.max(second_ms),
        rebase_ms,
        apart_ms,
    ]
}

fn stalls(program: &Path, file: &Path) -> [f64; 6] {
    let dir = tempfile::tempdir().expect("create a directory");
    let disks = ["0", "1", "2"]
        .map(|name| SmallDisk::mount(&dir.path().join(name), 16 << 10).expect("mount a tmpfs"));
    let mut cluster = InvitedCluster::single(program, Some(file));
    cluster.kill(0);
    (0..).zip(&disks).for_each(|(node, disk)| cluster.move_node(node, disk.path()));
    cluster.start_node(0, "join --data data");
    // Each node then removes its old file.
    cluster.ctl("config set keep.bytes 1B");
    let [(join, first_ms), (_, second_ms)] =
        [1, 2].map(|node| while_committing(cluster.proxy, || cluster.join(node)));
    cluster.kill(2);
    let (pack, pack_ms) = while_committing(cluster.proxy, || drop(cluster.ctl(PACK)));
    let (rebase, rebase_ms) = while_committing(cluster.proxy, || cluster.start_node(2, "join"));
    [join, pack, rebase, first_ms.max(second_ms), pack_ms, rebase_ms]
}

/// The mean percentage of a processor that these processes take, and the KiB a second on loopback.
fn idle_cost(pids: &[u32], seconds: f64) -> [f64; 2] {
    let first_number = |text: &str| text.split_whitespace().next()?.parse::<f64>().ok();
    let read = || {
        let threads = pids
            .iter()
            .flat_map(|pid| fs::read_dir(format!("/proc/{pid}/task")).expect("it runs"))
            .flatten();
        let schedules =
            threads.flat_map(|thread| fs::read_to_string(thread.path().join("schedstat")));
        let ns: f64 = schedules.filter_map(|text| first_number(&text)).sum();
        let devices = fs::read_to_string("/proc/net/dev").expect("read the counters");
        let bytes = devices.split_once("lo:").and_then(|(_, counters)| first_number(counters));
        [ns / 1e7 / pids.len() as f64, bytes.expect("loopback is listed") / 1024.0]
    };
    sleep(CALM);
    let before = read();
    sleep(Duration::from_secs_f64(seconds));
    let after = read();
    array::from_fn(|figure| (after[figure] - before[figure]) / seconds)
}
