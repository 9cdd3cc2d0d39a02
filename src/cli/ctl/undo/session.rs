//! One transaction of a Durus client, on an administrator's connection.

use std::io::{self, BufReader, Read, Write};

use packmaster_core::types::Oid;
use packmaster_server::security::Stream;

use crate::client::{Failure, refused};

/// A connection to a node that uses the Durus protocol, for one transaction.
pub(super) struct DurusClientSession(BufReader<Stream>);

/// The answer to loading one object.
#[derive(PartialEq)]
pub(super) enum LoadOutcome {
    Record(Vec<u8>),
    Missing,
    /// The object was changed since the session began.
    Changed,
}

impl DurusClientSession {
    pub fn begin(stream: Stream) -> io::Result<DurusClientSession> {
        let mut session = DurusClientSession(BufReader::new(stream));
        session.send(b"S")?;
        session.oids()?;
        Ok(session)
    }

    pub fn load(&mut self, oid: Oid) -> io::Result<LoadOutcome> {
        self.send(&[b"L", &oid.0.to_be_bytes()[..]].concat())?;
        Ok(match &self.receive()? {
            b"O" => {
                let mut record = vec![0; u32::from_be_bytes(self.receive()?) as usize];
                self.0.read_exact(&mut record)?;
                LoadOutcome::Record(record)
            }
            b"K" => LoadOutcome::Missing,
            _ => LoadOutcome::Changed,
        })
    }

    /// Commits `records`. Stores nothing if another client has changed an object that `matters`.
    pub fn commit(
        &mut self,
        records: &[(Oid, &[u8])],
        matters: impl Fn(Oid) -> bool,
    ) -> Result<(), Failure> {
        let conflict = || {
            refused(
                "nothing was changed: a client or a pack has just changed one of the objects, or is about to remove \
                 it. Repeat the command to see which object",
            )
        };
        let changed = self.send(b"C").and_then(|()| self.oids());
        if changed
            .map_err(|error| refused(format!("nothing was changed: {error}")))?
            .into_iter()
            .any(matters)
        {
            return Err(conflict());
        }
        let mut data = vec![0; 4];
        for (oid, record) in records {
            data.extend(
                [&(8 + record.len() as u32).to_be_bytes()[..], &oid.0.to_be_bytes(), record]
                    .concat(),
            );
        }
        let len = u32::try_from(data.len() - 4)
            .map_err(|_| refused("the earlier versions are too large for one transaction"))?;
        data[..4].copy_from_slice(&len.to_be_bytes());
        match self.send(&data).and_then(|()| self.receive()) {
            Ok([b'O']) => Ok(()),
            Ok(_) => Err(conflict()),
            Err(error) => Err(Failure::Unknown(format!(
                "{error}\nIt is unknown whether the transaction was taken back. Repeat the command: if it was, its \
                 objects are reported as changed."
            ))),
        }
    }

    fn send(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.0.get_mut().write_all(bytes).and_then(|()| self.0.get_mut().flush())
    }

    fn receive<const N: usize>(&mut self) -> io::Result<[u8; N]> {
        let mut bytes = [0; N];
        self.0.read_exact(&mut bytes)?;
        Ok(bytes)
    }

    fn oids(&mut self) -> io::Result<Vec<Oid>> {
        (0..u32::from_be_bytes(self.receive()?))
            .map(|_| Ok(Oid(u64::from_be_bytes(self.receive()?))))
            .collect()
    }
}
