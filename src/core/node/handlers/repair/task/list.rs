//! Fetches the agreed list of the base's blocks, with which single blocks can be checked.

use std::sync::Arc;

use packmaster_proto::control::peer_message::Kind;
use packmaster_proto::replication as pb;

use super::{BUSY_RETRIES_MAX, PendingBlockRequest, RepairStage, is_alive};
use crate::delays::{LENDER_BUSY_MS, REPAIR_PEER_TIMEOUT_MS};
use crate::node::handlers::repair::BlockRepair;
use crate::node::handlers::repair::task::plan::{
    agreed_block_hashes, agreed_block_root, plan_repair_task,
};
use crate::node::state::{Context, local_file};
use crate::pack::blocks::PartialHashList;
use crate::replication::wire;
use crate::types::NodeId;

impl BlockRepair {
    /// Whether the repair needs the base's block list: its root hash was agreed, but this node does not have the list.
    pub(super) fn needs_block_hash_list(&self, cx: &Context) -> bool {
        let Some(case) = &self.current_task else { return false };
        let Some(shelf) = cx.file.shelf_of(case.generation) else { return false };
        let of_base =
            case.block_lengths.first_key_value().is_some_and(|(at, _)| *at < shelf.base_end());
        of_base
            && !case.is_block_list_unavailable
            && cx.control.data_members().count() > 1
            && agreed_block_root(case.generation, case.base_hash, cx).is_some()
            && agreed_block_hashes(shelf, cx).is_none()
    }

    pub(super) fn request_block_hash_list(&mut self, cx: &mut Context) {
        let now = cx.now;
        let Some(case) = &mut self.current_task else { return };
        let RepairStage::Listing { outstanding, parts, failed_peers } = &mut case.stage else {
            return;
        };
        let mut busy = 0;
        if let Some(pending) = outstanding {
            pending.sent_at = cx.peers.bulk_answer_awaited_since(pending.peer, pending.sent_at);
            let waited_ms = now.since_ms(pending.sent_at);
            busy = pending.busy_replies;
            match pending.is_resting {
                true if waited_ms < LENDER_BUSY_MS => return,
                false if waited_ms < REPAIR_PEER_TIMEOUT_MS => return,
                true if pending.busy_replies < BUSY_RETRIES_MAX => {}
                _ => {
                    failed_peers.insert(pending.peer);
                    *parts = None;
                    busy = 0;
                }
            }
        }
        let is_usable =
            |id: &NodeId| *id != cx.setup.id && !failed_peers.contains(id) && is_alive(*id, cx);
        let peer = cx.control.data_members().map(|member| member.id).find(is_usable);
        let Some(peer) = peer else {
            case.is_block_list_unavailable = true;
            return self.verify_own_blocks(cx);
        };
        *outstanding = Some(PendingBlockRequest::new(peer, 0, 0, busy, now));
        let request = pb::BlockListRequest {
            id: case.id,
            generation: case.generation.0,
            base_hash: wire::put_chain(case.base_hash),
            first: parts.as_ref().map_or(0, PartialHashList::next_missing),
        };
        cx.send(peer, Kind::BlockListRequest(request));
    }

    /// Takes a part of the list. Returns whether it was for a repair.
    pub fn on_block_hash_list_part(
        &mut self,
        from: NodeId,
        answer: &pb::BlockList,
        cx: &mut Context,
    ) -> bool {
        let now = cx.now;
        let block_bytes = cx.setup.block_bytes;
        let Some(case) = self.current_task.as_mut().filter(|case| case.id == answer.id) else {
            return false;
        };
        let RepairStage::Listing { outstanding, parts, failed_peers } = &mut case.stage else {
            return true;
        };
        let next = parts.as_ref().map_or(0, PartialHashList::next_missing);
        let awaited = outstanding.as_mut().filter(|sent| sent.peer == from && !sent.is_resting);
        let Some(request) = awaited else { return true };
        if answer.counting {
            request.busy_replies += 1;
            request.is_resting = true;
            request.sent_at = now;
            return true;
        }
        let fits =
            !answer.hashes.is_empty() && answer.block_bytes == block_bytes && answer.first == next;
        let taken = fits.then(|| {
            let mut known = match parts.take() {
                Some(known) => known,
                None => PartialHashList::new(answer.base_len, block_bytes).ok()?,
            };
            let whole = known.add_hashes(answer.base_len, answer.first, &answer.hashes).ok()?;
            Some((known, whole))
        });
        *outstanding = None;
        match taken.flatten() {
            Some((whole, true)) => {
                let blocks = Arc::new(whole.into_complete_list());
                let generation = case.generation;
                let base = case.base_hash;
                failed_peers.insert(from);
                if agreed_block_root(generation, base, cx) == Some(blocks.root()) {
                    local_file::mark_differing_blocks(generation, base, &blocks, cx);
                    cx.file.store_block_hashes(generation, base, blocks);
                    // With the list, other hashes cover the same blocks.
                    let starts = self.current_task.take().map(|case| case.suspect_offsets());
                    match plan_repair_task(generation, starts.unwrap_or_default(), cx) {
                        Ok(case) => self.current_task = Some(case),
                        Err(why) => {
                            why.postpone(generation, &cx.damage.suspect_offset_set(generation), cx)
                        }
                    }
                    self.verify_own_blocks(cx);
                    return true;
                }
            }
            Some((more, false)) => *parts = Some(more),
            None => _ = failed_peers.insert(from),
        }
        self.request_block_hash_list(cx);
        true
    }
}
