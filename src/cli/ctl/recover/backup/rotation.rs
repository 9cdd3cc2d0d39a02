//! Removes what a new backup makes obsolete: the oldest backups, and the unfinished files of earlier runs.
//!
//! Backups are ordered by the states in them, so a clock that went back cannot cause a newer backup to be removed.
//! Their dates count only if the cluster confirms this host's clock.

use std::fs;
use std::io::{self, ErrorKind};
use std::path::Path;

use packmaster_core::replica::{Origin, note_name};
use packmaster_proto::admin::BackupNoted;
use packmaster_server::archive::DirectoryBinding;
use packmaster_server::system::wall_us;

use super::lineage::{Backup, LineageChecker};
use super::name::{BackupFreshness, BackupNameKind, classify_backup_name, date_in_name};
use super::part;
use super::retention::Retention;
use super::transfer::{TransferPlan, VerifiedCopy};
use crate::client::{Failure, refused};

/// The names of the files that a rotation has removed, and of those that it has left alone, by reason.
#[derive(Default)]
pub(super) struct RotationResult {
    pub removed_backups: Vec<String>,
    /// Backups that are not verified to be of this database: named by version 0.2.0, perhaps for another cluster;
    /// from before a rescue; or made by a copy on another host.
    pub kept_as_maybe_foreign: Vec<String>,
    /// Unreadable or incomplete files. They must not take the place of a good backup, and a person should look at them.
    pub kept_as_incomplete: Vec<String>,
    pub kept_for_discarded_commits: Vec<String>,
    /// Backups whose dates do not fit the order of their states. They must not take the place of another day's backup.
    pub kept_as_misdated: Vec<String>,
}

/// The tolerated difference between clocks. It puts a backup on the right day, or on an adjacent one.
const CLOCK_SKEW_US_MAX: u64 = 3_600_000_000;

/// Why no backup may be removed now.
pub(super) fn reason_to_skip_rotation(
    noted: &BackupNoted,
    plan: &TransferPlan,
    keep: Retention,
) -> Option<&'static str> {
    let time = noted.time?;
    if noted.generation < u64::from(plan.files[0].id) {
        Some("the node that was asked is behind, and may not know of a restore")
    } else if !keep.has_calendar_rules() {
        None
    } else if time.wall_us.abs_diff(wall_us()) > CLOCK_SKEW_US_MAX {
        Some("the clock of this host disagrees with the cluster's: check both with `date -u`")
    } else if time.wall_us.saturating_sub(time.ages_wall_us) > CLOCK_SKEW_US_MAX {
        Some(
            "the cluster's clock has jumped, or is not confirmed since a restart; a later backup will remove the old \
             ones",
        )
    } else {
        None
    }
}

/// The names of the regular files in `dir`, sorted.
pub(super) fn list_file_names(dir: &Path) -> Result<Vec<String>, Failure> {
    let listed = || -> io::Result<Vec<String>> {
        let mut names = Vec::new();
        for entry in fs::read_dir(dir)? {
            let entry = entry?;
            if entry.file_type().is_ok_and(|kind| kind.is_file()) {
                names.extend(entry.file_name().into_string().ok());
            }
        }
        names.sort();
        Ok(names)
    };
    listed().map_err(|error| refused(format!("cannot list {}: {error}", dir.display())))
}

/// Removes those `files` that interrupted backups have left, and returns their names.
pub(super) fn remove_abandoned_parts(
    dir: &Path,
    files: &[String],
    origin: Option<Origin>,
) -> Vec<String> {
    let is_part = |name: &&String| {
        name.strip_suffix(part::DATED_PART_SUFFIX)
            .is_some_and(|name| classify_backup_name(name, origin).is_some())
    };
    let mut cleared = Vec::new();
    for name in files.iter().filter(is_part) {
        if part::remove_if_abandoned(&dir.join(name)) {
            // Version 0.2.0 writes a metadata file beside its part.
            let _ = fs::remove_file(dir.join(note_name(name)));
            cleared.push(name.clone());
        }
    }
    cleared
}

/// If the backup `own` is gone: the name of a backup with the same or a later state. A run that begins after `own` is
/// complete may finish first, and remove `own` as its predecessor.
pub(super) fn find_replacing_backup(
    dir: &Path,
    own: &Path,
    copied: &VerifiedCopy,
) -> Option<String> {
    /// The successor may itself be replaced between the listing and the read.
    const LISTINGS: usize = 3;
    if own.exists() {
        return None;
    }
    let is_successor = |name: &String| {
        let kind = classify_backup_name(name, copied.plan.provenance.origin);
        matches!(kind, Some(BackupNameKind::Own(BackupFreshness::Current)))
            && Backup::open(&dir.join(name)).is_some_and(|backup| backup.last_seq() >= copied.seq)
    };
    (0..LISTINGS).find_map(|_| list_file_names(dir).ok()?.into_iter().rfind(is_successor))
}

/// Removes the backups listed in `before` that `keep` does not retain. `new` always stays, and must be durable.
/// Nothing is removed from another directory than the bound one, since that may lack `new`.
pub(super) fn remove_obsolete_backups(
    binding: &DirectoryBinding,
    before: &[String],
    new: &Path,
    keep: Retention,
    lineage: &LineageChecker<'_>,
) -> Result<RotationResult, String> {
    let dir = binding.path();
    let check_directory =
        || binding.check().map_err(|why| format!("{why}, so nothing was removed there"));
    check_directory()?;
    let new = Backup::open(new).ok_or("it cannot be read again, so no older backup was removed")?;
    let mut rotated = RotationResult::default();
    let mut own = Vec::new();
    let mut doubtful = Vec::new();
    for name in before.iter().filter(|name| **name != new.name) {
        let has_origin = match classify_backup_name(name, lineage.cluster_id()) {
            Some(BackupNameKind::Own(BackupFreshness::Current)) => true,
            Some(BackupNameKind::WithoutOrigin) => false,
            _ => continue,
        };
        let path = dir.join(name);
        match Backup::open(&path) {
            Some(backup) if has_origin && !lineage.predates_rescue_or_loss(&backup) => {
                own.push(backup)
            }
            Some(backup) => doubtful.push(backup),
            None if path.exists() => rotated.kept_as_incomplete.push(name.clone()),
            None => {}
        }
    }
    // The newest first, since a backup verifies the earlier ones of its generation.
    doubtful.sort_by(|a, b| b.cmp(a));
    for backup in doubtful {
        if lineage.is_proven_ancestor(&backup, own.iter().chain([&new])) {
            own.push(backup);
        } else {
            rotated.kept_as_maybe_foreign.push(backup.name);
        }
    }
    own.sort();
    let discarded = own.extract_if(.., |backup| lineage.has_discarded_commits(backup));
    rotated.kept_for_discarded_commits.extend(discarded.map(|backup| backup.name));
    let diverged = own.extract_if(.., |backup| lineage.has_diverged(backup, &new));
    rotated.kept_as_maybe_foreign.extend(diverged.map(|backup| backup.name));
    rotated.kept_as_maybe_foreign.sort();
    if keep.has_calendar_rules() {
        rotated.kept_as_misdated = extract_misdated(&mut own, date_in_name(&new.name));
    }
    let newest_first = [&new].into_iter().chain(own.iter().rev());
    let days = Vec::from_iter(newest_first.map(|backup| date_in_name(&backup.name)));
    let oldest_first = own.into_iter().zip(keep.select_kept_backups(&days).into_iter().rev());
    for (Backup { name, .. }, _) in oldest_first.filter(|(_, is_kept)| !is_kept) {
        check_directory()?;
        match fs::remove_file(dir.join(&name)) {
            Ok(()) => rotated.removed_backups.push(name),
            // A concurrent backup has removed it first.
            Err(error) if error.kind() == ErrorKind::NotFound => {}
            Err(error) => {
                return Err(format!("the older backup {name} cannot be removed: {error}"));
            }
        }
    }
    Ok(rotated)
}

/// Takes out the backups whose dates do not fit their order, and returns their names. `backups` are oldest first.
fn extract_misdated(backups: &mut Vec<Backup>, today: time::Date) -> Vec<String> {
    let mut misdated = Vec::new();
    let mut previous_day = None;
    for backup in std::mem::take(backups) {
        let day = date_in_name(&backup.name);
        if day > today || previous_day > Some(day) {
            misdated.push(backup.name);
        } else {
            backups.push(backup);
        }
        if day <= today {
            previous_day = Some(day);
        }
    }
    misdated
}
