//! Nodes that start from a saved index, and vote before they have read their whole file.
//!
//! * There is one history, and a file is a prefix of it: `election` shows that. A transaction is one block.
//! * Files are damaged or replaced only while their node is down, the only case that the index affects. Damage under a
//!   running node is found by the same reads.
//! * A start that reads everything truncates its file at the first damage, and does not vote until it has recovered.
//! * Files are damaged in different bytes. So if all nodes have cut off a block, they can reconstruct it together.

use stateright::{Model, Property};

use super::{ProtocolModel, TraceableModel};

const NODES: usize = 3;

/// The protocol rules that a search can switch off.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Rule {
    /// A saved index is used only if the data file has the chain that the index names.
    ChainCompared,
    /// Reads of the prefix are checked with the checksums of the index.
    PrefixChecked,
    /// A node calls its file verified only after the scrub.
    VerifiedByScrub,
    /// A node with damage that nobody repairs removes its index, and starts again.
    IndexWithdrawn,
}

#[derive(Clone, Copy, Debug)]
pub struct Scope {
    pub writes: u8,
    pub kills: u8,
    pub damages: u8,
    /// Files that are replaced by one of another history.
    pub replacements: u8,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum CoveragePoint {
    ElectedWithUnseenDamage,
    Repaired,
    RestoredTogether,
    IndexRefused,
}

impl From<CoveragePoint> for u32 {
    fn from(point: CoveragePoint) -> u32 {
        point as u32
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub enum Step {
    Write,
    Commit,
    Elect { winner: usize, voter: usize },
    SaveIndex(usize),
    Kill(usize),
    Damage { node: usize, block: u8 },
    Replace(usize),
    // The steps by which a cluster heals.
    Start(usize),
    Send { from: usize, to: usize },
    Scrub(usize),
    Repair { node: usize, block: u8 },
    Withdraw(usize),
    Restore(usize),
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default)]
struct Node {
    is_down: bool,
    len: u8,
    /// The node does not vote before its file has this length again.
    bound: u8,
    is_foreign: bool,
    /// Damaged blocks, and those of them that the process knows of, as bits.
    damaged: u8,
    known: u8,
    /// The length of the prefix that the saved index covers.
    indexed: u8,
    /// Neither the start nor the scrub has read the indexed prefix yet.
    is_owed: bool,
    says_verified: bool,
}

impl Node {
    fn votes(&self) -> bool {
        !self.is_down && self.len >= self.bound
    }

    fn has_sound(&self, block: u8) -> bool {
        !self.is_down && block < self.len && self.damaged & 1 << block == 0
    }
}

#[derive(Clone, PartialEq, Eq, Hash, Debug, Default)]
pub struct State {
    nodes: [Node; NODES],
    master: Option<usize>,
    written: u8,
    committed: u8,
    kills: u8,
    damages: u8,
    replacements: u8,
    has_sent_damage: bool,
}

pub type SavedIndex = ProtocolModel<Scope, Rule, CoveragePoint>;

impl SavedIndex {
    fn healing(&self, state: &State, steps: &mut Vec<Step>) {
        let nodes = &state.nodes;
        for (at, node) in nodes.iter().enumerate() {
            if node.is_down {
                steps.push(Step::Start(at));
                continue;
            }
            let can_send = |from: &usize| {
                let from = &nodes[*from];
                !from.is_down && from.len > node.len && from.known & 1 << node.len == 0
            };
            steps.extend((0..NODES).filter(can_send).map(|from| Step::Send { from, to: at }));
            if node.is_owed && node.known == 0 {
                steps.push(Step::Scrub(at));
            }
            for block in (0..node.len).filter(|block| node.known & 1 << block != 0) {
                if nodes.iter().any(|other| other.has_sound(block)) {
                    steps.push(Step::Repair { node: at, block });
                } else if self.on(Rule::IndexWithdrawn) {
                    steps.push(Step::Withdraw(at));
                }
            }
            let nobody_has_more = nodes.iter().all(|other| !other.is_down && other.len <= node.len);
            if node.len < node.bound && nobody_has_more {
                steps.push(Step::Restore(at));
            }
        }
    }

    fn start(&self, node: &mut Node) {
        node.is_down = false;
        let fits = !node.is_foreign || !self.on(Rule::ChainCompared);
        if node.indexed > 0 && fits && node.damaged >> node.indexed == 0 && node.len >= node.bound {
            node.is_owed = true;
            node.says_verified = !self.on(Rule::VerifiedByScrub);
            return;
        }
        if node.indexed > 0 {
            self.saw(CoveragePoint::IndexRefused);
        }
        let sound = if node.is_foreign { 0 } else { node.damaged.trailing_zeros() as u8 };
        let (len, bound) = (node.len.min(sound), node.bound.max(node.len));
        *node = Node { len, bound, says_verified: true, ..Node::default() };
    }
}

fn stop(state: &mut State, at: usize) {
    let node = &mut state.nodes[at];
    *node = Node { is_down: true, known: 0, is_owed: false, says_verified: false, ..*node };
    state.master.take_if(|master| *master == at);
}

impl Model for SavedIndex {
    type State = State;
    type Action = Step;

    fn init_states(&self) -> Vec<State> {
        let nodes = [Node { says_verified: true, ..Node::default() }; NODES];
        vec![State { nodes, master: Some(0), ..State::default() }]
    }

    fn actions(&self, state: &State, steps: &mut Vec<Step>) {
        self.healing(state, steps);
        let (nodes, scope) = (&state.nodes, &self.scope);
        if let Some(master) = state.master {
            if state.written < scope.writes && nodes[master].len == state.written {
                steps.push(Step::Write);
            }
            let has_next = |node: &Node| node.votes() && node.len > state.committed;
            if has_next(&nodes[master]) && nodes.iter().filter(|node| has_next(node)).count() > 1 {
                steps.push(Step::Commit);
            }
        }
        for (at, node) in nodes.iter().enumerate() {
            if node.is_down {
                let blocks = (0..node.len).filter(|_| state.damages < scope.damages);
                steps.extend(blocks.map(|block| Step::Damage { node: at, block }));
                if state.replacements < scope.replacements && node.len <= state.committed {
                    steps.push(Step::Replace(at));
                }
                continue;
            }
            if state.kills < scope.kills {
                steps.push(Step::Kill(at));
            }
            if node.known == 0 && node.votes() {
                if node.len.min(state.committed) > node.indexed {
                    steps.push(Step::SaveIndex(at));
                }
                let elects = |voter: &usize| {
                    let (is_other, voter) = (*voter != at, &nodes[*voter]);
                    state.master.is_none() && is_other && voter.votes() && voter.len <= node.len
                };
                steps.extend(
                    (0..NODES).filter(elects).map(|voter| Step::Elect { winner: at, voter }),
                );
            }
        }
    }

    fn next_state(&self, before: &State, step: Step) -> Option<State> {
        let mut state = before.clone();
        let nodes = &mut state.nodes;
        match step {
            Step::Write => {
                nodes[state.master?].len += 1;
                state.written += 1;
            }
            Step::Commit => state.committed += 1,
            Step::Elect { winner, .. } => {
                if nodes[winner].damaged != 0 {
                    self.saw(CoveragePoint::ElectedWithUnseenDamage);
                }
                state.master = Some(winner);
            }
            Step::SaveIndex(at) => nodes[at].indexed = nodes[at].len.min(state.committed),
            Step::Kill(at) => {
                stop(&mut state, at);
                state.kills += 1;
            }
            Step::Damage { node, block } => {
                nodes[node].damaged |= 1 << block;
                state.damages += 1;
            }
            Step::Replace(at) => {
                nodes[at].is_foreign = true;
                state.replacements += 1;
            }
            Step::Start(at) => self.start(&mut nodes[at]),
            Step::Send { from, to } => {
                let damage = nodes[from].damaged & 1 << nodes[to].len;
                if damage != 0 && self.on(Rule::PrefixChecked) {
                    nodes[from].known |= damage;
                } else {
                    state.has_sent_damage |= damage != 0;
                    nodes[to].len += 1;
                }
            }
            Step::Scrub(at) => {
                let node = &mut nodes[at];
                node.known = node.damaged;
                (node.is_owed, node.says_verified) = (node.damaged != 0, node.damaged == 0);
            }
            Step::Repair { node, block } => {
                self.saw(CoveragePoint::Repaired);
                nodes[node].damaged &= !(1 << block);
                nodes[node].known &= !(1 << block);
            }
            Step::Withdraw(at) => {
                nodes[at].indexed = 0;
                stop(&mut state, at);
            }
            Step::Restore(at) => {
                self.saw(CoveragePoint::RestoredTogether);
                nodes[at].len += 1;
            }
        }
        Some(state)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::always("LeaderCompleteness", |_, state: &State| {
                let master = state.master.map(|master| state.nodes[master]);
                master.is_none_or(|master| !master.is_foreign && master.len >= state.committed)
            }),
            Property::always("RotNeverLeaves", |_, state: &State| !state.has_sent_damage),
            Property::always("VerifiedIsSound", |_, state: &State| {
                state.nodes.iter().all(|node| !node.says_verified || node.damaged == 0)
            }),
            Property::always("SoundIsEnough", |model: &SavedIndex, state: &State| {
                let mut steps = Vec::new();
                model.healing(state, &mut steps);
                let is_whole = |node: &Node| node.damaged == 0 && node.len >= state.committed;
                !steps.is_empty() || state.nodes.iter().all(|node| node.votes() && is_whole(node))
            }),
        ]
    }
}

impl TraceableModel for SavedIndex {
    fn trace(&self, state: &State, step: Option<&Step>) -> String {
        format!("{state:?} {step:?}")
    }
}
