//! Decides what must happen to the CA key before a member is removed.

use super::{AuthorityStatus, running_holders};
use crate::admin::model::words::NodeRole;
use crate::admin::model::{NodeStatus, Status};
use crate::admin::render::shell::quoted;

/// What the removal of a member needs, so that the cluster keeps its CA key.
#[derive(Debug, PartialEq)]
pub enum KeyHandover<'a> {
    /// The removal can proceed.
    NotNeeded,
    /// The member must first copy the key to another one.
    Copy {
        /// The member that is to be removed.
        from: &'a NodeStatus,
        /// The voter that is to get the key.
        to: &'a NodeStatus,
    },
    /// The removal would lose the key. The text says what to do.
    Refused(String),
}

/// What the removal of the member `name` needs. `force` gives up only a key that is out of reach.
pub fn plan_ca_key_handover<'a>(status: &'a Status, name: &str, force: bool) -> KeyHandover<'a> {
    let Some(authority) = &status.authority else { return KeyHandover::NotNeeded };
    let Some(member) = status.node(name) else { return KeyHandover::NotNeeded };
    let stays = |node: &NodeStatus| node.id != member.id && !node.is(NodeRole::Leaving);
    if member.is(NodeRole::Leaving) || running_holders(status).any(stays) {
        return KeyHandover::NotNeeded;
    }
    // A holder that is down may never return, so the key is also copied if only such holders stay.
    if member.answering && authority.holders.contains(&member.name) {
        return choose_ca_key_recipient(member, status, authority);
    }
    if authority.holders.iter().filter_map(|holder| status.node(holder)).any(stays) {
        return KeyHandover::NotNeeded;
    }
    let name = &member.name;
    if member.answering && authority.inaccessible.contains(name) {
        return KeyHandover::Refused(format!(
            "{name} has the only copy of the CA key, and cannot use it because of the owner or the mode of its files. \
             `packmaster status` names the file. Correct that, and repeat this command"
        ));
    }
    let is_holder = authority.holders.contains(name) || authority.inaccessible.contains(name);
    // A member that has not answered since the asked node started has reported nothing.
    let is_unknown = !member.answering && authority.not_trusting.contains(name);
    if force || (!is_holder && !is_unknown) {
        return KeyHandover::NotNeeded;
    }
    KeyHandover::Refused(format!(
        "{name} {} the only copy of the CA key, and does not answer. Start {name}, and repeat this command, which then \
         passes the key on. Only if {name} is gone for good: {}",
        if is_holder { "has" } else { "may have" },
        ca_key_loss_commands(name)
    ))
}

/// The commands that remove a member that is lost with the only CA key, and create a new CA.
pub fn ca_key_loss_commands(name: &str) -> String {
    format!(
        "packmaster ctl member remove {} --force --reason lost --wait && packmaster ctl authority --replace",
        quoted(name)
    )
}

fn choose_ca_key_recipient<'a>(
    from: &'a NodeStatus,
    status: &'a Status,
    authority: &AuthorityStatus,
) -> KeyHandover<'a> {
    let name = &from.name;
    let can_take = |node: &&NodeStatus| {
        node.id != from.id
            && node.answering
            && node.raft_voter
            && !node.is(NodeRole::Leaving)
            && !authority.not_trusting.contains(&node.name)
    };
    // `packmaster leave` removes all members but the one that it asks.
    let preference = |node: &&NodeStatus| (!node.is_data_voter(), node.name != status.answered_by);
    match status.nodes.iter().filter(can_take).min_by_key(preference) {
        Some(to) => KeyHandover::Copy { from, to },
        None => KeyHandover::Refused(format!(
            "{name} is the only running member with the CA key, and no other running voter can take the key. Start \
             another voter, or add one with `packmaster invite`, and repeat this command"
        )),
    }
}
