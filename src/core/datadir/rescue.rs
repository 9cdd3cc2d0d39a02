//! Creates a new cluster from one data directory, after a majority of the old cluster's disks is permanently lost.
//!
//! `ctl rescue apply` decides, and writes its decision into the file `rescue` of the stopped node's directory. The next
//! start of the node carries it out, since it knows the configuration. Nothing of the old cluster is changed or
//! removed: its Raft log, promise and identity are put aside under `orphans/`. All steps can be repeated, and the file
//! `rescue` is removed last. So after a crash at any point, the next start continues.
//!
//! `control::rescue` says why the old cluster can do no harm.

use std::sync::Arc;

use packmaster_proto::control as pb;
use packmaster_proto::control::Rescue;
use prost::Message;
use slog::{Logger, info, warn};

use super::identity::{DiskIdentity, IdentityError};
use super::{files, founders, identity};
use crate::control::{COMMAND_LEVEL, GenerationRecord, State, StateError};
use crate::raft::{RaftLog, RaftLogError};
use crate::replication::wire::Position;
use crate::shelf::{OpenedShelf, Shelf, ShelfError};
use crate::storage::task::{CURRENT, generation_of};
use crate::storage::{Disk, DiskError, crc, promise, synced, whole};
use crate::types::{Epoch, NodeId, Seq};

/// The name of the file with the decision: a `Rescue`, and its CRC32C in 4 bytes.
const NAME: &str = "rescue";
/// Added to the greatest term and index of the old Raft log.
const RAFT_TERM_AND_INDEX_MARGIN: u64 = 1000;

/// Why a rescue cannot be read or carried out.
#[derive(Debug, thiserror::Error)]
#[allow(missing_docs, reason = "the messages say it")]
pub enum RescueError {
    #[error(transparent)]
    Disk(#[from] DiskError),
    #[error(transparent)]
    Identity(#[from] IdentityError),
    #[error(transparent)]
    RaftLog(#[from] RaftLogError),
    #[error("{0}")]
    Shelf(#[from] ShelfError),
    #[error("{0}")]
    State(#[from] StateError),
    #[error("{0}")]
    Refused(String),
}

/// Stores the decision durably. From then on, the next start of the node carries it out.
pub fn write_decision(disk: &dyn Disk, rescue: &Rescue) -> Result<(), DiskError> {
    whole::write(disk, NAME, &crc::with_checksum(rescue.encode_to_vec()))
}

/// The decision that the next start will carry out.
pub fn read_decision(disk: &dyn Disk) -> Result<Option<Rescue>, RescueError> {
    let Some(bytes) = whole::read_if_exists(disk, NAME, u64::MAX)? else { return Ok(None) };
    let rescue = crc::strip_checksum(&bytes).and_then(|payload| Rescue::decode(payload).ok());
    let damaged = || {
        RescueError::Refused(format!(
            "the file {NAME} in the data directory is damaged: remove it, and repeat `packmaster ctl rescue apply`"
        ))
    };
    rescue.filter(|rescue| rescue.id.len() == 16).map(Some).ok_or_else(damaged)
}

/// The last cluster state that a directory knows, and the greatest term and index of its Raft log. The names of the
/// log's files begin with `prefix`. None if the log is lost.
pub fn last_state(disk: &dyn Disk, prefix: &str) -> Result<Option<(State, u64, u64)>, RescueError> {
    let log = match RaftLog::look(disk, prefix) {
        Err(RaftLogError::Corrupt { .. }) | Ok(None) => return Ok(None),
        log => log?.expect("checked above"),
    };
    let founders = founders::read_founders(disk, &format!("{prefix}{}", founders::MEMBERS))?;
    let snapshot = log.snapshot.as_ref();
    refuse_newer_log_format(snapshot, &log.entries)?;
    let last = log.entries.last().map(|entry| (entry.term, entry.index));
    let (term, index) =
        last.or(snapshot.map(|snapshot| (snapshot.term, snapshot.index))).unwrap_or_default();
    let entries = log.entries.iter().map(|entry| (entry.index, &entry.data[..]));
    let snapshot_data = snapshot.map(|snapshot| &snapshot.data[..]);
    let state = State::of_log(snapshot_data, &founders.unwrap_or_default(), entries);
    Ok(state.map(|state| (state, term.max(log.hard_state.term), index)))
}

/// Refuses a log written by a newer version: it must neither count as lost, nor be applied only in part.
fn refuse_newer_log_format(
    snapshot: Option<&pb::RaftSnapshot>,
    entries: &[pb::RaftEntry],
) -> Result<(), StateError> {
    if let Some(Err(newer @ (StateError::Format(_) | StateError::Level(_)))) =
        snapshot.map(|snapshot| State::decode(&snapshot.data))
    {
        return Err(newer);
    }
    let commands = entries.iter().filter_map(|entry| pb::Command::decode(&entry.data[..]).ok());
    match commands.map(|command| command.level).max() {
        Some(level) if level > COMMAND_LEVEL => Err(StateError::Level(level)),
        _ => Ok(()),
    }
}

/// The last state of the cluster that a directory knows, also while a rescue is carried out there.
pub fn known_state(disk: &dyn Disk) -> Result<Option<State>, RescueError> {
    let aside = read_decision(disk)?
        .map(|rescue| last_state(disk, &aside_name_prefix(&rescue)))
        .transpose()?;
    Ok(aside.flatten().or(last_state(disk, "")?).map(|(state, ..)| state))
}

/// The prefix of the names under which the old cluster's files are kept.
pub fn aside_name_prefix(rescue: &Rescue) -> String {
    let first: [u8; 4] = rescue.id[..4].try_into().expect("checked by `decided`");
    format!("orphans/rescue-{:08x}-", u32::from_be_bytes(first))
}

/// The node that creates the new cluster, as its configuration describes it.
pub struct RescueNodeConfig {
    /// The name of the cluster.
    pub cluster: String,
    /// The node's id, which stays the same.
    pub node: NodeId,
    /// The configured members, which are used only if the Raft log is lost.
    pub members: Vec<pb::Member>,
    /// The present time, in microseconds since 1970.
    pub wall_us: u64,
}

/// Carries out the decision of `ctl rescue apply`, if there is one.
pub fn carry_out(
    disk: &Arc<dyn Disk>,
    me: &RescueNodeConfig,
    log: &Logger,
) -> Result<(), RescueError> {
    let Some(rescue) = read_decision(&**disk)? else { return Ok(()) };
    let id: [u8; 16] = rescue.id[..].try_into().expect("checked above");
    let prefix = aside_name_prefix(&rescue);
    if !rescue.is_aside {
        move_old_cluster_aside(&**disk, &prefix, &rescue, me)?;
    }
    let file = open_and_make_current(&**disk, &rescue.file, &prefix, log)?;
    let (old, term, index) = match last_state(&**disk, &prefix)? {
        Some(known) => known,
        None => {
            warn!(
                log,
                "rescue: the Raft log is lost, and with it the settings and the history; the members are taken from \
                 the configuration"
            );
            let members = me.members.iter().cloned();
            (State::first(members).map_err(|error| RescueError::Refused(error.to_string()))?, 0, 0)
        }
    };
    let term = term + RAFT_TERM_AND_INDEX_MARGIN;
    let index = index + RAFT_TERM_AND_INDEX_MARGIN;
    let seal = file.seal();
    let generation = GenerationRecord {
        number: file.generation(),
        base_hash: file.base_hash(),
        // The seq at which the pack marked is not in the file. Without it, other nodes must fetch this base.
        pack_seq: Seq(0),
        cut_seq: seal.cut,
        cut_chain: seal.previous_chain,
        since_wall_us: file.last_time_us(),
        block_root: None,
    };
    let position =
        Position { generation: file.generation(), base_hash: file.base_hash(), tip: file.tip() };
    let rescued = old.rescued(me.node, &rescue, &position, generation, (index, me.wall_us));
    let state = rescued.map_err(|error| RescueError::Refused(error.to_string()))?;
    write_raft_log(disk, &state, term, index)?;
    promise::write(&**disk, Epoch(rescue.epoch))?;
    let known = DiskIdentity { disk_uuid: id, born: false, mended: false };
    identity::mark_first_start_complete(&**disk, &me.cluster, me.node, known)?;
    disk.remove(NAME)?;
    disk.sync_dir()?;
    info!(log, "rescue: this node creates a new cluster"; "position" => %file.tip(), "epoch" => rescue.epoch,
        "old_files" => format!("{prefix}*"));
    Ok(())
}

/// Sets the old cluster's files aside, and notes in the decision that their names now belong to the new cluster.
fn move_old_cluster_aside(
    disk: &dyn Disk,
    prefix: &str,
    rescue: &Rescue,
    me: &RescueNodeConfig,
) -> Result<(), RescueError> {
    check_identity(disk, me)?;
    // The administrator has given up the later generations, so they must not become a problem in the status.
    let own = generation_of(&rescue.file);
    let is_later = |name: &String| *name != rescue.file && generation_of(name) >= own;
    let data_files = disk.list()?.into_iter().filter(|name| generation_of(name).is_some());
    for name in data_files.filter(is_later) {
        disk.rename(&name, &format!("{prefix}{name}"))?;
    }
    let keeps_current_file = disk.read_link(CURRENT)?.as_ref() == Some(&rescue.file);
    move_files_aside(disk, &files::set_aside_in_rescue(keeps_current_file), rescue)?;
    Ok(write_decision(disk, &Rescue { is_aside: true, ..rescue.clone() })?)
}

/// Refuses the directory of another node.
pub fn check_identity(disk: &dyn Disk, me: &RescueNodeConfig) -> Result<(), RescueError> {
    match identity::read_cluster_and_node(disk)? {
        Some((cluster, node)) if (&cluster, node) != (&me.cluster, me.node) => {
            Err(IdentityError::Other { cluster, node: node.0 }.into())
        }
        _ => Ok(()),
    }
}

/// Durably puts aside all that the directory remembers of the old cluster, except for its data.
pub fn move_metadata_files_aside(disk: &dyn Disk, rescue: &Rescue) -> Result<(), DiskError> {
    move_files_aside(disk, &files::set_aside_in_rescue(false), rescue)
}

fn move_files_aside(disk: &dyn Disk, names: &[&str], rescue: &Rescue) -> Result<(), DiskError> {
    for name in names {
        if disk.exists(name)? {
            disk.rename(name, &format!("{}{name}", aside_name_prefix(rescue)))?;
        }
    }
    disk.sync_dir()
}

/// Makes the file current. A tail that does not verify is cut off and kept in a separate file.
fn open_and_make_current(
    disk: &dyn Disk,
    name: &str,
    prefix: &str,
    log: &Logger,
) -> Result<Shelf, RescueError> {
    // The link has been replaced by a copy of the file, as happens when a copying tool follows links.
    if disk.read_link(CURRENT)?.is_none() && disk.exists(CURRENT)? {
        let aside = format!("{prefix}{CURRENT}");
        disk.rename(CURRENT, if disk.exists(name)? { &aside } else { name })?;
    }
    let (OpenedShelf { mut shelf, torn }, damage) = Shelf::open_proved(disk, name)?;
    // The rescue discards what is missing from the file, so startup must not report it as lost.
    synced::lower_offset_to(disk, shelf.tip().offset)?;
    if let Some(torn) = torn {
        let keep_as = format!("{prefix}{name}-from-{}", torn.offset);
        warn!(log, "rescue: the end of the file does not verify, and is cut off";
            "offset" => torn.offset, "bytes" => torn.len,
            "kept_as" => &keep_as, "damage" => damage.map(|error| error.to_string()));
        drop(shelf);
        Shelf::cut_torn(disk, name, &torn, &keep_as)?;
        shelf = Shelf::open(disk, name)?.shelf;
    }
    disk.sync_dir()?;
    disk.set_link(CURRENT, name)?;
    disk.sync_dir()?;
    Ok(shelf)
}

/// Writes a new Raft log. The old log is never continued: its unapplied entries could change the members again.
fn write_raft_log(
    disk: &Arc<dyn Disk>,
    state: &State,
    term: u64,
    index: u64,
) -> Result<(), RescueError> {
    let (mut raft_log, _) = RaftLog::replace_lost_log(disk.clone(), false)?;
    let numbers = |ids: Vec<NodeId>| ids.into_iter().map(|id| id.0).collect();
    let voters = numbers(state.raft_voters());
    let learners = numbers(state.raft_learners());
    let conf_state = pb::RaftConfState { voters, learners, ..Default::default() };
    let place = pb::SnapshotPlace { raft_index: index, raft_term: term };
    let data = [state.encode(), place.encode_to_vec()].concat().into();
    let snapshot = Some(pb::RaftSnapshot { data, conf_state: Some(conf_state), index, term });
    let hard_state = Some(pb::RaftHardState { term, vote: 0, commit: index });
    let record = pb::RaftRecord { hard_state, snapshot, ..Default::default() };
    Ok(raft_log.append(&record)?)
}

#[cfg(test)]
mod tests;
