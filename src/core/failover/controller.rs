//! Decides what the Raft leader proposes next, and why.
//!
//! The controller keeps no essential state: a new leader asks the voters again and comes to the same result.
//! `decide_next_actions` is called after every event and returns commands to propose and requests to send. A command
//! that is proposed twice, or on an old state, is refused by the state itself.

mod invariants;

use std::collections::BTreeMap;

use packmaster_proto::control::command::Kind;
use packmaster_proto::control::{Beat, FenceCommand, NodeReport, Opened, PromoteProgress, Reason};
use serde::{Deserialize, Serialize};

use super::archiver::ArchiverChoice;
use super::election::{self, ElectionOutcome, VoterPositionReport};
use super::health::FailureVotes;
use super::hold_down::ElectionRateLimiter;
use super::maintenance::MaintenanceTimers;
pub use super::maintenance::check_successor_for_drain;
use super::members::MemberWaits;
use super::packs::{PackScheduler, switch};
pub use super::progress::PromoteRequest;
use super::progress::{OpeningProgress, PendingPromotion, PromoteStep};
pub use super::promote::may_promote;
use super::slow_master::HandoverObstacle;
use super::speed::is_disk_writing;
use super::stalls::{self, StallFailoverState};
pub use super::timing::Timing;
pub use super::view::ControllerView;
use crate::control::{AUTOMATIC, ElectionPhase, LOW_SPACE_LEVEL, Member};
use crate::delays::{
    ELECTION_STUCK_MS, FENCE_AGAIN_MS, PROPOSE_AGAIN_MS, RetryTimer, STUCK_FENCE_AGAIN_MS,
};
use crate::plausible::EPOCH_AHEAD_MAX;
use crate::policy::commit_space;
use crate::policy::failed_packs::room_handover_reason;
use crate::policy::quorums::reports_needed;
use crate::types::{BootId, Epoch, Generation, NodeId, Now, PackId};

#[derive(Debug, PartialEq)]
pub enum ControllerAction {
    Propose(Kind),
    AskFence {
        voter: NodeId,
        epoch: Epoch,
    },
    /// Tells the node to build. With a `transfer_target`, tells the master to hold commits until that node has all of
    /// them and can take over.
    PackTurn {
        node: NodeId,
        pack: PackId,
        generation: Generation,
        transfer_target: Option<NodeId>,
    },
    /// A pack is due but cannot begin.
    PackWaits {
        why_due: String,
        why_blocked: String,
    },
    /// The election cannot continue until a person acts.
    Alarm(String),
    /// This leader is about to leave the cluster: another node must lead Raft.
    LeadRaft(NodeId),
    /// A promote waits, since its target is missing this many bytes.
    PromoteWaits {
        target: NodeId,
        lacks_bytes: u64,
    },
    /// A promote is cancelled.
    PromoteCancelled {
        target: NodeId,
        asked_by: String,
        why: String,
    },
}

/// What the Raft leader remembers between two decisions. On other nodes, the controller is empty.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct Controller {
    position_reports: BTreeMap<NodeId, VoterPositionReport>,
    /// The fence that `position_reports` answer, and when this leader first saw it.
    current_fence_since: Option<(Epoch, Now)>,
    fence_request_timers: BTreeMap<NodeId, RetryTimer>,
    /// When the disk of a voter that has not reported was last at work.
    awaited_disk_wrote_at: Now,
    last_proposal: Option<(Kind, RetryTimer)>,
    pending_promotion: Option<PendingPromotion>,
    /// The present election, until its master opens.
    master_opening_progress: Option<OpeningProgress>,
    /// Since when a node has reported that it left this epoch, although the epoch is open.
    epoch_abandoned_since: Option<(Epoch, Now)>,
    pub(super) epoch_open_since: Option<(Epoch, Now)>,
    /// Since when clients have been waiting for a master.
    pub(super) outage_start: Option<Now>,
    pub(super) pack_scheduler: PackScheduler,
    pub(super) member_waits: MemberWaits,
    pub(super) maintenance_timers: MaintenanceTimers,
    pub(super) stall_failover: StallFailoverState,
    pub(super) slow_master_obstacle: Option<HandoverObstacle>,
    last_alarm: Option<String>,
    /// Why no master can be elected: data may be missing, and no report that is still expected can prove otherwise.
    election_blocked_reason: Option<String>,
    /// Limits how often an epoch is ended so that a recovered node counts again.
    pub(super) recovery_election_limiter: ElectionRateLimiter,
    /// Limits how often a dropped voter is made a voter again.
    pub(super) voter_readmission_limiter: ElectionRateLimiter,
    pub(super) archiver_choice: ArchiverChoice,
    pub(super) unseen_tails_timer: RetryTimer,
}

impl Controller {
    /// Resets the controller when this node is not the Raft leader. The next leader asks the voters again.
    pub fn reset(&mut self) {
        *self = Controller::default();
    }

    /// Asks for a promote. `epoch` and `now` are those of the request.
    pub fn request_promotion(&mut self, request: PromoteRequest, epoch: Epoch, now: Now) {
        self.pending_promotion = Some(PendingPromotion::new(request, epoch, now));
    }

    /// The last promote that this leader was asked for, for its heartbeats.
    pub fn promote_progress(&self) -> Option<PromoteProgress> {
        self.pending_promotion.as_ref().map(PendingPromotion::progress_report)
    }

    /// Why no master can be elected, for this leader's heartbeats.
    pub fn why_election_is_blocked(&self) -> Option<&str> {
        self.election_blocked_reason.as_deref()
    }

    /// Why a master whose disk keeps delaying commits does not hand over, for this leader's reports.
    pub(crate) fn why_slow_master_stays(&self) -> Option<HandoverObstacle> {
        self.slow_master_obstacle
    }

    /// Adds why packs and changes of the members wait to this leader's report.
    pub(crate) fn report_waits(&self, report: &mut NodeReport) {
        self.pack_scheduler.fill_node_report(report);
        self.member_waits.fill_node_report(report);
    }

    pub(super) fn is_promote_waiting(&self) -> bool {
        self.pending_promotion.as_ref().is_some_and(PendingPromotion::is_waiting)
    }

    /// Records a voter's answer to `ControllerAction::AskFence`. Its newest report counts.
    pub fn on_position_report(&mut self, from: NodeId, report: VoterPositionReport) {
        self.position_reports.insert(from, report);
    }

    /// Returns what must be done now. To be called often: some decisions depend only on the time.
    pub fn decide_next_actions(&mut self, view: &ControllerView<'_>) -> Vec<ControllerAction> {
        let mut out = Vec::new();
        self.slow_master_obstacle = None;
        self.pack_scheduler.forget_waits();
        self.member_waits.observe(view);
        if view.state.pending_election().is_none() {
            self.election_blocked_reason = None;
        }
        match view.state.phase() {
            ElectionPhase::None => self.start_first_election(view, &mut out),
            ElectionPhase::Fencing { .. } => self.elect_from_reports(view, &mut out),
            ElectionPhase::Elected { opened: false } => self.await_master_opening(view, &mut out),
            ElectionPhase::Elected { opened: true } => {
                self.supervise_open_master(view, &mut out);
                if out.is_empty() {
                    self.poll_packs(view, &mut out);
                }
                let is_due =
                    |(_, sent): &(Kind, RetryTimer)| sent.is_due(PROPOSE_AGAIN_MS, view.now);
                if out.is_empty() && self.last_proposal.as_ref().is_none_or(is_due) {
                    self.propose_better_archiver(view, &mut out);
                }
            }
        }
        self.end_expired_maintenance(view, &mut out);
        // This comes first, since Raft would refuse it behind a fence.
        out.splice(..0, self.propose_what_tails_show(view));
        out
    }

    fn start_first_election(&mut self, view: &ControllerView<'_>, out: &mut Vec<ControllerAction>) {
        let is_up = |member: &Member| member.disk_uuid.is_some() && view.is_alive(member.id);
        if !view.state.members().all(is_up) {
            return;
        }
        let known = |id| view.heartbeat(id).map(|beat| beat.command_level);
        let fence = FenceCommand {
            reason: Reason::Bootstrap.into(),
            asked_by: AUTOMATIC.into(),
            why: "first election".into(),
            packs_on_low_space: view.timing.pack_gain_bytes_min.is_some()
                && view.state.member_lacking_level(LOW_SPACE_LEVEL, known).is_none(),
            ..FenceCommand::default()
        };
        self.propose_fence(view, fence, out);
    }

    // ---- fenced: collect reports, elect ----

    /// Asks the voters for their promises while Raft still stores this fence, which saves a sync and a round trip.
    ///
    /// The fence may never be committed, and then another election must end the promised epoch. So this is done only
    /// for a master that a majority has lost anyway. It is safe only for the very next epoch (model `early_promise`).
    pub fn ask_voters_before_fence(
        &mut self,
        fence: &FenceCommand,
        view: &ControllerView<'_>,
    ) -> Vec<ControllerAction> {
        let mut out = Vec::new();
        let epoch = Epoch(fence.epoch);
        let is_lost = matches!(fence.reason(), Reason::MasterDead | Reason::MasterSilent);
        let is_next = view.state.is_open() && epoch.0 == view.state.epoch().0 + 1;
        if is_lost && is_next && !mutant!(PromiseAwaitsRaft) {
            self.reset_for_new_fence(epoch, view.now);
            self.request_missing_reports(epoch, view, &mut out);
        }
        out
    }

    /// Forgets the reports about an earlier fence, unless this leader has seen the fence of `epoch` before.
    fn reset_for_new_fence(&mut self, epoch: Epoch, now: Now) {
        if self.current_fence_since.map(|(of, _)| of) == Some(epoch) {
            return;
        }
        self.current_fence_since = Some((epoch, now));
        if !mutant!(OldReportsCounted) {
            self.position_reports.clear();
        }
        self.fence_request_timers.clear();
        self.outage_start.get_or_insert(now);
    }

    fn request_missing_reports(
        &mut self,
        epoch: Epoch,
        view: &ControllerView<'_>,
        out: &mut Vec<ControllerAction>,
    ) {
        let is_stuck = self
            .current_fence_since
            .is_some_and(|(_, since)| view.now.since_ms(since) >= ELECTION_STUCK_MS)
            && !mutant!(StuckElectionAsksOften);
        for voter in view.state.voters() {
            let report = self.position_reports.get(&voter);
            if report.is_some_and(|report| report.counts_for_majority(view.state)) {
                continue;
            }
            let timer = self.fence_request_timers.entry(voter).or_default();
            let again_ms =
                if is_stuck && report.is_some() { STUCK_FENCE_AGAIN_MS } else { FENCE_AGAIN_MS };
            if timer.take_if_due(again_ms, view.now) {
                out.push(ControllerAction::AskFence { voter, epoch });
            }
        }
    }

    fn elect_from_reports(&mut self, view: &ControllerView<'_>, out: &mut Vec<ControllerAction>) {
        let Some(fence) = view.state.pending_election() else { return };
        let epoch = fence.epoch;
        self.reset_for_new_fence(epoch, view.now);
        self.pending_promotion.take_if(|promote| Some(promote.request.target) == fence.target);
        let since = self.current_fence_since.expect("just set").1;
        let voters = view.state.voters();
        let is_current =
            |report: &VoterPositionReport| report.epoch == epoch || mutant!(OldReportsCounted);
        // Drops the report of a process that has restarted since, so that the new process is asked. A process that was
        // being stopped could not become master; the new one may. Nothing is lost by this: the promise was durable and
        // binds the new process as well, and an elected process that is gone is no master.
        let has_restarted = |id: &NodeId, report: &VoterPositionReport| {
            view.heartbeat(*id).is_some_and(|beat| {
                beat.boot != report.boot.0
                    && beat.promised == epoch.0
                    && !mutant!(GoneStillReported)
            })
        };
        self.position_reports.retain(|id, report| {
            is_current(report) && voters.contains(id) && !has_restarted(id, report)
        });
        self.request_missing_reports(epoch, view, out);
        let waited_ms = view.now.since_ms(since);
        let limit_ms = view.phase_limit_ms(view.timing.open_timeout_ms);
        // If the others cannot elect a master in time, all reports count again.
        let left_out =
            if waited_ms < limit_ms { stalls::ignored_voters(view, fence) } else { Vec::new() };
        let mut reports = self.position_reports.clone();
        reports.retain(|voter, _| !left_out.contains(voter));
        let awaited = |voter: &NodeId| {
            !reports.contains_key(voter) && view.is_alive(*voter) && !left_out.contains(voter)
        };
        let is_any_awaited = voters.iter().any(awaited);
        let is_expected = |voter: &NodeId| awaited(voter) && !view.health.is_overdue(*voter);
        if waited_ms < view.timing.report_grace_ms && voters.iter().any(is_expected) {
            return;
        }
        // The administrator has chosen this node, so it gets as much time as an elected master gets to open.
        let is_promoted = |id: &NodeId| fence.reason == Reason::Promote && voters.contains(id);
        if waited_ms < limit_ms && fence.target.filter(is_promoted).iter().any(is_expected) {
            return;
        }
        // A voter reports when its disk has written all that it has taken. Beside a witness it would be dropped first.
        let is_writing =
            |voter: &NodeId| awaited(voter) && view.heartbeat(*voter).is_some_and(is_disk_writing);
        if view.state.may_shrink() && voters.iter().any(is_writing) && !mutant!(WritingVoterDropped)
        {
            self.awaited_disk_wrote_at = view.now;
        }
        let is_final = !is_any_awaited
            || waited_ms.min(view.now.since_ms(self.awaited_disk_wrote_at)) >= limit_ms;
        let verdict = election::decide_election(view.state, fence, &reports, is_final);
        if !left_out.is_empty() && !matches!(verdict, ElectionOutcome::Elect(_)) {
            return;
        }
        if let ElectionOutcome::Elect(elect) = &verdict
            && waited_ms < limit_ms
            && switch::voters_that_may_save_pack(view, fence, elect).iter().any(is_expected)
        {
            return;
        }
        self.election_blocked_reason = match &verdict {
            ElectionOutcome::Blocked(why) => Some(why.clone()),
            _ => None,
        };
        match verdict {
            ElectionOutcome::Wait => {}
            // A running node has not reported yet.
            ElectionOutcome::Blocked(_) if is_any_awaited => {}
            ElectionOutcome::Blocked(why) | ElectionOutcome::Alarm(why) => {
                self.raise_alarm_once(why, out)
            }
            ElectionOutcome::Elect(elect) => self.propose(view, Kind::Elect(elect), out),
            // The file's epochs were not known when this epoch was fenced.
            ElectionOutcome::BelowItsFile(why) => {
                self.start_election(view, Reason::Bootstrap, None, AUTOMATIC, &why, out);
            }
        }
    }

    // ---- elected: wait until the master opens ----

    fn await_master_opening(&mut self, view: &ControllerView<'_>, out: &mut Vec<ControllerAction>) {
        let epoch = view.state.epoch();
        if self.master_opening_progress.as_ref().is_none_or(|election| election.epoch != epoch) {
            self.master_opening_progress = Some(OpeningProgress::new(epoch, view.now));
        }
        let (master, boot) = view.state.master().expect("a master was elected");
        if let Some(beat) = view.heartbeat(master).filter(|beat| beat.boot == boot.0)
            && (beat.open || beat.ready_seq != 0)
            && beat.promised == epoch.0
        {
            let waited =
                self.outage_start.map_or(0, |since| view.now.mono_us.saturating_sub(since.mono_us));
            let seq = if beat.open { beat.committed_seq } else { beat.ready_seq };
            let opened = Opened { epoch: epoch.0, seq, clients_waited_us: waited };
            self.propose(view, Kind::Opened(opened), out);
            return;
        }
        if self.shrink_voters_if_no_majority(view, master, out) {
            return;
        }
        let restarted = restarted_master_heartbeat(view).is_some();
        let votes = count_failure_votes(view, master, view.timing.silence_ms);
        let dead = votes.connect_refused_count
            >= reports_needed(view.state.voters().len(), view.state.may_shrink());
        let election = self.master_opening_progress.as_mut().expect("just set");
        let stuck = election.why_master_is_stuck(view, master);
        let why = match (restarted, dead, stuck) {
            (true, ..) => "restarted before it began serving".to_string(),
            (_, true, _) => "died before it began serving".to_string(),
            (.., Some(why)) => why,
            _ => return,
        };
        let why = format!("{} {why}", member_name(view, master));
        self.start_election(view, Reason::NotOpened, None, AUTOMATIC, &why, out);
    }

    // ---- open: watch the master, do what was asked ----

    fn supervise_open_master(
        &mut self,
        view: &ControllerView<'_>,
        out: &mut Vec<ControllerAction>,
    ) {
        let epoch = view.state.epoch();
        if self.epoch_open_since.map(|(of, _)| of) != Some(epoch) {
            self.epoch_open_since = Some((epoch, view.now));
            self.outage_start = None;
        }
        let (master, boot) = view.state.master().expect("a master is open");
        let beat = view.heartbeat(master).filter(|beat| beat.boot == boot.0);
        let is_master_paused = view.state.maintenance().is_paused(master);
        if let Some(beat) = restarted_master_heartbeat(view) {
            let why =
                format!("{} runs as a new process ({:016x})", member_name(view, master), beat.boot);
            let target = (view.state.paused() || is_master_paused).then_some(master);
            self.outage_start = Some(view.now);
            self.start_election(view, Reason::MasterRestarted, target, AUTOMATIC, &why, out);
            return;
        }
        if beat.is_some_and(|beat| beat.leaving) && view.state.voters().len() > 1 {
            let why = format!("{} is shutting down", member_name(view, master));
            self.start_election(view, Reason::HandOver, None, AUTOMATIC, &why, out);
            return;
        }
        if !view.state.paused()
            && (self.shrink_voters_if_no_majority(view, master, out)
                || (!is_master_paused && self.replace_unhealthy_master(view, master, out))
                || self.fence_if_epoch_abandoned(view, master, out)
                || self.fence_for_recovered_node(view, master, out)
                || self.advance_member_change(view, master, out))
        {
            return;
        }
        self.continue_promote(view, master, out);
        self.hand_over_as_planned(view, master, out);
        self.relieve_slow_master(view, master, out);
    }

    /// Fences for a promote once its target has nearly caught up. Until then the present master continues.
    fn continue_promote(
        &mut self,
        view: &ControllerView<'_>,
        master: NodeId,
        out: &mut Vec<ControllerAction>,
    ) {
        let Some(mut promote) = self.pending_promotion.take() else { return };
        if promote.request.target == master {
            return;
        }
        match promote.decide_next_step(view, master) {
            PromoteStep::Waits | PromoteStep::Over => {}
            PromoteStep::BeginsToWait { lacks_bytes } => {
                let target = promote.request.target;
                out.push(ControllerAction::PromoteWaits { target, lacks_bytes });
            }
            PromoteStep::Cancelled { why } => {
                let PromoteRequest { target, asked_by, .. } = promote.request.clone();
                out.push(ControllerAction::PromoteCancelled { target, asked_by, why });
            }
            PromoteStep::Fence => {
                let PromoteRequest { target, asked_by, why } = promote.request.clone();
                self.start_election(view, Reason::Promote, Some(target), &asked_by, &why, out);
            }
        }
        self.pending_promotion = Some(promote);
    }

    /// Ends an epoch that a node has left for one that Raft never decided. If that node is the master, it serves
    /// nobody; if it is a slave, it accepts nothing from the master. Neither shows as a closed connection or as
    /// silence, so the node's own heartbeats count, if they say so long enough that they cannot be out of date. Returns
    /// true if it made a decision.
    fn fence_if_epoch_abandoned(
        &mut self,
        view: &ControllerView<'_>,
        master: NodeId,
        out: &mut Vec<ControllerAction>,
    ) -> bool {
        let epoch = view.state.epoch();
        let Some(why) = self.why_epoch_is_abandoned(view, master) else {
            self.epoch_abandoned_since = None;
            return false;
        };
        let since = match self.epoch_abandoned_since {
            Some((of, since)) if of == epoch => since,
            _ => view.now,
        };
        self.epoch_abandoned_since = Some((epoch, since));
        if view.now.since_ms(since) < view.phase_limit_ms(view.timing.open_timeout_ms) {
            return false;
        }
        self.outage_start = Some(since);
        self.start_election(view, Reason::NotOpened, Some(master), AUTOMATIC, &why, out);
        true
    }

    fn why_epoch_is_abandoned(&self, view: &ControllerView<'_>, master: NodeId) -> Option<String> {
        let epoch = view.state.epoch();
        let beat = view.live_heartbeat(master);
        if let Some(beat) = beat.filter(|beat| !beat.open || beat.promised != epoch.0) {
            return Some(format!(
                "{} is the master of epoch {epoch} but reports that it is not: it has promised epoch {} and is {}",
                member_name(view, master),
                beat.promised,
                if beat.open { "serving" } else { "not serving" },
            ));
        }
        let ahead = |beat: &&Beat| {
            beat.promised > epoch.0
                && beat.promised - epoch.0 <= EPOCH_AHEAD_MAX
                && beat.quarantined.is_none()
        };
        let promise_ahead =
            |id| view.live_heartbeat(id).filter(ahead).map(|beat| (id, beat.promised));
        let (id, promised) = view.state.voters().into_iter().find_map(promise_ahead)?;
        Some(format!(
            "{} has promised epoch {promised}, which was never decided, and accepts nothing in epoch {epoch}",
            member_name(view, id)
        ))
    }

    /// Replaces a master that is dead, silent or stalled, and one that reports a failure. Returns true if it decided to
    /// replace the master.
    fn replace_unhealthy_master(
        &mut self,
        view: &ControllerView<'_>,
        master: NodeId,
        out: &mut Vec<ControllerAction>,
    ) -> bool {
        let voters = view.state.voters();
        // With this many voters unable to reach it, the master cannot commit.
        let enough = reports_needed(voters.len(), view.state.may_shrink());
        let patient_ms = view.timing.silence_limit_during_pack_ms(view.state);
        let silence_ms = patient_ms.unwrap_or(view.timing.silence_ms);
        let who = member_name(view, master);
        let FailureVotes { connect_refused_count: refused, silent_count, overdue_count, .. } =
            count_failure_votes(view, master, silence_ms);
        let unheard = refused + silent_count;
        let total = voters.len();
        let (reason, why) = if refused >= enough {
            let why = format!("{who} is down: {refused} of {total} voters cannot connect to it");
            (Reason::MasterDead, why)
        } else if unheard >= enough {
            let why = format!(
                "{unheard} of {total} voters have heard nothing from {who} for {silence_ms} ms"
            );
            (Reason::MasterSilent, why)
        } else if patient_ms.is_none() && unheard + overdue_count >= enough {
            let why = format!(
                "{} of {total} voters have heard nothing from {who} for much longer than usual",
                unheard + overdue_count
            );
            (Reason::MasterSilent, why)
        } else {
            return self.replace_stalled_master(view, master, out)
                || self.replace_failing_master(view, master, out);
        };
        self.outage_start = view.health.peer(master).map(|peer| peer.last_heard).or(Some(view.now));
        self.start_election(view, reason, None, AUTOMATIC, &why, out);
        true
    }

    /// Lets a master that reports a failure hand over, if another node is in sync and can take over. If no node can,
    /// for example because all disks are full, the master continues. Returns true if it made a decision.
    fn replace_failing_master(
        &mut self,
        view: &ControllerView<'_>,
        master: NodeId,
        out: &mut Vec<ControllerAction>,
    ) -> bool {
        let Some(beat) = view.heartbeat(master) else { return false };
        if view.state.master() != Some((master, BootId(beat.boot))) || beat.failing.is_empty() {
            return false;
        }
        // The election would cancel the pack that is about to free space, or repeat one that has not helped.
        let do_commits_fit = commit_space::is_low_disk_sole_failure(beat);
        if do_commits_fit
            && (view.state.pack().is_some()
                || self.pack_scheduler.pause.delays_work_for_space(view))
        {
            return false;
        }
        let mut why = format!("{} reports: {}", member_name(view, master), beat.failing);
        let target = match beat.space.map_or(0, |space| space.wanted_bytes) {
            0 => view.best_in_sync(master, |_| true),
            bytes => view.best_successor_with_space(master, beat.file_bytes.saturating_add(bytes)),
        };
        let Some(target) = target else { return false };
        if commit_space::is_healthy_except_for_space(beat) {
            why = room_handover_reason(&why);
            self.pack_scheduler.pause.record_try(view);
        }
        self.outage_start = Some(view.now);
        self.start_election(view, Reason::MasterFailing, Some(target), AUTOMATIC, &why, out);
        true
    }

    // ---- helpers ----

    pub(super) fn start_election(
        &mut self,
        view: &ControllerView<'_>,
        reason: Reason,
        target: Option<NodeId>,
        asked_by: &str,
        why: &str,
        out: &mut Vec<ControllerAction>,
    ) {
        let fence = FenceCommand {
            reason: reason.into(),
            target: target.map_or(0, |id| id.0),
            asked_by: asked_by.to_string(),
            why: why.to_string(),
            ..FenceCommand::default()
        };
        self.propose_fence(view, fence, out);
    }

    /// Proposes the fence, after filling in its epoch and pack.
    pub(super) fn propose_fence(
        &mut self,
        view: &ControllerView<'_>,
        fence: FenceCommand,
        out: &mut Vec<ControllerAction>,
    ) {
        let present = view.state.epoch().0;
        let known = |beat: &Beat| beat.promised.max(newest_epoch_in_file(beat));
        let beats = || view.state.members().filter_map(|member| view.heartbeat(member.id));
        // Ignores epochs far ahead: one forged number near the end of the range would exhaust the range.
        let is_plausible = |epoch: &u64| epoch.saturating_sub(present) <= EPOCH_AHEAD_MAX;
        let own = view.heartbeat(view.me).map_or(0, newest_epoch_in_file);
        let highest = beats().map(known).filter(is_plausible).max().unwrap_or(0).max(own);
        let pack = match view.state.pack() {
            Some(pack) if fence.reason() == Reason::GenerationSwitch => pack.id.0,
            _ => 0,
        };
        let fence = FenceCommand { pack, epoch: highest.max(present) + 1, ..fence };
        self.propose(view, Kind::Fence(fence), out);
    }

    pub(super) fn propose(
        &mut self,
        view: &ControllerView<'_>,
        kind: Kind,
        out: &mut Vec<ControllerAction>,
    ) {
        let is_pending = self.last_proposal.as_ref().is_some_and(|(last, sent)| {
            std::mem::discriminant(last) == std::mem::discriminant(&kind)
                && !sent.is_due(PROPOSE_AGAIN_MS, view.now)
        });
        if !is_pending {
            self.last_proposal = Some((kind.clone(), RetryTimer::since(view.now)));
            out.push(ControllerAction::Propose(kind));
        }
    }

    /// Forgets the last proposal: the replicated state has changed, so that proposal is decided.
    pub fn on_state_changed(&mut self) {
        self.last_proposal = None;
        self.unseen_tails_timer.reset();
    }

    fn raise_alarm_once(&mut self, why: String, out: &mut Vec<ControllerAction>) {
        if self.last_alarm.as_ref() != Some(&why) {
            self.last_alarm = Some(why.clone());
            out.push(ControllerAction::Alarm(why));
        }
    }
}

fn count_failure_votes(view: &ControllerView<'_>, whom: NodeId, silence_ms: u64) -> FailureVotes {
    view.health.count_votes(view.me, whom, &view.state.voters(), silence_ms, view.now)
}

/// The heartbeat of a process that has replaced the elected master's. Earlier processes' late heartbeats are ignored.
fn restarted_master_heartbeat<'a>(view: &'a ControllerView<'_>) -> Option<&'a Beat> {
    let (master, boot) = view.state.master()?;
    let is_later = |beat: &&Beat| {
        master == view.me
            || view.health.shows_restart(master, beat, view.state.epoch(), view.timing)
    };
    view.heartbeat(master).filter(|beat| beat.boot != boot.0).filter(is_later)
}

pub(super) fn member_name(view: &ControllerView<'_>, id: NodeId) -> String {
    view.state.member_name(id)
}

/// The epoch of the newest transaction in the node's file. A file from another cluster brings its own epochs.
fn newest_epoch_in_file(beat: &Beat) -> u64 {
    if mutant!(FirstEpochBelowFile) {
        return 0;
    }
    let tip = beat.position.as_ref().and_then(|position| position.tip.as_ref());
    tip.map_or(0, |tip| tip.epoch)
}

#[cfg(test)]
mod tests;
