//! Tracks which session holds which oid, on the master, for one mastership.
//!
//! An oid is given out only once. It comes from one of these sources:
//!
//! * a block of new oids that was reserved through Raft, so that no later master gives them out again;
//! * a hole that a pack left;
//! * a session that ended and had not used it;
//! * blocks of earlier masterships that were not used up. Without this source, each election would waste a block.
//!
//! Holes and earlier blocks are used only when all nodes and proxies have registered, since an unknown session could
//! hold any of them. The oids of removed objects are also held back while older connections live (`removals`).
//!
//! The oids that sessions hold survive a change of the master, because their nodes register them with the new one
//! before any other request. A proxy counts like a node in all of this.
//!
//! Each mastership begins with a new pool. The pool does not know the file, and asks the caller whether an object
//! exists. The caller may count appended transactions that are not committed yet, or not: both are correct.

pub(super) mod removals;
pub(super) mod unused;
pub(super) mod unused_ranges;

use std::collections::{BTreeMap, VecDeque};

use roaring::RoaringTreemap;
use serde::{Deserialize, Serialize};

use self::removals::{Removals, take_lowest};
use self::unused_ranges::InheritedOids;
use crate::types::{BootId, Generation, NodeId, Oid};

/// How many holes are tried for one oid.
const HOLES_TRIED_PER_OID: usize = 1000;

/// The node or proxy that a session belongs to.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum SessionHost {
    Node(NodeId),
    Proxy(BootId),
}

/// The session in whose name a proxy holds its block of oids. No connection has this number.
pub const BLOCK_SESSION_ID: u64 = 0;
/// Greatest number of oids that a proxy gets for one request.
pub const BLOCK_OIDS_MAX: u32 = 1024;

/// A session of any node or proxy.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct SessionKey {
    pub host: SessionHost,
    /// The number of the session in that process.
    pub conn_number: u64,
}

pub type ExistsFn<'a> = &'a dyn Fn(Oid) -> bool;

/// How an oid in a commit relates to the committing session.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OidOwnership {
    /// An object exists; every session may change it.
    Existing,
    /// Given to this session and not used yet.
    Own,
    /// Held by no session: it was given to a session that has ended, or it is the root's.
    Free,
    /// Held by another session.
    Foreign,
    /// Never given out.
    Surprise,
}

/// Answer to a session that asks for oids.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum OidAllocationOutcome {
    Granted(Vec<Oid>),
    /// The blocks have too few left. Reserve another one through Raft, then ask again. Nothing was given out.
    NeedBlock,
    /// The session has ended: this is a late copy of a request.
    Gone,
    /// The session's node must first register what its sessions hold.
    RegisterFirst,
}

/// The oids that the sessions of one node or proxy hold, for one run of its process.
#[derive(Default, Serialize, Deserialize)]
struct HostOidHoldings {
    boot: BootId,
    oids_by_session: BTreeMap<u64, SessionOids>,
    /// Sessions that have ended. Late requests in their names get nothing.
    ended_sessions: RoaringTreemap,
}

/// The oids that one session holds, as the master knows them.
#[derive(Default, Serialize, Deserialize)]
struct SessionOids {
    oids: RoaringTreemap,
    /// The newest granted request and its oids, which a repeated request gets again.
    last_granted_request: Option<(u64, Vec<Oid>)>,
}

/// What is known about the oids of a file.
#[derive(Default)]
pub struct FileOidBounds {
    /// Oids that the base does not use. Later transactions may have used them. `None` if the base could not be read.
    pub base_holes: Option<RoaringTreemap>,
    /// Greater than every oid in the base.
    pub base_oids_end: Oid,
    /// Greater than every oid in the file.
    pub file_oids_end: Oid,
    /// The oids of all objects that packs have dropped.
    pub removals: Removals,
}

/// The state when the mastership began. It shows whether a missing object once existed.
#[derive(Default, Serialize, Deserialize)]
struct OidBoundsAtEpochStart {
    /// The base's holes; `None` if they could not be read.
    base_holes: Option<RoaringTreemap>,
    base_oids_end: Oid,
    file_oids_end: Oid,
    issued_oids_end: Oid,
}

/// The oids of one mastership.
#[derive(Default, Serialize, Deserialize)]
pub struct OidPool {
    holdings: BTreeMap<SessionHost, HostOidHoldings>,
    session_by_oid: BTreeMap<Oid, SessionKey>,
    /// Given back by sessions that ended.
    returned_oids: RoaringTreemap,
    /// Used in a transaction of this mastership, visible or not.
    stored_oids: RoaringTreemap,
    inherited: InheritedOids,
    are_all_hosts_registered: bool,
    bounds_at_epoch_start: OidBoundsAtEpochStart,
    /// Taken for a request that could not be granted completely. They are given out next.
    oids_to_grant_next: VecDeque<Oid>,
    /// The remaining oids of the blocks: the first, and the one after the last.
    blocks: VecDeque<(Oid, Oid)>,
}

impl OidPool {
    /// A pool without blocks. Oids below `issued_end` were given out before, or belong to a block that will be added.
    pub fn new(base: FileOidBounds, issued_end: Oid) -> OidPool {
        OidPool {
            inherited: InheritedOids::new(&base, issued_end),
            bounds_at_epoch_start: OidBoundsAtEpochStart {
                base_holes: base.base_holes,
                base_oids_end: base.base_oids_end,
                file_oids_end: base.file_oids_end.max(base.base_oids_end),
                issued_oids_end: issued_end,
            },
            ..OidPool::default()
        }
    }

    /// Adds the oids in `from..below`. They must be above all earlier blocks.
    pub fn add_block(&mut self, from: Oid, below: Oid) {
        let above = self.blocks.back().is_none_or(|(_, limit)| *limit <= from);
        assert!(above && from <= below, "block {from} to {below} after {:?}", self.blocks.back());
        self.inherited.remove_oids_from(from);
        self.blocks.push_back((from, below));
    }

    /// Number of oids left in the blocks. The caller reserves the next block in time.
    pub fn oids_left_in_blocks(&self) -> u64 {
        self.blocks.iter().map(|(from, below)| below.0 - from.0).sum()
    }

    /// Number of unused oids that earlier masterships have left above the file's objects. Sessions may hold some.
    pub fn leftover_oid_count(&self) -> u64 {
        self.inherited.count_oids_from(self.bounds_at_epoch_start.file_oids_end)
    }

    /// Sets the generation in which the cluster's oldest connection began. None: a node or proxy has not registered.
    pub fn set_oldest_connection(&mut self, began_in: Option<Generation>) {
        self.are_all_hosts_registered = began_in.is_some();
        began_in.inspect(|began_in| self.inherited.release_removals_up_to(*began_in));
    }

    pub fn are_all_hosts_registered(&self) -> bool {
        self.are_all_hosts_registered
    }

    /// Whether this process of the node has registered.
    pub fn is_registered(&self, node: SessionHost, boot: BootId) -> bool {
        self.holdings.get(&node).is_some_and(|known| known.boot == boot)
    }

    /// Registers the oids that the node's sessions hold. A repeated registration of the same process adds to the
    /// earlier one; that of another process replaces it. Returns the oids that belong to others, by session.
    pub fn register_host_oids(
        &mut self,
        node: SessionHost,
        boot: BootId,
        pools: &[(u64, Vec<Oid>)],
        exists: ExistsFn<'_>,
    ) -> Vec<(u64, Vec<Oid>)> {
        if !self.is_registered(node, boot) {
            self.unregister_host(node);
            self.holdings.insert(node, HostOidHoldings { boot, ..HostOidHoldings::default() });
        }
        let mut revoked = Vec::new();
        for (session, oids) in pools {
            let key = SessionKey { host: node, conn_number: *session };
            if self.has_session_ended(key) {
                continue;
            }
            self.claim_from_proxy_block(key, oids);
            let mut others = Vec::new();
            for oid in oids {
                match self.ownership_of(key, *oid, exists) {
                    // The root's oid may be given out again while the node that holds it is away. A root exists now, so
                    // this session must never store another object under its oid. Only its node knows whether the
                    // session has stored this root itself.
                    OidOwnership::Existing if *oid == Oid::ROOT => others.push(*oid),
                    // The session has committed the object, and has not got the answer yet.
                    OidOwnership::Existing => {}
                    OidOwnership::Own => {}
                    OidOwnership::Free | OidOwnership::Surprise
                        if self.stored_oids.contains(oid.0) => {}
                    OidOwnership::Free | OidOwnership::Surprise => {
                        self.assign_to_session(key, *oid)
                    }
                    // A session of this proxy has claimed the oid from the block, in a commit that arrived before this
                    // registration.
                    OidOwnership::Foreign
                        if *session == BLOCK_SESSION_ID
                            && self.session_by_oid[oid].host == node => {}
                    OidOwnership::Foreign => others.push(*oid),
                }
            }
            if !others.is_empty() {
                revoked.push((*session, others));
            }
        }
        revoked
    }

    /// Forgets a node or proxy whose sessions have all ended, and frees their oids.
    pub fn unregister_host(&mut self, holder: SessionHost) {
        let Some(holdings) = self.holdings.remove(&holder) else { return };
        for held in holdings.oids_by_session.into_values() {
            self.return_to_pool(held.oids);
        }
    }

    /// Transfers to the session those of these oids that are in its proxy's block.
    pub fn claim_from_proxy_block(&mut self, key: SessionKey, oids: &[Oid]) {
        let is_of_proxy = matches!(key.host, SessionHost::Proxy(_));
        if !is_of_proxy || key.conn_number == BLOCK_SESSION_ID || self.has_session_ended(key) {
            return;
        }
        for oid in oids {
            let proxy = self.holdings.get_mut(&key.host);
            let block = proxy.and_then(|proxy| proxy.oids_by_session.get_mut(&BLOCK_SESSION_ID));
            if block.is_some_and(|block| block.oids.remove(oid.0)) {
                self.assign_to_session(key, *oid);
            }
        }
    }

    fn has_session_ended(&self, key: SessionKey) -> bool {
        self.holdings
            .get(&key.host)
            .is_some_and(|node| node.ended_sessions.contains(key.conn_number))
    }

    fn assign_to_session(&mut self, key: SessionKey, oid: Oid) {
        self.returned_oids.remove(oid.0);
        self.session_by_oid.insert(oid, key);
        let node = self.holdings.get_mut(&key.host).expect("a registered node");
        node.oids_by_session.entry(key.conn_number).or_default().oids.insert(oid.0);
    }

    fn return_to_pool(&mut self, mut oids: RoaringTreemap) {
        for oid in &oids {
            self.session_by_oid.remove(&Oid(oid));
        }
        // A node that was away may have registered an oid that its session has stored, and a pack has removed since.
        self.inherited.leave_out_held_back(&mut oids);
        self.returned_oids |= oids;
    }

    /// Gives `count` oids to a session, for its request `id`. Sources in this order: the root's oid if there is no root
    /// and no session holds it, holes, oids given back, the other inherited oids, the present blocks.
    pub fn allocate(
        &mut self,
        key: SessionKey,
        id: u64,
        count: u32,
        exists: ExistsFn<'_>,
    ) -> OidAllocationOutcome {
        let Some(node) = self.holdings.get(&key.host) else {
            return OidAllocationOutcome::RegisterFirst;
        };
        if node.ended_sessions.contains(key.conn_number) {
            return OidAllocationOutcome::Gone;
        }
        let granted = node
            .oids_by_session
            .get(&key.conn_number)
            .and_then(|held| held.last_granted_request.as_ref());
        if let Some((_, oids)) = granted.filter(|(granted, _)| *granted == id) {
            return OidAllocationOutcome::Granted(oids.clone());
        }
        let mut oids = Vec::with_capacity(count as usize);
        while oids.len() < count as usize {
            let Some(oid) = self.take_next_free_oid(exists) else {
                oids.iter().for_each(|oid| _ = self.session_by_oid.remove(oid));
                self.oids_to_grant_next.extend(oids);
                return OidAllocationOutcome::NeedBlock;
            };
            // Recorded at once, so that the next call of `take_next_free_oid` returns another oid.
            self.session_by_oid.insert(oid, key);
            oids.push(oid);
        }
        let node = self.holdings.get_mut(&key.host).expect("looked up above");
        let held = node.oids_by_session.entry(key.conn_number).or_default();
        held.oids.extend(oids.iter().map(|oid| oid.0));
        held.last_granted_request = Some((id, oids.clone()));
        OidAllocationOutcome::Granted(oids)
    }

    fn take_next_free_oid(&mut self, exists: ExistsFn<'_>) -> Option<Oid> {
        if self.is_oid_free(Oid::ROOT, exists) {
            self.returned_oids.remove(Oid::ROOT.0);
            return Some(Oid::ROOT);
        }
        while let Some(oid) = self.oids_to_grant_next.pop_front() {
            if self.is_oid_free(oid, exists) {
                return Some(oid);
            }
        }
        if let Some(oid) = self.take_inherited_oid(InheritedOids::take_hole, exists) {
            return Some(oid);
        }
        while let Some(oid) = take_lowest(&mut self.returned_oids) {
            if self.is_oid_free(oid, exists) {
                return Some(oid);
            }
        }
        if let Some(oid) = self.take_inherited_oid(InheritedOids::take_other, exists) {
            return Some(oid);
        }
        while let Some((from, below)) = self.blocks.front_mut() {
            if from == below {
                self.blocks.pop_front();
                continue;
            }
            let oid = *from;
            *from = oid.next();
            if self.is_oid_free(oid, exists) {
                return Some(oid);
            }
        }
        None
    }

    fn take_inherited_oid(
        &mut self,
        take: fn(&mut InheritedOids) -> Option<Oid>,
        exists: ExistsFn<'_>,
    ) -> Option<Oid> {
        if !self.are_all_hosts_registered {
            return None;
        }
        // Many may have been used under earlier masters. The next request continues after these.
        for _ in 0..HOLES_TRIED_PER_OID {
            let oid = take(&mut self.inherited)?;
            if self.is_oid_free(oid, exists) {
                self.returned_oids.remove(oid.0);
                return Some(oid);
            }
        }
        None
    }

    fn is_oid_free(&self, oid: Oid, exists: ExistsFn<'_>) -> bool {
        let owned = self.session_by_oid.contains_key(&oid) && !mutant!(OwnedOidGiven);
        let used = self.stored_oids.contains(oid.0) && !mutant!(UsedOidGiven);
        let taken = oid == Oid::CHAIN || owned || used;
        !taken && (!exists(oid) || mutant!(StoredOidGiven))
    }

    /// Classifies `oid` for a commit of this session.
    pub fn ownership_of(&self, key: SessionKey, oid: Oid, exists: ExistsFn<'_>) -> OidOwnership {
        match self.session_by_oid.get(&oid) {
            Some(owner) if *owner == key => OidOwnership::Own,
            Some(_) => OidOwnership::Foreign,
            None if exists(oid) => OidOwnership::Existing,
            None if oid == Oid::ROOT || self.returned_oids.contains(oid.0) => OidOwnership::Free,
            None => OidOwnership::Surprise,
        }
    }

    /// Whether this oid may have been given out at some time. The oids that are left in the blocks, and all above them,
    /// were not. The unused oids of earlier masterships' blocks count as given out.
    pub fn was_issued(&self, oid: Oid) -> bool {
        let left = || self.blocks.iter().any(|(from, below)| *from <= oid && oid < *below);
        oid < self.bounds_at_epoch_start.issued_oids_end && !left()
    }

    /// Whether a reference to this oid leads to a missing object although the oid was given out once. The reference is
    /// in a commit of this session that does not store the oid itself. Either a pack has dropped the object, under this
    /// or an earlier master, or another session holds the oid and has not stored anything yet.
    pub fn is_dangling_reference(&self, key: SessionKey, oid: Oid, exists: ExistsFn<'_>) -> bool {
        // Most references are to objects in the base, which the offset map shows without a read.
        let origin = &self.bounds_at_epoch_start;
        let in_base = oid < origin.base_oids_end
            && origin.base_holes.as_ref().is_some_and(|unused| !unused.contains(oid.0));
        if in_base || !self.was_issued(oid) || self.stored_oids.contains(oid.0) {
            return false;
        }
        self.session_by_oid.get(&oid) != Some(&key) && !exists(oid)
    }

    /// Records that these oids are in an appended transaction. This pool never gives them out again.
    pub fn mark_stored(&mut self, oids: impl IntoIterator<Item = Oid>) {
        for oid in oids {
            let owner = self.session_by_oid.remove(&oid);
            if let Some(key) = owner
                && let Some(node) = self.holdings.get_mut(&key.host)
                && let Some(held) = node.oids_by_session.get_mut(&key.conn_number)
            {
                held.oids.remove(oid.0);
            }
            if self.returned_oids.remove(oid.0) || owner.is_some() || oid == Oid::ROOT {
                self.stored_oids.insert(oid.0);
            }
        }
    }

    /// Frees the unused oids of a session that has ended.
    pub fn free_session_oids(&mut self, key: SessionKey) {
        let Some(node) = self.holdings.get_mut(&key.host) else { return };
        node.ended_sessions.insert(key.conn_number);
        if let Some(held) = node.oids_by_session.remove(&key.conn_number) {
            self.return_to_pool(held.oids);
        }
    }

    pub fn session_holding(&self, oid: Oid) -> Option<SessionKey> {
        self.session_by_oid.get(&oid).copied()
    }
}

#[cfg(test)]
mod tests;
