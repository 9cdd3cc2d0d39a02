//! All changes of the data file and the files beside it, as values.
//!
//! The core emits these tasks, and the shell or the simulator executes them on one thread in order, with a
//! `DiskTaskExecutor`. Because of the order, a promise is durable only after everything that was appended before it. A
//! failed task is never repeated: the contents of the disk are unknown until the file is read again. Only a write that
//! finds no space is repeated within its task, with space from the reserve (`reserve`). If that is not enough for an
//! append, it waits for the removal of files (`waiting_tasks`).

use std::iter::Peekable;
use std::sync::Arc;

use bytes::Bytes;
use packmaster_proto::control::{LostEnd, StoredPackHistory};
use serde::{Deserialize, Serialize};

use super::block_repair::{self, BlockPatch, RepairOutcome};
use super::loss::{self, LossBound};
use super::synced::NoteWriter;
use super::{
    Disk, DiskError, DiskFile, DiskVerb, disk_space, file_check, lost_end, promise, removed_oids,
    reserve, synced, waiting_tasks, whole,
};
use crate::types::{Chain, Epoch, Generation};

const JOINED_WRITE_BYTES_MAX: usize = 1 << 20;
/// An append of at most this many bytes, such as an epoch start, may use up the reserve. A longer one must leave half
/// of the part for elections.
pub(crate) const SHORT_APPEND_BYTES: usize = 256;

/// The first generation's file.
pub const FIRST: &str = "g00000001.durus";

/// The link to the data file of the current generation.
pub const CURRENT: &str = "current.durus";

/// The generation in a data file's name: "g00000012.durus" or "g00000012-89abcdef.durus".
pub fn generation_of(name: &str) -> Option<Generation> {
    let digits = name.strip_circumfix('g', ".durus")?;
    let digits = digits.split('-').next().filter(|digits| digits.len() >= 8)?;
    digits.parse().ok().map(Generation)
}

/// The file name of a generation that was made by a pack.
pub fn base_file_name(generation: Generation, base_hash: Chain) -> String {
    format!("g{:08}-{}.durus", generation.0, &base_hash.to_string()[..8])
}

const BUILDING_PREFIX: &str = "building";

/// The name of the base that this job builds. Each job has its own name, so that a cancelled job cannot interfere with
/// the next one.
pub(crate) fn temporary_base_name(job: u64) -> String {
    format!("{BUILDING_PREFIX}-{job}.durus")
}

/// Whether this is the name of an unfinished base: one that is being built, or one that a crash has left behind.
pub(crate) fn is_building(name: &str) -> bool {
    name.starts_with(BUILDING_PREFIX)
}

const PARTIAL_PREFIX: &str = "fetching";

/// The name of the file into which a base is fetched. It identifies the base. The content is verified before it is
/// used.
pub(crate) fn partial_name(generation: Generation, base_hash: Chain) -> String {
    format!("{PARTIAL_PREFIX}-{}", base_file_name(generation, base_hash))
}

pub(crate) fn is_partial(name: &str) -> bool {
    name.starts_with(PARTIAL_PREFIX)
}

/// The generation in the name of a base that is being fetched.
pub(crate) fn generation_of_partial(name: &str) -> Option<Generation> {
    generation_of(name.strip_prefix(PARTIAL_PREFIX)?.strip_prefix('-')?)
}

const DISPLACED_PREFIX: &str = "displaced-";

/// The name of a file whose own name a new base has taken, until the node can tell whether it needs that file.
pub(crate) fn displaced_name(name: &str, wall_us: u64) -> String {
    format!("{DISPLACED_PREFIX}{wall_us}-{name}")
}

pub(crate) fn is_displaced(name: &str) -> bool {
    name_before_displacement(name) != name
}

pub(crate) fn name_before_displacement(name: &str) -> &str {
    let parts = name.strip_prefix(DISPLACED_PREFIX).and_then(|rest| rest.split_once('-'));
    parts.map_or(name, |(_, before)| before)
}

/// The name of a file that `ctl restore` has sent.
pub fn upload_name(id: u64) -> String {
    format!("upload-{id:016x}")
}

/// The name under which a node keeps its own base, if another one was elected that may be wrong.
pub(crate) fn disputed_base_name(generation: Generation) -> String {
    format!("disputed-{generation}.durus")
}

/// The name of the file that records a loss of data that this node may have acknowledged (see `loss`). While it
/// exists, the node neither votes nor acknowledges. It is written before the damaged bytes are cut off.
pub const RECOVERING: &str = "recovering";

/// The name of the file that marks a disk as rolled back to an older copy, so that its later promises and
/// acknowledgements are lost. With `REJOINING` beside it, the next process begins with an empty Raft log.
pub const AMNESIAC: &str = "amnesiac";
/// The name of the file that tells the next process to keep all data files as orphans, and to rejoin without them.
pub const FORKED: &str = "forked";

/// The name of the file that confirms `AMNESIAC`. Version 0.2.0 did not write it, and could mistake a replacement
/// disk for a rolled-back one.
pub(crate) const CONFIRMED: &str = "amnesiac-confirmed";

/// The name of the file that marks a disk whose Raft log was lost and created anew. While it exists, the node takes no
/// part in Raft.
pub const REJOINING: &str = "rejoining";

/// One change to the data directory. It counts as done when it is durable.
pub enum DiskTask {
    /// Writes `bytes` at `offset` and syncs. Adjacent tasks share one sync. The bytes are verified: the core has
    /// checked or built their chain, or compared them with an agreed hash.
    Append {
        /// A data file, or a base that is being fetched.
        file: Arc<dyn DiskFile>,
        /// In bytes from the start of the file.
        offset: u64,
        /// The bytes to write, unchanged.
        bytes: Bytes,
        /// If the bytes end a transaction of the current file: its generation. Their end is then noted after the sync
        /// (see `synced`).
        note_for: Option<Generation>,
    },
    /// Stores the promise not to accept appends of epochs below `epoch`.
    Promise {
        /// The oldest epoch whose appends are still accepted.
        epoch: Epoch,
    },
    /// Saves everything from `offset` on in the file `keep_as`, after `header`, and then cuts the file there.
    CutBack {
        /// The data file to shorten.
        file: Arc<dyn DiskFile>,
        /// Its new length in bytes.
        offset: u64,
        /// The name of a new file for the removed bytes.
        keep_as: String,
        /// Text that tells a person what these bytes are.
        header: String,
    },
    /// Writes verified bytes over damaged blocks, and saves the old ones.
    Mend(BlockPatch),
    /// Records what this disk has lost, before the damaged bytes are cut off; see `loss`.
    NoteLoss(LossBound),
    /// Records what a single node knows of missing commits; see `lost_end`.
    NoteMissingCommits(Box<LostEnd>),
    /// Records what packs have removed; see `removed_oids`. Never fails, and is not durable.
    NotePackHistory(Box<StoredPackHistory>),
    /// Records how far a file that becomes the current one is durable; see `synced`.
    ResetSynced {
        /// The generation of the data file.
        generation: Generation,
        /// All bytes before this offset are synced.
        offset: u64,
    },
    /// Makes the record of the current file durable. A greater offset that appends have noted stays.
    RaiseSynced {
        /// The generation of the data file.
        generation: Generation,
        /// All bytes before this offset are synced.
        offset: u64,
    },
    /// Re-creates files that have lost their names while this process runs; see `file_check`. Never fails: the result
    /// says what could not be re-created.
    LookAtNames(file_check::ExpectedFiles),
    /// Makes `target` the current file.
    Flip {
        /// The name of a data file.
        target: String,
    },
    /// Creates an empty file, or empties an existing one. The name is durable, too.
    Create {
        /// Relative to the data directory.
        name: String,
    },
    /// Gives a file another name, atomically and durably.
    Rename {
        /// The present name.
        from: String,
        /// The new name. A file that has it is replaced.
        to: String,
    },
    /// Removes files, if they exist.
    Remove {
        /// Relative to the data directory.
        names: Vec<String>,
    },
}

impl DiskTask {
    /// 0 unless the task is an append. Other tasks write little.
    pub(crate) fn appended_bytes(&self) -> u64 {
        if let DiskTask::Append { bytes, .. } = self { bytes.len() as u64 } else { 0 }
    }
}

/// The result of a task.
#[derive(Clone, Serialize, Deserialize)]
pub enum DiskTaskResult {
    /// The task has no result other than being durable.
    Nothing,
    /// The result of [`DiskTask::Create`]: the empty file, open.
    Created(Arc<dyn DiskFile>),
    /// The result of [`DiskTask::Mend`].
    Mended(RepairOutcome),
    /// The result of [`DiskTask::LookAtNames`].
    Looked(file_check::FileCheckFindings),
}

/// Executes one batch of tasks; see [`DiskTaskExecutor`].
pub fn perform(
    disk: &dyn Disk,
    tasks: Vec<(u64, DiskTask)>,
) -> Vec<(u64, Result<DiskTaskResult, DiskError>)> {
    DiskTaskExecutor::default().perform(disk, tasks)
}

/// Executes batches of tasks in order. After the first failure, no further task is tried, in later batches either: a
/// write after a failed one would leave a gap.
#[derive(Default)]
pub struct DiskTaskExecutor {
    first_failure: Option<String>,
    waits_for_space: bool,
    /// An append that has found no space, and all tasks after it.
    waiting: Vec<(u64, DiskTask)>,
    /// Open while only appends follow each other.
    note_writer: Option<NoteWriter>,
}

/// What a [`DiskTask::Append`] adds to its file, with the number of the task.
struct AppendPart {
    number: u64,
    offset: u64,
    bytes: Bytes,
    note_for: Option<Generation>,
}

/// An append that waits for its sync.
struct WrittenAppend {
    number: u64,
    file: Arc<dyn DiskFile>,
    note: Option<(Generation, u64)>,
}

impl AppendPart {
    fn end(&self) -> u64 {
        self.offset + self.bytes.len() as u64
    }

    fn written_to(&self, file: &Arc<dyn DiskFile>) -> WrittenAppend {
        let note = self.note_for.map(|generation| (generation, self.end()));
        WrittenAppend { number: self.number, file: file.clone(), note }
    }

    fn into_task(self, file: &Arc<dyn DiskFile>) -> (u64, DiskTask) {
        let AppendPart { number, offset, bytes, note_for } = self;
        (number, DiskTask::Append { file: file.clone(), offset, bytes, note_for })
    }
}

impl DiskTaskExecutor {
    /// An executor for a node. If an append finds no space, its error is not its last result: that task and all later
    /// ones wait, and are tried again whenever a removal of data files arrives.
    pub fn waiting_for_space() -> DiskTaskExecutor {
        DiskTaskExecutor { waits_for_space: true, ..DiskTaskExecutor::default() }
    }

    /// Whether a task has failed.
    pub fn is_broken(&self) -> bool {
        self.first_failure.is_some() || !self.waiting.is_empty()
    }

    /// Executes the tasks in order. Returns one result for each, with its number.
    pub fn perform(
        &mut self,
        disk: &dyn Disk,
        tasks: Vec<(u64, DiskTask)>,
    ) -> Vec<(u64, Result<DiskTaskResult, DiskError>)> {
        if self.waiting.is_empty() {
            return self.perform_in_order(disk, tasks);
        }
        let may_have_space =
            tasks.iter().any(|(_, task)| waiting_tasks::removes_only_data_files(task));
        self.waiting.extend(tasks);
        if !may_have_space {
            return Vec::new();
        }
        let mut tasks = std::mem::take(&mut self.waiting);
        let moot = waiting_tasks::put_removals_first(&mut tasks);
        let mut results =
            Vec::from_iter(moot.into_iter().map(|number| (number, Ok(DiskTaskResult::Nothing))));
        results.extend(self.perform_in_order(disk, tasks));
        if !self.is_broken() {
            // If this fails, the next start checks for a little more space than it needs.
            let _ = disk_space::clear_record(disk);
        }
        results
    }

    fn perform_in_order(
        &mut self,
        disk: &dyn Disk,
        tasks: Vec<(u64, DiskTask)>,
    ) -> Vec<(u64, Result<DiskTaskResult, DiskError>)> {
        let mut results = Vec::with_capacity(tasks.len());
        let mut written: Vec<WrittenAppend> = Vec::new();
        let mut tasks = tasks.into_iter().peekable();
        while let Some((number, task)) = tasks.next() {
            if let Some(why) = &self.first_failure {
                results.push((number, Err(skipped_after_failure_error(why))));
                continue;
            }
            if let DiskTask::Append { file, offset, bytes, note_for } = task {
                let first = AppendPart { number, offset, bytes, note_for };
                let (parts, bytes) = take_adjacent_appends(first, &file, &mut tasks);
                match write_append_using_reserve(disk, &*file, offset, &bytes) {
                    Ok(()) => written.extend(parts.iter().map(|part| part.written_to(&file))),
                    Err(error) if self.waits_for_space && error.is_write_without_space() => {
                        self.sync_appended_files(disk, &mut written, &mut results);
                        results.push((number, Err(error)));
                        self.waiting.extend(parts.into_iter().map(|part| part.into_task(&file)));
                        self.waiting.extend(tasks.by_ref());
                    }
                    Err(error) => {
                        let why = error.to_string();
                        self.first_failure = Some(why.clone());
                        self.sync_appended_files(disk, &mut written, &mut results);
                        results.push((number, Err(error)));
                        for other in &parts[1..] {
                            results.push((other.number, Err(skipped_after_failure_error(&why))));
                        }
                    }
                }
                continue;
            }
            self.sync_appended_files(disk, &mut written, &mut results);
            self.note_writer = None;
            let result = match &self.first_failure {
                Some(why) => Err(skipped_after_failure_error(why)),
                None => perform_non_append_task(disk, task),
            };
            let result = result.map_err(|error| disk_space::note_if_full(disk, error, 0));
            if let Err(error) = &result {
                self.first_failure.get_or_insert_with(|| error.to_string());
            }
            results.push((number, result));
        }
        self.sync_appended_files(disk, &mut written, &mut results);
        results
    }

    /// Syncs each written file once, notes how far that is, and then reports the appends as done.
    fn sync_appended_files(
        &mut self,
        disk: &dyn Disk,
        written: &mut Vec<WrittenAppend>,
        results: &mut Vec<(u64, Result<DiskTaskResult, DiskError>)>,
    ) {
        let mut synced: Vec<(&Arc<dyn DiskFile>, Option<String>)> = Vec::new();
        for WrittenAppend { number, file, .. } in written.iter() {
            let known = synced.iter().position(|(other, _)| Arc::ptr_eq(other, file));
            let at = known.unwrap_or_else(|| {
                let to_file = written.iter().filter(|other| Arc::ptr_eq(&other.file, file));
                let note = to_file.rev().find_map(|append| append.note);
                let failed = self.sync_and_note(disk, &**file, note).err();
                synced.push((file, failed.map(|error| error.to_string())));
                synced.len() - 1
            });
            let result = match &synced[at].1 {
                None => Ok(DiskTaskResult::Nothing),
                Some(why) => {
                    self.first_failure.get_or_insert_with(|| why.clone());
                    Err(skipped_after_failure_error(why))
                }
            };
            results.push((*number, result));
        }
        written.clear();
    }

    fn sync_and_note(
        &mut self,
        disk: &dyn Disk,
        file: &dyn DiskFile,
        note: Option<(Generation, u64)>,
    ) -> Result<(), DiskError> {
        if mutant!(NoteBeforeSync) {
            self.write_note(disk, note)?;
        }
        if !mutant!(AckBeforeSync) {
            file.sync()?;
        }
        if !mutant!(SyncNotNoted) { self.write_note(disk, note) } else { Ok(()) }
    }

    fn write_note(
        &mut self,
        disk: &dyn Disk,
        note: Option<(Generation, u64)>,
    ) -> Result<(), DiskError> {
        let Some((generation, offset)) = note else { return Ok(()) };
        if self.note_writer.is_none() {
            self.note_writer = NoteWriter::open(disk)?;
        }
        self.note_writer.as_ref().map_or(Ok(()), |writer| writer.note(generation, offset))
    }
}

/// Writes the bytes of an append. If they do not fit into a directory with a reserve, the written part is removed
/// again, and the error is not `NoSpace`: the next process need not wait, since it sees that the disk is full.
fn write_append_using_reserve(
    disk: &dyn Disk,
    file: &dyn DiskFile,
    offset: u64,
    bytes: &[u8],
) -> Result<(), DiskError> {
    reserve::hold_blocks_for_append(disk, file, offset, bytes.len() as u64);
    let kept_bytes = if bytes.len() <= SHORT_APPEND_BYTES { 0 } else { reserve::LAST_BYTES };
    let write = || file.write_at(offset, bytes);
    let Err(error) = reserve::retry_with_reserve_down_to(disk, kept_bytes, write) else {
        return Ok(());
    };
    // The free space does not show that a quota is used up.
    let is_visible = error.is_no_space()
        && reserve::reserved_bytes(disk) > 0
        && disk.free_bytes().is_ok_and(|free_bytes| free_bytes < bytes.len() as u64);
    if is_visible && file.truncate(offset).is_ok() {
        return Err(error);
    }
    Err(disk_space::note_if_full(disk, error, bytes.len() as u64))
}

/// Takes consecutive appends to one file, so that they are written at once. Also returns their joined bytes.
fn take_adjacent_appends(
    first: AppendPart,
    file: &Arc<dyn DiskFile>,
    tasks: &mut Peekable<std::vec::IntoIter<(u64, DiskTask)>>,
) -> (Vec<AppendPart>, Bytes) {
    let (start, mut end) = (first.offset, first.end());
    let mut parts = vec![first];
    let fits = |(_, task): &(u64, DiskTask), end: u64| {
        let DiskTask::Append { file: other, offset, bytes, .. } = task else { return false };
        let is_adjacent = Arc::ptr_eq(file, other) && *offset == end;
        is_adjacent && (end - start) as usize + bytes.len() <= JOINED_WRITE_BYTES_MAX
    };
    while let Some((number, DiskTask::Append { offset, bytes, note_for, .. })) =
        tasks.next_if(|task| fits(task, end))
    {
        end += bytes.len() as u64;
        parts.push(AppendPart { number, offset, bytes, note_for });
    }
    let bytes = match &parts[..] {
        [only] => only.bytes.clone(),
        parts => Vec::from_iter(parts.iter().map(|part| &part.bytes[..])).concat().into(),
    };
    (parts, bytes)
}

fn skipped_after_failure_error(why: &str) -> DiskError {
    let source = std::io::Error::other(why.to_string());
    DiskError::Io { verb: DiskVerb::Skipped, name: "data file".into(), source }
}

fn perform_non_append_task(disk: &dyn Disk, task: DiskTask) -> Result<DiskTaskResult, DiskError> {
    match task {
        DiskTask::Append { .. } => unreachable!("appends are handled by the caller"),
        DiskTask::Promise { epoch } => whole::retry_if_removed(|| promise::write(disk, epoch))?,
        DiskTask::ResetSynced { generation, offset } => {
            whole::retry_if_removed(|| synced::write(disk, generation, offset))?;
        }
        DiskTask::NoteMissingCommits(record) => lost_end::write(disk, &record)?,
        DiskTask::NotePackHistory(history) => removed_oids::write(disk, &history),
        DiskTask::RaiseSynced { generation, offset } => {
            whole::retry_if_removed(|| synced::raise(disk, generation, offset))?;
        }
        DiskTask::NoteLoss(loss) => whole::retry_if_removed(|| loss::write(disk, loss))?,
        DiskTask::CutBack { file, offset, keep_as, header } => {
            let cut_bytes = file.len()?.saturating_sub(offset);
            let cut = || save_tail_and_truncate(disk, &*file, offset, &keep_as, &header);
            reserve::retry_with_reserve(disk, || whole::retry_if_removed(cut))
                .map_err(|error| disk_space::note_if_full(disk, error, cut_bytes))?;
            reserve::hold_blocks_of_current(disk, &*file);
        }
        DiskTask::Mend(work) => {
            return block_repair::repair_blocks(disk, &work).map(DiskTaskResult::Mended);
        }
        DiskTask::LookAtNames(expected) => {
            return file_check::check_files(disk, &expected).map(DiskTaskResult::Looked);
        }
        DiskTask::Flip { target } => {
            reserve::pass_held_blocks_to(disk, &target);
            if mutant!(FlipInTwoSteps) {
                disk.remove(CURRENT)?;
                disk.sync_dir()?;
            }
            whole::retry_if_removed(|| {
                reserve::retry_with_reserve(disk, || disk.set_link(CURRENT, &target))?;
                if !mutant!(FlipNotDurable) { disk.sync_dir() } else { Ok(()) }
            })?;
        }
        DiskTask::Create { name } => {
            let create = || {
                let file = reserve::retry_with_reserve(disk, || disk.create(&name))?;
                disk.sync_dir().map(|()| file)
            };
            return whole::retry_if_removed(create).map(DiskTaskResult::Created);
        }
        DiskTask::Rename { from, to } => {
            match reserve::retry_with_reserve(disk, || disk.rename(&from, &to)) {
                // An earlier task or an operator has removed the file, so there is nothing to keep.
                Err(DiskError::Missing { .. })
                    if is_displaced(&to) || to.starts_with("orphans/") => {}
                renamed => renamed?,
            }
            disk.sync_dir()?;
        }
        DiskTask::Remove { names } => {
            for name in names {
                // A cancelled job may be removing the same file.
                match disk.remove(&name) {
                    Ok(()) | Err(DiskError::Missing { .. }) => {}
                    Err(error) => return Err(error),
                }
            }
            disk.sync_dir()?;
        }
    }
    Ok(DiskTaskResult::Nothing)
}

/// Cuts the file after the cut bytes are saved durably. After a crash in between the file is unchanged, and the cut is
/// decided again.
fn save_tail_and_truncate(
    disk: &dyn Disk,
    file: &dyn DiskFile,
    offset: u64,
    keep_as: &str,
    header: &str,
) -> Result<(), DiskError> {
    const CHUNK: u64 = 1 << 20;
    let end = file.len()?;
    if end <= offset {
        return Ok(());
    }
    // Other bytes will be written after the cut. The record must not say that they are synced.
    synced::lower_offset_to(disk, offset)?;
    if mutant!(OrphanNotKept) {
        file.truncate(offset)?;
        return file.sync();
    }
    let chunks =
        || (offset..end).step_by(CHUNK as usize).map(|at| (at, CHUNK.min(end - at) as usize));
    let kept =
        reserve::write_new_file(disk, keep_as, header.len() as u64 + end - offset, |kept| {
            kept.write_at(0, header.as_bytes())?;
            for (at, len) in chunks() {
                // The bytes are saved as they are, damaged or not.
                let mut chunk = vec![0; len];
                file.read_unchecked(at, &mut chunk)?;
                kept.write_at(header.len() as u64 + at - offset, &chunk)?;
            }
            Ok(())
        })?;
    kept.sync()?;
    disk.sync_dir()?;
    // A read may be misdirected to another offset. So the copy is compared before the original is truncated.
    for (at, len) in chunks() {
        let mut cut = vec![0; len];
        let mut copy = vec![0; len];
        file.read_unchecked(at, &mut cut)?;
        kept.read_at(header.len() as u64 + at - offset, &mut copy)?;
        if cut != copy {
            return Err(DiskError::Changed { name: file.name().to_owned(), offset: at });
        }
    }
    if !mutant!(CutLeftOut) {
        file.truncate(offset)?;
    }
    file.sync()
}

#[cfg(test)]
mod tests {
    use std::sync::Mutex;
    use std::sync::atomic::{AtomicBool, Ordering};

    use super::*;
    use crate::storage::layer::FileLayer;
    use crate::storage::mem::MemDisk;

    /// Records its writes. With `astray`, the first read returns the data at the beginning of the file.
    struct Watched {
        file: Arc<dyn DiskFile>,
        astray: AtomicBool,
        writes: Mutex<Vec<(u64, usize)>>,
    }

    impl Watched {
        fn new(file: Arc<dyn DiskFile>, astray: bool) -> Arc<Watched> {
            Arc::new(Watched { file, astray: astray.into(), writes: Mutex::default() })
        }
    }

    impl FileLayer for Watched {
        fn file(&self) -> &dyn DiskFile {
            &*self.file
        }

        fn on_read(&self, offset: u64, buf: &mut [u8]) -> Result<(), DiskError> {
            let astray = self.astray.swap(false, Ordering::Relaxed);
            self.file.read_at(if astray { 0 } else { offset }, buf)
        }

        fn on_write(&self, offset: u64, data: &[u8]) -> Result<(), DiskError> {
            self.writes.lock().unwrap().push((offset, data.len()));
            self.file.write_at(offset, data)
        }
    }

    #[test]
    fn consecutive_appends_are_written_at_once() {
        let disk = MemDisk::new();
        let noting = |name| Watched::new(disk.create(name).unwrap(), false);
        let (one, other) = (noting("one"), noting("other"));
        let append = |file: &Arc<Watched>, offset, bytes: &'static [u8]| DiskTask::Append {
            file: file.clone(),
            offset,
            bytes: Bytes::from_static(bytes),
            note_for: None,
        };
        static LARGE: [u8; JOINED_WRITE_BYTES_MAX] = [b'l'; JOINED_WRITE_BYTES_MAX];
        let tasks = [
            append(&one, 0, b"12"),
            append(&one, 2, b"345"),
            append(&one, 5, b"6"),
            append(&other, 0, b"abc"),
            append(&one, 6, b"7"),
            // Not at the end of the last append: the file was cut in between.
            append(&one, 3, b"x"),
            append(&other, 3, b"d"),
            append(&other, 4, &LARGE),
            append(&other, 4 + LARGE.len() as u64, b"e"),
        ];
        let numbered: Vec<_> = (10..).zip(tasks).collect();
        let done = perform(&disk, numbered);
        let numbers: Vec<u64> = done.iter().map(|(number, _)| *number).collect();
        assert_eq!(numbers, (10..19).collect::<Vec<_>>());
        assert!(done.iter().all(|(_, result)| result.is_ok()));
        assert_eq!(*one.writes.lock().unwrap(), [(0, 6), (6, 1), (3, 1)]);
        let large = LARGE.len();
        assert_eq!(
            *other.writes.lock().unwrap(),
            [(0, 3), (3, 1), (4, large), (4 + large as u64, 1)]
        );
        let mut bytes = [0; 7];
        one.read_at(0, &mut bytes).unwrap();
        assert_eq!(&bytes, b"123x567");
    }

    /// Regression: the orphan held other bytes than were cut off.
    #[test]
    fn a_file_is_cut_only_after_the_copy_is_verified() {
        let disk = MemDisk::new();
        let file = disk.create("data").unwrap();
        file.write_at(0, b"committed and not so").unwrap();
        let file: Arc<dyn DiskFile> = Watched::new(file, true);
        let cut = || {
            let (file, keep_as, header) = (file.clone(), "orphan".to_owned(), "why\n".to_owned());
            let task = DiskTask::CutBack { file, offset: 10, keep_as, header };
            perform(&disk, vec![(1, task)]).pop().unwrap().1
        };
        assert!(matches!(cut(), Err(DiskError::Changed { .. })));
        assert_eq!(file.len().unwrap(), 20, "nothing is lost");
        assert!(cut().is_ok());
        assert_eq!(file.len().unwrap(), 10);
        let mut kept = [0; 14];
        disk.open("orphan").unwrap().read_at(0, &mut kept).unwrap();
        assert_eq!(&kept, b"why\nand not so");
    }
}
