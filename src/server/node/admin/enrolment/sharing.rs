//! Merges this node's ledger with those of the other members, and issues invitations under names that are unique.

use std::collections::BTreeSet;
use std::time::Duration;

use packmaster_core::admin::authority::lacks_ledger;
use packmaster_core::admin::model::{NodeStatus, Status};
use packmaster_core::admin::shell::quoted;
use packmaster_proto::entry::node_request::Kind;
use packmaster_proto::entry::{Invite, List, Order, Reply, order};

use super::requests::pass_on;
use super::{EnrolmentService, other_holders, others};
use crate::enrolment::call::call_node;
use crate::enrolment::issuer::{NewInvitation, free_name};
use crate::enrolment::ledger::{EnrolmentLedger, InvitationRow, hash, now_s};
use crate::enrolment::names::has_asked_enough;
use crate::enrolment::{Result, refuse, token};
use crate::security::entry;
use crate::system::lock;

/// How many attempts are made to choose a name, when another member chooses the same name at the same time.
const ATTEMPTS: usize = 3;
const PAUSE_MS_MAX: u64 = 200;

/// Merges another member's ledger into this node's. Handles both a `merge_ledger` request and the reply to one.
pub(super) fn merge(this: &EnrolmentService, json: &[u8]) -> Result<Reply> {
    let theirs = serde_json::from_slice(json)
        .or_else(|_| refuse("the list of invitations cannot be read"))?;
    EnrolmentLedger::change(&this.home, |ledger| {
        ledger.merge(theirs, now_s());
        Ok(Reply { json: ledger.shared().into(), ..Reply::default() })
    })
}

fn exchange(this: &EnrolmentService, node: &NodeStatus, own: &[u8]) -> Result<()> {
    let tls = entry::certified(&this.keys.get());
    let request = Kind::MergeLedger(own.to_vec().into());
    merge(this, &call_node(&node.addresses.peer, &tls, None, request)?.json)?;
    lock(&this.shared).insert(node.id, hash(own));
    Ok(())
}

/// Exchanges ledgers with the answering members whose ledger may be out of date; with `always`, with all answering
/// members. Returns the names of those with which the exchange succeeded.
pub(super) fn share(
    this: &EnrolmentService,
    status: &Status,
    always: bool,
) -> Result<BTreeSet<String>> {
    let own = EnrolmentLedger::read(&this.home)?.shared();
    let is_due =
        |node: &&NodeStatus| always || lock(&this.shared).get(&node.id) != Some(&hash(&own));
    let nodes = others(status).filter(|node| node.answering && !lacks_ledger(node)).filter(is_due);
    Ok(std::thread::scope(|scope| {
        let own = &own;
        let start =
            |node| scope.spawn(move || exchange(this, node, own).map(|()| node.name.clone()));
        let threads = Vec::from_iter(nodes.map(start));
        threads.into_iter().filter_map(|thread| thread.join().ok()?.ok()).collect()
    }))
}

/// Fetches the invitations of a member that runs 0.3.0, which does not share its ledger.
pub(super) fn list_of(this: &EnrolmentService, node: &NodeStatus) -> Result<Vec<InvitationRow>> {
    let order = Order { kind: Some(order::Kind::List(List {})), ..Order::default() };
    Ok(serde_json::from_value(pass_on(this, &order, node)?).unwrap_or_default())
}

/// Records the names that members running 0.3.0 have given out. Returns the names of the members that answered.
fn learn_from_old_releases(this: &EnrolmentService, status: &Status) -> Result<Vec<String>> {
    let mut reached = Vec::new();
    for node in other_holders(status).filter(|node| lacks_ledger(node)) {
        let Ok(listed) = list_of(this, node) else { continue };
        let taken = listed.into_iter().filter(InvitationRow::reserves_name);
        EnrolmentLedger::change(&this.home, |ledger| {
            ledger.names.extend(taken.map(|row| row.name));
            Ok(())
        })?;
        reached.push(node.name.clone());
    }
    Ok(reached)
}

/// Issues an invitation, on a node with the CA key. The module `names` explains how names are kept unique.
pub(super) fn invite(
    this: &EnrolmentService,
    wanted: &Invite,
    asked_by: &str,
    status: &Status,
) -> Result<NewInvitation> {
    let write = |invite: &Invite| {
        lock(&this.issuer).invite(invite, asked_by, &this.own_peer(status), status)
    };
    let is_chosen_here = wanted.name.is_empty();
    let old = learn_from_old_releases(this, status)?;
    for _ in 0..ATTEMPTS {
        let invited = write(wanted)?;
        let secret = hash(&token::decode(&invited.token)?.secret);
        let mut reached = share(this, status, true)?;
        reached.extend(old.iter().cloned());
        let is_contested =
            EnrolmentLedger::read(&this.home)?.is_contested(&secret, is_chosen_here, now_s());
        // A name that the administrator has chosen is accepted even if too few members answer: the invitation may be
        // needed to bring them back.
        if !is_contested && (!is_chosen_here || has_asked_enough(status, &reached)) {
            return Ok(invited);
        }
        EnrolmentLedger::change(&this.home, |ledger| {
            ledger.cancel(&secret);
            Ok(())
        })?;
        if !is_chosen_here {
            let name = quoted(&wanted.name);
            return refuse(format!(
                "{name} is already invited. To cancel that invitation: packmaster invite --withdraw {name}"
            ));
        }
        if !is_contested {
            break;
        }
        std::thread::sleep(Duration::from_millis(fastrand::u64(..PAUSE_MS_MAX)));
    }
    let suffix = format!("-{}", status.answered_by);
    let name = free_name(&EnrolmentLedger::read(&this.home)?, wanted.role(), &suffix, status);
    write(&Invite { name, ..wanted.clone() })
}
