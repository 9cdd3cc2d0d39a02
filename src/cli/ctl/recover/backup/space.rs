//! Stops a copy that does not fit, or would take the disk space that a node needs.
//!
//! On a file system that it shares with nodes, a copy leaves each of them the room for a pack. That is checked before
//! every write, since the nodes' files and those of other programs grow meanwhile. Elsewhere only the first write is
//! checked. A copy never makes space: older backups are removed only when the new one is complete.

use std::io::{self, ErrorKind, Write};
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::thread::sleep;
use std::time::{Duration, Instant};

use packmaster_core::admin::listings::generations::GenerationListing;
use packmaster_core::admin::model::{DiskStatus, NodeStatus, Status};
use packmaster_core::datadir::identity;
use packmaster_core::delays::FREE_SPACE_EVERY_MS;
use packmaster_core::disk_space::{needed_for_base, reserve_bytes_for_commits};
use packmaster_core::types::bytes_text;
use packmaster_proto::admin::Generations;
use packmaster_proto::admin::admin_request::Verb;
use packmaster_server::disk::free_space::available_bytes;
use packmaster_server::procfs;
use packmaster_server::system::parent;
use rustix::fs::{FallocateFlags, FileType, fallocate, fstat, fstatvfs, statvfs};

use crate::client::Client;
use crate::client::host::processes_and_services;

/// How often the nodes are asked again what they need, and how long one that hangs may hold up the copy.
const ASK_INTERVAL: Duration = Duration::from_secs(5);
const ASK_TIMEOUT: Duration = Duration::from_secs(3);
/// After this time, the status has a new measurement of a node's free space.
const MEASUREMENT_DELAY: Duration = Duration::from_millis(2 * FREE_SPACE_EVERY_MS);

/// Writes a copy while there is space for all of it. Otherwise a write fails with `StorageFull` and the sizes.
pub(super) struct SpaceGuard<'a, W> {
    out: &'a mut W,
    /// The length of the copy; 0 if it is not known.
    len: u64,
    written_bytes: u64,
    neighbours: Vec<Neighbour>,
    asked_at: Instant,
}

/// A node on the file system of the copy.
struct Neighbour {
    /// Reaches the node's cluster.
    client: Client,
    name: String,
    data_dir: String,
    disk: DiskStatus,
    older_file_bytes: u64,
}

impl<'a, W: Write + AsFd> SpaceGuard<'a, W> {
    pub fn new(client: &Client, out: &'a mut W, len: u64) -> Self {
        let neighbours = find_neighbours(client, out.as_fd());
        SpaceGuard { out, len, written_bytes: 0, neighbours, asked_at: Instant::now() }
    }

    pub fn write_all(&mut self, bytes: &[u8]) -> io::Result<()> {
        let count = bytes.len() as u64;
        if self.written_bytes == 0 || !self.neighbours.is_empty() {
            self.check_space(self.len.max(self.written_bytes + count))?;
        }
        if !self.neighbours.is_empty() {
            // Without this, XFS would set aside as much again as the file has, which the nodes would lack meanwhile.
            let _ = fallocate(&self.out, FallocateFlags::KEEP_SIZE, self.written_bytes, count);
        }
        self.written_bytes += count;
        self.out.write_all(bytes)
    }

    fn check_space(&mut self, len: u64) -> io::Result<()> {
        if self.asked_at.elapsed() >= ASK_INTERVAL {
            self.neighbours.iter_mut().for_each(Neighbour::ask_again);
            self.asked_at = Instant::now();
        }
        let Some(free) = free_bytes(self.out.as_fd()) else { return Ok(()) };
        let free = free.saturating_add(self.written_bytes);
        let kept = self.neighbours.iter().map(Neighbour::needed_bytes).fold(0, u64::saturating_add);
        if free >= len.saturating_add(kept) {
            return Ok(());
        }
        let file = procfs::path_of_open_file(self.out.as_fd()).unwrap_or_default();
        let mut why = format!(
            "the copy needs {}{}, but {} has {} free",
            if self.len == 0 { "at least " } else { "" },
            bytes_text(len),
            parent(&file).display(),
            bytes_text(free)
        );
        if !self.neighbours.is_empty() {
            let names = Vec::from_iter(self.neighbours.iter().map(|node| node.name.as_str()));
            why += &format!(
                ", of which {} must stay free for a pack on {}",
                bytes_text(kept),
                names.join(", ")
            );
        }
        Err(io::Error::new(ErrorKind::StorageFull, why))
    }
}

impl Neighbour {
    /// The free space that the node needs. It releases its older files for a pack, so those count as room. But it would
    /// also release them for commits, and a copy must not make it do that.
    fn needed_bytes(&self) -> u64 {
        let DiskStatus { file_bytes, garbage_bytes, .. } = self.disk;
        let for_pack = needed_for_base(file_bytes.saturating_sub(garbage_bytes));
        if self.older_file_bytes == 0 {
            return for_pack;
        }
        for_pack.saturating_sub(self.older_file_bytes).max(reserve_bytes_for_commits(file_bytes))
    }

    /// Without an answer, the previous sizes stay.
    fn ask_again(&mut self) {
        let Ok(status) = self.client.status() else { return };
        self.disk = status.node(&self.name).map_or(self.disk, |node| node.disk);
        self.ask_for_older_files();
    }

    fn ask_for_older_files(&mut self) {
        let listing = self.client.read::<GenerationListing>(Verb::Generations(Generations {}));
        let Ok(listing) = listing else { return };
        let own = listing.nodes.iter().filter(|node| node.name == self.name);
        let older = own.flat_map(|node| node.generations.iter().rev().skip(1));
        self.older_file_bytes = older.map(|file| file.bytes).fold(0, u64::saturating_add);
    }
}

/// The nodes that share their free space with `file`: of the cluster of `client`, and of any other on this host that
/// answers this user.
fn find_neighbours(client: &Client, file: BorrowedFd<'_>) -> Vec<Neighbour> {
    let mut found = Vec::<Neighbour>::new();
    if free_bytes(file).is_none() {
        return found;
    }
    let mut add = |client: &Client, node: &NodeStatus, is_local: bool| {
        let Some(data_dir) = node.data_dir.clone() else { return };
        // Members on other hosts may have the same path, so the nodes that answer on this host come first.
        if found.iter().any(|known| known.data_dir == data_dir) {
            return;
        }
        let (client, name) = (client.within(ASK_TIMEOUT), node.name.clone());
        let mut node = Neighbour { client, name, data_dir, disk: node.disk, older_file_bytes: 0 };
        let is_neighbour = match Path::new(&node.data_dir).join(identity::NAME).metadata() {
            Ok(identity) => is_same_space(file, &node.data_dir, identity.dev()),
            Err(error) if is_local || error.kind() == ErrorKind::PermissionDenied => {
                reports_same_space(file, &mut node)
            }
            Err(_) => false,
        };
        if is_neighbour {
            node.ask_for_older_files();
            found.push(node);
        }
    };
    for socket in processes_and_services().into_iter().filter_map(|entry| entry.socket) {
        let local = Client::new(vec![socket.clone()], ASK_TIMEOUT);
        if let Some(node) = local.status_of_node(&socket).as_ref().ok().and_then(Status::own_node) {
            add(&local, node, true);
        }
    }
    if let Ok(status) = client.status() {
        status.own_node().inspect(|node| add(client, node, client.asks_only_this_host()));
        status.nodes.iter().for_each(|node| add(client, node, false));
    }
    found
}

/// Subvolumes, datasets and overlays share their space, although each has a device number of its own.
fn is_same_space(file: BorrowedFd<'_>, data_dir: &str, device: u64) -> bool {
    fstat(file).is_ok_and(|stat| stat.st_dev == device)
        || has_free_bytes(file, 0, || statvfs(data_dir).ok().as_ref().map(available_bytes))
}

/// For a node whose directory this process cannot see, as in the sandbox of the packages' nightly backup.
fn reports_same_space(file: BorrowedFd<'_>, node: &mut Neighbour) -> bool {
    // The node measures at another moment, and other programs write meanwhile.
    let tolerance = free_bytes(file).unwrap_or(0) / 8;
    has_free_bytes(file, tolerance, || {
        sleep(MEASUREMENT_DELAY);
        node.ask_again();
        Some(node.disk.free_bytes)
    })
}

/// Whether `measure` finds a free space between those of `file` before and after it.
fn has_free_bytes(
    file: BorrowedFd<'_>,
    tolerance: u64,
    measure: impl FnOnce() -> Option<u64>,
) -> bool {
    let (Some(before), Some(other), Some(after)) = (free_bytes(file), measure(), free_bytes(file))
    else {
        return false;
    };
    other.abs_diff(other.clamp(before.min(after), before.max(after))) <= tolerance
}

/// `None` for a pipe or a device, and for a share that does not tell its size.
fn free_bytes(file: BorrowedFd<'_>) -> Option<u64> {
    let is_file = FileType::from_raw_mode(fstat(file).ok()?.st_mode).is_file();
    fstatvfs(file).ok().filter(|disk| is_file && disk.f_blocks > 0).as_ref().map(available_bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_copy_stops_when_the_space_becomes_short_after_its_first_write() {
        let mut file = tempfile::tempfile().unwrap();
        let node = Neighbour {
            client: Client::new(Vec::new(), ASK_TIMEOUT),
            name: "n1".into(),
            data_dir: String::new(),
            disk: DiskStatus::default(),
            older_file_bytes: 0,
        };
        let (neighbours, asked_at) = (vec![node], Instant::now());
        let mut guard =
            SpaceGuard { out: &mut file, len: 2, written_bytes: 0, neighbours, asked_at };
        guard.write_all(b"a").unwrap();
        guard.neighbours[0].disk.file_bytes = u64::MAX;
        assert_eq!(guard.write_all(b"b").unwrap_err().kind(), ErrorKind::StorageFull);
        assert_eq!(file.metadata().unwrap().len(), 1);
    }
}
