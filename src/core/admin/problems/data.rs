//! Data that is damaged, lost, or not where it should be.

use super::nodes::findings_per_member;
use super::{Facts, Finding};
use crate::admin::advice::Advice;
use crate::admin::listings::past::pre_restore_files_to_keep;
use crate::admin::model::NodeStatus;
use crate::admin::status::claims::{
    has_cut_committed_data, has_proxy_seen_loss, has_recent_local_loss, tails_to_report,
};
use crate::admin::status::durability::PossibleLossStatus;
use crate::control::{Member, possible_loss_sentence};
use crate::next_step::{ctl, quoted, run};
use crate::types::NodeId;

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

pub(super) fn find_unaccounted_files(facts: &Facts<'_>) -> Vec<Finding> {
    let mut findings = Vec::new();
    for (Member { name, .. }, beat) in facts.view.fresh_beats() {
        let report = beat.report();
        let Some(newest) = report.unaccounted_files.first() else { continue };
        let files = match report.unaccounted_files.len() {
            1 => "a data file",
            _ => "data files",
        };
        let text = format!(
            "{name} has set aside {files} that it cannot account for. Acknowledged commits may be only there, for \
             example if older files were copied into its data directory."
        );
        let data = report.process.as_ref().map_or("DIR", |process| &process.data_dir);
        let paths = report.unaccounted_files.iter().map(|file| quoted(&format!("{data}/{file}")));
        let why = format!(
            "shows what the newest file has, and how to get its data back. After that, end the problem on the host \
             of {name} with: mv {} OTHER_DIRECTORY",
            Vec::from_iter(paths).join(" ")
        );
        let orphan = newest.split_once('/').map_or(newest.as_str(), |(_, orphan)| orphan);
        let show = format!("orphans show {}", quoted(orphan));
        findings.push(Finding::new(text, ctl(show, why)).about(name));
    }
    findings
}

pub(super) fn find_differing_pack_results(facts: &Facts<'_>) -> Vec<Finding> {
    let finding = |node: &NodeStatus| {
        let (name, why) = (&node.name, node.odd_build.as_ref()?);
        let discarded =
            facts.view.beat(NodeId(node.id)).and_then(|beat| beat.report().discarded_base);
        let finding = if discarded.is_some_and(|base| base.is_disputed) {
            Finding::new(
                format!(
                    "A pack may have changed objects: {name} has built a different file than the cluster uses."
                ),
                ctl(
                    "generations",
                    format!("shows the cut at which to compare the files of {name}: {why}"),
                ),
            )
        } else {
            Finding::new(
                format!("{name} has built a wrong file in its last pack."),
                facts.advice_about(name),
            )
        };
        Some(finding.about(name))
    };
    facts.status.nodes.iter().filter_map(finding).collect()
}

pub(super) fn find_lost_transactions(facts: &Facts<'_>) -> Vec<Finding> {
    let view = facts.view;
    let mut findings = Vec::new();
    if has_recent_local_loss(view) {
        let count = view.state.lost_transaction_count();
        findings.push(Finding::new(
            format!(
                "Up to {count} acknowledged transactions were LOST so far with durability local."
            ),
            ctl("orphans list", "shows the files that contain the lost transactions"),
        ));
    }
    for (member, beat) in view.fresh_beats() {
        if has_cut_committed_data(view, beat) {
            let name = &member.name;
            let text = format!(
                "{name} has discarded acknowledged commits that the cluster does not have: disks were reset to an \
                 earlier state."
            );
            findings.push(
                Finding::new(text, ctl("orphans list", "shows the files that keep those commits"))
                    .about(name),
            );
        }
    }
    if has_proxy_seen_loss(view) {
        findings.push(Finding::new(
            "A proxy has seen committed transactions that the cluster no longer has: disks were reset to an earlier \
             state.",
            ctl("orphans list", "a node whose disk was not reset keeps the lost transactions there when it returns"),
        ));
    }
    for (Member { name, .. }, count) in view.sole_voter_copies() {
        let Some(count @ 1..) = count else { continue };
        let text = format!(
            "{name} has acknowledged commits alone that the cluster does NOT have (up to {count}). They are only in \
             the data file of {name}."
        );
        findings.push(Finding::new(text, facts.advice_about(name)).about(name));
    }
    findings
}

pub(super) fn find_possible_losses(facts: &Facts<'_>) -> Vec<Finding> {
    let finding = |tail| {
        let loss = PossibleLossStatus::of(facts.view, tail);
        let name = &loss.node;
        let text = format!("{} ({}).", possible_loss_sentence(name), loss.place());
        if loss.given_up_at.is_some() {
            let why = format!(
                "shows when {name} stopped being master. Tell the application's team to check the commits before that \
                 time. This problem ends an hour after the file was given up"
            );
            return Finding::new(text, ctl("history", why)).about(name);
        }
        let text =
            format!("{text} Keep its disk: if {name} returns with that, it saves and counts them.");
        Finding::new(text, facts.advice_about(name)).about(name)
    };
    tails_to_report(facts.view).filter(|tail| tail.is_over).map(finding).collect()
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
            "Somebody has written to {file} since {name} has taken its place: those commits are NOT in the cluster."
        );
        let [file, aside] = [file, &format!("{file}.other")].map(quoted);
        let why = format!(
            "keeps those commits, and ends this problem. First connect the program that uses the file to the cluster: \
             `fuser -v {file}` may show it"
        );
        let advice = run(format!("mv -i {file} {aside}"), why).on(format!("the host of {name}"));
        findings.push(Finding::new(text, advice).about(name));
    }
    findings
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
