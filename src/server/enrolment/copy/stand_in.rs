//! Lets an original name the copy that has run in its place, which is its *stand-in*. Without a unit, nothing else on
//! the host leads to a stopped copy, and the status would advise starting the original with its old data.

use std::path::{Path, PathBuf};

use super::{have_same_address, originals_to_replace};
use crate::enrolment::home::{EnrolmentDirectory, read_json, write_json};
use crate::system::with_suffix;

/// The record is in the original, or beside it if its disk is read-only or full.
fn record_paths(original: &EnrolmentDirectory) -> [PathBuf; 2] {
    [original.tls().join("stand-in.json"), with_suffix(original.path(), ".stand-in.json")]
}

/// Records `copy` at its originals that have the same address. A record that cannot be written only costs advice.
pub fn record_as_stand_in(copy: &EnrolmentDirectory) {
    let originals = originals_to_replace(copy, &[]).into_iter();
    for original in originals.filter(|original| have_same_address(original, copy)) {
        let _ = record_paths(&original).iter().any(|path| write_json(path, &copy.path()).is_ok());
    }
}

/// The directory that has run in place of `original`, and the path of that record. The directory may be gone.
pub fn stand_in_of(original: &EnrolmentDirectory) -> Option<(EnrolmentDirectory, PathBuf)> {
    let read =
        |path: &Path| EnrolmentDirectory::new(&read_json::<Option<PathBuf>>(path).ok()??).ok();
    let mut records =
        record_paths(original).into_iter().filter_map(|path| Some((read(&path)?, path)));
    records.find(|(copy, _)| !copy.is_same(original))
}

/// For a directory that was copied with the record of another one.
pub(super) fn remove_carried_record(home: &EnrolmentDirectory) {
    let _ = std::fs::remove_file(&record_paths(home)[0]);
}
