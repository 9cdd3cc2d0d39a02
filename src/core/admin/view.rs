//! What one node knows about the cluster at one point in time, with the queries that the other `admin` modules use.

use std::collections::{BTreeMap, BTreeSet};

use packmaster_proto::control::proxy_trouble::Cause;
use packmaster_proto::control::{
    self as pb, Beat, CertificateReport, Disbelief, Imported, LostEnd, NodeReport, OddityKind,
};

use super::model::NodeAnomalyStatus;
use crate::control::{Mastership, Member, State};
use crate::policy::catch_up::CatchUp;
use crate::policy::commit_space;
use crate::policy::links::MemberConnectivity;
use crate::policy::{eligible, patience, quorums};
use crate::replication::quorum::Durability;
use crate::types::NodeId;

/// Everything that a status is made of: plain data, filled in by the core.
#[derive(Clone, Debug, Default)]
pub struct ClusterView {
    /// The cluster's name.
    pub cluster: String,
    /// The node that answers.
    pub own: NodeId,
    /// `majority`, `all` or `local`.
    pub durability: String,
    /// The replicated state, as far as this node has applied it.
    pub state: State,
    /// The newest heartbeat of each member that was ever received; this node's own has age 0.
    pub heard: BTreeMap<NodeId, LastBeat>,
    /// Members whose connections are closed and whose ports refuse new ones, so their processes are gone.
    pub refused: BTreeSet<NodeId>,
    /// Members whose heartbeat in `heard` is of a process that has exited, whatever their ports do now.
    pub ended: BTreeSet<NodeId>,
    /// Members whose ports accept connections, or were not tried yet. They may run, even if nothing is heard from them.
    pub accepting: BTreeSet<NodeId>,
    /// Members that run on a disk unknown to the cluster, and for each whether that disk can replace the known one.
    pub other_disks: BTreeMap<NodeId, bool>,
    /// Members that believe they are the only member: their directory is new, or from before the cluster grew.
    pub believe_to_be_alone: BTreeSet<NodeId>,
    /// Members at whose address the last attempt to connect has met a certificate of another CA.
    pub members_with_other_ca: BTreeSet<NodeId>,
    /// The certificates that members have reported before their last restart.
    pub certs_before_restart: BTreeMap<NodeId, CertificateReport>,
    /// A member that has a Raft leader knows the answering node by a different disk.
    pub own_disk_is_strange: bool,
    /// Nodes that ask to join, as they describe themselves.
    pub newcomers: Vec<pb::Member>,
    /// Members that have called the answering node, and that its outdated state does not have.
    pub later_members: Vec<Member>,
    /// Members that report that they have moved, with their new addresses. They wait for an administrator.
    pub moved: BTreeMap<NodeId, String>,
    /// The new peer address of the only member, until Raft has recorded it. The old one may be that of its original.
    pub unrecorded_own_peer: Option<String>,
    /// For members of which a second process has run beside the first: the peer address of that process.
    pub duplicate_addresses: BTreeMap<NodeId, String>,
    /// The Raft leader; `None` if this node knows of none.
    pub raft_leader: Option<NodeId>,
    /// A member that was not heard from for longer than this does not count, in milliseconds.
    pub silence_ms: u64,
    /// Time between two heartbeats of a node, in milliseconds.
    pub beat_ms: u64,
    /// This node's wall clock.
    pub now_wall_us: u64,
}

/// The newest heartbeat of a member, and how long ago it arrived.
#[derive(Clone, Debug, Default)]
pub struct LastBeat {
    /// What the member has reported about itself.
    pub beat: Beat,
    /// The age of the heartbeat, by the answering node's monotonic clock.
    pub age_ms: u64,
}

impl ClusterView {
    pub(super) fn durability(&self) -> Durability {
        Durability::from_name(&self.durability).unwrap_or(Durability::Majority)
    }

    /// For how long `by` has heard nothing from `of`, in milliseconds; None if `by` does not answer.
    pub(super) fn silent_ms(&self, by: NodeId, of: NodeId) -> Option<u64> {
        Some(self.fresh_beat(by)?.views.iter().find(|peer| peer.node == of.0)?.silent_ms)
    }

    pub(super) fn connectivity<'a>(
        &'a self,
    ) -> MemberConnectivity<impl Fn(NodeId) -> Option<&'a Beat>> {
        let silence_limit_ms = self.silence_ms;
        MemberConnectivity { heartbeat_of: |id| self.fresh_beat(id), silence_limit_ms }
    }

    /// Pairs of members between which heartbeats pass, but data does not. The lower id is first.
    pub(super) fn stalled_links(&self) -> Vec<[NodeId; 2]> {
        let ids = || self.state.members().map(|member| member.id);
        let pairs = ids().flat_map(|one| ids().map(move |other| [one, other]));
        let connectivity = self.connectivity();
        pairs.filter(|&[one, other]| one < other && connectivity.is_stalled(one, other)).collect()
    }

    /// The elected master, if the link between it and this node is stalled.
    pub(super) fn stalled_from_master(&self, id: NodeId) -> Option<NodeId> {
        let master = self.mastership()?.master;
        (self.connectivity().is_stalled(master, id) && !mutant!(StalledStaysInStep))
            .then_some(master)
    }

    /// Whether stalled links keep the elected master from serving.
    pub(super) fn is_master_stalled(&self) -> bool {
        let is_local = self.durability() == Durability::Local;
        self.mastership().is_some_and(|elect| {
            self.connectivity().blocks_master(elect.master, &self.state.voters(), is_local)
        })
    }

    /// Why the member's last process has ended. That is of no interest once the member runs on another disk.
    pub(super) fn why_stopped(&self, id: NodeId) -> Option<&str> {
        let runs_again = self.other_disks.contains_key(&id) && !mutant!(StopOutlivesDisk);
        Some(self.beat(id)?.stopped.as_str()).filter(|why| !why.is_empty() && !runs_again)
    }

    /// How often elections have interrupted the pack that is in progress or about to start again.
    pub(super) fn pack_interruption_count(&self) -> usize {
        let is_wanted = self.state.pack().is_some() || self.state.pack_again().is_some();
        let kinds = self.state.history().map(|entry| &*entry.kind_name);
        if is_wanted { patience::count_pack_interruptions(kinds) } else { 0 }
    }

    /// Pairs of Raft voters that both answer, and of which one does not hear the other or gets no data from it. The
    /// lower id is first.
    pub(super) fn broken_links(&self) -> Vec<[NodeId; 2]> {
        let mut voters = self.state.raft_voters();
        // The others may ignore a node that takes no part, and that node may not know all of them.
        voters.retain(|id| self.takes_part(*id) && !self.other_disks.contains_key(id));
        let misses = |by, of| self.silent_ms(by, of).is_some_and(|ms| ms > 2 * self.silence_ms);
        let is_broken = |one, other| {
            misses(one, other) || misses(other, one) || self.connectivity().is_stalled(one, other)
        };
        let pairs = voters.iter().flat_map(|one| voters.iter().map(|other| [*one, *other]));
        pairs.filter(|&[one, other]| one < other && is_broken(one, other)).collect()
    }

    /// The members that report a slow disk, and how many milliseconds an append waits for it.
    pub(super) fn slow_disk_delays_ms(&self) -> impl Iterator<Item = (&Member, u64)> {
        let delays = self.fresh_beats().map(|(member, beat)| (member, beat.report().slow_disk_ms));
        delays.filter(|(_, ms)| *ms > 0)
    }

    /// The offset of a block that is damaged in the current files of all nodes, as they last reported.
    pub(super) fn offset_damaged_on_all_nodes(&self) -> Option<u64> {
        let mut places = self.state.data_members().map(|member| {
            let bad = eligible::damage(self.beat(member.id)?)?;
            Some((bad.generation, bad.offset))
        });
        let first = places.next()??;
        places.all(|place| place == Some(first)).then_some(first.1)
    }

    /// Whether the node has started with a damaged file, and has found that no other node helps to reconstruct it.
    pub(super) fn has_unrepairable_file(&self, id: NodeId) -> bool {
        let report = self.fresh_beat(id).and_then(|beat| beat.report.as_ref());
        report.is_some_and(|report| report.unrestored_from > 0)
    }

    /// Whether the answering node has a new disk, which the cluster has not admitted.
    pub(super) fn awaits_admission(&self) -> bool {
        self.own_disk_is_strange && self.beat(self.own).is_some_and(|own| own.rejoins)
    }

    /// Whether a new process of the member answers that it is starting.
    pub(super) fn is_member_starting(&self, id: NodeId) -> bool {
        self.refused.contains(&id) && self.own_turn_away_cause(id) == Some(OddityKind::IsStarting)
    }

    /// Why the answering node's connections to this member fail, if a process answers them.
    pub(super) fn own_turn_away_cause(&self, id: NodeId) -> Option<OddityKind> {
        self.turn_away_report(self.own, id).map(Disbelief::cause)
    }

    /// Whether the member's port is closed, or its process runs on a disk that does not count.
    pub(super) fn is_known_to_be_down(&self, id: NodeId) -> bool {
        self.fresh_beat(id).is_none()
            && (self.refused.contains(&id) || self.other_disks.get(&id) == Some(&true))
    }

    /// Whether the member is silent here, although a voter that takes part has heard it recently.
    pub(super) fn is_heard_only_by_others(&self, id: NodeId) -> bool {
        let hears = |by| {
            self.takes_part(by) && self.silent_ms(by, id).is_some_and(|ms| ms < self.silence_ms / 2)
        };
        self.fresh_beat(id).is_none()
            && !self.is_known_to_be_down(id)
            && self.state.raft_voters().into_iter().any(hears)
    }

    /// Whether a proxy or a node knows later members, so that this cluster stems from an old copy.
    pub(super) fn has_outdated_members(&self) -> bool {
        self.has_former_voters_for_proxy() || self.unknown_member().is_some()
    }

    pub(super) fn unknown_member(&self) -> Option<&pb::Member> {
        self.fresh_beat(self.raft_leader?)?.report().unknown_member.as_ref()
    }

    /// Whether a proxy refuses this node's master, because it has served later voters.
    fn has_former_voters_for_proxy(&self) -> bool {
        let master = self.serving_master().and_then(|master| self.beat(master));
        let mut troubles = master.iter().flat_map(|beat| &beat.report().troubled_proxies);
        troubles.any(|trouble| trouble.cause() == Cause::FormerVoters)
    }

    /// The other members that may have committed alone, on a disk from the time when they were the only voter. Each
    /// has the number of such commits, if that is known.
    pub(super) fn sole_voter_copies(&self) -> impl Iterator<Item = (&Member, Option<u64>)> {
        let others = self.state.members().filter(|member| member.id != self.own);
        others.filter_map(|member| {
            let id = member.id;
            match self.beat(id).and_then(|beat| beat.report().sole_voter_copy.as_ref()) {
                Some(copy) => Some((member, copy.lone_commits)),
                None if self.believe_to_be_alone.contains(&id) => Some((member, None)),
                None if self.fresh_beat(id).is_some() => None,
                None => {
                    let met = self.fresh_beats().flat_map(|(_, beat)| &beat.report().met_copies);
                    let counts = met.filter(|copy| copy.node == id.0).map(|copy| copy.lone_commits);
                    Some((member, counts.max()?))
                }
            }
        })
    }

    /// Whether this member may have taken commits in a second cluster, after a reset of disks.
    pub(super) fn may_have_other_history(&self, id: NodeId) -> bool {
        self.has_other_raft_log(id) || self.refuses_later_members(id)
    }

    pub(super) fn has_other_raft_log(&self, id: NodeId) -> bool {
        self.fresh_beat(id).is_some_and(|beat| beat.report().has_other_raft_log)
    }

    /// Whether this member runs apart from the cluster, and does not know a node that was added after it.
    pub(super) fn refuses_later_members(&self, id: NodeId) -> bool {
        let mut refusals =
            self.fresh_beats().filter_map(|(by, _)| self.turn_away_report(by.id, id));
        self.fresh_beat(id).is_none()
            && !self.refused.contains(&id)
            && refusals.any(|report| report.cause() == OddityKind::HasEarlierMembers)
    }

    /// The later member that has taken the peer address of this silent one.
    pub(super) fn successor_at_address(&self, member: &Member) -> Option<&Member> {
        let id = member.id;
        let is_gone = self.fresh_beat(id).is_none()
            && !self.moved.contains_key(&id)
            && !member.peer.is_empty();
        let has_taken =
            |other: &&Member| other.id > member.id && other.peer.eq_ignore_ascii_case(&member.peer);
        self.state.members().rfind(has_taken).filter(|_| is_gone)
    }

    /// Why the member `id` refuses the connections of the node that has made this report.
    pub(super) fn turn_away_cause(&self, id: NodeId, report: &NodeAnomalyStatus) -> OddityKind {
        let reporter = self.state.members().find(|member| member.name == report.seen_by);
        let sent = reporter.and_then(|reporter| self.turn_away_report(reporter.id, id));
        sent.map_or(OddityKind::TurnsAway, Disbelief::cause)
    }

    fn turn_away_report(&self, reporter: NodeId, about: NodeId) -> Option<&Disbelief> {
        let mut reports = self.beat(reporter)?.report().disbeliefs.iter();
        reports.find(|report| report.node == about.0 && report.kind() == OddityKind::TurnsAway)
    }

    /// Whether the process at this member's address seems to belong to another database, since it has another CA. With
    /// certificates that were issued by hand, a wrong file is the likelier cause.
    pub(super) fn has_other_database_at(&self, id: NodeId) -> bool {
        self.members_with_other_ca.contains(&id)
            && self.accepting.contains(&id)
            && self.fresh_beat(id).is_none()
            && super::status::authority::report(self, self.own).is_some()
    }

    /// The member's name, or "node" and its number if it is not a member.
    pub fn name(&self, id: NodeId) -> String {
        self.state.member(id).map_or_else(|| format!("node {id}"), |member| member.name.clone())
    }

    /// The newest heartbeat, however old.
    pub fn beat(&self, id: NodeId) -> Option<&Beat> {
        self.heard.get(&id).map(|heard| &heard.beat)
    }

    /// The newest heartbeat of a member that answers at present.
    pub(crate) fn fresh_beat(&self, id: NodeId) -> Option<&Beat> {
        let heard = self.heard.get(&id)?;
        let is_gone = self.refused.contains(&id) || self.ended.contains(&id);
        let fresh = id == self.own || (heard.age_ms <= self.silence_ms && !is_gone);
        fresh.then_some(&heard.beat)
    }

    /// The members that answer at present, with their newest heartbeats.
    pub(super) fn fresh_beats(&self) -> impl Iterator<Item = (&Member, &Beat)> {
        let members = self.state.members();
        members.filter_map(|member| Some((member, self.fresh_beat(member.id)?)))
    }

    /// The report of the Raft leader, which says why it waits. None unless that node answers.
    pub(super) fn leaders_report(&self) -> Option<&NodeReport> {
        self.fresh_beat(self.raft_leader?).map(Beat::report)
    }

    /// The file that the answering node has imported at its start, if it did.
    pub(super) fn own_imported_file(&self) -> Option<&Imported> {
        self.beat(self.own)?.report().process.as_ref()?.imported.as_ref()
    }

    /// How many data voters must report to an election.
    pub(super) fn election_reports_needed(&self) -> usize {
        quorums::reports_needed(self.state.voters().len(), self.state.may_shrink())
    }

    /// Whether the node answers, and votes in Raft if it is a voter there.
    pub(super) fn takes_part(&self, id: NodeId) -> bool {
        self.fresh_beat(id).is_some_and(|beat| beat.takes_part)
    }

    /// How many voters must have a transaction so that it is committed.
    pub fn majority(&self) -> usize {
        self.state.voters().len() / 2 + 1
    }

    /// Whether failover is paused, for the whole cluster or for the node that is master.
    pub(super) fn is_failover_paused(&self) -> bool {
        let master = self.mastership().map(|elect| elect.master);
        self.state.paused() || master.is_some_and(|id| self.state.maintenance().is_paused(id))
    }

    /// The newest election, unless a newer epoch is fenced.
    pub fn mastership(&self) -> Option<&Mastership> {
        self.state.mastership().filter(|_| self.state.pending_election().is_none())
    }

    /// The master that takes commits, as far as this node knows: the replicated state records that it has started
    /// serving, and its latest heartbeat confirms that it still serves.
    pub fn serving_master(&self) -> Option<NodeId> {
        let elect = self.mastership()?;
        let master = elect.master;
        let beat = self.fresh_beat(master)?;
        let is_serving = beat.open && beat.boot == elect.boot.0 && beat.quarantined.is_none();
        (self.state.is_open() && is_serving).then_some(master)
    }

    /// Whether the node is in sync: it is the serving master, a witness, or a slave that follows the master. It must
    /// also have a recent heartbeat, have promised the present epoch, take part, and be neither quarantined, failing
    /// nor stalled. False for all nodes while no master is serving. A process that was suspended reports its old epoch
    /// until it hears of the new one; a node in a later epoch follows another master. A node that has just started, or
    /// whose disk is missing what it has reported, acknowledges nothing. A node that only lacks disk space is in sync
    /// for as long as it has all commits.
    pub fn in_step(&self, id: NodeId) -> bool {
        let open = self.serving_master();
        self.fresh_beat(id).is_some_and(|beat| {
            beat.quarantined.is_none()
                && commit_space::is_healthy_except_for_space(beat)
                && beat.takes_part
                && beat.promised == self.state.epoch().0
                && self.stalled_from_master(id).is_none()
                && open.is_some()
                && (open == Some(id) || beat.in_step || self.state.is_witness(id))
        })
    }

    /// How near the node is to what is committed. A witness that is in sync has nothing to catch up with.
    pub(crate) fn catch_up(&self, id: NodeId) -> CatchUp {
        match self.fresh_beat(id).filter(|_| self.in_step(id)) {
            None => CatchUp::NotFollowing,
            Some(_) if self.state.is_witness(id) => CatchUp::Current { needs_ms: 0 },
            Some(beat) => CatchUp::measured(beat),
        }
    }

    /// The length from which the master refuses commits for lack of disk space; None if it refuses none.
    pub(crate) fn smallest_refused_commit_bytes(&self) -> Option<u64> {
        let space = self.fresh_beat(self.serving_master()?)?.space?;
        space.refuses_commits.then_some(space.refused_bytes)
    }

    /// The single node that takes no commits because it once had more, and its record of that. A member on a copy from
    /// before its cluster grew says the same of itself, but the other members have the commits.
    pub(super) fn missing_commits(&self) -> Option<(&Member, &LostEnd)> {
        let is_single = self.state.members().count() == 1;
        let (member, beat) =
            self.fresh_beats().find(|(_, beat)| beat.lacks_commits && is_single)?;
        Some((member, beat.report().files.as_ref()?.lost_end.as_ref()?))
    }

    /// Whether the master keeps commits from taking the room for a pack.
    pub(crate) fn are_commits_held_for_pack(&self) -> bool {
        let master = self.serving_master().and_then(|master| self.beat(master));
        master.and_then(|beat| beat.pack_space).is_some_and(|space| space.holds_commits)
    }

    /// The voters that have no space for a commit of `bytes`.
    pub(crate) fn voters_without_space(&self, bytes: u64) -> Vec<NodeId> {
        let master = self.serving_master().and_then(|master| self.beat(master));
        let end_offset = master.map_or(0, |beat| beat.file_bytes).saturating_add(bytes);
        let is_short = |id: &NodeId| {
            self.beat(*id).is_some_and(|beat| !commit_space::can_file_grow_to(beat, end_offset))
        };
        self.state.voters().into_iter().filter(is_short).collect()
    }

    pub(crate) fn in_sync_voters(&self) -> Vec<NodeId> {
        self.state.voters().into_iter().filter(|&id| self.in_step(id)).collect()
    }
}
