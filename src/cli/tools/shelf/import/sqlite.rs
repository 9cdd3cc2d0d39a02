//! Reads the `SqliteStorage` of Durus 4, a table of oid, data and references, without hindering its server.
//!
//! Durus uses SQLite's rollback journal. In that mode a reader's lock blocks every commit, and a stock server exits
//! when a commit has waited for 5 s. So the file is read without any lock, and the result counts only if nothing has
//! written to the file meanwhile. In WAL mode readers block nobody, and one query sees a consistent snapshot.

use std::fs::{self, File};
use std::io::{ErrorKind, Read};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::thread::sleep;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use packmaster_server::system::with_suffix;
use rusqlite::{Connection, OpenFlags};

use super::ImportStagingFile;

/// How often the file is read before it counts as too busy, and the pause in between.
const READ_ATTEMPTS_MAX: u32 = 50;
const RETRY_PAUSE: Duration = Duration::from_millis(20);
/// After this many objects, a read checks that the file has not changed.
const OBJECTS_PER_CHANGE_CHECK: u64 = 4096;
/// The beginning of SQLite's header, up to the end of the counter that every commit raises.
const HEADER_LEN: usize = 28;
/// The place of the header's write version, and its value in WAL mode.
const WRITE_VERSION_OFFSET: usize = 18;
const WRITE_VERSION_WAL: u8 = 2;

/// A fingerprint that changes with any write to the file. A transaction that is rolled back changes only the time.
#[derive(PartialEq, Eq)]
struct SqliteFileFingerprint {
    header: [u8; HEADER_LEN],
    inode: u64,
    modification_time: (i64, i64),
}

/// Copies a consistent snapshot of all objects into a file, which `create` creates anew for each attempt.
pub(super) fn copy_consistent_snapshot(
    path: &Path,
    create: impl Fn() -> Result<ImportStagingFile>,
) -> Result<ImportStagingFile> {
    // The journal lies beside the file itself, and not beside a link to it.
    let path = &path.canonicalize()?;
    let mut has_changed = false;
    let first = read_file_fingerprint(path)?;
    if first.header[WRITE_VERSION_OFFSET] == WRITE_VERSION_WAL {
        let mut loose = create()?;
        copy_objects_to_staging(&open_sqlite_read_only(path, "mode=ro")?, &mut loose, || Ok(true))?;
        return Ok(loose);
    }
    for _ in 0..READ_ATTEMPTS_MAX {
        let mut loose = create()?;
        let before = read_file_fingerprint(path)?;
        has_changed |= before != first;
        if !is_being_written(path)? {
            // A commit raises the counter before it removes its journal, so one of the two shows it.
            let is_same = || Ok(!is_being_written(path)? && read_file_fingerprint(path)? == before);
            let read = open_sqlite_read_only(path, "immutable=1")
                .and_then(|database| copy_objects_to_staging(&database, &mut loose, is_same));
            // A mix of pages from before and after a commit may cause any error.
            if is_same()? && read? {
                return Ok(loose);
            }
        }
        sleep(RETRY_PAUSE);
    }
    if !has_changed {
        bail!(
            "{} shows an unfinished transaction: if no server runs, start stock Durus on the file once, which rolls \
             it back",
            journal_path(path).display()
        );
    }
    bail!(
        "it was changed during each of {READ_ATTEMPTS_MAX} attempts to read it, and locking it could make its server \
         exit. Stop the server, or import from the server while it runs, with its address as the source: packmaster \
         shelf import HOST:PORT FILE"
    )
}

fn read_file_fingerprint(path: &Path) -> Result<SqliteFileFingerprint> {
    let mut file = File::open(path)?;
    let mut header = [0; HEADER_LEN];
    file.read_exact(&mut header).context("it is not an SQLite database")?;
    let meta = fs::metadata(path)?;
    let modification_time = (meta.mtime(), meta.mtime_nsec());
    Ok(SqliteFileFingerprint { header, inode: meta.ino(), modification_time })
}

fn journal_path(path: &Path) -> PathBuf {
    with_suffix(path, "-journal")
}

/// Whether the file may contain a part of a transaction. SQLite leaves the journal's first byte zero until it
/// begins to write to the file.
fn is_being_written(path: &Path) -> Result<bool> {
    let journal = journal_path(path);
    let mut first = [0];
    match File::open(&journal).and_then(|mut file| file.read(&mut first)) {
        Ok(_) => Ok(first != [0]),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(false),
        Err(error) => Err(error).with_context(|| format!("read {}", journal.display())),
    }
}

fn open_sqlite_read_only(path: &Path, parameter: &str) -> Result<Connection> {
    let escaped = path.as_os_str().as_bytes().iter().map(|byte| format!("%{byte:02x}"));
    let uri = format!("file:{}?{parameter}", escaped.collect::<String>());
    let flags = OpenFlags::SQLITE_OPEN_READ_ONLY
        | OpenFlags::SQLITE_OPEN_NO_MUTEX
        | OpenFlags::SQLITE_OPEN_URI;
    Ok(Connection::open_with_flags(uri, flags)?)
}

/// Copies all objects into `to`. Returns false if it stopped early because `should_continue` returned false.
fn copy_objects_to_staging(
    database: &Connection,
    to: &mut ImportStagingFile,
    should_continue: impl Fn() -> Result<bool>,
) -> Result<bool> {
    let mut objects = database
        .prepare("SELECT id, data, refs FROM objects")
        .context("it is an SQLite database, but not a Durus storage")?;
    let mut rows = objects.query([])?;
    let mut record = Vec::new();
    let mut count = 0;
    while let Some(row) = rows.next()? {
        // Python 2 stored text where Python 3 stores bytes.
        let bytes = |column| row.get_ref(column)?.as_bytes_or_null().map_err(rusqlite::Error::from);
        let oid = row.get::<_, i64>(0)? as u64;
        let data = bytes(1)?.unwrap_or_default();
        let refs = bytes(2)?.unwrap_or_default();
        record.clear();
        record.extend_from_slice(&oid.to_be_bytes());
        record.extend_from_slice(&u32::try_from(data.len())?.to_be_bytes());
        record.extend_from_slice(data);
        record.extend_from_slice(refs);
        to.append_object(oid, &record)?;
        count += 1;
        if count % OBJECTS_PER_CHANGE_CHECK == 0 && !should_continue()? {
            return Ok(false);
        }
    }
    Ok(true)
}
