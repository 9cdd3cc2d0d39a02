//! What a node does with the authority's key. Every call reads the files again, since administrators copy and edit them.
//!
//! A new authority comes in three steps, so that no connection is refused on the way: all trust both, all get new
//! certificates, and all drop the old one. The nodes report each step in the status.

use std::iter::once;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use data_encoding::HEXLOWER;
use packmaster_core::admin::authority::AuthorityStatus;
use packmaster_core::admin::model::Status;
use packmaster_core::admin::shell::quoted;
use packmaster_proto::entry::{self, Invite, Redeem, Reply, Token};
use serde::{Deserialize, Serialize};

use super::home::{Home, failed, read_json, write_json};
use super::keeper::REFRESH_EVERY;
use super::ledger::{Invitation, Ledger, Listed, hash};
use super::token::{self, SECRET_BYTES, certified_role, role_name};
use super::{EnrolmentError, Result, refuse};
use crate::security::issuing::{Bundle, Issued, check_name, own_key, replace};
use crate::security::{Authority, Role};
use crate::system::{wall_us, with_suffix};

const LEDGER: &str = "ledger.json";
/// The longest life of an invitation, in seconds.
pub const VALID_S_MAX: u64 = 7 * 86_400;
/// Proxies do not report the steps of a change, so each step lasts until they have asked twice.
const STEP: Duration = REFRESH_EVERY.saturating_mul(2).saturating_add(Duration::from_secs(2));

/// The answer to `packmaster invite`.
#[derive(Serialize, Deserialize)]
pub struct Invited {
    pub token: String,
    pub name: String,
    pub role: String,
    /// RFC 3339.
    pub expires: Option<String>,
    /// The peer address that the token leads to.
    pub address: String,
}

/// One for each process, behind a lock.
pub struct Issuer {
    home: Home,
    /// Since when all members trust the new authority, and since when all are certified by it.
    trusted: Option<Instant>,
    certified: Option<Instant>,
}

/// Makes an authority in a new home, and the certificate of its first node. It can be interrupted and repeated.
pub fn found(home: &Home, cluster: &str, node: &str) -> Result<()> {
    let key = own_key(&home.tls())?;
    create(home, cluster)?.write(&home.tls())?;
    let certificate = Authority::open(&home.authority())?.issue(Role::Node, node, &key, &[])?;
    Ok(replace(&home.files().cert, &certificate, 0o644)?)
}

/// An earlier authority is put aside.
fn create(home: &Home, cluster: &str) -> Result<Bundle> {
    let directory = home.authority();
    if directory.exists() {
        let aside = with_suffix(&directory, &format!(".replaced-{}", wall_us()));
        std::fs::rename(&directory, aside).map_err(|source| failed(&directory, source))?;
    }
    Authority::create(&directory, cluster)?;
    Ok(Bundle::read(&directory)?)
}

fn now_s() -> u64 {
    wall_us() / 1_000_000
}

impl Issuer {
    pub fn new(home: Home) -> Issuer {
        Issuer { home, trusted: None, certified: None }
    }

    /// Whether this node has the key of the newest authority that it trusts.
    pub fn has_key(&self) -> bool {
        self.open().is_ok()
    }

    /// The authority, and what everybody is to trust.
    fn open(&self) -> Result<(Authority, Bundle)> {
        let (trusted, own) =
            (Bundle::read(&self.home.tls())?, Bundle::read(&self.home.authority())?);
        if own.newest() != trusted.newest() {
            return refuse("the authority was replaced: `packmaster invite` makes another token");
        }
        Ok((Authority::open(&self.home.authority())?, trusted.joined(own)))
    }

    /// For the start of a node whose certificate cannot be used, such as after a year without running. Returns whether
    /// it has a new one, which needs the authority's key.
    pub(crate) fn renew_own(&self) -> Result<bool> {
        let files = self.home.files();
        let (Ok(own), Ok((authority, bundle))) = (Issued::read(&files.cert), self.open()) else {
            return Ok(false);
        };
        if own.is_valid_now() || bundle.has_revoked(&own) {
            return Ok(false);
        }
        replace(&files.cert, &authority.renew(&own)?, 0o644)?;
        Ok(true)
    }

    fn ledger_file(&self) -> PathBuf {
        self.home.authority().join(LEDGER)
    }

    /// The change is durable when this returns, and is dropped after an error.
    fn with_ledger<T>(&self, change: impl FnOnce(&mut Ledger) -> Result<T>) -> Result<T> {
        let before: Ledger = read_json(&self.ledger_file())?;
        let mut ledger = before.clone();
        let result = change(&mut ledger)?;
        if ledger != before {
            write_json(&self.ledger_file(), &ledger)?;
        }
        Ok(result)
    }

    /// `address` is the peer address of this node.
    pub fn invite(
        &self,
        invite: &Invite,
        asked_by: &str,
        address: &str,
        status: &Status,
    ) -> Result<Invited> {
        let ((authority, bundle), role) = (self.open()?, invite.role());
        if bundle.has_older() {
            return Err(EnrolmentError::NotNow(
                "the authority is being replaced: `packmaster ctl authority` shows how far that is"
                    .into(),
            ));
        }
        if !(1..=VALID_S_MAX).contains(&invite.valid_s) {
            return refuse("an invitation is valid for at least a second and at most 7 days");
        }
        let mut secret = vec![0; SECRET_BYTES];
        getrandom::fill(&mut secret).map_err(|error| EnrolmentError::Refused(error.to_string()))?;
        let is_node = certified_role(role) == Role::Node;
        let invitation = self.with_ledger(|ledger| {
            let prefix = if is_node { "n".to_owned() } else { role_name(role) };
            let name = Some(invite.name.clone()).filter(|name| !name.is_empty());
            let name = name
                .or_else(|| {
                    ledger.free_name((1..).map(|nth| format!("{prefix}{nth}")), status, now_s())
                })
                .unwrap_or_default();
            check_name("the one who is invited", &name)?;
            if name.starts_with(['.', '-']) {
                return refuse("a name begins with a letter or a digit");
            }
            if is_node {
                packmaster_core::control::check_name(&name)
                    .map_err(|why| EnrolmentError::Refused(why.to_string()))?;
            }
            let invitation = Invitation {
                name,
                role: role.into(),
                secret: hash(&secret),
                expires_s: now_s() + invite.valid_s,
                asked_by: asked_by.to_owned(),
                is_admitted: !is_node,
                ..Invitation::default()
            };
            ledger.add(invitation.clone(), now_s()).map(|()| invitation)
        })?;
        let token = Token {
            cluster: authority.cluster().to_owned(),
            authority: bundle.newest().fingerprint.clone().into(),
            issuer: Issued::read(&self.home.files().cert)?.identity.name,
            addresses: vec![address.to_owned()],
            role: role.into(),
            name: invitation.name.clone(),
            secret: secret.into(),
            cluster_id: token::short_id(status.cluster_id.as_deref().unwrap_or_default()).into(),
        };
        Ok(Invited {
            token: token::encode(&token),
            expires: invitation.expires(),
            name: invitation.name,
            role: role_name(role),
            address: address.to_owned(),
        })
    }

    pub fn list(&self) -> Result<Vec<Listed>> {
        let listed = |invitation: &Invitation| Listed {
            name: invitation.name.clone(),
            role: entry::Role::try_from(invitation.role).map(role_name).unwrap_or_default(),
            state: invitation.state(now_s()).to_owned(),
            expires: invitation.expires(),
            asked_by: invitation.asked_by.clone(),
        };
        self.with_ledger(|ledger| Ok(ledger.invitations.iter().map(listed).collect()))
    }

    /// Returns false if this node has no invitation with that name.
    pub fn withdraw(&self, name: &str) -> Result<bool> {
        self.with_ledger(|ledger| match ledger.invitations.iter_mut().rfind(|invitation| invitation.name == name) {
            None => Ok(false),
            Some(used) if used.key.is_some() => refuse(format!(
                "this invitation was used. Remove a member with `packmaster ctl member remove {name}`; for others, type on the host \
                 with the authority's key: packmaster cert --dir {} revoke {name}",
                quoted(&self.home.authority().to_string_lossy())
            )),
            Some(unused) => {
                unused.is_withdrawn = true;
                Ok(true)
            }
        })
    }

    pub fn redeem(&self, redeem: &Redeem) -> Result<Reply> {
        let (authority, bundle) = self.open()?;
        let (certificate, name) = self.with_ledger(|ledger| {
            let Invitation { name, role, .. } =
                ledger.redeem(&redeem.secret, &redeem.public_key, now_s())?;
            let role = entry::Role::try_from(role)
                .or_else(|_| refuse("the role of this invitation is not known"))?;
            let certificate =
                authority.issue(certified_role(role), &name, &redeem.public_key, &[])?;
            Ok((certificate, name))
        })?;
        if bundle.has_revoked(&Issued::parse(&certificate)?) {
            return refuse(format!(
                "the certificate of {name} was revoked: `packmaster invite` makes another token"
            ));
        }
        Ok(Reply { certificate, ..reply_with(&bundle) })
    }

    /// The role for which a node was invited, and by whom; None if it has been let in already.
    pub(crate) fn awaited_role(&self, caller: &Issued) -> Result<Option<(entry::Role, String)>> {
        let key = Some(hash(&caller.public_key));
        let ledger: Ledger = read_json(&self.ledger_file())?;
        match ledger
            .invitations
            .iter()
            .rfind(|used| used.key == key && used.name == caller.identity.name)
        {
            None => refuse("this node has not invited it"),
            Some(used) => Ok(entry::Role::try_from(used.role)
                .ok()
                .filter(|_| !used.is_admitted)
                .map(|role| (role, used.asked_by.clone()))),
        }
    }

    /// The caller has become a member.
    pub(crate) fn on_admitted(&self, caller: &Issued, status: &Status) -> Result<()> {
        self.with_ledger(|ledger| {
            ledger.on_admitted(status, &caller.identity.name, &caller.serial);
            Ok(())
        })
    }

    /// `lists` are the caller's. Those of a node may have what another holder of the key has revoked.
    pub(crate) fn refresh(&self, caller: &Issued, lists: &str, status: &Status) -> Result<Reply> {
        let is_member = |node: &&packmaster_core::admin::model::NodeStatus| {
            let certified =
                node.certificate.as_ref().and_then(|certificate| certificate.name.as_ref());
            once(&node.name).chain(certified).any(|name| *name == caller.identity.name)
        };
        let is_node = caller.identity.role == Role::Node;
        let is_member = is_node && status.nodes.iter().any(|node| is_member(&node));
        let (authority, bundle) = self.open()?;
        if bundle.has_revoked(caller) {
            return refuse("this certificate was revoked");
        }
        if is_member {
            authority.revoke_all(&bundle.revoked_in(lists)?)?;
        }
        let (_, bundle) = self.open()?;
        let is_due = match caller.is_from(bundle.newest()) {
            true => caller.is_due(),
            false => self.trusted.is_some_and(|since| since.elapsed() >= STEP),
        };
        let may_renew = if is_node { is_member } else { caller.renews_itself };
        let certificate =
            if is_due && may_renew { authority.renew(caller)? } else { String::new() };
        Ok(Reply { certificate, ..reply_with(&bundle) })
    }

    /// Revokes the certificates of removed members, and takes the steps of a change of the authority.
    pub(crate) fn follow(&mut self, status: &Status) -> Result<()> {
        let (authority, bundle) = self.open()?;
        self.with_ledger(|ledger| Ok(authority.revoke_all(&ledger.follow(status))?))?;
        let fingerprint = HEXLOWER.encode(&bundle.newest().fingerprint);
        let ours = status
            .authority
            .as_ref()
            .filter(|told| bundle.has_older() && told.fingerprint == fingerprint);
        let since = |before: Option<Instant>, lacking: fn(&AuthorityStatus) -> &[String]| {
            ours.filter(|told| lacking(told).is_empty())
                .map(|_| before.unwrap_or_else(Instant::now))
        };
        self.trusted = since(self.trusted, |told| &told.not_trusting);
        self.certified = since(self.certified, |told| &told.not_certified);
        if self.certified.is_some_and(|since| since.elapsed() >= STEP) {
            bundle.without_older().write(&self.home.tls())?;
        }
        Ok(())
    }

    /// Begins a change to a new authority, whose key this node has.
    pub(crate) fn replace(&mut self, status: &Status) -> Result<()> {
        if let Some(away) = status.nodes.iter().find(|node| !node.answering) {
            return refuse(format!(
                "{0} does not answer, and would be locked out. Start it, or if it is gone for good: packmaster ctl member remove {0}",
                quoted(&away.name)
            ));
        }
        if let Some(told) = status.authority.as_ref().filter(|told| !told.changing)
            && let Some(name) = told.not_trusting.first()
        {
            return refuse(format!(
                "{name} was configured by hand, and would be locked out: see \"Change the authority\" in guides/security.md"
            ));
        }
        let trusted = Bundle::read(&self.home.tls())?;
        // An authority is valid from a day before it is made.
        if trusted.newest().since + 86_400 >= now_s().cast_signed() {
            return refuse(
                "by the clock of this node the present authority is not older than a new one: check the clocks",
            );
        }
        (self.trusted, self.certified) = (None, None);
        Ok(trusted.joined(create(&self.home, &status.cluster)?).write(&self.home.tls())?)
    }
}

fn reply_with(bundle: &Bundle) -> Reply {
    Reply { authorities: bundle.authorities(), lists: bundle.lists(), ..Reply::default() }
}
