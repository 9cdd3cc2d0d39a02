//! Fetches the agreed list of the base's blocks, with which single blocks can be checked.

use std::sync::Arc;

use packmaster_proto::control::peer_message::Kind;
use packmaster_proto::replication as pb;

use super::{BUSY_MAX, PendingBlockRequest, RepairStage, is_alive};
use crate::delays::{LENDER_BUSY_MS, LENDER_PATIENCE_MS};
use crate::node::handlers::repair::BlockRepair;
use crate::node::handlers::repair::task::plan::{agreed_list, agreed_root, new_case};
use crate::node::state::{Context, local_file};
use crate::pack::blocks::PartialHashList;
use crate::replication::wire;
use crate::types::NodeId;

impl BlockRepair {
    /// Whether the repair needs the base's block list: its root hash was agreed, but this node does not have the list.
    pub(super) fn wants_list(&self, cx: &Context) -> bool {
        let Some(case) = &self.case else { return false };
        let Some(shelf) = cx.file.shelf_of(case.generation) else { return false };
        let of_base = case.blocks.first_key_value().is_some_and(|(at, _)| *at < shelf.base_end());
        of_base
            && !case.without_list
            && cx.control.data_members().count() > 1
            && agreed_root(case.generation, case.base_hash, cx).is_some()
            && agreed_list(shelf, cx).is_none()
    }

    pub(super) fn poll_list(&mut self, cx: &mut Context) {
        let now = cx.now;
        let Some(case) = &mut self.case else { return };
        let RepairStage::Listing { outstanding, parts, failed_peers } = &mut case.stage else {
            return;
        };
        let mut busy = 0;
        if let Some(pending) = outstanding {
            let waited_ms = now.since_ms(pending.at);
            busy = pending.busy;
            match pending.rests {
                true if waited_ms < LENDER_BUSY_MS => return,
                false if waited_ms < LENDER_PATIENCE_MS => return,
                true if pending.busy < BUSY_MAX => {}
                _ => {
                    failed_peers.insert(pending.of);
                    *parts = None;
                    busy = 0;
                }
            }
        }
        let is_usable =
            |id: &NodeId| *id != cx.setup.id && !failed_peers.contains(id) && is_alive(*id, cx);
        let peer = cx.control.data_members().map(|member| member.id).find(is_usable);
        let Some(peer) = peer else {
            case.without_list = true;
            return self.verify_own_blocks(cx);
        };
        *outstanding =
            Some(PendingBlockRequest { of: peer, at: now, offset: 0, len: 0, busy, rests: false });
        let request = pb::BlockListRequest {
            id: case.id,
            generation: case.generation.0,
            base_hash: wire::put_chain(case.base_hash),
            first: parts.as_ref().map_or(0, PartialHashList::next),
        };
        cx.send(peer, Kind::BlockListRequest(request));
    }

    /// Takes a part of the list. Returns whether it was for a repair.
    pub fn on_repair_list(
        &mut self,
        from: NodeId,
        answer: &pb::BlockList,
        cx: &mut Context,
    ) -> bool {
        let now = cx.now;
        let block_bytes = cx.setup.block_bytes;
        let Some(case) = self.case.as_mut().filter(|case| case.id == answer.id) else {
            return false;
        };
        let RepairStage::Listing { outstanding, parts, failed_peers } = &mut case.stage else {
            return true;
        };
        let next = parts.as_ref().map_or(0, PartialHashList::next);
        let Some(request) =
            outstanding.as_mut().filter(|request| request.of == from && !request.rests)
        else {
            return true;
        };
        if answer.counting {
            request.busy += 1;
            request.rests = true;
            request.at = now;
            return true;
        }
        let fits =
            !answer.hashes.is_empty() && answer.block_bytes == block_bytes && answer.first == next;
        let taken = fits.then(|| {
            let mut known = match parts.take() {
                Some(known) => known,
                None => PartialHashList::new(answer.base_len, block_bytes).ok()?,
            };
            let whole = known.take(answer.base_len, answer.first, &answer.hashes).ok()?;
            Some((known, whole))
        });
        *outstanding = None;
        match taken.flatten() {
            Some((whole, true)) => {
                let blocks = Arc::new(whole.whole());
                let generation = case.generation;
                let base = case.base_hash;
                failed_peers.insert(from);
                if agreed_root(generation, base, cx) == Some(blocks.root()) {
                    local_file::suspect_by_list(generation, base, &blocks, cx);
                    cx.file.keep_list(generation, base, blocks);
                    // With the list, other hashes cover the same blocks.
                    let starts = self.case.take().map(|case| case.starts());
                    match new_case(generation, starts.unwrap_or_default(), cx) {
                        Ok(case) => self.case = Some(case),
                        Err(why) => why.postpone(generation, &cx.damage.of(generation), cx),
                    }
                    self.verify_own_blocks(cx);
                    return true;
                }
            }
            Some((more, false)) => *parts = Some(more),
            None => _ = failed_peers.insert(from),
        }
        self.poll_list(cx);
        true
    }
}
