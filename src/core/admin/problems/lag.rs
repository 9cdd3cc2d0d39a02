//! Nodes that need time to catch up.

use super::{Facts, Finding};
use crate::admin::status::catch_up::{awaited_voter, lag_text, wait_text};
use crate::admin::status::safety::is_lag_all_that_is_wrong;
use crate::admin::view::ClusterView;
use crate::next_step::{NextStep, ctl};
use crate::policy::catch_up::{CatchUp, SlowPart};
use crate::types::NodeId;

pub const COMMITS_WAIT_CODE: &str = "commits_wait_for_catch_up";
/// The code of the problem from which the readiness checks learn that a slave lags.
pub const NODE_UNREADY_CODE: &str = "node_unready";

pub(super) fn find_awaited_voter(facts: &Facts<'_>) -> Vec<Finding> {
    let Some((id, backlog)) = awaited_voter(facts.view) else { return Vec::new() };
    let name = facts.view.name(id);
    let text = format!("Commits {}.", wait_text(facts.view, id, &backlog));
    vec![
        Finding::new(text, advise_on_lag(&name, CatchUp::CatchingUp(backlog)))
            .about(&name)
            .suggest(),
    ]
}

/// The problem `node_not_in_sync` of a voter that follows, but is not current.
pub(super) fn finding_of_lagging_voter(view: &ClusterView, id: NodeId, value: CatchUp) -> Finding {
    let name = view.name(id);
    let text = format!("{}.", lag_text(&name, value));
    let finding = Finding::new(text, advise_on_lag(&name, value)).about(&name).suggest();
    if is_lag_all_that_is_wrong(view) { finding.advise_first() } else { finding }
}

/// For a voter, `node_not_in_sync` is the warning. Nothing waits for a learner.
pub(super) fn find_unready_slaves(facts: &Facts<'_>) -> Vec<Finding> {
    let view = facts.view;
    let finding = |id: NodeId| {
        let value = view.catch_up(id);
        let is_slave = view.serving_master() != Some(id) || mutant!(LaggingMasterUnready);
        value.backlog().filter(|backlog| backlog.is_lasting && is_slave)?;
        let name = view.name(id);
        let text = format!("{name} is not ready for clients until it has caught up.");
        let finding =
            Finding::new(text, advise_on_lag(&name, value)).about(&name).omit_from_summary();
        Some(if matches!(value, CatchUp::FallingBehind(_)) { finding.suggest() } else { finding })
    };
    view.state.data_members().filter_map(|member| finding(member.id)).collect()
}

fn advise_on_lag(name: &str, value: CatchUp) -> NextStep {
    match value {
        CatchUp::FallingBehind(backlog) => advise_on_overload(&remedy(name, backlog.slow_part)),
        _ => {
            let part = value.backlog().map_or("disk", |backlog| backlog.slow_part.text());
            let why = format!(
                "shows the time left. {name} catches up by itself, as fast as its {part} allows. Stop no other node \
                 until then"
            );
            ctl("status --watch", why)
        }
    }
}

/// What makes a node faster that cannot catch up with the master.
pub(super) fn remedy(name: &str, slow_part: SlowPart) -> String {
    match slow_part {
        SlowPart::Disk => format!("give {name} a faster disk, or find what else uses that disk"),
        SlowPart::Link => {
            format!("give {name} a faster link to the master, or find what else uses that link")
        }
    }
}

/// Advice for work that is slower than the clients.
pub(super) fn advise_on_overload(remedy: &str) -> NextStep {
    ctl(
        "top",
        format!(
            "shows which clients write. The gap closes by itself when they write less. Otherwise {remedy}"
        ),
    )
}
