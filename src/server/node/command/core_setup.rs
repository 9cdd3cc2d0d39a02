//! Builds a core from the configuration and the data directory.

use std::path::Path;
use std::sync::Arc;

use packmaster_core::admin::render::shell::quoted;
use packmaster_core::delays::{CREATE_CLUSTER_AFTER_MS, INDEX_EVERY_MS};
use packmaster_core::durus::{INVALIDATIONS_AT_ONCE, LARGE_COMMIT_BYTES};
use packmaster_core::node::io::SMALL_COMMIT_BYTES_MAX;
use packmaster_core::node::{Core, FETCH_BYTES_MAX, FOLLOW_BYTES, Setup, StartError, start_with};
use packmaster_core::raft::RaftLog;
use packmaster_core::recorder::recorded;
use packmaster_core::replication::transfer::TransferSettings;
use packmaster_core::shelf::{INDEX_BYTES_MIN, Shelf, ShelfError};
use packmaster_core::storage::reserve;
use packmaster_core::types::{BootId, NodeId};
use packmaster_proto::control;
use slog::Logger;

use super::NodeError;
use crate::config::{Config, memory};
use crate::disk::HashBehind;
use crate::node::datadir::identity::{self, IdentityError, mark_first_start_complete, new_boot_id};
use crate::node::datadir::last_commit::LastCommitMark;
use crate::node::datadir::prepare::{PrepareError, PreparedDataDirectory, lock, prepare_locked};
use crate::node::datadir::salvage::ChecksumFileBackup;
use crate::node::datadir::stock_writes;
use crate::node::peers::agreed::timing_with_defaults;
use crate::node::peers::{address_book, join};
use crate::node::{exposure, recording};
use crate::runtime::run_loop::Clock;

/// Greatest size of a commit that is resent in full, in bytes. For a longer commit the node first asks for the outcome
/// by id, on the same lane.
const RESENT_COMMIT_BYTES_MAX: u64 = SMALL_COMMIT_BYTES_MAX;

/// A node whose disk has been read and repaired.
pub(in crate::node) struct StartedNode {
    pub(super) data_directory: PreparedDataDirectory,
    pub(super) boot_id: BootId,
    pub(in crate::node) core: Core,
    pub(super) raft_log: RaftLog,
}

/// Decides whether and when a node with an empty data directory forms a new cluster.
#[derive(Clone, Copy)]
pub(in crate::node) enum FormationRule {
    /// The node forms the cluster at once, because an administrator has run `packmaster cluster init`.
    Now,
    /// The node first listens for an existing cluster, and forms one only if all members in its list are new as well.
    WithAllListed,
    Never,
}

/// Prepares the data directory and starts a core. `forming` and the uuid `new_disk` apply to an empty data directory.
/// `kept` comes from an earlier core of this process.
pub(in crate::node) fn begin(
    config: &Config,
    process: &control::Process,
    (forming, new_disk): (FormationRule, [u8; 16]),
    kept: Option<(PreparedDataDirectory, Shelf)>,
    on_locked: &dyn Fn(),
    clock: Clock,
    log: &Logger,
) -> Result<StartedNode, NodeError> {
    let (before, verified) = kept.unzip();
    let (locked, imported) = match before {
        Some(PreparedDataDirectory { disk, lock, imported, .. }) => ((disk, lock), imported),
        None => (lock(config)?, None),
    };
    on_locked();
    let mut prepared = prepare_locked(locked, None, config, new_disk, log)?;
    prepared.imported = imported.or(prepared.imported);
    reserve::create(&*prepared.disk).map_err(PrepareError::Disk)?;
    let boot_id = new_boot_id()?;
    let setup = build_core_setup(config, process, &prepared, boot_id, forming, log);
    let checksums = ChecksumFileBackup::read(&*prepared.disk);
    let (core, raft_log) = start_with(setup, verified, HashBehind::start(), clock.now())
        .map_err(|error| add_advice(error, &config.data))?;
    if let Some(checksums) = checksums {
        checksums.save_if_damage_found(&*prepared.disk, log);
    }
    mark_first_start_complete(&*prepared.disk, &config.cluster, config.node, prepared.known)?;
    join::remove_announced_uuid_file(&*prepared.disk).map_err(IdentityError::from)?;
    Ok(StartedNode { data_directory: prepared, boot_id, core, raft_log })
}

fn add_advice(error: StartError, data: &Path) -> NodeError {
    match error.in_directory(data) {
        error @ StartError::Shelf {
            error: ShelfError::Corrupt { .. } | ShelfError::NotShelf { .. },
            ..
        } => NodeError::Damaged { error, dir: quoted(&data.to_string_lossy()) },
        StartError::Shelf { error: ShelfError::ForeignTail { name, offset }, .. } => {
            NodeError::Host(stock_writes::advice(name.as_ref(), offset))
        }
        other => other.into(),
    }
}

fn build_core_setup(
    config: &Config,
    process: &control::Process,
    directory: &PreparedDataDirectory,
    boot: BootId,
    forming: FormationRule,
    log: &Logger,
) -> Setup {
    let PreparedDataDirectory { disk, known, founders, imported, .. } = directory;
    // The configuration may list other members by now. Its details of the founders matter only until they have started.
    let member = |id: &NodeId| match config.members.iter().find(|member| member.id == *id) {
        Some(member) => address_book::member_to_protobuf(member),
        None => control::Member {
            id: id.0,
            name: format!("node {id}"),
            role: "voter".into(),
            ..control::Member::default()
        },
    };
    Setup {
        id: config.node,
        boot,
        disk_uuid: known.disk_uuid,
        born: known.born,
        former_commits: LastCommitMark::all_of(config)
            .iter()
            .flat_map(|mark| mark.former_commits(directory))
            .collect(),
        cluster: config.cluster.clone(),
        version: env!("CARGO_PKG_VERSION").into(),
        command_level: packmaster_core::control::COMMAND_LEVEL,
        process: control::Process {
            imported: imported.clone(),
            memory: memory::limit_for_core(&config.limits, &config.me().name).map(Box::new),
            exposure: Some(Box::new(control::Exposure {
                unchecked_peer_port: exposure::unchecked_peer_port(config).unwrap_or_default(),
                ..process.exposure.as_deref().cloned().unwrap_or_default()
            })),
            ..process.clone()
        },
        members: founders.iter().map(member).collect(),
        me: address_book::member_to_protobuf(config.me()),
        timing: timing_with_defaults(&config.timing),
        limits: config.limits.clients.clone(),
        found_after_ms: match forming {
            FormationRule::Now => 0,
            FormationRule::WithAllListed => CREATE_CLUSTER_AFTER_MS,
            FormationRule::Never => u64::MAX,
        },
        keep_generations: config.keep_generations,
        block_bytes: packmaster_core::pack::BLOCK_BYTES,
        fetch_bytes: FETCH_BYTES_MAX,
        sent_again_bytes_max: RESENT_COMMIT_BYTES_MAX,
        follow_bytes: FOLLOW_BYTES,
        index_bytes_min: INDEX_BYTES_MIN,
        index_every_ms: INDEX_EVERY_MS,
        record_cache_bytes: config.limits.record_cache_bytes_max,
        invalidations_at_once: INVALIDATIONS_AT_ONCE,
        large_commit_bytes: LARGE_COMMIT_BYTES,
        fetch_bytes_per_s_max: Some(config.limits.fetch_bytes_per_s_max).filter(|max| *max > 0),
        pacing: TransferSettings::default(),
        // `mark_first_start_complete` writes this before the node runs.
        kept: Arc::new(identity::kept(&config.cluster, config.node, *known)),
        disk: recorded(disk.clone()),
        log: recording::error_detecting_logger(log),
    }
}

#[cfg(test)]
mod tests {
    use packmaster_core::node::Timing;

    use super::*;
    use crate::config::EXAMPLE;

    #[test]
    fn the_example_shows_the_core_s_own_timing() {
        let uncommented: String = EXAMPLE
            .lines()
            .map(|line| format!("{}\n", shown_default(line).unwrap_or(line)))
            .collect();
        let config = Config::parse(&uncommented, "example", &[]).unwrap();
        assert!(config.timing.beat_ms.is_some());
        assert_eq!(config.timing.busy_poll_us, Some(crate::node::server::BUSY_POLL_US));
        // Limits that are given do not adapt.
        let fixed = Timing { silence_adapts_after_ms: None, ..Timing::default() };
        assert_eq!(format!("{:?}", timing_with_defaults(&config.timing)), format!("{fixed:?}"));
    }

    fn shown_default(line: &str) -> Option<&str> {
        let keys = [
            "beat_ms",
            "silence_ms",
            "raft_tick_ms",
            "raft_election_ticks",
            "open_timeout_ms",
            "busy_poll_us",
        ];
        let shown = line.strip_prefix("# ")?;
        keys.iter().any(|key| shown.starts_with(&format!("{key} = "))).then_some(shown)
    }
}
