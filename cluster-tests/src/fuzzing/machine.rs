//! One node that acts only when told to: the production core, a disk in memory, and a shell. The disk, the Raft log,
//! the jobs and the clock continue only when a test says so.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use bytes::Bytes;
use packmaster_core::durus::Limits;
use packmaster_core::node::ExitCause;
use packmaster_core::node::{Action, Core, Input, Setup, StartError, Timing, start};
use packmaster_core::pack::{Job, JobStepResult};
use packmaster_core::raft::RaftLog;
use packmaster_core::storage::mem::MemDisk;
use packmaster_core::storage::task::{CURRENT, DiskTask, perform};
use packmaster_core::storage::{Disk, DiskFile};
use packmaster_core::types::{BootId, ConnId, NodeId, Now};
use packmaster_proto::admin::AdminRequest;
use packmaster_proto::control::{Member, PeerMessage, RaftRecord};

const WALL_US: u64 = 1_780_000_000_000_000;
/// After this many rounds in which everything may continue, a node counts as busy with itself for ever.
const ROUNDS_MAX: u32 = 5_000;
/// Number of older generations whose files are kept: all of them.
const KEEP: u32 = 1000;

/// An event for the machine. Events are values, so that a life can be recorded and repeated.
#[derive(Clone, Debug)]
pub enum Event {
    /// The clock advances by this number of microseconds.
    Later(u64),
    Peer(u64, PeerMessage),
    PeerUp(u64),
    PeerDown(u64, bool),
    ClientOpened(u64),
    ClientData(u64, Bytes),
    ClientClosed(u64),
    Admin(AdminRequest),
    /// The disk completes all its tasks and reports them.
    Disk,
    /// The Raft log stores its oldest waiting record and reports it.
    Raft,
    /// Every job does one step.
    Jobs,
}

/// Something that a client is sent.
#[derive(Debug)]
pub enum Word {
    Bytes(Bytes),
    Closed(String),
}

pub struct Machine {
    core: Core,
    pub id: u64,
    nodes: u64,
    boots: u64,
    disk: MemDisk,
    raft_log: RaftLog,
    now_us: u64,
    tasks: Vec<(u64, DiskTask)>,
    records: VecDeque<(u64, RaftRecord)>,
    raft_looks: u32,
    jobs: BTreeMap<u64, Job>,
    /// Clients that have received all that they were sent, which the core asked to be told.
    drains: VecDeque<ConnId>,
    /// What clients were sent, in order.
    pub said: VecDeque<(u64, Word)>,
    /// What peers were sent, in order.
    pub sent: VecDeque<(u64, PeerMessage)>,
    /// Set when the process has ended: the reason, and whether it is a failure.
    pub exit: Option<(String, bool)>,
}

fn setup(id: u64, nodes: u64, boots: u64, disk: &MemDisk) -> Setup {
    let member = |id: u64| Member {
        id,
        name: format!("n{id}"),
        durus: format!("n{id}:2972"),
        peer: format!("n{id}:3972"),
        http: format!("n{id}:4972"),
        role: "voter".into(),
        may_be_master: true,
        ..Member::default()
    };
    Setup {
        boot: BootId(1000 * boots + id),
        cluster: "fuzzed".into(),
        version: "fuzzed".into(),
        timing: Timing { raft_election_ticks: 6, ..Timing::default() },
        limits: limits(),
        keep_generations: KEEP,
        block_bytes: 64,
        fetch_bytes: 1 << 20,
        sent_again_bytes_max: 64 << 10,
        follow_bytes: 64,
        record_cache_bytes: 4 << 10,
        invalidations_at_once: 256,
        large_commit_bytes: 1 << 20,
        ..Setup::simulated(member(id), (1..=nodes).map(member).collect(), Arc::new(disk.clone()))
    }
}

/// Low limits, so that a fuzzer reaches them.
pub fn limits() -> Limits {
    Limits {
        clients_max: 3,
        transaction_bytes_max: 4000,
        objects_per_transaction_max: 6,
        record_bytes_max: 600,
        bulk_oids_max: 12,
        session_bytes_max: 1500,
        input_buffered_bytes_max: 2000,
        unused_oids_max: 300,
        commits_waiting_bytes_max: 6000,
        wait_max_ms: 6000,
        command_max_ms: 4000,
        ..Limits::default()
    }
}

pub fn disk_uuid(id: u64) -> [u8; 16] {
    [id as u8; 16]
}

impl Machine {
    /// Starts on an empty disk.
    pub fn new(id: u64, nodes: u64) -> Machine {
        Machine::on(id, nodes, 1, MemDisk::new(), 1).expect("start on an empty disk")
    }

    fn on(
        id: u64,
        nodes: u64,
        boots: u64,
        disk: MemDisk,
        now_us: u64,
    ) -> Result<Machine, StartError> {
        let now = Now { mono_us: now_us, wall_us: WALL_US + now_us };
        let (core, raft_log) = start(setup(id, nodes, boots, &disk), now)?;
        Ok(Machine {
            core,
            id,
            nodes,
            boots,
            disk,
            raft_log,
            now_us,
            tasks: Vec::new(),
            records: VecDeque::new(),
            raft_looks: 0,
            jobs: BTreeMap::new(),
            drains: VecDeque::new(),
            said: VecDeque::new(),
            sent: VecDeque::new(),
            exit: None,
        })
    }

    /// Kills the process, and starts a new one on the same disk.
    pub fn restarted(self) -> Result<Machine, StartError> {
        Machine::on(self.id, self.nodes, self.boots + 1, self.disk, self.now_us + 1)
    }

    pub fn now_us(&self) -> u64 {
        self.now_us
    }

    pub fn disk(&self) -> &MemDisk {
        &self.disk
    }

    pub fn apply(&mut self, event: Event) {
        match event {
            Event::Later(us) => self.later(us),
            Event::Peer(from, message) => {
                let from_disk = disk_uuid(from);
                self.step(Input::Peer { from: NodeId(from), from_disk, message });
            }
            Event::PeerUp(peer) => self.step(Input::PeerUp { peer: NodeId(peer) }),
            Event::PeerDown(peer, refused) => {
                self.step(Input::PeerDown { peer: NodeId(peer), refused });
            }
            Event::ClientOpened(conn) => {
                self.step(Input::ClientOpened { conn: ConnId(conn), access: Default::default() })
            }
            Event::ClientData(conn, bytes) => {
                self.step(Input::ClientData { conn: ConnId(conn), bytes });
            }
            Event::ClientClosed(conn) => self.step(Input::ClientClosed { conn: ConnId(conn) }),
            Event::Admin(message) => self.step(Input::Admin { request: 1, message }),
            Event::Disk => self.work_disk(),
            Event::Raft => self.work_raft(),
            Event::Jobs => self.work_jobs(),
        }
    }

    pub fn step(&mut self, input: Input) {
        let now = Now { mono_us: self.now_us, wall_us: WALL_US + self.now_us };
        let mut out = Vec::new();
        self.core.step(now, input, &mut out);
        for action in out {
            self.act(action);
        }
    }

    fn act(&mut self, action: Action) {
        match action {
            Action::Send { to, message } => self.sent.push_back((to.0, message)),
            Action::ClientSend { conn, bytes } => self.said.push_back((conn.0, Word::Bytes(bytes))),
            // The script decides when clients send something, and it is little.
            Action::ClientRead { .. } => {}
            Action::ClientDrain { conn } => self.drains.push_back(conn),
            Action::ClientClose { conn, reason, .. } => {
                self.said.push_back((conn.0, Word::Closed(reason)));
            }
            Action::Prefetch { .. } => unreachable!("nothing waits for a disk in memory"),
            Action::LinkSend { .. } | Action::LinkClose { .. } => unreachable!("no proxy connects"),
            Action::AdminReply { .. } => {}
            Action::Disk { task, work } => self.tasks.push((task, work)),
            Action::RaftPersist { number, record } => self.records.push_back((number, record)),
            Action::RaftLook => self.raft_looks += 1,
            Action::Job { job, work } => drop(self.jobs.insert(job, work)),
            Action::CancelJob { job } => {
                if let Some(work) = self.jobs.remove(&job) {
                    work.abandon(&self.disk);
                }
            }
            Action::JobRates(_) | Action::Free(_) | Action::Connect { .. } => {}
            Action::Exit { reason, cause } => {
                self.exit = Some((reason, cause == ExitCause::Failed))
            }
            Action::StartAgain { reason } => self.exit = Some((reason, false)),
        }
    }

    fn later(&mut self, us: u64) {
        let until = self.now_us + us;
        let mut ticks = 0;
        while self.exit.is_none() {
            let due = self.core.deadline().max(self.now_us + 20);
            if due > until {
                break;
            }
            self.now_us = due;
            self.step(Input::Tick);
            ticks += 1;
            assert!(ticks < 1_000_000, "node {} never becomes idle", self.id);
        }
        self.now_us = until;
    }

    fn work_disk(&mut self) {
        let tasks = std::mem::take(&mut self.tasks);
        for (task, result) in perform(&self.disk, tasks) {
            if let Err(error) = &result {
                panic!("a disk task of node {} failed: {error}", self.id);
            }
            self.step(Input::DiskDone { task, result });
        }
    }

    fn work_raft(&mut self) {
        for _ in 0..std::mem::take(&mut self.raft_looks) {
            let result = self.raft_log.repair_files_if_needed();
            let put_back = result.expect("check the names of the Raft log");
            self.step(Input::RaftLooked { result: Ok(put_back) });
        }
        let Some((number, record)) = self.records.pop_front() else { return };
        self.raft_log.append(&record).expect("append to the Raft log");
        self.step(Input::RaftDone { number, result: Ok(()) });
    }

    /// Clients receive their answers, and the core may continue with them.
    fn work_sessions(&mut self) {
        while let Some(conn) = self.drains.pop_front() {
            self.step(Input::ClientDrained { conn });
            self.step(Input::Tick);
        }
    }

    fn work_jobs(&mut self) {
        for job in self.jobs.keys().copied().collect::<Vec<_>>() {
            // The job before this one may have caused its cancellation.
            let Some(mut work) = self.jobs.remove(&job) else { continue };
            let result = match work.step(&self.disk) {
                Ok(JobStepResult::More { permille }) => {
                    let moved = work.moved();
                    self.jobs.insert(job, work);
                    self.step(Input::JobProgress { job, permille, moved });
                    continue;
                }
                Ok(JobStepResult::Done(outcome)) => Ok(outcome),
                Err(error) => {
                    work.abandon(&self.disk);
                    Err(error)
                }
            };
            self.step(Input::JobDone { job, result });
        }
    }

    pub fn wants_disk(&self) -> bool {
        !self.tasks.is_empty()
    }

    pub fn wants_raft(&self) -> bool {
        !self.records.is_empty()
    }

    pub fn wants_jobs(&self) -> bool {
        !self.jobs.is_empty()
    }

    pub fn is_idle(&self) -> bool {
        self.tasks.is_empty()
            && self.records.is_empty()
            && self.jobs.is_empty()
            && self.drains.is_empty()
    }

    /// Completes everything that the core has asked for, and what follows from it.
    pub fn settle(&mut self) {
        for _ in 0..ROUNDS_MAX {
            if self.is_idle() || self.exit.is_some() {
                return;
            }
            self.work_disk();
            self.work_raft();
            self.work_jobs();
            self.work_sessions();
        }
        panic!("node {} never becomes idle", self.id);
    }

    /// The content of the current generation's file.
    pub fn file(&self) -> Vec<u8> {
        read(&self.disk, CURRENT)
    }

    /// The files of all generations, oldest first.
    pub fn files(&self) -> Vec<(String, Vec<u8>)> {
        let names = self.disk.list().expect("list the files");
        let is_one = |name: &String| name.starts_with('g') && name.ends_with(".durus");
        names
            .into_iter()
            .filter(is_one)
            .map(|name| (name.clone(), read(&self.disk, &name)))
            .collect()
    }
}

pub fn read(disk: &dyn Disk, name: &str) -> Vec<u8> {
    let file = disk.open(name).unwrap_or_else(|error| panic!("{error}"));
    let mut bytes = vec![0; file.len().expect("read the length of a file") as usize];
    file.read_at(0, &mut bytes).expect("read a whole file");
    bytes
}

/// A disk that has one file.
pub fn disk_with(name: &str, bytes: &[u8]) -> MemDisk {
    let disk = MemDisk::new();
    let file: Arc<dyn DiskFile> = disk.create(name).expect("create a file");
    file.write_at(0, bytes).expect("write a file");
    disk
}
