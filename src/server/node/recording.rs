//! The core with its flight recorder: gives recordings to `ctl`, and saves one when the core panics, fails or logs an
//! error.
//!
//! They are saved in the data directory as `recordings/REASON.rec`, so a later one replaces an earlier one for the same
//! reason.

use std::cell::Cell;
use std::fs::DirBuilder;
use std::io::{self, Write};
use std::os::unix::fs::DirBuilderExt;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};
use std::time::Duration;

use bytes::Bytes;
use packmaster_core::admin::{data_reply, done_reply, refusal};
use packmaster_core::node::{Action, Core, Input, PollTiming};
use packmaster_core::recorder::{self, Recorder, RecordingHeader};
use packmaster_core::types::Now;
use packmaster_core::work::StepCostCounters;
use packmaster_proto::admin::admin_request::Verb;
use packmaster_proto::admin::{AdminReply, AdminRequest, Record};
use packmaster_proto::control::Process;
use slog::{Drain, Level, Logger, crit, info, o, warn};

use crate::bound_fs;
use crate::config::Config;
use crate::config::redact::redacted;
use crate::node::peers::agreed::timing_with_defaults;
use crate::runtime::STOP_WITHIN;
use crate::runtime::run_loop::Machine;

const DIRECTORY_NAME: &str = "recordings";
/// Least time between recordings for logged errors. The first error of a series explains it, so its recording stays.
const ERROR_RECORDING_INTERVAL_US: u64 = 3_600_000_000;
/// No recording is saved with less free space than this, so that recordings never fill the disk.
const FREE_DISK_BYTES_MIN: u64 = 2 << 30;
const DOWNLOAD_CHUNK_BYTES: usize = 1 << 20;
const PANIC_LOG_FLUSH_DELAY: Duration = Duration::from_millis(50);

thread_local! {
    static IN_STEP: Cell<bool> = const { Cell::new(false) };
    static HAS_LOGGED_ERROR: Cell<bool> = const { Cell::new(false) };
}

/// The core, wrapped so that the flight recorder sees its steps.
pub struct RecordedCore {
    pub core: Core,
    recorder: Recorder,
    is_recording_enabled: bool,
    node_name: String,
    data_directory: PathBuf,
    node_config_reply: AdminReply,
    /// The recording that `ctl` is fetching, with its id.
    recording_being_downloaded: (String, Vec<Bytes>),
    next_error_recording_us: u64,
    log: Logger,
}

/// Wraps the core's log, so that an error logged during a step saves a recording.
pub fn error_detecting_logger(log: &Logger) -> Logger {
    let noting = log.clone().filter(|record| {
        if IN_STEP.get() && record.level().is_at_least(Level::Error) {
            HAS_LOGGED_ERROR.set(true);
        }
        true
    });
    Logger::root(noting.ignore_res(), o!())
}

/// A panic on any thread is a bug. The process exits at once, which the other nodes notice immediately, instead of
/// continuing without that thread. After a panic in a step, the recording is saved first.
pub fn install_abort_on_panic_hook(log: Logger) {
    let print = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        print(panic);
        crit!(log, "panic: this node stops; please report this bug"; "what" => %panic);
        if !IN_STEP.get() {
            abort();
        }
    }));
}

fn abort() -> ! {
    std::thread::sleep(PANIC_LOG_FLUSH_DELAY);
    std::process::abort()
}

impl RecordedCore {
    pub fn new(core: Core, config: &Config, process: &Process, log: Logger) -> RecordedCore {
        let text = crate::config::file::read(process.config.as_ref()).unwrap_or_default();
        let data = redacted(&text, &process.overrides).into();
        let timing = timing_with_defaults(&config.timing);
        RecordedCore {
            core,
            recorder: Recorder::new(config.limits.recording_bytes_max),
            is_recording_enabled: config.limits.recording_bytes_max > 0,
            node_name: config.me().name.clone(),
            data_directory: config.data.clone(),
            node_config_reply: AdminReply { data, ..data_reply(0, &timing) },
            recording_being_downloaded: Default::default(),
            next_error_recording_us: 0,
            log,
        }
    }

    /// Saves the recording on another thread, and waits for that for at most `patience`: the disk may be what hangs.
    pub fn save_recording(&mut self, reason: &str, patience: Duration) {
        if !self.is_recording_enabled {
            return;
        }
        let parts = self.snapshot_recording(reason);
        let data = self.data_directory.clone();
        let log = self.log.clone();
        let name = format!("{reason}.rec");
        let (running, ended) = std::sync::mpsc::channel::<()>();
        // Without a thread there is no recording, and nothing else is lost.
        let _ = std::thread::Builder::new().name("recording".into()).spawn(move || {
            match write_recording_file(&data, &name, &parts) {
                Ok(file) => info!(log, "saved a flight recording for `packmaster replay`"; "file" => file.display()),
                Err(error) => warn!(log, "cannot save the flight recording"; "why" => %error),
            }
            drop(running);
        });
        let _ = ended.recv_timeout(patience);
    }

    fn snapshot_recording(&mut self, reason: &str) -> Vec<Bytes> {
        let version = env!("CARGO_PKG_VERSION").into();
        let header =
            RecordingHeader { version, node: self.node_name.clone(), reason: reason.into() };
        self.recorder.recording(&header)
    }

    /// Answers requests for the configuration or a recording. None if the request is for the core.
    fn answer_config_or_recording(
        &mut self,
        request: &AdminRequest,
        now: Now,
    ) -> Option<AdminReply> {
        let reply = match request.verb.as_ref()? {
            Verb::NodeConfig(_) => self.node_config_reply.clone(),
            Verb::Record(_) if !self.is_recording_enabled => refusal(
                0,
                "flight recording is off on this node: remove limits.recording_bytes_max from its configuration, and \
                 restart the node",
            ),
            Verb::Record(record) => self.recording_chunk_reply(record, now),
            _ => return None,
        };
        Some(AdminReply { id: request.id, ..reply })
    }

    fn recording_chunk_reply(&mut self, request: &Record, now: Now) -> AdminReply {
        if request.recording.is_empty() {
            self.recording_being_downloaded =
                (now.wall_us.to_string(), self.snapshot_recording("request"));
        } else if request.recording != self.recording_being_downloaded.0 {
            let why = "the node has restarted, or another recording was requested meanwhile: repeat the command";
            return refusal(0, why);
        }
        let mut offset = request.offset as usize;
        for part in &self.recording_being_downloaded.1 {
            if offset < part.len() {
                let data = part.slice(offset..part.len().min(offset + DOWNLOAD_CHUNK_BYTES));
                let id = self.recording_being_downloaded.0.clone();
                return AdminReply { data, recording: id.clone(), ..done_reply(0, id, Vec::new()) };
            }
            offset -= part.len();
        }
        done_reply(0, std::mem::take(&mut self.recording_being_downloaded).0, Vec::new())
    }

    /// Runs one step of the core, and saves a recording after a panic or a logged error. Returns false after a panic.
    fn step_catching_panic(
        &mut self,
        now: Now,
        input: Input,
        poll: PollTiming,
        out: &mut Vec<Action>,
    ) -> bool {
        IN_STEP.set(true);
        let step = || self.recorder.step(&mut self.core, now, input, poll, out);
        let ran = catch_unwind(AssertUnwindSafe(step));
        IN_STEP.set(false);
        if ran.is_err() {
            self.save_recording("panic", STOP_WITHIN / 4);
        } else if HAS_LOGGED_ERROR.take() && now.mono_us >= self.next_error_recording_us {
            self.next_error_recording_us = now.mono_us + ERROR_RECORDING_INTERVAL_US;
            self.save_recording("alarm", Duration::ZERO);
        }
        ran.is_ok()
    }
}

impl Machine for RecordedCore {
    fn step(&mut self, now: Now, input: Input, poll: PollTiming, out: &mut Vec<Action>) {
        if let Input::Admin { request, message } = &input
            && let Some(reply) = self.answer_config_or_recording(message, now)
        {
            return out.push(Action::AdminReply { request: *request, reply });
        }
        if !self.step_catching_panic(now, input, poll, out) {
            abort();
        }
    }

    fn deadline(&self) -> u64 {
        self.core.deadline()
    }

    fn on_flushed(&mut self) {
        self.recorder.prepare();
    }

    fn work(&self) -> StepCostCounters {
        self.core.work()
    }

    fn urgent_jobs(&self) -> Vec<u64> {
        self.core.urgent_jobs()
    }
}

fn write_recording_file(data: &Path, name: &str, parts: &[Bytes]) -> io::Result<PathBuf> {
    let directory = bound_fs::path_for_change(data)?;
    let space = rustix::fs::statvfs(&*directory)?;
    if crate::disk::free_space::available_bytes(&space) < FREE_DISK_BYTES_MIN {
        return Err(io::Error::other(
            "less than 2 GiB of disk space is free; `packmaster ctl record` fetches the recording from a running node",
        ));
    }
    let dir = directory.join(DIRECTORY_NAME);
    DirBuilder::new().recursive(true).mode(0o700).create(&dir)?;
    // The temporary name is fixed, so that processes that exit while writing leave only one such file.
    let _ = std::fs::remove_file(dir.join(format!("{name}.new")));
    let mut file =
        tempfile::Builder::new().prefix(name).rand_bytes(0).suffix(".new").tempfile_in(&dir)?;
    file.write_all(&recorder::assemble_file(parts))?;
    file.persist(dir.join(name))?;
    Ok(data.join(DIRECTORY_NAME).join(name))
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use packmaster_core::recorder::{Outcome, Recording};

    use super::*;
    use crate::config::EXAMPLE;
    use crate::node::command::{FormationRule, begin};
    use crate::runtime::run_loop::Clock;

    #[test]
    fn a_replay_panics_where_the_core_did() {
        let (dir, log) = (tempfile::tempdir().unwrap(), Logger::root(slog::Discard, o!()));
        let config =
            Config { data: dir.path().into(), ..Config::parse(EXAMPLE, "example", &[]).unwrap() };
        let (process, clock) = (Process::default(), Clock::start());
        let begun =
            begin(&config, &process, (FormationRule::Never, [1; 16]), None, &|| (), clock, &log)
                .unwrap();
        let mut core = RecordedCore::new(begun.core, &config, &process, log.clone());
        assert!(core.step_catching_panic(
            clock.now(),
            Input::Tick,
            PollTiming::Now,
            &mut Vec::new()
        ));
        assert!(!core.step_catching_panic(
            clock.now(),
            Input::RaftDone { number: 77, result: Ok(()) },
            PollTiming::Now,
            &mut Vec::new()
        ));
        let file = recorder::assemble_file(&core.snapshot_recording("test"));
        let replay =
            |file: &[u8]| Recording::parse(file.to_vec().into())?.replay(&log, &mut |_| {});
        let done = replay(&file).unwrap();
        assert_matches!(
            &done.outcome,
            Outcome::Panicked(why) if why.contains("record 77") && done.last == 2,
            "{done:?}"
        );
        assert!(replay(&file[..file.len() - 1]).is_err() && replay(b"SHELF-1\n").is_err());
    }

    #[test]
    fn a_flood_leaves_a_gap_and_what_was_recorded_replays() {
        let (dir, log) = (tempfile::tempdir().unwrap(), Logger::root(slog::Discard, o!()));
        let config =
            Config { data: dir.path().into(), ..Config::parse(EXAMPLE, "example", &[]).unwrap() };
        let (process, clock) = (Process::default(), Clock::start());
        let mut begun =
            begin(&config, &process, (FormationRule::Never, [1; 16]), None, &|| (), clock, &log)
                .unwrap();
        let (mut recorder, start) = (Recorder::new(1 << 20), clock.now());
        for ms in [0, 0, 0, 110] {
            let now = Now { mono_us: start.mono_us + ms * 1000, ..start };
            let input = Input::ClientData {
                conn: packmaster_core::types::ConnId(1),
                bytes: vec![0; 100_000].into(),
            };
            recorder.step(&mut begun.core, now, input, PollTiming::Now, &mut Vec::new());
            recorder.prepare();
        }
        let file = recorder::assemble_file(&recorder.recording(&RecordingHeader::default()));
        let done = Recording::parse(file.into()).unwrap().replay(&log, &mut |_| {}).unwrap();
        assert_eq!((done.steps, done.outcome), (2, Outcome::Same));
    }
}
