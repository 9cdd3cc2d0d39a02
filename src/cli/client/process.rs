//! Finds and stops the process that uses a directory. A stored process id might by now belong to another program.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use packmaster_server::enrolment::home::EnrolmentDirectory;
use packmaster_server::errln;
use rustix::process::{Pid, Signal, kill_process};

/// Time that a process gets to exit, as in the systemd units.
const STOP_TIMEOUT: Duration = Duration::from_secs(30);
const EXIT_POLL_INTERVAL: Duration = Duration::from_millis(20);

fn is_same_file(one: &Path, other: &Path) -> bool {
    let id = |path: &Path| path.metadata().ok().map(|file| (file.dev(), file.ino()));
    id(one).is_some() && id(one) == id(other)
}

/// Whether `pid` is a node that has locked the directory, or a node or proxy that uses its configuration. A node that
/// waits for its cluster has no lock yet.
fn is_using_directory(pid: Pid, home: &EnrolmentDirectory) -> bool {
    let process = Path::new("/proc").join(pid.as_raw_nonzero().to_string());
    let line = std::fs::read(process.join("cmdline")).unwrap_or_default();
    let words = Vec::from_iter(line.split(|byte| *byte == 0));
    let is_lock = |entry: std::fs::DirEntry| {
        entry.path().read_link().is_ok_and(|target| target.ends_with("lock"))
            && is_same_file(&entry.path(), &home.path().join("lock"))
    };
    let is_own_config = |path: &[u8]| {
        path.starts_with(b"/")
            && is_same_file(Path::new(OsStr::from_bytes(path)), &home.configuration())
    };
    match words[..] {
        [_, b"node" | b"proxy", b"--config", config, ..] if is_own_config(config) => true,
        [_, b"node", ..] => {
            std::fs::read_dir(process.join("fd")).into_iter().flatten().flatten().any(is_lock)
        }
        _ => false,
    }
}

/// The process that uses `home`. `None` if there is none, or this user may not inspect it.
pub(crate) fn find_pid_using(home: &EnrolmentDirectory) -> Option<Pid> {
    let entries = std::fs::read_dir("/proc").ok()?.flatten();
    let mut all =
        entries.filter_map(|entry| Pid::from_raw(entry.file_name().to_str()?.parse().ok()?));
    all.find(|pid| is_using_directory(*pid, home))
}

/// Stops the process that uses `home`, kills it if it hangs, and waits for its exit.
/// Returns false if there is no such process, or this user may not inspect it.
pub(crate) fn stop_process_using(home: &EnrolmentDirectory) -> Result<bool> {
    let Some(pid) = find_pid_using(home) else { return Ok(false) };
    // A process's arguments vanish before its files are closed.
    let status = Path::new("/proc").join(pid.as_raw_nonzero().to_string()).join("status");
    let has_ended = || match std::fs::read_to_string(&status) {
        Ok(text) => text.contains("\nState:\tZ") && text.contains("\nThreads:\t1\n"),
        Err(_) => true,
    };
    for signal in [Signal::TERM, Signal::KILL] {
        kill_process(pid, signal).context("cannot stop its process: use sudo")?;
        // The process may be suspended, or have exited already.
        let _ = kill_process(pid, Signal::CONT);
        let began = Instant::now();
        while began.elapsed() < STOP_TIMEOUT {
            if has_ended() {
                return Ok(true);
            }
            std::thread::sleep(EXIT_POLL_INTERVAL);
        }
        let limit_s = STOP_TIMEOUT.as_secs();
        errln!("process {} has not exited within {limit_s} s", pid.as_raw_nonzero());
    }
    bail!("it cannot be killed, so it probably waits for a disk: see `dmesg`")
}
