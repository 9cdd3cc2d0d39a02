//! Other copies of a node's data on its host: directories that no administrator has decided on, and the imported file.

use packmaster_proto::control::{EnrolmentReport, NodeReport, twin};

use super::{Facts, Finding};
use crate::next_step::{ctl, quoted, run};

/// The code of the problem that a node runs in a copy of another directory of its host.
pub const DIRECTORY_COPIED_CODE: &str = "directory_copied";
/// The code of the problem that a node runs in a copy whose original is gone.
pub const ORIGINAL_MISSING_CODE: &str = "original_missing";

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

/// The node works like its original, so this is no warning.
pub(super) fn find_missing_originals(facts: &Facts<'_>) -> Vec<Finding> {
    find_for_each_node(facts, |own, enrolment| {
        let original = quoted(Some(&enrolment.missing_original).filter(|path| !path.is_empty())?);
        let text = format!(
            "{own} is a copy of {original}, which is gone. If that comes back, this node stops its archive and its \
             proxies."
        );
        let why = format!(
            "completes the move from {original}, unless that is only on a disk that is not mounted"
        );
        Some(Finding::new(text, ctl(format!("copy replace-original --data {own}"), why)).suggest())
    })
}

pub(super) fn find_newer_directories(facts: &Facts<'_>) -> Vec<Finding> {
    find_for_each_node(facts, |own, enrolment| {
        let twin = enrolment.twin.as_ref()?;
        let [path, record] = [&twin.path, &twin.record].map(|path| quoted(path));
        let switch = run(
            format!(
                "packmaster serve --stop --data {own} && packmaster ctl copy replace-original --data {path}"
            ),
            format!(
                "if your applications need those commits; this stops the node. If that directory is a staging site, \
                 run this instead: packmaster ctl copy new-database --data {path}"
            ),
        );
        let (commits, advice) = match twin.finding() {
            twin::Finding::Newer => ("has commits that this node lacks", switch),
            twin::Finding::MayBeNewer => ("may have commits that this node lacks", switch),
            twin::Finding::Unavailable => {
                let why = format!(
                    "shows the state of that directory. Only if it is gone for good, or its commits are not needed: \
                     rm {record}"
                );
                ("cannot be compared now", run(format!("packmaster status --data {path}"), why))
            }
        };
        let text = format!("{path} is another directory of the node in {own}, and {commits}.");
        Some(Finding::new(text, advice).advise_first())
    })
}

pub(super) fn find_doubtful_locks(facts: &Facts<'_>) -> Vec<Finding> {
    find_for_each_node(facts, |_, enrolment| {
        let file = quoted(Some(&enrolment.original_maybe_used).filter(|path| !path.is_empty())?);
        let text = format!(
            "A program has locked {file}, or a snapshot of it. The node cannot see which. What is written to that file \
             does not reach the cluster."
        );
        let advice =
            run(format!("sudo fuser -v {file}"), "shows whether a program has the file open");
        Some(Finding::new(text, advice).suggest())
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
