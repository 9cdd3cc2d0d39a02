//! The life of a cluster with a very large file.
//! Options: `--objects`, `--text-bytes`, `--live-percent`.
//!
//! Three nodes start on the file. Two of them pack it while the third is stopped. That one then starts and rebases,
//! loses its disk and fetches the packed file, and starts once more. A client commits all the time. Each stage runs
//! once, and prints a line: its time, the processor time and the greatest memory of the node that works most, the
//! longest commit, and the elections. The last line of the output has all figures as JSON.
//!
//! The texts are zeros. To save space, the first file of the two packing nodes has holes wherever a whole block is
//! zero, and from 64 KiB on that of the third has them too. Holes are read without the disk. The packed files have
//! none.

use std::fs::{self, File};
use std::net::TcpStream;
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread::sleep;
use std::time::{Duration, Instant};

use cluster_tests::bigfile::Shape;
use cluster_tests::binary::packmaster;
use cluster_tests::child::Limited;
use cluster_tests::client::{Busy, Client, Committed, Loaded};
use cluster_tests::cluster::{Builder, Cluster};
use cluster_tests::status::Status;
use cluster_tests::usage::Usage;
use packmaster_core::storage::synced;
use packmaster_core::types::Generation;
use packmaster_server::disk::posix::PosixDisk;
use serde_json::{Value, json};

use crate::support::{Options, WORK_LIMIT, large};

const FIRST: &str = "g00000001.durus";
/// The node that misses the pack. The first one is preferred as master.
const LATE: usize = 2;
/// The bench ends before it leaves less of the disk than this.
const FREE_BYTES_MIN: u64 = 12 << 30;
const LOOK_EVERY: Duration = Duration::from_millis(200);
const COMMIT_EVERY: Duration = Duration::from_millis(20);
/// So many objects are compared with what was written.
const SAMPLES: u64 = 997;

struct Run {
    cluster: Cluster,
    shape: Shape,
    /// Of the present stage, in microseconds.
    longest_commit: Arc<AtomicU64>,
    stages: Vec<Value>,
}

pub fn run(options: &Options) {
    let shape = Shape {
        objects: options.objects.unwrap_or(1_000_000),
        text_bytes: options.text_bytes,
        live_percent: options.live_percent,
    };
    assert!(
        shape.objects >= 1000 && (1..=100).contains(&shape.live_percent),
        "--objects must be at least 1000, and --live-percent from 1 to 100"
    );
    let cluster = Builder::default().shipped_timing().prefer(0).prepare();
    let (free, needed) = (free_bytes(&cluster), shape.disk_bytes(3) + FREE_BYTES_MIN);
    assert!(free > needed, "this takes {} GB of free disk, and not {}", gb(needed), gb(free));
    let first_bytes = give_file(&cluster, shape);
    println!("{shape:?}: {} GB, sparse: {}", gb(first_bytes), shape.is_sparse());
    let mut run = Run { cluster, shape, longest_commit: Arc::default(), stages: Vec::new() };
    (0..3).for_each(|node| run.cluster.launch(node));
    run.wait_for("three nodes", Status::is_healthy);
    let commits = run.commit_all_the_time();
    run.pack_and_rebase();
    let packed_bytes = fs::metadata(run.cluster.nodes[0].file()).expect("its length").len();
    println!("the packed file has {} GB", gb(packed_bytes));
    run.remove_old_files();
    run.fetch();
    commits.finish();
    run.wait_for("equal files", Status::is_level);
    run.print_logs();
    run.cluster.finish();
    let sizes = json!({ "objects": shape.objects, "first": first_bytes, "packed": packed_bytes });
    println!("{}", json!({ "benchmark": "sizes", "sizes": sizes, "stages": run.stages }));
}

/// Leaves the directories as if each node had imported the file and stopped. A real import would fill the holes.
fn give_file(cluster: &Cluster, shape: Shape) -> u64 {
    let made = cluster.nodes[LATE].data.join(FIRST);
    cluster.nodes.iter().for_each(|node| fs::create_dir(&node.data).expect("make a directory"));
    shape.write(&made).expect("write the file");
    succeed(Command::new(packmaster()).args(["shelf", "adopt"]).arg(&made));
    let bytes = fs::metadata(&made).expect("its length").len();
    for node in &cluster.nodes {
        let file = node.data.join(FIRST);
        if file != made {
            succeed(Command::new("cp").arg("--sparse=always").args([&made, &file]));
        }
        File::open(&file).and_then(|file| file.sync_all()).expect("sync the file");
        synced::record_clean_exit(&PosixDisk::new(&node.data), Generation(1), bytes)
            .expect("note that");
    }
    bytes
}

impl Run {
    fn pack_and_rebase(&mut self) {
        self.cluster.terminate(LATE);
        let master = self.cluster.master();
        self.stage("pack, on the master", master, |run| {
            run.cluster.ctl(&["pack"]).done();
            run.wait_for("the packed files", |status| {
                status.nodes[..LATE].iter().all(|node| node.generation == 2 && node.in_step)
            });
        });
        self.start("start on the first file");
        self.stage("rebase", LATE, |run| run.wait_for_late("tail"));
        self.check_objects();
    }

    fn remove_old_files(&mut self) {
        self.stage("removal of the old files", 0, |run| {
            run.cluster.ctl(&["config", "set", "keep.bytes", "1B"]).done();
            let is_kept = || run.cluster.nodes.iter().any(|node| node.data.join(FIRST).exists());
            let is_open = || run.cluster.pids().into_iter().any(has_removed_file);
            run.wait_for("their removal", |_| !is_kept() && !is_open());
        });
    }

    fn fetch(&mut self) {
        self.cluster.terminate(LATE);
        fs::remove_dir_all(&self.cluster.nodes[LATE].data).expect("remove a node's directory");
        self.cluster.launch(LATE);
        let replace = self.cluster.advice(0, "ctl member replace");
        self.stage("fetch", LATE, |run| {
            run.cluster.type_line(&replace).done();
            run.wait_for_late("base");
        });
        self.check_objects();
        self.cluster.terminate(LATE);
        self.start("start on the packed file");
    }

    /// Starts the late node with nothing of its file in the page cache. It listens when it has verified the file.
    fn start(&mut self, name: &str) {
        let file = File::open(self.cluster.nodes[LATE].file()).expect("open the file");
        rustix::fs::fadvise(&file, 0, None, rustix::fs::Advice::DontNeed).expect("advise");
        self.cluster.launch(LATE);
        self.stage(name, LATE, |run| {
            let address = run.cluster.nodes[LATE].durus;
            run.cluster.wait_for_within(name, WORK_LIMIT, |_| TcpStream::connect(address).ok());
        });
    }

    /// Measures `node` during `work`.
    fn stage(&mut self, name: &str, node: usize, work: impl FnOnce(&Run)) {
        let pid = self.cluster.nodes[node].pid().expect("it runs").as_raw_nonzero().get();
        let epoch = || self.status_of(0).epoch;
        // This begins the greatest memory anew.
        fs::write(format!("/proc/{pid}/clear_refs"), "5").expect("write to /proc");
        let (began, used, epoch_before) = (Instant::now(), Usage::of(pid), epoch());
        self.longest_commit.store(0, Ordering::Relaxed);
        work(self);
        let seconds = began.elapsed().as_secs_f64();
        let processor = Usage::of(pid).since(used).processor_us / 1e6;
        let [peak, after] =
            ["VmHWM:", "VmRSS:"].map(|key| large::memory_mib(pid as u32, key).expect("its memory"));
        let commit_ms = self.longest_commit.load(Ordering::Relaxed) / 1000;
        let elections = epoch() - epoch_before;
        println!(
            "{name:<26} {seconds:6.1} s, processor {processor:6.1} s, memory up to {peak:5.0} MiB and then \
             {after:5.0}, longest commit {commit_ms:5} ms, {elections} elections"
        );
        self.stages.push(json!({
            "stage": name, "seconds": seconds, "processor_s": processor, "peak_mib": peak, "after_mib": after,
            "longest_commit_ms": commit_ms, "elections": elections
        }));
    }

    /// The reasons of the elections, and the steps that have kept a core busy.
    fn print_logs(&self) {
        for node in &self.cluster.nodes {
            let log = node.log_text();
            let words = ["decision: fence", "decision: generation", "WARN", "ERRO", "CRIT"];
            let lines = log.lines().filter(|line| words.iter().any(|word| line.contains(word)));
            lines.for_each(|line| eprintln!("{}: {line}", node.name));
        }
    }

    fn status_of(&self, node: usize) -> Status {
        self.cluster
            .wait_for_within("the status", WORK_LIMIT, |cluster| cluster.try_status_of(node).ok())
    }

    fn wait_for(&self, what: &str, is_done: impl Fn(&Status) -> bool) {
        self.cluster.wait_for_within(what, WORK_LIMIT, |cluster| {
            assert!(free_bytes(cluster) > FREE_BYTES_MIN, "the disk is getting full");
            sleep(LOOK_EVERY);
            cluster.try_status().ok().filter(&is_done)
        });
    }

    fn wait_for_late(&self, method: &str) {
        self.wait_for("the late node", |status| {
            let late = &status.nodes[LATE];
            status.is_healthy()
                && late.generation == 2
                && late.in_step
                && late.rebases.last.is_some()
        });
        let status = self.status_of(LATE);
        let last = status.nodes[LATE].rebases.last.as_ref().expect("a rebase");
        println!("{last:?}");
        assert_eq!(last.method, method);
    }

    /// The client stores this object again and again. It has no children.
    fn committed_oid(&self) -> u64 {
        self.shape.nth_live(self.shape.live() - 1)
    }

    fn commit_all_the_time(&self) -> Busy {
        let oid = self.committed_oid();
        let records = [(oid, self.shape.record(oid))];
        let mut client = Client::connect(self.cluster.nodes[0].durus).expect("connect");
        let longest = self.longest_commit.clone();
        // Large objects are stored less often, or the commits would be a large part of the file.
        let pause = COMMIT_EVERY * if self.shape.is_sparse() { 10 } else { 1 };
        Busy::start([move || {
            let began = Instant::now();
            assert_eq!(client.commit(&records).expect("commit"), Committed::Yes);
            longest.fetch_max(began.elapsed().as_micros() as u64, Ordering::Relaxed);
            sleep(pause);
        }])
    }

    /// The late node serves live objects from all over the file as they were written, and no dead ones.
    fn check_objects(&self) {
        let mut client = Client::connect(self.cluster.nodes[LATE].durus).expect("connect");
        let samples = (0..=SAMPLES).map(|nth| nth * (self.shape.objects - 1) / SAMPLES);
        for oid in samples.filter(|oid| *oid != self.committed_oid()) {
            let expected = if self.shape.is_live(oid) {
                Loaded::Record(self.shape.record(oid))
            } else {
                Loaded::NoSuchObject
            };
            assert!(client.load(oid).expect("load") == expected, "object {oid} is wrong");
        }
    }
}

fn succeed(command: &mut Command) {
    let status = command.stdout(Stdio::null()).status_within(WORK_LIMIT).expect("start a program");
    assert!(status.success(), "{command:?}: {status}");
}

/// Whether a removed file is still open, or its last `close`, which frees its blocks, has not returned.
fn has_removed_file(pid: i32) -> bool {
    let list = |dir| fs::read_dir(format!("/proc/{pid}/{dir}")).expect("look at a node").flatten();
    let mut files = list("fd").filter_map(|file| fs::read_link(file.path()).ok());
    let mut threads = list("task").filter_map(|it| fs::read_to_string(it.path().join("comm")).ok());
    files.any(|name| name.to_string_lossy().ends_with(".durus (deleted)"))
        || threads.any(|name| name == "release\n")
}

fn free_bytes(cluster: &Cluster) -> u64 {
    let disk = rustix::fs::statvfs(cluster.dir()).expect("the free space");
    disk.f_bavail * disk.f_frsize
}

fn gb(bytes: u64) -> String {
    format!("{:.1}", bytes as f64 / 1e9)
}
