//! A connection to the peer port that is for the port of entry: one request, and its reply.

use std::net::IpAddr;

use bytes::Bytes;
use packmaster_proto::entry::Request;
use tokio::time::timeout;

use super::listener::{PeerPort, ProtocolError};
use crate::net::HELLO_WITHIN;
use crate::net::frame::{self, FrameError, FrameReader};
use crate::node::admin::enrolment::answer_caller;
use crate::security::Socket;
use crate::security::issuing::Issued;

pub(super) async fn converse(
    port: &PeerPort,
    mut frames: FrameReader<Socket>,
    first: Bytes,
    from: IpAddr,
) -> Result<(), ProtocolError> {
    let request: Request = frame::decode("request", first)?;
    let caller = frames.stream().peer_certificate().own().map(Issued::of).transpose();
    let caller = caller.map_err(|why| ProtocolError::WrongCertificate(why.to_string()))?;
    let is_stranger = caller.is_none();
    let enrolment = port.gateway.enrolment().ok_or(ProtocolError::UnknownKind)?;
    let reply = answer_caller(enrolment, &port.gateway, request, caller, from).await;
    timeout(HELLO_WITHIN, frame::send(frames.stream(), &reply))
        .await
        .map_err(|_| ProtocolError::Mute)?
        .map_err(FrameError::Io)?;
    if is_stranger && !reply.refused.is_empty() {
        Err(ProtocolError::Stranger(reply.refused))
    } else {
        Ok(())
    }
}
