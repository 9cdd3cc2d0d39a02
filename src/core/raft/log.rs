//! The durable Raft log: two mirrored files that survive a crash at any point and detect damage.
//!
//! `append` returns when the record is durable in both copies. The log is rewritten when a snapshot makes earlier
//! entries useless, when enough of it is garbage, and to repair it. A rewrite creates two new files under temporary
//! names, syncs them, renames a, syncs the directory, renames b, and syncs the directory again. So if copy a has a
//! newer generation than copy b, nothing was appended since, and either of them is the whole log. On a
//! full disk, only a repair rewrites the log. A snapshot is then appended like any record, into blocks that both files
//! hold beyond their ends.
//!
//! Disk errors are final. It is unknown how much of a failed write is on the disk, so nothing is retried: every later
//! append fails, and the node must restart and read its log again. What it reads then may be in the page cache only
//! (`storage::again`), so both copies are written again before they are used. The one exception is a write that finds
//! no space: the same bytes are written again, with space from the reserve (`storage::reserve`).

use std::sync::Arc;

use packmaster_proto::control::{RaftEntry, RaftHardState, RaftRecord, RaftSnapshot};
use prost::Message;

use super::format::{self, MergedLogRecords, UnreadableRecord};
use super::image::LogImage;
use crate::storage::{Disk, DiskError, DiskFile, again, disk_space, reserve, whole};

/// Greater generations and seqs are refused, whatever their checksums say.
const GENERATION_AND_SEQ_MAX: u64 = 1 << 62;
/// The two copies, in the order in which they are written.
const FILE_NAMES: [&str; 2] = ["raft-a.log", "raft-b.log"];
/// The copies are synced one after the other.
pub(crate) const SYNCS_PER_RECORD: u64 = FILE_NAMES.len() as u64;
const TEMPORARY: [&str; 2] = ["raft-a.tmp", "raft-b.tmp"];
/// The names under which damaged copies are kept when the log is created anew.
const DAMAGED_FILE_NAMES: [&str; 2] = ["raft-a.lost", "raft-b.lost"];
/// Files up to this length in bytes are not rewritten.
const REWRITE_ABOVE_BYTES: u64 = 1 << 20;
/// A file is rewritten when it has grown by this factor since the last rewrite.
const REWRITE_GROWTH_FACTOR: u64 = 4;
/// Each file holds blocks for at least this many bytes beyond its end: enough for hundreds of elections.
const HELD_BYTES: u64 = 256 << 10;
/// Both copies are read back after this many calls of `repair_files_if_needed`: ten minutes, at two calls per second.
const FILE_CHECKS_PER_READ_BACK: u32 = 1200;

/// Why the Raft log cannot be read or written.
#[derive(Debug, thiserror::Error)]
pub enum RaftLogError {
    /// Reading, writing or syncing has failed.
    #[error(transparent)]
    Disk(#[from] DiskError),
    /// The log cannot be recovered from its two copies.
    #[error(
        "the Raft log (raft-a.log, raft-b.log) is damaged at byte {offset}: {why}. Keep both files. If you have an \
         exact copy of either from when this node last ran, put it back and start the node again; with an older copy \
         the node could vote twice"
    )]
    Corrupt {
        /// Where the damage begins, in bytes.
        offset: u64,
        /// What is wrong there.
        why: String,
    },
    /// An earlier write has failed, so the log takes no more records.
    #[error("append to the Raft log: refused after an earlier disk error")]
    Failed,
}

impl From<UnreadableRecord> for RaftLogError {
    fn from(damage: UnreadableRecord) -> Self {
        RaftLogError::Corrupt { offset: damage.offset, why: damage.why.into() }
    }
}

/// The content of the log when it was opened.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct OpenedLogContent {
    /// The newest term, vote and commit index.
    pub hard_state: RaftHardState,
    /// The entries, without gaps. The first entry follows the snapshot, or has index 1.
    pub entries: Vec<RaftEntry>,
    /// The state that replaces all earlier entries, if there is one.
    pub snapshot: Option<RaftSnapshot>,
    /// There were no files. Other files of the data directory show whether it is new or has lost them.
    pub fresh: bool,
    /// What was wrong with the files and has been repaired, for the node's log.
    pub repaired: Option<String>,
}

impl OpenedLogContent {
    /// Whether the log has neither a snapshot nor entries.
    pub fn is_empty(&self) -> bool {
        self.entries.is_empty() && self.snapshot.is_none()
    }

    /// Whether nothing was ever stored in the log.
    pub fn is_blank(&self) -> bool {
        self.hard_state == RaftHardState::default() && self.is_empty()
    }
}

/// An open Raft log, to which the shell appends the records that the core gives it.
pub struct RaftLog {
    disk: Arc<dyn Disk>,
    /// The two copies; empty if the log is lost.
    files: Vec<Arc<dyn DiskFile>>,
    rewrite_number: u64,
    last_seq: u64,
    /// Length of both files in bytes.
    file_len: u64,
    /// Length of both files after the last rewrite, in bytes.
    file_bytes_after_rewrite: u64,
    image: LogImage,
    has_write_failed: bool,
    /// Number of calls of `repair_files_if_needed`.
    file_check_count: u32,
}

impl RaftLog {
    /// Whether any file of a log exists. Both exist before the first record is acknowledged.
    pub fn exists(disk: &dyn Disk) -> Result<bool, DiskError> {
        FILE_NAMES.iter().try_fold(false, |any, name| Ok(any | disk.exists(name)?))
    }

    /// Reads a log that no node uses, without changing anything. `prefix` is put before the usual file names. None if
    /// there is no log.
    pub fn look(disk: &dyn Disk, prefix: &str) -> Result<Option<OpenedLogContent>, RaftLogError> {
        let [a, b] = FILE_NAMES.map(|name| read(disk, &format!("{prefix}{name}")));
        let a = a?;
        let b = b?;
        if a.is_none() && b.is_none() {
            return Ok(None);
        }
        let LogImage { hard_state, snapshot, entries } = select_log_from_copies(&a, &b)?.image;
        let entries = entries.into();
        Ok(Some(OpenedLogContent { hard_state, entries, snapshot, fresh: false, repaired: None }))
    }

    /// A placeholder for a log that is lost. It creates no files, so that the next start finds the old ones if somebody
    /// puts them back.
    pub fn lost(disk: Arc<dyn Disk>) -> (RaftLog, OpenedLogContent) {
        let empty = RaftLog::from_files(disk, Vec::new(), LogImage::default(), 0, 0, 0);
        let log = RaftLog { has_write_failed: true, ..empty };
        (log, OpenedLogContent { fresh: true, ..Default::default() })
    }

    /// Creates a new log in place of a lost one. With `keep`, what is left of the lost one is kept for administrators.
    pub(crate) fn replace_lost_log(
        disk: Arc<dyn Disk>,
        keep: bool,
    ) -> Result<(RaftLog, OpenedLogContent), RaftLogError> {
        for (name, aside) in FILE_NAMES.iter().zip(DAMAGED_FILE_NAMES) {
            match (disk.exists(name)?, keep) {
                (true, true) => disk.rename(name, aside)?,
                (true, false) => disk.remove(name)?,
                (false, _) => {}
            }
        }
        disk.sync_dir()?;
        RaftLog::open(disk)
    }

    /// Reads the log, repairs what one valid copy allows, and creates a new log if there is none.
    pub fn open(disk: Arc<dyn Disk>) -> Result<(RaftLog, OpenedLogContent), RaftLogError> {
        let [a, b] = [read(&*disk, FILE_NAMES[0])?, read(&*disk, FILE_NAMES[1])?];
        let left_over = TEMPORARY.iter().try_fold(false, |any, name| Ok(any | disk.exists(name)?));
        let left_over: bool = left_over.map_err(RaftLogError::Disk)?;
        if a.is_none() && b.is_none() {
            let log = RaftLog::write_new_files(disk, LogImage::default(), 1, 1)?;
            return Ok((log, OpenedLogContent { fresh: true, ..Default::default() }));
        }
        let SelectedLog { generation, contents, image, newest_header_generation } =
            select_log_from_copies(&a, &b)?;
        let mut repaired = None;
        let log = if contents.both_intact && !left_over {
            let end = contents.end_offset as u64;
            let files = vec![disk.open(FILE_NAMES[0])?, disk.open(FILE_NAMES[1])?];
            // An earlier process may have left records that were never synced, or whose sync failed. This process will
            // act on them, so they are written again. Both copies are equal.
            for (file, bytes) in files.iter().zip([&a, &b]) {
                match bytes {
                    Some(bytes) if !mutant!(RaftBelievedFromCache) => {
                        again::rewrite_and_sync_small_file(&**file, &bytes[..contents.end_offset])?
                    }
                    _ => file.sync()?,
                }
            }
            disk.sync_dir()?;
            RaftLog::from_files(disk, files, image.clone(), generation, contents.last_seq, end)
        } else {
            repaired = Some(describe_repair(&a, &b, &contents, left_over));
            let generation = newest_header_generation + 1;
            RaftLog::write_new_files(disk, image.clone(), generation, contents.last_seq + 1)?
        };
        let LogImage { hard_state, snapshot, entries } = image;
        let entries = entries.into();
        Ok((log, OpenedLogContent { hard_state, entries, snapshot, fresh: false, repaired }))
    }

    /// Appends a record durably. After an error, every later append fails.
    pub fn append(&mut self, record: &RaftRecord) -> Result<(), RaftLogError> {
        if self.has_write_failed {
            return Err(RaftLogError::Failed);
        }
        if let Err(error) = self.image.apply(record) {
            panic!("a record that does not fit the Raft log: {error}; record {record:?}");
        }
        let large = self.file_len
            > REWRITE_ABOVE_BYTES.max(REWRITE_GROWTH_FACTOR * self.file_bytes_after_rewrite);
        let is_rewrite_due = record.snapshot.is_some() || large;
        let done = if is_rewrite_due && !reserve::is_nearly_full(&*self.disk) {
            self.rewrite()
        } else {
            self.append_to_both_copies(record)
        };
        self.has_write_failed = done.is_err();
        Ok(done.map_err(|error| disk_space::note_if_full(&*self.disk, error, 2 * self.file_len))?)
    }

    /// Rewrites both copies if one of them has lost its name while this process runs, or if another file has that name;
    /// returns true then. Every `FILE_CHECKS_PER_READ_BACK` calls it also reads them and rewrites them if either is
    /// damaged. Otherwise the second copy could be damaged as well before the next start reads them. After an error,
    /// every later append fails.
    pub fn repair_files_if_needed(&mut self) -> Result<bool, RaftLogError> {
        if self.has_write_failed {
            return Ok(false);
        }
        hold_blocks(&self.files, self.file_len);
        let mut named = true;
        for (file, name) in self.files.iter().zip(FILE_NAMES) {
            named = named && file.is_named(name)?;
        }
        self.file_check_count += 1;
        let is_read = self.file_check_count.is_multiple_of(FILE_CHECKS_PER_READ_BACK);
        if named && !(is_read && self.is_damaged()) {
            return Ok(false);
        }
        let done = self.rewrite();
        self.has_write_failed = done.is_err();
        done.map_err(|error| disk_space::note_if_full(&*self.disk, error, 2 * self.file_len))?;
        Ok(true)
    }

    /// Whether either copy is missing anything that was appended.
    fn is_damaged(&self) -> bool {
        let [Ok(a), Ok(b)] = FILE_NAMES.map(|name| read(&*self.disk, name)) else { return true };
        !select_log_from_copies(&a, &b)
            .is_ok_and(|copy| copy.contents.both_intact && copy.contents.last_seq == self.last_seq)
    }

    fn append_to_both_copies(&mut self, record: &RaftRecord) -> Result<(), DiskError> {
        let bytes =
            format::encode_record(self.rewrite_number, self.last_seq + 1, &record.encode_to_vec());
        // This order distinguishes a torn write from corruption (see `format`).
        for file in &self.files {
            reserve::retry_with_reserve(&*self.disk, || file.write_at(self.file_len, &bytes))?;
            if !mutant!(RaftUnsynced) {
                file.sync()?;
            }
        }
        self.last_seq += 1;
        self.file_len += bytes.len() as u64;
        Ok(())
    }

    fn rewrite(&mut self) -> Result<(), DiskError> {
        let disk = Arc::clone(&self.disk);
        let image = std::mem::take(&mut self.image);
        *self = RaftLog::write_new_files(disk, image, self.rewrite_number + 1, self.last_seq + 1)?;
        Ok(())
    }

    /// Replaces both files by new ones that contain only the image.
    fn write_new_files(
        disk: Arc<dyn Disk>,
        image: LogImage,
        generation: u64,
        seq: u64,
    ) -> Result<RaftLog, DiskError> {
        let mut bytes = format::encode_file_header(generation);
        let payload = image.to_record().encode_to_vec();
        bytes.extend(format::encode_record(generation, seq, &payload));
        // Each attempt writes the same bytes and replaces what is left of earlier ones.
        let files = whole::retry_if_removed(|| {
            for name in TEMPORARY {
                let write = |file: &dyn DiskFile| file.write_at(0, &bytes);
                let create = || reserve::write_new_file(&*disk, name, bytes.len() as u64, write);
                reserve::retry_with_reserve(&*disk, create)?.sync()?;
            }
            for (temporary, name) in TEMPORARY.iter().zip(FILE_NAMES) {
                disk.rename(temporary, name)?;
                disk.sync_dir()?;
            }
            FILE_NAMES.iter().map(|name| disk.open(name)).collect()
        })?;
        Ok(RaftLog::from_files(disk, files, image, generation, seq, bytes.len() as u64))
    }

    fn from_files(
        disk: Arc<dyn Disk>,
        files: Vec<Arc<dyn DiskFile>>,
        image: LogImage,
        rewrite_number: u64,
        last_seq: u64,
        file_len: u64,
    ) -> RaftLog {
        hold_blocks(&files, file_len);
        RaftLog {
            disk,
            files,
            rewrite_number,
            last_seq,
            file_len,
            file_bytes_after_rewrite: file_len,
            image,
            has_write_failed: false,
            file_check_count: 0,
        }
    }
}

fn hold_blocks(files: &[Arc<dyn DiskFile>], file_len: u64) {
    for file in files {
        // Without space, the file keeps the blocks that it has.
        let _ = file.hold_blocks(file_len.next_multiple_of(HELD_BYTES / 4) + HELD_BYTES);
    }
}

fn read(disk: &dyn Disk, name: &str) -> Result<Option<Vec<u8>>, DiskError> {
    let file = match disk.open(name) {
        Ok(file) => file,
        Err(DiskError::Missing { .. }) => return Ok(None),
        Err(error) => return Err(error),
    };
    let len = usize::try_from(file.len()?).expect("files of this log fit into memory");
    let mut bytes = vec![0; len];
    file.read_at(0, &mut bytes)?;
    Ok(Some(bytes))
}

/// The log that `select_log_from_copies` has selected from the two files.
struct SelectedLog<'a> {
    generation: u64,
    contents: MergedLogRecords<'a>,
    image: LogImage,
    /// The greatest generation in either file's header.
    newest_header_generation: u64,
}

/// Decides which file of which generation is the log.
fn select_log_from_copies<'a>(
    a: &'a Option<Vec<u8>>,
    b: &'a Option<Vec<u8>>,
) -> Result<SelectedLog<'a>, RaftLogError> {
    let [a, b] = [a, b].map(|file| file.as_deref().unwrap_or_default());
    let stated = [a, b].map(format::parse_header_generation);
    let Some(newest) = stated.into_iter().flatten().max() else {
        let why = "neither file has a readable header".into();
        return Err(RaftLogError::Corrupt { offset: 0, why });
    };
    let from = |a, b, generation| {
        let contents = format::merge_log_copies(a, b, generation)?;
        // Later generations and seqs are counted up from these.
        if newest.max(contents.last_seq) >= GENERATION_AND_SEQ_MAX {
            let why = "its generation or seq is impossibly large".into();
            return Err(RaftLogError::Corrupt { offset: 0, why });
        }
        let image = replay_records(&contents)?;
        Ok(SelectedLog { generation, contents, image, newest_header_generation: newest })
    };
    match stated {
        // A crash between the two renames: a is the rewritten log, b the old one.
        [Some(new), Some(old)] if new > old => from(a, &[], new).or_else(|_| from(&[], b, old)),
        [Some(old), Some(new)] if new > old => from(&[], b, new),
        _ => from(a, b, newest),
    }
}

fn replay_records(contents: &MergedLogRecords<'_>) -> Result<LogImage, RaftLogError> {
    let mut image = LogImage::default();
    for (number, payload) in contents.payloads.iter().enumerate() {
        let corrupt = |why: String| RaftLogError::Corrupt {
            offset: contents.end_offset as u64,
            why: format!("record {number} has a valid checksum, but {why}"),
        };
        let record = RaftRecord::decode(*payload).map_err(|error| corrupt(error.to_string()))?;
        image.apply(&record).map_err(|error| corrupt(error.to_string()))?;
    }
    Ok(image)
}

fn describe_repair(
    a: &Option<Vec<u8>>,
    b: &Option<Vec<u8>>,
    contents: &MergedLogRecords<'_>,
    left_over: bool,
) -> String {
    let state = |file: &Option<Vec<u8>>| match file {
        None => "missing".to_string(),
        Some(bytes) => format!("{} bytes", bytes.len()),
    };
    let unfinished = if left_over { ", an unfinished rewrite" } else { "" };
    let a = state(a);
    let b = state(b);
    let records = contents.payloads.len();
    let end = contents.end_offset;
    let [name_a, name_b] = FILE_NAMES;
    format!("{name_a}: {a}, {name_b}: {b}{unfinished}; {records} records to byte {end}")
}

#[cfg(test)]
mod tests;
