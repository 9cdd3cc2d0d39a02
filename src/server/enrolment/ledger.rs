//! What a holder of the authority's key remembers: its invitations, and the certificates of the members.

use std::collections::{BTreeMap, BTreeSet};

use data_encoding::HEXLOWER;
use packmaster_core::admin::model::Status;
use packmaster_core::admin::rfc3339;
use packmaster_core::admin::shell::quoted;
use serde::{Deserialize, Serialize};

use super::{Result, refuse};
use crate::security::entry::sha256;

/// Invitations that can still be used.
pub(super) const OPEN_MAX: usize = 256;
/// For so long after its end an invitation is listed, and refused with its true reason.
const KEPT_S: u64 = 7 * 86_400;

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Ledger {
    pub invitations: Vec<Invitation>,
    /// By the ids of the members.
    members: BTreeMap<u64, Certified>,
    /// Of all members that it has seen, and of all that have used an invitation. They are not given again by default.
    names: BTreeSet<String>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(super) struct Invitation {
    pub name: String,
    /// A number of `entry::Role`.
    pub role: i32,
    /// SHA-256 in hexadecimal, like `key`.
    pub secret: String,
    pub expires_s: u64,
    pub asked_by: String,
    /// The public key for which it was used.
    pub key: Option<String>,
    pub is_withdrawn: bool,
    /// Its node has been a member. After a removal, it does not let that node in again.
    pub is_admitted: bool,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
struct Certified {
    serials: BTreeSet<String>,
    /// The number of a decision at which it was a member.
    decision: u64,
}

/// A line of `packmaster invite --list`.
#[derive(Debug, Serialize, Deserialize)]
pub struct Listed {
    pub name: String,
    pub role: String,
    /// `open`, `used`, `expired` or `withdrawn`.
    pub state: String,
    /// RFC 3339.
    pub expires: Option<String>,
    pub asked_by: String,
}

pub(super) fn hash(bytes: &[u8]) -> String {
    HEXLOWER.encode(&sha256(bytes))
}

impl Invitation {
    pub fn is_open(&self, now_s: u64) -> bool {
        self.key.is_none() && !self.is_withdrawn && now_s < self.expires_s
    }

    pub fn expires(&self) -> Option<String> {
        rfc3339(self.expires_s.saturating_mul(1_000_000))
    }

    pub fn state(&self, now_s: u64) -> &'static str {
        match self.key {
            _ if self.is_withdrawn => "withdrawn",
            Some(_) => "used",
            None if self.is_open(now_s) => "open",
            None => "expired",
        }
    }
}

impl Ledger {
    /// The first of `names` that nobody has, had, or is invited under.
    pub fn free_name(
        &self,
        mut names: impl Iterator<Item = String>,
        status: &Status,
        now_s: u64,
    ) -> Option<String> {
        names.find(|name| {
            !self.names.contains(name)
                && status.node(name).is_none()
                && !self.invitations.iter().any(|other| other.name == *name && other.is_open(now_s))
        })
    }

    pub fn add(&mut self, invitation: Invitation, now_s: u64) -> Result<()> {
        let open = Vec::from_iter(self.invitations.iter().filter(|other| other.is_open(now_s)));
        if open.iter().any(|other| other.name == invitation.name) {
            let name = quoted(&invitation.name);
            return refuse(format!(
                "{name} is invited already. To take that back: packmaster invite --withdraw {name}"
            ));
        }
        if open.len() >= OPEN_MAX {
            return refuse(format!(
                "{OPEN_MAX} invitations are open: see `packmaster invite --list`, and withdraw some"
            ));
        }
        let awaits_admission = |old: &Invitation| old.key.is_some() && !old.is_admitted;
        self.invitations
            .retain(|old| now_s < old.expires_s.saturating_add(KEPT_S) || awaits_admission(old));
        self.invitations.push(invitation);
        Ok(())
    }

    /// Binds the invitation to the key. The same key may come again, also later, since an answer can be lost.
    pub fn redeem(&mut self, secret: &[u8], public_key: &[u8], now_s: u64) -> Result<Invitation> {
        const REMEDY: &str = "`packmaster invite` makes another one";
        let (secret, key) = (hash(secret), hash(public_key));
        let Some(invitation) = self.invitations.iter_mut().find(|known| known.secret == secret)
        else {
            return refuse(format!("this token is not known: {REMEDY}"));
        };
        match &invitation.key {
            _ if invitation.is_withdrawn => {
                return refuse(format!("this token was withdrawn: {REMEDY}"));
            }
            Some(bound) if *bound != key => {
                return refuse(format!(
                    "this token was used already, and works for one host only: {REMEDY}"
                ));
            }
            None if !invitation.is_open(now_s) => {
                return refuse(format!(
                    "this token expired at {}: {REMEDY}",
                    invitation.expires().unwrap_or_default()
                ));
            }
            _ => invitation.key = Some(key),
        }
        self.names.insert(invitation.name.clone());
        Ok(invitation.clone())
    }

    /// Notes the certificates of the members. Returns the serial numbers of those that were removed.
    pub fn follow(&mut self, status: &Status) -> Vec<String> {
        for node in &status.nodes {
            self.names.insert(node.name.clone());
            self.mark_admitted(&node.name);
            self.member(node.id, status).serials.extend(
                node.certificate.as_ref().and_then(|certificate| certificate.serial.clone()),
            );
        }
        // A node that reads its log again has states from before a member was added.
        let is_current = status.own().is_some_and(|own| own.in_step);
        let is_removed = |id: &u64, known: &mut Certified| {
            is_current
                && status.decisions > known.decision
                && status.nodes.iter().all(|node| node.id != *id)
        };
        let mut removed = Vec::from_iter(
            self.members.extract_if(.., is_removed).flat_map(|(_, known)| known.serials),
        );
        removed.retain(|serial| self.members.values().all(|known| !known.serials.contains(serial)));
        removed
    }

    /// A node has been added. It may be removed before it has reported its certificate.
    pub fn on_admitted(&mut self, status: &Status, name: &str, serial: &str) {
        self.mark_admitted(name);
        if let Some(node) = status.node(name) {
            self.member(node.id, status).serials.insert(serial.to_owned());
        }
    }

    fn mark_admitted(&mut self, name: &str) {
        let used =
            self.invitations.iter_mut().filter(|used| used.name == name && used.key.is_some());
        used.for_each(|used| used.is_admitted = true);
    }

    fn member(&mut self, id: u64, status: &Status) -> &mut Certified {
        self.members
            .entry(id)
            .or_insert_with(|| Certified { decision: status.decisions, ..Certified::default() })
    }
}
