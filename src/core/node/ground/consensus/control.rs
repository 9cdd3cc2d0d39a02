//! Drives Raft on this node: messages, campaigns, proposals, snapshots and compaction.

use packmaster_proto::control::command::Kind as CommandKind;
use packmaster_proto::control::peer_message::Kind;
use packmaster_proto::control::{
    Asked, Command, Member as MemberMessage, MemberUp, OddityKind, Propose, QuarantineCause,
    RaftMessage, RaftRecord, SnapshotPlace,
};
use prost::Message;

use crate::control::{self, INSTALL_NEWER, Phase, Refusal, State};
use crate::delays::{
    CAMPAIGN_STEP_MS, COMMIT_INDEX_WAIT_MS, PROPOSE_AGAIN_MS, Retry, YIELD_AGAIN_MS,
};
use crate::failover::controller::View;
use crate::failover::health::PeerStatus;
use crate::milestones::{self, Decided, Milestone};
use crate::mutants::{self, Mutant};
use crate::node::ground::context::{Context, Handled, bad};
use crate::node::ground::io::Action;
use crate::node::ground::voter::REMEDY;
use crate::plausible::{Claim, Disbelieved};
use crate::raft::{Driver, DriverError, HEARTBEAT, Polled, asks_for_vote};
use crate::replication::quorum::majority;
use crate::storage::DiskError;
use crate::types::NodeId;

impl Context {
    /// Gives a peer's message to Raft, unless this node must not take part or the message is implausible.
    pub fn on_raft_message(&mut self, from: NodeId, message: RaftMessage) -> Handled {
        if message.from != from.0 {
            return bad(format!("a Raft message of node {}, sent by node {from}", message.from));
        }
        if self.voter.rejoins {
            return Ok(());
        }
        let silent = self.is_silent();
        let votes = Driver::is_about_votes(&message) && !mutants::broken(Mutant::UnprovedVotes);
        if self.voter.quarantined.is_some() || (silent && votes) {
            return Ok(());
        }
        if let Err(number) = check_snapshot(&message) {
            self.disbelieve(from, &number.to_string());
            return Ok(());
        }
        if self.is_replaced_by(&message) {
            return Ok(());
        }
        self.leave_dead_leader(&message);
        match self.raft.driver.step(&message) {
            Ok(()) => {
                if message.msg_type == HEARTBEAT {
                    self.peers.claims.withdraw(from, Claim::RaftLogForgotten);
                }
                Ok(())
            }
            Err(DriverError::Disbelieved { number, .. }) => {
                self.disbelieve(from, &number.to_string());
                Ok(())
            }
            Err(DriverError::Claimed { number, claim, .. }) => {
                self.on_raft_claim(from, &message, (claim, &number))
            }
            Err(error @ DriverError::Contradicts { .. }) => {
                self.peers.claims.make(from, Claim::OtherLog, self.now);
                self.disbelieve(from, &error.to_string());
                Ok(())
            }
            Err(error) => bad(error),
        }
    }

    /// Whether the message has the command that replaces this disk by another one. A replaced disk must not acknowledge it: whoever then
    /// votes for this disk must lack that command, so a majority has to have it without this disk. See the model `raft_rejoin`.
    fn is_replaced_by(&self, message: &RaftMessage) -> bool {
        // The leader may send entries from before this disk was let in. They are about earlier disks.
        let entries =
            message.entries.iter().filter(|entry| entry.index > self.raft.driver.applied());
        let commands = entries.filter_map(|entry| Command::decode(&entry.data[..]).ok());
        commands.filter_map(|command| command.kind).any(|kind| match kind {
            CommandKind::DiskReplaced(it) => {
                it.node == self.setup.id.0 && it.disk_uuid[..] != self.setup.disk_uuid
            }
            _ => false,
        })
    }

    /// A follower that has a leader ignores vote requests. It forgets the leader only when a majority is known to find
    /// the leader's port closed. The vote request can arrive before the heartbeat in which the candidate reports that
    /// it finds the port closed. But a candidate has no leader, and this node itself knows that the port is closed. So
    /// the vote is judged like any other. The same holds for a leader that is overdue.
    fn leave_dead_leader(&mut self, message: &RaftMessage) {
        if !asks_for_vote(message) {
            return;
        }
        let silence_ms = self.setup.timing.silence_ms;
        let is_dead = |id: &NodeId| {
            self.peers.health.peer_status(*id, silence_ms, self.now) == PeerStatus::Refused
                || self.peers.health.is_overdue(*id)
        };
        if self.raft.driver.leader().filter(is_dead).is_some() {
            self.raft.driver.forget_leader();
            // If the candidate's log is too old, this node must campaign itself.
            self.plan_campaign(1);
        }
    }

    /// Handles a claim that a single message does not prove (see "Claims" in `plausible`).
    fn on_raft_claim(
        &mut self,
        from: NodeId,
        message: &RaftMessage,
        (claim, number): (Claim, &Disbelieved),
    ) -> Handled {
        if !self.peers.claims.make(from, claim, self.now) {
            let what = number.to_string();
            if claim != Claim::RaftLogForgotten {
                self.disbelieve(from, &what);
            } else if self.peers.disbelieved.note(from, OddityKind::Number, &what, self.now) {
                slog::warn!(self.log, "a peer sends what can't be true unless this disk was reset; it counts only if it is repeated";
                    "peer" => self.name_of(from), "what" => what);
                self.beat_soon();
            }
            return Ok(());
        }
        if claim == Claim::FarAhead {
            return Ok(self.raft.driver.step_claimed(message)?);
        }
        let name = self.name_of(from);
        let why = format!(
            "its Raft log is behind what it has acknowledged: it acknowledged index {} to {name}, the Raft leader, and the \
             log ends at {}. The disk was reset or replaced. {REMEDY}",
            number.theirs, number.ours
        );
        self.voter.quarantine(QuarantineCause::Forgotten, why);
        slog::warn!(self.log, "this node has forgotten what it acknowledged; it is quarantined";
            "why" => self.voter.why_quarantined());
        self.mark_amnesiac();
        Ok(())
    }

    /// Reports an implausible value from a peer in the log and in the status. The caller ignores the message.
    pub fn disbelieve(&mut self, from: NodeId, what: &str) {
        if self.peers.disbelieved.note(from, OddityKind::Number, what, self.now) {
            slog::error!(self.log, "a peer sends what can't be true; the message is ignored"; "node" => self.name_of(from),
                "what" => what);
            self.beat_soon();
        }
    }

    /// The shell has noticed something unusual about a peer. If `what` is empty, it is over.
    pub fn on_peer_odd(&mut self, peer: NodeId, kind: OddityKind, what: &str) {
        if what.is_empty() {
            return self.peers.disbelieved.forget(peer, kind);
        }
        if self.peers.disbelieved.note(peer, kind, what, self.now) {
            let node = self.name_of(peer);
            match kind {
                OddityKind::Stranger => {
                    slog::warn!(self.log, "another process claims to be a member; its connection is refused"; "node" => node,
                        "what" => what);
                }
                OddityKind::Configuration => {
                    slog::warn!(self.log, "a member has a different configuration"; "node" => node, "what" => what);
                }
                // These are logged where they are found.
                OddityKind::Number | OddityKind::Unprotected | OddityKind::TurnsAway => {}
            }
            self.beat_soon();
        }
    }

    /// The member's name, or "node" and its number if it is not a member.
    pub fn name_of(&self, id: NodeId) -> String {
        self.control.member(id).map_or_else(|| format!("node {id}"), |member| member.name.clone())
    }

    /// The shell has written the record with this number to the Raft log. If that failed, the process ends.
    pub fn on_raft_done(&mut self, number: u64, result: Result<(), DiskError>) {
        self.raft.persist_since = None;
        match result {
            Ok(()) => self.raft.driver.persisted(number),
            Err(error) => self.exit(&format!("the Raft log can't be written: {error}"), true),
        }
        // A member that leaves waits until this node has stored that.
        if self.control.members().any(|member| self.control.is_leaving(member.id)) {
            self.beat_soon();
        }
    }

    /// If a majority finds the port of the Raft leader closed or the leader overdue, its process is gone or stopped. Then a
    /// new leader is elected at once, without waiting for timeouts.
    fn replace_dead_leader(&mut self) {
        let me = self.setup.id;
        let voters = self.control.raft_voters();
        if let Some(leader) = self.raft.driver.leader().filter(|leader| *leader != me) {
            let silence_ms = self.setup.timing.silence_ms;
            let opinions = self.peers.health.count(me, leader, &voters, silence_ms, self.now);
            if opinions.refused + opinions.overdue < majority(voters.len()) {
                self.raft.campaign_due_us = None;
                return;
            }
            self.raft.driver.forget_leader();
            self.plan_campaign(0);
        } else if self.raft.driver.is_leader() {
            self.raft.campaign_due_us = None;
        }
        if let Some(due) = self.raft.campaign_due_us
            && self.now.mono_us >= due
            && !self.is_silent()
        {
            self.raft.driver.campaign();
            let again = CAMPAIGN_STEP_MS * 1000 * (voters.len() as u64 + 1);
            self.raft.campaign_due_us = Some(self.now.mono_us + again);
        }
    }

    /// Plans a campaign, at least `steps_min` steps from now. Living nodes with lower ids campaign first.
    fn plan_campaign(&mut self, steps_min: u64) {
        let (me, silence_ms) = (self.setup.id, self.setup.timing.silence_ms);
        let alive = |id: &NodeId| {
            self.peers.health.peer_status(*id, silence_ms, self.now) == PeerStatus::Alive
                && !self.peers.health.is_overdue(*id)
        };
        let others = self.control.raft_voters().into_iter();
        let rank = others.filter(|id| *id < me).filter(alive).count() as u64;
        let wait_us = rank.max(steps_min) * CAMPAIGN_STEP_MS * 1000;
        self.raft.campaign_due_us = Some(self.now.mono_us + wait_us);
    }

    /// A Raft leader whose disk hangs still sends heartbeats, so no other node replaces it. But it applies nothing, so
    /// none of its decisions takes effect. Therefore it must resign by itself.
    fn yield_leadership(&mut self) {
        let Some(ms) = self.stuck_ms().filter(|_| self.raft.driver.is_leader()) else { return };
        if !self.raft.yielded.is_due(YIELD_AGAIN_MS, self.now) {
            return;
        }
        let silence_ms = self.setup.timing.silence_ms;
        let fine = |id: &NodeId| {
            let says = self.peers.health.beat(*id);
            self.peers.health.peer_status(*id, silence_ms, self.now) == PeerStatus::Alive
                && says.is_some_and(|beat| beat.failing.is_empty() && beat.takes_part)
        };
        let others = self.control.raft_voters().into_iter();
        let Some(to) = others.filter(|id| *id != self.setup.id).find(fine) else { return };
        slog::warn!(self.log, "the disk hangs: this node asks another one to lead Raft"; "ms" => ms, "to" => to.0);
        self.raft.yielded = Retry::since(self.now);
        self.raft.driver.transfer_leader(to);
    }

    /// The replicated state, and where in the log it was taken.
    pub fn snapshot_of_control(&self) -> Vec<u8> {
        let (raft_index, raft_term) = (self.raft.driver.applied(), self.raft.driver.applied_term());
        let place = SnapshotPlace { raft_index, raft_term };
        [self.control.encode(), place.encode_to_vec()].concat()
    }

    /// Replaces the applied entries by a snapshot, if there are many of them or the members have changed.
    pub fn compact_raft(&mut self) {
        let applied = self.raft.driver.applied();
        let is_long = applied >= self.raft.compacted_index + self.setup.timing.raft_compact_every;
        // A later start knows the members from the snapshot, whatever its configuration says by then.
        let has_new_members = self.control.members_changed() > self.raft.compacted_index;
        if is_long || has_new_members {
            self.raft.compacted_index = applied;
            let snapshot = self.snapshot_of_control();
            self.raft.driver.compact(applied, snapshot);
        }
    }

    /// Creates a command that is based on the state as this node has applied it.
    fn command(&self, kind: CommandKind) -> Command {
        control::command(self.control.epoch(), self.now.wall_us, self.setup.id, kind)
    }

    /// On the leader: proposes a command for an administrator who waits for the result. After an error the command is
    /// not in the log and never will be.
    pub fn propose_asked(&mut self, asked: Asked, kind: CommandKind) -> Result<(), Refusal> {
        let command = Command { asked: Some(asked), ..self.command(kind) };
        self.propose_here(&command)
    }

    fn propose_here(&mut self, command: &Command) -> Result<(), Refusal> {
        self.check_level(command)?;
        self.append_to_log(command).map_err(|error| format!("{error}; try again").into())
    }

    /// Refuses a command that the version of a member may not know (`control::levels`).
    fn check_level(&self, command: &Command) -> Result<(), Refusal> {
        let known = |id| match id == self.setup.id {
            true => Some(self.setup.command_level),
            false => self.peers.health.beat(id).map(|beat| beat.command_level),
        };
        let Some(member) = self.control.member_below(command.level, known) else { return Ok(()) };
        Err(format!(
            "{} does not answer, or runs a version that does not know this command: see `packmaster ctl upgrade check`",
            member.name
        )
        .into())
    }

    fn append_to_log(&mut self, command: &Command) -> Result<(), DriverError> {
        // So every node that has a change of the members in its log knows that the one before it is committed (`raft::driver`).
        if changes_members(command) && !self.raft.driver.is_up_to_date() {
            return Err(DriverError::Busy);
        }
        self.raft.proposed = true;
        self.raft.driver.propose(command.encode_to_vec())
    }

    /// On the leader: takes a command from any node. A request for a pack is checked first (`Leading::decide`).
    pub fn consider(&mut self, command: Command) {
        match &command.kind {
            Some(CommandKind::PackStart(_)) => self.raft.packs_asked.push(command),
            _ => self.try_propose(&command),
        }
    }

    /// Proposes a command. If that fails, its sender proposes it again, until the state shows the effect.
    pub fn try_propose(&mut self, command: &Command) {
        if let Err(error) = self.propose_here(command) {
            slog::debug!(self.log, "not proposed"; "why" => %error);
        }
    }

    /// Reports what was decided since the state `before`.
    pub fn tell_of_decisions(&self, before: &State) {
        self.tell_of_bases(before);
        if before.pack_again().is_none() && self.control.pack_again().is_some() {
            slog::info!(self.log, "pack: an election cancelled it; it starts again automatically");
        }
        let known = before.history().next_back().map_or(0, |entry| entry.number);
        for entry in self.control.history().filter(|entry| entry.number > known) {
            let fencing = self.control.fencing().filter(|it| it.epoch == entry.epoch);
            let member = entry.node.and_then(|id| self.control.member(id).or(before.member(id)));
            milestones::reach(Milestone::Decided(Box::new(Decided {
                number: entry.number,
                wall_us: entry.wall_us,
                epoch: entry.epoch,
                what: entry.what.clone(),
                why: entry.why.clone(),
                asked_by: entry.asked_by.clone(),
                node: member.map(|member| member.name.clone()),
                clients_waited_us: entry.clients_waited_us,
                reason: fencing.map(|it| it.reason),
            })));
        }
    }

    /// Logs which node's base was outvoted.
    fn tell_of_bases(&self, before: &State) {
        let known: Vec<_> = before.odd_builds().collect();
        for (node, odd) in self.control.odd_builds().filter(|odd| !known.contains(odd)) {
            slog::error!(self.log, "pack: a node's base was outvoted: check or replace its disk and memory"; "node" => node.0,
                "base" => %odd.base_hash);
        }
        let base = |state: &State| state.pack().and_then(|pack| Some((pack.id, pack.base_hash?)));
        if let (Some((id, old)), Some((same, new))) = (base(before), base(&self.control))
            && id == same
            && old != new
        {
            slog::warn!(self.log, "pack: two equal bases have outvoted the first"; "first" => %old, "agreed" => %new);
        }
    }

    // ---- deciding, on the leader ----

    pub fn view<'a>(&'a self, own_beat: &'a packmaster_proto::control::Beat) -> View<'a> {
        View {
            me: self.setup.id,
            now: self.now,
            state: &self.control,
            health: &self.peers.health,
            own_beat,
            timing: &self.setup.timing,
        }
    }
}

impl Context {
    // ---- proposing ----

    /// Proposes a command if this node is the Raft leader, or sends it to the leader. The state shows whether it was
    /// applied.
    pub fn propose(&mut self, kind: CommandKind) {
        let command = self.command(kind);
        match self.raft.driver.leader() {
            Some(leader) if leader == self.setup.id => self.consider(command),
            // An older leader would drop the parts that it does not know.
            Some(leader) if self.check_level(&command).is_ok() => {
                self.send(leader, Kind::Propose(Propose { command: Some(command) }));
            }
            _ => {}
        }
    }

    /// A peer asks this node, as the Raft leader, to propose a command.
    pub fn on_propose(&mut self, from: NodeId, propose: Propose) -> Handled {
        let mut command = propose.command.ok_or("propose without a command")?;
        if !self.raft.driver.is_leader() || !self.believes_proposal(from, &command)? {
            return Ok(());
        }
        // The command is decided here and now, so the leader's time counts: a time far ahead would stay in the state.
        // No administrator waits for its result.
        (command.at_wall_us, command.by, command.asked) = (self.now.wall_us, from.0, None);
        command.format = control::COMMAND_FORMAT;
        self.consider(command);
        Ok(())
    }

    /// Announces this node's disk, and what its configuration says about it, to the cluster through Raft.
    pub fn poll_member_up(&mut self) {
        let Some(known) = self.control.member(self.setup.id) else { return };
        let me = &self.setup.me;
        let is_told = known.configured.as_ref().is_some_and(|told| {
            told.name == me.name
                && (&*told.durus, &*told.peer, &*told.http) == (&*me.durus, &*me.peer, &*me.http)
                && (told.priority, told.may_be_master) == (me.priority, me.may_be_master)
        });
        let is_known = known.disk_uuid == Some(self.setup.disk_uuid);
        if is_known && is_told {
            return self.tell_of_configuration();
        }
        if self.voter.quarantined.is_some() || self.is_unproved() {
            return;
        }
        if known.disk_uuid.is_some() && !is_known {
            self.quarantine_amnesiac("the cluster knows another disk under its id");
            return;
        }
        if !self.raft.member_up_sent.is_due(PROPOSE_AGAIN_MS, self.now)
            || self.raft.driver.leader().is_none()
        {
            return;
        }
        self.raft.member_up_sent = Retry::since(self.now);
        let disk_uuid = bytes::Bytes::copy_from_slice(&self.setup.disk_uuid);
        let member = MemberMessage { disk_uuid, ..self.setup.me.clone() };
        self.propose(CommandKind::MemberUp(MemberUp { member: Some(member) }));
    }

    /// Logs once what administrators have set to something else than this node's configuration.
    fn tell_of_configuration(&mut self) {
        let changed = self.control.members_changed();
        if self.raft.configuration_told == Some(changed) {
            return;
        }
        self.raft.configuration_told = Some(changed);
        let me = self.control.member(self.setup.id).expect("this node is a member");
        let differs = me.differs_from_configuration();
        if !differs.is_empty() {
            slog::info!(self.log, "`ctl member set` has changed this node after its configuration was edited, so the change counts";
                "changes" => differs);
        }
    }
}

impl Context {
    // ---- applying ----

    /// Replaces the state with the leader's snapshot. Returns the state before, or None if the snapshot is unusable and
    /// this node stops.
    pub fn restore_control(&mut self, snapshot: &[u8]) -> Option<State> {
        let applied = self.raft.driver.applied();
        let decoded = State::decode(snapshot).map_err(|error| error.to_string()).and_then(
            |state| match state.applied() <= applied {
                true => Ok(state),
                false => Err(format!(
                    "its state is of index {}, and Raft is at {applied}",
                    state.applied()
                )),
            },
        );
        match decoded {
            Ok(state) => {
                self.raft.compacted_index = applied;
                self.on_restored_after_loss();
                Some(std::mem::replace(&mut self.control, state))
            }
            Err(error) => {
                self.exit(&format!("can't read the leader's snapshot: {error}"), true);
                None
            }
        }
    }

    /// Decodes a committed command. If this program does not know the command, the node stops.
    pub fn known_command(&mut self, index: u64, bytes: &[u8]) -> Option<Command> {
        let why = match Command::decode(bytes) {
            Ok(Command { level, .. }) if level > self.setup.command_level => {
                format!("level {level}")
            }
            Ok(command) if command.kind.is_some() => return Some(command),
            Ok(_) => "unknown kind".to_string(),
            Err(error) => error.to_string(),
        };
        // The other nodes apply the command. If this node skipped it, its state would differ from then on, and nothing
        // would show that.
        let version = &self.setup.version;
        let why = format!(
            "the cluster has agreed on a command that this node's program (version {version}) does not know (Raft index \
             {index}: {why}): the program is older than the cluster's. {INSTALL_NEWER}"
        );
        self.exit(&why, true);
        None
    }
}

impl Context {
    /// Counts Raft's ticks, replaces a leader whose process is gone, and resigns if this node's disk hangs.
    pub fn poll_raft_clock(&mut self) {
        if self.now.mono_us >= self.raft.tick_due_us {
            self.look_for_overdue((self.now.mono_us - self.raft.tick_due_us) / 1000);
            // Without ticks this node never campaigns.
            if !self.is_silent() {
                self.raft.driver.tick();
            }
            // A late tick counts as one tick, so that a process that was suspended does not conclude that it has
            // waited.
            self.raft.tick_due_us = self.now.mono_us + self.setup.timing.raft_tick_ms * 1000;
        }
        self.replace_dead_leader();
        self.yield_leadership();
    }

    /// What Raft wants done now. During an election, entries follow each other at once and clients wait for each one. So the
    /// commit index gets no record of its own then, which would stand in their way.
    pub fn poll_driver(&mut self) -> Polled {
        if !self.raft.driver.has_unwritten() {
            self.raft.all_given = self.now;
        }
        let elects = self.control.phase() != Phase::None && !self.control.is_open();
        let is_recent = self.now.since_ms(self.raft.all_given) < COMMIT_INDEX_WAIT_MS;
        self.raft.driver.let_commit_wait(elects && is_recent && !self.is_leaving());
        self.raft.driver.poll()
    }

    /// Gives the shell a record for the Raft log, and sends messages that need not wait for it.
    pub fn keep_and_send(
        &mut self,
        persist: Option<(u64, RaftRecord)>,
        messages: Vec<RaftMessage>,
    ) {
        if let Some((number, record)) = persist {
            self.raft.persist_since = Some(self.now);
            self.out.push(Action::RaftPersist { number, record });
        }
        if self.voter.rejoins {
            return; // it has nothing to say in Raft yet
        }
        for message in messages {
            self.send(NodeId(message.to), Kind::Raft(message));
        }
    }
}

fn changes_members(command: &Command) -> bool {
    use CommandKind::{MemberAdded, MemberLeaves, MemberSet, MemberStep};
    matches!(command.kind, Some(MemberAdded(_) | MemberLeaves(_) | MemberSet(_) | MemberStep(_)))
}

/// The data of a snapshot contains the Raft index and term at which it was taken. The message must name the same ones,
/// because they become the end of this node's log. With wrong ones, no leader could ever continue this log.
pub fn check_snapshot(message: &RaftMessage) -> Result<(), Disbelieved> {
    let Some(snapshot) = &message.snapshot else { return Ok(()) };
    let place = SnapshotPlace::decode(&snapshot.data[..]).unwrap_or_default();
    if place == SnapshotPlace::default() || mutants::broken(Mutant::FarIndexBelieved) {
        return Ok(());
    }
    let both = [
        ("snapshot index", snapshot.index, place.raft_index),
        ("snapshot term", snapshot.term, place.raft_term),
    ];
    match both.into_iter().find(|(_, theirs, ours)| theirs != ours) {
        Some((what, theirs, ours)) => Err(Disbelieved { what, theirs, ours }),
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests;

#[cfg(test)]
mod number_tests;
