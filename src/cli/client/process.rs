//! Finds the process that uses a directory now, and stops it. A process id from earlier may belong to another program.

use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use packmaster_server::enrolment::home::Home;
use packmaster_server::errln;
use rustix::process::{Pid, Signal, kill_process};

/// As in the systemd units.
const STOP_WITHIN: Duration = Duration::from_secs(30);
const POLL: Duration = Duration::from_millis(20);

fn is_same_file(one: &Path, other: &Path) -> bool {
    let id = |path: &Path| path.metadata().ok().map(|file| (file.dev(), file.ino()));
    id(one).is_some() && id(one) == id(other)
}

/// Whether it is a node that has locked the directory, or a node or proxy with the configuration there. A node that
/// waits for its cluster has no lock yet.
fn uses(pid: Pid, home: &Home) -> bool {
    let process = Path::new("/proc").join(pid.as_raw_nonzero().to_string());
    let line = std::fs::read(process.join("cmdline")).unwrap_or_default();
    let words = Vec::from_iter(line.split(|byte| *byte == 0));
    let is_lock = |entry: std::fs::DirEntry| {
        entry.path().read_link().is_ok_and(|target| target.ends_with("lock"))
            && is_same_file(&entry.path(), &home.path().join("lock"))
    };
    match words[..] {
        [_, b"node" | b"proxy", b"--config", config, ..]
            if config.starts_with(b"/")
                && is_same_file(
                    Path::new(std::ffi::OsStr::from_bytes(config)),
                    &home.configuration(),
                ) =>
        {
            true
        }
        [_, b"node", ..] => {
            std::fs::read_dir(process.join("fd")).into_iter().flatten().flatten().any(is_lock)
        }
        _ => false,
    }
}

/// None also if this user may not look at the process.
pub(crate) fn find(home: &Home) -> Option<Pid> {
    let entries = std::fs::read_dir("/proc").ok()?.flatten();
    let mut all =
        entries.filter_map(|entry| Pid::from_raw(entry.file_name().to_str()?.parse().ok()?));
    all.find(|pid| uses(*pid, home))
}

/// Returns when the process has given up the directory; false if there was none. One that hangs is killed.
pub(crate) fn stop(home: &Home) -> Result<bool> {
    let Some(pid) = find(home) else { return Ok(false) };
    // Its arguments vanish before its files are closed.
    let status = Path::new("/proc").join(pid.as_raw_nonzero().to_string()).join("status");
    let has_ended = || match std::fs::read_to_string(&status) {
        Ok(text) => text.contains("\nState:\tZ") && text.contains("\nThreads:\t1\n"),
        Err(_) => true,
    };
    for signal in [Signal::TERM, Signal::KILL] {
        kill_process(pid, signal).context("cannot stop its process: use sudo")?;
        // It may have been suspended, or have ended already.
        let _ = kill_process(pid, Signal::CONT);
        let began = Instant::now();
        while began.elapsed() < STOP_WITHIN {
            if has_ended() {
                return Ok(true);
            }
            std::thread::sleep(POLL);
        }
        errln!("process {} has not ended within {} s", pid.as_raw_nonzero(), STOP_WITHIN.as_secs());
    }
    bail!("it cannot be killed, so it probably waits for a disk: see `dmesg`")
}
