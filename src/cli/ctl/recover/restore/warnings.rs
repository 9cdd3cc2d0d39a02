//! What an operator should know before confirming a restore, beside the changes themselves.

use std::sync::Arc;

use indicatif::HumanBytes;
use packmaster_core::admin::model::Status;
use packmaster_core::admin::render::shell::printable;
use packmaster_core::disk_space;
use packmaster_core::replica::{Provenance, seal_of};
use packmaster_core::storage::DiskFile;
use packmaster_server::archive::PieceSummary;
use packmaster_server::node::admin::restore::plan::RestorePreview;

/// Describes the archive's cluster, if that is not this cluster.
pub(super) fn other_cluster(archive: &PieceSummary, own: &Provenance) -> Option<String> {
    if *archive.origin.as_ref()? == own.origin?.to_string() {
        return None;
    }
    let name = printable(archive.cluster.as_deref().unwrap_or_default());
    let twin = if name == own.cluster { ", which only has the same name as this one" } else { "" };
    Some(format!("another cluster, {name}{twin}"))
}

/// Whether the file begins with a base that this cluster is known not to have had.
pub(super) fn has_foreign_base(file: &Arc<dyn DiskFile>, own: &Provenance) -> bool {
    let Ok(Some((seal, _, base_hash))) = seal_of(file) else { return false };
    match own.bases.iter().find(|base| base.generation == seal.generation) {
        Some(base) => base.base_hash != base_hash,
        None => own.bases.last().is_some_and(|newest| newest.generation < seal.generation),
    }
}

/// Why the present state cannot be read completely, if it cannot.
pub(super) fn present_file_damage(plan: &RestorePreview, status: &Status) -> Option<String> {
    let current = status.generation.as_ref().map(|current| current.number);
    let mut unrepaired = status.nodes.iter().flat_map(|node| &node.rot.unrepaired);
    match unrepaired.find(|bad| Some(bad.generation) == current) {
        Some(bad) => Some(format!("at offset {}", bad.offset)),
        None => plan.damage.as_deref().map(printable),
    }
}

pub(super) fn dangling_refs_warning(plan: &RestorePreview) -> Option<String> {
    let (count, (from, to)) = plan.dangling_refs?;
    Some(format!(
        "That state refers to missing objects ({count} references; oid {from} refers to oid {to}). Clients that follow \
         such a reference get an error."
    ))
}

/// Warnings about the nodes whose disks cannot hold the present state beside the restored one.
pub(super) fn disk_space_warnings(plan: &RestorePreview, status: &Status) -> Vec<String> {
    let nodes = status.nodes.iter().filter(|node| node.answering && node.disk.file_bytes > 0);
    let warning = |name: &str, free: u64| {
        let left = free.saturating_sub(plan.reachable_bytes);
        let when = if left < disk_space::reserve_bytes_for_commits(plan.reachable_bytes) {
            "at once"
        } else if left < disk_space::needed_for_base(plan.reachable_bytes) {
            "at the next pack"
        } else {
            return None;
        };
        Some(format!(
            "{name} has only {} of free disk space, so it cannot keep the present state for a day, and deletes that \
             state {when}. To be able to undo the restore, free disk space or run `packmaster ctl backup` first.",
            HumanBytes(free)
        ))
    };
    nodes.filter_map(|node| warning(&node.name, node.disk.free_bytes)).collect()
}
