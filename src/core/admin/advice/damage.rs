//! Advice for damage that no node can repair.

use packmaster_proto::control::DamageContent;

use super::lost::advise_repair_from_backup;
use super::{Advice, NodeLocation};
use crate::admin::view::ClusterView;
use crate::policy::eligible::damage;

/// Adds the remedies for such damage to the advice. Remedies that lose no data come first.
pub(super) fn add_damage_advice(view: &ClusterView, all_advice: &mut Vec<Advice>) {
    let first_with = |content: DamageContent| {
        let has_content =
            |id| view.fresh_beat(id).and_then(damage).is_some_and(|bad| bad.content() == content);
        let member = view.state.data_members().find(|member| has_content(member.id))?;
        Some(NodeLocation::new(view, member))
    };
    let garbage = first_with(DamageContent::Garbage);
    let needed = first_with(DamageContent::Needed);
    let may_be_needed = needed.is_some() || first_with(DamageContent::NotExamined).is_some();
    let is_examined = garbage.is_some() || first_with(DamageContent::Examining).is_some();
    if let Some(repair) = advise_repair_from_backup(view)
        && (may_be_needed || !is_examined)
    {
        all_advice.retain(|advice| !matches!(advice, Advice::LookAtKernelLog { .. }));
        all_advice.insert(0, repair);
    }
    if let Some(at) = garbage {
        all_advice.insert(0, Advice::PackPastDamage { at });
    }
    // Nodes that have started with the damage cannot examine it, and elect no master.
    let after_start = all_advice.iter().find_map(|advice| match advice {
        Advice::RepairFromBackup { at } if view.serving_master().is_none() => Some(at.clone()),
        _ => None,
    });
    all_advice.extend(needed.or(after_start).map(|at| Advice::Salvage { at }));
}
