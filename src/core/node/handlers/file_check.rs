//! Checks that this node's files still exist under their names while it runs.
//!
//! Twice a second, the disk's thread checks the data files (`storage::file_check`), and the Raft log's thread checks
//! its log. They recreate whatever was removed, renamed or replaced, from the open file or from memory. Between two
//! checks, this node may acknowledge transactions that are only in an unlinked file, but no longer than that: if the
//! data file cannot be recreated, nothing that is written from then on counts as durable until a later check has
//! recreated it. The other nodes continue without this node, which reports the reason, and hands over if it is master.
//! It does not stop by itself, since its open file may be the last copy.
//!
//! The same holds if the data file has no name while another directory is at the path of this node's. If the file does
//! have a name then, the check fails, and the node exits.
//!
//! If another program truncates the data file, the lost part counts as damaged, and is repaired like other damage.

use packmaster_proto::control::FilesReport;
use serde::{Deserialize, Serialize};

use crate::delays::{FILE_CHECK_EVERY_MS, LOG_MISSING_FILE_EVERY_MS, RetryTimer};
use crate::node::state::{Action, Context, DiskTaskPurpose, Event, local_file};
use crate::shelf::blocks_covering;
use crate::storage::DiskError;
use crate::storage::file_check::{Displaced, ExpectedFiles, FileCheckFindings};
use crate::storage::reserve;
use crate::storage::task::{AMNESIAC, CONFIRMED, CURRENT, DiskTask, REJOINING};
use crate::types::Now;

/// One check marks at most this many blocks as damaged (1 GiB). Later checks or the scrub find the others.
const TRUNCATED_BLOCKS_MAX: usize = 1 << 18;

/// The periodic check that this node's files still exist under their names.
#[derive(Default, Serialize, Deserialize)]
pub(in crate::node) struct FilePresenceChecker {
    /// When the next check begins, in microseconds of the monotonic clock.
    next_check_us: u64,
    is_checking_data_files: bool,
    is_checking_raft_log: bool,
    /// How many files this process has put back under their names.
    recreated_file_count: u64,
    /// The files that cannot be put back, for the status.
    recreate_failures: Vec<String>,
    failure_log_timer: RetryTimer,
}

impl FilePresenceChecker {
    pub(in crate::node) fn new(now: Now) -> FilePresenceChecker {
        let next_check_us = now.mono_us + 1000 * FILE_CHECK_EVERY_MS;
        FilePresenceChecker { next_check_us, ..FilePresenceChecker::default() }
    }
}

/// The files as they must be after the disk has done all its present tasks.
fn expected_files(cx: &Context) -> ExpectedFiles {
    // A lost promise must not be replaced by a smaller one.
    let trusted = cx.voter.quarantine().is_none() && cx.voter.promise_recovery().is_none();
    // A marker file that is being removed must not be expected.
    let recovered = cx.tasks.has_purpose(|purpose| matches!(purpose, DiskTaskPurpose::Recovered));
    let rejoined = cx.tasks.has_purpose(|purpose| matches!(purpose, DiskTaskPurpose::Rejoined));
    let rejoins = cx.voter.is_awaiting_raft_log() && !cx.voter.has_new_disk() && !rejoined;
    let marks = [
        (CONFIRMED, cx.voter.is_rollback_confirmed()),
        (AMNESIAC, cx.voter.has_rollback_marker()),
        (REJOINING, rejoins),
        (reserve::FILE_NAME, cx.file.has_disk_reserve()),
    ];
    let missing_commits =
        cx.missing_commits.report().filter(|_| !mutant!(MissingCommitsNotPutBack));
    ExpectedFiles {
        file: cx.file.shelf().file(),
        name: cx.file.shelf().name().to_owned(),
        synced: (!cx.file.is_cutting()).then(|| (cx.file.generation(), cx.file.durable().offset)),
        promised: trusted.then_some(cx.voter.promised()),
        loss: if recovered { None } else { cx.voter.unrecovered_loss() },
        missing_commits: missing_commits.map(Box::new),
        marks: marks.into_iter().filter(|mark| mark.1).map(|mark| mark.0).collect(),
        kept: cx.setup.kept.clone(),
        aside: cx.now.wall_us.to_string(),
    }
}

impl FilePresenceChecker {
    pub(in crate::node) fn next_check_due_us(&self) -> u64 {
        let is_checking = self.is_checking_data_files || self.is_checking_raft_log;
        if is_checking { u64::MAX } else { self.next_check_us }
    }

    pub(in crate::node) fn poll_file_check(&mut self, cx: &mut Context) {
        if cx.now.mono_us < self.next_check_due_us() || cx.has_exited() {
            return;
        }
        let expected = expected_files(cx);
        cx.queue_task(DiskTaskPurpose::Names, DiskTask::LookAtNames(expected));
        cx.actions.push(Action::RaftLook);
        self.is_checking_data_files = true;
        self.is_checking_raft_log = true;
    }

    pub(in crate::node) fn on_raft_log_checked(
        &mut self,
        result: Result<bool, DiskError>,
        cx: &mut Context,
    ) {
        self.is_checking_raft_log = false;
        match result {
            Ok(false) => {}
            Ok(true) => self.on_file_recreated("raft-a.log and raft-b.log", cx),
            Err(error) => match Displaced::from_error(&error) {
                // The check of the data file decides whether this node exits.
                Some(Displaced::WithName(_)) => {}
                // That check may be queued behind a task that waits for the directory.
                Some(Displaced::Nameless(why)) => update_data_file_unlinked(Some(why), cx),
                None => cx.fail(&format!("the Raft log can't be written: {error}")),
            },
        }
    }

    fn on_file_recreated(&mut self, name: &str, cx: &mut Context) {
        self.recreated_file_count += 1;
        cx.request_heartbeat();
        slog::crit!(cx.log, "a file of this running node was removed, renamed, replaced or damaged: it is put back, \
            and nothing is lost. Find the cause before it happens again"; "file" => name);
    }

    fn record_recreate_failures(&mut self, failed: Vec<String>, cx: &mut Context) {
        let is_new = failed != self.recreate_failures;
        if !failed.is_empty()
            && (is_new || self.failure_log_timer.is_due(LOG_MISSING_FILE_EVERY_MS, cx.now))
        {
            self.failure_log_timer = RetryTimer::since(cx.now);
            slog::error!(cx.log, "a file of this running node is missing, and can't be put back yet";
                "why" => failed.join("; "));
        }
        if is_new {
            self.recreate_failures = failed;
            cx.request_heartbeat();
        }
    }

    /// The results of the file checks, for this node's report; None if there is nothing to report.
    pub(in crate::node) fn files_report(&self, cx: &Context) -> Option<FilesReport> {
        let report = FilesReport {
            restored: self.recreated_file_count,
            nameless: cx.file.unlinked_reason().cloned().unwrap_or_default(),
            failed: self.recreate_failures.join("; "),
            lost_end: cx.missing_commits.report(),
        };
        (report != FilesReport::default()).then_some(report)
    }
}

fn mark_truncated_blocks(cx: &mut Context) {
    if cx.file.is_cutting() {
        return;
    }
    let Some(lost) = cx.file.shelf().file().take_truncated_range(cx.file.durable().offset) else {
        return;
    };
    let mut blocks = blocks_covering(lost.start, lost.end.min(cx.file.tip().offset));
    let first = blocks.by_ref().take(TRUNCATED_BLOCKS_MAX).collect();
    local_file::mark_blocks_suspect(cx.file.generation(), &first, cx);
    if blocks.next().is_some() {
        cx.emit(Event::VerifyAgain);
    }
}

fn update_data_file_unlinked(nameless: Option<String>, cx: &mut Context) {
    let was_nameless = cx.file.is_unlinked();
    if was_nameless != nameless.is_some() {
        cx.request_heartbeat();
    }
    if !was_nameless && let Some(why) = &nameless {
        slog::crit!(cx.log, "the data file was removed, renamed or replaced while this node was running, and can't be \
            put back: until it is back, nothing that this node writes counts. Do not stop this node: its open file may \
            be the last copy"; "file" => cx.file.shelf().name(), "why" => why);
    }
    if let Some((generation, tip)) = cx.file.set_unlinked_reason(nameless) {
        cx.file.on_append_durable(generation, tip);
    }
}

impl FilePresenceChecker {
    pub(in crate::node) fn on_checked(&mut self, findings: FileCheckFindings, cx: &mut Context) {
        self.is_checking_data_files = false;
        self.next_check_us = cx.now.mono_us + 1000 * FILE_CHECK_EVERY_MS;
        let FileCheckFindings { restored, failed, nameless } = findings;
        restored.iter().for_each(|name| self.on_file_recreated(name, cx));
        if restored.iter().any(|name| name == cx.file.shelf().name() || name == CURRENT) {
            cx.emit(Event::VerifyAgain);
        }
        self.record_recreate_failures(failed, cx);
        update_data_file_unlinked(nameless, cx);
        mark_truncated_blocks(cx);
        // When appends pause, nothing else syncs the record of how far the file is synced.
        local_file::write_sync_marker_if_due(cx);
    }
}

#[cfg(test)]
mod tests;
