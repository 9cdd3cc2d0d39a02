//! Lets commands find the nodes on their host. A node from `serve` or `join` can have its directory anywhere, so it
//! also listens for `ctl` on an abstract Unix socket, which commands look up in /proc.

use std::collections::BTreeSet;
use std::os::unix::net::UnixStream;

use rustix::net::{self, AddressFamily, SocketAddrUnix, SocketFlags, SocketType};

const PREFIX: &str = "packmaster-node/";
/// Longest cluster or node name within a socket's name, so that the whole name fits into a socket address.
const NAME_PART_CHARS_MAX: usize = 38;

/// A node that runs on this host.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct LocalNode {
    pub cluster: String,
    /// The address of the node's socket, in the form that `--node` takes.
    pub address: String,
}

/// The abstract socket name for this process, without the leading @.
pub(crate) fn abstract_socket_name(cluster: &str, node: &str) -> String {
    let pid = std::process::id();
    format!("{PREFIX}{cluster:.NAME_PART_CHARS_MAX$}/{node:.NAME_PART_CHARS_MAX$}/{pid}")
}

pub fn list_nodes() -> BTreeSet<LocalNode> {
    let found =
        |address: String| Some(LocalNode { cluster: address.split('/').nth(1)?.into(), address });
    list_sockets(PREFIX).into_iter().filter_map(found).collect()
}

/// The addresses of this host's abstract sockets whose names begin with `prefix`.
pub fn list_sockets(prefix: &str) -> BTreeSet<String> {
    let all = std::fs::read("/proc/self/net/unix").unwrap_or_default();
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
