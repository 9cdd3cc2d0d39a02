//! Relays between the nodes of a cluster that limit the rate of their connections or hold them back.
//!
//! With `Builder::lines`, every node reaches every other node through its own relay, which passes everything on, in
//! order. A node sends its messages on connections that it has opened itself. So each connection belongs to a directed
//! pair of nodes, and the rate of a pair applies to each of its connections. The other direction, which carries only
//! the answer to a hello, is never limited. If the other node refuses the connection, the relay resets its own. A
//! delay applies to both directions.

use std::collections::BTreeMap;
use std::io::{ErrorKind, Read, Write};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, mpsc};
use std::thread;
use std::time::{Duration, Instant};

/// Bytes that a relay passes on at a time.
const CHUNK_BYTES: usize = 16 << 10;
/// Approximate size of the kernel's buffer in front of a relay. It is small because a real line does not hold much
/// either.
const BUFFER_BYTES: usize = 64 << 10;
/// How often a waiting thread checks whether it should continue.
const LOOK: Duration = Duration::from_millis(5);

/// The line from one node to another.
#[derive(Default)]
struct Line {
    /// How long data takes in each direction.
    delay: Duration,
    /// Bytes per second on each connection; 0 means unlimited.
    rate: AtomicU64,
    stalled: AtomicBool,
    carried: AtomicU64,
    /// The first bytes on the newest connection: the greeting.
    greeting: Mutex<Vec<u8>>,
    /// What waits on each connection while the line is stalled, by the port of its sender.
    held: Mutex<BTreeMap<u16, Vec<u8>>>,
}

pub struct Lines {
    lines: BTreeMap<(usize, usize), Arc<Line>>,
    over: Arc<AtomicBool>,
}

/// The address at which `from` reaches `to` through the relay, and the address on which `to` listens.
pub struct Way {
    pub from: usize,
    pub to: usize,
    pub entrance: SocketAddr,
    pub exit: SocketAddr,
}

impl Lines {
    /// Starts a relay for each way. Data takes `delay` in each direction.
    ///
    /// # Panics
    /// If a relay cannot listen on its address.
    pub fn open(ways: &[Way], delay: Duration) -> Lines {
        let over = Arc::new(AtomicBool::new(false));
        let mut lines = BTreeMap::new();
        for way in ways {
            let line = Arc::new(Line { delay, ..Line::default() });
            let listener = TcpListener::bind(way.entrance)
                .unwrap_or_else(|e| panic!("listen on {} for a relay: {e}", way.entrance));
            rustix::net::sockopt::set_socket_recv_buffer_size(&listener, BUFFER_BYTES)
                .expect("a socket has this option");
            listener.set_nonblocking(true).expect("make a listener non-blocking");
            let (its, exit, end) = (line.clone(), way.exit, over.clone());
            thread::spawn(move || accept(&listener, exit, &its, &end));
            lines.insert((way.from, way.to), line);
        }
        Lines { lines, over }
    }

    fn line(&self, from: usize, to: usize) -> &Line {
        self.lines.get(&(from, to)).expect("two different nodes")
    }

    /// Limits what `from` sends to `to`, in bytes per second. `None` removes the limit.
    pub fn rate(&self, from: usize, to: usize, bytes_per_s: Option<u64>) {
        self.line(from, to).rate.store(bytes_per_s.unwrap_or(0), Ordering::Relaxed);
    }

    /// Sets the same limit between all nodes.
    pub fn rate_everywhere(&self, bytes_per_s: Option<u64>) {
        self.lines.keys().for_each(|(from, to)| self.rate(*from, *to, bytes_per_s));
    }

    /// Holds back everything that `from` sends to `to`, until `resume`.
    pub fn stall(&self, from: usize, to: usize) {
        let line = self.line(from, to);
        line.held.lock().expect("no thread panicked").clear();
        line.stalled.store(true, Ordering::Relaxed);
    }

    pub fn resume(&self, from: usize, to: usize) {
        self.line(from, to).stalled.store(false, Ordering::Relaxed);
    }

    /// Whether the stalled line holds these bytes back.
    pub fn holds(&self, from: usize, to: usize, bytes: &[u8]) -> bool {
        let held = self.line(from, to).held.lock().expect("no thread panicked");
        held.values().any(|held| held.windows(bytes.len()).any(|part| part == bytes))
    }

    /// The greeting on the newest connection from `from` to `to`, with its length field.
    pub fn greeting(&self, from: usize, to: usize) -> Vec<u8> {
        self.line(from, to).greeting.lock().expect("no thread panicked").clone()
    }

    /// The number of bytes that `from` has sent to `to`.
    pub fn carried(&self, from: usize, to: usize) -> u64 {
        self.line(from, to).carried.load(Ordering::Relaxed)
    }
}

impl Drop for Lines {
    fn drop(&mut self) {
        self.over.store(true, Ordering::Relaxed);
    }
}

fn accept(listener: &TcpListener, exit: SocketAddr, line: &Arc<Line>, over: &Arc<AtomicBool>) {
    while !over.load(Ordering::Relaxed) {
        match listener.accept() {
            Ok((near, _)) => {
                let (line, over) = (line.clone(), over.clone());
                thread::spawn(move || serve(near, exit, &line, &over));
            }
            Err(_) => thread::sleep(LOOK),
        }
    }
}

fn serve(near: TcpStream, exit: SocketAddr, line: &Arc<Line>, over: &Arc<AtomicBool>) {
    let _ = near.set_nonblocking(false);
    let Ok(far) = TcpStream::connect(exit) else {
        let _ = rustix::net::sockopt::set_socket_linger(&near, Some(Duration::ZERO));
        return;
    };
    let _ = (near.set_nodelay(true), far.set_nodelay(true));
    let (Ok(back), Ok(forth)) = (far.try_clone(), near.try_clone()) else { return };
    let end = over.clone();
    let delay = line.delay;
    thread::spawn(move || carry(back, Exit::new(forth, delay), None, &end));
    carry(near, Exit::new(far, delay), Some(line), over);
}

/// The end of a relay. It closes its connection when it is dropped, and all data has left.
enum Exit {
    Direct(TcpStream),
    /// A thread writes each chunk at its time, so that the delay does not limit the rate.
    Delayed(mpsc::Sender<(Instant, Vec<u8>)>, Duration),
}

impl Exit {
    fn new(to: TcpStream, delay: Duration) -> Exit {
        let mut direct = Exit::Direct(to);
        if delay.is_zero() {
            return direct;
        }
        let (queue, chunks) = mpsc::channel::<(Instant, Vec<u8>)>();
        thread::spawn(move || {
            chunks.iter().all(|(due, chunk)| {
                thread::sleep(due.saturating_duration_since(Instant::now()));
                direct.write(&chunk)
            })
        });
        Exit::Delayed(queue, delay)
    }

    /// Returns false if the connection is broken.
    fn write(&mut self, chunk: &[u8]) -> bool {
        match self {
            Exit::Direct(to) => to.write_all(chunk).is_ok(),
            Exit::Delayed(queue, delay) => {
                queue.send((Instant::now() + *delay, chunk.to_vec())).is_ok()
            }
        }
    }
}

impl Drop for Exit {
    fn drop(&mut self) {
        if let Exit::Direct(to) = self {
            let _ = to.shutdown(Shutdown::Both);
        }
    }
}

/// Copies data until one side closes.
fn carry(mut from: TcpStream, mut to: Exit, line: Option<&Line>, over: &AtomicBool) {
    let _ = from.set_read_timeout(Some(Duration::from_millis(100)));
    let mut buffer = vec![0; CHUNK_BYTES];
    let (mut free, mut first) = (Instant::now(), true);
    while !over.load(Ordering::Relaxed) {
        let len = match from.read(&mut buffer) {
            Ok(0) => break,
            Ok(len) => len,
            Err(e) if matches!(e.kind(), ErrorKind::WouldBlock | ErrorKind::TimedOut) => continue,
            // A read with a timeout is not restarted after a signal, such as the SIGCHLD of another test's process.
            Err(e) if e.kind() == ErrorKind::Interrupted => continue,
            Err(_) => break,
        };
        if let Some(line) = line {
            if std::mem::take(&mut first) {
                *line.greeting.lock().expect("no thread panicked") = buffer[..len].to_vec();
            }
            while line.stalled.load(Ordering::Relaxed) && !over.load(Ordering::Relaxed) {
                note_held(line, &from, &buffer[..len]);
                thread::sleep(LOOK);
            }
            let rate = line.rate.load(Ordering::Relaxed);
            if rate > 0 {
                free = free.max(Instant::now()) + Duration::from_secs_f64(len as f64 / rate as f64);
                thread::sleep(free.saturating_duration_since(Instant::now()));
            }
            line.carried.fetch_add(len as u64, Ordering::Relaxed);
        }
        if !to.write(&buffer[..len]) {
            break;
        }
    }
    let _ = from.shutdown(Shutdown::Both);
}

/// Notes the chunk that a stalled relay has read, and what waits behind it in the socket.
fn note_held(line: &Line, from: &TcpStream, chunk: &[u8]) {
    let Ok(sender) = from.peer_addr() else { return };
    let mut waiting = vec![0; 2 * BUFFER_BYTES];
    let flags = rustix::net::RecvFlags::PEEK | rustix::net::RecvFlags::DONTWAIT;
    let len = rustix::net::recv(from, &mut waiting[..], flags).map_or(0, |(len, _)| len);
    line.held
        .lock()
        .expect("no thread panicked")
        .insert(sender.port(), [chunk, &waiting[..len]].concat());
}
