//! Measures whether the uploads keep up with the clients.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Instant;

use packmaster_core::gain::{GainMeter, Tolerance};
use packmaster_core::types::{Generation, Now};
use packmaster_proto::control::{Chase, Outrun};

use crate::system::lock;

/// An upload has a few requests that wait for each other, and so takes seconds even if it has little to send.
const TOLERANCE: Tolerance = Tolerance { bytes: 1 << 20, delay_ms: 10_000 };

/// The thread that uploads says when a chase begins and ends. The thread that reports to the core measures it.
#[derive(Default)]
pub(super) struct ArchiveChase {
    /// For `Writer::uploaded_offset`.
    pub uploaded_offset: Arc<AtomicU64>,
    running: Mutex<Option<RunningChase>>,
}

struct RunningChase {
    generation: Generation,
    began: Instant,
    meter: GainMeter,
}

impl ArchiveChase {
    /// An upload of the newest file begins. It continues the chase, unless `end` was called.
    pub fn on_upload(&self, generation: Generation) {
        let mut running = lock(&self.running);
        if running.as_ref().is_none_or(|chase| chase.generation != generation) {
            self.uploaded_offset.store(0, Ordering::Relaxed);
            *running = Some(RunningChase {
                generation,
                began: Instant::now(),
                meter: GainMeter::default(),
            });
        }
    }

    /// The archive has time to spare, has failed, or needs older files first.
    pub fn end(&self) {
        *lock(&self.running) = None;
    }

    /// Takes the generation and the length of the node's current file. None unless the archive cannot gain.
    pub fn observe(&self, generation: Generation, file_bytes: u64) -> Option<Outrun> {
        let mut running = lock(&self.running);
        let chase = running.as_mut().filter(|chase| chase.generation == generation)?;
        // The writer sets the offset when it has found out what the archive has.
        let done_bytes =
            Some(self.uploaded_offset.load(Ordering::Relaxed)).filter(|offset| *offset > 0)?;
        let now = Now { mono_us: chase.began.elapsed().as_micros() as u64, wall_us: 0 };
        chase.meter.observe(file_bytes, done_bytes, TOLERANCE, now);
        Some(chase.meter.shortfall()?.to_protobuf(Chase::Archive))
    }
}
