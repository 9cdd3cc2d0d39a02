//! Applies commands. Each handler first checks everything and then changes the state. Its error is the reason for the
//! refusal.

use packmaster_proto::control as pb;
use packmaster_proto::control::command::Kind;
use prost::Message;

use super::DecisionKind;
use super::codec::{decode_fence, decode_mastership};
use super::legacy;
use super::levels::required_command_level;
use super::packs::finished_pack_summary;
use super::refusal::{CommandRefusal, Refusal};
use super::state::{
    ElectionPhase, GENERATIONS_MAX, GenerationRecord, HISTORY_MAX, HistoryEntry, LastPackEnd,
    Mastership, Reason, Role, State,
};
use crate::types::{Epoch, NodeId, Oid, PackId, Seq};

/// Texts in commands are cut to this number of bytes.
pub(super) const TEXT_BYTES_MAX: usize = 512;
/// Format of commands. Since format 2 they name the object that they act on (see `legacy`).
pub const COMMAND_FORMAT: u32 = 2;
/// Greater epochs are refused: they can only come from a fault, and the numbers would soon run out.
pub const EPOCH_MAX: u64 = 1 << 62;
/// The limit for all counters other than the epoch, for the same reason as `EPOCH_MAX`.
pub(super) const COUNTER_MAX: u64 = 1 << 62;
/// `asked_by` of decisions that no person asked for. For a pack, the cause follows it.
pub const AUTOMATIC: &str = "automatic";

/// What a committed command has done to the state. The same on every node.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum ApplyOutcome {
    Changed,
    /// The state is unchanged.
    Refused(CommandRefusal),
}

pub(super) type CommandResult = Result<(), CommandRefusal>;

/// A command that the node `by` proposes, decided on a state of epoch `on_epoch`.
pub fn command(on_epoch: Epoch, at_wall_us: u64, by: NodeId, kind: Kind) -> pb::Command {
    pb::Command {
        on_epoch: on_epoch.0,
        at_wall_us,
        by: by.0,
        asked: None,
        format: COMMAND_FORMAT,
        level: required_command_level(&kind),
        kind: Some(kind),
    }
}

pub(super) fn refuse_if(refused: bool, why: impl FnOnce() -> String) -> Result<(), Refusal> {
    if refused { Err(Refusal(why())) } else { Ok(()) }
}

pub(super) fn truncate_text(text: &str) -> String {
    text[..text.floor_char_boundary(TEXT_BYTES_MAX)].to_string()
}

impl State {
    /// Applies the bytes of a committed entry, an encoded `Command`. Panics if `index` does not grow.
    pub fn apply_bytes(&mut self, index: u64, bytes: &[u8]) -> ApplyOutcome {
        match pb::Command::decode(bytes) {
            Ok(command) => self.apply(index, &command),
            Err(error) => {
                self.advance_applied_index(index);
                ApplyOutcome::Refused(format!("not a command: {error}").into())
            }
        }
    }

    /// Applies a committed command. Panics if `index` does not grow.
    pub fn apply(&mut self, index: u64, command: &pb::Command) -> ApplyOutcome {
        self.advance_applied_index(index);
        // Raise the level even if the command is refused, since it is in the log all the same.
        self.highest_command_level = self.highest_command_level.max(command.level);
        match self.dispatch_command(command) {
            Ok(()) => ApplyOutcome::Changed,
            Err(why) => ApplyOutcome::Refused(why),
        }
    }

    fn advance_applied_index(&mut self, index: u64) {
        assert!(index > self.applied_index, "command {index} after command {}", self.applied_index);
        self.applied_index = index;
    }

    fn dispatch_command(&mut self, command: &pb::Command) -> CommandResult {
        let on_epoch = command.on_epoch;
        let epoch = self.epoch;
        let at = command.at_wall_us;
        refuse_if(on_epoch != epoch.0, || {
            format!("decided in epoch {on_epoch}, but the epoch is {epoch} now")
        })?;
        let kind = command.kind.as_ref().ok_or("the command is of an unknown kind")?;
        let completed = (command.format < COMMAND_FORMAT)
            .then(|| legacy::complete_legacy_command(self, kind.clone()));
        if let Some(Kind::PackReady(ready)) = &completed {
            self.count_legacy_ready_as_build(ready);
        }
        match completed.as_ref().unwrap_or(kind) {
            Kind::MemberUp(up) => self.on_member_started(at, up),
            Kind::Fence(fence) => self.on_fence(at, fence),
            Kind::Elect(elect) => self.on_elect(at, elect),
            Kind::Opened(opened) => self.on_master_opened(at, opened),
            Kind::PackStart(start) => self.on_pack_start(at, start),
            Kind::PackSeal(seal) => self.on_pack_seal(at, seal),
            Kind::PackBase(base) => self.on_base_built(at, base),
            Kind::RestoreStart(start) => self.on_restore_start(at, start),
            Kind::RestoreSeal(seal) => self.on_restore_seal(at, seal),
            Kind::ArchiverNamed(named) => self.on_archiver_named(at, named),
            Kind::PackReady(ready) => self.on_pack_ready(at, ready),
            Kind::PackCancel(cancel) => self.on_pack_cancel(at, cancel),
            Kind::OidBlock(block) => self.on_oid_block(block),
            Kind::ProxyEnrolled(enrolled) => self.on_proxy_enrolled(enrolled),
            Kind::ProxyForgotten(forgotten) => self.on_proxy_forgotten(forgotten),
            Kind::Pause(pause) => self.on_pause(at, pause),
            Kind::NodePause(pause) => self.on_node_pause(at, pause),
            Kind::HookRan(ran) => self.on_hook_ran(at, ran),
            Kind::NodeDrain(drain) => self.on_node_drain(at, drain),
            Kind::PromoteSchedule(schedule) => self.on_promote_schedule(at, schedule),
            Kind::Setting(setting) => self.on_settings_changed(at, std::slice::from_ref(setting)),
            Kind::SettingBatch(batch) => self.on_settings_changed(at, &batch.changes),
            Kind::Barrier(barrier) => self.on_promise_barrier(at, barrier),
            Kind::Rejoin(rejoin) => self.on_rejoin(at, rejoin),
            Kind::DiskReplaced(replaced) => self.on_disk_replaced(at, replaced),
            Kind::MemberAdded(added) => self.on_member_added(at, added),
            Kind::MemberLeaves(leaves) => self.on_member_leaves(at, leaves),
            Kind::MemberStep(step) => self.on_membership_step(at, step),
            Kind::MemberSet(set) => self.on_member_set(at, set),
            Kind::LossAccepted(accepted) => self.on_loss_accepted(at, accepted),
            Kind::TailLost(shown) if shown.transactions == 0 => self.on_tail_shown(at, shown),
            Kind::TailLost(lost) => self.on_tail_lost(at, lost),
        }
    }

    pub(super) fn add_history(
        &mut self,
        wall_us: u64,
        kind: DecisionKind,
        node: Option<NodeId>,
        asked_by: &str,
        why: &str,
    ) {
        self.history_entry_count += 1;
        self.history.push_back(HistoryEntry {
            number: self.history_entry_count,
            wall_us,
            epoch: self.epoch,
            kind_name: kind.name().to_owned(),
            why: truncate_text(why),
            asked_by: truncate_text(asked_by),
            node,
            clients_waited_us: 0,
            raft_index: self.applied_index,
        });
        while self.history.len() > HISTORY_MAX {
            self.history.pop_front();
        }
    }

    pub(super) fn check_is_member(&self, node: NodeId) -> Result<(), Refusal> {
        refuse_if(!self.members.contains_key(&node), || format!("node {node} is not a member"))
    }

    /// Records a refusal in the history, but only once: the node repeats its command at every start. Other refusals are
    /// not recorded.
    pub(super) fn record_once(&mut self, at: u64, kind: DecisionKind, why: &str, node: NodeId) {
        if self.history.iter().all(|decision| decision.kind() != kind || decision.why != why) {
            self.add_history(at, kind, Some(node), AUTOMATIC, why);
        }
    }

    /// Records that a node without a Raft log rejoins. Like `on_promise_barrier`, it changes nothing but the history.
    fn on_rejoin(&mut self, at: u64, rejoin: &pb::Rejoin) -> CommandResult {
        let node = NodeId(rejoin.node);
        self.check_is_member(node)?;
        let name = self.member_name(node);
        let boot = rejoin.boot;
        let why = format!("{name} has no Raft log, and is sent the state (process {boot:016x})");
        self.record_once(at, DecisionKind::Rejoin, &why, node);
        Ok(())
    }

    /// The command itself changes nothing but the history. What counts is its place in the log.
    fn on_promise_barrier(&mut self, at: u64, barrier: &pb::Barrier) -> CommandResult {
        let node = NodeId(barrier.node);
        self.check_is_member(node)?;
        let name = self.member_name(node);
        let epoch = self.epoch;
        let why = format!("{name} had no promise on its disk, and promises epoch {epoch}");
        self.record_once(at, DecisionKind::PromiseRestored, &why, node);
        Ok(())
    }

    pub(super) fn on_fence(&mut self, at: u64, fence: &pb::FenceCommand) -> CommandResult {
        let mut fencing = decode_fence(fence)?;
        fencing.reason_text = truncate_text(&fencing.reason_text);
        fencing.asked_by = truncate_text(&fencing.asked_by);
        let epoch = fencing.epoch;
        let present = self.epoch;
        let fits = epoch > present && epoch.0 < EPOCH_MAX;
        refuse_if(!fits, || format!("epoch {epoch} cannot follow epoch {present}"))?;
        fencing.target.map_or(Ok(()), |target| self.check_is_member(target))?;
        fencing.new_voters.iter().try_for_each(|voter| self.check_is_member(*voter))?;
        let changes = fencing.reason == Reason::Members;
        refuse_if(changes == fencing.new_voters.is_empty(), || {
            "the voters change in an election for that reason, and in no other".into()
        })?;
        let bootstrap = fencing.reason == Reason::Bootstrap;
        let elected = self.mastership.is_some();
        refuse_if(bootstrap && elected, || "the cluster has had a master before".into())?;
        let switch = fencing.reason == Reason::GenerationSwitch;
        let running = self.pack.as_ref().map_or(PackId(0), |pack| pack.id);
        refuse_if(switch && (running != fencing.switch_pack_id || running == PackId(0)), || {
            let named = fencing.switch_pack_id;
            format!("the switch is for pack {named}, but {} is in progress", pack_id_text(running))
        })?;
        self.consume_scheduled_promote(fence.scheduled)?;
        self.packs_on_low_space_by_default |= bootstrap && fence.packs_on_low_space;
        self.epoch = epoch;
        self.last_fence_wall_us = at;
        self.add_history(
            at,
            DecisionKind::Fence,
            fencing.target,
            &fencing.asked_by,
            &fencing.reason_text,
        );
        self.pending_election = Some(fencing);
        Ok(())
    }

    fn on_elect(&mut self, at: u64, elect: &pb::Elect) -> CommandResult {
        let mut mastership = decode_mastership(elect)?;
        mastership.why = truncate_text(&mastership.why);
        let epoch = mastership.epoch;
        let fenced = self.pending_election.as_ref().is_some_and(|fence| fence.epoch == epoch);
        refuse_if(!fenced, || format!("epoch {epoch} is not being fenced"))?;
        self.check_elected_master(&mastership)?;
        self.check_enough_reports(&mastership, elect.lives)?;
        let switched = self.check_is_new_generation(&mastership.generation)?;
        let asked_by = self.pending_election.take().expect("just looked at").asked_by;
        let master = Some(mastership.master);
        self.add_history(at, DecisionKind::Elect, master, &asked_by, &mastership.why);
        if switched {
            mastership.generation.since_wall_us = at;
            mastership.generation.block_root = self.pack.as_ref().and_then(|pack| pack.block_root);
            let floor = Seq(mastership.floor.tip.as_ref().map_or(0, |tip| tip.seq));
            self.begin_generation(at, &mastership.generation, floor);
            self.pack_to_restart = None;
        } else {
            mastership.generation = self.generation().expect("checked").clone();
            self.cancel_pack_for_election(at);
        }
        if self.mastership.is_none() {
            self.origin = Some(self.hash_of_disk_uuids());
        }
        if self.mastership.is_none() || mutant!(SettledAtElection) {
            self.settled_voters = mastership.voters.clone();
        }
        self.epoch_start_seq = None;
        self.mastership = Some(mastership);
        self.record_election_promises();
        self.record_local_durability_epoch();
        Ok(())
    }

    /// Notes the promises that the newest election counted.
    pub(super) fn record_election_promises(&mut self) {
        let Some(Mastership { epoch, reported, .. }) = &self.mastership else { return };
        for node in reported.iter().filter(|node| self.members.contains_key(node)) {
            self.promises.insert(*node, *epoch);
        }
    }

    fn check_elected_master(&self, elected: &Mastership) -> CommandResult {
        let Mastership { master, boot, voters, floor_holder, .. } = elected;
        self.check_is_member(*master)?;
        self.check_is_member(*floor_holder)?;
        let may_be_master = self.members.get(master).is_some_and(|member| member.may_be_master);
        refuse_if(!may_be_master, || format!("node {master} may not be master"))?;
        refuse_if(boot.0 == 0, || format!("node {master} reports no boot id"))?;
        refuse_if(!voters.contains(master), || format!("node {master} is not among the voters"))?;
        let before = self.voters();
        for voter in voters {
            // A voter that becomes a learner counts until there is an election without it.
            let votes = self.members.get(voter).is_some_and(|member| member.role == Role::Voter);
            let votes = votes || before.contains(voter);
            refuse_if(!votes, || format!("node {voter} cannot be a data voter"))?;
        }
        Ok(())
    }

    /// Checks that enough members have reported their positions: at least half of the settled voters, so that every
    /// majority includes one of them, or the last elected master alone if the same process still runs (`lives` is its
    /// boot id). Elections of the earliest versions do not list who reported, and pass.
    fn check_enough_reports(&self, elected: &Mastership, lives: u64) -> CommandResult {
        let Some(before) = &self.mastership else { return Ok(()) };
        if elected.reported.is_empty() {
            return Ok(());
        }
        let voters = &self.settled_voters;
        let reported = elected.reported.iter().filter(|node| voters.contains(node)).count();
        let alone =
            lives != 0 && lives == before.boot.0 && elected.reported.contains(&before.master);
        let few = 2 * reported < voters.len() && !mutant!(FenceWithoutMajority);
        refuse_if(few && !alone, || {
            format!(
                "only {:?} reported their positions, which is less than half of {voters:?}",
                elected.reported
            )
        })?;
        Ok(())
    }

    /// Checks that this generation may be elected. Returns whether it is a new one.
    fn check_is_new_generation(&self, record: &GenerationRecord) -> Result<bool, Refusal> {
        let number = record.number;
        let absurd = number.0 >= COUNTER_MAX;
        refuse_if(absurd, || format!("generation number {number} is impossibly large"))?;
        let Some(current) = self.generation() else { return Ok(true) };
        if number == current.number {
            let same = record.same(current);
            refuse_if(!same, || {
                format!("generation {number} differs from the agreed one: {record:?}")
            })?;
            return Ok(false);
        }
        let pack = self.pack.as_ref().filter(|pack| pack.generation == number);
        let pack = pack.ok_or_else(|| {
            format!("generation {number} is neither {} nor being packed", current.number)
        })?;
        let (Some(seal), Some(base_hash)) = (&pack.mark_result, pack.base_hash) else {
            return Err(format!("generation {number} has no agreed base").into());
        };
        let agreed = GenerationRecord {
            number,
            base_hash,
            pack_seq: seal.mark_start_seq,
            cut_seq: seal.cut_seq,
            cut_chain: seal.chain_at_base_end,
            since_wall_us: 0,
            block_root: pack.block_root,
        };
        refuse_if(!record.same(&agreed), || {
            format!("generation {number} was proposed as {record:?}, but agreed as {agreed:?}")
        })?;
        Ok(true)
    }

    fn begin_generation(&mut self, at: u64, record: &GenerationRecord, floor: Seq) {
        let pack = self.pack.take();
        let mut why =
            format!("generation {} with base {} is current", record.number, record.base_hash);
        if let Some(pack) = &pack {
            why.push_str(&finished_pack_summary(pack, at));
            self.last_pack_end = LastPackEnd { ended_wall_us: at, failed: false };
            self.last_pack_change_index = self.applied_index;
        }
        let asked_by = pack.map_or(AUTOMATIC.into(), |pack| pack.asked_by);
        self.add_history(at, DecisionKind::Generation, None, &asked_by, &why);
        self.finish_restore(at, floor, &asked_by);
        self.oid_limit_at_last_pack = self.oid_limit;
        self.generations.push_back(record.clone());
        while self.generations.len() > GENERATIONS_MAX {
            self.generations.pop_front();
        }
    }

    fn on_master_opened(&mut self, at: u64, opened: &pb::Opened) -> CommandResult {
        let epoch = opened.epoch;
        let seq = Seq(opened.seq);
        let waits =
            epoch == self.epoch.0 && self.phase() == ElectionPhase::Elected { opened: false };
        refuse_if(!waits, || format!("epoch {epoch} does not wait for its master to open"))?;
        let mastership = self.mastership.as_ref().expect("elected");
        let floor = mastership.floor.tip.as_ref().map_or(0, |tip| tip.seq);
        let follows = seq.0 > floor && seq.0 < COUNTER_MAX;
        refuse_if(!follows, || format!("seq {seq} does not follow the floor {floor}"))?;
        let why = format!("it serves as master, from seq {seq} on");
        let master = mastership.master;
        let shrinks = mastership.voters.len() < self.settled_voters.len();
        if !shrinks || !mutant!(DroppedStillCounts) {
            self.settled_voters = mastership.voters.clone();
        }
        self.add_history(at, DecisionKind::Opened, Some(master), AUTOMATIC, &why);
        self.history.back_mut().expect("just recorded").clients_waited_us =
            opened.clients_waited_us;
        self.epoch_start_seq = Some(seq);
        self.record_epoch_end();
        self.end_earlier_unseen_tails();
        self.record_restore_opened_seq(seq);
        Ok(())
    }

    /// The member's name, or "node" and its number if it is not a member.
    pub(crate) fn member_name(&self, node: NodeId) -> String {
        self.members.get(&node).map_or_else(|| format!("node {node}"), |member| member.name.clone())
    }

    /// Raises the oid limit. This is not recorded in the history, since a busy master takes many blocks.
    fn on_oid_block(&mut self, block: &pb::OidBlock) -> CommandResult {
        let epoch = block.epoch;
        let limit = self.oid_limit;
        let own = epoch == self.epoch.0 && self.master().is_some();
        refuse_if(!own, || format!("epoch {epoch} has no master to give out oids"))?;
        let from = Oid(block.from);
        refuse_if(from != limit, || format!("decided on oid limit {from}, but it is {limit} now"))?;
        let below = Oid(block.below);
        let raises = below > limit && below < Oid::CHAIN;
        refuse_if(!raises, || format!("oid limit {below} does not raise {limit}"))?;
        self.oid_limit = below;
        Ok(())
    }

    /// Records a hook's run. Hooks get at most a quarter of the history, so that they do not displace the decisions.
    fn on_hook_ran(&mut self, at: u64, ran: &pb::HookRan) -> CommandResult {
        let node = NodeId(ran.node);
        self.check_is_member(node)?;
        let is_hook = |entry: &HistoryEntry| {
            matches!(entry.kind(), DecisionKind::Hook | DecisionKind::HookFailed)
        };
        let hook_count = self.history.iter().filter(|entry| is_hook(entry)).count();
        if hook_count >= HISTORY_MAX / 4
            && let Some(oldest) = self.history.iter().position(is_hook)
        {
            self.history.remove(oldest);
        }
        let kind = if ran.failed { DecisionKind::HookFailed } else { DecisionKind::Hook };
        self.add_history(at, kind, Some(node), &ran.asked_by, &ran.text);
        Ok(())
    }
}

/// The reason to refuse a change that was decided before another change was applied.
pub(super) fn stale_change_reason(what: &str, after: u64, changed: u64) -> String {
    format!(
        "{what}: changed by another request in the meantime (at Raft index {changed}, known was {after})"
    )
}

fn pack_id_text(id: PackId) -> String {
    if id == PackId(0) { "none".into() } else { format!("pack {id}") }
}

#[cfg(test)]
mod tests;
