//! The pause of etcd when its leader fails: three members on loopback, and a client that writes through a follower's
//! HTTP/JSON gateway.
//!
//! A write that a follower has forwarded to the failed leader hangs for seconds. So the client does not wait for
//! answers: it begins a write every 5 ms, and the pause is the longest time without an acknowledgement.

use std::io::{self, Write};
use std::net::TcpStream;
use std::process::{Command, Stdio};
use std::sync::mpsc;
use std::thread::{self, sleep};
use std::time::Duration;

use cluster_tests::child::{Limited, Running};
use cluster_tests::clock::monotonic;
use cluster_tests::journal::longest_gap;
use cluster_tests::ports::Ports;
use cluster_tests::sessions::server_command;
use cluster_tests::stock;
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;

/// The names of etcd's settings, and their flags. By default it has a heartbeat of 100 ms and an election timeout of 1
/// s.
pub const TIMINGS: [(&str, &[&str]); 2] =
    [("default", &[]), ("100 ms", &["--heartbeat-interval=10", "--election-timeout=100"])];
const MEMBERS: u16 = 3;
const WRITE_EVERY: Duration = Duration::from_millis(5);
const ANSWER_WITHIN: Duration = Duration::from_millis(500);
/// The client writes for this time before the fault.
const BEFORE_S: f64 = 0.3;
const GIVE_UP_S: f64 = 20.0;

/// The first line of `etcd --version`. None if etcd is not on the PATH.
pub fn version() -> Option<String> {
    let output = Command::new("etcd").arg("--version").output_in_time().ok()?;
    String::from_utf8_lossy(&output.stdout).lines().next().map(str::to_owned)
}

/// Sends the signal to the leader of a new cluster. Returns the pause in milliseconds.
pub fn pause_ms(flags: &[&str], signal: Signal) -> f64 {
    let cluster = Etcd::start(flags);
    let leader = cluster.wait_for_leader();
    let follower = cluster.ports.port((leader + 1) % MEMBERS);
    let (acknowledge, acknowledged) = mpsc::channel();
    let mut times: Vec<f64> = Vec::new();
    thread::scope(|scope| {
        // Writes until one that began after this time is acknowledged.
        let mut write_past = |time: f64| loop {
            let (begun, acknowledge) = (monotonic(), acknowledge.clone());
            assert!(begun < time + GIVE_UP_S, "etcd acknowledges no write");
            scope.spawn(move || {
                if post(follower, "kv/put", r#"{"key":"aw==","value":"dg=="}"#).is_some() {
                    acknowledge.send((begun, monotonic())).expect("the bench listens");
                }
            });
            sleep(WRITE_EVERY);
            let answers: Vec<(f64, f64)> = acknowledged.try_iter().collect();
            times.extend(answers.iter().map(|(_, answered)| answered));
            if answers.iter().any(|(begun, _)| *begun > time) {
                break;
            }
        };
        write_past(monotonic() + BEFORE_S);
        assert_eq!(cluster.leader(), Some(leader), "etcd has changed its leader before the fault");
        let fault = monotonic();
        let pid = Pid::from_child(&cluster.members[usize::from(leader)]);
        kill_process(pid, signal).expect("signal the leader");
        // The leader may answer a last write before the signal has reached all its threads.
        write_past(fault + 0.05);
        times.sort_by(f64::total_cmp);
        longest_gap(&times, fault, times[times.len() - 1]).0 * 1e3
    })
}

/// Calls `measure` with the process ids of an idle cluster.
pub fn while_idle<T>(flags: &[&str], measure: impl FnOnce(&[u32]) -> T) -> T {
    let cluster = Etcd::start(flags);
    cluster.wait_for_leader();
    measure(&Vec::from_iter(cluster.members.iter().map(|member| member.id())))
}

/// Member `n` has port `n` for clients, and port `MEMBERS + n` for peers. Dropping this kills the members.
struct Etcd {
    members: Vec<Running>,
    ports: Ports,
    dir: tempfile::TempDir,
}

impl Etcd {
    fn start(flags: &[&str]) -> Etcd {
        let dir = tempfile::tempdir_in(stock::target_dir()).expect("create a directory");
        let mut etcd = Etcd { members: Vec::new(), ports: Ports::reserve(), dir };
        let url = |nth: u16| format!("http://127.0.0.1:{}", etcd.ports.port(nth));
        let all: Vec<String> = (0..MEMBERS).map(|n| format!("m{n}={}", url(MEMBERS + n))).collect();
        for n in 0..MEMBERS {
            let (client, peer) = (url(n), url(MEMBERS + n));
            let mut member = server_command("etcd");
            // Variables ETCD_* would change the settings.
            member.env_clear().env("PATH", std::env::var_os("PATH").unwrap_or_default());
            member.args(["--name", &format!("m{n}"), "--initial-cluster", &all.join(",")]);
            member.args(["--listen-client-urls", &client, "--advertise-client-urls", &client]);
            member.args(["--listen-peer-urls", &peer, "--initial-advertise-peer-urls", &peer]);
            member.args(flags).current_dir(etcd.dir.path());
            member.stdout(Stdio::null()).stderr(Stdio::null());
            etcd.members.push(Running::start(&mut member));
        }
        etcd
    }

    /// The leader, if all members answer and name the same one.
    fn leader(&self) -> Option<u16> {
        let status = |n| post(self.ports.port(n), "maintenance/status", "{}");
        let all: Vec<Value> = (0..MEMBERS).map(status).collect::<Option<_>>()?;
        let leads = |id: &Value| all.iter().all(|status| status["leader"] == *id);
        (0..MEMBERS).find(|n| leads(&all[usize::from(*n)]["header"]["member_id"]))
    }

    fn wait_for_leader(&self) -> u16 {
        let began = monotonic();
        loop {
            if let Some(leader) = self.leader() {
                return leader;
            }
            assert!(monotonic() < began + GIVE_UP_S, "etcd elects no leader");
            sleep(Duration::from_millis(50));
        }
    }
}

/// None if the request fails or takes too long.
fn post(port: u16, path: &str, body: &str) -> Option<Value> {
    let mut stream = TcpStream::connect(("127.0.0.1", port)).ok()?;
    stream.set_read_timeout(Some(ANSWER_WITHIN)).ok()?;
    let request =
        format!("POST /v3/{path} HTTP/1.0\r\nContent-Length: {}\r\n\r\n{body}", body.len());
    stream.write_all(request.as_bytes()).ok()?;
    let answer = io::read_to_string(stream).ok()?;
    let (head, body) = answer.split_once("\r\n\r\n")?;
    head.starts_with("HTTP/1.0 200").then(|| serde_json::from_str(body).expect("JSON"))
}
