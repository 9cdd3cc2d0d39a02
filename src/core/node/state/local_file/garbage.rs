//! What is known about damage of the current file that no node can repair: whether a pack needs the damaged bytes. The
//! handler `repair` examines the damage. Packs, elections and the status use the result.

use std::sync::Arc;

use packmaster_proto::control::DamageContent;
use serde::{Deserialize, Serialize};

use crate::node::state::{Context, local_file};
use crate::shelf::DamageMap;
use crate::types::Seq;

/// The map by which jobs skip the damaged blocks, and what these blocks were found to hold.
#[derive(Serialize, Deserialize)]
pub struct DamageAssessment {
    pub damage_map: Arc<DamageMap>,
    pub relevance: DamageRelevance,
}

/// What the damaged blocks hold.
#[derive(PartialEq, Eq, Serialize, Deserialize)]
pub enum DamageRelevance {
    /// The examination has no result yet.
    Pending,
    /// A pack needs none of their bytes.
    Garbage,
    /// A pack fails with this error.
    Needed(String),
}

/// The examination, if it covers exactly the damage that is known now.
pub fn examination(cx: &Context) -> Option<&DamageAssessment> {
    let shelf = &cx.file.shelf;
    let examination = cx.damage.assessment.as_ref()?;
    let suspects = cx.damage.suspect_offsets(shelf.generation());
    examination.damage_map.still_describes(shelf, suspects).then_some(examination)
}

/// The map for skipping all damage, if it is valid for a job that reads the state after this transaction.
pub fn damage_map_at(seq: Seq, cx: &Context) -> Option<Arc<DamageMap>> {
    let damage_map = &examination(cx)?.damage_map;
    (cx.file.shelf.end_of(seq)? >= damage_map.valid_from_offset).then(|| damage_map.clone())
}

/// Whether a pack has to wait, because damage is still being repaired or examined.
pub fn is_damage_unassessed(cx: &Context) -> bool {
    local_file::first_suspect_offset(cx).is_some()
        && examination(cx).is_none_or(|found| found.relevance == DamageRelevance::Pending)
}

pub fn is_damage_only_garbage(cx: &Context) -> bool {
    examination(cx).is_some_and(|found| found.relevance == DamageRelevance::Garbage)
}

/// The first damaged block that an election must take into account. Damage that a pack removes does not count: a
/// pack needs a master, and ends with an election.
pub fn damage_offset_for_election(cx: &Context) -> Option<u64> {
    let is_packed = examination(cx).is_some() && cx.file.next_complete().is_some();
    let is_harmless = is_damage_only_garbage(cx) || is_packed;
    if is_harmless { None } else { local_file::first_suspect_offset(cx) }
}

pub fn record_damage_relevance(finding: DamageRelevance, cx: &mut Context) {
    let Some(examination) = &mut cx.damage.assessment else { return };
    if examination.relevance == finding {
        return;
    }
    match &finding {
        DamageRelevance::Needed(why) => {
            slog::error!(cx.log, "no node can repair the damage, and a pack cannot remove it"; "why" => why);
        }
        DamageRelevance::Garbage => {
            slog::warn!(
                cx.log,
                "no node can repair the damage, but it holds only garbage: a pack removes it"
            );
        }
        DamageRelevance::Pending => {}
    }
    examination.relevance = finding;
    cx.request_heartbeat();
}

/// For the heartbeat: what the damaged blocks of the current file hold, also as words to add to a sentence.
pub(super) fn describe_damage_content(cx: &Context) -> (DamageContent, String) {
    let Some(found) = examination(cx) else { return (DamageContent::Repairing, String::new()) };
    match &found.relevance {
        DamageRelevance::Pending => {
            (DamageContent::Examining, "; the node examines whether it is garbage".into())
        }
        DamageRelevance::Garbage => (DamageContent::Garbage, "; it holds only garbage".into()),
        DamageRelevance::Needed(why) => (DamageContent::Needed, format!("; {why}")),
    }
}
