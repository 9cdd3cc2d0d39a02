//! Checks AdviceHeals: an operator who only follows the status gets a healthy cluster, or is asked for a decision.
//!
//! The operator reads the status of one node once a second, and runs the first advised command that it can, where the
//! advice says. All that it knows beside the status is which hosts and disks are gone for good. It discards nothing.
//! Advice that it does not understand fails the run.

use std::collections::BTreeSet;

use packmaster_core::admin::model::{Status, Verdict};
use packmaster_core::next_step::NextStep;
use packmaster_proto::admin::admin_request::Verb;
use packmaster_proto::admin::{ConfigSet, Drain, RemoveMember, ReplaceDisk, SetPause};

use super::World;
use super::claims::host_of;

const LOOK_EVERY_US: u64 = 1_000_000;
/// The operator runs a command when so many looks in a row have shown it, and considers a decision after so many.
const LOOKS_BEFORE_COMMAND: u32 = 3;
const LOOKS_BEFORE_DECISION: u32 = 15;
/// A node that has lost its data counts again within a minute.
const LOOKS_WITHOUT_STEP_MAX: u32 = 100;
const STEPS_MAX: usize = 14;
/// Within this time a step's election is over, and a restarted cluster gives its advice again.
const SETTLES_WITHIN_US: u64 = 15_000_000;
const RESTART_PERMILLE: u64 = 200;

/// How the operator's work ends.
#[derive(PartialEq)]
pub(super) enum OperatorResult {
    Healthy,
    DecisionNeeded,
}

/// What the operator makes of an advised command.
#[derive(Clone, Debug, PartialEq)]
enum Act {
    Start(usize),
    Restart(usize),
    ReadStatusOf(usize),
    Request(Verb),
    /// The command shows what would be lost.
    Decide,
}

fn is_all_well(status: &Status) -> bool {
    status.verdict == Verdict::Healthy
        && status.nodes.iter().all(|row| row.has_its_role())
        && status.maintenance.drained.is_empty()
}

/// The host that a step names, as in "n2" or "the host of n2 (n2)".
fn named_host(step: &NextStep) -> Option<usize> {
    let words = step.host.as_ref()?.trim_start_matches("the host of ");
    let name = words.split(' ').next().filter(|word| word.starts_with('n'));
    Some(host_of(name.unwrap_or_else(|| not_understood(step))))
}

fn not_understood(step: &NextStep) -> ! {
    panic!("violated AdviceHeals: the operator does not understand `{}`", step.shell_line())
}

impl World {
    /// `members` are the hosts that the operator may log in to first.
    pub(super) fn follow_advice(&mut self, members: &[usize]) -> OperatorResult {
        let mut asked = members[self.rng.index(members.len())];
        let mut done = Vec::new();
        let mut seen: Option<(Act, u32)> = None;
        let mut idle_looks = 0;
        loop {
            self.until(self.now + LOOK_EVERY_US, |_| false);
            self.start_without_identity();
            idle_looks += 1;
            let Some(report) = self.read_status(asked) else {
                assert!(
                    idle_looks < LOOKS_WITHOUT_STEP_MAX,
                    "violated AdviceHeals: no node starts"
                );
                asked = members[self.rng.index(members.len())];
                self.start_if_stopped(asked);
                continue;
            };
            if is_all_well(&report) && self.do_all_voters_work() {
                self.check_commit_through(asked);
                return OperatorResult::Healthy;
            }
            let said = format!("n{} says: {} {:?}", asked + 1, report.summary, report.next);
            assert!(
                idle_looks < LOOKS_WITHOUT_STEP_MAX,
                "violated AdviceHeals: the advice leads nowhere; {said}"
            );
            let Some((act, host)) = self.possible_acts(&report).into_iter().next() else {
                seen = None;
                continue;
            };
            let looks =
                seen.take().filter(|(before, _)| *before == act).map_or(1, |(_, looks)| looks + 1);
            if looks < if act == Act::Decide { LOOKS_BEFORE_DECISION } else { LOOKS_BEFORE_COMMAND }
            {
                seen = Some((act, looks));
                continue;
            }
            self.trace.line(format_args!("OPERATOR {act:?}, since {said}"));
            self.check_excluded_node_refers(&report);
            if act == Act::Decide {
                return OperatorResult::DecisionNeeded;
            }
            let step = (act.clone(), asked, self.progress());
            assert!(
                !done.contains(&step),
                "violated AdviceHeals: {act:?} comes again without progress; {said}"
            );
            done.push(step);
            assert!(
                done.len() <= STEPS_MAX,
                "violated AdviceHeals: too many steps: {done:?}; {said}"
            );
            idle_looks = 0;
            if let Act::ReadStatusOf(node) = act {
                asked = node;
            } else if self.rng.chance(RESTART_PERMILLE) && done.len() == 1 {
                self.check_advice_returns(asked, &act);
                done.clear();
            } else {
                self.run_advised_command(act, host.unwrap_or(asked));
            }
        }
    }

    fn do_all_voters_work(&self) -> bool {
        self.ledger.members().raft_voters.iter().all(|node| self.may_vote(*node))
    }

    /// A witness takes no clients, so a data voter stands in for it.
    fn check_commit_through(&mut self, node: usize) {
        let mut nodes = [node].into_iter().chain(0..self.hosts.len());
        let home = nodes.find(|node| self.ledger.is_voter(*node)).unwrap_or(node);
        let client = self.add_probe(home);
        let end = self.now + SETTLES_WITHIN_US;
        assert!(
            self.until(end, |world| world.clients[client].commits_here > 0),
            "violated AdviceHeals: the status says healthy, but n{} takes no commit",
            home + 1
        );
        self.clients[client].quiet = true;
    }

    /// A node that takes no part must name a node to ask, at least if it hears a master that serves.
    fn check_excluded_node_refers(&self, status: &Status) {
        let hears =
            |master| status.nodes.iter().any(|row| row.answering && host_of(&row.name) == master);
        if status.grounds.exclusion.is_some()
            && self.serving_master().is_some_and(|(master, _)| hears(master))
        {
            assert!(
                self.possible_acts(status)
                    .iter()
                    .any(|(act, _)| matches!(act, Act::ReadStatusOf(_))),
                "violated AdviceHeals: no node to ask is named: {}",
                status.summary
            );
        }
    }

    /// Something that changes whenever the cluster gets further: the Raft commands, and the nodes that run.
    fn progress(&self) -> (usize, BTreeSet<usize>) {
        let running = (0..self.hosts.len()).filter(|node| self.hosts[*node].process.is_some());
        (self.commands.len(), running.collect())
    }

    fn start_if_stopped(&mut self, node: usize) {
        if self.hosts[node].process.is_none() {
            self.start(node);
        }
    }

    /// The advice that the operator can follow, in its order, each with the host that it names.
    fn possible_acts(&self, status: &Status) -> Vec<(Act, Option<usize>)> {
        status
            .steps
            .iter()
            .filter_map(|step| Some((self.interpret(step)?, named_host(step))))
            .collect()
    }

    /// None if the command only shows something, is a mere suggestion, or needs a host or disk that is gone.
    fn interpret(&self, step: &NextStep) -> Option<Act> {
        let is_gone = |node: usize| self.hosts[node].refused;
        let host = named_host(step);
        if host.is_some_and(is_gone) {
            return None;
        }
        let on_host =
            |act: fn(usize) -> Act| Some(act(host.unwrap_or_else(|| not_understood(step))));
        let is_stopped = host.is_some_and(|node| self.hosts[node].process.is_none());
        let words = Vec::from_iter(step.command.split(' '));
        let force = words.contains(&"--force");
        let verb = match words[..] {
            ["systemctl", "start" | "restart", _] | [_, "status"] | [_, "status", "--node", _]
                if is_stopped =>
            {
                return on_host(Act::Start);
            }
            ["systemctl", "restart", _] => return on_host(Act::Restart),
            [_, "status"] | [_, "status", "--node", _] => {
                return on_host(Act::ReadStatusOf);
            }
            [_, "ctl", "rescue" | "salvage", ..]
            | [_, "ctl", "promote", _, "--accept-loss", "--dry-run"] => {
                return Some(Act::Decide);
            }
            [_, "ctl", "member", "replace", node, ..] => {
                Verb::ReplaceDisk(ReplaceDisk { node: node.into(), force, ..Default::default() })
            }
            [_, "ctl", "member", "remove", node, ..] if is_gone(host_of(node)) => {
                Verb::RemoveMember(RemoveMember { node: node.into(), force, ..Default::default() })
            }
            [_, "ctl", "resume"] => Verb::SetPause(SetPause::default()),
            [_, "ctl", "resume", node] => {
                Verb::SetPause(SetPause { node: node.into(), ..Default::default() })
            }
            [_, "ctl", "drain", node, "--undo"] => {
                Verb::Drain(Drain { node: node.into(), undo: true, ..Default::default() })
            }
            [_, "ctl", "config", "set", name, value] => {
                Verb::ConfigSet(ConfigSet { name: name.into(), value: value.into() })
            }
            // The node has started meanwhile, or its host may come back.
            ["systemctl", "start", _] | [_, "ctl", "member", "remove", ..] => return None,
            // This is to put the newest data directory back, which is gone.
            ["systemctl", "stop", _] => return None,
            // Suggestions.
            [_, "ctl", "member", "add", _]
            | [_, "ctl", "promote", _]
            | [_, "ctl", "pack", "--wait" | "--cancel"] => {
                return None;
            }
            // These only show something.
            [_, "ctl", "history" | "generations" | "top" | "log" | "verify", ..]
            | [_, "status", "--watch" | "--all"]
            | [_, "ctl", "orphans", "list" | "show", ..]
            | ["ls" | "df" | "dmesg" | "vmstat" | "date", ..] => return None,
            _ => not_understood(step),
        };
        Some(Act::Request(verb))
    }

    fn run_advised_command(&mut self, act: Act, host: usize) {
        let was_serving = self.serving_master().is_some();
        self.count(match &act {
            Act::Request(Verb::ReplaceDisk(_)) => "operator admits a disk",
            Act::Request(Verb::RemoveMember(_)) => "operator removes a member",
            Act::Request(_) => "operator changes a setting",
            _ => "operator starts a node",
        });
        match act.clone() {
            Act::Start(node) => self.start(node),
            Act::Restart(node) => self.stop(node, 10_000),
            Act::Request(verb) => _ = self.ask(host, verb),
            Act::ReadStatusOf(_) | Act::Decide => {}
        }
        assert!(
            !was_serving || self.holds_soon(|world| world.serving_master().is_some()),
            "violated AdviceHeals: {act:?} has cost the working majority"
        );
    }

    /// Like `check_advice_returns`, for what the operator would do first. Returns false if there is nothing to do.
    pub(super) fn check_first_advice_returns(&mut self, asked: usize) -> bool {
        let acts = self.read_status(asked).map(|report| self.possible_acts(&report));
        let Some((act, _)) = acts.into_iter().flatten().next() else { return false };
        self.check_advice_returns(asked, &act);
        true
    }

    /// Restarts a random node. The advice must come back, unless it is no longer needed.
    fn check_advice_returns(&mut self, asked: usize, act: &Act) {
        let running = Vec::from_iter(self.progress().1);
        let node = running[self.rng.index(running.len())];
        self.dies(node, false, 10_000);
        self.count("restart before the operator acts");
        // The restart can make a missing voter leave the voters. A replacement then no longer needs `--force`.
        let without_force = match act.clone() {
            Act::Request(Verb::ReplaceDisk(disk)) => {
                Act::Request(Verb::ReplaceDisk(ReplaceDisk { force: false, ..disk }))
            }
            other => other,
        };
        let has_returned = |world: &World| {
            let Some(report) = world.read_status(asked) else { return world.hosts[asked].refused };
            let is_removed =
                |node: usize| report.nodes.iter().all(|row| host_of(&row.name) != node);
            is_all_well(&report)
                || matches!(act, Act::Start(node) if is_removed(*node))
                || world
                    .possible_acts(&report)
                    .iter()
                    .any(|(again, _)| [act, &without_force].contains(&again))
        };
        assert!(
            self.holds_soon(has_returned),
            "violated AdviceHeals: after a restart of n{}, n{} no longer advises {act:?}, but {:?}",
            node + 1,
            asked + 1,
            self.read_status(asked).map(|report| (report.summary, report.next))
        );
    }

    pub(super) fn holds_soon(&mut self, holds: impl Fn(&World) -> bool) -> bool {
        (0..SETTLES_WITHIN_US / LOOK_EVERY_US).any(|_| {
            self.until(self.now + LOOK_EVERY_US, |_| false);
            holds(self)
        })
    }

    /// The node that takes commits as master, and its status. The disks and links must agree.
    pub(super) fn serving_master(&self) -> Option<(usize, Status)> {
        let mut reports =
            (0..self.hosts.len()).filter_map(|node| Some((node, self.read_status(node)?)));
        reports.find(|(node, status)| {
            self.may_commit(*node, status.epoch)
                && status.verdict != Verdict::Unavailable
                && status.master.as_ref() == Some(&status.answered_by)
        })
    }
}
