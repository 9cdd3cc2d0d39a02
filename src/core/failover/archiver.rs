//! The Raft leader's choice of the archiver: a node that is current, and not the master if there is another such node.
//!
//! An archiver that lags keeps its role only if no current node can write to the archive.

use std::collections::BTreeMap;

use packmaster_proto::control::ArchiverNamed;
use packmaster_proto::control::command::Kind;
use serde::{Deserialize, Serialize};

use super::controller::{Controller, ControllerAction, ControllerView, member_name};
use crate::control::ARCHIVE_URL;
use crate::delays::{ARCHIVER_LAG_PATIENCE_MS, ARCHIVER_LAGGED_MS, ARCHIVER_PATIENCE_MS};
use crate::policy::catch_up::{CatchUp, SlowPart};
use crate::types::{NodeId, Now};

/// What the leader remembers for its choice of the archiver.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct ArchiverChoice {
    /// Since when another node has been better than the archiver.
    unfit_since: Option<Now>,
    /// When each node last lost the role because it lagged.
    replaced_for_lag: BTreeMap<NodeId, Now>,
}

/// How suitable a node is as archiver, from worst to best.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum ArchiverFitness {
    Silent,
    NotInSync,
    Failed,
    /// It cannot use the directory, as far as it knows without an attempt.
    LacksDirectory,
    Lagging,
    Drained,
    /// It has recently lost the role because it lagged, and may lag again with the next burst of commits.
    HasLagged,
    Master,
    Fit,
}

impl ArchiverChoice {
    fn fitness(&self, view: &ControllerView<'_>, id: NodeId) -> ArchiverFitness {
        let Some(beat) = view.live_heartbeat(id) else {
            return ArchiverFitness::Silent;
        };
        let catch_up = view.catch_up(id);
        let lost_role_at = self.replaced_for_lag.get(&id);
        let has_lagged = view.state.archiver() != Some(id)
            && lost_role_at.is_some_and(|at| view.now.since_ms(*at) < ARCHIVER_LAGGED_MS);
        if catch_up == CatchUp::NotFollowing || beat.quarantined.is_some() {
            ArchiverFitness::NotInSync
        } else if beat.archive_failed {
            ArchiverFitness::Failed
        } else if beat.lacks_archive_directory {
            ArchiverFitness::LacksDirectory
        } else if !catch_up.is_current() && !mutant!(LaggingArchiverStays) {
            ArchiverFitness::Lagging
        } else if view.state.maintenance().is_drained(id) {
            ArchiverFitness::Drained
        } else if view.state.master().is_some_and(|(master, _)| master == id) {
            ArchiverFitness::Master
        } else if has_lagged && !mutant!(ArchiverFlaps) {
            ArchiverFitness::HasLagged
        } else {
            ArchiverFitness::Fit
        }
    }
}

impl ArchiverFitness {
    /// How long another node must be better. Most reasons go away within an election, or with a burst of commits.
    fn patience_ms(self) -> u64 {
        match self {
            ArchiverFitness::Silent => 0,
            ArchiverFitness::Lagging => ARCHIVER_LAG_PATIENCE_MS,
            _ => ARCHIVER_PATIENCE_MS,
        }
    }

    fn why_replaced_text(self, slow_part: Option<SlowPart>) -> String {
        let why = match self {
            ArchiverFitness::Silent => "does not answer",
            ArchiverFitness::NotInSync => "is not in sync",
            ArchiverFitness::Failed | ArchiverFitness::LacksDirectory => {
                "could not write to the archive"
            }
            ArchiverFitness::Lagging | ArchiverFitness::HasLagged => match slow_part {
                Some(part) => return format!("is behind: its {} is slow", part.text()),
                None => "is behind",
            },
            ArchiverFitness::Drained => "is drained",
            ArchiverFitness::Master | ArchiverFitness::Fit => "is the master",
        };
        why.to_owned()
    }
}

impl Controller {
    /// Proposes a better archiver. A silent archiver is replaced at once. Any other reason must persist.
    pub(super) fn propose_better_archiver(
        &mut self,
        view: &ControllerView<'_>,
        out: &mut Vec<ControllerAction>,
    ) {
        if view.state.setting(ARCHIVE_URL).is_none() {
            return;
        }
        let choice = &mut self.archiver_choice;
        let with_fitness = |id| (choice.fitness(view, id), id);
        let present = view.state.archiver().map(with_fitness);
        let all = view.state.data_members().map(|member| with_fitness(member.id));
        let best = all.filter(|(fitness, _)| *fitness > ArchiverFitness::NotInSync).max();
        let Some((_, node)) = best.filter(|best| present.is_none_or(|present| best.0 > present.0))
        else {
            choice.unfit_since = None;
            return;
        };
        let since = *choice.unfit_since.get_or_insert(view.now);
        let mut why = format!("{} writes to the archive", member_name(view, node));
        if let Some((fitness, id)) = present {
            if view.now.since_ms(since) < fitness.patience_ms() || mutant!(ArchiverNotReplaced) {
                return;
            }
            if fitness == ArchiverFitness::Lagging {
                choice.replaced_for_lag.insert(id, view.now);
            }
            let backlog = view.catch_up(id).backlog();
            let cause = fitness.why_replaced_text(backlog.map(|backlog| backlog.slow_part));
            why += &format!(", since {} {cause}", member_name(view, id));
        }
        let named = ArchiverNamed { node: node.0, after: view.state.archiver_changed(), why };
        self.propose(view, Kind::ArchiverNamed(named), out);
    }
}

#[cfg(test)]
mod tests;
