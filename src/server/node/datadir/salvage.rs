//! A node's part in `ctl salvage`: it reports the damage of its file, stores the decision, and carries it out at its
//! next start.
//!
//! A salvage is a rescue (`rescue`) whose data file is built from the damaged one. The chosen node creates a new
//! cluster with that file. Each other node sets aside its data and its state of the old cluster, and takes the disk id
//! that the new cluster expects. So the old cluster ignores it; the new one admits it like a node that lost its log.
//!
//! The decision is in the file `salvage`, which is removed last. All steps can be repeated, so after a crash the next
//! start continues. The damaged file is kept in `orphans/`.

use std::sync::Arc;

use packmaster_core::control::disk_uuid_after_rescue;
use packmaster_core::datadir::rescue::{self, RescueError, RescueNodeConfig};
use packmaster_core::node::FIRST;
use packmaster_core::shelf::Shelf;
use packmaster_core::storage::task::{CURRENT, RECOVERING, generation_of};
use packmaster_core::storage::{Disk, DiskError, crc, table_file, whole};
use packmaster_core::types::{Generation, NodeId};
use packmaster_proto::admin::SalvageDecision;
use packmaster_proto::control::Rescue;
use prost::Message;
use serde::{Deserialize, Serialize};
use slog::{Logger, warn};

use super::identity::{self, DiskIdentity};
use crate::salvage::{DamagedFileReader, Loss, Report, SalvagedFileContent};

mod handler;

pub(in crate::node) use handler::SalvageHandler;

/// The name of the file with the decision: a `SalvageDecision`, and its CRC32C in 4 bytes.
const DECISION_FILE_NAME: &str = "salvage";
const UNFINISHED_DATA_FILE_NAME: &str = "salvaged.durus.new";

/// What a node answers to `ctl salvage`.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct SalvageReport {
    #[serde(rename = "report")]
    pub damage_report: Report,
    /// This and the next two fields are the greatest values known in the node's data directory.
    #[serde(rename = "epoch")]
    pub highest_epoch: u64,
    pub oid_limit: u64,
    #[serde(rename = "last_node")]
    pub highest_node_id: u64,
    /// The node has a Raft log, with the members and the settings.
    #[serde(rename = "knows_cluster")]
    pub has_raft_log: bool,
}

/// Reads the data of a node, which may be running. The report lists at most `objects_max` objects.
pub fn examine_damage(disk: &dyn Disk, objects_max: usize) -> Result<SalvageReport, RescueError> {
    let plan = SalvagedFileContent::from_damaged_file(DamagedFileReader::open_node_data(disk)?)?;
    let damage_report = plan.report(objects_max)?;
    let state = rescue::last_state(disk, "")?.map(|(state, ..)| state);
    let oids = plan.greatest_oid().map_or(0, |oid| oid.0 + 1);
    Ok(SalvageReport {
        highest_epoch: state.as_ref().map_or(0, |state| state.epoch().0).max(damage_report.epoch),
        oid_limit: state.as_ref().map_or(0, |state| state.oid_limit().0).max(oids),
        has_raft_log: state.is_some(),
        highest_node_id: state.map_or(0, |state| state.last_node().0),
        damage_report,
    })
}

/// The saved checksums of the current file. A start that finds damage drops the checksums after the damage, although
/// they can still verify most of those bytes.
pub(in crate::node) struct ChecksumFileBackup {
    file_name: String,
    bytes: Vec<u8>,
}

impl ChecksumFileBackup {
    /// Reads the checksums before the core starts. None if there are none, or if an earlier start has dropped them.
    pub fn read(disk: &dyn Disk) -> Option<ChecksumFileBackup> {
        let file_name = table_file::table_name_for(&disk.read_link(CURRENT).ok()??);
        let file = disk.open(&file_name).ok()?;
        if disk.exists(RECOVERING).ok()? {
            return None;
        }
        let mut bytes = vec![0; file.len().ok()? as usize];
        file.read_at(0, &mut bytes).ok()?;
        Some(ChecksumFileBackup { file_name, bytes })
    }

    /// Saves the checksums in `orphans/` if the start of the core has found damage.
    pub fn save_if_damage_found(self, disk: &dyn Disk, log: &Logger) {
        if matches!(disk.exists(RECOVERING), Ok(true))
            && let Err(error) =
                whole::write(disk, &format!("orphans/{}", self.file_name), &self.bytes)
        {
            warn!(log, "cannot keep the block checksums of the damaged file: a salvage could verify less data";
                "why" => %error);
        }
    }
}

/// Stores the decision durably, in place of an earlier one.
pub fn store_decision(disk: &dyn Disk, decision: &SalvageDecision) -> Result<(), DiskError> {
    whole::write(disk, DECISION_FILE_NAME, &crc::with_checksum(decision.encode_to_vec()))
}

/// The rescue in a decision, and its id. None if the decision is incomplete.
fn rescue_and_id_of(decision: &SalvageDecision) -> Option<(&Rescue, [u8; 16])> {
    let rescue = decision.rescue.as_ref()?;
    Some((rescue, rescue.id[..].try_into().ok()?))
}

/// Carries out the decision of `ctl salvage`, if there is one. On the chosen node, `rescue::carry_out` must follow.
pub(in crate::node) fn apply_stored_decision(
    disk: &Arc<dyn Disk>,
    me: &RescueNodeConfig,
    log: &Logger,
) -> Result<(), RescueError> {
    let disk = &**disk;
    if !disk.exists(DECISION_FILE_NAME)? {
        return Ok(());
    }
    let file = disk.open(DECISION_FILE_NAME)?;
    let mut bytes = vec![0; file.len()? as usize];
    file.read_at(0, &mut bytes)?;
    let intact = crc::strip_checksum(&bytes);
    let decision =
        intact.and_then(|payload| SalvageDecision::decode(payload).ok()).unwrap_or_default();
    let Some((rescue, id)) = rescue_and_id_of(&decision) else {
        return Err(RescueError::Refused(format!(
            "the file {DECISION_FILE_NAME} in the data directory is damaged: remove it, and repeat \
             `packmaster ctl salvage`"
        )));
    };
    rescue::check_identity(disk, me)?;
    let chosen = NodeId(decision.chosen);
    if chosen == me.node {
        salvage_as_chosen_node(disk, rescue, &decision.accept_loss, me, log)?;
    } else {
        reset_to_follow_chosen(disk, rescue, disk_uuid_after_rescue(id, me.node, chosen), me)?;
        warn!(log, "salvage: the data of this node is put aside in orphans/, and the salvaged data is fetched";
            "from_node" => chosen.0, "asked_by" => &rescue.asked_by);
    }
    disk.remove(DECISION_FILE_NAME)?;
    Ok(disk.sync_dir()?)
}

/// On the chosen node: writes the new data file, and stores the decision for a rescue with that file.
fn salvage_as_chosen_node(
    disk: &dyn Disk,
    rescue: &Rescue,
    accepted: &str,
    me: &RescueNodeConfig,
    log: &Logger,
) -> Result<(), RescueError> {
    if let Some(decided) = rescue::read_decision(disk)?.filter(|decided| decided.id == rescue.id) {
        return move_data_files_to_orphans(disk, &decided.file, rescue, me);
    }
    let plan = SalvagedFileContent::from_damaged_file(DamagedFileReader::open_node_data(disk)?)?;
    let loss = plan.loss();
    if !Loss::parse(accepted).is_some_and(|accepted| loss.is_within(accepted)) {
        return Err(RescueError::Refused(format!(
            "a loss of {accepted} was accepted for the salvage, but now it is {loss}: run `packmaster ctl salvage` \
             with this node's data directory as its argument"
        )));
    }
    let state = rescue::last_state(disk, "")?;
    let agreed = state.and_then(|(state, ..)| Some(state.generation()?.number.0));
    let present = disk.list()?.iter().filter_map(|name| generation_of(name)).max();
    let newest =
        plan.source_generation().max(agreed.unwrap_or(0)).max(present.unwrap_or_default().0);
    let generation = Generation(newest + 1);
    let base_hash = plan.write(disk, UNFINISHED_DATA_FILE_NAME, generation)?;
    let file = packmaster_core::node::file_name(generation, base_hash);
    disk.rename(UNFINISHED_DATA_FILE_NAME, &file)?;
    disk.sync_dir()?;
    let decision = Rescue { file: file.clone(), is_aside: false, ..rescue.clone() };
    rescue::write_decision(disk, &decision)?;
    warn!(log, "salvage: a new data file is made from the damaged one, which is kept in orphans/"; "file" => &file,
        "loss" => %loss, "asked_by" => &rescue.asked_by);
    move_data_files_to_orphans(disk, &file, rescue, me)
}

/// On the other nodes: resets the directory to this disk id, a blank data file, and no Raft log.
fn reset_to_follow_chosen(
    disk: &dyn Disk,
    rescue: &Rescue,
    disk_uuid: [u8; 16],
    me: &RescueNodeConfig,
) -> Result<(), RescueError> {
    move_data_files_to_orphans(disk, "", rescue, me)?;
    rescue::move_metadata_files_aside(disk, rescue)?;
    Shelf::create(disk, FIRST)?;
    disk.set_link(CURRENT, FIRST)?;
    disk.sync_dir()?;
    let known = DiskIdentity { disk_uuid, born: false, mended: false };
    Ok(identity::mark_first_start_complete(disk, &me.cluster, me.node, known)?)
}

/// Moves all data files except `keep` to `orphans/`. The current file keeps its checksums, under a name that
/// `DamagedFileReader` looks for.
fn move_data_files_to_orphans(
    disk: &dyn Disk,
    keep: &str,
    rescue: &Rescue,
    me: &RescueNodeConfig,
) -> Result<(), RescueError> {
    let has_data = |name: &String| {
        DamagedFileReader::is_missing_or_empty(disk, name).is_ok_and(|is_blank| !is_blank)
    };
    let current = disk.read_link(CURRENT)?.filter(has_data);
    for name in disk.list()? {
        if generation_of(&name).is_none() || name == keep {
            continue;
        }
        let aside = if Some(&name) == current.as_ref() {
            format!("orphans/{name}-damaged-{}", me.wall_us)
        } else {
            format!("{}{name}", rescue::aside_name_prefix(rescue))
        };
        if disk.exists(&table_file::table_name_for(&name))? {
            disk.rename(&table_file::table_name_for(&name), &table_file::table_name_for(&aside))?;
        }
        disk.rename(&name, &aside)?;
    }
    Ok(disk.sync_dir()?)
}
