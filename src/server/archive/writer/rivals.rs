//! Tells the work of a node's copy from the node's own.
//!
//! A clone of the host looks like a restart to its own node, which continues the archive. Only the original can know:
//! it has run since its last upload, and finds another history after that. So the original takes the archive back, in a
//! new timeline. The clone does not do the same, since nobody takes back a timeline that another writer has begun, or
//! takes the archive from the process that has written before it.

use super::{ArchiveUpdateRequest, Result, Writer};
use crate::archive::folder::Folder;
use crate::archive::object::{read_piece_summary, split_off_store_error};
use crate::archive::place::{OwnUploads, WriterPlace};
use crate::system::lock;

impl Writer {
    /// Whether the archive goes further than any node of this cluster has brought it.
    fn is_news(&self, newest: &Folder) -> bool {
        self.expected_end.as_ref().is_some_and(|expected| expected.is_passed_by(newest))
    }

    /// Whether a copy of this database may have written the end of the archive.
    pub(super) fn may_be_of_rival(&self, newest: &Folder) -> bool {
        let places = self.place.as_ref().zip(newest.last_known_piece().1.writer.as_deref());
        // Before its first upload, this process finds the pieces of the node's previous one.
        let has_uploaded = lock(&self.own_uploads).is_some();
        let is_copy = |(own, last): (&WriterPlace, &WriterPlace)| {
            own.is_same_node_elsewhere(last)
                || has_uploaded && own.is_same_node(last) && own != last
        };
        self.diverged_folder.is_some() || self.is_news(newest) && places.is_some_and(is_copy)
    }

    /// The node that has started after this one, and has continued this one's timeline with the history in `newest`.
    pub(super) fn later_start_in(&self, newest: &Folder) -> Result<Option<WriterPlace>> {
        let own = lock(&self.own_uploads).clone();
        let Some(own) = own.filter(|own| own.timeline == newest.name.timeline) else {
            return Ok(None);
        };
        let mut other = newest.last_known_piece().1.writer.clone().filter(|_| self.is_news(newest));
        // Both may have appended at the same moment.
        if let Some(piece) = &newest.conflicting_piece
            && other.as_deref().is_none_or(|other| Some(other) == self.place.as_ref())
        {
            let summary = read_piece_summary(&*self.store, &newest.name, piece);
            other = split_off_store_error(summary)?.ok().and_then(|summary| summary.writer);
        }
        let is_later = |other: &WriterPlace| {
            other.node.is_some() && ![&self.place, &own.predecessor].contains(&&Some(other.clone()))
        };
        Ok(other.map(|other| *other).filter(is_later))
    }

    /// Records an update that has succeeded, and has added this many bytes after those of `last_writer`.
    pub(super) fn record_own_update(
        &self,
        last_writer: Option<WriterPlace>,
        added_bytes: u64,
        update: &ArchiveUpdateRequest,
    ) {
        let mut own = lock(&self.own_uploads);
        let is_node = self.place.as_ref().is_some_and(|place| place.node.is_some());
        if own.is_none() && is_node && added_bytes > 0 {
            *own = Some(OwnUploads { predecessor: last_writer, timeline: 0, current_us: 0 });
        }
        if let Some((own, last)) = own.as_mut().zip(self.last_archived_piece.as_ref()) {
            own.timeline = last.folder.timeline;
            own.current_us = update.up_to_date_at.map_or(own.current_us, |at| at.wall_us);
        }
    }

    /// Until when the archive is known to have had this node's history, and no rival's; None if that is not known.
    pub(super) fn own_history_until_us(&self) -> Option<u64> {
        // An idle archiver reports the archive as current without asking the store.
        let checked_us = lock(&self.own_uploads).as_ref().map(|own| own.current_us);
        let reported_us = self.expected_end.as_ref().map(|end| end.current_us);
        checked_us.into_iter().chain(reported_us).find(|time_us| *time_us > 0)
    }
}
