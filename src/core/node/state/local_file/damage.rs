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
use crate::shelf::{DamageReportingError, Shelf, ShelfError, blocks_of, is_lost_page};
use crate::storage::{CHECK_BLOCK, DiskError};
use crate::types::{Generation, NodeId, Now, Seq, Tip};

/// Greatest number of suspect blocks that are known at a time. Further ones are only noted when they are read again.
const BAD_MAX: usize = 1 << 20;

/// A suspect block, and the state of its repair.
#[derive(Serialize, Deserialize)]
struct SuspectBlock {
    since: Now,
    /// The repair is not tried before this time, in microseconds of the monotonic clock.
    due_us: u64,
    pause_ms: u64,
    why: RepairBlocker,
}

impl SuspectBlock {
    fn may_try(&self, committed: Seq) -> bool {
        !matches!(self.why, RepairBlocker::Uncommitted(until) if until > committed)
    }

    fn is_beyond_repair(&self) -> bool {
        matches!(self.why, RepairBlocker::Nobody(_) | RepairBlocker::Alone)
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
    bad: BTreeMap<(Generation, u64), SuspectBlock>,
    /// Blocks that were recently found intact or were repaired: when, and how often.
    returned: BTreeMap<(Generation, u64), (Now, u32)>,
    /// The examination of the current file's damage. It may be outdated: see `garbage::examination`.
    pub(super) examination: Option<DamageAssessment>,
    found: u64,
    repaired: u64,
    vouched: u64,
}

impl DamagedBlockTable {
    #[cfg(test)]
    getters!(copy found: u64, repaired: u64, vouched: u64);

    pub fn of(&self, generation: Generation) -> BTreeSet<u64> {
        self.blocks(generation).collect()
    }

    /// The offsets of the suspect blocks of `generation`, in ascending order.
    pub fn blocks(&self, generation: Generation) -> impl Iterator<Item = u64> + '_ {
        self.bad.range((generation, 0)..=(generation, u64::MAX)).map(|((_, block), _)| *block)
    }

    pub fn first_in(&self, generation: Generation, from: u64, to: u64) -> Option<u64> {
        let first = from - from % CHECK_BLOCK;
        let mut within = self.bad.range((generation, first)..(generation, to.max(first)));
        within.next().map(|((_, block), _)| *block)
    }

    /// Whether one of these blocks can never be repaired, since no other node has the file.
    fn hopeless(&self, generation: Generation, blocks: &[u64]) -> bool {
        let mut suspects = blocks.iter().filter_map(|block| self.bad.get(&(generation, *block)));
        suspects.any(|bad| bad.why == RepairBlocker::Alone)
    }

    /// What a failed read means for the session that needs the record.
    pub fn unread(&self, generation: Generation, error: &ShelfError) -> ReadError {
        match error {
            ShelfError::Io(DiskError::NotCached { .. }) => return ReadError::NotCached,
            ShelfError::Io(error) if is_lost_page(error) => return ReadError::Damaged,
            _ => {}
        }
        match error.doubted() {
            Some(_) if !self.hopeless(generation, &error.blocks()) => ReadError::Damaged,
            Some(_) => ReadError::Failed(format!(
                "{error}: this is the only node, so no other node can repair the file: replace the data directory from \
                 a backup, or see `packmaster ctl status` if you have no backup"
            )),
            None => ReadError::Failed(error.to_string()),
        }
    }

    /// The block whose repair is due first, and when, in microseconds of the monotonic clock.
    pub fn first_due(&self, committed: Seq) -> Option<((Generation, u64), u64)> {
        let waiting = self.bad.iter().filter(|(_, bad)| bad.may_try(committed));
        waiting.map(|(key, bad)| (*key, bad.due_us)).min_by_key(|(_, due_us)| *due_us)
    }

    pub fn retry_now(&mut self, now: Now) {
        for bad in self.bad.values_mut() {
            bad.due_us = bad.due_us.min(now.mono_us);
            bad.pause_ms = REPAIR_AGAIN_MS;
        }
    }

    pub fn count_repaired(&mut self, blocks: u64) {
        self.repaired += blocks;
    }

    pub fn count_vouched(&mut self, blocks: u64) {
        self.vouched += blocks;
    }

    pub fn has_examination(&self) -> bool {
        self.examination.is_some()
    }

    pub fn replace_examination(
        &mut self,
        new: Option<DamageAssessment>,
    ) -> Option<DamageAssessment> {
        std::mem::replace(&mut self.examination, new)
    }

    /// Adds a block that may be damaged. If the block was repaired only recently, the next repair begins after a pause.
    pub fn add_suspect_block(&mut self, generation: Generation, block: u64, now: Now) {
        let key = (generation, block);
        if self.bad.contains_key(&key) {
            return;
        }
        let returned = self.returned.get(&key);
        let again = returned.filter(|(at, _)| now.since_ms(*at) < DAMAGE_RETURNS_MS);
        let times = again.map_or(0, |(_, times)| *times);
        let pause_ms = (REPAIR_AGAIN_MS << times.min(7)).min(REPAIR_AGAIN_MS_MAX);
        let due_us = now.mono_us + if times == 0 { 0 } else { 1000 * pause_ms };
        let why = RepairBlocker::New;
        self.bad.insert(key, SuspectBlock { since: now, due_us, pause_ms: REPAIR_AGAIN_MS, why });
    }

    pub fn made_right(
        &mut self,
        generation: Generation,
        blocks: impl Iterator<Item = u64>,
        now: Now,
    ) {
        self.returned.retain(|_, (at, _)| now.since_ms(*at) < DAMAGE_RETURNS_MS);
        for block in blocks {
            self.bad.remove(&(generation, block));
            let (at, times) = self.returned.entry((generation, block)).or_insert((now, 0));
            *at = now;
            *times += 1;
        }
    }
}

impl LocalFile {
    pub fn shelf_of(&self, generation: Generation) -> Option<&Shelf> {
        if generation == self.generation() { Some(&self.shelf) } else { self.old.get(&generation) }
    }

    fn shelves(&self) -> impl Iterator<Item = &Shelf> {
        std::iter::once(&self.shelf).chain(self.old.values())
    }
}

fn has_name(shelf: &Shelf, name: &str) -> bool {
    shelf.name() == name || shelf.file().name() == name
}

pub fn is_of_current_file(error: &impl DamageReportingError, cx: &Context) -> bool {
    error.doubted().is_some_and(|name| has_name(&cx.file.shelf, name))
}

/// Notes the damaged blocks that a job has found. False if its error has another reason, or if the file is not open
/// here.
pub fn doubted(error: &impl DamageReportingError, cx: &mut Context) -> bool {
    let Some(name) = error.doubted() else { return false };
    let Some(shelf) = cx.file.shelves().find(|shelf| has_name(shelf, name)) else { return false };
    let generation = shelf.generation();
    let tip = shelf.tip();
    let blocks: Vec<u64> = error.blocks().into_iter().filter(|at| *at < tip.offset).collect();
    blocks.iter().for_each(|block| doubt(generation, *block, cx));
    !blocks.is_empty()
}

pub fn doubt(generation: Generation, block: u64, cx: &mut Context) {
    let key = (generation, block);
    if cx.damage.bad.contains_key(&key) || cx.damage.bad.len() >= BAD_MAX {
        return;
    }
    cx.damage.found += 1;
    slog::warn!(cx.log, "a block of the data file is damaged: it is repaired from the other nodes, and requests that \
        need it wait"; "generation" => generation.0, "offset" => block);
    cx.damage.add_suspect_block(generation, block, cx.now);
    cx.heartbeat_soon();
}

/// Notes several blocks, with a single line in the log.
pub fn suspect_more(generation: Generation, blocks: &BTreeSet<u64>, cx: &mut Context) {
    let is_new = |block: &&u64| !cx.damage.bad.contains_key(&(generation, **block));
    let new = blocks.iter().filter(is_new).count() as u64;
    if new == 0 {
        return;
    }
    cx.damage.found += new;
    slog::warn!(cx.log, "blocks of the data file are damaged: they are repaired from the other nodes, and requests \
        that need them wait";
        "generation" => generation.0, "offset" => blocks.first().copied().unwrap_or(0), "blocks" => new);
    blocks.iter().for_each(|block| cx.damage.add_suspect_block(generation, *block, cx.now));
    cx.heartbeat_soon();
}

/// Collects the suspect blocks that the core's own reads have noted since the last call.
pub fn note_suspect_blocks(cx: &mut Context) {
    if !cx.file.shelves().any(Shelf::has_doubts) {
        return;
    }
    let found: Vec<(Generation, BTreeSet<u64>)> =
        cx.file.shelves().map(|shelf| (shelf.generation(), shelf.take_doubts())).collect();
    for (generation, blocks) in found {
        match blocks.first() {
            Some(block) if blocks.len() == 1 => doubt(generation, *block, cx),
            _ => suspect_more(generation, &blocks, cx),
        }
    }
}

/// Forgets suspect blocks of closed files, and of file ends that were cut off. Also forgets those of older files that
/// no node can repair: the current file does not depend on them, and each read of them still fails.
pub fn forget_gone(cx: &mut Context) {
    if cx.damage.bad.is_empty() {
        return;
    }
    // Two open files can have the same generation: a blank one, and the one that was fetched to replace it.
    let mut ends: BTreeMap<Generation, u64> = BTreeMap::new();
    for shelf in cx.file.shelves() {
        let end = ends.entry(shelf.generation()).or_default();
        *end = shelf.tip().offset.max(*end);
    }
    let before = cx.damage.bad.len();
    let current = cx.file.shelf.generation();
    cx.damage.bad.retain(|(generation, block), bad| {
        ends.get(generation).is_some_and(|end| block < end)
            && (*generation == current || !bad.is_beyond_repair())
    });
    if cx.damage.bad.len() < before {
        // Whatever has waited for these blocks finds its data in the current file.
        cx.emit(Event::Repaired);
    }
}

pub fn put_off(
    generation: Generation,
    blocks: &BTreeSet<u64>,
    why: RepairBlocker,
    cx: &mut Context,
) {
    let now = cx.now;
    let mut has_changed = false;
    for block in blocks {
        let Some(bad) = cx.damage.bad.get_mut(&(generation, *block)) else { continue };
        let soon = matches!(why, RepairBlocker::Uncommitted(_) | RepairBlocker::Soon(_));
        let ms = if soon { REPAIR_SOON_MS } else { bad.pause_ms };
        if !soon {
            bad.pause_ms = (2 * bad.pause_ms).min(REPAIR_AGAIN_MS_MAX);
        }
        bad.due_us = now.mono_us + 1000 * ms;
        has_changed |= bad.why != why;
        bad.why = why.clone();
    }
    if has_changed {
        let text = why_text(&why, cx);
        slog::warn!(cx.log, "a damaged block is not repaired yet"; "generation" => generation.0,
            "offset" => blocks.first().copied().unwrap_or(0), "blocks" => blocks.len(), "why" => text);
        cx.heartbeat_soon();
    }
}

/// The first damaged block of the current file, from offset `from` on, that cannot be repaired before more is
/// committed, and has waited for that for at least `waited_ms`.
pub fn uncommitted_damage(from: u64, waited_ms: u64, cx: &Context) -> Option<u64> {
    let generation = cx.file.shelf.generation();
    let mut bad = cx.damage.bad.range((generation, from)..=(generation, u64::MAX));
    let stands = |bad: &SuspectBlock| {
        matches!(bad.why, RepairBlocker::Uncommitted(_)) && cx.now.since_ms(bad.since) >= waited_ms
    };
    bad.find(|(_, bad)| stands(bad)).map(|((_, block), _)| *block)
}

pub fn bad_from(cx: &Context) -> Option<u64> {
    cx.damage.first_in(cx.file.shelf.generation(), 0, u64::MAX)
}

fn suspects_in_current_file(cx: &Context) -> impl Iterator<Item = &SuspectBlock> {
    let generation = cx.file.shelf.generation();
    cx.damage.bad.range((generation, 0)..=(generation, u64::MAX)).map(|(_, bad)| bad)
}

/// Whether damage was found just now. Usually it is repaired quickly, and then the node is sound again.
pub fn is_just_damaged(cx: &Context) -> bool {
    suspects_in_current_file(cx).any(|bad| {
        bad.why == RepairBlocker::New && cx.now.since_ms(bad.since) < REPAIR_BEFORE_REPORT_MS
    })
}

/// Whether a block of the current file has been known to be damaged for `ms` milliseconds, and its repair has failed or
/// cannot begin.
pub fn has_lasting_damage(ms: u64, cx: &Context) -> bool {
    suspects_in_current_file(cx).any(|bad| {
        !matches!(bad.why, RepairBlocker::New | RepairBlocker::Soon(_))
            && cx.now.since_ms(bad.since) >= ms
    })
}

pub fn nobody_repairs(cx: &Context) -> bool {
    suspects_in_current_file(cx).any(SuspectBlock::is_beyond_repair)
}

/// Whether the current file is damaged, and no peer could send any of the blocks.
pub fn is_beyond_repair(cx: &Context) -> bool {
    bad_from(cx).is_some() && suspects_in_current_file(cx).all(SuspectBlock::is_beyond_repair)
}

fn why_text(why: &RepairBlocker, cx: &Context) -> String {
    match why {
        RepairBlocker::New => "being repaired".into(),
        RepairBlocker::Uncommitted(_) => {
            "its data is not known to be committed: the repair waits until it is, or for an election".into()
        }
        RepairBlocker::Nobody(answers) if answers.is_empty() => "no other node can be reached".into(),
        RepairBlocker::Nobody(answers) => {
            let each = answers.iter().map(|(id, why)| format!("{}: {why}", cx.control.name_of(*id)));
            each.collect::<Vec<_>>().join("; ")
        }
        RepairBlocker::Alone => "this is the only node, so only a backup has the same bytes".into(),
        RepairBlocker::Soon(what) | RepairBlocker::Here(what) => what.clone(),
    }
}

pub fn rot_report(cx: &Context) -> Option<pb::Rot> {
    let DamagedBlockTable { bad, found, repaired, vouched, .. } = &cx.damage;
    if *found == 0 {
        return None;
    }
    let mut report = pb::Rot {
        found_blocks: *found,
        repaired_blocks: *repaired,
        vouched_blocks: *vouched,
        bad: Vec::new(),
    };
    for ((generation, offset), suspect) in bad {
        if let Some(last) = report.bad.last_mut().filter(|last| last.generation == generation.0) {
            last.blocks += 1;
            continue;
        }
        let others = members::other_data_members(cx).into_iter().map(|id| id.0);
        let waits_for = match &suspect.why {
            RepairBlocker::New | RepairBlocker::Nobody(_) => others.collect(),
            _ => Vec::new(),
        };
        let is_current = *generation == cx.file.shelf.generation();
        let (content, words) =
            if is_current { local_file::damage_content(cx) } else { Default::default() };
        report.bad.push(pb::BadBlocks {
            generation: generation.0,
            offset: *offset,
            blocks: 1,
            why: why_text(&suspect.why, cx) + &words,
            waits_for,
            content: content.into(),
        });
    }
    Some(report)
}

/// Marks the block after `tip` as suspect, because a slave reports that the data there has a wrong chain.
pub fn suspect_after(tip: &Tip, cx: &mut Context) {
    if tip.offset < cx.file.durable.offset && cx.file.shelf.find(tip).unwrap_or(false) {
        let generation = cx.file.shelf.generation();
        blocks_of(tip.offset, tip.offset + 1)
            .take(1)
            .for_each(|block| doubt(generation, block, cx));
    }
}
