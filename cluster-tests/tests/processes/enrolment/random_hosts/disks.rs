//! Mounts, unmounts, links and renames put other directories at the path of a running or stopped node: stale copies
//! with its disk id, newer ones, and empty ones. An acknowledged commit that was in some file stays in some file,
//! no node takes a commit while it can know that one is missing, and none splits its commits between two directories.
//!
//! The node may exit, refuse to start, or stop serving. The mounts are bind mounts in a mount namespace that only the
//! host's commands enter. So the check, which runs outside, also sees the files that a mount hides.

use std::time::Duration;

use cluster_tests::fixture::print;
use cluster_tests::{seed, wait};
use packmaster_sim::rng::Rng;
use rustix::fs::{CWD, RenameFlags, renameat_with};

use super::orders::Orders;
use crate::enrolment::hosts::{Hosts, Terminal};
use crate::enrolment::right_database::set;

const DATA: &str = "shop.packmaster";
const SERVE: &str = "packmaster serve --file shop.durus --port 2972";
/// How long a node is exposed to another directory, unless it exits. It checks its files twice a second.
const EXPOSURE: Duration = Duration::from_millis(1500);
/// A node that neither serves nor exits within this time counts as one that takes no part.
const START_LIMIT: Duration = Duration::from_secs(10);

/// A way to put another directory at the node's path, or none.
#[derive(Clone, Copy, Debug)]
enum Change {
    Mount,
    Unmount,
    Link,
    Rename,
    RenameAway,
}

struct ChangingHost {
    node: Option<Terminal>,
    /// The process that keeps the mount namespace; None if this machine allows no mounts.
    namespace: Option<Terminal>,
    mount_count: usize,
    /// The directories that can be put at the node's path.
    disks: Vec<String>,
    name_count: usize,
    orders: Orders,
    rng: Rng,
    hosts: Hosts,
}

impl ChangingHost {
    fn new(mut hosts: Hosts, seed: u64) -> ChangingHost {
        let tried = hosts.attempt(0, "unshare --mount mount --bind . .");
        let tried = tried.inspect_err(|why| print(&format!("SKIPPED: random mounts: {why}")));
        let namespace = tried.is_ok().then(|| {
            let keeper =
                hosts.start(0, "unshare --mount sh -c 'echo entered; exec sleep infinity'");
            keeper.wait_for_text("entered");
            keeper
        });
        ChangingHost {
            node: None,
            namespace,
            mount_count: 0,
            disks: Vec::new(),
            name_count: 0,
            orders: Orders::default(),
            rng: Rng::new(seed),
            hosts,
        }
    }

    /// A command that runs `line` where the mounts are seen.
    fn inside(&self, line: &str) -> String {
        println!("{line}");
        let enter = |keeper: &Terminal| format!("nsenter --target {} --mount --wd", keeper.pid());
        format!("{} sh -ec '{line}'", self.namespace.as_ref().map_or_default(enter))
    }

    fn type_in(&self, line: &str) {
        self.hosts.type_in(0, &self.inside(line));
    }

    fn one_in(&mut self, count: usize) -> bool {
        self.rng.index(count) == 0
    }

    fn new_name(&mut self) -> String {
        self.name_count += 1;
        format!("disk{}", self.name_count)
    }

    fn start(&mut self, limit: Duration) {
        let mut node = self.hosts.start(0, &self.inside(&format!("exec {SERVE}")));
        wait::within(limit, || (node.text().contains("Ready") || !node.is_running()).then_some(()));
        if !node.is_running() {
            println!("  refused: {}", node.text().trim());
        }
        let printed = node.text();
        self.node = Some(node);
        // A hurried operator calls every directory moved.
        if printed.contains("If it has moved: ")
            && self
                .hosts
                .attempt(
                    0,
                    &self.inside(&format!("packmaster ctl copy replace-original --data {DATA}")),
                )
                .is_ok()
        {
            self.start(limit);
        }
    }

    /// Ends the node with a signal or as `kill -9` does, unless it has exited.
    fn stop(&mut self) {
        let is_gentle = self.one_in(2);
        let Some(mut node) = self.node.take() else { return };
        println!("{}", if is_gentle { "stop" } else { "kill" });
        self.orders.note_exit(is_gentle && node.is_running());
        if is_gentle && node.is_running() {
            node.stop();
        }
    }

    /// Makes a copy that soon is stale. `cp` fails if a running node renames a temporary file at the wrong moment.
    fn copy(&mut self) {
        let disk = self.new_name();
        let line = format!("rm -rf {disk}; mkdir {disk}; [ ! -d {DATA} ] || cp -a {DATA}/. {disk}");
        wait::until_ok("a copy", || self.hosts.attempt(0, &self.inside(&line)));
        self.disks.push(disk);
    }

    fn choose_disk(&mut self) -> String {
        if self.one_in(8) {
            let empty = self.new_name();
            self.type_in(&format!("mkdir {empty}"));
            return empty;
        }
        self.disks[self.rng.index(self.disks.len())].clone()
    }

    fn choose_change(&mut self) -> Change {
        use Change::{Link, Mount, Rename, RenameAway, Unmount};
        // A mount point cannot be renamed.
        let changes: &[Change] = match (&self.namespace, self.mount_count) {
            (None, _) => &[Link, Link, Rename, Rename, RenameAway],
            (Some(_), 0) => &[Mount, Mount, Mount, Link, Link, Rename, Rename, RenameAway],
            (Some(_), _) => &[Mount, Unmount, Unmount, Unmount],
        };
        changes[self.rng.index(changes.len())]
    }

    fn make(&mut self, change: Change) {
        match change {
            Change::Mount => {
                let disk = self.choose_disk();
                self.type_in(&format!("mkdir -p {DATA}; mount --bind {disk} {DATA}"));
                self.mount_count += 1;
            }
            Change::Unmount => {
                self.type_in(&format!("umount --lazy {DATA}"));
                self.mount_count -= 1;
            }
            Change::Link => {
                let disk = self.choose_disk();
                self.replace_path(&format!("ln -s {disk} next"));
            }
            Change::Rename => {
                let disk = self.choose_disk();
                self.disks.retain(|other| *other != disk);
                self.replace_path(&format!("mv {disk} next"));
            }
            Change::RenameAway => self.replace_path(":"),
        }
    }

    /// Gives the node's path to what `prepare` calls `next`, if anything. A directory that had the path becomes a disk.
    fn replace_path(&mut self, prepare: &str) {
        let [data, next] = [DATA, "next"].map(|name| self.hosts.path(0, name));
        self.type_in(prepare);
        let (old, has_old) = (self.new_name(), data.symlink_metadata().is_ok());
        let aside = self.hosts.path(0, &old);
        if next.symlink_metadata().is_ok() {
            let flags = if has_old { RenameFlags::EXCHANGE } else { RenameFlags::empty() };
            renameat_with(CWD, &next, CWD, &data, flags).unwrap();
            if has_old {
                std::fs::rename(&next, &aside).unwrap();
            }
        } else if has_old {
            std::fs::rename(&data, &aside).unwrap();
        }
        println!("mv {DATA} {old}; mv next {DATA}    # as far as they exist");
        if aside.symlink_metadata().is_ok_and(|meta| meta.is_dir()) {
            self.disks.push(old);
        }
    }

    /// One change of the path, and what an operator and an application do before and after it.
    fn take_round(&mut self) {
        if self.disks.is_empty() || self.one_in(4) {
            self.copy();
        }
        if self.one_in(2) {
            self.stop();
        }
        let (change, commits_at_once) = (self.choose_change(), self.one_in(3));
        self.make(change);
        if let Some(node) = &mut self.node {
            if commits_at_once {
                self.orders.commit(&self.hosts);
            }
            wait::within(EXPOSURE, || (!node.is_running()).then_some(()));
        }
        if matches!(change, Change::RenameAway) {
            assert!(!self.hosts.path(0, DATA).exists(), "the node has created a second directory");
        }
        self.check();
        self.stop();
        self.start(START_LIMIT);
        let pack_count = self.rng.index(3);
        if self.orders.commit(&self.hosts) || self.accept_loss() && self.orders.commit(&self.hosts)
        {
            for _ in 0..pack_count {
                if let Err(why) = self.hosts.attempt(0, &self.inside("packmaster ctl pack --wait"))
                {
                    println!("  refused: {why}");
                }
            }
        }
        self.check();
    }

    /// Returns whether the operator has done so.
    fn accept_loss(&mut self) -> bool {
        let line = self.inside(&format!("packmaster ctl accept-loss --data {DATA}"));
        let is_accepted = self.one_in(2) && self.hosts.attempt(0, &line).is_ok();
        if is_accepted {
            self.orders.note_accepted_loss();
        }
        is_accepted
    }

    #[track_caller]
    fn check(&self) {
        self.orders.check_in_some_file(&self.hosts.path(0, ""));
    }
}

/// An odd seed begins with an imported file, and an even one with an empty database.
fn run(seed: u64, round_count: usize) {
    let Some(hosts) = Hosts::new() else { return };
    println!("seed {seed}");
    if seed % 2 == 1 {
        hosts.type_in(0, &set("shop.durus", "'stock'"));
    }
    let mut host = ChangingHost::new(hosts, seed);
    host.start(wait::LIMIT);
    wait::until("the first order", || host.orders.commit(&host.hosts).then_some(()));
    host.copy();
    wait::until("an order that the copy lacks", || host.orders.commit(&host.hosts).then_some(()));
    (0..round_count).for_each(|_| host.take_round());
    host.stop();
    host.check();
}

#[test]
fn acknowledged_commits_stay_in_some_file_of_an_imported_database() {
    run(seed::choose(1), 8);
}

#[test]
fn acknowledged_commits_stay_in_some_file_of_a_new_database() {
    run(seed::choose(2), 8);
}

#[test]
#[ignore = "the long run"]
fn long_run_acknowledged_commits_stay_in_some_file() {
    (3..13).for_each(|fixed| run(seed::choose(fixed), 20));
}
