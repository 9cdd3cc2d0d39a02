use std::sync::Arc;

use packmaster_proto::control::command::Kind as CommandKind;
use packmaster_proto::control::peer_message::Kind;
use packmaster_proto::control::{
    Beat, Command, FenceCommand, FenceRequest, Pause, Propose, RaftConfState, RaftEntry,
    RaftMessage, RaftSnapshot, Reason, SnapshotPlace,
};
use prost::Message;

use crate::control::{ApplyOutcome, COMMAND_LEVEL};
use crate::node::ExitCause;
use crate::node::router::heartbeat::heartbeat_with_report;
use crate::node::state::consensus;
use crate::node::testing::{carry_out, first_of_three, says};
use crate::node::{Action, Core};
use crate::plausible::{EPOCH_AHEAD_MAX, INDEX_AHEAD_MAX};
use crate::storage::mem::MemDisk;
use crate::types::{Epoch, NodeId, Now};

const NOW: Now = Now { mono_us: 1, wall_us: 1 };

/// An older program skipped a newer program's command, with a line in the log, and its state differed from the others'
/// from then on.
#[test]
fn an_unknown_command_stops_the_node() {
    // Field 200 of a `Command`, a kind of a later version; and bytes that are no command.
    let later =
        [Command { on_epoch: 0, ..Command::default() }.encode_to_vec(), vec![0xc2, 0x0c, 0]];
    // A known kind, to which a later version has added something.
    let kind = Some(CommandKind::Pause(Pause { paused: true, ..Pause::default() }));
    let extended = Command { level: COMMAND_LEVEL + 1, kind, ..Command::default() };
    for bytes in [later.concat(), vec![0xff; 9], extended.encode_to_vec()] {
        let mut core = first_of_three(Arc::new(MemDisk::default()), NOW);
        let applied = core.cx.control.applied();
        core.apply_command(applied + 1, &bytes);
        let out = [core.cx.take_exit_action().expect("it stops")];
        let exit = out.iter().find_map(|action| match action {
            Action::Exit { reason, cause: ExitCause::Failed } => Some(reason),
            _ => None,
        });
        assert!(exit.expect("it stops").contains("older than the cluster's"));
        assert_eq!(core.cx.control.applied(), applied);
    }
    let mut core = first_of_three(Arc::new(MemDisk::default()), NOW);
    let kind = Some(CommandKind::Pause(Pause {
        after: 0,
        paused: true,
        asked_by: "test".into(),
        until_wall_us: 0,
    }));
    let known = Command { kind, ..Command::default() };
    core.apply_command(1, &known.encode_to_vec());
    assert!(core.cx.control.paused() && !core.cx.has_exited());
}

#[test]
fn a_command_is_proposed_only_if_all_members_know_its_level() {
    let mut core = first_of_three(Arc::new(MemDisk::default()), NOW);
    let fence = FenceCommand { epoch: 1, reason: Reason::Recover.into(), ..Default::default() };
    let fence = CommandKind::Fence(fence);
    let refusal = |core: &mut Core| {
        consensus::propose_admin_command(Default::default(), fence.clone(), &mut core.cx)
            .unwrap_err()
            .to_string()
    };
    let knows = |core: &mut Core, id: u64, command_level| {
        let beat = Beat { boot: id, command_level, ..Beat::default() };
        core.cx.peers.health_mut().on_heartbeat(NodeId(id), beat, NOW);
    };
    knows(&mut core, 2, 1);
    assert!(refusal(&mut core).starts_with("n3 does not answer"), "it was never heard");
    knows(&mut core, 3, 0);
    assert!(refusal(&mut core).starts_with("n3 does not answer"), "it is older");
    // Now only Raft refuses, since this node does not lead.
    knows(&mut core, 3, 1);
    assert!(refusal(&mut core).ends_with("try again"));
    // A level that is in the log needs no heartbeats, also after a snapshot.
    let command = crate::control::command(Epoch(9), 1, NodeId(1), fence.clone());
    core.apply_command(1, &command.encode_to_vec());
    let mut restarted = first_of_three(Arc::new(MemDisk::default()), NOW);
    restarted.cx.control = crate::control::State::decode(&core.cx.control.encode()).unwrap();
    assert!(refusal(&mut restarted).ends_with("try again"));
}

#[test]
fn a_snapshot_with_another_index_than_its_data_is_ignored() {
    let mut core = first_of_three(Arc::new(MemDisk::default()), NOW);
    let place = SnapshotPlace { raft_index: 40, raft_term: 2 };
    let data = [core.cx.control.encode(), place.encode_to_vec()].concat();
    let snapshot = |index| {
        let conf_state = Some(RaftConfState { voters: vec![1, 2, 3], ..Default::default() });
        let snapshot = RaftSnapshot { data: data.clone().into(), conf_state, index, term: 2 };
        let (from, to, term, msg_type) = (2, 1, 2, 7);
        let snapshot = Some(snapshot);
        Kind::Raft(RaftMessage { from, to, term, msg_type, snapshot, ..Default::default() })
    };
    let kept = |actions: &[Action]| {
        actions.iter().any(|action| {
            matches!(action, Action::RaftPersist { record, .. } if record.snapshot.is_some())
        })
    };
    assert!(!kept(&says(&mut core, NOW, 2, snapshot(1 << 61))));
    assert!(heartbeat_with_report(&core).report().disbeliefs[0].what.contains("snapshot index"));
    assert!(kept(&says(&mut core, NOW, 2, snapshot(40))), "this node's own log does not limit it");
}

#[test]
fn raft_messages_in_another_nodes_name_are_refused_and_followers_ignore_proposals() {
    let mut core = first_of_three(Arc::new(MemDisk::default()), NOW);
    let message = RaftMessage { from: 3, to: 1, term: 9, msg_type: 8, ..Default::default() };
    says(&mut core, NOW, 2, Kind::Raft(message));
    assert_eq!(core.cx.raft.driver.term(), 0);
    let unknown = Propose { command: Some(Command::default()) };
    assert!(
        consensus::on_propose(NodeId(2), unknown, &mut core.cx).is_ok(),
        "this node is not the leader"
    );
}

/// Further ahead than a single message is believed. The other nodes have reached these in the meantime.
const AWAY_EPOCH: u64 = 100_000 + EPOCH_AHEAD_MAX;
const AWAY_TERM: u64 = 100_001;

fn fence_at(on_epoch: u64, epoch: u64) -> Command {
    let reason = if on_epoch == 0 { Reason::Bootstrap } else { Reason::MasterDead }.into();
    let fence = FenceCommand { epoch, reason, ..Default::default() };
    Command { on_epoch, kind: Some(CommandKind::Fence(fence)), ..Command::default() }
}

/// Node 1, which takes part, and is asked to promise the epoch that the others have reached. It cannot know that epoch
/// yet.
fn away() -> Core {
    let mut core = first_of_three(Arc::new(MemDisk::default()), NOW);
    for from in [2, 3] {
        let out = says(&mut core, NOW, from, Kind::Beat(Box::default()));
        carry_out(&mut core, NOW, out);
    }
    let out = says(&mut core, NOW, 2, ask(AWAY_EPOCH));
    carry_out(&mut core, NOW, out);
    assert_eq!((core.cx.voter.promised(), core.cx.raft.driver.term()), (Epoch(0), 0));
    assert!(!heartbeat_with_report(&core).report().disbeliefs.is_empty());
    core
}

fn ask(epoch: u64) -> Kind {
    Kind::FenceRequest(FenceRequest { epoch })
}

/// The node follows, is not quarantined, and takes part in the present fence and in the next one.
fn has_come_back(core: &mut Core) {
    assert_eq!(
        (core.cx.control.epoch(), core.cx.raft.driver.term()),
        (Epoch(AWAY_EPOCH), AWAY_TERM)
    );
    assert_eq!(core.cx.voter.durable_promise(), Epoch(AWAY_EPOCH));
    assert_eq!(
        (core.cx.voter.quarantine_reason(), core.cx.raft.driver.leader()),
        ("", Some(NodeId(2)))
    );
    for epoch in [AWAY_EPOCH, AWAY_EPOCH + 1] {
        let out = says(core, NOW, 2, ask(epoch));
        let reports = carry_out(core, NOW, out).into_iter().any(|action| match action {
            Action::Send { to: NodeId(2), message } => {
                matches!(message.kind, Some(Kind::FenceReport(report)) if report.epoch == epoch)
            }
            _ => false,
        });
        assert!(reports, "epoch {epoch}");
    }
}

/// The other nodes held many elections, each with a new Raft leader.
#[test]
fn a_node_that_was_away_for_long_comes_back_through_the_log() {
    const STEPS: u64 = 1000;
    let mut core = away();
    let epoch_of = |step: u64| AWAY_EPOCH * step / STEPS;
    let term_of = |step: u64| AWAY_TERM * step / STEPS;
    let entries: Vec<RaftEntry> = (1..=STEPS)
        .map(|index| RaftEntry {
            index,
            term: term_of(index),
            data: fence_at(epoch_of(index - 1), epoch_of(index)).encode_to_vec().into(),
            ..Default::default()
        })
        .collect();
    for some in entries.chunks(100) {
        let before = some[0].index - 1;
        let append = RaftMessage {
            msg_type: 3,
            from: 2,
            to: 1,
            term: AWAY_TERM,
            index: before,
            log_term: term_of(before),
            entries: some.to_vec(),
            commit: before + some.len() as u64,
            ..Default::default()
        };
        let out = says(&mut core, NOW, 2, Kind::Raft(append));
        carry_out(&mut core, NOW, out);
    }
    has_come_back(&mut core);
}

/// The leader has compacted these entries. The snapshot is further ahead than a log may reach beyond this node's.
#[test]
fn a_node_that_was_away_for_long_comes_back_through_a_snapshot() {
    const INDEX: u64 = 3 * INDEX_AHEAD_MAX;
    let mut core = away();
    let mut state = core.cx.control.clone();
    assert_eq!(state.apply(INDEX, &fence_at(0, AWAY_EPOCH)), ApplyOutcome::Changed);
    let place = SnapshotPlace { raft_index: INDEX, raft_term: AWAY_TERM };
    let data = [state.encode(), place.encode_to_vec()].concat().into();
    let conf_state = Some(RaftConfState { voters: vec![1, 2, 3], ..Default::default() });
    let snapshot = Some(RaftSnapshot { data, conf_state, index: INDEX, term: AWAY_TERM });
    let (from, to, term, msg_type) = (2, 1, AWAY_TERM, 7);
    let message = RaftMessage { from, to, term, msg_type, snapshot, ..Default::default() };
    let out = says(&mut core, NOW, 2, Kind::Raft(message));
    carry_out(&mut core, NOW, out);
    has_come_back(&mut core);
}
