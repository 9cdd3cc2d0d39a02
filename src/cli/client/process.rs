//! Finds and stops the process that uses a directory.
//!
//! A pid, a socket's name and a path from /proc are only hints: they may come from a container, and the directory at a
//! path may have been exchanged. A process belongs to a directory if it listens on the socket in that directory, or on
//! one with that directory's mark (`findable`). Processes of 0.6.0 have no mark, and are checked through /proc.

use std::ffi::OsStr;
use std::io::ErrorKind;
use std::os::unix::ffi::OsStrExt;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use packmaster_server::enrolment::findable::{self, directory_mark, mark_in};
use packmaster_server::enrolment::home::EnrolmentDirectory;
use packmaster_server::enrolment::records::Records;
use packmaster_server::errln;
use packmaster_server::procfs;
use packmaster_server::proxy::STATUS_SOCKET_PREFIX;
use packmaster_server::security::Role;
use packmaster_server::system::is_same_file;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::process::{Pid, PidfdFlags, Signal, kill_process, pidfd_open, test_kill_process};

/// Time that a process gets to exit, as in the systemd units.
const STOP_TIMEOUT: Duration = Duration::from_secs(30);
const EXIT_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// A socket on which a node or proxy listens.
#[derive(Clone, Debug)]
pub(crate) struct Listener {
    pub address: String,
    /// None if the process is outside this pid namespace, or has been frozen for so long that its queue is full.
    pub pid: Option<Pid>,
}

impl Listener {
    pub fn at(address: String) -> Option<Listener> {
        match findable::connect(&address) {
            Ok(stream) => Some(Listener { pid: findable::peer_pid(&stream), address }),
            Err(error) => {
                (error.kind() == ErrorKind::WouldBlock).then_some(Listener { address, pid: None })
            }
        }
    }

    /// The directory's own node. A copy of a socket's file leads nowhere, but `cp -l` makes a link that does.
    pub fn inside(home: &EnrolmentDirectory) -> Option<Listener> {
        Listener::at(socket_inside(home)?)
    }

    pub fn has_mark_of(&self, home: &EnrolmentDirectory) -> bool {
        mark_in(&self.address)
            .is_some_and(|mark| Some(mark) == directory_mark(home.path()).as_deref())
    }

    /// Whether the path that the process names as its directory means the same directory for this command.
    pub fn confirms(&self, hint: &EnrolmentDirectory) -> bool {
        if self.has_mark_of(hint) {
            return true;
        }
        // A directory that cannot be entered disproves nothing: a sandbox may have put it over the real one.
        if mark_in(&self.address).is_some() && hint.path().join(".").exists() {
            return false;
        }
        let Some(pid) = self.pid else { return false };
        let shares_pids = || {
            findable::pid_in(&self.address).map_or_else(|| !is_in_container(pid), |own| own == pid)
        };
        sees_same_directory(pid, hint).unwrap_or_else(shares_pids)
    }
}

/// None if that is a hard link to the socket of the directory's original.
pub(super) fn socket_inside(home: &EnrolmentDirectory) -> Option<String> {
    let socket = |home: &EnrolmentDirectory| home.path().join("ctl.sock");
    let is_link = Records::read(home)
        .former_place
        .is_some_and(|former| is_same_file(&socket(home), &socket(&former)));
    (!is_link).then(|| socket(home).display().to_string())
}

/// The nodes of `serve` and `join`, and the proxies, that share this network.
pub(super) fn listeners() -> impl Iterator<Item = (Role, Listener)> {
    let nodes = findable::list_nodes().into_iter().map(|node| (Role::Node, node.address));
    let proxies = findable::list_sockets(STATUS_SOCKET_PREFIX)
        .into_iter()
        .map(|address| (Role::Proxy, address));
    nodes.chain(proxies).filter_map(|(role, address)| Some((role, Listener::at(address)?)))
}

/// The path from `serve` or `join` that has the `--config` of this node or proxy.
pub(crate) fn directory_of(pid: Pid) -> Option<EnrolmentDirectory> {
    let line = procfs::command_line(pid)?;
    let mut words = line.split(|byte| *byte == 0);
    words.nth(1).filter(|command| matches!(*command, b"node" | b"proxy"))?;
    let mut words = words.skip_while(|word| !word.starts_with(b"--config"));
    let config = words.next()?.strip_prefix(b"--config=").or_else(|| words.next())?;
    let cwd = procfs::working_directory(pid).unwrap_or_default();
    let config = Some(cwd.join(OsStr::from_bytes(config))).filter(|path| path.is_absolute())?;
    let home = EnrolmentDirectory::new(config.parent()?).ok()?;
    let is_enrolled = home.has_metadata() || config.try_exists().is_err();
    (is_enrolled && config.file_name() == home.configuration().file_name()).then_some(home)
}

/// The nodes that were started at the path of `home`, and run in another directory than the one that is there now.
pub(super) fn started_at_path_of(home: &EnrolmentDirectory) -> impl Iterator<Item = Listener> {
    let nodes = listeners().filter(|(role, _)| *role == Role::Node).map(|(_, listener)| listener);
    nodes.filter(|listener| {
        let hint = listener.pid.and_then(directory_of);
        hint.is_some_and(|hint| hint.path() == home.path()) && !listener.has_mark_of(home)
    })
}

/// The lock of a data directory, if the process is a node that has one open, and this user may see that.
fn open_lock(pid: Pid) -> Option<PathBuf> {
    let line = procfs::command_line(pid)?;
    line.split(|byte| *byte == 0).nth(1).filter(|command| *command == b"node")?;
    procfs::open_file_links(pid)
        .find(|file| file.read_link().is_ok_and(|target| target.ends_with("lock")))
}

/// None if this user cannot tell. Only root can look into a process that holds a key.
fn sees_same_directory(pid: Pid, home: &EnrolmentDirectory) -> Option<bool> {
    let root = Some(procfs::root_link(pid)).filter(|root| root.exists() && home.path().exists())?;
    Some(match open_lock(pid) {
        Some(lock) => is_same_file(&lock, &home.path().join("lock")),
        None => is_same_file(&root.join(home.path().strip_prefix("/").ok()?), home.path()),
    })
}

fn is_in_container(pid: Pid) -> bool {
    let status = procfs::status(pid).unwrap_or_default();
    status.lines().any(|line| line.starts_with("NSpid:") && line.matches('\t').count() > 1)
}

/// The process that uses `home`. `None` does not prove that there is none: it may be out of this user's sight.
pub(crate) fn find_pid_using(home: &EnrolmentDirectory) -> Option<Pid> {
    let marked = listeners()
        .map(|(_, listener)| listener)
        .filter(|listener| mark_in(&listener.address).is_some());
    let (own, others): (Vec<_>, Vec<_>) = marked.partition(|listener| listener.has_mark_of(home));
    if let Some(pid) =
        Listener::inside(home).into_iter().chain(own).find_map(|listener| listener.pid)
    {
        return Some(pid);
    }
    // The sockets of a process of 0.6.0, of one in another network, and of one with a full queue tell nothing.
    let is_using = |pid: &Pid| match open_lock(*pid) {
        Some(lock) => is_same_file(&lock, &home.path().join("lock")),
        None => directory_of(*pid).is_some_and(|hint| {
            hint.is_same(home)
                && sees_same_directory(*pid, &hint).unwrap_or_else(|| !is_in_container(*pid))
        }),
    };
    procfs::pids().filter(|pid| others.iter().all(|other| other.pid != Some(*pid))).find(is_using)
}

/// Stops the process that uses `home`, kills it if it hangs, and waits for its exit. Returns false if none is found.
pub(crate) fn stop_process_using(home: &EnrolmentDirectory) -> Result<bool> {
    let Some(pid) = find_pid_using(home) else { return Ok(false) };
    // With `hidepid`, /proc does not show the process. Kernels before 5.3 have no such handles.
    let handle = pidfd_open(pid, PidfdFlags::empty());
    let has_ended = || match &handle {
        Ok(handle) => {
            poll(&mut [PollFd::new(handle, PollFlags::IN)], Some(&Timespec::default())) == Ok(1)
        }
        Err(_) => test_kill_process(pid).is_err() || is_zombie(pid),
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

fn is_zombie(pid: Pid) -> bool {
    procfs::status(pid)
        .is_some_and(|text| text.contains("\nState:\tZ") && text.contains("\nThreads:\t1\n"))
}
