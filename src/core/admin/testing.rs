//! A small cluster, and sketches of a state, for tests of what shows a status.

use std::ops::{Deref, DerefMut};

use bytes::Bytes;
use packmaster_proto::control::{
    Beat, ControlState, Elect, GenerationRecord, Member, NodeReport, Reason,
};
use packmaster_proto::replication::{Position, Tip};

use super::view::{ClusterView, LastBeat};
use crate::control::{State, decode_fields};
use crate::types::NodeId;

/// Two nodes, of which n1 is the open master. The answering node is `own`.
pub fn view(own: u64) -> ClusterView {
    let mut view = ClusterView { own: NodeId(own), silence_ms: 500, ..Default::default() };
    let member =
        |id| Member { id, name: format!("n{id}"), role: "voter".into(), ..Default::default() };
    view.sketch().members = vec![member(1), member(2)];
    view.sketch().mastership = Some(Elect { master: 1, voters: vec![1, 2], ..Default::default() });
    view.sketch().opened = true;
    view.raft_leader = Some(NodeId(1));
    let report = NodeReport { lag_bytes: 100, ..Default::default() };
    let report = Some(Box::new(report));
    let beat = |id| Beat {
        open: id == 1,
        in_step: true,
        takes_part: true,
        report: report.clone(),
        ..Default::default()
    };
    let master = Beat { committed_seq: 5, ..beat(1) };
    view.heard.insert(NodeId(1), LastBeat { beat: master, age_ms: 1 });
    view.heard.insert(NodeId(2), LastBeat { beat: beat(2), age_ms: 20 });
    view
}

/// The state that `message` describes. What a test has left out gets a plain value, and the whole need not be
/// consistent. Without other word, the elected voters are the settled ones, and those of Raft.
pub fn sketched(mut message: ControlState) -> State {
    let zeros = || Bytes::from_static(&[0; 20]);
    let complete = |record: &mut GenerationRecord| {
        record.number = record.number.max(1);
        if record.base_hash.is_empty() {
            record.base_hash = zeros();
        }
    };
    message.generations.iter_mut().for_each(complete);
    for member in message.members.iter_mut().filter(|member| member.role.is_empty()) {
        member.role = "voter".into();
    }
    if let Some(fence) = message.fencing.as_mut().filter(|fence| fence.reason() == Reason::None) {
        fence.set_reason(Reason::MasterDead);
    }
    if let Some(seal) = message.pack.as_mut().and_then(|pack| pack.seal.as_mut()) {
        seal.cut_chain = zeros();
    }
    for odd in message.odd_builds.iter_mut().filter(|odd| odd.base_hash.is_empty()) {
        odd.base_hash = zeros();
    }
    for loss in message.losses.iter_mut().filter(|loss| loss.kept.is_empty()) {
        loss.transactions = loss.transactions.max(1);
        (loss.to_seq, loss.kept) = (loss.after_seq + loss.transactions, "orphan".into());
    }
    message.last_node = message.members.iter().map(|member| member.id).max().unwrap_or(0);
    let voters = message.members.iter().filter(|member| member.role == "voter");
    let mut voters = Vec::from_iter(voters.map(|member| member.id));
    if let Some(elect) = &mut message.mastership {
        complete(elect.generation.get_or_insert_default());
        let tip = Some(Tip { chain: zeros(), ..Tip::default() });
        elect.floor.get_or_insert(Position { generation: 1, base_hash: zeros(), tip });
        elect.floor_holder = elect.master;
        if message.settled_voters.is_empty() {
            message.settled_voters =
                if elect.voters.is_empty() { voters } else { elect.voters.clone() };
        }
        voters = message.settled_voters.clone();
    }
    if message.raft_voters.is_empty() {
        message.raft_voters = voters;
    }
    decode_fields(message).expect("the sketch has an invalid field")
}

/// A state as a message that a test can change. The state takes the changes when this is dropped.
pub struct Sketch<'a> {
    state: &'a mut State,
    message: ControlState,
}

impl ClusterView {
    /// For tests: opens the state for changes.
    pub fn sketch(&mut self) -> Sketch<'_> {
        let mut message = self.state.to_protobuf();
        // What `sketched` has derived is derived again.
        if self.state.raft_voters() == self.state.voters() {
            message.raft_voters.clear();
        }
        if message.mastership.as_ref().is_none_or(|elect| elect.voters == message.settled_voters) {
            message.settled_voters.clear();
        }
        Sketch { state: &mut self.state, message }
    }
}

impl Deref for Sketch<'_> {
    type Target = ControlState;

    fn deref(&self) -> &ControlState {
        &self.message
    }
}

impl DerefMut for Sketch<'_> {
    fn deref_mut(&mut self) -> &mut ControlState {
        &mut self.message
    }
}

impl Drop for Sketch<'_> {
    fn drop(&mut self) {
        *self.state = sketched(std::mem::take(&mut self.message));
    }
}
