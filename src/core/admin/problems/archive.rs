//! The archive and backups. The limits are those of the alerts in `deploy/monitoring/alerts.yml`.

use super::{Facts, Finding, advise_log, copies, lag};
use crate::admin::status::backups::{ArchiveStatus, age, newest_archive_report};
use crate::control::ARCHIVE_URL;
use crate::next_step::{NextStep, ctl, quoted, run};
use crate::policy::catch_up::CatchUp;
use crate::types::NodeId;

const HOUR_S: f64 = 3600.0;
const DAY_S: f64 = 24.0 * HOUR_S;
/// The archive may be behind by twice `archive.every`, and by this much more.
const ARCHIVE_LAG_SLACK_S: f64 = 60.0;
/// The time that a new archive has for its first upload.
const FIRST_UPLOAD_GRACE_S: f64 = 600.0;
/// The time that a new archive has for its first verification.
const FIRST_VERIFICATION_S: f64 = 12.0 * HOUR_S;
const VERIFIED_AGE_S_MAX: f64 = 90.0 * DAY_S;
/// Nobody can close a gap, or undo what a copy has written. So these are problems for this long.
const EVENT_REPORT_DURATION_US: u64 = 6 * 3_600_000_000;
const BACKUP_AGE_S_MAX: f64 = 2.0 * DAY_S;

/// The finding of `examine`, if the cluster has an archive that it may write.
fn findings_for_archive(
    facts: &Facts<'_>,
    examine: impl Fn(&ArchiveStatus) -> Option<Finding>,
) -> Vec<Finding> {
    let is_own = copies::find_copied_directories(facts).is_empty();
    if facts.view.missing_commits().is_some() {
        return Vec::new();
    }
    Vec::from_iter(facts.status.backups.archive.as_ref().filter(|_| is_own).and_then(examine))
}

/// The advice to read the log of the node that writes the archive.
fn advise_reading_archiver_log(facts: &Facts<'_>, archive: &ArchiveStatus, why: &str) -> NextStep {
    advise_log(archive.node.as_ref().unwrap_or(&facts.status.answered_by), why)
}

/// Seconds since `archive.url` was set. If the history no longer has that decision, it was before the oldest one.
fn archive_age_s(facts: &Facts<'_>) -> f64 {
    let state = &facts.view.state;
    let index = state.setting_changed(ARCHIVE_URL);
    let setting = state.history().find(|decision| decision.raft_index == index);
    setting.or(state.history().next()).map_or(0.0, |decision| {
        facts.view.now_wall_us.saturating_sub(decision.wall_us) as f64 / 1e6
    })
}

pub(super) fn find_archive_error(facts: &Facts<'_>) -> Vec<Finding> {
    findings_for_archive(facts, |archive| {
        if newest_archive_report(facts.view)
            .is_some_and(|report| !report.diverged_folder.is_empty())
        {
            let cause = archive.error.as_deref().unwrap_or("it has another history");
            let text = format!("The archive gets NO commits of this database: {cause}.");
            let why = "only if the archive is meant for this database. In a copy, such as a staging site, use `copy \
                new-database` instead";
            return Some(Finding::new(text, ctl("copy take-back-archive", why)));
        }
        let place = archive.node.as_ref().map_or_default(|node| format!(" on {node}"));
        let text = format!("The archive has an error{place} ({}).", archive.error.as_ref()?);
        let why = "shows the attempts. Check that the archive's store is reachable, has space, and accepts the keys";
        Some(Finding::new(text, advise_reading_archiver_log(facts, archive, why)))
    })
}

pub(super) fn find_archive_damage(facts: &Facts<'_>) -> Vec<Finding> {
    findings_for_archive(facts, |archive| {
        // A missing directory is reported as both, and is listed once.
        if archive.fault == archive.error {
            return None;
        }
        let text = format!("The archive is incomplete ({}).", archive.fault.as_ref()?);
        Some(Finding::new(text, list_archive(archive, "shows what can still be restored")))
    })
}

fn list_archive(archive: &ArchiveStatus, why: &str) -> NextStep {
    run(format!("packmaster archive list {}", quoted(&archive.url)), why)
}

pub(super) fn find_archive_lag(facts: &Facts<'_>) -> Vec<Finding> {
    findings_for_archive(facts, |archive| {
        let limit_s = 2.0 * archive.every_seconds + ARCHIVE_LAG_SLACK_S;
        let text = match archive.behind_seconds {
            Some(behind_s) if behind_s > limit_s => {
                format!("The archive may lack the commits of the last {}.", age(behind_s))
            }
            None if archive.fault.is_none() && archive_age_s(facts) > FIRST_UPLOAD_GRACE_S => {
                "The archive has no complete copy yet.".to_owned()
            }
            _ => return None,
        };
        Some(match explain_wait_for_nodes(facts) {
            Some((cause, advice)) => Finding::new(format!("{text} {cause}."), advice),
            None => {
                let why = "shows the uploads. Unless a large file is being uploaded, check the connection to the \
                    store, and the speed of that node's disk";
                Finding::new(text, advise_reading_archiver_log(facts, archive, why))
            }
        })
    })
}

/// The cause and the advice, if the archiver does not get the commits that it should upload.
fn explain_wait_for_nodes(facts: &Facts<'_>) -> Option<(String, NextStep)> {
    let view = facts.view;
    let archiver = view.state.archiver()?;
    if view.serving_master().is_none() {
        let advice = facts.advice_or(|_| true, ctl("status --watch", "shows the election"));
        return Some(("Nothing is uploaded while there is no master".to_owned(), advice));
    }
    let name = view.name(archiver);
    let explain_lag = |id: NodeId, part_in_it: &str, alternative: &str| {
        let (backlog, name) = (view.catch_up(id).backlog()?, view.name(id));
        let (lag, part) = (backlog.text(), backlog.slow_part.text());
        let cause = format!("{name}, {part_in_it}, is behind ({lag}), since its {part} is slow");
        let remedy = lag::remedy(&name, backlog.slow_part);
        Some((cause, lag::advise_on_overload(&format!("{remedy}{alternative}"))))
    };
    match view.catch_up(archiver) {
        CatchUp::NotFollowing => {
            Some((format!("{name}, which writes it, is not in sync"), facts.advice_about(&name)))
        }
        CatchUp::CatchingUp(_) | CatchUp::FallingBehind(_) => {
            let alternative = ". A current node takes over if it can write to the archive";
            explain_lag(archiver, "which writes it", alternative)
        }
        // Only what a majority has is uploaded. With durability `local`, clients do not wait for that.
        CatchUp::Current { .. } => {
            let (current, others): (Vec<_>, Vec<_>) =
                view.state.voters().into_iter().partition(|id| view.catch_up(*id).is_current());
            let mut needed = others.into_iter().filter(|_| current.len() < view.majority());
            needed.find_map(|id| explain_lag(id, "which a majority needs", ""))
        }
    }
}

pub(super) fn find_recent_archive_gap(facts: &Facts<'_>) -> Vec<Finding> {
    findings_for_archive(facts, |archive| {
        let text = format!("The archive has a new gap {}.", archive.gap.as_ref()?);
        let found_us = newest_archive_report(facts.view)?.gap_found_wall_us;
        let why = "shows what can be restored. To prevent further gaps, raise keep.bytes, or enlarge the disks";
        (facts.view.now_wall_us.abs_diff(found_us) < EVENT_REPORT_DURATION_US)
            .then(|| Finding::new(text, list_archive(archive, why)))
    })
}

pub(super) fn find_recent_taking_back(facts: &Facts<'_>) -> Vec<Finding> {
    findings_for_archive(facts, |archive| {
        let report = newest_archive_report(facts.view).filter(|it| it.taken_back_wall_us > 0)?;
        let ago_us = facts.view.now_wall_us.abs_diff(report.taken_back_wall_us);
        let text = format!(
            "A copy of this database, such as a clone of its host, has written to the archive as {}. The archive was \
             taken back {} ago, and has all commits of this database.",
            report.displaced_writer,
            age(ago_us as f64 / 1e6)
        );
        let why = "the timeline before the newest ends with the copy's commits. Stop the copy. A single node can \
            become a database of its own: run `packmaster ctl copy new-database --from-another-host` there, and not \
            here";
        (ago_us < EVENT_REPORT_DURATION_US).then(|| Finding::new(text, list_archive(archive, why)))
    })
}

pub(super) fn find_overdue_verification(facts: &Facts<'_>) -> Vec<Finding> {
    findings_for_archive(facts, |archive| {
        let text = match archive.verified_seconds_ago {
            Some(ago_s) if ago_s > VERIFIED_AGE_S_MAX => {
                format!("The archive was last verified {:.0} days ago.", ago_s / DAY_S)
            }
            None if archive.fault.is_none() && archive_age_s(facts) > FIRST_VERIFICATION_S => {
                "The archive has not been verified yet.".to_owned()
            }
            _ => return None,
        };
        let why = "check scrub.every and scrub.rate. If the archive is too large for the daily budget of a \
            verification, shorten archive.keep, or set scrub.every to 23h";
        Some(Finding::new(text, ctl("config show", why)))
    })
}

pub(super) fn find_outdated_backup(facts: &Facts<'_>) -> Vec<Finding> {
    let backups = &facts.status.backups;
    match backups.last_backup_seconds_ago {
        Some(ago_s) if backups.archive.is_none() && ago_s > BACKUP_AGE_S_MAX => vec![Finding::new(
            format!("The last backup is {:.0} days old, and there is no archive.", ago_s / DAY_S),
            ctl("backup --help", "check the job that makes your backups, or set archive.url"),
        )],
        _ => Vec::new(),
    }
}
