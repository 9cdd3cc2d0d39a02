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
        self.proxy_enrollments.iter().map(|(id, index)| (BootId(*id), *index))
    }

    /// The Raft index of the proxy's enrollment, if it has one.
    pub fn enrolled(&self, proxy: BootId) -> Option<u64> {
        self.proxy_enrollments.get(&proxy.0).copied()
    }

    pub(super) fn on_proxy_enrolled(&mut self, enrolled: &pb::ProxyEnrolled) -> CommandResult {
        let is_enrolled = self.proxy_enrollments.contains_key(&enrolled.proxy);
        refuse_if(is_enrolled, || "the proxy is enrolled already".into())?;
        let is_full = self.proxy_enrollments.len() >= PROXIES_MAX;
        refuse_if(is_full, || format!("there are {PROXIES_MAX} proxies already"))?;
        self.proxy_enrollments.insert(enrolled.proxy, self.applied_index);
        Ok(())
    }

    pub(super) fn on_proxy_forgotten(&mut self, forgotten: &pb::ProxyForgotten) -> CommandResult {
        let is_other = self.proxy_enrollments.get(&forgotten.proxy) != Some(&forgotten.enrolled);
        refuse_if(is_other, || "the proxy does not have this enrollment".into())?;
        self.proxy_enrollments.remove(&forgotten.proxy);
        Ok(())
    }

    /// Ends all enrollments, because commits that the proxies' clients have seen may be lost.
    pub(super) fn clear_proxy_enrollments(&mut self) {
        if !mutant!(ProxyOutlivesLoss) {
            self.proxy_enrollments.clear();
        }
    }
}
