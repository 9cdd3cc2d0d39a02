//! Lets a node with a full disk wait at its start until there is free space.
//!
//! The start of a node writes files (an incomplete transaction that is set aside, records, logs), and may find the disk
//! full. So may the write that stopped the previous process (`storage::disk_space`). Repeated restarts would not help,
//! and would use up the restarts that a supervisor allows. So the process keeps running: it logs once how much space is
//! needed and where, reports that on request (`starting`), checks the free space every second, and
//! tries again when there is enough. If the start fails although there is enough space (because of inodes or a quota),
//! it tries less and less often, since each attempt reads the whole file.
//!
//! Before it waits, the start gets most of the reserve (`storage::reserve`). Then the node removes the files that it
//! can do without, one at a time.

use std::time::{Duration, Instant};

use packmaster_core::node::least_needed_file;
use packmaster_core::storage::{Disk, DiskError, disk_space, reserve};
use slog::{Logger, info, warn};

use crate::config::Config;
use crate::disk::free_space;
use crate::disk::posix::PosixDisk;
use crate::runtime::backoff::Backoff;
use crate::runtime::startup;

const FREE_SPACE_POLL_INTERVAL: Duration = Duration::from_secs(1);
const RETRY_BACKOFF: Backoff = Backoff::from_millis(1000, 60_000);
/// A start that has failed gets the reserve in pieces of this size, except for the last one.
const RESERVE_PIECE_BYTES: u64 = 1 << 20;

/// An error that may be caused by a full disk.
pub trait MaybeDiskFullError: std::fmt::Display {
    /// How many bytes must be free before another attempt makes sense; None if the error has another reason.
    fn space_needed(&self) -> Option<u64>;
}

/// Runs `begin` until it no longer fails because of a full disk.
pub fn retry_while_disk_full<T, E: MaybeDiskFullError>(
    config: &Config,
    log: &Logger,
    mut begin: impl FnMut() -> Result<T, E>,
) -> Result<T, E> {
    // Read-only, since the directory is not locked yet and may not exist.
    let disk = PosixDisk::read_only(&config.data);
    let free = || disk.free_bytes().unwrap_or(u64::MAX);
    let mut needed = disk_space::free_bytes_needed_to_start(&disk);
    let mut why = "the previous process stopped for this reason".to_owned();
    let mut retry = RETRY_BACKOFF;
    let mut tried = None::<Instant>;
    let mut is_waiting = false;
    loop {
        if free() >= needed && tried.is_none_or(|at| at.elapsed() >= retry.pause) {
            if is_waiting {
                info!(log, "there is free space: starting"; "free_bytes" => free());
            }
            let was_waiting = std::mem::take(&mut is_waiting);
            let error = match begin() {
                Err(error) if error.space_needed().is_some() => error,
                result => return result,
            };
            let writable = PosixDisk::new(&config.data).private();
            if reserve::release_space(&writable, RESERVE_PIECE_BYTES, RESERVE_PIECE_BYTES) {
                continue;
            }
            needed = error.space_needed().unwrap_or(0);
            why = error.to_string();
            retry = if was_waiting { retry.doubled() } else { retry };
            tried = Some(Instant::now());
        }
        if !is_waiting && remove_least_needed_file(config, log).unwrap_or(false) {
            tried = None;
            continue;
        }
        if !is_waiting {
            let free = free();
            let place = config.data.display();
            let cause = if free >= needed { " A quota or the inodes may be used up." } else { "" };
            let word = format!(
                "the disk is full: {needed} bytes are needed in {place}, but {free} are free.{cause} This node waits \
                 and starts as soon as there is enough space"
            );
            warn!(log, "{}", word; "why" => &why);
            startup::set_stage_waiting(&word);
            is_waiting = true;
        }
        std::thread::sleep(FREE_SPACE_POLL_INTERVAL);
    }
}

/// Returns whether there was such a file, after its space has had the time to become free.
fn remove_least_needed_file(config: &Config, log: &Logger) -> Result<bool, DiskError> {
    let disk = PosixDisk::new(&config.data).private();
    let _lock = disk.lock()?;
    let Some(name) = least_needed_file(&disk, config.node)? else { return Ok(false) };
    let bytes = disk.open(&name)?.len()?;
    warn!(log, "the disk is full: removing a file that this node can do without"; "file" => &name, "bytes" => bytes);
    remove_after_sync(&disk, &name)?;
    std::thread::sleep(Duration::from_millis(disk_space::removal_ms(bytes)));
    // If this fails, the space shows later.
    let _ = free_space::count_removed_file(&config.data, u64::MAX);
    Ok(true)
}

/// The previous process may have ended before its link to the current file was durable. After a power failure, the
/// link would then name the removed file.
fn remove_after_sync(disk: &dyn Disk, name: &str) -> Result<(), DiskError> {
    disk.sync_dir()?;
    disk.remove(name)
}

#[cfg(test)]
mod tests;
