//! What would be left if all hosts were lost: the cluster's archive, and the last backup.

use packmaster_proto::control::ArchiveReport;
use serde::{Deserialize, Serialize};

use crate::admin::render::format_ms_whole;
use crate::admin::view::ClusterView;
use crate::admin::{exact_rfc3339, non_empty, rfc3339};
use crate::control::{ARCHIVE_URL, Settings};
use crate::types::NodeId;

/// The copies outside of the cluster. They do not change the verdict.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Backups {
    /// `null` unless `archive.url` is set.
    pub archive: Option<ArchiveStatus>,
    /// When `ctl backup` last copied the present state, in RFC 3339; `null` if no node knows of a backup.
    pub last_backup: Option<String>,
    /// The age of the last backup.
    pub last_backup_seconds_ago: Option<f64>,
}

/// The cluster's own archive. Times are in RFC 3339, and `null` until they are known.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct ArchiveStatus {
    /// The setting `archive.url`.
    pub url: String,
    /// The node that writes to the archive.
    pub node: Option<String>,
    /// The setting `archive.every`.
    pub every_seconds: f64,
    /// The last transaction in the archive.
    pub seq: u64,
    /// The archive has every commit that is older than this.
    pub behind_seconds: Option<f64>,
    /// The oldest state that can be restored with the present key.
    pub reaches_back_to: Option<String>,
    /// The start of the last verification that read the whole archive back and found it intact.
    pub verified: Option<String>,
    /// How long ago that was.
    pub verified_seconds_ago: Option<f64>,
    /// Why the last update, verification or removal of old folders has failed.
    pub error: Option<String>,
    /// What the last verification found missing or damaged.
    pub fault: Option<String>,
    /// The newest gap: a range of states that is missing between two archived ones.
    pub gap: Option<String>,
}

/// The report of the node that has written the most to the currently configured archive.
pub(in crate::admin) fn newest_archive_report(view: &ClusterView) -> Option<&ArchiveReport> {
    let reports =
        view.heard.iter().filter_map(|(id, it)| Some((*id, it.beat.report().archive.as_ref()?)));
    let present =
        reports.filter(|(_, report)| report.url_changed == view.state.setting_changed(ARCHIVE_URL));
    // While all nodes fail, the status names the archiver, and so has its error.
    let rank = |(id, report): &(NodeId, &ArchiveReport)| {
        let is_failing_archiver = view.state.archiver() == Some(*id) && !report.error.is_empty();
        (report.generation, report.seq, is_failing_archiver, report.wall_us)
    };
    present.max_by_key(rank).map(|(_, report)| report)
}

/// The time of the newest backup that any node knows of; 0 if there is none.
pub(in crate::admin) fn last_backup_wall_us(view: &ClusterView) -> u64 {
    view.heard.values().map(|heard| heard.beat.report().backup_wall_us).max().unwrap_or(0)
}

pub(super) fn backup_status(view: &ClusterView) -> Backups {
    let ago = |wall_us: u64| {
        (wall_us > 0).then(|| (view.now_wall_us.saturating_sub(wall_us) / 1000) as f64 / 1000.0)
    };
    let backup_us = last_backup_wall_us(view);
    let archive = view.state.setting(ARCHIVE_URL).map(|url| {
        let mut report = newest_archive_report(view).cloned().unwrap_or_default();
        let is_copy =
            super::authority::report(view, view.own).is_some_and(|own| !own.copy_of.is_empty());
        // A copy has only inherited the report.
        if is_copy {
            report = ArchiveReport::default();
        }
        if !report.missing.is_empty() {
            report.current_wall_us = 0;
            report.first_wall_us = 0;
            report.verified_wall_us = 0;
        }
        let archiver = view.state.archiver().and_then(|archiver| view.state.member(archiver));
        let every_ms = Settings::of(&view.state).archive_every_ms;
        let errors = [&report.error, &report.read_error, &report.prune_error];
        ArchiveStatus {
            url: url.to_owned(),
            node: archiver.map(|member| member.name.clone()),
            every_seconds: every_ms as f64 / 1000.0,
            seq: report.seq,
            behind_seconds: ago(report.current_wall_us),
            reaches_back_to: exact_rfc3339(report.first_wall_us),
            verified: rfc3339(report.verified_wall_us),
            verified_seconds_ago: ago(report.verified_wall_us),
            error: errors.into_iter().find_map(|error| non_empty(error)),
            fault: non_empty(&report.fault),
            gap: non_empty(&report.gap),
        }
    });
    Backups { archive, last_backup: rfc3339(backup_us), last_backup_seconds_ago: ago(backup_us) }
}

pub(in crate::admin) fn age(seconds_ago: f64) -> String {
    format_ms_whole((seconds_ago * 1000.0) as u64)
}

impl Backups {
    /// Whether there is neither an archive nor a backup.
    pub fn is_empty(&self) -> bool {
        self.archive.is_none() && self.last_backup.is_none()
    }

    /// Labels and sentences, for the terminal and the page.
    pub fn rows(&self) -> Vec<(&'static str, String)> {
        let mut rows = Vec::from_iter(self.archive.as_ref().map(ArchiveStatus::labelled_summary));
        match self.last_backup_seconds_ago {
            Some(ago) => rows.push(("backup", format!("the last one was made {} ago", age(ago)))),
            None if self.archive.is_none() => rows.push((
                "backup",
                "none, and no archive: see `ctl backup` and the setting archive.url".into(),
            )),
            None => {}
        }
        rows
    }
}

impl ArchiveStatus {
    fn labelled_summary(&self) -> (&'static str, String) {
        let writer = self.node.as_ref().map_or(String::new(), |node| format!(" by {node}"));
        let mut facts = vec![format!("{}{writer}", self.url)];
        facts.push(match self.behind_seconds {
            Some(behind) => format!("at most {} behind", age(behind)),
            None if self.fault.is_some() => "no copy found".into(),
            None => "nothing is written yet".into(),
        });
        facts.extend(self.reaches_back_to.as_ref().map(|time| format!("back to {time}")));
        let verified = self.verified_seconds_ago.map(|ago| format!("verified {} ago", age(ago)));
        facts.push(verified.unwrap_or("not verified yet".into()));
        facts.extend(self.gap.as_ref().map(|gap| format!("has a gap {gap}")));
        ("archive", facts.join(" · "))
    }
}
