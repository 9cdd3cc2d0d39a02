//! Crashes with a given outcome, so that all outcomes can be enumerated instead of choosing one at random.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex};

use super::{DiskFaults, DiskState, FileOp, Medium, SECTOR, apply};

/// With up to this many unsynced changes, every subset of them is a separate outcome. With more, only each single
/// change is kept alone or lost alone.
const SUBSETS_OF_MAX: usize = 5;
/// Number of bits in a subset.
const CHANGES_MAX: usize = 31;

/// What happens to unsynced changes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum CrashOutcome {
    /// The process dies, but the machine keeps running. Everything that was written stays, synced or not.
    Kill,
    /// Like `Kill`, but the machine fails to write back the unsynced data. It stays in the page cache, which treats it
    /// as written.
    Cached,
    /// The power fails, and nothing unsynced is kept.
    LoseAll,
    /// Writes are kept, but changes of names are lost.
    FilesOnly,
    /// Changes of names are kept, but writes are lost.
    NamesOnly,
    /// Everything is kept, except the second half of each file's last write.
    TornMiddle,
    /// Everything is kept, except the first sector of each file's last write.
    TornHead,
    /// Everything is kept, except that each file's last write only extends the file, which reads as zeros there.
    Hollow,
    /// Like `Hollow`, but the first sector of each file's last write is kept too.
    HollowTail,
    /// The changes whose bit is set are kept. The order is: writes by file, then names, each in the order in which they
    /// were made.
    Subset(u32),
}

impl CrashOutcome {
    /// Whether each file keeps its earlier writes if it keeps later ones. Otherwise there may be holes, which look like
    /// damage.
    pub fn is_ordered(self) -> bool {
        !matches!(self, CrashOutcome::TornHead | CrashOutcome::Subset(_))
    }
}

impl Medium {
    /// A copy of the medium without armed errors.
    pub fn fork(&self) -> Medium {
        let disk_state = self.lock();
        Medium(Arc::new(Mutex::new(DiskState {
            read_bytes: 0,
            syncs: 0,
            life: disk_state.life,
            fuse: disk_state.fuse,
            broken: disk_state.broken,
            names: disk_state.names.clone(),
            durable_names: disk_state.durable_names.clone(),
            dir_ops: disk_state.dir_ops.clone(),
            inodes: disk_state.inodes.clone(),
            inodes_made: disk_state.inodes_made,
            changed: disk_state.changed.clone(),
            names_changed: disk_state.names_changed,
            names_cached: disk_state.names_cached,
            troubles: DiskFaults::new(0),
            synced: VecDeque::new(),
            rotten_reads: 0,
            led: disk_state.led.clone(),
        })))
    }
}

impl DiskState {
    /// The number of changes before the fuse stops the disk.
    pub fn fuse_left(&self) -> Option<u32> {
        self.fuse
    }

    /// The total size of all files.
    pub fn bytes(&self) -> usize {
        self.inodes.values().map(|inode| inode.written.len()).sum()
    }

    /// Makes everything durable.
    pub fn settle(&mut self) {
        for inode in self.inodes.values_mut() {
            inode.pending.clear();
            inode.durable = inode.written.clone();
            inode.changed_from = 0;
            inode.cached = false;
        }
        self.names_cached = false;
        self.changed.extend(self.inodes.keys());
        self.dir_ops.clear();
        self.durable_names = self.names.clone();
        self.names_changed = true;
    }

    /// Removes a file durably, as an operator might.
    pub fn lose(&mut self, name: &str) {
        self.names.remove(name);
        self.durable_names.remove(name);
        self.names_changed = true;
    }

    /// All crash outcomes that can give different results with the present unsynced changes. The first is a kill.
    pub fn fates(&self) -> Vec<CrashOutcome> {
        let writes: usize = self.inodes.values().map(|inode| inode.pending.len()).sum();
        let changes = writes + self.dir_ops.len();
        let mut fates = vec![CrashOutcome::Kill];
        if changes > 0 {
            fates.extend([CrashOutcome::Cached, CrashOutcome::LoseAll]);
        }
        if writes > 0 && !self.dir_ops.is_empty() {
            fates.extend([CrashOutcome::FilesOnly, CrashOutcome::NamesOnly]);
        }
        if writes > 0 {
            fates.extend([
                CrashOutcome::TornMiddle,
                CrashOutcome::TornHead,
                CrashOutcome::Hollow,
                CrashOutcome::HollowTail,
            ]);
        }
        assert!(changes <= CHANGES_MAX, "{changes} unsynced changes are too many to choose from");
        let all = (1u32 << changes) - 1;
        if changes <= SUBSETS_OF_MAX {
            fates.extend((1..all.max(1)).map(CrashOutcome::Subset));
        } else {
            let each = (0..changes).map(|change| 1 << change);
            fates.extend(
                each.flat_map(|one| [CrashOutcome::Subset(one), CrashOutcome::Subset(all ^ one)]),
            );
        }
        fates
    }

    /// Kills the process, and applies the outcome `fate` to the unsynced changes.
    pub fn crash(&mut self, fate: CrashOutcome) {
        self.unmount();
        if fate == CrashOutcome::Kill {
            return;
        }
        if fate == CrashOutcome::Cached {
            return self.write_back_fails();
        }
        let mut bit = 0;
        let mut chosen = |fate: CrashOutcome, otherwise: bool| {
            bit += 1;
            match fate {
                CrashOutcome::Subset(bits) => bits & (1 << (bit - 1)) != 0,
                _ => otherwise,
            }
        };
        for (number, inode) in &mut self.inodes {
            let pending = std::mem::take(&mut inode.pending);
            let last = pending.len().saturating_sub(1);
            for (index, op) in pending.iter().enumerate() {
                if !chosen(fate, !matches!(fate, CrashOutcome::LoseAll | CrashOutcome::NamesOnly)) {
                    continue;
                }
                match torn(op, fate).filter(|_| index == last) {
                    Some(parts) => parts.iter().for_each(|part| apply(&mut inode.durable, part)),
                    None => apply(&mut inode.durable, op),
                }
            }
            inode.written = inode.durable.clone();
            inode.cached = false;
            inode.changed_from = 0;
            self.changed.insert(*number);
        }
        let names = 0..self.dir_ops.len();
        let kept = names.map(|_| {
            chosen(fate, !matches!(fate, CrashOutcome::LoseAll | CrashOutcome::FilesOnly))
        });
        let kept = kept.collect();
        self.keep_names(kept);
        self.names = self.durable_names.clone();
        self.names_cached = false;
        self.names_changed = true;
        self.forget_unnamed();
    }

    fn write_back_fails(&mut self) {
        for inode in self.inodes.values_mut() {
            inode.pending.clear();
            inode.cached = inode.durable != inode.written;
        }
        self.dir_ops.clear();
        self.names_cached = self.durable_names != self.names;
    }
}

/// What is left of a file's last write. `None` if this outcome does not tear it.
fn torn(op: &FileOp, fate: CrashOutcome) -> Option<Vec<FileOp>> {
    let FileOp::Write { offset, data } = op else { return None };
    let (offset, end) = (*offset, *offset + data.len());
    let middle = data.len() / 2;
    // A write within one sector loses half of its data here, although real disks write whole sectors.
    let sector = Some(SECTOR - offset % SECTOR).filter(|at| *at < data.len());
    let first = sector.unwrap_or(middle);
    // An empty write at the end gives the file the length that it would have had.
    let length = FileOp::Write { offset: end, data: Vec::new() };
    match fate {
        CrashOutcome::TornMiddle => {
            Some(vec![FileOp::Write { offset, data: data[..middle].to_vec() }])
        }
        CrashOutcome::TornHead => {
            Some(vec![FileOp::Write { offset: offset + first, data: data[first..].to_vec() }])
        }
        CrashOutcome::Hollow => Some(vec![length]),
        CrashOutcome::HollowTail => {
            let kept = data[..sector.unwrap_or(0)].to_vec();
            Some(vec![FileOp::Write { offset, data: kept }, length])
        }
        _ => None,
    }
}
