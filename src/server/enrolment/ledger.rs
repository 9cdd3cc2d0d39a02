//! What every member knows of the cluster's invitations, certificates and revocations.
//!
//! Each member has a copy, and any two copies can be merged in any order, because facts are only added. So the members
//! exchange their copies whenever they reach each other, and need no majority.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Mutex;

use data_encoding::HEXLOWER;
use packmaster_core::admin::model::{NodeStatus, Status};
use packmaster_core::admin::render::shell::quoted;
use packmaster_core::admin::rfc3339;
use serde::{Deserialize, Serialize};

use super::home::{EnrolmentDirectory, read_json, write_json};
use super::key_disks::KeyDisks;
use super::{Result, refuse};
use crate::security::Role;
use crate::security::entry::sha256;
use crate::security::issuing::CertificateFields;
use crate::system::{lock, wall_us};

const LEDGER_FILE_NAME: &str = "ledger.json";
pub(super) const OPEN_INVITATIONS_MAX: usize = 256;
/// For this long after its expiry, an invitation is still listed, and a refusal still gives the true reason.
const KEEP_AFTER_EXPIRY_S: u64 = 7 * 86_400;

/// A member's stored record of the cluster's invitations, certificates and revocations.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct EnrolmentLedger {
    pub invitations: Vec<Invitation>,
    /// The names of all past and present members, and of all who have used an invitation. By default they are not
    /// given out again.
    #[serde(rename = "names")]
    pub used_names: BTreeSet<String>,
    /// Maps the serial number of each certificate, in hexadecimal, to the name of its owner.
    pub issued: BTreeMap<String, String>,
    /// For serial numbers in `issued`: whether they belong to an invited proxy. 0.5.0 has not recorded that.
    pub is_of_proxy: BTreeMap<String, bool>,
    /// Serial numbers that a member with the CA key must put on the revocation list.
    #[serde(rename = "revoked")]
    pub revoked_serials: BTreeSet<String>,
    /// The serial numbers in `revoked_serials` that belong to removed members.
    #[serde(rename = "removed")]
    pub removed_member_serials: BTreeSet<String>,
    pub key_disks: KeyDisks,
    /// The id of this node's disk in `key_disks`, and that of its cluster at the time. They are not shared.
    pub own_disk: String,
    pub own_cluster: Option<String>,
    /// What this node has seen of the members, by their ids. It is not shared.
    members: BTreeMap<u64, MemberCertSerials>,
    /// The members that the last change of the CA by this node does not wait for. It is not shared.
    #[serde(rename = "left_behind")]
    pub left_out_of_ca_change: BTreeSet<String>,
}

/// The ledger's record of one invitation, whether it is open or not.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Invitation {
    pub name: String,
    /// The invited role, as the numeric value of an `entry::Role`.
    pub role: i32,
    /// SHA-256 of the invitation's secret, in hexadecimal.
    #[serde(rename = "secret")]
    pub secret_hash: String,
    #[serde(rename = "expires_s")]
    pub expires_at_s: u64,
    pub asked_by: String,
    /// SHA-256 of the public key for which the invitation was redeemed, in hexadecimal.
    pub key: Option<String>,
    /// The serial number of the certificate that was issued for this invitation.
    #[serde(rename = "serial")]
    pub cert_serial: Option<String>,
    pub is_withdrawn: bool,
    /// The invitation was withdrawn before anybody saw its token, because its name might not have been unique.
    pub is_unsent: bool,
    /// The invited node has been a member. After a removal, this invitation does not admit it again.
    pub is_admitted: bool,
}

/// The serial numbers of one member's certificates, which are revoked when the member is removed or its disk is
/// replaced.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
struct MemberCertSerials {
    serials: BTreeSet<String>,
    /// The serial number that the member has last reported.
    #[serde(rename = "current")]
    current_serial: Option<String>,
    /// The number of a cluster decision at which this node was a member.
    decision: u64,
    /// The member's disk, and the number of a cluster decision at which the member had it.
    #[serde(rename = "disk")]
    disk_and_decision: Option<(String, u64)>,
}

impl MemberCertSerials {
    /// Follows the member's disk. Once a new disk has reported its certificate, returns the serial numbers of the
    /// member's other certificates.
    fn note_disk_change(&mut self, node: &NodeStatus, status: &Status) -> Option<Vec<String>> {
        let present = node.disk_id.as_ref()?;
        let (known, decision) =
            self.disk_and_decision.get_or_insert_with(|| (present.clone(), status.decisions));
        // A node that replays its log sees earlier disks.
        if *known == *present || status.decisions <= *decision || !status.own_node()?.in_step {
            return None;
        }
        let certificate =
            node.certificate.as_ref().filter(|certificate| certificate.disk_id == node.disk_id)?;
        let in_use = certificate.serial.as_ref()?;
        self.disk_and_decision = Some((present.clone(), status.decisions));
        Some(self.serials.iter().filter(|serial| *serial != in_use).cloned().collect())
    }
}

/// The names of those who can renew a proxy's certificate, however long ago it has expired.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct RenewableProxies {
    pub proxies: BTreeSet<String>,
    /// A node before 0.6.0 has issued their certificates, and nobody knows their role.
    pub possible_proxies: BTreeSet<String>,
}

/// A line of `packmaster invite --list`.
#[derive(Debug, Serialize, Deserialize)]
pub struct InvitationRow {
    pub name: String,
    pub role: String,
    /// `open`, `used`, `expired` or `withdrawn`.
    pub state: String,
    /// The time of expiry, in RFC 3339 format.
    pub expires: Option<String>,
    pub asked_by: String,
}

impl InvitationRow {
    /// Whether the invitation can still be used.
    pub fn is_open(&self) -> bool {
        self.state == "open"
    }
}

pub(crate) fn unix_time_s() -> u64 {
    wall_us() / 1_000_000
}

pub(crate) fn sha256_hex(bytes: &[u8]) -> String {
    HEXLOWER.encode(&sha256(bytes))
}

impl Invitation {
    pub fn is_open(&self, now_s: u64) -> bool {
        self.key.is_none() && !self.is_withdrawn && now_s < self.expires_at_s
    }

    fn is_still_retained(&self, now_s: u64) -> bool {
        let awaits_admission = self.key.is_some() && !self.is_admitted;
        awaits_admission || now_s < self.expires_at_s.saturating_add(KEEP_AFTER_EXPIRY_S)
    }

    pub fn expiry_rfc3339(&self) -> Option<String> {
        rfc3339(self.expires_at_s.saturating_mul(1_000_000))
    }

    pub fn state_name(&self, now_s: u64) -> &'static str {
        match self.key {
            _ if self.is_withdrawn => "withdrawn",
            Some(_) => "used",
            None if self.is_open(now_s) => "open",
            None => "expired",
        }
    }
}

impl EnrolmentLedger {
    /// Changes the ledger of this node. The change is durable when this returns, and is dropped after an error.
    pub fn update_on_disk<T>(
        home: &EnrolmentDirectory,
        change: impl FnOnce(&mut EnrolmentLedger) -> Result<T>,
    ) -> Result<T> {
        static TURN: Mutex<()> = Mutex::new(());
        let _turn = lock(&TURN);
        let file = home.tls().join(LEDGER_FILE_NAME);
        let before: EnrolmentLedger = read_json(&file)?;
        let mut ledger = before.clone();
        // 0.3.0 kept the ledger beside the CA key. That copy may belong to another user, which the status reports.
        if let Ok(old) = read_json::<EnrolmentLedger>(&home.authority().join(LEDGER_FILE_NAME)) {
            if !file.exists() {
                ledger.members.clone_from(&old.members);
            }
            ledger.merge(old, unix_time_s());
        }
        let result = change(&mut ledger)?;
        if ledger != before {
            write_json(&file, &ledger)?;
        }
        Ok(result)
    }

    pub fn read(home: &EnrolmentDirectory) -> Result<EnrolmentLedger> {
        EnrolmentLedger::update_on_disk(home, |ledger| Ok(ledger.clone()))
    }

    /// The part that other members get, as JSON.
    pub fn to_shared_json(&self) -> Vec<u8> {
        let mut shared = self.clone();
        shared.members.clear();
        shared.own_disk.clear();
        shared.own_cluster = None;
        shared.left_out_of_ca_change.clear();
        serde_json::to_vec(&shared).expect("texts are always representable")
    }

    /// Adds what another member knows.
    pub fn merge(&mut self, other: EnrolmentLedger, now_s: u64) {
        for theirs in other.invitations {
            match self.invitations.iter_mut().find(|own| own.secret_hash == theirs.secret_hash) {
                Some(own) => {
                    own.key = own.key.take().or(theirs.key);
                    own.cert_serial = own.cert_serial.take().or(theirs.cert_serial);
                    own.is_withdrawn |= theirs.is_withdrawn;
                    own.is_unsent |= theirs.is_unsent;
                    own.is_admitted |= theirs.is_admitted;
                }
                None if theirs.is_still_retained(now_s) => self.invitations.push(theirs),
                None => {}
            }
        }
        self.key_disks.merge(other.key_disks);
        self.used_names.extend(other.used_names);
        self.issued.extend(other.issued);
        self.is_of_proxy.extend(other.is_of_proxy);
        self.revoked_serials.extend(other.revoked_serials);
        self.removed_member_serials.extend(other.removed_member_serials);
        // One member may have withdrawn an invitation while another, which did not know that yet, accepted it.
        let withdrawn = self.invitations.iter().filter(|invitation| invitation.is_withdrawn);
        self.revoked_serials
            .extend(withdrawn.filter_map(|invitation| invitation.cert_serial.clone()));
    }

    pub fn record_issued(&mut self, issued: CertificateFields) {
        let is_proxy = issued.identity.role == Role::Proxy && issued.is_auto_renewed;
        self.is_of_proxy.insert(issued.serial_hex.clone(), is_proxy);
        self.issued.insert(issued.serial_hex, issued.identity.name);
    }

    pub fn renewable_proxies(&self, status: &Status) -> RenewableProxies {
        let mut found = RenewableProxies::default();
        for (serial, name) in
            self.issued.iter().filter(|(serial, _)| !self.revoked_serials.contains(*serial))
        {
            match self.is_of_proxy.get(serial) {
                Some(true) => found.proxies.insert(name.clone()),
                None if status.node(name).is_none() => found.possible_proxies.insert(name.clone()),
                _ => continue,
            };
        }
        found
    }

    /// Withdraws the open invitations with this name. Returns whether there was one.
    pub fn withdraw_open_invitations(&mut self, name: &str, now_s: u64) -> bool {
        let mut was_open = false;
        for invitation in &mut self.invitations {
            if invitation.name == name && invitation.is_open(now_s) {
                invitation.is_withdrawn = true;
                was_open = true;
            }
        }
        was_open
    }

    /// Revokes all certificates and open invitations with this name. Returns whether one was still valid, and None if
    /// the name is unknown.
    pub fn revoke_by_name(&mut self, name: &str, now_s: u64) -> Option<bool> {
        let owned = self.issued.iter().filter(|(_, owner)| *owner == name);
        let serials = Vec::from_iter(owned.map(|(serial, _)| serial.clone()));
        let is_known = !serials.is_empty() || self.invitations.iter().any(|it| it.name == name);
        let was_valid = self.withdraw_open_invitations(name, now_s)
            || serials.iter().any(|serial| !self.revoked_serials.contains(serial));
        self.revoked_serials.extend(serials);
        is_known.then_some(was_valid)
    }

    /// Whether the certificate that this member is last known to have used is revoked.
    pub fn has_revoked(&self, node: &NodeStatus) -> bool {
        let current = self.members.get(&node.id).and_then(|member| member.current_serial.as_ref());
        current.is_some_and(|serial| self.revoked_serials.contains(serial))
    }

    /// Whether this is the certificate that the member with this id is last known to have used.
    pub fn is_members_current_cert(&self, id: u64, serial: &str) -> bool {
        self.members.get(&id).is_some_and(|member| match &member.current_serial {
            Some(current) => current == serial,
            None => member.serials.contains(serial),
        })
    }

    /// The first of `names` that is not in use, was never used, and has no invitation.
    pub fn first_unused_name(
        &self,
        mut names: impl Iterator<Item = String>,
        status: &Status,
        now_s: u64,
    ) -> Option<String> {
        names.find(|name| {
            !self.used_names.contains(name)
                && status.node(name).is_none()
                && !self.invitations.iter().any(|other| other.name == *name && other.is_open(now_s))
        })
    }

    pub fn add_invitation(&mut self, invitation: Invitation, now_s: u64) -> Result<()> {
        let open = Vec::from_iter(self.invitations.iter().filter(|other| other.is_open(now_s)));
        if open.iter().any(|other| other.name == invitation.name) {
            let name = quoted(&invitation.name);
            return refuse(format!(
                "{name} is already invited. To cancel that invitation: packmaster invite --withdraw {name}"
            ));
        }
        if open.len() >= OPEN_INVITATIONS_MAX {
            return refuse(format!(
                "the limit of {OPEN_INVITATIONS_MAX} unused invitations is reached: see \
                 `packmaster invite --list`, and withdraw some"
            ));
        }
        self.invitations.push(invitation);
        Ok(())
    }

    /// Binds the invitation to the key. The same key may redeem it again at any time, since an answer can be lost.
    pub fn redeem(&mut self, secret: &[u8], public_key: &[u8], now_s: u64) -> Result<Invitation> {
        const REMEDY: &str = "run `packmaster invite` for a new token";
        let secret = sha256_hex(secret);
        let key = sha256_hex(public_key);
        let invitation = self.invitations.iter_mut().find(|known| known.secret_hash == secret);
        let Some(invitation) = invitation else {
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
                let expiry = invitation.expiry_rfc3339().unwrap_or_default();
                return refuse(format!("this token expired at {expiry}: {REMEDY}"));
            }
            _ => invitation.key = Some(key),
        }
        self.used_names.insert(invitation.name.clone());
        Ok(invitation.clone())
    }

    /// Records the certificates of the members, revokes those of removed members and of replaced disks, and forgets
    /// old invitations.
    pub fn update_from_status(&mut self, status: &Status, now_s: u64) {
        for node in &status.nodes {
            self.used_names.insert(node.name.clone());
            self.mark_invitation_admitted(&node.name);
            let serial =
                node.certificate.as_ref().and_then(|certificate| certificate.serial.clone());
            let member = self.member_serials_mut(node.id, status);
            member.serials.extend(serial.clone());
            member.current_serial = serial.or(member.current_serial.take());
            let replaced = member.note_disk_change(node, status);
            self.revoked_serials.extend(replaced.into_iter().flatten());
        }
        // A node that replays its log sees old states without the newer members, which must not count as removed.
        let is_current = status.own_node().is_some_and(|own| own.in_step);
        let is_removed = |id: &u64, known: &mut MemberCertSerials| {
            let is_listed = status.nodes.iter().any(|node| node.id == *id);
            is_current && status.decisions > known.decision && !is_listed
        };
        let former_members = self.members.extract_if(.., is_removed);
        let mut removed = Vec::from_iter(former_members.flat_map(|(_, known)| known.serials));
        removed.retain(|serial| self.members.values().all(|known| !known.serials.contains(serial)));
        self.revoked_serials.extend(removed.iter().cloned());
        self.removed_member_serials.extend(removed);
        // The clock may be ahead for a while, so ages are measured at most up to the newest invitation's expiry.
        let newest_s = self.invitations.iter().map(|invitation| invitation.expires_at_s).max();
        self.invitations.retain(|old| old.is_still_retained(now_s.min(newest_s.unwrap_or(0))));
    }

    /// Records the certificate of a node that was just added, since it may be removed before it reports that itself.
    pub fn record_admitted_cert(&mut self, status: &Status, name: &str, serial: &str) {
        self.mark_invitation_admitted(name);
        if let Some(node) = status.node(name) {
            self.member_serials_mut(node.id, status).serials.insert(serial.to_owned());
        }
    }

    fn mark_invitation_admitted(&mut self, name: &str) {
        let used =
            self.invitations.iter_mut().filter(|used| used.name == name && used.key.is_some());
        used.for_each(|used| used.is_admitted = true);
    }

    fn member_serials_mut(&mut self, id: u64, status: &Status) -> &mut MemberCertSerials {
        let new = MemberCertSerials { decision: status.decisions, ..MemberCertSerials::default() };
        self.members.entry(id).or_insert(new)
    }
}
