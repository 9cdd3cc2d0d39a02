//! Cuts this node's file back to the common point with the master's file, if they have different histories.

use packmaster_proto::control::peer_message::Kind;
use packmaster_proto::replication as pb;

use super::Slave;
use super::full_disk::check_space_or_pause_appends;
use super::messages::unmatched_append_reply;
use crate::node::handlers::role::Role;
use crate::node::state::{Context, HandlerResult, local_file, loss_signs};
use crate::replication::{points, wire};
use crate::types::NodeId;

/// A cut of at most this many bytes may use the part of the reserve that is for elections.
const SMALL_CUT_BYTES: u64 = 64 << 10;

impl Slave {
    /// The master reports where the two files diverge. This node truncates its file, or sends more positions.
    pub fn on_common_point(
        &mut self,
        from: NodeId,
        common: pb::CommonPoint,
        cx: &mut Context,
    ) -> HandlerResult {
        let is_current = self.epoch == cx.voter.promised()
            && (self.epoch.0, self.master, self.master_boot.0) == (common.epoch, from, common.boot)
            && common.generation == cx.file.generation().0
            && common.base_hash[..] == cx.file.base_hash().0;
        if !is_current || cx.file.is_cutting() {
            return Ok(());
        }
        let point = wire::decode_tip("common point", common.point.as_ref())?;
        let mismatch = wire::decode_tip("newer mismatch", common.newer_mismatch.as_ref())?;
        // Both positions are compared with the present file. So a late message about an earlier state of the file cuts
        // nothing.
        let shelf = cx.file.shelf();
        let has_both =
            shelf.has_tip(&point)? && (shelf.has_tip(&mismatch)? || mutant!(LateMismatchTaken));
        if !has_both && !mutant!(LateCutTaken) {
            return Ok(());
        }
        let mismatch = mismatch.seq;
        if mismatch > point.seq.next() {
            let points = cx.file.tips_at(&points::sample_seqs_between(point.seq, mismatch));
            let reply = unmatched_append_reply(self.master_boot, &points, cx);
            cx.send(from, Kind::AppendReply(reply));
            return Ok(());
        }
        // What is cut off is first copied to an orphan file.
        let cut_bytes = cx.file.tip().offset.saturating_sub(point.offset);
        cx.file.set_committed_file_bytes(0);
        if mismatch == point.seq.next()
            && (cut_bytes <= SMALL_CUT_BYTES || check_space_or_pause_appends(cut_bytes, cx))
        {
            loss_signs::note_cut_of_other_history(point, cx);
            local_file::cut_file_back(point, &format!("epoch {} of node {from}", common.epoch), cx);
        }
        Ok(())
    }
}

impl Role {
    pub fn on_cut_back_done(&mut self, cx: &mut Context) {
        cx.file.finish_cut_back();
        if let Some(master) = self.as_master_mut() {
            master.on_file_cut_back();
        }
        self.send_hello_to_master(cx);
        self.report_position_if_fenced(cx);
    }
}
