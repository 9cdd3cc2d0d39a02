//! Finds out whether the cluster was rolled back to an earlier epoch.
//!
//! A proxy uses no master of an older epoch than the newest that it has heard of. Such a master is usually one that was
//! replaced and does not know it. But after a reset of all disks it is the only one. To tell these apart, the proxy
//! asks it for a new enrollment, under its next id. Raft commits that only in the present epoch. So if it succeeds, the
//! newer epoch is lost. No node can know that, so the proxy tells the master, whose status then reports the loss.

use packmaster_proto::proxy::Follow;
use packmaster_proto::proxy::link_message::Kind;
use packmaster_proto::replication::{Enrollment, Register, RegisterReply};

use super::{Proxy, ProxyLifecycle};
use crate::delays::{ASK_AGAIN_MS, RetryTimer};
use crate::types::{Epoch, LinkId};

/// The enrollment request to the master of an older epoch. Meanwhile the proxy sends nothing for its sessions.
pub(super) struct EpochResetProbe {
    probed_epoch: Epoch,
    resend_timer: RetryTimer,
}

impl Proxy {
    /// Begins, repeats or ends the probe for a reset.
    pub(super) fn poll_epoch_reset_probe(&mut self) {
        let older = self.nodes.poll_outdated_master_epoch(self.now);
        let older = if matches!(self.lifecycle, ProxyLifecycle::Leaving(_)) { None } else { older };
        if self.rollback_probe.as_ref().is_some_and(|probe| Some(probe.probed_epoch) != older) {
            return self.restart_following();
        }
        let Some((probed_epoch, link)) = older.zip(self.nodes.followed_link()) else { return };
        let id = self.enrollment.next_proxy_id().0;
        if self.rollback_probe.is_none() {
            self.incarnation += 1;
            let follow = Follow { proxy: id, name: self.setup.name.clone(), ..Follow::default() };
            self.send(link, Kind::Follow(follow));
        }
        let probe = EpochResetProbe { probed_epoch, resend_timer: RetryTimer::default() };
        let probe = self.rollback_probe.get_or_insert(probe);
        if probe.resend_timer.take_if_due(ASK_AGAIN_MS, self.now) {
            self.send_enrollment(link, probed_epoch, id, Enrollment::default());
        }
    }

    pub(super) fn on_epoch_reset_probe_reply(&mut self, reply: &RegisterReply) {
        let is_answer = |probe: &mut EpochResetProbe| {
            (reply.epoch, reply.boot) == (probe.probed_epoch.0, self.enrollment.next_proxy_id().0)
                && reply.enrolled != 0
        };
        let Some(probe) = self.rollback_probe.take_if(is_answer) else { return };
        let epoch = probe.probed_epoch;
        let (_, lost_epoch) = self.nodes.cluster_id_and_epoch();
        slog::warn!(self.setup.log, "the cluster was put back to an earlier epoch"; "epoch" => epoch.0,
            "before" => lost_epoch.0);
        let has_outlived_epoch = self.given_up_epoch.take() != Some(lost_epoch);
        // Otherwise the cluster would wait for the old enrollment until it expires.
        let id = self.enrollment.id.0;
        let enrolled = self.enrollment.index;
        if enrolled != 0
            && let Some(link) = self.nodes.followed_link()
        {
            self.incarnation += 1;
            self.send(link, Kind::Follow(Follow { proxy: id, ..Follow::default() }));
            let leave =
                Enrollment { enrolled, leaves: true, has_outlived_epoch, ..Enrollment::default() };
            self.send_enrollment(link, epoch, id, leave);
        }
        self.nodes.roll_back_to_epoch(epoch);
        self.on_enrollment_ended();
    }

    fn send_enrollment(&mut self, link: LinkId, epoch: Epoch, id: u64, enrollment: Enrollment) {
        let proxy = Some(Enrollment { incarnation: self.incarnation, ..enrollment });
        let register = Register { epoch: epoch.0, boot: id, proxy, ..Register::default() };
        self.send(link, Kind::Register(register));
    }
}
