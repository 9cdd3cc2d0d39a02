//! What `ctl status` and its live view show first: the verdict in one line, and a row for each node.

use super::shell::printable;
use super::{format_ms_whole, milliseconds};
use crate::admin::model::words::NodeRole;
use crate::admin::model::{Certainty, DataSafety, Grounds, NodeStatus, Status, Verdict};
use crate::admin::status::backups;
use crate::admin::status::summary::learners_apart;

/// The headings for [`row`]. The column `age` shows how old the other figures in the row are.
pub const COLUMNS: [&str; 8] = ["node", "role", "seq", "lag", "clients", "commit", "age", "state"];

/// A latency older than this is not shown, since the node's clients are not committing at present.
const LATENCY_AGE_MS_MAX: u64 = 1500;

/// The verdict, whether the data is safe, and what to run. A command that does not fit is left to the lines below.
pub fn headline(status: &Status, width: usize) -> String {
    let Status { steps, claims, grounds, .. } = status;
    let (verdict, verb) = match status.verdict {
        Verdict::Healthy if status.needs_attention() => ("Healthy but NEEDS ATTENTION", "Run"),
        Verdict::Healthy => ("Healthy", "Next"),
        Verdict::Degraded => ("DEGRADED", "Run"),
        Verdict::Unavailable if claims.takes_commits == Certainty::Disproved => {
            ("UNAVAILABLE", "Run")
        }
        Verdict::Unavailable => ("UNAVAILABLE here", "Run"),
    };
    let safety = data_safety_text(grounds);
    let verdict = match (learners_apart(status), status.verdict) {
        _ if grounds.exclusion.is_some() => {
            printable(&format!("{} TAKES NO PART.", status.answered_by))
        }
        (Some(apart), Verdict::Healthy) => {
            return printable(&format!("{verdict}, {safety}, but {apart} in sync."));
        }
        (Some(_), Verdict::Degraded) => format!("{verdict}, {safety}, a learner is not in sync."),
        _ => format!("{verdict}, {safety}."),
    };
    let Some(step) = steps.first() else {
        let is_well = status.verdict == Verdict::Healthy && !status.needs_attention();
        return verdict + if is_well { " Nothing to do." } else { " The reason is below." };
    };
    let place = step.host.as_ref().map_or(String::new(), |host| format!(" on {host}"));
    let line = printable(&format!("{verdict} {verb}{place}: {}", step.command));
    if line.chars().count() <= width { line } else { verdict + " See `next` below." }
}

/// The claim `commits_are_safe` in a few words.
pub fn data_safety_text(grounds: &Grounds) -> &'static str {
    match grounds.data {
        DataSafety::OnMajority | DataSafety::OnRunningVoters => "data is safe",
        DataSafety::OneCopy => "data has one copy only",
        DataSafety::AtRisk => "newest commits AT RISK",
        DataSafety::Damaged => "data may be DAMAGED",
        DataSafety::Lost => "commits are LOST",
        DataSafety::Unconfirmed if grounds.exclusion.is_some() => "not known here",
        DataSafety::Unconfirmed => "data depends on missing nodes",
    }
}

/// The node's commit latency in milliseconds, if its clients commit at present.
pub fn recent_latency_ms(node: &NodeStatus) -> Option<f64> {
    let is_recent = node.commit_latency_age_ms <= Some(LATENCY_AGE_MS_MAX);
    if is_recent { node.commit_latency_ms } else { None }
}

/// The cells for [`COLUMNS`]. `age_ms` is the age of the status itself.
pub fn row(node: &NodeStatus, age_ms: u64) -> [String; 8] {
    let has_data = !node.is(NodeRole::Witness) && node.seen_ms_ago.is_some();
    let or_dash = |text: Option<String>| text.unwrap_or_else(|| "-".to_owned());
    let age = |ms: u64| match ms.saturating_add(age_ms) {
        ms @ ..9950 => format!("{:.1} s", ms as f64 / 1000.0),
        ms => format_ms_whole(ms),
    };
    [
        printable(&node.name),
        printable(&node.role),
        or_dash(has_data.then(|| node.seq.to_string())),
        // The master has no lag, even if its heartbeat is older than those of its slaves.
        or_dash((has_data && !node.is(NodeRole::Master)).then(|| match node.lag.seconds {
            1.0.. => format!("{} ({})", node.lag.transactions, backups::age(node.lag.seconds)),
            _ => node.lag.transactions.to_string(),
        })),
        or_dash(node.answering.then(|| node.clients.to_string())),
        or_dash(recent_latency_ms(node).map(milliseconds)),
        or_dash(node.seen_ms_ago.map(age)),
        printable(node.state_in_words()),
    ]
}
