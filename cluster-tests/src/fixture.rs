//! A cluster of real processes under Python clients, to which a test applies faults at moments drawn from a seed.
//! Every second client uses the Python module and reads ahead. The others are stock clients.
//!
//! At the end, checkers compare every answer that a client received with the files of all nodes, and these files with
//! each other. A client may lose its connection only if the test did something to its node. All other clients may see
//! nothing but conflicts.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, Seek, SeekFrom, Write};
use std::path::{Path, PathBuf};
use std::thread::sleep;
use std::time::{Duration, Instant};

use packmaster_sim::history;
use packmaster_sim::history::{
    ClientRecords, Files, History, HistoryStats, LocalReads, Outcome, Session, SessionEventKind,
    Step, Tag, Time,
};
use packmaster_sim::rng::Rng;
use serde_json::Value;

use crate::clock::monotonic;
use crate::cluster::{Builder, Cluster};
use crate::permit;
use crate::proxy::Proxy;
use crate::python::{self, Workload};
use crate::wait;

/// Number of commits that must be acknowledged after the last fault before the clients are stopped.
const AFTER_HEALING: usize = 50;
/// A client notices within this time that its connection broke with its node.
const NOTICED: Duration = Duration::from_secs(3);
/// Mean pause of a client between two transactions, in seconds.
const PACE: &str = "0.01";

/// Prints to standard error directly, so that the text also shows if the test passes and its output is captured.
pub fn print(text: &str) {
    writeln!(io::stderr(), "{text}").expect("write to standard error");
}

/// Where a client runs, and which nodes it knows: first the one that it prefers.
pub struct Place {
    /// Index of the node on whose host the client runs. If there is no such node, it runs on the host outside of the
    /// cluster.
    pub host: usize,
    pub nodes: Vec<usize>,
    pub packs: bool,
}

/// The time during which something was done to a node. `to` is `None` while it lasts.
struct Harm {
    node: usize,
    from: Time,
    to: Option<Time>,
}

pub struct Fixture {
    pub name: String,
    pub cluster: Cluster,
    pub rng: Rng,
    seed: u64,
    clients: Vec<Workload>,
    records: PathBuf,
    harms: Vec<Harm>,
    /// The proxies with `max_staleness`, by the names that the records use.
    local_reads: BTreeMap<String, LocalReads>,
    faults: usize,
    began: Instant,
}

impl Fixture {
    /// Creates a database with cells, starts the cluster on it, starts the clients, and waits for their first commits.
    pub fn start(name: &str, builder: Builder, places: &[Place], seed: u64) -> Fixture {
        permit::take();
        let began = Instant::now();
        let seed = crate::seed::choose(seed);
        println!("{name}: seed {seed}");
        let file = tempfile::NamedTempFile::new().expect("make a file for the cells");
        // Only the free name is needed: stock Durus creates the file.
        let cells = file.into_temp_path();
        fs::remove_file(&cells).expect("remove the empty file");
        python::run("cells.py", &[cells.to_str().expect("a path in UTF-8")]);
        // The final check needs every generation.
        let cluster = builder.import(&cells).set("keep_generations=100000").start();
        let _ = fs::remove_file(&cells);
        let records = cluster.dir().join("records");
        fs::create_dir(&records).expect("make the directory of records");
        let mut fixture = Fixture {
            name: name.to_string(),
            cluster,
            rng: Rng::new(seed),
            seed,
            clients: Vec::new(),
            records,
            harms: Vec::new(),
            local_reads: BTreeMap::new(),
            faults: 0,
            began,
        };
        for place in places {
            fixture.add_client(place);
        }
        fixture.wait_for_commits("the first commits", 5 * places.len());
        fixture
    }

    pub fn add_client(&mut self, place: &Place) {
        let node = |&i: &usize| {
            let node = &self.cluster.nodes[i];
            format!("{}={}", node.name, node.durus)
        };
        let nodes: Vec<String> = place.nodes.iter().map(node).collect();
        self.start_client(&nodes.join(","), place);
    }

    /// It must never lose its connection.
    pub fn add_client_of(&mut self, proxy: &Proxy, packs: bool) {
        let name = format!("proxy-{}", proxy.address.port());
        if let Some(us) = proxy.status()["syncs"]["max_staleness_us"].as_u64() {
            let reads = LocalReads { proxy: proxy.address.port().into(), max_staleness: us * 1000 };
            self.local_reads.insert(name.clone(), reads);
        }
        self.start_client(
            &format!("{name}={}", proxy.address),
            &Place { host: usize::MAX, nodes: Vec::new(), packs },
        );
    }

    fn start_client(&mut self, nodes: &str, place: &Place) {
        let number = (self.clients.len() + 1).to_string();
        let own_seed = (self.seed * 1000 + self.clients.len() as u64).to_string();
        let records = self.records.to_str().expect("a path in UTF-8");
        let mut args = vec!["--nodes", nodes, "--records", records, "--number", &number];
        args.extend(["--seed", &own_seed, "--pace", PACE]);
        if place.nodes.len() <= 1 {
            args.push("--stay");
        }
        if place.packs {
            args.push("--packs");
        }
        if self.clients.len() % 2 == 1 {
            args.push("--read-ahead");
        }
        let host = self.cluster.host(place.host);
        self.clients.push(Workload::start_on(&host, "history.py", &args));
    }

    /// Sleeps for a random time between `least` and `most` milliseconds, then checks that all clients still run.
    pub fn pause(&mut self, least: u64, most: u64) {
        sleep(Duration::from_millis(self.rng.between(least, most)));
        for client in &mut self.clients {
            client.check_running();
        }
    }

    /// Notes that clients at node `i` may lose their connections from now on.
    pub fn harm(&mut self, i: usize) {
        self.faults += 1;
        self.harms.push(Harm { node: i, from: now(), to: None });
    }

    /// Notes that the fault at node `i` is over.
    pub fn healed(&mut self, i: usize) {
        let open = self.harms.iter_mut().filter(|harm| harm.node == i && harm.to.is_none());
        open.for_each(|harm| harm.to = Some(now()));
    }

    /// Returns the master and the two slaves.
    pub fn slaves(&self) -> (usize, [usize; 2]) {
        let master = self.cluster.master();
        let slaves: Vec<usize> = (0..3).filter(|&i| i != master).collect();
        (master, slaves.try_into().expect("three nodes"))
    }

    pub fn recorded(&self) -> ClientRecords {
        let mut recorded = ClientRecords::read(&self.records);
        for session in &mut recorded.sessions {
            let server = session.name.rsplit(' ').next().unwrap_or_default();
            session.local_reads = self.local_reads.get(server).copied();
        }
        recorded
    }

    /// Waits until `count` commits have been acknowledged since this call.
    #[track_caller]
    pub fn wait_for_commits(&mut self, what: &str, count: usize) {
        let mut new_lines = NewLines::of(&self.records);
        let (since, mut fresh) = (now(), 0);
        // Draws no number: what a seed does next must not depend on how long this took.
        wait::until(&format!("{what} ({})", self.name), || {
            self.clients.iter_mut().for_each(Workload::check_running);
            fresh += new_lines.acknowledged().into_iter().filter(|at| *at >= since).count();
            (fresh >= count).then_some(())
        });
    }

    /// To be called when every fault is healed. Waits until all nodes are equal, then checks everything that clients
    /// saw.
    #[track_caller]
    pub fn finish(mut self) {
        self.cluster.wait_healthy();
        self.wait_for_commits("commits after healing", AFTER_HEALING);
        let mut said = Vec::new();
        for client in std::mem::take(&mut self.clients) {
            said.push(client.finish());
        }
        for client in &said {
            assert_eq!(client["errors"], serde_json::json!([]), "a client saw an unexpected error");
        }
        self.cluster.wait_level();
        let recorded = self.recorded();
        self.losses_are_explained(&recorded);
        let gap = longest_gap(&recorded.acknowledged());
        let judged = judge(&self.cluster, recorded.sessions.clone());
        let sum =
            |what: &str| said.iter().filter_map(|one: &Value| one[what].as_u64()).sum::<u64>();
        let epoch = self.cluster.wait_level().epoch;
        print(&format!(
            "real faults: {}: {} faults, {} epochs, {} lost connections, {} moves of clients, {} loads \
             of records fetched ahead, longest time without an acknowledgement {} ms; {judged:?}; {:.0} s",
            self.name,
            self.faults,
            epoch,
            recorded.lost.len(),
            sum("hops"),
            sum("fetched_ahead"),
            gap / 1_000_000,
            self.began.elapsed().as_secs_f64()
        ));
        let numbers = [judged.acknowledged, judged.conflicts + judged.given_up, judged.loads];
        assert!(!numbers.contains(&0), "the clients did too little to test anything: {judged:?}");
        assert!(said.len() < 2 || sum("fetched_ahead") > 0, "no client has read ahead");
        self.cluster.finish();
    }

    /// Checks that clients lost connections only to nodes to which the test did something.
    fn losses_are_explained(&self, recorded: &ClientRecords) {
        let noticed = NOTICED.as_nanos() as Time;
        for lost in &recorded.lost {
            let explained = self.harms.iter().any(|harm| {
                self.cluster.nodes[harm.node].name == lost.node
                    && harm.from <= lost.at
                    && harm.to.is_none_or(|to| lost.at <= to + noticed)
            });
            assert!(
                explained,
                "{}: a connection was lost without a fault at its node: {lost:?}",
                self.name
            );
        }
    }
}

/// Reads what clients add to their records. Parsing them whole at each look would cost more than the clients do.
struct NewLines {
    dir: PathBuf,
    read_bytes: BTreeMap<PathBuf, u64>,
}

impl NewLines {
    fn of(dir: &Path) -> NewLines {
        let length = |path: PathBuf| {
            let bytes = fs::metadata(&path).expect("measure a record").len();
            (path, bytes)
        };
        NewLines { dir: dir.to_owned(), read_bytes: files_in(dir).map(length).collect() }
    }

    /// The times of the acknowledgements that were recorded since the last call.
    fn acknowledged(&mut self) -> Vec<Time> {
        let mut times = Vec::new();
        for path in files_in(&self.dir) {
            let mut file = File::open(&path).expect("open a record");
            let offset = self.read_bytes.entry(path).or_default();
            file.seek(SeekFrom::Start(*offset)).expect("seek in a record");
            let text = io::read_to_string(file).expect("read a record");
            let whole = text.rfind('\n').map_or("", |end| &text[..=end]);
            *offset += whole.len() as u64;
            // The first line may be the rest of one that began before.
            let lines = whole.lines().filter(|line| line.contains(r#""acknowledged""#));
            times.extend(
                lines.filter_map(|line| serde_json::from_str::<Value>(line).ok()?["t"].as_u64()),
            );
        }
        times
    }
}

fn files_in(dir: &Path) -> impl Iterator<Item = PathBuf> + use<> {
    fs::read_dir(dir)
        .expect("list the records")
        .map(|entry| entry.expect("list the records").path())
}

/// Checks that all running nodes have the same file, and compares the clients' sessions with it.
fn judge(cluster: &Cluster, sessions: Vec<Session>) -> HistoryStats {
    let tip = cluster.check_files().tip().chain;
    let mut files = Files::default();
    // Nodes that are no members any more may have the only copy of an early generation.
    for node in cluster.nodes.iter().filter(|node| node.data.exists() && !node.is_witness) {
        files.read(&node.data);
    }
    let (initial, order) = files.order(tip);
    let mut history = History { initial, order, sessions, mark: history::mark, abandoned: false };
    let judged = history::check(&history).unwrap_or_else(|violation| panic!("{violation}"));
    // Tests the checker itself: without the transaction that was acknowledged last, the history must be refused.
    let last = last_acknowledged(&history.sessions);
    history.order.retain(|step| match step {
        Step::Transaction { objects, .. } => {
            objects.iter().all(|(_, object)| history::mark(&object.data).map(|m| m.tag) != last)
        }
        Step::Pack { .. } | Step::Restore { .. } => true,
    });
    history::check(&history).expect_err("a history that lacks an acknowledged transaction passed");
    judged
}

fn last_acknowledged(sessions: &[Session]) -> Option<Tag> {
    let events = sessions.iter().flat_map(|session| &session.events);
    let acknowledged = events.filter_map(|event| match &event.what {
        SessionEventKind::Commit(commit) if commit.outcome == Outcome::Acknowledged => {
            Some((event.answered, commit.tag))
        }
        _ => None,
    });
    acknowledged.max().map(|(_, tag)| tag)
}

/// The longest time between two acknowledgements to any clients, in nanoseconds.
fn longest_gap(times: &[Time]) -> Time {
    times.windows(2).map(|pair| pair[1] - pair[0]).max().unwrap_or(0)
}

fn now() -> Time {
    (monotonic() * 1e9) as Time
}
