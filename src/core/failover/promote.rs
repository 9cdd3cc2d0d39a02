//! Decides whether an administrator may make a node the master.

use super::view::ControllerView;
use crate::control::{ElectionPhase, Refusal, Role};
use crate::policy::eligible::{EligibilityFacts, check_promotable, undrained};
use crate::types::NodeId;

/// Checks whether `target` can take over now. `ctl promote`, its dry run and the promote itself use this rule.
pub fn may_promote(view: &ControllerView<'_>, target: NodeId, force: bool) -> Result<(), Refusal> {
    let Some(member) = view.state.member(target) else {
        return Err(format!("node {target} is not a member").into());
    };
    let name = &member.name;
    match view.state.phase() {
        ElectionPhase::Fencing { .. } => {
            return Err("an election is in progress; try again in a second".into());
        }
        ElectionPhase::None => return Err("the cluster has not had its first election yet".into()),
        ElectionPhase::Elected { .. } => {}
    }
    if view.state.master().is_some_and(|(master, _)| master == target) && view.state.is_open() {
        let why = format!(
            "{name} is master, but does not serve, or is handing over: see `packmaster status`"
        );
        return Err(why.into());
    }
    let Some(beat) = view.live_heartbeat(target) else {
        return Err(format!(
            "{name} cannot be reached. If it is starting, try again when the status shows it in sync"
        ).into());
    };
    if view.is_cut_off(target) {
        return Err(format!(
            "data does not flow between {name} and a majority of the voters: see `packmaster \
            status`"
        )
        .into());
    }
    if member.role == Role::Voter && !view.state.voters().contains(&target) {
        return Err(format!(
            "{} does not count as a voter at present, so it may lack acknowledged commits: see `packmaster status`",
            member.name
        )
        .into());
    }
    // No election would choose this node, so a forced election would only make clients wait.
    if force && member.role == Role::Voter && !member.may_be_master {
        return Err(format!("{name} may not be master. To allow it: packmaster ctl member set {name} --may-be-master \
            yes").into());
    }
    undrained(target, name, view.state.maintenance()).map_err(|why| format!("{name}: {why}"))?;
    match check_promotable(&EligibilityFacts::of_member(member, view.state), beat) {
        Err(why) if !force => Err(format!("{name}: {why}").into()),
        _ => Ok(()),
    }
}
