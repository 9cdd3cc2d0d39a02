//! Waits until a file changes.

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::mpsc::{Receiver, channel};
use std::thread::sleep;
use std::time::{Duration, Instant};

use notify::{Event, RecommendedWatcher, RecursiveMode, Watcher};
use packmaster_server::system::parent;

/// How often a file is checked if the system does not report changes.
const FALLBACK_POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Notices changes of a file, of the file that it links to, and new files in their place.
pub struct FileChangeWatcher {
    watched_path: PathBuf,
    watcher_and_events: Option<(RecommendedWatcher, Receiver<OsString>)>,
}

impl FileChangeWatcher {
    pub fn watch(path: &Path) -> FileChangeWatcher {
        let (sender, events) = channel();
        let watcher = notify::recommended_watcher(move |event: notify::Result<Event>| {
            let event = event.ok().filter(|event| !event.kind.is_access());
            for path in event.into_iter().flat_map(|event| event.paths) {
                // Fails when the source is dropped and nothing receives any more.
                let _ = sender.send(path.file_name().unwrap_or_default().to_owned());
            }
        });
        let watcher_and_events = watcher.ok().and_then(|mut watcher| {
            let paths = path_and_link_target(path);
            for dir in BTreeSet::from_iter(paths.iter().map(|path| parent(path))) {
                watcher.watch(dir, RecursiveMode::NonRecursive).ok()?;
            }
            Some((watcher, events))
        });
        FileChangeWatcher { watched_path: path.to_owned(), watcher_and_events }
    }

    /// Returns after a change, or after `within`.
    pub fn wait_for_change(&self, within: Duration) {
        let Some((_, events)) = &self.watcher_and_events else {
            return sleep(within.min(FALLBACK_POLL_INTERVAL));
        };
        let paths = path_and_link_target(&self.watched_path);
        let until = Instant::now() + within;
        while let Ok(name) = events.recv_timeout(until.saturating_duration_since(Instant::now())) {
            if paths.iter().any(|path| path.file_name() == Some(&name)) {
                // The next check covers the other changes so far as well.
                while events.try_recv().is_ok() {}
                return;
            }
        }
    }
}

/// The path, and that of the file to which it leads if it is a link.
fn path_and_link_target(path: &Path) -> Vec<PathBuf> {
    [path.to_owned()].into_iter().chain(fs::canonicalize(path)).collect()
}
