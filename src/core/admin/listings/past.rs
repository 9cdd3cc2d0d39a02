//! Which earlier states a node should keep, by the time that it trusts.

use packmaster_proto::control::Beat;

use crate::admin::view::ClusterView;
use crate::policy::way_back::{self, PreRestoreFiles};

/// The time up to which the node that sent `beat` measures the ages of its files.
pub(super) fn trusted_time_for_file_ages_us(view: &ClusterView, beat: &Beat) -> u64 {
    view.now_wall_us.saturating_sub(beat.report().age_lag_ms.saturating_mul(1000))
}

/// The files from before restores that the node that sent `beat` should keep.
pub(in crate::admin) fn pre_restore_files_to_keep(
    view: &ClusterView,
    beat: &Beat,
) -> Vec<PreRestoreFiles> {
    let restores = view.state.finished_restores();
    let reported = view.heard.values().map(|heard| heard.beat.report().released_restore);
    let released = way_back::newest_released_restore(restores, reported);
    let now_us = trusted_time_for_file_ages_us(view, beat);
    way_back::pre_restore_files_to_keep(&view.state, released, now_us)
}
