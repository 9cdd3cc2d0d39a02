//! Automatic work that pauses, because it has not helped (`policy::retry_pause`).

use super::{Facts, Finding};
use crate::admin::render::format_ms_whole;
use crate::next_step::ctl;
use crate::policy::failed_packs::FailedPacks;

pub(super) fn find_paused_packs(facts: &Facts<'_>) -> Vec<Finding> {
    let view = facts.view;
    let Some(pause) = view.leaders_report().and_then(|report| report.pack_pause) else {
        return Vec::new();
    };
    let failed = FailedPacks::of(&view.state);
    let work = if pause.is_for_space {
        "Automatic packs and handovers for disk space"
    } else {
        "Automatic packs"
    };
    let why = match failed.count {
        _ if failed.is_last_a_handover => {
            "one master after the other has lacked disk space".to_owned()
        }
        1 => "the last pack has failed or was cancelled".to_owned(),
        count => format!("the last {count} attempts have failed or were cancelled"),
    };
    let text = format!(
        "{work} are paused for another {}, because {why}.",
        format_ms_whole(pause.left_ms.max(1000))
    );
    let advice =
        ctl("history", "shows the cause; `packmaster ctl pack --wait` does not wait for the pause");
    vec![Finding::new(text, advice).omit_from_summary()]
}

/// The nodes share their marks, so the shortest pause counts.
pub(super) fn find_paused_marks(facts: &Facts<'_>) -> Vec<Finding> {
    let pauses =
        facts.view.fresh_beats().filter_map(|(_, beat)| Some(beat.pack_space?.mark_pause_ms));
    let Some(pause_ms) = pauses.filter(|pause_ms| *pause_ms > 0).min() else { return Vec::new() };
    let text = format!(
        "The search for garbage is paused for up to {}, because the last one has found too little for a pack.",
        format_ms_whole(pause_ms)
    );
    let advice =
        ctl("pack --wait", "only if you have deleted many objects, and need their space now");
    vec![Finding::new(text, advice).omit_from_summary()]
}
