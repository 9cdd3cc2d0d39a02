//! Follows a source through a pack.
//!
//! A packed file contains the same objects in another order. The replica has them, too. So only the offset map is read
//! from the source, which tells the order. The records are copied from the replica, and missing ones are read from the
//! source.
//!
//! It must also be *verified* that this is a later state of the same database, and that the replica loses only garbage:
//!
//! * by the seal: it names the chain of the old generation at the cut, and the replica has the same chain there;
//! * otherwise, and for plain files of stock Durus, by the objects: the new file contains all objects that the root of
//!   the replica reaches, with the same bytes.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

use sha1::{Digest, Sha1};

use super::pull::CopyRange;
use super::state::ReplicaState;
use super::{FileOffer, Replica, ReplicaError, SharedSource, SourceError, locked};
use crate::admin::exact_rfc3339;
use crate::pack::layout::ObjectLocations;
use crate::shelf::{
    CHAIN_RECORD_LEN, MAP_HEAD, Moment, OffsetMap, OffsetMapLayout, PREFIX, SEAL_RECORD_LEN, Scan,
    ScanItem, ScanResumePoint, SealInfo, ShelfError, TransactionKind, TxMeta, announced_len,
    hash_file_prefix, parse,
};
use crate::storage::DiskFile;
use crate::storage::view::FilePrefix;
use crate::types::{Chain, Generation, Seq, Tip};

/// Bytes that are compared by a hash, and read from the source if they differ.
const COMPARE_CHUNK_BYTES: u64 = 256 << 10;
const FETCH_CHUNK_BYTES: u64 = 1 << 20;
const SEAL_BYTES_MAX: u64 = 1024;

/// How a packed file can be verified to belong to the same database.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum SameDatabaseEvidence {
    Seal(SealInfo),
    Objects,
}

/// The packed file, durable under its temporary name.
pub(super) struct RebasedFile {
    pub new_state: ReplicaState,
    pub fetched_bytes: u64,
    pub incomplete_tail_bytes: u64,
    /// Why the file could not be verified. It was still built, because the user gave `--rebase`.
    pub unverified_reason: Option<String>,
}

/// Fills a buffer from an offset.
type ReadAt<'a> = dyn FnMut(u64, &mut [u8]) -> Result<(), ReplicaError> + 'a;

/// The offset map's shape and the seal of a file.
struct MapShapeAndSeal {
    map_layout: OffsetMapLayout,
    seal: Option<(SealInfo, TxMeta, Chain)>,
}

impl MapShapeAndSeal {
    fn seal_info(&self) -> Option<SealInfo> {
        self.seal.map(|(info, ..)| info)
    }

    fn read(source: &SharedSource, offer: &FileOffer) -> Result<MapShapeAndSeal, ReplicaError> {
        MapShapeAndSeal::of(&offer.name, offer.len, &mut |at, bytes| {
            let end = at + bytes.len() as u64;
            Ok(locked(source).read(offer.id, at, bytes, end)?)
        })
    }

    fn read_from_local_file(file: &Arc<dyn DiskFile>) -> Result<MapShapeAndSeal, ReplicaError> {
        MapShapeAndSeal::of(file.name(), file.len()?, &mut |at, bytes| Ok(file.read_at(at, bytes)?))
    }

    /// The transaction that gives the file's earliest state: the seal, or after a restore the first of a later epoch.
    fn first_state(&self, len: u64, read: &mut ReadAt<'_>) -> Result<Option<TxMeta>, ReplicaError> {
        const EMPTY_TX_BYTES: usize = 8 + CHAIN_RECORD_LEN;
        let Some((_, seal, _)) = self.seal else { return Ok(None) };
        let mut at = self.map_layout.end() + 8 + SEAL_RECORD_LEN as u64;
        let mut last = seal;
        while seal.is_restore() && at + EMPTY_TX_BYTES as u64 <= len {
            let tx_count = (len - at).min(FETCH_CHUNK_BYTES) as usize / EMPTY_TX_BYTES;
            let mut bytes = vec![0; tx_count * EMPTY_TX_BYTES];
            read(at, &mut bytes)?;
            for tx in bytes.chunks(EMPTY_TX_BYTES).map_while(|bytes| parse(bytes).ok()) {
                last = tx.meta;
                if last.epoch > seal.epoch {
                    return Ok(Some(last));
                }
            }
            at += bytes.len() as u64;
        }
        // The restore takes effect with the next transaction.
        let next = || TxMeta { seq: last.seq.next(), time_us: u64::MAX, ..last };
        Ok(Some(if seal.is_restore() { next() } else { seal }))
    }

    fn of(name: &str, len: u64, read: &mut ReadAt<'_>) -> Result<MapShapeAndSeal, ReplicaError> {
        let mut bytes = |at: u64, count: usize| {
            let mut bytes = vec![0; count];
            if at.saturating_add(count as u64) <= len {
                read(at, &mut bytes).map(|()| bytes)
            } else {
                Err(SourceError::Refused(format!("{name} ends inside its base")).into())
            }
        };
        let head = bytes(0, 16)?;
        let start = announced_len(&head[8..]).unwrap_or(u64::MAX).saturating_add(8);
        let map_head = head.starts_with(PREFIX).then(|| bytes(start, MAP_HEAD)).transpose()?;
        let map = map_head.and_then(|head| OffsetMapLayout::parse(start, &head));
        let Some(map) = map.filter(|map| map.end() <= len) else {
            let why = format!("{name} is not a Durus file, or its base is damaged");
            return Err(SourceError::Refused(why).into());
        };
        let mut seal = None;
        if map.end() + 8 <= len {
            let announced = announced_len(&bytes(map.end(), 8)?).unwrap_or(u64::MAX);
            if announced <= SEAL_BYTES_MAX && map.end() + announced <= len {
                let parsed = parse(&bytes(map.end(), announced as usize)?);
                seal = parsed.ok().and_then(|tx| match tx.meta.kind {
                    TransactionKind::Seal(info) => Some((info, tx.meta, tx.chain)),
                    _ => None,
                });
            }
        }
        Ok(MapShapeAndSeal { map_layout: map, seal })
    }
}

/// What identifies the base of a file: its generation and base hash. For a plain file, the hash of the whole base.
pub fn base_of(file: &Arc<dyn DiskFile>) -> Result<(Option<Generation>, Chain), ReplicaError> {
    let head = MapShapeAndSeal::read_from_local_file(file)?;
    Ok(match head.seal {
        Some((info, _, chain)) => (Some(info.generation), chain),
        None => (None, hash_file_prefix(file, head.map_layout.end())?),
    })
}

/// The seal directly after the base of a file, with its chain; None if nothing or a stock Durus transaction follows.
pub fn seal_of(
    file: &Arc<dyn DiskFile>,
) -> Result<Option<(SealInfo, TxMeta, Chain)>, ReplicaError> {
    Ok(MapShapeAndSeal::read_from_local_file(file)?.seal)
}

/// Like `seal_of`, for a file of the source.
pub(super) fn offered_seal(
    source: &SharedSource,
    offer: &FileOffer,
) -> Result<Option<(SealInfo, TxMeta, Chain)>, ReplicaError> {
    Ok(MapShapeAndSeal::read(source, offer)?.seal)
}

/// Whether the seal of a file names one of these transactions.
pub(super) fn evidence_from_seal(
    source: &SharedSource,
    offer: &FileOffer,
    tips: &[Tip],
) -> Result<Option<SameDatabaseEvidence>, ReplicaError> {
    if tips.is_empty() {
        return Ok(None);
    }
    let seal = MapShapeAndSeal::read(source, offer)?.seal_info();
    let named = |seal: &SealInfo| {
        tips.iter().any(|tip| (tip.seq, tip.chain) == (seal.cut, seal.previous_chain))
    };
    Ok(seal.filter(named).map(SameDatabaseEvidence::Seal))
}

/// The last transaction of the previous generation that this file contains; None if its seal does not name one.
pub(super) fn source_base_cut_moment(
    source: &SharedSource,
    offer: &FileOffer,
) -> Result<Option<Moment>, ReplicaError> {
    let seal = MapShapeAndSeal::read(source, offer)?.seal_info();
    let seal = seal.filter(|seal| seal.previous_chain != Chain::ZERO);
    Ok(seal.map(|seal| Moment::Seq(seal.cut)))
}

/// The transaction that gives the earliest state in a file's first `len` bytes. None if no seal follows the base.
pub fn first_state(file: &Arc<dyn DiskFile>, len: u64) -> Result<Option<TxMeta>, ReplicaError> {
    let mut read = |at, bytes: &mut [u8]| Ok(file.read_at(at, bytes)?);
    MapShapeAndSeal::of(file.name(), len, &mut read)?.first_state(len, &mut read)
}

/// The newest file that contains this state.
pub fn file_at<'a>(
    source: &SharedSource,
    offers: &'a [FileOffer],
    moment: Moment,
) -> Result<&'a FileOffer, ReplicaError> {
    let mut oldest = None;
    for offer in offers {
        let mut read = |at, bytes: &mut [u8]| {
            Ok(locked(source).read(offer.id, at, bytes, at + bytes.len() as u64)?)
        };
        match MapShapeAndSeal::read(source, offer)?.first_state(offer.len, &mut read)? {
            Some(meta) if moment.is_before(&meta) => oldest = Some(meta),
            // Without a seal directly after its base, the file is of the first generation: a plain one, or adopted
            // after stock Durus had appended to it.
            _ => return Ok(offer),
        }
    }
    let meta = oldest.ok_or_else(|| SourceError::Lost("the source has no file".to_owned()))?;
    let time = exact_rfc3339(meta.time_us).map_or_default(|time| format!(" of {time}"));
    Err(ReplicaError::Refused(format!("the oldest available state is seq {}{time}", meta.seq)))
}

impl Replica {
    pub(super) fn rebase_onto_packed_file(
        &mut self,
        source: &SharedSource,
        state: &ReplicaState,
        onto: &FileOffer,
        proof: &SameDatabaseEvidence,
    ) -> Result<RebasedFile, ReplicaError> {
        let rebased = self.build_packed_file(source, state, onto, proof);
        let why = match &rebased {
            Ok(RebasedFile { unverified_reason: Some(why), .. }) if !self.options.rebase => {
                why.clone()
            }
            Err(ReplicaError::Diverged(why)) => why.clone(),
            _ => return rebased,
        };
        drop(rebased);
        self.disk.remove(&self.partial_copy_name())?;
        Err(ReplicaError::Diverged(why))
    }

    fn build_packed_file(
        &mut self,
        source: &SharedSource,
        state: &ReplicaState,
        onto: &FileOffer,
        proof: &SameDatabaseEvidence,
    ) -> Result<RebasedFile, ReplicaError> {
        let map = MapShapeAndSeal::read(source, onto)?.map_layout;
        let until = match proof {
            SameDatabaseEvidence::Seal(info) => Some(Moment::Seq(info.cut)),
            SameDatabaseEvidence::Objects => None,
        };
        let old = FilePrefix::of(state.file.clone(), state.verified_end.end);
        let mut objects = ObjectLocations::of(old, until, &mut |_, _| {})?;
        let file = self.disk.create(&self.partial_copy_name())?;
        let mut moved = copy_range_from_source(source, onto, &*file, 0..16)?;
        moved += copy_range_from_source(source, onto, &*file, map.start..map.end())?;
        let order = OffsetMap::open(&file, map.start)?;
        let order = order.ok_or_else(|| SourceError::Lost(format!("{} has changed", onto.name)))?;
        let layout = objects.lay_out(&order, &*file)?;
        if let Some(oid) = layout.unknown
            && *proof == SameDatabaseEvidence::Objects
            && !self.options.rebase
        {
            return Err(ReplicaError::Diverged(format!(
                "{} was packed and has objects that {} never had, such as {oid}",
                onto.name, self.file_name
            )));
        }
        for gap in layout.gaps {
            moved += copy_range_from_source(source, onto, &*file, gap)?;
        }
        if *proof == SameDatabaseEvidence::Objects {
            moved += fetch_differing_chunks(source, onto, &file, map.end())?;
        }
        let laid_out = || CopyRange { already_copied_bytes: map.end(), ..CopyRange::default() };
        let pulled = match self.copy_transactions(source, onto, &file, laid_out()) {
            Err(ReplicaError::Shelf(ShelfError::Corrupt { .. })) => {
                moved += fetch_differing_chunks(source, onto, &file, map.end())?;
                self.copy_transactions(source, onto, &file, laid_out())?
            }
            pulled => pulled?,
        };
        let unverified_reason = match proof {
            SameDatabaseEvidence::Seal(info) => {
                first_lost_seq_after_cut(info.cut, state, &file, &pulled.resume_point)?
                    .map(|seq| format!("{} lacks seq {seq} of {}", onto.name, self.file_name))
            }
            SameDatabaseEvidence::Objects => {
                let new = FilePrefix::of(file.clone(), pulled.resume_point.end);
                let lost = objects.lost_in(&new)?;
                let ours = &self.file_name;
                lost.map(|oid| {
                    format!("{} does not have object {oid} as it is in {ours}", onto.name)
                })
            }
        };
        Ok(RebasedFile {
            new_state: ReplicaState::for_new_copy(file, pulled.resume_point, onto),
            fetched_bytes: moved + pulled.fetched_bytes,
            incomplete_tail_bytes: pulled.incomplete_tail_bytes,
            unverified_reason,
        })
    }
}

/// Copies a range from the source. Returns its length.
fn copy_range_from_source(
    source: &SharedSource,
    offer: &FileOffer,
    to: &dyn DiskFile,
    range: Range<u64>,
) -> Result<u64, ReplicaError> {
    let mut at = range.start;
    while at < range.end {
        let mut piece = vec![0; (range.end - at).min(FETCH_CHUNK_BYTES) as usize];
        locked(source).read(offer.id, at, &mut piece, range.end)?;
        to.write_at(at, &piece)?;
        at += piece.len() as u64;
    }
    Ok(range.end - range.start)
}

/// Copies the parts of the first `end` bytes that differ. Returns their length.
fn fetch_differing_chunks(
    source: &SharedSource,
    offer: &FileOffer,
    file: &Arc<dyn DiskFile>,
    end: u64,
) -> Result<u64, ReplicaError> {
    let Some(theirs) = locked(source).hashes(offer.id, 0..end, COMPARE_CHUNK_BYTES)? else {
        return copy_range_from_source(source, offer, &**file, 0..end);
    };
    let mut moved = 0;
    let mut at = 0;
    for hash in theirs {
        let mut ours = vec![0; (end - at).min(COMPARE_CHUNK_BYTES) as usize];
        file.read_at(at, &mut ours)?;
        let next = at + ours.len() as u64;
        if Chain(Sha1::digest(&ours).into()) != hash {
            moved += copy_range_from_source(source, offer, &**file, at..next)?;
        }
        at = next;
    }
    Ok(moved)
}

/// The first transaction after the cut that is in the replica, but missing or different in the new file.
fn first_lost_seq_after_cut(
    cut: Seq,
    state: &ReplicaState,
    new: &Arc<dyn DiskFile>,
    reached: &ScanResumePoint,
) -> Result<Option<Seq>, ReplicaError> {
    let Some((_, tip)) = state.verified_end.sealed.filter(|(_, tip)| tip.seq > cut) else {
        return Ok(None);
    };
    // A restore discards the objects of these transactions, and keeps their chain records.
    let with_objects = !seal_of(new)?.is_some_and(|(_, seal, _)| seal.is_restore());
    let ours = hash_transactions(&state.file, state.verified_end.end, cut, tip.seq, with_objects)?;
    let theirs = hash_transactions(new, reached.end, cut, tip.seq, with_objects)?;
    Ok(ours.into_iter().find(|(seq, hash)| theirs.get(seq) != Some(hash)).map(|(seq, _)| seq))
}

/// SHA-1 of each transaction after `after` and up to `upto`, without its chain.
fn hash_transactions(
    file: &Arc<dyn DiskFile>,
    end: u64,
    after: Seq,
    upto: Seq,
    with_objects: bool,
) -> Result<BTreeMap<Seq, [u8; 20]>, ReplicaError> {
    let mut contents = BTreeMap::new();
    let mut scan = Scan::up_to(FilePrefix::of(file.clone(), end), end).skipping_base();
    scan.finish(&mut |found| {
        if let ScanItem::Chained { bytes, meta, .. } = found
            && meta.seq > after
            && meta.seq <= upto
        {
            let from = if with_objects { 0 } else { bytes.len() - CHAIN_RECORD_LEN };
            contents.insert(meta.seq, Sha1::digest(&bytes[from..bytes.len() - Chain::LEN]).into());
        }
    })?;
    Ok(contents)
}
