//! Finds out which hashes cover the damaged blocks, and what else they cover.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use super::{RepairStage, RepairTask};
use crate::node::state::{Context, RepairBlocker, local_file};
use crate::pack::{BaseBlockHashes, HashCheckPlan};
use crate::shelf::Shelf;
use crate::storage::CHECK_BLOCK;
use crate::types::{BlockRoot, Chain, Generation};

/// What prevents a repair for now.
#[derive(Debug, thiserror::Error)]
pub enum RepairDelayReason {
    #[error("its file is closed")]
    Closed,
    #[error("the data after it is still being written")]
    BeingWritten,
}

impl RepairDelayReason {
    pub fn postpone(self, generation: Generation, blocks: &BTreeSet<u64>, cx: &mut Context) {
        local_file::postpone_repair(generation, blocks, RepairBlocker::Soon(self.to_string()), cx);
    }
}

pub(super) fn agreed_block_root(
    generation: Generation,
    base: Chain,
    cx: &Context,
) -> Option<BlockRoot> {
    let record = cx.control.generation_record(generation)?;
    if record.base_hash == base { record.block_root } else { None }
}

/// Plans a repair task: finds the hashes that cover these blocks, and all suspect blocks that those hashes cover.
pub fn plan_repair_task(
    generation: Generation,
    mut starts: BTreeSet<u64>,
    cx: &mut Context,
) -> Result<RepairTask, RepairDelayReason> {
    let id = cx.jobs.allocate_job_id();
    let shelf = cx.file.shelf_of(generation).ok_or(RepairDelayReason::Closed)?;
    let list = agreed_block_hashes(shelf, cx);
    let bad = cx.damage.suspect_offset_set(generation);
    let end = shelf.tip().offset;
    let (proof, last_affected_tip) = loop {
        let mut all = bad.clone();
        all.extend(&starts);
        let from = starts.first().copied().unwrap_or(0);
        let to = starts.last().copied().unwrap_or(0);
        let to = (to + CHECK_BLOCK).min(end);
        let mut proof = HashCheckPlan::default();
        let base_end = shelf.base_end();
        if from < base_end {
            match &list {
                Some(blocks) => proof.blocks(blocks, starts.range(..base_end).copied()),
                None => proof.base(shelf.seal_begin(), base_end, shelf.base_hash()),
            }
        }
        let span = shelf.span(from, to, &all);
        if let Some(span) = &span {
            proof.span(span);
        }
        let covers = |at: &u64| {
            let within = |(from, to): &(u64, u64)| at < to && at + CHECK_BLOCK > *from;
            proof.ranges().iter().any(within)
        };
        let covered: BTreeSet<u64> = all.into_iter().filter(covers).collect();
        if covered.is_subset(&starts) {
            break (proof, span.map(|span| span.after));
        }
        starts.extend(covered);
    };
    let is_current = generation == cx.file.generation();
    let on_disk = if is_current { cx.file.durable().offset } else { end };
    let is_unwritten = last_affected_tip.is_some_and(|tip| tip.offset > on_disk);
    if is_unwritten || (is_current && cx.file.is_cutting()) {
        return Err(RepairDelayReason::BeingWritten);
    }
    let blocks = starts.into_iter().map(|at| (at, CHECK_BLOCK.min(end - at)));
    Ok(RepairTask {
        id,
        generation,
        base_hash: shelf.base_hash(),
        file_name: shelf.name().to_string(),
        file: shelf.file(),
        hash_check_plan: proof,
        block_lengths: blocks.collect(),
        last_affected_tip,
        fetched_blocks: BTreeMap::new(),
        failed_peers: BTreeMap::new(),
        was_widened_to_hash_range: false,
        is_block_list_unavailable: false,
        stage: RepairStage::Ours { verify_job: 0 },
    })
}

/// The list of a base's blocks, if this node has it and its root hash is the agreed one.
pub(super) fn agreed_block_hashes(shelf: &Shelf, cx: &Context) -> Option<Arc<BaseBlockHashes>> {
    let root = agreed_block_root(shelf.generation(), shelf.base_hash(), cx)?;
    let blocks = cx.file.block_hashes_of_base(shelf.generation(), shelf.base_hash());
    blocks.filter(|blocks| blocks.root() == root)
}
