//! The role's part of heartbeats and reports.

use packmaster_proto::control::{Beat, NodeReport};

use crate::node::handlers::role::Role;
use crate::node::state::{Context, local_file, members};
use crate::plausible::PeerClaimKind;

impl Role {
    /// Why another node should be master, although this node still answers; None if nothing is wrong.
    pub fn failing(&self, cx: &Context) -> Option<String> {
        self.other_failure(cx).or_else(|| self.space_failure(cx))
    }

    /// Like `failing`, without a lack of disk space.
    pub(super) fn other_failure(&self, cx: &Context) -> Option<String> {
        if let Some(why) = cx.stopping.stopped() {
            return Some(why.to_owned());
        }
        if let Some(ms) = local_file::stuck_ms(cx) {
            return Some(format!("its disk has not finished a task for {ms} ms"));
        }
        if let Some(text) = cx.file.nameless_text() {
            return Some(text);
        }
        // If this node were elected, it would never learn of it.
        if cx.peers.claims().stands(PeerClaimKind::OtherLog, cx.now) {
            return Some("its Raft log and the Raft leader's differ in what is committed, so it learns of no decision: \
                the disk of one of the two nodes was reset"
                .into());
        }
        if self.has_damage_only_here(cx) {
            return Some(
                "transactions that the other nodes lack are damaged on its disk".to_string(),
            );
        }
        None
    }

    /// Whether this node is in sync: it is the serving master, or a slave of the current epoch whose file is a verified
    /// prefix of the master's and whose link is not stalled. Always false while the node is quarantined or recovering,
    /// and while its file is not the current generation's, is being cut back, has lost its name, or has no space for
    /// what is committed.
    pub fn in_step(&self, cx: &Context) -> bool {
        if cx.voter.quarantined().is_some()
            || cx.voter.recovering().is_some()
            || !local_file::is_current_file(cx)
            || cx.file.cutting()
            || cx.file.is_nameless()
            || cx.file.is_left_behind()
        {
            return false;
        }
        match self {
            Role::Master(master) => master.open,
            Role::Slave(slave) => {
                let is_stalled = cx.peers.is_stalled(slave.master);
                slave.is_prefix(cx.file.tip().seq)
                    && slave.epoch == cx.control.epoch()
                    && !is_stalled
            }
            Role::None => false,
        }
    }

    /// Fills in the role's fields of a heartbeat.
    pub fn fill_heartbeat(&self, beat: &mut Beat, cx: &Context) {
        beat.in_step = self.in_step(cx);
        beat.failing = self.failing(cx).unwrap_or_default();
        self.put_space(beat, cx);
        let Some(master) = self.as_master() else { return };
        beat.open = master.open;
        beat.drained_for = master.drained_for(cx).map_or(0, |transfer_target| transfer_target.0);
        master.put_voters(beat, cx);
        beat.opening_moved_bytes = master.opening_moved_bytes();
        beat.acknowledged_seq = if master.open { cx.acknowledged.upto().0 } else { 0 };
    }

    pub fn put_report(&self, report: &mut NodeReport, cx: &Context) {
        match self {
            Role::Master(master) => master.put_durability(report, cx),
            Role::Slave(slave) => {
                report.lag_bytes = slave.announced.offset.saturating_sub(cx.file.durable().offset);
            }
            Role::None => {}
        }
    }

    /// What the node is doing, for the status.
    pub fn text(&self, is_fetching: bool, cx: &Context) -> String {
        let tip = cx.file.tip().seq;
        let text = match self {
            Role::Master(master) if master.open => "open",
            Role::Master(_) if is_fetching => "elected, fetching what it lacks",
            Role::Master(_) => "elected, opening",
            Role::Slave(slave) if !slave.is_prefix(tip) => "connecting to the master",
            Role::Slave(slave) if slave.announced.seq > cx.file.durable().seq => "catching up",
            Role::Slave(_) => "in step",
            Role::None if members::is_witness(cx) => "votes, keeps no data",
            Role::None => "waiting for an election",
        };
        text.into()
    }
}
