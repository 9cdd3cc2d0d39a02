//! The flight recorder keeps the last steps of a core in memory, so that they can be run again elsewhere.
//!
//! A step depends only on the core's state, the time, its input, and what it reads (`replay_log`). The recorder keeps a
//! ring of *segments*. Each begins with the state, and then has the steps, each with a checksum of its actions.
//! `replay` compares those.
//!
//! Memory and time are bounded. A segment has at most a quarter of the ring, and at most ten begin in a second. Steps
//! that exceed this are not recorded, and a replay shows the gap. The state is recorded without the tables that grow
//! with the database.
//!
//! A recording is `MAGIC`, and then frames: first a [`RecordingHeader`], then the segments. A frame is its length (4
//! bytes, big-endian) and its content. A segment contains frames: the number of its first step with the state, and then
//! one for each step. A step's frame has the time, the input, when to poll, the reads, and the checksum (4 bytes,
//! big-endian; 0 if the step has panicked). Values are encoded by postcard, in the layout of this build's types. The
//! file ends with the CRC32C of all this (4 bytes, big-endian).

mod describe;
mod disk;
mod replay;

use std::collections::VecDeque;

use bytes::Bytes;
pub use describe::task as describe_task;
pub use disk::recorded;
pub use replay::{Outcome, Recording, Replayed, StepDescription};
use serde::{Deserialize, Serialize};

use crate::node::{Action, Core, Input, PollTiming};
use crate::replay_log::{self, ReplayLog};
use crate::storage::crc;
use crate::types::Now;

const MAGIC: &[u8; 8] = b"PMFLIGHT";
/// Least time between the beginnings of two segments.
const SEGMENT_INTERVAL_US_MIN: u64 = 100_000;
/// If a segment overflows within this time, most steps are lost anyway, and the next one begins only after a longer
/// pause.
const FLOOD_DETECTION_WINDOW_US: u64 = SEGMENT_INTERVAL_US_MIN / 4;
const FLOOD_PAUSE_US: u64 = 400_000;
/// At least this many bytes after the last step are touched in advance (`prepare`).
const PRETOUCHED_BYTES: usize = 4096;
/// Rate limit for encoding the state, even if it does not fit. Otherwise a large state could take all the core's time.
const STATE_ENCODING_BYTES_PER_US: u64 = 2;
/// Stands in for the checksum of a step that has not ended.
const PANICKED_STEP_CHECKSUM: u32 = 0;

/// Where a recording is from.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct RecordingHeader {
    /// The version of the program.
    pub version: String,
    /// The name of the node.
    pub node: String,
    /// Why the recording was saved.
    pub reason: String,
}

/// Runs the steps of one core, and records them. The core's disk must be [`recorded`].
#[derive(Default)]
pub struct Recorder {
    bytes_max: usize,
    /// Complete segments, the oldest first.
    segments: VecDeque<Bytes>,
    /// The segment that takes the next step; None in a gap.
    open_segment: Option<ReplayLog>,
    /// Where the running step begins in its segment, which the thread's `replay_log` holds during the step.
    running_step_offset: Option<usize>,
    next_segment_from_us: u64,
    /// When the newest segment began.
    segment_start_us: u64,
    /// The memory of the open segment is prepared up to this length.
    pretouched_len: usize,
    step_count: u64,
    /// The memory of a segment that has left the ring.
    spare: Vec<u8>,
    checksum_buffer: Vec<u8>,
}

impl Recorder {
    /// Keeps about `bytes_max` bytes; with 0, nothing.
    pub fn new(bytes_max: usize) -> Recorder {
        Recorder { bytes_max, ..Recorder::default() }
    }

    /// Calls `Core::step_in_round`, and records the step.
    pub fn step(
        &mut self,
        core: &mut Core,
        now: Now,
        input: Input,
        poll: PollTiming,
        out: &mut Vec<Action>,
    ) {
        self.step_count += 1;
        let open_len = self.open_segment.as_ref().map(|segment| segment.bytes.len());
        let is_due = open_len.is_none_or(|len| len >= self.bytes_max / 8);
        let may_begin = self.bytes_max > 0 && now.mono_us >= self.next_segment_from_us;
        if is_due && may_begin && core.can_snapshot_for_replay() {
            self.begin_segment(core, now);
        }
        let Some(mut open) = self.open_segment.take() else {
            return core.step_in_round(now, input, poll, out);
        };
        self.running_step_offset = Some(begin_frame(&mut open));
        open.append_value(&(now, &input, poll));
        replay_log::start_recording(open);
        let earlier = out.len();
        core.step_in_round(now, input, poll, out);
        let sum = describe::checksum_actions(&out[earlier..], &mut self.checksum_buffer);
        self.end_step(sum);
        // A single large step, such as a large commit, does not count as a flood: the segment that it ends is short.
        if self.open_segment.is_none()
            && now.mono_us < self.segment_start_us + FLOOD_DETECTION_WINDOW_US
            && self.segments.back().is_some_and(|segment| segment.len() >= self.bytes_max / 8)
        {
            self.next_segment_from_us = self.next_segment_from_us.max(now.mono_us + FLOOD_PAUSE_US);
        }
    }

    /// Touches the memory for the next steps; to be called while nobody waits for the core. The ring is larger than the
    /// processor's caches, so this takes their cache misses and page faults in advance.
    pub fn prepare(&mut self) {
        let Some(ReplayLog { bytes, .. }) = &mut self.open_segment else { return };
        let len = bytes.len();
        if self.pretouched_len < len + PRETOUCHED_BYTES {
            self.pretouched_len = len + 2 * PRETOUCHED_BYTES;
            bytes.resize(self.pretouched_len.min(bytes.capacity()), 0);
            bytes.truncate(len);
        }
    }

    /// The parts of everything that is kept, for [`assemble_file`]. Nothing is copied. After a panic in a step, this
    /// must be called on the same thread, and the recording ends with that step.
    pub fn recording(&mut self, head: &RecordingHeader) -> Vec<Bytes> {
        self.end_step(PANICKED_STEP_CHECKSUM);
        self.end_segment();
        self.next_segment_from_us = 0;
        let mut first = ReplayLog::new(MAGIC.to_vec(), usize::MAX);
        let at = begin_frame(&mut first);
        first.append_value(head);
        end_frame(&mut first, at);
        [first.bytes.into()].into_iter().chain(self.segments.iter().cloned()).collect()
    }

    /// The capacity that suffices for a segment that ends as soon as it is due, so that its memory can be reused as it
    /// is.
    fn usual_segment_capacity(&self) -> usize {
        self.bytes_max / 7
    }

    fn end_step(&mut self, sum: u32) {
        let Some(at) = self.running_step_offset.take() else { return };
        let open = self.open_segment.insert(replay_log::end_recording());
        open.bytes.extend(sum.to_be_bytes());
        end_frame(open, at);
        if open.is_incomplete {
            open.bytes.truncate(at);
            self.end_segment();
        }
    }

    fn begin_segment(&mut self, core: &Core, now: Now) {
        self.end_segment();
        self.segment_start_us = now.mono_us;
        self.pretouched_len = 0;
        self.spare.clear();
        self.spare.reserve_exact(self.usual_segment_capacity());
        let mut open = ReplayLog::new(std::mem::take(&mut self.spare), self.bytes_max / 4);
        begin_frame(&mut open);
        let at = begin_frame(&mut open);
        open.append_value(&(self.step_count, core));
        end_frame(&mut open, at);
        self.next_segment_from_us = now.mono_us
            + SEGMENT_INTERVAL_US_MIN.max(open.bytes.len() as u64 / STATE_ENCODING_BYTES_PER_US);
        if open.is_incomplete { self.spare = open.bytes } else { self.open_segment = Some(open) }
    }

    fn end_segment(&mut self) {
        let Some(mut open) = self.open_segment.take() else { return };
        end_frame(&mut open, 0);
        open.bytes.shrink_to(self.usual_segment_capacity().min(2 * open.bytes.len()));
        self.segments.push_back(open.bytes.into());
        while self.segments.iter().map(Bytes::len).sum::<usize>() > self.bytes_max / 4 * 3 {
            self.spare =
                self.segments.pop_front().filter(Bytes::is_unique).unwrap_or_default().into();
        }
    }
}

/// The file that consists of these parts of a recording. This copies them, so it is not for the core's thread.
pub fn assemble_file(parts: &[Bytes]) -> Vec<u8> {
    crc::with_checksum(parts.concat())
}

fn begin_frame(tape: &mut ReplayLog) -> usize {
    tape.bytes.extend([0; 4]);
    tape.bytes.len() - 4
}

fn end_frame(tape: &mut ReplayLog, at: usize) {
    let len = u32::try_from(tape.bytes.len() - at - 4).expect("a ring is smaller than 4 GiB");
    tape.bytes[at..at + 4].copy_from_slice(&len.to_be_bytes());
}
