//! Lets a node with a full disk wait at its start until there is free space.
//!
//! The start of a node writes files (an incomplete transaction that is kept aside, records, logs), and may find the
//! disk full. So may the write for which the previous process has stopped (`storage::disk_space`). Repeated restarts
//! would not help, and would use up the restarts that a supervisor allows. So the process stays: it reports once how
//! much space is needed and where, returns this on every page of its HTTP port, checks the free space every second, and
//! tries again when there is enough. If the start fails although there is enough space (because of inodes or a quota),
//! it tries less and less often, since each attempt reads the whole file.
//!
//! Nothing here decides what is kept, and nothing is removed to free space.

use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use axum::http::StatusCode;
use packmaster_core::storage::{Disk, disk_space};
use slog::{Logger, info, warn};
use tokio::runtime::Runtime;

use super::admin::http_port::HttpPort;
use super::server::runtime;
use crate::config::Config;
use crate::disk::posix::PosixDisk;
use crate::net::admission::Admission;
use crate::runtime::backoff::Backoff;
use crate::runtime::systemd;

const POLL_EVERY: Duration = Duration::from_secs(1);
const RETRY: Backoff = Backoff::from_millis(1000, 60_000);

/// An error that may be caused by a full disk.
pub trait NeedsSpace: std::fmt::Display {
    /// How many bytes must be free before another attempt makes sense; None if the error has another reason.
    fn space_needed(&self) -> Option<u64>;
}

/// Runs `begin` until it no longer fails because of a full disk.
pub fn when_there_is_space<T, E: NeedsSpace>(
    config: &Config,
    log: &Logger,
    mut begin: impl FnMut() -> Result<T, E>,
) -> Result<T, E> {
    // Read-only, since the directory is not locked yet and may not exist.
    let disk = PosixDisk::read_only(&config.data);
    let free = || disk.free_bytes().unwrap_or(u64::MAX);
    let (mut needed, mut why) =
        (disk_space::needed(&disk), "the previous process stopped for this reason".to_owned());
    let (mut retry, mut tried) = (RETRY, None::<Instant>);
    let mut waiting: Option<Waiting> = None;
    loop {
        if free() >= needed && tried.is_none_or(|at| at.elapsed() >= retry.pause) {
            if waiting.is_some() {
                info!(log, "there is free space: starting"; "free_bytes" => free());
            }
            // The waiting pages use the node's own port, so they must close first.
            let was_waiting = waiting.take().is_some();
            let error = match begin() {
                Err(error) if error.space_needed().is_some() => error,
                result => return result,
            };
            needed = error.space_needed().unwrap_or(0);
            why = error.to_string();
            retry = if was_waiting { retry.doubled() } else { retry };
            tried = Some(Instant::now());
        }
        if waiting.is_none() {
            let (free, place) = (free(), config.data.display());
            let word = format!(
                "the disk is full: {needed} bytes are needed in {place}, but {free} are free. This node waits and \
                 starts as soon as there is enough space"
            );
            warn!(log, "{}", word; "why" => &why);
            systemd::waiting(&word);
            let pages = serve_word(config, word, log)
                .inspect_err(|why| info!(log, "no pages while waiting"; "why" => %why));
            waiting = Some(Waiting { pages: pages.ok() });
        }
        std::thread::sleep(POLL_EVERY);
    }
}

/// The pages of a waiting process. Dropping this closes them.
struct Waiting {
    pages: Option<Runtime>,
}

impl Drop for Waiting {
    fn drop(&mut self) {
        if let Some(pages) = self.pages.take() {
            // The listener is closed when this returns.
            pages.shutdown_timeout(POLL_EVERY);
        }
    }
}

/// Every page returns the same text, with status 503.
fn serve_word(config: &Config, word: String, log: &Logger) -> io::Result<Runtime> {
    let runtime = runtime().map_err(io::Error::other)?;
    let admission = Arc::new(Admission::new(&config.listen.allow, log.clone()));
    let listener = runtime.block_on(HttpPort::bind(
        &config.listen.http,
        &config.http,
        &config.cluster,
        admission,
        log,
    ));
    let listener = listener.map_err(io::Error::other)?;
    let answer = move || {
        let word = format!("{word}\n");
        async move { (StatusCode::SERVICE_UNAVAILABLE, word) }
    };
    let pages = axum::Router::new().fallback(answer);
    runtime.spawn(listener.serve(pages, std::future::pending()));
    Ok(runtime)
}

#[cfg(test)]
mod tests;
