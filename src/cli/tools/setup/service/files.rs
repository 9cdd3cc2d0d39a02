//! Writes the files of a service.

use std::fs;
use std::io::{self, Write};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use anyhow::{Context, Result};
use packmaster_server::disk::private::sync_dir;
use tempfile::NamedTempFile;

/// Replaces the file atomically, so that a power cut leaves no partial unit. A file that would not change is left
/// alone, since the disk may be full.
pub(super) fn replace(file: &Path, text: &str, mode: u32) -> Result<()> {
    let is_alike =
        |meta: fs::Metadata| meta.is_file() && meta.permissions().mode() & 0o7777 == mode;
    if file.symlink_metadata().is_ok_and(is_alike)
        && fs::read(file).is_ok_and(|present| present == text.as_bytes())
    {
        return Ok(());
    }
    write(file, text, mode, |new| Ok(new.persist(file).map(drop)?))
}

/// Leaves anything at this path as it is, also a link that leads nowhere.
pub(super) fn create_if_missing(file: &Path, text: &str, mode: u32) -> Result<()> {
    if file.symlink_metadata().is_ok() {
        return Ok(());
    }
    write(file, text, mode, |new| Ok(new.persist_noclobber(file).map(drop)?))
}

fn write(
    file: &Path,
    text: &str,
    mode: u32,
    give_name: impl FnOnce(NamedTempFile) -> io::Result<()>,
) -> Result<()> {
    let write = || {
        let directory = file.parent().unwrap_or(Path::new("/"));
        if !directory.exists() {
            fs::create_dir_all(directory)?;
            // Whatever the umask, the service's user must be able to find the unit.
            fs::set_permissions(directory, PermissionsExt::from_mode(0o755))?;
        }
        let mut new = NamedTempFile::new_in(directory)?;
        new.as_file().set_permissions(PermissionsExt::from_mode(mode))?;
        new.write_all(text.as_bytes())?;
        new.as_file().sync_all()?;
        give_name(new)?;
        sync_dir(directory)
    };
    write().with_context(|| format!("cannot write {}", file.display()))
}
