//! Data that is damaged, lost, or not where it should be.

use packmaster_proto::control::{Imported, LostEnd};

use super::nodes::findings_per_member;
use super::{Facts, Finding, advise_log};
use crate::admin::advice::Advice;
use crate::admin::listings::past::pre_restore_files_to_keep;
use crate::admin::model::NodeStatus;
use crate::next_step::{ctl, quoted, run};

/// Nobody can undo a loss, so it is a problem for this long. The alert `PackmasterTransactionsLost` lasts as long.
const LOSS_REPORT_DURATION_US: u64 = 3_600_000_000;

pub(super) fn find_removed_data_files(facts: &Facts<'_>) -> Vec<Finding> {
    findings_per_member(facts, |node| {
        let is_removed = node.answering && node.files.nameless.is_some();
        is_removed.then(|| "runs on a data file that was removed. Do not stop this node".to_owned())
    })
}

pub(super) fn find_unrecreatable_files(facts: &Facts<'_>) -> Vec<Finding> {
    findings_per_member(facts, |node| {
        let is_missing = node.answering && node.files.failed.is_some();
        is_missing.then(|| "cannot recreate files that were removed".to_owned())
    })
}

pub(super) fn find_differing_pack_results(facts: &Facts<'_>) -> Vec<Finding> {
    findings_per_member(facts, |node| {
        node.odd_build.as_ref()?;
        Some("has built a different file than the other nodes in its last pack".to_owned())
    })
}

pub(super) fn find_lost_transactions(facts: &Facts<'_>) -> Vec<Finding> {
    let view = facts.view;
    let is_recent = |wall_us| view.now_wall_us.abs_diff(wall_us) < LOSS_REPORT_DURATION_US;
    let mut findings = Vec::new();
    if view.state.losses.iter().any(|loss| is_recent(loss.at_wall_us)) {
        let count = view.state.lost_transactions;
        findings.push(Finding::new(
            format!(
                "Up to {count} acknowledged transactions were LOST so far with durability local."
            ),
            ctl("orphans list", "shows the files that contain the lost transactions"),
        ));
    }
    let last_restore = view.state.restores.as_ref().and_then(|restores| restores.done.last());
    for (member, beat) in view.fresh_beats() {
        if let Some(lost) = beat.report().files.as_ref().and_then(|files| files.lost_end)
            && is_recent(lost.at_wall_us)
            && last_restore.is_none_or(|restore| restore.generation <= lost.generation)
        {
            findings.push(describe_lost_end(&member.name, lost));
        }
    }
    findings
}

fn describe_lost_end(name: &str, LostEnd { after_seq, bytes, .. }: LostEnd) -> Finding {
    let text = format!(
        "{name} started with a data file that was truncated, or replaced by an older copy: any commits that it had \
         after seq {after_seq} ({bytes} bytes or more) are LOST."
    );
    let why = "if a backup or an archive has those commits: shows what a restore would change. It would discard the \
        commits since that start";
    Finding::new(text, ctl("restore --from BACKUP --dry-run", why)).about(name)
}

pub(super) fn find_damaged_files(facts: &Facts<'_>) -> Vec<Finding> {
    let is_repair = |advice: &Advice| {
        matches!(advice, Advice::PackPastDamage { .. } | Advice::RepairFromBackup { .. })
    };
    let finding = |node: &NodeStatus| {
        let name = &node.name;
        let text = if node.rot.unrepaired.is_empty() {
            format!("The verification of {name} found: {}.", node.scrub.as_ref()?.found.as_ref()?)
        } else {
            format!("The file of {name} has damaged blocks that are not repaired.")
        };
        let advice = facts.advice_or(is_repair, facts.advice_about(name));
        Some(Finding::new(text, advice).about(name).omit_from_summary())
    };
    facts.status.nodes.iter().filter(|node| node.answering).filter_map(finding).collect()
}

pub(super) fn find_imported_file_still_used(facts: &Facts<'_>) -> Vec<Finding> {
    let mut findings = Vec::new();
    for (member, beat) in facts.view.fresh_beats() {
        let file = beat.report().enrolment.as_ref().map_or("", |report| &report.original_used);
        if file.is_empty() {
            continue;
        }
        let name = &member.name;
        let text = format!(
            "Somebody still uses {file}, which {name} has imported: what is written to that file does NOT reach the \
             cluster."
        );
        let why =
            "shows the program that has the file open. Connect that program to the cluster instead";
        let advice =
            run(format!("fuser -v {}", quoted(file)), why).on(format!("the host of {name}"));
        findings.push(Finding::new(text, advice).about(name));
    }
    findings
}

/// A single node cannot always tell a new data directory from a missing one.
pub(super) fn find_suspicious_import(facts: &Facts<'_>) -> Vec<Finding> {
    let Some(Imported { file, doubt, .. }) = facts.view.own_imported_file() else {
        return Vec::new();
    };
    // A node that other members have accepted has the cluster's data.
    if doubt.is_empty() || facts.status.nodes.len() > 1 {
        return Vec::new();
    }
    let name = &facts.status.answered_by;
    let text = format!(
        "{name} started with an empty data directory, and imported {file}: {doubt}. If {name} had data before, it \
         serves OLD data now: stop it, and mount its disk or put its directory back."
    );
    vec![Finding::new(text, advise_log(name, "shows what was imported")).about(name)]
}

pub(super) fn find_lost_pre_restore_files(facts: &Facts<'_>) -> Vec<Finding> {
    let mut findings = Vec::new();
    for (member, beat) in facts.view.fresh_beats() {
        let evicted = beat.report().evicted_generation;
        let wanted = pre_restore_files_to_keep(facts.view, beat);
        if wanted.iter().any(|way| way.generations.contains(&evicted)) {
            let text = format!(
                "{} was short of disk space, and has deleted the states from before restores (up to generation \
                 {evicted}).",
                member.name
            );
            findings.push(Finding::new(text, Advice::ListGenerations.step()).about(&member.name));
        }
    }
    findings
}
