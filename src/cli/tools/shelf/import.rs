//! `packmaster shelf import`: creates a Durus file of the present format from other storages of a Durus database.
//!
//! A running server is asked for its objects through the Durus protocol, so its kind of storage does not matter.
//! Commits may continue: objects that change are loaded again, until all are from one point in time. SQLite storages,
//! and files of Durus 3.7 and older (DFS20), are read directly. In all cases the objects are written as stock Durus
//! would pack them, byte for byte.

use std::collections::{BTreeSet, VecDeque};
use std::fs::File;
use std::io::{BufReader, Read};
use std::os::unix::fs::FileTypeExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{Context, Result, bail};
use indicatif::HumanBytes;
use packmaster_core::pack::{BuildBaseJob, FinishedBase};
use packmaster_core::shelf::{OffsetMapLayout, PREFIX, check_record, refs};
use packmaster_core::storage::{Disk, DiskFile};
use packmaster_core::types::Oid;
use packmaster_server::config::host_and_port;
use packmaster_server::disk::posix::PosixDisk;
use packmaster_server::outln;
use roaring::RoaringTreemap;

use super::export::{build_and_rename, unfinished_file_name};
use crate::client::durus::{DurusClient, LoadResponse};
use crate::tools::new_file::{Reservation, refuse_work_file_as_source, work_file_name};
use crate::tools::split_dir_and_name;

mod dfs20;
mod sqlite;

const SQLITE_MAGIC: &[u8; 6] = b"SQLite";
/// Two requests fit into the buffers of a socket, so a server that waits to send its answers blocks no request.
const OBJECTS_PER_LOAD_REQUEST: usize = 500;
/// Length of a transaction in the intermediate file, in bytes.
const STAGING_TRANSACTION_BYTES: usize = 1 << 20;

#[derive(Debug, clap::Args)]
pub struct Args {
    /// HOST:PORT or the socket of a running Durus server, an SQLite storage of Durus 4, or a DFS20 file
    source: String,
    /// The new file, which must not exist
    dest: PathBuf,
}

pub fn import(args: &Args) -> Result<()> {
    refuse_work_file_as_source(args.source.as_ref(), &args.dest)?;
    let _reservation = Reservation::of_new_file(&args.dest)?;
    let (dir, name) = split_dir_and_name(&args.dest)?;
    let dest = args.dest.display();
    let disk = PosixDisk::new(dir).for_copies().writing_behind();
    let built = import_into_plain_file(&args.source, &disk, name)
        .with_context(|| format!("import {}", args.source))?;
    outln!("{dest}: a plain Durus file, {}", HumanBytes(built.base_len));
    Ok(())
}

/// Creates a plain file with the objects of `source`. The file gets its name when it is complete and durable.
pub fn import_into_plain_file(source: &str, disk: &dyn Disk, name: &str) -> Result<FinishedBase> {
    let loose = work_file_name(name, "objects.loose");
    let build = |()| {
        build_and_rename(BuildBaseJob::plain(loose.clone(), unfinished_file_name(name)), disk, name)
    };
    let built = copy_source_to_staging_file(source, disk, &loose).and_then(build);
    match disk.remove(&loose) {
        Err(error) if built.is_ok() => Err(error.into()),
        _ => built,
    }
}

/// Writes all objects of the source into a file, in any order. It may contain several versions of an object.
fn copy_source_to_staging_file(source: &str, disk: &dyn Disk, name: &str) -> Result<()> {
    let path = Path::new(source);
    let is_socket = || path.metadata().is_ok_and(|meta| meta.file_type().is_socket());
    let is_server = source.starts_with('@') || is_socket();
    let create = || ImportStagingFile::create(disk, name);
    if is_server || (!path.exists() && host_and_port(source).is_some()) {
        let mut loose = create()?;
        copy_objects_from_server(&mut DurusClient::connect(source)?, &mut loose)?;
        return loose.write_last_transaction();
    }
    let mut file = BufReader::with_capacity(1 << 20, File::open(path)?);
    let mut head = [0; 6];
    let _ = file.read(&mut head)?;
    match &head {
        dfs20::MAGIC => {
            let mut loose = create()?;
            dfs20::copy_objects(file, &mut loose)?;
            loose.write_last_transaction()
        }
        SQLITE_MAGIC => sqlite::copy_consistent_snapshot(path, create)?.write_last_transaction(),
        _ if head.starts_with(&PREFIX[..6]) => {
            bail!("it already has the current Durus format: there is nothing to import")
        }
        _ => bail!("it is not a Durus storage of any kind"),
    }
}

/// Loads every object that the root reaches, all as of one point in time: the last sync after which no load was
/// refused.
fn copy_objects_from_server(client: &mut DurusClient, to: &mut ImportStagingFile) -> Result<()> {
    let mut seen = RoaringTreemap::new();
    let mut todo = BTreeSet::from([Oid::ROOT.0]);
    seen.insert(Oid::ROOT.0);
    // Objects that do not exist even after a sync. Stock Durus can store references to such objects.
    let mut missing = BTreeSet::new();
    loop {
        let mut is_changed = false;
        let mut gone = BTreeSet::new();
        let mut asked = VecDeque::new();
        loop {
            // The server works on the next request while the answers to this one are stored.
            if asked.len() <= OBJECTS_PER_LOAD_REQUEST
                && (asked.is_empty() || todo.len() >= OBJECTS_PER_LOAD_REQUEST)
            {
                let next = std::iter::from_fn(|| todo.pop_first()).take(OBJECTS_PER_LOAD_REQUEST);
                let batch = Vec::from_iter(next);
                client.send_load_requests(&batch)?;
                asked.extend(batch);
            }
            let Some(oid) = asked.pop_front() else { break };
            match client.read_load_response()? {
                LoadResponse::Invalid => is_changed = true,
                // The object may have been packed away. Then the objects that referred to it have changed.
                LoadResponse::Missing => _ = gone.insert(oid),
                LoadResponse::Record(record) => {
                    to.append_object(oid, record)?;
                    todo.extend(refs(record)?.map(|Oid(oid)| oid).filter(|oid| seen.insert(*oid)));
                }
            }
        }
        if !is_changed && gone.is_subset(&missing) {
            return Ok(());
        }
        todo.extend(client.sync_invalidations()?.into_iter().filter(|oid| seen.contains(*oid)));
        todo.extend(&gone);
        missing = gone;
    }
}

/// A file with an empty base, to which objects are appended as they arrive.
struct ImportStagingFile {
    file: Arc<dyn DiskFile>,
    write_offset: u64,
    /// A transaction that is not written yet, beginning with its length.
    pending_transaction: Vec<u8>,
}

impl ImportStagingFile {
    fn create(disk: &dyn Disk, name: &str) -> Result<ImportStagingFile> {
        let file = disk.create(name)?;
        let map = OffsetMapLayout::new(16, None).context("an empty map")?;
        file.write_at(0, &[&PREFIX[..], &[0; 8], &map.head()].concat())?;
        Ok(ImportStagingFile { file, write_offset: map.end(), pending_transaction: vec![0; 8] })
    }

    fn append_object(&mut self, oid: u64, record: &[u8]) -> Result<()> {
        check_record(Oid(oid), record).with_context(|| format!("object {oid}"))?;
        self.pending_transaction.extend_from_slice(&(8 + record.len() as u64).to_be_bytes());
        self.pending_transaction.extend_from_slice(&oid.to_be_bytes());
        self.pending_transaction.extend_from_slice(record);
        if self.pending_transaction.len() >= STAGING_TRANSACTION_BYTES {
            self.write_pending_transaction()?;
        }
        Ok(())
    }

    fn write_pending_transaction(&mut self) -> Result<()> {
        let len = self.pending_transaction.len() as u64 - 8;
        self.pending_transaction[..8].copy_from_slice(&len.to_be_bytes());
        self.file.write_at(self.write_offset, &self.pending_transaction)?;
        self.write_offset += self.pending_transaction.len() as u64;
        self.pending_transaction.truncate(8);
        Ok(())
    }

    fn write_last_transaction(mut self) -> Result<()> {
        if self.pending_transaction.len() > 8 { self.write_pending_transaction() } else { Ok(()) }
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use packmaster_core::pack::layout::ObjectLocations;
    use packmaster_core::shelf::testing::{plain_file, record};

    use super::*;

    /// A file as `FileStorage2` of Durus 4.3 writes it: a record, the index, another transaction, and an incomplete
    /// one.
    #[test]
    fn dfs20_files_are_converted() -> Result<()> {
        let dir = tempfile::tempdir()?;
        let (old, new) = (dir.path().join("old"), dir.path().join("new"));
        let put = |oid: u64, data: &[u8], refs: &[u64]| {
            let record = record(oid, data, refs);
            [&(record.len() as u32).to_be_bytes()[..], &record].concat()
        };
        let first = [put(0, b"root", &[1]), put(1, b"one", &[]), vec![0; 4]].concat();
        let index = 14 + first.len() as u64;
        let mut bytes = [&dfs20::MAGIC[..], &index.to_be_bytes(), &first].concat();
        bytes.extend([&5_u64.to_be_bytes()[..], b"index"].concat());
        bytes.extend([put(1, b"uno", &[]), vec![0; 4], put(1, b"torn", &[])].concat());
        fs::write(&old, bytes)?;
        let args = Args { source: old.display().to_string(), dest: new.clone() };
        import(&args)?;
        assert_eq!(fs::read(&new)?, plain_file(&[(0, b"root", &[1]), (1, b"uno", &[])], &[]));
        assert!(import(&args).unwrap_err().to_string().contains("already exists"));
        assert_eq!(fs::read_dir(dir.path())?.count(), 2);
        Ok(())
    }

    #[test]
    fn objects_of_a_server_are_from_one_moment() -> Result<()> {
        use packmaster_core::storage::mem::MemDisk;

        use crate::tools::shelf::serve;
        let disk = MemDisk::new();
        let bytes = plain_file(&[(0, b"root", &[2]), (1, b"garbage", &[]), (2, b"two", &[0])], &[]);
        disk.create("f")?.write_at(0, &bytes)?;
        let objects = ObjectLocations::of(disk.open("f")?, None, &mut |_, _| {})?;
        let listener = std::net::TcpListener::bind("127.0.0.1:0")?;
        let address = listener.local_addr()?.to_string();
        std::thread::spawn(move || serve::announce_and_serve(&listener, objects, "a test"));
        let dir = tempfile::tempdir()?;
        let new = dir.path().join("new");
        import(&Args { source: address, dest: new.clone() })?;
        let wanted = plain_file(&[(0, b"root", &[2]), (2, b"two", &[0])], &[]);
        assert_eq!(fs::read(&new)?, wanted);
        Ok(())
    }
}
