//! Checks the destination paths that users give for copies, so that no copy ends up in an unintended place.

use std::path::Path;

use crate::system::parent;
use anyhow::{Result, bail};
use packmaster_core::admin::render::shell::quoted;

/// Refuses a path that cannot be the name of a new file.
pub fn check_new_file_path(path: &Path) -> Result<()> {
    check_file_path(path)?;
    if path.symlink_metadata().is_ok() {
        bail!("{} already exists: choose another name, or move it away", path.display());
    }
    Ok(())
}

/// Refuses a path that cannot be the name of a file. The file may already exist.
pub fn check_file_path(path: &Path) -> Result<()> {
    check_local_path(path)?;
    let text = path.to_string_lossy();
    if text == "-" {
        bail!("this command cannot write to standard output: give the name of a file");
    }
    if path.is_dir() || has_trailing_slash(path) {
        let inside = path.join("site.durus");
        bail!("{text} names a directory: give the name of a file, such as {}", inside.display());
    }
    Ok(())
}

/// Whether the path is written as that of a directory. `Path` itself ignores such an ending.
pub fn has_trailing_slash(path: &Path) -> bool {
    let text = path.to_string_lossy();
    text.ends_with('/') || text.ends_with("/.")
}

/// Refuses a path that looks like a place on another host, or whose directory does not exist. A missing directory is
/// often a share that is not mounted.
pub fn check_local_path(path: &Path) -> Result<()> {
    let text = path.to_string_lossy();
    if looks_remote(&text) {
        bail!(
            "{text} looks like a URL or a path on another host, and only a path on this host works here: mount that \
             place, or write ./{text} if you mean a local name"
        );
    }
    if text.split('/').next() == Some("~") {
        bail!("{text} begins with a ~ that the shell has not expanded: write the whole path");
    }
    let dir = parent(path);
    if !dir.is_dir() {
        let dir = dir.to_string_lossy();
        bail!(
            "{dir} is not a directory: mount it, or create it first with mkdir -p {}",
            quoted(&dir)
        );
    }
    Ok(())
}

/// Whether a colon before the first slash ends a host or a scheme, as for scp. A colon in a time of day does not count.
fn looks_remote(text: &str) -> bool {
    let first = text.split('/').next().unwrap_or_default();
    first.split_once(':').is_some_and(|(before, after)| {
        let hour = before.chars().rev().take_while(char::is_ascii_digit).count();
        let minute = after.chars().take_while(char::is_ascii_digit).count();
        let is_time = hour >= 2 && minute == 2 && !before.contains('@');
        !is_time
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_free_name_in_a_local_directory_is_a_new_file() {
        for (path, why) in [
            ("nas:/backup/site.durus", "another host"),
            ("nas1:2026.durus", "another host"),
            ("durus@10.0.0.12:site.durus", "another host"),
            ("s3:/typo", "URL"),
            ("memory:///", "URL"),
            ("~/site.durus", "not expanded"),
            ("not/mounted/site.durus", "mkdir -p not/mounted"),
            ("backups/", "names a directory"),
            ("backups/.", "names a directory"),
            ("disk", "names a directory"),
            ("-", "standard output"),
            ("Cargo.toml", "already exists"),
        ] {
            let error = check_new_file_path(Path::new(path)).unwrap_err().to_string();
            assert!(error.contains(why), "{path}: {error}");
        }
        for path in ["site.durus", "./nas:site", "2026-12-19T14:00:00.durus", "disk/a:b"] {
            check_new_file_path(Path::new(path)).unwrap();
        }
    }
}
