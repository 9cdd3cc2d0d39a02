//! Errors of a disk under a running process, and a full disk.
//!
//! An error is armed, and then affects one operation of its kind. A failed write has written a part of its data. After
//! a failed sync, any of the unsynced writes may be missing on the medium, while this process and later ones still read
//! them from the page cache. The node must exit instead of retrying. Only a process whose disk had such an error may
//! exit by itself.

use std::io;

use packmaster_core::storage::{DiskError, DiskVerb};

use super::capacity::Capacity;
use super::{DiskState, SECTOR, apply_name};
use crate::rng::Rng;

const FREE_BYTES: u64 = 1 << 40;
/// Offset of the data of a base's first record, after the prefix, the length and the head of the record (see
/// FORMAT.md).
const FIRST_DATA: usize = 16 + 28;
/// The polynomial of CRC32C. Adding it to any bytes does not change their checksum.
const CRC32C_POLYNOMIAL: [u8; 5] = [0xf1, 0x76, 0xec, 0x05, 0x01];

/// How a record changes while a base is built.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum BuildDefect {
    FlippedBit,
    /// The change keeps the checksum. It stands for all that only a second build can show, such as a bug.
    Hidden,
    /// It changes on the disk, so the check of its block fails when it is read back.
    OnDisk,
}
/// Of 1,000 reads that do not wait for the disk, this many find that the data is not in the page cache.
const NOT_CACHED_PERMILLE: u64 = 100;
/// Free space that a full disk reports. Data that does not need new space still fits.
const FREE_BYTES_FULL: u64 = 4096;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Error {
    Read,
    /// A read returns bytes from another place, without an error.
    AstrayRead,
    /// A read for a peer returns bytes from another place of the base (see `memory`).
    AstrayForPeer,
    Write,
    Sync,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum FreeSpace {
    Enough,
    /// The disk reports little free space, but still accepts data.
    Little,
    None,
}

pub(super) struct DiskFaults {
    /// Each error affects an operation after this number of others of its kind.
    armed: Vec<(Error, u32)>,
    room: FreeSpace,
    /// None: the disk has no limit.
    pub(super) capacity: Option<Capacity>,
    /// Whether a read has ever failed or been misdirected.
    has_misread: bool,
    /// Whether space has ever been short or limited.
    pub(super) was_short: bool,
    /// The number of bases that will still be built wrong. The next field says whether any base already was.
    spoils: u32,
    build_defect: BuildDefect,
    has_spoilt: bool,
    /// The next read returns bytes from another place.
    wrong_place: bool,
    /// The error that has affected the present process.
    pub(super) hurt: Option<&'static str>,
    /// A failed sync keeps the first writes in order, without holes.
    in_order: bool,
    dice: Rng,
}

impl DiskFaults {
    pub(super) fn new(seed: u64) -> DiskFaults {
        DiskFaults {
            armed: Vec::new(),
            room: FreeSpace::Enough,
            capacity: None,
            was_short: false,
            has_misread: false,
            spoils: 0,
            build_defect: BuildDefect::FlippedBit,
            has_spoilt: false,
            wrong_place: false,
            hurt: None,
            in_order: false,
            dice: Rng::new(seed),
        }
    }

    /// Whether an unsynced write or change of a name survives a failed sync.
    pub(super) fn keeps(&mut self) -> bool {
        self.dice.chance(500)
    }

    /// For each of `writes` unsynced writes, in order, whether it survives a failed sync.
    pub(super) fn kept(&mut self, writes: usize) -> Vec<bool> {
        let mut kept: Vec<bool> = (0..writes).map(|_| self.keeps()).collect();
        if let Some(lost) = kept.iter().position(|kept| !kept).filter(|_| self.in_order) {
            kept[lost..].fill(false);
        }
        kept
    }
}

impl DiskState {
    /// Makes failed syncs leave no holes.
    pub fn fail_in_order(&mut self) {
        self.troubles.in_order = true;
    }

    pub fn arm(&mut self, error: Error, after: u32) {
        self.troubles.armed.push((error, after));
    }

    /// The next `builds` bases that this node builds get its defect.
    pub fn spoil_builds(&mut self, builds: u32) {
        self.troubles.spoils = builds;
    }

    pub fn set_build_defect(&mut self, defect: BuildDefect) {
        self.troubles.build_defect = defect;
    }

    pub fn has_spoilt(&self) -> bool {
        self.troubles.has_spoilt
    }

    /// If the next base is to be corrupted, and `data` is its beginning, returns `data` with the defect in the first
    /// record.
    pub(super) fn spoil(&mut self, name: &str, offset: u64, data: &[u8]) -> Option<Vec<u8>> {
        let is_base = name.starts_with("building") && offset == 0 && data.len() > FIRST_DATA + 8;
        if self.troubles.spoils == 0 || !is_base {
            return None;
        }
        let mut spoilt = data.to_vec();
        let (bit, at) = (self.troubles.dice.below(8), self.troubles.dice.index(8));
        match self.troubles.build_defect {
            BuildDefect::FlippedBit => spoilt[FIRST_DATA + at] ^= 1 << bit,
            BuildDefect::OnDisk => return None,
            BuildDefect::Hidden => {
                let bytes = spoilt[FIRST_DATA + at / 2..].iter_mut();
                bytes.zip(CRC32C_POLYNOMIAL).for_each(|(byte, change)| *byte ^= change);
            }
        }
        self.troubles.spoils -= 1;
        self.troubles.has_spoilt = true;
        Some(spoilt)
    }

    pub(super) fn fails_read_back(&mut self, name: &str) -> bool {
        let fails = self.troubles.spoils > 0
            && self.troubles.build_defect == BuildDefect::OnDisk
            && name.starts_with("building");
        self.troubles.spoils -= u32::from(fails);
        fails
    }

    pub fn set_room(&mut self, room: FreeSpace) {
        self.troubles.room = room;
        self.troubles.was_short |= room != FreeSpace::Enough;
    }

    pub fn has_misread(&self) -> bool {
        self.troubles.has_misread
    }

    pub fn was_short(&self) -> bool {
        self.troubles.was_short
    }

    pub(super) fn is_full(&mut self) -> bool {
        let full = self.troubles.room == FreeSpace::None;
        if full {
            self.troubles.hurt = Some("no space");
        }
        full
    }

    /// Removes all armed errors.
    pub fn disarm(&mut self) {
        self.troubles.armed.clear();
        self.troubles.spoils = 0;
        self.troubles.room = FreeSpace::Enough;
    }

    /// The error that has affected the present process, if any.
    pub fn hurt(&self) -> Option<&'static str> {
        self.troubles.hurt
    }

    /// Removes the errors that were armed for the process that has ended.
    pub(super) fn calm(&mut self) {
        // Bases are rarely fetched, so errors for peers stay armed until one is.
        self.troubles.armed.retain(|(error, _)| *error == Error::AstrayForPeer);
        self.troubles.hurt = None;
    }

    /// Whether only the page cache has some data, because a sync has failed.
    pub fn is_cached(&self) -> bool {
        self.names_cached || self.inodes.values().any(|inode| inode.cached)
    }

    pub fn free_bytes(&self) -> u64 {
        match self.troubles.room {
            FreeSpace::Enough => self.reported_capacity_left().unwrap_or(FREE_BYTES),
            FreeSpace::Little | FreeSpace::None => FREE_BYTES_FULL,
        }
    }

    pub(super) fn strikes(&mut self, error: Error) -> bool {
        let Some(at) = self.troubles.armed.iter().position(|(armed, _)| *armed == error) else {
            return false;
        };
        if self.troubles.armed[at].1 > 0 {
            self.troubles.armed[at].1 -= 1;
            return false;
        }
        self.troubles.armed.remove(at);
        self.troubles.has_misread |= matches!(error, Error::Read | Error::AstrayRead);
        self.troubles.hurt = Some(match error {
            Error::Read => "a failed read",
            Error::AstrayRead | Error::AstrayForPeer => "a read gone astray",
            Error::Write => "a failed write",
            Error::Sync => "a failed sync",
        });
        true
    }

    /// To be called before this node reads a part of a base for a peer, which may then get wrong bytes.
    pub fn reads_for_peer(&mut self) {
        self.troubles.wrong_place = self.strikes(Error::AstrayForPeer);
    }

    pub(super) fn take_wrong_place(&mut self) -> bool {
        std::mem::take(&mut self.troubles.wrong_place)
    }

    /// An offset some sectors away from `offset`, but not beyond `last`.
    pub(super) fn astray(&mut self, offset: u64, last: u64) -> u64 {
        let sectors = self.troubles.dice.between(1, 9) * SECTOR as u64;
        if self.troubles.dice.chance(500) {
            offset.saturating_sub(sectors)
        } else {
            (offset + sectors).min(last)
        }
    }

    /// Whether the page cache has dropped the data that is being read.
    pub(super) fn is_evicted(&mut self) -> bool {
        self.troubles.dice.chance(NOT_CACHED_PERMILLE)
    }

    pub(super) fn part_of<'a>(&mut self, data: &'a [u8]) -> &'a [u8] {
        &data[..self.troubles.dice.index(data.len() + 1)]
    }

    pub(super) fn fail_sync_dir(&mut self) {
        let kept = (0..self.dir_ops.len()).map(|_| self.troubles.keeps()).collect();
        self.keep_names(kept);
        self.names_cached = self.names != self.durable_names;
    }

    /// Makes the directory changes durable whose flag in `kept` is set. All names are in one block, so keeping any
    /// change also makes those durable that only the page cache had.
    pub(super) fn keep_names(&mut self, kept: Vec<bool>) {
        let ops = std::mem::take(&mut self.dir_ops);
        if !self.names_cached {
            for (op, _) in ops.into_iter().zip(kept).filter(|(_, kept)| *kept) {
                apply_name(&mut self.durable_names, op);
            }
        } else if kept.contains(&true) {
            self.durable_names.clone_from(&self.names);
        }
    }
}

pub(super) fn failed(verb: impl Into<DiskVerb> + Copy, name: &str) -> DiskError {
    let source = io::Error::other("input/output error (simulated)");
    DiskError::Io { verb: verb.into(), name: name.to_owned(), source }
}

pub(super) fn no_space(verb: impl Into<DiskVerb> + Copy, name: &str) -> DiskError {
    let source = io::Error::new(io::ErrorKind::StorageFull, "no space left (simulated)");
    DiskError::Io { verb: verb.into(), name: name.to_owned(), source }
}
