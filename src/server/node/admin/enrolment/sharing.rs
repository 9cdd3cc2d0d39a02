//! Merges this node's ledger with those of the other members, and issues invitations under names that are unique.

use std::collections::BTreeSet;
use std::time::Duration;

use packmaster_core::admin::model::{NodeStatus, Status};
use packmaster_core::admin::render::shell::quoted;
use packmaster_proto::entry::node_request::Kind;
use packmaster_proto::entry::{Invite, Reply};

use super::{EnrolmentService, other_members};
use crate::enrolment::call::send_node_request;
use crate::enrolment::issuer::{NewInvitation, next_unused_name};
use crate::enrolment::ledger::{EnrolmentLedger, sha256_hex, unix_time_s};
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
        let key_disks = ledger.key_disks.clone();
        ledger.merge(theirs, unix_time_s());
        if ledger.key_disks != key_disks {
            this.ledger_news.notify_one();
        }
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
    let nodes = answering.filter(is_due);
    Ok(std::thread::scope(|scope| {
        let own = &own;
        let exchange =
            move |node| exchange_ledger_with(this, node, own).map(|()| node.name.clone());
        let threads = Vec::from_iter(nodes.map(|node| scope.spawn(move || exchange(node))));
        threads.into_iter().filter_map(|thread| thread.join().ok()?.ok()).collect()
    }))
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
    for _ in 0..NAME_CHOICE_ATTEMPTS {
        let invited = write(wanted)?;
        let secret = sha256_hex(&token::decode(&invited.token)?.secret);
        let reached = exchange_ledgers(this, status, true)?;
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
