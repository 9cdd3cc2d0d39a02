//! What a node does with the CA key. Every call reads the files again, since administrators copy and edit them.
//!
//! The CA is replaced in three steps, so that no connection is refused meanwhile: all trust both CAs, all get new
//! certificates, and all drop the old CA. The nodes report each step in the status.

use std::collections::BTreeSet;
use std::io::ErrorKind;
use std::iter::once;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use data_encoding::HEXLOWER;
use packmaster_core::admin::model::{NodeStatus, Status};
use packmaster_core::admin::render::shell::quoted;
use packmaster_core::admin::status::authority::AuthorityStatus;
use packmaster_core::control::MEMBERS_MAX;
use packmaster_proto::entry::{self, Invite, Redeem, Reply, Token};
use serde::{Deserialize, Serialize};

use super::home::{EnrolmentDirectory, file_error, is_read_denied, replace_file};
use super::key_disks::{receipt, reporting_disk};
use super::ledger::{EnrolmentLedger, Invitation, InvitationRow, sha256_hex, unix_time_s};
use super::renewal::CERT_REFRESH_INTERVAL;
use super::token::{self, SECRET_BYTES, certified_role, role_name};
use super::{EnrolmentError, Result, refuse};
use crate::bound_fs;
use crate::disk::durable;
use crate::security::issuing::{CertificateFields, TrustBundle, check_name, ensure_key_pair};
use crate::security::{Authority, Role, SecurityError};
use crate::system::{wall_us, with_suffix};

/// The longest validity of an invitation, in seconds.
pub const VALID_S_MAX: u64 = 7 * 86_400;
/// The least duration of a step of a CA change. Proxies do not report their progress, so they get time to ask twice.
const CA_CHANGE_STEP_MIN: Duration =
    CERT_REFRESH_INTERVAL.saturating_mul(2).saturating_add(Duration::from_secs(2));

/// The answer to `packmaster invite`.
#[derive(Serialize, Deserialize)]
pub struct NewInvitation {
    pub token: String,
    pub name: String,
    pub role: String,
    /// The time of expiry, in RFC 3339 format.
    pub expires: Option<String>,
    /// The peer address that the token leads to.
    pub address: String,
}

/// Issues invitations and certificates. Each process has one, behind a lock.
pub struct Issuer {
    directory: EnrolmentDirectory,
    /// The time since which all members trust the new CA. `all_recertified_since` is the same for having certificates
    /// from it.
    all_trust_new_ca_since: Option<Instant>,
    all_recertified_since: Option<Instant>,
}

/// Creates a CA in a new home, and issues the certificate of its first node. It can be interrupted and repeated.
pub fn create_ca_and_first_cert(
    home: &EnrolmentDirectory,
    cluster: &str,
    node: &str,
) -> Result<()> {
    let key = ensure_key_pair(&home.tls())?;
    create_new_ca(home, cluster, 0)?.write(&home.tls())?;
    let certificate = Authority::open(&home.authority())?.issue(Role::Node, node, &key)?;
    replace_file(&home.files().cert, &certificate, 0o644)
}

/// Creates a CA that is newer than one that became valid at `earlier_s`, and moves an existing CA aside.
fn create_new_ca(home: &EnrolmentDirectory, cluster: &str, earlier_s: u64) -> Result<TrustBundle> {
    move_old_ca_aside(home)?;
    Authority::create_newer_than(&home.authority(), cluster, earlier_s)?;
    Ok(TrustBundle::read(&home.authority())?)
}

/// Renames the directory of an earlier CA, or a copy that cannot be used.
fn move_old_ca_aside(home: &EnrolmentDirectory) -> Result<()> {
    let directory = home.authority();
    let aside = with_suffix(&directory, &format!(".replaced-{}", wall_us()));
    match durable::rename(&directory, &aside) {
        Err(error) if error.kind() != ErrorKind::NotFound => Err(file_error(&directory, error)),
        _ => Ok(()),
    }
}

/// The first never-used name that consists of the usual prefix of this role, a number and `suffix`.
pub(crate) fn next_unused_name(
    ledger: &EnrolmentLedger,
    role: entry::Role,
    suffix: &str,
    status: &Status,
) -> String {
    let prefix = if certified_role(role) == Role::Node { "n".to_owned() } else { role_name(role) };
    let free = |name: String| ledger.first_unused_name(once(name), status, unix_time_s());
    (1..).find_map(|nth| free(free(format!("{prefix}{nth}"))? + suffix)).unwrap_or_default()
}

/// An invitation with the name of a member is for that member's new disk.
fn refuse_member_beyond_limit(name: &str, status: &Status) -> Result<()> {
    let is_member = |node: &NodeStatus| {
        let certified =
            node.certificate.as_ref().and_then(|certificate| certificate.name.as_deref());
        node.name == name || certified == Some(name)
    };
    if status.nodes.len() < MEMBERS_MAX || status.nodes.iter().any(is_member) {
        return Ok(());
    }
    refuse(format!(
        "the cluster has {MEMBERS_MAX} members, which is the limit. First remove one: packmaster ctl member remove NAME"
    ))
}

pub(crate) fn member_named_by_cert<'a>(
    status: &'a Status,
    issued: &CertificateFields,
) -> Option<&'a NodeStatus> {
    let is_named = |node: &&NodeStatus| {
        let certified = node.certificate.as_ref().and_then(|certificate| certificate.name.as_ref());
        once(&node.name).chain(certified).any(|name| *name == issued.identity.name)
    };
    if issued.identity.role == Role::Node { status.nodes.iter().find(is_named) } else { None }
}

impl Issuer {
    pub fn new(directory: EnrolmentDirectory) -> Issuer {
        Issuer { directory, all_trust_new_ca_since: None, all_recertified_since: None }
    }

    /// Whether this node has the key of the newest CA that it trusts.
    pub(crate) fn has_key(&self) -> bool {
        self.open_ca().is_ok()
    }

    /// Why the CA key in this home cannot be used. None if it is usable, missing, or that of a replaced CA.
    pub(crate) fn ca_key_error(&self) -> Option<String> {
        let Err(EnrolmentError::Security(error)) = self.open_ca() else { return None };
        self.directory.authority().exists().then(|| error.to_string())
    }

    /// Whether this node has a copy of the CA key that it cannot use because of the owner or the mode of a file.
    pub(crate) fn is_ca_key_inaccessible(&self) -> bool {
        match self.open_ca() {
            Err(EnrolmentError::Security(SecurityError::Exposed { .. })) => true,
            Err(EnrolmentError::Security(SecurityError::Read { path, .. })) => {
                self.directory.authority().exists() && is_read_denied(&path)
            }
            _ => false,
        }
    }

    pub(crate) fn ca_key_pem(&self) -> Result<String> {
        Ok(self.open_ca()?.0.private_key_pem())
    }

    /// Syncs the CA key, which an administrator may have copied here. Returns the fingerprint of its CA.
    pub(crate) fn make_ca_key_durable(&self) -> Result<Vec<u8>> {
        let (_, bundle) = self.open_ca()?;
        let directory = self.directory.authority();
        durable::sync_tree(&directory).map_err(|source| file_error(&directory, source))?;
        Ok(bundle.newest().fingerprint.clone())
    }

    pub(crate) fn store_received_ca_key(&self, key: &str) -> Result<()> {
        let stored = if self.has_key() { Ok(()) } else { self.install_ca_key(key) };
        // No key may stay where the status does not show it.
        let incoming = self.incoming_ca_dir();
        match bound_fs::remove_dir_all(&incoming) {
            Err(error) if error.kind() != ErrorKind::NotFound => {
                stored.and(Err(file_error(&incoming, error)))
            }
            _ => stored,
        }
    }

    fn install_ca_key(&self, key: &str) -> Result<()> {
        let directory = self.directory.authority();
        let trusted = TrustBundle::read(&self.directory.tls())?;
        Authority::create_from_key(&self.incoming_ca_dir(), trusted, key)?;
        move_old_ca_aside(&self.directory)?;
        durable::rename(&self.incoming_ca_dir(), &directory)
            .map_err(|source| file_error(&directory, source))
    }

    /// The directory into which a received CA key is written, before it gets its final name.
    fn incoming_ca_dir(&self) -> PathBuf {
        with_suffix(&self.directory.authority(), ".new")
    }

    /// Completes a `store_received_ca_key` that the end of the process has interrupted, or removes what that has left.
    pub(crate) fn resume_storing_ca_key(&self) -> Result<()> {
        let incoming = self.incoming_ca_dir();
        if !incoming.exists() {
            return Ok(());
        }
        let file = incoming.join("ca.key");
        match std::fs::read_to_string(&file) {
            Ok(key) => self.store_received_ca_key(&key),
            Err(error) if error.kind() == ErrorKind::NotFound => {
                bound_fs::remove_dir_all(&incoming).map_err(|source| file_error(&incoming, source))
            }
            Err(error) => Err(file_error(&file, error)),
        }
    }

    /// Opens the CA. Also returns the bundle that everybody is to trust.
    fn open_ca(&self) -> Result<(Authority, TrustBundle)> {
        let trusted = TrustBundle::read(&self.directory.tls())?;
        let own = TrustBundle::read(&self.directory.authority())?;
        if own.newest() != trusted.newest() {
            return refuse("the CA was replaced: run `packmaster invite` for a new token");
        }
        Ok((Authority::open(&self.directory.authority())?, trusted.merged_with(own)))
    }

    /// Renews this node's certificate if it is not valid now, as at a start after a year without running. Returns
    /// whether it was renewed, which needs the CA key.
    pub(crate) fn renew_own_cert_if_invalid(&self) -> Result<bool> {
        let files = self.directory.files();
        let own = CertificateFields::read(&files.cert);
        let Ok((authority, bundle)) = self.open_ca() else { return Ok(false) };
        let Ok(own) = own else { return Ok(false) };
        if own.is_valid_now() || bundle.has_revoked(&own) {
            return Ok(false);
        }
        replace_file(&files.cert, &authority.renew(&own)?, 0o644)?;
        Ok(true)
    }

    fn with_ledger<T>(&self, change: impl FnOnce(&mut EnrolmentLedger) -> Result<T>) -> Result<T> {
        EnrolmentLedger::update_on_disk(&self.directory, change)
    }

    /// Issues an invitation. `address` is the peer address of this node.
    pub fn invite(
        &self,
        invite: &Invite,
        asked_by: &str,
        address: &str,
        status: &Status,
    ) -> Result<NewInvitation> {
        let (authority, bundle) = self.open_ca()?;
        let role = invite.role();
        // The new host checks this node's certificate by the CA in the token.
        if !CertificateFields::read(&self.directory.files().cert)?.is_issued_by(bundle.newest()) {
            let why = "the CA is being replaced: `packmaster ctl authority` shows the progress";
            return Err(EnrolmentError::NotNow(why.into()));
        }
        if !(1..=VALID_S_MAX).contains(&invite.valid_s) {
            return refuse("an invitation must be valid for at least a second and at most 7 days");
        }
        let mut secret = vec![0; SECRET_BYTES];
        getrandom::fill(&mut secret).map_err(|error| EnrolmentError::Refused(error.to_string()))?;
        let is_node = certified_role(role) == Role::Node;
        let invitation = self.with_ledger(|ledger| {
            let name = match &invite.name[..] {
                "" => next_unused_name(ledger, role, "", status),
                name => name.to_owned(),
            };
            check_name("an invited host or user", &name)?;
            if name.starts_with(['.', '-']) {
                return refuse("a name must begin with a letter or a digit");
            }
            if is_node {
                packmaster_core::control::check_name(&name)
                    .map_err(|why| EnrolmentError::Refused(why.to_string()))?;
                refuse_member_beyond_limit(&name, status)?;
            }
            let invitation = Invitation {
                name,
                role: role.into(),
                secret_hash: sha256_hex(&secret),
                expires_at_s: unix_time_s() + invite.valid_s,
                asked_by: asked_by.to_owned(),
                is_admitted: !is_node,
                ..Invitation::default()
            };
            ledger.add_invitation(invitation.clone(), unix_time_s()).map(|()| invitation)
        })?;
        let token = Token {
            cluster: authority.cluster().to_owned(),
            authority: bundle.newest().fingerprint.clone().into(),
            issuer: CertificateFields::read(&self.directory.files().cert)?.identity.name,
            addresses: vec![address.to_owned()],
            role: role.into(),
            name: invitation.name.clone(),
            secret: secret.into(),
            cluster_id: token::short_id(status.cluster_id.as_deref().unwrap_or_default()).into(),
            is_private: status.private,
        };
        Ok(NewInvitation {
            token: token::encode(&token),
            expires: invitation.expiry_rfc3339(),
            name: invitation.name,
            role: role_name(role),
            address: address.to_owned(),
        })
    }

    pub fn list(&self) -> Result<Vec<InvitationRow>> {
        let listed = |invitation: &Invitation| InvitationRow {
            name: invitation.name.clone(),
            role: entry::Role::try_from(invitation.role).map_or_default(role_name),
            state: invitation.state_name(unix_time_s()).to_owned(),
            expires: invitation.expiry_rfc3339(),
            asked_by: invitation.asked_by.clone(),
        };
        let all = EnrolmentLedger::read(&self.directory)?.invitations;
        Ok(all.iter().filter(|invitation| !invitation.is_unsent).map(listed).collect())
    }

    /// Withdraws an open invitation. Returns false if this node knows no invitation with that name, and true also for
    /// one that has expired or was withdrawn before. Fails if the invitation was already used.
    pub fn withdraw(&self, name: &str) -> Result<bool> {
        self.with_ledger(|ledger| {
            if ledger.withdraw_open_invitations(name, unix_time_s()) {
                return Ok(true);
            }
            match ledger.invitations.iter().rfind(|invitation| invitation.name == name) {
                Some(used) if used.key.is_some() => refuse(format!(
                    "this invitation was already used. To remove a member, run `packmaster ctl member remove {name}`. \
                     For anybody else: packmaster ctl authority --revoke {name}"
                )),
                ended => Ok(ended.is_some()),
            }
        })
    }

    pub fn redeem(&self, redeem: &Redeem) -> Result<Reply> {
        let (authority, bundle) = self.open_ca()?;
        let certificate = self.with_ledger(|ledger| {
            let Invitation { name, role, secret_hash, .. } =
                ledger.redeem(&redeem.secret, &redeem.public_key, unix_time_s())?;
            let role = entry::Role::try_from(role)
                .or_else(|_| refuse("the role of this invitation is not known"))?;
            let certificate = authority.issue(certified_role(role), &name, &redeem.public_key)?;
            let issued = CertificateFields::parse(&certificate)?;
            if bundle.has_revoked(&issued) || ledger.revoked_serials.contains(&issued.serial_hex) {
                return refuse(format!(
                    "the certificate of {name} was revoked: run `packmaster invite` for a new token"
                ));
            }
            let used = ledger.invitations.iter_mut().filter(|used| used.secret_hash == secret_hash);
            used.for_each(|used| used.cert_serial = Some(issued.serial_hex.clone()));
            ledger.record_issued(issued);
            Ok(certificate)
        })?;
        Ok(Reply { certificate, ..trust_bundle_reply(&bundle) })
    }

    /// The role for which a node was invited, and by whom; None if it has been admitted already.
    pub(crate) fn pending_admission_role(
        &self,
        caller: &CertificateFields,
    ) -> Result<Option<(entry::Role, String)>> {
        let key = Some(sha256_hex(&caller.public_key));
        let ledger = EnrolmentLedger::read(&self.directory)?;
        let is_callers = |used: &&Invitation| used.key == key && used.name == caller.identity.name;
        let Some(used) = ledger.invitations.iter().rfind(is_callers) else {
            return refuse("this node has no invitation for this certificate");
        };
        match entry::Role::try_from(used.role) {
            Ok(role) if !used.is_admitted => Ok(Some((role, used.asked_by.clone()))),
            _ => Ok(None),
        }
    }

    pub(crate) fn record_admission(
        &self,
        caller: &CertificateFields,
        status: &Status,
    ) -> Result<()> {
        self.with_ledger(|ledger| {
            ledger.record_admitted_cert(status, &caller.identity.name, &caller.serial_hex);
            Ok(())
        })
    }

    /// Answers a request for the current CAs and revocations, and renews the caller's certificate if it is due. If the
    /// caller is a member, its revocation `lists` are merged, since another holder of the CA key may have added
    /// entries.
    pub(crate) fn answer_refresh(
        &self,
        caller: &CertificateFields,
        lists: &str,
        status: &Status,
    ) -> Result<Reply> {
        let is_node = caller.identity.role == Role::Node;
        let is_member = member_named_by_cert(status, caller).is_some();
        let (authority, bundle) = self.open_ca()?;
        if bundle.has_revoked(caller) {
            return refuse("this certificate was revoked");
        }
        if is_member {
            authority.revoke_hex_serials(&bundle.revoked_serials_in(lists)?)?;
        }
        let (_, bundle) = self.open_ca()?;
        let is_due = if caller.is_issued_by(bundle.newest()) {
            caller.is_due_for_renewal()
        } else {
            self.all_trust_new_ca_since.is_some_and(|since| since.elapsed() >= CA_CHANGE_STEP_MIN)
        };
        let may_renew = if is_node { is_member } else { caller.is_auto_renewed };
        let certificate =
            if is_due && may_renew { authority.renew(caller)? } else { String::new() };
        Ok(Reply { certificate, ..trust_bundle_reply(&bundle) })
    }

    /// Renews the expired certificate of a member or of an invited proxy, which the caller has checked. The request
    /// needs no proof of who sends it, since the new certificate is useless without the owner's private key.
    pub(crate) fn renew_expired(&self, old: &CertificateFields, status: &Status) -> Result<Reply> {
        let (authority, bundle) = self.open_ca()?;
        let ledger = EnrolmentLedger::read(&self.directory)?;
        let is_proxy = old.identity.role == Role::Proxy;
        let is_current = if is_proxy {
            old.is_auto_renewed
        } else {
            member_named_by_cert(status, old)
                .is_some_and(|node| ledger.is_members_current_cert(node.id, &old.serial_hex))
        };
        let is_revoked = ledger.revoked_serials.contains(&old.serial_hex);
        if !is_current || !old.is_issued_by(bundle.newest()) || is_revoked {
            return refuse(format!(
                "this certificate cannot be renewed, because it is not known to belong to a member or a proxy. For a \
                 new certificate: packmaster invite --name {}{}",
                quoted(&old.identity.name),
                if is_proxy { " --role proxy" } else { "" }
            ));
        }
        Ok(Reply { certificate: authority.renew_or_reuse(old)?, ..trust_bundle_reply(&bundle) })
    }

    /// Updates the ledger from the members in `status`. With the CA key, it also signs the revocations, and advances a
    /// change of the CA.
    pub(crate) fn sync_ledger_and_ca(&mut self, status: &Status) -> Result<()> {
        let opened = self.open_ca().ok();
        let issued =
            opened.iter().map(|(authority, _)| authority.read_issued_certs()).next().transpose()?;
        let ledger = self.with_ledger(|ledger| {
            ledger.update_from_status(status, unix_time_s());
            self.update_key_disks(ledger, opened.is_some(), status)?;
            issued.into_iter().flatten().for_each(|issued| ledger.record_issued(issued));
            Ok(ledger.clone())
        })?;
        let Some((authority, bundle)) = opened else { return Ok(()) };
        authority.store_owner_names(&ledger.issued)?;
        authority.revoke_hex_serials(&Vec::from_iter(ledger.revoked_serials.iter().cloned()))?;
        let fingerprint = HEXLOWER.encode(&bundle.newest().fingerprint);
        let is_our_change =
            |ca: &&AuthorityStatus| bundle.has_older_roots() && ca.fingerprint == fingerprint;
        let change = status.authority.as_ref().filter(is_our_change);
        let is_left = |name: &String| ledger.left_out_of_ca_change.contains(name);
        // The old CA may be the only reason why a revoked member is still accepted.
        let is_revoked =
            |name: &String| status.node(name).is_some_and(|node| ledger.has_revoked(node));
        let is_awaited = |name: &String| !is_left(name) && !is_revoked(name);
        let is_trusted = change.is_some_and(|ca| !ca.not_trusting.iter().any(is_awaited));
        let is_certified = change.is_some_and(|ca| ca.not_certified.iter().all(is_revoked));
        self.all_trust_new_ca_since =
            is_trusted.then(|| self.all_trust_new_ca_since.unwrap_or_else(Instant::now));
        self.all_recertified_since =
            is_certified.then(|| self.all_recertified_since.unwrap_or_else(Instant::now));
        if self.all_recertified_since.is_some_and(|since| since.elapsed() >= CA_CHANGE_STEP_MIN) {
            bundle.without_older_roots().write(&self.directory.tls())?;
        }
        Ok(())
    }

    fn update_key_disks(
        &self,
        ledger: &mut EnrolmentLedger,
        has_key: bool,
        status: &Status,
    ) -> Result<()> {
        ledger.key_disks.record_holders(status);
        let Some(own) = status.own_node() else { return Ok(()) };
        if let Some(disk) = reporting_disk(own) {
            // A rescue gives this very directory another disk id, and the cluster another id.
            if ledger.own_disk != *disk && ledger.own_cluster != status.cluster_id {
                ledger.key_disks.record_renamed(&ledger.own_disk, status);
            }
            ledger.own_cluster.clone_from(&status.cluster_id);
            ledger.key_disks.expect_receipt(disk, own, &receipt(&self.directory, disk)?);
            ledger.own_disk.clone_from(disk);
        }
        // A node that has been given the key has long had the ledgers of the others.
        if has_key && own.in_step && !ledger.removed_member_serials.is_empty() {
            ledger.key_disks.record_unlisted_first_member(status);
        }
        Ok(())
    }

    /// Begins a change to a new CA, whose key this node has. Returns the members that cannot fetch it, and so need a
    /// new invitation. Without `force`, it refuses to leave members behind that might only be stopped.
    pub(crate) fn begin_ca_replacement(
        &mut self,
        status: &Status,
        force: bool,
    ) -> Result<BTreeSet<String>> {
        let files = self.directory.files();
        let trusted = TrustBundle::read(&self.directory.tls())?;
        let own = CertificateFields::read(&files.cert)?;
        let has_expired =
            |node: &NodeStatus| node.certificate.as_ref().is_some_and(|cert| cert.days_left < 0);
        let others = || status.nodes.iter().filter(|node| node.name != status.answered_by);
        if !own.is_valid_now() && status.own_node().is_some_and(|own| !has_expired(own)) {
            return refuse(
                "the certificate of this node is valid by the cluster's time, but not by the clock of its host: \
                 correct that clock",
            );
        }
        if let Some(away) = others().find(|node| !node.answering && !force) {
            return refuse(format!(
                "{0} does not answer, and would be locked out. If it has the CA key, start it instead. If it is lost, \
                 and the cluster has a majority: packmaster ctl member remove {0} --force --reason lost --wait. To \
                 continue now, and invite it again later: packmaster ctl authority --replace --force",
                quoted(&away.name)
            ));
        }
        let ledger = EnrolmentLedger::read(&self.directory)?;
        if ledger.revoked_serials.contains(&own.serial_hex) {
            let why = "the certificate of this node was revoked: run this on another member's host";
            return refuse(why);
        }
        let is_left = |node: &&NodeStatus| {
            !own.is_valid_now() || !node.answering || has_expired(node) || ledger.has_revoked(node)
        };
        let left = BTreeSet::from_iter(others().filter(is_left).map(|node| node.name.clone()));
        if let Some(authority) = &status.authority
            && !authority.changing
            && let Some(name) = authority.not_trusting.iter().find(|name| !left.contains(*name))
        {
            return refuse(format!(
                "{name} was configured by hand, and would be locked out: see \"Change the authority\" in \
                 guides/security.md"
            ));
        }
        self.with_ledger(|ledger| {
            ledger.left_out_of_ca_change.clone_from(&left);
            // Withdraw the open invitations, because their tokens name the old CA.
            let open = ledger.invitations.iter_mut().filter(|open| open.is_open(unix_time_s()));
            open.for_each(|open| open.is_withdrawn = true);
            Ok(())
        })?;
        self.all_trust_new_ca_since = None;
        self.all_recertified_since = None;
        let new =
            create_new_ca(&self.directory, &status.cluster, trusted.newest().since.unsigned_abs())?;
        trusted.merged_with(new).write(&self.directory.tls())?;
        // Nobody accepts an expired certificate, so there is no reason to keep it for the first step.
        self.renew_own_cert_if_invalid()?;
        Ok(left)
    }
}

fn trust_bundle_reply(bundle: &TrustBundle) -> Reply {
    Reply { authorities: bundle.roots_pem(), lists: bundle.crls_pem(), ..Reply::default() }
}

#[cfg(test)]
mod tests {
    use packmaster_core::admin::{status, testing};

    use super::*;

    #[test]
    fn a_full_cluster_invites_only_the_new_disks_of_its_members() {
        let mut status = status::status(&testing::view(1));
        status.nodes.resize(MEMBERS_MAX - 1, status.nodes[1].clone());
        assert!(refuse_member_beyond_limit("n9", &status).is_ok());
        status.nodes.push(status.nodes[1].clone());
        assert!(refuse_member_beyond_limit("n9", &status).is_err());
        assert!(refuse_member_beyond_limit("n2", &status).is_ok());
    }
}
