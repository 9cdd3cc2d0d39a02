//! Fixture for the controller's tests: some nodes, the replicated state, and the heartbeats of each node.

use std::collections::BTreeMap;

use bytes::Bytes;
use packmaster_proto::control::command::Kind;
use packmaster_proto::control::{Beat, Reason};
use packmaster_proto::{control as pb, replication};

use super::controller::{Controller, ControllerAction, ControllerView, Timing};
use super::health::PeerHealthTable;
use crate::control::legacy::complete_legacy_command;
use crate::control::{ApplyOutcome, Member, Role, State, command};
use crate::types::{NodeId, Now};

/// 2026-11-25, 03:00 UTC.
pub(crate) const NIGHT_US: u64 = 1_795_575_600_000_000;
/// Node 1 is the open master and the Raft leader.
pub(crate) struct ControllerFixture {
    pub(crate) state: State,
    pub(crate) index: u64,
    pub(crate) beats: BTreeMap<NodeId, Beat>,
    pub(crate) controller: Controller,
    pub(crate) now: Now,
}

pub(crate) fn bytes20(fill: u8) -> Bytes {
    Bytes::from(vec![fill; 20])
}

impl ControllerFixture {
    pub(crate) fn new() -> ControllerFixture {
        ControllerFixture::with_node_count(3)
    }

    pub(crate) fn with_node_count(nodes: u64) -> ControllerFixture {
        let member = |id: u64| Member {
            id: NodeId(id),
            name: format!("n{id}"),
            disk_uuid: None,
            durus: String::new(),
            peer: String::new(),
            http: String::new(),
            role: Role::Voter,
            priority: 0,
            may_be_master: true,
            moved: false,
            configured: None,
        };
        let beat = Beat {
            in_step: true,
            file_bytes: 1 << 30,
            free_bytes: 1 << 40,
            garbage_bytes: 1 << 20,
            ..Beat::default()
        };
        let beats = (1..=nodes).map(|id| (NodeId(id), Beat { boot: id, ..beat.clone() })).collect();
        let now = Now { mono_us: 1_000_000, wall_us: NIGHT_US };
        let state = State::new((1..=nodes).map(member));
        let controller = Controller::default();
        let mut fixture = ControllerFixture { state, index: 0, beats, controller, now };
        fixture.heartbeat_mut(1).open = true;
        fixture.elect_node_1_in_epoch(1);
        fixture.decide();
        fixture.advance_us(5_000_000);
        fixture
    }

    pub(crate) fn heartbeat_mut(&mut self, id: u64) -> &mut Beat {
        self.beats.get_mut(&NodeId(id)).unwrap()
    }

    /// Lets the node report that it is current, and needs this long for the rest.
    pub(crate) fn set_needs_ms(&mut self, id: u64, needs_ms: u64) {
        self.heartbeat_mut(id).catch_up =
            Some(pb::CatchUpReport { needs_ms, ..Default::default() });
    }

    pub(crate) fn elect_node_1_in_epoch(&mut self, epoch: u64) {
        let reason = if epoch == 1 { Reason::Bootstrap } else { Reason::MasterDead };
        let fence = pb::FenceCommand { epoch, reason: reason.into(), ..Default::default() };
        self.ok(Kind::Fence(fence));
        let tip = replication::Tip { seq: epoch, chain: bytes20(3), ..Default::default() };
        let base_hash = bytes20(1);
        let elect = pb::Elect {
            epoch,
            master: 1,
            boot: 1,
            voters: self.state.members().map(|member| member.id.0).collect(),
            floor: Some(replication::Position {
                generation: 1,
                base_hash: base_hash.clone(),
                tip: Some(tip),
            }),
            generation: Some(pb::GenerationRecord { number: 1, base_hash, ..Default::default() }),
            floor_holder: 1,
            ..Default::default()
        };
        self.ok(Kind::Elect(elect));
        self.ok(Kind::Opened(pb::Opened { epoch, seq: epoch + 1, clients_waited_us: 0 }));
        self.beats.values_mut().for_each(|beat| beat.promised = epoch);
    }

    #[track_caller]
    pub(crate) fn ok(&mut self, kind: Kind) {
        self.index += 1;
        let kind = complete_legacy_command(&self.state, kind);
        let command = command(self.state.epoch(), self.now.wall_us, NodeId(1), kind);
        assert_eq!(self.state.apply(self.index, &command), ApplyOutcome::Changed);
        self.controller.on_state_changed();
    }

    pub(crate) fn apply_setting(&mut self, name: &str, value: &str) {
        let name = name.to_string();
        let value = value.to_string();
        self.ok(Kind::Setting(pb::Setting { name, value, asked_by: "ann".into(), after: 0 }));
    }

    pub(crate) fn advance_us(&mut self, us: u64) {
        self.now.mono_us += us;
        self.now.wall_us += us;
    }

    pub(crate) fn with_view<T>(
        &mut self,
        look: impl FnOnce(&mut Controller, &ControllerView<'_>) -> T,
    ) -> T {
        let others = self.state.members().map(|member| member.id).filter(|id| id.0 != 1);
        let mut health = PeerHealthTable::new(others, self.now);
        for (id, beat) in &self.beats {
            health.on_heartbeat(*id, beat.clone(), self.now);
        }
        let own_heartbeat = &self.beats[&NodeId(1)];
        let timing = &Timing::default();
        let me = NodeId(1);
        let now = self.now;
        let state = &self.state;
        let view = ControllerView { me, now, state, health: &health, own_heartbeat, timing };
        look(&mut self.controller, &view)
    }

    pub(crate) fn decide(&mut self) -> Vec<ControllerAction> {
        self.with_view(|controller, view| controller.decide_next_actions(view))
    }
}
