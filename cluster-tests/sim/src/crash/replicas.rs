//! Operations of `packmaster replicate`: the first copy, an append, a pack of the source, and the change to another
//! database on request. Wherever a run is interrupted, the next one continues. A replica that was complete before stays
//! complete, or is kept under another name.

use std::ops::Range;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use anyhow::ensure;
use packmaster_core::replica::{FileOffer, Options, Replica, SharedSource, Source, SourceError};
use packmaster_core::storage::Disk;
use packmaster_core::types::Chain;
use sha1::{Digest, Sha1};

use super::Operation;
use super::content::{DataFileFixture, LARGE, plain_file, put, read};
use super::generations::{F, generations};

const COPY: &str = "copy.durus";

pub fn operations() -> Vec<Operation> {
    let old = DataFileFixture::of(3, LARGE);
    let more = old.clone().commits(2, LARGE, 1);
    let packed = generations(2);
    let before_pack = packed.old.upto(F).to_vec();
    let plain = plain_file();
    vec![
        operation("replica: the first copy", Vec::new(), old.bytes.clone(), false),
        operation("replica: a plain file", Vec::new(), plain.clone(), false),
        operation("replica: append", old.bytes.clone(), more.bytes, false),
        operation("replica: a pack is followed", before_pack, packed.new, false),
        operation("replica: another database is asked for", plain, old.bytes, true),
    ]
}

/// A source with one file in memory.
struct MemorySource(Vec<u8>);

impl Source for MemorySource {
    fn files(&mut self) -> Result<Vec<FileOffer>, SourceError> {
        let (name, identity) =
            ("source".to_owned(), Chain(Sha1::digest(&self.0).into()).to_string());
        Ok(vec![FileOffer { id: 0, name, identity, len: self.0.len() as u64 }])
    }

    fn read(&mut self, _: u32, offset: u64, buf: &mut [u8], _: u64) -> Result<(), SourceError> {
        buf.copy_from_slice(&self.0[offset as usize..offset as usize + buf.len()]);
        Ok(())
    }

    fn hashes(
        &mut self,
        _: u32,
        range: Range<u64>,
        piece: u64,
    ) -> Result<Option<Vec<Chain>>, SourceError> {
        let pieces = self.0[range.start as usize..range.end as usize].chunks(piece.max(1) as usize);
        Ok(Some(pieces.map(|piece| Chain(Sha1::digest(piece).into())).collect()))
    }

    fn wait(&mut self, _: Duration) -> Result<(), SourceError> {
        Ok(())
    }
}

fn replicate(disk: &Arc<dyn Disk>, source: &[u8], rebase: bool) -> anyhow::Result<()> {
    let options = Options { rebase, ..Options::default() };
    let mut replica = Replica::new(disk.clone(), COPY, options, Box::new(|_, _| {}));
    let source: SharedSource = Arc::new(Mutex::new(MemorySource(source.to_vec())));
    replica.round(&source)?;
    replica.keep_note()?;
    Ok(())
}

/// `before` is the content of the replica, `after` that of the source.
fn operation(name: &'static str, before: Vec<u8>, after: Vec<u8>, rebase: bool) -> Operation {
    let (first, source, wanted) = (before.clone(), after.clone(), after);
    Operation {
        name,
        before: Box::new(
            move |disk| if first.is_empty() { Ok(()) } else { put(&**disk, COPY, &first) },
        ),
        act: Box::new(move |disk, acked| {
            replicate(disk, &source, rebase)?;
            *acked = 1;
            Ok(())
        }),
        check: Box::new(move |disk, crash| {
            let is_there = disk.exists(COPY)?;
            if crash.acked > 0 {
                ensure!(
                    is_there && read(&**disk, COPY)? == wanted,
                    "the replica was equal to its source, but no longer is"
                );
            }
            if rebase && !before.is_empty() {
                let names = disk.list()?;
                let kept = names.iter().filter(|name| !name.contains(".part"));
                let has = |name: &String| read(&**disk, name).is_ok_and(|bytes| bytes == before);
                ensure!(
                    kept.into_iter().any(has),
                    "the old content of the replica is gone: {names:?}"
                );
            }
            replicate(disk, &wanted, rebase)?;
            ensure!(
                read(&**disk, COPY)? == wanted,
                "the next run does not make the replica equal to its source"
            );
            Ok(1)
        }),
    }
}
