//! A proxy's own oids, from which its sessions are served without a request to the master.
//!
//! For the master, an oid that was only *lent* to a session is still in the block, and it returns there when the
//! session ends. A commit *claims* the lent oids that it uses. From then on they are the session's, as on a node, and
//! only the master frees them. So the master still refuses a commit with an oid of another session.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use roaring::RoaringTreemap;

use crate::durus::{BLOCK_SESSION_ID, ForwardedCommit, RequestToMaster};
use crate::shelf;
use crate::types::Oid;

/// Limit for the free oids, since every registration lists them all. The next master reclaims the dropped oids.
const FREE_OIDS_MAX: usize = 1 << 16;

/// The oids that the master has given to this proxy, free or lent to sessions.
#[derive(Default)]
pub struct ProxyOidPool {
    oids_per_refill: u32,
    /// The free oids in the master's order, which is that of stock Durus.
    free_oids: VecDeque<Oid>,
    sessions: BTreeMap<u64, SessionOidLoan>,
    /// Id, session and count of each request that waits.
    waiting: VecDeque<(u64, u64, u32)>,
    /// The id of the pending request to the master for more oids.
    refill_request_id: Option<u64>,
}

/// The oids that are lent to one session.
#[derive(Default)]
struct SessionOidLoan {
    lent: RoaringTreemap,
    /// The id of the session's newest commit, and the oids that it claims. The session may send the same commit twice.
    last_commit_claim: (u64, Vec<Oid>),
}

impl ProxyOidPool {
    pub fn new(oids_per_refill: u32) -> ProxyOidPool {
        ProxyOidPool { oids_per_refill, ..ProxyOidPool::default() }
    }

    /// Handles a session's request, and returns what must go to the master; None if this pool will answer. While there
    /// is no root object, requests for oids go to the master, which alone decides who gets the root's oid.
    pub fn intercept_master_request(
        &mut self,
        id: u64,
        mut ask: RequestToMaster,
        has_root: bool,
    ) -> Option<RequestToMaster> {
        match &mut ask {
            RequestToMaster::NewOids { session, count } if has_root => {
                self.waiting.push_back((id, *session, *count));
                return None;
            }
            RequestToMaster::Commit(commit) => {
                if let Some(borrower) = self.sessions.get_mut(&commit.session) {
                    Arc::make_mut(commit).claimed = borrower.claim_oids_used_by_commit(id, commit);
                }
            }
            RequestToMaster::FreeSession { session } => {
                self.waiting.retain(|(_, of, _)| of != session);
                let lent = self.sessions.remove(session).unwrap_or_default().lent;
                lent.iter().rev().for_each(|oid| self.free_oids.push_front(Oid(oid)));
                self.free_oids.truncate(FREE_OIDS_MAX);
            }
            _ => {}
        }
        Some(ask)
    }

    pub fn waiting_request_count(&self) -> usize {
        self.waiting.len()
    }

    pub fn can_serve_next(&self) -> bool {
        self.waiting.front().is_some_and(|(.., count)| self.free_oids.len() >= *count as usize)
    }

    /// Serves the oldest waiting request, if enough oids are free. Returns the request's id and the lent oids.
    pub fn serve_next_request(&mut self) -> Option<(u64, Vec<Oid>)> {
        let (id, session, count) = self.can_serve_next().then(|| self.waiting.pop_front())??;
        let oids: Vec<Oid> = self.free_oids.drain(..count as usize).collect();
        self.sessions.entry(session).or_default().lent.extend(oids.iter().map(|oid| oid.0));
        Some((id, oids))
    }

    /// Drops the free oids after a pack, so that the new base's holes are used first, as in stock Durus. The next
    /// master reclaims the dropped oids.
    pub fn drop_free_oids_after_pack(&mut self) {
        self.free_oids.clear();
    }

    /// Removes oids whose objects a restore has brought back. Returns those of them that sessions hold, by session.
    pub fn remove_revived_oids(&mut self, oids: &[Oid]) -> Vec<(u64, Vec<Oid>)> {
        let revived: RoaringTreemap = oids.iter().map(|oid| oid.0).collect();
        self.free_oids.retain(|oid| !revived.contains(oid.0));
        let take = |(session, borrower): (&u64, &mut SessionOidLoan)| {
            let mut held = &borrower.lent & &revived;
            borrower.lent -= &revived;
            let claimed = borrower.last_commit_claim.1.iter().map(|oid| oid.0);
            held.extend(claimed.filter(|oid| revived.contains(*oid)));
            (!held.is_empty()).then(|| (*session, held.iter().map(Oid).collect()))
        };
        self.sessions.iter_mut().filter_map(take).collect()
    }

    /// The free oids, and the lent ones by session.
    pub fn save(&self) -> (Vec<Oid>, Vec<(u64, RoaringTreemap)>) {
        let lent = self.sessions.iter().map(|(session, loan)| (*session, loan.lent.clone()));
        (self.free_oids.clone().into(), lent.collect())
    }

    pub fn restore(&mut self, free: Vec<Oid>, lent: Vec<(u64, RoaringTreemap)>) {
        self.free_oids = free.into();
        self.sessions.extend(lent.into_iter().map(|(session, lent)| {
            (session, SessionOidLoan { lent, ..SessionOidLoan::default() })
        }));
    }

    /// A request for the master, if a session waits for more oids than are free.
    pub fn refill(&mut self, new_id: impl FnOnce() -> u64) -> Option<(u64, RequestToMaster)> {
        let is_due =
            !self.waiting.is_empty() && !self.can_serve_next() && self.refill_request_id.is_none();
        if !is_due {
            return None;
        }
        let id = *self.refill_request_id.insert(new_id());
        let count = self.oids_per_refill;
        Some((id, RequestToMaster::NewOids { session: BLOCK_SESSION_ID, count }))
    }

    pub fn is_refill_request(&self, id: u64) -> bool {
        self.refill_request_id == Some(id)
    }

    pub fn on_refill_granted(&mut self, oids: &[Oid]) {
        self.refill_request_id = None;
        // A stock client that gets the root's oid would store any object under it.
        self.free_oids.extend(oids.iter().filter(|oid| **oid != Oid::ROOT));
    }

    /// Converts the unused oids by session into the master's view, in which free and lent oids belong to the block.
    pub fn oids_to_register(&self, mut pools: Vec<(u64, Vec<Oid>)>) -> Vec<(u64, Vec<Oid>)> {
        let mut own: RoaringTreemap = self.free_oids.iter().map(|oid| oid.0).collect();
        self.sessions.values().for_each(|borrower| own |= &borrower.lent);
        pools.iter_mut().for_each(|(_, oids)| oids.retain(|oid| !own.contains(oid.0)));
        if !mutant!(BlockNotRegistered) {
            pools.push((BLOCK_SESSION_ID, own.iter().map(Oid).collect()));
        }
        pools.retain(|(_, oids)| !oids.is_empty());
        pools
    }
}

impl SessionOidLoan {
    fn claim_oids_used_by_commit(&mut self, id: u64, commit: &ForwardedCommit) -> Vec<Oid> {
        if self.last_commit_claim.0 != id {
            let mut claimed = Vec::new();
            for (oid, record) in commit.records.iter() {
                for used in shelf::refs(record).into_iter().flatten().chain([*oid]) {
                    if self.lent.remove(used.0) {
                        claimed.push(used);
                    }
                }
            }
            self.last_commit_claim = (id, claimed);
            if mutant!(ClaimedOidReturns) {
                self.lent.extend(self.last_commit_claim.1.iter().map(|oid| oid.0));
            }
        }
        self.last_commit_claim.1.clone()
    }
}
