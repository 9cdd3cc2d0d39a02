//! What this node knows of the archive and of backups. The shell does the work: it reports with `ArchiveTurn`, and the
//! answer says whether this node is the archiver.

mod backups;

use std::collections::BTreeMap;

use packmaster_proto::admin::admin_request::Verb;
use packmaster_proto::admin::{AdminReply, AdminRequest, ArchiveOrders, BackupNoted};
use packmaster_proto::control::{
    ArchiveDirectory, ArchiveReport, Chase, DirectoryAccess, NodeReport,
};
use prost::Message;
use serde::{Deserialize, Serialize};

use self::backups::BackupNotes;
use crate::admin::{done_reply, refusal};
use crate::control::{ARCHIVE_URL, PACK_ON_LOW_SPACE};
use crate::delays::ARCHIVE_FAILED_MS;
use crate::node::state::{Context, missing_commits, time};
use crate::policy::gain::Shortfall;
use crate::types::Now;

/// What the shell has reported about the archive and about backups.
#[derive(Default, Serialize, Deserialize)]
pub struct ArchiveReportState {
    /// The shell's last report, and when it came.
    report: Option<(ArchiveReport, Now)>,
    backups: BackupNotes,
    is_archive_unseen: bool,
    archive_directory: Option<ArchiveDirectory>,
    is_pruning: bool,
    /// The uploads cannot gain on the clients.
    shortfall: Option<Shortfall>,
    /// The folder with another history for which an administrator has sent `TakeBackArchive` to this node.
    taken_back: String,
}

fn peer_reports(cx: &Context) -> impl Iterator<Item = &NodeReport> {
    let beats = cx.control.members().filter_map(|member| cx.peers.health().heartbeat(member.id));
    beats.map(|beat| beat.report())
}

fn is_present(report: &ArchiveReport, cx: &Context) -> bool {
    !cx.settings.archive_url.is_empty()
        && report.url_changed == cx.control.setting_changed(ARCHIVE_URL)
}

fn own_archive_report(cx: &Context) -> Option<&ArchiveReport> {
    cx.archive.report.as_ref().map(|(report, _)| report).filter(|report| is_present(report, cx))
}

pub fn furthest_archive_report(cx: &Context) -> Option<&ArchiveReport> {
    let others = peer_reports(cx).filter_map(|report| report.archive.as_ref());
    let reports = others.filter(|report| is_present(report, cx)).chain(own_archive_report(cx));
    reports.max_by_key(|report| (report.generation, report.seq, report.wall_us))
}

/// Whether this node has recently failed to archive, so that another node should be the archiver.
pub fn has_archiving_failed_recently(cx: &Context) -> bool {
    // If the store is full, every node fails. A change of the archiver would only make the pruning start again.
    if cx.archive.is_pruning {
        return false;
    }
    let is_recent =
        cx.archive.report.as_ref().is_some_and(|(_, at)| cx.now.since_ms(*at) < ARCHIVE_FAILED_MS);
    // The shell does not repeat a report that stays the same.
    let is_trying = cx.control.archiver() == Some(cx.setup.id) || is_standby(cx);
    (is_recent || is_trying) && has_last_attempt_failed(cx)
}

fn has_last_attempt_failed(cx: &Context) -> bool {
    own_archive_report(cx).is_some_and(|report| !report.error.is_empty())
}

/// After an outage, the store may work only for a node that has had its turn. That node finds out by an upload, which
/// does no harm beside the archiver's. The leader then names it, and the history gets no entry for a failed attempt.
fn is_standby(cx: &Context) -> bool {
    let archiver = cx.control.archiver().filter(|archiver| *archiver != cx.setup.id);
    let beat = archiver.and_then(|archiver| cx.peers.health().heartbeat(archiver));
    has_last_attempt_failed(cx)
        && beat.is_some_and(|beat| beat.archive_failed)
        && !mutant!(FailedArchiversRest)
}

/// Whether this node would fail as the archiver. For the archiver itself, only its attempts count.
pub fn is_directory_unusable(cx: &Context) -> bool {
    let url_changed = cx.control.setting_changed(ARCHIVE_URL);
    let check = cx.archive.archive_directory.filter(|check| check.url_changed == url_changed);
    let is_usable = |check: ArchiveDirectory| {
        use DirectoryAccess::{AccessUnknown, Creatable, InUse, Writable};
        !cx.archive.is_archive_unseen
            && matches!(check.access(), AccessUnknown | Creatable | InUse | Writable)
    };
    cx.control.archiver() != Some(cx.setup.id) && !check.is_none_or(is_usable)
}

pub fn fill_report(report: &mut NodeReport, cx: &Context) {
    report.archive = own_archive_report(cx).cloned();
    report.outruns.extend(cx.archive.shortfall.map(|rates| rates.to_protobuf(Chase::Archive)));
    report.archive_taken_back.clone_from(&cx.archive.taken_back);
    report.backup_wall_us = cx.archive.backups.last_wall_us;
    report.refused_backup = cx.archive.backups.refused.clone();
    report.backup_attempts = cx.archive.backups.attempts.clone();
    if cx.control.data_members().any(|member| member.id == cx.setup.id) {
        report.is_archive_unseen = cx.archive.is_archive_unseen;
        report.archive_directory = cx.archive.archive_directory;
    }
}

fn diverged_folder(cx: &Context) -> Option<String> {
    Some(furthest_archive_report(cx)?.diverged_folder.clone()).filter(|folder| !folder.is_empty())
}

/// The newest folder that an administrator has taken back at any node. That word ends with the divergence.
fn folder_taken_back(cx: &mut Context) -> String {
    if diverged_folder(cx).is_none() {
        cx.archive.taken_back.clear();
        return String::new();
    }
    let folders = peer_reports(cx).map(|report| &report.archive_taken_back);
    folders.fold(&cx.archive.taken_back, Ord::max).clone()
}

fn take_back(request_id: u64, cx: &mut Context) -> AdminReply {
    if cx.missing_commits.stops_commits() {
        return refusal(request_id, missing_commits::REFUSAL);
    }
    let other_error = furthest_archive_report(cx)
        .filter(|report| report.diverged_folder.is_empty())
        .into_iter()
        .flat_map(|report| [&report.error, &report.read_error, &report.prune_error])
        .find(|error| !error.is_empty());
    if let Some(error) = other_error {
        let why = format!(
            "no copy has taken the archive, so this command cannot help with its error: {error}"
        );
        return refusal(request_id, why);
    }
    cx.archive.taken_back = diverged_folder(cx).unwrap_or_default();
    let is_unchanged = cx.archive.taken_back.is_empty();
    AdminReply { is_unchanged, ..done_reply(request_id, String::new(), Vec::new()) }
}

/// Answers `ArchiveTurn`, `TakeBackArchive` and the notes about backups. None for any other request.
pub fn answer(request: &AdminRequest, cx: &mut Context) -> Option<AdminReply> {
    let done = done_reply(request.id, String::new(), Vec::new());
    let turn = match &request.verb {
        Some(Verb::ArchiveTurn(turn)) => turn,
        Some(Verb::NoteBackup(_)) => {
            cx.archive.backups.last_wall_us = cx.now.wall_us;
            let noted = BackupNoted {
                time: time::cluster_time(cx),
                generation: cx.control.generation().map_or(0, |current| current.number.0),
                restores: cx.control.finished_restores().to_vec(),
            };
            return Some(AdminReply { data: noted.encode_to_vec().into(), ..done });
        }
        Some(Verb::NoteRefusedBackup(note)) => {
            cx.archive.backups.note_refusal(&note.why, cx.now);
            return Some(done);
        }
        Some(Verb::NoteBackupAttempt(note)) => {
            cx.archive.backups.note_attempt(note.failure.as_deref(), cx.now);
            return Some(done);
        }
        Some(Verb::TakeBackArchive(_)) => return Some(take_back(request.id, cx)),
        _ => return None,
    };
    cx.archive.is_archive_unseen = turn.is_unseen;
    cx.archive.archive_directory = turn.directory;
    cx.archive.is_pruning = turn.is_pruning;
    cx.archive.shortfall = turn.outrun.as_deref().map(Shortfall::of);
    if let Some(end) = &turn.foreign_end {
        missing_commits::on_foreign_end_of_archive(**end, cx);
    }
    if let Some(stored) = turn.stored.clone() {
        // After a rescue, a position of the former cluster would hide all new reports.
        let own = (cx.file.generation().0, cx.file.tip().seq.0);
        let (generation, seq) = own.min((stored.generation, stored.seq));
        let report = ArchiveReport { generation, seq, error: String::new(), ..*stored };
        cx.archive.report = Some((report, cx.now));
    }
    if let Some(report) = turn.report.as_deref().cloned() {
        let gap_found_wall_us = match furthest_archive_report(cx) {
            _ if report.gap.is_empty() => 0,
            Some(known) if known.gap == report.gap => known.gap_found_wall_us,
            _ => cx.now.wall_us,
        };
        let report = ArchiveReport { wall_us: cx.now.wall_us, gap_found_wall_us, ..report };
        cx.archive.report = Some((report, cx.now));
    }
    cx.archive.backups = cx.archive.backups.merged(turn, &Vec::from_iter(peer_reports(cx)), cx.now);
    let mut settings: BTreeMap<String, String> =
        cx.control.settings().map(|(name, value)| (name.into(), value.into())).collect();
    if cx.control.packs_on_low_space() {
        // The default differs between clusters, and a cluster that is restored from the archive inherits the value.
        settings.insert(PACK_ON_LOW_SPACE.into(), "on".into());
    }
    let orders = ArchiveOrders {
        url: cx.settings.archive_url.clone(),
        url_changed: cx.control.setting_changed(ARCHIVE_URL),
        is_archiver: cx.control.archiver() == Some(cx.setup.id),
        is_standby: is_standby(cx),
        settings,
        known: furthest_archive_report(cx).cloned(),
        backup_wall_us: cx.archive.backups.last_wall_us,
        refused_backup: cx.archive.backups.refused.clone(),
        backup_attempts: cx.archive.backups.attempts.clone(),
        time: time::cluster_time(cx),
        generation: cx.file.generation().0,
        taken_back: folder_taken_back(cx),
        is_on_hold: cx.missing_commits.stops_commits(),
        given_up_wall_us: cx.missing_commits.accepted_wall_us(),
    };
    Some(AdminReply { data: orders.encode_to_vec().into(), ..done })
}
