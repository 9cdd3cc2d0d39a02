//! Warnings about obstacles to a point-in-time restore: wrong clocks, and states that are no longer kept.

use packmaster_proto::control::Beat;

use super::maintenance::clock_time;
use super::view::ClusterView;
use crate::clock::TOLERANCE_US;
use crate::policy::way_back::{self, PreRestoreFiles};
use crate::types::NodeId;

/// The time up to which the node that sent `beat` measures the ages of its files.
pub(super) fn ages_wall_us(view: &ClusterView, beat: &Beat) -> u64 {
    view.now_wall_us.saturating_sub(beat.report().age_lag_ms.saturating_mul(1000))
}

/// The files from before restores that the node that sent `beat` should keep.
pub(super) fn ways_back(view: &ClusterView, beat: &Beat) -> Vec<PreRestoreFiles> {
    let restores = view.state.restores.as_ref().map_or(&[][..], |restores| &restores.done);
    let reported = view.heard.values().map(|heard| heard.beat.report().released_restore);
    let record =
        |number| view.state.generations.iter().find(|known| known.number == number).cloned();
    let released = way_back::released(restores, reported);
    way_back::ways_back(restores, record, released, ages_wall_us(view, beat))
}

/// Sentences for the summary, each with a space before it.
pub(super) fn warnings(view: &ClusterView) -> String {
    let beat_of = |id| view.fresh_beat(NodeId(id));
    let members = view.state.members.iter();
    let beats =
        Vec::from_iter(members.filter_map(|member| Some((&member.name, beat_of(member.id)?))));
    let mut text = String::new();
    let newest_us = beats.iter().map(|(_, beat)| beat.report().tip_wall_us).max().unwrap_or(0);
    if newest_us > view.now_wall_us.saturating_add(2 * TOLERANCE_US) {
        text += &format!(
            " A wrong clock has dated commits in the future, up to {}. Until then new commits get that time too, so \
             restore with --at-seq, not --at-time.",
            clock_time(newest_us)
        );
    }
    if let Some((name, beat)) = beats.iter().find(|(_, beat)| !beat.report().clock_doubt.is_empty())
    {
        text += &format!(
            " {name} does not trust the time ({}), and keeps files that would expire only because of the new time.",
            beat.report().clock_doubt
        );
    }
    for (name, beat) in &beats {
        let evicted = beat.report().evicted_generation;
        if ways_back(view, beat).iter().any(|way| way.generations.contains(&evicted)) {
            text += &format!(
                " {name} was short of disk space, and has deleted the states from before restores (up to generation \
                 {evicted})."
            );
        }
    }
    let unseen = beats.iter().filter(|(_, beat)| beat.report().is_archive_unseen);
    let names = Vec::from_iter(unseen.map(|(name, _)| name.as_str()));
    if !names.is_empty() {
        text += &format!(
            " The archive's files are not visible to {}: check that the same directory is mounted on every host.",
            names.join(", ")
        );
    }
    text
}
