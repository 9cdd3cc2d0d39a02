//! Gives another node positions of the current file, to find the common point, and truncates the file to that point.

use super::LocalFile;
use crate::node::state::{Context, DiskTaskPurpose, Event, VotingEligibilityChange, local_file};
use crate::replication::points;
use crate::storage::task::DiskTask;
use crate::types::{Seq, Tip};

impl LocalFile {
    /// The coarse sample of positions that is sent first to a master that looks for the common point.
    pub fn coarse_sample_tips(&self) -> Vec<Tip> {
        self.tips_at(&points::coarse_sample_seqs(self.shelf.cut(), self.shelf.tip().seq))
    }

    /// The positions of these transactions, leaving out those that the file does not have or that cannot be read.
    pub fn tips_at(&self, seqs: &[Seq]) -> Vec<Tip> {
        seqs.iter().filter_map(|seq| self.shelf.tip_at(*seq).ok().flatten()).collect()
    }
}

/// Cuts the file back to `point`. The removed part is kept as an orphan, whose header contains `whose` as the
/// reason.
pub fn cut_file_back(point: Tip, whose: &str, cx: &mut Context) {
    let tip = cx.file.shelf.tip();
    let is_committed = point.seq < cx.file.committed;
    if is_committed || (point.seq < cx.acknowledged_position.seq() && mutant!(LocalNeverCut)) {
        let why = format!(
            "asked to cut back to seq {} for {whose}, but seq {} is known to be committed",
            point.seq, cx.file.committed
        );
        cx.voter.change_eligibility(VotingEligibilityChange::Contradicted(why));
        slog::crit!(cx.log, "committed data would be cut off: this node is quarantined, and an administrator must \
            investigate";
            "why" => cx.voter.quarantine_reason());
        cx.request_heartbeat();
        return;
    }
    let generation = cx.file.shelf.generation();
    let first = point.seq.next();
    let chain = &tip.chain.to_string()[..8];
    let keep_as = format!("orphans/g{:08}-seq{first}-{}-{chain}.orphan", generation.0, tip.seq);
    let unreported = cx.unreported_cut_tails.unreported_count();
    let lost = local_file::record_lost_commits(point.seq, &keep_as, cx);
    let header = format!(
        "packmaster orphan 1\ngeneration {generation}\nbase_hash {}\nafter {point}\nto {tip}\ncut_for {whose}\n\
         cut_at_wall_us {}\n{lost}\n",
        cx.file.shelf.base_hash(),
        cx.now.wall_us,
    );
    slog::warn!(cx.log, "cut back to the common point; what was cut is kept";
        "to" => %point, "from" => %tip, "orphan" => &keep_as, "for" => whose);
    if let Err(error) = cx.file.shelf.cut_to(point.seq) {
        if local_file::record_damage_from_error(&error, cx) {
            // After the repair the file is cut again, and the losses are counted again.
            return cx.unreported_cut_tails.truncate(unreported);
        }
        return cx.fail(&format!("can't read the file while cutting it back: {error}"));
    }
    cx.file.commit_checker.forget_transactions_after(point.seq);
    // The disk may still be writing transactions before the point. These are not durable yet.
    if cx.file.durable.seq > point.seq && !mutant!(CutStillDurable) {
        cx.file.durable = point;
    }
    cx.file.tip_synced_while_unlinked = None;
    local_file::remove_next_file(cx);
    cx.emit(Event::Cut(point.seq));
    cx.file.is_cutting = true;
    let file = cx.file.shelf.file();
    let work = DiskTask::CutBack { file, offset: point.offset, keep_as, header };
    cx.queue_task(DiskTaskPurpose::CutBack, work);
}
