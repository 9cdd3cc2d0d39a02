//! The file that `packmaster serve` has imported, which is stale from the first commit on.
//!
//! So that no program works on it, it is *retired*: it gets another name, and its path becomes a link into a directory
//! that does not exist. Nothing else makes all programs fail. Stock Durus creates a database at a missing path, `cp`
//! saves any other file, and through a link to the node's own file both would overwrite that.

use std::fs::{self, File, Metadata};
use std::io::{self, Read};
use std::os::unix::fs::{MetadataExt, symlink};
use std::path::{Path, PathBuf};

use packmaster_core::storage::task::{CURRENT, generation_of};
use serde::{Deserialize, Serialize};

use super::database_mark::DatabaseMark;
use super::home::{EnrolmentDirectory, file_error};
use super::records::Records;
use super::{Result, copy, refuse};
use crate::bound_fs;
use crate::disk::private::sync_dir;
use crate::system::{
    LINKS_MAX, follow_links, free_path_beside, is_same_file, normalise_path, parent, quoted_path,
    with_suffix,
};

const RETIRED_SUFFIX: &str = ".before-packmaster";
const LINK_DIRECTORY: &str = "moved-to-packmaster";

/// The path, length and modification time that the imported file had at the import.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct ImportedFileStamp {
    pub path: PathBuf,
    pub(super) len: u64,
    /// The modification time, in seconds and nanoseconds.
    pub(super) modified: (i64, i64),
}

impl ImportedFileStamp {
    /// The present state of the file; None unless the path has one that is not empty.
    pub fn of(path: &Path) -> Option<ImportedFileStamp> {
        let file = path.metadata().ok().filter(|file| file.is_file() && file.len() > 0)?;
        let modified = (file.mtime(), file.mtime_nsec());
        Some(ImportedFileStamp { path: path.to_owned(), len: file.len(), modified })
    }

    /// For a file that was missing or empty, and so was not imported.
    pub fn missing(path: &Path) -> ImportedFileStamp {
        ImportedFileStamp { path: path.to_owned(), len: 0, modified: (0, 0) }
    }

    /// Whether both have the same length and modification time, whatever their paths are.
    pub fn is_same_version(&self, other: &ImportedFileStamp) -> bool {
        (self.len, self.modified) == (other.len, other.modified)
    }

    /// The file's owner and mode, also after it was retired.
    pub fn metadata(&self) -> Option<Metadata> {
        retired_file(&self.path).as_ref().unwrap_or(&self.path).metadata().ok()
    }
}

pub fn is_dead_link(path: &Path) -> bool {
    path.read_link().is_ok_and(|target| target.starts_with(LINK_DIRECTORY))
}

/// The path of a Durus file without links. A dead link is not followed, and neither is a node's link to its data.
pub fn resolve(file: &Path) -> PathBuf {
    let mut path = file.to_owned();
    for _ in 0..LINKS_MAX {
        let Some(name) = path.file_name() else { break };
        path = follow_links(parent(&path)).join(name);
        match path.read_link() {
            Ok(target) if !is_dead_link(&path) && !path.ends_with(CURRENT) => {
                path = parent(&path).join(target)
            }
            _ => break,
        }
    }
    path
}

/// The absolute path of the file as the shell names it, if that has a `link_above`.
pub fn path_through_link(file: &Path) -> Option<PathBuf> {
    let here =
        std::env::var_os("PWD").map(PathBuf::from).filter(|path| is_same_file(path, ".".as_ref()));
    normalise_path(&here.unwrap_or_default().join(file))
        .ok()
        .filter(|path| link_above(path).is_some())
}

/// The innermost link among the directories of a path. Those in the root directory belong to the system.
pub(super) fn link_above(path: &Path) -> Option<&Path> {
    path.ancestors().skip(1).find(|above| above.is_symlink() && above.components().count() > 2)
}

/// The names that the files at this path get, one for each import.
fn retired_names(file: &Path) -> impl Iterator<Item = PathBuf> {
    let suffix =
        |nth| if nth == 1 { RETIRED_SUFFIX.into() } else { format!("{RETIRED_SUFFIX}-{nth}") };
    (1..).map(move |nth| with_suffix(file, &suffix(nth)))
}

/// The last file that was retired at this path.
pub(super) fn retired_file(file: &Path) -> Option<PathBuf> {
    retired_names(file).take_while(|name| name.exists()).last()
}

/// The path that a retired file had. None for any other file.
pub fn path_before_retirement(file: &Path) -> Option<PathBuf> {
    Some(file.with_file_name(file.file_name()?.to_str()?.rsplit_once(RETIRED_SUFFIX)?.0))
}

/// The path of `--file` of one node.
pub(crate) struct Original {
    pub path: PathBuf,
    stamp: ImportedFileStamp,
    is_retired: bool,
}

impl Original {
    /// None also if the file belongs to another node: its data file, or the file of a copy's original.
    pub fn of(home: &EnrolmentDirectory) -> Option<Original> {
        let note = home.metadata().ok().filter(|_| !Records::read(home).awaits_answer())?;
        let path = resolve(&note.original.as_ref()?.path);
        let name = path.file_name()?.to_string_lossy();
        let is_data_file = name == CURRENT || generation_of(&name).is_some();
        (!is_data_file).then_some(Original {
            path,
            stamp: note.original?,
            is_retired: note.is_file_retired,
        })
    }

    /// Whether the path has a database that may have commits of its own.
    pub fn has_other_database(&self) -> bool {
        ImportedFileStamp::of(&self.path)
            .is_some_and(|now| self.is_retired || !now.is_same_version(&self.stamp))
    }

    /// Whether the imported file is unchanged at its path.
    pub fn awaits_retirement(&self) -> bool {
        ImportedFileStamp::of(&self.path).is_some() && !self.has_other_database()
    }
}

/// Refuses to start a single node if a database has appeared at the path of its retired file. Either may be the one
/// that applications have used last.
pub fn refuse_if_replaced(home: &EnrolmentDirectory) -> Result<()> {
    let replaced = Original::of(home).filter(|it| it.is_retired && it.has_other_database());
    let Some(Original { path, .. }) = replaced.filter(|_| !copy::has_other_members(home)) else {
        return Ok(());
    };
    let [data, file, aside] =
        [home.path(), &path, &free_path_beside(&path, ".other")].map(quoted_path);
    refuse(format!(
        "a database has appeared at {file}, although the data of that path is in {data}. Each may have commits that \
         the other lacks, so the node does not start. Stop the programs that use the file.\n\
         To keep the node's data: mv {file} {aside}\n\
         To keep the file's data, import it with `packmaster serve` after: {}",
        DatabaseMark::set_aside_command(home)
    ))
}

/// Retires an unchanged original. Call this when the node has its ports, since a failed start must leave the file to
/// the stock server. Fails on a read-only disk, in the sandbox of a service, and for a file that is a mount point.
pub fn retire(home: &EnrolmentDirectory) -> Result<()> {
    let Some(original) = Original::of(home).filter(|it| !it.has_other_database()) else {
        return Ok(());
    };
    if original.stamp.len > 0 {
        let data = home.real_path();
        let target = match data.strip_prefix(parent(&original.path)) {
            Ok(below) => format!("{LINK_DIRECTORY}/see-{}", below.display()),
            Err(_) => format!("{LINK_DIRECTORY}/see{}", data.display()),
        };
        bound_fs::path_for_change(&original.path)
            .and_then(|file| replace_by_link(&file, target.as_ref()))
            .map_err(|error| file_error(&original.path, error))?;
    }
    home.change_note(|note| note.is_file_retired = true)
}

fn replace_by_link(file: &Path, target: &Path) -> io::Result<()> {
    if file.read_link().is_ok_and(|present| present == target) {
        return Ok(());
    }
    let _lock = file.exists().then(|| open_unused_database(file)).transpose()?;
    let link = with_suffix(file, ".new-link");
    let _ = fs::remove_file(&link);
    symlink(target, &link)?;
    let is_database = ImportedFileStamp::of(file).is_some();
    let renamed = if is_database { give_retired_name(file) } else { Ok(()) }
        .and_then(|()| fs::rename(&link, file));
    let _ = fs::remove_file(&link);
    renamed.and_then(|()| sync_dir(parent(file)))
}

/// The lock keeps stock Durus out. Root takes the path from a service's directory, so it replaces only a database, or
/// an empty file.
fn open_unused_database(path: &Path) -> io::Result<File> {
    let (file, mut head) = (File::open(path)?, Vec::new());
    file.try_lock_shared().map_err(|_| io::Error::other("a program has it open"))?;
    // Stock Durus does not sync its commits.
    file.sync_all()?;
    (&file).take(8).read_to_end(&mut head)?;
    let is_database = file.metadata()?.is_file() && (head.is_empty() || head == b"SHELF-1\n");
    if is_database { Ok(file) } else { Err(io::Error::other("it is no Durus file")) }
}

/// After a hard link, the path is never empty. Some file systems have none.
fn give_retired_name(file: &Path) -> io::Result<()> {
    let is_usable = |name: &PathBuf| name.symlink_metadata().is_err() || is_same_file(name, file);
    let name = retired_names(file).find(is_usable).unwrap_or_default();
    fs::hard_link(file, &name).or_else(|_| fs::rename(file, &name))?;
    sync_dir(parent(file))
}

#[cfg(test)]
mod tests {
    use super::*;

    const TARGET: &str = "moved-to-packmaster/see-shop.packmaster";

    #[test]
    fn each_retired_file_keeps_its_bytes_under_a_name_of_its_own() {
        let directory = tempfile::tempdir().unwrap();
        let file = directory.path().join("shop.durus");
        for content in ["SHELF-1\nfirst", "SHELF-1\nsecond"] {
            let _ = fs::remove_file(&file);
            fs::write(&file, content).unwrap();
            // As after a crash between the two steps.
            give_retired_name(&file).unwrap();
            (0..2).for_each(|_| replace_by_link(&file, TARGET.as_ref()).unwrap());
            assert!(is_dead_link(&file) && fs::write(&file, "x").is_err());
            let retired = retired_file(&file).unwrap();
            assert_eq!(fs::read_to_string(&retired).unwrap(), content);
            assert_eq!(path_before_retirement(&retired).as_ref(), Some(&file));
        }
        assert_eq!(fs::read_dir(&directory).unwrap().count(), 3);
    }

    #[test]
    fn a_file_that_is_locked_or_no_database_stays() {
        let directory = tempfile::tempdir().unwrap();
        let [locked, other] = ["locked", "other"].map(|name| directory.path().join(name));
        fs::write(&locked, "SHELF-1\n").unwrap();
        fs::write(&other, "root:x:0:0").unwrap();
        let server = File::open(&locked).unwrap();
        server.lock().unwrap();
        for file in [locked, other] {
            assert!(replace_by_link(&file, TARGET.as_ref()).is_err() && file.is_file());
        }
        assert_eq!(fs::read_dir(&directory).unwrap().count(), 2);
    }

    #[test]
    fn links_lead_to_the_dead_link_and_no_further() {
        let directory = tempfile::tempdir().unwrap();
        let top = directory.path().canonicalize().unwrap();
        fs::create_dir(top.join("release")).unwrap();
        symlink("release", top.join("current")).unwrap();
        symlink("../shop.durus", top.join("release/db")).unwrap();
        symlink(TARGET, top.join("shop.durus")).unwrap();
        assert_eq!(resolve(&top.join("current/db")), top.join("shop.durus"));
    }
}
