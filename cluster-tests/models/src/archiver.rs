//! The archiver of three nodes, through kills, elections and packs.
//!
//! The Raft leader names one node as archiver. That node lists its files, inspects the archive, and uploads what is
//! missing. These are three steps, and a replaced archiver continues with them until it learns that it was replaced.
//!
//! * There is one committed history, and the nodes that run have all of it: `election` and `switch` show that. A file
//!   or a folder is therefore a generation and the seq at which it ends.
//! * An upload is one step, since a folder counts only up to its first missing piece. A slow store is modelled as
//!   an upload that has not happened yet. An outage makes all attempts fail, and may end for some nodes only.
//! * All nodes know the archiver's newest report. An older report only makes a node keep more files, as any may here.

use std::collections::BTreeMap;

use stateright::{Model, Property};

use super::{ProtocolModel, TraceableModel};

const NODES: usize = 3;

/// The protocol rules that a search can switch off.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Rule {
    /// The leader replaces an archiver that is down.
    SilentReplaced,
    /// A node keeps older generations until the report says that the archive is beyond them.
    KeptForArchive,
    /// Every node keeps those generations, not only the archiver.
    AllNodesKeep,
    /// An archiver reports a generation after it has uploaded it.
    ReportAfterUpload,
    /// The end of the archive decides which older files are uploaded, and not what this process has uploaded before.
    ArchiveDecides,
    /// No new folder is started for a file whose generation is older than that of the newest folder.
    OlderRefused,
    /// An upload adds pieces and replaces none, so a late one does not shorten a folder.
    PiecesOnlyAdded,
    /// Only committed transactions are uploaded.
    CommittedOnly,
    /// A node without a file that the archive needs reports a failure, so that the leader names another one.
    LackingNodeYields,
    /// While the archiver fails, the nodes that have failed before it keep trying.
    FailedNodesKeepTrying,
}

#[derive(Clone, Copy, Debug)]
pub struct Scope {
    pub writes: u8,
    pub packs: u8,
    pub elections: u8,
    pub kills: u8,
    /// How often the leader replaces a running archiver because it does not hear from it.
    pub suspicions: u8,
    /// How often a node starts with a fetched base, and so without files of older generations.
    pub fetches: u8,
    pub outages: u8,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum CoveragePoint {
    ReplacedAfterKill,
    MovedOffMaster,
    TwoUploadAtOnce,
    OlderFileUploaded,
    OlderFileRefused,
    OlderFileRemoved,
    Yielded,
}

impl From<CoveragePoint> for u32 {
    fn from(point: CoveragePoint) -> u32 {
        point as u32
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub enum Step {
    Append,
    Commit,
    /// Elects this node. The old master's uncommitted transaction is lost.
    Elect(usize),
    Pack {
        cut: u8,
    },
    Kill(usize),
    Restart {
        node: usize,
        fetches: bool,
    },
    /// The leader makes this node the archiver, because it is fitter than the current archiver.
    Name(usize),
    /// The leader makes this node the archiver, because it does not hear from the current archiver.
    Suspect(usize),
    /// A node learns that it was replaced. Its upload continues.
    Learn(usize),
    List(usize),
    Look(usize),
    Put(usize),
    RemoveOld(usize),
    Outage,
    /// The store works again for this node.
    Recover(usize),
}

/// The files that an archiver has opened. It can read them also after they are removed.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
struct Files {
    generation: u8,
    seq: u8,
    /// Older generations, as bits. Each of these files reaches the cut of the next generation.
    older: u8,
}

/// The name of a folder in the archive. The newest folder has the greatest name.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
struct Folder {
    number: u8,
    generation: u8,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default)]
enum Upload {
    #[default]
    Idle,
    Listed(Files),
    Planned {
        files: Files,
        folder: Folder,
        end: u8,
    },
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default)]
struct Node {
    is_down: bool,
    generation: u8,
    /// The older generations whose files the node has, as bits.
    older: u8,
    believes_named: bool,
    has_failed: bool,
    /// The store has refused its last attempt.
    was_refused: bool,
    /// This process has uploaded something. Set only when `ArchiveDecides` is off.
    has_uploaded: bool,
    upload: Upload,
}

/// How fit a node is to be the archiver, from the worst to the best.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum ArchiverCandidateRank {
    Silent,
    Failed,
    Master,
    Fit,
}

#[derive(Clone, PartialEq, Eq, Hash, Debug, Default)]
pub struct World {
    /// The last committed seq.
    seq: u8,
    /// The master has one uncommitted transaction.
    is_pending: bool,
    master: usize,
    /// By generation: the seq of its base.
    cuts: Vec<u8>,
    nodes: [Node; NODES],
    archiver: usize,
    /// The seq at which each folder ends.
    archive: BTreeMap<Folder, u8>,
    /// The generation of the newest report.
    reported: u8,
    has_gone_back: bool,
    elections: u8,
    kills: u8,
    suspicions: u8,
    fetches: u8,
    outages: u8,
    is_refused: [bool; NODES],
}

impl World {
    fn generation(&self) -> u8 {
        self.cuts.len() as u8 - 1
    }

    fn cut(&self, generation: u8) -> u8 {
        self.cuts[usize::from(generation)]
    }

    fn newest(&self) -> (Folder, u8) {
        let (folder, end) = self.archive.last_key_value().expect("the archive has a folder");
        (*folder, *end)
    }

    fn is_complete(&self) -> bool {
        let (folder, end) = self.newest();
        (folder.generation, end) == (self.generation(), self.seq)
    }

    /// Every folder reaches the base of the next one.
    fn has_no_gap(&self) -> bool {
        let mut pairs = self.archive.values().zip(self.archive.keys().skip(1));
        pairs.all(|(end, next)| *end >= self.cut(next.generation))
    }

    fn fitness(&self, id: usize) -> ArchiverCandidateRank {
        if self.nodes[id].is_down {
            ArchiverCandidateRank::Silent
        } else if self.nodes[id].has_failed || self.nodes[id].was_refused {
            ArchiverCandidateRank::Failed
        } else if id == self.master {
            ArchiverCandidateRank::Master
        } else {
            ArchiverCandidateRank::Fit
        }
    }

    fn name(&mut self, id: usize) {
        self.archiver = id;
        self.nodes[id].believes_named = true;
    }

    fn pack(&mut self, cut: u8) {
        self.cuts.push(cut);
        for node in self.nodes.iter_mut().filter(|node| !node.is_down) {
            node.older |= 1 << node.generation;
            node.generation += 1;
        }
    }

    /// Restarts a node. Unless it fetches the newest base, it builds each generation that it has missed.
    fn restart(&mut self, id: usize, fetches: bool) {
        let (generation, node) = (self.generation(), self.nodes[id]);
        let built: u8 = (node.generation..generation).map(|old| 1 << old).sum();
        let older = if fetches { 0 } else { node.older | built };
        let believes_named = self.archiver == id;
        self.nodes[id] = Node { generation, older, believes_named, ..Node::default() };
        self.fetches += u8::from(fetches);
    }
}

pub type Archiver = ProtocolModel<Scope, Rule, CoveragePoint>;

impl Archiver {
    /// The steps that a cluster without faults takes for its archive.
    fn of_archiving(&self, w: &World, out: &mut Vec<Step>) {
        if w.nodes[w.master].is_down {
            return;
        }
        let present = w.fitness(w.archiver);
        let best = (0..NODES).map(|id| w.fitness(id)).max();
        let may_replace = present > ArchiverCandidateRank::Silent || self.on(Rule::SilentReplaced);
        for (id, node) in w.nodes.iter().enumerate() {
            if may_replace && w.fitness(id) > present && Some(w.fitness(id)) == best {
                out.push(Step::Name(id));
            }
            let is_standby = node.was_refused
                && present == ArchiverCandidateRank::Failed
                && self.on(Rule::FailedNodesKeepTrying);
            // An attempt that changes nothing is no step.
            let is_futile = node.has_failed || node.was_refused && w.is_refused[id];
            if node.upload == Upload::Idle && (node.believes_named || is_standby) && !is_futile {
                out.push(Step::List(id));
            }
        }
    }

    fn of_the_master(&self, w: &World, out: &mut Vec<Step>) {
        if w.nodes[w.master].is_down {
            return;
        }
        if w.is_pending {
            return out.push(Step::Commit);
        }
        if w.seq < self.scope.writes {
            out.push(Step::Append);
        }
        if w.generation() < self.scope.packs {
            out.extend((w.cut(w.generation()) + 1..=w.seq).map(|cut| Step::Pack { cut }));
        }
    }

    fn of_a_node(&self, w: &World, id: usize, out: &mut Vec<Step>) {
        let node = &w.nodes[id];
        if node.is_down {
            out.push(Step::Restart { node: id, fetches: false });
            if w.fetches < self.scope.fetches {
                out.push(Step::Restart { node: id, fetches: true });
            }
            return;
        }
        out.push(Step::RemoveOld(id));
        if w.is_refused[id] {
            out.push(Step::Recover(id));
        }
        match node.upload {
            Upload::Idle => {}
            Upload::Listed(_) => out.push(Step::Look(id)),
            Upload::Planned { .. } => out.push(Step::Put(id)),
        }
        if id != w.archiver {
            out.push(Step::Learn(id));
            if w.fitness(id) == ArchiverCandidateRank::Fit && w.suspicions < self.scope.suspicions {
                out.push(Step::Suspect(id));
            }
        }
        if id != w.master && w.elections < self.scope.elections {
            out.push(Step::Elect(id));
        }
        if w.kills < self.scope.kills {
            out.push(Step::Kill(id));
        }
    }

    fn perform(&self, w: &mut World, step: Step) {
        match step {
            Step::Append => w.is_pending = true,
            Step::Commit => (w.seq, w.is_pending) = (w.seq + 1, false),
            Step::Elect(id) => (w.master, w.is_pending, w.elections) = (id, false, w.elections + 1),
            Step::Pack { cut } => w.pack(cut),
            Step::Kill(id) => {
                w.kills += 1;
                let Node { generation, older, .. } = w.nodes[id];
                w.nodes[id] = Node { is_down: true, generation, older, ..Node::default() };
            }
            Step::Restart { node, fetches } => w.restart(node, fetches),
            Step::Name(id) => {
                match w.fitness(w.archiver) {
                    ArchiverCandidateRank::Silent => self.saw(CoveragePoint::ReplacedAfterKill),
                    ArchiverCandidateRank::Master => self.saw(CoveragePoint::MovedOffMaster),
                    ArchiverCandidateRank::Failed | ArchiverCandidateRank::Fit => {}
                }
                w.name(id);
            }
            Step::Suspect(id) => {
                w.suspicions += 1;
                w.name(id);
            }
            Step::Learn(id) => w.nodes[id].believes_named = false,
            Step::List(id) => self.list(w, id),
            Step::Look(id) => self.look(w, id),
            Step::Put(id) => self.put(w, id),
            Step::RemoveOld(id) => self.remove_old(w, id),
            Step::Outage => (w.is_refused, w.outages) = ([true; NODES], w.outages + 1),
            Step::Recover(id) => w.is_refused[id] = false,
        }
    }

    fn list(&self, w: &mut World, id: usize) {
        let takes_pending = w.is_pending && id == w.master && !self.on(Rule::CommittedOnly);
        let Node { generation, older, .. } = w.nodes[id];
        let seq = w.seq + u8::from(takes_pending);
        w.nodes[id].upload = Upload::Listed(Files { generation, seq, older });
        if !self.on(Rule::ReportAfterUpload) {
            w.reported = w.reported.max(generation);
        }
    }

    /// Plans the upload of the oldest file that has transactions which the archive lacks.
    fn look(&self, w: &mut World, id: usize) {
        let Upload::Listed(files) = w.nodes[id].upload else { return };
        w.nodes[id].was_refused = w.is_refused[id];
        if w.is_refused[id] {
            w.nodes[id].upload = Upload::Idle;
            return;
        }
        let (newest, archived) = w.newest();
        let finishes_older = self.on(Rule::ArchiveDecides) || w.nodes[id].has_uploaded;
        let older = (newest.generation..files.generation)
            .filter(|old| finishes_older && files.older & 1 << old != 0)
            .map(|old| (old, w.cut(old + 1)))
            .find(|(_, end)| *end > archived);
        let (generation, end) = older.unwrap_or((files.generation, files.seq));
        let number = newest.number + u8::from(generation != newest.generation);
        let yields = self.scope.fetches > 0 && self.on(Rule::LackingNodeYields);
        w.nodes[id].upload = if generation < newest.generation && self.on(Rule::OlderRefused) {
            self.saw(CoveragePoint::OlderFileRefused);
            Upload::Idle
        } else if generation == newest.generation && end <= archived {
            w.reported = w.reported.max(generation);
            Upload::Idle
        } else if yields && w.cut(generation) > archived {
            self.saw(CoveragePoint::Yielded);
            w.nodes[id].has_failed = true;
            Upload::Idle
        } else {
            Upload::Planned { files, folder: Folder { number, generation }, end }
        };
    }

    fn put(&self, w: &mut World, id: usize) {
        let Upload::Planned { files, folder, end } = w.nodes[id].upload else { return };
        if w.nodes.iter().filter(|node| matches!(node.upload, Upload::Planned { .. })).count() > 1 {
            self.saw(CoveragePoint::TwoUploadAtOnce);
        }
        let (before, archived) = w.newest();
        let stored = w.archive.entry(folder).or_default();
        *stored = if self.on(Rule::PiecesOnlyAdded) { end.max(*stored) } else { end };
        let (after, reached) = w.newest();
        w.has_gone_back |= (after.generation, reached) < (before.generation, archived);
        w.nodes[id].has_uploaded = !self.on(Rule::ArchiveDecides);
        w.nodes[id].upload = if folder.generation < files.generation {
            self.saw(CoveragePoint::OlderFileUploaded);
            Upload::Listed(files)
        } else {
            w.reported = w.reported.max(files.generation);
            Upload::Idle
        };
    }

    fn remove_old(&self, w: &mut World, id: usize) {
        let keeps =
            self.on(Rule::KeptForArchive) && (id == w.archiver || self.on(Rule::AllNodesKeep));
        let kept = if keeps { w.nodes[id].older & (u8::MAX << w.reported) } else { 0 };
        if std::mem::replace(&mut w.nodes[id].older, kept) != kept {
            self.saw(CoveragePoint::OlderFileRemoved);
        }
    }

    /// While there is a master, the store works for a node, and the archive is incomplete, some archiving step is
    /// possible.
    fn catches_up(&self, w: &World) -> bool {
        let mut steps = Vec::new();
        self.of_archiving(w, &mut steps);
        let is_busy = w.nodes.iter().any(|node| node.upload != Upload::Idle);
        let is_down = w.nodes[w.master].is_down || w.is_refused == [true; NODES];
        w.is_complete() || is_down || is_busy || !steps.is_empty()
    }
}

impl Model for Archiver {
    type State = World;
    type Action = Step;

    fn init_states(&self) -> Vec<World> {
        let archive = BTreeMap::from([(Folder { number: 1, generation: 0 }, 0)]);
        let mut world = World { cuts: vec![0], archive, ..World::default() };
        world.name(1);
        vec![world]
    }

    fn actions(&self, w: &World, out: &mut Vec<Step>) {
        self.of_archiving(w, out);
        self.of_the_master(w, out);
        (0..NODES).for_each(|id| self.of_a_node(w, id, out));
        if w.outages < self.scope.outages {
            out.push(Step::Outage);
        }
    }

    fn next_state(&self, w: &World, step: Step) -> Option<World> {
        let mut next = w.clone();
        self.perform(&mut next, step);
        (next != *w).then_some(next)
    }

    fn properties(&self) -> Vec<Property<Archiver>> {
        vec![
            Property::always("ArchiveHasNoGap", |_, w: &World| w.has_no_gap()),
            Property::always("ArchiveHasNoFork", |_, w: &World| {
                w.archive.values().all(|end| *end <= w.seq + u8::from(w.is_pending))
            }),
            Property::always("ArchiveNeverGoesBack", |_, w: &World| !w.has_gone_back),
            Property::always("ArchiveCatchesUp", Archiver::catches_up),
            Property::sometimes("complete after all faults", |model: &Archiver, w: &World| {
                let Scope { writes, packs, elections, kills, suspicions, fetches, outages } =
                    model.scope;
                let faults = (w.elections, w.kills, w.suspicions, w.fetches, w.outages);
                let has_had_all = faults == (elections, kills, suspicions, fetches, outages);
                has_had_all && (w.seq, w.generation()) == (writes, packs) && w.is_complete()
            }),
        ]
    }
}

impl TraceableModel for Archiver {
    fn trace(&self, world: &World, step: Option<&Step>) -> String {
        let step = step.map_or(String::new(), |step| format!("{step:?}"));
        format!("{step:<40} in {world:?}")
    }
}
