//! Finds and stops the process that uses a directory. A stored process id might by now belong to another program.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use packmaster_server::enrolment::findable::connect;
use packmaster_server::enrolment::home::EnrolmentDirectory;
use packmaster_server::errln;
use rustix::process::{Pid, Signal, kill_process};

/// Time that a process gets to exit, as in the systemd units.
const STOP_TIMEOUT: Duration = Duration::from_secs(30);
const EXIT_POLL_INTERVAL: Duration = Duration::from_millis(20);

pub(super) fn pid_listening_at(address: &str) -> Option<Pid> {
    Some(rustix::net::sockopt::socket_peercred(connect(address).ok()?).ok()?.pid)
}

/// The directory from `serve` or `join` that has the `--config` of this node or proxy.
pub(crate) fn directory_of(pid: Pid) -> Option<EnrolmentDirectory> {
    let line = std::fs::read(format!("/proc/{pid}/cmdline")).ok()?;
    let mut words = line.split(|byte| *byte == 0);
    words.nth(1).filter(|command| matches!(*command, b"node" | b"proxy"))?;
    let mut words = words.skip_while(|word| !word.starts_with(b"--config"));
    let config = words.next()?.strip_prefix(b"--config=").or_else(|| words.next())?;
    let cwd = std::fs::read_link(format!("/proc/{pid}/cwd")).unwrap_or_default();
    let config = Some(cwd.join(OsStr::from_bytes(config))).filter(|path| path.is_absolute())?;
    let home = EnrolmentDirectory::new(config.parent()?).ok()?;
    let is_enrolled = home.has_metadata() || config.try_exists().is_err();
    (is_enrolled && config.file_name() == home.configuration().file_name()).then_some(home)
}

pub(crate) fn is_same_file(one: &Path, other: &Path) -> bool {
    let id = |path: &Path| path.metadata().ok().map(|file| (file.dev(), file.ino()));
    id(one).is_some() && id(one) == id(other)
}

/// Whether `pid` is a node that has locked the directory, or a node or proxy that uses its configuration. A node that
/// waits for its cluster has no lock yet.
fn is_using_directory(pid: Pid, home: &EnrolmentDirectory) -> bool {
    let line = std::fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default();
    let is_node = line.split(|byte| *byte == 0).nth(1) == Some(b"node");
    let is_lock = |entry: std::fs::DirEntry| {
        entry.path().read_link().is_ok_and(|target| target.ends_with("lock"))
            && is_same_file(&entry.path(), &home.path().join("lock"))
    };
    let files = || std::fs::read_dir(format!("/proc/{pid}/fd")).into_iter().flatten().flatten();
    directory_of(pid).is_some_and(|own| is_same_file(own.path(), home.path()))
        || is_node && files().any(is_lock)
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
