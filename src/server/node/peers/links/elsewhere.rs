//! Finds a member that has moved at its alternative address.
//!
//! The address in the replicated state is authoritative. But if all hosts move at once, or move back, no majority can
//! agree on the new addresses. So while a member that has moved before does not answer at its agreed address, the
//! control lane also tries the address in this node's configuration. A node created by `serve` or `join` configures no
//! members, and instead tries an address that the member has announced (`enrolment::moving`).
//!
//! A process at that address is accepted only if it knows that it was moved, or where the member is now. Otherwise it
//! is the old host, which may still start the old directory. It gets no token, so it cannot send in the member's name.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use packmaster_proto::control::{Hello, Lane};

use super::{OutboundLinkTask, PeerConnector};

/// How long the agreed address must be silent before another is tried. A member that only restarts is back sooner.
const TRY_OTHER_ADDRESS_AFTER: Duration = Duration::from_secs(1);

/// The routes to a member.
pub(super) struct MemberConnectors {
    agreed_address_connector: PeerConnector,
    /// For a member that has moved: its address in this node's configuration, if that differs from the agreed one.
    alternative_connector: Option<PeerConnector>,
    /// The address that the member has announced, which has replaced the one in `alternative_connector`.
    announced_address: Option<String>,
    /// Whether the member was found at the `alternative_connector` address. All lanes follow the control lane.
    uses_alternative_address: Arc<AtomicBool>,
    unreachable_since: Option<Instant>,
}

impl MemberConnectors {
    pub(super) fn new(
        agreed: &str,
        configured: Option<&str>,
        uses_alternative_address: Arc<AtomicBool>,
    ) -> MemberConnectors {
        MemberConnectors {
            agreed_address_connector: PeerConnector::new(agreed),
            alternative_connector: configured.map(PeerConnector::new),
            announced_address: None,
            uses_alternative_address,
            unreachable_since: None,
        }
    }

    pub(super) fn active_connector(&self) -> &PeerConnector {
        match &self.alternative_connector {
            Some(configured) if self.uses_alternative_address.load(Ordering::Acquire) => configured,
            _ => &self.agreed_address_connector,
        }
    }

    pub(super) fn on_connected(&mut self) {
        self.unreachable_since = None;
    }
}

impl OutboundLinkTask {
    /// Looks for the member at its alternative address. Called after each failed attempt to connect.
    pub(super) async fn try_alternative_address(&mut self) {
        let announced = self.address_book.announced_address(self.peer.id);
        if announced.is_some() && announced != self.connectors.announced_address {
            self.connectors.alternative_connector = announced.as_deref().map(PeerConnector::new);
            self.connectors.announced_address = announced;
        }
        let Some(configured) = &self.connectors.alternative_connector else { return };
        if self.lane != Lane::Control {
            return;
        }
        let was_configured = self.connectors.uses_alternative_address.swap(false, Ordering::AcqRel);
        if was_configured {
            return;
        }
        let unreachable_since = self.connectors.unreachable_since.get_or_insert_with(Instant::now);
        if unreachable_since.elapsed() < TRY_OTHER_ADDRESS_AFTER {
            return;
        }
        let hello = self.own_identity.hello(Lane::Control);
        let answered = tokio::select! {
            answered = self.greet(configured, &hello) => answered,
            // The member has just connected to this node, so stop looking and dial it again.
            () = self.shared_state.reconnect_now_signal.notified() => {
                self.shared_state.reconnect_now_signal.notify_one();
                return;
            }
            () = self.shutdown.wait_for_shutdown() => return,
        };
        self.connectors.unreachable_since = None;
        let address = self.connectors.announced_address.as_ref().unwrap_or(&self.peer.peer);
        if answered.is_ok_and(|(_, answer)| hello_confirms_move(&answer, address)) {
            self.log_link_event("found at the address in the configuration", "");
            self.connectors.uses_alternative_address.store(true, Ordering::Release);
            self.shared_state.reconnect_now_signal.notify_one();
        }
    }
}

/// Whether the answering process knows of the move. `agreed` is the member's replicated or announced address.
fn hello_confirms_move(answer: &Hello, agreed: &str) -> bool {
    answer.moved || answer.member.as_ref().is_some_and(|member| member.peer == agreed)
}

#[cfg(test)]
mod tests {
    use packmaster_proto::control::Member;

    use super::*;

    #[test]
    fn the_old_host_does_not_count() {
        let answer = |peer: &str, moved| {
            let member = Some(Member { peer: peer.into(), ..Member::default() });
            Hello { member, moved, ..Hello::default() }
        };
        assert!(
            !hello_confirms_move(&answer("old:1", false), "new:1"),
            "its directory was left there"
        );
        assert!(
            hello_confirms_move(&answer("new:1", false), "new:1"),
            "reached by another address"
        );
        assert!(hello_confirms_move(&answer("old:1", true), "new:1"), "all hosts have moved back");
        assert!(!hello_confirms_move(&Hello::default(), "new:1"));
    }
}
