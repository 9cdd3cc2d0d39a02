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
const MISSING_FILE_WAIT_MAX: Duration = Duration::from_secs(1);
/// Bytes hashed at a time.
const HASH_BUFFER_BYTES: u64 = 1 << 20;

/// A local Durus file as a source. Files are only read and not locked, since a server may use them.
pub struct LocalFileSource {
    path: PathBuf,
    open_files: Vec<(PathBuf, File)>,
    change_watcher: Option<FileChangeWatcher>,
}

impl LocalFileSource {
    pub fn new(path: &Path) -> LocalFileSource {
        LocalFileSource { path: path.to_owned(), open_files: Vec::new(), change_watcher: None }
    }

    /// Files from before packs: `shelf pack` and stock Durus keep one, a node keeps older generations.
    fn paths_from_before_packs(&self) -> Vec<PathBuf> {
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

    fn open_current_file(&self) -> Result<File> {
        let until = Instant::now() + MISSING_FILE_WAIT_MAX;
        let is_packing = || self.paths_from_before_packs().iter().any(|path| path.exists());
        let may_reappear = || Instant::now() < until && is_packing();
        loop {
            match File::open(&self.path) {
                Err(error) if error.kind() == ErrorKind::NotFound && may_reappear() => {
                    sleep(Duration::from_millis(5));
                }
                Err(_)
                    if let Some(notice) =
                        self.obsolete_notice().filter(|_| self.path.is_symlink()) =>
                {
                    return Err(SourceError::Refused(notice));
                }
                opened => return opened.map_err(|error| source_error_from_io(&self.path, &error)),
            }
        }
    }

    fn opened_file_with_id(&self, file: u32) -> Result<&(PathBuf, File)> {
        let open = self.open_files.get(file as usize);
        open.ok_or_else(|| SourceError::Refused(format!("the source has no file {file}")))
    }
}

fn device_and_inode(file: &File) -> String {
    file.metadata().map_or_default(|meta| format!("{}:{}", meta.dev(), meta.ino()))
}

fn source_error_from_io(path: &Path, error: &std::io::Error) -> SourceError {
    let why = format!("{}: {error}", path.display());
    match error.kind() {
        ErrorKind::PermissionDenied | ErrorKind::IsADirectory => SourceError::Refused(why),
        _ => SourceError::Lost(why),
    }
}

impl Source for LocalFileSource {
    fn files(&mut self) -> Result<Vec<FileOffer>> {
        let newest = self.open_current_file()?;
        let before = std::mem::replace(&mut self.open_files, vec![(self.path.clone(), newest)]);
        for path in self.paths_from_before_packs() {
            // Missing or unreadable files cannot help.
            if let Ok(file) = File::open(&path) {
                self.open_files.push((path, file));
            }
        }
        // After two packs, the file that used to be the newest is unlinked, but still open here. It has the
        // transactions that lead from the replica to the file before the last pack.
        let is_known = |(_, file): &(PathBuf, File)| {
            before.iter().any(|(_, old)| device_and_inode(old) == device_and_inode(file))
        };
        if self.open_files.len() > 1 && !self.open_files.iter().any(is_known) {
            self.open_files.extend(before.into_iter().next());
        }
        let mut offers: Vec<FileOffer> = Vec::new();
        for (id, (path, file)) in self.open_files.iter().enumerate() {
            let meta = file.metadata().map_err(|error| source_error_from_io(path, &error))?;
            if !meta.is_file() {
                return Err(SourceError::Refused(format!("{} is not a file", path.display())));
            }
            let identity = device_and_inode(file);
            // During a pack one file may have two names.
            if offers.iter().all(|offer| offer.identity != identity) {
                let name = path.display().to_string();
                offers.push(FileOffer { id: id as u32, name, identity, len: meta.len() });
            }
        }
        Ok(offers)
    }

    fn obsolete_notice(&self) -> Option<String> {
        super::imported::obsolete_notice(&self.path)
    }

    fn read(&mut self, file: u32, offset: u64, buf: &mut [u8], _upto: u64) -> Result<()> {
        let (path, file) = self.opened_file_with_id(file)?;
        file.read_exact_at(buf, offset).map_err(|error| source_error_from_io(path, &error))
    }

    fn hashes(&mut self, file: u32, range: Range<u64>, piece: u64) -> Result<Option<Vec<Chain>>> {
        let (path, file) = self.opened_file_with_id(file)?;
        let mut buf = vec![0; HASH_BUFFER_BYTES as usize];
        let mut hashes = Vec::new();
        let mut sha = Sha1::new();
        let mut at = range.start;
        while at < range.end {
            let end = range.end.min(at + piece.max(1));
            while at < end {
                let read = &mut buf[..(end - at).min(HASH_BUFFER_BYTES) as usize];
                file.read_exact_at(read, at).map_err(|error| source_error_from_io(path, &error))?;
                sha.update(&*read);
                at += read.len() as u64;
            }
            hashes.push(Chain(sha.finalize_reset().into()));
        }
        Ok(Some(hashes))
    }

    fn wait(&mut self, within: Duration) -> Result<()> {
        let watch = || FileChangeWatcher::watch(&self.path);
        self.change_watcher.get_or_insert_with(watch).wait_for_change(within);
        Ok(())
    }
}
