//! A single node that takes no commits, because it once had more.

use packmaster_proto::control::LossEvidence;
use packmaster_proto::control::loss_evidence::Source;

use super::{Facts, Finding};
use crate::admin::model::Status;
use crate::next_step::{NextStep, ctl, quoted, run};

/// The code of the problem, for the commands that refuse while it lasts.
pub const COMMITS_MISSING_CODE: &str = "commits_missing";

/// A clone has its original's host name, path and disk, so neither of the two can tell which one it is.
const CLONE_CASES: &str = " If this host is a clone, accept nothing, since that takes the archive from the original: \
    stop the node, and run `packmaster ctl copy new-database --from-another-host` here. If a clone of this host has \
    written those commits, restore nothing: stop the clone, and accept the loss.";

impl Status {
    /// Whether commits are missing because the only node has a file of an earlier generation, which it cannot serve.
    pub fn is_missing_generation(&self) -> bool {
        self.has_file_from_before_pack()
            && self.problems.iter().any(|it| it.code == COMMITS_MISSING_CODE)
    }

    fn has_file_from_before_pack(&self) -> bool {
        self.nodes.iter().all(|node| node.generation < self.generation_number())
    }
}

pub(super) fn find_missing_commits(facts: &Facts<'_>) -> Vec<Finding> {
    let view = facts.view;
    let Some((member, record)) = view.missing_commits() else { return Vec::new() };
    let name = &member.name;
    let evidence = Vec::from_iter(record.evidence.iter().map(describe)).join("; ");
    let mut text = format!(
        "{name} runs on an older copy of its data: {evidence}. If another disk, directory or data file has the missing \
         commits, stop the node, and put that one back."
    );
    if record.evidence.iter().all(|evidence| evidence.source() == Source::Archive) {
        text += CLONE_CASES;
    }
    let why =
        "only if the missing commits are gone for good: gives them up, and takes commits again";
    let accept = Finding::new(text, ctl("accept-loss", why)).about(name);
    let finding = Finding { better_advice: Some(advise_restore(facts.status)), ..accept };
    // If the cluster has grown since the copy was made, its other members have the commits.
    vec![if view.has_outdated_members() { finding } else { finding.advise_first() }]
}

fn advise_restore(status: &Status) -> NextStep {
    let archive = status.backups.archive.as_ref().map(|archive| &archive.url);
    let restore = format!("restore --from {}", archive.map_or("BACKUP".into(), |url| quoted(url)));
    match archive {
        _ if !status.has_file_from_before_pack() => ctl(
            restore,
            "if that has the missing commits: shows what would change, asks, and brings them back",
        ),
        Some(url) => run(
            format!("packmaster replicate -s {} -d saved.durus", quoted(&format!("archive:{url}"))),
            "saves what the archive has. The node cannot serve its file, which is from before a pack. So give up \
             the commits, and then bring them back with `ctl restore --from saved.durus`",
        ),
        None => ctl(
            restore,
            "only after the next step: the node cannot serve a file from before a pack",
        ),
    }
}

fn describe(evidence: &LossEvidence) -> String {
    let name = &evidence.name;
    let Some(end) = evidence.end else {
        return format!("{name}, its record of a loss, is damaged");
    };
    let seq = end.seq;
    match evidence.source() {
        Source::OwnRecords => {
            format!(
                "its data file of generation {} had {} bytes or more",
                end.generation, end.offset
            )
        }
        Source::Marker => format!("it had seq {seq} when it last exited ({name})"),
        Source::StandIn => format!("it has run in {name}, up to seq {seq}"),
        Source::Proxy => format!("a proxy has seen seq {seq} ({name})"),
        Source::Archive => format!("the archive goes up to seq {seq}"),
    }
}
