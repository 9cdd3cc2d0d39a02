//! `ctl pack`: start, follow or cancel a pack.

use std::time::{Duration, Instant};

use indicatif::ProgressBar;
use packmaster_core::admin::model::sentences::{
    parse_pack_step_durations, without_pack_id, without_pack_sizes,
};
use packmaster_core::admin::model::{PackStatus, Status, Verdict};
use packmaster_core::admin::render;
use packmaster_core::admin::render::{bytes, milliseconds};
use packmaster_core::control::{AUTOMATIC, DecisionKind, Requester};
use packmaster_core::next_step::printable;
use packmaster_proto::admin;
use packmaster_proto::admin::PackVerb;
use packmaster_proto::admin::admin_request::Verb;
use packmaster_server::errln;

use super::promote::fetch_client_wait_ms;
use crate::client::{Client, ELECTION_RETRY_TIMEOUT, Failure, unknown_outcome};
use crate::ctl::observe::status::fetch_status;
use crate::ctl::{CtlOutput, POLL_INTERVAL, success_output};
use crate::tools::bar_style;

/// Outside a terminal a line is written at least this often.
const LINE_EVERY: Duration = Duration::from_secs(5);

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Without --wait the command returns at once, and `packmaster status` shows the progress. With --wait, --timeout \
limits
the time without any answer, not the duration of the pack. --wait also follows a pack that is already running.
Ctrl-C ends only the waiting: the pack continues until you use --cancel.
Examples: packmaster ctl pack --wait
          packmaster ctl pack --cancel")]
pub struct Args {
    /// Wait until the new generation is current or the pack is cancelled, and show each node's phase, rate and
    /// remaining time
    #[arg(long, conflicts_with = "cancel")]
    wait: bool,
    /// Cancel the pack that is running or about to start again; everything it has built is removed
    #[arg(long)]
    cancel: bool,
}

pub(in crate::ctl) fn run(client: &Client, args: &Args) -> Result<CtlOutput, Failure> {
    if args.cancel {
        return send_pack_request(client, PackVerb::Cancel);
    }
    let report = fetch_status_after_election(client)?;
    if is_database_empty(client, &report) {
        return Ok(nothing_to_pack_output(&report));
    }
    if !args.wait {
        return send_pack_request(client, PackVerb::Start);
    }
    let before = report;
    let client = &client.with_slow_disk_timeout(&before).outlasting_restart(&before);
    match &before.pack {
        Some(pack) => {
            errln!("a pack is already running (asked for by {}): following it", pack.asked_by)
        }
        None => errln!("{}", start_pack_to_follow(client)?),
    }
    let mut follow = PackProgressWatcher::new(before);
    let result = follow.wait_for_pack_end(client);
    follow.progress_bar.finish_and_clear();
    result
}

/// Returns a line that says what has started.
fn start_pack_to_follow(client: &Client) -> Result<String, Failure> {
    let start = Verb::Pack(admin::Pack { verb: PackVerb::Start.into() });
    let on_wait = || {
        errln!(
            "searching for garbage, to see whether a pack fits; the setting pack.rate limits the speed"
        )
    };
    match client.change_after_measuring(start, on_wait) {
        Ok(reply) => Ok(success_output(reply).text),
        // What the search has found can start an automatic pack.
        Err(Failure::Refused(_)) if client.status().is_ok_and(|now| has_automatic_pack(&now)) => {
            Ok("an automatic pack has just started: following it".to_owned())
        }
        Err(failure) => Err(failure),
    }
}

fn has_automatic_pack(status: &Status) -> bool {
    status
        .pack
        .as_ref()
        .is_some_and(|pack| matches!(Requester::of(&pack.asked_by), Requester::Cluster(_)))
}

/// A request for a pack outlasts an election, so a status from within that election would not show what gets packed.
fn fetch_status_after_election(client: &Client) -> Result<Status, Failure> {
    let deadline = Instant::now() + client.timeout().min(ELECTION_RETRY_TIMEOUT);
    loop {
        let (report, _) = fetch_status(client)?;
        let is_available = report.verdict != Verdict::Unavailable;
        if is_available || report.pack.is_some() || Instant::now() >= deadline {
            return Ok(report);
        }
        std::thread::sleep(POLL_INTERVAL);
    }
}

/// Only the master's own word counts, since another node may not yet have heard of the first commit.
fn is_database_empty(client: &Client, status: &Status) -> bool {
    let is_proof = |status @ Status { database_empty, .. }: &Status| {
        *database_empty
            && status.master.as_ref() == Some(&status.answered_by)
            && status.verdict != Verdict::Unavailable
            && status.pack.is_none()
    };
    let Some(master) = status.master_node().filter(|_| status.database_empty) else {
        return false;
    };
    is_proof(status)
        || fetch_status(&client.only(&master.addresses.peer)).is_ok_and(|(own, _)| is_proof(&own))
}

/// Has the fields of a started and of a finished pack, since scripts read them after every success.
fn nothing_to_pack_output(status: &Status) -> CtlOutput {
    let text = "there is nothing to pack: the database is empty".to_owned();
    let file_bytes = master_file_bytes(status);
    let json = serde_json::json!({
        "outcome": "done", "message": text, "data": null, "generation": status.generation_number(),
        "epoch": status.epoch, "file_bytes_before": file_bytes, "file_bytes": file_bytes, "clients_waited_ms": 0,
        "how": "nothing to pack"
    });
    CtlOutput { text, json, exit_code: 0 }.changed(false)
}

fn send_pack_request(client: &Client, verb: PackVerb) -> Result<CtlOutput, Failure> {
    client.change(Verb::Pack(admin::Pack { verb: verb.into() })).map(success_output)
}

/// Follows one pack by repeated status requests.
struct PackProgressWatcher {
    initial_status: Status,
    /// The size of the old file when it was last seen. Clients enlarge it during the pack.
    old_file_bytes: u64,
    /// Number of the newest decision seen so far. A status with a lower number is out of date.
    newest_decision_number: u64,
    pack_last_seen_at: Instant,
    last_printed_state: String,
    /// The time at which the last progress line was printed. Used only if there is no terminal.
    last_line_time: Instant,
    progress_bar: ProgressBar,
}

impl PackProgressWatcher {
    fn new(initial_status: Status) -> PackProgressWatcher {
        let now = Instant::now();
        PackProgressWatcher {
            newest_decision_number: initial_status.decisions,
            old_file_bytes: master_file_bytes(&initial_status),
            initial_status,
            pack_last_seen_at: now,
            last_printed_state: String::new(),
            last_line_time: now,
            progress_bar: ProgressBar::new_spinner().with_style(bar_style("{msg}")),
        }
    }

    fn wait_for_pack_end(&mut self, client: &Client) -> Result<CtlOutput, Failure> {
        loop {
            if let Ok((now, _)) = fetch_status(client)
                && now.decisions >= self.newest_decision_number
                && let Some(answer) = self.output_if_pack_ended(client, &now)?
            {
                return Ok(answer);
            }
            if self.pack_last_seen_at.elapsed() > client.timeout().max(Duration::from_secs(1)) {
                return Err(unknown_outcome("No node has reported on the pack for too long."));
            }
            std::thread::sleep(POLL_INTERVAL);
        }
    }

    /// The command's answer once the pack has ended, and `None` until then. A cancelled pack is a refusal.
    fn output_if_pack_ended(
        &mut self,
        client: &Client,
        now @ Status { pack_waits, .. }: &Status,
    ) -> Result<Option<CtlOutput>, Failure> {
        let waits = pack_waits
            .as_ref()
            .map_or(String::new(), |why| format!("it waits: {}", printable(why)));
        self.newest_decision_number = now.decisions;
        if self.is_new_generation_in_use(now) {
            return Ok(Some(self.finished_pack_output(client, now)));
        }
        if let Some(pack) = &now.pack {
            self.old_file_bytes = self.old_file_bytes.max(master_file_bytes(now));
            self.print_progress(pack, &waits);
            return Ok(None);
        }
        if let Some(who) = &now.pack_again {
            let text = format!(
                "interrupted by an election; it starts again automatically (asked for by {who})"
            );
            self.print_message(format!("{text}\n{waits}").trim_end());
            return Ok(None);
        }
        let generation = now.generation_number();
        if generation > generation_before_pack(&self.initial_status)
            || now.decisions == self.initial_status.decisions
        {
            // The new master is about to open, or the start of the pack is about to be decided.
            return Ok(None);
        }
        self.fetch_cancel_reason(client).map_or(Ok(None), |why| Err(Failure::Refused(why)))
    }

    /// Whether the new generation is current, its master serving, and its file in use.
    fn is_new_generation_in_use(&self, now: &Status) -> bool {
        let wanted = generation_before_pack(&self.initial_status) + 1;
        now.generation_number() >= wanted
            && now.master_node().is_some_and(|row| row.generation >= wanted)
    }

    fn finished_pack_output(&self, client: &Client, now: &Status) -> CtlOutput {
        let old = self.old_file_bytes;
        let new = master_file_bytes(now);
        let generation = now.generation_number();
        let waited_ms = fetch_client_wait_ms(client, now.epoch);
        let mut text = format!(
            "generation {generation} is current (epoch {}): the data file was {} and is now {}",
            now.epoch,
            bytes(old),
            bytes(new)
        );
        let how = fetch_step_durations_text(client);
        text.extend(
            how.as_ref().map(|how| format!("\ntime for each step: {}", without_pack_sizes(how))),
        );
        let waited = waited_ms.map(milliseconds);
        text.extend(waited.map(|waited| format!("\nclients waited {waited} for the switch")));
        for problem in now.problems.iter().filter(|problem| problem.code == "pack_result_differs") {
            text += &format!("\nwarning: {} See `packmaster status`.", problem.text);
        }
        let json = serde_json::json!({
            "outcome": "done", "message": text, "generation": generation, "epoch": now.epoch,
            "file_bytes_before": old, "file_bytes": new, "clients_waited_ms": waited_ms, "how": how
        });
        CtlOutput { text, json, exit_code: 0 }.changed(true)
    }

    /// The reason, if the history has a cancellation since the pack was started.
    fn fetch_cancel_reason(&self, client: &Client) -> Option<String> {
        let history = client.history(0).ok()?;
        let since = self.initial_status.decisions;
        let mut decisions = history.decisions.iter();
        let cancel = decisions.rfind(|entry| entry.number > since && entry.is_pack_cancel())?;
        let (ended, start) = if cancel.asked_by == AUTOMATIC {
            ("has failed", "Fix the cause, and start")
        } else {
            ("was cancelled", "Start")
        };
        Some(format!(
            "the pack {ended}: {} (decision {}). The old generation stays in use, unchanged. {start} \
             the pack again with `packmaster ctl pack`.",
            without_pack_id(&cancel.why),
            cancel.number
        ))
    }

    /// On a terminal redraws a table. Otherwise writes a line when a node reaches another phase, and at regular
    /// intervals.
    fn print_progress(&mut self, pack: &PackStatus, waits: &str) {
        // The pack is alive as long as a status shows it.
        self.pack_last_seen_at = Instant::now();
        if !self.progress_bar.is_hidden() {
            let line = render::pack_line(pack);
            let nodes = render::pack_progress_table(pack);
            self.progress_bar.set_message(format!("{line}{nodes}\n{waits}"));
            return;
        }
        let phases: Vec<&str> = pack.nodes.iter().map(|node| node.phase.as_str()).collect();
        let last_text = format!("{} {} {}", pack.phase, phases.join(" "), waits.is_empty());
        if self.last_printed_state != last_text || self.last_line_time.elapsed() >= LINE_EVERY {
            self.last_printed_state = last_text;
            self.last_line_time = Instant::now();
            let separator = if waits.is_empty() { "" } else { "; " };
            errln!("{}: {}{separator}{waits}", pack.phase, render::pack_nodes_line(pack));
        }
    }

    fn print_message(&mut self, text: &str) {
        self.pack_last_seen_at = Instant::now();
        if self.last_printed_state == text {
            return;
        }
        self.last_printed_state = text.to_owned();
        if self.progress_bar.is_hidden() {
            errln!("{text}");
        } else {
            self.progress_bar.set_message(self.last_printed_state.clone());
        }
    }
}

/// The summary of the newest pack, such as "mark 1.2 s, build 8.0 s, ...".
fn fetch_step_durations_text(client: &Client) -> Option<String> {
    let history = client.history(0).ok()?;
    let newest =
        history.decisions.iter().rfind(|decision| decision.kind() == DecisionKind::Generation)?;
    parse_pack_step_durations(&newest.why).map(str::to_owned)
}

/// The generation before the pack. If the pack was already running, its record says which one that was.
fn generation_before_pack(before: &Status) -> u64 {
    // Generation 1 comes from the first election, never from a pack.
    let current = before.generation_number().max(1);
    before.pack.as_ref().map_or(current, |pack| pack.generation - 1)
}

/// During an election, the file of the node that has answered stands for the master's.
fn master_file_bytes(status: &Status) -> u64 {
    status.master_node().or(status.own_node()).map_or(0, |row| row.disk.file_bytes)
}

#[cfg(test)]
mod tests {
    use packmaster_core::admin::view::{ClusterView, LastBeat};
    use packmaster_core::admin::{history_reply, status_reply};
    use packmaster_core::types::NodeId;
    use packmaster_proto::control::{Beat, Decision, Elect, GenerationRecord, Member, PackState};
    use packmaster_proto::replication::Position;

    use super::*;
    use crate::client::fake_node::FakeNode;

    /// A cluster with one node in this generation, and `decisions` decisions so far.
    fn view(generation: u64, epoch: u64, decisions: u64) -> ClusterView {
        let position = Position { generation, ..Default::default() };
        let file_bytes = 3072 / generation;
        let beat = Beat {
            open: true,
            takes_part: true,
            promised: epoch,
            position: Some(position),
            file_bytes,
            ..Default::default()
        };
        let mut view = ClusterView { own: NodeId(1), ..Default::default() };
        view.heard = [(NodeId(1), LastBeat { beat, age_ms: 0 })].into();
        view.sketch().members = vec![Member { id: 1, name: "n1".into(), ..Default::default() }];
        view.sketch().mastership = Some(Elect { master: 1, voters: vec![1], ..Default::default() });
        view.sketch().generations =
            vec![GenerationRecord { number: generation, ..Default::default() }];
        view.sketch().opened = true;
        view.sketch().epoch = epoch;
        view.sketch().decisions = decisions;
        view
    }

    fn packing(decisions: u64) -> ClusterView {
        let mut view = view(1, 7, decisions);
        view.sketch().pack = Some(PackState { generation: 2, ..Default::default() });
        view
    }

    fn with_decision(mut view: ClusterView, what: &str, waited: u64) -> ClusterView {
        let (number, epoch) = (view.state.decision_count(), view.state.epoch().0);
        view.sketch().history.push(Decision {
            number,
            epoch,
            what: what.into(),
            why: "the disk of n2 is full".into(),
            clients_waited_us: waited,
            ..Default::default()
        });
        view
    }

    /// Answers each status request with the next view, and repeats the last one.
    fn cluster(views: Vec<ClusterView>) -> (FakeNode, Client) {
        let mut at = 0;
        let node = FakeNode::start(move |request| {
            let view = &views[at.min(views.len() - 1)];
            Some(match request.verb.unwrap() {
                Verb::Status(_) => {
                    at += 1;
                    status_reply(request.id, view)
                }
                Verb::History(ask) => history_reply(request.id, "c", &view.state, ask.number),
                Verb::Pack(_) => {
                    FakeNode::success_reply(request.id, "pack to generation 2 started")
                }
                _ => panic!("not asked for by pack"),
            })
        });
        let client = Client::new(vec![node.address.clone()], crate::TEST_WAIT_LIMIT);
        (node, client)
    }

    fn wait(views: Vec<ClusterView>) -> Result<CtlOutput, Failure> {
        let (_node, client) = cluster(views);
        run(&client, &Args { wait: true, cancel: false })
    }

    #[test]
    fn wait_reports_sizes_and_how_long_clients_waited() {
        let opened = with_decision(view(2, 8, 13), "opened", 12_000);
        let answer = wait(vec![view(1, 7, 10), packing(11), packing(12), opened]).unwrap();
        assert_eq!(
            answer.text,
            "generation 2 is current (epoch 8): the data file was 3.0 KiB and is now 1.5 KiB\n\
             clients waited 12.0 ms for the switch"
        );
    }

    #[test]
    fn the_old_size_includes_what_was_committed_during_the_pack() {
        let mut grown = packing(12);
        grown.heard.get_mut(&NodeId(1)).unwrap().beat.file_bytes = 9 << 10;
        let answer = wait(vec![view(1, 7, 10), packing(11), grown, view(2, 8, 13)]).unwrap();
        assert!(answer.text.contains("was 9.0 KiB and is now 1.5 KiB"), "{}", answer.text);
    }

    #[test]
    fn wait_warns_of_a_node_that_has_built_a_wrong_file() {
        let mut opened = with_decision(view(2, 8, 13), "opened", 12_000);
        opened
            .sketch()
            .odd_builds
            .push(packmaster_proto::control::OddBuild { node: 1, ..Default::default() });
        let answer = wait(vec![view(1, 7, 10), packing(11), opened]).unwrap();
        assert!(answer.text.contains("warning: n1 has built a wrong file"), "{}", answer.text);
    }

    fn empty() -> ClusterView {
        let mut view = view(1, 7, 10);
        view.heard.get_mut(&NodeId(1)).unwrap().beat.blank = true;
        view
    }

    #[test]
    fn an_empty_database_has_nothing_to_pack() {
        for wait in [false, true] {
            let (_node, client) = cluster(vec![empty()]);
            let answer = run(&client, &Args { wait, cancel: false }).unwrap();
            assert_eq!(answer.text, "there is nothing to pack: the database is empty");
            assert_eq!(answer.exit_code, 0);
            assert_eq!(answer.json["generation"], 1);
        }
    }

    #[test]
    fn the_master_decides_whether_the_database_is_empty() {
        for (at_master, expected) in [(empty(), "nothing to pack"), (view(1, 7, 10), "started")] {
            let (master, _) = cluster(vec![at_master]);
            let mut at_slave = ClusterView { own: NodeId(2), ..empty() };
            at_slave.sketch().members[0].peer = master.address.clone();
            at_slave.sketch().members.push(Member {
                id: 2,
                name: "n2".into(),
                ..Default::default()
            });
            let (_slave, client) = cluster(vec![at_slave]);
            let answer = run(&client, &Args { wait: false, cancel: false }).unwrap();
            assert!(answer.text.contains(expected), "{}", answer.text);
        }
    }

    fn before_first_election() -> ClusterView {
        let mut view = view(1, 0, 0);
        (view.sketch().mastership, view.sketch().opened) = (None, false);
        view.sketch().generations.clear();
        view
    }

    #[test]
    fn the_first_election_is_not_taken_for_a_pack() {
        let answer = wait(vec![before_first_election(), empty()]).unwrap();
        assert!(answer.text.contains("nothing to pack"), "{}", answer.text);

        let status = packmaster_core::admin::status::status;
        let watcher = PackProgressWatcher::new(status(&before_first_election()));
        assert!(!watcher.is_new_generation_in_use(&status(&view(1, 1, 3))));
        assert!(watcher.is_new_generation_in_use(&status(&view(2, 2, 9))));
    }

    #[test]
    fn a_pack_that_ends_before_the_first_status_is_noticed() {
        assert!(wait(vec![view(1, 7, 10), view(2, 8, 13)]).is_ok());
    }

    #[test]
    fn a_pack_that_runs_is_followed_to_its_generation() {
        assert!(wait(vec![packing(11), packing(11), view(2, 8, 13)]).is_ok());
    }

    #[test]
    fn a_cancelled_pack_is_a_failure_with_the_reason() {
        let cancelled = with_decision(view(1, 7, 12), "pack cancel", 0);
        let failure = wait(vec![view(1, 7, 10), packing(11), cancelled]).unwrap_err();
        assert_eq!(failure.code(), 1);
        assert!(failure.to_string().contains("the disk of n2 is full"), "{failure}");
    }

    #[test]
    fn a_pack_cancelled_by_an_election_is_followed_further() {
        let mut again = with_decision(view(1, 8, 12), "pack cancel", 0);
        again.sketch().pack_again = "dba@host".into();
        assert!(
            wait(vec![view(1, 7, 10), packing(11), again, packing(14), view(2, 9, 17)]).is_ok()
        );
    }

    #[test]
    fn an_outdated_status_does_not_count_as_a_cancellation() {
        // The third status comes from a node that does not know about the pack yet.
        let stale = with_decision(view(1, 7, 10), "pack cancel", 0);
        assert!(wait(vec![view(1, 7, 10), packing(11), stale, view(2, 8, 13)]).is_ok());
    }

    #[test]
    fn without_answers_the_outcome_is_unknown() {
        let (_node, client) = cluster(vec![view(1, 7, 10)]);
        let client = client.within(Duration::from_secs(1));
        assert_eq!(run(&client, &Args { wait: true, cancel: false }).unwrap_err().code(), 4);
    }

    #[test]
    fn start_and_cancel_return_at_once() {
        let (_node, client) = cluster(vec![view(1, 7, 10)]);
        let answer = run(&client, &Args { wait: false, cancel: true }).unwrap();
        assert_eq!(answer.json["outcome"], "done");
        assert!(run(&client, &Args { wait: false, cancel: false }).is_ok());
    }
}
