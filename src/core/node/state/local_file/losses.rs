//! Counts the clients' transactions that are cut from this node's file, and reports them to the cluster through Raft
//! (`control::losses`).

use std::collections::BTreeMap;

use packmaster_proto::control::TailLost;
use packmaster_proto::control::command::Kind as CommandKind;
use serde::{Deserialize, Serialize};

use crate::delays::{LOSS_AGAIN_MS, RetryTimer};
use crate::node::state::{Context, consensus};
use crate::shelf::TransactionKind;
use crate::storage::{Disk, DiskError};
use crate::types::{Epoch, NodeId, Seq};

/// When the end of the file is cut off, at most this many of its transactions are counted, the newest ones.
const COUNTED_TRANSACTIONS_MAX: u64 = 10_000;

/// Begins a line in the header of an orphan file. Five numbers follow: an epoch, how many client transactions of that
/// epoch were cut, the seq after which the file was cut, the newest seq of these transactions, and the time in
/// microseconds since 1970.
const LOST_COMMITS_LINE_PREFIX: &str = "commits_of_epoch ";

/// At a start the headers of the newest orphan files are read: of at most this many files, and at most this many bytes
/// of each.
const ORPHANS_READ_MAX: usize = 32;
const ORPHAN_HEADER_BYTES_MAX: u64 = 4096;

const UNREPORTED_LOSSES_MAX: usize = 64;

/// What was cut from this node's file and is not in the replicated state yet.
#[derive(Default, Serialize, Deserialize)]
pub struct UnreportedCutTails {
    lost_tails: Vec<TailLost>,
    report_timer: RetryTimer,
}

impl UnreportedCutTails {
    /// `lost_tails`: losses that earlier processes of this node have not reported.
    pub fn new(lost_tails: Vec<TailLost>) -> UnreportedCutTails {
        UnreportedCutTails { lost_tails, report_timer: RetryTimer::default() }
    }

    pub fn unreported_count(&self) -> usize {
        self.lost_tails.len()
    }

    /// Drops all losses but the first `count` ones, since the file was not cut back after all.
    pub fn truncate(&mut self, count: usize) {
        self.lost_tails.truncate(count);
    }
}

/// Counts the clients' transactions after `point`. The file is about to be cut back to there, or to be replaced by
/// one that has nothing of it after `point`. `kept` is the file that keeps the removed part. Returns lines for the
/// header of that file, which tell the node's next process what it may still have to report.
pub fn record_lost_commits(point: Seq, kept: &str, cx: &mut Context) -> String {
    let mut lost: BTreeMap<Epoch, (u64, Seq)> = BTreeMap::new();
    let tip = cx.file.shelf.tip();
    let first = Seq(point.0.max(tip.seq.0.saturating_sub(COUNTED_TRANSACTIONS_MAX)) + 1);
    for seq in (first.0..=tip.seq.0).map(Seq) {
        let Ok(Some(meta)) = cx.file.shelf.meta_at(seq) else { continue };
        if let TransactionKind::Commit = meta.kind {
            let (count, newest) = lost.entry(meta.epoch).or_default();
            *count += 1;
            *newest = seq;
        }
    }
    let mut lines = String::new();
    for (epoch, (transactions, newest)) in lost {
        let at_wall_us = cx.now.wall_us;
        let after_seq = point.0;
        lines += &format!(
            "{LOST_COMMITS_LINE_PREFIX}{epoch} {transactions} {after_seq} {newest} {at_wall_us}\n"
        );
        if cx.unreported_cut_tails.lost_tails.len() < UNREPORTED_LOSSES_MAX {
            cx.unreported_cut_tails.lost_tails.push(TailLost {
                node: cx.setup.id.0,
                epoch: epoch.0,
                transactions,
                after_seq,
                to_seq: newest.0,
                kept: kept.to_string(),
                at_wall_us,
                ..TailLost::default()
            });
        }
    }
    lines
}

/// Reports what was cut off to the cluster, until the replicated state contains it. The state decides whether any
/// of it was acknowledged.
pub fn report_lost_tails(cx: &mut Context) {
    // The orphan file that the report names must exist by then.
    if cx.unreported_cut_tails.lost_tails.is_empty() || cx.file.is_cutting {
        return;
    }
    let control = &cx.control;
    // This node's copy of the state may not have reached the end of that epoch yet.
    let is_over = |lost: &TailLost| control.epoch().0 > lost.epoch;
    let unreported = &mut cx.unreported_cut_tails;
    unreported.lost_tails.retain(|lost| !is_over(lost) || control.may_be_lost(lost).is_ok());
    let due = unreported.report_timer.is_due(LOSS_AGAIN_MS, cx.now);
    if !due || cx.raft.driver().leader().is_none() {
        return;
    }
    let judged = Vec::from_iter(unreported.lost_tails.iter().filter(|lost| is_over(lost)).cloned());
    if !judged.is_empty() {
        unreported.report_timer = RetryTimer::since(cx.now);
    }
    for lost in judged {
        consensus::propose(CommandKind::TailLost(lost), cx);
    }
}

/// What earlier processes of this node have cut off, according to the headers of the newest orphan files. The state
/// knows most of it already. An unreadable header is skipped, since it only serves to inform people.
pub fn read_earlier_losses(disk: &dyn Disk, node: NodeId) -> Result<Vec<TailLost>, DiskError> {
    let names = disk.list()?.into_iter().filter(|name| name.ends_with(".orphan"));
    let mut names: Vec<String> = names.collect();
    names.sort();
    let newest = names.split_off(names.len().saturating_sub(ORPHANS_READ_MAX));
    let losses_in = |name: &String| read_orphan_losses(disk, name, node).unwrap_or_default();
    Ok(newest.iter().flat_map(losses_in).collect())
}

fn read_orphan_losses(disk: &dyn Disk, name: &str, me: NodeId) -> Result<Vec<TailLost>, DiskError> {
    let file = disk.open(name)?;
    let mut head = vec![0; file.len()?.min(ORPHAN_HEADER_BYTES_MAX) as usize];
    file.read_at(0, &mut head)?;
    let text = String::from_utf8_lossy(&head);
    let header = text.split("\n\n").next().unwrap_or_default();
    let lines = header.lines().filter_map(|line| line.strip_prefix(LOST_COMMITS_LINE_PREFIX));
    Ok(lines.filter_map(|line| parse_lost_tail_line(line, name, me)).collect())
}

fn parse_lost_tail_line(line: &str, kept: &str, node: NodeId) -> Option<TailLost> {
    let mut numbers = line.split(' ').map(|number| number.parse::<u64>().ok());
    let mut next = || numbers.next().flatten();
    Some(TailLost {
        node: node.0,
        epoch: next()?,
        transactions: next()?,
        after_seq: next()?,
        to_seq: next()?,
        at_wall_us: next()?,
        kept: kept.to_string(),
        ..TailLost::default()
    })
}
