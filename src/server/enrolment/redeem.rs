//! Turns a token into a key and a certificate. It can be interrupted and repeated: the key is durable before it is
//! used.

use std::net::IpAddr;
use std::time::{Duration, Instant};

use data_encoding::HEXLOWER;
use packmaster_core::datadir::rescue::known_state;
use packmaster_proto::entry::request::Kind;
use packmaster_proto::entry::{Redeem, Reply, Token};

use super::call::{CallError, call};
use super::home::{EnrolmentDirectory, file_error};
use super::ledger::sha256_hex;
use super::token::certified_role;
use super::{EnrolmentError, Result, refuse};
use crate::disk::posix::PosixDisk;
use crate::errln;
use crate::security::issuing::{CertificateFields, TrustBundle, ensure_key_pair, replace_file};
use crate::security::{PemFilePaths, Role, entry};
use crate::system::quoted_path;

/// How long to wait for a node that does not answer, as when all containers start at once.
const UNREACHABLE_TIMEOUT: Duration = Duration::from_secs(20);
const RETRY_PAUSE: Duration = Duration::from_millis(250);

/// Whether this home has got its certificate for this token.
pub fn has_redeemed(home: &EnrolmentDirectory, token: &Token) -> bool {
    home.metadata().is_ok_and(|note| note.invitation == sha256_hex(&token.secret))
}

/// Whether this is the directory of the node or proxy that the token invites.
pub fn is_invitees_directory(home: &EnrolmentDirectory, token: &Token) -> bool {
    let is_named = |issued: CertificateFields| {
        issued.identity.name == token.name && issued.identity.cluster == token.cluster
    };
    CertificateFields::read(&home.files().cert).is_ok_and(is_named)
        && check_directory_fits_token(home, token).is_ok()
}

/// Whether this directory belongs to the cluster that has made the token.
pub fn is_of_cluster(home: &EnrolmentDirectory, token: &Token) -> bool {
    home.identity().is_ok_and(|own| own.cluster == token.cluster)
        && is_same_cluster(home, token).unwrap_or(false)
}

/// Redeems a token with a new key, since an existing key may be revoked. The old key stays until that has succeeded.
pub fn redeem(home: &EnrolmentDirectory, token: &Token) -> Result<()> {
    redeem_for_address(home, token, String::new())
}

/// Like [`redeem`], for a node that will have this peer address. If another member has it, the token stays unused.
pub fn redeem_for_address(home: &EnrolmentDirectory, token: &Token, peer: String) -> Result<()> {
    check_directory_fits_token(home, token)?;
    let invitation = sha256_hex(&token.secret);
    let pending = home.tls().join(format!("pending-{}", &invitation[..16]));
    let public_key = ensure_key_pair(&pending)?;
    let redeem =
        Redeem { secret: token.secret.clone(), public_key: public_key.clone().into(), peer };
    let (reply, own) = request_certificate(token, redeem).inspect_err(|error| {
        // After a refusal this key is of no use. A directory that has nothing else is not left behind.
        if matches!(error, EnrolmentError::Refused(_)) && std::fs::remove_dir_all(&pending).is_ok()
        {
            let _ = std::fs::remove_dir(home.tls());
        }
    })?;
    let bundle = TrustBundle::parse(&reply.authorities, &reply.lists)?;
    let issued = CertificateFields::parse(&reply.certificate)?;
    if issued.public_key != public_key || issued.identity.name != token.name {
        return refuse("the cluster has answered with a certificate for somebody else");
    }
    let files = home.files();
    let key = PemFilePaths::of_directory(&pending).key;
    bundle.write(&home.tls())?;
    let key_pem = std::fs::read_to_string(&key).map_err(|source| file_error(&key, source))?;
    replace_file(&files.key, &key_pem, 0o600)?;
    replace_file(&files.cert, &reply.certificate, 0o644)?;
    files.load()?;
    home.change_note(|note| {
        note.invitation = invitation;
        note.cluster_id = HEXLOWER.encode(&token.cluster_id);
        // The inviter may have moved while there is no majority to record its new address.
        let moved = token.addresses.iter().filter(|address| !reply.nodes.contains(address));
        note.nodes = moved.chain(&reply.nodes).cloned().collect();
        note.own_address = Some(own);
        note.has_joined_private = token.is_private;
        note.is_joining = issued.identity.role == Role::Node;
    })?;
    std::fs::remove_dir_all(&pending).map_err(|source| file_error(&pending, source))
}

/// Refuses a token if the home belongs to another cluster, to another kind of owner, or to another node.
fn check_directory_fits_token(home: &EnrolmentDirectory, token: &Token) -> Result<()> {
    home.check_access()?;
    let path = quoted_path(home.path());
    let Ok(CertificateFields { identity, .. }) = CertificateFields::read(&home.files().cert) else {
        return Ok(());
    };
    let role = certified_role(token.role());
    let is_same_kind =
        role == identity.role || (role.is_administrator() && identity.role.is_administrator());
    if identity.cluster == token.cluster && !is_same_cluster(home, token)? {
        return refuse(format!(
            "{path} has the keys of another cluster that is also named {}, or of a CA that was replaced: name a \
             new directory with --data, and repeat the addresses that it was given, such as --listen or --port",
            token.cluster
        ));
    }
    let name_fits = role != Role::Node || identity.name == token.name;
    if identity.cluster == token.cluster && is_same_kind && name_fits {
        return Ok(());
    }
    let start = match identity.role {
        Role::Node => format!(". To start that node: packmaster join --data {path}"),
        _ => String::new(),
    };
    refuse(format!(
        "{path} belongs to {identity}, but this token is for {}: name a new directory with --data{start}",
        token.name
    ))
}

/// Whether home and token share the CA or the cluster id. A rescue changes the id, and a CA replacement the CA.
/// Whether this directory trusts the CA that the token names.
pub fn trusts_ca_of(home: &EnrolmentDirectory, token: &Token) -> bool {
    TrustBundle::read(&home.tls()).is_ok_and(|bundle| bundle.has_root(&token.authority))
}

fn is_same_cluster(home: &EnrolmentDirectory, token: &Token) -> Result<bool> {
    if trusts_ca_of(home, token) {
        return Ok(true);
    }
    if token.cluster_id.is_empty() {
        // A token of 0.3.0 has no cluster id. Nodes must be able to return after the CA was lost.
        return Ok(home.is_node());
    }
    let state = known_state(&PosixDisk::read_only(home.path())).ok().flatten();
    let mut ids = state.iter().flat_map(|state| state.cluster_ids());
    Ok(home.metadata()?.cluster_id == HEXLOWER.encode(&token.cluster_id)
        || ids.any(|id| id.starts_with(&token.cluster_id)))
}

fn request_certificate(token: &Token, redeem: Redeem) -> Result<(Reply, IpAddr)> {
    let tls = entry::invited_client_config(&token.authority, &token.cluster, &token.issuer)
        .or_else(|error| refuse(error.to_string()))?;
    let mut began = Instant::now();
    let mut has_printed = false;
    for address in token.addresses.iter().cycle() {
        let answer = call(address, &tls, Kind::Redeem(redeem.clone()));
        // A node with a large file takes minutes to start.
        if matches!(answer, Err(CallError::Starting(_))) {
            began = Instant::now();
        }
        match answer.map_err(EnrolmentError::from) {
            Err(EnrolmentError::NotNow(why)) if began.elapsed() >= UNREACHABLE_TIMEOUT => {
                let why = describe_unreachable(&token.issuer, &why);
                return Err(EnrolmentError::NotNow(format!("cannot reach {why}")));
            }
            Err(EnrolmentError::NotNow(why)) if !has_printed => {
                has_printed = true;
                errln!("waiting for {}", describe_unreachable(&token.issuer, &why))
            }
            Err(EnrolmentError::NotNow(_)) => std::thread::sleep(RETRY_PAUSE),
            answer => return answer,
        }
    }
    refuse("this token has no address")
}

/// `why` has the address. A node with several networks may have chosen one that this host is not in.
fn describe_unreachable(issuer: &str, why: &str) -> String {
    format!(
        "{issuer} ({why}). Check that the node is running, and that no firewall blocks this port. If this host reaches \
         {issuer} only at another address, get a new token there: packmaster invite --advertise ADDRESS"
    )
}
