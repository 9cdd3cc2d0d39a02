//! The times of the stages of a failover, from the nodes' logs.

use std::time::{SystemTime, UNIX_EPOCH};

use cluster_tests::cluster::Cluster;
use serde_json::Value;

/// Each stage, and the message in the log with which it ends. The last one ends with the pause.
pub const STAGES: [(&str, &str); 6] = [
    ("the kernel ends the process", "connection lost"),
    ("voters cannot connect to it", "cannot connect"),
    ("Raft: votes if needed, Fence", "decision: fence"),
    ("promises, Raft: Elect", "decision: elect"),
    ("epoch start", "open: serving as master"),
    ("waiting commits, and a new one", ""),
];
const DAY_S: f64 = 86_400.0;

/// The end of each stage, in milliseconds after the fault.
pub type Ends = [f64; STAGES.len()];

/// The lines of all nodes that end a stage: the stage, and the second of the day. The nodes must log JSON.
pub struct Marks(Vec<(usize, f64)>);

impl Marks {
    pub fn read(cluster: &Cluster) -> Marks {
        let mark = |line: &str| {
            let line: Value = serde_json::from_str(line).ok()?;
            let stage = STAGES.iter().position(|(_, msg)| line["msg"] == *msg)?;
            let time = line["ts"].as_str()?.split_once('T')?.1.strip_suffix('Z')?;
            let add = |sum: f64, part: &str| Some(60.0 * sum + part.parse::<f64>().ok()?);
            Some((stage, time.split(':').try_fold(0.0, add)?))
        };
        let logs: Vec<String> = cluster.nodes.iter().map(|node| node.log_text()).collect();
        Marks(logs.iter().flat_map(|log| log.lines()).filter_map(mark).collect())
    }

    /// When a master has first begun to serve after the fault, in milliseconds.
    pub fn serves_after_ms(&self, fault: SystemTime) -> Option<f64> {
        self.first_after_ms(STAGES.len() - 2, fault)
    }

    fn first_after_ms(&self, stage: usize, fault: SystemTime) -> Option<f64> {
        let fault_s = fault.duration_since(UNIX_EPOCH).ok()?.as_secs_f64();
        let marks = self.0.iter().filter(|(of, _)| *of == stage);
        marks.map(|(_, at)| (at - fault_s).rem_euclid(DAY_S) * 1e3).min_by(f64::total_cmp)
    }

    /// A stage ends with the first node that logs its end. None if a line is missing.
    pub fn ends(&self, blow: SystemTime, pause_ms: f64) -> Option<Ends> {
        let mut ends = [pause_ms; STAGES.len()];
        for (stage, end) in ends.iter_mut().enumerate().take(STAGES.len() - 1) {
            *end = self.first_after_ms(stage, blow).filter(|ms| *ms <= pause_ms)?;
        }
        Some(ends)
    }
}
