//! The part `delays`: the pause with slow syncs or long round trips, beside etcd under the same delays. It needs root.
//! Options: `--sync-ms` and `--round-trip-ms` replace the usual conditions with one.
//!
//! The nodes and a proxy have a network namespace each, with the round trip between any two. A stock client of the
//! proxy writes all the time. At the failure, a second one begins a commit, and the pause ends with its answer. The
//! proxy's share is the time from then on at which the new master serves, less the usual time of a commit.

use std::path::Path;
use std::process::Stdio;
use std::thread::sleep;
use std::time::{Duration, SystemTime};

use cluster_tests::binary::packmaster;
use cluster_tests::child::{Limited, Running};
use cluster_tests::clock::monotonic;
use cluster_tests::cluster::{Builder, Cluster, command_on};
use cluster_tests::journal::median;
use cluster_tests::net::Net;
use cluster_tests::proxy::Proxy;
use cluster_tests::python::Workload;
use rustix::process::{Pid, Signal, kill_process_group};
use serde_json::{Value, json};

use crate::support::pause::{BEFORE_STOP, Mode, prepare};
use crate::support::stages::Marks;
use crate::support::{Options, etcd};

const NODES: usize = 3;
const CONDITIONS: [Delays; 6] = [
    Delays { sync_ms: 10, round_trip_ms: 0 },
    Delays { sync_ms: 50, round_trip_ms: 0 },
    Delays { sync_ms: 0, round_trip_ms: 150 },
    Delays { sync_ms: 300, round_trip_ms: 0 },
    Delays { sync_ms: 400, round_trip_ms: 0 },
    Delays { sync_ms: 500, round_trip_ms: 0 },
];
const GIVE_UP_S: u64 = 60;
/// The clients write for this time before a kill, so that the nodes have measured their round trip.
const BEFORE_KILL: Duration = Duration::from_millis(1500);
const ETCD_CLIENT_PORT: u16 = 2379;
const ETCD_PEER_PORT: u16 = 2380;

#[derive(Clone, Copy)]
struct Delays {
    sync_ms: u32,
    round_trip_ms: u32,
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Failure {
    Kill,
    CutOff,
}

/// The times of one round, in milliseconds.
struct Pause {
    whole_ms: f64,
    proxy_ms: f64,
}

pub fn run(options: &Options) -> Vec<Value> {
    let given = Delays {
        sync_ms: options.sync_ms.unwrap_or(0),
        round_trip_ms: options.round_trip_ms.unwrap_or(0),
    };
    let is_given = options.sync_ms.or(options.round_trip_ms).is_some();
    let conditions = if is_given { vec![given] } else { CONDITIONS.to_vec() };
    let (rounds, etcd_version) = (options.rounds(3), etcd::version());
    println!("{}", etcd_version.as_deref().unwrap_or("etcd is left out: it is not on the PATH"));
    println!(
        "sync ms  round trip ms  failure  Raft leader too   pause ms  in delays  proxy ms    etcd ms"
    );
    let mut rows = Vec::new();
    for delays in conditions {
        for failure in [Failure::Kill, Failure::CutOff] {
            for with_leader in [false, true] {
                let pauses =
                    Vec::from_iter((0..rounds).map(|_| pause(delays, failure, with_leader)));
                let whole_ms = median(pauses.iter().map(|pause| pause.whole_ms).collect());
                let proxy_ms = median(pauses.iter().map(|pause| pause.proxy_ms).collect());
                let etcd_ms = (with_leader && etcd_version.is_some())
                    .then(|| median((0..rounds).map(|_| etcd_pause_ms(delays, failure)).collect()));
                let Delays { sync_ms, round_trip_ms } = delays;
                let failure = format!("{failure:?}");
                println!(
                    "{sync_ms:>7}  {round_trip_ms:>13}  {failure:<7}  {with_leader:<15}  {whole_ms:>9.0}  {:>9.1}  \
                     {proxy_ms:>8.0}  {:>9}",
                    whole_ms / f64::from(sync_ms.max(round_trip_ms)),
                    etcd_ms.map_or(String::new(), |ms| format!("{ms:.0}"))
                );
                rows.push(json!({
                    "mode": "delays", "sync_ms": sync_ms, "round_trip_ms": round_trip_ms, "failure": failure,
                    "with_leader": with_leader, "median_ms": whole_ms, "proxy_ms": proxy_ms, "etcd_ms": etcd_ms,
                    "pauses_ms": Vec::from_iter(pauses.iter().map(|pause| pause.whole_ms)),
                }));
            }
        }
    }
    rows
}

fn network() -> Net {
    Net::make(NODES + 1, 1).unwrap_or_else(|why| panic!("cannot make a network: {why}"))
}

fn delay_frames(net: &mut Net, delays: Delays) {
    net.worsen(0, (delays.round_trip_ms / 2, delays.round_trip_ms / 2));
}

fn cut_off(net: &mut Net, host: usize) {
    net.cut_off(host, &Vec::from_iter((0..=NODES).filter(|other| *other != host)));
}

/// Starts `pause.py` on the host outside of the cluster, and waits until its clients have committed.
fn start_clients(outside: &[String], directory: &Path, arguments: &[&str]) -> Workload {
    let ready = directory.join("ready");
    let mut clients = Workload::start_on(
        outside,
        "pause.py",
        &[arguments, &[&format!("--ready={}", ready.display())]].concat(),
    );
    while !ready.exists() {
        clients.check_running();
        sleep(Duration::from_millis(20));
    }
    clients
}

fn pause(delays: Delays, failure: Failure, with_leader: bool) -> Pause {
    let mut cluster: Cluster = Builder::default()
        .shipped_timing()
        .binary(&packmaster())
        .network(network())
        .slow_disks()
        .set("log.format=json")
        .start();
    let master = prepare(&cluster, if with_leader { Mode::KillWithLeader } else { Mode::Kill });
    let proxy = Proxy::start(&cluster, &[]);
    cluster.nodes.iter().for_each(|node| node.slow_disk().set_ms(delays.sync_ms.into()));
    delay_frames(cluster.net(), delays);
    let port = format!("--port={}", proxy.address.port());
    let clients = start_clients(&cluster.host(NODES), cluster.dir(), &[&port]);
    sleep(if failure == Failure::Kill { BEFORE_KILL } else { BEFORE_STOP });
    let status = cluster.wait_healthy();
    let is_as_prepared = cluster.index(status.master.as_deref().expect("a master")) == master
        && (status.raft_leader == status.master) == with_leader;
    if !is_as_prepared {
        println!("  the delays alone have caused an election, so this round begins again");
        drop((clients, proxy, cluster));
        return pause(delays, failure, with_leader);
    }
    let (failed, failed_wall) = (monotonic(), SystemTime::now());
    match failure {
        Failure::Kill => cluster.kill(master),
        Failure::CutOff => cut_off(cluster.net(), master),
    }
    let times = clients.finish();
    let whole_ms = (times["answered"].as_f64().expect("a time") - failed) * 1e3;
    let serves_ms = Marks::read(&cluster)
        .serves_after_ms(failed_wall)
        .expect("a new master has logged that it serves");
    let usual_ms = times["usual_s"].as_f64().expect("a time") * 1e3;
    Pause { whole_ms, proxy_ms: (whole_ms - serves_ms - usual_ms).max(0.0) }
}

// ---- etcd ----

/// A member of etcd below strace, which delays its syncs. Dropping this kills both.
struct EtcdMember(Running);

impl Drop for EtcdMember {
    fn drop(&mut self) {
        let _ = kill_process_group(Pid::from_child(&self.0), Signal::KILL);
    }
}

impl EtcdMember {
    /// etcd's guide advises a heartbeat of about the time of a request between members, with the disks' share, and an
    /// election timeout of ten times that. Its defaults stay where they are greater.
    fn start(net: &Net, host: usize, directory: &Path, delays: Delays) -> EtcdMember {
        let heartbeat_ms = (delays.round_trip_ms + delays.sync_ms).max(100);
        let url = |host: usize, port: u16| format!("http://{}:{port}", net.address(host));
        let all =
            Vec::from_iter((0..NODES).map(|host| format!("m{host}={}", url(host, ETCD_PEER_PORT))));
        let (client, peer) = (url(host, ETCD_CLIENT_PORT), url(host, ETCD_PEER_PORT));
        let mut member = command_on(&net.command(host), Path::new("strace"));
        member.args([
            "--follow-forks",
            "--seccomp-bpf",
            "--output=/dev/null",
            "--trace=fsync,fdatasync",
        ]);
        member.arg(format!("--inject=fsync,fdatasync:delay_enter={}", delays.sync_ms * 1000));
        member.args(["etcd", "--name", &format!("m{host}"), "--initial-cluster", &all.join(",")]);
        member.args(["--listen-client-urls", &client, "--advertise-client-urls", &client]);
        member.args(["--listen-peer-urls", &peer, "--initial-advertise-peer-urls", &peer]);
        member.arg(format!("--heartbeat-interval={heartbeat_ms}"));
        member.arg(format!("--election-timeout={}", 10 * heartbeat_ms));
        member.current_dir(directory).stdout(Stdio::null()).stderr(Stdio::null());
        std::os::unix::process::CommandExt::process_group(&mut member, 0);
        EtcdMember(Running::start(&mut member))
    }
}

/// Waits until a member says that it is the leader.
fn etcd_leader(net: &Net) -> usize {
    let leads = |host: &usize| {
        let url = format!("http://{}:{ETCD_CLIENT_PORT}/v3/maintenance/status", net.address(*host));
        let mut curl = command_on(&net.command(*host), Path::new("curl"));
        let answer = curl
            .args(["--noproxy", "*", "--max-time", "2", "--data", "{}", &url])
            .output_in_time()
            .expect("run curl");
        serde_json::from_slice::<Value>(&answer.stdout).is_ok_and(|status| {
            status["leader"].is_string() && status["leader"] == status["header"]["member_id"]
        })
    };
    let began = monotonic();
    loop {
        if let Some(leader) = (0..NODES).find(leads) {
            return leader;
        }
        assert!(monotonic() < began + GIVE_UP_S as f64, "etcd elects no leader");
        sleep(Duration::from_millis(200));
    }
}

fn etcd_pause_ms(delays: Delays, failure: Failure) -> f64 {
    let directory =
        tempfile::tempdir_in(cluster_tests::stock::target_dir()).expect("create a directory");
    let mut net = network();
    let mut members = Vec::from_iter(
        (0..NODES).map(|host| EtcdMember::start(&net, host, directory.path(), delays)),
    );
    let leader = etcd_leader(&net);
    delay_frames(&mut net, delays);
    let follower = format!("--host={}", net.address((leader + 1) % NODES));
    let arguments = ["--etcd", &follower, &format!("--port={ETCD_CLIENT_PORT}")];
    let clients = start_clients(&net.command(NODES), directory.path(), &arguments);
    sleep(BEFORE_KILL);
    assert_eq!(etcd_leader(&net), leader, "etcd has changed its leader before the failure");
    let failed = monotonic();
    match failure {
        Failure::Kill => drop(members.remove(leader)),
        Failure::CutOff => cut_off(&mut net, leader),
    }
    (clients.finish()["answered"].as_f64().expect("a time") - failed) * 1e3
}
