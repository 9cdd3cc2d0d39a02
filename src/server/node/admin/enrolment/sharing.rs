//! Merges this node's ledger with those of the other members, and issues invitations under names that are unique.

use std::collections::BTreeSet;
use std::time::Duration;

use packmaster_core::admin::model::{NodeStatus, Status};
use packmaster_core::admin::render::shell::quoted;
use packmaster_core::admin::status::authority::predates_ca_key_sharing;
use packmaster_proto::entry::node_request::Kind;
use packmaster_proto::entry::{Invite, List, Order, Reply, order};

use super::requests::forward_order_to_member;
use super::{EnrolmentService, other_ca_key_holders, other_members};
use crate::enrolment::call::send_node_request;
use crate::enrolment::issuer::{NewInvitation, next_unused_name};
use crate::enrolment::ledger::{EnrolmentLedger, InvitationRow, sha256_hex, unix_time_s};
use crate::enrolment::names::has_reached_enough_ledgers;
use crate::enrolment::{Result, refuse, token};
use crate::system::lock;

/// How many attempts are made to choose a name, when another member chooses the same name at the same time.
const NAME_CHOICE_ATTEMPTS: usize = 3;
const NAME_RETRY_PAUSE_MS_MAX: u64 = 200;

/// Merges another member's ledger into this node's. Handles both a `merge_ledger` request and the reply to one.
pub(super) fn merge(this: &EnrolmentService, json: &[u8]) -> Result<Reply> {
    let theirs = serde_json::from_slice(json)
        .or_else(|_| refuse("the list of invitations cannot be read"))?;
    EnrolmentLedger::update_on_disk(&this.directory, |ledger| {
        ledger.merge(theirs, unix_time_s());
        Ok(Reply { json: ledger.to_shared_json().into(), ..Reply::default() })
    })
}

fn exchange_ledger_with(this: &EnrolmentService, node: &NodeStatus, own: &[u8]) -> Result<()> {
    let request = Kind::MergeLedger(own.to_vec().into());
    merge(this, &send_node_request(&node.addresses.peer, &this.client_tls(), None, request)?.json)?;
    lock(&this.last_shared_ledger_hashes).insert(node.id, sha256_hex(own));
    Ok(())
}

/// Exchanges ledgers with the answering members whose ledger may be out of date; with `always`, with all answering
/// members. Returns the names of those with which the exchange succeeded.
pub(super) fn exchange_ledgers(
    this: &EnrolmentService,
    status: &Status,
    always: bool,
) -> Result<BTreeSet<String>> {
    let own = EnrolmentLedger::read(&this.directory)?.to_shared_json();
    let is_due = |node: &&NodeStatus| {
        always || lock(&this.last_shared_ledger_hashes).get(&node.id) != Some(&sha256_hex(&own))
    };
    let answering = other_members(status).filter(|node| node.answering);
    let nodes = answering.filter(|node| !predates_ca_key_sharing(node)).filter(is_due);
    Ok(std::thread::scope(|scope| {
        let own = &own;
        let exchange =
            move |node| exchange_ledger_with(this, node, own).map(|()| node.name.clone());
        let threads = Vec::from_iter(nodes.map(|node| scope.spawn(move || exchange(node))));
        threads.into_iter().filter_map(|thread| thread.join().ok()?.ok()).collect()
    }))
}

/// Fetches the invitations of a member that runs 0.3.0, which does not share its ledger.
pub(super) fn fetch_invitations_from(
    this: &EnrolmentService,
    node: &NodeStatus,
) -> Result<Vec<InvitationRow>> {
    let order = Order { kind: Some(order::Kind::List(List {})), ..Order::default() };
    Ok(serde_json::from_value(forward_order_to_member(this, &order, node)?).unwrap_or_default())
}

/// Records the names that members running 0.3.0 have given out. Returns the names of the members that answered.
fn import_names_from_old_nodes(this: &EnrolmentService, status: &Status) -> Result<Vec<String>> {
    let mut reached = Vec::new();
    for node in other_ca_key_holders(status).filter(|node| predates_ca_key_sharing(node)) {
        let Ok(listed) = fetch_invitations_from(this, node) else { continue };
        let taken = listed.into_iter().filter(InvitationRow::reserves_name);
        EnrolmentLedger::update_on_disk(&this.directory, |ledger| {
            ledger.used_names.extend(taken.map(|row| row.name));
            Ok(())
        })?;
        reached.push(node.name.clone());
    }
    Ok(reached)
}

/// Issues an invitation, on a node with the CA key. The module `names` explains how names are kept unique.
pub(super) fn invite_with_unique_name(
    this: &EnrolmentService,
    wanted: &Invite,
    asked_by: &str,
    status: &Status,
) -> Result<NewInvitation> {
    let write = |invite: &Invite| {
        lock(&this.issuer).invite(invite, asked_by, &this.own_peer_address(status), status)
    };
    let is_chosen_here = wanted.name.is_empty();
    let old = import_names_from_old_nodes(this, status)?;
    for _ in 0..NAME_CHOICE_ATTEMPTS {
        let invited = write(wanted)?;
        let secret = sha256_hex(&token::decode(&invited.token)?.secret);
        let mut reached = exchange_ledgers(this, status, true)?;
        reached.extend(old.iter().cloned());
        let ledger = EnrolmentLedger::read(&this.directory)?;
        let is_contested = ledger.is_invited_name_contested(&secret, is_chosen_here, unix_time_s());
        // A name that the administrator has chosen is accepted even if too few members answer: the invitation may be
        // needed to bring them back.
        if !is_contested && (!is_chosen_here || has_reached_enough_ledgers(status, &reached)) {
            return Ok(invited);
        }
        EnrolmentLedger::update_on_disk(&this.directory, |ledger| {
            ledger.cancel_unsent_invitation(&secret);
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
        std::thread::sleep(Duration::from_millis(fastrand::u64(..NAME_RETRY_PAUSE_MS_MAX)));
    }
    let suffix = format!("-{}", status.answered_by);
    let name =
        next_unused_name(&EnrolmentLedger::read(&this.directory)?, wanted.role(), &suffix, status);
    write(&Invite { name, ..wanted.clone() })
}
