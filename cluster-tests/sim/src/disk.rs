//! A simulated disk that loses what was not synced.
//!
//! Every file has two contents: what was written, and what a power failure now would leave. `sync` copies the first to
//! the second. A power failure keeps any of the unsynced writes, or parts of them in whole sectors. The same applies to
//! changes of names. Killing a process loses nothing that it wrote.
//!
//! In front of the medium is a page cache, which outlives processes. If a sync fails, the data stays in the cache as if
//! it were durable: every later reader gets it, later syncs succeed without writing any of it, and the next power
//! failure loses it. Only bytes that are written again become durable with the next sync. Names are all in one block,
//! so any later change of the directory makes the others durable too. The cache may drop any page, so `read_cached`
//! sometimes reports that data is not there.
//!
//! A handle belongs to the process that opened it, and fails after that process has ended. A *fuse* ends a process in
//! the middle of an operation: after a number of further changes every call fails.
//!
//! Other faults have modules of their own: `loss` (what a power failure leaves), `trouble` (errors, no space),
//! `capacity` (a limited size), `damage` (flipped bits, misdirected writes, older images, an empty disk), and `memory`
//! (errors above the verification of reads).

mod capacity;
pub mod crash;
mod damage;
mod loss;
mod memory;
mod trouble;
pub mod watched;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

pub use damage::{DamageTarget, Image, LostFile};
pub use memory::MemoryCorruptionDisk;
use packmaster_core::storage::synced::SYNCED;
use packmaster_core::storage::{Disk, DiskError, DiskFile, DiskVerb};
use trouble::DiskFaults;
pub use trouble::{BuildDefect, Error, FreeSpace};

pub(crate) const SECTOR: usize = 512;

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Entry {
    File(u64),
    Link(String),
}

#[derive(Clone)]
enum FileOp {
    Write { offset: usize, data: Vec<u8> },
    Truncate { len: usize },
}

#[derive(Clone)]
enum DirOp {
    Set { name: String, entry: Entry },
    Rename { from: String, to: String, entry: Entry },
    Remove { name: String },
}

#[derive(Clone, Default)]
pub struct Inode {
    written: Vec<u8>,
    durable: Vec<u8>,
    pending: Vec<FileOp>,
    /// A sync has failed. Until the next power failure, some of the readable data may be only in the page cache.
    cached: bool,
    /// Bits that have flipped under a running process, by the offset of their byte. Readers get the flipped bits.
    /// Writing over such a byte corrects it. The checkers ignore these bits and look at what was written.
    rotten: BTreeMap<usize, u8>,
    /// The lowest durable byte that has changed since the checkers last read the file.
    pub changed_from: u64,
}

impl Inode {
    pub fn durable(&self) -> &[u8] {
        &self.durable
    }

    /// Whether a reader gets flipped bits anywhere in the file.
    pub fn is_rotten(&self) -> bool {
        self.rotten.range(..self.durable.len()).next().is_some()
    }
}

/// What a power failure keeps of a file's unsynced writes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum UnsyncedWriteLoss {
    /// The first ones, in order. The last one that is kept may be torn.
    Ordered,
    /// Any subset, each perhaps torn into sectors.
    Any,
}

pub struct DiskState {
    life: u64,
    fuse: Option<u32>,
    broken: bool,
    names: BTreeMap<String, Entry>,
    durable_names: BTreeMap<String, Entry>,
    dir_ops: Vec<DirOp>,
    inodes: BTreeMap<u64, Inode>,
    inodes_made: u64,
    changed: BTreeSet<u64>,
    names_changed: bool,
    /// Like `cached` in [`Inode`], for names.
    names_cached: bool,
    troubles: DiskFaults,
    /// The newest synced writes, of which one may turn out to be misdirected.
    synced: VecDeque<damage::SyncedWrite>,
    /// Number of reads that returned bits which had flipped under a running process.
    rotten_reads: u64,
    /// Redirects this process's handles from one inode to another, after it has re-created a file (`lead_to`).
    led: BTreeMap<u64, u64>,
    /// Number of syncs of files and of the directory.
    pub syncs: u64,
    pub read_bytes: u64,
}

/// The part of a disk that outlives processes.
#[derive(Clone)]
pub struct Medium(Arc<Mutex<DiskState>>);

impl Medium {
    /// An empty disk. `seed` determines what its errors leave behind.
    pub fn new(seed: u64) -> Medium {
        Medium(Arc::new(Mutex::new(DiskState {
            life: 0,
            syncs: 0,
            read_bytes: 0,
            fuse: None,
            broken: false,
            names: BTreeMap::new(),
            durable_names: BTreeMap::new(),
            dir_ops: Vec::new(),
            inodes: BTreeMap::new(),
            inodes_made: 0,
            changed: BTreeSet::new(),
            names_changed: false,
            names_cached: false,
            troubles: DiskFaults::new(seed),
            synced: VecDeque::new(),
            rotten_reads: 0,
            led: BTreeMap::new(),
        })))
    }

    pub fn lock(&self) -> MutexGuard<'_, DiskState> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Mounts the disk for a new process. Handles of the previous process become invalid.
    pub fn mount(&self) -> Arc<SimDisk> {
        let mut disk_state = self.lock();
        disk_state.unmount();
        let life = disk_state.life;
        drop(disk_state);
        Arc::new(SimDisk { medium: self.clone(), life })
    }
}

impl DiskState {
    /// Ends the process's use of the disk. What it has written stays.
    pub fn unmount(&mut self) {
        self.life += 1;
        self.fuse = None;
        self.broken = false;
        self.led.clear();
        self.calm();
    }

    /// After this number of further changes, every call fails.
    pub fn set_fuse(&mut self, changes: Option<u32>) {
        self.fuse = changes;
    }

    pub fn is_broken(&self) -> bool {
        self.broken
    }

    /// The names that a power failure would leave.
    pub fn durable_names(&self) -> &BTreeMap<String, Entry> {
        &self.durable_names
    }

    /// The names of all files, durable or not.
    pub fn names(&self) -> impl Iterator<Item = &String> {
        self.names.keys()
    }

    /// Whether a file has this name now, durably or not.
    pub fn has_name(&self, name: &str) -> bool {
        self.names.contains_key(name)
    }

    pub fn inode(&self, number: u64) -> Option<&Inode> {
        self.inodes.get(&number)
    }

    /// The file with this durable name, also through a link.
    pub fn durable_file(&self, name: &str) -> Option<&Inode> {
        match self.durable_names.get(name)? {
            Entry::File(number) => self.inodes.get(number),
            Entry::Link(target) => match self.durable_names.get(target)? {
                Entry::File(number) => self.inodes.get(number),
                Entry::Link(_) => None,
            },
        }
    }

    /// The files whose durable bytes have changed since the last call, each with the lowest changed offset, and whether
    /// names have changed.
    pub fn take_changes(&mut self) -> (Vec<(u64, u64)>, bool) {
        let mut changes = Vec::new();
        for number in std::mem::take(&mut self.changed) {
            if let Some(inode) = self.inodes.get_mut(&number) {
                changes.push((number, std::mem::replace(&mut inode.changed_from, u64::MAX)));
            }
        }
        (changes, std::mem::take(&mut self.names_changed))
    }

    fn forget_unnamed(&mut self) {
        let used: BTreeSet<u64> = self
            .names
            .values()
            .filter_map(|entry| match entry {
                Entry::File(number) => Some(*number),
                Entry::Link(_) => None,
            })
            .collect();
        self.inodes.retain(|number, _| used.contains(number));
    }

    fn change(&mut self, verb: impl Into<DiskVerb> + Copy, name: &str) -> Result<(), DiskError> {
        if let Some(left) = &mut self.fuse {
            if *left == 0 {
                self.broken = true;
            } else {
                *left -= 1;
            }
        }
        self.alive(verb, name)
    }

    fn alive(&self, verb: impl Into<DiskVerb> + Copy, name: &str) -> Result<(), DiskError> {
        if self.broken { Err(dead(verb, name)) } else { Ok(()) }
    }

    /// The inode that a handle of file `number` now refers to, after redirections.
    fn led_to(&self, mut number: u64) -> u64 {
        while let Some(to) = self.led.get(&number) {
            number = *to;
        }
        number
    }

    fn number(&self, verb: impl Into<DiskVerb> + Copy, name: &str) -> Result<u64, DiskError> {
        let target = match self.names.get(name) {
            Some(Entry::Link(target)) => target.as_str(),
            _ => name,
        };
        match self.names.get(target) {
            Some(Entry::File(number)) => Ok(*number),
            _ => Err(DiskError::Missing { verb: verb.into(), name: name.to_owned() }),
        }
    }
}

fn dead(verb: impl Into<DiskVerb> + Copy, name: &str) -> DiskError {
    let source = std::io::Error::other("this process is dead");
    DiskError::Io { verb: verb.into(), name: name.to_owned(), source }
}

fn apply_name(names: &mut BTreeMap<String, Entry>, op: DirOp) {
    match op {
        DirOp::Set { name, entry } => {
            names.insert(name, entry);
        }
        DirOp::Rename { from, to, entry } => {
            names.remove(&from);
            names.insert(to, entry);
        }
        DirOp::Remove { name } => {
            names.remove(&name);
        }
    }
}

fn apply(content: &mut Vec<u8>, op: &FileOp) {
    match op {
        FileOp::Write { offset, data } => {
            let end = offset + data.len();
            if content.len() < end {
                content.resize(end, 0);
            }
            content[*offset..end].copy_from_slice(data);
        }
        FileOp::Truncate { len } => content.resize(*len, 0),
    }
}

/// The disk as one process sees it.
pub struct SimDisk {
    medium: Medium,
    life: u64,
}

struct SimFile {
    medium: Medium,
    life: u64,
    number: u64,
    name: String,
}

impl SimDisk {
    fn lock(
        &self,
        verb: impl Into<DiskVerb> + Copy,
        name: &str,
    ) -> Result<MutexGuard<'_, DiskState>, DiskError> {
        let disk_state = self.medium.lock();
        if disk_state.life == self.life { Ok(disk_state) } else { Err(dead(verb, name)) }
    }

    fn file(&self, number: u64, name: &str) -> Arc<dyn DiskFile> {
        Arc::new(SimFile {
            medium: self.medium.clone(),
            life: self.life,
            number,
            name: name.to_owned(),
        })
    }
}

impl Disk for SimDisk {
    fn open(&self, name: &str) -> Result<Arc<dyn DiskFile>, DiskError> {
        let disk_state = self.lock("open", name)?;
        disk_state.alive("open", name)?;
        let number = disk_state.number("open", name)?;
        drop(disk_state);
        Ok(self.file(number, name))
    }

    fn create(&self, name: &str) -> Result<Arc<dyn DiskFile>, DiskError> {
        let mut disk_state = self.lock("create", name)?;
        disk_state.change("create", name)?;
        let number = match disk_state.names.get(name) {
            // An existing file is truncated, as with O_TRUNC.
            Some(Entry::File(number)) => {
                let number = *number;
                let inode = disk_state.inodes.get_mut(&number).expect("a named file exists");
                inode.pending.push(FileOp::Truncate { len: 0 });
                inode.written.clear();
                inode.rotten.clear();
                number
            }
            _ => {
                disk_state.inodes_made += 1;
                let number = disk_state.inodes_made;
                disk_state
                    .inodes
                    .insert(number, Inode { changed_from: u64::MAX, ..Inode::default() });
                let entry = Entry::File(number);
                disk_state.names.insert(name.to_owned(), entry.clone());
                disk_state.dir_ops.push(DirOp::Set { name: name.to_owned(), entry });
                number
            }
        };
        drop(disk_state);
        Ok(self.file(number, name))
    }

    fn exists(&self, name: &str) -> Result<bool, DiskError> {
        let disk_state = self.lock("look for", name)?;
        disk_state.alive("look for", name)?;
        Ok(disk_state.names.contains_key(name))
    }

    fn rename(&self, from: &str, to: &str) -> Result<(), DiskError> {
        let mut disk_state = self.lock("rename", from)?;
        disk_state.change("rename", from)?;
        let missing = || DiskError::Missing { verb: "rename".into(), name: from.to_owned() };
        let entry = disk_state.names.remove(from).ok_or_else(missing)?;
        disk_state.names.insert(to.to_owned(), entry.clone());
        let op = DirOp::Rename { from: from.to_owned(), to: to.to_owned(), entry };
        disk_state.dir_ops.push(op);
        Ok(())
    }

    fn remove(&self, name: &str) -> Result<(), DiskError> {
        let mut disk_state = self.lock("remove", name)?;
        disk_state.change("remove", name)?;
        let missing = || DiskError::Missing { verb: "remove".into(), name: name.to_owned() };
        disk_state.names.remove(name).ok_or_else(missing)?;
        disk_state.dir_ops.push(DirOp::Remove { name: name.to_owned() });
        Ok(())
    }

    fn list(&self) -> Result<Vec<String>, DiskError> {
        let disk_state = self.lock("list", ".")?;
        disk_state.alive("list", ".")?;
        Ok(disk_state.names.keys().cloned().collect())
    }

    fn sync_dir(&self) -> Result<(), DiskError> {
        let mut disk_state = self.lock(DiskVerb::SyncFile, ".")?;
        disk_state.change(DiskVerb::SyncFile, ".")?;
        disk_state.syncs += 1;
        disk_state.names_changed = true;
        if disk_state.strikes(Error::Sync) {
            disk_state.fail_sync_dir();
            return Err(trouble::failed(DiskVerb::SyncFile, "."));
        }
        if !(disk_state.names_cached && disk_state.dir_ops.is_empty()) {
            disk_state.durable_names = disk_state.names.clone();
            disk_state.names_cached = false;
        }
        disk_state.dir_ops.clear();
        Ok(())
    }

    fn set_link(&self, name: &str, target: &str) -> Result<(), DiskError> {
        let mut disk_state = self.lock("link", name)?;
        disk_state.change("link", name)?;
        let entry = Entry::Link(target.to_owned());
        disk_state.names.insert(name.to_owned(), entry.clone());
        disk_state.dir_ops.push(DirOp::Set { name: name.to_owned(), entry });
        Ok(())
    }

    fn read_link(&self, name: &str) -> Result<Option<String>, DiskError> {
        let disk_state = self.lock("read link", name)?;
        disk_state.alive("read link", name)?;
        Ok(match disk_state.names.get(name) {
            Some(Entry::Link(target)) => Some(target.clone()),
            _ => None,
        })
    }

    fn free_bytes(&self) -> Result<u64, DiskError> {
        Ok(self.lock("measure", ".")?.free_bytes())
    }
}

impl SimFile {
    fn enter(
        &self,
        verb: impl Into<DiskVerb> + Copy,
        changes: bool,
    ) -> Result<MutexGuard<'_, DiskState>, DiskError> {
        let mut disk_state = self.medium.lock();
        if disk_state.life != self.life {
            return Err(dead(verb, &self.name));
        }
        if changes {
            disk_state.change(verb, &self.name)?
        } else {
            disk_state.alive(verb, &self.name)?
        }
        if disk_state.inodes.contains_key(&disk_state.led_to(self.number)) {
            Ok(disk_state)
        } else {
            Err(DiskError::Missing { verb: verb.into(), name: self.name.clone() })
        }
    }

    fn put(&self, disk_state: &mut DiskState, op: FileOp) {
        let number = disk_state.led_to(self.number);
        let inode = disk_state.inodes.get_mut(&number).expect("`enter` has checked the file");
        match &op {
            FileOp::Write { offset, data } => {
                inode.rotten.retain(|at, _| !(*offset..offset + data.len()).contains(at));
            }
            FileOp::Truncate { len } => _ = inode.rotten.split_off(len),
        }
        apply(&mut inode.written, &op);
        // A node overwrites its note after each sync. If every version could survive, a crash would have too many
        // outcomes to enumerate. An earlier one is only a lower offset, like the synced record.
        if self.name == SYNCED
            && let FileOp::Write { offset, data } = &op
        {
            inode.pending.pop_if(|last| {
                matches!(last, FileOp::Write { offset: at, data: old } if at == offset && old.len() <= data.len())
            });
        }
        inode.pending.push(op);
    }
}

impl DiskFile for SimFile {
    fn name(&self) -> &str {
        &self.name
    }

    fn is_named(&self, name: &str) -> Result<bool, DiskError> {
        let disk_state = self.enter("look for", false)?;
        let found = disk_state.number("look for", name);
        Ok(found.is_ok_and(|number| number == disk_state.led_to(self.number)))
    }

    fn lead_to(&self, name: &str) -> Result<(), DiskError> {
        let mut disk_state = self.enter("open", false)?;
        let to = disk_state.number("open", name)?;
        let from = disk_state.led_to(self.number);
        disk_state.led.insert(from, to);
        Ok(())
    }

    fn len(&self) -> Result<u64, DiskError> {
        let disk_state = self.enter("measure", false)?;
        let number = disk_state.led_to(self.number);
        Ok(disk_state.inodes[&number].written.len() as u64)
    }

    fn read_at(&self, offset: u64, buf: &mut [u8]) -> Result<(), DiskError> {
        let wanted = buf.len() as u64;
        let mut disk_state = self.enter("read", false)?;
        let number = disk_state.led_to(self.number);
        if disk_state.strikes(Error::Read) {
            return Err(trouble::failed("read", &self.name));
        }
        let len = disk_state.inodes[&number].written.len() as u64;
        let end = offset.checked_add(wanted).filter(|end| *end <= len);
        let short = || DiskError::Short { name: self.name.clone(), offset, wanted };
        end.ok_or_else(short)?;
        let from = if disk_state.strikes(Error::AstrayRead) {
            disk_state.astray(offset, len - wanted)
        } else {
            offset
        } as usize;
        let inode = &disk_state.inodes[&number];
        buf.copy_from_slice(&inode.written[from..from + buf.len()]);
        let mut is_rotten = false;
        for (at, bits) in inode.rotten.range(from..from + buf.len()) {
            buf[at - from] ^= bits;
            is_rotten = true;
        }
        disk_state.rotten_reads += u64::from(is_rotten);
        disk_state.read_bytes += wanted;
        Ok(())
    }

    fn read_cached(&self, offset: u64, buf: &mut [u8]) -> Result<(), DiskError> {
        let is_evicted = self.enter("read", false)?.is_evicted();
        if is_evicted {
            Err(DiskError::NotCached { name: self.name.clone(), offset })
        } else {
            self.read_at(offset, buf)
        }
    }

    fn write_at(&self, offset: u64, data: &[u8]) -> Result<(), DiskError> {
        let mut disk_state = self.enter("write", true)?;
        let number = disk_state.led_to(self.number);
        let len = disk_state.inodes[&number].written.len();
        let grows = offset as usize + data.len() > len;
        let (part, result) = if disk_state.strikes(Error::Write) {
            (disk_state.part_of(data), Err(trouble::failed("write", &self.name)))
        } else if grows && disk_state.is_full() {
            (disk_state.part_of(data), Err(trouble::no_space("write", &self.name)))
        } else if let Some(part) = disk_state.fitting_part(len, offset as usize, data) {
            (part, Err(trouble::no_space("write", &self.name)))
        } else {
            (data, Ok(()))
        };
        if !part.is_empty() || result.is_ok() {
            self.put(
                &mut disk_state,
                FileOp::Write { offset: offset as usize, data: part.to_vec() },
            );
        }
        result
    }

    fn truncate(&self, len: u64) -> Result<(), DiskError> {
        let mut disk_state = self.enter("truncate", true)?;
        self.put(&mut disk_state, FileOp::Truncate { len: len as usize });
        Ok(())
    }

    fn sync(&self) -> Result<(), DiskError> {
        let mut disk_state = self.enter(DiskVerb::SyncFile, true)?;
        disk_state.syncs += 1;
        let number = disk_state.led_to(self.number);
        let fails = disk_state.strikes(Error::Sync);
        let disk_state = &mut *disk_state;
        let inode = disk_state.inodes.get_mut(&number).expect("`enter` has checked the file");
        let pending = std::mem::take(&mut inode.pending);
        let kept =
            if fails { disk_state.troubles.kept(pending.len()) } else { vec![true; pending.len()] };
        for (op, _) in pending.into_iter().zip(kept).filter(|(_, kept)| *kept) {
            let from = match &op {
                FileOp::Write { offset, .. } => (*offset).min(inode.durable.len()),
                FileOp::Truncate { len } => (*len).min(inode.durable.len()),
            };
            inode.changed_from = inode.changed_from.min(from as u64);
            disk_state.changed.insert(number);
            if let FileOp::Write { offset, data } = &op {
                damage::remember(&mut disk_state.synced, number, *offset, data, &inode.durable);
            }
            apply(&mut inode.durable, &op);
        }
        inode.cached |= fails;
        // Everything may have been written again since the failed sync.
        inode.cached = inode.cached && inode.durable != inode.written;
        // To compare long files at every sync would take most of a run.
        let tail = inode.written.len().saturating_sub(1 << 20);
        debug_assert!(inode.cached || inode.durable.get(tail..) == inode.written.get(tail..));
        if fails { Err(trouble::failed(DiskVerb::SyncFile, &self.name)) } else { Ok(()) }
    }
}
