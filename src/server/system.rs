//! Short forms of calls to the standard library that all parts of the shell make.

use crate::errln;
use std::fmt::Display;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::UNIX_EPOCH;

use nix::unistd::User;
use packmaster_core::admin::render::shell::quoted;
use packmaster_core::storage::{DiskError, DiskVerb};

/// The directory of `path`, which is `.` for a bare file name.
pub fn parent(path: &Path) -> &Path {
    path.parent().filter(|dir| !dir.is_empty()).unwrap_or(Path::new("."))
}

/// The cargo profile of this build: `debug`, `release` or `dist`.
pub(crate) const BUILD_PROFILE: &str = env!("PACKMASTER_PROFILE");
/// What `--version` prints after the name of the program.
pub const VERSION_AND_PROFILE: &str =
    concat!(env!("CARGO_PKG_VERSION"), " (", env!("PACKMASTER_PROFILE"), ")");

/// Locks a mutex, ignoring poisoning. For values that stay valid after a panic, such as the log, which must still work.
pub fn lock<T: ?Sized>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// The present time, in microseconds since 1970-01-01 UTC.
pub fn wall_us() -> u64 {
    UNIX_EPOCH.elapsed().map_or(0, |since| since.as_micros() as u64)
}

/// Microseconds since the host has booted, including the time in which it was suspended.
pub(crate) fn us_since_boot() -> u64 {
    let time = rustix::time::clock_gettime(rustix::time::ClockId::Boottime);
    time.tv_sec as u64 * 1_000_000 + time.tv_nsec as u64 / 1000
}

/// Reports why a command has failed, and returns its exit status.
pub fn print_error_and_fail(command: &str, error: impl Display) -> ExitCode {
    errln!("{command}: {error}");
    ExitCode::FAILURE
}

/// The path with `suffix` appended to its last name.
pub fn with_suffix(path: &Path, suffix: &str) -> PathBuf {
    let mut name = path.as_os_str().to_owned();
    name.push(suffix);
    name.into()
}

/// The path with `suffix` and the lowest number at which nothing exists.
pub fn free_path_beside(path: &Path, suffix: &str) -> PathBuf {
    let mut names = (1..).map(|nth| with_suffix(path, &format!("{suffix}{nth}")));
    names.find(|name| name.symlink_metadata().is_err()).unwrap_or_default()
}

/// Whether both paths lead to one existing file or directory, also through links and mounts.
pub fn is_same_file(one: &Path, other: &Path) -> bool {
    let id = |path: &Path| path.metadata().ok().map(|file| (file.dev(), file.ino()));
    id(one).is_some_and(|one| Some(one) == id(other))
}

/// The absolute path without `.` and `..`. A link is followed only where `..` comes after it.
pub fn normalise_path(path: &Path) -> io::Result<PathBuf> {
    let mut result = PathBuf::new();
    for component in std::path::absolute(path)?.components() {
        if component != std::path::Component::ParentDir {
            result.push(component);
            continue;
        }
        if result.is_symlink() {
            result = result.canonicalize()?;
        }
        result.pop();
    }
    Ok(result)
}

/// The path as one word of a shell's command.
pub fn quoted_path(path: &Path) -> String {
    quoted(&path.to_string_lossy())
}

/// The limit of Linux, from path_resolution(7).
pub(crate) const LINKS_MAX: usize = 40;

/// The path without symbolic links. Unlike `canonicalize`, it need not exist, as on a disk that is not mounted.
pub fn follow_links(path: &Path) -> PathBuf {
    let mut path = normalise_path(path).unwrap_or_else(|_| path.to_owned());
    for _ in 0..LINKS_MAX {
        let Some(link) = path.ancestors().filter(|it| it.is_symlink()).last() else { break };
        let below = path.strip_prefix(link).expect("it is an ancestor");
        let target =
            link.read_link().and_then(|it| normalise_path(&parent(link).join(it).join(below)));
        let Ok(target) = target else { break };
        path = target;
    }
    path
}

/// The failure of `verb` on the file `name`.
pub fn disk_error(verb: impl Into<DiskVerb> + Copy, name: &str, source: io::Error) -> DiskError {
    crate::sudo::note_if_denied(&source);
    DiskError::Io { verb: verb.into(), name: name.to_owned(), source }
}

/// A user of this host.
pub struct Account {
    pub name: String,
    pub uid: u32,
    pub gid: u32,
    pub home: PathBuf,
}

impl Account {
    pub fn lookup_by_uid(uid: u32) -> Option<Account> {
        User::from_uid(uid.into()).ok().flatten().map(Account::from_user)
    }

    pub fn lookup_by_name(name: &str) -> Option<Account> {
        User::from_name(name).ok().flatten().map(Account::from_user)
    }

    fn from_user(user: User) -> Account {
        Account { name: user.name, uid: user.uid.as_raw(), gid: user.gid.as_raw(), home: user.dir }
    }
}

/// The name of the user with this uid, or the number if the user has no name.
pub fn user_name(uid: u32) -> String {
    Account::lookup_by_uid(uid).map_or_else(|| uid.to_string(), |account| account.name)
}
