//! The roles of the nodes, and what a story does to their processes and disks.

use std::time::Duration;

use packmaster_core::storage::task::DiskTask;

use super::{INDEFINITELY, Scenario, as_us};
use crate::disk::{BuildDefect, FreeSpace, Image, LostFile};
use crate::faults::Fault;
use crate::ledger::DiskCondition;
use crate::parse;
use crate::world::{Event, Host};

impl Scenario {
    // ---- roles ----

    /// The master of the newest epoch, even if it has died since.
    pub fn master(&self) -> usize {
        self.ledger().master().expect("the cluster has had a master")
    }

    /// The master, and then the first other nodes.
    pub fn master_and_slaves<const N: usize>(&self) -> [usize; N] {
        let mut nodes = self.nodes_except(&[self.master()]);
        nodes.insert(0, self.master());
        *nodes.first_chunk().expect("the cluster has so many nodes")
    }

    /// The Raft leader, and then the first other nodes.
    pub fn leader_and_followers<const N: usize>(&self) -> [usize; N] {
        let leader = self.leader().expect("Raft has a leader");
        std::array::from_fn(|index| (leader + index) % self.world.options.nodes)
    }

    /// The node that says that it leads Raft.
    pub fn leader(&self) -> Option<usize> {
        (0..self.world.hosts.len()).find(|node| self.ledger().says(*node).leads)
    }

    /// The other nodes among those that the cluster has started with.
    pub fn nodes_except(&self, excluded: &[usize]) -> Vec<usize> {
        (0..self.world.options.nodes).filter(|node| !excluded.contains(node)).collect()
    }

    /// The slave that is elected only if no other can be: it has the lowest priority, and of those the highest id.
    pub fn least_preferred_slave(&self) -> usize {
        let slaves = self.nodes_except(&[self.master()]).into_iter().rev();
        slaves.min_by_key(|node| self.world.priorities[*node]).expect("the cluster has a slave")
    }

    /// Waits until a master other than `old` has committed something, and returns that master.
    pub fn wait_for_successor(&mut self, old: usize) -> usize {
        let committed = self.ledger().committed_top;
        self.wait_until("another master commits", |cluster| {
            cluster.master() != old && cluster.ledger().committed_top > committed
        });
        self.master()
    }

    // ---- processes ----

    pub fn is_running(&self, node: usize) -> bool {
        self.world.hosts[node].process.is_some()
    }

    /// A number that changes whenever a process of the node starts or ends.
    pub fn incarnation(&self, node: usize) -> u64 {
        self.world.hosts[node].life
    }

    /// Kills the node's process. It stays down until [`Scenario::bring_back`].
    pub fn kill(&mut self, node: usize) {
        self.absent.insert(node);
        self.kill_for(node, INDEFINITELY);
    }

    /// Kills the proxy's process. Its supervisor starts another one.
    pub fn kill_proxy(&mut self) {
        self.world.proxy_dies(0);
    }

    /// Breaks the proxy's links, and lets it open none for this time.
    pub fn keep_proxy_away_for(&mut self, time: Duration) {
        self.world.keep_proxy_away(0, as_us(time));
    }

    /// Puts a firewall between the proxy and all other nodes. None removes it.
    pub fn let_proxy_reach_only(&mut self, node: Option<usize>) {
        self.world.let_proxies_reach_only(node);
    }

    /// Takes snapshots of all disks, lets the client commit, and restarts all nodes on the snapshots.
    pub fn roll_back_next_commit(&mut self, client: usize) {
        let acknowledged = self.acknowledged_commits();
        self.begin_commit(client);
        let has_rolled_back = self.world.roll_all_back_after(|world| {
            world.wait_until("the commit that gets lost", |world| world.book.acked > acknowledged);
        });
        self.expect("the disks are rolled back", has_rolled_back);
    }

    pub fn kill_for(&mut self, node: usize, downtime: Duration) {
        self.world.dies(node, false, as_us(downtime));
    }

    pub fn power_off_for(&mut self, node: usize, downtime: Duration) {
        self.world.dies(node, true, as_us(downtime));
    }

    /// Stops the node's process cleanly. It stays down until [`Scenario::bring_back`].
    pub fn stop(&mut self, node: usize) {
        self.absent.insert(node);
        self.ask_to_stop_for(node, INDEFINITELY);
        self.wait_for_exit(node);
    }

    pub fn ask_to_stop_for(&mut self, node: usize, downtime: Duration) {
        self.world.stop(node, as_us(downtime));
    }

    pub fn wait_for_exit(&mut self, node: usize) {
        self.wait_until("the node exits", |cluster| !cluster.is_running(node));
    }

    /// Suspends the node's process, like SIGSTOP.
    pub fn freeze_for(&mut self, node: usize, time: Duration) {
        self.world.hosts[node].stalled = true;
        self.world.at(as_us(time), Event::Resume { node });
    }

    /// Repairs all links of the node, and starts it if it is down.
    pub fn bring_back(&mut self, node: usize) {
        self.reconnect(node, &Vec::from_iter(0..self.world.hosts.len()));
        if !self.is_running(node) {
            let down = self.world.hosts[node].downs;
            self.world.at(1000, Event::Start { node, down });
        }
    }

    // ---- disks ----

    /// The last seq in the durable part of the node's data file.
    pub fn last_seq(&self, node: usize) -> u64 {
        self.ledger().last_seq(node)
    }

    pub fn has_equal_files(&self) -> bool {
        self.world.is_equal()
    }

    pub fn wait_for_equal_files(&mut self) {
        self.wait_until("all files are equal", Scenario::has_equal_files);
    }

    /// Waits until the next event is that the node's disk begins to cut the data file back.
    pub fn wait_for_cut_back(&mut self, node: usize) {
        self.wait_until("the node cuts its file back", |cluster| {
            cluster.cut_back_us(node).is_some()
        });
        self.world.now = self.cut_back_us(node).unwrap_or(self.world.now);
    }

    /// Waits until the first copy of every node's Raft log has been rewritten.
    pub fn wait_for_compacted_raft_logs(&mut self) {
        let is_compacted = |host: &Host| {
            let disk_state = host.medium.lock();
            let log = disk_state.durable_file("raft-a.log");
            let generation = log.and_then(|inode| parse::be64(inode.durable(), 8));
            generation.is_some_and(|generation| generation >= 2)
        };
        self.wait_until("the Raft logs are compacted", |cluster| {
            cluster.world.hosts.iter().all(is_compacted)
        });
    }

    /// Makes the node's disk slower by this factor, until its process ends.
    pub fn slow_down_disk(&mut self, node: usize, factor: u64) {
        self.world.hosts[node].slow = factor;
    }

    pub fn set_free_space_everywhere(&mut self, space: FreeSpace) {
        self.world.hosts.iter().for_each(|host| host.medium.lock().set_room(space));
    }

    /// The next base that the node builds gets wrong bytes.
    pub fn spoil_next_build(&mut self, node: usize, defect: BuildDefect) {
        let mut disk_state = self.world.hosts[node].medium.lock();
        disk_state.set_build_defect(defect);
        disk_state.spoil_builds(1);
    }

    /// Another program takes all free space of a disk that has a size.
    pub fn fill_disk(&mut self, node: usize) {
        self.world.fill(node);
    }

    pub fn free_disk(&mut self, node: usize) {
        self.world.hosts[node].medium.lock().remove_foreign_files();
    }

    /// The node's power fails, and it starts again without this file.
    pub fn lose_file(&mut self, node: usize, what: LostFile, downtime: Duration) {
        let is_lost = self.world.inject(&Fault::Lose { node, what, down_us: as_us(downtime) });
        self.expect("the node loses a file", is_lost);
    }

    /// Removes a file that the node does not depend on, as an operator might.
    pub fn remove_file(&mut self, node: usize, name: &str) {
        self.world.hosts[node].medium.lock().lose(name);
    }

    /// Flips a bit in the data file of a node that is down.
    pub fn flip_bit(&mut self, node: usize, offset: usize) {
        self.world.ledger.disk_damaged(node, DiskCondition::Damaged);
        self.world.hosts[node].medium.lock().flip_current(offset, 1 << (offset % 8));
        self.world.hosts[node].damaged = true;
        self.world.look(node);
    }

    /// Zeros replace the last durable transaction in the data file of a node that is down.
    pub fn zero_last_transaction(&mut self, node: usize) {
        self.world.ledger.disk_damaged(node, DiskCondition::Damaged);
        let last = self.last_transaction_offset(node);
        self.world.hosts[node].medium.lock().zero_current_from(last);
        self.world.hosts[node].damaged = true;
        self.world.look(node);
    }

    pub fn disk_image(&self, node: usize) -> Image {
        self.world.hosts[node].medium.lock().image()
    }

    /// Resets the disk of a node that is down.
    pub fn reset_disk(&mut self, node: usize, image: &Image) {
        self.world.roll_back(node, image);
    }

    /// Copies all files of the image over the disk of a node that is down. Newer files stay beside them.
    pub fn overlay_disk(&mut self, node: usize, image: &Image) {
        let mixed = self.world.hosts[node].medium.fork();
        mixed.lock().overlay(image, |_| true);
        let mixed = mixed.lock().image();
        self.world.roll_back(node, &mixed);
    }

    /// Puts back the link `current.durus` of a node that is down.
    pub fn put_link_back(&mut self, node: usize, image: &Image) {
        self.world.ledger.disk_damaged(node, DiskCondition::RolledBack);
        self.world.hosts[node].medium.lock().overlay(image, |name| name == "current.durus");
        self.world.hosts[node].damaged = true;
        self.world.look(node);
    }

    /// The names of the node's files that contain these bytes.
    pub fn files_with(&self, node: usize, wanted: &[u8]) -> Vec<String> {
        let disk = self.world.hosts[node].medium.lock();
        let has_bytes = |name: &&String| {
            let bytes = disk.durable_file(name).map_or(&[][..], |file| file.durable());
            bytes.windows(wanted.len()).any(|window| window == wanted)
        };
        disk.durable_names().keys().filter(has_bytes).cloned().collect()
    }

    /// `accuser`, which is down, claims that the node's disk is not the one that it knows.
    pub fn accuse(&mut self, node: usize, accuser: usize) {
        self.world.accuse_from_lost_history(node, accuser);
    }

    /// The time of the next event, if the node's disk then begins tasks among which is a cut.
    fn cut_back_us(&self, node: usize) -> Option<u64> {
        let (&(at_us, _), event) = self.world.queue.first_key_value()?;
        let tasks = &self.world.hosts[node].process.as_ref()?.tasks;
        let begins = matches!(event, Event::DiskRun { node: owner, .. } if *owner == node);
        let cuts = tasks.iter().any(|(_, task)| matches!(task, DiskTask::CutBack { .. }));
        (begins && cuts).then_some(at_us)
    }
}
