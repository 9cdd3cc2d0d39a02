//! An operator who only starts stopped nodes, and runs what the status advises, as it is printed.
//!
//! The simulator has the same operator (`world/operator.rs`), but no certificates, tokens and addresses.

use std::time::Duration;

use cluster_tests::wait;
use packmaster_core::admin::model::{Status, Verdict};
use packmaster_core::next_step::NextStep;
use serde::Deserialize;
use serde_json::Value;

use super::hosts::{APP, Hosts, Terminal};

const LOOK_EVERY: Duration = Duration::from_secs(1);
/// A command is run when so many looks in a row have shown it.
const LOOKS_BEFORE_COMMAND: usize = 3;
const STEPS_MAX: usize = 12;

/// Three nodes of `serve` and `join`, in the operator's care.
pub struct Site {
    pub nodes: [Option<Terminal>; APP],
    /// The name of each host's member.
    pub names: [String; APP],
    pub hosts: Hosts,
}

/// What the operator makes of an advised command.
#[derive(Clone, Debug, PartialEq)]
enum Act {
    /// Runs a line that ends with a node in the foreground.
    Start {
        host: usize,
        line: String,
    },
    ReadStatusOn(usize),
    InviteAgain(usize),
    /// Without a host, the line runs where the status was read.
    Run {
        host: Option<usize>,
        line: String,
    },
}

fn is_all_well(status: &Status) -> bool {
    status.verdict == Verdict::Healthy
        && status.nodes.iter().all(|node| node.has_its_role())
        && status.maintenance.drained.is_empty()
}

impl Site {
    pub fn new(mut hosts: Hosts) -> Site {
        let nodes = hosts.three_nodes_with_shipped_timing().map(Some);
        Site { nodes, names: ["n1", "n2", "n3"].map(String::from), hosts }
    }

    /// Begins on the host `asked`, and returns when the cluster is healthy.
    pub fn follow_advice(&mut self, mut asked: usize) {
        let mut done = Vec::new();
        while let Some(act) = self.wait_for_advice(asked) {
            println!("the operator on host {asked}: {act:?}");
            let step = (asked, act.clone(), self.pids());
            assert!(!done.contains(&step), "{act:?} comes again without progress: {done:?}");
            done.push(step);
            assert!(done.len() <= STEPS_MAX, "too many steps: {done:?}");
            let was_serving = self.serving_host().is_some();
            match act {
                Act::ReadStatusOn(host) => asked = host,
                // The advice refers to "A lost disk" in the guide, which needs the other nodes.
                Act::Start { host, .. } if !self.has_directory(host) => self.invite_again(host),
                Act::Start { host, line } => self.run_start_line(host, &line),
                Act::InviteAgain(host) => self.invite_again(host),
                Act::Run { host, line } => _ = self.hosts.type_in(host.unwrap_or(asked), &line),
            }
            if was_serving {
                self.wait_for_serving_host();
            }
        }
    }

    /// None when all is well.
    fn wait_for_advice(&mut self, asked: usize) -> Option<Act> {
        let mut seen = Vec::new();
        wait::until_ok("advice that helps", || {
            std::thread::sleep(LOOK_EVERY);
            if self.pids()[asked].is_none() {
                return Ok(Some(Act::Start { host: asked, line: "packmaster join".into() }));
            }
            let invite = format!("packmaster invite --name {}", self.names[asked]);
            let (status, steps) = match self.read_status(asked) {
                // A node that waits for its cluster has no status, but says what it needs.
                Err(printed) if printed.contains(&invite) => {
                    return Ok(Some(Act::InviteAgain(asked)));
                }
                Err(printed) if printed.contains("Start the nodes at these addresses") => {
                    let host = self.stopped_host_named_in(&printed).ok_or(printed)?;
                    return Ok(Some(Act::Start { host, line: "packmaster join".into() }));
                }
                answer => answer?,
            };
            if is_all_well(&status) {
                return Ok(None);
            }
            let act = steps.iter().find_map(|step| self.interpret(step));
            seen.retain(|before| *before == act);
            seen.push(act.clone());
            if act.is_some() && seen.len() >= LOOKS_BEFORE_COMMAND {
                println!("{}", status.summary);
                return Ok(act);
            }
            Err(format!("host {asked}: {} {:#?}", status.summary, status.next))
        })
    }

    /// None if the command only shows something, or is meant for a member that is gone for good.
    fn interpret(&self, step: &NextStep) -> Option<Act> {
        let line = step.command.clone();
        // As in "192.0.2.1" or "the host of n1 (192.0.2.1)".
        let words = Vec::from_iter(step.host.iter().flat_map(|text| text.split(['(', ')'])));
        let host = (0..APP)
            .find(|host| words.contains(&self.hosts.net.address(*host).to_string().as_str()));
        match Vec::from_iter(line.split(' '))[..] {
            _ if line.contains("packmaster node --config") => {
                Some(Act::Start { host: host?, line })
            }
            [.., "status" | "status)"] | [_, "ctl", "status", "--node", _] => {
                host.map(Act::ReadStatusOn)
            }
            [_, "invite", "--name", name] => {
                self.names.iter().position(|own| own == name).map(Act::InviteAgain)
            }
            [_, "ctl", "member", "replace", ..] | [_, "ctl", "resume" | "drain" | "config", ..] => {
                Some(Act::Run { host, line })
            }
            _ => None,
        }
    }

    fn run_start_line(&mut self, host: usize, line: &str) {
        let (stop, start) = line.rsplit_once("; ").unwrap_or((":", line));
        self.hosts.type_in(host, stop);
        self.nodes[host] = Some(self.hosts.start(host, start));
    }

    /// Lets the host join under its old name, with the directory that it has.
    pub fn invite_again(&mut self, host: usize) {
        self.nodes[host] = None;
        for other in (0..APP).filter(|other| *other != host) {
            if self.pids()[other].is_none() {
                self.run_start_line(other, "packmaster join");
            }
        }
        let invite = format!("packmaster invite --name {}", self.names[host]);
        let mut line = self.hosts.type_in(self.wait_for_serving_host(), &invite);
        if self.has_directory(host) {
            line += " --data *.packmaster";
        }
        self.run_start_line(host, &line);
        wait::until_ok("the node's answer", || self.read_status(host));
    }

    fn stopped_host_named_in(&mut self, text: &str) -> Option<usize> {
        let pids = self.pids();
        let is_named = |host| text.contains(&format!("{}:", self.hosts.net.address(host)));
        (0..APP).find(|host| pids[*host].is_none() && is_named(*host))
    }

    fn has_directory(&self, host: usize) -> bool {
        self.hosts.attempt(host, "ls */packmaster.toml").is_ok()
    }

    fn pids(&mut self) -> [Option<u32>; APP] {
        self.nodes
            .each_mut()
            .map(|node| node.as_mut().and_then(|node| node.is_running().then(|| node.pid())))
    }

    fn read_status(&self, host: usize) -> Result<(Status, Vec<NextStep>), String> {
        let json: Value =
            serde_json::from_str(&self.hosts.attempt(host, "packmaster status --json")?).unwrap();
        Ok((Status::deserialize(&json).unwrap(), Vec::deserialize(&json["steps"]).unwrap()))
    }

    fn serving_host(&self) -> Option<usize> {
        let mut started = (0..APP).filter(|host| self.nodes[*host].is_some());
        started.find(|host| {
            self.read_status(*host).is_ok_and(|(status, _)| {
                status.verdict != Verdict::Unavailable && status.master == Some(status.answered_by)
            })
        })
    }

    pub fn wait_for_serving_host(&self) -> usize {
        wait::until_ok("a working majority", || {
            self.serving_host().ok_or_else(|| "no master".to_owned())
        })
    }
}
