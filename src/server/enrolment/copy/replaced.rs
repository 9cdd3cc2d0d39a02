//! What becomes of an original whose copy takes its place. Its disk may be read-only, full or failing.

use std::io;

use rustix::io::Errno;

use super::{earlier_places, former_place, is_original, originals_of, paths, read_record};
use crate::disk::posix::{DirLock, PosixDisk};
use crate::enrolment::home::EnrolmentDirectory;
use crate::enrolment::{EnrolmentError, Result, refuse};
use crate::security::SecurityError;

/// Whether the directory has moved or was copied, and so may have an original to replace.
pub fn has_come_from_elsewhere(home: &EnrolmentDirectory) -> bool {
    !earlier_places(home).is_empty() || !left_places(home).is_empty()
}

fn left_places(home: &EnrolmentDirectory) -> Vec<EnrolmentDirectory> {
    let paths = read_record(home).unwrap_or_default().left_places;
    paths.iter().flat_map(|path| EnrolmentDirectory::new(path)).collect()
}

/// Whether the node in `home` has moved away from `place`, or has replaced the directory there. False for a copy that
/// awaits an answer.
pub fn has_left(home: &EnrolmentDirectory, place: &EnrolmentDirectory) -> bool {
    let is_own_record = former_place(home).is_none() && !super::awaits_answer(home);
    is_own_record && !home.is_same(place) && left_places(home).iter().any(|it| it.is_same(place))
}

/// Like `originals_of`, and also an original that was renamed before the copy's first start. That start has taken the
/// copy for a directory that has moved.
pub fn originals_to_replace(
    home: &EnrolmentDirectory,
    in_use: &[EnrolmentDirectory],
) -> Vec<EnrolmentDirectory> {
    let mut originals = originals_of(home, in_use);
    let places = former_place(home).into_iter().chain(left_places(home));
    for other in places.flat_map(|place| paths::after_rename(place.path())) {
        let is_known = originals.iter().any(|known| known.is_same(&other));
        if !is_known
            && other.is_copy_of(home)
            && !super::awaits_answer(&other)
            && is_original(&other, home)
        {
            originals.push(other);
        }
    }
    originals
}

/// Fails while a node runs in the directory, and keeps one from starting. None: no node has ever run there.
pub fn lock_without_writing(home: &EnrolmentDirectory) -> Result<Option<DirLock>> {
    PosixDisk::read_only(home.path()).lock_if_used().or_else(|error| refuse(error.to_string()))
}

/// Keeps the original from starting. Returns the cause if its disk does not take the marker.
pub fn mark_as_replaced(
    original: &EnrolmentDirectory,
    copy: &EnrolmentDirectory,
) -> Result<Option<io::Error>> {
    let is_of_disk = |error: &io::Error| {
        let of_disk = [Errno::ROFS, Errno::NOSPC, Errno::DQUOT, Errno::IO, Errno::NOENT];
        Errno::from_io_error(error).is_some_and(|errno| of_disk.contains(&errno))
    };
    match original.mark_replaced_by(copy) {
        Err(EnrolmentError::Security(SecurityError::Write { source, .. }))
            if is_of_disk(&source) =>
        {
            Ok(Some(source))
        }
        marked => marked.map(|()| None),
    }
}

/// Whether the files of its `replacement` were copied back over a replaced directory. `rsync -a` leaves the marker.
pub(in crate::enrolment) fn has_moved_back(
    home: &EnrolmentDirectory,
    replacement: &EnrolmentDirectory,
) -> bool {
    former_place(home).is_some_and(|former| {
        former.is_same(replacement) || left_places(home).iter().any(|place| place.is_same(home))
    })
}
