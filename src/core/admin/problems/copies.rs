//! Other copies of a node's data on its host: directories that no administrator has decided on, and the imported file.

use packmaster_proto::control::{EnrolmentReport, NodeReport};

use super::{Facts, Finding};
use crate::next_step::{ctl, quoted, run};

/// The code of the problem that a node runs in a copy of another directory of its host.
pub const DIRECTORY_COPIED_CODE: &str = "directory_copied";

pub(super) fn find_copied_directories(facts: &Facts<'_>) -> Vec<Finding> {
    find_for_each_node(facts, |own, enrolment| {
        let original = Some(&enrolment.copy_of).filter(|path| !path.is_empty())?;
        let text = format!(
            "{own} is a copy of {}, so it writes no archive and serves no proxies.",
            quoted(original)
        );
        let advice = if enrolment.has_originals_address {
            let why = "it runs at the address of the stopped original, and gets its archive and its proxies. Not for a \
                staging site: stop that, and use `copy new-database`";
            ctl(format!("copy replace-original --data {own}"), why)
        } else {
            let why = "if it is a database of its own, such as a staging site; this drops the archive and the proxies \
                from it. If it takes the place of the original, use `copy replace-original` instead";
            ctl(format!("copy new-database --data {own}"), why)
        };
        Some(Finding::new(text, advice).advise_first())
    })
}

/// Nothing has used the file so far, so this is no warning.
pub(super) fn find_unretired_files(facts: &Facts<'_>) -> Vec<Finding> {
    find_for_each_node(facts, |own, enrolment| {
        let file = quoted(Some(&enrolment.original_unretired).filter(|path| !path.is_empty())?);
        let text = format!(
            "The imported file {file} is still at its path, so programs that open it get old data."
        );
        let why = "on the node's host: renames that file, and leaves a dead link. The service may not do that itself";
        Some(Finding::new(text, run(format!("sudo packmaster service {own}"), why)).suggest())
    })
}

/// `find` gets the node's directory, quoted for a shell.
fn find_for_each_node(
    facts: &Facts<'_>,
    find: impl Fn(&str, &EnrolmentReport) -> Option<Finding>,
) -> Vec<Finding> {
    let of_node = |report: &NodeReport| {
        let own = quoted(report.process.as_ref().map_or("DIR", |process| &process.data_dir));
        find(&own, report.enrolment.as_ref()?)
    };
    let beats = facts.view.fresh_beats();
    beats.filter_map(|(member, beat)| Some(of_node(beat.report())?.about(&member.name))).collect()
}
