//! Collects what an open file knows about its damaged parts, so that a pack can skip them.
//!
//! Damaged bytes do not say which objects they held. If a reader skipped them, an older version would pass for the one
//! that is hidden there. The index does say it, since it was made from verified bytes before the damage. A `DamageMap`
//! has the index's entries for the damaged parts, and the chains at their ends, from which a scan continues.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use roaring::RoaringTreemap;
use serde::{Deserialize, Serialize};

use crate::replay_log::record_or_replay;
use crate::shelf::offset_map::OffsetMap;
use crate::shelf::store::Shelf;
use crate::shelf::{SealInfo, TransactionSpan};
use crate::storage::CHECK_BLOCK;
use crate::types::{Chain, Oid, Seq, Tip};

/// What a job needs to read a file around its damaged blocks.
#[derive(Serialize, Deserialize)]
pub(crate) struct DamageMap {
    pub blocks: BTreeSet<u64>,
    /// Length of the file when this map was made.
    pub file_len: u64,
    pub seal: SealInfo,
    /// The tip after the seal.
    pub base_tip: Tip,
    pub offset_map: OffsetMap,
    /// The objects of the base. Empty if the base is undamaged.
    pub base_oids: RoaringTreemap,
    /// The damaged parts after the base, ascending. They do not overlap.
    pub damaged_tx_ranges: Vec<DamagedTxRange>,
    /// Time of `tip_after_damage`, in microseconds since 1970-01-01 UTC.
    pub time_after_damage_us: u64,
    /// The records in damaged parts that are the newest of their objects at `valid_from_offset` or later.
    pub records_in_damaged_parts: Vec<(Oid, u64)>,
    /// Only states at this offset or later can be read.
    pub valid_from_offset: u64,
}

/// Consecutive transactions that overlap damaged blocks.
#[derive(Serialize, Deserialize)]
pub(crate) struct DamagedTxRange {
    pub from: u64,
    pub tx_end_offsets: Vec<u64>,
    /// By offset, the chains that are known from memory or from undamaged blocks. The first and the last always are.
    pub known_chains: BTreeMap<u64, Chain>,
    pub end_tip: Tip,
}

impl DamageMap {
    pub fn tip_after_damage(&self) -> Tip {
        self.damaged_tx_ranges.last().map_or(self.base_tip, |gap| gap.end_tip)
    }

    /// Whether a damaged block overlaps the base, the offset map or the seal.
    pub fn has_damage_in_base(&self) -> bool {
        self.blocks.first().is_some_and(|block| *block < self.base_tip.offset)
    }

    /// Whether this map still describes the file with these damaged blocks. A damaged last block may have grown.
    pub fn still_describes(&self, shelf: &Shelf, blocks: impl Iterator<Item = u64>) -> bool {
        let is_closed = self.blocks.last().is_none_or(|block| block + CHECK_BLOCK <= self.file_len);
        self.base_tip.chain == shelf.base_hash()
            && (is_closed || self.file_len == shelf.tip().offset)
            && self.blocks.iter().copied().eq(blocks)
    }
}

impl Shelf {
    /// Builds the map for skipping these damaged blocks, for the states from `settled` on, which must be committed and
    /// durable. None if `settled` is too early for that. Visits every entry of the index.
    pub(crate) fn damage_map(&self, blocks: BTreeSet<u64>, settled: Seq) -> Option<DamageMap> {
        let base = self.tip_at(self.cut()).ok()??;
        let gaps = self.damaged_tx_ranges(&blocks)?;
        let last = gaps.last().map_or(base, |gap| gap.end_tip);
        let index = self.index();
        let valid_from_offset =
            last.offset.max(record_or_replay(|| index.oldest_undoable_offset()));
        if self.end_of(settled)? < valid_from_offset || self.indexed() < last.seq {
            return None;
        }
        let time_after_damage_us = if last == self.tip() {
            self.last_time_us()
        } else {
            self.meta_at(last.seq).ok()??.time_us
        };
        let is_in_base = blocks.first().is_some_and(|block| *block < base.offset);
        let in_base = is_in_base.then_some(0..base.offset);
        let in_gaps = gaps.iter().map(|gap| gap.from..gap.end_tip.offset);
        let parts: Vec<Range<u64>> = in_base.into_iter().chain(in_gaps).collect();
        let base_oids = || if is_in_base { index.base_oids.clone() } else { RoaringTreemap::new() };
        let base_oids = record_or_replay(base_oids);
        let damaged_records = record_or_replay(|| index.records_in_ranges(&parts));
        Some(DamageMap {
            blocks,
            file_len: self.tip().offset,
            seal: self.seal(),
            base_tip: base,
            offset_map: self.offset_map().clone(),
            base_oids,
            damaged_tx_ranges: gaps,
            time_after_damage_us,
            records_in_damaged_parts: self.flag_unreadable_index_page(damaged_records).ok()?,
            valid_from_offset,
        })
    }

    /// The runs of transactions that overlap these blocks. None if a chain cannot be read, because more is damaged.
    fn damaged_tx_ranges(&self, blocks: &BTreeSet<u64>) -> Option<Vec<DamagedTxRange>> {
        let mut runs: Vec<Range<u64>> = Vec::new();
        for block in blocks {
            match runs.last_mut() {
                Some(run) if run.end == *block => run.end += CHECK_BLOCK,
                _ => runs.push(*block..block + CHECK_BLOCK),
            }
        }
        let mut gaps: Vec<DamagedTxRange> = Vec::new();
        for span in runs.iter().filter_map(|run| self.span(run.start, run.end, blocks)) {
            if gaps.last().is_none_or(|gap| gap.end_tip.offset < span.from) {
                let known_chains = BTreeMap::from([(span.from, span.before)]);
                let TransactionSpan { from, after: end_tip, .. } = span;
                gaps.push(DamagedTxRange {
                    from,
                    tx_end_offsets: Vec::new(),
                    known_chains,
                    end_tip,
                });
            }
            let gap = gaps.last_mut()?;
            let first = span.after.seq.0 + 1 - span.ends.len() as u64;
            let known = gap.tx_end_offsets.last().copied().unwrap_or(gap.from);
            for (seq, end) in (first..).zip(span.ends).filter(|(_, end)| *end > known) {
                gap.tx_end_offsets.push(end);
                let tip = self.tip_if_chain_readable(Seq(seq), blocks);
                gap.known_chains.extend(tip.map(|tip| (end, tip.chain)));
                gap.end_tip = span.after;
            }
        }
        (!self.has_doubts()).then_some(gaps)
    }
}
