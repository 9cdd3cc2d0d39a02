//! How long nodes take to come back or to join, and what clients notice.
//! Options: `--objects`, `--rounds`, `--seconds` (of load before a change).
//!
//! Three nodes have a generated file. In each round the third one gets a new disk, first in an idle cluster and then
//! under load, and returns on a copy of its directory that lacks 1,000 transactions. Then it becomes a learner and a
//! voter again under load. The last line of the output has the medians as JSON.

use std::collections::BTreeMap;
use std::fs;
use std::thread::sleep;
use std::time::Duration;

use cluster_tests::client::{Client, Loaded};
use cluster_tests::clock::monotonic;
use cluster_tests::cluster::{Builder, Cluster};
use cluster_tests::journal::{longest_gap, median};
use cluster_tests::{bigfile, stock};

use crate::support::steady::{Load, quantile_of};
use crate::support::{Options, TEXT};

const OBJECTS: u64 = 1_000_000;
const ROUNDS: usize = 5;
/// Time under load before a change, for comparison.
const BEFORE_S: f64 = 3.0;
/// The first commits of a client wait for oids, and are not counted.
const WARM_UP: Duration = Duration::from_secs(1);
/// The node that goes and comes.
const THIRD: usize = 2;

pub fn run(options: &Options) {
    let objects = options.objects.unwrap_or(OBJECTS);
    let before = Duration::from_secs_f64(options.seconds(BEFORE_S));
    let dir = tempfile::tempdir_in(stock::target_dir()).expect("create a directory");
    let path = dir.path().join("made.durus");
    let made = bigfile::write(&path, objects, TEXT).expect("write the file");
    println!("{} objects, {} MiB", made.objects, made.bytes >> 20);
    let mut cluster = Builder::default().shipped_timing().prefer(0).import(&path).start();
    cluster.nodes[THIRD].forget_import();
    let mut figures: BTreeMap<&str, Vec<f64>> = BTreeMap::new();
    let mut note = |what, value| figures.entry(what).or_default().push(value);
    for _ in 0..options.rounds(ROUNDS) {
        let (from, to) = (cluster.nodes[0].file(), dir.path().join("copy"));
        let copy = format!("cp --reflink=never {} {1} && sync {1}", from.display(), to.display());
        let copied = seconds(|| _ = cluster.type_line(&copy).done());
        fs::remove_file(to).expect("remove the copy");
        lose_disk(&mut cluster);
        let replaced = seconds(|| replace(&cluster));
        note("copy with sync, s", copied);
        note("new disk, s", replaced);
        note("new disk, times the copy (target 3)", replaced / copied);
        let (restarted, rolled_back) = roll_back(&mut cluster);
        note("ordinary restart, s", restarted);
        note("rolled-back disk, s", rolled_back);
        note("rolled-back disk beyond a restart, s", rolled_back - restarted);
        lose_disk(&mut cluster);
        let (ratio, _) = under_load(&cluster, &made.live, before, replace);
        note("99.9 % of commits beside a new disk, times those before (target 2)", ratio);
        set_role(&cluster, "learner");
        let (_, pause) =
            under_load(&cluster, &made.live, before, |cluster| set_role(cluster, "voter"));
        note("longest pause while a voter is added, ms (target 20)", pause * 1e3);
    }
    cluster.finish();
    figures.iter().for_each(|(what, values)| println!("{what:<70} {values:.2?}"));
    let medians: BTreeMap<_, _> =
        figures.into_iter().map(|(what, all)| (what, median(all))).collect();
    println!("{}", serde_json::json!(medians));
}

fn seconds(work: impl FnOnce()) -> f64 {
    let began = monotonic();
    work();
    monotonic() - began
}

fn lose_disk(cluster: &mut Cluster) {
    cluster.terminate(THIRD);
    fs::remove_dir_all(&cluster.nodes[THIRD].data).expect("remove the directory");
    // Otherwise the file system frees the blocks while commits are measured.
    cluster.type_line("sync").done();
    cluster.launch(THIRD);
    (0..THIRD).for_each(|asked| _ = cluster.advice(asked, "member replace"));
}

fn replace(cluster: &Cluster) {
    cluster.ctl(&["member", "replace", "n3", "--wait"]).done();
}

fn set_role(cluster: &Cluster, role: &str) {
    cluster
        .ctl(&["member", "set", "n3", "--role", role, "--force", "--reason", "bench", "--wait"])
        .done();
}

/// Returns the times from the start until the node counts: on its own directory, and on the older copy.
fn roll_back(cluster: &mut Cluster) -> (f64, f64) {
    let data = cluster.nodes[THIRD].data.display().to_string();
    cluster.terminate(THIRD);
    cluster.type_line(&format!("cp -a {data} {data}.older && sync")).done();
    let restarted = start(cluster);
    let mut client = Client::connect(cluster.nodes[0].durus).expect("connect");
    let Ok(Loaded::Record(root)) = client.load(0) else { panic!("there is no root") };
    (0..1000).for_each(|_| _ = client.commit(&[(0, root.clone())]).expect("commit"));
    cluster.wait_level();
    cluster.terminate(THIRD);
    cluster.type_line(&format!("rm -r {data} && mv {data}.older {data} && sync")).done();
    (restarted, start(cluster))
}

fn start(cluster: &mut Cluster) -> f64 {
    seconds(|| {
        cluster.launch(THIRD);
        cluster.wait_level();
    })
}

/// Returns the 99.9th percentile of commits during the change as a multiple of that before, and the longest pause in
/// seconds.
fn under_load(
    cluster: &Cluster,
    live: &[u64],
    before: Duration,
    change: impl FnOnce(&Cluster),
) -> (f64, f64) {
    let load = Load::start(&cluster.nodes[..THIRD], live);
    sleep(WARM_UP);
    let warm = monotonic();
    sleep(before);
    let from = monotonic();
    change(cluster);
    let to = monotonic();
    let (commits, _, errors) = load.finish();
    assert_eq!(errors, 0, "clients of the other nodes must see no error");
    let slowest = |during: bool| {
        let some = commits.iter().filter(|it| it.begun >= warm && (it.told >= from) == during);
        quantile_of(&some.map(|it| it.told - it.begun).collect::<Vec<_>>(), 0.999)
    };
    let times: Vec<f64> = commits.iter().map(|it| it.told).collect();
    (slowest(true) / slowest(false), longest_gap(&times, from, to).0)
}
