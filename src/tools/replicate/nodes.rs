//! A cluster as a source: the first of its nodes that can offer current files.

use std::ops::Range;
use std::time::Duration;

use super::remote::Remote;
use crate::replica::{Offered, Provenance, Source, SourceError};
use crate::security::Credentials;
use crate::types::Chain;

/// See the module. Each list of files may come from another node; reads go to the node of the last list.
pub struct Nodes {
    /// Peer addresses.
    addresses: Vec<String>,
    credentials: Credentials,
    allow_stale: bool,
    current: Option<Remote>,
}

impl Nodes {
    /// With `allow_stale`, a node's own files are taken if no node can confirm its files with a majority.
    pub fn new(addresses: Vec<String>, credentials: Credentials, allow_stale: bool) -> Nodes {
        Nodes { addresses, credentials, allow_stale, current: None }
    }

    fn current(&mut self) -> Result<&mut Remote, SourceError> {
        self.current.as_mut().ok_or_else(|| SourceError::Lost("no node is connected".to_owned()))
    }
}

impl Source for Nodes {
    fn files(&mut self) -> Result<Vec<Offered>, SourceError> {
        if let Some(Ok(files)) = self.current.as_mut().map(Remote::files) {
            return Ok(files);
        }
        let mut troubles = Vec::new();
        for address in &self.addresses {
            let listed = Remote::node(address, &self.credentials).and_then(|mut node| {
                node.allow_stale(self.allow_stale);
                Ok((node.files()?, node))
            });
            match listed {
                Ok((files, node)) => {
                    self.current = Some(node);
                    return Ok(files);
                }
                Err(SourceError::Lost(why)) => troubles.push(why),
                Err(refused) => return Err(refused),
            }
        }
        self.current = None;
        Err(SourceError::Lost(troubles.join("; ")))
    }

    fn provenance(&self) -> Option<Provenance> {
        self.current.as_ref()?.provenance()
    }

    fn read(
        &mut self,
        file: u32,
        offset: u64,
        buf: &mut [u8],
        upto: u64,
    ) -> Result<(), SourceError> {
        self.current()?.read(file, offset, buf, upto)
    }

    fn hashes(
        &mut self,
        file: u32,
        range: Range<u64>,
        piece: u64,
    ) -> Result<Option<Vec<Chain>>, SourceError> {
        self.current()?.hashes(file, range, piece)
    }

    fn wait(&mut self, within: Duration) -> Result<(), SourceError> {
        self.current()?.wait(within)
    }
}
