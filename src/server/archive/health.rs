//! Maintains the report about the archive that a cluster's status shows.
//!
//! The report passes from one archiver to the next, and each node keeps it on its disk. So an archiver knows what was
//! written before it, and can tell a new archive from one that is gone. The writer and the reviews add what they find.

use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Instant;

use packmaster_core::admin::render::shell::printable;
use packmaster_core::replica::{ReplicaError, SourceError};
use packmaster_proto::control::ArchiveReport;

use super::audit::Audit;
use super::encoding::short_key_names;
use super::folder::{FirstUpload, Folder, FolderRecipients};
use super::inspect::{RestorableInventory, gap, inspect_listing};
use super::names::FolderName;
use super::object::split_off_store_error;
use super::place::{FormerRetention, WriterPlace};
use super::store::Store;
use super::survey::ArchiveListing;
use super::words::point;
use super::writer::{ExpectedArchiveEnd, Writer};
use crate::system::lock;

/// Longer texts are truncated, since every heartbeat carries the report.
const TEXT_CHARS_MAX: usize = 400;

const ACCEPT_LOSS_COMMAND: &str = "packmaster ctl accept-archive-loss";

/// Keeps the archiver's report about the archive up to date.
pub(crate) struct ArchiveHealthTracker {
    report: Mutex<ArchiveReport>,
}

pub(crate) struct InspectedListing {
    pub(super) listing: ArchiveListing,
    pub(super) findings: RestorableInventory,
    began: Instant,
}

impl InspectedListing {
    /// Reviews the archive, and also returns whether all folders were covered. If the store refuses to read an older
    /// folder, as after a move to cold storage, that is a fault, and only the newer folders are reviewed.
    fn list_and_inspect(store: &Arc<dyn Store>) -> Result<(InspectedListing, bool), ReplicaError> {
        let began = Instant::now();
        let mut listing = ArchiveListing::from_store(store)?;
        let refusal = match inspect_listing(store, &mut listing, false, &mut |_, _| {}) {
            Ok(findings) => return Ok((InspectedListing { listing, findings, began }, true)),
            Err(refusal @ ReplicaError::Source(SourceError::Refused(_))) => refusal,
            Err(error) => return Err(error),
        };
        let is_refused = |folder: &mut Folder| {
            split_off_store_error(folder.next.clone()).is_err()
                || folder.load_whole().and_then(|()| folder.read_recipients()).is_err()
        };
        let refused = listing.folders.iter_mut().rposition(is_refused);
        let Some(last) = refused.filter(|at| at + 1 < listing.folders.len()) else {
            return Err(refusal);
        };
        let fault = format!("{} cannot be read: {refusal}", listing.folders[last].name);
        listing.folders.drain(..=last);
        let mut findings = inspect_listing(store, &mut listing, false, &mut |_, _| {})?;
        findings.faults.push(fault);
        Ok((InspectedListing { listing, findings, began }, false))
    }

    /// The time that the start of the retention period must pass before a folder can be removed. None if there is only
    /// one folder, and nothing before it.
    pub(crate) fn next_prunable_time_us(&self) -> Option<u64> {
        let has_remains = self.listing.has_remains_of_removal();
        let successors = self.findings.ranges.iter().skip(usize::from(!has_remains));
        let firsts = successors.filter_map(|range| range.first_tx);
        firsts.map(|first| first.time_us).filter(|time_us| *time_us > 0).min()
    }

    pub(crate) fn audit(&self) -> Audit {
        Audit::of_listing(&self.listing, self.began)
    }

    pub(crate) fn former_retention(&self) -> Option<FormerRetention> {
        self.listing.folders.last()?.last_known_piece().1.former_retention
    }

    /// Folder and name of the oldest piece, which a store's lifecycle rules would remove first.
    pub(crate) fn oldest_piece_location(&self) -> Option<(String, String)> {
        let folder = self.listing.folders.first()?;
        Some((folder.name.to_string(), folder.first_piece()?.to_string()))
    }
}

pub(super) fn shortened(text: &str) -> String {
    printable(text).chars().take(TEXT_CHARS_MAX).collect()
}

impl ArchiveHealthTracker {
    /// `known` is the newest report of any node, and `recipients` the present setting.
    pub fn new(mut known: ArchiveReport, recipients: &str) -> ArchiveHealthTracker {
        let keys = short_key_names(recipients).join(",");
        if known.keys != keys && !known.folder.is_empty() {
            known.current_wall_us = 0;
            known.first_wall_us = 0;
            known.verified_wall_us = 0;
            known.verification = None;
        }
        let report = ArchiveReport { keys, error: String::new(), ..known };
        ArchiveHealthTracker { report: Mutex::new(report) }
    }

    pub(super) fn lock_report(&self) -> MutexGuard<'_, ArchiveReport> {
        lock(&self.report)
    }

    pub(crate) fn current_report(&self) -> ArchiveReport {
        let report = self.lock_report();
        let damage = report.verification.as_ref().map(|pass| &pass.fault);
        let mut faults =
            [&report.missing, &report.lost, &report.incomplete].into_iter().chain(damage);
        let fault = faults.find(|fault| !fault.is_empty()).cloned().unwrap_or_default();
        ArchiveReport { fault, ..report.clone() }
    }

    /// The folder and end that the next update should find in the archive; None if nothing was written yet.
    pub(crate) fn expected_archive_end(&self) -> Option<ExpectedArchiveEnd> {
        let report = self.lock_report();
        let expected = ExpectedArchiveEnd {
            folder: FolderName::parse(&report.folder),
            end: report.end,
            current_us: report.current_wall_us,
        };
        (expected.folder.is_some() || report.current_wall_us > 0).then_some(expected)
    }

    /// Records that the archive reaches this generation and seq, which was the database's newest state at `wall_us`.
    /// Returns true if this clears an error.
    pub(crate) fn note_written(
        &self,
        writer: &Writer,
        generation: u64,
        seq: u64,
        wall_us: u64,
    ) -> bool {
        let mut report = self.lock_report();
        let (folder, end) = writer.last_folder_and_length().unwrap_or_default();
        if (&folder, end) != (&report.folder, report.end) {
            report.verification.get_or_insert_default().uploads += 1;
        }
        report.folder = folder;
        report.end = end;
        report.generation = generation;
        report.seq = seq;
        report.current_wall_us = wall_us;
        report.missing.clear();
        report.diverged_folder.clear();
        !std::mem::take(&mut report.error).is_empty()
    }

    /// Records that an update has failed. Returns whether the previous update had succeeded.
    pub(crate) fn record_failed_update(&self, why: &str) -> bool {
        std::mem::replace(&mut self.lock_report().error, shortened(why)).is_empty()
    }

    pub(crate) fn record_divergence(&self, folder: &FolderName) {
        self.lock_report().diverged_folder = folder.to_string();
    }

    pub(crate) fn record_taken_back(&self, from: &WriterPlace, wall_us: u64) {
        let mut report = self.lock_report();
        report.displaced_writer = shortened(&from.to_string());
        report.taken_back_wall_us = wall_us;
    }

    /// Records that the archive's directory is missing what was written; it may only be unmounted. Returns the message.
    pub(crate) fn record_directory_missing(&self, why: &str) -> String {
        let text = format!(
            "{why}, so nothing is written. Mount it on every node. If it is gone for good, start a new archive: \
             {ACCEPT_LOSS_COMMAND}"
        );
        self.lock_report().missing = shortened(&text);
        text
    }

    /// Records that the archive is in its place, even if nothing could be written to it.
    pub(crate) fn clear_directory_missing(&self) {
        self.lock_report().missing.clear();
    }

    /// Records that a store shared by all nodes has lost what was written, and resets what was known about it.
    pub(crate) fn record_archive_lost(&self, why: &str) {
        let lost = Self::data_loss_message(&format!("{why}, so a new copy was started"));
        let mut report = self.lock_report();
        let ArchiveReport { url_changed, generation, seq, .. } = *report;
        let keys = report.keys.clone();
        *report = ArchiveReport { url_changed, generation, seq, keys, lost, ..Default::default() };
    }

    fn data_loss_message(why: &str) -> String {
        shortened(&format!(
            "{why}. Earlier states may be lost. To accept that: {ACCEPT_LOSS_COMMAND}"
        ))
    }

    pub(crate) fn set_read_error(&self, why: Option<String>) {
        let text = why.map(|why| shortened(&format!("cannot read it back: {why}")));
        self.lock_report().read_error = text.unwrap_or_default();
    }

    pub(crate) fn set_prune_error(&self, why: Option<String>) {
        let text =
            why.map(|why| shortened(&format!("cannot remove old folders (archive.keep): {why}")));
        self.lock_report().prune_error = text.unwrap_or_default();
    }

    /// Lists the archive and updates the report. Folders that end before `kept_since_us` may have been pruned on
    /// purpose.
    pub(crate) fn inspect_and_update_report(
        &self,
        store: &Arc<dyn Store>,
        kept_since_us: u64,
    ) -> Result<InspectedListing, ReplicaError> {
        let (review, is_of_all) = InspectedListing::list_and_inspect(store)?;
        let RestorableInventory { ranges, faults, .. } = &review.findings;
        let fault =
            ranges.iter().rev().find_map(|range| range.why_incomplete.as_ref()).or(faults.first());
        let gap = ranges.windows(2).rev().find_map(|pair| gap(&pair[0], &pair[1]));
        let gap = gap.map(|(last, first)| format!("between {} and {}", point(last), point(first)));
        let mut report = self.lock_report();
        report.incomplete = fault.map_or_default(|fault| shortened(fault));
        report.gap = gap.unwrap_or_default();
        if is_of_all
            && let Some((oldest, range)) = review.listing.folders.first().zip(ranges.first())
        {
            let was_pruned = range.first_tx.is_some_and(|first| first.time_us <= kept_since_us);
            let gone = FolderName::parse(&report.oldest_folder)
                .filter(|known| *known < oldest.name && !was_pruned);
            let is_back =
                FolderName::parse(&report.lost_folder).is_some_and(|lost| oldest.name <= lost);
            let has_expired = !report.lost_folder.is_empty()
                && range.first_tx.is_some_and(|first| (1..=kept_since_us).contains(&first.time_us));
            if is_back || has_expired {
                report.lost.clear();
                report.lost_folder.clear();
            }
            if let Some(gone) = gone
                && report.lost.is_empty()
            {
                report.lost =
                    Self::data_loss_message(&format!("its oldest folder, {gone}, is gone"));
                report.lost_folder = gone.to_string();
            }
            report.oldest_folder = oldest.name.to_string();
        }
        drop(report);
        self.record_oldest_restorable(&review);
        Ok(review)
    }

    /// Records for the status how far back all folders are complete, readable, and decryptable with the present key.
    pub(super) fn record_oldest_restorable(&self, review: &InspectedListing) {
        let mut report = self.lock_report();
        let damaged = report.verification.as_ref().map_or("", |pass| &pass.fault_folder);
        let is_usable = |range: &&super::RestorableRange| {
            let opens = matches!(&range.recipients,
                FolderRecipients::To(keys) if keys.is_empty() || keys.join(",") == report.keys);
            opens
                && range.why_incomplete.is_none()
                && range.newest_state.is_some()
                && range.folder != damaged
        };
        let usable = review.findings.ranges.iter().rev().take_while(is_usable);
        let first_us =
            usable.filter_map(|range| range.first_tx).last().map_or(0, |first| first.time_us);
        report.first_wall_us = first_us;
    }

    /// Asks the store for the oldest piece, which costs one request. Returns false if the piece is gone, or if the
    /// store refuses to read it. A refusal is also recorded as damage.
    pub(crate) fn probe(
        &self,
        store: &dyn Store,
        oldest: &(String, String),
    ) -> Result<bool, SourceError> {
        let (folder, piece) = oldest;
        let probed = store.is_readable(folder, piece);
        if let Err(SourceError::Refused(why)) = &probed {
            self.note_damage(folder, 0, &format!("{folder}/{piece} cannot be read: {why}"));
            return Ok(false);
        }
        probed
    }

    /// Whether the store again has the folder that the report calls gone. Costs a few requests while there is such a
    /// folder. Only a review ends the fault.
    pub(crate) fn is_lost_folder_back(&self, store: &Arc<dyn Store>) -> Result<bool, SourceError> {
        let Some(name) = FolderName::parse(&self.lock_report().lost_folder) else {
            return Ok(false);
        };
        let folder = Folder::open(store, name)?;
        Ok(folder.first_upload == FirstUpload::Finished && folder.list_pieces(0).peek()?.is_some())
    }

    /// Records damage in a folder. It is reported until a verification has got past that folder.
    pub(super) fn note_damage(&self, folder: &str, offset: u64, why: &str) {
        let mut report = self.lock_report();
        let pass = report.verification.get_or_insert_default();
        if FolderName::parse(&pass.fault_folder) <= FolderName::parse(folder) {
            pass.fault_folder = folder.to_owned();
            pass.fault_offset = offset;
            pass.fault = shortened(why);
        }
    }
}
