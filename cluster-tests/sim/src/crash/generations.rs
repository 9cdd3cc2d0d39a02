//! The change to a new generation: build or fetch the base, name it, verify it, append the node's own tail, make it
//! current, remove the old file. The tasks and jobs are those of the production code, in the same order.

use std::sync::Arc;

use anyhow::{Context, bail, ensure};
use packmaster_core::node::FIRST;
use packmaster_core::pack::blocks::{BlockHasher, CheckCopyJob, CopyCheckResult};
use packmaster_core::pack::{BaseBlockHashes, BuildBaseJob, Job, JobOutcome};
use packmaster_core::shelf;
use packmaster_core::shelf::Shelf;
use packmaster_core::storage::mem::MemDisk;
use packmaster_core::storage::task::{CURRENT, DiskTask};
use packmaster_core::storage::{Disk, DiskFile};
use packmaster_core::types::{Generation, Seq};

use super::Operation;
use super::content::{DataFileFixture, LARGE, put_current, read, start_node, started};
use super::files::run;

const BUILDING: &str = "building.durus";
const FETCHING: &str = "fetching.durus";
const SECOND: &str = "g00000002.durus";
/// The seq at which the mark phase of the pack begins. `F` is the cut.
const P: u64 = 3;
pub(super) const F: u64 = 5;
/// Transactions after the cut.
const TAIL: u64 = 2;

pub fn operations() -> Vec<Operation> {
    vec![
        flip(),
        pack("pack: build, name, follow, flip, remove", TAIL),
        pack("pack: build, name, flip, remove", 0),
        fetch("fetch: blocks, name, follow, flip, remove", TAIL),
        fetch("fetch: blocks, name, flip, remove", 0),
    ]
}

/// A file of the first generation, and the second generation that follows from it.
pub(super) struct Generations {
    pub old: DataFileFixture,
    /// The base of the second generation, and its complete file with the tail.
    base: Vec<u8>,
    pub new: Vec<u8>,
}

pub(super) fn generations(tail: u64) -> Generations {
    let old = DataFileFixture::of(F + tail - 1, LARGE);
    let disk: Arc<dyn Disk> = Arc::new(MemDisk::new());
    put_current(&disk, &old.bytes).expect("write to memory");
    build(&disk).expect("build a base");
    let base = read(&*disk, BUILDING).expect("read the base");
    change(&disk, BUILDING, &old, &mut 0).expect("change the generation without a crash");
    let new = read(&*disk, CURRENT).expect("read the current file");
    assert!(new.starts_with(&base) && (new.len() > base.len()) == (tail > 0));
    Generations { old, base, new }
}

fn build(disk: &Arc<dyn Disk>) -> anyhow::Result<()> {
    let (file, to) = (FIRST.to_string(), BUILDING.to_string());
    let build = BuildBaseJob::new(file, Generation(2), Seq(P), Seq(F), to);
    match Job::Build(build).run(&**disk)? {
        JobOutcome::Built(_) => Ok(()),
        _ => bail!("the build job returned another outcome"),
    }
}

/// Does everything that follows once the base exists under a temporary name. `acked` becomes 1 when the new file is
/// current, and 2 when the old file is removed.
fn change(
    disk: &Arc<dyn Disk>,
    from: &str,
    old: &DataFileFixture,
    acked: &mut u64,
) -> anyhow::Result<()> {
    let (from, to) = (from.to_string(), SECOND.to_string());
    run(&**disk, vec![DiskTask::Rename { from, to }])?;
    let mut next = match Job::Open(SECOND.to_string()).run(&**disk)? {
        JobOutcome::Opened(opened) if opened.torn.is_none() => opened.shelf,
        _ => bail!("the base is torn"),
    };
    let offset = next.tip().offset;
    let tail = rechained(&mut next, old);
    let file: Arc<dyn DiskFile> = next.file();
    let mut tasks = vec![DiskTask::Flip { target: SECOND.to_string() }];
    if !tail.is_empty() {
        tasks.insert(0, DiskTask::Append { file, offset, bytes: tail.into(), note_for: None });
    }
    run(&**disk, tasks)?;
    *acked = 1;
    run(&**disk, vec![DiskTask::Remove { names: vec![FIRST.to_string()] }])?;
    *acked = 2;
    Ok(())
}

fn rechained(next: &mut Shelf, old: &DataFileFixture) -> Vec<u8> {
    let mut tail = Vec::new();
    for seq in F..old.tip().seq.0 {
        let built = shelf::rechain(&next.tip().chain, &old.part(seq, seq + 1));
        let tx = shelf::parse(&built.bytes).expect("parse a transaction that was just built");
        tail.extend_from_slice(&built.bytes);
        next.append(&tx, built.bytes);
    }
    tail
}

/// Checks that the current file is the complete file of one of the two generations, and returns the number of that
/// generation.
fn which(disk: &Arc<dyn Disk>, nth: u64, of: &Generations) -> anyhow::Result<u64> {
    let found = started(disk, nth)?;
    ensure!(!found.recovering, "an unfinished change of generation was treated as damage");
    match found.checked.generation() {
        1 if found.bytes == of.old.bytes => Ok(1),
        2 if found.bytes == of.new => Ok(2),
        other => bail!("the current file, of generation {other}, is incomplete"),
    }
}

fn flip() -> Operation {
    let of = Arc::new(generations(TAIL));
    let before = of.clone();
    Operation {
        name: "flip",
        before: Box::new(move |disk| {
            put_current(disk, &before.old.bytes)?;
            super::content::put(&**disk, SECOND, &before.new)
        }),
        act: Box::new(|disk, acked| {
            run(&**disk, vec![DiskTask::Flip { target: SECOND.to_string() }])?;
            *acked = 1;
            Ok(())
        }),
        check: Box::new(move |disk, crash| {
            // A start would recreate the link, but tools and backups open it without starting a node.
            ensure!(disk.exists(CURRENT)?, "there is no current file");
            let flipped = which(disk, crash.start, &of)? - 1;
            ensure!(flipped >= crash.acked, "the flip was undone");
            Ok(flipped)
        }),
    }
}

/// Checks the result of a crash. A node that is still in the old generation must be able to repeat everything with the
/// same result, whatever files the crash left.
fn finish(disk: &Arc<dyn Disk>, nth: u64, of: &Generations, acked: u64) -> anyhow::Result<u64> {
    let generation = which(disk, nth, of)?;
    ensure!(generation == 2 || acked == 0, "the flip was undone");
    if generation == 1 {
        build(disk).context("build again")?;
        ensure!(read(&**disk, BUILDING)? == of.base, "the second build produced another base");
        change(disk, BUILDING, &of.old, &mut 0).context("change the generation again")?;
        start_node(disk, nth)?;
        ensure!(which(disk, nth, of)? == 2, "the new file is not current after the second attempt");
    }
    ensure!(acked < 2 || !disk.exists(FIRST)?, "the old file was removed, but exists");
    Ok(if disk.exists(FIRST)? { 1 } else { 2 })
}

fn pack(name: &'static str, tail: u64) -> Operation {
    let of = Arc::new(generations(tail));
    let (before, doing) = (of.clone(), of.clone());
    Operation {
        name,
        before: Box::new(move |disk| put_current(disk, &before.old.bytes)),
        act: Box::new(move |disk, acked| {
            build(disk)?;
            change(disk, BUILDING, &doing.old, acked)
        }),
        check: Box::new(move |disk, crash| finish(disk, crash.start, &of, crash.acked)),
    }
}

/// Size of the blocks of a fetched base, small enough that there are several.
const BLOCK_BYTES: u64 = 1024;

fn blocks(base: &[u8]) -> Arc<BaseBlockHashes> {
    let mut lister = BlockHasher::new(BLOCK_BYTES);
    lister.push(base);
    Arc::new(lister.finish())
}

/// Opens or creates the file of an unfinished fetch. Every block that counts as fetched must have the right bytes.
fn begun(disk: &Arc<dyn Disk>, base: &[u8]) -> anyhow::Result<CopyCheckResult> {
    let blocks = blocks(base);
    if !disk.exists(FETCHING)? {
        run(&**disk, vec![DiskTask::Create { name: FETCHING.to_string() }])?;
        let (file, have) = (disk.open(FETCHING)?, vec![false; blocks.count() as usize]);
        return Ok(CopyCheckResult { file, have });
    }
    let job = Job::Check(CheckCopyJob::new(FETCHING.to_string(), blocks.clone()));
    let JobOutcome::Checked(checked) = job.run(&**disk)? else {
        bail!("the check job returned another outcome")
    };
    let there = read(&**disk, FETCHING)?;
    for (block, _) in checked.have.iter().enumerate().filter(|(_, have)| **have) {
        let from = blocks.offset(block as u64) as usize;
        let to = from + blocks.len(block as u64) as usize;
        ensure!(
            there.get(from..to) == Some(&base[from..to]),
            "block {block} counts as fetched, but has wrong bytes"
        );
    }
    Ok(checked)
}

/// Fetches the missing blocks of the base, out of order.
fn fetch_rest(disk: &Arc<dyn Disk>, base: &[u8]) -> anyhow::Result<()> {
    let blocks = blocks(base);
    let CopyCheckResult { file, have } = begun(disk, base)?;
    let missing: Vec<u64> = (0..blocks.count()).filter(|block| !have[*block as usize]).collect();
    let (odd, even): (Vec<u64>, Vec<u64>) = missing.into_iter().partition(|block| block % 2 == 1);
    // Pairs share a sync, as blocks do that wait for the disk at the same time.
    for pair in [odd, even].concat().chunks(2) {
        let append = |block: &u64| {
            let offset = blocks.offset(*block);
            let bytes = &base[offset as usize..(offset + blocks.len(*block)) as usize];
            let bytes = bytes::Bytes::copy_from_slice(bytes);
            DiskTask::Append { file: file.clone(), offset, bytes, note_for: None }
        };
        run(&**disk, pair.iter().map(append).collect())?;
    }
    ensure!(read(&**disk, FETCHING)? == base, "the fetched base has wrong bytes");
    Ok(())
}

/// Continues an interrupted fetch.
fn finish_fetch(
    disk: &Arc<dyn Disk>,
    nth: u64,
    of: &Generations,
    acked: u64,
) -> anyhow::Result<u64> {
    if which(disk, nth, of)? == 1 {
        ensure!(acked == 0, "the flip was undone");
        fetch_rest(disk, &of.base).context("fetch the rest")?;
        change(disk, FETCHING, &of.old, &mut 0).context("change the generation again")?;
        start_node(disk, nth)?;
    }
    finish(disk, nth, of, acked)
}

fn fetch(name: &'static str, tail: u64) -> Operation {
    let of = Arc::new(generations(tail));
    assert!(blocks(&of.base).count() >= 4, "the base has only {} bytes", of.base.len());
    let (before, doing) = (of.clone(), of.clone());
    Operation {
        name,
        before: Box::new(move |disk| put_current(disk, &before.old.bytes)),
        act: Box::new(move |disk, acked| {
            fetch_rest(disk, &doing.base)?;
            change(disk, FETCHING, &doing.old, acked)
        }),
        check: Box::new(move |disk, crash| finish_fetch(disk, crash.start, &of, crash.acked)),
    }
}
