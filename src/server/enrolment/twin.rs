//! Keeps track of a *twin*: another directory of the same node, which may have commits that this one lacks.
//!
//! Without a unit, nothing on the host leads to a stopped twin. So a copy that runs at the address of its original
//! records itself there as its *stand-in*, and a start records a newer twin that it finds. The node reports its
//! stand-in until it is known to have all its commits, or until an administrator has said what the stand-in is.

use packmaster_proto::control::{Twin, twin::Finding};

use super::commits::FileEnds;
use super::copy::{have_same_address, originals_of, originals_to_replace};
use super::home::{EnrolmentDirectory, replace_file};
use super::kind::{DirectoryKind, End};
use super::records::{Records, StandIn, stand_in_paths};
use crate::bound_fs;

/// Call this at each start of the node in `home`.
pub(crate) fn record_start(home: &EnrolmentDirectory) {
    let originals = originals_to_replace(home, &[]);
    record_newer_twin(home, &originals);
    record_as_stand_in(home, &originals);
}

/// Records `copy` at those of its `originals` that have the same address.
pub fn record_as_stand_in(copy: &EnrolmentDirectory, originals: &[EnrolmentDirectory]) {
    for original in originals.iter().filter(|original| have_same_address(original, copy)) {
        write_record(original, copy);
    }
}

/// Records the first of the `others` that has the address of `home`, all its commits, and more. A copy that awaits an
/// answer is reported together with its original anyway.
pub fn record_newer_twin(home: &EnrolmentDirectory, others: &[EnrolmentDirectory]) {
    let is_newer = |other: &&EnrolmentDirectory| {
        !other.is_same(home)
            && have_same_address(other, home)
            && !originals_of(home, others).iter().any(|original| original.is_same(other))
            && compare(home, other) == Some(Finding::Newer)
    };
    if let Some(newer) = others.iter().find(is_newer) {
        write_record(home, newer);
    }
}

/// The original may belong to another user, who must be able to read the record.
fn write_record(original: &EnrolmentDirectory, twin: &EnrolmentDirectory) {
    let Ok(text) = serde_json::to_string(twin.path()) else { return };
    // A sandbox or a read-only disk may permit neither place.
    let _ = stand_in_paths(original).iter().any(|path| replace_file(path, &text, 0o644).is_ok());
}

/// For a copy that has become a database of its own.
pub fn remove_records_of(copy: &EnrolmentDirectory, originals: &[EnrolmentDirectory]) {
    let stand_ins = originals.iter().filter_map(|original| Records::read(original).stand_in);
    for stand_in in stand_ins.filter(|stand_in| stand_in.directory.is_same(copy)) {
        let _ = std::fs::remove_file(stand_in.record);
    }
}

/// For a directory that was copied with the record of another one.
pub(super) fn remove_carried_record(home: &EnrolmentDirectory) {
    let _ = std::fs::remove_file(&stand_in_paths(home)[0]);
}

/// What the running node in `home` reports of its stand-in. One that no longer matters is forgotten, since packs will
/// remove the proof of that.
pub(crate) fn report(home: &EnrolmentDirectory) -> Option<Twin> {
    let StandIn { directory, record } = Records::read(home).stand_in?;
    let Some(finding) = compare(home, &directory) else {
        let _ = bound_fs::remove_file(&record);
        return None;
    };
    let [path, record] = [directory.path(), &record].map(|path| path.display().to_string());
    Some(Twin { path, record, finding: finding.into() })
}

/// None if `home` is known to need nothing from `other`.
fn compare(home: &EnrolmentDirectory, other: &EnrolmentDirectory) -> Option<Finding> {
    let can_start = match DirectoryKind::of(other) {
        DirectoryKind::Enrolled(_) => true,
        DirectoryKind::Ended(End::Left) => false,
        DirectoryKind::Ended(End::Removed | End::Replaced(_)) => return None,
        DirectoryKind::CannotTell(_)
        | DirectoryKind::Unmounted(_)
        | DirectoryKind::Vacant
        | DirectoryKind::ByHand
        | DirectoryKind::CertificateOnly => return Some(Finding::Unavailable),
    };
    let is_other_database = other.identity().is_ok() && !other.is_copy_of(home);
    let [own, theirs] = [home, other].map(FileEnds::read);
    match theirs.shows_all_of(&own) {
        _ if is_other_database || own.shows_all_of(&theirs) => None,
        _ if !can_start => Some(Finding::Unavailable),
        true => Some(Finding::Newer),
        false => Some(Finding::MayBeNewer),
    }
}
