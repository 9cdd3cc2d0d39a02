//! `ctl log`: shows the newest lines of the nodes' logs, and raises their log level for a while.
//!
//! Each node is asked directly, and answers even if its core hangs.

use std::io::Write;
use std::time::Duration;

use clap::builder::PossibleValuesParser;
use packmaster_proto::admin::admin_request::Verb;
use packmaster_proto::admin::{Metrics, ReadLog, SetLogLevel};
use packmaster_server::config::OutputFormat;
use packmaster_server::errln;
use packmaster_server::telemetry::log::{Excerpt, Line, rooms};
use packmaster_server::terminal::EscapingWriter;

use super::record::client_for_member;
use crate::client::{Client, Failure};
use crate::ctl::{CtlOutput, POLL_INTERVAL};

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Each node keeps the last few thousand log lines in memory. With --json, each line is one object.
Exit status 1: a node could not be asked; the lines of the others are shown.
Examples: packmaster ctl log --room decisions
          packmaster ctl log n2 --room commits --level debug --for 1m --follow
          packmaster ctl log --level info      # turns detailed logging off")]
pub struct Args {
    /// Name of the only node to ask [default: every node]
    #[arg(value_name = "NODE")]
    target: Option<String>,
    /// Show only this component of the program
    #[arg(long, value_parser = PossibleValuesParser::new(rooms::component_names()))]
    room: Option<String>,
    /// Make the nodes log at this level (never less than configured), and hide less important lines
    #[arg(long, value_parser = rooms::LEVELS)]
    level: Option<String>,
    /// How long the level lasts
    #[arg(long = "for", value_name = "TIME", default_value = "10m", requires = "level",
        value_parser = packmaster_core::parse::duration)]
    lasts: Duration,
    /// Show only the lines of one commit or election, given by the `trace` in one of its lines
    #[arg(long, value_name = "ID")]
    trace: Option<String>,
    /// How many earlier lines to show
    #[arg(long, short = 'n', value_name = "N", default_value_t = 50)]
    lines: u32,
    /// Show new lines until Ctrl-C
    #[arg(long, short)]
    follow: bool,
}

impl Client {
    /// The newest lines of the node that answers, oldest first. `Client::only` chooses a node.
    pub fn log_tail(&self, lines: u32) -> Result<Vec<Line>, Failure> {
        let wanted = ReadLog { lines, ..ReadLog::default() };
        Ok(self.read::<Excerpt>(Verb::ReadLog(wanted))?.lines)
    }

    /// The page /metrics of the node that answers.
    pub fn metrics_text(&self) -> Result<String, Failure> {
        let reply = self.look(Verb::Metrics(Metrics {}))?;
        Ok(String::from_utf8_lossy(&reply.data).into_owned())
    }
}

/// Reads one node's log, and sets its log level.
struct NodeLogReader {
    node_name: String,
    client: Client,
    next_request: ReadLog,
    /// The log level to set. `None` once the node has accepted it.
    level_to_set: Option<SetLogLevel>,
}

pub(in crate::ctl) fn run(
    client: &Client,
    args: &Args,
    output: OutputFormat,
) -> Result<CtlOutput, Failure> {
    let mut sources = create_log_readers(client, args)?;
    let results: Vec<_> = std::thread::scope(|scope| {
        let threads =
            Vec::from_iter(sources.iter_mut().map(|source| scope.spawn(|| source.read())));
        threads.into_iter().map(|thread| thread.join().expect("reading does not panic")).collect()
    });
    let mut lines = Vec::new();
    let mut notes = Vec::new();
    let answered = Vec::from_iter(results.iter().map(Result::is_ok));
    for (source, result) in sources.iter().zip(results) {
        match result {
            Ok(excerpt) => {
                notes.extend(describe_log_overrides(&source.node_name, &excerpt.raised));
                lines.extend(excerpt.lines);
            }
            Err(failure) if !answered.contains(&true) => return Err(failure),
            Err(failure) => notes.push(source.missing_lines_message(&failure)),
        }
    }
    lines.sort_by(|a, b| a.ts.cmp(&b.ts));
    let is_read = print(&lines[lines.len().saturating_sub(args.lines as usize)..], output);
    notes.iter().for_each(|note| errln!("{note}"));
    let exit_code = u8::from(answered.contains(&false));
    if args.follow && is_read {
        // A thread for each, so that a node that hangs does not delay the lines of the others.
        let (ends, ended) = std::sync::mpsc::channel();
        for (source, answers) in sources.into_iter().zip(answered) {
            let ends = ends.clone();
            std::thread::spawn(move || {
                source.print_new_lines_forever(answers, output);
                ends.send(())
            });
        }
        let _ = ended.recv();
    }
    Ok(CtlOutput { exit_code, ..CtlOutput::empty() })
}

fn create_log_readers(client: &Client, args: &Args) -> Result<Vec<NodeLogReader>, Failure> {
    let source = |name: &str, client: Client| {
        let [room, level, trace] =
            [&args.room, &args.level, &args.trace].map(|option| option.clone().unwrap_or_default());
        let for_seconds = args.lasts.as_secs().try_into().unwrap_or(u32::MAX);
        let set_level = |level| SetLogLevel { room: room.clone(), level, for_seconds };
        let level_to_set = args.level.clone().map(set_level);
        let next_request = ReadLog { lines: args.lines, room, level, trace, ..ReadLog::default() };
        NodeLogReader { node_name: name.to_owned(), client, level_to_set, next_request }
    };
    let status = match client.status() {
        Ok(status) => status,
        // Only the status, which has the nodes' names, needs a working core. The logs can be read without it.
        Err(_) if args.target.is_none() => {
            let addresses = client.nodes().iter();
            return Ok(addresses.map(|address| source(address, client.only(address))).collect());
        }
        Err(failure) => return Err(failure),
    };
    let rows = match &args.target {
        None => status.nodes.iter().collect(),
        Some(name) => crate::ctl::operate::verify::select_target_nodes(&status, Some(name))?,
    };
    // The given address may be the socket on this host, which needs no certificate.
    let readers = rows.iter().map(|row| source(&row.name, client_for_member(client, &status, row)));
    Ok(readers.collect())
}

impl NodeLogReader {
    fn read(&mut self) -> Result<Excerpt, Failure> {
        if let Some(level) = &self.level_to_set {
            self.client.change(Verb::SetLogLevel(level.clone()))?;
            self.level_to_set = None;
        }
        let excerpt: Excerpt = self.client.read(Verb::ReadLog(self.next_request.clone()))?;
        self.next_request.process = excerpt.process;
        self.next_request.next = excerpt.next;
        self.next_request.lines = u32::MAX;
        Ok(excerpt)
    }

    /// Prints the node's new lines until standard output is closed.
    fn print_new_lines_forever(mut self, mut answered: bool, output: OutputFormat) {
        loop {
            std::thread::sleep(2 * POLL_INTERVAL);
            let result = self.read();
            match &result {
                Ok(excerpt) if !print(&excerpt.lines, output) => return,
                Ok(Excerpt { missed: missed @ 1.., .. }) => {
                    errln!(
                        "{}: up to {missed} lines came too fast to be shown; they are in the log on its host",
                        self.node_name
                    );
                }
                Err(failure) if answered => errln!("{}", self.missing_lines_message(failure)),
                _ => {}
            }
            answered = result.is_ok();
        }
    }

    fn missing_lines_message(&self, failure: &Failure) -> String {
        format!("the lines of {} are missing; read the log on its host: {failure}", self.node_name)
    }
}

fn describe_log_overrides(node: &str, rooms: &[rooms::RaisedLevel]) -> Vec<String> {
    let alike = rooms.chunk_by(|a, b| (&a.level, a.seconds_left) == (&b.level, b.seconds_left));
    let notes = alike.map(|rooms| {
        let left = humantime::format_duration(Duration::from_secs(rooms[0].seconds_left));
        let names = Vec::from_iter(rooms.iter().map(|level| level.room.as_str())).join(", ");
        format!("{node} logs at level {} for another {left}: {names}", rooms[0].level)
    });
    notes.collect()
}

/// Prints the lines. Returns false if a write to standard output fails, for example because the pipe is closed.
fn print(lines: &[Line], output: OutputFormat) -> bool {
    let mut out = EscapingWriter(std::io::stdout().lock());
    lines.iter().all(|line| match output {
        OutputFormat::Table => writeln!(out, "{line}").is_ok(),
        OutputFormat::Json => writeln!(out, "{}", line.json()).is_ok(),
    })
}
