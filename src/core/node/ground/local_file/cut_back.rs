//! Shows another node positions of the current file, to find the common point, and cuts the file back to that point.

use packmaster_proto::control::QuarantineCause;

use crate::mutants;
use crate::mutants::Mutant;
use crate::node::ground::context::Context;
use crate::node::ground::events::Event;
use crate::node::ground::local_file::tasks::Purpose;
use crate::replication::points;
use crate::storage::task::DiskTask;
use crate::types::{Seq, Tip};

impl Context {
    /// The first positions to show a master that looks for the common point.
    pub fn coarse_points(&self) -> Vec<Tip> {
        self.tips_at(&points::coarse(self.file.shelf.cut(), self.file.shelf.tip().seq))
    }

    /// Leaves out transactions that the file does not have, or that cannot be read.
    pub fn tips_at(&self, seqs: &[Seq]) -> Vec<Tip> {
        seqs.iter().filter_map(|seq| self.file.shelf.tip_at(*seq).ok().flatten()).collect()
    }

    /// Cuts the file back to `point`. The removed part is kept as an orphan, whose header contains `whose` as the
    /// reason.
    pub fn cut_back(&mut self, point: Tip, whose: &str) {
        let tip = self.file.shelf.tip();
        let known = match mutants::broken(Mutant::LocalNeverCut) {
            true => self.file.committed.max(self.acknowledged()),
            false => self.file.committed,
        };
        if point.seq < known {
            let why = format!(
                "asked to cut back to seq {} for {whose}, but seq {} is known to be committed",
                point.seq, self.file.committed
            );
            self.voter.quarantine(QuarantineCause::Contradicted, why);
            slog::crit!(self.log, "committed data would be cut off: this node is quarantined, and an administrator \
                must look";
                "why" => self.voter.why_quarantined());
            self.beat_soon();
            return;
        }
        let generation = self.file.shelf.generation();
        let keep_as = format!(
            "orphans/g{:08}-seq{}-{}-{}.orphan",
            generation.0,
            point.seq.next(),
            tip.seq,
            &tip.chain.to_string()[..8]
        );
        let untold = self.losses.untold();
        let lost = self.note_lost(point.seq, &keep_as);
        let header = format!(
            "packmaster orphan 1\ngeneration {generation}\nbase_hash {}\nafter {point}\nto {tip}\ncut_for {whose}\n\
             cut_at_wall_us {}\n{lost}\n",
            self.file.shelf.base_hash(),
            self.now.wall_us,
        );
        slog::warn!(self.log, "cut back to the common point; what was cut is kept";
            "to" => %point, "from" => %tip, "orphan" => &keep_as, "for" => whose);
        if let Err(error) = self.file.shelf.cut_to(point.seq) {
            if self.doubted(&error) {
                // After the repair the file is cut again, and the losses are counted again.
                self.losses.forget_newer(untold);
                return;
            }
            self.exit(&format!("can't read the file while cutting it back: {error}"), true);
            return;
        }
        self.file.checker.truncated(point.seq);
        // The disk may still be writing transactions before the point. These are not durable yet.
        if self.file.durable.seq > point.seq && !mutants::broken(Mutant::CutStillDurable) {
            self.file.durable = point;
        }
        self.forget_held();
        if let Some(next) = self.file.next.take() {
            self.remove(vec![next.shelf.name().to_string()]);
        }
        self.tell(Event::Cut(point.seq));
        self.file.cutting = true;
        let file = self.file.shelf.file();
        let work = DiskTask::CutBack { file, offset: point.offset, keep_as, header };
        self.disk(Purpose::CutBack, work);
    }
}
