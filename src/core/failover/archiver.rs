//! The Raft leader's choice of the archiver: a node that is in sync, and not the master if there is another such node.

use packmaster_proto::control::ArchiverNamed;
use packmaster_proto::control::command::Kind;

use super::controller::{Controller, ControllerAction, ControllerView, member_name};
use crate::control::ARCHIVE_URL;
use crate::delays::ARCHIVER_PATIENCE_MS;
use crate::types::NodeId;

/// How suitable a node is as archiver, from worst to best.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum ArchiverFitness {
    Silent,
    Behind,
    Failed,
    Drained,
    Master,
    Fit,
}

impl ArchiverFitness {
    fn of_node(view: &ControllerView<'_>, id: NodeId) -> ArchiverFitness {
        let Some(beat) = view.live_heartbeat(id) else {
            return ArchiverFitness::Silent;
        };
        if !beat.in_step || beat.quarantined.is_some() {
            ArchiverFitness::Behind
        } else if beat.archive_failed {
            ArchiverFitness::Failed
        } else if view.state.maintenance().is_drained(id) {
            ArchiverFitness::Drained
        } else if view.state.master().is_some_and(|(master, _)| master == id) {
            ArchiverFitness::Master
        } else {
            ArchiverFitness::Fit
        }
    }

    fn why_replaced_text(self) -> &'static str {
        match self {
            ArchiverFitness::Silent => "does not answer",
            ArchiverFitness::Behind => "is not in sync",
            ArchiverFitness::Failed => "could not write to the archive",
            ArchiverFitness::Drained => "is drained",
            ArchiverFitness::Master | ArchiverFitness::Fit => "is the master",
        }
    }
}

impl Controller {
    /// Proposes a better archiver. A silent archiver is replaced at once. Any other reason must persist, since most
    /// reasons go away within an election.
    pub(super) fn propose_better_archiver(
        &mut self,
        view: &ControllerView<'_>,
        out: &mut Vec<ControllerAction>,
    ) {
        if view.state.setting(ARCHIVE_URL).is_none() {
            return;
        }
        let with_fitness = |id| (ArchiverFitness::of_node(view, id), id);
        let present = view.state.archiver().map(with_fitness);
        let all = view.state.data_members().map(|member| with_fitness(member.id));
        let best = all.filter(|(fitness, _)| *fitness > ArchiverFitness::Behind).max();
        let Some((_, node)) = best.filter(|best| present.is_none_or(|present| best.0 > present.0))
        else {
            self.archiver_unfit_since = None;
            return;
        };
        let since = *self.archiver_unfit_since.get_or_insert(view.now);
        let mut why = format!("{} writes to the archive", member_name(view, node));
        if let Some((fitness, id)) = present {
            let must_wait = fitness > ArchiverFitness::Silent
                && view.now.since_ms(since) < ARCHIVER_PATIENCE_MS;
            if must_wait || mutant!(ArchiverNotReplaced) {
                return;
            }
            why += &format!(", since {} {}", member_name(view, id), fitness.why_replaced_text());
        }
        let named = ArchiverNamed { node: node.0, after: view.state.archiver_changed(), why };
        self.propose(view, Kind::ArchiverNamed(named), out);
    }
}
