//! A small blocking Durus client: one request, one answer.

use std::fs::File;
use std::io::{self, BufReader, BufWriter, ErrorKind, Read, Write};
use std::net::TcpStream;
use std::os::fd::OwnedFd;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{SocketAddr, UnixStream};
use std::time::Duration;

use rustix::net::sockopt::{Timeout, set_socket_timeout};

const PROTOCOL: [u8; 4] = [0, 0, 0, 1];
/// Time limit for an answer. It is longer than any pause of a cluster.
pub const ANSWER_WITHIN: Duration = Duration::from_secs(60);
/// A record that is longer than this counts as an error.
pub const RECORD_BYTES_MAX: u32 = 1 << 30;
const BUFFER_BYTES: usize = 64 << 10;

/// A TCP connection or a Unix socket. Once it is set up, both are read and written like a file.
pub type Socket = File;

/// A blocking connection to a Durus server.
pub struct Client {
    read: BufReader<Socket>,
    write: BufWriter<Socket>,
    scratch: Vec<u8>,
}

/// The answer to a load.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Answer {
    Record,
    /// The object does not exist.
    Missing,
    /// Another client has changed the object since the last sync.
    Invalid,
}

/// The answer to a commit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CommitAnswer {
    Yes,
    Conflict,
}

impl Client {
    /// `address` is HOST:PORT, the path of a Unix socket, or @ and the name of an abstract one.
    pub fn connect(address: &str) -> io::Result<Client> {
        let socket: OwnedFd = if let Some(name) = address.strip_prefix('@') {
            UnixStream::connect_addr(&SocketAddr::from_abstract_name(name)?)?.into()
        } else if address.starts_with(['/', '.']) {
            UnixStream::connect(address)?.into()
        } else {
            let stream = TcpStream::connect(address)?;
            stream.set_nodelay(true)?;
            stream.into()
        };
        set_socket_timeout(&socket, Timeout::Recv, Some(ANSWER_WITHIN))?;
        set_socket_timeout(&socket, Timeout::Send, Some(ANSWER_WITHIN))?;
        let stream = Socket::from(socket);
        let mut client = Client {
            read: BufReader::with_capacity(BUFFER_BYTES, stream.try_clone()?),
            write: BufWriter::with_capacity(BUFFER_BYTES, stream),
            scratch: Vec::new(),
        };
        // The server takes a client that waits for the answer to its greeting for a stock client, which stops reading a
        // bulk load at the first missing object. So the first command is sent together with the greeting.
        client.ask(&[b"V", &PROTOCOL[..], b"S"])?;
        match client.receive::<4>()? {
            PROTOCOL => {}
            theirs => return Err(broken(format!("the server uses protocol version {theirs:?}"))),
        }
        client.invalid()?;
        Ok(client)
    }

    /// Turns the client into a non-blocking connection. No request may be open.
    pub fn into_socket(self) -> io::Result<Socket> {
        let stream = self.write.into_inner().map_err(|error| error.into_error())?;
        rustix::io::ioctl_fionbio(&stream, true)?;
        Ok(stream)
    }

    fn ask(&mut self, parts: &[&[u8]]) -> io::Result<()> {
        for part in parts {
            self.write.write_all(part)?;
        }
        self.write.flush()
    }

    fn receive<const N: usize>(&mut self) -> io::Result<[u8; N]> {
        let mut bytes = [0; N];
        self.read.read_exact(&mut bytes)?;
        Ok(bytes)
    }

    fn number(&mut self) -> io::Result<u32> {
        Ok(u32::from_be_bytes(self.receive()?))
    }

    pub fn new_oids(&mut self, count: u8) -> io::Result<Vec<u64>> {
        self.ask(&[&[b'M', count]])?;
        (0..count).map(|_| Ok(u64::from_be_bytes(self.receive()?))).collect()
    }

    /// Length of the record in bytes; None if the object is gone or another client has changed it.
    pub fn load(&mut self, oid: u64) -> io::Result<Option<u64>> {
        self.ask(&[b"L", &oid.to_be_bytes()])?;
        Ok((self.answer()? == Answer::Record).then_some(self.scratch.len() as u64))
    }

    /// Reads the answer to one load. A record is put into `scratch`.
    fn answer(&mut self) -> io::Result<Answer> {
        match self.receive::<1>()? {
            [b'O'] => {
                let len = self.number()?;
                if len > RECORD_BYTES_MAX {
                    return Err(broken(format!("the server announced a record of {len} bytes")));
                }
                self.scratch.resize(len as usize, 0);
                self.read.read_exact(&mut self.scratch)?;
                Ok(Answer::Record)
            }
            [b'K'] => Ok(Answer::Missing),
            [b'I'] => Ok(Answer::Invalid),
            [other] => Err(broken(format!("the answer to a load was {other:#04x}"))),
        }
    }

    /// Loads many objects with all requests sent in advance. `take` gets the record of each existing object.
    pub fn load_all(
        &mut self,
        oids: &[u64],
        mut take: impl FnMut(u64, Answer, &[u8]) -> io::Result<()>,
    ) -> io::Result<()> {
        for oid in oids {
            self.write.write_all(b"L")?;
            self.write.write_all(&oid.to_be_bytes())?;
        }
        self.write.flush()?;
        for oid in oids {
            let answer = self.answer()?;
            take(*oid, answer, &self.scratch)?;
        }
        Ok(())
    }

    /// Returns the objects that have become invalid.
    pub fn sync(&mut self) -> io::Result<Vec<u64>> {
        self.ask(&[b"S"])?;
        self.invalid()
    }

    fn invalid(&mut self) -> io::Result<Vec<u64>> {
        let count = self.number()?;
        (0..count).map(|_| Ok(u64::from_be_bytes(self.receive()?))).collect()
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
        self.ask(&[b"C"])?;
        if self.invalid()?.iter().any(|oid| read.contains(oid)) {
            self.ask(&[&[0; 4]])?;
            return Ok(CommitAnswer::Conflict);
        }
        self.ask(&[&commit_data(records)?])?;
        match self.receive::<1>()? {
            [b'O'] => Ok(CommitAnswer::Yes),
            [b'I'] => Ok(CommitAnswer::Conflict),
            [other] => Err(broken(format!("the answer to a commit was {other:#04x}"))),
        }
    }
}

/// Encodes the second part of a commit, which is sent after the invalidations have arrived.
pub fn commit_data(records: &[(u64, Vec<u8>)]) -> io::Result<Vec<u8>> {
    let mut data = vec![0; 4];
    for (oid, record) in records {
        let len = u32::try_from(8 + record.len()).map_err(|_| broken("too long".into()))?;
        data.extend_from_slice(&len.to_be_bytes());
        data.extend_from_slice(&oid.to_be_bytes());
        data.extend_from_slice(record);
    }
    let len = u32::try_from(data.len() - 4).map_err(|_| broken("too long".into()))?;
    data[..4].copy_from_slice(&len.to_be_bytes());
    Ok(data)
}

/// A record in the format of stock clients: oid, length of the data, data, references. The data is the pickle of a
/// Persistent with one text, so that stock Durus can load it.
pub fn record(oid: u64, text_bytes: usize, refs: &[u64]) -> Vec<u8> {
    const HEAD: &[u8] =
        b"\x80\x02cdurus.persistent\nPersistent\nq\x00.\x80\x02}q\x01X\x04\x00\x00\x00textq\x02X";
    let mut data = HEAD.to_vec();
    data.extend_from_slice(&(text_bytes as u32).to_le_bytes());
    data.resize(data.len() + text_bytes, b'x');
    data.extend_from_slice(b"q\x03s.");
    whole(oid, &data, refs)
}

/// An empty root object, as a stock Connection creates it.
pub fn root() -> Vec<u8> {
    const DATA: &[u8] = b"\x80\x02cdurus.persistent_dict\nPersistentDict\nq\x00.\
        \x80\x02}q\x01X\x04\x00\x00\x00dataq\x02}q\x03s.";
    whole(0, DATA, &[])
}

/// Builds a record from arbitrary data.
pub fn whole(oid: u64, data: &[u8], refs: &[u64]) -> Vec<u8> {
    let mut record = oid.to_be_bytes().to_vec();
    record.extend_from_slice(&(data.len() as u32).to_be_bytes());
    record.extend_from_slice(data);
    record.extend(refs.iter().flat_map(|oid| oid.to_be_bytes()));
    record
}

pub fn broken(why: String) -> io::Error {
    io::Error::new(ErrorKind::InvalidData, why)
}
