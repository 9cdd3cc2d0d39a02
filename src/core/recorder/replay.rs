//! Runs the steps of a recording through the core again.

use std::panic::{AssertUnwindSafe, catch_unwind};

use bytes::{Buf, Bytes};
use slog::Logger;

use super::{MAGIC, PANICKED_STEP_CHECKSUM, RecordingHeader, describe};
use crate::node::{Core, Input, PollTiming};
use crate::replay_log::{self, DivergencePanic};
use crate::storage::crc;
use crate::types::Now;

/// Why a file cannot be replayed.
#[derive(Debug, thiserror::Error)]
pub enum ReplayError {
    /// The file is not a flight recording.
    #[error("this is not a flight recording; `packmaster ctl record` makes one")]
    Foreign,
    /// The file's checksum is wrong.
    #[error("the recording is damaged or cut short: copy it again")]
    Damaged,
    /// A value cannot be decoded.
    #[error("the recording is from another build: replay it with the binary that made it")]
    Undecodable,
}

impl From<replay_log::DecodeError> for ReplayError {
    fn from(_: replay_log::DecodeError) -> ReplayError {
        ReplayError::Undecodable
    }
}

/// The content of a recording's file.
pub struct Recording {
    /// Where the recording is from.
    pub head: RecordingHeader,
    segments: Vec<Bytes>,
}

/// One replayed step, for people. It has lengths and checksums in place of the data of objects.
pub struct StepDescription {
    /// The step's number, counted from the start of the core.
    pub number: u64,
    /// The time that was passed to the core.
    pub now: Now,
    /// How many steps before this one were not recorded.
    pub gap: u64,
    /// What has happened.
    pub input: String,
    /// What the core has done.
    pub actions: Vec<String>,
    /// The step is ordinary traffic: heartbeats, loads and commits.
    pub is_routine: bool,
}

/// How a replay has ended.
#[derive(Debug, Default, PartialEq)]
pub enum Outcome {
    /// Every step did what it did when it was recorded.
    #[default]
    Same,
    /// The last step has panicked, with this message.
    Panicked(String),
    /// The last step panicked when it was recorded, and now it does not.
    Survived,
    /// The last step has read or done something other than what was recorded.
    Diverged,
}

/// The result of a replay.
#[derive(Debug, Default)]
pub struct Replayed {
    /// The number of the first step. Earlier ones had left the ring.
    pub first: u64,
    /// The number of the last step.
    pub last: u64,
    /// How many steps were run.
    pub steps: u64,
    /// How the replay has ended.
    pub outcome: Outcome,
}

impl Recording {
    /// Splits a file into its segments.
    pub fn parse(mut file: Bytes) -> Result<Recording, ReplayError> {
        if !file.starts_with(MAGIC) {
            return Err(ReplayError::Foreign);
        }
        let content = crc::strip_checksum(&file).filter(|content| content.len() >= MAGIC.len());
        let len = content.ok_or(ReplayError::Damaged)?.len();
        file.truncate(len);
        file.advance(MAGIC.len());
        let head = replay_log::decode_next(&mut take_frame(&mut file)?)?;
        let mut segments = Vec::new();
        while !file.is_empty() {
            segments.push(take_frame(&mut file)?);
        }
        Ok(Recording { head, segments })
    }

    /// Runs all steps, until one differs or panics. The core writes to `log`, and `show` gets each step after it has
    /// run.
    pub fn replay(
        &self,
        log: &Logger,
        show: &mut dyn FnMut(StepDescription),
    ) -> Result<Replayed, ReplayError> {
        let mut done = Replayed::default();
        for mut segment in self.segments.iter().cloned() {
            let (mut number, mut core): (u64, Core) =
                replay_log::decode_next(&mut take_frame(&mut segment)?)?;
            core.set_logger(log.clone());
            while !segment.is_empty() {
                let (outcome, description) = step(&mut core, take_frame(&mut segment)?)?;
                if done.steps == 0 {
                    done.first = number;
                    done.last = number;
                }
                let gap = number.saturating_sub(done.last).saturating_sub(1);
                show(StepDescription { number, gap, ..description });
                done = Replayed { last: number, steps: done.steps + 1, outcome, ..done };
                if done.outcome != Outcome::Same {
                    return Ok(done);
                }
                number = number.saturating_add(1);
            }
        }
        Ok(done)
    }
}

fn step(core: &mut Core, mut bytes: Bytes) -> Result<(Outcome, StepDescription), ReplayError> {
    let sum = bytes.split_off(bytes.len().checked_sub(4).ok_or(ReplayError::Damaged)?).get_u32();
    let (now, input, poll): (Now, Input, PollTiming) = replay_log::decode_next(&mut bytes)?;
    let text = describe::describe_input(&input);
    let is_routine = describe::is_routine_input(&input);
    let mut out = Vec::new();
    replay_log::start_replay(bytes);
    let ran = catch_unwind(AssertUnwindSafe(|| core.step_in_round(now, input, poll, &mut out)));
    let has_read_all = replay_log::end_replay();
    let outcome = match ran {
        Err(panic) if !panic.is::<DivergencePanic>() => {
            let text = panic.downcast_ref::<&str>().map(|message| message.to_string());
            Outcome::Panicked(text.or_else(|| panic.downcast_ref().cloned()).unwrap_or_default())
        }
        _ if sum == PANICKED_STEP_CHECKSUM => Outcome::Survived,
        Ok(()) if has_read_all && sum == describe::checksum_actions(&out, &mut Vec::new()) => {
            Outcome::Same
        }
        _ => Outcome::Diverged,
    };
    let is_routine =
        is_routine && outcome == Outcome::Same && out.iter().all(describe::is_routine_action);
    let actions = out.iter().map(describe::describe_action).collect();
    let description = StepDescription { number: 0, now, gap: 0, input: text, actions, is_routine };
    Ok((outcome, description))
}

fn take_frame(bytes: &mut Bytes) -> Result<Bytes, ReplayError> {
    let len = bytes.try_get_u32().ok().map(|len| len as usize).filter(|len| *len <= bytes.len());
    Ok(bytes.split_to(len.ok_or(ReplayError::Damaged)?))
}
