//! Which generations each node has on its disk, and why.

use std::collections::BTreeMap;

use packmaster_proto::control::{Beat, OldFile, ReleasedFile, RetentionClass};
use serde::{Deserialize, Serialize};

use super::new_files::{NewFileRow, new_file_rows};
use super::past::{pre_restore_files_to_keep, trusted_time_for_file_ages_us};
use crate::admin::status::backups::newest_archive_report;
use crate::admin::status::maintenance::rfc3339_whole_seconds;
use crate::admin::view::{ClusterView, LastBeat};
use crate::admin::{rfc3339, to_hex};
use crate::control::{ARCHIVE_URL, GenerationRecord, Member, Settings};
use crate::delays::KEPT_FOR_READER_MS;
use crate::policy::keep::{
    KeepReason, MemberGeneration, OldGenerationSize, RetentionInputs, why_kept,
    why_released_file_was_kept_text,
};
use crate::shelf;

/// `ctl generations --output json`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct GenerationListing {
    /// Version of this layout: 1.
    pub version: u32,
    /// The cluster's name.
    pub cluster: String,
    /// The files of each member.
    pub nodes: Vec<NodeGenerations>,
    /// Members that do not have the current generation, or were not seen yet. Only those are listed for which
    /// an answering node keeps a file.
    pub held_back_by: Vec<String>,
    /// The files that are to follow the current ones, as the answering nodes have last found them.
    pub new_files: Vec<NewFileRow>,
}

/// The data files on the disk of one node, in the output of `ctl generations`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct NodeGenerations {
    /// The member's name.
    pub name: String,
    /// False if the node does not answer. Then this is what it last reported.
    pub answering: bool,
    /// Oldest first. The last one is in use.
    pub generations: Vec<GenerationFile>,
    /// The last files that the node has removed for lack of disk space since its start, oldest first.
    #[serde(default)]
    #[serde(rename = "released")]
    pub deleted_for_space: Vec<ReleasedGeneration>,
}

/// A file that a node would have kept, but has removed because its disk was short of space.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct ReleasedGeneration {
    /// The generation.
    pub number: u64,
    /// Length of the file.
    pub bytes: u64,
    /// When it was removed, in RFC 3339.
    #[serde(rename = "at")]
    pub deleted_at: Option<String>,
    /// What it was kept for: `settings` (by number or age), `member` (also for a backup or a replica),
    /// `archive` or `restore`.
    #[serde(rename = "kept_for")]
    pub retention_class: String,
    /// The same for people.
    #[serde(rename = "why")]
    pub why_it_was_kept: String,
}

/// The data file of one generation on a node's disk, and why it is there.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct GenerationFile {
    /// The generation; each pack makes the next one.
    pub number: u64,
    /// The base hash, as 40 hex digits; `null` if the cluster no longer remembers this generation.
    pub base_hash: Option<String>,
    /// The transaction up to which the base has the objects.
    pub cut_seq: Option<u64>,
    /// When the generation became current, in RFC 3339.
    pub since: Option<String>,
    /// Length of the file.
    pub bytes: u64,
    /// `current`, the reason why it is kept, or `about to be removed`.
    pub why: String,
}

/// What the answering nodes keep for members that are behind.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct RetainedFiles {
    /// The members that are behind.
    pub by: Vec<String>,
    /// The number of retained generations, on the node that keeps the most.
    pub generations: u64,
    /// Total length of those files.
    pub bytes: u64,
}

/// For `ctl generations`. Nodes that do not answer are shown as they last reported.
pub(crate) fn generation_listing(view: &ClusterView) -> GenerationListing {
    let node = |member: &Member| {
        let beat = view.beat(member.id);
        let released_files = beat.into_iter().flat_map(|beat| &beat.report().released_files);
        NodeGenerations {
            name: member.name.clone(),
            answering: view.fresh_beat(member.id).is_some(),
            generations: beat.map_or(Vec::new(), |beat| files_of_node(view, member, beat)),
            deleted_for_space: released_files.map(released_generation_row).collect(),
        }
    };
    GenerationListing {
        version: 1,
        cluster: view.cluster.clone(),
        nodes: view.state.data_members().map(node).collect(),
        held_back_by: members_needing_old_files(view),
        new_files: new_file_rows(view),
    }
}

fn released_generation_row(file: &ReleasedFile) -> ReleasedGeneration {
    let kept_for = match file.class() {
        RetentionClass::Spare if file.was_for_reader => "member",
        RetentionClass::Spare => "settings",
        RetentionClass::Member => "member",
        RetentionClass::Archive => "archive",
        RetentionClass::Restore => "restore",
    };
    ReleasedGeneration {
        number: file.generation,
        bytes: file.bytes,
        deleted_at: rfc3339(file.wall_us),
        retention_class: kept_for.to_owned(),
        why_it_was_kept: why_released_file_was_kept_text(file).to_owned(),
    }
}

/// The generations that are kept only because a member is behind; `None` if there are none.
pub(crate) fn files_kept_for_lagging_members(view: &ClusterView) -> Option<RetainedFiles> {
    let needed = |member: &Member| {
        let beat = view.fresh_beat(member.id)?;
        let free = keep_reasons(view, beat, &[]);
        let held = keep_reasons(view, beat, &other_members_generations(view, member));
        let only_needed = old_generation_sizes(beat).into_iter().zip(held.iter().zip(free));
        let bytes: Vec<u64> = only_needed
            .filter(|(_, (held, free))| held.is_some() && free.is_none())
            .map(|(file, _)| file.bytes)
            .collect();
        Some((bytes.iter().sum::<u64>(), bytes.len() as u64))
    };
    let by = members_needing_old_files(view);
    let (bytes, generations) = view.state.data_members().filter_map(needed).max()?;
    (generations > 0 && !by.is_empty()).then_some(RetainedFiles { by, generations, bytes })
}

/// The members for which an answering node keeps a file.
fn members_needing_old_files(view: &ClusterView) -> Vec<String> {
    let reasons = |member: &Member| {
        let beat = view.fresh_beat(member.id)?;
        Some(keep_reasons(view, beat, &other_members_generations(view, member)))
    };
    let reasons: Vec<KeepReason> =
        view.state.data_members().filter_map(reasons).flatten().flatten().collect();
    let is_named = |name: &String| {
        reasons.iter().any(|why| matches!(why, KeepReason::Needed(by) if by.contains(name)))
    };
    view.state.data_members().map(|member| member.name.clone()).filter(is_named).collect()
}

fn current_generation_of(view: &ClusterView, member: &Member) -> Option<u64> {
    view.beat(member.id)?.position.as_ref().map(|position| position.generation)
}

fn other_members_generations(view: &ClusterView, member: &Member) -> Vec<MemberGeneration> {
    let other = |other: &Member| MemberGeneration {
        name: other.name.clone(),
        generation: current_generation_of(view, other),
        is_reachable: view.fresh_beat(other.id).is_some(),
    };
    let has_archive = view.state.setting(ARCHIVE_URL).is_some();
    let archive = has_archive.then(|| MemberGeneration::for_archive(newest_archive_report(view)));
    view.state
        .data_members()
        .filter(|other| other.id != member.id)
        .map(other)
        .chain(archive)
        .collect()
}

/// The older generations of a node. One that has joined has two files of generation 1: the cluster's, and the empty
/// one with which it began.
fn old_generation_sizes(beat: &Beat) -> Vec<OldGenerationSize> {
    let generations =
        beat.report().old_files.chunk_by(|one, next| one.generation == next.generation);
    let size = |files: &[OldFile]| OldGenerationSize {
        generation: files[0].generation,
        bytes: files.iter().map(|file| file.bytes).sum(),
        is_read: files[0].is_read,
    };
    generations.map(size).collect()
}

/// The oldest generation up to which the nodes have all files, if the one before it would be kept by number or age.
pub(in crate::admin) fn oldest_state_if_history_is_short(
    view: &ClusterView,
) -> Option<&GenerationRecord> {
    let all = Vec::from_iter(view.state.generations());
    let (_, older) = all.split_last()?;
    let blank_bytes = shelf::blank_file_bytes().len() as u64;
    let is_on_a_disk = |number: u64| {
        view.heard.values().any(|LastBeat { beat, .. }| {
            let mut old_files = beat.report().old_files.iter();
            beat.position.as_ref().is_some_and(|it| it.generation == number && !beat.blank)
                || old_files.any(|file| file.generation == number && file.bytes > blank_bytes)
        })
    };
    let gone = older.iter().rposition(|record| !is_on_a_disk(record.number.0))?;
    let size = |it: &&GenerationRecord| OldGenerationSize {
        generation: it.number.0,
        bytes: 0,
        is_read: false,
    };
    let sizes = Vec::from_iter(older[gone..].iter().map(size));
    let why = why_files_are_kept(view, view.fresh_beat(view.serving_master()?)?, &sizes, &[]);
    matches!(why[0], Some(KeepReason::Number | KeepReason::Age)).then(|| all[gone + 1])
}

fn keep_reasons(
    view: &ClusterView,
    beat: &Beat,
    members: &[MemberGeneration],
) -> Vec<Option<KeepReason>> {
    why_files_are_kept(view, beat, &old_generation_sizes(beat), members)
}

fn why_files_are_kept(
    view: &ClusterView,
    beat: &Beat,
    files: &[OldGenerationSize],
    members: &[MemberGeneration],
) -> Vec<Option<KeepReason>> {
    let since: BTreeMap<u64, u64> =
        view.state.generations().map(|record| (record.number.0, record.since_wall_us)).collect();
    let rules = RetentionInputs {
        settings: &Settings::of(&view.state),
        keep_count_from_config: beat.report().keep_generations,
        members,
        generation_start_wall_us: &since,
        now_wall_us: view.now_wall_us,
        wall_us_for_ages: trusted_time_for_file_ages_us(view, beat),
        pre_restore_files: &pre_restore_files_to_keep(view, beat),
        disputed_generation: beat
            .report()
            .discarded_base
            .filter(|base| base.is_disputed)
            .map(|base| base.generation),
    };
    why_kept(files, &rules)
}

fn files_of_node(view: &ClusterView, member: &Member, beat: &Beat) -> Vec<GenerationFile> {
    let reasons = keep_reasons(view, beat, &other_members_generations(view, member));
    let mut files = Vec::new();
    for (file, reason) in old_generation_sizes(beat).into_iter().zip(reasons) {
        let why = reason.map_or("about to be removed".to_owned(), keep_reason_text);
        files.push(generation_file(view, file.generation, file.bytes, why));
    }
    if let Some(position) = &beat.position {
        let why = "current".to_owned();
        files.push(generation_file(view, position.generation, beat.file_bytes, why));
    }
    files
}

fn keep_reason_text(why: KeepReason) -> String {
    match why {
        KeepReason::Needed(names) => format!("needed by {}", names.join(", ")),
        KeepReason::Read => {
            let minutes = KEPT_FOR_READER_MS / 60_000;
            format!("read by a backup or a replica in the last {minutes} minutes")
        }
        KeepReason::AfterRead => "a backup or a replica has read an older generation".to_owned(),
        KeepReason::Number => "by number (keep.generations)".to_owned(),
        KeepReason::Age => "by age (keep.age)".to_owned(),
        KeepReason::Clock => "by age (keep.age), until the clock's time is confirmed".to_owned(),
        KeepReason::Restore { until_wall_us } => {
            let until = rfc3339_whole_seconds(until_wall_us);
            format!("to undo a restore, until {until} or `ctl restore --release`")
        }
    }
}

fn generation_file(view: &ClusterView, number: u64, bytes: u64, why: String) -> GenerationFile {
    let record = view.state.generation_record(crate::types::Generation(number));
    GenerationFile {
        number,
        base_hash: record.map(|record| to_hex(&record.base_hash.0)),
        cut_seq: record.map(|record| record.cut_seq.0),
        since: record.and_then(|record| rfc3339(record.since_wall_us)),
        bytes,
        why,
    }
}

#[cfg(test)]
mod tests {
    use packmaster_proto::control::{GenerationRecord, Member, NodeReport};
    use packmaster_proto::replication::Position;

    use super::*;
    use crate::admin::view::LastBeat;
    use crate::types::NodeId;

    /// Three nodes in generation 3, each with the files of generations 1 and 2.
    fn view() -> ClusterView {
        let mut view = ClusterView { own: NodeId(1), silence_ms: 500, ..Default::default() };
        let old = |generation| OldFile { generation, bytes: 100 * generation, is_read: false };
        for id in 1..=3 {
            let position = Position { generation: 3, ..Default::default() };
            let beat = Beat {
                position: Some(position),
                file_bytes: 300,
                report: Some(Box::new(NodeReport {
                    old_files: vec![old(1), old(2)],
                    keep_generations: 1,
                    ..Default::default()
                })),
                ..Default::default()
            };
            view.heard.insert(NodeId(id), LastBeat { beat, age_ms: 5 });
            let name = format!("n{id}");
            view.sketch().members.push(Member { id, name, ..Default::default() });
            let record = GenerationRecord { number: id, cut_seq: 10 * id, ..Default::default() };
            view.sketch().generations.push(record);
        }
        view
    }

    #[test]
    fn each_node_lists_its_generations_and_the_reasons() {
        let listing = generation_listing(&view());
        let of = &listing.nodes[1].generations;
        let why: Vec<&str> = of.iter().map(|kept| kept.why.as_str()).collect();
        assert_eq!(why, ["about to be removed", "by number (keep.generations)", "current"]);
        assert_eq!((of[1].number, of[1].bytes, of[1].cut_seq), (2, 200, Some(20)));
        assert!(
            listing.held_back_by.is_empty() && files_kept_for_lagging_members(&view()).is_none()
        );
    }

    #[test]
    fn the_empty_first_file_of_a_joined_node_is_not_a_second_generation() {
        let mut view = view();
        let report = view.heard.get_mut(&NodeId(2)).unwrap().beat.report.as_mut().unwrap();
        report.old_files.insert(0, OldFile { generation: 1, bytes: 7, is_read: false });
        let listing = generation_listing(&view);
        let files = listing.nodes[1].generations.iter().map(|file| (file.number, file.bytes));
        assert_eq!(Vec::from_iter(files), [(1, 107), (2, 200), (3, 300)]);
    }

    #[test]
    fn a_reader_is_the_reason_only_on_its_node_and_is_no_member_that_lags() {
        let mut view = view();
        let report = view.heard.get_mut(&NodeId(2)).unwrap().beat.report.as_mut().unwrap();
        report.old_files[0].is_read = true;
        report.released_files.push(ReleasedFile { was_for_reader: true, ..Default::default() });
        let listing = generation_listing(&view);
        let why = |node: usize| listing.nodes[node].generations[0].why.as_str();
        assert_eq!(why(0), "about to be removed");
        assert_eq!(why(1), "read by a backup or a replica in the last 10 minutes");
        assert!(listing.nodes[1].deleted_for_space[0].why_it_was_kept.starts_with("for a backup"));
        assert!(listing.held_back_by.is_empty() && files_kept_for_lagging_members(&view).is_none());
    }

    #[test]
    fn members_that_are_behind_are_named() {
        let mut late = view();
        let beat = &mut late.heard.get_mut(&NodeId(3)).unwrap().beat;
        beat.position.as_mut().unwrap().generation = 1;
        let listing = generation_listing(&late);
        assert_eq!(listing.nodes[0].generations[0].why, "needed by n3");
        assert_eq!(listing.held_back_by, ["n3"]);
        // One of the two would be kept anyway.
        let by = vec!["n3".to_owned()];
        assert_eq!(
            files_kept_for_lagging_members(&late),
            Some(RetainedFiles { by, generations: 1, bytes: 100 })
        );
        late.heard.remove(&NodeId(3));
        assert_eq!(generation_listing(&late).nodes[2].generations, []);
        assert_eq!(
            files_kept_for_lagging_members(&late).unwrap().by,
            ["n3"],
            "never heard of: it may need everything"
        );
    }

    #[test]
    fn the_list_and_the_status_agree_on_what_is_kept_for_a_dead_member() {
        let mut view = view();
        view.heard.remove(&NodeId(3));
        view.sketch().settings.insert("keep.bytes".into(), "250".into());
        let listing = generation_listing(&view);
        let why: Vec<&str> =
            listing.nodes[0].generations.iter().map(|kept| kept.why.as_str()).collect();
        assert_eq!(why, ["about to be removed", "needed by n3", "current"]);
        assert_eq!(files_kept_for_lagging_members(&view), None, "that file would be kept anyway");
        view.sketch().settings.insert("keep.bytes".into(), "1".into());
        assert!(
            generation_listing(&view).held_back_by.is_empty()
                && files_kept_for_lagging_members(&view).is_none()
        );
    }
}
