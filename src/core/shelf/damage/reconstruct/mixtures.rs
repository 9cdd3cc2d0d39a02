//! Proposes bytes for a damaged base or transaction, the most likely ones first. Hashes decide about them (`merge`).

use std::collections::{BTreeSet, VecDeque};
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;

use super::{Patches, image};
use crate::shelf::verify;
use crate::shelf::{CHAIN_RECORD_LEN, find_flipped_bit, parse_chain_record, read_be_u64_at};
use crate::storage::block_repair::{apply_patches, read_unchecked};
use crate::storage::{CHECK_BLOCK, DiskError, DiskFile};
use crate::types::Chain;

/// Bytes that differ belong to one *spot* if they are this near to each other, and in the same grain of the file.
const GAP: usize = 32;
/// Damage in two copies can be adjacent, so spots are divided ever more finely: by blocks, by sectors, and by bytes.
const SPOT_GRANULARITIES_BYTES: [usize; 3] = [CHECK_BLOCK as usize, 512, 1];
const TRANSACTION_BYTES_MAX: u64 = 1 << 30;

/// A way to build mixtures: candidates for the right bytes, combined from the damaged file and its copies.
pub(super) enum RepairCandidateStrategy {
    /// Each copy as it is.
    Whole,
    /// For each byte, the value that most copies have.
    Majority,
    /// All combinations of the first spots in which the file differs from these copies.
    Spots { copies: Range<usize>, grain_bytes: usize },
    /// The file with one bit flipped, since its last transactions may be in no copy.
    FlippedBit,
}

pub(super) fn strategies_in_order(copies: usize, flips: bool) -> VecDeque<RepairCandidateStrategy> {
    let mut sources = VecDeque::from([RepairCandidateStrategy::Whole]);
    sources.extend((copies > 1).then_some(RepairCandidateStrategy::Majority));
    for grain_bytes in SPOT_GRANULARITIES_BYTES {
        // One copy at a time first, since another one may differ everywhere.
        let each = (0..copies).map(|copy| copy..copy + 1).chain((copies > 1).then_some(0..copies));
        sources.extend(each.map(|copies| RepairCandidateStrategy::Spots { copies, grain_bytes }));
    }
    sources.extend(flips.then_some(RepairCandidateStrategy::FlippedBit));
    sources
}

/// One block, as the file and as each copy has it.
struct BlockVersions {
    offset: u64,
    damaged_file_data: Vec<u8>,
    bytes_per_copy: Vec<Vec<u8>>,
}

/// The blocks from `at` on in which a copy differs.
fn differing_block_versions(
    file: &dyn DiskFile,
    copies: &[Arc<Patches>],
    at: u64,
) -> impl Iterator<Item = Result<BlockVersions, DiskError>> {
    let blocks = copies.iter().flat_map(|copy| copy.range(at - at % CHECK_BLOCK..));
    let offsets: BTreeSet<u64> = blocks.map(|(offset, _)| *offset).collect();
    offsets.into_iter().map(move |offset| {
        let ours = image::read_block(file, offset)?;
        let skipped = (at.saturating_sub(offset) as usize).min(ours.len());
        let version = |copy: &Arc<Patches>| {
            let mut block = ours.clone();
            apply_patches(copy, offset + skipped as u64, &mut block[skipped..]);
            block
        };
        let bytes_per_copy = copies.iter().map(version).collect();
        Ok(BlockVersions { offset, damaged_file_data: ours, bytes_per_copy })
    })
}

pub(super) fn patches_by_majority_vote(
    file: &dyn DiskFile,
    copies: &[Arc<Patches>],
    at: u64,
) -> Result<Patches, DiskError> {
    let mut mixture = Patches::new();
    for block in differing_block_versions(file, copies, at) {
        let BlockVersions { offset, damaged_file_data: ours, bytes_per_copy } = block?;
        let vote = |nth: usize| {
            // The file's own value comes last, and so wins a tie.
            let values = || bytes_per_copy.iter().chain([&ours]).map(|version| version[nth]);
            let votes = |value: &u8| values().filter(|other| other == value).count();
            values().max_by_key(votes).unwrap_or(ours[nth])
        };
        let voted: Vec<u8> = (0..ours.len()).map(vote).collect();
        if voted != ours {
            mixture.insert(offset, voted.into());
        }
    }
    Ok(mixture)
}

/// Builds at most `tries` mixtures of spots. Those that change only early spots come first, so it need not be known
/// where the base or transaction ends.
pub(super) fn combine_differing_spots(
    file: &dyn DiskFile,
    copies: &[Arc<Patches>],
    at: u64,
    grain: usize,
    tries: usize,
) -> Result<Vec<Patches>, DiskError> {
    let mut mixtures = vec![Patches::new()];
    for block in differing_block_versions(file, copies, at) {
        let block = block?;
        for spot in differing_byte_ranges(&block, grain) {
            let values = block.bytes_per_copy.iter().map(|version| &version[spot.clone()]);
            let values: BTreeSet<&[u8]> =
                values.filter(|value| **value != block.damaged_file_data[spot.clone()]).collect();
            let earlier = mixtures.len();
            for value in values.into_iter().map(Bytes::copy_from_slice) {
                for nth in 0..earlier {
                    let mut mixture = mixtures[nth].clone();
                    mixture.insert(block.offset + spot.start as u64, value.clone());
                    mixtures.push(mixture);
                    if mixtures.len() >= tries {
                        return Ok(mixtures);
                    }
                }
            }
        }
    }
    Ok(mixtures)
}

fn differing_byte_ranges(block: &BlockVersions, grain: usize) -> Vec<Range<usize>> {
    let differs = |nth: &usize| {
        block.bytes_per_copy.iter().any(|version| version[*nth] != block.damaged_file_data[*nth])
    };
    let mut spots: Vec<Range<usize>> = Vec::new();
    for nth in (0..block.damaged_file_data.len()).filter(differs) {
        match spots.last_mut() {
            Some(spot) if nth - spot.end < GAP && nth / grain == spot.start / grain => {
                spot.end = nth + 1;
            }
            _ => spots.push(nth..nth + 1),
        }
    }
    spots
}

/// If one flipped bit is all that is wrong with the transaction at `at`: the offset of that byte, and its right value.
/// `before` is the chain before the transaction. In a long transaction, only bits of the length and the chain are
/// found.
pub(crate) fn find_single_bit_repair(
    file: &dyn DiskFile,
    at: u64,
    before: &Chain,
) -> Result<Option<(u64, u8)>, DiskError> {
    let room = file.len()?.saturating_sub(at).min(TRANSACTION_BYTES_MAX);
    let len = read_be_u64_at(&read_unchecked(file, at, 8)?, 0).unwrap_or_default();
    let record = CHAIN_RECORD_LEN as u64;
    let fits = |len: u64| len >= record && len.saturating_add(8) <= room;
    // The chain does not cover the length, which only says where the chain is.
    for bit in 0..u64::BITS {
        let other = len ^ (1 << bit);
        if !fits(other)
            || parse_chain_record(&read_unchecked(file, at + 8 + other - record, CHAIN_RECORD_LEN)?)
                .is_err()
        {
            continue;
        }
        let mut bytes = read_unchecked(file, at, 8 + other as usize)?;
        bytes[..8].copy_from_slice(&other.to_be_bytes());
        if verify(before, &bytes).is_ok() {
            let place = 7 - bit as usize / 8;
            return Ok(Some((at + place as u64, bytes[place])));
        }
    }
    if !fits(len) {
        return Ok(None);
    }
    let bytes = read_unchecked(file, at, 8 + len as usize)?;
    Ok(find_flipped_bit(before, &bytes).map(|(place, bit)| (at + place as u64, bytes[place] ^ bit)))
}
