//! Creates files and directories for copies of the data, with modes that do not depend on the umask.
//!
//! Only their owner can use them. In a directory with the setgid bit, its group can read them too: that is how an
//! operator shares copies. What exists already keeps its mode.

use std::fs::{self, DirBuilder, File, OpenOptions, Permissions};
use std::io;
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt, PermissionsExt, chown};
use std::path::Path;

use rustix::fs::{CWD, RenameFlags, renameat_with};
use rustix::io::Errno;

use crate::system::parent;

const SETGID: u32 = 0o2000;

fn has_setgid_bit(dir: &Path) -> bool {
    fs::metadata(dir).is_ok_and(|meta| meta.mode() & SETGID != 0)
}

/// Creates a file for reading and writing. Fails if the name exists.
pub fn create_file(path: &Path) -> io::Result<File> {
    let file = OpenOptions::new().read(true).write(true).create_new(true).mode(0o600).open(path)?;
    set_private_mode(&file, parent(path));
    crate::root::give_to_owner(path);
    Ok(file)
}

/// Fails if `to` exists.
pub fn rename_new(from: &Path, to: &Path) -> io::Result<()> {
    match renameat_with(CWD, from, CWD, to, RenameFlags::NOREPLACE).map_err(io::Error::from) {
        // NFS and most FUSE shares do not know the flag.
        Err(error) if is_unsupported_error(&error) => match to.symlink_metadata() {
            Ok(_) => Err(io::ErrorKind::AlreadyExists.into()),
            Err(_) => fs::rename(from, to),
        },
        renamed => renamed,
    }
}

/// The mode of a new file in this directory.
pub(crate) fn file_mode_in(dir: &Path) -> u32 {
    if has_setgid_bit(dir) { 0o640 } else { 0o600 }
}

pub(super) fn set_private_mode(file: &File, dir: &Path) {
    // Some shares have no modes, and refuse this.
    let _ = file.set_permissions(Permissions::from_mode(file_mode_in(dir)));
}

/// Gives `new` the mode, group and owner of the file that it is about to replace, as far as this user may.
pub(super) fn copy_mode_and_owner(new: &Path, replaced: &Path) {
    let Ok(old) = fs::metadata(replaced) else { return };
    let _ =
        chown(new, Some(old.uid()), Some(old.gid())).or_else(|_| chown(new, None, Some(old.gid())));
    // The rights of one group must not pass to another.
    let has_group = fs::metadata(new).is_ok_and(|new| new.gid() == old.gid());
    let mode = old.mode() & if has_group { 0o777 } else { 0o707 };
    let _ = fs::set_permissions(new, Permissions::from_mode(mode));
}

/// Creates a directory in one that exists. It is no error if it is there already.
pub fn create_dir(path: &Path) -> io::Result<()> {
    let mode = if has_setgid_bit(parent(path)) { SETGID | 0o750 } else { 0o700 };
    match DirBuilder::new().mode(mode).create(path) {
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists && path.is_dir() => Ok(()),
        Err(error) => Err(error),
        Ok(()) => {
            // A process that is not in the group would clear the inherited setgid bit by setting the mode.
            if fs::metadata(path)?.mode() & 0o777 != mode & 0o777 {
                let _ = fs::set_permissions(path, Permissions::from_mode(mode));
            }
            Ok(())
        }
    }
}

/// Whether `error` means an unsupported call, such as a lock or a directory sync on an SMB or FUSE share.
pub fn is_unsupported_error(error: &io::Error) -> bool {
    let errno = Errno::from_io_error(error);
    let unsupported = [Errno::INVAL, Errno::NOTSUP, Errno::NOSYS, Errno::NOLCK, Errno::BADF];
    error.kind() == io::ErrorKind::Unsupported
        || errno.is_some_and(|errno| unsupported.contains(&errno))
}

/// Makes the names in a directory durable, where the file system can.
pub fn sync_dir(dir: &Path) -> io::Result<()> {
    match File::open(dir)?.sync_all() {
        Err(error) if is_unsupported_error(&error) => Ok(()),
        synced => synced,
    }
}
