//! The stage of this process before its run loop begins. `node::starting` reports it on request.

use std::fmt;
use std::sync::Mutex;

use packmaster_core::admin::render::bytes;
use packmaster_core::milestones::WholeFilePassKind;

use super::systemd;
use crate::system::lock;

static CURRENT_STAGE: Mutex<StartupStage> = Mutex::new(StartupStage::Preparing);

/// What a starting process is doing.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum StartupStage {
    Preparing,
    /// A pass over the file, with the bytes that are done and the total bytes.
    Passing(WholeFilePassKind, u64, u64),
    /// Waiting for something that only others can provide.
    Waiting(String),
}

pub(crate) fn current_stage() -> StartupStage {
    lock(&CURRENT_STAGE).clone()
}

pub(crate) fn set_stage_preparing() {
    *lock(&CURRENT_STAGE) = StartupStage::Preparing;
}

pub(crate) fn set_file_pass_progress(pass: WholeFilePassKind, done: u64, total: u64) {
    *lock(&CURRENT_STAGE) = StartupStage::Passing(pass, done, total);
}

/// Sets the stage to waiting, and reports the process as ready to systemd.
pub(crate) fn set_stage_waiting(text: &str) {
    let mut stage = lock(&CURRENT_STAGE);
    *stage = StartupStage::Waiting(text.to_owned());
    systemd::report_ready_waiting(text);
}

/// Lets `systemctl status` show the stage.
pub(crate) fn report_stage_to_systemd() {
    let stage = lock(&CURRENT_STAGE);
    if !matches!(*stage, StartupStage::Waiting(_)) {
        systemd::set_status_text(&format!("starting: {stage}"));
    }
}

pub(crate) fn describe_file_pass(pass: WholeFilePassKind) -> &'static str {
    match pass {
        WholeFilePassKind::Copy => "importing the file",
        WholeFilePassKind::Verify => "verifying the data file",
        WholeFilePassKind::WriteAgain => "syncing the data file",
    }
}

impl fmt::Display for StartupStage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match *self {
            StartupStage::Preparing => f.write_str("opening the data directory"),
            StartupStage::Passing(pass, done, total) => {
                let percent = done.min(total) * 100 / total.max(1);
                write!(f, "{}, {percent} % of {}", describe_file_pass(pass), bytes(total))
            }
            StartupStage::Waiting(ref text) => f.write_str(text),
        }
    }
}
