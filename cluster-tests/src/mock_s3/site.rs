//! A cluster that writes its archive to the mock.

use std::fs;
use std::process::{Command, Output};

use packmaster_core::shelf::testing::plain_file;
use serde_json::Value;
use tempfile::TempDir;

use super::MockS3;
use crate::child::Limited;
use crate::client::Client;
use crate::cluster::{Builder, Cluster};
use crate::wait::LONG_LIMIT;

pub const URL: &str = "s3://bucket/shop";

/// The oid of the object that `Site::commit` changes.
const COUNTER: u64 = 1;
const FILLER_OBJECT_BYTES: usize = 64 << 10;

/// Each node has its name as its access key. The objects are no pickles, so stock Durus cannot read them.
pub struct Site {
    pub cluster: Cluster,
    pub s3: MockS3,
    /// Has the file that the nodes import.
    _dir: TempDir,
}

impl Site {
    /// Starts no node. The base of the database has at least `base_bytes`, also after a pack.
    pub fn prepare(builder: Builder, base_bytes: usize) -> Site {
        let last_oid = COUNTER + base_bytes.div_ceil(FILLER_OBJECT_BYTES) as u64;
        let filler = Vec::from_iter((1..=251).cycle().take(FILLER_OBJECT_BYTES));
        let oids = Vec::from_iter(COUNTER..=last_oid);
        let mut base = vec![(0, &b"root"[..], &oids[..]), (COUNTER, b"0", &[])];
        base.extend(oids[1..].iter().map(|oid| (*oid, &filler[..], &[][..])));
        let dir = TempDir::new().expect("create a directory");
        let file = dir.path().join("site.durus");
        fs::write(&file, plain_file(&base, &[])).expect("write a file");
        Site { cluster: builder.import(&file).prepare(), s3: MockS3::start(), _dir: dir }
    }

    /// Starts all nodes, and waits until the archive has a commit and was verified.
    pub fn start(builder: Builder, base_bytes: usize) -> Site {
        let mut site = Site::prepare(builder, base_bytes);
        (0..site.cluster.nodes.len()).for_each(|node| site.launch(node));
        site.cluster.wait_healthy();
        site.begin_archive(URL);
        site
    }

    /// A stopped single node, whose archive has this many folders, each with this many pieces.
    pub fn with_old_archive(folders: usize, pieces: usize, base_bytes: usize) -> Site {
        let mut site = Site::start(Builder::default().nodes(1), base_bytes.max(pieces));
        for _ in 1..folders {
            site.cluster.ctl(&["pack", "--wait"]).done();
        }
        site.wait_archived(site.commit(1));
        site.cluster.terminate(0);
        let mut bucket = site.s3.bucket();
        assert_eq!(bucket.folders().len(), folders, "each pack begins a folder");
        bucket.folders().iter().for_each(|folder| bucket.make_old(folder, pieces));
        bucket.log.clear();
        drop(bucket);
        site
    }

    /// Sets `archive.url`, and waits until the archive has a commit and was verified.
    pub fn begin_archive(&self, url: &str) {
        self.cluster.ctl(&["config", "set", "archive.every", "1s"]).done();
        self.cluster.ctl(&["config", "set", "archive.url", url]).done();
        self.wait_archived(self.commit(1));
        self.cluster.wait_for("a verification", |_| self.archive()["verified"].as_str().map(drop));
    }

    pub fn launch(&mut self, node: usize) {
        let command = self.s3.command(&self.cluster.nodes[node].name);
        self.cluster.launch_by(node, command);
    }

    /// Commits `n`, and returns the seq.
    pub fn commit(&self, n: u32) -> u64 {
        let master = self.cluster.master();
        let mut client = Client::connect(self.cluster.nodes[master].durus).expect("connect");
        client.store(COUNTER, n.to_string().as_bytes());
        let nodes = self.cluster.status_of(master).nodes;
        nodes.iter().map(|node| node.committed_seq).max().expect("a node")
    }

    /// `backups.archive` of the status; null if no node answers.
    pub fn archive(&self) -> Value {
        let status = serde_json::from_str(&self.cluster.ctl(&["status"]).stdout);
        status.map_or_default(|status: Value| status["backups"]["archive"].clone())
    }

    pub fn has_archived(&self, seq: u64) -> bool {
        self.archive()["seq"].as_u64() >= Some(seq)
    }

    #[track_caller]
    pub fn wait_archived(&self, seq: u64) {
        let what = format!("seq {seq} in the archive");
        self.cluster.wait_for(&what, |_| self.has_archived(seq).then_some(()));
    }

    /// packmaster with these words, in the directory of the cluster, and with the access key `operator`.
    pub fn command(&self, words: &str) -> Command {
        let mut command = self.s3.command("operator");
        command
            .args(words.split(' '))
            .current_dir(self.cluster.dir())
            .env("HOME", self.cluster.dir());
        command
    }

    pub fn run(&self, words: &str) -> Output {
        self.command(words).output_within(LONG_LIMIT).expect("run packmaster")
    }

    /// Checks that the archive is intact, and that its newest state is the file of the first node.
    #[track_caller]
    pub fn check_restore(&self, url: &str) {
        let dir = TempDir::new_in(self.cluster.dir()).expect("create a directory");
        let restored = dir.path().join("restored.durus");
        let mut restore = self.command(&format!("replicate -s archive:{url} -d"));
        restore.arg(&restored);
        for mut command in [self.command(&format!("archive verify {url}")), restore] {
            let output = command.output_within(LONG_LIMIT).expect("run packmaster");
            assert!(output.status.success(), "{command:?}: {output:?}");
        }
        let files = [restored, self.cluster.nodes[0].file()];
        let [restored, served] = files.map(|file| fs::read(file).expect("read a file"));
        assert!(restored == served, "the archive has another file than the node");
    }
}
