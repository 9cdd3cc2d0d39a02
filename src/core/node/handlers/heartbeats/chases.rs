//! Measures whether this node keeps up with the clients: with the master's file, and with its part of a pack.
//!
//! All numbers come from heartbeats, this node's own and the master's. So the measured work knows nothing of it.

use packmaster_proto::control::{Beat, Chase, Outrun};
use serde::{Deserialize, Serialize};

use crate::node::state::{Context, local_file, members, peers};
use crate::policy::catch_up::{CatchUpMeter, DiskProgress, Goal};
use crate::policy::gain::{GainMeter, Shortfall, Tolerance};
use crate::storage::batch::first_batch_bytes;
use crate::types::Now;

/// What this node knows about its own speed.
#[derive(Default, Serialize, Deserialize)]
pub struct Chases {
    catch_up: CatchUpMeter,
    /// These notice work that has not caught up for a minute.
    master: Option<MeasuredChase>,
    pack: Option<MeasuredChase>,
}

/// How far a chase has come.
struct Progress {
    chase: Chase,
    /// The generation or the pack whose bytes are counted.
    object: u64,
    goal_bytes: u64,
    done_bytes: u64,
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
        self.measure_catch_up(own, cx);
        let master = followed_master(own, cx).filter(|_| self.catch_up.report(own.open).is_behind);
        measure(
            &mut self.master,
            master.and_then(|beat| progress_to_master(own, beat, cx)),
            cx.now,
        );
        measure(&mut self.pack, progress_of_pack(own), cx.now);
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
        beat.catch_up = Some(self.catch_up.report(beat.open));
    }

    pub fn has_lasting_lag(&self, is_open_master: bool) -> bool {
        self.catch_up.report(is_open_master).is_lasting
    }

    fn measure_catch_up(&mut self, own: &Beat, cx: &Context) {
        let goal = peers::catch_up_goal(own, cx).filter(|_| !members::is_witness(cx));
        let disk = DiskProgress {
            stored_bytes: local_file::stored_bytes(cx),
            step_bytes: first_batch_bytes(cx.setup.pacing.piece_max),
        };
        self.catch_up.observe(own, Some(disk), goal.map(|goal| goal.max(Goal::of(own))), cx.now);
    }

    fn outrun(&self) -> Option<Outrun> {
        self.master.iter().chain(&self.pack).find_map(|measured| {
            Some(measured.meter.shortfall()?.to_protobuf(measured.chase.try_into().ok()?))
        })
    }
}

fn measure(measured: &mut Option<MeasuredChase>, progress: Option<Progress>, now: Now) {
    let Some(Progress { chase, object, goal_bytes, done_bytes }) = progress else {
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
    measured.meter.observe(goal_bytes, done_bytes, Tolerance::default(), now);
}

/// The last heartbeat of the master whose file this node copies. An election does not interrupt the measurement.
fn followed_master<'a>(own: &Beat, cx: &'a Context) -> Option<&'a Beat> {
    if own.open || members::is_witness(cx) || cx.file.is_behind_for_lack_of_space() {
        return None;
    }
    let master = cx.control.mastership()?.master;
    cx.peers.health().heartbeat(master).filter(|_| master != cx.setup.id)
}

fn progress_to_master(own: &Beat, master: &Beat, cx: &Context) -> Option<Progress> {
    let (chase, done_bytes) = if local_file::has_elected_file(cx) {
        (Chase::MasterFile, cx.file.durable().offset + own.incoming_bytes)
    } else {
        (Chase::Rebase, cx.file.fetched_bytes())
    };
    let object = master.position.as_ref()?.generation;
    Some(Progress { chase, object, goal_bytes: master.file_bytes, done_bytes })
}

/// A node that is near enough has the phase "ready".
fn progress_of_pack(own: &Beat) -> Option<Progress> {
    let pack = own.pack.as_ref().filter(|pack| pack.phase == "rechain")?;
    Some(Progress {
        chase: Chase::PackedFile,
        object: pack.pack,
        goal_bytes: pack.total_bytes,
        done_bytes: pack.done_bytes,
    })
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
}
