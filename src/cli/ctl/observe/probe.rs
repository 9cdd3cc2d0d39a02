//! `ctl probe`: answers like the HTTP pages for load balancers, for hosts without an HTTP client, such as containers.

use std::thread::sleep;
use std::time::{Duration, Instant};

use packmaster_core::admin::model::Status;
use packmaster_core::admin::status::readiness::{
    Judgement, check_is_slave, check_own_health, is_master, is_ready,
};
use packmaster_core::delays::{CUT_OFF_MS, SWITCH_PATIENCE_MS};
use packmaster_server::telemetry::http::{ASK_AGAIN, NoStatus};

use crate::client::{Client, Failure, refused};
use crate::ctl::CtlOutput;

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Exit status: 0 yes; 1 no, with the reason; 3 the node could not be reached; 4 it did not answer in time.
For ready and master, a node that accepts the connection but gives no status within 1.2 s counts as a no.
Example: packmaster ctl probe ready --node db1:3972 --timeout 2s")]
pub struct Args {
    #[arg(value_enum)]
    question: ProbeKind,
}

/// The condition that a probe tests.
#[derive(Clone, Copy, Debug, clap::ValueEnum)]
enum ProbeKind {
    /// The node itself works, whatever the state of the cluster
    Health,
    /// The node serves clients now
    Ready,
    /// The node is the master, and has a majority
    Master,
    /// The node is a slave that follows the master
    Slave,
}

pub(in crate::ctl) fn run(client: &Client, args: &Args) -> Result<CtlOutput, Failure> {
    // Otherwise another node would answer for a dead one.
    if !client.has_one_address() {
        return Err(refused(
            "probe asks one node: name exactly one with --node HOST:PORT. The default is the node on this host, once \
             it has opened its socket",
        ));
    }
    let judge = |question: fn(&Status) -> Judgement| {
        let status = client.status()?;
        Ok(judgement_output(&status, question(&status)))
    };
    let answer = match args.question {
        ProbeKind::Health => judge(check_own_health),
        ProbeKind::Ready => probe_with_balancer_timeouts(client, is_ready),
        ProbeKind::Master => probe_with_balancer_timeouts(client, is_master),
        ProbeKind::Slave => judge(|status| check_is_slave(status, None)),
    };
    match answer {
        // The HTTP pages of a starting node answer 503.
        Err(Failure::Unreachable(why)) if client.has_met_starting_node() => {
            Ok(probe_output(None, false, why))
        }
        answer => answer,
    }
}

/// Answers `question` with the same time limits as `http::judge_with_retries`.
fn probe_with_balancer_timeouts(
    client: &Client,
    question: fn(&Status) -> Judgement,
) -> Result<CtlOutput, Failure> {
    let began = Instant::now();
    let limit = Duration::from_millis(CUT_OFF_MS);
    let may_wait = Duration::from_millis(SWITCH_PATIENCE_MS).min(client.timeout() / 2);
    loop {
        let status = match client.within(limit.saturating_sub(began.elapsed())).status() {
            // The node has greeted, so its process runs.
            Err(Failure::Unknown(_)) if client.timeout() >= limit => {
                return Ok(probe_output(None, false, NoStatus::NoAnswer.to_string()));
            }
            status => status?,
        };
        match question(&status) {
            Err(why) if began.elapsed() < may_wait && why.is_passing(&status) => sleep(ASK_AGAIN),
            judgement => return Ok(judgement_output(&status, judgement)),
        }
    }
}

fn judgement_output(status: &Status, judgement: Judgement) -> CtlOutput {
    let yes = judgement.is_ok();
    let text = judgement.map_or_else(|why| why.to_string(), str::to_owned);
    probe_output(Some(&status.answered_by), yes, text)
}

fn probe_output(node: Option<&str>, yes: bool, text: String) -> CtlOutput {
    let json = serde_json::json!({"node": node, "yes": yes, "message": text});
    CtlOutput { text, json, exit_code: u8::from(!yes) }
}

#[cfg(test)]
mod tests {
    use packmaster_core::admin::status_reply;
    use packmaster_core::admin::testing::view;
    use packmaster_core::admin::view::ClusterView;
    use packmaster_core::types::NodeId;

    use super::*;
    use crate::client::fake_node::FakeNode;

    fn codes(view: ClusterView) -> [u8; 4] {
        let node = FakeNode::start(move |request| Some(status_reply(request.id, &view)));
        let client = Client::new(vec![node.address.clone()], crate::TEST_WAIT_LIMIT);
        [ProbeKind::Health, ProbeKind::Ready, ProbeKind::Master, ProbeKind::Slave]
            .map(|question| run(&client, &Args { question }).unwrap().exit_code)
    }

    #[test]
    fn the_answers_are_about_the_asked_node() {
        assert_eq!(codes(view(1)), [0, 0, 0, 1]);
        assert_eq!(codes(view(2)), [0, 0, 1, 0]);
        let mut without_master = view(2);
        without_master.sketch().mastership = None;
        assert_eq!(codes(without_master), [0, 1, 1, 1]);
    }

    #[test]
    fn a_master_that_is_cut_off_is_only_healthy() {
        let mut cut_off = view(1);
        cut_off.heard.get_mut(&NodeId(2)).unwrap().age_ms = CUT_OFF_MS;
        assert_eq!(codes(cut_off), [0, 1, 1, 1]);
    }

    #[test]
    fn a_node_whose_core_is_stuck_is_not_ready() {
        let (_held, stuck) = std::sync::mpsc::channel::<()>();
        let node = FakeNode::start(move |_| stuck.recv().ok().and(None));
        let client = Client::new(vec![node.address.clone()], Duration::from_secs(3600));
        let answer = run(&client, &Args { question: ProbeKind::Ready }).unwrap();
        assert_eq!((answer.exit_code, answer.text), (1, NoStatus::NoAnswer.to_string()));
    }

    #[test]
    fn several_nodes_are_refused() {
        let client = Client::new(vec!["db1:3972".into(), "db2:3972".into()], Duration::ZERO);
        let failure = run(&client, &Args { question: ProbeKind::Ready }).unwrap_err();
        assert!(failure.code() == 1 && failure.to_string().contains("--node"), "{failure}");
    }
}
