//! `replicate --archive` with a real S3 server. Restored files are compared with the replica.

use std::fs;
use std::path::Path;
use std::process::{Command, Stdio};

use cluster_tests::binary::packmaster;
use cluster_tests::chaincheck::{check, check_file};
use cluster_tests::client::{Client, Committed, Loaded, record};
use cluster_tests::cluster::{Builder, Cluster};
use tempfile::TempDir;

use crate::s3::S3;

struct Archive {
    server: S3,
    secret: Option<&'static str>,
}

impl Archive {
    fn replicate(&self, args: &[&str]) -> (bool, String) {
        let mut command = Command::new(packmaster());
        self.server.configure(command.arg("replicate").args(args).stdin(Stdio::null()));
        command.envs(self.secret.map(|secret| ("AWS_SECRET_ACCESS_KEY", secret)));
        let output = command.output().expect("run packmaster");
        let text = [output.stdout, output.stderr].concat();
        (output.status.success(), String::from_utf8(text).expect("the output is UTF-8"))
    }
}

fn commit(cluster: &Cluster, text: &str) {
    let mut client = Client::connect(cluster.nodes[0].durus).expect("connect");
    client.sync().expect("sync");
    if let Loaded::NoSuchObject = client.load(0).expect("load the root") {
        client.new_oids(1).expect("get the oid of the root");
    }
    let committed = client.commit(&[(0, record(0, text.as_bytes(), &[]))]).expect("commit");
    assert_eq!(committed, Committed::Yes);
}

#[test]
fn s3_archive_restores_a_cluster_as_of_each_transaction() {
    let dir = TempDir::new().expect("create a directory");
    let mut archive = Archive { server: S3::start(), secret: None };
    let cluster = Builder::default().start();
    let source = format!("node:{}", cluster.nodes[1].peer);
    let path = |name: &str| dir.path().join(name).to_str().expect("a path in UTF-8").to_owned();
    let copy = path("copy.durus");
    let place = "s3://bucket/sites/one";
    let keep = ["-s", &source, "-d", &copy, "--archive", place];
    let restore = |archive: &Archive, name: &str, more: &[&str]| {
        let file = path(name);
        let from = format!("archive:{place}");
        let (done, told) = archive.replicate(&[&["-s", &from, "-d", &file][..], more].concat());
        assert!(done, "{told}");
        fs::read(&file).expect("read the restored file")
    };

    let mut states = Vec::new();
    for text in ["one", "two", "after the pack", "four"] {
        if text.starts_with("after") {
            cluster.ctl(&["pack", "--wait"]).done();
        }
        commit(&cluster, text);
        cluster.wait_level();
        let (done, told) = archive.replicate(&keep);
        assert!(done && told.contains(place), "{told}");
        let seq = check_file(Path::new(&copy)).tip().seq;
        states.push((seq, fs::read(&copy).expect("read the replica")));
    }
    let (_, last) = &states[3];
    assert!(restore(&archive, "back.durus", &[]) == *last);
    for (seq, state) in &states {
        let name = format!("at-{seq}.durus");
        let then = restore(&archive, &name, &["--at-seq", &seq.to_string()]);
        let (found, had) =
            (check(&then).expect("a valid file"), check(state).expect("a valid file"));
        assert_eq!(found.tip().seq, *seq);
        // If there was a pack afterwards, the restored file is the packed one, which begins with the same objects.
        assert!(then == *state || found.generation() > had.generation(), "seq {seq}");
    }

    archive.secret = Some("another one");
    let (done, told) = archive.replicate(&keep);
    assert!(!done && told.contains(place), "{told}");
    archive.secret = None;
    let (done, told) = archive.replicate(&["-s", "archive:s3://bucket/none", "-d", &path("x")]);
    assert!(!done && told.contains("--archive creates one"), "{told}");
    cluster.finish();
}
