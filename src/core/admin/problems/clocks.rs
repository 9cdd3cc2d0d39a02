//! Wrong clocks, and what they leave behind.

use super::{Facts, Finding};
use crate::admin::advice::Advice;
use crate::admin::status::maintenance::rfc3339_whole_seconds;
use crate::clock::CLOCK_SKEW_US_MAX;
use crate::next_step::run;

pub(super) fn find_wrong_clocks(facts: &Facts<'_>) -> Vec<Finding> {
    let finding = |advice: &Advice| {
        let Advice::CheckClock { at, ahead_s } = advice else { return None };
        let text = format!("The clock of {} differs from the others by {ahead_s:+} s.", at.name);
        Some(Finding::new(text, advice.step()).about(&at.name))
    };
    facts.advice.iter().filter_map(finding).collect()
}

pub(super) fn find_clock_jump(facts: &Facts<'_>) -> Vec<Finding> {
    let mut beats = facts.view.fresh_beats();
    let Some((member, beat)) = beats.find(|(_, beat)| !beat.report().clock_doubt.is_empty()) else {
        return Vec::new();
    };
    let text = format!(
        "{} does not trust the time ({}), and keeps files that would expire only because of the new time.",
        member.name,
        beat.report().clock_doubt
    );
    let why =
        "correct the clock if it is wrong. Otherwise the nodes accept the new time within a day";
    vec![Finding::new(text, run("date -u", why).on("each host"))]
}

pub(super) fn find_future_dated_commits(facts: &Facts<'_>) -> Vec<Finding> {
    let times = facts.view.fresh_beats().map(|(_, beat)| beat.report().tip_wall_us);
    let newest_us = times.max().unwrap_or(0);
    if newest_us <= facts.view.now_wall_us.saturating_add(2 * CLOCK_SKEW_US_MAX) {
        return Vec::new();
    }
    let text = format!(
        "A wrong clock has dated commits in the future, up to {}. Until then new commits get that time too, so \
         restore with --at-seq, not --at-time.",
        rfc3339_whole_seconds(newest_us)
    );
    vec![Finding::new(text, run("date -u", "check that the clock is right now").on("each host"))]
}
