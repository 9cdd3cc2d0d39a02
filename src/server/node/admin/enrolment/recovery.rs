//! A node whose certificate the other members refuse contacts them anonymously, to find out whether the certificate has
//! expired and can be renewed, or whether the node was removed. A proxy with an expired certificate does the same.

use packmaster_core::admin::model::Status;
use packmaster_core::admin::model::words::NodeRole;
use packmaster_proto::entry::Reply;

use super::{EnrolmentService, other_members};
use crate::enrolment::ledger::EnrolmentLedger;
use crate::enrolment::renewal::request_anonymous_renewal;
use crate::enrolment::{EnrolmentError, Result, refuse};
use crate::security::issuing::CertificateFields;
use crate::system::lock;

/// If this node's certificate is invalid or no member answers, asks the other members anonymously. Returns whether this
/// node was removed.
pub(super) fn renew_or_detect_removal(this: &EnrolmentService, status: &Status) -> Result<bool> {
    let is_valid = CertificateFields::read(&this.directory.files().cert)?.is_valid_now();
    if is_valid && other_members(status).any(|node| node.answering) {
        return Ok(false);
    }
    let mut refusal = None;
    for node in other_members(status) {
        let keys = this.credentials.get();
        let reply = request_anonymous_renewal(&this.directory, &keys, &node.addresses.peer);
        match reply.map_err(EnrolmentError::from) {
            Ok(reply) if reply.is_removed => return Ok(true),
            Ok(reply) if !reply.certificate.is_empty() => {
                let _turn = lock(&this.issuer);
                this.apply_refresh_reply(&reply)?;
                return Ok(false);
            }
            Err(error @ EnrolmentError::Refused(_)) if !is_valid => refusal = Some(error),
            _ => {}
        }
    }
    refusal.map_or(Ok(false), Err)
}

/// Answers an unauthenticated caller, which learns only about the certificate that it has sent.
pub(super) fn answer(this: &EnrolmentService, certificate: &str, status: &Status) -> Result<Reply> {
    let Ok(issued) = CertificateFields::parse(certificate) else {
        return refuse("this is no certificate");
    };
    if EnrolmentLedger::read(&this.directory)?.removed_member_serials.contains(&issued.serial_hex) {
        let stays = status
            .own_node()
            .is_some_and(|own| own.in_step && own.raft_voter && !own.is(NodeRole::Leaving));
        let ca = stays.then(|| lock(&this.issuer).make_ca_key_durable().ok()).flatten();
        let voter_has_key_of = ca.unwrap_or_default().into();
        return Ok(Reply { is_removed: true, voter_has_key_of, ..Reply::default() });
    }
    let issuer = lock(&this.issuer);
    if issued.is_valid_now() || !issuer.has_key() {
        return Ok(Reply::default());
    }
    let checked = CertificateFields::verify_as_of_expiry(certificate, &this.credentials.get());
    issuer.renew_expired(&checked.or_else(|error| refuse(error.to_string()))?, status)
}
