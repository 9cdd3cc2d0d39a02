//! Keeps who has made each recent commit, in two files of the data directory.
//!
//! `authors` is a sequence of `Entry`, each after its length as a varint. At 16 MiB it replaces `authors.old`.
//! Nothing is synced, and no commit waits: what a failure or a full disk loses is unknown on this node, and never
//! wrong.

use std::collections::HashMap;
use std::fs::{self, OpenOptions};
use std::io::{self, ErrorKind};
use std::os::unix::fs::FileExt;
use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use packmaster_core::next_step::printable;
use packmaster_core::types::CommitId;
use prost::Message;
use serde::{Deserialize, Serialize};
use tokio::sync::Notify;

use super::lock;
use crate::bound_fs;
use crate::disk::private::create_file;

const FILE: &str = "authors";
const OLD_FILE: &str = "authors.old";
const FILE_BYTES: u64 = 16 << 20;
const WRITE_DELAY: Duration = Duration::from_millis(200);
/// While the disk hangs, later commits get no author.
const UNWRITTEN_BYTES_MAX: usize = 4 << 20;
const NUMBERED_NAMES_MAX: usize = 4096;
const NAME_BYTES_MAX: usize = 800;
/// An answer ends when its names are this long.
const ANSWERED_NAME_BYTES: usize = 512 << 10;

/// One commit.
#[derive(Message)]
struct Entry {
    /// The halves of its id.
    #[prost(fixed64, tag = "1")]
    boot: u64,
    #[prost(uint64, tag = "2")]
    count: u64,
    /// Stands for the name of the last entry that had this number and a name.
    #[prost(uint32, tag = "3")]
    number: u32,
    #[prost(bytes = "bytes", tag = "4")]
    name: Bytes,
}

/// The answer to `ListAuthors`.
#[derive(Default, Serialize, Deserialize)]
pub struct AuthorList {
    pub names: Vec<String>,
    /// For each of the first commits that were asked for: its place in `names`, if its author is known.
    pub authors: Vec<Option<usize>>,
}

#[derive(Default)]
struct Unwritten {
    bytes: Vec<u8>,
    numbers_by_name: HashMap<Box<[u8]>, u32>,
}

pub(crate) struct AuthorLog {
    directory: PathBuf,
    unwritten: Mutex<Unwritten>,
    has_unwritten: Notify,
    /// The length of `FILE`; None until its end was checked. The lock is held while the files are used.
    written_bytes: Mutex<Option<u64>>,
}

/// Takes the next entry. None at the end, also at a torn one.
fn next_entry(rest: &mut Bytes) -> Option<Entry> {
    let mut after = rest.clone();
    let entry = Entry::decode_length_delimited(&mut after).ok();
    entry.filter(|entry| entry.number > 0 && !entry.name.contains(&0)).inspect(|_| *rest = after)
}

impl AuthorLog {
    pub(super) fn new(directory: PathBuf) -> Arc<AuthorLog> {
        let (unwritten, has_unwritten, written_bytes) = Default::default();
        Arc::new(AuthorLog { directory, unwritten, has_unwritten, written_bytes })
    }

    /// Runs on the core's thread.
    pub(super) fn add(&self, id: CommitId, name: &[u8]) {
        let Unwritten { bytes, numbers_by_name } = &mut *lock(&self.unwritten);
        if name.is_empty() || bytes.len() > UNWRITTEN_BYTES_MAX {
            return;
        }
        let name = &name[..name.len().min(NAME_BYTES_MAX)];
        let id = u128::from_be_bytes(id.0);
        let mut entry = Entry { boot: (id >> 64) as u64, count: id as u64, ..Entry::default() };
        if let Some(number) = numbers_by_name.get(name) {
            entry.number = *number;
        } else {
            if numbers_by_name.len() == NUMBERED_NAMES_MAX {
                numbers_by_name.clear();
            }
            entry.number = numbers_by_name.len() as u32 + 1;
            entry.name = name.iter().copied().map(|byte| byte.max(1)).collect();
            numbers_by_name.insert(name.into(), entry.number);
        }
        if bytes.is_empty() {
            self.has_unwritten.notify_one();
        }
        entry.encode_length_delimited(bytes).expect("a vector grows");
    }

    pub(super) async fn write_in_background(self: Arc<Self>) {
        loop {
            self.has_unwritten.notified().await;
            tokio::time::sleep(WRITE_DELAY).await;
            let log = self.clone();
            let _ = tokio::task::spawn_blocking(move || log.write()).await;
        }
    }

    /// Writes what was added. Blocking.
    pub(super) fn write(&self) {
        let mut written_bytes = lock(&self.written_bytes);
        if lock(&self.unwritten).bytes.is_empty() {
            return;
        }
        *written_bytes = self.append(*written_bytes).ok();
        if written_bytes.is_none() {
            // Later entries may rely on names that are lost.
            *lock(&self.unwritten) = Unwritten::default();
        }
    }

    /// Returns the new length of `FILE`.
    fn append(&self, written_bytes: Option<u64>) -> io::Result<u64> {
        let directory = bound_fs::path_for_change(&self.directory)?;
        let path = directory.join(FILE);
        let file = match OpenOptions::new().write(true).open(&path) {
            Err(error) if error.kind() == ErrorKind::NotFound => create_file(&path)?,
            opened => opened?,
        };
        let len = file.metadata()?.len();
        let mut end = len;
        if written_bytes != Some(len) {
            let mut rest = Bytes::from(fs::read(&path)?);
            while next_entry(&mut rest).is_some() {}
            end = len.saturating_sub(rest.len() as u64);
            file.set_len(end)?;
        }
        let mut unwritten = lock(&self.unwritten);
        let bytes = std::mem::take(&mut unwritten.bytes);
        let is_full = end + bytes.len() as u64 >= FILE_BYTES;
        if is_full {
            unwritten.numbers_by_name.clear();
        }
        drop(unwritten);
        file.write_all_at(&bytes, end)?;
        if is_full {
            return fs::rename(&path, directory.join(OLD_FILE)).map(|()| 0);
        }
        Ok(end + bytes.len() as u64)
    }

    /// Blocking.
    pub(super) fn list(&self, commit_ids: &[[u8; 16]]) -> AuthorList {
        self.write();
        let _files = lock(&self.written_bytes);
        let ids = commit_ids.iter().map(|id| u128::from_be_bytes(*id));
        let mut found: HashMap<u128, Option<Bytes>> = ids.clone().map(|id| (id, None)).collect();
        for name in [FILE, OLD_FILE] {
            if found.values().all(Option::is_some) {
                break;
            }
            let bytes =
                bound_fs::path_for_use(&self.directory).and_then(|dir| fs::read(dir.join(name)));
            let mut rest = Bytes::from(bytes.unwrap_or_default());
            let mut names_by_number = HashMap::new();
            while let Some(Entry { boot, count, number, name }) = next_entry(&mut rest) {
                if !name.is_empty() {
                    names_by_number.insert(number, name);
                }
                if let Some(author) = found.get_mut(&(u128::from(boot) << 64 | u128::from(count))) {
                    *author = names_by_number.get(&number).cloned();
                }
            }
        }
        let (mut list, mut places, mut name_bytes) = (AuthorList::default(), HashMap::new(), 0);
        for id in ids {
            let place = found[&id].as_ref().map(|name| {
                *places.entry(name).or_insert_with(|| {
                    name_bytes += name.len();
                    list.names.push(printable(&String::from_utf8_lossy(name)));
                    list.names.len() - 1
                })
            });
            list.authors.push(place);
            if name_bytes > ANSWERED_NAME_BYTES {
                break;
            }
        }
        list
    }
}

#[cfg(test)]
mod tests {
    use packmaster_core::types::BootId;

    use super::*;

    fn id(count: u64) -> CommitId {
        CommitId::new(BootId(u64::MAX), count)
    }

    fn authors(log: &AuthorLog, counts: &[u64]) -> Vec<String> {
        let list = log.list(&Vec::from_iter(counts.iter().map(|count| id(*count).0)));
        list.authors
            .iter()
            .map(|place| place.map_or("?".into(), |at| list.names[at].clone()))
            .collect()
    }

    #[test]
    fn after_any_torn_end_an_author_is_right_or_unknown() {
        let directory = tempfile::tempdir().unwrap();
        let log = AuthorLog::new(directory.path().into());
        for (count, name) in (1..).zip(["ann", "bob", "ann"]) {
            log.add(id(count), name.as_bytes());
        }
        assert_eq!(authors(&log, &[1, 2, 3, 4]), ["ann", "bob", "ann", "?"]);
        let path = directory.path().join(FILE);
        let whole = fs::read(&path).unwrap();
        for (len, zeros) in (0..whole.len()).flat_map(|len| [(len, 0), (len, 512)]) {
            fs::write(&path, [&whole[..len], &vec![0; zeros]].concat()).unwrap();
            let next = AuthorLog::new(directory.path().into());
            next.add(id(4), b"eve");
            let found = authors(&next, &[1, 2, 3, 4]);
            let is_true = |(found, name): (&String, &str)| found == name || found == "?";
            assert!(found.iter().zip(["ann", "bob", "ann"]).all(is_true), "{len}: {found:?}");
            assert_eq!(found[3], "eve");
        }
    }

    #[test]
    fn the_files_are_bounded_and_keep_the_newest_commits() {
        let directory = tempfile::tempdir().unwrap();
        let log = AuthorLog::new(directory.path().into());
        let name = |count: u64| {
            if count.is_multiple_of(2) { "regular".into() } else { format!("{count:0>700}") }
        };
        for count in 0..120_000 {
            log.add(id(count), name(count).as_bytes());
            if count % 1000 == 0 {
                log.write();
            }
        }
        let newest = Vec::from_iter((76_000..120_000).step_by(101));
        assert_eq!(authors(&log, &newest), Vec::from_iter(newest.iter().map(|count| name(*count))));
        assert_eq!(authors(&log, &[0, 1]), ["?", "?"]);
        let lengths =
            fs::read_dir(&directory).unwrap().map(|file| file.unwrap().metadata().unwrap().len());
        assert!(lengths.sum::<u64>() < 2 * FILE_BYTES + (1 << 20));
    }
}
