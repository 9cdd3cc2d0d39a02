//! How damage in the current file affects the role of this node.

use crate::delays::{DAMAGED_MASTER_PATIENCE_MS, DAMAGED_TAIL_PATIENCE_MS};
use crate::node::handlers::role::master::Master;
use crate::node::handlers::role::slave::Slave;
use crate::node::state::{Context, local_file, voter};
use crate::storage::CHECK_BLOCK;
use crate::storage::loss::LossBound;

impl Master {
    /// Whether transactions that perhaps no other node has are damaged. They can be neither sent nor committed.
    pub fn has_uncommitted_damage(&self, cx: &Context) -> bool {
        let committed_end = cx.file.shelf().end_of(cx.file.committed()).unwrap_or(0);
        let from = committed_end - committed_end % CHECK_BLOCK;
        local_file::first_uncommitted_bad_block(from, DAMAGED_MASTER_PATIENCE_MS, cx).is_some()
    }
}

impl Slave {
    /// Handles a slave whose file ends with another history than its master's, but is damaged there, so that the two
    /// cannot be compared. The slave does what a start would do: it notes what it may have acknowledged, cuts off the
    /// damaged end, and fetches everything again. Until then it neither votes nor acknowledges.
    pub fn discard_damaged_tail(&mut self, cx: &mut Context) {
        let stuck =
            !self.has_matched_append && cx.control.is_open() && cx.voter.quarantine().is_none();
        if !stuck || cx.file.is_cutting() || cx.file.durable().seq != cx.file.tip().seq {
            return;
        }
        let Some(block) = local_file::first_uncommitted_bad_block(0, DAMAGED_TAIL_PATIENCE_MS, cx)
        else {
            return;
        };
        let generation = cx.file.generation();
        let bad = cx.damage.suspect_offset_set(generation);
        let point = cx.file.shelf().sound_before(block, &bad);
        let Some(point) = point.filter(|point| point.seq >= cx.file.committed()) else {
            // One block contains the end of the committed part and the beginning of what is not committed. It cannot be
            // repaired from another node, whose file may differ there, and it cannot be cut off. A start can cut off
            // the committed part, too, and fetch it again.
            let why = "the end of the file is damaged and differs from the master's: the next start repairs it from \
                the other nodes";
            return cx.exit(why, true);
        };
        let tip = cx.file.tip();
        // A node that is already recovering has acknowledged nothing since the first loss.
        let bound = cx.voter.unrecovered_loss().map_or(Some(tip), |loss| loss.bound);
        let end = cx.voter.unrecovered_loss().map_or(tip.offset, |loss| loss.end.max(tip.offset));
        let loss = LossBound { epoch: cx.voter.promised(), generation, end, bound };
        slog::crit!(cx.log, "the end of the file is damaged and differs from the master's: it is kept aside and \
            fetched again. Until then this node neither votes nor acknowledges"; "from" => %point);
        voter::record_loss(loss, cx);
        local_file::cut_file_back(point, "a damaged end of the file", cx);
    }
}
