//! Whether a pack can start, and whether disk space calls for one.
//!
//! The leader's proposal, its check of every request, `ctl pack` and the status all ask [`PackFacts::check_start`]. The
//! answer depends on the cluster alone, not on who wants the pack.
//!
//! A pack needs room on every voter, since a voter that cannot build is out of sync afterwards. If disk space calls for
//! the pack, a majority is enough: one full disk must not keep the others from packing.

use packmaster_proto::control::{Beat, DamageContent};

use super::disk_space::{self, SpaceShortage};
use super::{commit_space, eligible};
use crate::control::{ElectionPhase, Member, NO_MASTER, Role, State};
use crate::replication::quorum::majority;
use crate::types::{Generation, NodeId};

/// What the new generation is made for.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Purpose {
    Pack,
    /// The state has at most this many bytes, if that is known.
    Restore {
        bytes_max: Option<u64>,
    },
}

/// Why disk space calls for a pack.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SpaceCause {
    /// This voter is about to lack the room for a pack.
    Low(NodeId),
    /// This member cannot catch up, but could hold the packed file.
    Behind(NodeId),
}

/// Why the leader starts no pack for disk space, although one may be possible.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NotForSpace {
    /// The setting `pack.on_low_space` is off.
    SettingOff,
    /// No voter is low on space, and no member waits for a base.
    NoCause,
}

/// How a pack can start.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Start {
    Now,
    /// The master has no room, and must first hand over to one of these voters.
    AfterHandover(Vec<NodeId>),
}

/// Why no pack can start. Nodes are given by name.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum StartObstacle {
    #[error("{NO_MASTER}; see `packmaster status`")]
    NoMaster,
    #[error("a restore is in progress; `packmaster ctl pack --cancel` cancels it")]
    Restoring,
    #[error("a pack to generation {0} is in progress; `packmaster ctl pack --wait` follows it")]
    Packing(Generation),
    #[error(
        "elections are paused, and a pack needs an election to finish: run `packmaster ctl resume` first"
    )]
    Paused,
    #[error("the node is missing commits that it once had: see `packmaster status`")]
    CommitsMissing,
    #[error("there is no second copy: wait until {0} counts as a voter, or remove it")]
    SecondVoterAwaited(String),
    #[error("too few nodes are in sync: only {in_sync} of {voters}; `packmaster status` shows why")]
    TooFewInSync { in_sync: usize, voters: usize },
    #[error("{0} {1}")]
    NoRoom(String, SpaceShortage),
}

/// What the decision depends on.
pub struct PackFacts<'a> {
    state: &'a State,
    /// The newest heartbeats of the members with data that answer.
    beats: Vec<(NodeId, &'a Beat)>,
}

/// Whether this voter may take over from a master that has no room for a pack.
pub fn may_take_over(state: &State, id: NodeId, beat: &Beat) -> bool {
    let maintenance = state.maintenance();
    eligible::is_allowed_as_master(state, id)
        && commit_space::is_healthy_except_for_space(beat)
        && beat.rot.as_ref().is_none_or(|rot| rot.bad.is_empty())
        && !beat.leaving
        && !maintenance.is_drained(id)
        && !maintenance.is_paused(id)
        && state.master().is_none_or(|(master, _)| !maintenance.is_paused(master))
}

impl<'a> PackFacts<'a> {
    pub fn new(state: &'a State, live_heartbeat: impl Fn(NodeId) -> Option<&'a Beat>) -> Self {
        let with_beat = |member: &Member| Some((member.id, live_heartbeat(member.id)?));
        PackFacts { state, beats: state.data_members().filter_map(with_beat).collect() }
    }

    pub fn check_start(&self, purpose: Purpose) -> Result<Start, StartObstacle> {
        self.check_cluster()?;
        let lacks_commits = self.master().is_some_and(|(_, beat)| beat.lacks_commits);
        if purpose == Purpose::Pack && lacks_commits && !mutant!(PackDespiteMissingCommits) {
            return Err(StartObstacle::CommitsMissing);
        }
        let is_for_space = purpose == Purpose::Pack && self.space_cause().is_some();
        if !is_for_space || mutant!(JoinerPreventsPack) {
            self.check_no_second_voter_awaited()?;
        }
        self.check_majority_in_sync()?;
        if is_for_space && !mutant!(ShortSlaveStopsPack) {
            return self.check_room_on_majority();
        }
        // A voter that a full disk has left behind counts as away.
        for (id, beat) in self.voters() {
            if beat.in_step || !commit_space::is_disk_full(beat) {
                let mut needed_bytes = disk_space::needed_for_pack_on_node(beat);
                if let Purpose::Restore { bytes_max: Some(bytes) } = purpose {
                    needed_bytes = needed_bytes.min(disk_space::needed_for_base(bytes));
                }
                disk_space::check_free_bytes(disk_space::room_bytes(beat), needed_bytes)
                    .map_err(|why| self.no_room(id, why))?;
            }
        }
        Ok(Start::Now)
    }

    /// Checks that the leader is to start a pack for disk space by itself, as soon as `check_start` allows it.
    pub fn check_pack_for_space_is_due(&self) -> Result<SpaceCause, NotForSpace> {
        if !self.state.packs_on_low_space() || mutant!(NoPackOnLowSpace) {
            return Err(NotForSpace::SettingOff);
        }
        self.space_cause().ok_or(NotForSpace::NoCause)
    }

    /// None unless a pack would help that node. A report about an older file does not count.
    pub fn space_cause(&self) -> Option<SpaceCause> {
        let master = self.master()?.1;
        let current = self.state.generation()?.number.0;
        let is_current =
            |beat: &Beat| beat.position.as_ref().is_some_and(|it| it.generation == current);
        let sizes = master.pack_space.filter(|_| is_current(master)).unwrap_or_default();
        let is_low = |beat: &Beat| {
            let is_due = beat.pack_space.is_some_and(|space| space.is_pack_due) && is_current(beat);
            (is_due || sizes.holds_commits && sizes.would_pack_help)
                && check_room(beat, master).is_ok()
        };
        let needs_base = |beat: &Beat| {
            sizes.capacity_bytes != 0
                && disk_space::is_waiting_for_base(beat, master.file_bytes)
                && disk_space::can_hold(beat, sizes.live_bytes)
                && !mutant!(NoPackForWaitingNode)
        };
        let low = self.voters().filter(|(_, beat)| is_low(beat));
        let lowest = low.min_by_key(|(_, beat)| disk_space::room_bytes(beat));
        let behind = self.beats.iter().find(|(_, beat)| needs_base(beat));
        lowest.map(|(id, _)| SpaceCause::Low(id)).or(behind.map(|(id, _)| SpaceCause::Behind(*id)))
    }

    /// Checks that a majority can build, and that one of these voters is or may become master.
    pub fn check_room_on_majority(&self) -> Result<Start, StartObstacle> {
        let (master_id, master) = self.master().ok_or(StartObstacle::NoMaster)?;
        let in_sync = || self.voters().filter(|(_, beat)| beat.in_step);
        let builders = || in_sync().filter(|(_, beat)| check_room(beat, master).is_ok());
        if builders().count() < majority(self.state.voters().len()) {
            for (id, beat) in in_sync() {
                check_room(beat, master).map_err(|why| self.no_room(id, why))?;
            }
            self.check_majority_in_sync()?;
        }
        let Err(why) = check_room(master, master) else { return Ok(Start::Now) };
        let successors = builders().filter(|(id, beat)| may_take_over(self.state, *id, beat));
        let successors = Vec::from_iter(successors.map(|(id, _)| id));
        if successors.is_empty() || mutant!(MasterWithoutRoomStays) {
            return Err(self.no_room(master_id, why));
        }
        Ok(Start::AfterHandover(successors))
    }

    fn voters(&self) -> impl Iterator<Item = (NodeId, &'a Beat)> {
        let voters = self.state.voters();
        self.beats.iter().copied().filter(move |(id, _)| voters.contains(id))
    }

    fn master(&self) -> Option<(NodeId, &'a Beat)> {
        let (master, _) = self.state.master()?;
        self.beats.iter().copied().find(|(id, _)| *id == master)
    }

    fn master_damage(&self) -> Option<DamageContent> {
        damage_content(self.master()?.1)
    }

    fn no_room(&self, id: NodeId, why: SpaceShortage) -> StartObstacle {
        StartObstacle::NoRoom(self.state.member_name(id), why)
    }

    /// Checks that a master serves, and that neither another pack nor a pause is in the way.
    fn check_cluster(&self) -> Result<(), StartObstacle> {
        let state = self.state;
        if !matches!(state.phase(), ElectionPhase::Elected { opened: true }) {
            Err(StartObstacle::NoMaster)
        } else if state.restoring().is_some() {
            Err(StartObstacle::Restoring)
        } else if let Some(pack) = state.pack() {
            Err(StartObstacle::Packing(pack.generation))
        } else if state.paused() {
            Err(StartObstacle::Paused)
        } else {
            Ok(())
        }
    }

    /// Refuses a pack while the only voter waits for a second one: no other build would reveal a wrong base, and the
    /// pack would delay the second copy.
    fn check_no_second_voter_awaited(&self) -> Result<(), StartObstacle> {
        let state = self.state;
        let voters = state.voters();
        let is_awaited = |member: &&Member| {
            member.role == Role::Voter
                && !voters.contains(&member.id)
                && !state.is_leaving(member.id)
        };
        // If the master's file is damaged, there may be no second copy without a pack.
        let is_sound = matches!(self.master_damage(), None | Some(DamageContent::NotExamined));
        match state.members().find(is_awaited) {
            Some(member) if voters.len() == 1 && is_sound => {
                Err(StartObstacle::SecondVoterAwaited(member.name.clone()))
            }
            _ => Ok(()),
        }
    }

    /// Checks that a majority is in sync.
    fn check_majority_in_sync(&self) -> Result<(), StartObstacle> {
        let voters = self.state.voters().len();
        let in_sync = self.voters().filter(|(_, beat)| beat.in_step).count();
        if in_sync < majority(voters) {
            return Err(StartObstacle::TooFewInSync { in_sync, voters });
        }
        Ok(())
    }
}

/// What the damaged blocks of the node's current file hold. None if it reports none.
pub fn damage_content(beat: &Beat) -> Option<DamageContent> {
    eligible::damage(beat).map(|bad| bad.content())
}

/// Checks that the node could build the smallest pack of the master's file.
pub fn check_room(beat: &Beat, master: &Beat) -> Result<(), SpaceShortage> {
    let room_bytes = disk_space::capacity_bytes(beat).saturating_sub(master.file_bytes);
    let needed_bytes = disk_space::least_needed_for_base(disk_space::live_bytes(master));
    disk_space::check_free_bytes(room_bytes, needed_bytes)
}
