//! Replaces the in-memory index entries of an open file with an index that is saved on disk.

use std::sync::Arc;

use super::Shelf;
use crate::replay_log::record_or_replay;
use crate::shelf::{NewlySavedIndex, OidMap, is_unreadable_index_error};
use crate::storage::DiskError;
use crate::types::Tip;

impl Shelf {
    /// Announces that a job will save the index up to `until`. Returns false if the objects stored since `until` are
    /// unknown, so that `rely_on` could not use the result.
    pub(crate) fn expect_index(&mut self, until: &Tip) -> bool {
        record_or_replay(|| self.index.prepare_for_save(until.offset))
    }

    /// Cancels `expect_index`: the job has ended without a result.
    pub(crate) fn expect_no_index(&mut self) {
        record_or_replay(|| self.index.cancel_pending_save());
    }

    /// Whether `index` may be adopted: no client still reads an older state, whose record offsets `index` does not
    /// have.
    pub(crate) fn may_rely_on(&self, index: &NewlySavedIndex) -> bool {
        let seq = index.saved.tip.seq;
        let is_needed =
            self.earlier_versions.as_ref().is_some_and(|before| before.has_state_before(seq));
        self.last_visible_seq >= seq && (!is_needed || mutant!(IndexAheadOfReaders))
    }

    /// From now on, looks up the offsets that `index` covers on disk. Returns the in-memory map that this frees.
    /// Nothing changes if the file was cut below the end of the index.
    pub(crate) fn rely_on(&mut self, index: NewlySavedIndex) -> Option<OidMap> {
        let mut freed = None;
        let mut is_used = false;
        if self.has_tip(&index.saved.tip).unwrap_or(false) {
            is_used = record_or_replay(|| {
                let offsets = index.record_offsets;
                freed = offsets.and_then(|offsets| self.index.switch_to_saved_offsets(offsets));
                freed.is_some()
            });
        }
        self.expect_no_index();
        is_used.then(|| {
            self.file_version_token = Arc::default();
            self.has_unreadable_index_page.set(false);
            freed.unwrap_or_default()
        })
    }

    /// The end of the saved index in use, if a part of it could not be read. Some loads fail until it is saved again.
    pub(crate) fn lost_index(&self) -> Option<Tip> {
        let end = || self.index.saved_record_offsets().map(|saved| saved.covered_tip);
        if self.has_unreadable_index_page.get() { record_or_replay(end) } else { None }
    }

    pub(in crate::shelf) fn flag_unreadable_index_page<T>(
        &self,
        read: Result<T, DiskError>,
    ) -> Result<T, DiskError> {
        if read.as_ref().is_err_and(is_unreadable_index_error) {
            self.has_unreadable_index_page.set(true);
        }
        read
    }
}
