//! Cuts this node's file back to the common point with the master's file, if they have different histories.

use packmaster_proto::control::peer_message::Kind;
use packmaster_proto::replication as pb;

use crate::node::handlers::role::Role;
use crate::node::handlers::role::full_disks::take_space;
use crate::node::handlers::role::slave::{Slave, append_reply};
use crate::node::state::{Context, HandlerResult, local_file};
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
            && (self.epoch.0, self.master, self.boot.0) == (common.epoch, from, common.boot)
            && common.generation == cx.file.generation().0
            && common.base_hash[..] == cx.file.base_hash().0;
        if !is_current || cx.file.cutting() {
            return Ok(());
        }
        let point = wire::tip("common point", common.point.as_ref())?;
        let mismatch = wire::tip("newer mismatch", common.newer_mismatch.as_ref())?;
        // Both positions are compared with the present file. So a late message about an earlier state of the file cuts
        // nothing.
        let shelf = cx.file.shelf();
        let has_both =
            shelf.find(&point)? && (shelf.find(&mismatch)? || mutant!(LateMismatchTaken));
        if !has_both && !mutant!(LateCutTaken) {
            return Ok(());
        }
        let mismatch = mismatch.seq;
        if mismatch > point.seq.next() {
            let points = cx.file.tips_at(&points::fine(point.seq, mismatch));
            let reply = append_reply(self.boot, &points, cx);
            cx.send(from, Kind::AppendReply(reply));
            return Ok(());
        }
        // What is cut off is first copied to an orphan file.
        let cut_bytes = cx.file.tip().offset.saturating_sub(point.offset);
        if mismatch == point.seq.next()
            && (cut_bytes <= SMALL_CUT_BYTES || take_space(cut_bytes, cx))
        {
            local_file::cut_back(point, &format!("epoch {} of node {from}", common.epoch), cx);
        }
        Ok(())
    }
}

impl Role {
    pub fn on_cut_back(&mut self, cx: &mut Context) {
        cx.file.end_cut();
        if let Some(master) = self.master() {
            master.moved.begins_again();
        }
        self.hello_master(cx);
        self.report_to_leader(cx);
    }
}
