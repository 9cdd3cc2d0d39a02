//! The nodes and directories on this host that `serve` or `join` has begun.

use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{SocketAddr, UnixStream};
use std::path::Path;
use std::time::Duration;

use anyhow::{Result, bail};
use packmaster_core::admin::model::Status;
use packmaster_core::admin::shell::quoted;
use packmaster_server::enrolment::findable;
use packmaster_server::enrolment::home::Home;
use rustix::process::{Pid, Signal, kill_process, test_kill_process};

use super::Client;

const TIMEOUT: Duration = Duration::from_secs(10);
const POLL: Duration = Duration::from_millis(20);

/// A node that runs, and answers this user.
pub(crate) struct Running {
    pub client: Client,
    pub status: Status,
    pub home: Home,
    pid: Pid,
}

/// To a path, or to an abstract name after an @.
pub(super) fn connect(address: &str) -> std::io::Result<UnixStream> {
    match address.strip_prefix('@') {
        Some(name) => UnixStream::connect_addr(&SocketAddr::from_abstract_name(name)?),
        None => UnixStream::connect(address),
    }
}

pub(crate) fn running() -> Vec<Running> {
    let ask = |address: String| {
        let pid = rustix::net::sockopt::socket_peercred(connect(&address).ok()?).ok()?.pid;
        let client = Client::new(vec![address], TIMEOUT);
        let status = client.status().ok()?;
        let home = Home::new(Path::new(status.own()?.data_dir.as_ref()?)).ok()?;
        Some(Running { client, status, home, pid })
    };
    findable::all().into_iter().filter_map(|node| ask(node.address)).collect()
}

pub(crate) fn running_in(home: &Home) -> Option<Running> {
    running()
        .into_iter()
        .find(|node| node.home.path().canonicalize().ok() == home.path().canonicalize().ok())
}

/// The directory that was `given`; or the only one that fits, in the working directory or else among the running nodes.
/// `option` is how it is given.
pub(crate) fn home(
    given: Option<&Path>,
    fits: impl Fn(&Home) -> bool,
    option: &str,
) -> Result<Home> {
    let is_home = |home: &Home| home.has_note() && home.configuration().exists() && fits(home);
    if let Some(directory) = given {
        let home = Home::new(directory)?;
        if !is_home(&home) {
            bail!(
                "{} is no directory that `packmaster serve` or `join` has made for this, or this user cannot read it",
                directory.display()
            );
        }
        return Ok(home);
    }
    let entries = std::fs::read_dir(".")?.flatten().map(|entry| entry.path()).chain([".".into()]);
    let mut found =
        Vec::from_iter(entries.filter_map(|path| Home::new(&path).ok()).filter(is_home));
    if found.is_empty() {
        found.extend(running().into_iter().map(|node| node.home).filter(is_home));
    }
    match &found[..] {
        [home] => Ok(home.clone()),
        [] => bail!(
            "nothing here was begun by `packmaster serve` or `join`: name its directory, as in {option}site.packmaster"
        ),
        several => bail!(
            "name one of these:{}",
            String::from_iter(
                several
                    .iter()
                    .map(|home| format!("\n  {option}{}", quoted(&home.path().to_string_lossy())))
            )
        ),
    }
}

impl Running {
    /// Returns when it has given up its directory.
    pub fn stop(&self) -> Result<()> {
        kill_process(self.pid, Signal::TERM)?;
        let disk = packmaster_server::disk::posix::PosixDisk::new(self.home.path());
        while disk.lock().is_err() && test_kill_process(self.pid).is_ok() {
            std::thread::sleep(POLL);
        }
        Ok(())
    }
}
