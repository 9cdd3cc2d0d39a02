//! Which files of older generations a node keeps, and why.
//!
//! A member with an older generation needs that generation and all later ones: it fetches from them what its own file
//! lacks, and then builds. These files stay, and so do others by number and by age, newest first, as long as all kept
//! files fit into the allowed space. The first file that does not fit is removed with all older ones, since a member
//! that needs an older one would need this one as well. Such a member fetches the packed file instead.
//!
//! Only one file can exceed the space: the newest, while a member that answers is still in its generation. That member
//! is usually about to follow, and need not fetch the whole database because it is a little slower than the others.
//!
//! A generation that a backup or a replica has recently read on this node stays in the same way, but never exceeds the
//! space. So do all later ones, through which a replica follows the packs.
//!
//! The files with the state before a recent restore stay beside all these (`way_back`). So do the two that an
//! administrator needs to judge a disputed base: its source, and the elected file.
//!
//! When the disk is short of space, kept files are *released* by class, and the oldest of a class first: those that
//! nobody uses at present, then those that members need or tools read, and last those for the archive and from before
//! a restore. A member or a tool can fetch the packed file instead, but nothing replaces the last two.
//!
//! The node that removes files uses these rules, and so do `ctl generations` and the status, which show the reasons.

use std::collections::BTreeMap;

use packmaster_proto::control::{ArchiveReport, ReleasedFile, RetentionClass};

use super::way_back::PreRestoreFiles;
use crate::control::Settings;

/// A file of an older generation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OldGenerationSize {
    pub generation: u64,
    pub bytes: u64,
    /// A backup or a replica has recently read it on this node.
    pub is_read: bool,
}

/// Another member that has data.
pub struct MemberGeneration {
    pub name: String,
    /// The generation that the member last reported; None if it was not seen since this node started.
    pub generation: Option<u64>,
    pub is_reachable: bool,
}

impl MemberGeneration {
    /// The archive as a pseudo-member: it needs old files like a member that does not answer.
    pub fn for_archive(report: Option<&ArchiveReport>) -> MemberGeneration {
        let generation = report.map(|report| report.generation);
        MemberGeneration { name: "the archive".into(), generation, is_reachable: false }
    }
}

/// What decides which files a node keeps. Times are in microseconds since 1970.
pub struct RetentionInputs<'a> {
    pub settings: &'a Settings,
    /// From this node's configuration.
    pub keep_count_from_config: u64,
    pub members: &'a [MemberGeneration],
    pub generation_start_wall_us: &'a BTreeMap<u64, u64>,
    pub now_wall_us: u64,
    /// Ages are measured up to this time, which is earlier than the present while the clock is suspect.
    pub wall_us_for_ages: u64,
    pub pre_restore_files: &'a [PreRestoreFiles],
    /// The generation for which this node has built and kept another base than the elected one.
    pub disputed_generation: Option<u64>,
}

/// Why a file of an older generation is kept.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum KeepReason {
    /// These members do not have the current generation yet.
    Needed(Vec<String>),
    /// A backup or a replica has recently read the file.
    Read,
    /// A backup or a replica has recently read an older file.
    AfterRead,
    /// Because of `keep.generations` or the configuration's `keep_count_from_config`.
    Number,
    /// Because of `keep.age`.
    Age,
    /// The file would be too old for `keep.age`, but the clock cannot be trusted.
    Clock,
    /// The file is needed to undo a restore.
    Restore { until_wall_us: u64 },
}

/// The reason why each file is kept, in the given order; None if it can be removed.
pub fn why_kept(
    files: &[OldGenerationSize],
    rules: &RetentionInputs<'_>,
) -> Vec<Option<KeepReason>> {
    let mut newest_first: Vec<usize> = (0..files.len()).collect();
    newest_first.sort_by_key(|nth| std::cmp::Reverse(files[*nth].generation));
    let mut why = vec![None; files.len()];
    let mut generations = 0;
    let mut bytes = 0u64;
    let mut last = None;
    let mut is_full = false;
    let oldest_read = files.iter().filter(|file| file.is_read).map(|file| file.generation).min();
    for nth in newest_first {
        let file = &files[nth];
        if last != Some(file.generation) {
            generations += 1;
            last = Some(file.generation);
        }
        let bytes_if_kept = bytes.saturating_add(file.bytes);
        is_full |= rules.settings.keep_bytes != 0 && bytes_if_kept > rules.settings.keep_bytes;
        let needs = |member: &&MemberGeneration| {
            if !is_full {
                return member.generation.is_none_or(|of| of <= file.generation);
            }
            generations == 1 && member.is_reachable && member.generation == Some(file.generation)
        };
        let needed_by: Vec<String> =
            rules.members.iter().filter(needs).map(|member| member.name.clone()).collect();
        let is_young_at = |wall_us| rules.is_within_keep_age(file.generation, wall_us);
        why[nth] = match () {
            () if !needed_by.is_empty() => Some(KeepReason::Needed(needed_by)),
            () if is_full => None,
            () if file.is_read => Some(KeepReason::Read),
            () if generations <= rules.generations_to_keep() => Some(KeepReason::Number),
            () if is_young_at(rules.now_wall_us) => Some(KeepReason::Age),
            () if is_young_at(rules.wall_us_for_ages) => Some(KeepReason::Clock),
            () if oldest_read.is_some_and(|read| read < file.generation) => {
                Some(KeepReason::AfterRead)
            }
            () => None,
        };
        if why[nth].is_some() {
            bytes = bytes_if_kept;
        }
        if rules
            .disputed_generation
            .is_some_and(|of| of == file.generation || of == file.generation + 1)
        {
            why[nth] = Some(KeepReason::Needed(vec!["the disputed file".into()]));
        }
        let way_back =
            rules.pre_restore_files.iter().rfind(|way| way.generations.contains(&file.generation));
        if let Some(way) = way_back
            && !matches!(why[nth], Some(KeepReason::Needed(_)))
        {
            why[nth] = Some(KeepReason::Restore { until_wall_us: way.keep_until_wall_us });
        }
    }
    why
}

/// The class of a file that is kept for the reason `why`. `archive` is None if the cluster has no archive.
pub fn retention_class_of(
    generation: u64,
    why: Option<&KeepReason>,
    archive: Option<&MemberGeneration>,
    ways_back: &[PreRestoreFiles],
) -> RetentionClass {
    let is_unarchived =
        archive.is_some_and(|archive| archive.generation.is_none_or(|of| of <= generation));
    if ways_back.iter().any(|way| way.generations.contains(&generation)) {
        RetentionClass::Restore
    } else if why == Some(&KeepReason::Read) {
        RetentionClass::Member
    } else if !matches!(why, Some(KeepReason::Needed(_))) {
        RetentionClass::Spare
    } else if is_unarchived {
        RetentionClass::Archive
    } else {
        RetentionClass::Member
    }
}

/// Why a released file had been kept, and what its removal means.
pub fn why_was_kept_text(class: RetentionClass) -> &'static str {
    match class {
        RetentionClass::Spare => "by number or age",
        RetentionClass::Member => "for a member, which must now fetch the packed file",
        RetentionClass::Archive => {
            "for the archive, which gets a gap unless another node has the file"
        }
        RetentionClass::Restore => "to undo a restore",
    }
}

/// The same for a file that a node has reported as released.
pub fn why_released_file_was_kept_text(file: &ReleasedFile) -> &'static str {
    if file.was_for_reader {
        "for a backup or a replica, which must copy the packed file if it has not finished"
    } else {
        why_was_kept_text(file.class())
    }
}

impl RetentionInputs<'_> {
    fn generations_to_keep(&self) -> u64 {
        self.settings.keep_generations.unwrap_or(self.keep_count_from_config)
    }

    /// Whether the generation was replaced less than `keep.age` before this time.
    fn is_within_keep_age(&self, generation: u64, wall_us: u64) -> bool {
        let replaced = self.generation_start_wall_us.range(generation + 1..).next();
        replaced
            .is_some_and(|(_, since)| wall_us.saturating_sub(*since) < self.settings.keep_age_us)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const DAY_US: u64 = 86_400_000_000;

    /// Generations 1 to 5, where generation n became current on day n, with 10 bytes each. It is day 6.
    fn kept(
        settings: &[(&str, &str)],
        members: &[(&str, Option<u64>, bool)],
    ) -> Vec<Option<KeepReason>> {
        kept_after_reads(settings, members, &[])
    }

    fn kept_after_reads(
        settings: &[(&str, &str)],
        members: &[(&str, Option<u64>, bool)],
        read_generations: &[u64],
    ) -> Vec<Option<KeepReason>> {
        let texts = settings.iter().map(|(name, text)| (name.to_string(), text.to_string()));
        let settings = Settings::from_texts(&texts.collect());
        let other = |&(name, generation, is_reachable): &(&str, _, _)| MemberGeneration {
            name: name.to_owned(),
            generation,
            is_reachable,
        };
        let members: Vec<_> = members.iter().map(other).collect();
        let rules = RetentionInputs {
            disputed_generation: None,
            settings: &settings,
            keep_count_from_config: 1,
            members: &members,
            generation_start_wall_us: &(1..=5).map(|number| (number, number * DAY_US)).collect(),
            now_wall_us: 6 * DAY_US,
            wall_us_for_ages: 6 * DAY_US,
            pre_restore_files: &[],
        };
        let file = |generation| OldGenerationSize {
            is_read: read_generations.contains(&generation),
            ..unread(generation, 10)
        };
        why_kept(&Vec::from_iter((1..=4).map(file)), &rules)
    }

    fn unread(generation: u64, bytes: u64) -> OldGenerationSize {
        OldGenerationSize { generation, bytes, is_read: false }
    }

    const ALL_MOVED: &[(&str, Option<u64>, bool)] = &[("n1", Some(5), true), ("n2", Some(5), true)];

    #[test]
    fn by_number_age_and_space() {
        let number = || Some(KeepReason::Number);
        let age = || Some(KeepReason::Age);
        assert_eq!(kept(&[], ALL_MOVED), [None, None, None, number()], "as configured");
        let three = ("keep.generations", "3");
        assert_eq!(kept(&[three], ALL_MOVED), [None, number(), number(), number()]);
        // Generation 3 was replaced on day 4, two days ago.
        let days = ("keep.age", "3days");
        assert_eq!(kept(&[days], ALL_MOVED), [None, None, age(), number()]);
        let space = ("keep.bytes", "25");
        assert_eq!(kept(&[three, space], ALL_MOVED), [None, None, number(), number()]);
        assert_eq!(kept(&[("keep.bytes", "5")], ALL_MOVED), [None, None, None, None]);
    }

    #[test]
    fn neither_a_jump_of_the_clock_nor_a_limit_removes_what_is_still_wanted() {
        let texts = [("keep.age", "3days"), ("keep.bytes", "25")];
        let texts = texts.map(|(name, text)| (name.to_owned(), text.to_owned()));
        let rules = RetentionInputs {
            disputed_generation: None,
            settings: &Settings::from_texts(&texts.into()),
            keep_count_from_config: 1,
            members: &[],
            generation_start_wall_us: &(1..=5).map(|number| (number, number * DAY_US)).collect(),
            now_wall_us: 400 * DAY_US,
            wall_us_for_ages: 6 * DAY_US,
            pre_restore_files: &[PreRestoreFiles {
                restore_generation: 2,
                generations: 1..=1,
                keep_until_wall_us: 7,
            }],
        };
        let files = Vec::from_iter((1..=4).map(|generation| unread(generation, 10)));
        let way_back = Some(KeepReason::Restore { until_wall_us: 7 });
        assert_eq!(
            why_kept(&files, &rules),
            [way_back, None, Some(KeepReason::Clock), Some(KeepReason::Number)]
        );
    }

    #[test]
    fn files_that_a_member_needs_stay_and_the_member_is_named() {
        let needed = || Some(KeepReason::Needed(vec!["n3".to_owned()]));
        let behind = [("n1", Some(5), true), ("n3", Some(3), false)];
        assert_eq!(kept(&[], &behind), [None, None, needed(), needed()]);
        let unheard = [("n1", Some(5), true), ("n3", None, false)];
        assert_eq!(kept(&[], &unheard), [needed(), needed(), needed(), needed()]);
    }

    #[test]
    fn a_file_that_is_read_stays_with_all_later_ones_but_never_beyond_the_limit() {
        use KeepReason::{AfterRead, Number, Read};
        let kept = |settings, read| kept_after_reads(settings, ALL_MOVED, read);
        assert_eq!(kept(&[], &[2]), [None, Some(Read), Some(AfterRead), Some(Number)]);
        assert_eq!(kept(&[], &[4]), [None, None, None, Some(Read)]);
        assert_eq!(kept(&[("keep.bytes", "25")], &[2, 3]), [None, None, Some(Read), Some(Number)]);
        assert_eq!(kept(&[("keep.bytes", "5")], &[4]), [None, None, None, None]);
    }

    #[test]
    fn a_file_that_is_read_is_released_after_unused_ones_and_before_those_of_the_archive() {
        let archive = MemberGeneration::for_archive(None);
        let class = |why| retention_class_of(1, Some(&why), Some(&archive), &[]);
        assert_eq!(class(KeepReason::AfterRead), RetentionClass::Spare);
        assert_eq!(class(KeepReason::Read), RetentionClass::Member);
    }

    #[test]
    fn a_file_belongs_to_the_last_class_that_needs_it() {
        let needed = KeepReason::Needed(vec!["n3".to_owned()]);
        let archive =
            MemberGeneration { generation: Some(3), ..MemberGeneration::for_archive(None) };
        let ways_back =
            [PreRestoreFiles { restore_generation: 5, generations: 4..=4, keep_until_wall_us: 7 }];
        let class =
            |generation, why| retention_class_of(generation, Some(why), Some(&archive), &ways_back);
        let classes =
            [class(1, &KeepReason::Age), class(2, &needed), class(3, &needed), class(4, &needed)];
        use RetentionClass::*;
        assert_eq!(classes, [Spare, Member, Archive, Restore]);
        assert!(classes.is_sorted(), "the order of release");
    }

    /// Regression: a dead member made the others keep every generation, until their disks were full.
    #[test]
    fn no_member_makes_a_node_keep_more_than_one_file_beyond_the_limit() {
        let needed = || Some(KeepReason::Needed(vec!["n3".to_owned()]));
        // A dead member, one that has never run, and one that runs but does not catch up.
        for member in [("n3", Some(1), false), ("n3", None, false), ("n3", Some(1), true)] {
            assert_eq!(kept(&[("keep.bytes", "25")], &[member]), [None, None, needed(), needed()]);
            assert_eq!(kept(&[("keep.bytes", "5")], &[member]), [None, None, None, None]);
        }
        let follows = |answers| kept(&[("keep.bytes", "5")], &[("n3", Some(4), answers)]);
        assert_eq!(follows(true), [None, None, None, needed()]);
        assert_eq!(follows(false), [None, None, None, None]);
    }

    /// Regression: the newest file was too large and was removed, but the one before it stayed. That was useless,
    /// since a member that needs it also needs all later ones.
    #[test]
    fn files_older_than_one_that_does_not_fit_are_removed_too() {
        let texts = [("keep.generations", "3"), ("keep.bytes", "25")];
        let texts = texts.map(|(name, text)| (name.to_owned(), text.to_owned()));
        let settings = Settings::from_texts(&texts.into_iter().collect());
        let rules = RetentionInputs {
            disputed_generation: None,
            settings: &settings,
            keep_count_from_config: 1,
            members: &[],
            generation_start_wall_us: &BTreeMap::new(),
            now_wall_us: 6 * DAY_US,
            wall_us_for_ages: 6 * DAY_US,
            pre_restore_files: &[],
        };
        let kept = |bytes: [u64; 3]| {
            let files = bytes.iter().zip(2..).map(|(&bytes, generation)| unread(generation, bytes));
            let why = why_kept(&files.collect::<Vec<_>>(), &rules);
            why.iter().map(Option::is_some).collect::<Vec<_>>()
        };
        assert_eq!(kept([10, 10, 30]), [false, false, false]);
        assert_eq!(kept([5, 30, 10]), [false, false, true]);
        assert_eq!(kept([5, 10, 10]), [true, true, true]);
    }
}
