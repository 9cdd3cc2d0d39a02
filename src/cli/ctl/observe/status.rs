//! `ctl status`: the cluster at a glance.

use std::io::{IsTerminal, Write};
use std::path::PathBuf;
use std::time::{Duration, Instant};

use packmaster_core::admin::model::{Status, Verdict};
use packmaster_core::admin::render;
use packmaster_server::config::OutputFormat;
use packmaster_server::errln;
use packmaster_server::own_command::partition_arguments;
use packmaster_server::proxy::local_proxies;
use packmaster_server::terminal::{EscapingWriter, note_output_error};

use crate::client::host::{self, Choice, Purpose};
use crate::client::{Client, Failure, decode_status};
use crate::ctl::{CtlOutput, POLL_INTERVAL};
use crate::tools::try_print_line;

const WATCH_INTERVAL: Duration = Duration::from_secs(1);
/// How long `--check` waits for the end of an election. Monitoring plugins usually get 10 s.
const CHECK_PATIENCE: Duration = Duration::from_secs(3);

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples: packmaster status
          packmaster status --watch
          packmaster status --check --timeout 3s   # for monitoring plugins")]
pub struct Args {
    /// Show a live view, with ? for help; into a pipe or as JSON, repeat every second
    #[arg(long, conflicts_with = "check")]
    watch: bool,
    /// Print one line; exit status 0 all is well, 1 an operator is needed, 2 unavailable, 3 no node could be asked
    #[arg(long)]
    pub(in crate::ctl) check: bool,
    /// Show the details of a healthy cluster too: addresses, disks, verifications, and who would take over
    #[arg(long, conflicts_with = "check")]
    all: bool,
}

impl Args {
    pub(in crate::ctl) fn is_without_watch_or_check(&self) -> bool {
        !self.watch && !self.check
    }
}

/// Reports what runs or should run on this host, after a command has found no node here. `why` is the command's error.
pub(in crate::ctl) fn report_local_services(
    why: String,
    shows_proxies: bool,
    named: &[PathBuf],
) -> Result<CtlOutput, Failure> {
    let all = host::inventory(named);
    let meant = match host::choose(&all, Purpose::Cluster) {
        Choice::Nothing(meant) | Choice::DefaultPorts(meant) => meant,
        Choice::Found(nodes) | Choice::Several(nodes) => {
            return Err(Failure::Unreachable(why + &host::list(&nodes, |_| None)));
        }
    };
    let stopped =
        Vec::from_iter(meant.iter().filter(|entry| entry.pid.is_none()).map(host::describe));
    let mut proxies = local_proxies();
    let pids = Vec::from_iter(meant.iter().filter_map(|entry| Some(entry.pid?.as_raw_pid())));
    proxies.retain(|proxy| pids.contains(&proxy.pid.cast_signed()));
    if proxies.is_empty() {
        let why = if stopped.is_empty() { why } else { stopped.join("\n") };
        return Err(Failure::Unreachable(why));
    }
    stopped.iter().for_each(|sentence| errln!("{sentence}"));
    let note = "This host runs a proxy, and no node of its cluster. To manage the cluster from here, run `packmaster \
                invite --operator` on a node's host.";
    if !shows_proxies {
        return Err(Failure::Unreachable(note.to_owned()));
    }
    let text = String::from_iter(proxies.iter().map(|proxy| format!("{}\n", proxy.text))) + note;
    let are_ready = proxies.iter().all(|proxy| proxy.is_ready);
    let exit_code = if are_ready { 0 } else { Failure::Unreachable(why).code() };
    Ok(CtlOutput { text, exit_code, ..CtlOutput::empty() })
}

pub(in crate::ctl) fn run(
    client: &Client,
    args: &Args,
    output: OutputFormat,
) -> Result<CtlOutput, Failure> {
    if args.watch {
        return watch_status(client, args.all, output);
    }
    if args.check {
        let limit = client.timeout().min(CHECK_PATIENCE);
        let (status, json) = fetch_settled_status(client, limit, may_be_handing_over)?;
        let (exit_code, text) = render::exit_code_and_line(&status);
        return Ok(CtlOutput { text, json, exit_code });
    }
    let (status, json) = fetch_status(client)?;
    if output == OutputFormat::Json {
        return Ok(CtlOutput { json, ..CtlOutput::empty() });
    }
    // The text is not escaped: it has colour codes, and no control characters from untrusted sources.
    let _ =
        note_output_error(std::io::stdout().write_all(status_text(&status, args.all).as_bytes()));
    Ok(CtlOutput::empty())
}

/// The switch of a pack and a promote pass through states without a master, and with slaves that are not in sync.
fn may_be_handing_over(status: &Status) -> bool {
    let voters = || status.nodes.iter().filter(|node| node.raft_voter);
    status.verdict != Verdict::Healthy
        && !status.do_commits_wait_for_catch_up()
        && voters().filter(|node| node.answering).count() > voters().count() / 2
        && voters().any(|node| node.answering && !node.in_step)
}

/// Asks again while the status `is_settling`, for at most `limit`.
pub(in crate::ctl) fn fetch_settled_status(
    client: &Client,
    limit: Duration,
    is_settling: fn(&Status) -> bool,
) -> Result<(Status, serde_json::Value), Failure> {
    let began = Instant::now();
    loop {
        let (report, json) = fetch_status(client)?;
        if !is_settling(&report) || began.elapsed() >= limit {
            return Ok((report, json));
        }
        std::thread::sleep(POLL_INTERVAL);
    }
}

fn status_text(status: &Status, all: bool) -> String {
    if all { render::render_full_status(status) } else { render::short_status(status) }
}

pub(in crate::ctl) fn fetch_status(
    client: &Client,
) -> Result<(Status, serde_json::Value), Failure> {
    let json = client.status_raw()?;
    let mut status = decode_status(&json)?;
    // Without these options, the advice would reach the cluster of this host, or none.
    let (options, _) = partition_arguments(&["--node", "--nodes", "--config", "--data", "--tls"]);
    let steps = status.steps.iter_mut().filter(|step| !step.command.contains(" --data "));
    for step in steps.filter(|step| step.is_for_asked_cluster()) {
        step.command.extend(options.iter().flat_map(|word| [" ", word]));
    }
    Ok((status, json))
}

/// Repeats the status forever. An unreachable cluster is shown and is no error, since that is when people watch.
fn watch_status(client: &Client, all: bool, output: OutputFormat) -> Result<CtlOutput, Failure> {
    if output == OutputFormat::Table && std::io::stdout().is_terminal() {
        return super::watch::run(client);
    }
    loop {
        let printed = match (fetch_status(client), output) {
            (Ok((_, json)), OutputFormat::Json) => try_print_line(&json.to_string()),
            (Ok((status, _)), OutputFormat::Table) => try_print_line(&status_text(&status, all)),
            (Err(failure), _) => {
                writeln!(EscapingWriter(std::io::stderr()), "packmaster ctl: {failure}")
            }
        };
        if printed.is_err() {
            return Ok(CtlOutput::empty());
        }
        std::thread::sleep(WATCH_INTERVAL);
    }
}

#[cfg(test)]
mod tests {
    use packmaster_core::admin::status_reply;
    use packmaster_core::admin::view::ClusterView;

    use super::*;
    use crate::client::fake_node::FakeNode;

    fn client() -> (FakeNode, Client) {
        let node =
            FakeNode::start(|request| Some(status_reply(request.id, &ClusterView::default())));
        let client = Client::new(vec![node.address.clone()], crate::TEST_WAIT_LIMIT);
        (node, client)
    }

    #[test]
    fn check_exits_with_2_if_unavailable() {
        let (_node, client) = client();
        let args = Args { watch: false, check: true, all: false };
        let answer = run(&client, &args, OutputFormat::Table).unwrap();
        assert_eq!(answer.exit_code, 2);
        assert!(answer.text.starts_with("Unavailable"), "{}", answer.text);
    }

    #[test]
    fn without_check_the_exit_status_is_0_whatever_the_verdict() {
        let (_node, client) = client();
        let args = Args { watch: false, check: false, all: false };
        let answer = run(&client, &args, OutputFormat::Json).unwrap();
        assert_eq!((answer.exit_code, answer.json["verdict"].as_str()), (0, Some("unavailable")));
    }
}
