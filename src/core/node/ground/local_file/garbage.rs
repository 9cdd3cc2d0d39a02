//! What is known about damage of the current file that no node can repair: whether a pack can do without it. The machine
//! `mend` examines it. Packs, elections and the status use the result.

use std::sync::Arc;

use packmaster_proto::control::DamageContent;
use serde::{Deserialize, Serialize};

use crate::node::ground::context::Context;
use crate::shelf::Detour;
use crate::types::Seq;

/// The way around the damaged blocks, and what was found on it.
#[derive(Serialize, Deserialize)]
pub struct Examination {
    pub detour: Arc<Detour>,
    pub finding: Finding,
}

/// What the damaged blocks hold.
#[derive(PartialEq, Eq, Serialize, Deserialize)]
pub enum Finding {
    /// It is not known yet.
    Pending,
    /// A pack needs none of their bytes.
    Garbage,
    /// A pack fails with this error.
    Needed(String),
}

impl Context {
    /// The examination, if it is of the damage that is known now.
    pub fn examination(&self) -> Option<&Examination> {
        let (shelf, examination) = (&self.file.shelf, self.damage.examination.as_ref()?);
        examination
            .detour
            .fits(shelf, self.damage.blocks(shelf.generation()))
            .then_some(examination)
    }

    /// The way around all damage, for a job that reads the state after this transaction.
    pub fn detour_at(&self, seq: Seq) -> Option<Arc<Detour>> {
        let detour = &self.examination()?.detour;
        (self.file.shelf.end_of(seq)? >= detour.valid_from).then(|| detour.clone())
    }

    /// Whether a pack has to wait, because damage is still being repaired or examined.
    pub fn is_damage_open(&self) -> bool {
        self.bad_from().is_some()
            && self.examination().is_none_or(|found| found.finding == Finding::Pending)
    }

    pub fn holds_only_garbage(&self) -> bool {
        self.examination().is_some_and(|found| found.finding == Finding::Garbage)
    }

    /// The first damaged block that an election must take into account. Damage that a pack removes does not count: a
    /// pack needs a master, and ends with an election.
    pub fn bad_for_election(&self) -> Option<u64> {
        let is_packed = self.examination().is_some() && self.next_complete().is_some();
        self.bad_from().filter(|_| !self.holds_only_garbage() && !is_packed)
    }

    pub fn note_finding(&mut self, finding: Finding) {
        let Some(examination) = &mut self.damage.examination else { return };
        if examination.finding == finding {
            return;
        }
        match &finding {
            Finding::Needed(why) => {
                slog::error!(self.log, "no node can repair the damage, and a pack cannot remove it"; "why" => why);
            }
            Finding::Garbage => {
                slog::warn!(
                    self.log,
                    "no node can repair the damage, but it holds only garbage: a pack removes it"
                );
            }
            Finding::Pending => {}
        }
        examination.finding = finding;
        self.beat_soon();
    }

    /// For the heartbeat: what the damaged blocks of the current file hold, also as words to add to a sentence.
    pub(super) fn damage_content(&self) -> (DamageContent, String) {
        match self.examination().map(|found| &found.finding) {
            None => (DamageContent::Repairing, String::new()),
            Some(Finding::Pending) => {
                (DamageContent::Examining, "; the node examines whether it is garbage".into())
            }
            Some(Finding::Garbage) => (DamageContent::Garbage, "; it holds only garbage".into()),
            Some(Finding::Needed(why)) => (DamageContent::Needed, format!("; {why}")),
        }
    }
}
