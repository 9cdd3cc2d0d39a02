//! Backups that fail.

use super::{Facts, Finding};
use crate::admin::status::backups::{age, last_backup_wall_us};
use crate::next_step::ctl;

const HOUR_US: u64 = 3_600_000_000;
/// Failures that are this far apart are those of a job, and not of a person who has mistyped a path.
const REPEATED_AFTER_US: u64 = 12 * HOUR_US;
/// A job that has not run for this long was removed. That is a problem only without an archive.
const JOB_PAUSE_US_MAX: u64 = 8 * 24 * HOUR_US;
/// How long a database without any copy may wait for its first backup, after the first attempt.
const FIRST_BACKUP_WAIT_US_MAX: u64 = 48 * HOUR_US;

pub(super) fn find_failing_backups(facts: &Facts<'_>) -> Vec<Finding> {
    let (view, backups) = (facts.view, &facts.status.backups);
    let known =
        view.heard.values().filter_map(|heard| heard.beat.report().backup_attempts.as_ref());
    let newest = known.max_by_key(|attempts| attempts.wall_us);
    let Some(attempts) = newest.filter(|it| it.first_wall_us > last_backup_wall_us(view)) else {
        return Vec::new();
    };
    let ago_us = |wall_us| view.now_wall_us.saturating_sub(wall_us);
    let is_job = attempts.failed_wall_us.saturating_sub(attempts.first_wall_us)
        >= REPEATED_AFTER_US
        && (backups.archive.is_none() || ago_us(attempts.wall_us) < JOB_PAUSE_US_MAX);
    let has_no_copy =
        backups.is_empty() && ago_us(attempts.first_wall_us) > FIRST_BACKUP_WAIT_US_MAX;
    if !is_job && !has_no_copy {
        return Vec::new();
    }
    let since = age(ago_us(attempts.first_wall_us) as f64 / 1e6);
    let cause = if attempts.why.is_empty() { "it was interrupted" } else { &attempts.why };
    if !is_job {
        let text = format!("This database has no copy: a backup has failed {since} ago ({cause}).");
        return vec![Finding::new(text, ctl("backup --help", "make a backup, or set archive.url"))];
    }
    let never = if backups.last_backup.is_none() { ", and none has ever succeeded" } else { "" };
    let text = format!("Every backup of the last {since} has failed{never} ({cause}).");
    vec![Finding::new(
        text,
        ctl("backup --help", "fix the job that makes your backups, and run it"),
    )]
}

pub(super) fn find_refused_backup(facts: &Facts<'_>) -> Vec<Finding> {
    let view = facts.view;
    let known = view.heard.values().filter_map(|heard| heard.beat.report().refused_backup.as_ref());
    let newest = known.max_by_key(|refused| refused.wall_us);
    let Some(refused) = newest.filter(|refused| refused.wall_us > last_backup_wall_us(view)) else {
        return Vec::new();
    };
    let ago = age(view.now_wall_us.saturating_sub(refused.wall_us) as f64 / 1e6);
    let text = format!("A backup was refused {ago} ago: {}.", refused.why);
    let why = "free space for the backup, or choose another disk. Then make a backup";
    vec![Finding::new(text, ctl("backup --help", why))]
}
