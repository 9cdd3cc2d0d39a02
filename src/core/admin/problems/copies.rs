//! A copy of a data directory that serves as a second database, such as a staging site.

use super::{Facts, Finding};
use crate::next_step::{ctl, quoted};

/// The code of the problem that a node runs in a copy of another directory of its host.
pub const DIRECTORY_COPIED_CODE: &str = "directory_copied";

pub(super) fn find_copied_directories(facts: &Facts<'_>) -> Vec<Finding> {
    let mut findings = Vec::new();
    for (member, beat) in facts.view.fresh_beats() {
        let report = beat.report();
        let original = report.enrolment.as_ref().map_or("", |enrolment| &enrolment.copy_of);
        if original.is_empty() {
            continue;
        }
        let own = quoted(report.process.as_ref().map_or("DIR", |process| &process.data_dir));
        let text = format!(
            "{own} is a copy of {}, so it writes no archive and serves no proxies.",
            quoted(original)
        );
        let why = "if it is a database of its own, such as a staging site. If it takes the place of the original, \
            use `copy replace-original` instead";
        let advice = ctl(format!("copy new-database --data {own}"), why);
        findings.push(Finding::new(text, advice).about(&member.name).advise_first());
    }
    findings
}
