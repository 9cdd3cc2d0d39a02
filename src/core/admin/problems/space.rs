//! Disk space that is low, where the cluster cannot make room by itself.

use packmaster_proto::control::{Beat, RetentionClass};

use super::{Facts, Finding};
use crate::admin::advice::{Advice, NodeLocation};
use crate::admin::listings::generations::oldest_state_if_history_is_short;
use crate::admin::render::{bytes, format_ms_whole};
use crate::admin::status::maintenance::rfc3339_whole_seconds;
use crate::admin::view::ClusterView;
use crate::control::{ARCHIVE_URL, Member, PACK_ON_LOW_SPACE, State};
use crate::next_step::{NextStep, ctl};
use crate::policy::commit_space;
use crate::policy::disk_space::{self, SpaceShortage};
use crate::policy::failed_packs::FailedPacks;
use crate::policy::keep::why_was_kept_text;
use crate::policy::pack_start::{NotForSpace, PackFacts, Purpose, SpaceCause, StartObstacle};

const DAY_MS: u64 = 86_400_000;
/// One failure may have been bad luck, and the next attempt follows within seconds.
const PACK_FAILURES_BEFORE_WARNING: u32 = 2;

/// How much space a node lacks for a pack. None also while it has not measured its disk.
pub(in crate::admin) fn shortage(view: &ClusterView, member: &Member) -> Option<SpaceShortage> {
    let id = member.id;
    let beat = view.fresh_beat(id)?;
    let is_reported = disk_space::reported_sizes(beat).is_some();
    let is_judged = is_reported && !view.state.is_witness(id) && !is_waiting_for_base(view, beat);
    disk_space::check(beat).err().filter(|_| is_judged)
}

/// The file of such a node says nothing about the space that it needs.
fn is_waiting_for_base(view: &ClusterView, beat: &Beat) -> bool {
    let master = view.serving_master().and_then(|master| view.fresh_beat(master));
    master.is_some_and(|master| disk_space::is_waiting_for_base(beat, master.file_bytes))
}

pub(super) fn find_no_space_for_pack(facts: &Facts<'_>) -> Vec<Finding> {
    let finding = |(member, beat): (&Member, &Beat)| {
        let why = shortage(facts.view, member)?.to_string();
        let mut text = format!("No pack fits: {} {why}.{}", member.name, sizes_text(beat));
        if beat.pack_space.is_some_and(|space| space.mark_pause_ms > 0) {
            text += " If you have just deleted many objects, run `packmaster ctl pack --wait`.";
        }
        let advice = NodeLocation::new(facts.view, member).check_space(why);
        Some(Finding::new(text, advice).about(&member.name))
    };
    facts.view.fresh_beats().filter_map(finding).collect()
}

pub(super) fn find_outgrown_disks(facts: &Facts<'_>) -> Vec<Finding> {
    let finding = |(member, beat): (&Member, &Beat)| {
        let space = beat.pack_space?;
        if !space.is_outgrown
            || shortage(facts.view, member).is_some()
            || is_waiting_for_base(facts.view, beat)
        {
            return None;
        }
        let text = format!(
            "Disk space is low on {}, and a pack would not free enough: {} are left, and {} of its file are live.{}",
            member.name,
            bytes(disk_space::room_bytes(beat)),
            bytes(space.mark.map_or(disk_space::live_bytes(beat), |mark| mark.live_bytes)),
            sizes_text(beat)
        );
        let why = "needs more disk space: enlarge its disk, or remove other files from it. Or delete objects from the \
            database while a pack still fits, and run `packmaster ctl pack --wait`";
        let advice = NodeLocation::new(facts.view, member).check_space(why);
        Some(Finding::new(text, advice).about(&member.name))
    };
    facts.view.fresh_beats().filter_map(finding).collect()
}

/// A pack would help and fits, but does not begin by itself.
pub(super) fn find_due_pack_not_starting(facts: &Facts<'_>) -> Vec<Finding> {
    Vec::from_iter(due_pack_not_starting(facts.view))
}

fn due_pack_not_starting(view: &ClusterView) -> Option<Finding> {
    let may_be_wanted = |beat: &Beat| {
        beat.pack_space.is_some_and(|it| it.is_pack_due || it.holds_commits || !beat.in_step)
    };
    view.fresh_beats().find(|(_, beat)| may_be_wanted(beat))?;
    let state = &view.state;
    let facts = PackFacts::new(state, |id| view.fresh_beat(id));
    let cause = facts.space_cause();
    let is_due = |(_, beat): &(&Member, &Beat)| {
        beat.pack_space.is_some_and(|space| space.is_pack_due) && disk_space::check(beat).is_ok()
    };
    let (member, beat) = match cause {
        Some(SpaceCause::Low(id) | SpaceCause::Behind(id)) => {
            (view.state.member(id)?, view.fresh_beat(id)?)
        }
        None => {
            view.fresh_beats().filter(|(it, _)| !state.voters().contains(&it.id)).find(is_due)?
        }
    };
    let (obstacle, advice) =
        match (facts.check_start(Purpose::Pack), facts.check_pack_for_space_is_due()) {
            (Err(StartObstacle::Paused), _) => (
                "the cluster is paused".to_owned(),
                ctl("resume", "a pack needs an election to finish"),
            ),
            // Whatever else is in the way has a problem of its own.
            (Err(_), _) => return None,
            (Ok(_), Err(why)) => describe_not_for_space(why),
            (Ok(_), Ok(_)) => describe_failed_packs(state)?,
        };
    let name = &member.name;
    let text = match cause {
        Some(SpaceCause::Behind(_)) => {
            format!(
                "{name} cannot catch up, since only the packed file fits on its disk, but {obstacle}."
            )
        }
        _ => format!(
            "Disk space is low on {name}, and a pack would free about {}, but {obstacle}.{}",
            bytes(beat.garbage_bytes),
            sizes_text(beat)
        ),
    };
    Some(Finding::new(text, advice).about(name))
}

fn describe_not_for_space(why: NotForSpace) -> (String, NextStep) {
    if why == NotForSpace::NoCause {
        let advice = ctl("pack --wait", "frees space now; or enlarge the disk of that node");
        return ("a learner starts a pack only when its disk is full".to_owned(), advice);
    }
    let why = format!(
        "removes the garbage, and with it the history. To let the cluster do that by itself, run \
         `packmaster ctl config set {PACK_ON_LOW_SPACE} on`"
    );
    (format!("the setting {PACK_ON_LOW_SPACE} is off"), ctl("pack --wait", why))
}

/// None if the next attempt may well succeed.
fn describe_failed_packs(state: &State) -> Option<(String, NextStep)> {
    let failures = FailedPacks::of(state).count;
    (failures >= PACK_FAILURES_BEFORE_WARNING).then(|| {
        let advice =
            ctl("history", "shows why; fix that cause, and run `packmaster ctl pack --wait`");
        (format!("the last {failures} packs have failed"), advice)
    })
}

pub(super) fn find_outdated_files_in_the_way(facts: &Facts<'_>) -> Vec<Finding> {
    let finding = |(member, beat): (&Member, &Beat)| {
        beat.pack_space.filter(|space| space.keeps_outdated_file)?;
        let text = format!(
            "{} has no space for both the packed file and its outdated file. It does not remove the outdated file, \
             which may have transactions that no other node has.",
            member.name
        );
        let at = NodeLocation::new(facts.view, member);
        let why = "then fetches the packed file. /var/tmp must be on another file system";
        let why = format!("{why}, with {} free", bytes(beat.file_bytes));
        let advice = match at.quoted_pod() {
            Some(_) => at.check_space(
                "needs a larger volume: see \"Grow the volumes\" in guides/kubernetes.md",
            ),
            None => at.run(at.move_data_file_command(beat.written_seq), why),
        };
        Some(Finding::new(text, advice).about(&member.name))
    };
    facts.view.fresh_beats().filter_map(finding).collect()
}

/// No node has an older file that `keep.generations` or `keep.age` would keep.
pub(super) fn find_short_history(facts: &Facts<'_>) -> Vec<Finding> {
    let Some(oldest) = oldest_state_if_history_is_short(facts.view) else { return Vec::new() };
    let has_archive = facts.view.state.setting(ARCHIVE_URL).is_some();
    let text = format!(
        "Undo and restore reach back only to seq {}, from the pack that ended at {}. The older files are gone, \
         although keep.generations or keep.age would keep them.{}",
        oldest.cut_seq,
        rfc3339_whole_seconds(oldest.since_wall_us),
        if has_archive { " The archive may have earlier states." } else { "" }
    );
    vec![Finding::new(text, Advice::ListGenerations.step())]
}

/// Files that a member or the archive needed, for a day after their removal. `data` has those of restores.
pub(super) fn find_removed_needed_files(facts: &Facts<'_>) -> Vec<Finding> {
    let finding = |(member, beat): (&Member, &Beat)| {
        let file = beat.report().released_files.iter().rfind(|file| {
            let age_ms = facts.view.now_wall_us.saturating_sub(file.wall_us) / 1000;
            age_ms < DAY_MS
                && matches!(file.class(), RetentionClass::Member | RetentionClass::Archive)
        })?;
        let text = format!(
            "{} was short of disk space, and has removed generation {}. It was kept {}.",
            member.name,
            file.generation,
            why_was_kept_text(file.class())
        );
        let advice = ctl("generations", "lists the files that were removed");
        Some(Finding::new(text, advice).about(&member.name).omit_from_summary())
    };
    facts.view.fresh_beats().filter_map(finding).collect()
}

/// What else is known about the node's sizes, as sentences that begin with a space.
fn sizes_text(beat: &Beat) -> String {
    let is_unmarked = disk_space::reported_sizes(beat).is_some_and(|space| space.mark.is_none());
    let doubt = if is_unmarked { " Its unreachable objects are not counted yet." } else { "" };
    format!("{doubt}{}", disk_growth_text(beat))
}

/// The growth per day and the time that is left.
fn disk_growth_text(beat: &Beat) -> String {
    let Some(space) = beat.pack_space else { return String::new() };
    if space.growth_bytes_per_day == 0 {
        return " No growth has been measured.".to_owned();
    }
    let time_for = |left_bytes: u64| {
        let ms =
            u128::from(left_bytes) * u128::from(DAY_MS) / u128::from(space.growth_bytes_per_day);
        format_time_left(u64::try_from(ms).unwrap_or(u64::MAX))
    };
    let growth = format!(" Disk use grows by {} per day.", bytes(space.growth_bytes_per_day));
    if commit_space::is_disk_full(beat) {
        return growth;
    }
    let room_bytes = disk_space::room_bytes(beat);
    let fits = match room_bytes.checked_sub(disk_space::needed_for_pack_on_node(beat)) {
        // Live data takes its own space, and 1.25 times as much for a pack.
        Some(spare_bytes) if space.is_outgrown => {
            format!("a pack fits for about {}, and ", time_for(spare_bytes / 9 * 4))
        }
        Some(spare_bytes) => format!("a pack fits for about {}, and ", time_for(spare_bytes)),
        None => String::new(),
    };
    let time_left = time_for(room_bytes);
    format!(
        "{growth} At that rate, {fits}the time left until the disk is full is about {time_left}."
    )
}

fn format_time_left(ms: u64) -> String {
    if ms >= 2 * DAY_MS { format!("{} days", ms / DAY_MS) } else { format_ms_whole(ms.max(1000)) }
}

#[cfg(test)]
mod tests;
