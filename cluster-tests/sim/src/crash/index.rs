//! The saved index: it is written and replaced, and a node starts from it on a file that has changed since.

use std::sync::Arc;

use anyhow::ensure;
use packmaster_core::datadir::import::import_with_index_threshold;
use packmaster_core::node::FIRST;
use packmaster_core::pack::Job;
use packmaster_core::shelf::{INDEX, IndexWriter, Shelf};
use packmaster_core::storage::task::CURRENT;
use packmaster_core::storage::{CHECK_BLOCK, Disk, DiskError, synced};
use packmaster_core::types::{Generation, Tip};

use super::Operation;
use super::content::{
    DataFileFixture, LARGE, expect_prefix, plain_file, put, put_current, read, record, start_node,
    started,
};

pub fn operations() -> Vec<Operation> {
    vec![brought_forward(), torn_after(), replaced(), damaged(), imported()]
}

fn save(disk: &dyn Disk, until: Tip) -> anyhow::Result<()> {
    Job::Index(Box::new(IndexWriter::new(FIRST.into(), until))).run(disk)?;
    Ok(())
}

/// Prepares a directory in which this file is recorded as synced and indexed up to `until`.
fn put_indexed(disk: &Arc<dyn Disk>, bytes: &[u8], until: Tip) -> anyhow::Result<()> {
    put_current(disk, bytes)?;
    start_node(disk, 0)?;
    synced::begin(&**disk, Generation(1), until.offset)?;
    save(&**disk, until)
}

/// The seq up to which the saved index covers the file; 0 without one.
fn indexed_seq(disk: &dyn Disk) -> anyhow::Result<u64> {
    let opened = Shelf::open_by_index(disk, FIRST)?;
    Ok(opened.and_then(|opened| opened.shelf.opened_by()).map_or(0, |index| index.tip.seq.0))
}

/// The index is replaced by a newer one. At every point in time the old index or the new one is usable.
fn brought_forward() -> Operation {
    let history = DataFileFixture::of(5, LARGE);
    let (before, until) = (history.clone(), history.tips[5]);
    Operation {
        name: "index: brought forward",
        before: Box::new(move |disk| put_indexed(disk, &before.bytes, before.tips[2])),
        act: Box::new(move |disk, acked| {
            save(&**disk, until)?;
            *acked = 5;
            Ok(())
        }),
        check: Box::new(move |disk, crash| {
            expect_prefix(&started(disk, crash.start)?, &history, 6)?;
            let seq = indexed_seq(&**disk)?;
            ensure!(seq >= crash.acked.max(2), "the index ends at seq {seq}");
            Ok(seq)
        }),
    }
}

/// An interrupted append is cut off, and the index stays.
fn torn_after() -> Operation {
    let history = DataFileFixture::of(4, LARGE);
    let before = history.clone();
    Operation {
        name: "index: the tail is torn",
        before: Box::new(move |disk| {
            put_indexed(disk, before.upto(4), before.tips[3])?;
            Ok(disk.open(FIRST)?.write_at(before.end(4), &before.part(4, 5)[..700])?)
        }),
        act: Box::new(|_, _| Ok(())),
        check: Box::new(move |disk, crash| {
            let found = started(disk, crash.start)?;
            ensure!(found.bytes == history.upto(4) && !found.recovering, "the tail is not cut");
            ensure!(indexed_seq(&**disk)? == 3, "the index is gone");
            let mut kept = disk.list()?.into_iter().filter(|name| name.contains("-torn-at-"));
            let is_kept =
                kept.any(|name| read(&**disk, &name).is_ok_and(|bytes| bytes.len() == 700));
            ensure!(is_kept, "the torn piece is not kept");
            Ok(1)
        }),
    }
}

/// A sealed file of stock Durus, whose one object has these bytes.
fn adopted(disk: &dyn Disk, name: &str, byte: u8) -> anyhow::Result<(Vec<u8>, Tip)> {
    let mut bytes = plain_file();
    let record = record(2, &[byte; 3 * CHECK_BLOCK as usize], &[]);
    let len = record.len() as u64;
    [len + 16, len + 8, 2].iter().for_each(|number| bytes.extend(number.to_be_bytes()));
    bytes.extend_from_slice(&record);
    put(disk, name, &bytes)?;
    let tip = packmaster_core::shelf::adopt(disk, name)?.tip;
    Ok((read(disk, name)?, tip))
}

/// Prepares a directory whose file is fully indexed and then modified. The file has no commits for a start to read.
fn changed_later(disk: &Arc<dyn Disk>, change: impl Fn(&mut Vec<u8>)) -> anyhow::Result<()> {
    let (mut bytes, tip) = adopted(&**disk, "scratch", 1)?;
    put_indexed(disk, &bytes, tip)?;
    change(&mut bytes);
    put(&**disk, FIRST, &bytes)
}

/// The indexed file is replaced by another one of the same length and generation.
fn replaced() -> Operation {
    let scratch = packmaster_core::storage::mem::MemDisk::new();
    let (other, tip) = adopted(&scratch, "other", 2).expect("adopt a plain file");
    let theirs = other.clone();
    Operation {
        name: "index: the file is replaced",
        before: Box::new(move |disk| changed_later(disk, |bytes| bytes.clone_from(&theirs))),
        act: Box::new(|_, _| Ok(())),
        check: Box::new(move |disk, crash| {
            // Opening by the index must already reject the other file, before any block checksums are verified.
            let believed = Shelf::open_by_index(&**disk, FIRST)?;
            ensure!(believed.is_none_or(|opened| opened.shelf.tip() == tip), "a false position");
            ensure!(started(disk, crash.start)?.bytes == other, "the file was changed");
            ensure!(!disk.exists(INDEX)?, "the index of the other file is still there");
            Ok(1)
        }),
    }
}

/// The indexed prefix is damaged. The start does not notice that, but no read returns the damaged bytes.
fn damaged() -> Operation {
    Operation {
        name: "index: the prefix is damaged",
        before: Box::new(|disk| changed_later(disk, |bytes| bytes[5000] ^= 1)),
        act: Box::new(|_, _| Ok(())),
        check: Box::new(|disk, crash| {
            start_node(disk, crash.start)?;
            let read = disk.open(CURRENT)?.read_at(5000, &mut [0]);
            ensure!(matches!(read, Err(DiskError::Rot { .. })), "a damaged byte is read: {read:?}");
            Ok(1)
        }),
    }
}

fn imported() -> Operation {
    let import = |disk: &dyn Disk| {
        let plain = plain_file();
        import_with_index_threshold(disk, &mut &plain[..], plain.len() as u64, 0)
    };
    Operation {
        name: "first start: import with an index",
        before: Box::new(|_| Ok(())),
        act: Box::new(move |disk, acked| {
            import(&**disk)?;
            ensure!(disk.exists(INDEX)?, "the import has saved no index");
            *acked = 1;
            Ok(())
        }),
        check: Box::new(move |disk, crash| {
            ensure!(import(&**disk)?.is_none() || crash.acked == 0, "the imported file is gone");
            let found = started(disk, crash.start)?;
            ensure!(found.bytes.starts_with(&plain_file()), "the imported bytes were changed");
            Ok(1)
        }),
    }
}
