//! `ctl history`: what was decided, and why.

use std::io::{self, IsTerminal};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use packmaster_core::admin::listings::history::{Decision, History};
use packmaster_core::admin::render::shell::printable;
use packmaster_core::admin::{exact_rfc3339, render};
use packmaster_core::control::AUTOMATIC;
use packmaster_proto::admin::PlanRestore;
use packmaster_proto::admin::plan_restore::State;
use packmaster_server::config::OutputFormat;
use packmaster_server::errln;
use packmaster_server::node::admin::restore::commits::ListedCommit;
use serde_json::json;

use super::authors;
use crate::client::{Client, Failure};
use crate::ctl::CtlOutput;
use crate::ctl::recover::restore::plan::preview_from_any_voter;
use crate::tools::moments::{GivenTime, parse_date_or_time_ago};
use crate::tools::try_print_line;

const FOLLOW_POLL_INTERVAL: Duration = Duration::from_millis(500);

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples: packmaster ctl history --since 2h
          packmaster ctl history --explain 12
  packmaster ctl history --commits --since 2h
          packmaster ctl history --since 0s --follow --json")]
pub struct Args {
    /// Show one decision in full, with the others of its epoch
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..),
        conflicts_with_all = ["since", "follow"])]
    explain: Option<u64>,
    /// Start at this time: 2h ago, or "2026-12-19 14:00 UTC"
    #[arg(long, value_name = "T", value_parser = parse_date_or_time_ago)]
    since: Option<GivenTime>,
    /// Print a line for each decision, also new ones, until interrupted; as JSON, one object in each line
    #[arg(long)]
    follow: bool,
    /// List the newest commits instead, with their clients and the numbers that undo and restore take
    #[arg(long, conflicts_with_all = ["explain", "follow"])]
    commits: bool,
}

pub(in crate::ctl) fn run(
    client: &Client,
    args: &Args,
    output: OutputFormat,
) -> Result<CtlOutput, Failure> {
    let since_us = args.since.map(|since| since.to_cluster_time_us(client));
    if args.commits {
        return list_commits(client, since_us.unwrap_or(0));
    }
    let mut history = client.history(args.explain.unwrap_or(0))?;
    let newest = history.decisions.last().map_or(0, |decision| decision.number);
    if let Some(since) = since_us.map(|us| UNIX_EPOCH + Duration::from_micros(us)) {
        // Raft leaders have different clocks, so times may be out of order. All decisions after the first match count.
        let older =
            history.decisions.iter().take_while(|decision| time_of(decision) < Some(since)).count();
        if older == 0 {
            warn_if_history_trimmed(&history, 0);
        }
        history.decisions.drain(..older);
    }
    if args.follow {
        // An error means that standard output is closed.
        let _ = follow_decisions(client, history.decisions, newest, output);
        return Ok(CtlOutput::empty());
    }
    let text = match args.explain {
        Some(number) => render::explain_decision(&history, number),
        None if history.decisions.is_empty() && newest > 0 => {
            "nothing was decided since then".to_owned()
        }
        None => render::history(&history, io::stdout().is_terminal()),
    };
    let json = serde_json::to_value(&history).expect("a history is always representable");
    Ok(CtlOutput { text: text.trim_end().to_owned(), json, exit_code: 0 })
}

fn list_commits(client: &Client, since_us: u64) -> Result<CtlOutput, Failure> {
    let state = Some(State::CommitsSinceWallUs(since_us.saturating_sub(1)));
    let request = PlanRestore { state, needs_no_count: true, ..PlanRestore::default() };
    let commits = preview_from_any_voter(client, request)?.discarded_commits.unwrap_or_default();
    let left_out = commits.count - commits.listed.len() as u64;
    let ids = Vec::from_iter(commits.listed.iter().filter_map(|commit| commit.commit_id));
    let authors = authors::of_commits(client, &ids)?;
    let mut text = format!("{:>10}  {:27}  {:>7}  CLASSES, CLIENT", "SEQ", "TIME", "OBJECTS");
    let mut rows = Vec::new();
    for commit in commits.listed {
        let ListedCommit { seq_and_time, object_count, classes, is_already_discarded, commit_id } =
            commit;
        let seq = seq_and_time.seq;
        let time = exact_rfc3339(seq_and_time.time_us).unwrap_or_default();
        let author = commit_id.and_then(|id| authors.get(&id)).map(|name| &**name);
        rows.push(json!({"seq": seq, "time": time, "objects": object_count, "classes": classes,
            "given_up": is_already_discarded, "client": author, "undo": commit_id.is_some_and(|id| id.is_undo())}));
        let classes = printable(&Vec::from_iter(classes).join(" "));
        let author = author.unwrap_or("client unknown");
        text += &format!("\n{seq:>10}  {time:27}  {object_count:>7}  {classes}, {author}");
        if is_already_discarded {
            text += "  (discarded by a restore)";
        }
    }
    if left_out > 0 {
        let more = if commits.is_count_cut_short { " or more" } else { "" };
        errln!(
            "{left_out}{more} older commits are not shown; `packmaster shelf log` lists all commits of a file"
        );
    }
    if commits.is_incomplete {
        errln!(
            "there may be more commits since that time: the nodes no longer have all older files"
        );
    }
    let may_be_more = commits.is_incomplete || commits.is_count_cut_short;
    let json = json!({"commits": rows, "left_out": left_out, "may_be_more": may_be_more});
    Ok(CtlOutput { text, json, exit_code: 0 })
}

/// Prints `new`, and then all decisions after `last_number`.
fn follow_decisions(
    client: &Client,
    mut new: Vec<Decision>,
    mut last_number: u64,
    output: OutputFormat,
) -> io::Result<()> {
    let mut is_lost = false;
    // A node that is cut off answers, but learns nothing new. So the nodes take turns at being asked first.
    let mut nodes = client.nodes().to_vec();
    loop {
        for decision in new.drain(..) {
            last_number = last_number.max(decision.number);
            let Decision { number, time, .. } = &decision;
            let time = time.as_deref().unwrap_or("?");
            try_print_line(&match output {
                OutputFormat::Json => serde_json::to_string(&decision)?,
                OutputFormat::Table => {
                    format!("{number:>5}  {time:24}  {}", decision_summary(&decision))
                }
            })?;
        }
        std::thread::sleep(FOLLOW_POLL_INTERVAL);
        nodes.rotate_left(1);
        let rotated = Client::new(nodes.clone(), client.timeout());
        let answer = rotated.with(client.credentials().clone()).history(0);
        let was_lost = std::mem::replace(&mut is_lost, answer.is_err());
        match answer {
            Ok(history) => {
                warn_if_history_trimmed(&history, last_number);
                new = history.decisions;
                new.retain(|decision| decision.number > last_number);
            }
            Err(failure) if !was_lost => errln!("packmaster ctl: {failure}\nStill following."),
            Err(_) => {}
        }
    }
}

fn warn_if_history_trimmed(history: &History, last_number: u64) {
    let next = last_number + 1;
    if let Some(oldest) = history.decisions.first().filter(|oldest| oldest.number > next) {
        errln!("decisions {next} to {} are no longer kept", oldest.number - 1);
    }
}

pub(super) fn time_of(decision: &Decision) -> Option<SystemTime> {
    humantime::parse_rfc3339(decision.time.as_deref()?).ok()
}

/// A decision in one line, without its number and time.
pub(super) fn decision_summary(decision: &Decision) -> String {
    let Decision { what, why, asked_by, node, clients_waited_ms, .. } = decision;
    let mut line = what.clone();
    line.extend(node.as_ref().map(|node| format!(" {node}")));
    line.extend(clients_waited_ms.map(|ms| format!(" after {}", render::milliseconds(ms))));
    line.extend((!why.is_empty()).then(|| format!(": {why}")));
    line.extend((asked_by != AUTOMATIC).then(|| format!("; by {asked_by}")));
    printable(&line)
}
