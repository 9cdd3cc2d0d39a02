//! `ctl promote`: hand the mastership over to a node, and wait until it is master.

use std::time::Instant;

use packmaster_core::admin::model::{PromoteStatus, Status};
use packmaster_core::admin::render::milliseconds;
use packmaster_proto::admin;
use packmaster_proto::admin::admin_request::Verb;
use packmaster_server::errln;

use super::interruption;
use crate::client::{Client, Failure, unknown_outcome};
use crate::ctl::{CtlOutput, POLL_INTERVAL, success_output};

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples: packmaster ctl promote n2 --dry-run
          packmaster ctl promote n2 --at '2027-01-09 02:00+01:00'
          packmaster ctl promote n2 --reason 'kernel update of n1'")]
pub struct Args {
    /// Name of the member that becomes master
    // The argument has its own id, because every command also has a flag `--node`.
    #[arg(id = "target", value_name = "NODE")]
    node: String,
    /// Run the checks and show what would happen, but change nothing
    #[arg(long)]
    dry_run: bool,
    /// Promote the node even if it is not in sync, which loses nothing. With --accept-loss: even if the last master is
    /// silent, and so may still be running
    #[arg(long)]
    force: bool,
    /// With a witness, if the only disk with all commits is gone for good: discard the commits that this node lacks
    #[arg(long)]
    accept_loss: bool,
    /// A reason to record in the history
    #[arg(long, default_value = "", value_name = "TEXT")]
    reason: String,
    #[command(flatten)]
    when: super::schedule::PromoteScheduleArgs,
}

pub(in crate::ctl) fn run(client: &Client, args: &Args) -> Result<CtlOutput, Failure> {
    if args.dry_run {
        crate::ctl::database::print_heading(client)?;
    }
    if let Some(verb) = args.when.to_request(client, &args.node, args.dry_run, &args.reason) {
        let is_timed = matches!(&verb, Verb::SchedulePromote(promote) if promote.at_wall_us != 0);
        let output = client.change(verb).map(success_output)?;
        let output = if args.dry_run { output.changed(false) } else { output };
        return Ok(match client.status() {
            Ok(status) if is_timed => interruption::add_forecast(output, &status),
            _ => output,
        });
    }
    let started = Instant::now();
    let before = client.status()?;
    let client = &client.with_slow_disk_timeout(&before);
    let reply = client.change(Verb::Promote(admin::Promote {
        node: args.node.clone(),
        dry_run: args.dry_run,
        force: args.force,
        accept_loss: args.accept_loss,
        reason: args.reason.clone(),
    }));
    if reply.as_ref().is_ok_and(|reply| reply.is_unchanged) {
        let mut output = success_output(reply?);
        // Scripts read these after every success.
        let now = client.status()?;
        (output.json["master"], output.json["epoch"]) =
            (args.node.clone().into(), now.epoch.into());
        output.json["clients_waited_ms"] = 0.into();
        return Ok(output);
    }
    if args.dry_run {
        return Ok(interruption::add_forecast(success_output(reply?), &before).changed(false));
    }
    // The target restarts when commits are discarded, possibly before it has answered. The status shows the outcome.
    if !(args.accept_loss && matches!(reply, Err(Failure::Unknown(_)))) {
        reply?;
    }
    // Other nodes may learn of the change a moment later than the leader, so ctl waits until a status shows it. A
    // target that lacks much data catches up first. ctl waits as long as the leader reports progress.
    let mut last_progress = started;
    let mut has_printed_notice = false;
    while last_progress.elapsed() < client.timeout() {
        // An immediate status request would arrive in the middle of the election, and prolong it.
        std::thread::sleep(POLL_INTERVAL);
        let Ok(now) = client.status() else { continue };
        if let Some(answer) = output_if_promote_ended(client, args, &before, &now)? {
            return Ok(interruption::add_outcome(answer, client, &before));
        }
        let Some(promote) = find_requested_promote(args, &before, &now) else { continue };
        last_progress = Instant::now();
        if !has_printed_notice {
            has_printed_notice = true;
            let lacks = match promote.lacks_bytes {
                0 => "is not in sync yet".to_owned(),
                bytes => format!("lacks {bytes} bytes of the master's file"),
            };
            let target = &args.node;
            errln!(
                "{target} {lacks} and catches up first; the present master continues until then"
            );
        }
    }
    Err(unknown_outcome(&format!("{} was asked to take over, but is not master yet.", args.node)))
}

/// This promote, as the Raft leader reports it.
fn find_requested_promote<'a>(
    args: &Args,
    before: &Status,
    now: &'a Status,
) -> Option<&'a PromoteStatus> {
    let known = before.promote.as_ref().map(|promote| promote.id);
    now.promote.as_ref().filter(|promote| promote.node == args.node && Some(promote.id) != known)
}

/// The command's answer once the promote has ended, and `None` until then.
fn output_if_promote_ended(
    client: &Client,
    args: &Args,
    before: &Status,
    now: &Status,
) -> Result<Option<CtlOutput>, Failure> {
    let target = &args.node;
    let new_master = if now.epoch > before.epoch { now.master.as_deref() } else { None };
    let Some(master) = new_master else {
        let promote = find_requested_promote(args, before, now);
        let Some(PromoteStatus { called_off: Some(why), .. }) = promote else { return Ok(None) };
        return Err(Failure::Refused(format!(
            "the promote was cancelled: {why}. The master continues, and nothing is lost. See the progress of \
             {target} with `packmaster status`, and try again."
        )));
    };
    if master != target {
        return Err(Failure::Refused(format!(
            "{master} is master (epoch {}), not {target}. Nothing is lost. See the reason with `packmaster ctl \
             history`, and try again.",
            now.epoch
        )));
    }
    let waited_ms = fetch_client_wait_ms(client, now.epoch);
    let mut text = format!("{master} is master (epoch {})", now.epoch);
    text.extend(waited_ms.map(|ms| format!("; clients waited {}", milliseconds(ms))));
    let json = serde_json::json!({
        "outcome": "done", "message": text, "master": master, "epoch": now.epoch, "clients_waited_ms": waited_ms
    });
    Ok(Some(CtlOutput { text, json, exit_code: 0 }.changed(true)))
}

/// How long clients waited, according to the decision that opened `epoch`. `None` if unknown.
pub(super) fn fetch_client_wait_ms(client: &Client, epoch: u64) -> Option<f64> {
    let history = client.history(0).ok()?;
    let newest_first = history.decisions.into_iter().rev();
    let opened = newest_first.filter(|decision| decision.is_opened() && decision.epoch == epoch);
    opened.filter_map(|decision| decision.clients_waited_ms).next()
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use packmaster_core::admin::view::{ClusterView, LastBeat};
    use packmaster_core::admin::{history_reply, refusal, status_reply, unchanged_reply};
    use packmaster_core::types::NodeId;
    use packmaster_proto::control::{Beat, Decision, Elect, Member, PromoteProgress};

    use super::*;
    use crate::client::fake_node::FakeNode;

    fn view(master: u64, epoch: u64) -> ClusterView {
        let members = [(1, "n1"), (2, "n2")];
        let member = |(id, name): (u64, &str)| Member {
            id,
            name: name.into(),
            role: "voter".into(),
            ..Default::default()
        };
        let beat =
            |id| Beat { open: id == master, in_step: true, promised: epoch, ..Default::default() };
        let heard = |id| (NodeId(id), LastBeat { beat: beat(id), age_ms: 0 });
        let mut view = ClusterView { silence_ms: 500, ..Default::default() };
        view.heard = [1, 2].map(heard).into();
        view.sketch().members = members.map(member).into();
        view.sketch().mastership =
            Some(Elect { master, epoch, voters: vec![1, 2], ..Default::default() });
        view.sketch().opened = true;
        view.sketch().epoch = epoch;
        view.sketch().history = vec![Decision {
            number: 5,
            epoch,
            what: "opened".into(),
            clients_waited_us: 7_500,
            ..Default::default()
        }];
        view
    }

    /// A cluster whose mastership passes to `transfer_target` two status requests after a promote.
    fn cluster(transfer_target: u64) -> (FakeNode, Client) {
        let mut asked = None;
        let node = FakeNode::start(move |request| {
            let moved = asked.is_some_and(|count| count >= 2);
            let view = if moved { view(transfer_target, 8) } else { view(1, 7) };
            Some(match request.verb.unwrap() {
                Verb::Promote(ask) if ask.node == "n9" => refusal(request.id, "no such node: n9"),
                Verb::Promote(ask) if ask.node == "n1" => unchanged_reply(request.id, "it is"),
                Verb::Promote(ask) => {
                    asked = (!ask.dry_run).then_some(0);
                    FakeNode::success_reply(request.id, "on its way")
                }
                Verb::Status(_) => {
                    asked = asked.map(|count| count + 1);
                    status_reply(request.id, &view)
                }
                Verb::History(ask) => history_reply(request.id, "c", &view.state, ask.number),
                _ => panic!("not asked for by promote"),
            })
        });
        let client = Client::new(vec![node.address.clone()], crate::TEST_WAIT_LIMIT);
        (node, client)
    }

    fn args(node: &str, dry_run: bool) -> Args {
        Args {
            accept_loss: false,
            node: node.into(),
            dry_run,
            force: false,
            reason: String::new(),
            when: Default::default(),
        }
    }

    #[test]
    fn promote_waits_for_the_new_master_and_reports_how_long_clients_waited() {
        let (_node, client) = cluster(2);
        let answer = run(&client, &args("n2", false)).unwrap();
        assert_eq!(answer.text, "n2 is master (epoch 8); clients waited 7.5 ms");
        assert_eq!(answer.json["clients_waited_ms"], 7.5);
    }

    /// The target has caught up at the sixth status request after the promote; or the promote is cancelled then.
    fn catching_up(comes: bool, timeout: Duration) -> Result<CtlOutput, Failure> {
        let mut asked = None;
        let node = FakeNode::start(move |request| {
            let mut view = if asked > Some(4) && comes { view(2, 8) } else { view(1, 7) };
            view.raft_leader = Some(NodeId(1));
            // An earlier promote that somebody else had asked for.
            let mut promote = PromoteProgress { id: 1, target: 2, ..Default::default() };
            promote.called_off = "n2 stood still".into();
            if let Some(asked) = asked {
                promote.id = 2;
                promote.called_off = if asked > 4 { "n2 can't".into() } else { String::new() };
            }
            let heard = view.heard.get_mut(&NodeId(1)).unwrap();
            heard.beat.report_mut().promote = Some(promote);
            Some(match request.verb.unwrap() {
                Verb::Promote(_) => {
                    asked = Some(0);
                    FakeNode::success_reply(request.id, "on its way")
                }
                Verb::Status(_) => {
                    asked = asked.map(|count| count + 1);
                    status_reply(request.id, &view)
                }
                Verb::History(ask) => history_reply(request.id, "c", &view.state, ask.number),
                _ => panic!("not asked for by promote"),
            })
        });
        let client = Client::new(vec![node.address.clone()], timeout);
        run(&client, &args("n2", false))
    }

    #[test]
    fn a_target_that_catches_up_is_waited_for_however_long_it_takes() {
        // The pauses between the requests alone take longer than this timeout.
        let answer = catching_up(true, POLL_INTERVAL * 4).unwrap();
        assert!(answer.text.starts_with("n2 is master (epoch 8)"));
    }

    #[test]
    fn a_cancelled_promote_is_a_failure_with_the_reason() {
        let failure = catching_up(false, crate::TEST_WAIT_LIMIT).unwrap_err();
        assert_eq!(failure.code(), 1);
        assert!(
            failure.to_string().starts_with("the promote was cancelled: n2 can't."),
            "{failure}"
        );
    }

    #[test]
    fn another_winner_is_a_failure() {
        let (_node, client) = cluster(1);
        let failure = run(&client, &args("n2", false)).unwrap_err();
        assert_eq!(failure.code(), 1);
        assert!(failure.to_string().starts_with("n1 is master (epoch 8)"), "{failure}");
    }

    #[test]
    fn a_dry_run_and_the_present_master_wait_for_nothing() {
        let (_node, client) = cluster(2);
        assert_eq!(run(&client, &args("n2", true)).unwrap().text, "on its way");
        assert_eq!(run(&client, &args("n1", false)).unwrap().json["changed"], false);
    }

    #[test]
    fn refusals_and_missing_progress_are_distinguished() {
        let (_node, client) = cluster(2);
        assert_eq!(run(&client, &args("n9", false)).unwrap_err().code(), 1);
        let node = FakeNode::start(|request| {
            Some(match request.verb.unwrap() {
                Verb::Status(_) => status_reply(request.id, &view(1, 7)),
                _ => FakeNode::success_reply(request.id, "on its way"),
            })
        });
        let client = Client::new(vec![node.address.clone()], Duration::from_millis(300));
        assert_eq!(run(&client, &args("n2", false)).unwrap_err().code(), 4);
    }
}
