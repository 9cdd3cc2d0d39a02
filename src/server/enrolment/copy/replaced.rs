//! What becomes of an original whose copy takes its place. Its disk may be read-only, full or failing.

use super::paths;
use crate::disk::durable;
use crate::disk::posix::{DirLock, PosixDisk};
use crate::enrolment::home::{EnrolmentDirectory, file_error, replace_file, write_json};
use crate::enrolment::records::{self, Answer, CopyRecord, Records};
use crate::enrolment::{Result, refuse};

/// Fails while a node runs in the directory, and keeps one from starting. None: no node has ever run there.
pub fn lock_without_writing(home: &EnrolmentDirectory) -> Result<Option<DirLock>> {
    PosixDisk::read_only(home.path()).lock_if_used().or_else(|error| refuse(error.to_string()))
}

/// Keeps the original from starting, which its own record would allow. One marker goes into it, if it `is_there`. The
/// other one goes beside its path, where a backup of it may come later. Fails if neither can be written.
pub fn mark_as_replaced(
    original: &EnrolmentDirectory,
    is_there: bool,
    copy: &EnrolmentDirectory,
) -> Result<()> {
    let text = format!("{}{}\n", records::REPLACED_TEXT, copy.real_path().display());
    let is_marked =
        is_there && replace_file(&records::removal_path(original), &text, 0o644).is_ok();
    let keys = if is_there { original } else { copy };
    let beside = match records::outer_removal_path(original, keys) {
        Some(path) => replace_file(&path, &text, 0o644),
        None => refuse("its key cannot be read"),
    };
    if is_marked { Ok(()) } else { beside }
}

/// Records that the directory has taken the place of `original`. From then on it starts.
pub fn record_move(home: &EnrolmentDirectory, original: &EnrolmentDirectory) -> Result<()> {
    let Records { former_place, copy, .. } = Records::read(home);
    // These are left from an earlier move away from this path.
    let outdated =
        records::outer_removal_path(home, home).into_iter().chain([records::removal_path(home)]);
    for marker in outdated.filter(|marker| marker.exists()) {
        durable::remove_file(&marker).map_err(|error| file_error(&marker, error))?;
    }
    // A copy that moves remains a copy.
    let originals = if former_place.is_some() { copy.originals } else { Vec::new() };
    let left_places = vec![original.path().to_owned()];
    let record = CopyRecord { originals, answer: Some(Answer::ReplacesOriginal), left_places };
    write_json(&records::copy_record_path(home), &record)?;
    former_place.map_or(Ok(()), |former| paths::rewrite(home, &former, false))
}

/// Keeps the original from starting, at its path or at any other, since its copy will be mounted on that path.
pub fn mark_as_mounted_over(original: &EnrolmentDirectory) -> Result<()> {
    let text = format!("{}{}\n", records::MOUNTED_OVER_TEXT, original.path().display());
    replace_file(&records::removal_path(original), &text, 0o644)
}
