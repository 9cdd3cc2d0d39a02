//! Disk space that is low, where the cluster cannot make room by itself.

use packmaster_proto::control::{Beat, Member, RetentionClass};

use super::{Facts, Finding};
use crate::admin::advice::{Advice, NodeLocation};
use crate::admin::render::{bytes, format_ms_whole};
use crate::admin::view::ClusterView;
use crate::control::settings::packs_on_low_space;
use crate::control::{DecisionKind, LOW_SPACE_LEVEL, PACK_ON_LOW_SPACE};
use crate::policy::commit_space;
use crate::policy::disk_space::{self, SpaceShortage};
use crate::policy::keep::why_was_kept_text;
use crate::policy::low_space::consecutive_failed_packs;
use crate::types::NodeId;

const DAY_MS: u64 = 86_400_000;
/// One failure may have been bad luck, and the next attempt follows within seconds.
const PACK_FAILURES_BEFORE_WARNING: usize = 2;

/// How much space a node lacks for a pack. None also while its numbers do not tell.
pub(in crate::admin) fn shortage(view: &ClusterView, member: &Member) -> Option<SpaceShortage> {
    let id = NodeId(member.id);
    let beat = view.fresh_beat(id)?;
    let is_reported = (beat.free_bytes, beat.file_bytes) != (0, 0);
    // A pack in progress has already taken its space.
    let is_measuring =
        beat.pack.is_some() || beat.pack_space.is_some_and(|space| space.is_measuring);
    if !is_reported || is_measuring || view.is_witness(id) {
        return None;
    }
    disk_space::check(beat).err()
}

pub(super) fn find_no_space_for_pack(facts: &Facts<'_>) -> Vec<Finding> {
    let finding = |(member, beat): (&Member, &Beat)| {
        let why = shortage(facts.view, member)?.to_string();
        let text = format!("No pack fits: {} {why}.{}", member.name, disk_growth_text(beat));
        let advice = Advice::FreeSpaceToPack { at: NodeLocation::new(facts.view, member), why };
        Some(Finding::new(text, advice).about(&member.name))
    };
    facts.view.fresh_beats().filter_map(finding).collect()
}

pub(super) fn find_outgrown_disks(facts: &Facts<'_>) -> Vec<Finding> {
    let finding = |(member, beat): (&Member, &Beat)| {
        if !beat.pack_space?.is_outgrown || shortage(facts.view, member).is_some() {
            return None;
        }
        let live_bytes = beat.file_bytes.saturating_sub(beat.garbage_bytes);
        let text = format!(
            "Disk space is low on {}, and a pack would not free enough: {} are left, and {} of its file are live.{}",
            member.name,
            bytes(disk_space::room_bytes(beat)),
            bytes(live_bytes),
            disk_growth_text(beat)
        );
        let why = "needs more disk space: enlarge its disk, or remove other files from it. Or delete objects from the \
            database while a pack still fits, and run `packmaster ctl pack --wait`";
        let at = NodeLocation::new(facts.view, member);
        let advice = Advice::FreeSpaceToPack { at, why: why.to_owned() };
        Some(Finding::new(text, advice).about(&member.name))
    };
    facts.view.fresh_beats().filter_map(finding).collect()
}

/// A pack would help and fits, but does not begin by itself. The node with the least room stands for all.
pub(super) fn find_due_pack_not_starting(facts: &Facts<'_>) -> Vec<Finding> {
    let view = facts.view;
    let is_due = |(_, beat): &(&Member, &Beat)| {
        beat.pack_space.is_some_and(|space| space.is_pack_due) && disk_space::check(beat).is_ok()
    };
    let due = Vec::from_iter(view.fresh_beats().filter(is_due));
    let fullest = due.iter().min_by_key(|(_, beat)| disk_space::room_bytes(beat));
    let Some((member, beat)) = fullest else { return Vec::new() };
    let is_voter_due = due.iter().any(|(member, _)| view.voters().contains(&NodeId(member.id)));
    let Some((obstacle, advice)) = obstacle(view, is_voter_due) else { return Vec::new() };
    let text = format!(
        "Disk space is low on {}, and a pack would free about {}, but {obstacle}.{}",
        member.name,
        bytes(beat.garbage_bytes),
        disk_growth_text(beat)
    );
    vec![Finding::new(text, advice).about(&member.name)]
}

/// Why a pack that is due does not begin, and the advice. None if it runs or is about to begin.
fn obstacle(view: &ClusterView, is_voter_due: bool) -> Option<(String, String)> {
    const PACK: &str = "packmaster ctl pack --wait";
    let state = &view.state;
    if state.paused {
        let advice = "packmaster ctl resume  # a pack needs an election to finish";
        return Some(("the cluster is paused".to_owned(), advice.to_owned()));
    }
    if state.pack.is_some() {
        return None;
    }
    if !packs_on_low_space(&state.settings, state.packs_on_low_space_by_default) {
        let knows_setting = |member: &Member| {
            view.beat(NodeId(member.id)).is_some_and(|beat| beat.command_level >= LOW_SPACE_LEVEL)
        };
        let are_upgraded = state.members.iter().all(knows_setting);
        let when = if are_upgraded { "" } else { " once all members are upgraded" };
        let advice = format!(
            "{PACK}  # removes the garbage, and with it the history. To let the cluster do that by itself, run \
             `packmaster ctl config set {PACK_ON_LOW_SPACE} on`{when}"
        );
        return Some((format!("the setting {PACK_ON_LOW_SPACE} is off"), advice));
    }
    if !is_voter_due {
        let advice = format!("{PACK}  # frees space now; or enlarge the disk of that node");
        return Some(("only the disks of voters start a pack".to_owned(), advice));
    }
    let failures =
        consecutive_failed_packs(state.history.iter().map(|entry| DecisionKind::of(&entry.what)));
    (failures >= PACK_FAILURES_BEFORE_WARNING).then(|| {
        let advice =
            format!("packmaster ctl history  # shows why; fix that cause, and run `{PACK}`");
        (format!("the last {failures} packs have failed"), advice)
    })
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
        let advice = "packmaster ctl generations  # lists the files that were removed";
        Some(Finding::new(text, advice).about(&member.name).omit_from_summary())
    };
    facts.view.fresh_beats().filter_map(finding).collect()
}

/// The growth per day and the time that is left, as sentences that begin with a space.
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
mod tests {
    use packmaster_proto::control::{Decision, SpaceReport};

    use super::*;
    use crate::admin::status::status;
    use crate::admin::view::LastBeat;

    const MIB: u64 = 1 << 20;
    const DUE: SpaceReport = SpaceReport {
        is_pack_due: true,
        is_outgrown: false,
        is_measuring: false,
        growth_bytes_per_day: MIB,
        file_bytes_max: 0,
    };

    /// One voter with a file of 100 MiB, of which 20 MiB are live.
    fn view(free_mib: u64, space: SpaceReport) -> ClusterView {
        let beat = Beat {
            file_bytes: 100 * MIB,
            garbage_bytes: 80 * MIB,
            free_bytes: free_mib * MIB,
            pack_space: Some(space),
            ..Beat::default()
        };
        let mut view = ClusterView { own: NodeId(1), ..ClusterView::default() };
        view.heard.insert(NodeId(1), LastBeat { beat, age_ms: 0 });
        let role = "voter".to_owned();
        view.state.members.push(Member { id: 1, name: "n1".into(), role, ..Member::default() });
        view.state.packs_on_low_space_by_default = true;
        view
    }

    fn codes(view: &ClusterView) -> Vec<String> {
        let codes = status(view).problems.into_iter().map(|problem| problem.code);
        let of_space = ["no_space_for_pack", "disk_too_small", "pack_needed"];
        codes.filter(|code| of_space.contains(&code.as_str())).collect()
    }

    #[test]
    fn a_pack_that_is_due_is_a_problem_only_if_it_does_not_begin() {
        assert!(codes(&view(50, DUE)).is_empty());
        let changes: [fn(&mut ClusterView); 4] = [
            |view| view.state.paused = true,
            |view| view.state.packs_on_low_space_by_default = false,
            |view| view.state.members[0].role = "learner".into(),
            |view| {
                let what = DecisionKind::PackCancel.name().to_owned();
                view.state.history = vec![Decision { what, ..Decision::default() }; 2];
            },
        ];
        for change in changes {
            let mut view = view(50, DUE);
            change(&mut view);
            assert_eq!(codes(&view), ["pack_needed"]);
        }
    }

    #[test]
    fn no_pack_is_said_to_fit_or_not_before_the_garbage_is_measured() {
        let measuring = SpaceReport { is_measuring: true, ..SpaceReport::default() };
        assert!(codes(&view(20, measuring)).is_empty());
        assert_eq!(codes(&view(20, DUE)), ["no_space_for_pack"]);
    }

    #[test]
    fn an_outgrown_disk_is_reported_with_the_growth_and_the_time_left() {
        let view = view(59, SpaceReport { is_pack_due: false, is_outgrown: true, ..DUE });
        assert_eq!(codes(&view), ["disk_too_small"]);
        assert_eq!(
            disk_growth_text(&view.heard[&NodeId(1)].beat),
            " Disk use grows by 1.0 MiB per day. At that rate, a pack fits for about 8 days, and the time left until \
             the disk is full is about 59 days."
        );
    }
}
