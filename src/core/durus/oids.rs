//! Tracks which session holds which oid, on the master, for one mastership.
//!
//! An oid is given out only once. It comes from one of these sources:
//!
//! * a block of new oids that was reserved through Raft, so that no later master gives them out again;
//! * a hole that a pack left;
//! * a session that ended and had not used it;
//! * blocks of earlier masterships that were not used up. Without this source, each election would waste a block.
//!
//! The caller says when holes may be used. They may not be used while an unknown session, on a node that has not
//! registered, could hold the oid or still know the old object. The rest of earlier blocks may be used when all nodes
//! have registered. If it was reserved before the last pack, it may include oids of dropped objects, and has to wait
//! like holes. Oids of objects that an idle client still has in its cache are left out until that client has synced.
//! Nodes and proxies of 0.3.0 do not report objects that a client has only a reference to. So while any client has not
//! synced since the last pack, holes are used only if there are many.
//!
//! The oids that sessions hold survive a change of the master, because their nodes register them with the new one
//! before any other request. A proxy counts like a node in all of this.
//!
//! Each mastership begins with a new pool. The pool does not know the file, and asks the caller whether an object
//! exists. The caller may count appended transactions that are not committed yet, or not: both are correct.

use std::collections::{BTreeMap, VecDeque};

use roaring::RoaringTreemap;
use serde::{Deserialize, Serialize};

use super::unused_ranges::{OidHoles, UnusedOidRanges};
use crate::types::{BootId, NodeId, Oid};

/// How many holes are tried for one oid.
const HOLES_AT_ONCE: usize = 1000;

/// This many holes stay unused while a client has not synced since the last pack.
const HOLES_KEPT: u64 = 4096;

/// The node or proxy that a session belongs to.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum SessionHost {
    Node(NodeId),
    Proxy(BootId),
}

/// The session in whose name a proxy holds its block of oids. No connection has this number.
pub const BLOCK_SESSION: u64 = 0;
/// Greatest number of oids that a proxy gets for one request.
pub const BLOCK_OIDS_MAX: u32 = 1024;

/// A session of any node or proxy.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct SessionKey {
    pub holder: SessionHost,
    /// The number of the session in that process.
    pub session: u64,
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
    held: BTreeMap<u64, SessionOids>,
    /// Sessions that have ended. Late requests in their names get nothing.
    gone: RoaringTreemap,
}

/// The oids that one session holds, as the master knows them.
#[derive(Default, Serialize, Deserialize)]
struct SessionOids {
    oids: RoaringTreemap,
    /// The newest granted request and its oids, which a repeated request gets again.
    granted: Option<(u64, Vec<Oid>)>,
}

/// What is known about the oids of a file.
#[derive(Default)]
pub struct FileOidBounds {
    /// Oids that the base does not use. Later transactions may have used them. `None` if the base could not be read.
    pub unused: Option<RoaringTreemap>,
    /// Greater than every oid in the base.
    pub map_end: Oid,
    /// Greater than every oid in the file.
    pub objects_end: Oid,
    /// Greater than every oid of an object that a pack has dropped.
    pub packed_below: Oid,
}

/// The state when the mastership began. It shows whether a missing object once existed.
#[derive(Default, Serialize, Deserialize)]
struct OidBoundsAtEpochStart {
    /// The base's holes; `None` if they could not be read.
    unused: Option<RoaringTreemap>,
    map_end: Oid,
    objects_end: Oid,
    issued_below: Oid,
}

/// The oids of one mastership.
#[derive(Default, Serialize, Deserialize)]
pub struct OidPool {
    nodes: BTreeMap<SessionHost, HostOidHoldings>,
    owners: BTreeMap<Oid, SessionKey>,
    /// Given back by sessions that ended.
    freed: RoaringTreemap,
    /// Used in a transaction of this mastership, visible or not.
    used: RoaringTreemap,
    holes: OidHoles,
    /// Oids that earlier masterships reserved and may not have given out. These may have belonged to objects that a
    /// pack has dropped.
    earlier: UnusedOidRanges,
    /// Like `leftovers_before_last_pack`, but reserved after the last pack, so no dropped object had them.
    recent: UnusedOidRanges,
    is_everybody_known: bool,
    holes_usable: bool,
    /// Removed objects that clients may still have in their caches, if some client has not synced since the last pack.
    cached: Option<RoaringTreemap>,
    /// The oids in `removed_oids_still_cached` that were skipped when they would have been given out.
    skipped: RoaringTreemap,
    origin: OidBoundsAtEpochStart,
    /// Taken for a request that could not be granted completely. They are given out next.
    ready: VecDeque<Oid>,
    /// The remaining oids of the blocks: the first, and the one after the last.
    blocks: VecDeque<(Oid, Oid)>,
}

impl OidPool {
    /// A pool without blocks. Oids below `issued_below` were given out before, or belong to a block that will be added.
    pub fn new(base: FileOidBounds, issued_below: Oid) -> OidPool {
        let holes = OidHoles::new(base.unused.clone().unwrap_or_default());
        let earlier = UnusedOidRanges::new(&base, Oid(0), base.packed_below.min(issued_below));
        let recent = UnusedOidRanges::new(&base, base.packed_below, issued_below);
        let map_end = base.map_end;
        let objects_end = base.objects_end.max(base.map_end);
        let origin =
            OidBoundsAtEpochStart { unused: base.unused, map_end, objects_end, issued_below };
        OidPool { holes, earlier, recent, origin, ..OidPool::default() }
    }

    /// Adds the oids in `from..below`. They must be above all earlier blocks.
    pub fn add_block(&mut self, from: Oid, below: Oid) {
        let above = self.blocks.back().is_none_or(|(_, limit)| *limit <= from);
        assert!(above && from <= below, "block {from} to {below} after {:?}", self.blocks.back());
        self.earlier.end_at(from);
        self.recent.end_at(from);
        self.blocks.push_back((from, below));
    }

    /// Number of oids left in the blocks. The caller reserves the next block in time.
    pub fn blocks_left(&self) -> u64 {
        self.blocks.iter().map(|(from, below)| below.0 - from.0).sum()
    }

    /// Number of unused oids of earlier masterships, some of which sessions may hold. `soon`: include those that may
    /// not be given out yet.
    pub fn earlier_left(&self, soon: bool) -> u64 {
        let left = |usable: bool, ranges: &UnusedOidRanges| {
            if usable || soon { ranges.len_above(self.origin.objects_end) } else { 0 }
        };
        left(self.is_everybody_known, &self.recent) + left(self.holes_usable, &self.earlier)
    }

    /// Sets which sources may be used. `is_everybody_known`: the oids of all sessions in the cluster are registered.
    /// `holes`: it is also known which removed objects their clients may still have.
    pub fn set_usable(&mut self, is_everybody_known: bool, holes: bool) {
        self.is_everybody_known = is_everybody_known;
        self.holes_usable = holes;
    }

    /// Sets the only removed objects that clients may still have. None means that all were told of the last pack.
    pub fn set_cached(&mut self, cached: Option<RoaringTreemap>) {
        let still = cached.as_ref().map(|cached| &self.skipped & cached).unwrap_or_default();
        self.holes.give_back(&self.skipped - &still);
        self.skipped = still;
        self.cached = cached;
    }

    pub fn is_everybody_known(&self) -> bool {
        self.is_everybody_known
    }

    pub fn are_holes_usable(&self) -> bool {
        self.holes_usable
    }

    /// Whether this process of the node has registered.
    pub fn is_registered(&self, node: SessionHost, boot: BootId) -> bool {
        self.nodes.get(&node).is_some_and(|known| known.boot == boot)
    }

    /// Registers the oids that the node's sessions hold. A repeated registration of the same process adds to the
    /// earlier one; that of another process replaces it. Returns the oids that belong to others, by session.
    pub fn register(
        &mut self,
        node: SessionHost,
        boot: BootId,
        pools: &[(u64, Vec<Oid>)],
        exists: ExistsFn<'_>,
    ) -> Vec<(u64, Vec<Oid>)> {
        if !self.is_registered(node, boot) {
            self.unregister(node);
            self.nodes.insert(node, HostOidHoldings { boot, ..HostOidHoldings::default() });
        }
        let mut revoked = Vec::new();
        for (session, oids) in pools {
            let key = SessionKey { holder: node, session: *session };
            if self.is_gone(key) {
                continue;
            }
            self.claim(key, oids);
            let mut others = Vec::new();
            for oid in oids {
                match self.check(key, *oid, exists) {
                    // The root's oid may be given out again while the node that holds it is away. A root exists now, so
                    // this session must never store another object under its oid. Only its node knows whether the
                    // session has stored this root itself.
                    OidOwnership::Existing if *oid == Oid::ROOT => others.push(*oid),
                    // The session has committed the object, and has not got the answer yet.
                    OidOwnership::Existing => {}
                    OidOwnership::Own => {}
                    OidOwnership::Free | OidOwnership::Surprise if self.used.contains(oid.0) => {}
                    OidOwnership::Free | OidOwnership::Surprise => self.own(key, *oid),
                    // A session of this proxy has claimed the oid from the block, in a commit that arrived before this
                    // registration.
                    OidOwnership::Foreign
                        if *session == BLOCK_SESSION && self.owners[oid].holder == node => {}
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
    pub fn unregister(&mut self, holder: SessionHost) {
        for held in self.nodes.remove(&holder).into_iter().flat_map(|node| node.held.into_values())
        {
            self.give_back(held.oids);
        }
    }

    /// Transfers to the session those of these oids that are in its proxy's block.
    pub fn claim(&mut self, key: SessionKey, oids: &[Oid]) {
        if matches!(key.holder, SessionHost::Node(_))
            || key.session == BLOCK_SESSION
            || self.is_gone(key)
        {
            return;
        }
        for oid in oids {
            let block =
                self.nodes.get_mut(&key.holder).and_then(|node| node.held.get_mut(&BLOCK_SESSION));
            if block.is_some_and(|block| block.oids.remove(oid.0)) {
                self.own(key, *oid);
            }
        }
    }

    fn is_gone(&self, key: SessionKey) -> bool {
        self.nodes.get(&key.holder).is_some_and(|node| node.gone.contains(key.session))
    }

    fn own(&mut self, key: SessionKey, oid: Oid) {
        self.freed.remove(oid.0);
        self.owners.insert(oid, key);
        let node = self.nodes.get_mut(&key.holder).expect("a registered node");
        node.held.entry(key.session).or_default().oids.insert(oid.0);
    }

    fn give_back(&mut self, oids: RoaringTreemap) {
        for oid in &oids {
            self.owners.remove(&Oid(oid));
        }
        self.freed |= oids;
    }

    /// Gives `count` oids to a session, for its request `id`. Sources in this order: the root's oid if there is no root
    /// and no session holds it, holes, oids given back, earlier blocks, the present blocks.
    pub fn allocate(
        &mut self,
        key: SessionKey,
        id: u64,
        count: u32,
        exists: ExistsFn<'_>,
    ) -> OidAllocationOutcome {
        let Some(node) = self.nodes.get(&key.holder) else {
            return OidAllocationOutcome::RegisterFirst;
        };
        if node.gone.contains(key.session) {
            return OidAllocationOutcome::Gone;
        }
        let granted = node.held.get(&key.session).and_then(|held| held.granted.as_ref());
        if let Some((_, oids)) = granted.filter(|(granted, _)| *granted == id) {
            return OidAllocationOutcome::Granted(oids.clone());
        }
        let mut oids = Vec::with_capacity(count as usize);
        while oids.len() < count as usize {
            let Some(oid) = self.take(exists) else {
                oids.iter().for_each(|oid| _ = self.owners.remove(oid));
                self.ready.extend(oids);
                return OidAllocationOutcome::NeedBlock;
            };
            // Recorded at once, so that the next call of `take_next_free_oid` returns another oid.
            self.owners.insert(oid, key);
            oids.push(oid);
        }
        let node = self.nodes.get_mut(&key.holder).expect("looked up above");
        let held = node.held.entry(key.session).or_default();
        held.oids.extend(oids.iter().map(|oid| oid.0));
        held.granted = Some((id, oids.clone()));
        OidAllocationOutcome::Granted(oids)
    }

    fn take(&mut self, exists: ExistsFn<'_>) -> Option<Oid> {
        if self.is_nobodys(Oid::ROOT, exists) {
            self.freed.remove(Oid::ROOT.0);
            return Some(Oid::ROOT);
        }
        while let Some(oid) = self.ready.pop_front() {
            if self.is_nobodys(oid, exists) {
                return Some(oid);
            }
        }
        // Many holes may have been used under earlier masters. The next request continues after these.
        for _ in 0..HOLES_AT_ONCE {
            let Some(oid) = self.take_removed(OidPool::take_hole) else { break };
            if self.is_nobodys(oid, exists) {
                self.freed.remove(oid.0);
                return Some(oid);
            }
        }
        while let Some(oid) = self.freed.min().map(Oid) {
            self.freed.remove(oid.0);
            if self.is_nobodys(oid, exists) {
                return Some(oid);
            }
        }
        for _ in 0..HOLES_AT_ONCE {
            let Some(oid) = self.take_earlier() else { break };
            if self.is_nobodys(oid, exists) {
                self.freed.remove(oid.0);
                return Some(oid);
            }
        }
        while let Some((from, below)) = self.blocks.front_mut() {
            if from == below {
                self.blocks.pop_front();
                continue;
            }
            let oid = *from;
            *from = oid.next();
            if self.is_nobodys(oid, exists) {
                return Some(oid);
            }
        }
        None
    }

    /// The next usable oid from a source that may contain oids of removed objects.
    fn take_removed(&mut self, source: fn(&mut OidPool) -> Option<Oid>) -> Option<Oid> {
        if !self.holes_usable {
            return None;
        }
        loop {
            let oid = source(self)?;
            if self.cached.as_ref().is_none_or(|cached| !cached.contains(oid.0)) {
                return Some(oid);
            }
            self.skipped.insert(oid.0);
        }
    }

    fn take_hole(&mut self) -> Option<Oid> {
        if self.cached.is_some() && self.holes.count() <= HOLES_KEPT {
            return None;
        }
        self.holes.take()
    }

    fn take_earlier(&mut self) -> Option<Oid> {
        let earlier = self.take_removed(|pool| pool.earlier.take());
        earlier.or_else(|| self.is_everybody_known.then(|| self.recent.take()).flatten())
    }

    fn is_nobodys(&self, oid: Oid, exists: ExistsFn<'_>) -> bool {
        let owned = self.owners.contains_key(&oid) && !mutant!(OwnedOidGiven);
        let used = self.used.contains(oid.0) && !mutant!(UsedOidGiven);
        let taken = oid == Oid::CHAIN || owned || used;
        !taken && (!exists(oid) || mutant!(StoredOidGiven))
    }

    /// Classifies `oid` for a commit of this session.
    pub fn check(&self, key: SessionKey, oid: Oid, exists: ExistsFn<'_>) -> OidOwnership {
        match self.owners.get(&oid) {
            Some(owner) if *owner == key => OidOwnership::Own,
            Some(_) => OidOwnership::Foreign,
            None if exists(oid) => OidOwnership::Existing,
            None if oid == Oid::ROOT || self.freed.contains(oid.0) => OidOwnership::Free,
            None => OidOwnership::Surprise,
        }
    }

    /// Whether this oid may have been given out at some time. The oids that are left in the blocks, and all above them,
    /// were not. The unused oids of earlier masterships' blocks count as given out.
    pub fn was_issued(&self, oid: Oid) -> bool {
        let left = || self.blocks.iter().any(|(from, below)| *from <= oid && oid < *below);
        oid < self.origin.issued_below && !left()
    }

    /// Whether a reference to this oid leads to a missing object although the oid was given out once. The reference is
    /// in a commit of this session that does not store the oid itself. Either a pack has dropped the object, under this
    /// or an earlier master, or another session holds the oid and has not stored anything yet.
    pub fn leads_nowhere(&self, key: SessionKey, oid: Oid, exists: ExistsFn<'_>) -> bool {
        // Most references are to objects in the base, which the offset map shows without a read.
        let origin = &self.origin;
        let in_base = oid < origin.map_end
            && origin.unused.as_ref().is_some_and(|unused| !unused.contains(oid.0));
        if in_base || !self.was_issued(oid) || self.used.contains(oid.0) {
            return false;
        }
        self.owners.get(&oid) != Some(&key) && !exists(oid)
    }

    /// Records that these oids are in an appended transaction. This pool never gives them out again.
    pub fn used(&mut self, oids: impl IntoIterator<Item = Oid>) {
        for oid in oids {
            let owner = self.owners.remove(&oid);
            if let Some(key) = owner
                && let Some(node) = self.nodes.get_mut(&key.holder)
                && let Some(held) = node.held.get_mut(&key.session)
            {
                held.oids.remove(oid.0);
            }
            if self.freed.remove(oid.0) || owner.is_some() || oid == Oid::ROOT {
                self.used.insert(oid.0);
            }
        }
    }

    /// Frees the unused oids of a session that has ended.
    pub fn free(&mut self, key: SessionKey) {
        let Some(node) = self.nodes.get_mut(&key.holder) else { return };
        node.gone.insert(key.session);
        if let Some(held) = node.held.remove(&key.session) {
            self.give_back(held.oids);
        }
    }

    pub fn owner(&self, oid: Oid) -> Option<SessionKey> {
        self.owners.get(&oid).copied()
    }
}

#[cfg(test)]
mod tests;
