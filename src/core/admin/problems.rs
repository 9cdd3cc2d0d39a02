//! The one list of what is wrong with a cluster.
//!
//! The status, `status --check`, the page, the metric `packmaster_problem` and the hook event `problem` all show this
//! list. It is computed anew for each status, so a problem is listed exactly as long as its cause exists. Problems do
//! not change the verdict, which only says whether commits and failover work.
//!
//! A kind of problem is a row in [`KINDS`], a function that finds it, and a row in `deploy/guides/trouble.md`.

mod archive;
pub(super) mod archive_directory;
mod certificates;
mod clocks;
mod data;
mod full;
mod load;
mod nodes;
mod peers;
mod proxies;
pub(super) mod space;

use serde::{Deserialize, Serialize};

use self::Severity::{Critical, Info, Warning};
use self::full::{DISK_FULL, LARGE_COMMIT_REFUSED};
use super::advice::Advice;
use super::model::{Status, Verdict};
use super::shell::printable;
use super::view::ClusterView;

/// All kinds of problems. Within a severity, the status lists them in this order. A code never changes.
pub const KINDS: &[ProblemKind] = &[
    kind("commits_refused", Critical, full::commits_refused),
    kind("unavailable", Critical, nodes::unavailable),
    kind("data_file_removed", Critical, data::file_removed),
    kind("transactions_lost", Critical, data::transactions_lost),
    kind(LARGE_COMMIT_REFUSED, Warning, full::large_commit_refused),
    kind(DISK_FULL, Warning, full::disk_full),
    kind("node_down", Warning, nodes::down),
    kind("node_quarantined", Warning, nodes::quarantined),
    kind("node_failing", Warning, nodes::failing),
    kind("node_not_in_sync", Warning, nodes::not_in_sync),
    kind("learner_not_in_sync", Warning, nodes::learner_not_in_sync),
    kind("no_raft_leader", Warning, nodes::no_raft_leader),
    kind("failover_paused", Warning, nodes::failover_paused),
    kind("link_broken", Warning, peers::broken_links),
    kind("file_damaged", Warning, data::damaged),
    kind("files_missing", Warning, data::files_missing),
    kind("pack_result_differs", Warning, data::pack_result_differs),
    kind("original_file_used", Warning, data::original_used),
    kind("archive_failing", Warning, archive::failing),
    kind("archive_damaged", Warning, archive::damaged),
    kind("archive_behind", Warning, archive::behind),
    kind("archive_not_shared", Warning, archive_directory::unusable),
    kind("archive_gap", Warning, archive::new_gap),
    kind("archive_unverified", Warning, archive::unverified),
    kind("backup_old", Warning, archive::backup_old),
    kind("clock_wrong", Warning, clocks::wrong),
    kind("ca_key_missing", Warning, certificates::ca_key_missing),
    kind("ca_key_unusable", Warning, certificates::ca_key_unusable),
    kind("certificate_invalid", Warning, certificates::invalid),
    kind("certificate_expiring", Warning, certificates::expiring),
    kind("proxy_certificate_expiring", Warning, certificates::expiring_on_proxy),
    kind("proxy_not_ready", Warning, proxies::not_ready),
    kind("proxy_of_other_cluster", Warning, proxies::of_other_cluster),
    kind("connection_refused", Warning, peers::refused),
    kind("unknown_caller", Warning, peers::unknown_caller),
    kind("duplicate_node", Warning, peers::duplicates),
    kind("configuration_differs", Warning, peers::configured_differently),
    kind("no_space_for_pack", Warning, space::no_space_for_pack),
    kind("disk_too_small", Warning, space::disk_too_small),
    kind("pack_needed", Warning, space::pack_needed),
    kind("pack_interrupted", Warning, load::pack_interrupted),
    kind("pack_slow", Warning, load::pack_slow),
    kind(DISK_SLOW, Warning, load::slow_disks),
    kind("proxy_silent", Info, proxies::silent),
    kind("pack_failed", Info, load::pack_failed),
    kind("commits_slow", Info, load::slow_commits),
    kind("many_conflicts", Info, load::many_conflicts),
    kind("import_doubtful", Info, data::doubtful_import),
    kind("needed_file_released", Info, space::needed_file_released),
    kind("restore_states_deleted", Info, data::restore_states_deleted),
    kind("clock_jumped", Info, clocks::jumped),
    kind("commits_misdated", Info, clocks::misdated_commits),
    kind("implausible_message", Info, peers::implausible_messages),
    kind("peer_port_open", Info, peers::open_ports),
];

/// One entry of `problems` in the status. Fields may be added, never changed.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Problem {
    /// The kind of problem, such as `archive_failing`. It is a text, since a newer node may know more kinds.
    pub code: String,
    /// How urgent it is.
    pub severity: Severity,
    /// The member or proxy that has the problem; `null` if it concerns the cluster.
    pub subject: Option<String>,
    /// What is wrong, for people.
    pub text: String,
    /// What to do: a line for a shell, with the reason as a comment.
    pub advice: String,
}

/// The code of the problem that a node's syncs are slow.
pub const DISK_SLOW: &str = "disk_slow";

/// How urgent a problem is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Severity {
    /// Commits have stopped, or data is lost or in danger.
    Critical,
    /// Worth knowing, but nobody has to act.
    Info,
    /// An operator must act. A severity that only a newer version knows counts as this one.
    #[serde(other)]
    Warning,
}

impl Severity {
    /// The same word as in JSON.
    pub fn as_str(self) -> &'static str {
        match self {
            Critical => "critical",
            Warning => "warning",
            Info => "info",
        }
    }

    /// Whether a problem of this severity makes `status --check` fail.
    pub fn needs_operator(self) -> bool {
        self != Info
    }
}

/// A row of [`KINDS`].
pub struct ProblemKind {
    /// The stable name, for scripts and alerts.
    pub code: &'static str,
    /// The severity of all problems of this kind.
    pub severity: Severity,
    find: fn(&Facts<'_>) -> Vec<Finding>,
}

const fn kind(
    code: &'static str,
    severity: Severity,
    find: fn(&Facts<'_>) -> Vec<Finding>,
) -> ProblemKind {
    ProblemKind { code, severity, find }
}

/// What the function of a kind looks at.
struct Facts<'a> {
    /// Empty if `ctl` examines the status of an older node.
    view: &'a ClusterView,
    /// Complete, except for `problems` and `next`.
    status: &'a Status,
    /// The advice for the whole cluster, the most urgent first.
    advice: &'a [Advice],
}

impl Facts<'_> {
    /// The first advice that `is_remedy` accepts, or else `otherwise`.
    fn advice_or(&self, is_remedy: impl Fn(&Advice) -> bool, otherwise: impl ToString) -> String {
        let remedy = self.advice.iter().find(|advice| is_remedy(advice));
        remedy.map_or_else(|| otherwise.to_string(), Advice::to_string)
    }

    /// The most urgent advice about this member, or else the command that shows its log.
    fn advice_about(&self, name: &str) -> String {
        self.advice_or(|advice| advice.node() == Some(name), read_log(name, "shows the details"))
    }
}

fn read_log(name: &str, why: &str) -> Advice {
    Advice::ReadLog { name: name.to_owned(), why: why.to_owned() }
}

/// One occurrence of a kind of problem.
struct Finding {
    subject: Option<String>,
    text: String,
    advice: String,
    is_added_to_summary: bool,
}

impl Finding {
    /// `text` is one or more whole sentences. `advice` is an [`Advice`], or a line of the form `COMMAND  # REASON`.
    fn new(text: impl Into<String>, advice: impl ToString) -> Finding {
        let advice = advice.to_string();
        Finding { subject: None, text: text.into(), advice, is_added_to_summary: true }
    }

    /// Names the member or proxy that has the problem.
    fn about(self, subject: &str) -> Finding {
        Finding { subject: Some(subject.to_owned()), ..self }
    }

    /// Adds nothing to `summary` and `next`, usually because they already explain the verdict with it.
    fn only_listed(self) -> Finding {
        Finding { is_added_to_summary: false, ..self }
    }
}

/// Fills in `problems` and `next`, and completes `summary`.
pub(super) fn add_to(status: &mut Status, view: &ClusterView, advice: &[Advice]) {
    let facts = Facts { view, status, advice };
    let mut findings = Vec::new();
    for severity in [Critical, Warning, Info] {
        for kind in KINDS.iter().filter(|kind| kind.severity == severity) {
            findings.extend((kind.find)(&facts).into_iter().map(|finding| (kind, finding)));
        }
    }
    status.next.extend(advice.iter().map(Advice::to_string));
    for (kind, finding) in findings {
        let problem = Problem {
            code: kind.code.to_owned(),
            severity: kind.severity,
            subject: finding.subject.as_deref().map(printable),
            text: printable(&finding.text),
            advice: printable(&finding.advice),
        };
        if finding.is_added_to_summary {
            status.summary += &format!(" {}", problem.text);
            if kind.severity.needs_operator() && !status.next.contains(&problem.advice) {
                status.next.push(problem.advice.clone());
            }
        }
        if kind.code == LARGE_COMMIT_REFUSED {
            // It makes the verdict degraded, and no advice about a single node covers it.
            status.next.insert(0, problem.advice.clone());
        }
        status.problems.push(problem);
    }
    if status.verdict == Verdict::Healthy {
        // Remedies come before mere suggestions. In any other cluster, restoring its health comes first.
        let remedies =
            Vec::from_iter(status.urgent_problems().map(|problem| problem.advice.clone()));
        status.next.sort_by_key(|line| !remedies.contains(line));
    }
}

impl Status {
    /// The problems for which an operator is needed, the most severe first.
    pub fn urgent_problems(&self) -> impl Iterator<Item = &Problem> {
        self.problems.iter().filter(|problem| problem.severity.needs_operator())
    }

    /// Whether an operator is needed although the verdict is healthy.
    pub fn needs_attention(&self) -> bool {
        self.verdict == Verdict::Healthy && self.urgent_problems().next().is_some()
    }

    /// The summary without the sentences of the problems, for a place that lists those.
    pub fn summary_without_problems(&self) -> &str {
        self.problems.iter().rev().fold(&self.summary, |summary, problem| {
            summary.strip_suffix(&problem.text).map_or(summary, str::trim_end)
        })
    }

    /// For the status of a node before 0.5.0, which has no list: adds the problems that its other fields show.
    pub fn derive_problems(&mut self) {
        let summary = self.summary.clone();
        add_to(self, &ClusterView::default(), &[]);
        self.summary = summary;
    }
}
