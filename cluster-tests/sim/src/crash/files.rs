//! Operations of a node on its own file: identity, import, adoption, appends, promises, cutting back, torn tails.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use anyhow::{Context, ensure};
use packmaster_core::datadir::identity;
use packmaster_core::datadir::import::import as import_file;
use packmaster_core::raft::RaftLog;
use packmaster_core::storage::task::{CURRENT, DiskTask, RECOVERING, perform};
use packmaster_core::storage::{Disk, DiskFile, loss, promise, synced};
use packmaster_core::types::{Epoch, Generation, NodeId};

use super::content::{
    DataFileFixture, LARGE, RecoveredState, expect_prefix, plain_file, put, put_current, read,
    start_born, start_node, started,
};
use super::{Crash, Operation};
use crate::parse;

pub fn operations() -> Vec<Operation> {
    let mut all = vec![
        make_identity(),
        first_start(),
        import(),
        start_empty(),
        start_torn(),
        start_hollow(),
        start_damaged(),
        start_anew(),
        start_anew_again(),
    ];
    all.extend([append("append", LARGE, 1), append("append of a few bytes", 5, 1)]);
    all.extend([append("append, three in a batch", LARGE, 3), append_and_promise()]);
    all.push(append_noted());
    all.extend([promise_first(), promise_again(), cut_back(), cut_noted()]);
    all.extend([create(), rename(), remove()]);
    all
}

/// Performs tasks like a node's disk thread, which stops at the first failure.
pub fn run(disk: &dyn Disk, tasks: Vec<DiskTask>) -> anyhow::Result<()> {
    let tasks = tasks.into_iter().enumerate().map(|(number, task)| (number as u64, task));
    for (_, result) in perform(disk, tasks.collect()) {
        result?;
    }
    Ok(())
}

fn open(disk: &Arc<dyn Disk>) -> anyhow::Result<Arc<dyn DiskFile>> {
    Ok(disk.open(CURRENT)?)
}

// ---- a new directory ----

/// Once a node has reported its disk's uuid to others, the directory keeps it for ever. The risk: a process is killed
/// before the directory is synced, and the next one reports a uuid whose file has no durable name. After a power
/// failure the disk would then have another uuid.
fn make_identity() -> Operation {
    let make = |disk: &Arc<dyn Disk>| -> anyhow::Result<u64> {
        let known = identity::rewrite_or_create(&**disk, "crashed", NodeId(1), new_uuid)?;
        Ok(u64::from_be_bytes(known.disk_uuid[..8].try_into()?) | 1)
    };
    Operation {
        name: "identity: made",
        before: Box::new(|_| Ok(())),
        act: Box::new(move |disk, acked| {
            *acked = make(disk)?;
            Ok(())
        }),
        check: Box::new(move |disk, crash| {
            ensure!(crash.acked == 0 || has_identity_twice(&**disk)?, "the identity files differ");
            let uuid = make(disk)?;
            ensure!(crash.acked == 0 || crash.acked == uuid, "the disk's uuid has changed");
            Ok(uuid)
        }),
    }
}

/// Whether both identity files are equal. Once the identity is in use, each copy must be able to repair the other.
fn has_identity_twice(disk: &dyn Disk) -> anyhow::Result<bool> {
    let read = |name| -> anyhow::Result<Vec<u8>> {
        let file = disk.open(name)?;
        let mut bytes = vec![0; file.len()? as usize];
        file.read_at(0, &mut bytes)?;
        Ok(bytes)
    };
    Ok(read("identity.toml")? == read("identity-copy.toml")?)
}

/// Creates the identity, the Raft log, the data file, the link and the promise, and records that all of them exist.
/// After an interrupted first start, the next start continues, and does not treat missing files as lost.
fn first_start() -> Operation {
    let start = |disk: &Arc<dyn Disk>, acked: &mut u64| -> anyhow::Result<()> {
        let id = NodeId(1);
        let known = identity::rewrite_or_create(&**disk, "crashed", id, new_uuid)?;
        let doubts = start_born(disk, known.born)?;
        ensure!(doubts.is_empty(), "a first start was taken for a loss: {doubts}");
        identity::mark_first_start_complete(&**disk, "crashed", id, known)?;
        *acked = 1;
        Ok(())
    };
    Operation {
        name: "first start: all files",
        before: Box::new(|_| Ok(())),
        act: Box::new(start),
        check: Box::new(move |disk, crash| {
            ensure!(crash.acked == 0 || has_identity_twice(&**disk)?, "the identity files differ");
            let known = identity::rewrite_or_create(&**disk, "crashed", NodeId(1), new_uuid)?;
            ensure!(crash.acked == 0 || known.born, "the note that all files exist is gone");
            start(disk, &mut 0)?;
            Ok(1)
        }),
    }
}

/// The imported copy gets its seal before its name. If it were sealed later, at the first start, a power failure while
/// the seal is written would leave what looks like a torn file from the operator, and the node would refuse to start.
/// And after a kill between writing and syncing the seal, the next process would make a file current whose seal is not
/// durable.
fn import() -> Operation {
    let plain = plain_file();
    let source = plain.clone();
    Operation {
        name: "first start: import, adopt",
        before: Box::new(|_| Ok(())),
        act: Box::new(move |disk, acked| {
            import_file(&**disk, &mut &source[..], source.len() as u64)?;
            *acked = 1;
            start_node(disk, 0)?;
            *acked = 2;
            Ok(())
        }),
        check: Box::new(move |disk, crash| {
            let was_there = import_file(&**disk, &mut &plain[..], plain.len() as u64)?.is_none();
            ensure!(was_there || crash.acked == 0, "the imported file is gone");
            let found = started(disk, crash.start)?;
            ensure!(found.bytes.starts_with(&plain), "the imported bytes were changed");
            let seal = found.checked.seal();
            // Every node that imports the same file must produce the same bytes.
            ensure!(
                seal.start == plain.len(),
                "the seal is at {}, not after the imported bytes",
                seal.start
            );
            ensure!(seal.end == found.bytes.len(), "there are bytes after the seal");
            Ok(2)
        }),
    }
}

/// Every node of a cluster must create the same first file, since the nodes would otherwise have no common history.
fn start_empty() -> Operation {
    Operation {
        name: "first start: an empty file",
        before: Box::new(|_| Ok(())),
        act: Box::new(start_once),
        check: Box::new(|disk, crash| {
            let found = started(disk, crash.start)?;
            ensure!(
                found.bytes == DataFileFixture::empty().bytes,
                "the first file differs from that of other nodes"
            );
            Ok(1)
        }),
    }
}

fn start_once(disk: &Arc<dyn Disk>, acked: &mut u64) -> anyhow::Result<()> {
    start_node(disk, 0)?;
    *acked = 1;
    Ok(())
}

// ---- what a start repairs ----

/// The last seq before the damage, in `start_damaged`.
const WHOLE: u64 = 3;

fn start_torn() -> Operation {
    let history = DataFileFixture::of(4, LARGE);
    let torn = history.bytes.len() - 700;
    let before = history.bytes[..torn].to_vec();
    Operation {
        name: "start: torn tail cut",
        before: Box::new(move |disk| put_current(disk, &before)),
        act: Box::new(start_once),
        check: Box::new(move |disk, crash| {
            let found = started(disk, crash.start)?;
            ensure!(!found.recovering, "a torn tail was treated as damage");
            let last = history.tip().seq.0 - 1;
            ensure!(
                found.bytes == history.upto(last),
                "the file was not cut at the torn transaction"
            );
            let tail = &history.bytes[history.end(last) as usize..torn];
            ensure!(kept(disk, tail)?, "the bytes that were cut off are gone");
            Ok(1)
        }),
    }
}

/// A file that got its length but not its last sectors counts as torn, too.
fn start_hollow() -> Operation {
    let history = DataFileFixture::of(4, LARGE);
    let mut before = history.bytes.clone();
    let last = history.tip().seq.0 - 1;
    let begins = history.end(last) as usize;
    let hollow = (begins + 700).next_multiple_of(512);
    before[hollow..].fill(0);
    let file = before.clone();
    Operation {
        name: "start: hollow tail cut",
        before: Box::new(move |disk| put_current(disk, &file)),
        act: Box::new(start_once),
        check: Box::new(move |disk, crash| {
            let found = started(disk, crash.start)?;
            ensure!(!found.recovering, "a hollow tail was treated as damage");
            ensure!(
                found.bytes == history.upto(last),
                "the file was not cut at the torn transaction"
            );
            ensure!(kept(disk, &before[begins..])?, "the bytes that were cut off are gone");
            Ok(1)
        }),
    }
}

/// A damaged file is cut only after the node has durably noted that it may have lost something.
fn start_damaged() -> Operation {
    let history = DataFileFixture::of(5, LARGE);
    let mut damaged = history.bytes.clone();
    damaged[history.end(WHOLE) as usize + 600] ^= 1;
    let before = damaged.clone();
    Operation {
        name: "start: damage kept aside",
        before: Box::new(move |disk| put_current(disk, &before)),
        act: Box::new(start_once),
        check: Box::new(move |disk, crash| {
            let found = started(disk, crash.start)?;
            ensure!(found.recovering, "the node lost transactions but does not know it");
            expect_loss(disk, damaged.len())?;
            ensure!(found.bytes == history.upto(WHOLE), "the file was not cut at the damage");
            let tail = &damaged[history.end(WHOLE) as usize..];
            ensure!(kept(disk, tail)?, "the bytes that were cut off are gone");
            Ok(1)
        }),
    }
}

/// The base is damaged. The node first notes that it has lost something, and then begins with an empty file.
fn start_anew() -> Operation {
    anew("start: damaged base kept aside", "g00000001.durus")
}

/// The empty file that replaced a damaged base is damaged as well. A crash here must not leave a link to a file that
/// does not exist.
fn start_anew_again() -> Operation {
    anew("start: damaged blank kept aside", "g00000001-blank.durus")
}

fn anew(name: &'static str, file: &'static str) -> Operation {
    let mut damaged = DataFileFixture::of(2, LARGE).bytes;
    damaged[20] ^= 1;
    let before = damaged.clone();
    Operation {
        name,
        before: Box::new(move |disk| {
            RaftLog::open(disk.clone())?;
            promise::write(&**disk, Epoch(1))?;
            put(&**disk, file, &before)?;
            Ok(disk.set_link(CURRENT, file)?)
        }),
        act: Box::new(start_once),
        check: Box::new(move |disk, crash| {
            let found = started(disk, crash.start)?;
            ensure!(found.recovering, "the node lost everything but does not know it");
            expect_loss(disk, damaged.len())?;
            ensure!(found.bytes == DataFileFixture::empty().bytes, "the new file is not empty");
            let mut names = disk.list()?.into_iter().filter(|name| name != CURRENT);
            let kept = names.any(|name| read(&**disk, &name).is_ok_and(|bytes| bytes == damaged));
            ensure!(kept, "the damaged file is gone");
            Ok(1)
        }),
    }
}

/// Checks that the node knows how much it may have acknowledged. Without that it could recover only in a new epoch.
fn expect_loss(disk: &Arc<dyn Disk>, end: usize) -> anyhow::Result<()> {
    let loss = loss::read(&**disk, Epoch(99))?.context("the node has no note of its loss")?;
    ensure!(
        loss.end == end as u64,
        "a file of {end} bytes was damaged, but the note says {loss:?}"
    );
    Ok(())
}

/// Whether a file in `orphans/` ends with this content.
fn kept(disk: &Arc<dyn Disk>, content: &[u8]) -> anyhow::Result<bool> {
    for name in disk.list()?.iter().filter(|name| name.starts_with("orphans/")) {
        if read(&**disk, name)?.ends_with(content) {
            return Ok(true);
        }
    }
    Ok(false)
}

// ---- appends ----

/// The last seq of the file before an append.
const DURABLE: u64 = 3;

/// A crash that keeps data in the order in which it was written cannot leave anything that looks like damage.
fn expect_sound(found: &RecoveredState, crash: &Crash) -> anyhow::Result<()> {
    ensure!(!found.recovering || !crash.ordered, "an unfinished append was treated as damage");
    Ok(())
}

fn append(name: &'static str, len: usize, count: u64) -> Operation {
    let history = DataFileFixture::of(2, LARGE).commits(count, len, 2);
    let written = history.clone();
    let before = history.upto(DURABLE).to_vec();
    Operation {
        name,
        before: Box::new(move |disk| put_current(disk, &before)),
        act: Box::new(move |disk, acked| {
            let file = open(disk)?;
            let tasks = (DURABLE..DURABLE + count).map(|seq| DiskTask::Append {
                file: file.clone(),
                offset: written.end(seq),
                bytes: written.part(seq, seq + 1),
                note_for: Some(Generation(1)),
            });
            run(&**disk, tasks.collect())?;
            *acked = DURABLE + count;
            Ok(())
        }),
        check: Box::new(move |disk, crash| {
            let found = started(disk, crash.start)?;
            expect_sound(&found, crash)?;
            expect_prefix(&found, &history, crash.acked.max(DURABLE))?;
            Ok(found.seq())
        }),
    }
}

/// The record of the synced offset is never ahead of the file, whatever a crash leaves of the notes. The task that
/// syncs the record has an older offset, as when it was queued before the disk had reported the append.
fn append_noted() -> Operation {
    let history = DataFileFixture::of(2, LARGE).commits(2, LARGE, 2);
    let written = history.clone();
    let before = history.upto(DURABLE).to_vec();
    let generation = Generation(1);
    Operation {
        name: "append, note, sync the note",
        before: Box::new(move |disk| {
            put_current(disk, &before)?;
            start_node(disk, 0)
        }),
        act: Box::new(move |disk, acked| {
            for seq in DURABLE..DURABLE + 2 {
                let (offset, bytes) = (written.end(seq), written.part(seq, seq + 1));
                let note_for = Some(generation);
                let append = DiskTask::Append { file: open(disk)?, offset, bytes, note_for };
                run(&**disk, vec![append, DiskTask::RaiseSynced { generation, offset }])?;
                let noted = synced::recorded_offset(&**disk, generation)?;
                ensure!(noted == written.end(seq + 1), "seq {} is not noted", seq + 1);
                *acked = seq + 1;
            }
            Ok(())
        }),
        check: Box::new(move |disk, crash| {
            let noted = synced::recorded_offset(&**disk, generation)?;
            let found = started(disk, crash.start)?;
            ensure!(noted <= found.bytes.len() as u64, "{noted} bytes are noted, but not there");
            // Only a crash during a start can take both slots.
            let least = history.end(crash.acked.max(DURABLE));
            ensure!(noted >= least || crash.start > 1, "the record is back at {noted} bytes");
            expect_sound(&found, crash)?;
            expect_prefix(&found, &history, crash.acked.max(DURABLE))?;
            Ok(found.seq())
        }),
    }
}

/// A promise becomes durable only after everything that was appended before it.
fn append_and_promise() -> Operation {
    let history = DataFileFixture::of(2, LARGE).commits(2, LARGE, 2);
    let written = history.clone();
    let before = history.upto(DURABLE).to_vec();
    Operation {
        name: "append, promise, append in a batch",
        before: Box::new(move |disk| {
            promise::write(&**disk, Epoch(1))?;
            put_current(disk, &before)
        }),
        act: Box::new(move |disk, acked| {
            let file = open(disk)?;
            let part = |seq: u64| DiskTask::Append {
                file: file.clone(),
                offset: written.end(seq),
                bytes: written.part(seq, seq + 1),
                note_for: Some(Generation(1)),
            };
            let promise = DiskTask::Promise { epoch: Epoch(7) };
            run(&**disk, vec![part(DURABLE), promise, part(DURABLE + 1)])?;
            *acked = DURABLE + 2;
            Ok(())
        }),
        check: Box::new(move |disk, crash| {
            let promised = promised(disk)?.context("the promise is gone")?;
            let found = started(disk, crash.start)?;
            expect_sound(&found, crash)?;
            let least = if promised == 7 { DURABLE + 1 } else { DURABLE };
            expect_prefix(&found, &history, crash.acked.max(least))?;
            ensure!(crash.acked <= DURABLE || promised == 7, "the promise went back to {promised}");
            Ok(if promised == 7 { found.seq() } else { DURABLE })
        }),
    }
}

// ---- promises ----

/// Reads the promise with the production code, and checks it with the simulator's own parser.
fn promised(disk: &Arc<dyn Disk>) -> anyhow::Result<Option<u64>> {
    let promised = promise::read(&**disk)?.map(|epoch| epoch.0);
    if promised.is_some() {
        let parsed = parse::promise(&read(&**disk, "promise")?);
        ensure!(parsed == promised, "two parsers of the promise disagree: {parsed:?} {promised:?}");
    }
    Ok(promised)
}

/// The first promise creates its file. A node must not rely on a promise file without a durable name, as a killed
/// process can leave it. And a power failure can leave a file of the right length that contains zeros, which must not
/// count as damaged in both copies, or the node could never start again.
fn promise_first() -> Operation {
    Operation {
        name: "promise, the first",
        before: Box::new(|_| Ok(())),
        act: Box::new(|disk, acked| {
            run(&**disk, vec![DiskTask::Promise { epoch: Epoch(5) }])?;
            *acked = 5;
            Ok(())
        }),
        check: Box::new(|disk, crash| {
            let promised = promised(disk)?;
            ensure!(matches!(promised, None | Some(5)), "promised {promised:?}");
            ensure!(promised.unwrap_or(0) >= crash.acked, "the promise {} is gone", crash.acked);
            Ok(promised.unwrap_or(0))
        }),
    }
}

fn promise_again() -> Operation {
    Operation {
        name: "promise, a second and third",
        before: Box::new(|disk| Ok(promise::write(&**disk, Epoch(5))?)),
        act: Box::new(|disk, acked| {
            for epoch in [6, 9] {
                run(&**disk, vec![DiskTask::Promise { epoch: Epoch(epoch) }])?;
                *acked = epoch;
            }
            Ok(())
        }),
        check: Box::new(|disk, crash| {
            let promised = promised(disk)?.context("the promise is gone")?;
            ensure!([5, 6, 9].contains(&promised), "{promised} was never promised");
            ensure!(
                promised >= crash.acked,
                "the promise went back from {} to {promised}",
                crash.acked
            );
            Ok(promised)
        }),
    }
}

// ---- cut back ----

const POINT: u64 = 2;
const ORPHAN: &str = "orphans/g00000001-seq3-5.orphan";
const HEADER: &str = "packmaster orphan 1\n\n";

/// A divergent tail is kept as an orphan and cut off. Then the common history is appended in its place.
fn cut_back() -> Operation {
    let old = DataFileFixture::of(4, LARGE);
    let new = old.clone().upto_seq(POINT).epoch(2).commits(1, LARGE, 9);
    let (before, onto) = (old.bytes.clone(), new.clone());
    Operation {
        name: "cut back, then append",
        before: Box::new(move |disk| put_current(disk, &before)),
        act: Box::new(move |disk, acked| {
            let file = open(disk)?;
            let offset = onto.end(POINT);
            let (keep_as, header) = (ORPHAN.to_string(), HEADER.to_string());
            run(&**disk, vec![DiskTask::CutBack { file: file.clone(), offset, keep_as, header }])?;
            *acked = 1;
            run(
                &**disk,
                vec![DiskTask::Append {
                    file,
                    offset,
                    bytes: onto.part(POINT, POINT + 2),
                    note_for: Some(Generation(1)),
                }],
            )?;
            *acked = 2;
            Ok(())
        }),
        check: Box::new(move |disk, crash| {
            let found = started(disk, crash.start)?;
            expect_sound(&found, crash)?;
            if found.bytes == old.bytes {
                ensure!(crash.acked == 0, "the cut was undone");
                return Ok(0);
            }
            expect_prefix(&found, &new, if crash.acked == 2 { POINT + 2 } else { POINT })?;
            let orphan =
                read(&**disk, ORPHAN).context("the file was cut, but the orphan is lost")?;
            let whole = [HEADER.as_bytes(), &old.bytes[old.end(POINT) as usize..]].concat();
            ensure!(orphan == whole, "the file was cut, but the orphan is incomplete");
            Ok(if found.seq() == POINT + 2 { 2 } else { 1 })
        }),
    }
}

/// The file was recorded as synced up to its old end. That record must not cover appends after the truncation.
fn cut_noted() -> Operation {
    let operation = cut_back();
    let before = operation.before;
    Operation {
        name: "cut back below what was noted, then append",
        before: Box::new(move |disk| {
            before(disk)?;
            start_node(disk, 0)
        }),
        ..operation
    }
}

// ---- names ----

fn create() -> Operation {
    Operation {
        name: "create",
        before: Box::new(|disk| put(&**disk, "other", b"other")),
        act: Box::new(|disk, acked| {
            run(&**disk, vec![DiskTask::Create { name: "fetching.durus".into() }])?;
            *acked = 1;
            Ok(())
        }),
        check: Box::new(|disk, crash| {
            ensure!(read(&**disk, "other")? == b"other", "another file was touched");
            let there = disk.exists("fetching.durus")?;
            ensure!(there || crash.acked == 0, "the created file is gone");
            Ok(u64::from(there && crash.acked == 1))
        }),
    }
}

fn rename() -> Operation {
    Operation {
        name: "rename",
        before: Box::new(|disk| put(&**disk, "building.durus", b"content")),
        act: Box::new(|disk, acked| {
            let (from, to) = ("building.durus".into(), "g00000002.durus".into());
            run(&**disk, vec![DiskTask::Rename { from, to }])?;
            *acked = 1;
            Ok(())
        }),
        check: Box::new(|disk, crash| {
            let renamed = disk.exists("g00000002.durus")?;
            ensure!(renamed || crash.acked == 0, "the rename was undone");
            ensure!(renamed != disk.exists("building.durus")?, "the file has two names or none");
            let name = if renamed { "g00000002.durus" } else { "building.durus" };
            ensure!(read(&**disk, name)? == b"content", "the content of the file is gone");
            Ok(u64::from(renamed && crash.acked == 1))
        }),
    }
}

/// Removes a data file and the marker file of a recovering node. A removal that was reported must not be undone.
fn remove() -> Operation {
    const NAMES: [&str; 2] = [RECOVERING, "g00000001.durus"];
    Operation {
        name: "remove",
        before: Box::new(|disk| {
            NAMES.iter().chain(&["other"]).try_for_each(|name| put(&**disk, name, b"content"))
        }),
        act: Box::new(|disk, acked| {
            let names = NAMES.iter().map(|name| name.to_string()).collect();
            run(&**disk, vec![DiskTask::Remove { names }])?;
            *acked = 1;
            Ok(())
        }),
        check: Box::new(|disk, crash| {
            ensure!(read(&**disk, "other")? == b"content", "another file was touched");
            for name in NAMES.iter().filter(|name| disk.exists(name).unwrap_or(true)) {
                ensure!(crash.acked == 0, "{name} was removed, but exists");
                ensure!(read(&**disk, name)? == b"content", "{name} lost its content");
            }
            Ok(crash.acked)
        }),
    }
}

/// Returns a different uuid on each call, so a start that creates a second identity is noticed.
fn new_uuid() -> Result<[u8; 16], identity::IdentityError> {
    static NEXT: AtomicU64 = AtomicU64::new(1);
    Ok(u128::from(NEXT.fetch_add(1, Ordering::Relaxed)).to_be_bytes())
}
