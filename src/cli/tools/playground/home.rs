//! The directory of a playground or a drill.

use std::fs::{DirBuilder, Permissions};
use std::os::unix::fs::{DirBuilderExt, PermissionsExt};
use std::path::{Path, PathBuf};

use anyhow::{Context, ensure};
use packmaster_server::disk::posix::{DirLock, PosixDisk};

/// The working directory. A temporary directory is removed when this is dropped.
pub enum PlaygroundDirectory {
    Kept { path: PathBuf, _lock: DirLock },
    Temporary(tempfile::TempDir),
}

impl PlaygroundDirectory {
    /// Uses `data`, or else creates a temporary directory that is named after `command`.
    pub fn given_or_temporary(command: &str, data: Option<&Path>) -> anyhow::Result<Self> {
        let Some(path) = data else {
            let made = tempfile::Builder::new()
                .prefix(&format!("packmaster-{command}-"))
                .permissions(Permissions::from_mode(0o700))
                .tempdir()
                .context("cannot create a temporary directory")?;
            return Ok(PlaygroundDirectory::Temporary(made));
        };
        let name = path.display();
        create_private_dirs(path)?;
        let path = path.canonicalize().with_context(|| format!("cannot open {name}"))?;
        // Taken before anything is written, since another playground may run here.
        let lock = PosixDisk::new(&path).lock()?;
        Ok(PlaygroundDirectory::Kept { path, _lock: lock })
    }

    /// Refuses a `data` directory that is not empty. For commands that overwrite data.
    pub fn empty_or_temporary(command: &str, data: Option<&Path>) -> anyhow::Result<Self> {
        if let Some(path) = data {
            let is_of_volume = |name: &str| name == "lost+found" || name.starts_with('.');
            let mut entries = std::fs::read_dir(path).into_iter().flatten().flatten();
            let is_used = entries.any(|entry| !is_of_volume(&entry.file_name().to_string_lossy()));
            let name = path.display();
            ensure!(
                !is_used,
                "{name} is not empty, and the {command} needs a new cluster: use another --data directory"
            );
        }
        PlaygroundDirectory::given_or_temporary(command, data)
    }

    pub fn path(&self) -> &Path {
        match self {
            PlaygroundDirectory::Kept { path, .. } => path,
            PlaygroundDirectory::Temporary(dir) => dir.path(),
        }
    }

    /// Leaves even a temporary directory in place.
    pub fn keep_after_exit(&mut self) -> &Path {
        if let PlaygroundDirectory::Temporary(dir) = self {
            dir.disable_cleanup(true);
        }
        self.path()
    }
}

/// Creates a directory and its missing parents, for this user alone.
pub fn create_private_dirs(path: &Path) -> anyhow::Result<()> {
    let made = DirBuilder::new().recursive(true).mode(0o700).create(path);
    made.with_context(|| format!("cannot create {}", path.display()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_temporary_directory_is_removed_and_a_given_one_stays() {
        let kept = tempfile::tempdir().unwrap();
        let wanted = kept.path().join("a/b");
        assert!(
            PlaygroundDirectory::given_or_temporary("test", Some(&wanted)).unwrap().path().is_dir()
        );
        assert!(wanted.is_dir());
        let home = PlaygroundDirectory::given_or_temporary("test", None).unwrap();
        let path = home.path().to_owned();
        for dir in [&path, &wanted] {
            assert_eq!(dir.metadata().unwrap().permissions().mode() & 0o777, 0o700);
        }
        drop(home);
        assert!(!path.exists());
    }
}
