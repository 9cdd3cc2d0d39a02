//! Estimates how much of the current file is garbage.

use serde::{Deserialize, Serialize};

use crate::control::PackMarkResult;
use crate::node::state::{Context, KnownMark};
use crate::types::Generation;

/// How many bytes of unreachable objects the mark of a pack has found in the file of a generation.
#[derive(Default, Serialize, Deserialize)]
pub struct GarbageEstimate {
    generation: Generation,
    dead_bytes: u64,
}

impl GarbageEstimate {
    /// Notes the garbage that the pack's mark has found and that the index does not know: unreachable objects. The
    /// amount stays valid for the generation, even if the pack is cancelled.
    pub fn record_seal(&mut self, seal: &PackMarkResult, cx: &Context) {
        let garbage = seal.file_bytes.saturating_sub(seal.kept_bytes);
        self.generation = cx.file.generation();
        self.dead_bytes = garbage.saturating_sub(cx.file.shelf().garbage_bytes());
    }

    /// Estimates how many bytes of the current file a pack would drop: replaced records and unreachable objects. Only a
    /// mark of this generation finds unreachable objects, and more may have become unreachable since. So their estimate
    /// is at least the bytes committed since the last pack, times the share of garbage that the last mark found.
    pub fn bytes(&self, cx: &Context) -> u64 {
        let likely_of = |bytes: u64| {
            (u128::from(bytes) * u128::from(cx.control.garbage_permille()) / 1000) as u64
        };
        if let Some(KnownMark { found, indexed_garbage_bytes, .. }) = cx.file.last_mark() {
            let replaced = cx.file.shelf().garbage_bytes().saturating_sub(indexed_garbage_bytes);
            let likely = likely_of(cx.file.tip().offset - found.file_bytes);
            return (found.file_bytes - found.live_bytes + replaced.max(likely))
                .min(cx.file.tip().offset);
        }
        let dead = if self.generation == cx.file.generation() { self.dead_bytes } else { 0 };
        let likely = likely_of(cx.file.bytes_after_base());
        (cx.file.shelf().garbage_bytes() + dead.max(likely)).min(cx.file.tip().offset)
    }
}
