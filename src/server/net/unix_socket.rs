//! Unix sockets in the file system: they have the right permissions from the first moment, and are removed at the end.
//!
//! A killed process leaves its socket's file behind, which blocks the name for the next one. The file is removed if it
//! is a socket on which no process listens. Nothing else is ever removed.

use std::io::{self, ErrorKind};
use std::os::fd::OwnedFd;
use std::os::unix::fs::{FileTypeExt, MetadataExt, PermissionsExt, chown};
use std::os::unix::net::{SocketAddr, UnixListener, UnixStream};
use std::path::{Path, PathBuf};

use nix::unistd::{Group, User};
use rustix::net::{AddressFamily, SocketAddrUnix, SocketFlags, SocketType, socket_with};

use crate::bound_fs::{self, BoundPath};
use crate::config::UnixSocketPermissions;

/// Why a Unix socket cannot be opened. Each message includes the remedy.
#[derive(Debug, thiserror::Error)]
pub(crate) enum UnixError {
    #[error("another process listens on it: stop that process, or choose another path")]
    InUse,
    #[error("the path exists but is not a socket: move it away, or choose another path")]
    NotASocket,
    #[error("this user may not {verb} ({source}): run as {run_as_advice}")]
    Denied { verb: &'static str, run_as_advice: &'static str, source: io::Error },
    #[error("its directory does not exist: create it, or choose another path")]
    NoDirectory,
    #[error(
        "listen.unix.{config_key}: there is no {what} {name:?} on this machine: use one of {file}, or a number"
    )]
    Unknown { config_key: &'static str, what: &'static str, name: String, file: &'static str },
    #[error("cannot {verb}: {source}")]
    Io { verb: &'static str, source: io::Error },
}

/// The file of a socket. It is removed when this is dropped, which must be after the socket was closed.
#[derive(Debug)]
pub struct SocketFile(pub(crate) PathBuf);

impl SocketFile {
    fn keep(mut self) {
        drop(std::mem::take(&mut self.0));
        std::mem::forget(self);
    }
}

impl Drop for SocketFile {
    fn drop(&mut self) {
        // Another process may already use the name. If the file stays, the next process removes it.
        let _ = locate(&self.0).and_then(|place| remove_stale_socket_file(&place));
    }
}

/// Listens on `path`.
pub fn listen(
    path: &Path,
    permissions: &UnixSocketPermissions,
) -> Result<(UnixListener, SocketFile), UnixError> {
    Ok((bind_and_listen(path, permissions)?, SocketFile(path.to_path_buf())))
}

pub(super) fn bind_and_listen(
    path: &Path,
    permissions: &UnixSocketPermissions,
) -> Result<UnixListener, UnixError> {
    let owner = permissions.owner.as_deref().map(resolve_uid).transpose()?;
    let group = permissions.group.as_deref().map(resolve_gid).transpose()?;
    let place = locate(path)?;
    remove_stale_socket_file(&place)?;
    let failed = |source: io::Error| match source.kind() {
        ErrorKind::AddrInUse => UnixError::InUse,
        ErrorKind::NotFound => UnixError::NoDirectory,
        _ => to_unix_error("create it", "a user that may write to its directory", source),
    };
    let socket = bind(&place).map_err(failed)?;
    // It removes the file after a failure, since nothing listens then.
    let unfinished = SocketFile(path.to_path_buf());
    if owner.is_some() || group.is_some() {
        let verb = "give it to listen.unix.owner and group";
        let remedy = "root, or remove these settings. Under systemd, see \"Unix sockets\" in guides/debian.md";
        chown(&place, owner, group).map_err(|source| to_unix_error(verb, remedy, source))?;
    }
    if let Some(umask) = permissions.umask {
        std::fs::set_permissions(&place, std::fs::Permissions::from_mode(0o777 & !umask))
            .map_err(|source| to_unix_error("set its permissions", "root", source))?;
    }
    // Only now can a process connect. The kernel lowers the length of the queue to its limit.
    rustix::net::listen(&socket, i32::MAX).map_err(|errno| failed(errno.into()))?;
    unfinished.keep();
    Ok(socket.into())
}

fn bind(path: &Path) -> io::Result<OwnedFd> {
    let socket = socket_with(AddressFamily::UNIX, SocketType::STREAM, SocketFlags::CLOEXEC, None)?;
    rustix::net::bind(&socket, &SocketAddrUnix::new(path)?)?;
    Ok(socket)
}

/// The device and the inode of what is at `path`. A socket keeps its inode, even after its file is removed.
pub(super) fn file_at(path: &Path) -> Option<(u64, u64)> {
    let file = bound_fs::path_for_use(path).ok()?.metadata().ok()?;
    Some((file.dev(), file.ino()))
}

/// Fails for a path that is too long for clients, even if the node has a shorter one.
fn locate(path: &Path) -> Result<BoundPath, UnixError> {
    SocketAddr::from_pathname(path)
        .and_then(|_| bound_fs::path_for_change(path))
        .map_err(|source| UnixError::Io { verb: "create it", source })
}

fn to_unix_error(verb: &'static str, run_as_advice: &'static str, source: io::Error) -> UnixError {
    match source.kind() {
        ErrorKind::PermissionDenied => UnixError::Denied { verb, run_as_advice, source },
        _ => UnixError::Io { verb, source },
    }
}

fn remove_stale_socket_file(path: &Path) -> Result<(), UnixError> {
    match std::fs::symlink_metadata(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(()),
        Err(source) => {
            return Err(to_unix_error("examine it", "a user with that permission", source));
        }
        Ok(there) if !there.file_type().is_socket() => return Err(UnixError::NotASocket),
        Ok(_) => {}
    }
    match UnixStream::connect(path) {
        Ok(_) => return Err(UnixError::InUse),
        Err(error) if error.kind() == ErrorKind::ConnectionRefused => {}
        Err(source) => {
            let verb = "check whether a process listens on it";
            return Err(to_unix_error(verb, "its owner", source));
        }
    }
    std::fs::remove_file(path)
        .map_err(|source| to_unix_error("remove the socket of a dead process", "its owner", source))
}

fn resolve_uid(name: &str) -> Result<u32, UnixError> {
    // Unknown if the name does not exist, or if the user database cannot be read.
    let found = name.parse().ok().or_else(|| Some(User::from_name(name).ok()??.uid.as_raw()));
    let name = name.to_owned();
    found.ok_or(UnixError::Unknown { config_key: "owner", what: "user", name, file: "/etc/passwd" })
}

fn resolve_gid(name: &str) -> Result<u32, UnixError> {
    let found = name.parse().ok().or_else(|| Some(Group::from_name(name).ok()??.gid.as_raw()));
    let name = name.to_owned();
    found.ok_or(UnixError::Unknown { config_key: "group", what: "group", name, file: "/etc/group" })
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;

    fn mode(path: &Path) -> u32 {
        std::fs::symlink_metadata(path).unwrap().mode() & 0o777
    }

    #[test]
    fn a_socket_has_its_permissions_and_is_removed() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("socket");
        let wanted =
            UnixSocketPermissions { umask: Some(0o007), ..UnixSocketPermissions::default() };
        let (listener, file) = listen(&path, &wanted).unwrap();
        assert_eq!(mode(&path), 0o770);
        UnixStream::connect(&path).unwrap();
        assert_matches!(listen(&path, &wanted), Err(UnixError::InUse));
        drop(listener);
        // Simulates what a killed process leaves.
        assert!(path.exists());
        let open = UnixSocketPermissions { umask: Some(0), ..UnixSocketPermissions::default() };
        let (listener, newer) = listen(&path, &open).unwrap();
        assert_eq!(mode(&path), 0o777);
        drop(file);
        assert!(path.exists(), "it is another's by now");
        drop(listener);
        drop(newer);
        assert!(!path.exists());
    }

    /// Without root, a process can only choose itself and its own groups.
    #[test]
    fn a_socket_gets_its_owner_and_group() {
        const NOBODY: u32 = 65534;
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("socket");
        let (me, mine) = (rustix::process::geteuid().as_raw(), rustix::process::getegid().as_raw());
        let mut wanted = vec![(Some(me), Some(mine)), (None, Some(mine)), (Some(me), None)];
        if me == 0 {
            wanted.extend([
                (Some(NOBODY), Some(NOBODY)),
                (None, Some(NOBODY)),
                (Some(NOBODY), None),
            ]);
        }
        for (owner, group) in wanted {
            let number = |number: u32| number.to_string();
            let (to, of) = (owner.map(number), group.map(number));
            let as_ = UnixSocketPermissions { owner: to, group: of, umask: Some(0o007) };
            let (listener, file) = listen(&path, &as_).unwrap();
            let there = std::fs::symlink_metadata(&path).unwrap();
            let expected = (owner.unwrap_or(me), group.unwrap_or(mine), 0o770);
            assert_eq!((there.uid(), there.gid(), there.mode() & 0o777), expected);
            drop((listener, file));
        }
    }

    #[test]
    fn other_files_are_not_removed_and_errors_name_the_remedy() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("file");
        std::fs::write(&path, "precious").unwrap();
        let usual = UnixSocketPermissions::default();
        let error = listen(&path, &usual).unwrap_err().to_string();
        assert!(error.contains("not a socket") && error.contains("move it away"), "{error}");
        assert_eq!(std::fs::read(&path).unwrap(), b"precious");
        let link = dir.path().join("link");
        std::os::unix::fs::symlink(&path, &link).unwrap();
        assert_matches!(listen(&link, &usual), Err(UnixError::NotASocket));
        let error = listen(&dir.path().join("no/socket"), &usual).unwrap_err().to_string();
        assert!(error.contains("create it"), "{error}");
        let nobody = UnixSocketPermissions {
            owner: Some("no such user".into()),
            ..UnixSocketPermissions::default()
        };
        let error = listen(&dir.path().join("new"), &nobody).unwrap_err().to_string();
        assert!(error.contains("listen.unix.owner") && error.contains("/etc/passwd"), "{error}");
        assert!(!dir.path().join("new").exists());
    }
}
