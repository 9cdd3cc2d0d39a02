//! Waits until a cluster is in some state.

use std::fs;
use std::time::Duration;

use super::Cluster;
use crate::status::Status;
use crate::wait::{self, LIMIT};

impl Cluster {
    /// Waits until the status of node `asked` suggests a command that contains `says`. Returns it without its reason.
    #[track_caller]
    pub fn advice(&self, asked: usize, says: &str) -> String {
        let line = self.wait_for(says, |cluster| {
            let next = cluster.try_status_of(asked).ok()?.next;
            next.into_iter().find(|line| line.contains(says))
        });
        line.split("  #").next().expect("a command").to_owned()
    }

    /// Waits for an open master and returns its index.
    #[track_caller]
    pub fn master(&self) -> usize {
        self.wait_for("an open master", |cluster| {
            cluster.try_status().ok()?.master.map(|name| cluster.index(&name))
        })
    }

    /// Calls `look` until it finds something. Fails at once if a node has ended without a signal from the test.
    #[track_caller]
    pub fn wait_for<T>(&self, what: &str, look: impl FnMut(&Cluster) -> Option<T>) -> T {
        self.wait_for_within(what, LIMIT, look)
    }

    /// Like `wait_for`, for a test whose subject is the time, or whose work takes long.
    #[track_caller]
    pub fn wait_for_within<T>(
        &self,
        what: &str,
        limit: Duration,
        mut look: impl FnMut(&Cluster) -> Option<T>,
    ) -> T {
        let found = wait::within(limit, || {
            let found = look(self);
            if found.is_none() {
                self.check_running();
            }
            found
        });
        let Some(found) = found else {
            panic!("waited {limit:?} for {what}; status: {:#?}", self.try_status())
        };
        found
    }

    /// Waits until the log of node `i` has this text `times` times.
    #[track_caller]
    pub fn wait_logged(&self, i: usize, text: &str, times: usize) {
        self.wait_for(text, |cluster| {
            (cluster.nodes[i].log_text().matches(text).count() >= times).then_some(())
        });
    }

    /// The greatest seq that a node knows to be committed.
    #[track_caller]
    pub fn committed_seq(&self) -> u64 {
        self.wait_for("a status", |cluster| {
            cluster.try_status().ok()?.nodes.iter().map(|node| node.committed_seq).max()
        })
    }

    /// Waits until `count` more transactions are committed.
    #[track_caller]
    pub fn wait_for_commits(&self, count: u64) {
        let wanted = self.committed_seq() + count;
        self.wait_for("more commits", |cluster| (cluster.committed_seq() >= wanted).then_some(()));
    }

    /// Waits until there is an open master and every node is in step with it.
    #[track_caller]
    pub fn wait_healthy(&self) -> Status {
        self.wait_for("a healthy cluster", |cluster| {
            cluster.try_status().ok().filter(Status::is_healthy)
        })
    }

    /// Waits until node `i` itself reports a healthy cluster. After its restart, the others may still report its former
    /// process.
    #[track_caller]
    pub fn wait_healthy_at(&self, i: usize) -> Status {
        self.wait_for("a healthy cluster", |cluster| {
            cluster.try_status_of(i).ok().filter(Status::is_healthy)
        })
    }

    /// Waits until all running nodes report that node `lost` does not answer.
    #[track_caller]
    pub fn wait_missed(&self, lost: usize) {
        let name = &self.nodes[lost].name;
        self.wait_for("the others to miss a node", |cluster| {
            let misses = |i| cluster.try_status_of(i).is_ok_and(|it| !it.node(name).answering);
            cluster.running().into_iter().all(misses).then_some(())
        });
    }

    /// Waits until the cluster is healthy and all nodes have the same position. Only useful while no client writes.
    #[track_caller]
    pub fn wait_level(&self) -> Status {
        self.wait_for("all nodes to have the same position", |cluster| {
            cluster.try_status().ok().filter(|status| status.is_healthy() && status.is_level())
        })
    }

    fn check_running(&self) {
        for node in &self.nodes {
            let Some(pid) = node.pid() else { continue };
            // A process that has ended and was not waited for is a zombie. Its state letter follows the last ')'.
            let stat = fs::read_to_string(format!("/proc/{}/stat", pid.as_raw_nonzero()));
            let ended = match stat {
                Ok(stat) => stat.rsplit(')').next().is_some_and(|rest| rest.starts_with(" Z")),
                Err(_) => true,
            };
            assert!(!ended, "{} has ended by itself", node.name);
        }
    }
}
