//! Prepares the data directory before the core uses it: creates and locks it, checks that it belongs to this node, and
//! imports a file if it is new.
//!
//! An imported file gets its seal before it gets its name. So under that name there is a complete file or none. After a
//! crash in between, nothing can be mistaken for a damaged file of the administrator; the copy starts again.

use std::fs::{DirBuilder, File};
use std::io::{self, Read};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use packmaster_core::control::Role;
pub use packmaster_core::node::FIRST;
use packmaster_core::raft::{RaftLog, RaftLogError};
use packmaster_core::shelf;
use packmaster_core::shelf::{Shelf, ShelfError};
use packmaster_core::storage::checked::{CheckedDisk, IMPORTED};
use packmaster_core::storage::task::{AMNESIAC, CURRENT, REJOINING};
use packmaster_core::storage::{Disk, DiskError, disk_space, whole};
use packmaster_core::types::NodeId;
use packmaster_proto::control::Imported;
use slog::{Logger, info, warn};

use super::identity::{self, IdentityError, Known};
use super::import_mark::Mark;
use super::rescue::{self, RescueError, Rescued};
use crate::config::Config;
use crate::disk::posix::{DirLock, PosixDisk};

const CHUNK_BYTES: usize = 1 << 20;

/// This file holds the ids of the first members as numbers separated by spaces, and their CRC32C as 8 hex digits.
pub(in crate::node) const MEMBERS: &str = "members";
/// The file is never longer.
const MEMBERS_BYTES_MAX: u64 = 4096;

#[derive(Debug, thiserror::Error)]
pub enum PrepareError {
    #[error("cannot create the data directory {}: {source}", path.display())]
    Make { path: PathBuf, source: io::Error },
    #[error(transparent)]
    Disk(#[from] DiskError),
    #[error(transparent)]
    Identity(#[from] IdentityError),
    #[error("cannot begin a new cluster with this directory: {0}")]
    Rescue(#[from] RescueError),
    #[error(
        "cannot import {}: {source}. If the other nodes have the data already, remove `import` from the configuration", path.display()
    )]
    Import { path: PathBuf, source: io::Error },
    #[error("cannot import: {0}")]
    ImportShelf(ShelfError),
    #[error(
        "cannot import {}: a Durus server has it open; stop that server first, so that the copy includes all its \
         commits", path.display()
    )]
    ImportInUse { path: PathBuf },
    #[error(
        "the data directory {} is missing or empty, although {} was imported into it before. That file lacks all commits since. \
         Mount the disk, or put the directory back. To import the file again on purpose: rm {mark}", data.display(), path.display()
    )]
    ImportedBefore { path: PathBuf, data: PathBuf, mark: String },
}

impl PrepareError {
    /// How many bytes must be free before another attempt makes sense; None if the error has another reason.
    pub fn space_needed(&self) -> Option<u64> {
        match self {
            PrepareError::Disk(error)
            | PrepareError::Identity(IdentityError::Disk(error))
            | PrepareError::Rescue(RescueError::Disk(error))
            | PrepareError::ImportShelf(ShelfError::Io(error)) => error.space_needed(),
            PrepareError::Make { source, .. } => {
                let full = [io::ErrorKind::StorageFull, io::ErrorKind::QuotaExceeded];
                full.contains(&source.kind()).then_some(disk_space::START_BYTES)
            }
            _ => None,
        }
    }
}

/// A data directory that is ready.
pub struct Prepared {
    /// The only access to its files: nothing else in this process opens the directory.
    pub disk: Arc<CheckedDisk>,
    pub known: Known,
    /// The first members of the cluster.
    pub founders: Vec<NodeId>,
    /// Keeps other processes out.
    pub lock: DirLock,
    /// If this is a single node, and has imported a file just now.
    pub imported: Option<Imported>,
}

/// `new_disk` is the uuid for a directory that has none yet.
pub fn prepare(
    config: &Config,
    new_disk: [u8; 16],
    log: &Logger,
) -> Result<Prepared, PrepareError> {
    if let Some(mark) = Mark::of(config) {
        mark.check()?;
    }
    make_private(&config.data)
        .map_err(|source| PrepareError::Make { path: config.data.clone(), source })?;
    let disk = PosixDisk::new(&config.data).private();
    let lock = disk.lock()?;
    let disk = Arc::new(CheckedDisk::new(Arc::new(disk)));
    prepare_locked((disk, lock), config, new_disk, log)
}

/// The same for a directory that this process has open already.
pub fn prepare_locked(
    (disk, lock): (Arc<CheckedDisk>, DirLock),
    config: &Config,
    new_disk: [u8; 16],
    log: &Logger,
) -> Result<Prepared, PrepareError> {
    let all_files: Arc<dyn Disk> = disk.clone();
    super::salvage::carry_out(&all_files, &Rescued::of(config), log)?;
    rescue::carry_out(&all_files, &Rescued::of(config), log)?;
    let known = identity::read_or_make(&*disk, &config.cluster, config.node, || Ok(new_disk))?;
    if known.mended {
        warn!(
            log,
            "the file identity.toml was damaged or missing, and has been restored from a copy: check the disk"
        );
    }
    let founders = founders(&*disk, config, log)?;
    let mut imported = None;
    if config.import.is_some() && config.me().role != Role::Voter {
        warn!(
            log,
            "nothing is imported here, since this node is no voter: a voter must have `import` in its configuration"
        );
    } else if let Some(path) = &config.import {
        // If there is or was a Raft log, there were data before it. Missing data are lost then, and must not be
        // imported again.
        let new = !known.born && !RaftLog::exists(&*disk)?;
        let copied = if new { import(&*disk, path)? } else { None };
        imported = Mark::of(config).and_then(|mark| mark.leave(copied.is_some(), log));
        match copied {
            None => {
                info!(log, "nothing is imported: the data directory already has data"; "import" => path.display());
            }
            Some(bytes) => {
                let len = std::fs::metadata(path).map_or(bytes, |file| file.len());
                if len > bytes {
                    warn!(log, "the file ends with an incomplete transaction, which is not imported";
                        "from" => path.display(), "offset" => bytes, "bytes" => len - bytes);
                }
                info!(log, "imported"; "from" => path.display(), "bytes" => bytes);
            }
        }
    }
    Ok(Prepared { disk, known, founders, lock, imported })
}

/// Returns the first members of the cluster, on which all later changes build. The configuration counts only until the node takes part
/// for the first time: if it counted later, each side of a split cluster could take itself for the majority.
fn founders(disk: &dyn Disk, config: &Config, log: &Logger) -> Result<Vec<NodeId>, PrepareError> {
    let configured: Vec<NodeId> = config.members.iter().map(|member| member.id).collect();
    if disk.exists(MEMBERS)? && disk.exists("promise")? {
        match known_founders(disk, MEMBERS)? {
            // The only first member has lost the log that names the later ones. It decides nothing before a leader has sent that.
            Some(known) if known.len() == 1 && !has_votes(disk)? => return Ok(configured),
            Some(known) => return Ok(known),
            None => {
                warn!(log, "the file with the ids of the members is damaged: it is written again")
            }
        }
    }
    write_founders(disk, &configured)?;
    Ok(configured)
}

/// Stores the ids of the first members durably.
pub fn write_founders(disk: &dyn Disk, ids: &[NodeId]) -> Result<(), DiskError> {
    let text = ids.iter().map(|id| id.to_string()).collect::<Vec<_>>().join(" ");
    let sum = crc32c::crc32c(text.as_bytes());
    whole::write(disk, MEMBERS, format!("{text} {sum:08x}\n").as_bytes())
}

/// Whether the directory has a Raft log that the next start will use.
pub(in crate::node) fn has_votes(disk: &dyn Disk) -> Result<bool, DiskError> {
    let log = match RaftLog::look(disk, "") {
        Ok(Some(log)) => log,
        Err(RaftLogError::Disk(error)) => return Err(error),
        Ok(None) | Err(_) => return Ok(false),
    };
    Ok(!(disk.exists(REJOINING)? && (log.is_empty() || disk.exists(AMNESIAC)?)))
}

/// The first members as the file `name` has them; None if it is missing or damaged.
pub(in crate::node) fn known_founders(
    disk: &dyn Disk,
    name: &str,
) -> Result<Option<Vec<NodeId>>, DiskError> {
    if !disk.exists(name)? {
        return Ok(None);
    }
    let file = disk.open(name)?;
    let mut bytes = vec![0; file.len()?.min(MEMBERS_BYTES_MAX) as usize];
    file.read_at(0, &mut bytes)?;
    Ok(intact(&bytes))
}

fn intact(bytes: &[u8]) -> Option<Vec<NodeId>> {
    let (ids, sum) = str::from_utf8(bytes).ok()?.trim_end().rsplit_once(' ')?;
    let is_intact = u32::from_str_radix(sum, 16).ok()? == crc32c::crc32c(ids.as_bytes());
    ids.split(' ')
        .map(|id| id.parse().ok().map(NodeId))
        .collect::<Option<_>>()
        .filter(|_| is_intact)
}

/// Creates the data directory with access for the node's user only. An existing one keeps its permissions, and so do
/// the directories above.
pub(in crate::node) fn make_private(data: &Path) -> io::Result<()> {
    if let Some(above) = data.parent() {
        std::fs::create_dir_all(above)?;
    }
    match DirBuilder::new().mode(0o700).create(data) {
        Err(_) if data.is_dir() => Ok(()),
        made => made,
    }
}

/// Copies the file, appends the seal if it is a plain Durus file, and gives it its final name in one step. Returns the
/// number of copied bytes; None if there is already data. The core checks the content again.
pub fn import(disk: &dyn Disk, path: &Path) -> Result<Option<u64>, PrepareError> {
    if disk.read_link(CURRENT)?.is_some() || disk.exists(FIRST)? {
        return Ok(None);
    }
    let failed = |source| PrepareError::Import { path: path.to_path_buf(), source };
    let mut source = File::open(path).map_err(failed)?;
    // A shared lock keeps a stock server out, but allows other nodes of this machine to import the same file.
    source.try_lock_shared().map_err(|error| match error {
        std::fs::TryLockError::WouldBlock => PrepareError::ImportInUse { path: path.into() },
        std::fs::TryLockError::Error(error) => failed(error),
    })?;
    let len = source.metadata().map_err(failed)?.len();
    let copied = copy_in(disk, &mut source, path).map_err(|error| match error {
        PrepareError::Disk(error) => PrepareError::Disk(disk_space::missed(disk, error, len)),
        other => other,
    });
    if copied.is_err() {
        // The partial copy would be in the way of the next attempt.
        let _ = disk.remove(IMPORTED);
    }
    let at = copied?;
    disk.rename(IMPORTED, FIRST)?;
    disk.sync_dir()?;
    Ok(Some(at))
}

/// Creates the sealed copy under a temporary name. Returns the number of copied bytes.
fn copy_in(disk: &dyn Disk, source: &mut File, path: &Path) -> Result<u64, PrepareError> {
    let failed = |source| PrepareError::Import { path: path.to_path_buf(), source };
    let copy = disk.create(IMPORTED)?;
    let mut chunk = vec![0; CHUNK_BYTES];
    let mut at = 0;
    loop {
        let read = source.read(&mut chunk).map_err(failed)?;
        if read == 0 {
            break;
        }
        // The copy is not verified yet. It is read back and verified before it gets its name.
        copy.write_at(at, &chunk[..read])?;
        at += read as u64;
    }
    copy.sync()?;
    drop(copy);
    match Shelf::open(disk, IMPORTED) {
        Ok(_) => {}
        Err(ShelfError::Plain { .. }) => at = seal(disk, at, path)?,
        Err(error) => return Err(of_source(error, path)),
    }
    Ok(at)
}

/// Appends the seal to a copy of `len` bytes of a plain file. An incomplete transaction, which a killed stock server
/// may have left, is cut off; it stays in the source, which is never changed. Returns the length before the seal.
fn seal(disk: &dyn Disk, len: u64, path: &Path) -> Result<u64, PrepareError> {
    let sealed = match shelf::adopt(disk, IMPORTED) {
        Err(ShelfError::Torn { offset, .. }) => {
            let copy = disk.open(IMPORTED)?;
            copy.truncate(offset)?;
            copy.sync()?;
            drop(copy);
            shelf::adopt(disk, IMPORTED).map(|_| offset)
        }
        adopted => adopted.map(|_| len),
    };
    sealed.map_err(|error| of_source(error, path))
}

/// Names the source in the error, since that must be repaired.
fn of_source(error: ShelfError, path: &Path) -> PrepareError {
    let source = path.display().to_string();
    PrepareError::ImportShelf(match error {
        ShelfError::NotShelf { what, .. } => ShelfError::NotShelf { name: source, what },
        ShelfError::ForeignTail { offset, .. } => ShelfError::ForeignTail { name: source, offset },
        ShelfError::Torn { offset, len, .. } => ShelfError::Torn { name: source, offset, len },
        ShelfError::Corrupt { offset, seq, why, .. } => {
            ShelfError::Corrupt { name: source, offset, seq, why }
        }
        other => other,
    })
}

#[cfg(test)]
mod tests {
    use packmaster_core::shelf::testing::plain_file;

    use super::*;
    use crate::config::EXAMPLE;

    /// The sources of the program without its tests.
    fn sources(dir: &Path, found: &mut Vec<(PathBuf, String)>) {
        for entry in std::fs::read_dir(dir).unwrap() {
            let path = entry.unwrap().path();
            let name = path.file_name().unwrap().to_str().unwrap();
            if path.is_dir() {
                sources(&path, found);
            } else if name.ends_with(".rs") && !name.ends_with("tests.rs") {
                let text = std::fs::read_to_string(&path).unwrap();
                let program = text.split("#[cfg(test)]\nmod ").next().unwrap().to_owned();
                found.push((path, program));
            }
        }
    }

    /// In a node, only one place opens the data directory, and it passes on only the disk that checks every read.
    #[test]
    fn only_the_checked_disk_opens_data_files() {
        let src = Path::new(env!("CARGO_MANIFEST_DIR")).join("src");
        let mut found = Vec::new();
        sources(&src, &mut found);
        let users = |word: &str| -> Vec<String> {
            let has = found.iter().filter(|(_, text)| text.contains(word));
            let name = |(path, _): &(PathBuf, String)| {
                path.strip_prefix(&src).unwrap().to_str().unwrap().to_owned()
            };
            let mut names: Vec<String> = has.map(name).collect();
            names.sort();
            names
        };
        // The tools and ctl work on files that no node has open, or read one from another process, and verify what they
        // read. The code that waits for free space, marks an import or looks for the cluster reads no data file.
        let mut disks = users("PosixDisk");
        disks.retain(|name| !name.starts_with("tools/") && !name.starts_with("ctl/"));
        assert_eq!(
            disks,
            [
                "disk/posix.rs",
                "node/disk_space.rs",
                "node/import_mark.rs",
                "node/init.rs",
                "node/join.rs",
                "node/prepare.rs"
            ]
        );
        let (_, here) = found.iter().find(|(path, _)| path.ends_with("node/prepare.rs")).unwrap();
        assert_eq!(here.matches("PosixDisk::").count(), 1);
        assert!(here.contains("CheckedDisk::new(Arc::new(disk))"));
        // No other code can open a file of a data directory: the remaining places open a configuration, a log, a
        // socket, an imported file, a certificate, a proxy's sessions and members, or the source of random numbers.
        // `release` only closes files, and `private` creates copies outside of data directories.
        for word in ["fs::File", "File::open", "OpenOptions"] {
            for user in users(word) {
                let may = [
                    "disk/posix.rs",
                    "disk/private.rs",
                    "disk/release.rs",
                    "node/identity.rs",
                    "node/prepare.rs",
                    "proxy/handover.rs",
                    "proxy/members.rs",
                    "security/authority.rs",
                    "telemetry/log.rs",
                ];
                let is_tool = user.starts_with("tools/") || user.starts_with("ctl/");
                assert!(is_tool || may.contains(&user.as_str()), "{user}: {word}");
            }
        }
    }

    fn config(dir: &Path) -> Config {
        let mut config = Config::parse(EXAMPLE, "example", &[]).unwrap();
        config.data = dir.join("made/data");
        config.import = Some(dir.join("old.durus"));
        config
    }

    fn log() -> Logger {
        Logger::root(slog::Discard, slog::o!())
    }

    #[test]
    fn a_file_is_imported_once_into_a_new_directory() {
        let dir = tempfile::tempdir().unwrap();
        let config = config(dir.path());
        let large = vec![7; 3 * CHUNK_BYTES + 5];
        let old = plain_file(&[(0, &large, &[])], &[]);
        std::fs::write(dir.path().join("old.durus"), &old).unwrap();
        let first = prepare(&config, identity::new_uuid().unwrap(), &log()).unwrap();
        let imported = std::fs::read(config.data.join(FIRST)).unwrap();
        assert!(imported.starts_with(&old) && imported.len() > old.len(), "no seal");
        let busy =
            prepare(&config, identity::new_uuid().unwrap(), &log()).err().unwrap().to_string();
        assert!(busy.contains("another packmaster node runs in this directory"), "{busy}");
        let known = first.known;
        drop(first);
        std::fs::write(dir.path().join("old.durus"), b"changed").unwrap();
        assert_eq!(prepare(&config, identity::new_uuid().unwrap(), &log()).unwrap().known, known);
        assert_eq!(std::fs::read(config.data.join(FIRST)).unwrap(), imported);
    }

    #[test]
    fn created_files_are_accessible_only_for_this_user() {
        use std::os::unix::fs::PermissionsExt;
        let mode = |path: &Path| std::fs::metadata(path).unwrap().permissions().mode() & 0o777;
        let dir = tempfile::tempdir().unwrap();
        let config = config(dir.path());
        std::fs::write(dir.path().join("old.durus"), plain_file(&[], &[])).unwrap();
        let prepared = prepare(&config, identity::new_uuid().unwrap(), &log()).unwrap();
        prepared.disk.create("orphans/one").unwrap();
        assert_eq!(mode(&config.data), 0o700);
        assert_eq!(mode(&config.data.join("orphans")), 0o700);
        for name in [FIRST, "identity.toml", "lock", "orphans/one"] {
            assert_eq!(mode(&config.data.join(name)), 0o600, "{name}");
        }
    }

    /// Regression: a cluster of three went on as one of one, and both parts acknowledged commits.
    #[test]
    fn the_first_members_stay_whatever_the_configuration_says_later() {
        let dir = tempfile::tempdir().unwrap();
        let mut config = config(dir.path());
        config.import = None;
        let found = |config: &Config| prepare(config, [9; 16], &log()).unwrap().founders;
        let removed = config.members.pop().unwrap();
        assert_eq!(found(&config), [1, 2].map(NodeId));
        config.members.push(removed);
        assert_eq!(found(&config), [1, 2, 3].map(NodeId), "the node has not taken part yet");
        std::fs::write(config.data.join("promise"), b"").unwrap();
        config.members.truncate(1);
        assert_eq!(found(&config), [1, 2, 3].map(NodeId));
        std::fs::write(config.data.join(MEMBERS), b"1 2 4 00000000\n").unwrap();
        assert_eq!(found(&config), [1].map(NodeId), "it is damaged");
    }

    #[test]
    fn impossible_imports_are_explained() {
        let dir = tempfile::tempdir().unwrap();
        let config = config(dir.path());
        let error =
            prepare(&config, identity::new_uuid().unwrap(), &log()).err().unwrap().to_string();
        assert!(error.contains("old.durus: No such file"), "{error}");
        std::fs::write(dir.path().join("old.durus"), b"DFS20 and more of it").unwrap();
        let error =
            prepare(&config, identity::new_uuid().unwrap(), &log()).err().unwrap().to_string();
        assert!(error.contains("old.durus is a DFS20 file"), "{error}");
        assert!(!config.data.join(FIRST).exists());
        let held = File::create(dir.path().join("old.durus")).unwrap();
        held.try_lock().unwrap();
        let error =
            prepare(&config, identity::new_uuid().unwrap(), &log()).err().unwrap().to_string();
        assert!(error.contains("a Durus server has it open"), "{error}");
    }
}
