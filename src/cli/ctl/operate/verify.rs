//! `ctl verify`: nodes verify their files now, by the hash chains.
//!
//! Each node is asked directly, since no other node can check its disk. The addresses come from the first node that
//! answers.

use std::io::IsTerminal;
use std::time::{Duration, Instant};

use packmaster_core::admin::model::words::NodeRole;
use packmaster_core::admin::model::{NodeStatus, Status};
use packmaster_proto::admin;
use packmaster_proto::admin::admin_request::Verb;
use packmaster_server::errln;

use crate::client::{Client, Failure};
use crate::ctl::{CtlOutput, POLL_INTERVAL};

const LINE_EVERY: Duration = Duration::from_secs(5);
const PROGRESS_INTERVAL_ON_TERMINAL: Duration = Duration::from_secs(1);

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Each node reads its whole current file and verifies it by its hash chain, while it serves clients. Nodes also do this
regularly (settings scrub.every and scrub.rate in `packmaster ctl config show`). With --wait, --timeout limits the time
without an answer from a node, and the time to repair a damaged block. Exit status 1: a file is damaged, or a node could
not be asked.
Examples: packmaster ctl verify --wait
          packmaster ctl verify n2")]
pub struct Args {
    /// Name of the only node to verify [default: every node]
    #[arg(value_name = "NODE")]
    target: Option<String>,
    /// Wait until all nodes have finished, and show the progress
    #[arg(long)]
    wait: bool,
}

struct NodeVerifyProgress {
    node_name: String,
    client: Client,
    /// The time of the last verification of the node's file before the request. `None` if there was none, or the node
    /// returned no status.
    previous_verification_time: Option<String>,
    last_reply_time: Instant,
    /// While the file is damaged: the number of repaired blocks, and since when it has not grown.
    repair_progress: Option<(u64, Instant)>,
    outcome: Option<Outcome>,
}

/// What to report of a node: an error if its file is damaged, or if it could not be asked.
type Outcome = Result<String, String>;

pub(in crate::ctl) fn run(client: &Client, args: &Args) -> Result<CtlOutput, Failure> {
    let status = client.status()?;
    let rows = select_target_nodes(&status, args.target.as_deref())?;
    let mut nodes: Vec<NodeVerifyProgress> =
        rows.into_iter().map(|row| start_verification(client, row)).collect();
    if args.wait {
        wait_for_verifications(&mut nodes, client.timeout());
    }
    Ok(verification_output(&nodes, args.wait))
}

pub(in crate::ctl) fn select_target_nodes<'a>(
    status: &'a Status,
    node: Option<&str>,
) -> Result<Vec<&'a NodeStatus>, Failure> {
    let Some(name) = node else {
        return Ok(status.nodes.iter().filter(|row| !row.is(NodeRole::Witness)).collect());
    };
    let row = status.node(name).ok_or_else(|| {
        let names = Vec::from_iter(status.nodes.iter().map(|row| row.name.as_str())).join(", ");
        Failure::Refused(format!("there is no node {name:?}; the nodes are {names}"))
    })?;
    Ok(vec![row])
}

fn start_verification(client: &Client, row: &NodeStatus) -> NodeVerifyProgress {
    let own = client.only(&row.addresses.peer);
    let previous_verification_time =
        own.status().ok().and_then(|status| last_verification_time(&status, &row.name));
    let outcome = match own.change(Verb::Verify(admin::Verify {})) {
        Ok(reply) => {
            errln!("{}: {}", row.name, reply.message);
            None
        }
        Err(failure) => Some(Err(failure.to_string())),
    };
    NodeVerifyProgress {
        node_name: row.name.clone(),
        client: own,
        previous_verification_time,
        last_reply_time: Instant::now(),
        repair_progress: None,
        outcome,
    }
}

fn last_verification_time(status: &Status, name: &str) -> Option<String> {
    status.node(name)?.verified.as_ref()?.at.clone()
}

/// Waits until each node has an outcome. A node that restarts in the meantime verifies its file as it starts, which
/// counts as well.
fn wait_for_verifications(nodes: &mut [NodeVerifyProgress], patience: Duration) {
    let every =
        if std::io::stderr().is_terminal() { PROGRESS_INTERVAL_ON_TERMINAL } else { LINE_EVERY };
    let mut last_print_time = Instant::now();
    while nodes.iter().any(|node| node.outcome.is_none()) {
        let mut under_way = Vec::new();
        for node in nodes.iter_mut().filter(|node| node.outcome.is_none()) {
            match node.client.status() {
                Ok(status) => {
                    node.last_reply_time = Instant::now();
                    node.outcome = outcome_if_finished(node, &status)
                        .or_else(|| error_if_repair_overdue(node, &status, patience));
                    under_way.extend(progress_text(&status, &node.node_name));
                }
                Err(failure) if node.last_reply_time.elapsed() > patience => {
                    node.outcome = Some(Err(format!("no longer answers ({failure})")));
                }
                Err(_) => {}
            }
        }
        if last_print_time.elapsed() >= every && !under_way.is_empty() {
            last_print_time = Instant::now();
            errln!("{}", under_way.join(", "));
        }
        std::thread::sleep(POLL_INTERVAL);
    }
}

/// The result of the node's verification. `None` while it is running.
fn outcome_if_finished(node: &NodeVerifyProgress, status: &Status) -> Option<Outcome> {
    let row = status.node(&node.node_name)?;
    let scrub = row.scrub.as_ref()?;
    if let Some(found) = &scrub.found {
        return Some(Err(found.clone()));
    }
    let at = last_verification_time(status, &node.node_name);
    if scrub.running || at == node.previous_verification_time {
        return None;
    }
    let verified = row.verified.as_ref()?;
    let seq = verified.seq;
    let at = at.unwrap_or_default();
    let mut text = format!("verified up to seq {seq} of generation {} at {at}", row.generation);
    if let blocks @ 1.. = row.rot.repaired_blocks {
        text +=
            &format!("; damaged blocks repaired since the node started: {blocks}. Check its disk");
    }
    Some(Ok(text))
}

/// An error if the file is damaged, and no block has been repaired within `patience`. The verification waits for that.
fn error_if_repair_overdue(
    node: &mut NodeVerifyProgress,
    status: &Status,
    patience: Duration,
) -> Option<Outcome> {
    let row = status.node(&node.node_name)?;
    let Some(damage) = row.rot.unrepaired.iter().find(|damage| damage.generation == row.generation)
    else {
        node.repair_progress = None;
        return None;
    };
    let repaired = row.rot.repaired_blocks;
    node.repair_progress.take_if(|(before, _)| *before != repaired);
    let (_, since) = node.repair_progress.get_or_insert((repaired, Instant::now()));
    (since.elapsed() > patience).then(|| {
        Err(format!(
            "the file is damaged at offset {}, and is not repaired yet: {}. See `packmaster status`",
            damage.offset, damage.why
        ))
    })
}

fn progress_text(status: &Status, name: &str) -> Option<String> {
    let scrub = status.node(name)?.scrub.as_ref().filter(|scrub| scrub.running)?;
    Some(format!("{name} {:.0} %", scrub.percent))
}

fn verification_output(nodes: &[NodeVerifyProgress], waited: bool) -> CtlOutput {
    let line = |node: &NodeVerifyProgress| match &node.outcome {
        Some(Ok(text) | Err(text)) => format!("{}: {text}", node.node_name),
        None => format!("{}: started; `packmaster status` shows the progress", node.node_name),
    };
    let is_intact = |node: &NodeVerifyProgress| node.outcome.as_ref().is_none_or(Result::is_ok);
    let rows = Vec::from_iter(nodes.iter().map(|node| {
        let message = node.outcome.as_ref().map(|(Ok(text) | Err(text))| text);
        let proved = waited.then(|| is_intact(node));
        serde_json::json!({"name": node.node_name, "proved": proved, "message": message})
    }));
    let exit_code = u8::from(!nodes.iter().all(is_intact));
    let outcome = if exit_code == 0 { "done" } else { "failed" };
    CtlOutput {
        text: nodes.iter().map(line).collect::<Vec<_>>().join("\n"),
        json: serde_json::json!({"outcome": outcome, "nodes": rows}),
        exit_code,
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::sync::atomic::{AtomicU64, Ordering};

    use packmaster_core::admin::status_reply;
    use packmaster_core::admin::view::{ClusterView, LastBeat};
    use packmaster_core::types::NodeId;
    use packmaster_proto::control::{Beat, Member, NodeReport, Scrubbing};

    use super::*;
    use crate::client::fake_node::{FakeNode, closed_port};

    /// A node that expects one request. After two status requests it reports `found`, or that its file is verified.
    fn node(found: &'static str) -> FakeNode {
        let (mut statuses, mut asked) = (0, false);
        let port = Arc::new(AtomicU64::new(0));
        let known = port.clone();
        let node = FakeNode::start(move |request| match request.verb.unwrap() {
            Verb::Verify(_) => {
                asked = true;
                Some(FakeNode::success_reply(request.id, "reads and proves"))
            }
            Verb::Status(_) => {
                statuses += u64::from(asked);
                let done = statuses > 2;
                let address = format!("127.0.0.1:{}", known.load(Ordering::Relaxed));
                let scrub = Scrubbing {
                    running: asked && !done,
                    permille: 500,
                    found: if done { found.into() } else { String::new() },
                    ..Scrubbing::default()
                };
                let at = if done && found.is_empty() { 2_000_000 } else { 1_000_000 };
                let report = NodeReport {
                    verified_seq: 7,
                    verified_wall_us: at,
                    scrub: Some(scrub),
                    ..NodeReport::default()
                };
                let beat = Beat { report: Some(Box::new(report)), ..Beat::default() };
                Some(status_reply(request.id, &view(beat, address)))
            }
            _ => panic!("not asked for by verify"),
        });
        let (_, own) = node.address.split_once(':').unwrap();
        port.store(own.parse().unwrap(), Ordering::Relaxed);
        node
    }

    fn view(beat: Beat, peer: String) -> ClusterView {
        let mut view = ClusterView { own: NodeId(1), ..Default::default() };
        view.heard = [(NodeId(1), LastBeat { beat, age_ms: 0 })].into();
        let member = Member { id: 1, name: "n1".into(), peer, ..Default::default() };
        view.sketch().members = vec![member];
        view
    }

    fn verify(node: &FakeNode, name: Option<&str>) -> Result<CtlOutput, Failure> {
        let client = Client::new(vec![node.address.clone()], crate::TEST_WAIT_LIMIT);
        run(&client, &Args { target: name.map(str::to_owned), wait: true })
    }

    #[test]
    fn waits_until_the_file_is_verified_again() {
        let answer = verify(&node(""), None).unwrap();
        assert_eq!(answer.exit_code, 0);
        assert!(
            answer.text.starts_with("n1: verified up to seq 7 of generation 0"),
            "{}",
            answer.text
        );
        assert_eq!(answer.json["nodes"][0]["proved"], true);
    }

    #[test]
    fn a_damaged_file_is_a_failure_with_the_finding() {
        let answer = verify(&node("corrupt at offset 3"), Some("n1")).unwrap();
        assert_eq!(answer.exit_code, 1);
        assert_eq!(answer.text, "n1: corrupt at offset 3");
    }

    #[test]
    fn an_unknown_node_is_refused_and_one_that_is_down_is_named() {
        let failure = verify(&node(""), Some("n9")).expect_err("no such node");
        assert!(failure.to_string().contains("the nodes are n1"), "{failure}");
        let down = closed_port();
        let node = FakeNode::start(move |request| {
            Some(status_reply(request.id, &view(Beat::default(), down.clone())))
        });
        let answer = verify(&node, None).unwrap();
        assert_eq!(answer.exit_code, 1);
        assert!(answer.text.starts_with("n1: no node could be reached"), "{}", answer.text);
    }
}
