//! The names of backups in a directory. Sorting them sorts them by time.
//!
//! | name | content |
//! | --- | --- |
//! | `backup-20261219T031500Z-1f0c9a7e52d4.durus` | the present state of the cluster whose origin begins so |
//! | `backup-20261219T031500Z-1f0c9a7e52d4-earlier.durus` | an earlier moment |
//! | `backup-20261219T031500Z-1f0c9a7e52d4-stale.durus` | what a node without a majority held |
//! | `backup-20261219T031500Z.durus` | written by version 0.2.0: any of these, of any cluster |

use packmaster_core::replica::Origin;
use time::format_description::StaticFormatDescription;
use time::macros::format_description;
use time::{Date, OffsetDateTime, PrimitiveDateTime};

use super::transfer::TransferPlan;

const STAMP: StaticFormatDescription =
    format_description!("[year][month][day]T[hour][minute][second]Z");
const TAG_LEN: usize = 12;

/// Whether a backup has the current state, an earlier one, or one that no majority has confirmed.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum BackupFreshness {
    Current,
    Earlier,
    Stale,
}

/// The classification of a backup name that packmaster has generated.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum BackupNameKind {
    /// The name has this cluster's origin.
    Own(BackupFreshness),
    /// The name is from version 0.2.0, and has no origin.
    WithoutOrigin,
}

impl BackupFreshness {
    pub fn from_plan(plan: &TransferPlan) -> BackupFreshness {
        if !plan.provenance.confirmed {
            BackupFreshness::Stale
        } else if plan.point_in_time.is_some() {
            BackupFreshness::Earlier
        } else {
            BackupFreshness::Current
        }
    }

    fn file_name_suffix(self) -> &'static str {
        match self {
            BackupFreshness::Current => "",
            BackupFreshness::Earlier => "-earlier",
            BackupFreshness::Stale => "-stale",
        }
    }
}

pub(super) fn backup_file_name(
    time: OffsetDateTime,
    origin: Option<Origin>,
    kind: BackupFreshness,
) -> String {
    let stamp = time.format(STAMP).unwrap_or_default();
    format!("backup-{stamp}-{}{}.durus", cluster_id_prefix(origin), kind.file_name_suffix())
}

/// Classifies a backup's name. `None` for names that users have chosen, and for those of other clusters.
pub(super) fn classify_backup_name(name: &str, origin: Option<Origin>) -> Option<BackupNameKind> {
    let stem = name.strip_circumfix("backup-", ".durus")?;
    let (stamp, rest) = stem.split_at_checked(stem.find('Z')? + 1)?;
    PrimitiveDateTime::parse(stamp, STAMP).ok()?;
    if rest.is_empty() {
        return Some(BackupNameKind::WithoutOrigin);
    }
    let suffix = rest.strip_prefix('-')?.strip_prefix(&cluster_id_prefix(Some(origin?)))?;
    let kinds = [BackupFreshness::Current, BackupFreshness::Earlier, BackupFreshness::Stale];
    kinds.into_iter().find(|kind| kind.file_name_suffix() == suffix).map(BackupNameKind::Own)
}

/// The first digits of the id of the cluster whose backup has this name.
pub(super) fn cluster_id_in_name(name: &str) -> Option<&str> {
    let tag = name.strip_circumfix("backup-", ".durus")?.split('-').nth(1)?;
    (tag.len() == TAG_LEN && tag.bytes().all(|digit| digit.is_ascii_hexdigit())).then_some(tag)
}

pub(super) fn date_in_name(name: &str) -> Date {
    let stamp =
        name.split(['-', '.']).nth(1).and_then(|stamp| PrimitiveDateTime::parse(stamp, STAMP).ok());
    stamp.map_or(Date::MIN, PrimitiveDateTime::date)
}

fn cluster_id_prefix(origin: Option<Origin>) -> String {
    origin.map_or_else(|| "unknown".to_owned(), |origin| origin.to_string()[..TAG_LEN].to_owned())
}

#[cfg(test)]
mod tests {
    use time::macros::datetime;

    use super::*;

    #[test]
    fn only_names_that_were_given_for_this_cluster_are_recognised() {
        let (own, other) = (Some(Origin([0x1f; 16])), Some(Origin([2; 16])));
        let time = datetime!(2026-12-19 03:15 UTC);
        assert_eq!(
            backup_file_name(time, own, BackupFreshness::Current),
            "backup-20261219T031500Z-1f1f1f1f1f1f.durus"
        );
        for kind in [BackupFreshness::Current, BackupFreshness::Earlier, BackupFreshness::Stale] {
            assert_eq!(
                classify_backup_name(&backup_file_name(time, own, kind), own),
                Some(BackupNameKind::Own(kind))
            );
            assert_eq!(classify_backup_name(&backup_file_name(time, other, kind), own), None);
            assert_eq!(classify_backup_name(&backup_file_name(time, None, kind), None), None);
        }
        assert_eq!(
            classify_backup_name("backup-20261219T031500Z.durus", own),
            Some(BackupNameKind::WithoutOrigin)
        );
        for of_a_person in [
            "backup-friday.durus",
            "backup-2019-tax-audit.durus",
            "backup-20261219T031500Z-audit.durus",
            "backup-20261219T031500Z-1f1f1f1f1f1f-audit.durus",
            "backup-20261219T031500Z-1f1f1f1f1f1f.durus.gz",
            "backup-20269919T031500Z.durus",
        ] {
            assert_eq!(classify_backup_name(of_a_person, own), None, "{of_a_person}");
        }
    }
}
