//! The one list of what is wrong with a cluster.
//!
//! The status, `status --check`, the page, the metric `packmaster_problem` and the hook event `problem` all show this
//! list. It is computed anew for each status, so a problem is listed exactly as long as its cause exists. Problems do
//! not change the verdict, which only says whether commits and failover work.
//!
//! A kind of problem is a row in [`PROBLEM_KINDS`], a function that finds it, and a row in `deploy/guides/trouble.md`.

mod archive;
pub(super) mod archive_directory;
mod backup;
mod certificates;
mod clocks;
mod copies;
mod data;
mod exposure;
mod full;
mod lag;
mod load;
mod members;
mod missing_commits;
mod nodes;
mod pauses;
mod peers;
mod proxies;
pub(super) mod space;
mod two_voters;

pub use copies::DIRECTORY_COPIED_CODE;
pub use missing_commits::COMMITS_MISSING_CODE;
use serde::{Deserialize, Serialize};

use self::Severity::{Critical, Info, Warning};
use self::full::{DISK_FULL_CODE, LARGE_COMMIT_REFUSED_CODE};
use self::lag::{COMMITS_WAIT_CODE, NODE_UNREADY_CODE};
use super::advice::{Advice, advise_asking_another_node, removals_of_absent_members};
use super::model::{Claims, Grounds, NEW_DISK_STATE, Status, Verdict};
use super::view::ClusterView;
use crate::next_step::{NextStep, ctl, printable, quoted};

/// All kinds of problems. Within a severity, the status lists them in this order. A code never changes.
pub const PROBLEM_KINDS: &[ProblemKind] = &[
    problem_kind(COMMITS_MISSING_CODE, Critical, missing_commits::find_missing_commits),
    problem_kind("commits_refused", Critical, full::find_all_commits_refused),
    problem_kind(COMMITS_WAIT_CODE, Critical, lag::find_awaited_voter),
    problem_kind("unavailable", Critical, nodes::find_cluster_unavailable),
    problem_kind("data_file_removed", Critical, data::find_removed_data_files),
    problem_kind("transactions_lost", Critical, data::find_lost_transactions),
    problem_kind("transactions_maybe_lost", Critical, data::find_possible_losses),
    problem_kind("members_outdated", Critical, members::find_outdated_members),
    problem_kind("node_excluded", Warning, members::find_own_exclusion),
    problem_kind("old_copy", Warning, members::find_old_copies),
    problem_kind("address_shared", Warning, members::find_shared_addresses),
    problem_kind(LARGE_COMMIT_REFUSED_CODE, Warning, full::find_large_commit_refused),
    problem_kind(DISK_FULL_CODE, Warning, full::find_full_disks),
    problem_kind("node_down", Warning, nodes::find_down_nodes),
    problem_kind("node_quarantined", Warning, nodes::find_quarantined_nodes),
    problem_kind("node_failing", Warning, nodes::find_failing_nodes),
    problem_kind(SOCKET_LOST_CODE, Warning, nodes::find_lost_sockets),
    problem_kind("master_disk_slow", Warning, load::find_slow_master),
    problem_kind("falling_behind", Warning, load::find_outrun_work),
    problem_kind("node_not_in_sync", Warning, nodes::find_voters_not_in_sync),
    problem_kind("learner_not_in_sync", Warning, nodes::find_learners_not_in_sync),
    problem_kind("no_raft_leader", Warning, nodes::find_missing_raft_leader),
    problem_kind("failover_paused", Warning, nodes::find_paused_failover),
    problem_kind("host_shared", Warning, members::find_shared_host),
    problem_kind("two_voters", Warning, two_voters::find_two_voters),
    problem_kind("link_broken", Warning, peers::find_broken_links),
    problem_kind("file_damaged", Warning, data::find_damaged_files),
    problem_kind("data_file_set_aside", Warning, data::find_unaccounted_files),
    problem_kind("files_missing", Warning, data::find_unrecreatable_files),
    problem_kind("pack_result_differs", Warning, data::find_differing_pack_results),
    problem_kind("original_file_used", Warning, data::find_imported_file_still_used),
    problem_kind(DIRECTORY_COPIED_CODE, Warning, copies::find_copied_directories),
    problem_kind("archive_failing", Warning, archive::find_archive_error),
    problem_kind("archive_damaged", Warning, archive::find_archive_damage),
    problem_kind("archive_behind", Warning, archive::find_archive_lag),
    problem_kind("archive_not_shared", Warning, archive_directory::find_unusable_directory),
    problem_kind("archive_gap", Warning, archive::find_recent_archive_gap),
    problem_kind("archive_taken_back", Warning, archive::find_recent_taking_back),
    problem_kind("archive_unverified", Warning, archive::find_overdue_verification),
    problem_kind("backup_refused", Warning, backup::find_refused_backup),
    problem_kind("backup_failing", Warning, backup::find_failing_backups),
    problem_kind("backup_old", Warning, archive::find_outdated_backup),
    problem_kind("clock_wrong", Warning, clocks::find_wrong_clocks),
    problem_kind("ca_key_missing", Warning, certificates::find_missing_ca_key),
    problem_kind("ca_key_unusable", Warning, certificates::find_unusable_ca_keys),
    problem_kind("ca_key_left", Warning, certificates::find_ca_keys_left_behind),
    problem_kind("client_port_open", Warning, exposure::find_open_client_ports),
    problem_kind("private_database_open", Warning, exposure::find_opened_private_database),
    problem_kind("peer_port_unchecked", Warning, exposure::find_unchecked_peer_ports),
    problem_kind("certificate_invalid", Warning, certificates::find_invalid_certificates),
    problem_kind("certificate_expiring", Warning, certificates::find_expiring_certificates),
    problem_kind("proxy_certificate_expiring", Warning, certificates::find_expiring_proxy_certs),
    problem_kind("proxy_not_ready", Warning, proxies::find_proxies_not_ready),
    problem_kind("proxy_reaches_one_node", Warning, proxies::find_proxies_with_sole_node),
    problem_kind("no_proxy_left", Warning, proxies::find_last_proxy_gone),
    problem_kind("proxy_of_other_cluster", Warning, proxies::find_proxies_of_other_cluster),
    problem_kind("connection_refused", Warning, peers::find_refused_connections),
    problem_kind("unknown_caller", Warning, peers::find_unknown_caller),
    problem_kind("duplicate_node", Warning, peers::find_duplicate_nodes),
    problem_kind("configuration_differs", Warning, peers::find_config_mismatches),
    problem_kind("no_space_for_pack", Warning, space::find_no_space_for_pack),
    problem_kind("disk_too_small", Warning, space::find_outgrown_disks),
    problem_kind("pack_needed", Warning, space::find_due_pack_not_starting),
    problem_kind("outdated_file_kept", Warning, space::find_outdated_files_in_the_way),
    problem_kind("pack_interrupted", Warning, load::find_interrupted_pack),
    problem_kind("pack_slow", Warning, load::find_slow_pack),
    problem_kind(DISK_SLOW_CODE, Warning, load::find_slow_disks),
    problem_kind(NODE_UNREADY_CODE, Info, lag::find_unready_slaves),
    problem_kind("commit_too_large", Info, load::find_oversized_commit),
    problem_kind("commit_limit_high", Info, load::find_high_commit_limits),
    problem_kind(REMOVAL_WAITING_CODE, Info, members::find_waiting_removals),
    problem_kind(JOIN_WAITING_CODE, Info, members::find_waiting_joins),
    problem_kind("proxy_silent", Info, proxies::find_silent_proxies),
    problem_kind("pack_failed", Info, load::find_failed_pack),
    problem_kind("packs_paused", Info, pauses::find_paused_packs),
    problem_kind("measuring_paused", Info, pauses::find_paused_marks),
    problem_kind("slow_master_replaced", Info, load::find_replaced_slow_master),
    problem_kind("commits_slow", Info, load::find_slow_commits),
    problem_kind("turn_awaited", Info, load::find_awaited_turns),
    problem_kind("many_conflicts", Info, load::find_many_conflicts),
    problem_kind("original_file_in_place", Info, copies::find_unretired_files),
    problem_kind("history_shortened", Info, space::find_short_history),
    problem_kind("needed_file_released", Info, space::find_removed_needed_files),
    problem_kind("restore_states_deleted", Info, data::find_lost_pre_restore_files),
    problem_kind("clock_jumped", Info, clocks::find_clock_jump),
    problem_kind("commits_misdated", Info, clocks::find_future_dated_commits),
    problem_kind("implausible_message", Info, peers::find_implausible_messages),
    problem_kind("peer_port_open", Info, peers::find_unprotected_peer_ports),
];

/// The kinds that a node which takes no part reports also about others, since they may be why it takes no part.
const CAUSES_OF_EXCLUSION: [&str; 4] =
    ["connection_refused", "clock_wrong", "certificate_invalid", "configuration_differs"];

/// One entry of `problems` in the status. Fields may be added, never changed.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Problem {
    /// The kind of problem, such as `archive_failing`. It is a text, since a newer node may know more kinds.
    pub code: String,
    /// How urgent it is.
    pub severity: Severity,
    /// The member, proxy or client that has the problem; `null` if it concerns the cluster.
    pub subject: Option<String>,
    /// What is wrong, for people.
    pub text: String,
    /// What to do: a line for a shell, with the reason as a comment.
    pub advice: String,
}

/// The code of the problem that a node's syncs are slow.
pub const DISK_SLOW_CODE: &str = "disk_slow";

/// The code of the problem that new clients cannot reach a Unix socket of a node.
pub(super) const SOCKET_LOST_CODE: &str = "socket_lost";

/// The codes of the problems that say why the change of a member waits.
pub const REMOVAL_WAITING_CODE: &str = "removal_waiting";
/// See [`REMOVAL_WAITING_CODE`].
pub const JOIN_WAITING_CODE: &str = "join_waiting";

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
    pub(crate) fn needs_operator(self) -> bool {
        self != Info
    }
}

/// A row of [`PROBLEM_KINDS`].
pub struct ProblemKind {
    /// The stable name, for scripts and alerts.
    pub code: &'static str,
    /// The severity of all problems of this kind.
    pub severity: Severity,
    detector: fn(&Facts<'_>) -> Vec<Finding>,
}

const fn problem_kind(
    code: &'static str,
    severity: Severity,
    detector: fn(&Facts<'_>) -> Vec<Finding>,
) -> ProblemKind {
    ProblemKind { code, severity, detector }
}

/// What the function of a kind looks at.
struct Facts<'a> {
    view: &'a ClusterView,
    /// Complete, except for `problems` and `next`.
    status: &'a Status,
    claims: Claims,
    grounds: &'a Grounds,
    /// The advice for the whole cluster, the most urgent first.
    advice: &'a [Advice],
}

impl Facts<'_> {
    /// The first advice that `is_remedy` accepts, or else `otherwise`.
    fn advice_or(&self, is_remedy: impl Fn(&Advice) -> bool, otherwise: NextStep) -> NextStep {
        self.advice
            .iter()
            .find(|advice| is_remedy(advice))
            .map_or(otherwise, |advice| advice.step_in(self.view))
    }

    /// The most urgent advice about this member, or else the command that shows its log.
    fn advice_about(&self, name: &str) -> NextStep {
        self.advice_about_or(name, advise_log(name, "shows the details"))
    }

    fn advice_about_or(&self, name: &str, otherwise: NextStep) -> NextStep {
        self.advice_or(|advice| advice.affected_member() == Some(name), otherwise)
    }
}

fn advise_log(name: &str, why: &str) -> NextStep {
    Advice::ReadLog { name: name.to_owned(), why: why.to_owned() }.step()
}

/// One occurrence of a kind of problem.
struct Finding {
    /// The member or proxy that has the problem.
    subject: Option<String>,
    text: String,
    advice: NextStep,
    /// A remedy that loses less, if it is possible. It comes before `advice` in `next`.
    better_advice: Option<NextStep>,
    is_added_to_summary: bool,
    is_advice_first: bool,
    is_suggested: bool,
}

impl Finding {
    /// `text` is one or more whole sentences.
    fn new(text: impl Into<String>, advice: NextStep) -> Finding {
        Finding {
            subject: None,
            text: text.into(),
            advice,
            better_advice: None,
            is_added_to_summary: true,
            is_advice_first: false,
            is_suggested: false,
        }
    }

    fn about(self, subject: &str) -> Finding {
        Finding { subject: Some(subject.to_owned()), ..self }
    }

    /// Puts the advice before all other steps, because this problem explains the verdict.
    fn advise_first(self) -> Finding {
        Finding { is_advice_first: true, ..self }
    }

    /// Adds only the advice to `next`, even if no operator is needed.
    fn suggest(self) -> Finding {
        Finding { is_suggested: true, ..self.omit_from_summary() }
    }

    /// Adds nothing to `summary` and `next`, usually because they already explain the verdict with it.
    fn omit_from_summary(self) -> Finding {
        Finding { is_added_to_summary: false, ..self }
    }
}

/// Fills in `problems` and `next`, and completes `summary`. Returns the steps of `next`.
pub(super) fn add_problems_to_status(status: &mut Status, view: &ClusterView, advice: &[Advice]) {
    let (claims, grounds) = (status.claims, &status.grounds.clone());
    let facts = Facts { view, status, claims, grounds, advice };
    let mut findings = Vec::new();
    for severity in [Critical, Warning, Info] {
        for kind in PROBLEM_KINDS.iter().filter(|kind| kind.severity == severity) {
            findings.extend((kind.detector)(&facts).into_iter().map(|finding| (kind, finding)));
        }
    }
    if grounds.exclusion.is_some() {
        findings.retain(|(kind, finding)| {
            finding.subject.as_ref() == Some(&status.answered_by)
                || CAUSES_OF_EXCLUSION.contains(&kind.code)
        });
    }
    // A node that is not admitted cannot pass a request on.
    let other_host = status.host_of_other_member().filter(|_| view.awaits_admission());
    let placed = |step: NextStep| match &other_host {
        Some(host) if step.is_for_asked_cluster() => step.on(host),
        _ => step,
    };
    let mut steps = Vec::from_iter(advice.iter().map(|advice| placed(advice.step_in(view))));
    match grounds.exclusion {
        Some(_) => steps.extend(advise_asking_another_node(view, status)),
        None => steps.extend(removals_of_absent_members(view, status)),
    }
    let mut remedies = Vec::new();
    for (kind, finding) in findings {
        let Finding { subject, text, is_added_to_summary, is_advice_first, is_suggested, .. } =
            finding;
        let advice = placed(finding.advice);
        let problem = Problem {
            code: kind.code.to_owned(),
            severity: kind.severity,
            subject: subject.as_deref().map(printable),
            text: printable(&text),
            advice: advice.shell_line(),
        };
        if is_added_to_summary {
            status.summary += &format!(" {}", problem.text);
            if kind.severity.needs_operator() && !steps.contains(&advice) {
                steps.push(advice.clone());
            }
        }
        if is_suggested && !steps.contains(&advice) {
            steps.push(advice.clone());
        }
        if is_advice_first {
            steps.retain(|step| *step != advice);
            steps.splice(..0, finding.better_advice.into_iter().chain([advice.clone()]));
        }
        remedies.extend(kind.severity.needs_operator().then_some(advice));
        status.problems.push(problem);
    }
    if status.verdict == Verdict::Healthy {
        // Remedies come before mere suggestions. In any other cluster, restoring its health comes first.
        steps.sort_by_key(|step| !remedies.contains(step));
    }
    status.next = steps.iter().map(NextStep::shell_line).collect();
    status.steps = steps;
}

impl Status {
    fn host_of_other_member(&self) -> Option<String> {
        let other = self.nodes.iter().find(|node| node.answering && !node.has_no_votes)?;
        Some(format!("the host of {} ({})", other.name, other.addresses.host()))
    }

    /// What to do if the answering node has a new disk, which waits to be admitted.
    pub fn admission_step(&self) -> Option<NextStep> {
        let name = &self.own_node().filter(|own| own.state == NEW_DISK_STATE)?.name;
        let why = format!(
            "{name} has a new disk, and waits to be admitted. If its old disk is gone for good"
        );
        Some(
            ctl(format!("member replace {} --wait", quoted(name)), why)
                .on(self.host_of_other_member()?),
        )
    }

    /// Whether this slave is in sync, but has been too far behind to serve clients for some seconds.
    pub fn is_unready_for_lag(&self, name: &str) -> bool {
        let mut of_node =
            self.problems.iter().filter(|problem| problem.subject.as_deref() == Some(name));
        of_node.any(|problem| problem.code == NODE_UNREADY_CODE) && !mutant!(LaggingStaysReady)
    }

    /// Whether commits wait for a voter that has to catch up.
    pub fn do_commits_wait_for_catch_up(&self) -> bool {
        self.problems.iter().any(|problem| problem.code == COMMITS_WAIT_CODE)
    }

    /// The problems for which an operator is needed, the most severe first.
    pub(crate) fn urgent_problems(&self) -> impl Iterator<Item = &Problem> {
        self.problems.iter().filter(|problem| problem.severity.needs_operator())
    }

    /// Whether an operator is needed although the verdict is healthy.
    pub fn needs_attention(&self) -> bool {
        self.verdict == Verdict::Healthy && self.urgent_problems().next().is_some()
    }
}
