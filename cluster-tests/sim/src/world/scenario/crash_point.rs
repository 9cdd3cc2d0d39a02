//! Counts the changes of the disks during a story, and crashes one node before one of them (`crash::cluster`).

use std::sync::Arc;

use packmaster_core::storage::Disk;

use super::Scenario;
use crate::disk::SimDisk;
use crate::disk::crash::CrashOutcome;
use crate::disk::watched::{SkippedSyncs, WatchedDisk};
use crate::world::World;

/// No story should make this many changes on one disk.
const CHANGES_MAX: u32 = 1_000_000;

#[derive(Clone, Copy, Debug)]
pub struct CrashAt {
    pub node: usize,
    /// The crash comes before this change, counted from 0.
    pub change: u32,
    pub fate: CrashOutcome,
    pub down_us: u64,
}

#[derive(Default)]
pub(in crate::world) struct CrashPoint {
    pub(super) is_counting: bool,
    /// The number of changes of each node's disk.
    pub(super) changes: Vec<u32>,
    pub(super) crash: Option<CrashAt>,
    pub(super) has_happened: bool,
    /// The crash has the same outcome as one with another `fate`, so the run is abandoned.
    pub(super) is_moot: bool,
    pub(super) has_lying_disks: bool,
    /// The disks that will lie about syncs when the counting begins.
    future_liars: Vec<Arc<WatchedDisk>>,
}

impl Scenario {
    /// From here on, each change of a disk is a point at which the enumeration crashes the node.
    pub fn begin_crash_points(&mut self) {
        let point = &mut self.hooks().crash_point;
        point.is_counting = true;
        point.future_liars.drain(..).for_each(|liar| liar.begin(SkippedSyncs::Syncs));
    }
}

impl CrashPoint {
    /// How many more changes the node's disk may make.
    pub(in crate::world) fn fuse(&self, node: usize) -> u32 {
        match self.crash {
            Some(crash) if crash.node == node && self.is_counting && !self.has_happened => {
                crash.change - self.changes[node]
            }
            _ => CHANGES_MAX,
        }
    }

    /// The disk with which a node starts.
    pub(in crate::world) fn wrap(&mut self, disk: Arc<SimDisk>) -> Arc<dyn Disk> {
        if !self.has_lying_disks {
            return disk;
        }
        let liar = WatchedDisk::new(disk);
        if self.is_counting {
            liar.begin(SkippedSyncs::Syncs);
        } else {
            self.future_liars.push(liar.clone());
        }
        liar
    }
}

impl World {
    /// In a scenario, counts the changes of the node's disk. At the crash point, crashes the node and returns true.
    pub(in crate::world) fn crashes_at_point(&mut self, node: usize) -> bool {
        let Some(hooks) = &mut self.scenario else { return false };
        let point = &mut hooks.crash_point;
        let medium = self.hosts[node].medium.clone();
        let left = medium.lock().fuse_left().unwrap_or(CHANGES_MAX);
        let is_broken = medium.lock().is_broken();
        medium.lock().set_fuse(None);
        if point.is_counting {
            point.changes[node] += point.fuse(node) - left;
        }
        if !is_broken {
            return false;
        }
        let crash = point.crash.expect("a fuse was set for a crash");
        point.has_happened = true;
        point.is_moot = !medium.lock().fates().contains(&crash.fate);
        medium.lock().crash(crash.fate);
        self.trace.line(format_args!("CRASH {crash:?}"));
        self.dies(node, false, crash.down_us);
        true
    }
}
