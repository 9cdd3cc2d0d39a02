//! Collects what an open file knows about its damaged parts, so that a pack can skip them.
//!
//! Damaged bytes do not say which objects they held. If a reader skipped them, an older version would pass for the one
//! that is hidden there. The index does say it, since it was made from verified bytes before the damage. A `DamageMap`
//! has the index's entries for the damaged parts, and the chains at their ends, from which a scan continues.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use roaring::RoaringTreemap;
use serde::{Deserialize, Serialize};

use super::offset_map::OffsetMap;
use super::store::Shelf;
use super::{SealInfo, TransactionSpan};
use crate::replay_log;
use crate::storage::CHECK_BLOCK;
use crate::types::{Chain, Oid, Seq, Tip};

/// What a job needs to read a file around its damaged blocks.
#[derive(Serialize, Deserialize)]
pub(crate) struct DamageMap {
    pub blocks: BTreeSet<u64>,
    /// Length of the file when this map was made.
    pub len: u64,
    pub seal: SealInfo,
    /// The tip after the seal.
    pub base: Tip,
    pub map: OffsetMap,
    /// The objects of the base. Empty if the base is undamaged.
    pub base_oids: RoaringTreemap,
    /// The damaged parts after the base, ascending. They do not overlap.
    pub gaps: Vec<DamagedTxRange>,
    /// Time of `last`, in microseconds since 1970-01-01 UTC.
    pub time_us: u64,
    /// The records in the gaps, and in a damaged base, that are the newest of their objects at `valid_from` or later.
    pub places: Vec<(Oid, u64)>,
    /// Only states at this offset or later can be read.
    pub valid_from: u64,
}

/// Consecutive transactions that overlap damaged blocks.
#[derive(Serialize, Deserialize)]
pub(crate) struct DamagedTxRange {
    pub from: u64,
    pub ends: Vec<u64>,
    /// By offset, the chains that are known from memory or from undamaged blocks. The first and the last always are.
    pub chains: BTreeMap<u64, Chain>,
    pub after: Tip,
}

impl DamageMap {
    pub fn last(&self) -> Tip {
        self.gaps.last().map_or(self.base, |gap| gap.after)
    }

    /// Whether a damaged block overlaps the base, the offset map or the seal.
    pub fn is_in_base(&self) -> bool {
        self.blocks.first().is_some_and(|block| *block < self.base.offset)
    }

    /// Whether this map still describes the file with these damaged blocks. A damaged last block may have grown.
    pub fn fits(&self, shelf: &Shelf, blocks: impl Iterator<Item = u64>) -> bool {
        let is_closed = self.blocks.last().is_none_or(|block| block + CHECK_BLOCK <= self.len);
        self.base.chain == shelf.base_hash()
            && (is_closed || self.len == shelf.tip().offset)
            && self.blocks.iter().copied().eq(blocks)
    }
}

impl Shelf {
    /// Builds the map for skipping these damaged blocks, for the states from `settled` on, which must be committed and
    /// durable. None if `settled` is too early for that. Visits every entry of the index.
    pub(crate) fn damage_map(&self, blocks: BTreeSet<u64>, settled: Seq) -> Option<DamageMap> {
        let base = self.tip_at(self.cut()).ok()??;
        let gaps = self.gaps(&blocks)?;
        let last = gaps.last().map_or(base, |gap| gap.after);
        let index = self.index();
        let valid_from = last.offset.max(replay_log::read(|| index.remembered_from()));
        if self.end_of(settled)? < valid_from || self.indexed() < last.seq {
            return None;
        }
        let time_us = if last == self.tip() {
            self.last_time_us()
        } else {
            self.meta_at(last.seq).ok()??.time_us
        };
        let is_in_base = blocks.first().is_some_and(|block| *block < base.offset);
        let in_base = is_in_base.then_some(0..base.offset);
        let in_gaps = gaps.iter().map(|gap| gap.from..gap.after.offset);
        let parts: Vec<Range<u64>> = in_base.into_iter().chain(in_gaps).collect();
        let base_oids = || if is_in_base { index.base.clone() } else { RoaringTreemap::new() };
        Some(DamageMap {
            blocks,
            len: self.tip().offset,
            seal: self.seal(),
            base,
            map: self.offset_map().clone(),
            base_oids: replay_log::read(base_oids),
            gaps,
            time_us,
            places: self.noting_lost_page(replay_log::read(|| index.places_in(&parts))).ok()?,
            valid_from,
        })
    }

    /// The runs of transactions that overlap these blocks. None if a chain cannot be read, because more is damaged.
    fn gaps(&self, blocks: &BTreeSet<u64>) -> Option<Vec<DamagedTxRange>> {
        let mut runs: Vec<Range<u64>> = Vec::new();
        for block in blocks {
            match runs.last_mut() {
                Some(run) if run.end == *block => run.end += CHECK_BLOCK,
                _ => runs.push(*block..block + CHECK_BLOCK),
            }
        }
        let mut gaps: Vec<DamagedTxRange> = Vec::new();
        for span in runs.iter().filter_map(|run| self.span(run.start, run.end, blocks)) {
            if gaps.last().is_none_or(|gap| gap.after.offset < span.from) {
                let chains = BTreeMap::from([(span.from, span.before)]);
                let TransactionSpan { from, after, .. } = span;
                gaps.push(DamagedTxRange { from, ends: Vec::new(), chains, after });
            }
            let gap = gaps.last_mut()?;
            let first = span.after.seq.0 + 1 - span.ends.len() as u64;
            let known = gap.ends.last().copied().unwrap_or(gap.from);
            for (seq, end) in (first..).zip(span.ends).filter(|(_, end)| *end > known) {
                gap.ends.push(end);
                gap.chains.extend(self.anchor(Seq(seq), blocks).map(|tip| (end, tip.chain)));
                gap.after = span.after;
            }
        }
        (!self.has_doubts()).then_some(gaps)
    }
}
