//! The order in which the handlers learn of committed transactions, and of the flip to the next generation.

use roaring::RoaringTreemap;

use super::Core;
use crate::node::state::{RebasedFile, local_file, voter};
use crate::shelf::Shelf;
use crate::types::Tip;

impl Core {
    /// Makes everything that is committed visible, and notifies the sessions.
    pub(in crate::node) fn apply_committed(&mut self) {
        let visible = self.role.visible(&self.cx);
        self.clients.show(visible, self.proxies.reads_before(), &mut self.cx);
    }

    /// Makes the next generation's file current, if that generation was elected and the file is complete.
    pub(super) fn flip_if_ready(&mut self) {
        local_file::follow_at_once(&mut self.cx);
        self.flip_if_complete();
    }

    fn flip_if_complete(&mut self) -> bool {
        let Some(next) = self.generations.take_elected(&mut self.cx) else { return false };
        // The difference is computed only now that the next file has the transactions after the cut. Earlier, the
        // objects that those transactions created would count as removed.
        let removed =
            next.removed.unwrap_or_else(|| self.cx.file.shelf().oids() - next.shelf.oids());
        self.flip_to(next.shelf, next.durable, removed, true);
        true
    }

    /// Makes `shelf` the current file. `continues` is false if the old file had another history.
    fn flip_to(&mut self, shelf: Shelf, durable: Tip, removed: RoaringTreemap, continues: bool) {
        let is_restored = shelf.is_restored();
        // A restore also removes the objects that were created after the restored state, which its build does not know.
        let removed = if is_restored && continues {
            self.cx.file.shelf().oids() - shelf.oids()
        } else {
            removed
        };
        let continues = continues && (!is_restored || mutant!(RestoreNotToldToProxy));
        let generation = shelf.generation();
        slog::info!(self.cx.log, "changed to a new generation"; "generation" => generation.0,
            "base_hash" => %shelf.base_hash(), "removed" => removed.len());
        let from = self.cx.file.generation();
        local_file::take_file(shelf, durable, &mut self.cx);
        let for_proxies = (continues && self.clients.is_serving()).then_some(&removed);
        self.proxies.on_flipped(from, for_proxies, &self.cx);
        self.scrub.scrubbed(&mut self.cx);
        self.generations.on_flipped(&mut self.cx);
        self.clients.on_flipped(from, &mut self.cx);
        self.clients.on_removed(generation, removed, &mut self.cx);
        self.cx.heartbeat_soon();
    }

    /// A node with an older generation changes to the base that it has built or fetched.
    pub(super) fn on_rebased(&mut self, rebased: RebasedFile) {
        let RebasedFile { shelf, durable, removed, built, shares_cut } = rebased;
        let end = shelf.tip().seq;
        let old = self.cx.file.shelf().name().to_owned();
        let is_given_up = !shares_cut && !self.cx.file.shelf().is_blank();
        let removed = if shares_cut {
            // The sessions must learn what is committed before the new file shows it.
            self.apply_committed();
            // This node's clients must be notified of the objects that the pack has removed.
            removed.unwrap_or_else(|| self.cx.file.shelf().oids() - shelf.oids())
        } else {
            self.clients.drop_shown(self.cx.file.committed(), end, &mut self.cx);
            self.cx.file.jump_to(end);
            self.clients.on_jumped(end);
            removed.unwrap_or_default()
        };
        self.flip_to(shelf, durable, removed, shares_cut);
        if is_given_up {
            voter::keep_given_up(old, &mut self.cx);
        }
        self.after_flip(built);
    }

    /// Flips to a generation that was elected before this node was ready, now that its file is complete.
    pub(super) fn on_next_complete(&mut self) {
        let built = self.cx.file.next().is_some_and(|next| next.removed.is_some());
        if self.flip_if_complete() {
            self.after_flip(built);
        }
    }

    fn after_flip(&mut self, built: bool) {
        let generation = self.cx.file.generation();
        self.generations.note_rebased(generation, built, &mut self.cx);
        self.role.hello_master(&mut self.cx);
        self.role.report_to_leader(&mut self.cx);
    }
}
