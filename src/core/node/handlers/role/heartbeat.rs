//! The role's part of heartbeats and reports.

use packmaster_proto::control::{Beat, DiskSpace, NodeReport};

use crate::delays::DAMAGED_MASTER_PATIENCE_MS;
use crate::node::handlers::role::Role;
use crate::node::state::{Context, local_file, members};
use crate::plausible::PeerClaimKind;
use crate::policy::disk_space::FREE_BYTES_MIN;
use crate::storage::CHECK_BLOCK;
use crate::types::bytes_text;

fn has_other_raft_log(cx: &Context) -> bool {
    cx.peers.unproved_claims().is_claim_accepted(PeerClaimKind::OtherLog, cx.now)
}

impl Role {
    /// Why another node should be master, although this node still answers; None if nothing is wrong.
    pub fn failure_reason(&self, cx: &Context) -> Option<String> {
        self.non_space_failure_text(cx).or_else(|| self.own_disk_shortage_reason(cx))
    }

    fn non_space_failure_text(&self, cx: &Context) -> Option<String> {
        if let Some(why) = cx.shutdown.disk_failure_text() {
            return Some(why.to_owned());
        }
        // This comes first, since tasks wait while the node has no directory.
        if let Some(text) = cx.file.unlinked_file_text() {
            return Some(text);
        }
        if let Some(ms) = local_file::disk_stuck_ms(cx) {
            return Some(format!("its disk has not finished a task for {ms} ms"));
        }
        // If this node were elected, it would never learn of it.
        if has_other_raft_log(cx) {
            return Some("its Raft log and the Raft leader's differ in what is committed, so it learns of no decision: \
                the disk of one of the two nodes was reset"
                .into());
        }
        let is_damaged = self.as_master().is_some() && has_uncommitted_damage(cx);
        is_damaged.then(|| "transactions that the other nodes lack are damaged on its disk".into())
    }

    fn own_disk_shortage_reason(&self, cx: &Context) -> Option<String> {
        if cx.file.is_waiting_for_space() && cx.file.space_for_commits_bytes() >= FREE_BYTES_MIN {
            return Some("the commits that it has missed do not fit on its disk".to_owned());
        }
        if cx.file.is_disk_full() {
            return Some("its disk is full".to_owned());
        }
        if let Some(master) = self.as_open_master()
            && let Some(bytes) = master.commit_space().bytes_for_other_master(cx)
        {
            return Some(format!("its disk has no space for a commit of {}", bytes_text(bytes)));
        }
        // Older files and the file of a pack take their space only for a time.
        let room_bytes = cx.file.capacity().map(|it| it.bytes.saturating_sub(cx.file.tip().offset));
        let free_bytes =
            room_bytes.or(cx.file.free_disk_bytes()).filter(|bytes| *bytes < FREE_BYTES_MIN)?;
        Some(format!("its disk is nearly full: {} KiB are left", free_bytes >> 10))
    }

    /// Whether this node is in sync: it is the serving master, or a slave of the current epoch whose file is a verified
    /// prefix of the master's and whose link is not stalled. Always false while the node is quarantined or recovering,
    /// and while its file is not the current generation's, is being cut back, has lost its name, or has no space for
    /// what is committed.
    pub fn is_in_sync(&self, cx: &Context) -> bool {
        if cx.voter.quarantine().is_some()
            || cx.voter.unrecovered_loss().is_some()
            || !local_file::has_elected_file(cx)
            || cx.file.is_cutting()
            || cx.file.is_unlinked()
            || cx.file.is_behind_for_lack_of_space()
        {
            return false;
        }
        match self {
            Role::Master(master) => master.is_open(),
            Role::Slave(slave) => {
                slave.is_verified_prefix(cx.file.tip().seq)
                    && slave.epoch() == cx.control.epoch()
                    && !cx.peers.is_link_stalled(slave.master())
            }
            Role::None => false,
        }
    }

    pub fn fill_heartbeat(&self, beat: &mut Beat, cx: &Context) {
        beat.in_step = self.is_in_sync(cx);
        beat.failing = self.failure_reason(cx).unwrap_or_default();
        beat.space = cx.file.has_disk_reserve().then(|| DiskSpace {
            commit_bytes: cx.file.space_for_commits_bytes().min(crate::AMOUNT_MAX),
            is_full: cx.file.is_disk_full(),
            is_only_failure: !beat.failing.is_empty() && self.non_space_failure_text(cx).is_none(),
            ..DiskSpace::default()
        });
        if let Role::Master(master) = self {
            master.fill_heartbeat(beat, cx);
        }
        // The rate changes with every write, and only a handover needs it.
        let masters_beat = match self {
            Role::Slave(slave) => cx.peers.health().heartbeat(slave.master()),
            _ => Some(&*beat),
        };
        if masters_beat.is_some_and(|beat| beat.commits_wait_for_disk) {
            beat.disk_bytes_per_s = local_file::disk_bytes_per_s(cx).unwrap_or(0);
        }
    }

    pub fn fill_report(&self, report: &mut NodeReport, cx: &Context) {
        report.has_other_raft_log = has_other_raft_log(cx);
        if let Some(master) = self.as_open_master() {
            master.fill_report(report, cx);
        } else if let Role::Slave(slave) = self {
            report.lag_bytes = slave.announced().offset.saturating_sub(cx.file.durable().offset);
        }
    }

    pub fn status_text(&self, is_fetching: bool, cx: &Context) -> String {
        let tip = cx.file.tip().seq;
        let text = match self {
            Role::Master(master) if master.is_open() => "open",
            Role::Master(_) if is_fetching => "elected, fetching what it lacks",
            Role::Master(_) => "elected, opening",
            Role::Slave(slave) if !slave.is_verified_prefix(tip) => "connecting to the master",
            Role::Slave(slave) if slave.announced().seq > cx.file.durable().seq => "catching up",
            Role::Slave(_) => "in step",
            Role::None if members::is_witness(cx) => "votes, keeps no data",
            Role::None => "waiting for an election",
        };
        text.into()
    }
}

/// Whether transactions that perhaps no other node has are damaged. They can be neither sent nor committed.
fn has_uncommitted_damage(cx: &Context) -> bool {
    let committed_end = cx.file.shelf().end_of(cx.file.committed()).unwrap_or(0);
    let from = committed_end - committed_end % CHECK_BLOCK;
    local_file::first_uncommitted_bad_block(from, DAMAGED_MASTER_PATIENCE_MS, cx).is_some()
}
