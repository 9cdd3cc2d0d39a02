//! What becomes of an original whose copy takes its place. Its disk may be read-only, full or failing.

use std::io;

use rustix::io::Errno;

use super::{is_original, originals_of, paths};
use crate::disk::posix::{DirLock, PosixDisk};
use crate::enrolment::home::{EnrolmentDirectory, replace_file};
use crate::enrolment::records::{self, Records};
use crate::enrolment::{EnrolmentError, Result, refuse};
use crate::security::SecurityError;

/// Whether the node in `home` has moved away from `place`, or has replaced the directory there. False for a copy that
/// awaits an answer.
pub fn has_left(home: &EnrolmentDirectory, place: &EnrolmentDirectory) -> bool {
    let records = Records::read(home);
    let is_own_record = records.former_place.is_none() && !records.awaits_answer();
    is_own_record
        && !home.is_same(place)
        && records.left_places().iter().any(|it| it.is_same(place))
}

/// Like `originals_of`, and also the twins that can start although the directory has taken itself for moved: one that
/// was renamed before the copy's first start, one that has come back or could not be marked, and a stand-in.
pub fn originals_to_replace(
    home: &EnrolmentDirectory,
    in_use: &[EnrolmentDirectory],
) -> Vec<EnrolmentDirectory> {
    let mut originals = originals_of(home, in_use);
    let records = Records::read(home);
    let places =
        Vec::from_iter(records.former_place.clone().into_iter().chain(records.left_places()));
    let renamed = Vec::from_iter(places.iter().flat_map(|place| paths::after_rename(place.path())));
    for other in places.into_iter().chain(renamed).chain(records.stand_in.map(|it| it.directory)) {
        let is_known = originals.iter().any(|known| known.is_same(&other));
        if !is_known
            && other.is_copy_of(home)
            && !Records::read(&other).awaits_answer()
            && is_original(&other, home, &[])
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

/// Keeps the original from starting, at its path or at any other, since its copy will be mounted on that path.
pub fn mark_as_mounted_over(original: &EnrolmentDirectory) -> Result<()> {
    let text = format!("{}{}\n", records::MOUNTED_OVER_TEXT, original.path().display());
    replace_file(&records::removal_path(original), &text, 0o644)
}
