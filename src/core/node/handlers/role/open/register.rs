//! Nodes and proxies register with the open master, reporting which oids their sessions hold.
//!
//! A proxy registers through its node, and again as a new *incarnation* whenever it changes to another node. From then
//! on the master refuses requests of older incarnations, which may still be in flight through another node. A proxy's
//! first registration is answered only when Raft has enrolled the proxy (`control::proxies`).
//!
//! If a proxy has a position or oids that this history never gave it, all disks were rolled back while the proxy kept
//! running, and the master ends its enrollment. A master that was replaced may wrongly conclude that of any proxy, but
//! Raft refuses the commands of an ended epoch.

use std::collections::BTreeMap;

use packmaster_proto::control::command::Kind as CommandKind;
use packmaster_proto::control::peer_message::Kind;
use packmaster_proto::control::{ProxyEnrolled, ProxyForgotten};
use packmaster_proto::replication as pb;
use serde::{Deserialize, Serialize};

use super::OpenMaster;
use super::asker::{RequestKey, send_answer};
use crate::control::PROXIES_MAX;
use crate::durus::{
    BLOCK_SESSION_ID, ForwardedCommit, MasterAnswer, OidOwnership, SessionHost, SessionKey,
};
use crate::node::handlers::role::Role;
use crate::node::state::{Context, HandlerResult, consensus, loss_signs, refuse};
use crate::replication::wire;
use crate::types::{BootId, Generation, NodeId, Oid};

#[derive(Default, Serialize, Deserialize)]
pub struct Registrations(BTreeMap<SessionHost, OidHolderRegistration>);

impl Registrations {
    /// Whether the request comes from the process and the incarnation that have registered last.
    pub fn has_sender(&self, asker: &RequestKey) -> bool {
        self.0.get(&asker.session_host()).is_some_and(|known| known.is_sender_of(asker))
    }

    /// This node's sessions and the proxies that follow it, each without a request.
    pub(super) fn senders_through(&self, node: NodeId) -> impl Iterator<Item = RequestKey> {
        self.0.values().filter(move |known| known.via_node == node).map(|known| RequestKey {
            reply_node: known.via_node,
            boot: known.boot,
            proxy_incarnation: known.incarnation,
            request_id: 0,
        })
    }

    /// The node that this incarnation of a proxy follows. None if the incarnation has not registered.
    pub fn node_of_proxy(&self, proxy: BootId, incarnation: u64) -> Option<NodeId> {
        let known = self.0.get(&SessionHost::Proxy(proxy))?;
        (known.incarnation == incarnation).then_some(known.via_node)
    }

    /// Whether the commit would store a new object in place of a restored one. The transaction may have begun before
    /// its session learned of the restore.
    pub fn overwrites_revived_object(&self, asker: &RequestKey, commit: &ForwardedCommit) -> bool {
        let Some(known) = self.0.get(&asker.session_host()) else { return false };
        let of = |session| known.revived_oids_by_session.get(&session).into_iter().flatten();
        of(commit.session).any(|oid| commit.records.iter().any(|(stored, _)| stored == oid))
            || of(BLOCK_SESSION_ID).any(|oid| commit.claimed.contains(oid))
    }
}

/// What the master remembers of a node or proxy that has registered the oids of its sessions.
#[derive(Serialize, Deserialize)]
struct OidHolderRegistration {
    boot: BootId,
    /// The node that has sent the registration, or passed it on for a proxy.
    via_node: NodeId,
    incarnation: u64,
    /// The generation in which its oldest connection began.
    oldest_generation: Generation,
    /// By session: oids that the session considers unused, although a restore has brought their objects back.
    revived_oids_by_session: BTreeMap<u64, Vec<Oid>>,
}

impl OidHolderRegistration {
    fn is_sender_of(&self, asker: &RequestKey) -> bool {
        self.boot == asker.boot && self.incarnation == asker.proxy_incarnation
    }
}

impl Role {
    /// Handles a registration, or keeps it for later if this node is not open yet or Raft must decide something first.
    pub fn on_register(
        &mut self,
        from: NodeId,
        register: pb::Register,
        cx: &mut Context,
    ) -> HandlerResult {
        // A late registration of an ended process would release the oids that the next process's sessions hold. If the
        // registration of a restarted node overtakes its first heartbeat, it is also ignored, and the node repeats it.
        let is_of_peer = register.proxy.is_none() && from != cx.setup.id;
        let beat = cx.peers.health().heartbeat(from);
        if is_of_peer && beat.is_some_and(|beat| beat.boot != register.boot) {
            return Ok(());
        }
        match self.as_open_master_mut() {
            Some(master) => master.register_or_defer(from, register, cx),
            None => {
                defer_for_coming_epoch(from, register, cx);
                Ok(())
            }
        }
    }
}

/// Whether a proxy's position lies beyond the end of this node's file.
fn has_seen_more(enrollment: &pb::Enrollment, cx: &Context) -> bool {
    let shelf = cx.file.shelf();
    let generation = shelf.generation().0;
    let tip = shelf.tip().seq.0;
    // The epoch start that begins a generation comes after every position of an earlier generation.
    let is_earlier = enrollment.generation < generation;
    let is_beyond = if is_earlier { enrollment.seq >= tip } else { enrollment.seq > tip };
    enrollment.generation > generation || enrollment.generation > 0 && is_beyond
}

impl OpenMaster {
    /// The evidence that a proxy comes from another history, if there is any.
    fn lost_history_evidence(&self, register: &pb::Register, cx: &Context) -> Option<&'static str> {
        if mutant!(PositionNotProved) {
            return None;
        }
        let enrollment = register.proxy?;
        let shelf = cx.file.shelf();
        if has_seen_more(&enrollment, cx) {
            return Some("it has seen transactions that the master does not have");
        }
        let limit = cx.control.oid_limit().max(shelf.next_free()).0;
        if register.pools.iter().flat_map(|pool| &pool.oids).any(|oid| *oid > limit) {
            return Some("it has oids that were never given out");
        }
        // Only the oids of a first registration are checked: commits that use them may overtake a later registration.
        let host = SessionHost::Proxy(BootId(register.boot));
        let is_first = !self.registered.0.contains_key(&host);
        let block =
            register.pools.iter().filter(|pool| is_first && pool.session == BLOCK_SESSION_ID);
        let key = SessionKey { host, conn_number: BLOCK_SESSION_ID };
        let exists = |oid| shelf.contains(oid);
        let restore = cx.control.last_restore();
        let missed_restore =
            restore.is_some_and(|restore| restore.generation > register.oldest_generation);
        let is_taken = block
            .flat_map(|pool| &pool.oids)
            .map(|oid| Oid(*oid))
            .filter(|oid| !(missed_restore && is_oid_revived(*oid, cx)))
            .map(|oid| self.oids.pool().ownership_of(key, oid, &exists))
            .any(|owner| matches!(owner, OidOwnership::Existing | OidOwnership::Foreign));
        is_taken.then_some("it has oids that were given to others")
    }

    pub fn process_early_registrations(&mut self, cx: &mut Context) {
        let epoch = self.epoch();
        let kept = std::mem::take(cx.peers.early_registrations_mut()).into_values();
        for (from, register) in kept.filter(|(_, register)| register.epoch == epoch.0) {
            let done = self.process_registration(from, register, cx);
            cx.log_if_message_refused(from, done);
        }
    }

    pub(super) fn on_proxy_enrollment_changed(&mut self, proxy: BootId, cx: &mut Context) {
        let holder = SessionHost::Proxy(proxy);
        self.registered.0.remove(&holder);
        self.oids.pool_mut().unregister_host(holder);
        if let Some((from, register)) = cx.peers.early_registrations_mut().remove(&holder) {
            let done = self.register_or_defer(from, register, cx);
            cx.log_if_message_refused(from, done);
        }
        self.update_reusable_oids(cx);
    }

    fn register_or_defer(
        &mut self,
        from: NodeId,
        register: pb::Register,
        cx: &mut Context,
    ) -> HandlerResult {
        if register.epoch == self.epoch().0 {
            return self.process_registration(from, register, cx);
        }
        defer_for_coming_epoch(from, register, cx);
        Ok(())
    }

    fn process_registration(
        &mut self,
        from: NodeId,
        register: pb::Register,
        cx: &mut Context,
    ) -> HandlerResult {
        let Some(enrollment) = register.proxy else {
            self.accept_registration(from, register, 0, cx);
            return Ok(());
        };
        // A proposed command carries the epoch of the replicated state. That must be this master's epoch, so that Raft
        // refuses the command after this mastership has ended.
        if cx.control.epoch().0 != register.epoch {
            return Ok(());
        }
        if enrollment.has_outlived_epoch {
            loss_signs::note_epoch_lost(cx);
        }
        let proxy = register.boot;
        let command = match cx.control.enrolled(BootId(proxy)) {
            None if enrollment.enrolled == 0 && cx.control.proxies().len() >= PROXIES_MAX => {
                return refuse(format!("a proxy must wait: {PROXIES_MAX} are enrolled already"));
            }
            None if enrollment.enrolled == 0 => CommandKind::ProxyEnrolled(ProxyEnrolled { proxy }),
            Some(enrolled) if enrollment.enrolled == enrolled && enrollment.leaves => {
                CommandKind::ProxyForgotten(ProxyForgotten { proxy, enrolled })
            }
            Some(enrolled) if [0, enrolled].contains(&enrollment.enrolled) => {
                let Some(why) = self.lost_history_evidence(&register, cx) else {
                    self.accept_registration(from, register, enrolled, cx);
                    return Ok(());
                };
                slog::warn!(cx.log, "forgetting a proxy of another history, if this node is still master. Were \
                    the disks put back to an earlier state?"; "id" => format!("{proxy:016x}"), "why" => why);
                if has_seen_more(&enrollment, cx) {
                    loss_signs::note_loss_seen_by_proxy(BootId(proxy), cx);
                }
                CommandKind::ProxyForgotten(ProxyForgotten { proxy, enrolled })
            }
            _ => {
                let forgotten =
                    pb::RegisterReply { epoch: register.epoch, boot: proxy, ..Default::default() };
                cx.send(from, Kind::RegisterReply(forgotten));
                return Ok(());
            }
        };
        consensus::propose(command, cx);
        defer_registration(from, register, cx);
        Ok(())
    }

    /// Accepts a registration. The answer says which of its oids now belong to other sessions.
    pub fn accept_registration(
        &mut self,
        from: NodeId,
        register: pb::Register,
        enrolled: u64,
        cx: &mut Context,
    ) {
        let holder = session_host_of(from, &register);
        let boot = BootId(register.boot);
        let incarnation = incarnation(&register);
        if self.registered.0.get(&holder).is_some_and(|known| known.incarnation > incarnation) {
            return;
        }
        let pools: Vec<_> = register.pools.into_iter().map(wire::pool).collect();
        let shelf = cx.file.shelf();
        let mut revoked = self
            .oids
            .pool_mut()
            .register_host_oids(holder, boot, &pools, &|oid| shelf.contains(oid));
        let knows_restore = cx.control.last_restore().is_some() && !mutant!(RevivedOidOverwritten);
        if matches!(holder, SessionHost::Proxy(_)) || knows_restore {
            revoked = revoke_oids_in_use(revoked, &pools, |oid| shelf.contains(oid));
        }
        let revived_oids_by_session =
            if knows_restore { revived_by_session(&pools, cx) } else { BTreeMap::new() };
        if let Some(oids) = revived_oids_by_session.get(&BLOCK_SESSION_ID) {
            revoked.push((BLOCK_SESSION_ID, oids.clone()));
        }
        // No client can know of a generation that the master does not have. Such a number counts as 0.
        let claimed = Generation(register.oldest_generation);
        let oldest_generation = if claimed <= shelf.generation() { claimed } else { Generation(0) };
        let registered = OidHolderRegistration {
            boot,
            via_node: from,
            incarnation,
            oldest_generation,
            revived_oids_by_session,
        };
        // The requests of an earlier process or incarnation have ended.
        self.held.forget_requests_of(holder, |asker| registered.is_sender_of(asker));
        self.registered.0.insert(holder, registered);
        let revoked =
            revoked.into_iter().map(|(session, oids)| wire::put_pool(session, oids)).collect();
        let reply = pb::RegisterReply {
            epoch: self.epoch().0,
            boot: boot.0,
            revoked,
            enrolled,
            is_epoch_planned: consensus::is_epoch_planned(self.epoch(), cx),
            takes_drafts: true,
        };
        cx.send(from, Kind::RegisterReply(reply));
        self.update_reusable_oids(cx);
    }

    pub(super) fn on_older_connections_ended(
        &mut self,
        asker: RequestKey,
        generation: Generation,
        cx: &mut Context,
    ) {
        if let Some(known) = self.registered.0.get_mut(&asker.session_host()) {
            known.oldest_generation = known.oldest_generation.max(generation);
        }
        self.update_reusable_oids(cx);
        send_answer(asker, MasterAnswer::Done, cx);
    }

    /// Tells the pool when the oldest connection began, once all nodes and proxies have registered.
    fn update_reusable_oids(&mut self, cx: &mut Context) {
        let nodes = cx.control.data_members().map(|member| SessionHost::Node(member.id));
        let proxies = cx.control.proxies().map(|(id, _)| SessionHost::Proxy(id));
        let hosts = nodes.chain(proxies.filter(|_| !mutant!(ProxyNotAwaited)));
        let reports = hosts.map(|id| Some(self.registered.0.get(&id)?.oldest_generation));
        // None, for a host that has not registered, is less than any generation.
        let oldest = reports.filter(|it| it.is_some() || !mutant!(HolesTooEarly)).min().flatten();
        self.oids.pool_mut().set_oldest_connection(oldest);
        if oldest.is_some() {
            self.oids.grant_waiting_requests(&self.registered, cx);
        }
    }
}

/// Whether the base has an object for an oid that a session holds as unused. Only a restore can cause that.
fn is_oid_revived(oid: Oid, cx: &Context) -> bool {
    let shelf = cx.file.shelf();
    cx.control.last_restore().is_some()
        && oid < shelf.map_end()
        && shelf.base_unused().is_some_and(|unused| !unused.contains(oid.0))
}

fn revived_by_session(pools: &[(u64, Vec<Oid>)], cx: &Context) -> BTreeMap<u64, Vec<Oid>> {
    let revived =
        |oids: &[Oid]| Vec::from_iter(oids.iter().copied().filter(|oid| is_oid_revived(*oid, cx)));
    let sessions = pools.iter().map(|(session, oids)| (*session, revived(oids)));
    sessions.filter(|(_, oids)| !oids.is_empty()).collect()
}

/// Extends `revoked` by those oids of `pools` for which an object exists. Only their holder knows whether its session
/// has stored them, or whether a lost history allocated them or a restore has brought their objects back.
fn revoke_oids_in_use(
    revoked: Vec<(u64, Vec<Oid>)>,
    pools: &[(u64, Vec<Oid>)],
    exists: impl Fn(Oid) -> bool,
) -> Vec<(u64, Vec<Oid>)> {
    let mut revoked = BTreeMap::from_iter(revoked);
    for (session, oids) in pools.iter().filter(|(session, _)| *session != BLOCK_SESSION_ID) {
        for oid in oids.iter().filter(|oid| **oid != Oid::ROOT && exists(**oid)) {
            revoked.entry(*session).or_default().push(*oid);
        }
    }
    revoked.into_iter().collect()
}

fn session_host_of(from: NodeId, register: &pb::Register) -> SessionHost {
    register.proxy.map_or(SessionHost::Node(from), |_| SessionHost::Proxy(BootId(register.boot)))
}

fn incarnation(register: &pb::Register) -> u64 {
    register.proxy.map_or(0, |proxy| proxy.incarnation)
}

/// The sender may have learned of this node's election before this node has.
fn defer_for_coming_epoch(from: NodeId, register: pb::Register, cx: &mut Context) {
    if register.epoch >= cx.voter.promised().0 {
        defer_registration(from, register, cx);
    }
}

/// Keeps a registration for later. If there is no space, it is dropped, and the proxy repeats it.
fn defer_registration(from: NodeId, register: pb::Register, cx: &mut Context) {
    let kept = cx.peers.early_registrations_mut();
    let holder = session_host_of(from, &register);
    let is_late =
        kept.get(&holder).is_some_and(|(_, known)| incarnation(known) > incarnation(&register));
    if !is_late && (register.proxy.is_none() || kept.len() < PROXIES_MAX) {
        kept.insert(holder, (from, register));
    }
}
