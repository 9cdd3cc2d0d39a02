//! Stock clients that write without pauses while a test disturbs their cluster. Afterwards, every answer that they
//! received is compared with the data of every node.

use std::path::PathBuf;

use crate::cluster::Cluster;
use crate::journal::{Entry, Told, acknowledged_since, read};
use crate::permit;
use crate::python::{self, Workload};

/// The running clients.
pub struct Load {
    workload: Workload,
    journal: PathBuf,
}

impl Load {
    /// Starts one client for each node. A client whose node is gone continues with the next node, unless it must
    /// `stay`.
    pub fn start(cluster: &Cluster, stay: bool) -> Load {
        permit::take();
        let journal = cluster.dir().join("journal");
        let ports = cluster.durus_ports(&cluster.running());
        let folder = journal.to_str().expect("a path in UTF-8");
        let mut args = vec!["--ports", &ports, "--clients", "3", "--journal", folder];
        if stay {
            args.push("--stay");
        }
        let load = Load { workload: Workload::start("writer.py", &args), journal };
        cluster.wait_for("the first commits of every client", |_| {
            let entries = load.told();
            let writes = |name| entries.iter().filter(|entry| entry.client == name).count() > 5;
            ["w0", "w1", "w2"].into_iter().all(writes).then_some(())
        });
        load
    }

    /// All answers that the clients have received so far.
    pub fn told(&self) -> Vec<Entry> {
        if self.journal.exists() { read(&self.journal) } else { Vec::new() }
    }

    /// Waits until more than 20 commits were acknowledged after `since`. That is more than can have been in progress
    /// then.
    #[track_caller]
    pub fn wait_for_commits(&self, cluster: &Cluster, since: f64) {
        let enough = || acknowledged_since(&self.told(), since).len() > 20;
        cluster.wait_for("commits to continue", |_| enough().then_some(()));
    }

    /// Fails unless all clients still run, and commits continue after `since`.
    #[track_caller]
    pub fn expect_commits(&mut self, cluster: &Cluster, since: f64) {
        self.workload.check_running();
        self.wait_for_commits(cluster, since);
    }

    /// The number of commits of `client` that were acknowledged after `since`.
    pub fn acknowledged(&self, client: &str, since: f64) -> usize {
        let told = self.told();
        let told = told.iter().filter(|entry| entry.client == client && entry.at > since);
        told.filter(|entry| entry.told == Told::Acknowledged).count()
    }

    /// Stops the clients, and compares every answer that they received with what each node has.
    #[track_caller]
    pub fn finish(self, cluster: &Cluster) -> serde_json::Value {
        let said = self.workload.finish();
        println!("writers: {said}");
        assert_eq!(said["errors"], serde_json::json!([]), "clients saw unexpected errors");
        cluster.wait_level();
        let journal = self.journal.to_str().expect("a path in UTF-8");
        for i in 0..cluster.nodes.len() {
            let port = cluster.durus_ports(&[i]);
            let found = python::run("verify.py", &["--port", &port, "--journal", journal]);
            assert_eq!(found["problems"], serde_json::json!([]), "through n{}: {found}", i + 1);
            assert_eq!(
                found["acknowledged"], said["acknowledged"],
                "journals and clients disagree"
            );
        }
        check_files(cluster, journal);
        said
    }
}

/// Checks that all nodes have the same bytes with a valid chain, and that stock Durus finds everything in the file.
fn check_files(cluster: &Cluster, journal: &str) {
    cluster.check_files();
    let file = cluster.nodes[0].file();
    let file = file.to_str().expect("a path in UTF-8");
    let found = python::run("verify.py", &["--file", file, "--journal", journal]);
    assert_eq!(found["problems"], serde_json::json!([]), "read by stock Durus: {found}");
}
