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

const STEP_BYTES: u64 = 128 << 10;
/// A stored chain may be damaged itself. It is recognised by this many of its 20 bytes.
const SAME_BYTES_MIN: usize = 12;
/// Least number of mixtures to try per strategy. Each try of the base reads all of it, so a large file gets few tries.
const TRIES_MIN: u64 = 8;
const TRIES_MAX: u64 = 256;
const TRIED_BYTES_MAX: u64 = 4 << 30;

/// A merge in progress.
pub struct DamagedFileMerge {
    damaged: ReconstructTarget,
    ours: Arc<dyn DiskFile>,
    copies: Vec<Arc<Patches>>,
    /// Whole blocks, which are right up to `verified`.
    patches: Arc<Patches>,
    /// The end of the last verified unit.
    verified: Option<ScanResumePoint>,
    /// Since this offset no unit was known to be the file's own.
    unproved: Option<u64>,
    /// The scan that verifies the file; None during a search.
    scan: Option<Scan>,
    search: CorrectBytesSearch,
}

/// The search for the right bytes of one unit.
#[derive(Default)]
struct CorrectBytesSearch {
    sources: VecDeque<RepairCandidateStrategy>,
    untried: VecDeque<Arc<Patches>>,
    seen: BTreeSet<Patches>,
    trial: Option<(Arc<Patches>, Scan)>,
    /// A valid unit that is not known to be the file's own.
    other: Option<(Arc<Patches>, ScanResumePoint)>,
    is_torn: bool,
}

impl DamagedFileMerge {
    pub(super) fn new(
        disk: &dyn Disk,
        damaged: &ReconstructTarget,
        copies: Vec<Patches>,
    ) -> Result<DamagedFileMerge, DiskError> {
        let ours = image::of(disk, damaged)?;
        let mut copies: Vec<Patches> = copies.into_iter().filter(|copy| !copy.is_empty()).collect();
        copies.dedup();
        Ok(DamagedFileMerge {
            scan: Some(Scan::up_to(ours.clone(), damaged.end())),
            damaged: damaged.clone(),
            ours,
            copies: copies.into_iter().map(Arc::new).collect(),
            patches: Arc::default(),
            verified: None,
            unproved: None,
            search: CorrectBytesSearch::default(),
        })
    }

    pub(super) fn step(&mut self) -> Result<Option<MergeOutcome>, ShelfError> {
        let Some(scan) = &mut self.scan else { return self.continue_search() };
        let verified = &mut self.verified;
        let progress = scan.step(STEP_BYTES, &mut |found| {
            *verified = reached(&found, verified.as_ref()).or(*verified);
        });
        let is_torn = match progress {
            Ok(ScanStepResult::More | ScanStepResult::Stopped) => return Ok(None),
            Ok(ScanStepResult::End(ScanResult { torn: None, foreign: None })) => {
                return self.finish().map(Some);
            }
            Ok(ScanStepResult::End(ScanResult { foreign, .. })) => foreign.is_none(),
            Err(ShelfError::Io(error)) => return Err(error.into()),
            Err(_) => false,
        };
        if self.is_own(self.verified.as_ref())? {
            self.unproved = None;
        }
        let (may_be_torn, flips) = match &self.damaged {
            ReconstructTarget::Kept(kept) => {
                (self.verified.is_some() && self.at() >= kept.synced, true)
            }
            ReconstructTarget::InUse { .. } => (false, false),
        };
        let sources = mixtures::sources(self.copies.len(), flips);
        let is_torn = is_torn && may_be_torn;
        self.search = CorrectBytesSearch { sources, is_torn, ..CorrectBytesSearch::default() };
        self.scan = None;
        Ok(None)
    }

    fn at(&self) -> u64 {
        self.verified.map_or(0, |reached| reached.end)
    }

    fn file(&self) -> Arc<dyn DiskFile> {
        image::patched(self.ours.clone(), self.patches.clone(), 0)
    }

    fn scan_of(&self, file: Arc<dyn DiskFile>) -> Scan {
        match &self.verified {
            Some(reached) => Scan::going_on(file, self.damaged.end(), reached),
            None => Scan::up_to(file, self.damaged.end()),
        }
    }

    fn continue_search(&mut self) -> Result<Option<MergeOutcome>, ShelfError> {
        // The first step of a trial reads a single transaction.
        let (mixture, mut scan, budget) = match self.search.trial.take() {
            Some((mixture, scan)) => (mixture, scan, STEP_BYTES),
            None => {
                let Some(mixture) = self.next_mixture()? else { return self.end_search() };
                let file = image::patched(self.file(), mixture.clone(), self.at());
                (mixture, self.scan_of(file), 1)
            }
        };
        let mut unit = None;
        let progress = scan.step(budget, &mut |found| {
            unit = unit.or_else(|| reached(&found, self.verified.as_ref()));
        });
        match (unit, progress) {
            (Some(unit), _) if self.is_own(Some(&unit))? => {
                drop(scan);
                self.accept(&mixture, unit)?;
            }
            (Some(unit), _) => _ = self.search.other.get_or_insert((mixture, unit)),
            (None, Ok(ScanStepResult::More)) => self.search.trial = Some((mixture, scan)),
            (None, Err(ShelfError::Io(error))) => return Err(error.into()),
            (None, _) => {}
        }
        Ok(None)
    }

    fn next_mixture(&mut self) -> Result<Option<Arc<Patches>>, DiskError> {
        let at = self.at();
        let file = self.file();
        let before = self.verified.and_then(|reached| reached.chain());
        let bytes = if before.is_some() { 1 } else { self.damaged.end().max(1) };
        let tries = (TRIED_BYTES_MAX / bytes).clamp(TRIES_MIN, TRIES_MAX) as usize;
        let search = &mut self.search;
        while search.untried.is_empty() {
            // The previous unit was not verifiably the file's own either. In such a destroyed region, mixing is
            // useless.
            if search.other.is_some() && self.unproved.is_some() {
                break;
            }
            let mixed = match search.sources.pop_front() {
                None => break,
                Some(RepairCandidateStrategy::Whole) => {
                    search.untried.extend(self.copies.iter().cloned());
                    continue;
                }
                Some(RepairCandidateStrategy::Majority) => {
                    vec![mixtures::majority(&*file, &self.copies, at)?]
                }
                Some(RepairCandidateStrategy::Spots { copies, grain }) => {
                    mixtures::of_spots(&*file, &self.copies[copies], at, grain, tries)?
                }
                Some(RepairCandidateStrategy::FlippedBit) => {
                    let Some(before) = &before else { continue };
                    let flipped = mixtures::flipped_bit(&*file, at, before)?;
                    Vec::from_iter(flipped.map(|(at, byte)| [(at, vec![byte].into())].into()))
                }
            };
            for mixture in mixed.into_iter().filter(|mixture| !mixture.is_empty()) {
                if search.seen.insert(mixture.clone()) {
                    search.untried.push_back(Arc::new(mixture));
                }
            }
        }
        Ok(search.untried.pop_front())
    }

    /// Ends a search in which no mixture gave a unit that is known to be the file's own.
    fn end_search(&mut self) -> Result<Option<MergeOutcome>, ShelfError> {
        if self.search.is_torn {
            return self.finish().map(Some);
        }
        let at = self.at();
        let from = *self.unproved.get_or_insert(at);
        let Some((mixture, unit)) = self.search.other.take() else {
            return Ok(Some(MergeOutcome::Lacks(from)));
        };
        self.accept(&mixture, unit)?;
        Ok(None)
    }

    /// Keeps the bytes of the mixture that the unit has verified, and continues after it.
    fn accept(&mut self, mixture: &Patches, unit: ScanResumePoint) -> Result<(), DiskError> {
        let at = self.at();
        let within = mixture.range(at - at % CHECK_BLOCK..unit.end);
        let blocks: BTreeSet<u64> =
            within.map(|(offset, _)| offset - offset % CHECK_BLOCK).collect();
        for offset in blocks {
            let before = image::block(&*self.file(), offset)?;
            let mut block = before.clone();
            let from = at.max(offset);
            let to = unit.end.min(offset + CHECK_BLOCK);
            let part = &mut block[(from - offset) as usize..(to - offset) as usize];
            apply_patches(mixture, from, part);
            if block != before {
                Arc::make_mut(&mut self.patches).insert(offset, block.into());
            }
        }
        self.verified = Some(unit);
        self.scan = Some(self.scan_of(self.file()));
        Ok(())
    }

    /// Whether the damaged file has the chain of this unit at its end.
    fn is_own(&self, unit: Option<&ScanResumePoint>) -> Result<bool, DiskError> {
        let Some(tip) = unit.and_then(tip_of) else { return Ok(false) };
        let stored = read_unchecked(&*self.ours, tip.offset - Chain::LEN as u64, Chain::LEN)?;
        let same = stored.iter().zip(tip.chain.0).filter(|(stored, made)| *stored == made);
        Ok(same.count() >= SAME_BYTES_MIN)
    }

    /// Decides the outcome once all complete units are verified.
    fn finish(&mut self) -> Result<MergeOutcome, ShelfError> {
        let Some(tip) = self.verified.as_ref().and_then(tip_of) else {
            return Ok(MergeOutcome::Lacks(0));
        };
        let is_restored = match &self.damaged {
            ReconstructTarget::InUse { tip: wanted, .. } => tip == *wanted,
            ReconstructTarget::Kept(kept) => {
                self.is_own(self.verified.as_ref())?
                    || (tip.offset, tip.epoch) == (kept.end, kept.epoch)
            }
        };
        if !is_restored {
            return Ok(MergeOutcome::Lacks(self.unproved.unwrap_or(tip.offset)));
        }
        Ok(MergeOutcome::Whole(FilePatches { tip, blocks: Patches::clone(&self.patches) }))
    }
}

fn tip_of(reached: &ScanResumePoint) -> Option<Tip> {
    reached.sealed.map(|(_, tip)| tip)
}

/// The state after `found`, if that ends a unit. `before` is an earlier state with the same seal.
fn reached(found: &ScanItem<'_>, before: Option<&ScanResumePoint>) -> Option<ScanResumePoint> {
    let (ScanItem::Seal { meta, tip, .. } | ScanItem::Chained { meta, tip, .. }) = found else {
        return None;
    };
    let seal = match meta.kind {
        TransactionKind::Seal(seal) => seal,
        TransactionKind::Commit | TransactionKind::EpochStart => before?.sealed?.0,
    };
    Some(ScanResumePoint::after(seal, *tip, meta.time_us))
}
