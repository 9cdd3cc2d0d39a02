//! A restore on a running cluster of three nodes, with one object and one client.
//!
//! A restore is a pack whose base is an earlier state. Commits continue after the cut, and the new file has them
//! without their objects. The election of the new generation decides the restore, and any other election cancels it.
//!
//! * An election is one step, and appends are durable at once: `election` models both in detail. A slave copies the
//!   master's whole file in one step, which commits it, since the two are a majority.
//! * To build the base and to fetch it are one step: `switch` and `packs` show that all nodes get the same one. The
//!   next generation's file has caught up with the current file in every observable state.
//! * The search begins with a serving master and one commit, which the restore discards. There is one restore.

use stateright::{Model, Property};

use super::{ProtocolModel, TraceableModel};

const NODES: usize = 3;
/// The node of the client's session. It may become master.
const CLIENT_NODE: usize = 1;
/// The object's value in the earlier state. Commits write 1, 2 and so on.
const EARLIER: u8 = 0;

/// The protocol rules that a search can switch off.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Rule {
    /// The transactions after the cut lose their objects in the new file.
    TailEmptied,
    /// Those transactions also lose their objects on a node that builds the new file after the election.
    LateTailEmptied,
    /// The transactions after the cut keep their seqs in the new file.
    TailKeepsNumbers,
    /// Any election but that of the new generation cancels the restore.
    OtherElectionsCancel,
    /// A node flips to the new file only when its generation is elected.
    FlipAfterElection,
    /// A node flips to the new file only when that is durable.
    FlipAfterSync,
    /// The flip tells sessions that every object has changed.
    SessionsTold,
    /// The flip closes sessions if an oid refers to a different object after the restore.
    ReusedOidsClose,
    /// A commit conflicts if its session last synced before the start of the restore's epoch.
    OldBaseConflicts,
    /// Until Raft has the seq of the restore's epoch start, a master uses the start of its own epoch.
    OwnStartUntilOpened,
}

#[derive(Clone, Copy, Debug)]
pub struct Scope {
    pub epochs: u8,
    /// Commits after the first one.
    pub writes: u8,
    pub crashes: u8,
    /// A pack has given the oid to another object since the earlier state.
    pub reuses_oids: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum CoveragePoint {
    CommitAfterCutGivenUp,
    LateNodeElected,
    CrashBeforeFlip,
    OldBaseRefused,
    SessionClosed,
}

impl From<CoveragePoint> for u32 {
    fn from(point: CoveragePoint) -> u32 {
        point as u32
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub enum Step {
    Seal,
    Build(usize),
    SyncBase(usize),
    Flip(usize),
    /// The two nodes that are not `absent` elect a master, and with `switches` the new generation.
    Elect {
        absent: usize,
        switches: bool,
    },
    /// The master appends the start of its epoch.
    Start,
    Follow(usize),
    /// Raft learns that the start of the epoch is committed.
    Opened,
    /// Another client commits.
    Write,
    /// The client connects if it must, syncs, and reads the object from its cache or its node.
    Read,
    /// The client commits a change of what it has read.
    Commit,
    Crash(usize),
}

/// A property that a step has broken, and that no state shows.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
enum ViolatedProperty {
    NumbersNeverGoBack,
    OneStatePerNumber,
    SyncSeesRestore,
    NoCommitOnOldRead,
    OidNamesOneObject,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
struct Transaction {
    epoch: u8,
    /// The value written, or `None` if the transaction stores no object.
    value: Option<u8>,
}

/// A data file. The base of a restored file is modelled as its transactions up to the cut, without their objects.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
struct File {
    is_restored: bool,
    transactions: Vec<Transaction>,
}

impl File {
    fn seq(&self) -> usize {
        self.transactions.len()
    }

    fn position(&self) -> (u8, usize) {
        (self.transactions.last().map_or(0, |last| last.epoch), self.seq())
    }

    fn value_at(&self, seq: usize) -> u8 {
        self.transactions[..seq].iter().rev().find_map(|tx| tx.value).unwrap_or(EARLIER)
    }

    fn value(&self) -> u8 {
        self.value_at(self.seq())
    }

    fn has_changed_after(&self, seq: usize) -> bool {
        self.transactions.iter().skip(seq).any(|tx| tx.value.is_some())
    }
}

/// The state of a node's base of the new generation.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
enum BaseBuildState {
    Missing,
    Written,
    Durable,
    /// A crash after the flip has lost part of the base.
    Torn,
}

#[derive(Clone, PartialEq, Eq, Hash, Debug)]
struct Node {
    file: File,
    base: BaseBuildState,
    /// The node has built the base after the election of the new generation.
    is_late: bool,
}

/// What Raft says of the restore.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
enum Phase {
    Unasked,
    Sealed,
    Cancelled,
    /// `given_up`: the last value written before the election. `opened`: seq of the first later epoch start in Raft.
    Elected {
        given_up: u8,
        opened: Option<usize>,
    },
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
struct Master {
    node: usize,
    /// The seq of the start of its epoch, once that is appended.
    start: Option<usize>,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
struct Session {
    /// The session was notified of all changes up to this seq.
    base: usize,
    cached: u8,
    /// Its next sync invalidates everything.
    has_jumped: bool,
    began_restored: bool,
}

#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub struct World {
    epoch: u8,
    master: Option<Master>,
    phase: Phase,
    /// The seq and the epoch of the seal's cut.
    cut: usize,
    cut_epoch: u8,
    nodes: [Node; NODES],
    committed: File,
    session: Option<Session>,
    last_value: u8,
    crashes: u8,
    broken: Option<ViolatedProperty>,
}

impl World {
    fn is_elected(&self) -> bool {
        matches!(self.phase, Phase::Elected { .. })
    }

    /// The master, if the start of its epoch is committed.
    fn open_master(&self) -> Option<Master> {
        self.master.filter(|_| self.committed.position().0 == self.epoch)
    }

    fn append(&mut self, master: Master, value: Option<u8>) {
        self.nodes[master.node].file.transactions.push(Transaction { epoch: self.epoch, value });
    }

    fn write(&mut self, master: Master) {
        self.last_value += 1;
        self.append(master, Some(self.last_value));
    }
}

pub type Restore = ProtocolModel<Scope, Rule, CoveragePoint>;

impl Restore {
    /// Performs the step. Returns `None` if it is not possible.
    fn perform(&self, w: &mut World, step: Step) -> Option<()> {
        match step {
            Step::Seal => {
                w.open_master().filter(|_| w.phase == Phase::Unasked)?;
                (w.phase, w.cut, w.cut_epoch) = (Phase::Sealed, w.committed.seq(), w.epoch);
            }
            Step::Build(id) => {
                let is_wanted = w.phase == Phase::Sealed || w.is_elected();
                (is_wanted && w.nodes[id].base == BaseBuildState::Missing).then_some(())?;
                (w.nodes[id].base, w.nodes[id].is_late) = (BaseBuildState::Written, w.is_elected());
            }
            Step::SyncBase(id) => {
                (w.nodes[id].base == BaseBuildState::Written).then_some(())?;
                w.nodes[id].base = BaseBuildState::Durable;
            }
            Step::Flip(id) => self.flip(w, id)?,
            Step::Elect { absent, switches } => self.elect(w, absent, switches)?,
            Step::Start => {
                let master = w.master.filter(|master| master.start.is_none())?;
                (w.nodes[master.node].file.is_restored == w.is_elected()).then_some(())?;
                w.append(master, None);
                w.master = Some(Master { start: Some(w.nodes[master.node].file.seq()), ..master });
            }
            Step::Follow(id) => self.follow(w, id)?,
            Step::Opened => {
                let start = w.open_master()?.start;
                let Phase::Elected { opened, .. } = &mut w.phase else { return None };
                *opened = opened.or(start);
            }
            Step::Write => w.write(w.open_master()?),
            Step::Read => self.read(w)?,
            Step::Commit => self.commit(w)?,
            Step::Crash(id) => self.crash(w, id),
        }
        Some(())
    }

    fn elect(&self, w: &mut World, absent: usize, switches: bool) -> Option<()> {
        let voters = || (0..NODES).filter(|id| *id != absent);
        let winner = voters().max_by_key(|id| w.nodes[*id].file.position())?;
        if switches {
            let are_ready = voters().all(|id| w.nodes[id].base == BaseBuildState::Durable);
            (w.phase == Phase::Sealed && are_ready).then_some(())?;
            w.phase = Phase::Elected { given_up: w.last_value, opened: None };
        } else if w.phase == Phase::Sealed && self.on(Rule::OtherElectionsCancel) {
            w.phase = Phase::Cancelled;
            w.nodes.iter_mut().for_each(|node| node.base = BaseBuildState::Missing);
        }
        if w.nodes[winner].is_late && w.nodes[winner].file.seq() > w.cut {
            self.saw(CoveragePoint::LateNodeElected);
        }
        w.epoch += 1;
        w.master = Some(Master { node: winner, start: None });
        Some(())
    }

    fn flip(&self, w: &mut World, id: usize) -> Option<()> {
        let Node { file, base, is_late } = &w.nodes[id];
        let is_due = w.is_elected() || !self.on(Rule::FlipAfterElection);
        let has_base = *base == BaseBuildState::Durable
            || (*base == BaseBuildState::Written && !self.on(Rule::FlipAfterSync));
        (!file.is_restored && is_due && has_base).then_some(())?;

        let emptied = |tx: &Transaction| Transaction { value: None, ..*tx };
        let mut transactions: Vec<_> =
            w.committed.transactions[..w.cut].iter().map(emptied).collect();
        let has_cut = file.transactions.get(w.cut - 1).is_some_and(|tx| tx.epoch == w.cut_epoch);
        if has_cut && self.on(Rule::TailKeepsNumbers) {
            let empties = self.on(if *is_late { Rule::LateTailEmptied } else { Rule::TailEmptied });
            let tail = file.transactions[w.cut..].iter();
            transactions.extend(tail.map(|tx| if empties { emptied(tx) } else { *tx }));
        }
        w.nodes[id].file = File { is_restored: true, transactions };

        if id == CLIENT_NODE
            && let Some(session) = &mut w.session
        {
            session.has_jumped = self.on(Rule::SessionsTold);
            if self.scope.reuses_oids && self.on(Rule::ReusedOidsClose) {
                self.saw(CoveragePoint::SessionClosed);
                w.session = None;
            }
        }
        Some(())
    }

    fn follow(&self, w: &mut World, id: usize) -> Option<()> {
        let master = w.master.filter(|master| master.node != id && master.start.is_some())?;
        let file = w.nodes[master.node].file.clone();
        (w.nodes[id].file.is_restored == file.is_restored).then_some(())?;
        let before = std::mem::replace(&mut w.committed, file.clone());
        let epoch_at = |file: &File, nth: usize| file.transactions.get(nth).map(|tx| tx.epoch);
        if (0..before.seq()).any(|nth| epoch_at(&before, nth) != epoch_at(&file, nth)) {
            w.broken = Some(ViolatedProperty::NumbersNeverGoBack);
        } else if file.is_restored && !before.is_restored {
            // Readers use the new file's states only from the first transaction of an epoch later than the cut's.
            let is_readable = |seq: &usize| file.transactions[seq - 1].epoch > w.cut_epoch;
            let mut readable = (1..=before.seq()).filter(is_readable);
            if readable.any(|seq| file.value_at(seq) != before.value_at(seq)) {
                w.broken = Some(ViolatedProperty::OneStatePerNumber);
            }
            if before.has_changed_after(w.cut) {
                self.saw(CoveragePoint::CommitAfterCutGivenUp);
            }
        }
        w.nodes[id].file = file;
        Some(())
    }

    /// A sync is answered from a file that has all that is committed.
    fn read(&self, w: &mut World) -> Option<()> {
        w.open_master()?;
        let (file, committed) = (&w.nodes[CLIENT_NODE].file, &w.committed);
        let has_all = file.transactions.starts_with(&committed.transactions);
        (has_all && file.is_restored == committed.is_restored).then_some(())?;
        let valid =
            w.session.filter(|old| !old.has_jumped && !committed.has_changed_after(old.base));
        let cached = valid.map_or(committed.value(), |old| old.cached);
        let began_restored = w.session.map_or(file.is_restored, |old| old.began_restored);
        if self.scope.reuses_oids && began_restored != file.is_restored {
            w.broken = Some(ViolatedProperty::OidNamesOneObject);
        } else if cached != committed.value() {
            w.broken = Some(ViolatedProperty::SyncSeesRestore);
        }
        w.session =
            Some(Session { base: committed.seq(), cached, has_jumped: false, began_restored });
        Some(())
    }

    /// The request may have left the client's node before the flip, so only the master's check counts.
    fn commit(&self, w: &mut World) -> Option<()> {
        let (master, session) = (w.open_master()?, w.session?);
        let file = &w.nodes[master.node].file;
        (!file.has_changed_after(session.base)).then_some(())?;
        if let Phase::Elected { opened, .. } = w.phase {
            let restored = opened.or(master.start.filter(|_| self.on(Rule::OwnStartUntilOpened)));
            if restored.is_some_and(|seq| session.base < seq) && self.on(Rule::OldBaseConflicts) {
                self.saw(CoveragePoint::OldBaseRefused);
                return None;
            }
        }
        if session.cached != file.value() {
            w.broken = Some(ViolatedProperty::NoCommitOnOldRead);
        }
        w.write(master);
        Some(())
    }

    fn crash(&self, w: &mut World, id: usize) {
        w.crashes += 1;
        w.master.take_if(|master| master.node == id);
        w.session.take_if(|_| id == CLIENT_NODE);
        if w.is_elected() && !w.nodes[id].file.is_restored {
            self.saw(CoveragePoint::CrashBeforeFlip);
        }
        let node = &mut w.nodes[id];
        if node.base == BaseBuildState::Written {
            node.base =
                if node.file.is_restored { BaseBuildState::Torn } else { BaseBuildState::Missing };
        }
    }
}

/// In the new generation, every committed value is the restored one or was written after the election.
fn given_up_stays_gone(w: &World) -> bool {
    let Phase::Elected { given_up, .. } = w.phase else { return true };
    !w.committed.is_restored || !(1..=given_up).contains(&w.committed.value())
}

/// Every node has a complete file, and no node has the restored file if the restore was cancelled.
fn is_old_or_new(w: &World) -> bool {
    let is_cancelled = w.phase == Phase::Cancelled;
    w.nodes
        .iter()
        .all(|node| node.base != BaseBuildState::Torn && !(is_cancelled && node.file.is_restored))
}

fn held(w: &World, what: ViolatedProperty) -> bool {
    w.broken != Some(what)
}

impl Model for Restore {
    type State = World;
    type Action = Step;

    fn init_states(&self) -> Vec<World> {
        let transactions = vec![Transaction { epoch: 1, value: Some(1) }];
        let file = File { is_restored: false, transactions };
        let node = Node { file: file.clone(), base: BaseBuildState::Missing, is_late: false };
        vec![World {
            epoch: 1,
            master: Some(Master { node: 0, start: Some(1) }),
            phase: Phase::Unasked,
            cut: 0,
            cut_epoch: 0,
            nodes: std::array::from_fn(|_| node.clone()),
            committed: file,
            session: None,
            last_value: 1,
            crashes: 0,
            broken: None,
        }]
    }

    fn actions(&self, w: &World, out: &mut Vec<Step>) {
        if w.broken.is_some() {
            return;
        }
        out.extend([Step::Seal, Step::Start, Step::Opened, Step::Read]);
        if w.last_value <= self.scope.writes {
            out.extend([Step::Write, Step::Commit]);
        }
        for id in 0..NODES {
            out.extend([Step::Build(id), Step::SyncBase(id), Step::Flip(id), Step::Follow(id)]);
            if w.epoch < self.scope.epochs {
                out.extend([false, true].map(|switches| Step::Elect { absent: id, switches }));
            }
            if w.crashes < self.scope.crashes {
                out.push(Step::Crash(id));
            }
        }
    }

    fn next_state(&self, w: &World, step: Step) -> Option<World> {
        let mut next = w.clone();
        self.perform(&mut next, step)?;
        (next != *w).then_some(next)
    }

    fn properties(&self) -> Vec<Property<Restore>> {
        vec![
            Property::always("OldOrNew", |_, w| is_old_or_new(w)),
            Property::always("GivenUpStaysGone", |_, w| given_up_stays_gone(w)),
            Property::always("NumbersNeverGoBack", |_, w| {
                held(w, ViolatedProperty::NumbersNeverGoBack)
            }),
            Property::always("OneStatePerNumber", |_, w| {
                held(w, ViolatedProperty::OneStatePerNumber)
            }),
            Property::always("SyncSeesRestore", |_, w| held(w, ViolatedProperty::SyncSeesRestore)),
            Property::always("NoCommitOnOldRead", |_, w| {
                held(w, ViolatedProperty::NoCommitOnOldRead)
            }),
            Property::always("OidNamesOneObject", |_, w| {
                held(w, ViolatedProperty::OidNamesOneObject)
            }),
            Property::sometimes("a cancelled restore", |_, w: &World| w.phase == Phase::Cancelled),
            Property::sometimes("the client reads the earlier state", |_, w: &World| {
                w.session.is_some_and(|session| session.cached == EARLIER)
            }),
            Property::sometimes("a commit on the earlier state", |_, w: &World| {
                w.committed.is_restored && w.committed.value() != EARLIER
            }),
        ]
    }
}

impl TraceableModel for Restore {
    fn trace(&self, world: &World, step: Option<&Step>) -> String {
        let step = step.map_or(String::new(), |step| format!("{step:?}"));
        format!("{step:<40} in {world:?}")
    }
}
