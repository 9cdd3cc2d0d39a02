//! `packmaster playground`: a whole cluster on one machine, to try things out and for tests.
//!
//! The nodes are real processes of this program with their own configuration files, sockets and disks. The playground
//! starts them, restarts them when they die, and stops them. It holds the writing end of their standard input: when the
//! playground ends for any reason, they read the end of file and stop as well.

mod chaos;
mod home;
pub(super) mod nodes;
mod relay;
mod stop;
mod words;
mod writers;

use std::io::IsTerminal;
use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::Arc;
use std::sync::mpsc::{self, Receiver};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow, bail, ensure};
use chaos::ChaosThreadMessage;
pub(super) use home::PlaygroundDirectory;
use indicatif::{ProgressBar, ProgressDrawTarget};
use nodes::{Node, PlaygroundPlan};
use packmaster_core::admin::model::{Status, Verdict};
use packmaster_server::errln;
use packmaster_server::security::AdminCertSymlinks;
use relay::Relays;
pub(super) use stop::StopSignalCount;

use crate::client::Client;
use crate::tools::{bar_style, exit_code_of, print};

const PROCESS_CHECK_INTERVAL: Duration = Duration::from_millis(50);
const STATUS_POLL_INTERVAL: Duration = Duration::from_millis(200);
/// Time limit for one status request, including all nodes that are tried.
const STATUS_TIMEOUT: Duration = Duration::from_secs(5);
/// While the cluster is not open, a message repeats at this interval.
const WAITING_MESSAGE_INTERVAL: Duration = Duration::from_secs(5);
/// How long the welcome waits for a healthy cluster, once the cluster takes commits.
const WAIT_FOR_ALL_NODES_MAX: Duration = Duration::from_secs(10);
/// Nodes that have not stopped after this time are killed.
const NODE_STOP_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Node i (n1 is 0) has its Durus port at base+i, its peer port at base+1000+i and its HTTP port at base+2000+i.
Ctrl-C stops all nodes; pressed again, it kills them.
Examples: packmaster playground
          packmaster playground --data ./play --import site.durus
          packmaster playground --chaos --seed 7 --rounds 20
          packmaster playground --json --restart-after never   # for scripts")]
pub struct Args {
    /// Number of nodes; 3 survive the loss of one, 5 the loss of two
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u16).range(1..=i64::from(nodes::NODES_MAX)))]
    nodes: u16,
    /// Keep the data in this directory and continue with it the next time; otherwise it is temporary
    #[arg(long, value_name = "DIR")]
    data: Option<PathBuf>,
    /// Durus port of the first node
    #[arg(long, default_value_t = 2972, value_parser = clap::value_parser!(u16).range(1024..=63500))]
    port_base: u16,
    /// Start with a copy of this Durus file
    #[arg(long, value_name = "FILE.durus")]
    import: Option<PathBuf>,
    /// Protect the peer ports with TLS. `packmaster ctl` on this machine finds the certificate by itself
    #[arg(long)]
    tls: bool,
    /// Time after which a dead node is restarted, or `never`
    #[arg(long, default_value = "5s", value_name = "5s|never", value_parser = parse_restart_delay)]
    restart_after: RestartAfter,
    /// Kill, freeze, cut off and pack at random while clients commit, and check that no commit is lost; if one is,
    /// the exit status is 1
    #[arg(long, conflicts_with = "import")]
    chaos: bool,
    /// Repeat the faults of an earlier --chaos [default: a random seed]
    #[arg(long, requires = "chaos")]
    seed: Option<u64>,
    /// Exit after this many faults [default: at Ctrl-C]
    #[arg(long, requires = "chaos", value_parser = clap::value_parser!(u32).range(1..))]
    rounds: Option<u32>,
    /// json: one line on standard output as soon as the cluster takes commits; with --chaos, one more for each round
    #[arg(long, value_enum, default_value_t = PlaygroundOutputFormat::Human)]
    output: PlaygroundOutputFormat,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub(super) enum PlaygroundOutputFormat {
    Human,
    Json,
}

/// The delay before a dead node is restarted. `None` means never.
#[derive(Clone, Copy, Debug, PartialEq)]
struct RestartAfter(Option<Duration>);

fn parse_restart_delay(text: &str) -> Result<RestartAfter> {
    if text == "never" {
        return Ok(RestartAfter(None));
    }
    let time = packmaster_core::parse::duration(text);
    time.map(|time| RestartAfter(Some(time))).map_err(|why| anyhow!("{why}; or use `never`"))
}

/// Runs until a signal arrives. Exit status: 0 stopped as requested, 1 could not start, or `--chaos` has found a fault.
pub fn run(args: Args) -> ExitCode {
    exit_code_of("playground", run_playground_cluster(&args))
}

fn run_playground_cluster(args: &Args) -> Result<()> {
    let restarts = args.restart_after.0.is_some();
    ensure!(restarts || !args.chaos, "--chaos kills nodes, so give --restart-after a time");
    let stop = StopSignalCount::install_signal_handlers()?;
    let mut home = if args.chaos {
        PlaygroundDirectory::empty_or_temporary("chaos", args.data.as_deref())?
    } else {
        PlaygroundDirectory::given_or_temporary("playground", args.data.as_deref())?
    };
    let mut plan =
        PlaygroundPlan::new(args.nodes, args.port_base, home.path(), args.import.as_deref())?;
    plan.ensure_ports_are_free()?;
    let certificate = args.tls.then(|| plan.issue_certificates(home.path())).transpose()?;
    let peers: Vec<&str> = plan.nodes.iter().map(|node| node.peer.as_str()).collect();
    let published = AdminCertSymlinks::new(&peers, certificate.as_deref());
    let _published = published.context("cannot store the certificate where ctl looks for it")?;
    let network_relays =
        args.chaos.then(|| Relays::start(&plan.nodes).map(Arc::new)).transpose()?;
    plan.uses_network_relays = args.chaos;
    plan.nodes.iter_mut().for_each(|node| node.restarts_after_exit = restarts);
    plan.write_configurations()?;
    let mut nodes = Vec::new();
    let mut play = Supervisor {
        args,
        cluster_plan: &plan,
        stop_signals: &stop,
        status_line: StatusLine::new(args.output == PlaygroundOutputFormat::Human),
        available_since: None,
        has_started_serving: false,
        last_waiting_message_time: Instant::now(),
        network_relays,
        chaos_messages: None,
    };
    // Each started node is in `nodes`, and so is stopped, even if a later one cannot be started.
    let started =
        plan.nodes.iter().try_for_each(|node| Node::start(node).map(|node| nodes.push(node)));
    let result = started.and_then(|()| play.supervise_until_stopped(&mut nodes));
    nodes::stop_all_nodes(&mut nodes, NODE_STOP_TIMEOUT, || stop.count() > 1);
    if result.is_err() && play.chaos_messages.is_some() {
        errln!("The logs and data of the nodes are kept in {}", home.keep_after_exit().display());
    }
    result
}

/// Requests the status in a separate thread, since a suspended node may delay the answer.
fn spawn_status_poller(mut peers: Vec<String>, stop: StopSignalCount) -> Receiver<Option<Status>> {
    let (sender, statuses) = mpsc::channel();
    std::thread::spawn(move || {
        while !stop.is_stop_requested() {
            let began = Instant::now();
            let status = Client::new(peers.clone(), STATUS_TIMEOUT).status().ok();
            if began.elapsed() > STATUS_POLL_INTERVAL {
                // The first node answers slowly, so the next request begins with another one.
                peers.rotate_left(1);
            }
            if sender.send(status).is_err() {
                return;
            }
            std::thread::sleep(STATUS_POLL_INTERVAL);
        }
    });
    statuses
}

/// Watches the nodes after their start.
struct Supervisor<'a> {
    args: &'a Args,
    cluster_plan: &'a PlaygroundPlan,
    stop_signals: &'a StopSignalCount,
    status_line: StatusLine,
    available_since: Option<Instant>,
    has_started_serving: bool,
    last_waiting_message_time: Instant,
    /// The relays for `--chaos`. The nodes need them until they have stopped.
    network_relays: Option<Arc<Relays>>,
    /// The events of `--chaos`, once the cluster has opened.
    chaos_messages: Option<Receiver<ChaosThreadMessage>>,
}

impl Supervisor<'_> {
    /// Runs until asked to stop. Returns an error if the cluster never opened.
    fn supervise_until_stopped(&mut self, nodes: &mut [Node]) -> Result<()> {
        let peers = self.cluster_plan.nodes.iter().map(|node| node.peer.clone()).collect();
        let statuses = spawn_status_poller(peers, self.stop_signals.clone());
        // After a signal, the chaos thread counts the commits once more, and then ends by itself.
        while !self.stop_signals.is_stop_requested() || self.chaos_messages.is_some() {
            for node in nodes.iter_mut() {
                self.restart_if_dead(node)?;
            }
            while let Ok(status) = statuses.try_recv() {
                self.on_status(status, nodes)?;
            }
            if let Some(ended) = self.handle_chaos_messages(nodes) {
                self.status_line.show_stopping();
                return ended;
            }
            self.report_if_start_is_slow();
            std::thread::sleep(PROCESS_CHECK_INTERVAL);
        }
        self.status_line.show_stopping();
        Ok(())
    }

    /// Handles the events of the chaos thread. Returns its result when it has ended.
    fn handle_chaos_messages(&self, nodes: &mut [Node]) -> Option<Result<()>> {
        for event in self.chaos_messages.as_ref()?.try_iter() {
            match event {
                ChaosThreadMessage::Signal(node, signal) => nodes[node].send_signal(signal),
                ChaosThreadMessage::Line(line) => self.status_line.bar.suspend(|| print(&line)),
                ChaosThreadMessage::Ended(result) => return Some(result),
            }
        }
        (self.stop_signals.count() > 1)
            .then(|| Err(anyhow!("stopped before the last count of the commits")))
    }

    fn start_chaos(&mut self) -> Result<()> {
        let Some(relays) = self.network_relays.clone() else { return Ok(()) };
        let options = chaos::Options {
            seed: self.args.seed.unwrap_or_else(|| fastrand::u64(..1_000_000)),
            round_limit: self.args.rounds.map(|rounds| rounds as usize),
            restart_after: self.args.restart_after.0.unwrap_or_default(),
            output_format: self.args.output,
        };
        let nodes = &self.cluster_plan.nodes;
        let stop = self.stop_signals.clone();
        self.chaos_messages = Some(chaos::start_chaos_thread(options, nodes, relays, stop)?);
        Ok(())
    }

    /// Restarts a dead node after the configured time. If a node dies before the cluster has opened, the playground
    /// ends.
    fn restart_if_dead(&mut self, node: &mut Node) -> Result<()> {
        if let Some(how) = node.poll_new_exit()? {
            let name = &node.plan.name;
            if !self.has_started_serving && !node.is_removed_from_cluster {
                let log = node.plan.log_path.display();
                let last = node.log_tail();
                bail!("{name} died during the start ({how}). The end of its log {log}:\n{last}");
            }
            if node.is_removed_from_cluster {
                let event = format!("{name} was removed from the cluster, and has exited");
                self.status_line.print_event(&event);
                return Ok(());
            }
            let then = match self.args.restart_after.0 {
                Some(time) => format!("restarting in {}", humantime::format_duration(time)),
                None => "not restarted".to_owned(),
            };
            // The chaos thread reports its own kills.
            if !node.killed_on_purpose {
                self.status_line.print_event(&format!("{name} died ({how}); {then}"));
            }
        }
        let is_awaited = self.chaos_messages.is_some() && self.stop_signals.is_stop_requested();
        let after = if is_awaited { Some(Duration::ZERO) } else { self.args.restart_after.0 };
        let is_due = after.is_some_and(|after| node.time_since_exit() >= Some(after));
        if is_due && !node.is_removed_from_cluster && !node.is_data_directory_locked() {
            let is_news = !node.killed_on_purpose;
            node.restart()?;
            if is_news {
                let name = &node.plan.name;
                self.status_line.print_event(&format!("{name} restarted, pid {}", node.pid()));
            }
        }
        Ok(())
    }

    fn on_status(&mut self, status: Option<Status>, nodes: &[Node]) -> Result<()> {
        let Some(status) = status else {
            if self.has_started_serving {
                self.status_line.update_line("no node answers", "no node answers");
            }
            return Ok(());
        };
        if !self.has_started_serving && self.is_ready(&status) {
            self.has_started_serving = true;
            // The chaos clients create the root, so they must start before all other clients.
            self.start_chaos()?;
            let text = match self.args.output {
                PlaygroundOutputFormat::Json => words::cluster_ready_json(nodes),
                PlaygroundOutputFormat::Human if self.args.chaos => {
                    words::chaos_welcome_message(nodes, &status)
                }
                PlaygroundOutputFormat::Human => {
                    words::welcome_message(nodes, &status, self.args.data.is_some(), self.args.tls)
                }
            };
            print(&text);
        }
        // In a log, a line for each change would bury the rounds of the chaos.
        if self.has_started_serving && !(self.args.chaos && self.status_line.bar.is_hidden()) {
            self.status_line.show_status(&status);
        }
        Ok(())
    }

    /// The commands that the welcome suggests need all nodes in sync. A cluster from `--data` may never get there.
    fn is_ready(&mut self, status: &Status) -> bool {
        if status.verdict == Verdict::Unavailable {
            return false;
        }
        let available_since = self.available_since.get_or_insert_with(Instant::now);
        status.verdict == Verdict::Healthy
            || self.args.output == PlaygroundOutputFormat::Json
            || available_since.elapsed() >= WAIT_FOR_ALL_NODES_MAX
    }

    fn report_if_start_is_slow(&mut self) {
        let is_due = self.last_waiting_message_time.elapsed() > WAITING_MESSAGE_INTERVAL;
        if !self.has_started_serving && is_due {
            self.last_waiting_message_time = Instant::now();
            let log = self.cluster_plan.nodes[0].log_path.display();
            let event = format!("still waiting for the cluster to start serving; see {log}");
            self.status_line.print_event(&event);
        }
    }
}

/// Standard error: on a terminal one line that is refreshed in place, otherwise a line for each change.
struct StatusLine {
    bar: ProgressBar,
    /// Identifies the last line that was written outside a terminal.
    last_change_key: String,
}

impl StatusLine {
    fn new(human: bool) -> StatusLine {
        let is_shown = human && std::io::stderr().is_terminal();
        let target =
            if is_shown { ProgressDrawTarget::stderr() } else { ProgressDrawTarget::hidden() };
        let bar = ProgressBar::with_draw_target(None, target).with_style(bar_style("{wide_msg}"));
        StatusLine { bar, last_change_key: String::new() }
    }

    fn show_status(&mut self, status: &Status) {
        let line = packmaster_core::admin::render::one_line_status(status);
        self.update_line(&line, &words::status_change_key(status));
    }

    /// Outside a terminal, another line is written only if `gist` has changed.
    fn update_line(&mut self, line: &str, gist: &str) {
        if !self.bar.is_hidden() {
            self.bar.set_message(line.to_owned());
            self.bar.tick();
        } else if self.last_change_key != gist {
            self.last_change_key = gist.to_owned();
            errln!("{line}");
        }
    }

    fn print_event(&self, text: &str) {
        self.bar.suspend(|| errln!("{text}"));
    }

    fn show_stopping(&self) {
        self.bar.finish_and_clear();
        errln!("stopping ...");
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Debug, Parser)]
    struct Cli {
        #[command(flatten)]
        playground: Args,
    }

    fn parse(line: &str) -> Result<Args, clap::Error> {
        let words = std::iter::once("playground").chain(line.split_whitespace());
        Cli::try_parse_from(words).map(|cli| cli.playground)
    }

    #[test]
    fn the_defaults_are_those_of_the_interface() {
        let args = parse("").unwrap();
        assert_eq!(
            (args.nodes, args.port_base, args.output),
            (3, 2972, PlaygroundOutputFormat::Human)
        );
        assert_eq!(args.restart_after, RestartAfter(Some(Duration::from_secs(5))));
        assert!(args.data.is_none() && args.import.is_none());
        let args = parse("--restart-after never --output json --nodes 5").unwrap();
        assert_eq!((args.nodes, args.restart_after), (5, RestartAfter(None)));
    }

    #[test]
    fn invalid_arguments_are_usage_errors() {
        for line in [
            "--nodes 0",
            "--nodes 8",
            "--restart-after soon",
            "--port-base 80",
            "--fast",
            "--seed 1",
        ] {
            assert_eq!(parse(line).unwrap_err().exit_code(), 2, "{line}");
        }
    }
}
