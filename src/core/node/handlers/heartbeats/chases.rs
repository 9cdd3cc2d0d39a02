//! Measures whether this node keeps up with the clients: with the master's file, and with its part of a pack.
//!
//! All numbers come from heartbeats, this node's own and the master's. So the measured work knows nothing of it.

use std::collections::VecDeque;

use packmaster_proto::control::{Beat, Chase, Outrun};
use serde::{Deserialize, Serialize};

use crate::failover::progress::PROMOTE_LAG_BYTES_MAX;
use crate::node::state::{Context, local_file, members};
use crate::policy::gain::{GainMeter, Shortfall, Tolerance};
use crate::types::Now;

/// A slave may lack this many times `Setup::follow_bytes`, 1 MiB, and what the clients commit in this time.
const TOLERATED_FOLLOW_STEPS: u64 = 16;
const TOLERATED_DELAY_MS: u64 = 2000;
/// A slave *keeps pace* if, in so many periods in a row, it has stored all that the master had when the period began.
const PACE_PERIODS: usize = 4;
const PACE_PERIOD_MS: u64 = 500;

/// What this node knows about its own speed.
#[derive(Default, Serialize, Deserialize)]
pub struct Chases {
    master: Option<MeasuredChase>,
    pack: Option<MeasuredChase>,
    pace: Pace,
}

/// How far a chase has come.
struct Progress {
    chase: Chase,
    /// The generation or the pack whose bytes are counted.
    object: u64,
    goal_bytes: u64,
    done_bytes: u64,
    tolerance: Tolerance,
}

#[derive(Serialize, Deserialize)]
struct MeasuredChase {
    /// A `Chase`.
    chase: i32,
    object: u64,
    /// The part of `Progress::done_bytes` that belongs to earlier chases.
    earlier_bytes: u64,
    meter: GainMeter,
}

impl Chases {
    /// `own` is this node's present heartbeat.
    pub fn observe(&mut self, own: &Beat, cx: &Context) {
        let before = self.outrun();
        let master = followed_master(own, cx);
        measure(
            &mut self.master,
            master.and_then(|beat| progress_to_master(own, beat, cx)),
            cx.now,
        );
        measure(&mut self.pack, progress_of_pack(own), cx.now);
        match master.filter(|_| own.in_step) {
            Some(master) => self.pace.observe(master.file_bytes, cx.file.durable().offset, cx.now),
            None => self.pace = Pace::default(),
        }
        match (before, self.outrun()) {
            (None, Some(outrun)) => {
                slog::warn!(cx.log, "this node cannot catch up with the clients";
                "work" => ?outrun.chase(), "why" => Shortfall::of(&outrun).rates_text(),
                "gap_bytes" => outrun.gap_bytes)
            }
            (Some(_), None) => slog::info!(cx.log, "clients no longer outrun this node"),
            _ => {}
        }
    }

    pub fn fill_heartbeat(&self, beat: &mut Beat) {
        beat.outrun = self.outrun();
        beat.pace_bytes =
            self.pace.bytes().filter(|bytes| *bytes > PROMOTE_LAG_BYTES_MAX).unwrap_or(0);
    }

    fn outrun(&self) -> Option<Outrun> {
        self.master.iter().chain(&self.pack).find_map(|measured| {
            Some(measured.meter.shortfall()?.to_protobuf(measured.chase.try_into().ok()?))
        })
    }
}

fn measure(measured: &mut Option<MeasuredChase>, progress: Option<Progress>, now: Now) {
    let Some(Progress { chase, object, goal_bytes, done_bytes, tolerance }) = progress else {
        *measured = None;
        return;
    };
    measured.take_if(|measured| (measured.chase, measured.object) != (chase.into(), object));
    let measured = measured.get_or_insert_with(|| MeasuredChase {
        chase: chase.into(),
        object,
        earlier_bytes: if chase == Chase::Rebase { done_bytes } else { 0 },
        meter: GainMeter::default(),
    });
    let done_bytes = done_bytes.saturating_sub(measured.earlier_bytes);
    measured.meter.observe(goal_bytes, done_bytes, tolerance, now);
}

/// The last heartbeat of the master whose file this node copies. An election does not interrupt the measurement.
fn followed_master<'a>(own: &Beat, cx: &'a Context) -> Option<&'a Beat> {
    if own.open || members::is_witness(cx) || cx.file.is_behind_for_lack_of_space() {
        return None;
    }
    let master = cx.control.mastership()?.master;
    cx.peers.health().heartbeat(master).filter(|_| master != cx.setup.id)
}

/// None if this node has every commit that clients were told of. A slave that commits wait for sets their pace.
fn progress_to_master(own: &Beat, master: &Beat, cx: &Context) -> Option<Progress> {
    let durable = cx.file.durable();
    let (chase, done_bytes) = if !local_file::has_elected_file(cx) {
        (Chase::Rebase, cx.file.fetched_bytes())
    } else if durable.seq.0 < master.committed_seq.max(master.acknowledged_seq) {
        (Chase::MasterFile, durable.offset + own.incoming_bytes)
    } else {
        return None;
    };
    let bytes = cx.setup.follow_bytes.saturating_mul(TOLERATED_FOLLOW_STEPS);
    Some(Progress {
        chase,
        object: master.position.as_ref()?.generation,
        goal_bytes: master.file_bytes,
        done_bytes,
        tolerance: Tolerance { bytes, delay_ms: TOLERATED_DELAY_MS },
    })
}

/// No gap is tolerated: a node that is near enough has the phase "ready".
fn progress_of_pack(own: &Beat) -> Option<Progress> {
    let pack = own.pack.as_ref().filter(|pack| pack.phase == "rechain")?;
    Some(Progress {
        chase: Chase::PackedFile,
        object: pack.pack,
        goal_bytes: pack.total_bytes,
        done_bytes: pack.done_bytes,
        tolerance: Tolerance::default(),
    })
}

/// Measures how much a slave that keeps pace stores in a period. Beside writers that never pause, such a slave always
/// lacks the commits that are on their way, and an election need not wait for that gap to close.
#[derive(Default, Serialize, Deserialize)]
struct Pace {
    period: Option<PacePeriod>,
    /// What was stored in each of the last periods in which the slave has kept pace, oldest first.
    stored_bytes: VecDeque<u64>,
}

/// The start of a period, and the lengths of both files then.
#[derive(Clone, Copy, Serialize, Deserialize)]
struct PacePeriod {
    began: Now,
    master_bytes: u64,
    own_bytes: u64,
}

impl Pace {
    fn observe(&mut self, master_bytes: u64, own_bytes: u64, now: Now) {
        let next = PacePeriod { began: now, master_bytes, own_bytes };
        let period = *self.period.get_or_insert(next);
        let took_ms = now.since_ms(period.began);
        if took_ms < PACE_PERIOD_MS {
            return;
        }
        self.period = Some(next);
        if own_bytes < period.master_bytes {
            return self.stored_bytes.clear();
        }
        if self.stored_bytes.len() == PACE_PERIODS {
            self.stored_bytes.pop_front();
        }
        let stored_bytes = own_bytes.saturating_sub(period.own_bytes);
        self.stored_bytes.push_back(stored_bytes * PACE_PERIOD_MS / took_ms);
    }

    /// The least of the periods, so that one large commit does not count. None unless the slave keeps pace.
    fn bytes(&self) -> Option<u64> {
        self.stored_bytes.iter().copied().min().filter(|_| self.stored_bytes.len() == PACE_PERIODS)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use packmaster_proto::control::PackProgress;

    use super::*;
    use crate::node::testing::first_of_three;
    use crate::storage::mem::MemDisk;

    fn at(ms: u64) -> Now {
        Now { mono_us: 1 + ms * 1000, wall_us: 1 }
    }

    #[test]
    fn a_pack_that_re_chains_too_slowly_is_in_the_heartbeat_until_it_is_ready() {
        let mut core = first_of_three(Arc::new(MemDisk::default()), at(0));
        let mut chases = Chases::default();
        let mut outrun_at = |s: u64, phase: &str| {
            let (done_bytes, total_bytes) = (100 * s, 1000 + 300 * s);
            let pack =
                PackProgress { phase: phase.into(), done_bytes, total_bytes, ..Default::default() };
            let mut beat = Beat { pack: Some(pack), ..Beat::default() };
            core.cx.now = at(1000 * s);
            chases.observe(&beat, &core.cx);
            chases.fill_heartbeat(&mut beat);
            beat.outrun
        };
        assert!((0..60).all(|s| outrun_at(s, "rechain").is_none()));
        let rates = Shortfall { own_bytes_per_s: 100, clients_bytes_per_s: 300, gap_bytes: 13_000 };
        assert_eq!(outrun_at(60, "rechain"), Some(rates.to_protobuf(Chase::PackedFile)));
        assert_eq!(outrun_at(61, "ready"), None);
    }

    #[test]
    fn only_a_slave_that_keeps_up_has_a_pace() {
        let pace_of = |lengths_at: fn(u64) -> (u64, u64)| {
            let mut pace = Pace::default();
            for ms in (0..=3000).step_by(50) {
                let (master_bytes, own_bytes) = lengths_at(ms);
                pace.observe(master_bytes, own_bytes, at(ms));
            }
            pace.bytes()
        };
        assert_eq!(pace_of(|ms| (10 * (ms + 200), 10 * ms)), Some(5000));
        assert_eq!(pace_of(|ms| (10 * (ms + 600), 10 * ms)), None);
        assert_eq!(pace_of(|ms| (1_000_000, 100 * ms)), None, "it is still catching up");
        assert_eq!(pace_of(|ms| if ms < 2200 { (0, 0) } else { (9000, 9000) }), Some(0));
    }
}
