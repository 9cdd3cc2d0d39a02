//! Counts what the cluster decides, as its Raft log shows.

use packmaster_proto::control;
use packmaster_proto::control::command::Kind as Command;
use packmaster_proto::control::{RaftRecord, Reason, TailLost};
use prost::Message as _;

use super::World;

impl World {
    fn note_forgetting(&mut self, command: Option<&Command>) {
        let proxies = &mut self.proxies;
        match command {
            Some(Command::ProxyEnrolled(enrolled)) => _ = proxies.enrolled.insert(enrolled.proxy),
            Some(Command::PackSeal(_)) => proxies.are_doomed = false,
            Some(Command::RestoreSeal(seal)) => proxies.are_doomed = seal.reuses_oids,
            Some(Command::Fence(fence))
                if proxies.are_doomed && fence.reason() == Reason::GenerationSwitch =>
            {
                proxies.forgotten.append(&mut proxies.enrolled)
            }
            _ => {}
        }
    }

    /// Counts each command once, when the first node stores it.
    pub(super) fn note_commands(&mut self, node: usize, record: &RaftRecord) {
        for entry in &record.entries {
            if !self.commands.insert((entry.term, entry.index)) {
                continue;
            }
            let Ok(command) = control::Command::decode(&entry.data[..]) else { continue };
            self.note_forgetting(command.kind.as_ref());
            let what = match command.kind {
                Some(Command::Fence(fence)) => {
                    self.trace.line(format_args!("FENCE {:?}: {}", fence.reason(), fence.why));
                    self.memory.on_election(fence.reason(), self.now);
                    self.note_fence_under_load(&fence);
                    self.fences.push((self.now, fence.reason() == Reason::Promote));
                    match fence.reason() {
                        Reason::Promote if fence.scheduled != 0 => "election: scheduled promote",
                        Reason::Promote if fence.asked_by.ends_with("(drain)") => "election: drain",
                        Reason::Promote if fence.asked_by.ends_with("slow disk") => {
                            "election: slow disk"
                        }
                        Reason::Promote => "election: promote",
                        Reason::MasterDead => "election: closed connections",
                        Reason::MasterSilent if fence.why.ends_with("than usual") => {
                            "election: overdue"
                        }
                        Reason::MasterSilent if fence.why.contains("no data flows") => {
                            "election: stall"
                        }
                        Reason::MasterSilent => "election: silence",
                        Reason::MasterRestarted => "election: the master restarted",
                        Reason::MasterFailing => "election: the master is failing",
                        Reason::GenerationSwitch => "election: generation switch",
                        Reason::NotOpened if fence.why.contains("has recovered everything") => {
                            "election: a node counts again, by an older command"
                        }
                        Reason::NotOpened => "election: not opened",
                        Reason::HandOver => "election: hand over at a stop",
                        Reason::Recover => "election: a node counts again",
                        Reason::Members => "election: the voters change",
                        _ => "election: the first",
                    }
                }
                Some(Command::Elect(elect)) => {
                    // A follower may store the command before the leader does.
                    let leader = self.raft_leaders.get(&entry.term).copied().unwrap_or(node);
                    self.ledger.on_elect(leader, &elect);
                    self.check_switch_keeps_its_pack(&elect);
                    if elect.lives != 0 {
                        self.count("elected by the elected process's own word");
                    } else if elect.why.contains("whose damaged file") {
                        self.count("elected by bounds");
                    }
                    if self.options.witness && elect.voters.len() < self.options.data_nodes() {
                        self.count("elected without all data nodes");
                    }
                    self.elections.push(elect.epoch);
                    continue;
                }
                Some(Command::Opened(opened)) => {
                    self.ledger.on_opened(opened.epoch);
                    continue;
                }
                Some(Command::LossAccepted(accepted)) => {
                    self.ledger.on_loss_accepted(accepted.node as usize - 1);
                    "loss accepted"
                }
                Some(Command::TailLost(shown)) if shown.transactions == 0 => continue,
                Some(Command::TailLost(lost)) => {
                    self.kept_is_there(&lost);
                    "loss told"
                }
                Some(Command::PackStart(start)) if start.asked_by.starts_with("automatic") => {
                    "pack started by itself"
                }
                Some(Command::PackStart(_)) => "pack started",
                Some(Command::Pause(pause)) if pause.asked_by == "automatic" => "pause expired",
                Some(Command::NodePause(control::NodePause { pause: Some(pause), .. }))
                    if pause.asked_by == "automatic" =>
                {
                    "node's pause expired"
                }
                Some(Command::ProxyForgotten(forgotten)) => {
                    self.proxies.forgotten.insert(forgotten.proxy);
                    "proxy forgotten"
                }
                Some(
                    Command::MemberAdded(_)
                    | Command::MemberLeaves(_)
                    | Command::MemberSet(_)
                    | Command::MemberStep(_),
                ) => {
                    self.members_proposed_at = self.now;
                    continue;
                }
                Some(Command::HookRan(_)) => "hook recorded",
                Some(Command::Setting(_)) => "setting changed",
                Some(Command::PackSeal(_)) => "pack sealed",
                // The master's check is only the second defence: Raft must never accept a foreign seal.
                Some(Command::PackCancel(cancel))
                    if cancel.why.contains("was not made by this master") =>
                {
                    panic!("violated SealOfItsPack: {}", cancel.why)
                }
                Some(Command::PackCancel(cancel)) => match cancel.asked_by.as_str() {
                    "automatic" => "pack cancelled by itself",
                    _ => "pack cancelled by request",
                },
                _ => continue,
            };
            self.count(what);
        }
    }

    /// Checks that the file with the lost transactions exists, since the status names it to administrators.
    fn kept_is_there(&self, lost: &TailLost) {
        let host = &self.hosts[lost.node as usize - 1];
        let Some(disk) = host.disk.as_ref().filter(|_| !host.damaged) else { return };
        let is_there = disk.exists(&lost.kept).unwrap_or(true);
        assert!(is_there, "violated LostIsKept: node {} has no {}", lost.node, lost.kept);
    }
}
