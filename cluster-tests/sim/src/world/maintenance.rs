//! An administrator who drains and pauses nodes and schedules promotes at random, while the faults continue.
//!
//! When the faults have ended, the drains must take effect (DrainEmpties). Then the administrator runs only what the
//! status suggests, which must end all planned work (SaysWhatToType). The usual checks of liveness and data follow.

use packmaster_proto::admin::admin_request::Verb;
use packmaster_proto::admin::{AdminReply, Drain, SchedulePromote, SetPause, Status};
use serde_json::Value;

use super::{Event, World};

/// Time for each of the two stages after the faults, in microseconds.
const STAGE_WITHIN_US: u64 = 60_000_000;

#[derive(Default)]
pub(super) struct MaintenanceAdminState {
    /// The number of the last status request.
    asked: u64,
    /// The master is killed in the next turn.
    kills: bool,
    /// After the faults, a status has shown a master, and drained nodes without work.
    has_emptied: bool,
    /// A later status has shown no planned work.
    has_ended: bool,
}

fn list(value: &Value) -> &[Value] {
    value.as_array().expect("the status has this list")
}

impl World {
    pub(super) fn maintain(&mut self) {
        let after = self.rng.between(100_000, 600_000);
        self.at(after, Event::Maintain);
        let by = self.rng.index(self.hosts.len());
        self.maintainer.asked = self.ask(by, Verb::Status(Status::default()));
        if self.mending {
            return;
        }
        let kills = std::mem::take(&mut self.maintainer.kills) && self.now >= self.calm_until;
        if let Some(master) =
            self.ledger.master().filter(|master| kills && self.hosts[*master].process.is_some())
        {
            self.dies(master, false, 1_500_000);
        }
        let node = format!("n{}", 1 + self.rng.index(self.hosts.len()));
        let for_ms = self.rng.between(100, 2000);
        let verb = match self.rng.below(11) {
            kind @ 0..5 => Verb::Drain(Drain { node, undo: kind > 2, ..Drain::default() }),
            10 => Verb::NoteHook(Default::default()),
            5 => Verb::SetPause(SetPause { paused: true, node, for_ms }),
            6 => Verb::SetPause(SetPause { paused: self.rng.chance(600), node, for_ms: 0 }),
            7 => Verb::SetPause(SetPause { paused: true, node: String::new(), for_ms }),
            _ => {
                let at_wall_us = if self.rng.chance(200) {
                    0
                } else {
                    self.hosts[by].clocks.wall_us(self.now) + 1000 * for_ms
                };
                Verb::SchedulePromote(SchedulePromote {
                    node,
                    at_wall_us,
                    cancel: self.rng.chance(250),
                    ..Default::default()
                })
            }
        };
        self.ask(by, verb);
    }

    pub(super) fn on_maintenance_status(&mut self, by: usize, reply: &AdminReply) {
        if !self.options.maintenance || reply.id != self.maintainer.asked {
            return;
        }
        let status: Value = serde_json::from_slice(&reply.json).expect("parse the status");
        let (nodes, planned) = (list(&status["nodes"]), &status["maintenance"]);
        let is_paused = |node: &Value| {
            list(&planned["paused"]).iter().any(|pause| pause["node"] == node["name"])
        };
        let is_drained = |node: &&Value| list(&planned["drained"]).contains(&node["name"]);
        let lost = nodes.iter().find(|node| node["role"] == "master" && node["answering"] == false);
        if lost.is_some_and(|node| is_paused(node) || status["paused"] == true)
            && !status["raft_leader"].is_null()
        {
            let says = status["next"][0]
                .as_str()
                .is_some_and(|command| command.starts_with("packmaster ctl resume"));
            assert!(says, "violated SaysWhatToType: a pause prevents the election: {status}");
            self.count("paused master is gone");
        }
        if !self.mending {
            // Chance alone rarely kills a master just while it is paused.
            let paused = nodes.iter().any(|node| node["role"] == "master" && is_paused(node));
            self.maintainer.kills = (paused || status["paused"] == true) && self.rng.chance(500);
            return;
        }
        self.type_suggested(by, &status);
        if status["verdict"] == "unavailable" {
            return;
        }
        let has_transfer_target = nodes.iter().any(|node| node["eligible"] == true);
        let is_empty = |node: &Value| {
            if node["role"] == "master" { !has_transfer_target } else { node["clients"] == 0 }
        };
        if !self.maintainer.has_emptied && nodes.iter().filter(is_drained).all(is_empty) {
            self.maintainer.has_emptied = true;
            World::add(
                &mut self.sometimes,
                "drained node is empty",
                list(&planned["drained"]).len() as u64,
            );
        }
        self.maintainer.has_ended =
            list(&planned["drained"]).is_empty() && list(&planned["paused"]).is_empty();
    }

    fn type_suggested(&mut self, by: usize, status: &Value) {
        for line in list(&status["next"]).iter().filter_map(Value::as_str) {
            let words: Vec<&str> =
                line.split_whitespace().take_while(|word| *word != "#").collect();
            let verb = match words[..] {
                [_, "ctl", "resume"] => Verb::SetPause(SetPause::default()),
                [_, "ctl", "resume", node] => {
                    Verb::SetPause(SetPause { node: node.into(), ..SetPause::default() })
                }
                [_, "ctl", "drain", node, "--undo"] if self.maintainer.has_emptied => {
                    Verb::Drain(Drain { node: node.into(), undo: true, ..Drain::default() })
                }
                _ => continue,
            };
            self.ask(by, verb);
            return;
        }
    }

    pub(super) fn end_maintenance(&mut self) {
        if !self.options.maintenance {
            return;
        }
        let emptied = self.until(self.now + STAGE_WITHIN_US, |world| world.maintainer.has_emptied);
        assert!(
            emptied,
            "violated DrainEmpties: there is no master, or a drained node still works;{}",
            self.ledger.describe()
        );
        let ended = self.until(self.now + STAGE_WITHIN_US, |world| world.maintainer.has_ended);
        assert!(
            ended,
            "violated SaysWhatToType: the suggested commands do not end the planned work"
        );
    }
}
