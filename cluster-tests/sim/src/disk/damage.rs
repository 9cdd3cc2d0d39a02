//! Damage to synced data: flipped bits, misdirected writes, an older image of the whole disk, an empty disk in its
//! place.
//!
//! If the *last* write to a file is misdirected, this looks like a crash before that write, and no checksum can show
//! it. So a write is misdirected only if later writes to its file have arrived.

use std::collections::{BTreeMap, VecDeque};

use packmaster_core::shelf::INDEX;

use super::{DiskState, Entry, Inode, SECTOR};
use crate::parse;
use crate::rng::Rng;

/// Number of synced writes that are remembered.
const REMEMBERED: usize = 24;

/// A part of a node's data.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum DamageTarget {
    /// The current data file.
    Data,
    /// Any other generation's file, including one that is being fetched.
    Other,
    /// One copy of the Raft log.
    RaftLog,
    Promise,
    /// The saved checksums of the current file's blocks.
    Table,
}

/// Files that can be lost.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum LostFile {
    /// Both copies of the Raft log.
    RaftLog,
    RaftLogCopy,
    Promise,
    Identity,
    /// The link to the current data file.
    Link,
    /// The current data file itself.
    Data,
}

impl LostFile {
    /// Whether no peer can replace what is lost, so that the node stays out of the cluster.
    pub fn is_final(self) -> bool {
        matches!(self, LostFile::Identity)
    }
}

/// The durable content of a disk at some time.
pub struct Image {
    names: BTreeMap<String, Entry>,
    contents: BTreeMap<u64, Vec<u8>>,
}

impl Image {
    /// Whether the node had noticed damage to its file and not recovered everything yet.
    pub fn is_recovering(&self) -> bool {
        self.names.contains_key("recovering")
    }

    /// The promised epoch in the image. None if the image lacks a valid promise.
    pub fn promise(&self) -> Option<u64> {
        let Some(Entry::File(number)) = self.names.get("promise") else { return None };
        parse::promise(self.contents.get(number)?)
    }
}

pub(super) struct SyncedWrite {
    number: u64,
    offset: usize,
    data: Vec<u8>,
    /// The previous bytes at this place, or fewer if the file was shorter.
    before: Vec<u8>,
}

pub(super) fn remember(
    synced: &mut VecDeque<SyncedWrite>,
    number: u64,
    offset: usize,
    data: &[u8],
    durable: &[u8],
) {
    let end = (offset + data.len()).min(durable.len());
    let before = durable.get(offset..end).unwrap_or_default().to_vec();
    synced.push_back(SyncedWrite { number, offset, data: data.to_vec(), before });
    if synced.len() > REMEMBERED {
        synced.pop_front();
    }
}

impl DiskState {
    fn files_of(&self, part: DamageTarget) -> Vec<(String, u64)> {
        let current = match self.durable_names.get("current.durus") {
            Some(Entry::Link(target)) => target.as_str(),
            _ => "",
        };
        let is_it = |name: &str| match part {
            DamageTarget::Data => name == current,
            DamageTarget::Other => {
                let is_file = name.starts_with('g') || name.starts_with("fetching");
                name != current && is_file && name.ends_with(".durus")
            }
            DamageTarget::RaftLog => name == "raft-a.log" || name == "raft-b.log",
            DamageTarget::Promise => name == "promise",
            DamageTarget::Table => name.strip_suffix(".crc") == Some(current),
        };
        let files = self.durable_names.iter().filter(|(name, _)| is_it(name));
        files
            .filter_map(|(name, entry)| match entry {
                Entry::File(number) => Some((name.clone(), *number)),
                Entry::Link(_) => None,
            })
            .collect()
    }

    /// Flips a bit on the medium, and returns a description.
    pub fn rot(&mut self, part: DamageTarget, rng: &mut Rng) -> Option<String> {
        let files = self.files_of(part);
        let (name, number) = files.get(rng.index(files.len()))?.clone();
        let inode = self.inodes.get_mut(&number)?;
        if inode.durable.is_empty() {
            return None;
        }
        let at = if rng.chance(300) {
            // The end of a file has the newest transactions, so it is hit more often.
            inode.durable.len() - 1 - rng.index(inode.durable.len().min(200))
        } else {
            rng.index(inode.durable.len())
        };
        let bit = 1 << rng.below(8);
        inode.flip(at, bit);
        self.changed.insert(number);
        Some(format!("a bit of {name} at byte {at}"))
    }

    /// Flips these bits at this offset of the current file on the medium.
    pub fn flip_current(&mut self, at: usize, bits: u8) {
        for (_, number) in self.files_of(DamageTarget::Data) {
            if let Some(inode) = self.inodes.get_mut(&number) {
                inode.flip(at, bits);
                self.changed.insert(number);
            }
        }
    }

    /// Fills the current file on the medium with zeros, from this offset to its end.
    pub fn zero_current_from(&mut self, at: usize) {
        for (_, number) in self.files_of(DamageTarget::Data) {
            if let Some(inode) = self.inodes.get_mut(&number) {
                inode.overwrite(at, &vec![0; inode.written.len().saturating_sub(at)]);
                self.changed.insert(number);
            }
        }
    }

    /// All of the current file reaches the medium, but zeros stay from the offset `hole` to the end of its sector.
    pub fn write_back_current(&mut self, hole: Option<usize>) {
        for (_, number) in self.files_of(DamageTarget::Data) {
            if let Some(inode) = self.inodes.get_mut(&number) {
                inode.changed_from = inode.changed_from.min(inode.durable.len() as u64);
                inode.pending.clear();
                inode.durable.clone_from(&inode.written);
                if let Some(at) = hole {
                    inode.overwrite(at, &[0; SECTOR][at % SECTOR..]);
                }
                self.changed.insert(number);
            }
        }
    }

    /// Flips a bit that a running process reads but did not write. With `early`, it is in the first half of the file.
    pub fn rot_alive(&mut self, part: DamageTarget, early: bool, rng: &mut Rng) -> Option<String> {
        let files = self.files_of(part);
        let (name, number) = files.get(rng.index(files.len()))?.clone();
        let inode = self.inodes.get_mut(&number)?;
        let len = inode.durable.len().min(inode.written.len());
        if len < 2 {
            return None;
        }
        let at = match rng.chance(300) {
            _ if early => rng.index(len / 2),
            true => len - 1 - rng.index(len.min(200)),
            false => rng.index(len),
        };
        inode.rotten.insert(at, 1 << rng.below(8));
        Some(format!("a bit of {name} at byte {at}"))
    }

    /// Flips a bit under a running process near the end of the saved index, where the offsets of objects are.
    pub fn rot_index(&mut self, rng: &mut Rng) {
        let Some(Entry::File(number)) = self.durable_names().get(INDEX).cloned() else { return };
        if let Some(inode) = self.inodes.get_mut(&number) {
            inode.rotten.insert(inode.written.len().saturating_sub(1 + rng.index(2000)), 1);
        }
    }

    /// Flips a bit under a running process at this offset of the current file, or flips it back.
    pub fn flip_alive(&mut self, at: usize) {
        for (_, number) in self.files_of(DamageTarget::Data) {
            if let Some(inode) = self.inodes.get_mut(&number)
                && inode.rotten.remove(&at).is_none()
            {
                inode.rotten.insert(at, 1 << (at % 8));
            }
        }
    }

    /// Whether the current file has bits that flipped under a running process.
    pub fn is_current_rotten(&self) -> bool {
        let files = self.files_of(DamageTarget::Data);
        files.iter().any(|(_, number)| self.inodes.get(number).is_some_and(Inode::is_rotten))
    }

    /// The number of reads since the last call that returned bits which flipped under a running process.
    pub fn take_rotten_reads(&mut self) -> u64 {
        std::mem::take(&mut self.rotten_reads)
    }

    /// Moves a synced write to a wrong place, as if it had been misdirected.
    pub fn astray_write(&mut self, rng: &mut Rng) -> Option<String> {
        let promise = self.files_of(DamageTarget::Promise);
        let candidates: Vec<usize> = (0..self.synced.len())
            .filter(|index| {
                let synced = &self.synced[*index];
                let later = self.synced.iter().skip(index + 1);
                // A later write to the same file is still there, so the gap is noticeable.
                let shows = later.filter(|other| {
                    other.number == synced.number
                        && other.offset >= synced.offset + synced.data.len()
                        && self.holds(other)
                });
                promise.iter().all(|(_, number)| *number != synced.number)
                    && self.holds(synced)
                    && shows.count() > 0
            })
            .collect();
        let index = *candidates.get(rng.index(candidates.len()))?;
        let SyncedWrite { number, offset, data, before } = self.synced.remove(index)?;
        let numbers: Vec<u64> = self.inodes.keys().copied().collect();
        let target = if rng.chance(500) { number } else { numbers[rng.index(numbers.len())] };
        let inode = self.inodes.get_mut(&number)?;
        let mut old = before;
        old.resize(data.len(), 0);
        inode.overwrite(offset, &old);
        let there = self.inodes.get_mut(&target)?;
        let mut to = rng.index(there.durable.len() / SECTOR + 1) * SECTOR;
        if target == number && to + data.len() > offset {
            // The later write that makes the gap noticeable must not be overwritten.
            to = offset.saturating_sub(data.len()) / SECTOR * SECTOR;
        }
        let end = there.durable.len().min(to + data.len());
        if to < end {
            there.overwrite(to, &data[..end - to]);
        }
        self.changed.insert(number);
        self.changed.insert(target);
        Some(format!(
            "{} bytes for file {number} at {offset} went to file {target} at {to}",
            data.len()
        ))
    }

    fn holds(&self, synced: &SyncedWrite) -> bool {
        let inode = self.inodes.get(&synced.number);
        let there = inode
            .and_then(|inode| inode.durable.get(synced.offset..synced.offset + synced.data.len()));
        there == Some(&synced.data[..])
    }

    pub fn image(&self) -> Image {
        let contents =
            self.inodes.iter().map(|(number, inode)| (*number, inode.durable.clone())).collect();
        Image { names: self.durable_names.clone(), contents }
    }

    /// Resets the disk to the image.
    pub fn restore(&mut self, image: &Image) {
        self.dir_ops.clear();
        self.synced.clear();
        self.names.clone_from(&image.names);
        self.durable_names.clone_from(&image.names);
        self.inodes = image
            .contents
            .iter()
            .map(|(number, content)| {
                let inode = Inode {
                    written: content.clone(),
                    durable: content.clone(),
                    ..Inode::default()
                };
                (*number, inode)
            })
            .collect();
        self.forget_unnamed();
        self.changed.extend(self.inodes.keys().copied());
        self.names_changed = true;
    }

    /// Copies the chosen files of the image over the disk, as rsync does. All other files stay.
    pub fn overlay(&mut self, image: &Image, is_chosen: impl Fn(&str) -> bool) {
        self.settle();
        for (name, entry) in image.names.iter().filter(|(name, _)| is_chosen(name)) {
            let mut entry = entry.clone();
            if let Entry::File(number) = &mut entry {
                let written = image.contents[number].clone();
                self.inodes_made += 1;
                *number = self.inodes_made;
                self.inodes.insert(*number, Inode { written, ..Inode::default() });
            }
            self.names.insert(name.clone(), entry);
        }
        self.settle();
        self.forget_unnamed();
    }

    /// Removes files without a trace. Returns false if they did not exist.
    pub fn vanish(&mut self, what: LostFile) -> bool {
        let current = match self.durable_names.get("current.durus") {
            Some(Entry::Link(target)) => target.clone(),
            _ => return false,
        };
        let names: Vec<&str> = match what {
            LostFile::RaftLog => vec!["raft-a.log", "raft-b.log"],
            LostFile::RaftLogCopy => vec!["raft-b.log"],
            LostFile::Promise => vec!["promise"],
            LostFile::Identity => vec!["identity.toml", "identity-copy.toml"],
            LostFile::Link => vec!["current.durus"],
            LostFile::Data => vec![&current],
        };
        let there = names.iter().all(|name| self.durable_names.contains_key(*name));
        if there {
            for name in names {
                self.names.remove(name);
                self.durable_names.remove(name);
            }
            self.forget_unnamed();
            self.names_changed = true;
        }
        there
    }

    /// Replaces the disk by an empty one.
    pub fn wipe(&mut self) {
        self.restore(&Image { names: BTreeMap::new(), contents: BTreeMap::new() });
    }
}

impl Inode {
    fn flip(&mut self, at: usize, bit: u8) {
        self.durable[at] ^= bit;
        if let Some(byte) = self.written.get_mut(at) {
            *byte ^= bit;
        }
        self.changed_from = self.changed_from.min(at as u64);
    }

    fn overwrite(&mut self, at: usize, bytes: &[u8]) {
        for content in [&mut self.durable, &mut self.written] {
            let end = content.len().min(at + bytes.len());
            if at < end {
                content[at..end].copy_from_slice(&bytes[..end - at]);
            }
        }
        self.changed_from = self.changed_from.min(at as u64);
    }
}
