//! The log, and in [`http`] the pages of a node.
//!
//! Records are filtered before they are queued. A separate thread writes them, and none is dropped: if the queue is
//! full, the caller waits. Libraries log through `log`, which slog's global scope brings into the same place, but only
//! warnings and errors.

pub mod access;
pub mod http;
mod metrics;
#[cfg(test)]
pub(crate) mod testing;

pub use metrics::{denied as denied_text, limits as limits_text, steps as steps_text};

use std::fs::{File, OpenOptions};
use std::io::{self, BufWriter, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use slog::{Drain, Level, LevelFilter, Logger, Never, OwnedKVList, Record};

use crate::config::{Log, LogFormat};

/// Number of records that can wait to be written.
const QUEUE_MAX: usize = 8192;

#[derive(Debug, thiserror::Error)]
pub enum TelemetryError {
    #[error("cannot open the log file {}: {source}", path.display())]
    File { path: PathBuf, source: io::Error },
    #[error("another logger is already set up")]
    Twice,
}

/// The log. Dropping it writes all queued records.
pub struct Logging {
    pub log: Logger,
    pub reopen: Reopen,
    _global: slog_scope::GlobalLoggerGuard,
    _writer: slog_async::AsyncGuard,
}

/// Opens the log file again by its name, after logrotate or a person has renamed it. Does nothing without a log file.
#[derive(Clone, Default)]
pub struct Reopen(Arc<AtomicBool>);

impl Reopen {
    /// The next record goes to the new file.
    pub fn ask(&self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

/// A log file. One thread writes it, one record at a time.
struct LogFile {
    path: PathBuf,
    file: File,
    reopen: Reopen,
}

fn open_file(path: &Path) -> io::Result<File> {
    OpenOptions::new().append(true).create(true).mode(0o600).open(path)
}

impl Write for LogFile {
    fn write(&mut self, record: &[u8]) -> io::Result<usize> {
        if self.reopen.0.swap(false, Ordering::Relaxed) {
            match open_file(&self.path) {
                Ok(file) => self.file = file,
                // Continues with the old file.
                Err(error) => {
                    let path = self.path.display();
                    writeln!(self.file, "cannot open the log file {path} again: {error}")?;
                }
            }
        }
        self.file.write(record)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.file.flush()
    }
}

/// Opens the log and connects the libraries' records to it. Must be called only once in a process.
pub fn start(config: &Log) -> Result<Logging, TelemetryError> {
    let reopen = Reopen::default();
    let (log, writer) = open(config, &reopen)?;
    let global = slog_scope::set_global_logger(log.new(slog::o!("from" => "library")));
    slog_stdlog::init().map_err(|_| TelemetryError::Twice)?;
    Ok(Logging { log, reopen, _global: global, _writer: writer })
}

fn open(config: &Log, reopen: &Reopen) -> Result<(Logger, slog_async::AsyncGuard), TelemetryError> {
    let plain = config.file.is_some();
    let out: Box<dyn Write + Send> = match &config.file {
        None => Box::new(std::io::stderr()),
        Some(path) => {
            let failed = |source| TelemetryError::File { path: path.clone(), source };
            let file = open_file(path).map_err(failed)?;
            Box::new(LogFile { path: path.clone(), file, reopen: reopen.clone() })
        }
    };
    let (drain, guard) = match (config.format, plain) {
        (LogFormat::Json, _) => queued(
            slog_json::Json::new(BufWriter::new(out))
                .add_default_keys()
                .set_flush(true)
                .build()
                .ignore_res(),
            config.level,
        ),
        (LogFormat::Text, true) => {
            let decorator = slog_term::PlainSyncDecorator::new(out);
            queued(text(decorator), config.level)
        }
        (LogFormat::Text, false) => {
            queued(text(slog_term::TermDecorator::new().stderr().build()), config.level)
        }
    };
    Ok((Logger::root(drain, slog::o!()), guard))
}

fn text<D: slog_term::Decorator>(decorator: D) -> impl Drain<Ok = (), Err = Never> {
    let format = slog_term::FullFormat::new(decorator).use_utc_timestamp();
    format.use_original_order().build().ignore_res()
}

type Queued = LevelFilter<QuietLibraries<slog::Fuse<slog_async::Async>>>;

fn queued(
    drain: impl Drain<Ok = (), Err = Never> + Send + 'static,
    level: Level,
) -> (slog::IgnoreResult<Queued>, slog_async::AsyncGuard) {
    let (queue, guard) = slog_async::Async::new(drain)
        .chan_size(QUEUE_MAX)
        .overflow_strategy(slog_async::OverflowStrategy::Block)
        .thread_name("log".into())
        .build_with_guard();
    (LevelFilter::new(QuietLibraries(queue.fuse()), level).ignore_res(), guard)
}

/// Passes our own records, and warnings and errors of libraries. Administrators do not need a library's INFO records.
struct QuietLibraries<D>(D);

impl<D: Drain<Ok = (), Err = Never>> Drain for QuietLibraries<D> {
    type Ok = ();
    type Err = Never;

    fn log(&self, record: &Record<'_>, values: &OwnedKVList) -> Result<(), Never> {
        let ours = record.module().starts_with("packmaster");
        if ours || record.level().is_at_least(Level::Warning) {
            return self.0.log(record, values);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn logged(format: LogFormat, level: Level) -> String {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("log");
        let config = Log { level, format, file: Some(path.clone()) };
        let (log, guard) = open(&config, &Reopen::default()).unwrap();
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
        assert_eq!(lines[0]["node"], "n1");
    }

    #[test]
    fn a_log_file_that_was_renamed_is_opened_again_when_asked() {
        for format in [LogFormat::Text, LogFormat::Json] {
            let dir = tempfile::tempdir().unwrap();
            let (path, old) = (dir.path().join("log"), dir.path().join("log.1"));
            let config = Log { level: Level::Info, format, file: Some(path.clone()) };
            let reopen = Reopen::default();
            let (log, guard) = open(&config, &reopen).unwrap();
            slog::info!(log, "first");
            while !std::fs::read_to_string(&path).unwrap().contains("first") {
                std::thread::yield_now();
            }
            std::fs::rename(&path, &old).unwrap();
            reopen.ask();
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
        let config = Log { level: Level::Info, format: LogFormat::Text, file };
        let error = open(&config, &Reopen::default()).err().unwrap();
        assert!(error.to_string().contains("/no/such/place"), "{error}");
    }
}
