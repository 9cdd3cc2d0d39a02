//! Compares the data files of running nodes.

use std::fs;

use packmaster_sim::chaincheck::{Checked, check};

use super::{Cluster, Node};
use crate::status::Status;

impl Cluster {
    /// Checks that all running nodes have the same valid file, and that the status says where it ends. Only useful
    /// while no client writes.
    #[track_caller]
    pub fn check_files(&self) -> Checked {
        let running = self.running().into_iter().map(|i| &self.nodes[i]);
        let nodes: Vec<&Node> = running.filter(|node| !node.is_witness).collect();
        let (seq, files) = self.read_files_at_rest(&nodes);
        let (first, bytes) = (&nodes[0].name, &files[0]);
        for (node, other) in nodes.iter().zip(&files) {
            assert!(
                bytes == other,
                "{first} has {} bytes, {} has {}; they differ from offset {}",
                bytes.len(),
                node.name,
                other.len(),
                bytes.iter().zip(other).take_while(|(a, b)| a == b).count()
            );
        }
        let checked = check(bytes).unwrap_or_else(|why| panic!("the file of {first}: {why}"));
        assert_eq!(checked.tip().seq, seq, "status and file disagree");
        checked
    }

    /// An election may append to the files at any time. So they are read between two equal statuses.
    #[track_caller]
    fn read_files_at_rest(&self, nodes: &[&Node]) -> (u64, Vec<Vec<u8>>) {
        let level = || {
            let status =
                self.try_status().ok().filter(Status::is_healthy).filter(Status::is_level)?;
            Some((status.epoch, status.node(status.master.as_ref()?).seq))
        };
        self.wait_for("all nodes to rest at the same position", |_| {
            let (epoch, seq) = level()?;
            let files = nodes.iter().map(|node| fs::read(node.file()).expect("read a data file"));
            let files = files.collect();
            (level()? == (epoch, seq)).then_some((seq, files))
        })
    }
}
