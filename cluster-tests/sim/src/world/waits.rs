//! **WaitsHaveCauses:** every wait has a cause at work.
//!
//! The nodes and proxies say for whom they keep a client waiting. The checker follows those names, and compares them
//! with what the clients really do. A chain must end at an open transaction, a transfer, a job or an election, and must
//! not close. A client that has died neither waits nor is waited for. Waits for disk space are checked for all
//! clients of `crowded`.
//!
//! Any of that may be wrong for as long as a transfer takes, since the news travels behind one.

use std::collections::{BTreeMap, BTreeSet};

use packmaster_core::durus::waits::{Wait, WaitCause};
use packmaster_core::node::Input;
use packmaster_proto::admin::admin_request::Verb;
use packmaster_proto::admin::{AdminRequest, NameClient};

use super::World;
use super::turn_costs::LOSS_NOTICED_US;

const LOOK_EVERY_US: u64 = 10_000;
/// Enough for a commit of the uploaders to reach all disks, behind those of the others.
const TRANSFER_US: u64 = 400_000;
/// A commit that no work can help waits this long for its refusal. The master learns of others' work a little late.
const REFUSAL_US: u64 = 1_000_000;

#[derive(Default)]
pub(super) struct WaitChecker {
    /// The clients whose waits are followed. The only fault meanwhile may be that a slave or a proxy is killed.
    pub clients: Vec<usize>,
    looked_at_us: u64,
    /// Since when each of these findings has held at every look.
    suspected_since_us: BTreeMap<String, u64>,
}

/// The input by which a shell tells its core where a client comes from.
pub(super) fn naming_input(conn: u64, client: usize) -> Input {
    let verb = Some(Verb::NameClient(NameClient {
        connection: conn,
        from: client.to_string(),
        is_undo: false,
    }));
    Input::Admin { request: u64::MAX, message: AdminRequest { verb, ..AdminRequest::default() } }
}

pub(super) fn client_named(name: &str) -> Option<usize> {
    name.split(' ').next()?.parse().ok()
}

impl World {
    pub(super) fn check_waits_if_due(&mut self) {
        let is_active = !self.waits.clients.is_empty() || self.options.crowding.is_some();
        if !is_active || self.now < self.waits.looked_at_us + LOOK_EVERY_US {
            return;
        }
        self.waits.looked_at_us = self.now;
        let nodes = self.hosts.iter().filter_map(|host| host.process.as_ref());
        let mut waits = Vec::from_iter(nodes.flat_map(|process| process.core.waits()));
        waits.extend(self.waits_at_proxies());
        let mut findings = Vec::from_iter(self.find_idle_wait_for_space(&waits));
        let followed = self.waits.clients.iter();
        findings.extend(followed.filter_map(|client| self.follow_waits(*client, &waits)));
        let before = std::mem::take(&mut self.waits.suspected_since_us);
        for (finding, allowed_us) in findings {
            let since_us = before.get(&finding).copied().unwrap_or(self.now);
            assert!(self.now - since_us <= allowed_us, "violated WaitsHaveCauses: {finding}");
            self.waits.suspected_since_us.insert(finding, since_us);
        }
        for wait in waits {
            self.count(match wait.cause {
                WaitCause::Turn => "wait for a turn",
                WaitCause::Memory => "wait for memory",
                WaitCause::LargeCommit => "wait for a large commit",
                WaitCause::DiskSpace => "wait for disk space",
                WaitCause::Handover => "wait for a handover",
                WaitCause::MasterDisk => "wait for the master's disk",
            });
        }
    }

    /// What is wrong with the chain of waits that begins at this client, and for how long that is allowed.
    fn follow_waits(&self, first: usize, waits: &[Wait]) -> Option<(String, u64)> {
        let wait_of = |client| waits.iter().find(|wait| client_named(&wait.client) == Some(client));
        let wrong = |finding| Some((finding, TRANSFER_US));
        let id = |client: usize| self.clients[client].id;
        let Some(mut wait) = wait_of(first) else {
            let client = &self.clients[first];
            let asked_us = client.pace.as_ref()?.asked_us;
            if client.is_idle() || self.is_electing() {
                return None;
            }
            return wrong(format!("c{} waits since {asked_us} us, and for nobody", id(first)));
        };
        let mut chain = BTreeSet::from([id(first)]);
        let is_gone = |client: usize| self.clients[client].connection.is_none();
        if is_gone(first) {
            return Some((
                format!("c{} is said to wait, but has died", id(first)),
                LOSS_NOTICED_US,
            ));
        }
        loop {
            let Some(name) = &wait.awaited_client else {
                return match wait.cause {
                    WaitCause::Handover if !self.ledger.is_packing() => {
                        wrong("a handover without a pack".to_owned())
                    }
                    WaitCause::MasterDisk if !self.is_masters_disk_busy() => {
                        wrong(format!("c{} waits for a disk that does nothing", id(first)))
                    }
                    _ => None,
                };
            };
            let Some(awaited) = client_named(name) else {
                return wrong(format!("c{} waits for a client without a name", id(first)));
            };
            if is_gone(awaited) {
                return Some((
                    format!("c{} waits for a client that has died", id(first)),
                    LOSS_NOTICED_US,
                ));
            }
            if !chain.insert(id(awaited)) {
                return wrong(format!("the clients {chain:?} wait for each other"));
            }
            match wait_of(awaited) {
                Some(next) => wait = next,
                // If it waits for nobody, its own chain shows that.
                None if self.clients[awaited].has_open_transaction() => return None,
                None => {
                    let (waiter, awaited) = (id(first), id(awaited));
                    return wrong(format!("c{waiter} waits for c{awaited}, which does nothing"));
                }
            }
        }
    }

    fn find_idle_wait_for_space(&self, waits: &[Wait]) -> Option<(String, u64)> {
        let wait = waits.iter().find(|wait| wait.cause == WaitCause::DiskSpace)?;
        let client = &self.clients[client_named(&wait.client)?];
        let asked_us = self.sent_at.get(&client.awaits_commit()?)?;
        let mut nodes = self.hosts.iter().filter_map(|host| host.process.as_ref());
        let is_working = nodes.any(|process| !process.jobs.is_empty() || process.disk_busy);
        let is_helped = is_working || self.ledger.is_packing() || self.is_electing();
        let finding =
            format!("c{} waits for space since {asked_us} us, and nothing runs", client.id);
        (!is_helped).then_some((finding, REFUSAL_US))
    }

    fn is_masters_disk_busy(&self) -> bool {
        let master = self.ledger.master().and_then(|master| self.hosts[master].process.as_ref());
        master.is_some_and(|process| process.disk_busy)
    }

    fn is_electing(&self) -> bool {
        self.fences.last().is_some_and(|(at_us, _)| self.now < at_us + TRANSFER_US)
    }
}
