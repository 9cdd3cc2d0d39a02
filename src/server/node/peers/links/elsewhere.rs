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
const ELSEWHERE_AFTER: Duration = Duration::from_secs(1);

/// The routes to a member.
pub(super) struct MemberConnectors {
    agreed: PeerConnector,
    /// For a member that has moved: its address in this node's configuration, if that differs from the agreed one.
    configured: Option<PeerConnector>,
    /// The address that the member has announced, which has replaced the one in `alternative_connector`.
    announced: Option<String>,
    /// Whether the member was found at the `alternative_connector` address. All lanes follow the control lane.
    uses_configured_address: Arc<AtomicBool>,
    silent: Option<Instant>,
}

impl MemberConnectors {
    pub(super) fn new(
        agreed: &str,
        configured: Option<&str>,
        uses_configured_address: Arc<AtomicBool>,
    ) -> MemberConnectors {
        MemberConnectors {
            agreed: PeerConnector::new(agreed),
            configured: configured.map(PeerConnector::new),
            announced: None,
            uses_configured_address,
            silent: None,
        }
    }

    pub(super) fn present(&self) -> &PeerConnector {
        match &self.configured {
            Some(configured) if self.uses_configured_address.load(Ordering::Acquire) => configured,
            _ => &self.agreed,
        }
    }

    pub(super) fn is_open(&mut self) {
        self.silent = None;
    }
}

impl OutboundLinkTask {
    /// Looks for the member at its alternative address. Called after each failed attempt to connect.
    pub(super) async fn look_elsewhere(&mut self) {
        let announced = self.book.announced(self.peer.id);
        if announced.is_some() && announced != self.routes.announced {
            self.routes.configured = announced.as_deref().map(PeerConnector::new);
            self.routes.announced = announced;
        }
        let Some(configured) = &self.routes.configured else { return };
        if self.lane != Lane::Control {
            return;
        }
        let was_configured = self.routes.uses_configured_address.swap(false, Ordering::AcqRel);
        if was_configured {
            return;
        }
        if self.routes.silent.get_or_insert_with(Instant::now).elapsed() < ELSEWHERE_AFTER {
            return;
        }
        let hello = self.me.hello(Lane::Control);
        let answered = tokio::select! {
            answered = self.greet(configured, &hello) => answered,
            // The member has just connected to this node, so stop looking and dial it again.
            () = self.gate.dial_now.notified() => {
                self.gate.dial_now.notify_one();
                return;
            }
            () = self.stop.seen() => return,
        };
        self.routes.silent = None;
        let address = self.routes.announced.as_ref().unwrap_or(&self.peer.peer);
        if answered.is_ok_and(|(_, answer)| knows_of_move(&answer, address)) {
            self.tell("found at the address in the configuration", "");
            self.routes.uses_configured_address.store(true, Ordering::Release);
            self.gate.dial_now.notify_one();
        }
    }
}

/// Whether the answering process knows of the move. `agreed` is the member's replicated or announced address.
fn knows_of_move(answer: &Hello, agreed: &str) -> bool {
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
        assert!(!knows_of_move(&answer("old:1", false), "new:1"), "its directory was left there");
        assert!(knows_of_move(&answer("new:1", false), "new:1"), "reached by another address");
        assert!(knows_of_move(&answer("old:1", true), "new:1"), "all hosts have moved back");
        assert!(!knows_of_move(&Hello::default(), "new:1"));
    }
}
