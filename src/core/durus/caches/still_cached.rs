//! Finds out which removed objects may still be in the caches of clients that have not synced since a pack.
//!
//! The master reuses no oid that a client may take for the old object. If it waited until every client has synced, one
//! idle client would keep all free oids out of use, and each pack would add a block of new oids. So after a pack a node
//! surveys its sessions, a few in each step, and tells the master which oids to leave out. A client need not be told of
//! any other removed oids (`invalidations`).
//!
//! The set cannot grow afterwards: until a client has synced, its loads of removed objects are answered as invalid.

use std::ops::Bound;

use roaring::RoaringTreemap;
use serde::{Deserialize, Serialize};

use crate::durus::requests::RequestToMaster;
use crate::durus::sessions::Sessions;
use crate::durus::sessions::node::SessionAction;
use crate::types::{ConnId, Generation};

/// Number of sessions that are surveyed in one step.
pub(super) const SESSIONS_SCANNED_PER_STEP: usize = 32;
/// Size limit of the set; enough for a million oids. A larger set is not sent: the master waits until all clients sync.
const STILL_CACHED_SET_BYTES_MAX: usize = 2 << 20;

/// Of all objects that the packs up to `generation` have removed, the clients of one node or proxy can have only these
/// in their caches.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct RemovedOidsStillCached {
    pub generation: Generation,
    pub oids: RoaringTreemap,
}

/// A pass over all sessions, in the order of their numbers.
#[derive(Default, Serialize, Deserialize)]
pub(in crate::durus) struct RemovedOidCacheScan {
    last_scanned_session: Option<ConnId>,
    found_oids: RoaringTreemap,
}

impl Sessions {
    /// The survey's result, for a registration. None if all clients were told of the last pack, or it is not known yet.
    pub fn removed_oids_still_cached(&self) -> Option<&RemovedOidsStillCached> {
        let cached = self.removed_oids_still_cached.as_ref();
        cached.filter(|cached| cached.generation > self.generation_known_to_clients())
    }

    /// Surveys the next sessions. After the last session, the result is sent to the master.
    pub(in crate::durus) fn continue_removed_oid_scan(&mut self, out: &mut Vec<SessionAction>) {
        let Some(mut survey) = self.survey.take() else { return };
        let generation = self.change_log.generation();
        if self.generation_known_to_clients() >= generation {
            return;
        }
        let from = survey.last_scanned_session.map_or(Bound::Unbounded, Bound::Excluded);
        let mut rest = self.sessions.range((from, Bound::Unbounded));
        for (conn, session) in rest.by_ref().take(SESSIONS_SCANNED_PER_STEP) {
            survey.last_scanned_session = Some(*conn);
            for cached in [&session.read_set, &session.referenced] {
                survey.found_oids |= session.invalid.packed_away_among(cached, &self.change_log);
            }
        }
        if rest.next().is_some() {
            self.survey = Some(survey);
        } else if survey.found_oids.serialized_size() <= STILL_CACHED_SET_BYTES_MAX {
            let cached = RemovedOidsStillCached { generation, oids: survey.found_oids };
            self.removed_oids_still_cached = Some(cached.clone());
            self.notify_master(RequestToMaster::StillCached(cached), out);
        }
    }
}

#[cfg(test)]
mod tests;
