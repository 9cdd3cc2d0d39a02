//! The order in which the handlers learn of committed transactions, and of the flip to the next generation.

use roaring::RoaringTreemap;

use super::Core;
use crate::node::state::{NextGenerationFile, local_file, pack_history, voter};
use crate::shelf::Shelf;
use crate::types::Tip;

impl Core {
    /// Makes everything that is committed visible, and notifies the sessions.
    pub(in crate::node) fn make_committed_visible(&mut self) {
        let visible = self.role.visible_seq(&self.cx);
        self.clients.make_visible_up_to(visible, self.proxies.oldest_readable_seq(), &mut self.cx);
    }

    /// Makes the next generation's file current, if that generation was elected and the file is complete.
    pub(super) fn rechain_and_flip_if_elected(&mut self) {
        local_file::rechain_if_due(&mut self.cx);
        self.flip_if_elected_and_complete();
    }

    fn flip_if_elected_and_complete(&mut self) -> bool {
        let Some(next) = self.generations.take_elected_next_file(&mut self.cx) else {
            return false;
        };
        // The difference is computed only now that the next file has the transactions after the cut. Earlier, the
        // objects that those transactions created would count as removed.
        let removed =
            next.removed_oids.unwrap_or_else(|| self.cx.file.shelf().oids() - next.shelf.oids());
        self.flip_to(next.shelf, next.durable_tip, removed, true);
        true
    }

    /// Makes `shelf` the current file. `continues` is false if the old file had another history.
    fn flip_to(
        &mut self,
        shelf: Shelf,
        durable: Tip,
        mut removed: RoaringTreemap,
        continues: bool,
    ) {
        let is_restored = shelf.is_restored();
        // A restore also removes the objects that were created after the restored state, which its build does not know.
        if is_restored && continues {
            removed = self.cx.file.shelf().oids() - shelf.oids();
        }
        pack_history::record_pack(&shelf, continues.then_some(&removed), &mut self.cx);
        let continues = continues && (!is_restored || mutant!(RestoreNotToldToProxy));
        let generation = shelf.generation();
        slog::info!(self.cx.log, "changed to a new generation"; "generation" => generation.0,
            "base_hash" => %shelf.base_hash(), "removed" => removed.len());
        let from = self.cx.file.generation();
        local_file::make_file_current(shelf, durable, &mut self.cx);
        pack_history::store(&mut self.cx);
        let for_proxies = (continues && self.clients.is_serving()).then_some(&removed);
        self.proxies.on_flipped(from, for_proxies, &self.cx);
        self.scrub.on_verified_file_adopted(&mut self.cx);
        self.generations.on_generation_switched(&mut self.cx);
        self.clients.on_generation_switched(from, &mut self.cx);
        self.clients.on_objects_packed_away(generation, removed, &mut self.cx);
        self.cx.request_heartbeat();
    }

    /// Changes to a fetched base that does not continue this node's file: that is blank, or has another history.
    pub(super) fn on_rebased(&mut self, shelf: Shelf) {
        let tip = shelf.tip();
        let old = self.cx.file.shelf().name().to_owned();
        let is_given_up = !self.cx.file.shelf().is_blank();
        self.clients.disconnect_if_shown_lost_data(self.cx.file.committed(), tip.seq, &mut self.cx);
        self.cx.file.reset_for_other_history(tip.seq);
        self.clients.on_history_replaced(tip.seq);
        self.flip_to(shelf, tip, RoaringTreemap::new(), false);
        if is_given_up {
            voter::orphan_file_discarded_by_rescue(old, &mut self.cx);
        }
        self.announce_flip(false);
    }

    /// Flips to a generation that was elected before this node was ready, or reports to the election that waits.
    pub(super) fn on_next_file_complete(&mut self) {
        let built = self.cx.file.next_file().is_some_and(NextGenerationFile::is_built_locally);
        if self.flip_if_elected_and_complete() {
            self.announce_flip(built);
        } else {
            self.role.report_position_if_fenced(&mut self.cx);
        }
    }

    fn announce_flip(&mut self, built: bool) {
        self.generations.note_rebased(built, &self.cx);
        self.role.send_hello_to_master(&mut self.cx);
        self.role.report_position_if_fenced(&mut self.cx);
    }
}
