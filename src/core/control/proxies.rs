//! Which proxies may have sessions.
//!
//! The clients of a proxy hold oids and may know objects that a pack has removed. So a new master must know which
//! proxies have to register before it reuses oids. An enrollment also ties a proxy to one history: a rescue or an
//! accepted loss ends all enrollments, and no node serves a proxy whose enrollment it does not have.

use packmaster_proto::control as pb;

use super::apply::{CommandResult, refuse_if};
use super::state::State;
use crate::types::BootId;

/// Greatest number of enrolled proxies, including those that have died and are not forgotten yet.
pub const PROXIES_MAX: usize = 4096;

impl State {
    /// The id of each enrolled proxy, and the Raft index of its enrollment.
    pub fn proxies(&self) -> impl ExactSizeIterator<Item = (BootId, u64)> {
        self.proxies.iter().map(|(id, index)| (BootId(*id), *index))
    }

    /// The Raft index of the proxy's enrollment, if it has one.
    pub fn enrolled(&self, proxy: BootId) -> Option<u64> {
        self.proxies.get(&proxy.0).copied()
    }

    pub(super) fn on_proxy_enrolled(&mut self, enrolled: &pb::ProxyEnrolled) -> CommandResult {
        refuse_if(self.proxies.contains_key(&enrolled.proxy), || {
            "the proxy is enrolled already".into()
        })?;
        refuse_if(self.proxies.len() >= PROXIES_MAX, || {
            format!("there are {PROXIES_MAX} proxies already")
        })?;
        self.proxies.insert(enrolled.proxy, self.applied);
        Ok(())
    }

    pub(super) fn on_proxy_forgotten(&mut self, forgotten: &pb::ProxyForgotten) -> CommandResult {
        let is_other = self.proxies.get(&forgotten.proxy) != Some(&forgotten.enrolled);
        refuse_if(is_other, || "the proxy does not have this enrollment".into())?;
        self.proxies.remove(&forgotten.proxy);
        Ok(())
    }

    /// Ends all enrollments, because commits that the proxies' clients have seen may be lost.
    pub(super) fn forget_proxies(&mut self) {
        if !mutant!(ProxyOutlivesLoss) {
            self.proxies.clear();
        }
    }
}
