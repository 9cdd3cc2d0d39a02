//! Advice for damage that no node can repair.

use packmaster_proto::control::DamageContent;

use super::lost::repair_from_backup;
use super::{Advice, NodeLocation};
use crate::admin::view::ClusterView;
use crate::policy::eligible::damage;
use crate::types::NodeId;

/// Adds the remedies for such damage to the advice. Remedies that lose no data come first.
pub(super) fn add_advice(view: &ClusterView, given: &mut Vec<Advice>) {
    let first_with = |content: DamageContent| {
        let has_it =
            |id| view.fresh_beat(id).and_then(damage).is_some_and(|bad| bad.content() == content);
        let member = view.data_members().find(|member| has_it(NodeId(member.id)))?;
        Some(NodeLocation::new(view, member))
    };
    let garbage = first_with(DamageContent::Garbage);
    let needed = first_with(DamageContent::Needed);
    let is_hopeful = needed.is_none() && first_with(DamageContent::NotExamined).is_none();
    let is_examined = garbage.is_some() || first_with(DamageContent::Examining).is_some();
    if let Some(repair) = repair_from_backup(view).filter(|_| !(is_hopeful && is_examined)) {
        given.retain(|advice| !matches!(advice, Advice::LookAtKernelLog { .. }));
        given.insert(0, repair);
    }
    if let Some(at) = garbage {
        given.insert(0, Advice::PackPastDamage { at });
    }
    // Nodes that have started with the damage cannot examine it, and elect no master.
    let after_start = given.iter().find_map(|advice| match advice {
        Advice::RepairFromBackup { at } if view.open_master().is_none() => Some(at.clone()),
        _ => None,
    });
    given.extend(needed.or(after_start).map(|at| Advice::Salvage { at }));
}
