//! Changes files by their paths, so that a power failure after the return takes nothing back.
//!
//! Whatever a later start or command reads is written here, or through a `Disk`. `cluster-tests/tests/sources` forbids
//! the other ways. The paths go through `bound_fs`, so a node changes only the directory that it has locked.

use std::fs::{self, DirBuilder, File, Permissions};
use std::io::{self, ErrorKind, Write};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};

use super::private::{is_unsupported_error, sync_dir};
use crate::bound_fs::{path_for_change, path_for_use};
use crate::root::give_to_owner;
use crate::system::{parent, with_suffix};

/// `sync_tree` waits for this many syncs at once, so that a slow disk delays a start only by one of them.
const SYNCS_AT_ONCE: usize = 64;

/// Creates or replaces a file. A crash leaves the old or the new content. The umask does not change `mode`.
pub fn write(path: &Path, bytes: impl AsRef<[u8]>, mode: u32) -> io::Result<()> {
    write_via(&with_suffix(path, ".new"), path, bytes.as_ref(), mode)
}

/// Like [`write`], for a directory in which several processes write.
pub(crate) fn write_via(temporary: &Path, path: &Path, bytes: &[u8], mode: u32) -> io::Result<()> {
    let new = path_for_change(temporary)?;
    // A crash may have left that file behind. Any other error shows below.
    let _ = fs::remove_file(&new);
    let file = File::options().write(true).create_new(true).mode(mode).open(&new)?;
    // Some shares have no modes.
    let _ = file.set_permissions(Permissions::from_mode(mode));
    let written = fill(file, &new, bytes).and_then(|()| rename(temporary, path));
    written.inspect_err(|_| _ = fs::remove_file(&new))
}

/// Adds to the end of a file, which need not exist.
pub(crate) fn append(path: &Path, bytes: &[u8], mode: u32) -> io::Result<()> {
    let place = path_for_change(path)?;
    fill(File::options().append(true).create(true).mode(mode).open(&place)?, &place, bytes)?;
    sync_name(path)
}

fn fill(mut file: File, path: &Path, bytes: &[u8]) -> io::Result<()> {
    give_to_owner(path);
    file.write_all(bytes)?;
    file.sync_all()
}

/// Renames within one directory.
pub fn rename(from: &Path, to: &Path) -> io::Result<()> {
    fs::rename(path_for_change(from)?, path_for_change(to)?)?;
    sync_name(to)
}

/// Like [`rename`], but fails if `to` exists.
pub fn rename_new(from: &Path, to: &Path) -> io::Result<()> {
    super::private::rename_new(&path_for_change(from)?, &path_for_change(to)?)?;
    sync_name(to)
}

pub fn remove_file(path: &Path) -> io::Result<()> {
    fs::remove_file(path_for_change(path)?)?;
    sync_name(path)
}

/// Creates a directory with `mode`, and the missing ones above it. One that exists stays as it is.
pub fn create_dir(path: &Path, mode: u32) -> io::Result<()> {
    if path.is_dir() {
        return Ok(());
    }
    if parent(path).symlink_metadata().is_err() {
        create_dir(parent(path), 0o777)?;
    }
    let place = path_for_change(path)?;
    match DirBuilder::new().mode(mode).create(&place) {
        Err(_) if place.is_dir() => {}
        created => created?,
    }
    give_to_owner(&place);
    sync_name(path)
}

/// A user may be allowed to write in a directory, and not to read it.
fn sync_name(path: &Path) -> io::Result<()> {
    match sync_dir(&path_for_use(parent(path))?) {
        Err(error) if error.kind() == ErrorKind::PermissionDenied => Ok(()),
        synced => synced,
    }
}

/// Makes a file, or a directory with all that is in it, durable under its path, whoever has written it. `cp` and
/// `rsync` leave their copies in memory for about 30 s, while a deletion reaches the disk within 5 s.
pub fn sync_tree(path: &Path) -> io::Result<()> {
    let top = path.canonicalize()?;
    let mut all = Vec::from_iter(top.ancestors().map(Path::to_owned));
    add_entries(&top, &mut all);
    all.chunks(SYNCS_AT_ONCE).try_for_each(|paths| {
        std::thread::scope(|scope| {
            let start = |path| {
                std::thread::Builder::new().spawn_scoped(scope, move || sync_if_readable(path))
            };
            let threads = paths.iter().map(start).collect::<io::Result<Vec<_>>>()?;
            threads.into_iter().try_for_each(|thread| thread.join().expect("a sync does not panic"))
        })
    })
}

/// Hidden directories are left out: a file server shows its snapshots in them.
fn add_entries(directory: &Path, all: &mut Vec<PathBuf>) {
    for entry in fs::read_dir(directory).into_iter().flatten().flatten() {
        let Ok(kind) = entry.file_type() else { continue };
        all.extend((kind.is_file() || kind.is_dir()).then(|| entry.path()));
        if kind.is_dir() && !entry.file_name().as_encoded_bytes().starts_with(b".") {
            add_entries(&entry.path(), all);
        }
    }
}

/// Nobody relies on a file that is gone, or that this user cannot read.
fn sync_if_readable(path: &PathBuf) -> io::Result<()> {
    let Err(error) = File::open(path).and_then(|file| file.sync_all()) else { return Ok(()) };
    let harmless =
        [ErrorKind::NotFound, ErrorKind::PermissionDenied, ErrorKind::ReadOnlyFilesystem];
    if harmless.contains(&error.kind()) || is_unsupported_error(&error) {
        return Ok(());
    }
    Err(io::Error::new(error.kind(), format!("cannot sync {}: {error}", path.display())))
}

/// Syncs the whole file systems of these paths, for what other programs have written in unknown places.
pub fn sync_file_systems<'a>(paths: impl IntoIterator<Item = &'a Path>) -> io::Result<()> {
    let mut opened = paths.into_iter().flat_map(File::open);
    Ok(opened.try_for_each(nix::unistd::syncfs)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_write_replaces_the_file_with_its_mode_and_leaves_nothing_else() {
        let top = tempfile::tempdir().unwrap();
        let directory = top.path().join("a/b");
        create_dir(&directory, 0o700).unwrap();
        let file = directory.join("unit");
        fs::write(directory.join("unit.new"), "left by a crash").unwrap();
        for (text, mode) in [("first", 0o600), ("second", 0o666)] {
            write(&file, text, mode).unwrap();
            assert_eq!(fs::read_to_string(&file).unwrap(), text);
            assert_eq!(file.metadata().unwrap().permissions().mode() & 0o777, mode);
        }
        write(&directory, "a directory is in the way", 0o600).unwrap_err();
        assert_eq!(
            [&directory, parent(&directory)].map(|it| fs::read_dir(it).unwrap().count()),
            [1, 1]
        );
    }

    #[test]
    fn a_tree_is_synced_without_following_links_or_opening_sockets() {
        let top = tempfile::tempdir().unwrap();
        fs::create_dir(top.path().join("tls")).unwrap();
        fs::write(top.path().join("tls/key"), "key").unwrap();
        std::os::unix::fs::symlink(".", top.path().join("loop")).unwrap();
        let _socket = std::os::unix::net::UnixListener::bind(top.path().join("ctl.sock")).unwrap();
        let mut all = Vec::new();
        add_entries(top.path(), &mut all);
        assert_eq!(all, ["tls", "tls/key"].map(|name| top.path().join(name)));
        sync_tree(top.path()).unwrap();
    }
}
