//! A node that has lost the end of its file is *recovering*: its votes and acknowledgements do not count until it has
//! regained everything that it may have acknowledged.

use super::Slave;
use crate::delays::DAMAGED_TAIL_PATIENCE_MS;
use crate::node::handlers::role::Role;
use crate::node::state::{Context, local_file, voter};
use crate::storage::loss::LossBound;
use crate::types::Tip;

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
            return cx.fail(why);
        };
        let tip = cx.file.tip();
        // A node that is already recovering has acknowledged nothing since the first loss.
        let bound = cx.voter.unrecovered_loss().map_or(Some(tip), |loss| loss.bound);
        let end = cx.voter.unrecovered_loss().map_or(tip.offset, |loss| loss.end.max(tip.offset));
        let loss = LossBound { epoch: cx.voter.promised(), generation, end, bound, is_torn: false };
        slog::crit!(cx.log, "the end of the file is damaged and differs from the master's: it is kept aside and \
            fetched again. Until then this node neither votes nor acknowledges"; "from" => %point);
        voter::record_loss(loss, cx);
        local_file::cut_file_back(point, "a damaged end of the file", cx);
    }

    /// Returns whether this node has regained everything that it may have acknowledged before it lost data, and notes
    /// if only a later epoch can prove that.
    ///
    /// The committed position that an open master announces covers everything that was committed before its epoch.
    /// What this file has received since the loss came from masters of the same or later epochs, and each of them had
    /// everything that this node had acknowledged. So a file that is long enough has all of that, even if its end must
    /// still be cut off (model: damaged tail).
    pub(super) fn check_recovery(&self, cx: &mut Context) -> bool {
        let durable = cx.file.durable();
        let has_announced = self.announced.epoch == self.epoch && durable.seq >= self.announced.seq;
        let mut is_recovered = false;
        let mut awaits_epoch = false;
        if let Some(loss) = cx.voter.unrecovered_loss()
            && !voter::peer_recalls_later_ack(self.epoch, durable.seq, cx)
        {
            let has =
                |tip: &Tip| tip.seq <= durable.seq && cx.file.shelf().has_tip(tip).unwrap_or(false);
            is_recovered =
                loss.is_recovered(self.epoch, cx.file.generation(), durable, has_announced, has);
            awaits_epoch = has_announced && !is_recovered;
        }
        if cx.voter.set_caught_up_in_epoch(awaits_epoch.then_some(self.epoch)) {
            cx.request_heartbeat();
        }
        is_recovered
    }
}

impl Role {
    /// Ends the recovery: all that this node may have acknowledged is back and durable, so the node counts again.
    pub fn on_recovered(&mut self, cx: &mut Context) {
        if cx.voter.unrecovered_loss().is_some() {
            slog::info!(cx.log, "recovered: this node votes and acknowledges again"; "seq" => cx.file.durable().seq.0);
        }
        cx.voter.end_recovery();
        // The marker is written at once, since only it shows at the next start whether data is missing from the file.
        local_file::write_sync_marker_now(cx);
        cx.request_heartbeat();
        if let Some(slave) = self.as_slave_mut() {
            slave.acknowledge_durable_tip(cx);
        }
        self.report_position_if_fenced(cx);
    }
}
