//! Encodes the state for Raft snapshots, and the messages that snapshots and commands share.
//!
//! Equal states have equal bytes, since all maps are ordered. Decoding checks everything, because snapshots come from
//! other nodes.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use packmaster_proto::{control as pb, replication};
use prost::Message;

use super::apply::{COUNTER_MAX, EPOCH_MAX};
use super::former_names::FORMER_NAMES_MAX;
use super::levels::{COMMAND_LEVEL, INSTALL_NEWER};
use super::losses::{LOSSES_MAX, REMEMBERED_EPOCHS_MAX, decode_lost_tail, encode_lost_tail};
use super::state::{
    BuiltBase, GENERATIONS_MAX, GenerationRecord, HISTORY_MAX, HistoryEntry, LastPackEnd,
    Mastership, Member, MemberConfig, OutvotedBuild, Pack, PackMarkResult, PackToRestart,
    PendingElection, Reason, Role, State,
};
use crate::replication::wire::put_chain;
use crate::types::{BlockRoot, BootId, Chain, Epoch, Generation, NodeId, Oid, PackId, Seq};

const STATE_FORMAT: u32 = 1;

/// Why an encoded state cannot be used.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum StateError {
    /// The bytes are not a valid protobuf message.
    #[error("read the control state: {0}")]
    Decode(String),
    /// The state has this format number, which this build does not know.
    #[error(
        "read the control state: a newer version has written it, in format {0}. {INSTALL_NEWER}"
    )]
    Format(u32),
    /// The state results from commands of this level, which this build does not know.
    #[error(
        "read the control state: a newer version has applied commands of level {0} to it. {INSTALL_NEWER}"
    )]
    Level(u32),
    /// The message was decoded, but its content is impossible.
    #[error("read the control state: {0}")]
    Invalid(InvalidField),
}

/// What is wrong with a command, or with a part of the state.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum InvalidField {
    #[error("{field_name} has {len} bytes, not 20")]
    Hash { field_name: &'static str, len: usize },
    #[error("disk uuid has {0} bytes")]
    DiskUuid(usize),
    #[error("unknown role {0:?}")]
    Role(String),
    #[error("unknown reason {0}")]
    Reason(i32),
    #[error("voters {0:?} are not distinct nodes")]
    Voters(Vec<u64>),
    /// Something is missing, or contradicts the rest.
    #[error("{0}")]
    Absurd(&'static str),
}

impl State {
    /// Encodes the state as a `ControlState` message.
    pub fn encode(&self) -> Vec<u8> {
        self.to_protobuf().encode_to_vec()
    }

    pub(crate) fn to_protobuf(&self) -> pb::ControlState {
        let restart = self.pack_to_restart.as_ref();
        pb::ControlState {
            format: STATE_FORMAT,
            members: self.members.values().map(encode_member).collect(),
            epoch: self.epoch.0,
            fencing: self.pending_election.as_ref().map(encode_pending_election),
            mastership: self.mastership.as_ref().map(encode_mastership),
            opened: self.epoch_start_seq.is_some(),
            opened_seq: self.epoch_start_seq.map_or(0, |seq| seq.0),
            generations: self.generations.iter().map(encode_generation_record).collect(),
            pack: self.pack.as_ref().map(encode_pack),
            oid_limit: self.oid_limit.0,
            proxies: self.proxy_enrollments.clone(),
            packed_oids: self.oid_limit_at_last_pack.0,
            paused: self.are_elections_paused,
            maintenance: Some(self.maintenance.clone())
                .filter(|plans| *plans != Default::default()),
            settings: self.settings.clone(),
            history: self.history.iter().map(encode_history_entry).collect(),
            decisions: self.history_entry_count,
            fenced_wall_us: self.last_fence_wall_us,
            pack_again: restart.map_or_default(|pack| pack.asked_by.clone()),
            pack_again_id: restart.map_or(0, |pack| pack.id.0),
            packs_changed: self.last_pack_change_index,
            pause_changed: self.last_maintenance_change_index,
            settings_changed: self.settings_changed.clone(),
            odd_builds: self.outvoted_builds.iter().map(encode_outvoted_build).collect(),
            rested_wall_us: self.last_pack_end.ended_wall_us,
            rested_failed: self.last_pack_end.failed,
            garbage_permille: self.garbage_permille,
            alone: self.alone_masters.iter().map(|(epoch, node)| (epoch.0, node.0)).collect(),
            epoch_ends: self.epoch_ends.iter().map(|(epoch, seq)| (epoch.0, seq.0)).collect(),
            losses: self.lost_tails.iter().map(encode_lost_tail).collect(),
            lost_transactions: self.lost_transaction_count,
            unseen_tails: (!self.alone_masters.is_empty() || !self.unseen_tails.is_empty())
                .then(|| pb::UnseenTails { tails: self.unseen_tails.clone() }),
            promises: self.promises.iter().map(|(node, epoch)| (node.0, epoch.0)).collect(),
            applied: self.applied_index,
            settled_voters: self.settled_voters.iter().map(|id| id.0).collect(),
            origin: self.origin.map_or_default(|id| Bytes::copy_from_slice(&id)),
            raft_voters: self.raft_voters.iter().map(|id| id.0).collect(),
            leaving: self.leaving_members.iter().map(|id| id.0).collect(),
            last_node: self.last_node.0,
            members_changed: self.last_member_change_index,
            command_level: self.highest_command_level,
            packs_on_low_space_by_default: self.packs_on_low_space_by_default,
            replacements: Some(self.disk_replacements.clone()),
            former_names: self.former_names.clone(),
            restores: Some(self.restores.clone())
                .filter(|restores| *restores != Default::default()),
            archiver: Some(self.archiver).filter(|archiver| archiver.index != 0),
            rescues: self.rescue_ids.iter().map(|id| Bytes::copy_from_slice(id)).collect(),
        }
    }

    /// Decodes the output of `encode`, and checks every field.
    pub fn decode(bytes: &[u8]) -> Result<State, StateError> {
        let state = pb::ControlState::decode(bytes);
        State::from_protobuf(state.map_err(|error| StateError::Decode(error.to_string()))?)
    }

    pub(crate) fn from_protobuf(state: pb::ControlState) -> Result<State, StateError> {
        if state.format != STATE_FORMAT {
            return Err(StateError::Format(state.format));
        }
        if state.command_level > COMMAND_LEVEL {
            return Err(StateError::Level(state.command_level));
        }
        decode_state(state).map_err(StateError::Invalid)
    }
}

impl Member {
    /// The reverse of `message`. None if a field is invalid.
    pub(crate) fn from_message(message: &pb::Member) -> Option<Member> {
        decode_member(message).ok()
    }

    /// The message in which nodes describe this member to each other.
    pub fn message(&self) -> pb::Member {
        encode_member(self)
    }
}

fn decode_state(state: pb::ControlState) -> Result<State, InvalidField> {
    let has_replacements = state.replacements.is_some();
    let has_unseen_tails = state.unseen_tails.is_some();
    let mut state = decode_fields(state)?;
    complete_legacy_state(&mut state, has_replacements);
    if !has_unseen_tails {
        state.derive_unseen_tails();
    }
    check_state_invariants(&state)?;
    Ok(state)
}

pub(crate) fn decode_fields(state: pb::ControlState) -> Result<State, InvalidField> {
    let members =
        state.members.iter().map(|member| Ok((NodeId(member.id), decode_member(member)?)));
    let generations = state.generations.iter().map(decode_generation);
    let promises = state.promises.iter().map(|(node, epoch)| (NodeId(*node), Epoch(*epoch)));
    let odd_builds = state.odd_builds.iter().map(decode_outvoted_build);
    let rescues = state.rescues.iter().map(|id| decode_uuid(id));
    let alone_masters = state.alone.iter().map(|(epoch, node)| (Epoch(*epoch), NodeId(*node)));
    let epoch_ends = state.epoch_ends.iter().map(|(epoch, seq)| (Epoch(*epoch), Seq(*seq)));
    let lost_tails = state.losses.iter().map(decode_lost_tail);
    let restart_id = pack_id_or_legacy_id(state.pack_again_id, state.fenced_wall_us);
    let restart = PackToRestart { id: restart_id, asked_by: state.pack_again };
    let last_pack_end =
        LastPackEnd { ended_wall_us: state.rested_wall_us, failed: state.rested_failed };
    Ok(State {
        promises: promises.collect(),
        members: members.collect::<Result<_, InvalidField>>()?,
        epoch: Epoch(state.epoch),
        pending_election: state.fencing.as_ref().map(decode_fence).transpose()?,
        mastership: state.mastership.as_ref().map(decode_mastership).transpose()?,
        epoch_start_seq: state.opened.then_some(Seq(state.opened_seq)),
        generations: generations.collect::<Result<_, InvalidField>>()?,
        pack: state.pack.as_ref().map(decode_pack).transpose()?,
        oid_limit: Oid(state.oid_limit),
        proxy_enrollments: state.proxies,
        oid_limit_at_last_pack: Oid(state.packed_oids),
        are_elections_paused: state.paused,
        maintenance: state.maintenance.unwrap_or_default(),
        settings: state.settings,
        history: state.history.into_iter().map(decode_history_entry).collect(),
        history_entry_count: state.decisions,
        last_fence_wall_us: state.fenced_wall_us,
        pack_to_restart: Some(restart).filter(|pack| !pack.asked_by.is_empty()),
        last_pack_change_index: state.packs_changed,
        last_maintenance_change_index: state.pause_changed,
        settings_changed: state.settings_changed,
        outvoted_builds: odd_builds.collect::<Result<_, InvalidField>>()?,
        garbage_permille: state.garbage_permille.min(1000),
        alone_masters: alone_masters.collect(),
        epoch_ends: epoch_ends.collect(),
        lost_tails: lost_tails.collect::<Result<_, InvalidField>>()?,
        lost_transaction_count: state.lost_transactions,
        unseen_tails: state.unseen_tails.unwrap_or_default().tails,
        last_pack_end,
        applied_index: state.applied,
        settled_voters: state.settled_voters.iter().copied().map(NodeId).collect(),
        origin: state.origin[..].try_into().ok(),
        raft_voters: state.raft_voters.iter().copied().map(NodeId).collect(),
        leaving_members: state.leaving.iter().copied().map(NodeId).collect(),
        last_node: NodeId(state.last_node),
        last_member_change_index: state.members_changed,
        highest_command_level: state.command_level,
        packs_on_low_space_by_default: state.packs_on_low_space_by_default,
        disk_replacements: state.replacements.unwrap_or_default(),
        former_names: state.former_names,
        restores: state.restores.unwrap_or_default(),
        archiver: state.archiver.unwrap_or_default(),
        rescue_ids: rescues.collect::<Result<_, _>>()?,
    })
}

/// Derives what older versions did not record.
fn complete_legacy_state(state: &mut State, has_replacements: bool) {
    // In states written by older versions, all members were Raft voters.
    if state.raft_voters.is_empty() {
        state.raft_voters = state.members.keys().copied().collect();
        state.last_node = state.members.keys().next_back().copied().unwrap_or_default();
    }
    if state.settled_voters.is_empty()
        && let Some(elected) = &state.mastership
    {
        state.settled_voters = elected.voters.clone();
    }
    if !has_replacements {
        state.disk_replacements = state.derive_disk_replacements();
    }
    if state.former_names.is_empty() {
        state.derive_former_names();
    }
    // States of older versions have only the promises of the newest election.
    state.record_election_promises();
}

/// Refuses states that no sequence of commands can produce. Such a state could only come from a faulty leader, and
/// applying the next command to it could panic.
fn check_state_invariants(state: &State) -> Result<(), InvalidField> {
    let must = |holds: bool, why| if holds { Ok(()) } else { Err(InvalidField::Absurd(why)) };
    let known = |node: &NodeId| state.members.contains_key(node);
    must(state.epoch.0 < EPOCH_MAX, "the epoch is impossibly large")?;
    must(state.history_entry_count < COUNTER_MAX, "the number of decisions is impossibly large")?;
    must(state.oid_limit < Oid::CHAIN, "the oid limit is greater than any oid")?;
    must(state.oid_limit_at_last_pack <= state.oid_limit, "the packed oids exceed the oid limit")?;
    let bounded = state.generations.iter().all(|record| record.number.0 < COUNTER_MAX);
    must(bounded, "a generation number is impossibly large")?;
    let few = state.generations.len() <= GENERATIONS_MAX && state.history.len() <= HISTORY_MAX;
    must(few, "there are more generations or decisions than may be kept")?;
    let few = state.lost_tails.len().max(state.unseen_tails.len()) <= LOSSES_MAX
        && state.alone_masters.len().max(state.epoch_ends.len()) <= REMEMBERED_EPOCHS_MAX;
    must(few, "there are more losses, or epochs with possible losses, than may be kept")?;
    must(state.former_names.len() <= FORMER_NAMES_MAX, "there are more names than may be kept")?;
    let restoring = state.restoring().map(|restore| restore.generation);
    let is_pack =
        restoring.is_none() || restoring == state.pack.as_ref().map(|pack| pack.generation.0);
    let few = state.restores.done.len() <= GENERATIONS_MAX;
    must(is_pack && few, "the restores do not fit the packs")?;
    let current = state.generations.back();
    if let Some(pack) = &state.pack {
        let follows = current.is_some_and(|record| record.number.next() == pack.generation);
        must(follows, "the pack's generation does not follow the current one")?;
    }
    let changes = [state.last_pack_change_index, state.last_maintenance_change_index];
    let ids = changes.into_iter().chain(state.cancellable().map(|id| id.0));
    let bounded = ids.chain(state.settings_changed.values().copied()).all(|id| id < COUNTER_MAX);
    must(bounded, "the index of a pack or a change is impossibly large")?;
    let votes = state.raft_voters.iter().chain(&state.leaving_members).all(known);
    must(votes, "a Raft voter, or a member that leaves, is not a member")?;
    let given = state.members.keys().all(|id| *id <= state.last_node);
    must(given && state.last_node.0 < COUNTER_MAX, "a member has an id that was never given")?;
    let planned = super::maintenance::nodes_in_maintenance(&state.maintenance).all(|id| known(&id));
    must(planned, "maintenance is arranged for a node that is not a member")?;
    let builders = state.pack.iter().flat_map(|pack| pack.built_bases.keys());
    let members = builders.chain(state.outvoted_builds.keys()).all(known);
    must(members, "a node that is not a member has built a base")?;
    let fenced = state.pending_election.as_ref().map(|fencing| fencing.epoch);
    must(fenced.is_none_or(|epoch| epoch == state.epoch), "the fence belongs to another epoch")?;
    let promised = state.promises.iter().all(|(node, epoch)| known(node) && *epoch <= state.epoch);
    must(promised, "a promise is from a node that is not a member, or greater than the epoch")?;
    let Some(elected) = &state.mastership else {
        let is_blank = state.epoch_start_seq.is_none() && current.is_none();
        return must(is_blank, "there is a generation or an opening without a master");
    };
    let order = elected.epoch <= state.epoch && (fenced.is_some() || elected.epoch == state.epoch);
    must(order, "the master belongs to another epoch")?;
    let is_current = current.is_some_and(|record| record.same(&elected.generation));
    must(is_current, "the master's generation is not the current one")?;
    let settled = &state.settled_voters;
    let distinct = settled.iter().all(known) && settled.is_sorted_by(|a, b| a < b);
    must(distinct, "the settled voters are not distinct members")?;
    let voters = !elected.voters.is_empty() && elected.voters.iter().all(known);
    must(voters && known(&elected.master), "the master or a voter is not a member")
}

/// The id of a pack. A pack from an older version has no id, so one is derived from its start time. Every node that
/// decodes the state derives the same id, and no Raft index is that large.
fn pack_id_or_legacy_id(id: u64, wall_us: u64) -> PackId {
    PackId(if id != 0 { id } else { wall_us.clamp(1, COUNTER_MAX - 1) })
}

pub(super) fn decode_chain(field_name: &'static str, bytes: &[u8]) -> Result<Chain, InvalidField> {
    Chain::from_slice(bytes).ok_or(InvalidField::Hash { field_name, len: bytes.len() })
}

pub(super) fn decode_uuid(bytes: &[u8]) -> Result<[u8; 16], InvalidField> {
    bytes.try_into().map_err(|_| InvalidField::DiskUuid(bytes.len()))
}

/// Decodes a block root; None if the field is empty, as in messages of older versions.
pub(super) fn decode_block_root(bytes: &[u8]) -> Result<Option<BlockRoot>, InvalidField> {
    match bytes {
        [] => Ok(None),
        root => Ok(Some(BlockRoot(decode_chain("the root of the block hashes", root)?.0))),
    }
}

fn encode_block_root(root: Option<BlockRoot>) -> Bytes {
    root.map_or(Bytes::new(), |root| Bytes::copy_from_slice(&root.0))
}

/// Decodes a node id, where 0 means no node.
pub(super) fn decode_node_id(id: u64) -> Option<NodeId> {
    Some(NodeId(id)).filter(|node| node.0 != 0)
}

fn encode_node_id(node: Option<NodeId>) -> u64 {
    node.map_or(0, |node| node.0)
}

fn encode_member(member: &Member) -> pb::Member {
    pb::Member {
        release: String::new(),
        id: member.id.0,
        name: member.name.clone(),
        disk_uuid: member.disk_uuid.map_or(Bytes::new(), |uuid| Bytes::copy_from_slice(&uuid)),
        durus: member.durus.clone(),
        peer: member.peer.clone(),
        http: member.http.clone(),
        role: member.role.name().into(),
        priority: member.priority,
        may_be_master: member.may_be_master,
        moved: member.moved,
        configured: member.configured.as_ref().map(encode_member_config),
    }
}

pub(super) fn decode_member(member: &pb::Member) -> Result<Member, InvalidField> {
    let has_disk = !member.disk_uuid.is_empty();
    let disk_uuid = has_disk.then(|| decode_uuid(&member.disk_uuid)).transpose()?;
    let role = Role::of(member);
    Ok(Member {
        id: decode_node_id(member.id).ok_or(InvalidField::Absurd("node 0 does not exist"))?,
        name: member.name.clone(),
        disk_uuid,
        durus: member.durus.clone(),
        peer: member.peer.clone(),
        http: member.http.clone(),
        role: role.ok_or_else(|| InvalidField::Role(member.role.clone()))?,
        priority: member.priority,
        may_be_master: member.may_be_master,
        moved: member.moved,
        configured: member.configured.clone().map(decode_member_config),
    })
}

fn encode_member_config(configured: &MemberConfig) -> pb::Configured {
    let MemberConfig { name, durus, peer, http, priority, may_be_master } = configured.clone();
    pb::Configured { name, durus, peer, http, priority, may_be_master }
}

fn decode_member_config(configured: pb::Configured) -> MemberConfig {
    let pb::Configured { name, durus, peer, http, priority, may_be_master } = configured;
    MemberConfig { name, durus, peer, http, priority, may_be_master }
}

fn encode_pending_election(fencing: &PendingElection) -> pb::FenceCommand {
    pb::FenceCommand {
        epoch: fencing.epoch.0,
        reason: fencing.reason as i32,
        target: encode_node_id(fencing.target),
        asked_by: fencing.asked_by.clone(),
        why: fencing.reason_text.clone(),
        pack: fencing.switch_pack_id.0,
        // Only needed when the command is applied.
        scheduled: 0,
        packs_on_low_space: false,
        voters: fencing.new_voters.iter().map(|id| id.0).collect(),
    }
}

pub(super) fn decode_fence(fence: &pb::FenceCommand) -> Result<PendingElection, InvalidField> {
    let reason = Reason::try_from(fence.reason).ok().filter(|reason| *reason != Reason::None);
    Ok(PendingElection {
        epoch: Epoch(fence.epoch),
        reason: reason.ok_or(InvalidField::Reason(fence.reason))?,
        target: decode_node_id(fence.target),
        asked_by: fence.asked_by.clone(),
        reason_text: fence.why.clone(),
        switch_pack_id: PackId(fence.pack),
        new_voters: fence.voters.iter().copied().map(NodeId).collect(),
    })
}

fn encode_mastership(mastership: &Mastership) -> pb::Elect {
    pb::Elect {
        epoch: mastership.epoch.0,
        master: mastership.master.0,
        boot: mastership.boot.0,
        voters: mastership.voters.iter().map(|voter| voter.0).collect(),
        generation: Some(encode_generation_record(&mastership.generation)),
        floor: Some(mastership.floor.clone()),
        floor_holder: mastership.floor_holder.0,
        why: mastership.why.clone(),
        reported: mastership.reported.iter().map(|node| node.0).collect(),
        // Only needed when the command is applied.
        lives: 0,
    }
}

pub(super) fn decode_mastership(elect: &pb::Elect) -> Result<Mastership, InvalidField> {
    let voters: BTreeSet<NodeId> = elect.voters.iter().map(|voter| NodeId(*voter)).collect();
    if voters.len() != elect.voters.len() || voters.contains(&NodeId(0)) {
        return Err(InvalidField::Voters(elect.voters.clone()));
    }
    let generation = elect.generation.as_ref();
    let generation = generation.ok_or(InvalidField::Absurd("the election names no generation"))?;
    let floor = elect.floor.clone().ok_or(InvalidField::Absurd("the election has no floor"))?;
    check_floor_position(&floor)?;
    Ok(Mastership {
        epoch: Epoch(elect.epoch),
        master: decode_node_id(elect.master)
            .ok_or(InvalidField::Absurd("node 0 cannot be master"))?,
        boot: BootId(elect.boot),
        voters: voters.into_iter().collect(),
        generation: decode_generation(generation)?,
        floor,
        floor_holder: decode_node_id(elect.floor_holder)
            .ok_or(InvalidField::Absurd("no node is named that has the floor"))?,
        why: elect.why.clone(),
        reported: elect.reported.iter().filter_map(|node| decode_node_id(*node)).collect(),
    })
}

fn check_floor_position(position: &replication::Position) -> Result<(), InvalidField> {
    let tip = position.tip.as_ref().ok_or(InvalidField::Absurd("the floor has no tip"))?;
    decode_chain("the floor's base hash", &position.base_hash)?;
    decode_chain("the floor's chain", &tip.chain)?;
    Ok(())
}

fn encode_generation_record(record: &GenerationRecord) -> pb::GenerationRecord {
    pb::GenerationRecord {
        number: record.number.0,
        base_hash: put_chain(record.base_hash),
        pack_seq: record.pack_seq.0,
        cut_seq: record.cut_seq.0,
        cut_chain: put_chain(record.cut_chain),
        since_wall_us: record.since_wall_us,
        block_root: encode_block_root(record.block_root),
    }
}

fn decode_generation(record: &pb::GenerationRecord) -> Result<GenerationRecord, InvalidField> {
    let number = Generation(record.number);
    if number.0 == 0 {
        return Err(InvalidField::Absurd("generations are numbered from 1"));
    }
    // The first generation has no cut.
    let cut_chain = match &record.cut_chain[..] {
        [] => Chain::ZERO,
        chain => decode_chain("the cut's chain", chain)?,
    };
    Ok(GenerationRecord {
        number,
        base_hash: decode_chain("the base hash", &record.base_hash)?,
        pack_seq: Seq(record.pack_seq),
        cut_seq: Seq(record.cut_seq),
        cut_chain,
        since_wall_us: record.since_wall_us,
        block_root: decode_block_root(&record.block_root)?,
    })
}

fn encode_pack(pack: &Pack) -> pb::PackState {
    let seal = pack.mark_result.as_ref().map(|seal| pb::PackSeal {
        replaced_bytes: 0,
        generation: pack.generation.0,
        pack_seq: seal.mark_start_seq.0,
        cut_seq: seal.cut_seq.0,
        cut_chain: put_chain(seal.chain_at_base_end),
        dead_count: seal.dead_count,
        file_bytes: seal.file_bytes,
        kept_bytes: seal.kept_bytes,
        tail_bytes: seal.bytes_since_last_pack,
        pack: pack.id.0,
    });
    let builds = pack.built_bases.iter().map(|(node, built)| encode_built_base(pack, *node, built));
    pb::PackState {
        id: pack.id.0,
        builds: builds.collect(),
        generation: pack.generation.0,
        started_epoch: pack.started_epoch.0,
        started_wall_us: pack.started_wall_us,
        asked_by: pack.asked_by.clone(),
        seal,
        base_hash: pack.base_hash.map_or(Bytes::new(), put_chain),
        base_len: pack.base_len,
        ready: pack.ready.iter().map(|node| node.0).collect(),
        block_root: encode_block_root(pack.block_root),
        sealed_wall_us: pack.sealed_wall_us,
        based_wall_us: pack.base_agreed_wall_us,
        readied_wall_us: pack.last_node_ready_wall_us,
    }
}

fn decode_pack(pack: &pb::PackState) -> Result<Pack, InvalidField> {
    let base_hash = match &pack.base_hash[..] {
        [] => None,
        hash => Some(decode_chain("the new base hash", hash)?),
    };
    let builds = pack.builds.iter().map(|base| Ok((NodeId(base.node), decode_built_base(base)?)));
    Ok(Pack {
        id: pack_id_or_legacy_id(pack.id, pack.started_wall_us),
        built_bases: builds.collect::<Result<BTreeMap<_, _>, InvalidField>>()?,
        generation: Generation(pack.generation),
        started_epoch: Epoch(pack.started_epoch),
        started_wall_us: pack.started_wall_us,
        asked_by: pack.asked_by.clone(),
        mark_result: pack.seal.as_ref().map(decode_mark_result).transpose()?,
        base_hash,
        base_len: pack.base_len,
        ready: pack.ready.iter().map(|node| NodeId(*node)).collect(),
        block_root: decode_block_root(&pack.block_root)?,
        sealed_wall_us: pack.sealed_wall_us,
        base_agreed_wall_us: pack.based_wall_us,
        last_node_ready_wall_us: pack.readied_wall_us,
    })
}

fn encode_built_base(pack: &Pack, node: NodeId, built: &BuiltBase) -> pb::PackBase {
    pb::PackBase {
        generation: pack.generation.0,
        base_hash: put_chain(built.base_hash),
        node: node.0,
        base_len: built.base_len,
        block_root: encode_block_root(built.block_root),
        pack: pack.id.0,
    }
}

pub(super) fn decode_built_base(base: &pb::PackBase) -> Result<BuiltBase, InvalidField> {
    Ok(BuiltBase {
        base_hash: decode_chain("the base hash", &base.base_hash)?,
        block_root: decode_block_root(&base.block_root)?,
        base_len: base.base_len,
    })
}

fn encode_outvoted_build((node, odd): (&NodeId, &OutvotedBuild)) -> pb::OddBuild {
    pb::OddBuild {
        node: node.0,
        generation: odd.generation.0,
        base_hash: put_chain(odd.base_hash),
        wall_us: odd.wall_us,
    }
}

fn decode_outvoted_build(odd: &pb::OddBuild) -> Result<(NodeId, OutvotedBuild), InvalidField> {
    let base_hash = decode_chain("an outvoted base's hash", &odd.base_hash)?;
    let generation = Generation(odd.generation);
    Ok((NodeId(odd.node), OutvotedBuild { generation, base_hash, wall_us: odd.wall_us }))
}

pub(super) fn decode_mark_result(seal: &pb::PackSeal) -> Result<PackMarkResult, InvalidField> {
    Ok(PackMarkResult {
        mark_start_seq: Seq(seal.pack_seq),
        cut_seq: Seq(seal.cut_seq),
        chain_at_base_end: decode_chain("the cut's chain", &seal.cut_chain)?,
        dead_count: seal.dead_count,
        file_bytes: seal.file_bytes,
        kept_bytes: seal.kept_bytes,
        bytes_since_last_pack: seal.tail_bytes,
    })
}

fn encode_history_entry(decision: &HistoryEntry) -> pb::Decision {
    pb::Decision {
        number: decision.number,
        wall_us: decision.wall_us,
        epoch: decision.epoch.0,
        what: decision.kind_name.clone(),
        why: decision.why.clone(),
        asked_by: decision.asked_by.clone(),
        node: encode_node_id(decision.node),
        clients_waited_us: decision.clients_waited_us,
        index: decision.raft_index,
    }
}

fn decode_history_entry(decision: pb::Decision) -> HistoryEntry {
    HistoryEntry {
        number: decision.number,
        wall_us: decision.wall_us,
        epoch: Epoch(decision.epoch),
        kind_name: decision.what,
        why: decision.why,
        asked_by: decision.asked_by,
        node: decode_node_id(decision.node),
        clients_waited_us: decision.clients_waited_us,
        raft_index: decision.index,
    }
}
