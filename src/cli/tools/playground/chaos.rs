//! `playground --chaos`: one fault after the other, chosen by a seed, while the `writers` commit.
//!
//! A round has one fault. When the cluster is healthy again, every node is asked for all commits that were ever
//! acknowledged. The rounds run in a thread of their own, which sends `ChaosThreadMessage`s to the playground, since
//! that owns the processes and the screen.

use std::sync::Arc;
use std::sync::mpsc::{self, Receiver, Sender};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow, bail, ensure};
use fastrand::Rng;
use packmaster_core::admin::model::{Status, Verdict};
use packmaster_proto::admin::admin_request::Verb;
use packmaster_proto::admin::{Pack, PackVerb};
use rustix::process::Signal;
use serde::Serialize;
use serde_json::json;

use super::nodes::NodePlan;
use super::relay::Relays;
use super::writers::{CommitAuditCounts, Writers};
use super::{PROCESS_CHECK_INTERVAL, PlaygroundOutputFormat, STATUS_TIMEOUT, StopSignalCount};
use crate::client::Client;

/// How long a node stays stopped, or a link cut, in milliseconds.
const FAULT_DURATION_RANGE_MS: std::ops::Range<u64> = 1000..3000;
const PAUSE_BETWEEN_ROUNDS: Duration = Duration::from_secs(1);
/// A cluster that is not healthy this long after a fault has failed.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(120);

/// A message from the chaos thread to the supervisor.
pub enum ChaosThreadMessage {
    /// Send this signal to the node with this index.
    Signal(usize, Signal),
    /// A line for standard output.
    Line(String),
    Ended(Result<()>),
}

#[derive(Clone, Copy, Debug, PartialEq, Serialize)]
#[serde(rename_all = "lowercase")]
enum Fault {
    Kill,
    Stop,
    /// Cuts a node off from all others.
    Isolate,
    /// Cuts the link between two nodes.
    Cut,
    Pack,
}

/// The random choices of a round. They do not depend on the cluster, so a seed always gives the same choices.
#[derive(Debug, PartialEq)]
struct RandomFaultChoice {
    fault: Fault,
    /// The affected node, counted from the master, which is 0.
    victim_after_master: usize,
    /// The node at the other end of a cut link, counted from the victim.
    partner_after_victim: usize,
    duration: Duration,
}

/// Deals the faults like cards, so that each comes once before any comes again.
fn random_fault_sequence(seed: u64, nodes: usize) -> impl Iterator<Item = RandomFaultChoice> {
    let mut rng = Rng::with_seed(seed);
    let mut deck = Vec::new();
    std::iter::from_fn(move || {
        if deck.is_empty() {
            deck = vec![Fault::Kill, Fault::Stop, Fault::Pack];
            if nodes > 1 {
                deck.extend([Fault::Isolate, Fault::Cut]);
            }
            rng.shuffle(&mut deck);
        }
        let victim_after_master = if rng.bool() { 0 } else { rng.usize(..nodes) };
        let partner_after_victim = rng.usize(1..nodes.max(2));
        let duration = Duration::from_millis(rng.u64(FAULT_DURATION_RANGE_MS));
        Some(RandomFaultChoice {
            fault: deck.pop()?,
            victim_after_master,
            partner_after_victim,
            duration,
        })
    })
}

pub struct Options {
    pub seed: u64,
    /// The number of rounds. `None` runs until a signal arrives.
    pub round_limit: Option<usize>,
    pub restart_after: Duration,
    pub output_format: PlaygroundOutputFormat,
}

/// Injects one fault in each round, while the writers commit.
struct ChaosRunner {
    options: Options,
    nodes: Vec<NodePlan>,
    relays: Arc<Relays>,
    writers: Writers,
    stop: StopSignalCount,
    to_supervisor: Sender<ChaosThreadMessage>,
}

/// Starts the writers and the chaos thread. The cluster must be serving, and empty.
pub fn start_chaos_thread(
    options: Options,
    nodes: &[NodePlan],
    relays: Arc<Relays>,
    stop: StopSignalCount,
) -> Result<Receiver<ChaosThreadMessage>> {
    let writers = Writers::start(nodes.iter().map(|node| node.client_address.clone()).collect());
    let writers = writers.context("cannot start the clients of --chaos")?;
    let (to_supervisor, received) = mpsc::channel();
    let nodes = nodes.to_vec();
    let chaos = ChaosRunner { options, nodes, relays, writers, stop, to_supervisor };
    std::thread::Builder::new().name("chaos".to_owned()).spawn(move || {
        let seed = chaos.options.seed;
        let result = chaos.run_fault_rounds();
        let result = result.with_context(|| format!("chaos with --seed {seed} has failed"));
        chaos.send_to_supervisor(ChaosThreadMessage::Ended(result));
    })?;
    Ok(received)
}

impl ChaosRunner {
    fn run_fault_rounds(&self) -> Result<()> {
        let Options { seed, round_limit, .. } = self.options;
        let heading = format!(
            "Chaos with --seed {seed}. {} clients commit all the time. After each fault, every node is searched for \
             every commit that\n\
             was ever acknowledged. PAUSE is the longest time in the round without any commit.\n\
             \n\
             ROUND  {:44}  MASTER  {:>7}  {:>12}  {:>8}",
            self.nodes.len(),
            "FAULT",
            "PAUSE",
            "ACKNOWLEDGED",
            "FOUND"
        );
        self.print_text_or_json(heading, json!({"seed": seed}));
        let mut done = 0;
        let mut tally = CommitAuditCounts::default();
        let draws = random_fault_sequence(seed, self.nodes.len());
        for draw in draws.take(round_limit.unwrap_or(usize::MAX)) {
            self.sleep_unless_stopped(PAUSE_BETWEEN_ROUNDS);
            if self.stop.is_stop_requested() {
                self.wait_until_healthy()?;
                tally = self.audit_commits_on_all_nodes()?;
                break;
            }
            let before = self.wait_until_healthy()?;
            self.writers.take_longest_pause();
            let what = self.inject_fault(&draw, &before)?;
            let Status { master, epoch, .. } = self.wait_until_healthy()?;
            let master = master.unwrap_or_default();
            done += 1;
            tally = self.audit_commits_on_all_nodes()?;
            let CommitAuditCounts { acknowledged, acked_found: found, stored_twice } = tally;
            let pause = self.writers.take_longest_pause().as_secs_f64();
            self.print_text_or_json(
                format!("{done:5}  {what:44}  {master:6}  {pause:5.2} s  {acknowledged:12}  {found:8}"),
                json!({"round": done, "fault": draw.fault, "what": what, "master": master, "epoch": epoch,
                    "pause_seconds": pause,
                    "acknowledged": acknowledged, "found": found, "stored_twice": stored_twice}),
            );
            if ensure_no_loss_or_duplicate(tally).is_err() {
                break;
            }
        }
        let CommitAuditCounts { acknowledged, acked_found: found, stored_twice } = tally;
        self.print_text_or_json(
            format!("\n{found} of {acknowledged} acknowledged commits were found, and {stored_twice} were stored \
                twice. Rounds: {done}."),
            json!({"rounds": done, "acknowledged": acknowledged, "found": found, "stored_twice": stored_twice}),
        );
        ensure_no_loss_or_duplicate(tally)
    }

    /// Injects the fault, waits until it is over, and returns its description.
    fn inject_fault(&self, draw: &RandomFaultChoice, status: &Status) -> Result<String> {
        let master = self.nodes.iter().position(|node| status.master.as_ref() == Some(&node.name));
        let victim = (master.unwrap_or(0) + draw.victim_after_master) % self.nodes.len();
        let partner = (victim + draw.partner_after_victim) % self.nodes.len();
        let name = |node: usize| {
            let role = if Some(node) == master { " (master)" } else { "" };
            format!("{}{role}", self.nodes[node].name)
        };
        let line = |other: &NodePlan| [self.nodes[victim].id, other.id];
        let cut = |lines, replaced| {
            self.relays.set_cut_links(lines);
            let lasted = self.wait_out_fault(draw.duration, replaced);
            self.relays.set_cut_links(Vec::new());
            lasted
        };
        let is_replaced = Some(victim) == master && self.nodes.len() > 2;
        let replaced = is_replaced.then_some((partner, status.epoch));
        Ok(match draw.fault {
            Fault::Kill => {
                self.send_to_supervisor(ChaosThreadMessage::Signal(victim, Signal::KILL));
                self.sleep_unless_stopped(self.options.restart_after.max(PAUSE_BETWEEN_ROUNDS));
                format!("kill {}", name(victim))
            }
            Fault::Stop => {
                self.send_to_supervisor(ChaosThreadMessage::Signal(victim, Signal::STOP));
                let lasted = self.wait_out_fault(draw.duration, replaced);
                self.send_to_supervisor(ChaosThreadMessage::Signal(victim, Signal::CONT));
                format!("freeze {} {}", name(victim), lasted?)
            }
            Fault::Isolate => {
                let lasted = cut(self.nodes.iter().map(line).collect(), replaced)?;
                format!("cut {} from all others {lasted}", name(victim))
            }
            Fault::Cut => {
                let lasted = cut(vec![line(&self.nodes[partner])], None)?;
                format!("cut {} from {} {lasted}", name(victim), name(partner))
            }
            Fault::Pack => self.run_pack_and_wait(status)?,
        })
    }

    /// Lets a fault last for `time`, and returns the actual duration as text. If `replaced` gives a node and an epoch,
    /// the fault also lasts until that node reports a master of a later epoch.
    fn wait_out_fault(&self, time: Duration, replaced: Option<(usize, u64)>) -> Result<String> {
        let began = Instant::now();
        self.sleep_unless_stopped(time);
        if let Some((node, epoch)) = replaced {
            self.retry_until_timeout("replaced its master", || {
                let status = fetch_status(&self.nodes[node])?;
                let has_new = status.epoch > epoch && status.master.is_some();
                ensure!(has_new || status.paused || self.stop.is_stop_requested(), status.summary);
                Ok(())
            })?;
        }
        Ok(format!("for {:.1} s", began.elapsed().as_secs_f64()))
    }

    fn run_pack_and_wait(&self, before: &Status) -> Result<String> {
        let peers = self.nodes.iter().map(|node| node.peer.clone()).collect();
        let client = Client::new(peers, STATUS_TIMEOUT);
        // A user may be playing with the cluster as well, and may have started a pack.
        if let Err(refusal) = client.change(Verb::Pack(Pack { verb: PackVerb::Start.into() })) {
            return Ok(format!("pack, which has not begun: {refusal}"));
        }
        self.retry_until_timeout("finished its pack", || {
            let status = client.status()?;
            ensure!(status.generation_number() > before.generation_number(), status.summary);
            Ok(format!("pack, to generation {}", status.generation_number()))
        })
    }

    /// The worst tally of all nodes, once the cluster has taken another commit.
    fn audit_commits_on_all_nodes(&self) -> Result<CommitAuditCounts> {
        let began = Instant::now();
        self.retry_until_timeout("taken a commit", || {
            self.writers.have_committed_since(began).then_some(()).context("no client was answered")
        })?;
        let mut tally = CommitAuditCounts::default();
        for node in &self.nodes {
            let what = format!("served a client at {}", node.name);
            let audit = || Ok(self.writers.audit_commits_at(&node.client_address)?);
            tally = self.retry_until_timeout(&what, audit)?;
            if ensure_no_loss_or_duplicate(tally).is_err() {
                break;
            }
        }
        Ok(tally)
    }

    fn wait_until_healthy(&self) -> Result<Status> {
        self.retry_until_timeout("become healthy", || {
            let mut last = Err(anyhow!("there is no node"));
            for node in &self.nodes {
                let status = fetch_status(node)?;
                let is_healthy = status.verdict == Verdict::Healthy;
                ensure!(is_healthy, "{} says: {}", node.name, status.summary);
                last = Ok(status);
            }
            last
        })
    }

    fn retry_until_timeout<T>(&self, what: &str, attempt: impl Fn() -> Result<T>) -> Result<T> {
        let began = Instant::now();
        loop {
            match attempt() {
                Ok(done) => return Ok(done),
                Err(error) if began.elapsed() > RECOVERY_TIMEOUT + self.options.restart_after => {
                    let seconds = began.elapsed().as_secs();
                    bail!("the cluster has not {what} within {seconds} s: {error}");
                }
                Err(_) => std::thread::sleep(PROCESS_CHECK_INTERVAL),
            }
        }
    }

    fn sleep_unless_stopped(&self, time: Duration) {
        let began = Instant::now();
        while began.elapsed() < time && !self.stop.is_stop_requested() {
            std::thread::sleep(PROCESS_CHECK_INTERVAL);
        }
    }

    fn print_text_or_json(&self, text: String, json: serde_json::Value) {
        self.send_to_supervisor(ChaosThreadMessage::Line(match self.options.output_format {
            PlaygroundOutputFormat::Human => text,
            PlaygroundOutputFormat::Json => json.to_string(),
        }));
    }

    fn send_to_supervisor(&self, event: ChaosThreadMessage) {
        // Fails only while the playground ends.
        let _ = self.to_supervisor.send(event);
    }
}

fn fetch_status(node: &NodePlan) -> Result<Status> {
    Ok(Client::new(vec![node.peer.clone()], STATUS_TIMEOUT).status()?)
}

fn ensure_no_loss_or_duplicate(tally: CommitAuditCounts) -> Result<()> {
    let CommitAuditCounts { acknowledged, acked_found, stored_twice } = tally;
    let missing = acknowledged - acked_found;
    ensure!(missing == 0, "{missing} of {acknowledged} acknowledged commits are missing");
    ensure!(stored_twice == 0, "{stored_twice} commits are stored twice");
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_seed_determines_the_faults_and_every_kind_comes_in_five_rounds() {
        let rounds = |seed, nodes| random_fault_sequence(seed, nodes).take(20).collect::<Vec<_>>();
        assert_eq!(rounds(7, 3), rounds(7, 3));
        assert_ne!(rounds(7, 3), rounds(8, 3));
        for five in rounds(7, 3).chunks(5) {
            let kinds = [Fault::Kill, Fault::Stop, Fault::Isolate, Fault::Cut, Fault::Pack];
            assert!(kinds.iter().all(|kind| five.iter().any(|draw| draw.fault == *kind)));
        }
        assert!(
            rounds(7, 1).iter().all(|draw| ![Fault::Cut, Fault::Isolate].contains(&draw.fault))
        );
    }
}
