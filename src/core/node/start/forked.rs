//! Sets aside the history of a readmitted copy (`voter::sole_voter_copy`).
//!
//! The files are kept whole. They may use the same epochs and generations as the cluster for other data.

use crate::storage::task::{AMNESIAC, FORKED, REJOINING, generation_of};
use crate::storage::{Disk, DiskError};
use crate::types::Now;

/// Returns whether the disk had the marker. That is removed last, so a start after a crash does the rest.
pub(super) fn set_aside_if_marked(
    disk: &dyn Disk,
    now: Now,
    log: &slog::Logger,
) -> Result<bool, DiskError> {
    if !disk.exists(FORKED)? {
        return Ok(false);
    }
    // Without `AMNESIAC`, a rescue has made this disk the cluster's since.
    if disk.exists(AMNESIAC)? {
        if !disk.exists(REJOINING)? {
            disk.create(REJOINING)?.sync()?;
        }
        disk.sync_dir()?;
        for name in disk.list()?.into_iter().filter(|name| generation_of(name).is_some()) {
            let orphan = format!("orphans/{name}-{FORKED}-{}", now.wall_us);
            disk.rename(&name, &orphan)?;
            slog::warn!(log, "this node was readmitted, and keeps the file that it has served alone";
                "orphan" => orphan);
        }
        disk.sync_dir()?;
    }
    disk.remove(FORKED)?;
    disk.sync_dir()?;
    Ok(true)
}
