//! A small blocking Durus client: one request, one answer.

use std::fs::File;
use std::io::{self, BufReader, ErrorKind, Read, Write};
use std::net::TcpStream;
use std::os::fd::OwnedFd;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{SocketAddr, UnixStream};
use std::time::Duration;

use packmaster_server::security::Stream;
use rustix::net::sockopt::{Timeout, set_socket_timeout};

const DURUS_PROTOCOL_VERSION: [u8; 4] = [0, 0, 0, 1];
/// Time limit for an answer. It is longer than any pause of a cluster.
pub const RESPONSE_TIMEOUT: Duration = Duration::from_secs(60);
/// An oid without its lower 32 bits, and the notice that its load asks for (`durus::turns::waiting_notice`).
const THREAD_MARKER: u64 = 0x7fff_fffc << 32;
const STILL_WAITING: u8 = b'W';
/// A record that is longer than this counts as an error.
pub const RECORD_BYTES_MAX: u32 = 1 << 30;
const READ_BUFFER_BYTES: usize = 64 << 10;

/// A TCP connection or a Unix socket. Once it is set up, both are read and written like a file.
pub type Socket = File;

/// A blocking connection to a Durus server.
pub struct DurusClient<S = Socket> {
    stream: BufReader<S>,
    last_loaded_record: Vec<u8>,
    /// Whether the server is known to be a node. Then records may have any length.
    is_packmaster_node: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LoadResponse<'a> {
    Record(&'a [u8]),
    /// The object does not exist.
    Missing,
    /// Another client has changed the object since the last sync.
    Invalid,
}

impl<'a> LoadResponse<'a> {
    pub fn into_record(self) -> Option<&'a [u8]> {
        if let LoadResponse::Record(record) = self { Some(record) } else { None }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CommitAnswer {
    Yes,
    Conflict,
}

impl DurusClient {
    /// `address` is HOST:PORT, the path of a Unix socket, or @ and the name of an abstract one.
    pub fn connect(address: &str) -> io::Result<DurusClient> {
        let socket: OwnedFd = if let Some(name) = address.strip_prefix('@') {
            UnixStream::connect_addr(&SocketAddr::from_abstract_name(name)?)?.into()
        } else if address.starts_with(['/', '.']) {
            UnixStream::connect(address)?.into()
        } else {
            let stream = TcpStream::connect(address)?;
            stream.set_nodelay(true)?;
            stream.into()
        };
        set_socket_timeout(&socket, Timeout::Recv, Some(RESPONSE_TIMEOUT))?;
        set_socket_timeout(&socket, Timeout::Send, Some(RESPONSE_TIMEOUT))?;
        let stream = BufReader::with_capacity(READ_BUFFER_BYTES, Socket::from(socket));
        let mut client = DurusClient::new(stream);
        // If a client waits for the answer to its greeting, the server treats it as a stock client, which stops reading
        // a bulk load at the first missing object. So the first command is sent together with the greeting.
        client.write_and_flush(&[b"V", &DURUS_PROTOCOL_VERSION[..], b"S"].concat())?;
        match client.read_array::<4>()? {
            DURUS_PROTOCOL_VERSION => {}
            theirs => return Err(bad_data(format!("the server uses protocol version {theirs:?}"))),
        }
        client.read_invalidated_oids()?;
        Ok(client)
    }

    /// Turns the client into a non-blocking connection. No request may be open.
    pub fn into_nonblocking_socket(self) -> io::Result<Socket> {
        let stream = self.stream.into_inner();
        rustix::io::ioctl_fionbio(&stream, true)?;
        Ok(stream)
    }
}

impl DurusClient<Stream> {
    /// Begins a transaction on an administrator's connection from `Client::open_durus_session`.
    pub fn from_admin_session(stream: Stream) -> io::Result<Self> {
        let mut client = DurusClient::new(BufReader::new(stream));
        client.is_packmaster_node = true;
        // With a thread marker the node sends notices while a commit moves, so the timeout limits only its silence.
        client.send_load_requests(&[THREAD_MARKER | u64::from(std::process::id())])?;
        client.read_array::<1>()?;
        client.sync_invalidations()?;
        Ok(client)
    }
}

impl<S: Read + Write> DurusClient<S> {
    fn new(stream: BufReader<S>) -> Self {
        DurusClient { stream, last_loaded_record: Vec::new(), is_packmaster_node: false }
    }

    fn write_and_flush(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.stream.get_mut().write_all(bytes)?;
        self.stream.get_mut().flush()
    }

    fn read_array<const N: usize>(&mut self) -> io::Result<[u8; N]> {
        let mut bytes = [0; N];
        self.stream.read_exact(&mut bytes)?;
        Ok(bytes)
    }

    /// The beginning of an answer, without the notices before it.
    fn read_answer<const N: usize>(&mut self) -> io::Result<[u8; N]> {
        let mut bytes = self.read_array::<N>()?;
        while self.is_packmaster_node && bytes[0] == STILL_WAITING {
            bytes.rotate_left(1);
            self.stream.read_exact(&mut bytes[N - 1..])?;
        }
        Ok(bytes)
    }

    fn read_u32(&mut self) -> io::Result<u32> {
        Ok(u32::from_be_bytes(self.read_array()?))
    }

    pub fn allocate_oids(&mut self, count: u8) -> io::Result<Vec<u64>> {
        self.write_and_flush(&[b'M', count])?;
        (0..count).map(|_| Ok(u64::from_be_bytes(self.read_array()?))).collect()
    }

    pub fn load(&mut self, oid: u64) -> io::Result<LoadResponse<'_>> {
        self.send_load_requests(&[oid])?;
        self.read_load_response()
    }

    /// The answers must be read with `read_load_response`, in this order.
    pub fn send_load_requests(&mut self, oids: &[u64]) -> io::Result<()> {
        let request = |oid: &u64| b"L".iter().copied().chain(oid.to_be_bytes());
        self.write_and_flush(&Vec::from_iter(oids.iter().flat_map(request)))
    }

    pub fn read_load_response(&mut self) -> io::Result<LoadResponse<'_>> {
        match self.read_answer::<1>()? {
            [b'O'] => {
                let len = self.read_u32()?;
                if len > RECORD_BYTES_MAX && !self.is_packmaster_node {
                    return Err(bad_data(format!("the server announced a record of {len} bytes")));
                }
                self.last_loaded_record.resize(len as usize, 0);
                self.stream.read_exact(&mut self.last_loaded_record)?;
                Ok(LoadResponse::Record(&self.last_loaded_record))
            }
            [b'K'] => Ok(LoadResponse::Missing),
            [b'I'] => Ok(LoadResponse::Invalid),
            [other] => Err(bad_data(format!("the answer to a load was {other:#04x}"))),
        }
    }

    /// Loads many objects with all requests sent in advance. `take` gets the answer for each object.
    pub fn load_pipelined(
        &mut self,
        oids: &[u64],
        mut take: impl FnMut(u64, LoadResponse<'_>) -> io::Result<()>,
    ) -> io::Result<()> {
        self.send_load_requests(oids)?;
        oids.iter().try_for_each(|oid| take(*oid, self.read_load_response()?))
    }

    /// Returns the objects that have become invalid.
    pub fn sync_invalidations(&mut self) -> io::Result<Vec<u64>> {
        self.write_and_flush(b"S")?;
        self.read_invalidated_oids()
    }

    fn read_invalidated_oids(&mut self) -> io::Result<Vec<u64>> {
        let count = u32::from_be_bytes(self.read_answer()?);
        (0..count).map(|_| Ok(u64::from_be_bytes(self.read_array()?))).collect()
    }

    /// Stores (oid, record) pairs, at least one, and ignores the invalidations that are reported in between.
    pub fn commit(&mut self, records: &[(u64, Vec<u8>)]) -> io::Result<CommitAnswer> {
        self.commit_unless_changed(records, &[])
    }

    /// Like `commit`, but aborts as a stock client does if another client has changed one of the objects in `read`.
    pub fn commit_unless_changed(
        &mut self,
        records: &[(u64, Vec<u8>)],
        read: &[u64],
    ) -> io::Result<CommitAnswer> {
        if self.begin_commit()?.iter().any(|oid| read.contains(oid)) {
            self.write_and_flush(&[0; 4])?;
            return Ok(CommitAnswer::Conflict);
        }
        self.finish_commit(&encode_commit_data(records)?)
    }

    /// The first part of a commit. Returns the objects that have become invalid.
    pub fn begin_commit(&mut self) -> io::Result<Vec<u64>> {
        self.write_and_flush(b"C")?;
        self.read_invalidated_oids()
    }

    /// The second part of a commit. `data` comes from `encode_commit_data`.
    pub fn finish_commit(&mut self, data: &[u8]) -> io::Result<CommitAnswer> {
        self.write_and_flush(data)?;
        match self.read_answer::<1>()? {
            [b'O'] => Ok(CommitAnswer::Yes),
            [b'I'] => Ok(CommitAnswer::Conflict),
            [other] => Err(bad_data(format!("the answer to a commit was {other:#04x}"))),
        }
    }
}

/// Encodes the second part of a commit, which is sent after the invalidations have arrived.
pub fn encode_commit_data(records: &[(u64, impl AsRef<[u8]>)]) -> io::Result<Vec<u8>> {
    let mut data = vec![0; 4];
    for (oid, record) in records {
        let record = record.as_ref();
        let len = u32::try_from(8 + record.len()).map_err(|_| bad_data("too long".into()))?;
        data.extend_from_slice(&len.to_be_bytes());
        data.extend_from_slice(&oid.to_be_bytes());
        data.extend_from_slice(record);
    }
    let len = u32::try_from(data.len() - 4).map_err(|_| bad_data("too long".into()))?;
    data[..4].copy_from_slice(&len.to_be_bytes());
    Ok(data)
}

/// A record in the format of stock clients: oid, length of the data, data, references. The data is the pickle of a
/// Persistent with one text, so that stock Durus can load it.
pub fn text_object_record(oid: u64, text_bytes: usize, refs: &[u64]) -> Vec<u8> {
    const HEAD: &[u8] =
        b"\x80\x02cdurus.persistent\nPersistent\nq\x00.\x80\x02}q\x01X\x04\x00\x00\x00textq\x02X";
    let mut data = HEAD.to_vec();
    data.extend_from_slice(&(text_bytes as u32).to_le_bytes());
    data.resize(data.len() + text_bytes, b'x');
    data.extend_from_slice(b"q\x03s.");
    encode_record(oid, &data, refs)
}

/// An empty root object, as a stock Connection creates it.
pub fn empty_root_record() -> Vec<u8> {
    const DATA: &[u8] = b"\x80\x02cdurus.persistent_dict\nPersistentDict\nq\x00.\
        \x80\x02}q\x01X\x04\x00\x00\x00dataq\x02}q\x03s.";
    encode_record(0, DATA, &[])
}

pub fn encode_record(oid: u64, data: &[u8], refs: &[u64]) -> Vec<u8> {
    let mut record = oid.to_be_bytes().to_vec();
    record.extend_from_slice(&(data.len() as u32).to_be_bytes());
    record.extend_from_slice(data);
    record.extend(refs.iter().flat_map(|oid| oid.to_be_bytes()));
    record
}

pub fn bad_data(why: String) -> io::Error {
    io::Error::new(ErrorKind::InvalidData, why)
}
