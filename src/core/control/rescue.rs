//! The initial state of a new cluster that is created from one surviving disk (`ctl rescue`).
//!
//! The old cluster may still exist on other disks, so the two must never mix:
//!
//! * No other old disk belongs to a member of the new cluster. So the messages of an old node are ignored until an
//!   administrator admits it with `ctl member replace`.
//! * Epoch, oids and member ids continue above everything that the old cluster can have given out.
//! * The new cluster remembers the rescues that led to it. By these, an old node recognises it as its successor.
//!
//! The rescued node is the only voter. The other members stay in the list, and count again when they have all data.

use packmaster_proto::control as pb;
use packmaster_proto::control::{Command, Rescue};
use prost::Message;

use super::DecisionKind;
use super::apply::truncate_text;
use super::codec::{InvalidField, decode_member, decode_uuid};
use super::state::{GenerationRecord, Mastership, Member, Role, State};
use super::unseen_tails::possible_loss_sentence;
use crate::replication::wire::{Position, encode_position};
use crate::types::{BootId, Epoch, NodeId, Oid};

/// Whether a cluster with the rescues `theirs` descends from the cluster with the rescues `ours`.
pub(crate) fn is_successor(theirs: &[impl AsRef<[u8]>], ours: &[impl AsRef<[u8]>]) -> bool {
    theirs.len() > ours.len() && theirs.iter().zip(ours).all(|(a, b)| a.as_ref() == b.as_ref())
}

impl State {
    /// The state after all these entries of a Raft log. The last entries may be uncommitted, but are applied too, since
    /// that can only make epochs and oids greater. `founders` are the first members. None if the log does not say who
    /// the members are.
    pub(crate) fn of_log<'a>(
        snapshot: Option<&[u8]>,
        founders: &[NodeId],
        entries: impl Iterator<Item = (u64, &'a [u8])>,
    ) -> Option<State> {
        let mut state = match snapshot {
            Some(snapshot) => State::decode(snapshot).ok()?,
            None => State::new(founders.iter().map(|id| Member::placeholder(*id))),
        };
        // Raft's own entries are empty.
        for (index, data) in entries.filter(|(_, data)| !data.is_empty()) {
            state.apply(index, &Command::decode(data).ok()?);
        }
        (state.applied_index > 0 && !state.members.is_empty()).then_some(state)
    }

    /// The state before the first command, with the members of a configuration.
    pub fn first(members: impl Iterator<Item = pb::Member>) -> Result<State, InvalidField> {
        let members: Result<Vec<Member>, InvalidField> =
            members.map(|member| decode_member(&member)).collect();
        Ok(State::new(members?))
    }

    /// Turns the last state of the old cluster into the first one of the new. `file` is the position of the node's data
    /// file, and `generation` describes it as far as the file itself shows. `index` is the Raft index of the new state.
    pub(crate) fn rescued(
        mut self,
        node: NodeId,
        rescue: &Rescue,
        file: &Position,
        generation: GenerationRecord,
        (index, wall_us): (u64, u64),
    ) -> Result<State, InvalidField> {
        let id = decode_uuid(&rescue.id)?;
        let own = self.members.get_mut(&node);
        let own = own.ok_or(InvalidField::Absurd("this node is not among the members"))?;
        own.role = Role::Voter;
        own.may_be_master = true;
        for member in self.members.values_mut() {
            member.disk_uuid = Some(disk_uuid_after_rescue(id, member.id, node));
        }
        let same = |record: &GenerationRecord| file.same_file(record.number, record.base_hash);
        match self.generations.iter().rposition(same) {
            Some(at) => self.generations.truncate(at + 1),
            None => self.generations = [generation].into(),
        }
        let epoch = Epoch(rescue.epoch);
        self.mastership = Some(Mastership {
            epoch,
            master: node,
            boot: BootId(0),
            voters: vec![node],
            generation: self.generations.back().expect("just set").clone(),
            floor: encode_position(file),
            floor_holder: node,
            why: truncate_text(&rescue.why),
            reported: vec![node],
        });
        // The elected process is gone, so the first decision of the new cluster is an election.
        self.epoch_start_seq = Some(file.tip.seq);
        self.epoch = epoch;
        self.pending_election = None;
        self.pack = None;
        self.pack_to_restart = None;
        self.are_elections_paused = false;
        self.restores.running = None;
        self.oid_limit = self.oid_limit.max(Oid(rescue.oid_limit));
        self.last_node = self.last_node.max(NodeId(rescue.last_node));
        self.settled_voters = vec![node];
        self.raft_voters = [node].into();
        self.leaving_members.clear();
        self.clear_proxy_enrollments();
        self.maintenance = Default::default();
        self.promises.clear();
        self.record_election_promises();
        self.rescue_ids.push(id);
        self.applied_index = index;
        self.last_member_change_index = index;
        // The administrator has accepted a loss of unknown size (`datadir::survivors`).
        let unseen = std::mem::take(&mut self.unseen_tails)
            .into_iter()
            .rfind(|tail| tail.node != node.0 && tail.gone_wall_us == 0);
        let loss =
            unseen.map_or_default(|tail| format!("{}. ", possible_loss_sentence(&tail.name)));
        self.add_history(
            wall_us,
            DecisionKind::Rescue,
            Some(node),
            &rescue.asked_by,
            &(loss + &rescue.why),
        );
        Ok(self)
    }

    /// The ids of the rescues that led to this cluster, oldest first.
    pub(crate) fn rescues(&self) -> &[[u8; 16]] {
        &self.rescue_ids
    }
}

impl Member {
    /// A placeholder member. Its name and addresses are filled in when it reports them.
    fn placeholder(id: NodeId) -> Member {
        Member {
            id,
            name: format!("node {id}"),
            disk_uuid: None,
            durus: String::new(),
            peer: String::new(),
            http: String::new(),
            role: Role::Voter,
            priority: 0,
            may_be_master: true,
            moved: false,
            configured: None,
        }
    }
}

/// A member's disk uuid after a rescue: the rescue's id for the rescued node, and an id that no disk has for others.
pub fn disk_uuid_after_rescue(mut rescue: [u8; 16], member: NodeId, rescued: NodeId) -> [u8; 16] {
    let other = (member.0 ^ rescued.0).to_be_bytes();
    rescue[8..].iter_mut().zip(other).for_each(|(byte, other)| *byte ^= other);
    rescue
}
