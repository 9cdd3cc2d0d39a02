//! Packs that do not finish, and signs of overload.

use super::{Facts, Finding};
use crate::admin::advice::{Advice, endless_pack};
use crate::admin::glance::recent_latency_ms;
use crate::admin::model::NodeStatus;
use crate::admin::render::seconds;

/// The limit of the alert `PackmasterPackSlow`.
const PACK_SLOW_MS: u64 = 6 * 3_600_000;
/// The limit of the alert `PackmasterSlowCommits`.
const COMMIT_SLOW_MS: f64 = 250.0;

pub(super) fn pack_interrupted(facts: &Facts<'_>) -> Vec<Finding> {
    let text = "A pack cannot finish, because elections keep interrupting it.";
    Vec::from_iter(endless_pack(facts.view).map(|advice| Finding::new(text, advice).only_listed()))
}

pub(super) fn pack_slow(facts: &Facts<'_>) -> Vec<Finding> {
    let Some(pack) = &facts.view.state.pack else { return Vec::new() };
    let age_ms = facts.view.now_wall_us.saturating_sub(pack.started_wall_us) / 1000;
    if pack.started_wall_us == 0 || age_ms < PACK_SLOW_MS {
        return Vec::new();
    }
    let is_cancel = |advice: &Advice| matches!(advice, Advice::CancelPack { .. });
    let text = format!("The pack has run for {}.", seconds(age_ms));
    vec![Finding::new(text, facts.advice_or(is_cancel, Advice::FollowPack))]
}

pub(super) fn pack_failed(facts: &Facts<'_>) -> Vec<Finding> {
    let remedies = facts.advice.iter().filter(|advice| matches!(advice, Advice::PackAgain { .. }));
    remedies.map(|advice| Finding::new("The last pack has failed.", advice)).collect()
}

pub(super) fn slow_disks(facts: &Facts<'_>) -> Vec<Finding> {
    let finding = |advice: &Advice| {
        let Advice::MeasureDisk { at, .. } = advice else { return None };
        Some(Finding::new(format!("The disk of {} is slow.", at.name), advice).about(&at.name))
    };
    facts.advice.iter().filter_map(finding).collect()
}

/// The status knows only the last second, and one large commit is slow too. So this is no warning.
pub(super) fn slow_commits(facts: &Facts<'_>) -> Vec<Finding> {
    let finding = |node: &NodeStatus| {
        let ms = recent_latency_ms(node).filter(|ms| *ms > COMMIT_SLOW_MS)?;
        let text = format!("Commits through {} take {ms:.0} ms.", node.name);
        let advice = "packmaster ctl log --room commits --level debug --for 1m  # logs which part of each commit is \
                      slow";
        Some(Finding::new(text, advice).about(&node.name).only_listed())
    };
    facts.status.nodes.iter().filter_map(finding).collect()
}

/// The status knows only the last seconds, and bursts of conflicts are normal. So this is no warning.
pub(super) fn many_conflicts(facts: &Facts<'_>) -> Vec<Finding> {
    let finding = |advice: &Advice| {
        let Advice::FindConflicts { percent } = advice else { return None };
        let text = format!("{percent} % of recent transactions ended in a conflict.");
        Some(Finding::new(text, advice).only_listed())
    };
    facts.advice.iter().filter_map(finding).collect()
}
