//! A small blocking Durus client: for benches, where pauses of Python would be measured too, and for tests that send
//! what no stock client sends.

use std::io::{self, ErrorKind, Read, Write};
use std::net::{Shutdown, SocketAddr, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use crate::wait::LIMIT;

/// The protocol version that client and server exchange with the command V.
pub const PROTOCOL: [u8; 4] = [0, 0, 0, 1];
/// Half of the default `limits.wait_max`, after which a server closes the connection of a waiting client anyway.
const BEFORE_WAIT_MAX: Duration = Duration::from_secs(30);
const RECORD_BYTES_MAX: u32 = 64 << 20;

/// The answer to a load.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Loaded {
    Record(Vec<u8>),
    NoSuchObject,
    Invalid,
}

/// The answer to a commit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Committed {
    Yes,
    Conflict,
}

pub struct Client {
    stream: TcpStream,
}

impl Client {
    /// Connects and exchanges versions.
    pub fn connect(to: SocketAddr) -> io::Result<Client> {
        let mut client = Client::connect_silent(to)?;
        client.send(&[b"V", &PROTOCOL[..]].concat())?;
        let theirs: [u8; 4] = client.receive()?;
        if theirs != PROTOCOL {
            return Err(broken(format!("the server has protocol version {theirs:?}")));
        }
        Ok(client)
    }

    /// Connects without sending anything.
    pub fn connect_silent(to: SocketAddr) -> io::Result<Client> {
        let stream = connect_tcp(to)?;
        stream.set_nodelay(true)?;
        Ok(Client { stream })
    }

    pub fn send(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.stream.write_all(bytes)
    }

    /// The client's own address.
    pub fn address(&self) -> SocketAddr {
        self.stream.local_addr().expect("a connected socket has an address")
    }

    /// Closes the connection at once. Dropping it may not: a process that another test is starting holds a copy of
    /// every socket until its exec.
    pub fn close(self) {
        self.stream.shutdown(Shutdown::Both).expect("shut a connection down");
    }

    /// Closes the connection with a reset, as if the client had crashed. Data on its way to the client is answered with
    /// a reset too.
    pub fn reset(self) {
        rustix::net::sockopt::set_socket_linger(&self.stream, Some(Duration::ZERO))
            .expect("a socket has this option");
    }

    pub fn receive<const N: usize>(&mut self) -> io::Result<[u8; N]> {
        let mut bytes = [0; N];
        self.stream.read_exact(&mut bytes)?;
        Ok(bytes)
    }

    fn receive_vec(&mut self, len: usize) -> io::Result<Vec<u8>> {
        let mut bytes = vec![0; len];
        self.stream.read_exact(&mut bytes)?;
        Ok(bytes)
    }

    /// Whether the server closes or resets this connection before it would give up on any client that waits.
    pub fn is_closed_soon(&mut self) -> bool {
        self.is_closed_within(BEFORE_WAIT_MAX)
    }

    /// Waits until the server has closed or reset this connection. Returns false if that takes longer than `patience`.
    pub fn is_closed_within(&mut self, patience: Duration) -> bool {
        self.stream.set_read_timeout(Some(patience)).expect("a timeout that is not zero");
        let mut buffer = [0; 4096];
        loop {
            match self.stream.read(&mut buffer) {
                Ok(0) => return true,
                Ok(_) => {}
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                Err(error) => {
                    return !matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::TimedOut);
                }
            }
        }
    }

    pub fn new_oids(&mut self, count: u8) -> io::Result<Vec<u64>> {
        self.send(&[b'M', count])?;
        (0..count).map(|_| Ok(u64::from_be_bytes(self.receive()?))).collect()
    }

    pub fn load(&mut self, oid: u64) -> io::Result<Loaded> {
        self.send(&[b"L", &oid.to_be_bytes()[..]].concat())?;
        self.loaded()
    }

    /// Loads several objects with one command. All must exist: like a stock client, this one stops reading at the first
    /// that does not.
    pub fn load_all(&mut self, oids: &[u64]) -> io::Result<Vec<Vec<u8>>> {
        let count = u32::try_from(oids.len()).expect("few objects");
        let bytes = oids.iter().flat_map(|oid| oid.to_be_bytes()).collect::<Vec<u8>>();
        self.send(&[b"B", &count.to_be_bytes()[..], &bytes].concat())?;
        let one = |oid: &u64| match self.loaded()? {
            Loaded::Record(record) => Ok(record),
            other => Err(broken(format!("oid {oid}: {other:?}"))),
        };
        oids.iter().map(one).collect()
    }

    fn loaded(&mut self) -> io::Result<Loaded> {
        match self.receive::<1>()? {
            [b'O'] => {
                let len = u32::from_be_bytes(self.receive()?);
                if len > RECORD_BYTES_MAX {
                    return Err(broken(format!("a record of {len} bytes is too long")));
                }
                Ok(Loaded::Record(self.receive_vec(len as usize)?))
            }
            [b'K'] => Ok(Loaded::NoSuchObject),
            [b'I'] => Ok(Loaded::Invalid),
            [other] => Err(broken(format!("unexpected answer to a load: {other:#04x}"))),
        }
    }

    /// Synchronises, and returns the oids of objects that became invalid.
    pub fn sync(&mut self) -> io::Result<Vec<u64>> {
        self.send(b"S")?;
        self.receive_oids()
    }

    fn receive_oids(&mut self) -> io::Result<Vec<u64>> {
        let count = u32::from_be_bytes(self.receive()?);
        // After a pack there can be hundreds of thousands.
        let bytes = self.receive_vec(count as usize * 8)?;
        let (oids, _) = bytes.as_chunks::<8>();
        Ok(oids.iter().map(|oid| u64::from_be_bytes(*oid)).collect())
    }

    /// Stores pairs of oid and record in one commit. Ignores the invalidations that the server sends before the data.
    pub fn commit(&mut self, records: &[(u64, Vec<u8>)]) -> io::Result<Committed> {
        self.send(b"C")?;
        self.receive_oids()?;
        self.send(&commit_data(records))?;
        match self.receive::<1>()? {
            [b'O'] => Ok(Committed::Yes),
            [b'I'] => Ok(Committed::Conflict),
            [other] => Err(broken(format!("unexpected answer to a commit: {other:#04x}"))),
        }
    }

    /// Commits one object without references. Panics unless the server accepts it.
    #[track_caller]
    pub fn store(&mut self, oid: u64, data: &[u8]) {
        let committed = self.commit(&[(oid, record(oid, data, &[]))]).expect("commit");
        assert_eq!(committed, Committed::Yes);
    }
}

/// Opens a connection on which no read or write waits longer than `LIMIT`.
pub fn connect_tcp(to: SocketAddr) -> io::Result<TcpStream> {
    let stream = TcpStream::connect_timeout(&to, LIMIT)?;
    stream.set_read_timeout(Some(LIMIT))?;
    stream.set_write_timeout(Some(LIMIT))?;
    Ok(stream)
}

/// Threads that repeat an action until they are told to stop or the test ends.
pub struct Busy {
    stop: Arc<AtomicBool>,
    threads: Vec<JoinHandle<()>>,
}

impl Busy {
    /// Starts one thread for each closure of `each`, which calls it again and again.
    pub fn start<F: FnMut() + Send + 'static>(each: impl IntoIterator<Item = F>) -> Busy {
        let stop = Arc::new(AtomicBool::new(false));
        let spawn = |mut turn: F| {
            let stop = stop.clone();
            thread::spawn(move || {
                while !stop.load(Ordering::Relaxed) {
                    turn();
                }
            })
        };
        let threads = each.into_iter().map(spawn).collect();
        Busy { stop, threads }
    }

    /// Stops the threads. Fails if one of them has panicked.
    pub fn finish(mut self) {
        self.stop.store(true, Ordering::Relaxed);
        for thread in self.threads.drain(..) {
            thread.join().expect("a thread of `Busy` panicked");
        }
    }
}

impl Drop for Busy {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
    }
}

/// The data of a commit, which follows the answer to C: total length, then the length, oid and bytes of each record.
pub fn commit_data(records: &[(u64, Vec<u8>)]) -> Vec<u8> {
    let mut data = vec![0; 4];
    for (oid, record) in records {
        let len = u32::try_from(8 + record.len()).expect("a record fits");
        data.extend_from_slice(&len.to_be_bytes());
        data.extend_from_slice(&oid.to_be_bytes());
        data.extend_from_slice(record);
    }
    let len = u32::try_from(data.len() - 4).expect("a commit fits");
    data[..4].copy_from_slice(&len.to_be_bytes());
    data
}

/// A record in the form that clients store: oid, length of the data, data, references.
pub fn record(oid: u64, data: &[u8], references: &[u64]) -> Vec<u8> {
    let len = u32::try_from(data.len()).expect("data fits");
    let mut bytes = [&oid.to_be_bytes()[..], &len.to_be_bytes()[..], data].concat();
    bytes.extend(references.iter().flat_map(|oid| oid.to_be_bytes()));
    bytes
}

fn broken(why: String) -> io::Error {
    io::Error::new(ErrorKind::InvalidData, why)
}
