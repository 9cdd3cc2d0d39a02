//! Serves a connection to the enrolment endpoint on the peer port: one request, and its reply.

use std::net::IpAddr;

use bytes::Bytes;
use packmaster_proto::entry::{NodeRequest, Reply, Request};
use tokio::time::timeout;

use super::listener::{PeerPortContext, ProtocolError};
use crate::net::HELLO_TIMEOUT;
use crate::net::frame::{self, FrameError, FrameReader};
use crate::node::admin::enrolment::{EnrolmentCaller, EnrolmentMessage, answer_caller};
use crate::security::MaybeTlsStream;
use crate::security::issuing::CertificateFields;

pub(super) async fn converse(
    port: &PeerPortContext,
    mut frames: FrameReader<MaybeTlsStream>,
    first: Bytes,
    from: IpAddr,
) -> Result<(), ProtocolError> {
    let call = match frame::decode::<Request>("request", first.clone())?.kind {
        Some(request) => EnrolmentMessage::Request(request),
        None => frame::decode::<NodeRequest>("request", first)?
            .kind
            .map_or(EnrolmentMessage::Unknown, EnrolmentMessage::Node),
    };
    let chain = frames.stream().peer_certificate();
    let caller = chain.leaf_certificate().map(CertificateFields::from_der).transpose();
    let certificate = caller.map_err(|why| ProtocolError::WrongCertificate(why.to_string()))?;
    let is_stranger = certificate.is_none();
    let enrolment = port.gateway.enrolment().ok_or(ProtocolError::UnknownKind)?;
    let look_at = |node, address: &str| {
        port.book.record_announced_address(node, address);
        port.bells.heard(node);
    };
    let caller = EnrolmentCaller { certificate, address: from, try_member_address: &look_at };
    let reply = match enrolment.refusal_of_copy() {
        // The caller means the original, whose address this node has. Paths are not for strangers.
        Some(_) => {
            let refused =
                "this node runs in a copy of its directory: see `packmaster status` there"
                    .to_owned();
            Reply { refused, may_pass: true, ..Reply::default() }
        }
        None => answer_caller(enrolment, &port.gateway, call, caller).await,
    };
    let sent = timeout(HELLO_TIMEOUT, frame::send(frames.stream(), &reply)).await;
    sent.map_err(|_| ProtocolError::Mute)?.map_err(FrameError::Io)?;
    if is_stranger && !reply.refused.is_empty() {
        return Err(ProtocolError::Stranger(reply.refused));
    }
    Ok(())
}
