//! Lets a user of a member's host send requests to the other members, without a certificate of their own.
//!
//! `ctl` names another member in its hello on the host's socket. This node connects there with its own certificate,
//! names the user and the role, and then copies bytes in both directions. The other member checks each request against
//! that role. Only nodes made by `serve` or `join` take part.

use std::time::Duration;

use clap::ValueEnum;
use packmaster_core::admin::render::shell::printable;
use packmaster_core::versions;
use packmaster_proto::control::{Hello, HostUser};
use tokio::net::TcpStream;
use tokio::time::timeout;

use super::listener::PeerPortContext;
use crate::net::frame::{self, FrameReader, HELLO_BYTES_MAX};
use crate::security::{Identity, MaybeTlsStream, Principal, Role};

/// `ctl` waits 2 s for the answer to its hello.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(1500);

/// Where a request of `ctl` is answered: on this node, or by another member through this connection.
pub(super) enum RelayTarget {
    /// The address is this node's own.
    Here,
    Through(MaybeTlsStream),
}

/// Opens the route to a member. None if this node does not or cannot relay there; then `ctl` connects directly.
pub(super) async fn open_relay_to_member(
    port: &PeerPortContext,
    address: &str,
    user: &Identity,
    uid: u32,
) -> Option<RelayTarget> {
    let moved_to = port.gateway.enrolment()?.new_peer_address();
    if address == moved_to.as_ref().unwrap_or(&port.me.member.peer) {
        return Some(RelayTarget::Here);
    }
    let member = port.book.members().into_iter().find(|member| member.peer == address)?;
    let user = HostUser { name: user.name.clone(), uid, role: user.role.name().to_owned() };
    let hello =
        Hello { cluster: port.me.cluster.clone(), on_behalf_of: Some(user), ..versions::hello() };
    let connect = async {
        let stream = TcpStream::connect(address).await.ok()?;
        stream.set_nodelay(true).ok()?;
        let mut frames = FrameReader::new(port.guard.connect(stream).await.ok()?);
        let identity = frames.stream().identity().ok()??;
        let name = port.book.certified_name(member.id, &identity.name);
        port.me.check_certificate(&identity, &name).ok()?;
        frame::send(frames.stream(), &hello).await.ok()?;
        let answer: Hello =
            frame::decode("hello", frames.next(HELLO_BYTES_MAX).await.ok()??).ok()?;
        answer.refused.is_empty().then(|| RelayTarget::Through(frames.into_parts().0))
    };
    timeout(CONNECT_TIMEOUT, connect).await.ok()?
}

/// The user on whose behalf the owner of this certificate connects. None unless that owner is a member.
pub(super) fn relayed_user(
    port: &PeerPortContext,
    hello: &Hello,
    identity: &Identity,
) -> Option<Principal> {
    port.gateway.enrolment()?;
    if hello.node != 0 || hello.proxy {
        return None;
    }
    let user = hello.on_behalf_of.as_ref()?;
    let is_certified_as = |id| {
        port.me.check_certificate(identity, &port.book.certified_name(id, &identity.name)).is_ok()
    };
    port.book.members().into_iter().find(|member| is_certified_as(member.id))?;
    let role = Role::from_str(&user.role, false).ok()?;
    let name = printable(&user.name);
    Some(Principal::User(Identity { cluster: identity.cluster.clone(), role, name }, user.uid))
}
