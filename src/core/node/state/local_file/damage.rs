//! The blocks of the open data files that are damaged or suspect. Any handler may find such a block, or wait for one.
//! The handler `repair` repairs them.

use std::collections::{BTreeMap, BTreeSet};

use packmaster_proto::control as pb;
use serde::{Deserialize, Serialize};

use super::LocalFile;
use crate::delays::{
    DAMAGE_RETURNS_MS, REPAIR_AGAIN_MS, REPAIR_AGAIN_MS_MAX, REPAIR_BEFORE_REPORT_MS,
    REPAIR_SOON_MS,
};
use crate::durus::ReadError;
use crate::node::state::{Context, DamageAssessment, Event, local_file, members};
use crate::shelf::{DamageReportingError, Shelf, ShelfError, is_unreadable_index_error};
use crate::storage::{CHECK_BLOCK, DiskError};
use crate::types::{Generation, NodeId, Now, Seq, Tip};

/// Greatest number of suspect blocks that are known at a time. Further ones are only noted when they are read again.
const SUSPECT_BLOCKS_MAX: usize = 1 << 20;

/// A suspect block, and the state of its repair.
#[derive(Serialize, Deserialize)]
struct SuspectBlock {
    found_at: Now,
    /// The repair is not tried before this time, in microseconds of the monotonic clock.
    next_repair_us: u64,
    retry_pause_ms: u64,
    repair_blocker: RepairBlocker,
}

impl SuspectBlock {
    fn may_try_repair(&self, committed: Seq) -> bool {
        !matches!(self.repair_blocker, RepairBlocker::Uncommitted(until) if until > committed)
    }

    fn is_beyond_repair(&self) -> bool {
        matches!(self.repair_blocker, RepairBlocker::Nobody(_) | RepairBlocker::Alone)
    }
}

/// What the repair of a block waits for.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum RepairBlocker {
    /// Not checked yet.
    New,
    /// The block is damaged, and does not count as committed until this seq is committed.
    Uncommitted(Seq),
    /// No peer could send the block. The texts are their answers.
    Nobody(BTreeMap<NodeId, String>),
    /// No other node has this file.
    Alone,
    /// Something on this node prevents the repair, but only briefly.
    Soon(String),
    /// Something on this node prevents the repair for a longer time.
    Here(String),
}

#[derive(Default, Serialize, Deserialize)]
pub struct DamagedBlockTable {
    suspects: BTreeMap<(Generation, u64), SuspectBlock>,
    /// Blocks that were recently found intact or were repaired: when, and how often.
    recently_repaired: BTreeMap<(Generation, u64), (Now, u32)>,
    /// The examination of the current file's damage. It may be outdated: see `garbage::examination`.
    pub(super) assessment: Option<DamageAssessment>,
    found_block_count: u64,
    repaired_block_count: u64,
    vouched_block_count: u64,
}

impl DamagedBlockTable {
    #[cfg(test)]
    getters!(copy found_block_count: u64, repaired_block_count: u64, vouched_block_count: u64);

    pub fn suspect_offset_set(&self, generation: Generation) -> BTreeSet<u64> {
        self.suspect_offsets(generation).collect()
    }

    /// The offsets of the suspect blocks of `generation`, in ascending order.
    pub fn suspect_offsets(&self, generation: Generation) -> impl Iterator<Item = u64> + '_ {
        self.suspects.range((generation, 0)..=(generation, u64::MAX)).map(|((_, block), _)| *block)
    }

    pub fn first_suspect_between(&self, generation: Generation, from: u64, to: u64) -> Option<u64> {
        let first = from - from % CHECK_BLOCK;
        let mut within = self.suspects.range((generation, first)..(generation, to.max(first)));
        within.next().map(|((_, block), _)| *block)
    }

    /// Whether one of these blocks can never be repaired, since no other node has the file.
    fn has_block_without_source(&self, generation: Generation, blocks: &[u64]) -> bool {
        let mut suspects =
            blocks.iter().filter_map(|block| self.suspects.get(&(generation, *block)));
        suspects.any(|bad| bad.repair_blocker == RepairBlocker::Alone)
    }

    /// What a failed read means for the session that needs the record.
    pub fn classify_read_error(&self, generation: Generation, error: &ShelfError) -> ReadError {
        match error {
            ShelfError::Io(DiskError::NotCached { .. }) => return ReadError::NotCached,
            ShelfError::Io(error) if is_unreadable_index_error(error) => return ReadError::Damaged,
            _ => {}
        }
        match error.doubted() {
            Some(_) if !self.has_block_without_source(generation, &error.blocks()) => {
                ReadError::Damaged
            }
            Some(_) => ReadError::Failed(format!(
                "{error}: this is the only node, so no other node can repair the file. `packmaster status` \
                 says how to repair it from a backup"
            )),
            None => ReadError::Failed(error.to_string()),
        }
    }

    /// The block whose repair is due first, and when, in microseconds of the monotonic clock.
    pub fn next_block_to_repair(&self, committed: Seq) -> Option<((Generation, u64), u64)> {
        let waiting = self.suspects.iter().filter(|(_, bad)| bad.may_try_repair(committed));
        waiting.map(|(key, bad)| (*key, bad.next_repair_us)).min_by_key(|(_, due_us)| *due_us)
    }

    pub fn make_all_repairs_due(&mut self, now: Now) {
        for bad in self.suspects.values_mut() {
            bad.next_repair_us = bad.next_repair_us.min(now.mono_us);
            bad.retry_pause_ms = REPAIR_AGAIN_MS;
        }
    }

    /// Call this before `mark_blocks_intact`. A repair and a reconstruction may both write a block, which counts once.
    pub fn count_as_repaired(&mut self, generation: Generation, blocks: impl Iterator<Item = u64>) {
        let is_counted =
            |key| !self.suspects.contains_key(&key) && self.recently_repaired.contains_key(&key);
        self.repaired_block_count +=
            blocks.filter(|block| !is_counted((generation, *block))).count() as u64;
    }

    pub fn add_to_vouched_count(&mut self, blocks: u64) {
        self.vouched_block_count += blocks;
    }

    pub fn has_assessment(&self) -> bool {
        self.assessment.is_some()
    }

    pub fn replace_assessment(
        &mut self,
        new: Option<DamageAssessment>,
    ) -> Option<DamageAssessment> {
        std::mem::replace(&mut self.assessment, new)
    }

    /// Adds a block that may be damaged. If the block was repaired only recently, the next repair begins after a pause.
    pub fn add_suspect_block(&mut self, generation: Generation, block: u64, now: Now) {
        let key = (generation, block);
        if self.suspects.contains_key(&key) {
            return;
        }
        let returned = self.recently_repaired.get(&key);
        let again = returned.filter(|(at, _)| now.since_ms(*at) < DAMAGE_RETURNS_MS);
        let times = again.map_or(0, |(_, times)| *times);
        let pause_ms = (REPAIR_AGAIN_MS << times.min(7)).min(REPAIR_AGAIN_MS_MAX);
        let next_repair_us = now.mono_us + if times == 0 { 0 } else { 1000 * pause_ms };
        let suspect = SuspectBlock {
            found_at: now,
            next_repair_us,
            retry_pause_ms: REPAIR_AGAIN_MS,
            repair_blocker: RepairBlocker::New,
        };
        self.suspects.insert(key, suspect);
    }

    pub fn mark_blocks_intact(
        &mut self,
        generation: Generation,
        blocks: impl Iterator<Item = u64>,
        now: Now,
    ) {
        self.recently_repaired.retain(|_, (at, _)| now.since_ms(*at) < DAMAGE_RETURNS_MS);
        for block in blocks {
            self.suspects.remove(&(generation, block));
            let (at, times) = self.recently_repaired.entry((generation, block)).or_insert((now, 0));
            *at = now;
            *times += 1;
        }
    }
}

impl LocalFile {
    pub fn shelf_of(&self, generation: Generation) -> Option<&Shelf> {
        let is_current = generation == self.generation();
        if is_current { Some(&self.shelf) } else { self.old_shelves.get(&generation) }
    }

    fn shelves(&self) -> impl Iterator<Item = &Shelf> {
        std::iter::once(&self.shelf).chain(self.old_shelves.values())
    }
}

fn has_name(shelf: &Shelf, name: &str) -> bool {
    shelf.name() == name || shelf.file().name() == name
}

pub fn is_damage_in_current_file(error: &impl DamageReportingError, cx: &Context) -> bool {
    error.doubted().is_some_and(|name| has_name(&cx.file.shelf, name))
}

/// Notes the damaged blocks that a job has found. False if its error has another reason, or if the file is not open
/// here.
pub fn record_damage_from_error(error: &impl DamageReportingError, cx: &mut Context) -> bool {
    let Some(name) = error.doubted() else { return false };
    let Some(shelf) = cx.file.shelves().find(|shelf| has_name(shelf, name)) else { return false };
    let generation = shelf.generation();
    let tip = shelf.tip();
    let blocks: Vec<u64> = error.blocks().into_iter().filter(|at| *at < tip.offset).collect();
    blocks.iter().for_each(|block| mark_block_suspect(generation, *block, cx));
    !blocks.is_empty()
}

pub fn mark_block_suspect(generation: Generation, block: u64, cx: &mut Context) {
    let key = (generation, block);
    if cx.damage.suspects.contains_key(&key) || cx.damage.suspects.len() >= SUSPECT_BLOCKS_MAX {
        return;
    }
    cx.damage.found_block_count += 1;
    slog::warn!(cx.log, "a block of the data file is damaged: {}", repair_outlook(cx);
        "generation" => generation.0, "offset" => block);
    cx.damage.add_suspect_block(generation, block, cx.now);
    cx.request_heartbeat();
}

/// Notes several blocks, with a single line in the log.
pub fn mark_blocks_suspect(generation: Generation, blocks: &BTreeSet<u64>, cx: &mut Context) {
    let is_new = |block: &&u64| !cx.damage.suspects.contains_key(&(generation, **block));
    let new = blocks.iter().filter(is_new).count() as u64;
    if new == 0 {
        return;
    }
    cx.damage.found_block_count += new;
    slog::warn!(cx.log, "blocks of the data file are damaged: {}", repair_outlook(cx);
        "generation" => generation.0, "offset" => blocks.first().copied().unwrap_or(0), "blocks" => new);
    blocks.iter().for_each(|block| cx.damage.add_suspect_block(generation, *block, cx.now));
    cx.request_heartbeat();
}

fn repair_outlook(cx: &Context) -> &'static str {
    if cx.control.data_members().count() > 1 {
        "the bytes are repaired from the other nodes, and requests that need them wait"
    } else {
        "this is the only node, so see `packmaster status`"
    }
}

/// Collects the suspect blocks that the core's own reads have noted since the last call.
pub fn collect_suspects_from_reads(cx: &mut Context) {
    if !cx.file.shelves().any(Shelf::has_doubts) {
        return;
    }
    let found: Vec<(Generation, BTreeSet<u64>)> =
        cx.file.shelves().map(|shelf| (shelf.generation(), shelf.take_doubts())).collect();
    for (generation, blocks) in found {
        match blocks.first() {
            Some(block) if blocks.len() == 1 => mark_block_suspect(generation, *block, cx),
            _ => mark_blocks_suspect(generation, &blocks, cx),
        }
    }
}

/// Forgets suspect blocks of closed files, and of file ends that were cut off. Also forgets those of older files that
/// no node can repair: the current file does not depend on them, and each read of them still fails.
pub fn forget_obsolete_suspects(cx: &mut Context) {
    if cx.damage.suspects.is_empty() {
        return;
    }
    // Two open files can have the same generation: a blank one, and the one that was fetched to replace it.
    let mut ends: BTreeMap<Generation, u64> = BTreeMap::new();
    for shelf in cx.file.shelves() {
        let end = ends.entry(shelf.generation()).or_default();
        *end = shelf.tip().offset.max(*end);
    }
    let before = cx.damage.suspects.len();
    let current = cx.file.shelf.generation();
    cx.damage.suspects.retain(|(generation, block), bad| {
        ends.get(generation).is_some_and(|end| block < end)
            && (*generation == current || !bad.is_beyond_repair())
    });
    if cx.damage.suspects.len() < before {
        // Whatever has waited for these blocks finds its data in the current file.
        cx.emit(Event::Repaired);
    }
}

pub fn postpone_repair(
    generation: Generation,
    blocks: &BTreeSet<u64>,
    why: RepairBlocker,
    cx: &mut Context,
) {
    let now = cx.now;
    let mut has_changed = false;
    for block in blocks {
        let Some(bad) = cx.damage.suspects.get_mut(&(generation, *block)) else { continue };
        let soon = matches!(why, RepairBlocker::Uncommitted(_) | RepairBlocker::Soon(_));
        let ms = if soon { REPAIR_SOON_MS } else { bad.retry_pause_ms };
        if !soon {
            bad.retry_pause_ms = (2 * bad.retry_pause_ms).min(REPAIR_AGAIN_MS_MAX);
        }
        bad.next_repair_us = now.mono_us + 1000 * ms;
        has_changed |= bad.repair_blocker != why;
        bad.repair_blocker = why.clone();
    }
    if has_changed {
        let text = repair_blocker_text(&why, cx);
        slog::warn!(cx.log, "a damaged block is not repaired yet"; "generation" => generation.0,
            "offset" => blocks.first().copied().unwrap_or(0), "blocks" => blocks.len(), "why" => text);
        cx.request_heartbeat();
    }
}

/// The first damaged block of the current file, from offset `from` on, that cannot be repaired before more is
/// committed, and has waited for that for at least `waited_ms`.
pub fn first_uncommitted_bad_block(from: u64, waited_ms: u64, cx: &Context) -> Option<u64> {
    let generation = cx.file.shelf.generation();
    let mut bad = cx.damage.suspects.range((generation, from)..=(generation, u64::MAX));
    let stands = |bad: &SuspectBlock| {
        matches!(bad.repair_blocker, RepairBlocker::Uncommitted(_))
            && cx.now.since_ms(bad.found_at) >= waited_ms
    };
    bad.find(|(_, bad)| stands(bad)).map(|((_, block), _)| *block)
}

pub fn first_suspect_offset(cx: &Context) -> Option<u64> {
    cx.damage.first_suspect_between(cx.file.shelf.generation(), 0, u64::MAX)
}

fn suspects_in_current_file(cx: &Context) -> impl Iterator<Item = &SuspectBlock> {
    let generation = cx.file.shelf.generation();
    cx.damage.suspects.range((generation, 0)..=(generation, u64::MAX)).map(|(_, bad)| bad)
}

/// Whether damage was found just now. Usually it is repaired quickly, and then the node is sound again.
pub fn has_fresh_damage(cx: &Context) -> bool {
    suspects_in_current_file(cx).any(|bad| {
        bad.repair_blocker == RepairBlocker::New
            && cx.now.since_ms(bad.found_at) < REPAIR_BEFORE_REPORT_MS
    })
}

/// Whether a block of the current file has been known to be damaged for `ms` milliseconds, and its repair has failed or
/// cannot begin.
pub fn has_lasting_damage(ms: u64, cx: &Context) -> bool {
    suspects_in_current_file(cx).any(|bad| {
        !matches!(bad.repair_blocker, RepairBlocker::New | RepairBlocker::Soon(_))
            && cx.now.since_ms(bad.found_at) >= ms
    })
}

/// Whether the current file has a damaged block that no peer could send.
pub fn nobody_repairs(cx: &Context) -> bool {
    suspects_in_current_file(cx).any(SuspectBlock::is_beyond_repair)
}

/// Whether the current file is damaged, and no peer could send any of the blocks.
pub fn is_all_damage_unrepairable(cx: &Context) -> bool {
    first_suspect_offset(cx).is_some()
        && suspects_in_current_file(cx).all(SuspectBlock::is_beyond_repair)
}

fn repair_blocker_text(why: &RepairBlocker, cx: &Context) -> String {
    match why {
        RepairBlocker::New => "being repaired".into(),
        RepairBlocker::Uncommitted(_) => {
            "its data is not known to be committed: the repair waits until it is, or for an election".into()
        }
        RepairBlocker::Nobody(answers) if answers.is_empty() => "no other node can be reached".into(),
        RepairBlocker::Nobody(answers) => {
            let each = answers.iter().map(|(id, why)| format!("{}: {why}", cx.control.member_name(*id)));
            each.collect::<Vec<_>>().join("; ")
        }
        RepairBlocker::Alone => "this is the only node, so only a backup has the same bytes".into(),
        RepairBlocker::Soon(what) | RepairBlocker::Here(what) => what.clone(),
    }
}

pub fn corruption_report(cx: &Context) -> Option<pb::Rot> {
    let damage = &cx.damage;
    if damage.found_block_count == 0 {
        return None;
    }
    let mut report = pb::Rot {
        found_blocks: damage.found_block_count,
        repaired_blocks: damage.repaired_block_count,
        vouched_blocks: damage.vouched_block_count,
        bad: Vec::new(),
    };
    for ((generation, offset), suspect) in &damage.suspects {
        if let Some(last) = report.bad.last_mut().filter(|last| last.generation == generation.0) {
            last.blocks += 1;
            continue;
        }
        let others = members::other_data_members(cx).into_iter().map(|id| id.0);
        let waits_for = match &suspect.repair_blocker {
            RepairBlocker::New | RepairBlocker::Nobody(_) => others.collect(),
            _ => Vec::new(),
        };
        let is_current = *generation == cx.file.shelf.generation();
        let (content, words) =
            if is_current { local_file::describe_damage_content(cx) } else { Default::default() };
        report.bad.push(pb::BadBlocks {
            generation: generation.0,
            offset: *offset,
            blocks: 1,
            why: repair_blocker_text(&suspect.repair_blocker, cx) + &words,
            waits_for,
            content: content.into(),
        });
    }
    Some(report)
}

/// Marks the block after `tip` as suspect, because a slave reports that the data there has a wrong chain.
pub fn mark_block_after_tip_suspect(tip: &Tip, cx: &mut Context) {
    if tip.offset < cx.file.durable.offset && cx.file.shelf.has_tip(tip).unwrap_or(false) {
        mark_block_suspect(cx.file.generation(), tip.offset - tip.offset % CHECK_BLOCK, cx);
    }
}
