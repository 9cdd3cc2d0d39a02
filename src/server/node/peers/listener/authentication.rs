//! Checks who is behind a connection: by its certificate, by its user on the host, or by a member's tokens.

use std::net::SocketAddr;
use std::sync::Mutex;
use std::time::Instant;

use packmaster_core::admin::render::shell::quoted;
use packmaster_core::node::io::Input;
use packmaster_core::types::NodeId;
use packmaster_proto::control::{Hello, Lane, OddityKind};
use slog::info;

use super::PeerPortContext;
use crate::config::host_and_port;
use crate::node::peers::host_socket::authenticate_loopback_user;
use crate::node::peers::relay;
use crate::security::{Identity, MaybeTlsStream, Principal, Role, TransportSecurity};
use crate::system::lock;

/// Held from the check of a hello to its report, so that no suspicion reaches the core after its withdrawal.
static REPORT_ORDER: Mutex<()> = Mutex::new(());

/// Whom the certificate names; None if this node accepts connections without one. The error says why the connection is
/// refused, and whether that is for the lack of TLS.
pub(in crate::node) fn identity_from_certificate(
    guard: &TransportSecurity,
    cluster: &str,
    socket: &MaybeTlsStream,
) -> Result<Option<Identity>, (String, bool)> {
    match socket.identity() {
        Ok(None) if guard.is_strict() => Err((
            "this node accepts only connections with TLS and a certificate: for ctl, name the certificate's directory \
             with --tls DIR or in PACKMASTER_TLS. In a cluster created with `serve`, `packmaster invite --role \
             operator` gives you a certificate"
                .to_owned(),
            true,
        )),
        Ok(Some(identity)) if identity.role == Role::Client || identity.cluster != cluster => {
            Err((format!("this certificate is that of {identity}, not of a node or an administrator of cluster \
                {cluster}"), false))
        }
        Ok(identity) => Ok(identity),
        Err(why) => Err((why.to_string(), false)),
    }
}

/// The user of a member's host who is behind a connection. The error has the same form as that of
/// `identity_from_certificate`.
pub(super) async fn authenticate_host_user(
    port: &PeerPortContext,
    hello: &Hello,
    identity: Option<&Identity>,
    ends: (SocketAddr, SocketAddr),
) -> Result<Option<Principal>, (String, bool)> {
    match (identity, &port.local_user_roles) {
        (Some(identity), _) => Ok(relay::relayed_user(port, hello, identity)),
        (None, Some(roles)) => {
            let user = authenticate_loopback_user(hello, ends, roles, &port.me.cluster);
            user.await.map(Some).map_err(|why| (why, false))
        }
        (None, None) => Ok(None),
    }
}

/// The reason to refuse a connection in a member's name. None if its tokens show that it comes from the process at the
/// member's address, or if the address book has no such member.
pub(super) fn reason_to_reject_member(
    port: &PeerPortContext,
    (node, disk): (NodeId, [u8; 16]),
    hello: &Hello,
    from: SocketAddr,
    certified: bool,
) -> Option<String> {
    let _in_order = lock(&REPORT_ORDER);
    let check = port.me.tokens.check_hello(node, hello, Instant::now());
    if check.has_new_token {
        port.bells.heard(node);
    }
    if check.ends_suspicion {
        info!(port.log, "the process that was refused has proved to be the member"; "node" => node.0);
        let what = String::new();
        port.to_core.put(Input::PeerOdd { peer: node, kind: OddityKind::Stranger, what });
    }
    if check.is_address_verified {
        return None;
    }
    let member = port.book.find(node)?;
    let name = &member.name;
    let address = &member.peer;
    // A directory from before a move does not know that the cluster expects it elsewhere.
    let has_missed_move = |peer: &String| port.book.has_moved(node) && peer != address;
    let moved = hello.member.as_ref().filter(|claimed| {
        (hello.moved || has_missed_move(&claimed.peer))
            && claimed.id == node.0
            && host_and_port(&claimed.peer).is_some()
    });
    // Only the hello of the control lane has the caller's address.
    let is_identified = !hello.moved && hello.lane() == Lane::Control;
    if check.is_impostor
        && let Some(claimed) = moved
    {
        // A copy of the member's directory has its certificate too, and its first hello may come after the member
        // stops.
        let is_copy =
            port.gateway.enrolment().is_some_and(|own| own.is_copy(node.0, &claimed.peer));
        let certified = certified && hello.moved && !is_copy;
        port.to_core.put(Input::Moved { node, disk, peer: claimed.peer.clone(), certified });
    } else if check.is_impostor && is_identified && !port.me.tokens.may_be_stale_dns(node, address)
    {
        let what = format!(
            "from {}, which does not answer at {name}'s address {address}: it may be a copy of the node's directory, a \
             node of another cluster, a node with a wrong address, or the member itself on a slow or blocked link",
            from.ip()
        );
        port.to_core.put(Input::PeerOdd { peer: node, kind: OddityKind::Stranger, what });
    }
    let me = &port.me.name;
    if let Some(claimed) = moved {
        return Some(format!(
            "{me} knows {name} at {address}. If it has moved: packmaster ctl member set {} --peer {}",
            quoted(name),
            quoted(&claimed.peer)
        ));
    }
    Some(format!(
        "{me} accepts connections of {name} only from the process that answers at {address}, and this process has not \
         proved that it answers at that address"
    ))
}
