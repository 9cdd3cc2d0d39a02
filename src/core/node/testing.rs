//! Fixtures for the tests of the core: node 1 of a cluster, and messages from other nodes.

use std::sync::Arc;

use packmaster_proto::control::peer_message::Kind;
use packmaster_proto::control::{
    Beat, Elect, FenceCommand, GenerationRecord, Member, PeerMessage, RaftEntry, RaftMessage,
    Reason, command,
};

use crate::control::legacy::complete_legacy_command;
use crate::control::{self, ApplyOutcome};
use crate::node::handlers::role::Role;
use crate::node::handlers::role::master::Master;
use crate::node::state::voter;
use crate::node::{Action, Core, Input, Setup, start};
use crate::raft::RaftLog;
use crate::replication::wire;
use crate::storage::mem::MemDisk;
use crate::storage::{Disk, promise, task};
use crate::types::{BootId, Epoch, NodeId, Now};

/// Node 1 of three, started on this disk.
pub(super) fn first_of_three(disk: Arc<dyn Disk>, now: Now) -> Core {
    first_of(3, disk, now)
}

/// Node 1 of a cluster of `nodes`, started on this disk.
pub(super) fn first_of(nodes: u64, disk: Arc<dyn Disk>, now: Now) -> Core {
    // A used disk has a Raft log.
    if !disk.list().expect("a good disk").is_empty() {
        drop(RaftLog::open(disk.clone()).expect("a good disk"));
    }
    let mut core = start(setup_of(nodes, disk, false), now).expect("a good disk").0;
    if core.cx.voter.has_new_disk() {
        // The other members are new, too.
        promise::write(&*core.cx.setup.disk, Epoch(0)).expect("a good disk");
        voter::on_first_promise_durable(&mut core.cx);
        core.deliver_events();
    }
    core
}

/// The setup of node 1 of a cluster of `nodes`.
pub(super) fn setup_of(nodes: u64, disk: Arc<dyn Disk>, born: bool) -> Setup {
    let member = |id: u64| Member {
        id,
        name: format!("n{id}"),
        role: "voter".into(),
        may_be_master: true,
        ..Member::default()
    };
    Setup {
        boot: BootId(11),
        born,
        cluster: "c".into(),
        version: "v".into(),
        block_bytes: 64,
        fetch_bytes: 1 << 20,
        sent_again_bytes_max: 64 << 10,
        follow_bytes: 64,
        invalidations_at_once: 256,
        large_commit_bytes: 1 << 20,
        ..Setup::simulated(member(1), (1..=nodes).map(member).collect(), disk)
    }
}

/// Node 1 of three, which is the open master of this epoch.
pub(super) fn open_master(epoch: u64, now: Now) -> Core {
    let mut core = first_of_three(Arc::new(MemDisk::default()), now);
    make_open_master(&mut core, epoch);
    core
}

pub(super) fn make_open_master(core: &mut Core, epoch: u64) {
    core.cx.voter.set_promised_epoch(Epoch(epoch));
    let mut master = Master::elected_of_three(Epoch(epoch), &core.cx);
    master.set_open(&core.cx);
    core.role = Role::Master(master);
}

pub(super) fn says(core: &mut Core, now: Now, from: u64, kind: Kind) -> Vec<Action> {
    let mut out = Vec::new();
    let message = PeerMessage { kind: Some(kind) };
    let from_disk = [from as u8; 16];
    core.step(now, Input::Peer { from: NodeId(from), from_disk, message }, &mut out);
    out
}

/// Applies a command to the replicated state.
pub(super) fn decide(core: &mut Core, kind: command::Kind) {
    let kind = complete_legacy_command(&core.cx.control, kind);
    let command = control::command(core.cx.control.epoch(), 1, NodeId(1), kind);
    let applied = core.cx.control.apply(core.cx.control.applied() + 1, &command);
    assert_eq!(applied, ApplyOutcome::Changed);
}

/// Elects node 2 in this generation. The greatest reported position is that of node 1.
pub(super) fn elect_second(core: &mut Core, epoch: u64, generation: GenerationRecord) {
    let reason = match core.cx.control.mastership() {
        None => Reason::Bootstrap,
        Some(_) if core.cx.control.pack().is_none() => Reason::MasterDead,
        Some(_) => Reason::GenerationSwitch,
    };
    let reason = reason.into();
    decide(core, command::Kind::Fence(FenceCommand { epoch, reason, ..Default::default() }));
    let elect = Elect {
        epoch,
        master: 2,
        boot: 22,
        voters: vec![1, 2, 3],
        generation: Some(generation),
        floor: Some(wire::encode_position(&core.cx.file.durable_position())),
        floor_holder: 2,
        ..Elect::default()
    };
    decide(core, command::Kind::Elect(elect));
}

/// Node 1 hears the others, and applies the first entry of the Raft leader, node 2. Its state is then current.
pub(super) fn follow_raft_leader(core: &mut Core, now: Now) {
    const APPEND: u32 = 3;
    let entries = vec![RaftEntry { term: 1, index: 1, ..RaftEntry::default() }];
    let append = RaftMessage {
        msg_type: APPEND,
        to: 1,
        from: 2,
        term: 1,
        entries,
        commit: 1,
        ..Default::default()
    };
    let beat = || Kind::Beat(Box::new(Beat { raft_leader: 2, ..Beat::default() }));
    for (from, kind) in [(2, beat()), (3, beat()), (2, Kind::Raft(append))] {
        let out = says(core, now, from, kind);
        carry_out(core, now, out);
    }
}

/// The record of this node's generation.
pub(super) fn own_generation(core: &Core) -> GenerationRecord {
    let base_hash = wire::put_chain(core.cx.file.base_hash());
    GenerationRecord { number: core.cx.file.generation().0, base_hash, ..Default::default() }
}

/// Carries out the tasks for the disk and the Raft log, and what follows from them. Returns the other actions.
pub(super) fn carry_out(core: &mut Core, now: Now, actions: Vec<Action>) -> Vec<Action> {
    let (mut todo, mut rest) = (actions, Vec::new());
    while !todo.is_empty() {
        let mut out = Vec::new();
        for action in todo {
            let done = match action {
                Action::Disk { task, work } => {
                    let disk = core.cx.setup.disk.clone();
                    let (task, result) = task::perform(&*disk, vec![(task, work)]).remove(0);
                    Input::DiskDone { task, result }
                }
                Action::RaftLook => Input::RaftLooked { result: Ok(false) },
                Action::RaftPersist { number, .. } => Input::RaftDone { number, result: Ok(()) },
                other => {
                    rest.push(other);
                    continue;
                }
            };
            core.step(now, done, &mut out);
        }
        todo = out;
    }
    rest
}

/// Delivers the events of the functions that a test has called, and returns the resulting actions.
pub(super) fn asked_for(core: &mut Core) -> Vec<Action> {
    core.deliver_events();
    std::mem::take(&mut core.cx.actions)
}
