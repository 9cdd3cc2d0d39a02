//! Runs the workloads of `cluster-tests/python` with unmodified stock Durus clients.
//!
//! A workload writes one line of JSON to standard output when it is done, and messages to standard error. A workload
//! without an end of its own stops when its standard input is closed. So none outlives the test that started it.

use std::fs::File;
use std::io::{Read, Seek, SeekFrom};
use std::path::PathBuf;
use std::process::Stdio;
use std::time::Duration;

use serde_json::Value;

use crate::child::{Limited, Running};
use crate::cluster::command_on;
use crate::stock;
use crate::wait::LIMIT;

/// A running workload.
pub struct Workload {
    script: String,
    child: Running,
    stdout: File,
    stderr: File,
}

impl Workload {
    /// Starts `cluster-tests/python/SCRIPT` with the Python that has stock Durus.
    pub fn start(script: &str, args: &[&str]) -> Workload {
        Workload::start_on(&[], script, args)
    }

    /// Starts it on another host. `host` has the first words of the command.
    pub fn start_on(host: &[String], script: &str, args: &[&str]) -> Workload {
        let stdout = tempfile::tempfile().expect("make a file for the output");
        let stderr = tempfile::tempfile().expect("make a file for the messages");
        let mut command = command_on(host, &stock::python());
        command
            .arg("-B")
            .arg(directory().join(script))
            .args(args)
            .env("DURUS_SOURCE", stock::source())
            .env("PYTHONUNBUFFERED", "1")
            .stdin(Stdio::piped())
            .stdout(stdout.try_clone().expect("share a file"))
            .stderr(stderr.try_clone().expect("share a file"));
        let child = Running::start(&mut command);
        Workload { script: script.to_string(), child, stdout, stderr }
    }

    /// Tells the workload to stop, waits until it has ended, and returns the JSON that it printed.
    #[track_caller]
    pub fn finish(self) -> Value {
        self.finish_within(LIMIT)
    }

    /// Like `finish`, for work that takes long.
    #[track_caller]
    pub fn finish_within(mut self, limit: Duration) -> Value {
        let ended = self.child.status_within(limit);
        let (said, talk) = (text(&self.stdout), text(&self.stderr));
        let status = ended.unwrap_or_else(|error| panic!("{error}:\n{said}{talk}"));
        assert!(status.success(), "{} ended with {status}:\n{said}{talk}", self.script);
        let last = said.lines().last().unwrap_or_default();
        serde_json::from_str(last)
            .unwrap_or_else(|e| panic!("{} did not print JSON ({e}):\n{said}{talk}", self.script))
    }

    pub fn has_ended(&mut self) -> bool {
        self.child.try_wait().expect("query the Python process").is_some()
    }

    /// Fails if the workload has ended by itself.
    #[track_caller]
    pub fn check_running(&mut self) {
        if let Some(status) = self.child.try_wait().expect("query the Python process") {
            panic!("{} ended with {status}:\n{}", self.script, text(&self.stderr));
        }
    }
}

/// Runs a workload that ends by itself.
#[track_caller]
pub fn run(script: &str, args: &[&str]) -> Value {
    run_within(script, args, LIMIT)
}

/// Like `run`, for work that takes long.
#[track_caller]
pub fn run_within(script: &str, args: &[&str], limit: Duration) -> Value {
    Workload::start(script, args).finish_within(limit)
}

fn directory() -> PathBuf {
    stock::workspace().join("cluster-tests/python")
}

fn text(mut file: &File) -> String {
    let mut bytes = Vec::new();
    let read = file.seek(SeekFrom::Start(0)).and_then(|_| file.read_to_end(&mut bytes));
    read.expect("read the output of Python");
    String::from_utf8_lossy_owned(bytes)
}
