//! Inspects a surviving node: its data directory if it is stopped, or its status if it is running.

use super::identity;
use super::orphans::{HEADER_BYTES_MAX, ORPHANS_DIRECTORY, OrphanFileHeader};
use crate::admin::exact_rfc3339;
use crate::admin::model::words::NodeRole;
use crate::admin::model::{ElectionPhaseStatus, NodeStatus, Status};
use crate::control::State;
use crate::datadir::rescue;
use crate::replication::quorum::Durability;
use crate::shelf;
use crate::shelf::{OpenedShelf, Shelf, ShelfError};
use crate::storage::task::{AMNESIAC, CURRENT, RECOVERING, REJOINING, generation_of};
use crate::storage::{Disk, DiskError, loss, promise, whole};
use crate::types::{Chain, Epoch, Generation, NodeId, Seq, Tip};

/// Why a rescue cannot continue. The text ends with the remedy.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct RescueRefusal(pub String);

pub(super) fn refusal_from_error(error: impl std::fmt::Display) -> RescueRefusal {
    RescueRefusal(error.to_string())
}

/// A surviving node of the old cluster.
pub struct Survivor {
    /// Its directory or its address, as given.
    pub location: String,
    /// The node's name, or `location` if the name is not known.
    pub name: String,
    /// The last transaction up to which its data file verifies. None if there is no usable file.
    pub tip: Option<Tip>,
    /// The generation of its data file.
    pub generation: Generation,
    /// Time of the tip, RFC 3339.
    pub tip_time: Option<String>,
    /// The newest epoch that it knows of.
    pub newest_known_epoch: Epoch,
    /// What is damaged or missing.
    pub problems: Vec<String>,
    /// The orphan files with transactions that were cut off its data file, each with its last seq.
    pub orphan_files: Vec<(String, Seq)>,
    /// The greatest seq that the node is known to have had, or to have heard of.
    pub greatest_known_seq: Seq,
    /// What the node knows of its cluster; None if its Raft log is lost.
    pub cluster_knowledge: Option<ClusterKnowledge>,
    /// The name of its cluster; None if its identity is lost.
    pub cluster_name: Option<String>,
    /// Whether the node is running or stopped.
    pub run_state: SurvivorRunState,
}

/// Whether a survivor is running or stopped.
pub enum SurvivorRunState {
    /// The node is stopped, and its directory was read.
    Stopped(Box<StoppedNodeFiles>),
    /// The node is running, and was asked for its status.
    Running {
        /// The path of the data directory on the node's host.
        data_dir: Option<String>,
        /// There is a master, so nothing has to be rescued.
        works: bool,
    },
}

/// The content of a stopped node's data directory.
pub struct StoppedNodeFiles {
    /// The name of the data file with the newest data.
    pub file: String,
    /// The opened data file, if it is usable.
    pub shelf: Option<Shelf>,
    /// The last state in its Raft log.
    pub last_cluster_state: Option<State>,
    /// The rescue was decided, and the node was not started since.
    pub has_pending_rescue: bool,
    /// The node was removed from its cluster, so the cluster has continued without it.
    pub was_member_removed: bool,
}

/// What a survivor knows of its cluster.
#[derive(Clone, Default)]
pub struct ClusterKnowledge {
    /// The names and peer addresses of the members.
    pub members: Vec<(String, String)>,
    /// Names of the members whose acknowledgements count for commits.
    pub data_voters: Vec<String>,
    /// Names of the members that vote in Raft.
    pub raft_voters: Vec<String>,
    /// Names of the Raft voters that keep no data.
    pub witnesses: Vec<String>,
    /// A master may have acknowledged commits alone that no other node has seen.
    pub has_local_durability: bool,
}

impl Survivor {
    /// Reads a disk that no node uses. Changes nothing.
    pub fn read_from_disk(place: &str, disk: &dyn Disk) -> Result<Survivor, RescueRefusal> {
        read_stopped_node(place, disk)
    }

    /// Whether the node's data and election records are undamaged, so that it has all that it has ever acknowledged.
    pub(crate) fn is_undamaged(&self) -> bool {
        (self.tip.is_some() || self.is_witness()) && self.problems.is_empty()
    }

    /// Whether the node is a witness, which keeps no data.
    pub fn is_witness(&self) -> bool {
        self.cluster_knowledge.as_ref().is_some_and(|known| known.witnesses.contains(&self.name))
    }

    /// Whether this is the directory of a node that was removed from its cluster.
    pub fn is_removed(&self) -> bool {
        self.files_if_stopped().is_some_and(|files| files.was_member_removed)
    }

    /// The node's data directory; None if the node is running.
    pub fn files_if_stopped(&self) -> Option<&StoppedNodeFiles> {
        match &self.run_state {
            SurvivorRunState::Stopped(directory) => Some(directory),
            SurvivorRunState::Running { .. } => None,
        }
    }
}

/// Describes a running node from the status that it has sent.
pub fn survivor_from_status(place: &str, status: &Status) -> Survivor {
    let names = |is: fn(&NodeStatus) -> bool| -> Vec<String> {
        status.nodes.iter().filter(|node| is(node)).map(|node| node.name.clone()).collect()
    };
    let members = status.nodes.iter().map(|node| (node.name.clone(), node.addresses.peer.clone()));
    // Members from a configuration are worth asking, but do not show who votes.
    let voters = |is| if status.knows_members() { names(is) } else { Vec::new() };
    let cluster = ClusterKnowledge {
        members: members.collect(),
        data_voters: voters(|node| node.is_data_voter()),
        raft_voters: voters(|node| node.raft_voter),
        witnesses: names(|node| node.is(NodeRole::Witness)),
        has_local_durability: status.has_durability(Durability::Local)
            || status.durability_now.possible_losses.iter().any(|loss| loss.given_up_at.is_none()),
    };
    let own = status.own_node();
    let tip = own.filter(|own| !own.is(NodeRole::Witness) && own.seq > 0).map(|own| Tip {
        epoch: Epoch(own.tip_epoch),
        seq: Seq(own.seq),
        offset: own.offset,
        chain: Chain::default(),
    });
    let without_votes = own.filter(|own| own.has_no_votes);
    let has_no_votes =
        without_votes.map(|_| "its disk is new, or has lost its Raft log".to_owned());
    let problems = own.and_then(|own| own.quarantined.clone()).into_iter().chain(has_no_votes);
    // A master that has lost its voters still reports that it is serving.
    let voters = &cluster.data_voters;
    let in_step = voters.iter().filter(|name| status.node(name).is_some_and(|node| node.in_step));
    let has_majority = 2 * in_step.count() > voters.len() && status.raft_leader.is_some();
    let works =
        status.phase == ElectionPhaseStatus::Open && status.master.is_some() && has_majority;
    Survivor {
        location: place.to_owned(),
        name: status.answered_by.clone(),
        tip,
        generation: Generation(own.map_or(0, |own| own.generation)),
        tip_time: own.and_then(|own| own.tip_time.clone()),
        newest_known_epoch: Epoch(status.epoch),
        problems: problems.collect(),
        orphan_files: Vec::new(),
        greatest_known_seq: Seq(0),
        cluster_knowledge: Some(cluster),
        cluster_name: Some(status.cluster.clone()),
        run_state: SurvivorRunState::Running {
            data_dir: own.and_then(|own| own.data_dir.clone()),
            works,
        },
    }
}

fn read_stopped_node(place: &str, disk: &dyn Disk) -> Result<Survivor, RescueRefusal> {
    let mut problems = Vec::new();
    let known = identity::read_cluster_and_node(disk)
        .map_err(|error| refusal_from_error(format!("{place}: {error}")))?;
    let (cluster_name, node) = known.unzip();
    if node.is_none() {
        problems.push("its identity is lost".to_owned());
    }
    let has_pending_rescue = rescue::read_decision(disk).map_err(refusal_from_error)?.is_some();
    let state = rescue::last_state(disk, "").map_err(refusal_from_error)?.map(|(state, ..)| state);
    if state.is_none() {
        problems.push("its Raft log is lost".to_owned());
    }
    let promised = promise::read_without_syncing(disk).map_err(refusal_from_error)?;
    if promised.is_none() {
        problems.push("its promise is lost".to_owned());
    }
    for (mark, what) in [
        (RECOVERING, "it had lost data that it had acknowledged"),
        (REJOINING, "it had lost its Raft log"),
        (AMNESIAC, "its disk was an older copy"),
    ] {
        if disk.exists(mark).map_err(refusal_from_error)? {
            problems.push(what.to_owned());
        }
    }
    let lost = loss::read(disk, promised.unwrap_or_default()).map_err(refusal_from_error)?;
    let bound = lost.and_then(|lost| lost.bound).map_or(Seq(0), |tip| tip.seq);
    // The last master that this node knows of had to reach this position before it could serve.
    let floor = state.as_ref().and_then(|state| state.mastership()?.floor.tip.as_ref());
    let mut greatest_known_seq = bound.max(Seq(floor.map_or(0, |tip| tip.seq)));
    let is_witness = state.as_ref().zip(node).is_some_and(|(state, node)| state.is_witness(node));
    let mut of_file = Vec::new();
    let (file, shelf) = open_best_data_file(disk, &mut of_file, &mut greatest_known_seq)?;
    // A witness has data only if an administrator has put a backup there.
    if !is_witness || shelf.is_some() {
        problems.append(&mut of_file);
    }
    let tip = shelf.as_ref().map(Shelf::tip);
    let own = node.and_then(|node| state.as_ref()?.member(node));
    let was_member_removed =
        state.as_ref().zip(node).is_some_and(|(state, node)| was_removed(state, node));
    let epochs = [state.as_ref().map(State::epoch), promised, tip.map(|tip| tip.epoch)];
    let name = own.map_or_else(|| place.to_owned(), |own| own.name.clone());
    let files = StoppedNodeFiles {
        file,
        shelf,
        last_cluster_state: state,
        has_pending_rescue,
        was_member_removed,
    };
    Ok(Survivor {
        location: place.to_owned(),
        name,
        tip,
        generation: files.shelf.as_ref().map_or(Generation(0), Shelf::generation),
        tip_time: files.shelf.as_ref().and_then(|shelf| exact_rfc3339(shelf.last_time_us())),
        newest_known_epoch: epochs.into_iter().flatten().max().unwrap_or_default(),
        problems,
        orphan_files: list_orphan_files(disk).map_err(refusal_from_error)?,
        greatest_known_seq,
        cluster_knowledge: files.last_cluster_state.as_ref().map(cluster_knowledge_from_state),
        cluster_name,
        run_state: SurvivorRunState::Stopped(Box::new(files)),
    })
}

/// A leaving node exits as soon as it has no vote, so it may not store the last step of its removal.
fn was_removed(state: &State, node: NodeId) -> bool {
    if state.member(node).is_none() {
        return !state.may_be_newer(node);
    }
    state.is_leaving(node)
        && !state.raft_voters().contains(&node)
        && !state.voters().contains(&node)
}

fn list_orphan_files(disk: &dyn Disk) -> Result<Vec<(String, Seq)>, DiskError> {
    let mut found = Vec::new();
    for name in disk.list()?.into_iter().filter(|name| name.starts_with(ORPHANS_DIRECTORY)) {
        let head = whole::read_prefix(&*disk.open(&name)?, HEADER_BYTES_MAX.into())?;
        found.extend(OrphanFileHeader::parse(&head).map(|cut| (name, Seq(cut.last_orphaned_seq))));
    }
    Ok(found)
}

fn cluster_knowledge_from_state(state: &State) -> ClusterKnowledge {
    let name = |id: NodeId| state.member(id).map(|member| member.name.clone());
    let witnesses = state.members().filter(|member| state.is_witness(member.id));
    ClusterKnowledge {
        members: state.members().map(|member| (member.name.clone(), member.peer.clone())).collect(),
        data_voters: state.voters().into_iter().filter_map(name).collect(),
        raft_voters: state.raft_voters().into_iter().filter_map(name).collect(),
        witnesses: witnesses.map(|member| member.name.clone()).collect(),
        has_local_durability: state.setting("durability") == Some("local")
            || state.unseen_tails().iter().any(|tail| tail.gone_wall_us == 0),
    }
}

/// Opens the current data file or, if that is lost or has no objects, the other file with the newest tip.
fn open_best_data_file(
    disk: &dyn Disk,
    problems: &mut Vec<String>,
    had: &mut Seq,
) -> Result<(String, Option<Shelf>), RescueRefusal> {
    let link = disk.read_link(CURRENT).map_err(refusal_from_error)?;
    let current = link.unwrap_or_else(|| CURRENT.to_owned());
    if disk.exists(&current).map_err(refusal_from_error)? {
        match open_and_report_damage(disk, &current, problems, had) {
            Ok(shelf) if !shelf.is_blank() => return Ok((current, Some(shelf))),
            Ok(_) => problems.push(format!("{current} has no objects")),
            Err(ShelfError::Io(error)) if error.is_permission_denied() => {
                let why = format!("{error}. Run this command as a user who can read that file");
                return Err(RescueRefusal(why));
            }
            Err(error) => problems.push(format!("{current}: {error}")),
        }
    } else {
        problems.push(format!("{current} is missing"));
    }
    let names = disk.list().map_err(refusal_from_error)?;
    let others = names.into_iter().filter(|name| *name != current && generation_of(name).is_some());
    let opened = others
        .filter_map(|name| Some((open_and_report_damage(disk, &name, problems, had).ok()?, name)));
    let best = opened.max_by_key(|(shelf, _)| shelf.tip().order());
    Ok(best.map_or((current, None), |(shelf, name)| (name, Some(shelf))))
}

fn open_and_report_damage(
    disk: &dyn Disk,
    name: &str,
    problems: &mut Vec<String>,
    had: &mut Seq,
) -> Result<Shelf, ShelfError> {
    let (OpenedShelf { shelf, torn }, damage) = Shelf::open_proved(disk, name)?;
    // A transaction torn by a crash was never acknowledged.
    if let (Some(torn), Some(damage)) = (torn, damage) {
        problems.push(format!("{name} is damaged from byte {} on: {damage}", torn.offset));
        let end = shelf::end_tip(&*disk.open(name)?)?;
        *had = end.map_or(*had, |end| end.seq.max(*had));
    }
    Ok(shelf)
}
