//! The role's part of heartbeats and reports.

use packmaster_proto::control::{Beat, DiskSpace, NodeReport};

use crate::node::handlers::role::Role;
use crate::node::handlers::role::master::Master;
use crate::node::state::{Context, local_file, members};
use crate::plausible::PeerClaimKind;

impl Role {
    /// Why another node should be master, although this node still answers; None if nothing is wrong.
    pub fn failing(&self, cx: &Context) -> Option<String> {
        self.other_failure(cx).or_else(|| self.space_failure(cx))
    }

    fn other_failure(&self, cx: &Context) -> Option<String> {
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
        let is_damaged = self.as_master()?.has_damage_only_here(cx);
        is_damaged.then(|| "transactions that the other nodes lack are damaged on its disk".into())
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
                slave.is_prefix(cx.file.tip().seq)
                    && slave.epoch == cx.control.epoch()
                    && !cx.peers.is_stalled(slave.master)
            }
            Role::None => false,
        }
    }

    pub fn fill_heartbeat(&self, beat: &mut Beat, cx: &Context) {
        beat.in_step = self.in_step(cx);
        beat.failing = self.failing(cx).unwrap_or_default();
        beat.space = cx.file.has_reserve().then(|| DiskSpace {
            commit_bytes: cx.file.commit_space_bytes(),
            is_full: cx.file.is_disk_full(),
            is_only_failure: !beat.failing.is_empty() && self.other_failure(cx).is_none(),
            ..DiskSpace::default()
        });
        if let Role::Master(master) = self {
            master.fill_heartbeat(beat, cx);
        }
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

impl Master {
    fn fill_heartbeat(&self, beat: &mut Beat, cx: &Context) {
        if let Some(space) = &mut beat.space {
            self.report_space_needs(space, cx);
        }
        beat.open = self.open;
        beat.drained_for = self.drained_for(cx).map_or(0, |slave| slave.0);
        self.put_voters(beat, cx);
        let to_slaves: u64 = self.followers.values().map(|follower| follower.moved_bytes()).sum();
        beat.opening_moved_bytes = self.moved.bytes() + to_slaves;
        beat.acknowledged_seq = if self.open { cx.acknowledged.upto().0 } else { 0 };
    }
}
