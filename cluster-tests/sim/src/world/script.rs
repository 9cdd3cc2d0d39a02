//! Runs that follow a script of steps. The seed determines only their timing, and there are no faults except one crash
//! before a given change of one node's disk.
//!
//! Changes are counted from `Step::Arm` on. Each step that waits for something has a time limit. After a crash, what it
//! waits for may not happen (a pack is cancelled, or another node becomes master), and the script continues. Then
//! everything must hold that holds for other runs: the properties of the ledger at any time, and at the end liveness,
//! equal files and a valid history. Only the run without a crash must reach what the script is written for.

mod ahead;
mod five;
mod forks;
mod held;
mod lacking;
mod needed_voter;
mod outdated;
mod removed;
mod repeated;
mod restarts;
mod stopped;

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;

pub use ahead::{LONGER_FORK, TOLD_AHEAD};
pub use five::{FAR_COMMIT, LATE_ACK};
pub use forks::{APPEND_AT_CUT, CUT_ID, LATE_CUT, LOADED_ALONE, SHOWN_ALONE, ScenarioSpecificStep};
pub use held::{LATE_SEAL, LOST_ELSEWHERE, MessageKind};
pub use lacking::{ELECTED_BEHIND, FILE_IS_LOST, LOG_IS_LOST, POWER_FAILS_IN_RAFT};
pub use needed_voter::NEEDED_VOTER_LEAVES;
pub use outdated::{OUTDATED, OUTDATED_RESTARTS};
use packmaster_core::datadir::import;
use packmaster_core::delays::COMMIT_NOTICE_DELAY_US;
use packmaster_core::node::FIRST;
use packmaster_core::shelf;
use packmaster_core::shelf::{Shelf, TransactionKind, TxMeta};
use packmaster_core::storage::Disk;
use packmaster_core::storage::mem::MemDisk;
use packmaster_core::types::{CommitId, Epoch, Tip};
use packmaster_proto::admin::admin_request::Verb;
use packmaster_proto::admin::{Pack, PackVerb, Promote, SetPause};
pub use removed::{ELECTION_IN_PACK, LINKED_IN_MARK, REFUSED_AGAIN, REMOVED_LINKED, SEALED_LINKED};
pub use repeated::{ASKED_UNDER_ALL, PACK_REQUEST_AGAIN, QUESTIONS_PILE_UP};
pub use restarts::{BAD_BASE, LAST_BUT_ONE_LEAVES, LOG_IS_LATE};
pub use stopped::STOPPED;

use super::{Event, World};
use crate::disk::SimDisk;
use crate::disk::crash::CrashOutcome;
use crate::disk::watched::{SkippedSyncs, WatchedDisk};
use crate::trace::Trace;
use crate::{Options, parse};

/// No script should make this many changes on one disk.
const CHANGES_MAX: u32 = 1_000_000;
/// Maximum time that a step waits, in microseconds.
const PATIENCE_US: u64 = 25_000_000;
/// Time for clients to finish and leave. A client of a node that is cut off does not finish.
const REST_US: u64 = 500_000;
/// A downtime so long that it lasts until the script starts the node again.
const FOR_NOW_US: u64 = 1 << 40;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ScriptTargetNode {
    Master,
    /// The lowest node that is not master.
    Slave,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Step {
    /// Must be the first step: nodes import a plain file without objects when they start, and disk changes are counted
    /// from the beginning.
    Import,
    /// Disk changes, before one of which the crash happens, are counted from here on.
    Arm,
    /// One client on each node commits until this many more commits were acknowledged. Then the clients leave.
    Commits(u64),
    /// Like `Commits`, but the clients keep committing.
    Busy(u64),
    /// The clients leave.
    Rest,
    CutOff(ScriptTargetNode),
    Down(ScriptTargetNode),
    /// The node that was cut off or is down returns.
    Back,
    Pack,
    /// Waits until the seal of the new generation is agreed.
    PackSealed,
    /// Waits until every running node is in the new generation.
    Switched,
    /// The other nodes lose the file of their first generation, and are restarted.
    ForgetFirst,
    Promote,
    /// Sends commands to Raft until its log has this index.
    RaftIndex(u64),
    /// Waits until every Raft log was rewritten.
    Compacted,
    /// Waits until all files are equal.
    Equal,
    /// Promotes a node that is not the Raft leader.
    Apart,
    /// A client removes the last link to an object, and keeps the object in its cache.
    Unlink,
    /// The same client links the object again.
    LinkAgain,
    /// Messages of this kind are held back from here on.
    Hold(MessageKind),
    /// Waits until a message was held back.
    SomeHeld,
    /// Stops holding messages back. The held messages arrive first.
    Release,
    /// Stops holding messages back. The held messages are lost.
    Drop,
    /// Sets durability to `local`.
    Local,
    /// A client of a slave commits. Waits until the master's disk has the commit.
    CommitOnSlave,
    /// Cancels the pack, and waits until every node knows that.
    CancelPack,
    /// Waits until the master takes part in a pack.
    Packing,
    /// One of the further steps that `ScenarioSpecificStep` defines, such as those for a history that is cut off.
    Fork(ScenarioSpecificStep),
}

pub struct Script {
    pub name: &'static str,
    pub steps: &'static [Step],
    /// Coverage points that the run without a crash must reach.
    pub reaches: &'static [&'static str],
}

#[derive(Clone, Copy, Debug)]
pub struct CrashAt {
    pub node: usize,
    /// The crash comes before this change, counted from 0.
    pub change: u32,
    pub fate: CrashOutcome,
    pub down_us: u64,
}

/// The state of a scripted run.
#[derive(Default)]
pub(super) struct ScriptRunState {
    armed: bool,
    /// Number of changes on each node's disk.
    changes: Vec<u32>,
    crash: Option<CrashAt>,
    happened: bool,
    /// The crash has the same outcome as one with another `fate`, so the run is abandoned.
    moot: bool,
    away: Option<usize>,
    generation: u64,
    sealed: u64,
    paused: bool,
    import: Option<Vec<u8>>,
    lying: bool,
    /// Disks that will lie about syncs once the script is armed.
    liars: Vec<Arc<WatchedDisk>>,
    holding: held::HeldMessages,
    forks: forks::ForkScriptState,
}

/// In scripts that wait for it, Raft logs are rewritten after this many entries.
pub const COMPACT_EVERY: u64 = 48;

/// The result of a scripted run.
pub struct ScriptRunResult {
    pub violation: Option<String>,
    /// Number of changes on each node's disk while the script was armed.
    pub changes: Vec<u32>,
    /// Whether the crash happened, and its outcome differed from those of the other fates.
    pub crashed: bool,
    pub counts: std::collections::BTreeMap<&'static str, u64>,
    trace: Trace,
}

impl ScriptRunResult {
    pub fn tail(&self, lines: usize) -> String {
        self.trace.last(lines).join("\n")
    }
}

/// Runs a script. Never panics because of the cluster.
pub fn run(script: &Script, seed: u64, crash: Option<CrashAt>) -> ScriptRunResult {
    run_on(script, seed, crash, false)
}

/// Runs a script on disks that report every sync as done, but sync no file after `Arm`.
pub fn run_on_disks_that_lie(script: &Script, seed: u64) -> ScriptRunResult {
    run_on(script, seed, None, true)
}

fn run_on(script: &Script, seed: u64, crash: Option<CrashAt>, lying: bool) -> ScriptRunResult {
    let trace = Trace::new(std::env::var("SIM_ECHO").is_ok());
    let begins = |act| script.steps.first() == Some(&Step::Fork(act));
    let nodes = if begins(ScenarioSpecificStep::Five) { 5 } else { 3 };
    // The default compaction interval would take most of the time of these runs.
    let compact_every = script.steps.contains(&Step::Compacted).then_some(COMPACT_EVERY);
    let spares = usize::from(begins(ScenarioSpecificStep::MembersChange));
    let usual = Options::default();
    let options = Options { nodes, spares, clients: nodes, faults: false, compact_every, ..usual };
    let mut world = World::new(seed, &options, trace.clone());
    world.keep_generations = 1;
    world.never_master = begins(ScenarioSpecificStep::OneNever).then_some(stopped::NEVER);
    // The base then has a few blocks, so that there is a crash before each of them.
    world.block_bytes = 1024;
    let changes = vec![0; nodes + spares];
    world.script = Some(ScriptRunState { changes, crash, lying, ..ScriptRunState::default() });
    let result = catch_unwind(AssertUnwindSafe(|| world.run_script(script)));
    let violation = result.err().map(|panic| {
        let text = panic.downcast_ref::<String>().cloned();
        let text = text.or_else(|| panic.downcast_ref::<&str>().map(|text| text.to_string()));
        text.unwrap_or_else(|| "a panic without a message".into())
    });
    let run = world.script.take().expect("the run has a script");
    let crashed = run.happened && !run.moot;
    let report = world.report(seed, violation);
    let (violation, mut counts) = (report.violation, report.sometimes);
    counts.insert("commit acknowledged", report.commits);
    ScriptRunResult { violation, changes: run.changes, crashed, counts, trace }
}

impl World {
    fn script(&mut self) -> &mut ScriptRunState {
        self.script.as_mut().expect("the run has a script")
    }

    fn run_script(&mut self, script: &Script) {
        if script.steps.first() == Some(&Step::Import) {
            self.script().armed = true;
            self.script().import = Some(plain_file(1));
        }
        for node in 0..self.hosts.len() {
            self.at(1000 * node as u64, Event::Start { node, down: 0 });
        }
        for client in &mut self.clients {
            client.quiet = true;
        }
        if script.steps.first() != Some(&Step::Import) {
            self.wait(|world| world.ledger.master().is_some());
        }
        for step in script.steps {
            self.trace.line(format_args!("STEP {step:?}"));
            self.step(*step);
            if self.script().moot {
                return;
            }
        }
        self.script().armed = false;
        self.come_to_rest();
        let all = (0..self.hosts.len()).all(|node| self.takes_part(node));
        assert!(
            all || self.options.voters_change(),
            "a node takes no part after a crash on a sound disk"
        );
    }

    /// Waits until `done`, up to the usual time limit of a step.
    fn wait(&mut self, done: impl FnMut(&mut World) -> bool) {
        self.wait_for(PATIENCE_US, done);
    }

    fn wait_for(&mut self, us: u64, mut done: impl FnMut(&mut World) -> bool) {
        let end = self.now + us;
        self.until(end, |world| world.script().moot || done(world));
    }

    fn step(&mut self, step: Step) {
        match step {
            Step::Import => {}
            Step::Arm => {
                self.script().armed = true;
                self.script().liars.drain(..).for_each(|liar| liar.begin(SkippedSyncs::Syncs));
            }
            Step::Commits(count) => {
                self.busy(count);
                self.rest();
            }
            Step::Busy(count) => self.busy(count),
            Step::Rest => self.rest(),
            Step::CutOff(who) => {
                let node = self.goes_away(who);
                (0..self.hosts.len()).for_each(|other| self.cut_between(node, other));
            }
            Step::Down(who) => {
                let node = self.goes_away(who);
                if self.hosts[node].process.is_some() {
                    self.dies(node, false, FOR_NOW_US);
                }
            }
            Step::Back => self.comes_back(),
            Step::Pack => {
                self.script().generation = self.generations().into_iter().max().unwrap_or(0);
                self.script().sealed = self.sometimes.get("pack sealed").copied().unwrap_or(0);
                let by = self.somebody();
                self.ask(by, Verb::Pack(Pack { verb: PackVerb::Start.into() }));
            }
            Step::PackSealed => {
                let before = self.script().sealed;
                self.wait(|world| world.sometimes.get("pack sealed").is_some_and(|n| *n > before));
            }
            Step::Switched => self.wait(|world| {
                let before = world.script().generation;
                world.generations().into_iter().all(|generation| generation > before)
            }),
            Step::ForgetFirst => self.forget_first(),
            Step::Promote => {
                let to = self.who(ScriptTargetNode::Slave);
                let by = self.somebody();
                let node = format!("n{}", to + 1);
                self.ask(by, Verb::Promote(Promote { node, ..Promote::default() }));
                self.wait(|world| world.ledger.master() == Some(to));
            }
            Step::RaftIndex(index) => self.raft_index(index),
            Step::Compacted => {
                self.wait(|world| world.raft_rewritten() >= 2);
                if self.raft_rewritten() >= 2 {
                    self.count("raft logs compacted");
                }
            }
            Step::Equal => self.wait(World::is_equal),
            Step::Apart => self.move_apart(),
            Step::Unlink => self.unlink(),
            Step::LinkAgain => self.link_again(),
            Step::Hold(what) => {
                if what == MessageKind::Appends {
                    // The slaves must know what is committed, or their clients could not even begin.
                    self.wait_for(2 * COMMIT_NOTICE_DELAY_US, |_| false);
                }
                self.hold_back(what);
            }
            Step::SomeHeld => self.wait_for_held(),
            Step::Release => self.release(),
            Step::Drop => self.drop_held(),
            Step::Local => self.set_local(),
            Step::CommitOnSlave => self.commit_on_slave(),
            Step::CancelPack => self.cancel_pack(),
            Step::Packing => self.wait_for_pack(),
            Step::Fork(act) => self.fork_step(act),
        }
    }

    // ---- parts of steps ----

    /// Imports a first file as a node does before the core starts, if this node has one.
    pub(super) fn import(&mut self, node: usize) {
        let scripted = self.script.as_ref().and_then(|run| run.import.as_ref());
        let payload = self.payload.as_ref().filter(|(by, _)| *by == node && self.script.is_none());
        let payload = payload.filter(|_| !self.hosts[node].damaged).map(|(_, file)| file);
        let Some(source) = scripted.or(payload) else { return };
        let disk = self.hosts[node].disk.clone().expect("a running node has a disk");
        let imported = import::import(&*disk, &mut &source[..], source.len() as u64);
        let broken = self.hosts[node].medium.lock().is_broken();
        assert!(broken || imported.is_ok(), "node {} cannot import: {imported:?}", node + 1);
    }

    /// The disk with which a node is started: in runs about lying disks, one that can lie.
    pub(super) fn scripted_disk(&mut self, disk: Arc<SimDisk>) -> Arc<dyn Disk> {
        let Some(run) = self.script.as_mut().filter(|run| run.lying) else { return disk };
        let liar = WatchedDisk::new(disk);
        if run.armed {
            liar.begin(SkippedSyncs::Syncs)
        } else {
            run.liars.push(liar.clone())
        }
        liar
    }

    fn busy(&mut self, count: u64) {
        for client in 0..self.clients.len() {
            if self.clients[client].quiet {
                self.clients[client].quiet = false;
                self.turn(client, 1000 + 100 * client as u64);
            }
        }
        let wanted = self.book.acked + count;
        self.wait(|world| world.book.acked >= wanted);
    }

    fn rest(&mut self) {
        self.clients.iter_mut().for_each(|client| client.quiet = true);
        let at_rest =
            |world: &mut World| world.clients.iter().all(|client| client.connection.is_none());
        self.wait_for(REST_US, at_rest);
    }

    fn who(&self, who: ScriptTargetNode) -> usize {
        let master = self.ledger.master().unwrap_or(0);
        match who {
            ScriptTargetNode::Master => master,
            ScriptTargetNode::Slave => usize::from(master == 0),
        }
    }

    /// Cuts both directions, until the script reconnects the nodes.
    fn cut_between(&mut self, node: usize, other: usize) {
        self.cut((node, other), FOR_NOW_US);
        self.cut((other, node), FOR_NOW_US);
    }

    fn goes_away(&mut self, who: ScriptTargetNode) -> usize {
        let node = self.who(who);
        self.script().away = Some(node);
        node
    }

    fn comes_back(&mut self) {
        let Some(node) = self.script().away.take() else { return };
        self.note_away(node);
        for other in 0..self.hosts.len() {
            self.uncut((node, other));
            self.uncut((other, node));
        }
        if self.hosts[node].process.is_none() {
            let down = self.hosts[node].downs;
            self.at(1000, Event::Start { node, down });
        }
    }

    /// A running node that is not away.
    fn somebody(&mut self) -> usize {
        let away = self.script().away;
        let is_there = |node: &usize| Some(*node) != away && self.hosts[*node].process.is_some();
        (0..self.hosts.len()).find(is_there).unwrap_or(0)
    }

    /// The generations of all nodes that are not away.
    fn generations(&mut self) -> Vec<u64> {
        let away = self.script().away;
        let there = (0..self.hosts.len()).filter(|node| Some(*node) != away);
        there
            .map(|node| self.ledger.current(node).map_or(0, |(generation, _)| generation))
            .collect()
    }

    fn forget_first(&mut self) {
        let away = self.script().away;
        for node in (0..self.hosts.len()).filter(|node| Some(*node) != away) {
            self.hosts[node].medium.lock().lose(FIRST);
            self.dies(node, false, 10_000);
        }
        self.wait_for(1_000_000, |_| false);
        self.wait(|world| world.hosts.iter().filter(|host| host.process.is_some()).count() >= 2);
    }

    fn raft_index(&mut self, index: u64) {
        let last = |world: &World| world.commands.iter().map(|(_, index)| *index).max();
        let end = self.now + 2 * PATIENCE_US;
        while last(self).unwrap_or(0) < index && self.now < end && !self.script().moot {
            let paused = !self.script().paused;
            self.script().paused = paused;
            let by = self.somebody();
            let asked = self.ask(by, Verb::SetPause(SetPause { paused, ..Default::default() }));
            // If the same request were repeated before the last one is applied, it would have no effect.
            self.wait_for(300_000, |world| world.askers.is_answered(asked));
        }
    }

    /// The lowest generation in the headers of all nodes' Raft logs (first copies).
    fn raft_rewritten(&mut self) -> u64 {
        let of = |host: &super::Host| {
            let disk_state = host.medium.lock();
            let log = disk_state.durable_file("raft-a.log");
            log.and_then(|inode| parse::be64(inode.durable(), 8)).unwrap_or(0)
        };
        self.hosts.iter().map(of).min().unwrap_or(0)
    }

    // ---- the crash ----

    /// Limits the number of further changes on this node's disk, if the crash must happen there.
    pub(super) fn light_scripted_fuse(&mut self, node: usize) {
        let run = self.script();
        let mut changes = CHANGES_MAX;
        if let Some(crash) = run.crash
            && crash.node == node
            && run.armed
            && !run.happened
        {
            changes = crash.change - run.changes[node];
        }
        self.hosts[node].medium.lock().set_fuse(Some(changes));
    }

    /// Counts the changes of the node's disk. If they have reached the limit, crashes the node and returns true.
    pub(super) fn scripted_fuse_burnt(&mut self, node: usize) -> bool {
        let medium = self.hosts[node].medium.clone();
        let left = medium.lock().fuse_left().unwrap_or(CHANGES_MAX);
        let broken = medium.lock().is_broken();
        medium.lock().set_fuse(None);
        let run = self.script();
        let lit = match run.crash {
            Some(crash) if crash.node == node && run.armed && !run.happened => {
                crash.change - run.changes[node]
            }
            _ => CHANGES_MAX,
        };
        if run.armed {
            run.changes[node] += lit - left;
        }
        if !broken {
            return false;
        }
        let crash = run.crash.expect("a fuse was set for a crash");
        run.happened = true;
        run.moot = !medium.lock().fates().contains(&crash.fate);
        medium.lock().crash(crash.fate);
        self.trace.line(format_args!("CRASH {crash:?}"));
        self.dies(node, false, crash.down_us);
        true
    }
}

/// A stock file without objects and transactions, so that the checkers know everything in it. `width` is the number of
/// bytes per slot in its offset map, which has no slots. Different widths give different bases.
pub(super) fn plain_file(width: u64) -> Vec<u8> {
    let mut plain = b"SHELF-1\n".to_vec();
    for number in [0u64, 16, width, 0] {
        plain.extend(number.to_be_bytes());
    }
    plain
}

/// A copy of another cluster's file: a plain file, its seal, and the epoch starts of masters in these epochs.
pub(super) fn file_of_a_cluster(width: u64, epochs: &[u64]) -> Vec<u8> {
    const NAME: &str = "copied.durus";
    let bytes = plain_file(width);
    let disk: Arc<dyn Disk> = Arc::new(MemDisk::default());
    let file = disk.create(NAME).expect("create a file in memory");
    file.write_at(0, &bytes).expect("write to memory");
    shelf::adopt(&*disk, NAME).expect("adopt a plain file");
    let mut tip = Shelf::open(&*disk, NAME).expect("open an adopted file").shelf.tip();
    for &epoch in epochs {
        let (kind, epoch) = (TransactionKind::EpochStart, Epoch(epoch));
        let commit_id = CommitId::NONE;
        let meta = TxMeta { kind, epoch, seq: tip.seq.next(), time_us: 0, commit_id };
        let built = shelf::build(&tip.chain, &meta, &[]);
        file.write_at(tip.offset, &built.bytes).expect("write to memory");
        let offset = tip.offset + built.bytes.len() as u64;
        tip = Tip { epoch, seq: meta.seq, offset, chain: built.chain };
    }
    let mut all = vec![0; tip.offset as usize];
    file.read_at(0, &mut all).expect("read from memory");
    all
}
