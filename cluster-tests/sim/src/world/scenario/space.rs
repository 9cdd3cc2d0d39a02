//! Large data and tight disks in a story. They need [`Setup::with_disks_of_mib`](super::Setup::with_disks_of_mib).

use super::Scenario;
use crate::client::RowTask;
use crate::world::World;

const MIB: u64 = 1 << 20;
const ROW_BYTES: u64 = MIB / 4;

impl Scenario {
    /// The first client adds so much live data, in commits that make next to no garbage.
    pub fn import_mib(&mut self, mib: u64) {
        for _ in 0..mib {
            self.begin_import_mib(1);
            self.wait_for_client(0);
        }
    }

    pub fn begin_import_mib(&mut self, mib: u64) {
        for _ in 0..mib * MIB / ROW_BYTES {
            self.wake(0).work_on_rows(RowTask::Add { bytes: ROW_BYTES as usize });
        }
    }

    /// One small commit makes all imported data unreachable. No index shows that.
    pub fn orphan_imported_data(&mut self) {
        self.wake(0).work_on_rows(RowTask::DropAll);
        self.wait_for_client(0);
    }

    pub fn refused_commits(&self) -> u64 {
        self.world.book.refused
    }

    /// Whether jobs of low priority get next to no time, as on a busy machine.
    pub fn starve_jobs(&mut self, do_jobs_starve: bool) {
        self.world.crowded.do_jobs_starve = do_jobs_starve;
    }

    /// From now on all nodes are on one disk, which has so much free.
    pub fn share_one_disk(&mut self, free_mib: u64) {
        self.hooks().shared_disk_bytes = Some(self.world.all_stored_bytes() + free_mib * MIB);
        self.world.update_shared_disk();
    }

    /// Another program takes or frees space, so that so much is free.
    pub fn leave_free_mib(&mut self, node: usize, mib: u64) {
        self.free_disk(node);
        self.world.hosts[node].medium.lock().fill(mib * MIB);
    }

    /// The disk becomes full, but reports as much free space as before.
    pub fn fill_disk_unreported(&mut self, node: usize) {
        self.world.hosts[node].medium.lock().fill_unreported();
    }
}

impl World {
    /// On a shared disk, each node can use what the others leave.
    pub(in crate::world) fn update_shared_disk(&self) {
        let Some(disk_bytes) = self.scenario.as_ref().and_then(|hooks| hooks.shared_disk_bytes)
        else {
            return;
        };
        let free_bytes = disk_bytes.saturating_sub(self.all_stored_bytes());
        for host in &self.hosts {
            let mut disk = host.medium.lock();
            let own_bytes = disk.stored_bytes();
            disk.set_capacity(Some(own_bytes + free_bytes));
        }
    }

    fn all_stored_bytes(&self) -> u64 {
        self.hosts.iter().map(|host| host.medium.lock().stored_bytes()).sum()
    }
}
