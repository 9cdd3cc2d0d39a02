//! SoundIsEnough: damage to the data files of all nodes, or to the disk of the only voter, and what must follow.
//!
//! This module computes from the disks which files can be reconstructed (are *restorable*): each damaged byte is intact
//! in another file that has the same history there, or is the only flipped bit of a short transaction. If enough voters
//! have such a file, the cluster must become healthy by itself.
//!
//! Otherwise the faults end, and the status decides. If it says that the cluster is healthy or recovers automatically,
//! the usual final checks verify that. If not, it must name the damage and a remedy, and no byte may be gone.

use std::collections::BTreeMap;
use std::ops::Range;

use packmaster_proto::admin::admin_request::Verb;
use packmaster_proto::admin::{AdminReply, Status};
use serde_json::Value;

use super::World;
use crate::disk::{DamageTarget, Entry, LostFile, UnsyncedWriteLoss};
use crate::faults::Fault;
use crate::ledger::DiskCondition;
use crate::parse;

/// Time after the faults within which damaged files must be reconstructed, in microseconds.
const RESTORED_WITHIN_US: u64 = 30_000_000;
/// Time after the faults until the status must say what is wrong.
const SAYS_WITHIN_US: u64 = 12_000_000;
/// For how long the other data node is cut off from a master that is to be the only voter.
const ALONE_US: u64 = 5_000_000;
/// Length of the longest transaction in which a flipped bit can be found without a copy, in bytes.
const SHORT_BYTES_MAX: usize = 16 << 10;
/// The commands that a status may suggest when the cluster cannot recover by itself.
const WAYS_ON: [&str; 3] = ["shelf repair", "--accept-loss", "ctl rescue show"];

/// What the checks of this module remember.
#[derive(Default)]
pub(super) struct DamageRecoveryCheckState {
    /// Files were damaged, and enough of them can be reconstructed.
    is_enough: bool,
    /// For each node with a damaged file, the last bytes of that file.
    ends: BTreeMap<usize, Vec<u8>>,
    /// For each such node, the wrong bytes by their offsets.
    wrong_bytes: BTreeMap<usize, Vec<(usize, u8)>>,
    /// The open request for a status, and the answer.
    asked: Option<u64>,
    status: Option<Value>,
}

/// A data file before the damage, and the damage.
pub(super) struct DataFileWithBitFlips {
    bytes: Vec<u8>,
    /// The ranges that one hash each covers: the base with its seal, and then each complete transaction.
    units: Vec<Range<usize>>,
    seal_at: usize,
    /// The flipped bits of each damaged byte.
    pub(super) flips: BTreeMap<usize, u8>,
}

impl DataFileWithBitFlips {
    fn parse(bytes: &[u8]) -> Option<DataFileWithBitFlips> {
        let (_, seal_at) = parse::base(bytes).ok()?;
        let (mut tx, mut at) = parse::transaction(bytes, seal_at, None).ok()?;
        let mut units = Vec::new();
        units.push(0..at);
        while let Ok((next, end)) = parse::transaction(bytes, at, Some(tx.chain)) {
            units.push(at..end);
            (tx, at) = (next, end);
        }
        Some(DataFileWithBitFlips { bytes: bytes.to_vec(), units, seal_at, flips: BTreeMap::new() })
    }

    fn last(&self) -> Range<usize> {
        self.units.last().expect("the base is a unit").clone()
    }

    fn is_restorable(&self, all: &[DataFileWithBitFlips]) -> bool {
        self.flips.iter().all(|(at, bits)| {
            let Some(unit) = self.units.iter().find(|unit| unit.contains(at)) else { return false };
            let is_sound = |other: &DataFileWithBitFlips| {
                other.bytes.get(..unit.end) == Some(&self.bytes[..unit.end])
                    && !other.flips.contains_key(at)
            };
            let is_one_bit = bits.count_ones() == 1 && self.flips.range(unit.clone()).count() == 1;
            all.iter().any(is_sound)
                || (is_one_bit && unit.start > 0 && unit.len() <= SHORT_BYTES_MAX)
        })
    }
}

fn has_master(world: &mut World) -> bool {
    (0..world.hosts.len()).any(|node| world.ledger.says(node).is_master)
}

impl World {
    /// The current files of the nodes that keep the data. None if one of them has no valid base.
    pub(super) fn data_files(&self) -> Option<Vec<DataFileWithBitFlips>> {
        let hosts = self.hosts.iter().take(self.hosts.len() - usize::from(self.options.witness));
        hosts
            .map(|host| {
                DataFileWithBitFlips::parse(
                    host.medium.lock().durable_file("current.durus")?.durable(),
                )
            })
            .collect()
    }

    /// Damages the files of all nodes, which are down. Returns false if that is not possible now.
    pub(super) fn damage_all(&mut self) -> bool {
        let Some(mut files) = self.data_files() else { return false };
        let base = |file: &DataFileWithBitFlips| file.bytes[file.units[0].clone()].to_vec();
        // A hole in unsynced data is further damage, and no other file need have these bytes intact.
        let may_have_hole = |file: &DataFileWithBitFlips| {
            file.last().end < file.bytes.len() && matches!(self.loss, UnsyncedWriteLoss::Any)
        };
        if files.iter().any(|file| base(file) != base(&files[0]) || may_have_hole(file)) {
            return false;
        }
        let (is_common, mut before) = (self.rng.chance(150), None);
        for file in &mut files {
            for _ in 0..self.rng.between(1, 4) {
                let at = self.choose_place(file, before, is_common);
                before = Some(at);
                // Two damaged places in the last transaction can look like an interrupted append.
                if file.last().contains(&at) && file.flips.range(file.last()).next().is_some() {
                    continue;
                }
                file.flips.insert(at, if self.rng.chance(300) { 1 << (at % 8) } else { 0x55 });
            }
        }
        self.spoil(&files);
        let is_enough = self.are_enough_restorable(&files);
        self.count(if is_enough {
            "all files damaged, and every byte is sound somewhere"
        } else {
            "all files damaged, and some byte is sound nowhere"
        });
        self.expect_healing(is_enough);
        true
    }

    /// Chooses an offset to damage. `before` is the previous offset, in any file. With `is_common`, it is reused.
    fn choose_place(
        &mut self,
        file: &DataFileWithBitFlips,
        before: Option<usize>,
        is_common: bool,
    ) -> usize {
        let (last, seal_end) = (file.last(), file.units[0].end);
        let before = before.filter(|at| *at < last.end);
        let any = file.units[self.rng.index(file.units.len())].start;
        let range = match (self.rng.below(8), before) {
            (_, Some(at)) if is_common => return at,
            (0 | 1, Some(at)) => at.saturating_sub(40)..last.end.min(at + 40),
            // The end of the offset map, and the seal.
            (2, _) => file.seal_at.saturating_sub(30)..seal_end,
            (3, _) => 0..seal_end,
            // A length field, or the beginning of the file.
            (4, _) => any..any + 8,
            (5, _) => last,
            _ => 0..last.end,
        };
        range.start + self.rng.index(range.len())
    }

    /// Applies the chosen bit flips to the disks.
    pub(super) fn spoil(&mut self, files: &[DataFileWithBitFlips]) {
        self.soundness.ends.clear();
        for (node, file) in files.iter().enumerate().filter(|(_, file)| !file.flips.is_empty()) {
            self.ledger.disk_damaged(node, DiskCondition::Damaged);
            let mut disk_state = self.hosts[node].medium.lock();
            file.flips.iter().for_each(|(at, bits)| disk_state.flip_current(*at, *bits));
            let bytes = disk_state.durable_file("current.durus").expect("just read").durable();
            let end = file.last().end;
            self.soundness.ends.insert(node, bytes[end - 40..end].to_vec());
            let wrong_bytes = file.flips.keys().map(|at| (*at, bytes[*at])).collect();
            self.soundness.wrong_bytes.insert(node, wrong_bytes);
            drop(disk_state);
            self.hosts[node].damaged = true;
            self.hosts[node].damage_unseen = true;
            self.trace.line(format_args!(
                "n{}: damaged: these bits of its file of {} bytes: {:?}",
                node + 1,
                file.bytes.len(),
                file.flips
            ));
            self.look(node);
        }
    }

    /// Whether the node's file still has a byte that `spoil` has changed. With a saved index, such a node starts.
    pub(super) fn is_still_spoiled(&self, node: usize) -> bool {
        let Some(wrong_bytes) = self.soundness.wrong_bytes.get(&node) else { return false };
        let disk_state = self.hosts[node].medium.lock();
        let Some(file) = disk_state.durable_file("current.durus") else { return false };
        wrong_bytes.iter().any(|(at, byte)| file.durable().get(*at) == Some(byte))
    }

    /// Whether the voters whose files can be reconstructed suffice to elect a master.
    pub(super) fn are_enough_restorable(&self, files: &[DataFileWithBitFlips]) -> bool {
        let restorable: Vec<usize> =
            (0..files.len()).filter(|node| files[*node].is_restorable(files)).collect();
        if self.options.witness {
            return restorable.len() == files.len()
                || restorable.iter().any(|node| self.ledger.is_alone(*node));
        }
        2 * restorable.len() > files.len()
    }

    /// Prevents further disk damage until the cluster has healed. If `must_heal` is false, the faults end now.
    pub(super) fn expect_healing(&mut self, must_heal: bool) {
        self.fragile = true;
        self.soundness.is_enough = must_heal;
        self.unprovable = !must_heal;
    }

    /// Cuts the other data node off until the master is the only voter, and damages the master's disk.
    pub(super) fn damage_sole_voter(&mut self) {
        let Some(node) = self.ledger.master() else { return };
        let ways = [node, 2].into_iter().flat_map(|to| [(1 - node, to), (to, 1 - node)]).collect();
        self.inject(&Fault::Cut { ways, us: ALONE_US });
        self.until(self.now + ALONE_US / 2, |_| false);
        if !self.ledger.may_be_alone(node) {
            return;
        }
        let down_us = self.rng.between(1000, ALONE_US);
        let fault = match self.rng.below(8) {
            0 => Fault::Lose { node, what: LostFile::Data, down_us },
            1 => Fault::Lose { node, what: LostFile::Promise, down_us },
            2 => Fault::AstrayWrite { node, down_us },
            _ => Fault::Rot { node, part: DamageTarget::Data, down_us },
        };
        self.inject(&fault);
    }

    /// Notes a flipped bit on the disk of a node that may be the only voter. `before`: the data files before the flip.
    pub(super) fn on_sole_voter_rotten(
        &mut self,
        node: usize,
        before: Option<Vec<DataFileWithBitFlips>>,
    ) {
        let Some(mut files) = before else { return self.expect_healing(false) };
        let disk_state = self.hosts[node].medium.lock();
        let now = disk_state.durable_file("current.durus").expect("just read").durable();
        let bits = files[node].bytes.iter().zip(now).map(|(before, now)| before ^ now);
        files[node].flips = bits.enumerate().filter(|(_, bits)| *bits != 0).collect();
        drop(disk_state);
        let is_enough = self.are_enough_restorable(&files);
        self.expect_healing(is_enough);
    }

    /// Checks after the faults that the nodes reconstruct their files, if enough bytes are intact.
    pub(super) fn check_restored(&mut self) {
        if !self.soundness.is_enough {
            return;
        }
        if self.hosts.len() == 1 {
            // A single node sends no heartbeats, so only its status shows that it serves.
            return self.poll_or_fail("SoundIsEnough: the only node does not serve", |world| {
                world.hosts[0].process.is_some() && world.asked_status(0)["master"].is_string()
            });
        }
        let end = self.now + RESTORED_WITHIN_US + self.backlog_us();
        assert!(
            self.until(end, has_master),
            "violated SoundIsEnough: every byte is sound on some disk, but there is no master;{}",
            self.ledger.describe()
        );
    }

    /// For damage that the cluster need not repair: returns whether it recovers anyway, or its status promises that.
    /// Otherwise checks the advice in the status.
    pub(super) fn says_it_heals(&mut self) -> bool {
        self.mend();
        self.until(self.now + SAYS_WITHIN_US, |_| false);
        let committed = self.ledger.committed_top.map_or(0, |(seq, _)| seq);
        if let Some(node) = (0..self.hosts.len()).find(|node| self.ledger.says(*node).is_master) {
            // The master's own disk may briefly be behind those of its slaves.
            let has_all = |world: &mut World| world.ledger.last_seq(node) >= committed;
            assert!(
                self.until(self.now + SAYS_WITHIN_US, has_all),
                "violated ProvedOnly: n{} is master, but its file lacks the committed seq {committed};{}",
                node + 1,
                self.ledger.describe()
            );
        }
        let running = |node: &usize| self.hosts[*node].process.is_some();
        let leads = |node: &usize| self.ledger.says(*node).leads;
        let Some(by) = (0..self.hosts.len()).filter(running).max_by_key(leads) else {
            assert!(self.hosts[0].refused, "violated SaysWhy: no node runs, and none has said why");
            return false;
        };
        self.soundness.asked = Some(self.ask(by, Verb::Status(Status::default())));
        self.until(self.now + SAYS_WITHIN_US, |world| world.soundness.status.is_some());
        let status = self.soundness.status.take().expect("violated SaysWhy: there is no status");
        let (summary, next) = (status["summary"].to_string(), status["next"].to_string());
        self.trace.line(format_args!("the status says: {summary} {next}"));
        if status["verdict"] == "healthy" || next.contains("recovers automatically") {
            return true;
        }
        let is_served = status["verdict"] == "degraded";
        let says_why = is_served && summary.contains("damaged")
            || WAYS_ON.iter().any(|way| next.contains(way));
        if !says_why {
            // The cluster may have healed, and be in an ordinary election or rebase. The rest of the run must show
            // that.
            assert!(
                self.until(self.now + SAYS_WITHIN_US, has_master),
                "violated SaysWhy: the cluster does not heal, and the status shows no way on: {summary} {next}"
            );
            return true;
        }
        self.count("cluster that cannot heal says why");
        self.check_nothing_gone();
        false
    }

    fn check_nothing_gone(&self) {
        for (node, end) in &self.soundness.ends {
            let disk_state = self.hosts[*node].medium.lock();
            let has_it = |entry: &Entry| match entry {
                Entry::File(number) => disk_state.inode(*number).is_some_and(|inode| {
                    inode.durable().windows(end.len()).any(|bytes| bytes == end)
                }),
                Entry::Link(_) => false,
            };
            assert!(
                disk_state.durable_names().values().any(has_it) || self.ledger.says(*node).counts,
                "violated NothingErased: the end of n{}'s damaged file is gone",
                node + 1
            );
        }
    }

    pub(super) fn on_soundness_status(&mut self, reply: &AdminReply) {
        if self.soundness.asked.take_if(|asked| *asked == reply.id).is_some() {
            self.soundness.status = serde_json::from_slice(&reply.json).ok();
        }
    }
}
