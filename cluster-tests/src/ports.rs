//! Blocks of ports on 127.0.0.1 that no other test on this machine uses at the same time.
//!
//! An abstract Unix socket reserves a block, so tests of different users, worktrees and processes do not collide. All
//! blocks lie below the range from which the kernel takes ports for outgoing connections. So no client's own port can
//! occupy the port of a node that is about to restart.

use std::net::{Ipv4Addr, SocketAddrV4};
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::sync::atomic::{AtomicU32, Ordering};

use rustix::net::{AddressFamily, SocketFlags, SocketType, bind, socket_with, sockopt};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

/// Ports in one block.
pub const BLOCK: u16 = 32;
const FIRST: u16 = 12_000;
const BLOCKS: u16 = 600;

/// A reserved block, which is released when dropped.
pub struct Ports {
    first: u16,
    _lock: PortLock,
}

impl Ports {
    /// Reserves a block whose ports are all free.
    ///
    /// # Panics
    /// If there is none.
    pub fn reserve() -> Ports {
        // A block rests after its use, so that a late client of one test does not reach a node of the next.
        static RESERVED: AtomicU32 = AtomicU32::new(0);
        let nth = std::process::id() + RESERVED.fetch_add(1, Ordering::Relaxed);
        let start = (nth % u32::from(BLOCKS)) as u16;
        for block in (0..BLOCKS).map(|i| (start + i) % BLOCKS) {
            let first = FIRST + block * BLOCK;
            if let Some(lock) = PortLock::take(first)
                && (first..first + BLOCK).all(is_free)
            {
                return Ports { first, _lock: lock };
            }
        }
        panic!("no free block of {BLOCK} ports between {FIRST} and {}", FIRST + BLOCKS * BLOCK);
    }

    /// Port number `index` of the block.
    pub fn port(&self, index: u16) -> u16 {
        assert!(index < BLOCK, "a block has {BLOCK} ports, so there is no port {index}");
        self.first + index
    }
}

/// Keeps other tests from the ports that begin at one number, until it is dropped.
pub struct PortLock {
    _socket: UnixDatagram,
}

impl PortLock {
    /// None if another test has the lock. A lock file would outlive its process, and shut out other users.
    pub fn take(first: u16) -> Option<PortLock> {
        let name = SocketAddr::from_abstract_name(format!("cluster-tests-ports-{first}"));
        let socket = UnixDatagram::bind_addr(&name.expect("the name is short")).ok()?;
        Some(PortLock { _socket: socket })
    }
}

/// Whether a server could listen on this port of 127.0.0.1.
///
/// The probe does not listen itself. A process that another test is starting has a copy of its socket for a moment,
/// which would then keep the server out.
pub fn is_free(port: u16) -> bool {
    let socket = socket_with(AddressFamily::INET, SocketType::STREAM, SocketFlags::CLOEXEC, None);
    let socket = socket.expect("create a socket");
    sockopt::set_socket_reuseaddr(&socket, true).expect("a socket has this option");
    bind(&socket, &SocketAddrV4::new(Ipv4Addr::LOCALHOST, port)).is_ok()
}

/// Raises the limit of open files, which all tests of this process share, as far as possible.
///
/// # Panics
/// If that leaves no room for this many connections beside the other tests.
pub fn allow_connections(count: usize) {
    const OTHER_FILES: u64 = 1000;
    let limit = getrlimit(Resource::Nofile);
    let is_enough = limit.maximum.is_none_or(|most| most > count as u64 + OTHER_FILES);
    assert!(is_enough, "this test needs more open files than {limit:?}");
    setrlimit(Resource::Nofile, Rlimit { current: limit.maximum, ..limit })
        .expect("raise the limit of open files");
}
