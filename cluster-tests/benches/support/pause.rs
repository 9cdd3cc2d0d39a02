//! Moves the mastership once while clients commit, and measures their pause as the bench `failover` defines it.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::{self, JoinHandle, sleep};
use std::time::{Duration, SystemTime};

use cluster_tests::client::{Client, Committed, record};
use cluster_tests::clock::monotonic;
use cluster_tests::cluster::Cluster;
use cluster_tests::journal::longest_gap;

pub const CLIENTS: usize = 4;
/// Clients commit for this time before the fault.
const BEFORE: Duration = Duration::from_millis(100);
/// The same before SIGSTOP. The nodes shorten their limit for silence only when they have measured each other for 10 s.
pub const BEFORE_STOP: Duration = Duration::from_millis(10_500);
/// The bench watches commits for at least this time after the fault, or after `ctl promote` has ended.
const AFTER: Duration = Duration::from_millis(50);
const GIVE_UP_S: f64 = 20.0;

#[derive(Clone, Copy, PartialEq)]
pub enum Mode {
    /// kill -9 of the master, while another node is the Raft leader.
    Kill,
    /// kill -9 of the master, which is also the Raft leader.
    KillWithLeader,
    /// SIGSTOP of the master, while another node is the Raft leader.
    Stop,
    /// SIGSTOP of the master, which is also the Raft leader.
    StopWithLeader,
    /// `ctl promote`.
    Promote,
}

/// The results of one round, in seconds.
pub struct Round {
    /// The time of the fault, by the monotonic clock and by the wall clock.
    pub blow: (f64, SystemTime),
    pub pause: f64,
    /// The longest time without an acknowledgement after the fault.
    pub gap: f64,
    /// The longest time without an acknowledgement before the fault, for comparison.
    pub usual: f64,
    pub errors: usize,
}

/// Creates the root object, as stock clients would.
pub fn make_root(cluster: &Cluster) {
    let mut client = Client::connect(cluster.nodes[0].durus).expect("connect");
    assert_eq!(client.new_oids(1).expect("a new oid"), [0], "the database is not empty");
    let stored = client.commit(&[(0, record(0, b"root", &[]))]).expect("commit the root");
    assert_eq!(stored, Committed::Yes);
}

pub fn round(cluster: &mut Cluster, mode: Mode) -> Round {
    let master = prepare(cluster, mode);
    let survivors: Vec<usize> = match mode {
        Mode::Promote => (0..3).collect(),
        _ => (0..3).filter(|&i| i != master).collect(),
    };
    let load = Load::start(cluster, &survivors);
    let started = monotonic();
    let stops = matches!(mode, Mode::Stop | Mode::StopWithLeader);
    sleep(if stops { BEFORE_STOP } else { BEFORE });
    let (blow, wall) = (monotonic(), SystemTime::now());
    match mode {
        Mode::Kill | Mode::KillWithLeader => cluster.kill(master),
        Mode::Stop | Mode::StopWithLeader => cluster.stop(master),
        Mode::Promote => {
            let target = cluster.nodes[(master + 1) % 3].name.clone();
            cluster.ctl(&["promote", &target, "--reason", "benchmark"]).done();
        }
    }
    let struck = monotonic();
    sleep(AFTER);
    // Asking for the status would start a process, which takes a processor from the failover. Each client may still get
    // the answer to one commit from before the fault.
    let enough = load.told.load(Ordering::Relaxed) + CLIENTS as u64;
    while load.told.load(Ordering::Relaxed) <= enough {
        assert!(monotonic() - struck < GIVE_UP_S, "no commits after the fault");
        sleep(AFTER / 5);
    }
    let end = monotonic();
    let (commits, errors) = load.finish();
    match mode {
        Mode::Kill | Mode::KillWithLeader => cluster.launch(master),
        Mode::Stop | Mode::StopWithLeader => cluster.cont(master),
        Mode::Promote => {}
    }
    cluster.wait_healthy();
    let times: Vec<f64> = commits.iter().map(|commit| commit.told).collect();
    let (gap, _) = longest_gap(&times, blow, end);
    let (usual, _) = longest_gap(&times, started + 0.02, blow);
    let next = commits.iter().find(|commit| commit.begun > struck).expect("a later commit");
    // A process may answer a last commit before SIGSTOP has reached all its threads.
    let pause = if mode == Mode::Promote || stops { gap } else { next.told - blow };
    Round { blow: (blow, wall), pause, gap, usual, errors }
}

/// Promotes a node if necessary, so that master and Raft leader are the same or different nodes, as the mode requires.
/// Returns the master.
pub fn prepare(cluster: &Cluster, mode: Mode) -> usize {
    let status = cluster.wait_healthy();
    let master = cluster.index(status.master.as_deref().expect("a master"));
    let leader = cluster.index(status.raft_leader.as_deref().expect("a Raft leader"));
    let wanted = match mode {
        Mode::Kill | Mode::Stop if leader == master => (leader + 1) % 3,
        Mode::KillWithLeader | Mode::StopWithLeader => leader,
        _ => master,
    };
    if wanted != master {
        let name = cluster.nodes[wanted].name.clone();
        cluster.ctl(&["promote", &name, "--reason", "benchmark"]).done();
        cluster.wait_for("the promote", |cluster| {
            let status = cluster.try_status().ok()?;
            (status.is_healthy() && status.master.as_ref() == Some(&name)).then_some(())
        });
    }
    wanted
}

/// An acknowledged commit: the times of the request and of the answer, in seconds.
struct Commit {
    begun: f64,
    told: f64,
}

/// Clients that commit until `finish`.
struct Load {
    stop: Arc<AtomicBool>,
    /// Number of acknowledged commits.
    told: Arc<AtomicU64>,
    threads: Vec<JoinHandle<(Vec<Commit>, usize)>>,
}

impl Load {
    fn start(cluster: &Cluster, on: &[usize]) -> Load {
        let stop = Arc::new(AtomicBool::new(false));
        let told = Arc::new(AtomicU64::new(0));
        let threads = (0..CLIENTS).map(|i| {
            let to = cluster.nodes[on[i % on.len()]].durus;
            let mut client = Client::connect(to).expect("connect");
            let oid = client.new_oids(1).expect("a new oid")[0];
            let (stop, told) = (stop.clone(), told.clone());
            thread::spawn(move || {
                let mut commits = Vec::new();
                let mut errors = 0;
                while !stop.load(Ordering::Relaxed) {
                    let begun = monotonic();
                    match commit(&mut client, oid, commits.len()) {
                        Ok(()) => {
                            commits.push(Commit { begun, told: monotonic() });
                            told.fetch_add(1, Ordering::Relaxed);
                        }
                        Err(error) => {
                            eprintln!("client {i}: {error}");
                            errors += 1;
                            break;
                        }
                    }
                }
                (commits, errors)
            })
        });
        Load { stop: stop.clone(), told: told.clone(), threads: threads.collect() }
    }

    /// Stops the clients. Returns all acknowledged commits by the time of their answer, and the number of clients with
    /// an error.
    fn finish(self) -> (Vec<Commit>, usize) {
        self.stop.store(true, Ordering::Relaxed);
        let mut commits = Vec::new();
        let mut errors = 0;
        for thread in self.threads {
            let (told, failed) = thread.join().expect("join a client thread");
            commits.extend(told);
            errors += failed;
        }
        commits.sort_by(|a: &Commit, b| a.told.total_cmp(&b.told));
        (commits, errors)
    }
}

fn commit(client: &mut Client, oid: u64, count: usize) -> io::Result<()> {
    let data = format!("benchmark {count:>100}");
    match client.commit(&[(oid, record(oid, data.as_bytes(), &[]))])? {
        Committed::Yes => Ok(()),
        Committed::Conflict => Err(io::Error::other("a conflict on the client's own object")),
    }
}
