//! Prepares the data directory before the core uses it: creates and locks it, checks that it belongs to this node, and
//! imports a file if it is new.

use std::fs::File;
use std::io::{self};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use packmaster_core::admin::status::authority::CHECKS_USERS;
use packmaster_core::control::Role;
pub(crate) use packmaster_core::datadir::founders::write_founders;
use packmaster_core::datadir::founders::{MEMBERS, has_usable_raft_log, read_founders};
use packmaster_core::datadir::import::{self, ImportError, UnnamedCopy};
use packmaster_core::datadir::rescue::{self, RescueError, RescueNodeConfig};
pub use packmaster_core::node::FIRST;
use packmaster_core::raft::RaftLog;
use packmaster_core::shelf::ShelfError;
use packmaster_core::storage::checked::CheckedDisk;
use packmaster_core::storage::task::CURRENT;
use packmaster_core::storage::{Disk, DiskError, disk_space, whole};
use packmaster_core::types::NodeId;
use packmaster_proto::control::Imported;
use slog::{Logger, info, warn};

use super::identity::{self, DiskIdentity, IdentityError};
use crate::config::{Config, Member};
use crate::disk::durable;
use crate::disk::posix::{DirLock, PosixDisk};
use crate::system::{disk_error, wall_us};

#[derive(Debug, thiserror::Error)]
pub enum PrepareError {
    #[error("cannot create the data directory {}: {source}", path.display())]
    Make { path: PathBuf, source: io::Error },
    #[error(transparent)]
    Disk(#[from] DiskError),
    #[error(transparent)]
    Identity(#[from] IdentityError),
    #[error("cannot use the data directory: {0}")]
    Rescue(#[from] RescueError),
    #[error("cannot import {}: {source}. {}", path.display(), import_error_advice(source))]
    Import { path: PathBuf, source: io::Error },
    #[error("cannot import: {0}{advice}", advice = .0.advice_on_damage())]
    ImportShelf(ShelfError),
    #[error(
        "cannot import {}: a Durus server has it open; stop that server first, so that the copy includes all its \
         commits", path.display()
    )]
    ImportInUse { path: PathBuf },
}

fn import_error_advice(error: &io::Error) -> &'static str {
    if error.kind() == io::ErrorKind::PermissionDenied {
        "Let the user that runs the node read that file and the directories above it"
    } else {
        "If the other nodes have the data already, remove `import` from the configuration"
    }
}

impl PrepareError {
    /// How many bytes must be free before another attempt makes sense; None if the error has another reason.
    pub(crate) fn space_needed(&self) -> Option<u64> {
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

const CHECKS_USERS_TEXT: &str =
    "While this file exists, a node without TLS checks which user connects to its peer port.\n";

pub struct PreparedDataDirectory {
    /// The only access to its files: nothing else in this process opens the directory.
    pub disk: Arc<CheckedDisk>,
    pub known: DiskIdentity,
    /// The first members of the cluster.
    pub founders: Vec<NodeId>,
    /// Keeps other processes from using the directory.
    pub lock: DirLock,
    /// Set if this is a single node that has imported a file during this start.
    pub imported: Option<Imported>,
}

/// Locks and prepares the data directory. `new_disk` is the uuid for a directory that has none yet.
pub fn prepare(
    config: &Config,
    new_disk: [u8; 16],
    log: &Logger,
) -> Result<PreparedDataDirectory, PrepareError> {
    prepare_locked(lock(config)?, None, config, new_disk, log)
}

/// Fails if a first start would refuse the import. Creates nothing.
pub fn check_import(config: &Config) -> Result<(), PrepareError> {
    config.import.iter().try_for_each(|path| open_unless_server_holds(path).map(drop))
}

/// The first step of [`prepare`]: creates and locks the directory.
pub fn lock(config: &Config) -> Result<(Arc<CheckedDisk>, DirLock), PrepareError> {
    durable::create_dir(&config.data, 0o700)
        .map_err(|source| PrepareError::Make { path: config.data.clone(), source })?;
    let disk = PosixDisk::new(&config.data).private();
    let lock = disk.lock()?;
    Ok((Arc::new(CheckedDisk::new(Arc::new(disk))), lock))
}

/// The remaining steps of preparing, for a directory that this process has locked. `early_copy` is one of the file to
/// import, if that was made already.
pub(crate) fn prepare_locked(
    (disk, lock): (Arc<CheckedDisk>, DirLock),
    early_copy: Option<UnnamedCopy>,
    config: &Config,
    new_disk: [u8; 16],
    log: &Logger,
) -> Result<PreparedDataDirectory, PrepareError> {
    // The directory may be a fresh copy, and the node's own syncs cover only what it writes.
    durable::sync_tree(&config.data)
        .map_err(|error| disk_error("sync", &config.data.to_string_lossy(), error))?;
    if !disk.exists(identity::NAME)? && !disk.exists(CURRENT)? {
        whole::write(&*disk, CHECKS_USERS, CHECKS_USERS_TEXT.as_bytes())?;
    }
    let all_files: Arc<dyn Disk> = disk.clone();
    super::salvage::apply_stored_decision(&all_files, &node_config_for_rescue(config), log)?;
    rescue::carry_out(&all_files, &node_config_for_rescue(config), log)?;
    let known = identity::rewrite_or_create(&*disk, &config.cluster, config.node, || Ok(new_disk))?;
    if known.mended {
        warn!(
            log,
            "the file identity.toml was damaged or missing, and has been reconstructed from a copy: check the disk"
        );
    }
    let founders = load_or_store_founders(&*disk, config, log)?;
    let mut imported = None;
    if config.import.is_some() && config.me().role != Role::Voter {
        warn!(
            log,
            "nothing is imported here, since this node is not a voter: set `import` in the configuration of a voter"
        );
    } else if let Some(path) = &config.import {
        // If there is or was a Raft log, there were data before it. Missing data are lost then, and must not be
        // imported again.
        let new = !known.born && !RaftLog::exists(&*disk)?;
        let copied = match early_copy {
            _ if !new => None,
            Some(copy) => Some(copy.name(&*disk).map_err(|error| import_error(error, path))?),
            None => import(&*disk, path)?,
        };
        let is_single = config.members.len() == 1 && config.join.is_none();
        imported = copied.filter(|_| is_single).map(|_| Imported {
            file: std::path::absolute(path).unwrap_or(path.clone()).to_string_lossy().into_owned(),
            wall_us: wall_us(),
        });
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
    Ok(PreparedDataDirectory { disk, known, founders, lock, imported })
}

/// Returns the first members of the cluster, on which all later changes build. The configuration counts only until the
/// node takes part for the first time: if it counted later, each side of a split cluster could take itself for the
/// majority.
fn load_or_store_founders(
    disk: &dyn Disk,
    config: &Config,
    log: &Logger,
) -> Result<Vec<NodeId>, PrepareError> {
    let configured: Vec<NodeId> = config.members.iter().map(|member| member.id).collect();
    if disk.exists(MEMBERS)? && disk.exists("promise")? {
        match read_founders(disk, MEMBERS)? {
            // The sole founder has lost the log naming later members. It decides nothing until a leader resends the
            // log.
            Some(known) if known.len() == 1 && !has_usable_raft_log(disk)? => {
                return Ok(configured);
            }
            Some(known) => return Ok(known),
            None => {
                warn!(log, "the file with the ids of the members is damaged: it is written again")
            }
        }
    }
    write_founders(disk, &configured)?;
    Ok(configured)
}

/// Imports the file unless a server has it open. Returns the number of copied bytes; None if there is already data. The
/// core checks the content again.
pub fn import(disk: &dyn Disk, path: &Path) -> Result<Option<u64>, PrepareError> {
    if import::has_data_file(disk)? {
        return Ok(None);
    }
    let failed = |source| PrepareError::Import { path: path.to_path_buf(), source };
    let mut source = open_unless_server_holds(path)?;
    let len = source.metadata().map_err(failed)?.len();
    import::import(disk, &mut source, len).map_err(|error| import_error(error, path))
}

fn import_error(error: ImportError, path: &Path) -> PrepareError {
    match error {
        ImportError::Read(source) => PrepareError::Import { path: path.to_path_buf(), source },
        ImportError::Disk(error) => PrepareError::Disk(error),
        ImportError::Shelf(error) => error_naming_source_file(error, path),
    }
}

/// A shared lock keeps a stock server out, but allows other nodes of this machine to import the same file.
pub(super) fn open_unless_server_holds(path: &Path) -> Result<File, PrepareError> {
    let failed = |source| PrepareError::Import { path: path.to_path_buf(), source };
    let file = File::open(path).map_err(failed)?;
    file.try_lock_shared().map_err(|error| match error {
        std::fs::TryLockError::WouldBlock => PrepareError::ImportInUse { path: path.into() },
        std::fs::TryLockError::Error(error) => failed(error),
    })?;
    Ok(file)
}

/// Puts the source file's name into the error, since that is the file to repair.
fn error_naming_source_file(error: ShelfError, path: &Path) -> PrepareError {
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

/// Describes this node for a rescue or salvage, which creates a new cluster.
fn node_config_for_rescue(config: &Config) -> RescueNodeConfig {
    RescueNodeConfig {
        cluster: config.cluster.clone(),
        node: config.node,
        members: config.members.iter().map(Member::message).collect(),
        wall_us: wall_us(),
    }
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
        let src = Path::new(env!("CARGO_MANIFEST_DIR"));
        let mut found = Vec::new();
        sources(src, &mut found);
        found.retain(|(path, _)| !path.parent().unwrap().ends_with("tests"));
        let users = |word: &str| -> Vec<String> {
            let has = found.iter().filter(|(_, text)| text.contains(word));
            let name = |(path, _): &(PathBuf, String)| {
                path.strip_prefix(src).unwrap().to_str().unwrap().to_owned()
            };
            let mut names: Vec<String> = has.map(name).collect();
            names.sort();
            names
        };
        // The code that waits for free space, writes a configuration, marks an import, locks an original, or looks for
        // the cluster or its id reads no data file. The comparison with a twin serves none of the bytes that it reads.
        assert_eq!(
            users("PosixDisk"),
            [
                "disk/posix.rs",
                "disk/posix/blocks.rs",
                "enrolment/commits.rs",
                "enrolment/copy.rs",
                "enrolment/copy/replaced.rs",
                "enrolment/database_mark.rs",
                "enrolment/home.rs",
                "enrolment/redeem.rs",
                "node/datadir/last_commit.rs",
                "node/datadir/prepare.rs",
                "node/disk_space.rs",
                "node/init.rs",
                "node/peers/join.rs"
            ]
        );
        let (_, here) =
            found.iter().find(|(path, _)| path.ends_with("node/datadir/prepare.rs")).unwrap();
        assert_eq!(here.matches("PosixDisk::").count(), 1);
        assert!(here.contains("CheckedDisk::new(Arc::new(disk))"));
        // No other code can open a file of a data directory: the remaining places open a configuration, a log, the
        // authors, a socket, an imported or exported file, a certificate, a token, a key, an upload, an archive, or a
        // proxy's sessions and members. `release` only closes files, and `private` creates copies outside of data
        // directories.
        for word in ["fs::File", "File::open", "OpenOptions"] {
            for user in users(word) {
                let may = [
                    "archive/directory.rs",
                    "archive/encoding.rs",
                    "node/admin/restore.rs",
                    "config/file.rs",
                    "disk/durable.rs",
                    "enrolment/original.rs",
                    "enrolment/stock_file.rs",
                    "enrolment/token.rs",
                    "security/pem.rs",
                    "disk/posix.rs",
                    "disk/posix/file.rs",
                    "disk/private.rs",
                    "disk/release.rs",
                    "node/datadir/early_import.rs",
                    "node/datadir/prepare.rs",
                    "proxy/handover.rs",
                    "proxy/members.rs",
                    "security/authority.rs",
                    "telemetry/authors.rs",
                    "telemetry/log.rs",
                ];
                assert!(may.contains(&user.as_str()), "{user}: {word}");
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
        let large = vec![7; (3 << 20) + 5];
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
