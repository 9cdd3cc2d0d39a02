//! Repairs a damaged file that no server uses.
//!
//! A hash can verify bytes, but not recover them. So the right bytes are searched for where they may be: in another
//! copy of the file, or in the damaged transaction itself with one bit flipped, since most disk damage is a single
//! flipped bit. Only bytes that a chain verifies are written, and the old bytes are saved first. After an interruption,
//! the repair can be started again.
//!
//! A plain file of stock Durus has no chain, so nothing in it can be verified: only a torn end is cut off.

use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use sha1::{Digest, Sha1};

use crate::shelf::scan::{Scan, ScanItem, ScanResumePoint};
use crate::shelf::store::Shelf;
use crate::shelf::transaction::{announced_len, check_chain, verify};
use crate::shelf::{ScanResult, ShelfError, TornTail, blocks_covering};
use crate::storage::block_repair::{
    BLOCK_LINE, BlockPatch, RepairOutcome, apply_patch, read_unchecked,
};
use crate::storage::task::{DiskTask, DiskTaskResult, perform};
use crate::storage::{CHECK_BLOCK, Disk, DiskError, DiskFile, whole};
use crate::types::{Chain, Tip};

/// In a longer transaction no flipped bit is searched for, because each bit costs a hash of all bytes after it.
const BIT_SEARCH_TX_BYTES_MAX: usize = 16 << 10;
/// If two damaged copies differ in at most this many blocks, all combinations of their blocks are tried.
const COMBINED_BLOCKS_MAX: usize = 6;
/// Bytes that are hashed or compared at a time; a multiple of the block size.
const COMPARE_CHUNK_BYTES: u64 = 1 << 20;
/// The prefix and the length of the base. Fewer bytes do not tell one database from another.
const BASE_HEADER_BYTES: u64 = 16;
const BLOCKS_PER_WRITE: usize = 1024;
const BACKUP_HEADER_BYTES_MAX: u64 = 64 << 10;

/// The result of a successful repair.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Repaired {
    /// Ranges that were written.
    pub written: Vec<Range<u64>>,
    /// A torn end that was cut off.
    pub cut: Option<TornTail>,
    /// Files that contain the old bytes, in the same directory.
    pub kept: Vec<String>,
}

/// Verified bytes and their offsets.
type VerifiedPatches = Vec<(u64, Bytes)>;

/// Repairs `name` as far as the result can be verified. `copy` is another copy of the file. It may also be damaged,
/// longer or shorter.
///
/// Errors: `Corrupt` with the first damage that cannot be repaired. All damage before it is repaired.
pub fn repair(
    disk: &dyn Disk,
    name: &str,
    copy: Option<&Arc<dyn DiskFile>>,
) -> Result<Repaired, ShelfError> {
    repair_file(disk, name, copy, true)
}

/// Like `repair`, for a stopped node's file. A torn end stays: only the node can tell whether it was acknowledged.
pub fn repair_keeping_torn_tail(
    disk: &dyn Disk,
    name: &str,
    copy: Option<&Arc<dyn DiskFile>>,
) -> Result<Repaired, ShelfError> {
    repair_file(disk, name, copy, false)
}

fn repair_file(
    disk: &dyn Disk,
    name: &str,
    copy: Option<&Arc<dyn DiskFile>>,
    may_cut: bool,
) -> Result<Repaired, ShelfError> {
    let file = disk.open(name)?;
    rewrite_earlier_repairs(disk, &*file, name)?;
    let mut repaired = Repaired::default();
    let mut from: Option<ScanResumePoint> = None;
    loop {
        let len = file.len()?;
        let mut scan = match &from {
            Some(reached) => Scan::resume_from(file.clone(), len, reached),
            None => Scan::up_to(file.clone(), len),
        };
        let mut scanned = scan.finish(&mut |_: ScanItem<'_>| {});
        if may_cut {
            scanned = scanned.and_then(|end| scan.check_only_last_is_torn(&end).map(|()| end));
        }
        let proved =
            scan.sealed().map(|(seal, tip)| ScanResumePoint::after(seal, tip, scan.time_us()));
        // Transactions of stock Durus are not damage, and the copy does not have them.
        let copy = if scan.in_foreign() { None } else { copy };
        let patches = match (&scanned, &proved) {
            (Ok(ScanResult { torn: None, .. }), _) => return Ok(repaired),
            (Ok(_) | Err(ShelfError::Corrupt { .. }), Some(reached)) => {
                find_transaction_repair(&file, reached, copy)?
            }
            (Ok(_) | Err(ShelfError::Corrupt { .. } | ShelfError::NotShelf { .. }), None) => {
                find_base_repair(&file, copy)?
            }
            _ => None,
        };
        match (patches, scanned) {
            (Some(patches), _) => {
                for (offset, bytes) in &patches {
                    repaired.written.push(*offset..offset + bytes.len() as u64);
                }
                back_up_and_write_patches(disk, &file, name, &patches, &mut repaired.kept)?;
            }
            (None, Ok(ScanResult { torn: Some(torn), .. })) if may_cut => {
                let keep_as = unused_file_name(disk, &format!("{name}.torn-{}", torn.offset))?;
                Shelf::cut_torn(disk, name, &torn, &keep_as)?;
                repaired.kept.push(keep_as);
                repaired.cut = Some(torn);
                return Ok(repaired);
            }
            (None, Err(error)) => return Err(error),
            (None, Ok(_)) => return Ok(repaired),
        }
        from = proved;
    }
}

// ---- one transaction ----

/// Finds the right bytes of the transaction that follows the verified ones.
fn find_transaction_repair(
    file: &Arc<dyn DiskFile>,
    reached: &ScanResumePoint,
    copy: Option<&Arc<dyn DiskFile>>,
) -> Result<Option<VerifiedPatches>, ShelfError> {
    let Some(before) = reached.chain() else { return Ok(None) };
    let at = reached.end;
    let proved = |bytes: &[u8]| verify(&before, bytes).is_ok();
    if let Some(copy) = copy
        && let Some(bytes) = transaction_at(copy, at, 0)?.filter(|bytes| proved(bytes))
    {
        return Ok(Some(vec![(at, extend_over_zeros(file, copy, at, bytes)?.into())]));
    }
    if let Some(mut bytes) = transaction_at(file, at, 0)?
        && let Some((place, bit)) = find_flipped_bit(&before, &bytes)
    {
        bytes[place] ^= bit;
        if proved(&bytes) {
            return Ok(Some(vec![(at + place as u64, vec![bytes[place]].into())]));
        }
    }
    // The length is not covered by the chain, but says where the chain is. So the error may be in the length.
    for bit in 0..u64::BITS {
        if let Some(bytes) = transaction_at(file, at, 1 << bit)?.filter(|bytes| proved(bytes)) {
            return Ok(Some(vec![(at, bytes[..8].to_vec().into())]));
        }
    }
    Ok(None)
}

/// Extends the `patch` at `at` by the copy's next transactions, as long as the file has only zeros in their place.
/// Otherwise each transaction of a long gap would take its own syncs, and its own file for the old bytes.
fn extend_over_zeros(
    file: &Arc<dyn DiskFile>,
    copy: &Arc<dyn DiskFile>,
    at: u64,
    mut patch: Vec<u8>,
) -> Result<Vec<u8>, DiskError> {
    while patch.len() < BLOCKS_PER_WRITE * CHECK_BLOCK as usize {
        let from = at + patch.len() as u64;
        let before = Chain(patch.last_chunk().copied().unwrap_or_default());
        let Some(next) = transaction_at(copy, from, 0)? else { break };
        let to = from + next.len() as u64;
        let is_gap =
            to <= file.len()? && read_zero_padded(file, from, to)?.iter().all(|byte| *byte == 0);
        if !is_gap || verify(&before, &next).is_err() {
            break;
        }
        patch.extend(next);
    }
    Ok(patch)
}

/// The transaction at `at`, with the bits `flipped` of its length flipped. None if the file is too short for it.
fn transaction_at(
    file: &Arc<dyn DiskFile>,
    at: u64,
    flipped: u64,
) -> Result<Option<Vec<u8>>, DiskError> {
    let rest = file.len()?.saturating_sub(at);
    if rest < 8 {
        return Ok(None);
    }
    let mut head = [0; 8];
    file.read_at(at, &mut head)?;
    let head = (u64::from_be_bytes(head) ^ flipped).to_be_bytes();
    let Some(len) = announced_len(&head).filter(|len| (8..=rest).contains(len)) else {
        return Ok(None);
    };
    let mut bytes = vec![0; len as usize];
    file.read_at(at, &mut bytes)?;
    bytes[..8].copy_from_slice(&head);
    Ok(Some(bytes))
}

/// Finds the only flipped bit of a transaction: returns the offset of the byte, and the bit. `before` is the chain of
/// the transaction before it. None if nothing or more is wrong, or if the transaction is too long for the search.
pub fn find_flipped_bit(before: &Chain, tx: &[u8]) -> Option<(usize, u8)> {
    let end = tx.len().checked_sub(Chain::LEN).filter(|end| *end > 8)?;
    let (hashed, found) = tx.split_at(end);
    let mut sha = Sha1::new_with_prefix(before.0);
    let made = sha.clone().chain_update(&hashed[8..]).finalize();
    let differs = made.iter().zip(found).enumerate().filter(|(_, (made, found))| made != found);
    let differing: Vec<(usize, u8)> =
        differs.map(|(at, (made, found))| (at, made ^ found)).collect();
    match differing[..] {
        [] => return None,
        [(at, bits)] if bits.count_ones() == 1 => return Some((end + at, bits)),
        _ if tx.len() > BIT_SEARCH_TX_BYTES_MAX => return None,
        _ => {}
    }
    for at in 8..end {
        for bit in (0..8).map(|bit| 1 << bit) {
            let flipped = sha.clone().chain_update([hashed[at] ^ bit]);
            if flipped.chain_update(&hashed[at + 1..]).finalize()[..] == *found {
                return Some((at, bit));
            }
        }
        sha.update([hashed[at]]);
    }
    None
}

// ---- the base ----

/// Finds the blocks of the base, offset map and seal that must be copied from `copy`. If both files are damaged, each
/// may have blocks that the other lacks.
fn find_base_repair(
    file: &Arc<dyn DiskFile>,
    copy: Option<&Arc<dyn DiskFile>>,
) -> Result<Option<VerifiedPatches>, ShelfError> {
    let Some(copy) = copy else { return Ok(None) };
    let Some((seal_at, seal)) = locate_first_seal(copy).or_else(|| locate_first_seal(file)) else {
        return Ok(None);
    };
    let mut differing = Vec::new();
    for from in (0..seal.offset).step_by(COMPARE_CHUNK_BYTES as usize) {
        let to = seal.offset.min(from + COMPARE_CHUNK_BYTES);
        let ours = read_zero_padded(file, from, to)?;
        let theirs = read_zero_padded(copy, from, to)?;
        let blocks = blocks_covering(from, to).filter(|block| {
            let range = (block - from) as usize..(to.min(block + CHECK_BLOCK) - from) as usize;
            ours[range.clone()] != theirs[range]
        });
        differing.extend(blocks);
    }
    for chosen in block_combinations(&differing) {
        let mixed = |from, to| read_with_blocks_from_copy(file, copy, &chosen, from, to);
        if !base_matches_seal(seal_at, seal.offset, &mixed)?
            || !base_belongs_to_file(file, copy, &differing, &seal)?
        {
            continue;
        }
        let of = |block: &u64| {
            let bytes = read_zero_padded(copy, *block, seal.offset.min(block + CHECK_BLOCK))?;
            Ok((*block, Bytes::from(bytes)))
        };
        return chosen.iter().map(of).collect::<Result<VerifiedPatches, ShelfError>>().map(Some);
    }
    Ok(None)
}

/// The beginning of the first seal, and the tip after it. Checks only the structure of the file up to there.
fn locate_first_seal(file: &Arc<dyn DiskFile>) -> Option<(u64, Tip)> {
    let mut scan = Scan::up_to(file.clone(), file.len().ok()?).believing();
    let mut seal = None;
    while seal.is_none() {
        let step = scan.step(COMPARE_CHUNK_BYTES, &mut |found| {
            if let ScanItem::Seal { offset, tip, .. } = found {
                seal.get_or_insert((offset, tip));
            }
        });
        if !matches!(step, Ok(crate::shelf::ScanStepResult::More)) {
            break;
        }
    }
    seal
}

/// The combinations to try: first all differing blocks, then all others if there are few.
fn block_combinations(differing: &[u64]) -> impl Iterator<Item = BTreeSet<u64>> {
    let count = differing.len();
    let last: u32 = if count <= COMBINED_BLOCKS_MAX { (1 << count) - 1 } else { 1 };
    (1..=last).rev().map(move |mask| {
        let is_chosen = |nth: usize| count > COMBINED_BLOCKS_MAX || mask & (1 << nth) != 0;
        let chosen = differing.iter().enumerate().filter(|(nth, _)| is_chosen(*nth));
        chosen.map(|(_, block)| *block).collect()
    })
}

/// The bytes of `file`, with the chosen blocks taken from `copy`.
fn read_with_blocks_from_copy(
    file: &Arc<dyn DiskFile>,
    copy: &Arc<dyn DiskFile>,
    chosen: &BTreeSet<u64>,
    from: u64,
    to: u64,
) -> Result<Vec<u8>, DiskError> {
    let mut bytes = read_zero_padded(file, from, to)?;
    for block in chosen.range(from - from % CHECK_BLOCK..to) {
        let start = from.max(*block);
        let end = to.min(block + CHECK_BLOCK);
        apply_patch(start, &read_zero_padded(copy, start, end)?, from, &mut bytes);
    }
    Ok(bytes)
}

fn base_matches_seal(
    seal_at: u64,
    seal_end: u64,
    bytes: &dyn Fn(u64, u64) -> Result<Vec<u8>, DiskError>,
) -> Result<bool, DiskError> {
    let mut sha = Sha1::new();
    for from in (0..seal_at).step_by(COMPARE_CHUNK_BYTES as usize) {
        sha.update(bytes(from, seal_at.min(from + COMPARE_CHUNK_BYTES))?);
    }
    let seal = bytes(seal_at, seal_end)?;
    let chain = seal.last_chunk().map_or_default(|chain| Chain(*chain));
    Ok(check_chain(&Chain(sha.finalize().into()), &seal, &chain).is_ok())
}

/// Whether the verified base belongs to this file, and not to another one that is also valid. It does if this file is
/// only the beginning of the copy, or if it has or continues one of the copy's chains.
fn base_belongs_to_file(
    file: &Arc<dyn DiskFile>,
    copy: &Arc<dyn DiskFile>,
    differing: &[u64],
    seal: &Tip,
) -> Result<bool, DiskError> {
    let len = file.len()?;
    if len < seal.offset {
        let last = len - len % CHECK_BLOCK;
        return Ok(len >= BASE_HEADER_BYTES
            && differing.iter().all(|block| *block >= last)
            && read_zero_padded(file, last, len)? == read_zero_padded(copy, last, len)?);
    }
    if has_chain(file, seal)? || has_transaction_after(file, seal)? {
        return Ok(true);
    }
    // Appends after a truncation leave zeros from the base up to some later transaction.
    let mut shares_chain = Ok(false);
    let mut last = *seal;
    let scanned = Scan::up_to(copy.clone(), copy.len()?).finish(&mut |found| {
        if let (ScanItem::Chained { tip, .. }, Ok(false)) = (found, &shares_chain) {
            shares_chain = has_chain(file, &tip);
            last = tip;
        }
    });
    if let Err(ShelfError::Io(error)) = scanned {
        return Err(error);
    }
    Ok(shares_chain? || has_transaction_after(file, &last)?)
}

fn has_chain(file: &Arc<dyn DiskFile>, tip: &Tip) -> Result<bool, DiskError> {
    Ok(read_zero_padded(file, tip.offset - Chain::LEN as u64, tip.offset)? == tip.chain.0)
}

fn has_transaction_after(file: &Arc<dyn DiskFile>, tip: &Tip) -> Result<bool, DiskError> {
    Ok(transaction_at(file, tip.offset, 0)?.is_some_and(|next| verify(&tip.chain, &next).is_ok()))
}

fn read_zero_padded(file: &Arc<dyn DiskFile>, from: u64, to: u64) -> Result<Vec<u8>, DiskError> {
    read_unchecked(&**file, from, (to - from) as usize)
}

// ---- writing ----

/// Writes the blocks of earlier repairs again. After an interruption, they may be readable but only in memory (see
/// `storage::again`). The files with the saved bytes say where they are.
fn rewrite_earlier_repairs(
    disk: &dyn Disk,
    file: &dyn DiskFile,
    name: &str,
) -> Result<(), DiskError> {
    let mut names = disk.list()?;
    names.retain(|kept| kept.starts_with(&backup_name_prefix(name)));
    for kept in names {
        let head = whole::read_prefix(&*disk.open(&kept)?, BACKUP_HEADER_BYTES_MAX)?;
        let text = String::from_utf8_lossy(&head);
        let header = text.split("\n\n").next().unwrap_or_default();
        for line in header.lines().filter_map(|line| line.strip_prefix(BLOCK_LINE)) {
            let mut numbers = line.split(' ').map_while(|number| number.parse::<u64>().ok());
            let Some((at, len)) = numbers.next().zip(numbers.next()) else { continue };
            let end = file.len()?.min(at.saturating_add(len));
            if at < end {
                file.write_at(at, &read_unchecked(file, at, (end - at) as usize)?)?;
            }
        }
    }
    file.sync()
}

fn backup_name_prefix(name: &str) -> String {
    format!("{name}.damaged-")
}

fn back_up_and_write_patches(
    disk: &dyn Disk,
    file: &Arc<dyn DiskFile>,
    name: &str,
    patches: &VerifiedPatches,
    kept: &mut Vec<String>,
) -> Result<(), ShelfError> {
    let mut blocks: VerifiedPatches = Vec::new();
    for (offset, bytes) in patches {
        let end = offset + bytes.len() as u64;
        for block in blocks_covering(*offset, end) {
            let len = file.len()?.max(end).min(block + CHECK_BLOCK) - block;
            let mut patched = read_unchecked(&**file, block, len as usize)?;
            apply_patch(*offset, bytes, block, &mut patched);
            blocks.push((block, patched.into()));
        }
    }
    for blocks in blocks.chunks(BLOCKS_PER_WRITE) {
        let keep_as =
            unused_file_name(disk, &format!("{}{}", backup_name_prefix(name), blocks[0].0))?;
        let about = format!("file {name}\n");
        let patch = BlockPatch::new(file.clone(), blocks.to_vec(), keep_as.clone(), &about);
        match perform(disk, vec![(0, DiskTask::Mend(patch))]).pop() {
            Some((_, Ok(DiskTaskResult::Mended(RepairOutcome::Done)))) => {}
            Some((_, Err(error))) => return Err(error.into()),
            _ => {
                let why = std::io::Error::other("the written bytes cannot be read back");
                let name = name.to_owned();
                return Err(DiskError::Io { verb: "repair".into(), name, source: why }.into());
            }
        }
        kept.push(keep_as);
    }
    Ok(())
}

fn unused_file_name(disk: &dyn Disk, name: &str) -> Result<String, DiskError> {
    let mut free = name.to_owned();
    for number in 2_u32.. {
        if !disk.exists(&free)? {
            break;
        }
        free = format!("{name}-{number}");
    }
    Ok(free)
}

#[cfg(test)]
mod tests;
