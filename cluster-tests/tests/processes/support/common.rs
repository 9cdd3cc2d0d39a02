//! Small helpers that several test files share.

use std::fs;
use std::net::SocketAddr;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use cluster_tests::child::Limited;
use cluster_tests::client::Client;
use cluster_tests::cluster::Cluster;
use cluster_tests::status::Status;
use cluster_tests::stock;
use cluster_tests::wait::LIMIT;
use prost::Message;

#[track_caller]
pub fn connect(to: SocketAddr) -> Client {
    Client::connect(to).expect("connect")
}

/// Runs a script with stock Durus, and returns its trimmed output.
#[track_caller]
pub fn python(script: &str) -> String {
    python_within(script, LIMIT)
}

/// Like `python`, for work that takes long.
#[track_caller]
pub fn python_within(script: &str, limit: Duration) -> String {
    let output = Command::new(stock::python())
        .arg("-c")
        .arg(script)
        .output_within(limit)
        .expect("run Python");
    let (stdout, stderr) =
        (String::from_utf8_lossy(&output.stdout), String::from_utf8_lossy(&output.stderr));
    assert!(output.status.success(), "Python: {}\n{stdout}{stderr}\nin\n{script}", output.status);
    String::from_utf8(output.stdout).expect("text").trim().to_owned()
}

/// Runs a shell command in the cluster's directory, which contains `certs`, and returns its output.
#[track_caller]
pub fn typed(cluster: &Cluster, line: &str) -> String {
    cluster.type_line(&format!("cd {} && {line}", cluster.dir().display())).done().stdout
}

/// A message as peers send it, with its length first.
pub fn frame(message: &impl Message) -> Vec<u8> {
    let bytes = message.encode_to_vec();
    let len = u32::try_from(bytes.len()).expect("the message is small");
    [&len.to_be_bytes()[..], &bytes].concat()
}

/// The number of the cluster's generation, or 0 if the status has none.
pub fn generation(status: &Status) -> u64 {
    status.generation.as_ref().map_or(0, |generation| generation.number)
}

#[track_caller]
pub fn file_len(file: &Path) -> u64 {
    fs::metadata(file).expect("read the length of a file").len()
}
