//! What the owners share, as the handlers share the `Context`. The fields of each part are private.

use serde::{Deserialize, Serialize};

use super::attempts::{FailedAttempt, UnwrittenBases};
use super::discarded_base::DiscardedBases;
use super::garbage_estimate::GarbageEstimate;
use super::names::is_partial;
use super::old_files::OldFiles;
use super::past_fetches::PastFetches;
use super::rebase_stats::RebaseStats;
use crate::node::state::{Context, local_file};

pub const DISK_FILLED_UP: &str = "its disk has filled up while it wrote the new file";

#[derive(Default, Serialize, Deserialize)]
pub struct Shared {
    pub(super) old_files: OldFiles,
    pub(super) discarded_bases: DiscardedBases,
    pub(super) garbage: GarbageEstimate,
    pub(super) past_fetches: PastFetches,
    pub(super) unwritten_bases: UnwrittenBases,
    pub(super) stats: RebaseStats,
}

impl Shared {
    /// Ends an attempt to get a base. The next one begins after a pause.
    pub fn fail_attempt(&mut self, why: String, cx: &Context) -> FailedAttempt {
        self.stats.record_rebase_abandoned();
        slog::error!(cx.log, "rebase failed; trying again"; "error" => &why);
        FailedAttempt::new(why, cx.now)
    }

    /// Ends an attempt whose space the current file needs, and removes all that was fetched.
    pub fn fail_attempt_for_space(&mut self, cx: &mut Context) -> FailedAttempt {
        let mut partial_names = cx.setup.disk.list().unwrap_or_default();
        partial_names.retain(|name| is_partial(name));
        local_file::remove_files(partial_names, cx);
        self.unwritten_bases.count_one();
        self.fail_attempt(DISK_FILLED_UP.to_owned(), cx)
    }
}
