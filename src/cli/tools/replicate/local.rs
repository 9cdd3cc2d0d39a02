//! A source on this machine: a Durus file, and its earlier files from before packs.

use std::fs::{self, File};
use std::io::ErrorKind;
use std::ops::Range;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::thread::sleep;
use std::time::{Duration, Instant};

use packmaster_core::replica::{FileOffer, Source, SourceError};
use packmaster_core::storage::task::generation_of;
use packmaster_core::types::Chain;
use packmaster_server::system::with_suffix;
use sha1::{Digest, Sha1};

use super::changes::FileChangeWatcher;

type Result<T, E = SourceError> = std::result::Result<T, E>;

/// How long the path may be missing: a pack of stock Durus removes the name before it gives it to the new file.
const NAMELESS_MAX: Duration = Duration::from_secs(1);
/// Bytes hashed at a time.
const READ_BYTES: u64 = 1 << 20;

/// A local Durus file as a source. Files are only read and not locked, since a server may use them.
pub struct LocalFileSource {
    path: PathBuf,
    open: Vec<(PathBuf, File)>,
    changes: Option<FileChangeWatcher>,
}

impl LocalFileSource {
    pub fn new(path: &Path) -> LocalFileSource {
        LocalFileSource { path: path.to_owned(), open: Vec::new(), changes: None }
    }

    /// Files from before packs: `shelf pack` and stock Durus keep one, a node keeps older generations.
    fn older(&self) -> Vec<PathBuf> {
        let mut older = vec![with_suffix(&self.path, ".prepack")];
        // In a node's data directory, current.durus is a link to the newest generation.
        let real = fs::canonicalize(&self.path).unwrap_or_else(|_| self.path.clone());
        let generation = |path: &Path| generation_of(path.file_name()?.to_str()?);
        if let (Some(newest), Some(dir)) = (generation(&real), real.parent()) {
            let entries = fs::read_dir(dir).into_iter().flatten().flatten();
            let mut generations: Vec<_> = entries
                .filter_map(|entry| Some((generation(&entry.path())?, entry.path())))
                .filter(|(its, _)| *its < newest)
                .collect();
            generations.sort();
            older.extend(generations.into_iter().rev().map(|(_, path)| path));
        }
        older
    }

    fn newest(&self) -> Result<File> {
        let until = Instant::now() + NAMELESS_MAX;
        loop {
            match File::open(&self.path) {
                Err(error) if error.kind() == ErrorKind::NotFound && Instant::now() < until => {
                    let is_packing = self.older().iter().any(|path| path.exists());
                    if !is_packing {
                        return Err(failed(&self.path, &error));
                    }
                    sleep(Duration::from_millis(5));
                }
                opened => return opened.map_err(|error| failed(&self.path, &error)),
            }
        }
    }

    fn file(&self, file: u32) -> Result<&(PathBuf, File)> {
        let open = self.open.get(file as usize);
        open.ok_or_else(|| SourceError::Refused(format!("the source has no file {file}")))
    }
}

fn identity(file: &File) -> String {
    file.metadata().map(|meta| format!("{}:{}", meta.dev(), meta.ino())).unwrap_or_default()
}

fn failed(path: &Path, error: &std::io::Error) -> SourceError {
    let why = format!("{}: {error}", path.display());
    match error.kind() {
        ErrorKind::PermissionDenied | ErrorKind::IsADirectory => SourceError::Refused(why),
        _ => SourceError::Lost(why),
    }
}

impl Source for LocalFileSource {
    fn files(&mut self) -> Result<Vec<FileOffer>> {
        let newest = self.newest()?;
        let before = std::mem::replace(&mut self.open, vec![(self.path.clone(), newest)]);
        for path in self.older() {
            // Missing or unreadable files cannot help.
            if let Ok(file) = File::open(&path) {
                self.open.push((path, file));
            }
        }
        // After two packs, the file that used to be the newest is unlinked, but still open here. It has the
        // transactions that lead from the replica to the file before the last pack.
        let is_known = |(_, file): &(PathBuf, File)| {
            before.iter().any(|(_, old)| identity(old) == identity(file))
        };
        if self.open.len() > 1 && !self.open.iter().any(is_known) {
            self.open.extend(before.into_iter().next());
        }
        let mut offers: Vec<FileOffer> = Vec::new();
        for (id, (path, file)) in self.open.iter().enumerate() {
            let meta = file.metadata().map_err(|error| failed(path, &error))?;
            if !meta.is_file() {
                return Err(SourceError::Refused(format!("{} is not a file", path.display())));
            }
            let identity = identity(file);
            // During a pack one file may have two names.
            if offers.iter().all(|offer| offer.identity != identity) {
                let name = path.display().to_string();
                offers.push(FileOffer { id: id as u32, name, identity, len: meta.len() });
            }
        }
        Ok(offers)
    }

    fn read(&mut self, file: u32, offset: u64, buf: &mut [u8], _upto: u64) -> Result<()> {
        let (path, file) = self.file(file)?;
        file.read_exact_at(buf, offset).map_err(|error| failed(path, &error))
    }

    fn hashes(&mut self, file: u32, range: Range<u64>, piece: u64) -> Result<Option<Vec<Chain>>> {
        let (path, file) = self.file(file)?;
        let mut buf = vec![0; READ_BYTES as usize];
        let mut hashes = Vec::new();
        let mut sha = Sha1::new();
        let mut at = range.start;
        while at < range.end {
            let end = range.end.min(at + piece.max(1));
            while at < end {
                let read = &mut buf[..(end - at).min(READ_BYTES) as usize];
                file.read_exact_at(read, at).map_err(|error| failed(path, &error))?;
                sha.update(&*read);
                at += read.len() as u64;
            }
            hashes.push(Chain(sha.finalize_reset().into()));
        }
        Ok(Some(hashes))
    }

    fn wait(&mut self, within: Duration) -> Result<()> {
        self.changes.get_or_insert_with(|| FileChangeWatcher::of(&self.path)).wait(within);
        Ok(())
    }
}
