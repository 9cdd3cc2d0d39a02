//! `packmaster replay`: runs a flight recording through the core again, and prints what happened.

use std::fmt::{self, Write as _};
use std::io::Write;
use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::mpsc::{Sender, channel};

use anyhow::Context;
use packmaster_core::admin::render::shell::printable;
use packmaster_core::admin::rfc3339;
use packmaster_core::recorder::{Outcome, Recording, Replayed, StepDescription};
use packmaster_server::system::print_error_and_fail;
use packmaster_server::terminal::buffered_stdout;
use slog::{Drain, KV, Level, Logger, OwnedKVList, Record, o};

#[derive(Debug, clap::Args)]
#[command(after_help = "\
It needs no cluster and no data file. Use the binary that made the recording, or one with a fix that leaves the \
core's types as they are.
The output has lengths and checksums in place of the data of objects.
Exit status: 0 every step did the same again, or a recorded panic is gone; 1 a step differs or panics, or the file \
cannot be read.
Example: packmaster ctl record n2 && packmaster replay n2.rec")]
pub struct Args {
    /// A file from `packmaster ctl record`, or from the directory `recordings` of a node
    recording: PathBuf,
    /// Also show ordinary steps: heartbeats, loads and commits
    #[arg(long)]
    all: bool,
}

pub fn run(args: &Args) -> ExitCode {
    let path = &args.recording;
    let file = std::fs::read(path).with_context(|| format!("read {}", path.display()));
    match file.and_then(|file| replay_and_write_trace(file, args.all, &mut buffered_stdout())) {
        Ok(Outcome::Same | Outcome::Survived) => ExitCode::SUCCESS,
        Ok(_) => ExitCode::FAILURE,
        Err(error) => print_error_and_fail("packmaster replay", format!("{error:#}")),
    }
}

/// Writes the trace of a recording. It is no error if the reader has gone (`| head`).
pub fn replay_and_write_trace(
    file: Vec<u8>,
    all: bool,
    to: &mut dyn Write,
) -> anyhow::Result<Outcome> {
    let recording = Recording::parse(file.into())?;
    let mut line = |text: String| _ = writeln!(to, "{}", printable(&text));
    let head = &recording.head;
    let origin = format!("{}, packmaster {}", head.node, head.version);
    line(format!("Recording of {origin}, saved on {}", head.reason));
    let (lines, logged) = channel();
    let mut times = None;
    let mut previous = String::new();
    let level = if all { Level::Debug } else { Level::Info };
    let log = Logger::root(LogLineDrain(lines).filter_level(level).ignore_res(), o!());
    let time = |wall_us| rfc3339(wall_us).unwrap_or_default();
    let Replayed { first, last, steps, outcome } = recording.replay(&log, &mut |step| {
        let StepDescription { number, now, gap, input, actions, is_routine } = step;
        times.get_or_insert((now.wall_us, 0)).1 = now.wall_us;
        if gap > 0 {
            line(format!("({gap} steps were not recorded)"));
        }
        let logged: Vec<String> = logged.try_iter().collect();
        // Repeated inputs without actions are hidden, such as failed attempts to connect to a node that is down.
        let is_news = !is_routine && (input != previous || !actions.is_empty());
        if all || is_news || !logged.is_empty() {
            previous.clone_from(&input);
            line(format!("{:<24} step {number}: {input}", time(now.wall_us)));
            logged.into_iter().for_each(|message| line(format!("    {message}")));
            actions.into_iter().for_each(|action| line(format!("    -> {action}")));
        }
    })?;
    let (from, to) = times.context(
        "the recording has no steps: raise limits.recording_bytes_max in the node's configuration",
    )?;
    let period = format!("from {} to {}", time(from), time(to));
    line(format!("Replayed {steps} steps, {first} to {last}, {period}."));
    line(match &outcome {
        Outcome::Same => "All actions are the same as recorded.".into(),
        Outcome::Panicked(why) => format!("Step {last} panics: {why}"),
        Outcome::Survived => {
            format!("Step {last} panicked when it was recorded. With this build it does not.")
        }
        Outcome::Diverged => format!(
            "Step {last} differs from the recorded one. If this binary made the recording, please report that."
        ),
    });
    Ok(outcome)
}

/// Collects the core's log, one line for each record.
struct LogLineDrain(Sender<String>);

/// Appends the key-value pairs of a log record to its line of text.
struct LogLineSerializer(String);

impl Drain for LogLineDrain {
    type Ok = ();
    type Err = slog::Error;

    fn log(&self, record: &Record<'_>, _: &OwnedKVList) -> slog::Result {
        let mut line = LogLineSerializer(format!("{} {}", record.level().as_str(), record.msg()));
        record.kv().serialize(record, &mut line)?;
        self.0.send(line.0).map_err(|_| slog::Error::Other)
    }
}

impl slog::Serializer for LogLineSerializer {
    fn emit_arguments(&mut self, key: slog::Key, value: &fmt::Arguments<'_>) -> slog::Result {
        Ok(write!(self.0, ", {key}: {value}")?)
    }
}
