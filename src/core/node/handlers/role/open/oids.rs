//! Answers requests for oids from the pool (`durus::OidPool`), and refills the pool with blocks through Raft.

use packmaster_proto::control::OidBlock;
use packmaster_proto::control::command::Kind as CommandKind;
use serde::{Deserialize, Serialize};

use super::asker::{RequestKey, send_answer};
use super::register::Registrations;
use crate::delays::{ASK_AGAIN_MS, OID_BLOCK_AFTER_MS, REGISTER_MS, REGISTER_MS_MAX, RetryTimer};
use crate::durus::{BLOCK_OIDS_MAX, MasterAnswer, OidAllocationOutcome, OidPool};
use crate::node::state::{Context, consensus, members, peers};
use crate::types::{Epoch, NodeId, Now, Oid};

/// Number of oids that are taken through Raft at a time.
const OIDS_PER_BLOCK: u64 = 16_384;
const OID_REFILL_THRESHOLD: u64 = 4096;

#[derive(Serialize, Deserialize)]
pub struct OidAllocator {
    pool: OidPool,
    waiting: Vec<OidRequest>,
    block_timer: RetryTimer,
    opened_at: Now,
}

/// A request for oids, which waits if the master has too few left.
#[derive(Serialize, Deserialize)]
struct OidRequest {
    request_key: RequestKey,
    session: u64,
    count: u32,
}

impl OidAllocator {
    pub fn new(pool: OidPool, opened_at: Now) -> OidAllocator {
        OidAllocator { pool, waiting: Vec::new(), block_timer: RetryTimer::default(), opened_at }
    }

    pub fn pool(&self) -> &OidPool {
        &self.pool
    }

    pub fn pool_mut(&mut self) -> &mut OidPool {
        &mut self.pool
    }

    pub fn on_request(&mut self, asker: RequestKey, session: u64, count: u32, cx: &mut Context) {
        let count = count.min(BLOCK_OIDS_MAX);
        self.grant_oids(OidRequest { request_key: asker, session, count }, cx);
    }

    fn grant_oids(&mut self, wanted: OidRequest, cx: &mut Context) {
        let OidRequest { request_key: asker, session, count } = wanted;
        let key = asker.session_key(session);
        let shelf = cx.file.shelf();
        let exists = |oid| shelf.contains(oid) || cx.file.is_oid_being_revived(oid);
        let answer = match self.pool.allocate(key, asker.request_id, count, &exists) {
            OidAllocationOutcome::Granted(oids) => MasterAnswer::Oids(oids),
            OidAllocationOutcome::NeedBlock => return self.waiting.push(wanted),
            OidAllocationOutcome::Gone => return,
            OidAllocationOutcome::RegisterFirst => MasterAnswer::RegisterFirst,
        };
        send_answer(asker, answer, cx);
    }

    pub fn grant_waiting_requests(&mut self, registered: &Registrations, cx: &mut Context) {
        let mut wanted = std::mem::take(&mut self.waiting);
        // If oids were given to a session of an exited process, no session would return them, and the root's oid could
        // be among them.
        wanted.retain(|request| registered.has_sender(&request.request_key));
        for wanted in wanted {
            self.grant_oids(wanted, cx);
        }
    }

    pub fn add_block(
        &mut self,
        from: Oid,
        below: Oid,
        registered: &Registrations,
        cx: &mut Context,
    ) {
        self.block_timer.reset();
        self.pool.add_block(from, below);
        self.grant_waiting_requests(registered, cx);
    }

    pub fn request_block_if_low(
        &mut self,
        epoch: Epoch,
        registered: &Registrations,
        cx: &mut Context,
    ) {
        let limit = cx.control.oid_limit();
        let from = limit.max(cx.file.shelf().next_free());
        let (earlier, is_more_coming) = self.inherited_oid_count(cx);
        let is_requested = !self.block_timer.is_due(ASK_AGAIN_MS, cx.now);
        let has_enough = self.pool.oids_left_in_blocks() + earlier >= OID_REFILL_THRESHOLD;
        let is_new = cx.now.since_ms(self.opened_at) < OID_BLOCK_AFTER_MS;
        if is_requested
            || has_enough && is_more_coming
            || (has_enough || is_new) && self.waiting.is_empty()
        {
            return;
        }
        self.block_timer = RetryTimer::since(cx.now);
        let below = from.0.saturating_add(OIDS_PER_BLOCK);
        if mutant!(OidsBeforeRaft) {
            return self.add_block(from, Oid(below), registered, cx);
        }
        let block = OidBlock { epoch: epoch.0, below, from: limit.0 };
        consensus::propose(CommandKind::OidBlock(block), cx);
    }

    /// How many oids earlier masters have reserved but not allocated, and whether more of them will be usable soon.
    /// That is the case if all nodes are alive and about to register their sessions.
    fn inherited_oid_count(&self, cx: &Context) -> (u64, bool) {
        let count = self.pool.leftover_oid_count();
        if self.pool.are_all_hosts_registered() {
            return (count, false);
        }
        let others = members::other_data_members(cx);
        let all_heard = others.iter().all(|id| peers::is_peer_alive(*id, cx));
        let takes_part =
            |id: &NodeId| cx.peers.health().heartbeat(*id).is_some_and(|beat| beat.takes_part);
        let wait_ms = if others.iter().all(takes_part) { REGISTER_MS_MAX } else { REGISTER_MS };
        let needs_none = self.pool.oids_left_in_blocks() == 0 && self.waiting.is_empty();
        let may_wait = all_heard && (cx.now.since_ms(self.opened_at) < wait_ms || needs_none);
        if may_wait { (count, count > 0) } else { (0, false) }
    }
}
