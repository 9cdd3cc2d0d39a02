//! How far a pack has come on this node, for the status.

use packmaster_proto::control::PackProgress;
use serde::{Deserialize, Serialize};

use super::{BuildState, MarkState, PackRun};
use crate::control::PackObstacle;
use crate::node::handlers::generations::base_fetch::BaseFetch;
use crate::node::handlers::generations::new_base::NewBase;
use crate::node::handlers::generations::shared::Shared;
use crate::node::state::{Context, NextGenerationFile, local_file};
use crate::replication::wire;

/// The progress of a job: an estimate in permille, and the bytes that it has read and written.
#[derive(Clone, Copy, Default, Serialize, Deserialize)]
pub struct PackJobProgress {
    permille: u32,
    pub(super) processed_bytes: u64,
}

fn is_own_base_disputed(cx: &Context) -> bool {
    cx.control.pack().is_some_and(|pack| pack.has_disputed_base(cx.setup.id))
}

impl PackRun {
    pub fn on_job_progress(&mut self, job: u64, permille: u32, processed_bytes: u64) {
        if self.has_job(job) {
            self.job_progress = PackJobProgress { permille, processed_bytes };
        }
    }

    /// The progress of the pack, for this node's heartbeats. None if there is no pack.
    pub fn progress(&self, shared: &Shared, cx: &Context) -> Option<PackProgress> {
        let (id, generation) = self.pack_and_generation?;
        let phase = match (&self.mark_state, &self.build_state) {
            (_, BuildState::Failed(why)) => PackObstacle::Failed(why).to_string(),
            (_, BuildState::Following { .. }) if local_file::next_keeps_up(cx) => "ready".into(),
            (_, BuildState::Following { .. }) => "rechain".into(),
            (_, BuildState::Making { base, .. })
                if base.built().is_some() && is_own_base_disputed(cx) =>
            {
                "differs: another node has built another base, and a third must settle it".into()
            }
            (_, BuildState::Making { base, .. }) if base.is_building() => "build".into(),
            (_, BuildState::Making { .. }) => "verify".into(),
            _ if self.is_marking() => "mark".into(),
            _ if self.restore_fetch().is_some_and(BaseFetch::is_downloading) => "fetch".into(),
            _ if let Some(why) = self.restore.why_cannot_build() => {
                PackObstacle::LacksState(why).to_string()
            }
            _ => "wait".into(),
        };
        let (done, total) = self.done_and_total_bytes(shared, cx);
        let permille = match &self.build_state {
            _ if total > 0 => (u128::from(done) * 1000 / u128::from(total)) as u32,
            BuildState::Following { .. } => 1000,
            _ => 0,
        };
        let ran_us = cx.now.mono_us.saturating_sub(self.phase_started_at.mono_us).max(1);
        let per_s = |bytes: u64| (u128::from(bytes) * 1_000_000 / u128::from(ran_us)) as u64;
        let added_bytes = match self.build_state {
            BuildState::Following { .. } => {
                cx.file.tip().offset.saturating_sub(self.phase_started_file_bytes)
            }
            _ => 0,
        };
        let base_hash = match self.new_base().and_then(NewBase::built) {
            Some((built, _)) => Some(built.base_hash),
            None => cx.file.next_file().map(NextGenerationFile::base_hash),
        };
        Some(PackProgress {
            pack: id.0,
            generation: generation.0,
            phase,
            permille,
            base_hash: base_hash.map_or_default(wire::put_chain),
            is_base_wrong: self.is_base_wrong,
            done_bytes: done,
            total_bytes: total,
            bytes_per_s: per_s(done),
            added_bytes_per_s: per_s(added_bytes),
            awaits_commit: self.does_mark_await_commit(cx),
            ..Default::default()
        })
    }

    /// The bytes that the present activity has processed, and its total. Both are 0 while the node waits.
    fn done_and_total_bytes(&self, shared: &Shared, cx: &Context) -> (u64, u64) {
        if self.restore.has_begun_to_fetch()
            && let Some(fetch) = shared.stats.report(cx.now).now
        {
            return (fetch.done_bytes, fetch.total_bytes);
        }
        if let MarkState::Running { extension: Some(extension), .. } = &self.mark_state {
            let moved = self.job_progress.processed_bytes;
            let total = extension.tail_bytes().max(moved);
            return (extension.earlier_bytes + moved, extension.earlier_bytes + total);
        }
        if self.running_jobs().next().is_some() {
            let PackJobProgress { permille, processed_bytes: moved } = self.job_progress;
            let by_share = u128::from(moved) * 1000 / u128::from(permille.clamp(1, 1000));
            let total =
                self.estimated_job_io_bytes(shared, cx).unwrap_or(by_share as u64).max(moved);
            return (moved, if permille == 0 { 0 } else { total });
        }
        let BuildState::Following { .. } = self.build_state else { return (0, 0) };
        cx.file.rechained_and_total_bytes().unwrap_or_default()
    }

    /// About how many bytes the running job reads and writes. A mark reads the file, and then what is kept. A build
    /// does the same, reads what is kept again to copy it, writes the base, and reads it back. None if the number can
    /// only be estimated from the progress of the job.
    fn estimated_job_io_bytes(&self, shared: &Shared, cx: &Context) -> Option<u64> {
        match (&self.mark_state, &self.build_state) {
            (_, BuildState::Making { base, .. }) if base.is_building() => {
                let seal =
                    cx.control.pack()?.mark_result.as_ref().filter(|seal| seal.file_bytes != 0)?;
                Some(seal.file_bytes + 4 * seal.kept_bytes)
            }
            (MarkState::Running { file_bytes, .. }, BuildState::Waiting) => {
                // What clients have added since the job began is not read.
                let live_bytes = cx.file.tip().offset - shared.garbage.bytes(cx);
                Some(file_bytes + live_bytes.min(*file_bytes))
            }
            _ => None,
        }
    }
}
