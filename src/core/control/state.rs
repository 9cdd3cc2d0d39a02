//! The replicated state and its accessors.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

pub use packmaster_proto::control::Reason;
use packmaster_proto::replication;
use serde::{Deserialize, Serialize};

use super::DecisionKind;
use crate::replication::quorum::Durability;
use crate::types::{BlockRoot, BootId, Chain, Epoch, Generation, NodeId, Oid, PackId, Seq};

/// Number of decisions in the history.
pub const HISTORY_MAX: usize = 256;
/// Number of remembered generations. The last one is current.
pub const GENERATIONS_MAX: usize = 64;

/// What a member does. Only voters can become master.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Role {
    /// Has all data, and its acknowledgements count for commits.
    Voter,
    /// Has all data and serves clients, but never votes.
    Learner,
    /// A member that has a vote but no data. `ctl member set` refuses this role.
    Witness,
}

impl Role {
    /// The word in configurations and messages, such as "voter".
    pub fn name(self) -> &'static str {
        match self {
            Role::Voter => "voter",
            Role::Learner => "learner",
            Role::Witness => "witness",
        }
    }

    /// The reverse of [`Role::name`]; None for any other text.
    pub fn from_name(name: &str) -> Option<Role> {
        let roles = [Role::Voter, Role::Learner, Role::Witness];
        roles.into_iter().find(|role| role.name() == name)
    }

    /// The role in a member's description; None if this version does not know it.
    pub fn of(member: &packmaster_proto::control::Member) -> Option<Role> {
        Role::from_name(&member.role)
    }
}

/// A node that belongs to the cluster. Apart from id and role, it reports all of this itself when it starts.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Member {
    /// Identifies it in Raft and in messages.
    pub id: NodeId,
    /// Identifies it for people and in its certificate.
    pub name: String,
    /// None until the member has started once. Then only a replacement changes it.
    pub disk_uuid: Option<[u8; 16]>,
    /// The address for Durus clients. All three addresses are HOST:PORT.
    pub durus: String,
    /// The address for other nodes and `ctl`.
    pub peer: String,
    /// The address of the status pages and metrics.
    pub http: String,
    /// Whether the member is meant to vote. A change takes effect in steps (`failover::members`).
    pub role: Role,
    /// Between candidates with equal data, the greater priority is elected.
    pub priority: i64,
    /// If false, the member is never elected master.
    pub may_be_master: bool,
    /// Whether the peer address has changed since the member joined. Other nodes' configurations may have the old one.
    pub moved: bool,
    /// The configuration that the member reported last (see `member_set`).
    pub configured: Option<MemberConfig>,
}

/// The part of a member's configuration that administrators can change.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct MemberConfig {
    /// The name in its configuration and its certificate.
    pub name: String,
    /// The address for Durus clients.
    pub durus: String,
    /// The address for other nodes and `ctl`.
    pub peer: String,
    /// The address of the status pages and metrics.
    pub http: String,
    /// Between candidates with equal data, the greater priority is elected.
    pub priority: i64,
    /// If false, the member is never elected master.
    pub may_be_master: bool,
}

/// An epoch that is fenced, and has no master yet.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct PendingElection {
    pub epoch: Epoch,
    pub reason: Reason,
    pub target: Option<NodeId>,
    pub asked_by: String,
    pub reason_text: String,
    /// For a generation switch, its pack; otherwise 0.
    pub switch_pack_id: PackId,
    /// The data voters of the new epoch, if they change; otherwise empty.
    pub new_voters: Vec<NodeId>,
}

/// The newest election. While a newer epoch is fenced, this is the past master.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct Mastership {
    /// The epoch that this election began.
    pub epoch: Epoch,
    /// The elected node.
    pub master: NodeId,
    /// The elected process. After a restart the node needs a new election.
    pub boot: BootId,
    /// The data voters of the epoch, ascending.
    pub voters: Vec<NodeId>,
    /// The generation as the election recorded it. Its number is that of the current generation.
    pub generation: GenerationRecord,
    /// The greatest reported position. The master must have it before it opens. Its chains have 20 bytes, and its tip
    /// is present.
    pub floor: replication::Position,
    /// The voter that reported `floor`, from which the master can fetch it.
    pub floor_holder: NodeId,
    /// Why this node was chosen, for people.
    pub why: String,
    /// The members whose reports were counted, ascending. Each has promised this epoch durably.
    pub reported: Vec<NodeId>,
}

/// What the cluster has agreed about one generation: its base, and where the pack took the objects.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct GenerationRecord {
    /// The generation's number, which each pack increases by one.
    pub number: Generation,
    /// The chain of the seal, which covers the whole base.
    pub base_hash: Chain,
    /// P, the transaction at which the pack marked; 0 for the first generation.
    pub pack_seq: Seq,
    /// F, the transaction up to which the base has the objects.
    pub cut_seq: Seq,
    /// Chain of the previous generation at F; zeros for the first generation.
    pub cut_chain: Chain,
    /// When the generation became current, in microseconds since 1970-01-01 UTC.
    pub since_wall_us: u64,
    /// Root of the base's block hashes. None if it was never agreed, as for the first generation.
    pub block_root: Option<BlockRoot>,
}

impl GenerationRecord {
    /// Compares everything but the time when the generation became current. A missing block root equals any other,
    /// since it may come from an older version.
    pub(crate) fn same(&self, other: &GenerationRecord) -> bool {
        let block_root = self.block_root.and(other.block_root).or(self.block_root);
        let since_wall_us = self.since_wall_us;
        *self == GenerationRecord { since_wall_us, block_root, ..other.clone() }
    }
}

/// The pack in progress.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Pack {
    /// The identity that all commands and messages about this pack must name.
    pub id: PackId,
    /// The generation that the pack creates.
    pub generation: Generation,
    pub started_epoch: Epoch,
    pub started_wall_us: u64,
    pub asked_by: String,
    /// None while the master marks.
    pub mark_result: Option<PackMarkResult>,
    /// The agreed base; None until a node has built one. Before the generation's election it can still change, if two
    /// nodes have built another one.
    pub base_hash: Option<Chain>,
    /// Length up to the end of the seal in bytes; 0 without a base.
    pub base_len: u64,
    /// Root of the base's block hashes. None also if the node that first built the base did not report it.
    pub block_root: Option<BlockRoot>,
    /// The base that each node reported last.
    pub built_bases: BTreeMap<NodeId, BuiltBase>,
    /// The nodes that have the agreed base and write new transactions to both files.
    pub ready: BTreeSet<NodeId>,
    /// When the pack was sealed, when the base was agreed, and when the last node became ready; 0: not yet.
    pub sealed_wall_us: u64,
    pub base_agreed_wall_us: u64,
    pub last_node_ready_wall_us: u64,
}

/// A base that a node has built.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct BuiltBase {
    pub base_hash: Chain,
    /// Root of its block hashes; None if an older version built it.
    pub block_root: Option<BlockRoot>,
    /// Length up to the end of the seal in bytes.
    pub base_len: u64,
}

/// This many equal bases replace the agreed base, if fewer nodes have that. A single broken disk or memory cannot do
/// so: it has one vote, and no other node builds the same wrong bytes. Two are enough even with five voters.
/// `ready` must contain a majority with the agreed base before the generation can be elected, so waiting for
/// three would let one faulty node block two correct nodes.
pub(crate) const VOTES_MIN: usize = 2;

impl Pack {
    /// The agreed base; None until a node has built one.
    pub fn agreed_base(&self) -> Option<BuiltBase> {
        let Pack { block_root, base_len, .. } = *self;
        Some(BuiltBase { base_hash: self.base_hash?, block_root, base_len })
    }

    /// The agreed base, if this node has reported that it has built it.
    pub(crate) fn agreed_base_of(&self, node: NodeId) -> Option<BuiltBase> {
        self.agreed_base().filter(|agreed| self.built_bases.get(&node) == Some(agreed))
    }

    pub(super) fn set_agreed_base(&mut self, base: BuiltBase, wall_us: u64) {
        self.base_hash = Some(base.base_hash);
        self.base_len = base.base_len;
        self.block_root = base.block_root;
        self.base_agreed_wall_us = wall_us;
    }

    /// How many nodes have built this base.
    pub fn count_builders_of(&self, base: &BuiltBase) -> usize {
        self.built_bases.values().filter(|built| *built == base).count()
    }

    /// Whether the node's base differs from the agreed base, and it is not yet known which is right.
    pub fn has_disputed_base(&self, node: NodeId) -> bool {
        let differs =
            self.built_bases.get(&node).is_some_and(|built| self.agreed_base() != Some(*built));
        differs && !self.is_outvoted(node)
    }

    /// Whether the node's base differs from an agreed base that at least `VOTES_MIN` nodes have built.
    pub fn is_outvoted(&self, node: NodeId) -> bool {
        let Some(agreed) = self.agreed_base() else { return false };
        self.built_bases.get(&node).is_some_and(|built| *built != agreed)
            && self.count_builders_of(&agreed) >= VOTES_MIN
    }

    /// The base that must replace the agreed base: at least `VOTES_MIN` nodes have built it, and it has more votes
    /// than the agreed base.
    pub(super) fn base_outvoting_agreed(&self) -> Option<BuiltBase> {
        let agreed = self.agreed_base()?;
        let others = self.built_bases.values().filter(|built| **built != agreed);
        let best = others.max_by_key(|built| (self.count_builders_of(built), built.base_hash))?;
        let votes = self.count_builders_of(best);
        (votes >= VOTES_MIN && votes > self.count_builders_of(&agreed)).then_some(*best)
    }
}

/// A pack that an election cancelled, and that starts again automatically.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct PackToRestart {
    pub id: PackId,
    pub asked_by: String,
}

/// A node whose base was outvoted. Its disk or memory returned other bytes than those of two other nodes.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct OutvotedBuild {
    /// The generation that was being built.
    pub generation: Generation,
    pub base_hash: Chain,
    pub wall_us: u64,
}

/// The result of a pack's mark, as the master has proposed it. From then on, every node can build the same base.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct PackMarkResult {
    /// P, the transaction at which the pack began to mark.
    pub mark_start_seq: Seq,
    /// F, the transaction up to which the base has the objects.
    pub cut_seq: Seq,
    /// Chain of the present generation at F.
    pub chain_at_base_end: Chain,
    pub dead_count: u64,
    /// Length of the file up to F in bytes, and about how much of it are records that the pack keeps; 0: not reported.
    pub file_bytes: u64,
    pub kept_bytes: u64,
    /// The part of `file_bytes` that was committed since the last pack.
    pub bytes_since_last_pack: u64,
}

/// How and when the last pack ended, by its proposer's clock.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub(crate) struct LastPackEnd {
    /// When the pack ended; 0 if no pack has ended yet.
    pub ended_wall_us: u64,
    pub failed: bool,
}

/// An entry of the history, which `ctl history` shows.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct HistoryEntry {
    /// The sequence number of the entry, counted from 1.
    pub number: u64,
    pub wall_us: u64,
    pub epoch: Epoch,
    /// The name of its [`DecisionKind`].
    pub kind_name: String,
    pub why: String,
    pub asked_by: String,
    pub node: Option<NodeId>,
    /// For "opened": how long clients have waited.
    pub clients_waited_us: u64,
    /// Raft index of the command; 0 if an older version recorded it. For "pack start" it is the pack's id.
    pub raft_index: u64,
}

impl HistoryEntry {
    pub fn kind(&self) -> DecisionKind {
        DecisionKind::of(&self.kind_name)
    }
}

/// Transactions that a master acknowledged alone and that are lost (see `losses`).
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct LostTail {
    pub node: NodeId,
    /// The epoch in which they were written.
    pub epoch: Epoch,
    /// An upper bound on the number of lost transactions.
    pub transaction_count: u64,
    /// The last transaction that was kept, and the last one that was cut off.
    pub last_kept_seq: Seq,
    pub last_lost_seq: Seq,
    /// The file in the node's data directory that has them now.
    pub kept: String,
    pub at_wall_us: u64,
}

/// How far the newest election has come.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum ElectionPhase {
    /// There has been no fence and no master yet.
    None,
    /// Voters are asked for their promises and positions.
    Fencing {
        /// The epoch that they must promise.
        epoch: Epoch,
    },
    /// The newest epoch has a master.
    Elected {
        /// Whether the master's epoch start is committed.
        opened: bool,
    },
}

/// The state that Raft replicates. Only `apply` changes it.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize)]
pub struct State {
    pub(super) members: BTreeMap<NodeId, Member>,
    pub(super) epoch: Epoch,
    pub(super) pending_election: Option<PendingElection>,
    pub(super) mastership: Option<Mastership>,
    /// For each member, the greatest epoch whose election counted its promise. The newest election is not enough: it
    /// need not have counted all members, and the nodes that remember the other promises may have restarted since.
    pub(super) promises: BTreeMap<NodeId, Epoch>,
    /// Seq of the epoch start of the present mastership, once it is committed.
    pub(super) epoch_start_seq: Option<Seq>,
    /// The data voters of the newest mastership that has opened, or of the first one (see `members`). Ascending.
    pub(super) settled_voters: Vec<NodeId>,
    pub(super) generations: VecDeque<GenerationRecord>,
    pub(super) pack: Option<Pack>,
    pub(super) oid_limit: Oid,
    /// `oid_limit` when the current generation began.
    pub(super) oid_limit_at_last_pack: Oid,
    /// The Raft index of each enrollment, by the id of its proxy.
    pub(super) proxy_enrollments: BTreeMap<u64, u64>,
    pub(super) are_elections_paused: bool,
    pub(super) maintenance: packmaster_proto::control::Maintenance,
    pub(super) settings: BTreeMap<String, String>,
    pub(super) history: VecDeque<HistoryEntry>,
    pub(super) history_entry_count: u64,
    pub(super) last_fence_wall_us: u64,
    pub(super) pack_to_restart: Option<PackToRestart>,
    /// Raft indexes of the last command that began or ended a pack, of the last pause or resume, and of the last change
    /// of each setting; 0 or absent: none. A new change must name the last one it knows of.
    pub(super) last_pack_change_index: u64,
    pub(super) last_maintenance_change_index: u64,
    pub(super) settings_changed: BTreeMap<String, u64>,
    pub(super) outvoted_builds: BTreeMap<NodeId, OutvotedBuild>,
    pub(super) last_pack_end: LastPackEnd,
    pub(super) garbage_permille: u64,
    /// Epochs in which durability was `local` at some time, with their masters. The oldest are forgotten.
    pub(super) alone_masters: BTreeMap<Epoch, NodeId>,
    /// See [`State::epoch_ends`].
    pub(super) epoch_ends: BTreeMap<Epoch, Seq>,
    pub(super) lost_tails: VecDeque<LostTail>,
    pub(super) lost_transaction_count: u64,
    /// See [`State::unseen_tails`].
    pub(super) unseen_tails: Vec<packmaster_proto::control::UnseenTail>,
    /// Members whose votes and acknowledgements count in Raft. The others only learn.
    pub(super) raft_voters: BTreeSet<NodeId>,
    pub(super) leaving_members: BTreeSet<NodeId>,
    /// The greatest id that was ever given to a member. No id is given twice.
    pub(super) last_node: NodeId,
    /// Raft index of the last change of the members; 0: none. A new change must name it.
    pub(super) last_member_change_index: u64,
    /// Distinguishes this cluster from others with the same name and the same data. A rescue keeps it.
    pub(super) origin: Option<[u8; 16]>,
    /// The ids of the rescues that led to this cluster, oldest first (see `rescue`).
    pub(super) rescue_ids: Vec<[u8; 16]>,
    /// The former disks of the members (see `replacements`).
    pub(super) disk_replacements: packmaster_proto::control::Replacements,
    /// Oldest first (see `former_names`).
    pub(super) former_names: Vec<packmaster_proto::control::FormerName>,
    pub(super) restores: packmaster_proto::control::Restores,
    pub(super) archiver: packmaster_proto::control::Archiver,
    /// The default of the setting `pack.on_low_space`, which the first fence decides. A rescue keeps it.
    pub(super) packs_on_low_space_by_default: bool,
    /// The highest level of a command in the log (see `levels`).
    pub(super) highest_command_level: u32,
    pub(super) applied_index: u64,
}

impl State {
    /// The state before the first command. `members` come from the configuration. Ids must be the same on
    /// every node; each member reports the rest when it starts.
    pub fn new(members: impl IntoIterator<Item = Member>) -> State {
        let members: BTreeMap<NodeId, Member> =
            members.into_iter().map(|member| (member.id, member)).collect();
        let raft_voters = members.keys().copied().collect();
        let last_node = members.keys().next_back().copied().unwrap_or_default();
        State { members, raft_voters, last_node, ..State::default() }
    }

    pub(crate) fn phase(&self) -> ElectionPhase {
        match (&self.pending_election, &self.mastership) {
            (Some(fencing), _) => ElectionPhase::Fencing { epoch: fencing.epoch },
            (None, Some(_)) => ElectionPhase::Elected { opened: self.epoch_start_seq.is_some() },
            (None, None) => ElectionPhase::None,
        }
    }

    /// The epoch of the newest fence; 0 before the first.
    pub fn epoch(&self) -> Epoch {
        self.epoch
    }

    pub(crate) fn pending_election(&self) -> Option<&PendingElection> {
        self.pending_election.as_ref()
    }

    /// Time of the newest fence, by its proposer's clock.
    pub fn fenced_wall_us(&self) -> u64 {
        self.last_fence_wall_us
    }

    /// The newest election, also while a newer epoch is fenced.
    pub fn mastership(&self) -> Option<&Mastership> {
        self.mastership.as_ref()
    }

    /// The greatest epoch whose election counted this member's promise, which was durable then; 0: none.
    pub(crate) fn promise_of(&self, id: NodeId) -> Epoch {
        self.promises.get(&id).copied().unwrap_or_default()
    }

    /// The master of the present epoch; None while it is fenced.
    pub fn master(&self) -> Option<(NodeId, BootId)> {
        let elected = self.mastership.as_ref()?;
        self.pending_election.is_none().then_some((elected.master, elected.boot))
    }

    /// Whether the present epoch's master serves clients.
    pub fn is_open(&self) -> bool {
        self.phase() == ElectionPhase::Elected { opened: true }
    }

    /// Whether an election has begun, and its master does not serve clients yet.
    pub(crate) fn is_electing(&self) -> bool {
        self.phase() != ElectionPhase::None && !self.is_open()
    }

    /// Seq of the newest mastership's epoch start, once it is committed; also while a newer epoch is fenced.
    pub fn opened_seq(&self) -> Option<Seq> {
        self.epoch_start_seq
    }

    /// The settled data voters, ascending: a majority of them has every commit. Before the first election, all members
    /// with the role voter.
    pub fn voters(&self) -> Vec<NodeId> {
        if self.mastership.is_some() {
            return self.settled_voters.clone();
        }
        self.members().filter(|member| member.role == Role::Voter).map(|member| member.id).collect()
    }

    /// Whether this member votes in Raft only, and has no data.
    pub fn is_witness(&self, id: NodeId) -> bool {
        self.member(id).is_some_and(|member| member.role == Role::Witness)
    }

    /// The members that keep the data, by ascending id.
    pub(crate) fn data_members(&self) -> impl Iterator<Item = &Member> {
        self.members().filter(|member| member.role != Role::Witness)
    }

    pub(crate) fn has_witness(&self) -> bool {
        self.raft_voters.iter().any(|id| self.is_witness(*id))
    }

    /// Whether half of the data voters may continue without the others. Durability `all` forbids that.
    pub(crate) fn may_shrink(&self) -> bool {
        self.has_witness()
            && self.setting(super::settings::DURABILITY) != Some(Durability::All.name())
    }

    /// The current generation; None before the first election.
    pub fn generation(&self) -> Option<&GenerationRecord> {
        self.generations.back()
    }

    /// The record of a generation, if it is still remembered.
    pub fn generation_record(&self, number: Generation) -> Option<&GenerationRecord> {
        self.generations.iter().find(|record| record.number == number)
    }

    /// The remembered generations, oldest first.
    pub fn generations(&self) -> impl DoubleEndedIterator<Item = &GenerationRecord> {
        self.generations.iter()
    }

    pub(crate) fn pack(&self) -> Option<&Pack> {
        self.pack.as_ref()
    }

    /// The pack that an election cancelled and that must start again.
    pub fn pack_again(&self) -> Option<&PackToRestart> {
        self.pack_to_restart.as_ref()
    }

    /// The pack that a cancel command acts on: the one in progress, or the one that will start again.
    pub(crate) fn cancellable(&self) -> Option<PackId> {
        let running = self.pack.as_ref().map(|pack| pack.id);
        running.or_else(|| self.pack_to_restart.as_ref().map(|again| again.id))
    }

    /// Raft index of the last command that began or ended a pack. The next `PackStart` must name it.
    pub fn packs_changed(&self) -> u64 {
        self.last_pack_change_index
    }

    /// Raft index of the last pause, resume, drain or schedule. The next one must name it.
    pub fn pause_changed(&self) -> u64 {
        self.last_maintenance_change_index
    }

    /// Raft index of the setting's last change. The next one must name it.
    pub fn setting_changed(&self, name: &str) -> u64 {
        self.settings_changed.get(name).copied().unwrap_or_default()
    }

    /// The nodes whose newest base was outvoted, ascending.
    pub(crate) fn outvoted_builds(&self) -> impl Iterator<Item = (NodeId, &OutvotedBuild)> {
        self.outvoted_builds.iter().map(|(node, odd)| (*node, odd))
    }

    /// How the last pack ended. A cancelled pack that starts again automatically does not count.
    pub(crate) fn rested(&self) -> LastPackEnd {
        self.last_pack_end
    }

    /// Which part of the data committed between the last two packs was unreachable at the second one, in thousandths; 0
    /// before the first mark.
    pub(crate) fn garbage_permille(&self) -> u64 {
        self.garbage_permille
    }

    /// The member with this id; None if the node never was a member, or was removed.
    pub fn member(&self, id: NodeId) -> Option<&Member> {
        self.members.get(&id)
    }

    pub(crate) fn member_by_name(&self, name: &str) -> Option<&Member> {
        self.members.values().find(|member| member.name == name)
    }

    /// All members, by ascending id.
    pub fn members(&self) -> impl DoubleEndedIterator<Item = &Member> {
        self.members.values()
    }

    /// Members that count in Raft, ascending.
    pub fn raft_voters(&self) -> Vec<NodeId> {
        self.raft_voters.iter().copied().collect()
    }

    /// Members that do not count in Raft, ascending.
    pub(crate) fn raft_learners(&self) -> Vec<NodeId> {
        self.members.keys().filter(|id| !self.raft_voters.contains(id)).copied().collect()
    }

    /// Whether the member is marked to leave the cluster.
    pub(crate) fn is_leaving(&self, id: NodeId) -> bool {
        self.leaving_members.contains(&id)
    }

    /// Whether this id may belong to a member that was added after this state. Before the first command, every unknown
    /// id may.
    pub(crate) fn may_be_newer(&self, id: NodeId) -> bool {
        !self.members.contains_key(&id) && (id > self.last_node || self.applied_index == 0)
    }

    /// The greatest id that was ever given to a member.
    pub fn last_node(&self) -> NodeId {
        self.last_node
    }

    /// Raft index of the last change of the members. The next one must name it.
    pub(crate) fn members_changed(&self) -> u64 {
        self.last_member_change_index
    }

    /// All oids that were or may have been given out are below this.
    pub fn oid_limit(&self) -> Oid {
        self.oid_limit
    }

    /// All objects that packs have removed have oids below this.
    pub(crate) fn packed_below(&self) -> Oid {
        // Older versions did not record `oid_limit_at_last_pack`.
        let is_unknown = self.oid_limit_at_last_pack == Oid(0)
            && self.generation().is_some_and(|current| current.number > Generation(1));
        if is_unknown { self.oid_limit } else { self.oid_limit_at_last_pack }
    }

    /// Whether automatic elections are paused.
    pub fn paused(&self) -> bool {
        self.are_elections_paused
    }

    /// A setting's value as canonical text; None if it has its default.
    pub fn setting(&self, name: &str) -> Option<&str> {
        self.settings.get(name).map(String::as_str)
    }

    /// The settings that were changed and not reset, with their canonical texts.
    pub fn settings(&self) -> impl Iterator<Item = (&str, &str)> {
        self.settings.iter().map(|(name, value)| (name.as_str(), value.as_str()))
    }

    /// The recorded decisions, oldest first; at most `HISTORY_MAX`.
    pub fn history(&self) -> impl DoubleEndedIterator<Item = &HistoryEntry> {
        self.history.iter()
    }

    /// How many decisions were ever recorded.
    pub fn decision_count(&self) -> u64 {
        self.history_entry_count
    }

    /// The highest level of the commands that were applied.
    pub(crate) fn command_level(&self) -> u32 {
        self.highest_command_level
    }

    /// The first epoch after the newest rescue or accepted loss that the history still has.
    pub fn rollback_epoch(&self) -> Option<Epoch> {
        let gives_up = |entry: &&HistoryEntry| {
            matches!(entry.kind(), DecisionKind::Rescue | DecisionKind::LossAccepted)
        };
        self.history.iter().rfind(gives_up).map(|entry| entry.epoch)
    }

    /// The random id that distinguishes this cluster from others; None before its first election.
    pub fn origin(&self) -> Option<[u8; 16]> {
        self.origin
    }

    /// All values that the status has shown as `cluster_id`.
    pub fn cluster_ids(&self) -> impl Iterator<Item = &[u8; 16]> {
        self.origin.iter().chain(&self.rescue_ids)
    }

    /// Raft index of the last command that was applied or refused.
    pub fn applied(&self) -> u64 {
        self.applied_index
    }
}
