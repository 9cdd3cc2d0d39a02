//! The log.
//!
//! Records are filtered before they are queued: by the level of their component (`rooms`), and by a rate limit for each
//! kind (`rate`). A separate thread writes them, and keeps the newest ones for `ctl log` (`tail`). If the queue is
//! full, the caller waits. Libraries log through the crate `log`, which slog's global scope forwards to this logger.

mod line;
mod rate;
pub mod rooms;
mod seldom;
mod tail;

use std::fs::{File, Metadata, OpenOptions};
use std::io::{self, IsTerminal, Write};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant, SystemTime};

pub use line::Line;
use packmaster_core::admin::{data_reply, done_reply, refusal};
use packmaster_proto::admin::{AdminReply, ReadLog, SetLogLevel};
use rate::LogRateLimiter;
use rooms::{Levels, level_name, parse_component, parse_level};
pub(crate) use seldom::LogThrottle;
use slog::{Drain, Level, Logger, Never, OwnedKVList, Record};
pub use tail::Excerpt;
use tail::Tail;

use super::lock;
use crate::bound_fs;
use crate::config::{Log, LogFormat};
use crate::terminal::escaped;

const QUEUED_RECORDS_MAX: usize = 8192;

#[derive(Debug, thiserror::Error)]
pub enum TelemetryError {
    #[error("cannot open the log file {}: {source}", path.display())]
    File { path: PathBuf, source: io::Error },
    #[error("another logger is already set up")]
    Twice,
    #[error("log.otlp_endpoint: {0}. For https, install the system's root certificates")]
    Otlp(reqwest::Error),
}

/// The log. Dropping it writes all queued records.
pub struct Logging {
    pub log: Logger,
    pub control: Arc<SharedLogState>,
    _flush_guard: slog_async::AsyncGuard,
}

/// The part of the log's state that can be read and changed while the node runs.
pub struct SharedLogState {
    node: String,
    levels: Levels,
    rate_limiter: Mutex<LogRateLimiter>,
    tail: Mutex<Tail>,
}

impl SharedLogState {
    pub fn new(node: &str, level: Level) -> Arc<SharedLogState> {
        let levels = Levels::new(level);
        let tail = Mutex::new(Tail::new(super::wall_us()));
        let rate_limiter = Mutex::default();
        Arc::new(SharedLogState { node: node.to_owned(), levels, rate_limiter, tail })
    }

    /// Whether any component may log at debug level. Takes no lock.
    pub(super) fn is_debug_enabled(&self) -> bool {
        self.levels.is_enabled_anywhere(Level::Debug)
    }

    pub(super) fn suppressed_line_count(&self) -> u64 {
        lock(&self.rate_limiter).suppressed_line_count
    }

    pub(super) fn answer_read_log(&self, id: u64, wanted: &ReadLog) -> AdminReply {
        let excerpt = lock(&self.tail).read_excerpt(wanted);
        let raised = self.levels.active_raised_levels(Instant::now());
        data_reply(id, &Excerpt { raised, ..excerpt })
    }

    pub(super) fn answer_set_log_level(&self, id: u64, wanted: &SetLogLevel) -> AdminReply {
        let room = Some(wanted.room.as_str()).filter(|room| !room.is_empty());
        match (room.map(parse_component).transpose(), parse_level(&wanted.level)) {
            (Ok(room), Ok(level)) => {
                let time = Duration::from_secs(wanted.for_seconds.into());
                self.levels.raise_level_until(room, level, Instant::now() + time);
                done_reply(id, level_name(level).to_owned(), Vec::new())
            }
            (Err(why), _) | (_, Err(why)) => refusal(id, why.to_string()),
        }
    }
}

/// A log file, which follows its path after logrotate or a person has renamed or removed it. One thread writes it, one
/// record at a time.
struct LogFile {
    path: PathBuf,
    file: File,
    has_reopening_failed: bool,
}

fn open_file(path: &Path) -> io::Result<File> {
    OpenOptions::new().append(true).create(true).mode(0o600).open(bound_fs::path_for_change(path)?)
}

impl Write for LogFile {
    fn write(&mut self, record: &[u8]) -> io::Result<usize> {
        let identity = |file: Metadata| (file.dev(), file.ino());
        let at_path = bound_fs::path_for_use(&self.path).and_then(|path| path.metadata());
        if at_path.map(identity).ok() != Some(identity(self.file.metadata()?)) {
            let reopened = open_file(&self.path).map(|file| self.file = file);
            let had_failed = std::mem::replace(&mut self.has_reopening_failed, reopened.is_err());
            // Continues with the old file.
            if let (Err(error), false) = (reopened, had_failed) {
                let path = self.path.display();
                writeln!(self.file, "cannot open the log file {path} again: {error}")?;
            }
        }
        self.file.write(record)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.file.flush()
    }
}

/// Opens the log and connects the libraries' records to it. Must be called only once in a process.
pub fn start(config: &Log, node: &str) -> Result<Logging, TelemetryError> {
    start_with_console(config, node, false)
}

/// Like [`start`]. `has_console`: the process was started by `serve` or `join`, and reports its progress in plain
/// lines. A terminal then gets only warnings and errors from the log, unless the configuration asks for something else.
pub(crate) fn start_with_console(
    config: &Log,
    node: &str,
    has_console: bool,
) -> Result<Logging, TelemetryError> {
    let is_default =
        config.file.is_none() && config.format == LogFormat::Text && config.level == Level::Info;
    let is_brief = has_console && is_default && io::stderr().is_terminal();
    let control = SharedLogState::new(node, config.level);
    let (log, writer) = build_logger(config, is_brief, &control)?;
    // After a reset, a library that logs while the process ends would panic.
    slog_scope::set_global_logger(log.new(slog::o!("from" => "library"))).cancel_reset();
    slog_stdlog::init().map_err(|_| TelemetryError::Twice)?;
    Ok(Logging { log, control, _flush_guard: writer })
}

fn build_logger(
    config: &Log,
    is_brief: bool,
    control: &Arc<SharedLogState>,
) -> Result<(Logger, slog_async::AsyncGuard), TelemetryError> {
    let plain = config.file.is_some();
    let out: Box<dyn Write + Send> = match &config.file {
        None => Box::new(std::io::stderr()),
        Some(path) => {
            let failed = |source| TelemetryError::File { path: path.clone(), source };
            let file = open_file(path).map_err(failed)?;
            Box::new(LogFile { path: path.clone(), file, has_reopening_failed: false })
        }
    };
    let format = match (config.format, plain) {
        _ if is_brief => Format::Brief,
        (LogFormat::Json, _) => Format::Json(Mutex::new(out)),
        (LogFormat::Text, true) => text_format(slog_term::PlainSyncDecorator::new(out)),
        (LogFormat::Text, false) => text_format(slog_term::TermDecorator::new().stderr().build()),
    };
    let (queue, guard) = slog_async::Async::new(Writer { format, log_state: control.clone() })
        .chan_size(QUEUED_RECORDS_MAX)
        .overflow_strategy(slog_async::OverflowStrategy::Block)
        .thread_name("log".into())
        .build_with_guard();
    let filter = Filter { queue: queue.ignore_res(), log_state: control.clone() };
    Ok((Logger::root(filter, slog::o!()), guard))
}

/// The format of the log, with its destination.
enum Format {
    /// Only warnings and errors, on standard error. `ctl log` has the rest.
    Brief,
    Text(Box<dyn Drain<Ok = (), Err = io::Error> + Send>),
    Json(Mutex<Box<dyn Write + Send>>),
}

fn text_format(decorator: impl slog_term::Decorator + Send + 'static) -> Format {
    let time =
        |to: &mut dyn Write| write!(to, "{}", humantime::format_rfc3339_millis(SystemTime::now()));
    let format = slog_term::FullFormat::new(decorator).use_custom_timestamp(time);
    Format::Text(Box::new(format.use_original_order().build()))
}

/// Applies levels and rate limits, on the thread that creates the record.
struct Filter {
    queue: slog::IgnoreResult<slog_async::Async>,
    log_state: Arc<SharedLogState>,
}

impl Drain for Filter {
    type Ok = ();
    type Err = Never;

    fn log(&self, record: &Record<'_>, values: &OwnedKVList) -> Result<(), Never> {
        let SharedLogState { levels, rate_limiter, .. } = &*self.log_state;
        let level = record.level();
        if !levels.is_enabled_anywhere(level) {
            return Ok(());
        }
        let room = rooms::component_of_module(record.module());
        let now = Instant::now();
        if !levels.expire_and_check_level(room, level, now) {
            return Ok(());
        }
        let suppressed = if level == Level::Critical || room == rooms::DECISIONS_COMPONENT {
            Some(0)
        } else {
            lock(rate_limiter).admit_line((record.file(), record.line()), level, now)
        };
        match suppressed {
            None => Ok(()),
            Some(0) => self.queue.log(record, values),
            Some(suppressed) => {
                let fixed = record_location_and_level(record);
                let pairs = (slog::SingleKV::from(("suppressed", suppressed)), record.kv());
                self.queue.log(&Record::new(&fixed, record.msg(), slog::BorrowedKV(&pairs)), values)
            }
        }
    }
}

fn record_location_and_level<'a>(record: &'a Record<'_>) -> slog::RecordStatic<'a> {
    slog::RecordStatic { location: record.location(), tag: record.tag(), level: record.level() }
}

/// Formats and writes records, on the log's own thread.
struct Writer {
    format: Format,
    log_state: Arc<SharedLogState>,
}

impl Drain for Writer {
    type Ok = ();
    type Err = Never;

    fn log(&self, record: &Record<'_>, values: &OwnedKVList) -> Result<(), Never> {
        let line = Line::new(&self.log_state.node, record, values);
        let json = line.json() + "\n";
        // A line that cannot be written, as on a full disk, is still there for `ctl log`.
        let _ = match &self.format {
            Format::Brief if record.level().is_at_least(Level::Warning) => {
                writeln!(io::stderr(), "{}", line.brief_text())
            }
            Format::Brief => Ok(()),
            Format::Text(text) if line.needs_escaping() => {
                let fixed = record_location_and_level(record);
                let message = escaped(&line.message_with_fields(), &[]).into_owned();
                let no_values = slog::o!().into();
                text.log(&Record::new(&fixed, &format_args!("{message}"), slog::b!()), &no_values)
            }
            Format::Text(text) => text.log(record, values),
            Format::Json(out) => lock(out).write_all(json.as_bytes()),
        };
        lock(&self.log_state.tail).push(line, json.len());
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn open(config: &Log) -> Result<(Logger, slog_async::AsyncGuard), TelemetryError> {
        super::build_logger(config, false, &SharedLogState::new("n7", config.level))
    }

    #[test]
    fn a_flood_hides_neither_other_lines_nor_critical_ones() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let config = Log {
            level: Level::Info,
            format: LogFormat::Json,
            file: Some(file.path().into()),
            otlp: None,
        };
        let control = SharedLogState::new("n1", config.level);
        let (log, guard) = super::build_logger(&config, false, &control).unwrap();
        let mut sent = 0;
        while control.suppressed_line_count() < 50 {
            slog::warn!(log, "flood");
            slog::crit!(log, "grave");
            sent += 1;
            assert!(sent < 100_000, "nothing is limited");
        }
        slog::info!(log, "another kind");
        drop((log, guard));
        let text = std::fs::read_to_string(file.path()).unwrap();
        let counts = ["flood", "grave", "another kind"].map(|what| text.matches(what).count());
        assert_eq!(counts, [sent - 50, sent, 1]);
    }

    fn logged(format: LogFormat, level: Level) -> String {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("log");
        let config = Log { level, format, file: Some(path.clone()), otlp: None };
        let (log, guard) = open(&config).unwrap();
        slog::info!(log, "node starts"; "node" => "n1");
        slog::debug!(log, "a detail");
        drop(log);
        drop(guard);
        std::fs::read_to_string(path).unwrap()
    }

    #[test]
    fn the_level_filters_and_dropping_writes_everything() {
        let text = logged(LogFormat::Text, Level::Info);
        assert!(text.contains("INFO node starts, node: n1"), "{text}");
        assert!(!text.contains("a detail"), "{text}");
        assert!(logged(LogFormat::Text, Level::Debug).contains("a detail"));
        assert_eq!(logged(LogFormat::Text, Level::Error), "");
    }

    #[test]
    fn json_is_one_object_a_line() {
        let text = logged(LogFormat::Json, Level::Debug);
        let lines: Vec<serde_json::Value> =
            text.lines().map(|line| serde_json::from_str(line).unwrap()).collect();
        assert_eq!(lines.len(), 2);
        assert_eq!(lines[0]["msg"], "node starts");
        assert_eq!(lines[0]["node"], "n7");
        assert_eq!(lines[0]["fields"]["node"], "n1");
    }

    #[test]
    fn a_log_file_that_was_renamed_is_opened_again() {
        for format in [LogFormat::Text, LogFormat::Json] {
            let dir = tempfile::tempdir().unwrap();
            let (path, old) = (dir.path().join("log"), dir.path().join("log.1"));
            let config = Log { level: Level::Info, format, file: Some(path.clone()), otlp: None };
            let (log, guard) = open(&config).unwrap();
            slog::info!(log, "first");
            while !std::fs::read_to_string(&path).unwrap().contains("first") {
                std::thread::yield_now();
            }
            std::fs::rename(&path, &old).unwrap();
            slog::info!(log, "second");
            drop((log, guard));
            let text = |path| std::fs::read_to_string(path).unwrap();
            assert!(!text(&old).contains("second") && !text(&path).contains("first"));
            assert!(text(&path).contains("second"), "{}", text(&path));
        }
    }

    #[test]
    fn a_log_file_that_cannot_be_opened_is_named() {
        let file = Some("/no/such/place".into());
        let config = Log { level: Level::Info, format: LogFormat::Text, file, otlp: None };
        let error = open(&config).err().unwrap();
        assert!(error.to_string().contains("/no/such/place"), "{error}");
    }
}
