//! Lets commands find the nodes on their host. A node from `serve` or `join` can have its directory anywhere, so it
//! also listens for `ctl` on an abstract Unix socket, which commands look up in /proc.
//!
//! The name of such a socket has the device and inode of the directory. So a command can tell whose socket it is, even
//! if the process is frozen, hidden, or in a container where the same path means another directory.

use std::collections::BTreeSet;
use std::os::unix::fs::MetadataExt;
use std::os::unix::net::UnixStream;
use std::path::Path;

use nix::sys::socket::{getsockopt, sockopt};
use rustix::net::{self, AddressFamily, SocketAddrUnix, SocketFlags, SocketType};
use rustix::process::Pid;

use crate::procfs;

const PREFIX: &str = "packmaster-node/";
/// Longest names within a socket's name, so that the whole name fits into a socket address.
const CLUSTER_CHARS_MAX: usize = 38;
const NODE_CHARS_MAX: usize = 12;
/// No name of a cluster or a node has this.
const MARK_PREFIX: &str = "dir=";

/// A node that runs on this host.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct LocalNode {
    pub cluster: String,
    /// The address of the node's socket, in the form that `--node` takes.
    pub address: String,
}

/// The abstract socket name for this process, without the leading @.
pub(crate) fn abstract_socket_name(cluster: &str, node: &str, directory: &Path) -> String {
    format!(
        "{PREFIX}{cluster:.CLUSTER_CHARS_MAX$}/{node:.NODE_CHARS_MAX$}{}",
        name_suffix(directory)
    )
}

/// The end of the name of a socket of this process, which runs in `directory`.
pub(crate) fn name_suffix(directory: &Path) -> String {
    format!("/{}/{}", directory_mark(directory).unwrap_or_default(), std::process::id())
}

/// Identifies a directory while a process uses it. None if it is missing, or this user may not look for it.
pub fn directory_mark(directory: &Path) -> Option<String> {
    let directory = directory.metadata().ok()?;
    Some(format!("{MARK_PREFIX}{:x}.{:x}", directory.dev(), directory.ino()))
}

/// The [`directory_mark`] in an abstract address. The processes of 0.6.0 have none.
pub fn mark_in(address: &str) -> Option<&str> {
    address.strip_prefix('@')?.split('/').find(|part| part.starts_with(MARK_PREFIX))
}

/// The id that the process of an abstract address has in its own namespace.
pub fn pid_in(address: &str) -> Option<Pid> {
    Pid::from_raw(
        address.strip_prefix('@')?.rsplit_once('/')?.1.parse().ok().filter(|pid| *pid > 0)?,
    )
}

/// The process at the other end. None if it is outside this process's pid namespace.
pub fn peer_pid(stream: &UnixStream) -> Option<Pid> {
    // The kernel then reports 0, which rustix's call cannot return.
    Pid::from_raw(getsockopt(stream, sockopt::PeerCredentials).ok()?.pid())
}

pub fn list_nodes() -> BTreeSet<LocalNode> {
    let found =
        |address: String| Some(LocalNode { cluster: address.split('/').nth(1)?.into(), address });
    list_sockets(PREFIX).into_iter().filter_map(found).collect()
}

/// The addresses of this host's abstract sockets whose names begin with `prefix`.
pub fn list_sockets(prefix: &str) -> BTreeSet<String> {
    let all = procfs::unix_socket_table().unwrap_or_default();
    let all = String::from_utf8_lossy(&all);
    let names = all.lines().filter_map(|line| Some(line.rsplit_once(" @")?.1));
    names.filter(|name| name.starts_with(prefix)).map(|name| format!("@{name}")).collect()
}

/// Connects to a path, or to an abstract name after an `@`. The full queue of a frozen process is an error, not a wait.
pub fn connect(address: &str) -> std::io::Result<UnixStream> {
    let address = match address.strip_prefix('@') {
        Some(name) => SocketAddrUnix::new_abstract_name(name.as_bytes())?,
        None => SocketAddrUnix::new(address)?,
    };
    let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
    let stream = net::socket_with(AddressFamily::UNIX, SocketType::STREAM, flags, None)?;
    net::connect(&stream, &address)?;
    rustix::io::ioctl_fionbio(&stream, false)?;
    Ok(stream.into())
}
