//! Verifies a damaged file from its beginning, and replaces bytes wherever that fails.
//!
//! A *unit* is what one hash covers: the base with its seal, or a transaction. A mixture of bytes is right for a unit
//! if an ordinary scan accepts the unit. So length fields need no treatment of their own.
//!
//! A copy may have another history, whose transactions are valid too. So a unit is known to be this file's *own* only
//! if it ends with the chain that the damaged file has there. Other units are taken for want of better ones, since
//! damage can destroy chains, and a later chain decides. The file is reconstructed if its last unit is its own.
//!
//! If the last chain is destroyed, it is enough that the file ends with a transaction of the promised epoch. The file
//! is then a prefix of that master's history, and as long as before. It has everything that was committed before
//! that epoch, and everything that this node has acknowledged in it.

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;

use super::mixtures::{self, RepairCandidateStrategy};
use super::{FilePatches, MergeOutcome, Patches, ReconstructTarget, image};
use crate::shelf::{
    Scan, ScanItem, ScanResult, ScanResumePoint, ScanStepResult, ShelfError, TransactionKind,
};
use crate::storage::block_repair::{apply_patches, read_unchecked};
use crate::storage::{CHECK_BLOCK, Disk, DiskError, DiskFile};
use crate::types::{Chain, Tip};

const READ_BYTES_PER_STEP: u64 = 128 << 10;
/// A stored chain may be damaged itself. It is recognised by this many of its 20 bytes.
const MATCHING_CHAIN_BYTES_MIN: usize = 12;
/// Least number of mixtures to try per strategy. Each try of the base reads all of it, so a large file gets few tries.
const TRIES_PER_STRATEGY_MIN: u64 = 8;
const TRIES_PER_STRATEGY_MAX: u64 = 256;
const READ_BYTES_PER_STRATEGY_MAX: u64 = 4 << 30;

/// A merge in progress.
pub struct DamagedFileMerge {
    target: ReconstructTarget,
    unpatched_file: Arc<dyn DiskFile>,
    differing_blocks_per_copy: Vec<Arc<Patches>>,
    /// Whole blocks, which are right up to `verified_up_to`.
    accepted_patches: Arc<Patches>,
    /// The end of the last verified unit.
    verified_up_to: Option<ScanResumePoint>,
    /// Since this offset no unit was known to be the file's own.
    unconfirmed_from_offset: Option<u64>,
    /// The scan that verifies the file; None during a search.
    scan: Option<Scan>,
    search: CorrectBytesSearch,
}

/// The search for the right bytes of one unit.
#[derive(Default)]
struct CorrectBytesSearch {
    remaining_strategies: VecDeque<RepairCandidateStrategy>,
    untried_candidates: VecDeque<Arc<Patches>>,
    seen_candidates: BTreeSet<Patches>,
    candidate_in_trial: Option<(Arc<Patches>, Scan)>,
    /// A valid unit that is not known to be the file's own.
    fallback_candidate: Option<(Arc<Patches>, ScanResumePoint)>,
    may_be_torn_tail: bool,
}

impl DamagedFileMerge {
    pub(super) fn new(
        disk: &dyn Disk,
        damaged: &ReconstructTarget,
        copies: Vec<Patches>,
    ) -> Result<DamagedFileMerge, DiskError> {
        let unpatched_file = image::open_damaged_file(disk, damaged)?;
        let mut copies: Vec<Patches> = copies.into_iter().filter(|copy| !copy.is_empty()).collect();
        copies.dedup();
        Ok(DamagedFileMerge {
            scan: Some(Scan::up_to(unpatched_file.clone(), damaged.end())),
            target: damaged.clone(),
            unpatched_file,
            differing_blocks_per_copy: copies.into_iter().map(Arc::new).collect(),
            accepted_patches: Arc::default(),
            verified_up_to: None,
            unconfirmed_from_offset: None,
            search: CorrectBytesSearch::default(),
        })
    }

    pub(super) fn step(&mut self) -> Result<Option<MergeOutcome>, ShelfError> {
        let Some(scan) = &mut self.scan else { return self.continue_search() };
        let verified = &mut self.verified_up_to;
        let progress = scan.step(READ_BYTES_PER_STEP, &mut |found| {
            *verified = resume_point_after(&found, verified.as_ref()).or(*verified);
        });
        let is_torn = match progress {
            Ok(ScanStepResult::More | ScanStepResult::Stopped) => return Ok(None),
            Ok(ScanStepResult::End(ScanResult { torn: None, foreign: None })) => {
                return self.decide_outcome().map(Some);
            }
            Ok(ScanStepResult::End(ScanResult { foreign, .. })) => foreign.is_none(),
            Err(ShelfError::Io(error)) => return Err(error.into()),
            Err(_) => false,
        };
        if self.matches_stored_chain(self.verified_up_to.as_ref())? {
            self.unconfirmed_from_offset = None;
        }
        let (may_be_torn, flips) = match &self.target {
            ReconstructTarget::Kept(kept) => {
                (self.verified_up_to.is_some() && self.verified_end_offset() >= kept.synced, true)
            }
            ReconstructTarget::InUse { .. } => (false, false),
        };
        let remaining_strategies =
            mixtures::strategies_in_order(self.differing_blocks_per_copy.len(), flips);
        let may_be_torn_tail = is_torn && may_be_torn;
        self.search =
            CorrectBytesSearch { remaining_strategies, may_be_torn_tail, ..Default::default() };
        self.scan = None;
        Ok(None)
    }

    fn verified_end_offset(&self) -> u64 {
        self.verified_up_to.map_or(0, |reached| reached.end)
    }

    fn patched_file(&self) -> Arc<dyn DiskFile> {
        image::patched_view(self.unpatched_file.clone(), self.accepted_patches.clone(), 0)
    }

    fn scan_from_verified_end(&self, file: Arc<dyn DiskFile>) -> Scan {
        match &self.verified_up_to {
            Some(reached) => Scan::resume_from(file, self.target.end(), reached),
            None => Scan::up_to(file, self.target.end()),
        }
    }

    fn continue_search(&mut self) -> Result<Option<MergeOutcome>, ShelfError> {
        // The first step of a trial reads a single transaction.
        let (mixture, mut scan, budget) = match self.search.candidate_in_trial.take() {
            Some((mixture, scan)) => (mixture, scan, READ_BYTES_PER_STEP),
            None => {
                let Some(mixture) = self.next_candidate_patches()? else {
                    return self.end_failed_search();
                };
                let at = self.verified_end_offset();
                let file = image::patched_view(self.patched_file(), mixture.clone(), at);
                (mixture, self.scan_from_verified_end(file), 1)
            }
        };
        let mut unit = None;
        let progress = scan.step(budget, &mut |found| {
            unit = unit.or_else(|| resume_point_after(&found, self.verified_up_to.as_ref()));
        });
        match (unit, progress) {
            (Some(unit), _) if self.matches_stored_chain(Some(&unit))? => {
                drop(scan);
                self.accept_verified_patches(&mixture, unit)?;
            }
            (Some(unit), _) => _ = self.search.fallback_candidate.get_or_insert((mixture, unit)),
            (None, Ok(ScanStepResult::More)) => {
                self.search.candidate_in_trial = Some((mixture, scan))
            }
            (None, Err(ShelfError::Io(error))) => return Err(error.into()),
            (None, _) => {}
        }
        Ok(None)
    }

    fn next_candidate_patches(&mut self) -> Result<Option<Arc<Patches>>, DiskError> {
        let at = self.verified_end_offset();
        let file = self.patched_file();
        let before = self.verified_up_to.and_then(|reached| reached.chain());
        let bytes = if before.is_some() { 1 } else { self.target.end().max(1) };
        let tries = (READ_BYTES_PER_STRATEGY_MAX / bytes)
            .clamp(TRIES_PER_STRATEGY_MIN, TRIES_PER_STRATEGY_MAX) as usize;
        let search = &mut self.search;
        let diffs = &self.differing_blocks_per_copy;
        while search.untried_candidates.is_empty() {
            // The previous unit was not verifiably the file's own either. In such a destroyed region, mixing is
            // useless.
            if search.fallback_candidate.is_some() && self.unconfirmed_from_offset.is_some() {
                break;
            }
            let mixed = match search.remaining_strategies.pop_front() {
                None => break,
                Some(RepairCandidateStrategy::Whole) => {
                    search.untried_candidates.extend(diffs.iter().cloned());
                    continue;
                }
                Some(RepairCandidateStrategy::Majority) => {
                    vec![mixtures::patches_by_majority_vote(&*file, diffs, at)?]
                }
                Some(RepairCandidateStrategy::Spots { copies, grain_bytes }) => {
                    mixtures::combine_differing_spots(
                        &*file,
                        &diffs[copies],
                        at,
                        grain_bytes,
                        tries,
                    )?
                }
                Some(RepairCandidateStrategy::FlippedBit) => {
                    let Some(before) = &before else { continue };
                    let flipped = mixtures::find_single_bit_repair(&*file, at, before)?;
                    Vec::from_iter(flipped.map(|(at, byte)| [(at, vec![byte].into())].into()))
                }
            };
            for mixture in mixed.into_iter().filter(|mixture| !mixture.is_empty()) {
                if search.seen_candidates.insert(mixture.clone()) {
                    search.untried_candidates.push_back(Arc::new(mixture));
                }
            }
        }
        Ok(search.untried_candidates.pop_front())
    }

    /// Ends a search in which no mixture gave a unit that is known to be the file's own.
    fn end_failed_search(&mut self) -> Result<Option<MergeOutcome>, ShelfError> {
        if self.search.may_be_torn_tail {
            return self.decide_outcome().map(Some);
        }
        let at = self.verified_end_offset();
        let from = *self.unconfirmed_from_offset.get_or_insert(at);
        let Some((mixture, unit)) = self.search.fallback_candidate.take() else {
            return Ok(Some(MergeOutcome::Lacks(from)));
        };
        self.accept_verified_patches(&mixture, unit)?;
        Ok(None)
    }

    /// Keeps the bytes of the mixture that the unit has verified, and continues after it.
    fn accept_verified_patches(
        &mut self,
        mixture: &Patches,
        unit: ScanResumePoint,
    ) -> Result<(), DiskError> {
        let at = self.verified_end_offset();
        let within = mixture.range(at - at % CHECK_BLOCK..unit.end);
        let blocks: BTreeSet<u64> =
            within.map(|(offset, _)| offset - offset % CHECK_BLOCK).collect();
        for offset in blocks {
            let before = image::read_block(&*self.patched_file(), offset)?;
            let mut block = before.clone();
            let from = at.max(offset);
            let to = unit.end.min(offset + CHECK_BLOCK);
            let part = &mut block[(from - offset) as usize..(to - offset) as usize];
            apply_patches(mixture, from, part);
            if block != before {
                Arc::make_mut(&mut self.accepted_patches).insert(offset, block.into());
            }
        }
        self.verified_up_to = Some(unit);
        self.scan = Some(self.scan_from_verified_end(self.patched_file()));
        Ok(())
    }

    /// Whether the damaged file has the chain of this unit at its end.
    fn matches_stored_chain(&self, unit: Option<&ScanResumePoint>) -> Result<bool, DiskError> {
        let Some(tip) = unit.and_then(resume_point_tip) else { return Ok(false) };
        let stored =
            read_unchecked(&*self.unpatched_file, tip.offset - Chain::LEN as u64, Chain::LEN)?;
        let same = stored.iter().zip(tip.chain.0).filter(|(stored, made)| *stored == made);
        Ok(same.count() >= MATCHING_CHAIN_BYTES_MIN)
    }

    /// Decides the outcome once all complete units are verified.
    fn decide_outcome(&mut self) -> Result<MergeOutcome, ShelfError> {
        let Some(tip) = self.verified_up_to.as_ref().and_then(resume_point_tip) else {
            return Ok(MergeOutcome::Lacks(0));
        };
        let is_restored = match &self.target {
            ReconstructTarget::InUse { tip: wanted, .. } => tip == *wanted,
            ReconstructTarget::Kept(kept) => {
                self.matches_stored_chain(self.verified_up_to.as_ref())?
                    || (tip.offset, tip.epoch) == (kept.end, kept.epoch)
            }
        };
        if !is_restored {
            return Ok(MergeOutcome::Lacks(self.unconfirmed_from_offset.unwrap_or(tip.offset)));
        }
        Ok(MergeOutcome::Whole(FilePatches { tip, blocks: Patches::clone(&self.accepted_patches) }))
    }
}

fn resume_point_tip(reached: &ScanResumePoint) -> Option<Tip> {
    reached.sealed.map(|(_, tip)| tip)
}

/// The state after `found`, if that ends a unit. `before` is an earlier state with the same seal.
fn resume_point_after(
    found: &ScanItem<'_>,
    before: Option<&ScanResumePoint>,
) -> Option<ScanResumePoint> {
    let (ScanItem::Seal { meta, tip, .. } | ScanItem::Chained { meta, tip, .. }) = found else {
        return None;
    };
    let seal = match meta.kind {
        TransactionKind::Seal(seal) => seal,
        TransactionKind::Commit | TransactionKind::EpochStart => before?.sealed?.0,
    };
    Some(ScanResumePoint::after(seal, *tip, meta.time_us))
}
