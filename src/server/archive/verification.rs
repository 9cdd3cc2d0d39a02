//! Reads a cluster's archive back, piece by piece, from the newest folder to the oldest.
//!
//! Each request to a store may cost money. So a pass has a daily budget, and may take many days. Its position is in the
//! report, and the next archiver continues there. A pass stops at the first bad piece, and tries that one again later.

use packmaster_core::replica::SourceError;
use packmaster_proto::control::ArchiveVerification;

use super::folder::Folder;
use super::health::{ArchiveHealthTracker, InspectedListing};
use super::names::{FolderName, Piece};
use super::object::{ObjectError, ObjectResult, get_piece};
use super::store::Store;

const DAY_US: u64 = 86_400_000_000;
/// The daily budget of requests: this many, plus some for each update of the previous day that had new data.
const DAILY_REQUESTS_BASE: u64 = 300;
const REQUESTS_PER_UPLOAD: u64 = 4;
/// The daily budget of bytes: this many times the length of the newest file, but at least `DAILY_BYTES_MIN`.
const DAILY_FILE_LENGTHS: u64 = 4;
const DAILY_BYTES_MIN: u64 = 256 << 20;

impl ArchiveHealthTracker {
    /// Whether `continue_verification` has something to do. `every_us` is the setting `scrub.every`.
    pub(crate) fn is_verification_due(&self, every_us: u64, now_us: u64) -> bool {
        let verified_us = self.lock_report().verified_wall_us;
        let pass = self.with_verification_state(|pass| pass.clone());
        let is_due = pass.started_wall_us > 0
            || !pass.fault.is_empty()
            || now_us.abs_diff(verified_us) >= every_us;
        every_us > 0 && is_due && self.refill_and_check_budget(every_us, now_us)
    }

    fn with_verification_state<T>(&self, change: impl FnOnce(&mut ArchiveVerification) -> T) -> T {
        change(self.lock_report().verification.get_or_insert_default())
    }

    fn refill_and_check_budget(&self, every_us: u64, now_us: u64) -> bool {
        let report = &mut *self.lock_report();
        let pass = report.verification.get_or_insert_default();
        if now_us.abs_diff(pass.day_wall_us) >= DAY_US {
            pass.day_wall_us = now_us;
            pass.bytes_left = DAILY_BYTES_MIN.max(DAILY_FILE_LENGTHS * report.end);
            pass.requests_left =
                DAILY_REQUESTS_BASE + REQUESTS_PER_UPLOAD * std::mem::take(&mut pass.uploads);
        }
        // The first pass shows whether the archive works at all.
        let is_first =
            report.verified_wall_us == 0 && pass.fault.is_empty() && report.incomplete.is_empty();
        every_us < DAY_US || is_first || pass.bytes_left > 0 && pass.requests_left > 0
    }

    /// Continues the pass until it ends, finds a bad piece, has used up the budget, or `should_pause` says so. A bad
    /// piece of the newest folder is dropped from `review`, so that its `audit` has the writer repair it.
    pub(crate) fn continue_verification(
        &self,
        store: &dyn Store,
        review: &mut InspectedListing,
        every_us: u64,
        now_us: u64,
        should_pause: &dyn Fn() -> bool,
    ) -> Result<(), SourceError> {
        let (position, offset) = self.with_verification_state(|pass| {
            // Damage that stays must not keep the newer folders from being verified again.
            let is_stuck = !pass.fault.is_empty()
                && pass.folder == pass.fault_folder
                && now_us.abs_diff(pass.started_wall_us) >= every_us;
            if pass.started_wall_us == 0 || is_stuck {
                pass.started_wall_us = now_us;
                pass.folder = String::new();
                pass.offset = 0;
            }
            (FolderName::parse(&pass.folder), pass.offset)
        });
        let mut has_read = false;
        let is_left = |folder: &&Folder| position.as_ref().is_none_or(|at| folder.name <= *at);
        for folder in review.listing.folders.iter().rev().filter(is_left) {
            let from = if position.as_ref() == Some(&folder.name) { offset } else { 0 };
            let mut pieces = folder.row_pieces(from);
            while let Some(piece) = pieces.next_piece()? {
                self.with_verification_state(|pass| {
                    pass.folder = folder.name.to_string();
                    pass.offset = piece.from;
                });
                let may_go_on =
                    self.refill_and_check_budget(every_us, now_us) && !(has_read && should_pause());
                has_read = true;
                match may_go_on
                    .then(|| self.verify_piece(store, &folder.name, &piece))
                    .transpose()?
                {
                    Some(Ok(())) => continue,
                    Some(Err(ObjectError::Store(_))) | None => {}
                    Some(Err(why)) => {
                        let name = folder.name.clone();
                        let newest = review.listing.folders.last_mut().filter(|it| it.name == name);
                        newest
                            .map_or(Ok(()), |newest| newest.drop_piece(piece, why.to_string()))?;
                    }
                }
                self.record_oldest_restorable(review);
                return Ok(());
            }
            self.with_verification_state(|pass| {
                // A pass that resumed within this folder has not read the damage that a probe found at its beginning.
                if pass.fault_folder == folder.name.as_str() && from <= pass.fault_offset {
                    pass.fault.clear();
                    pass.fault_folder.clear();
                }
            });
        }
        let is_listed =
            |name: &str| review.listing.folders.iter().any(|folder| folder.name.as_str() == name);
        let started_us = self.with_verification_state(|pass| {
            if !is_listed(&pass.fault_folder) {
                pass.fault.clear();
                pass.fault_folder.clear();
            }
            let started_us = std::mem::take(&mut pass.started_wall_us);
            pass.fault.is_empty().then_some(started_us)
        });
        if review.findings.is_sound()
            && let Some(started_us) = started_us
        {
            self.lock_report().verified_wall_us = started_us;
        }
        self.record_oldest_restorable(review);
        Ok(())
    }

    /// Reads a piece, charges it to the budget, and records its damage. The inner error of the store is a refusal.
    fn verify_piece(
        &self,
        store: &dyn Store,
        folder: &FolderName,
        piece: &Piece,
    ) -> Result<ObjectResult<()>, SourceError> {
        self.with_verification_state(|pass| {
            pass.bytes_left = pass.bytes_left.saturating_sub(piece.len());
            pass.requests_left = pass.requests_left.saturating_sub(1);
        });
        let Err(error) = get_piece(store, folder, piece) else {
            self.with_verification_state(|pass| {
                let covers_fault = (piece.from..piece.to).contains(&pass.fault_offset);
                if covers_fault && pass.fault_folder == folder.as_str() {
                    pass.fault.clear();
                    pass.fault_folder.clear();
                }
            });
            return Ok(Ok(()));
        };
        let why = match &error {
            ObjectError::Store(SourceError::Refused(why)) => format!("cannot be read: {why}"),
            ObjectError::Store(error) => return Err(error.clone()),
            why => why.to_string(),
        };
        self.note_damage(folder.as_str(), piece.from, &format!("{folder}/{piece} {why}"));
        Ok(Err(error))
    }
}
