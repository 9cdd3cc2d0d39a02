//! The proxy's side of its links: what it sends, and what it does with the answers.

use packmaster_proto::proxy::LinkMessage;
use packmaster_proto::proxy::link_message::Kind;
use packmaster_proto::replication::{Register, RegisterReply};
use packmaster_proto::{proxy as pb, replication};

use super::cache::FeedPosition;
use super::nodes::{ChosenNode, OutstandingProxyRequests};
use super::{Proxy, ProxyLifecycle, ProxyRegistration, confirm};
use crate::durus::{BLOCK_SESSION, CloseReason, MasterAnswer, RequestToMaster};
use crate::failover::watch::WatchAction;
use crate::node::Action;
use crate::replication::requests::{self, ReplyEnvelope, RequestEnvelope};
use crate::replication::wire::{self, WireError};
use crate::types::{Chain, Epoch, Generation, LinkId, Oid, Seq};

/// Why the proxy closes a link.
#[derive(Debug, thiserror::Error)]
enum LinkError {
    #[error(transparent)]
    Wire(#[from] WireError),
    #[error("the feed does not continue at the proxy's position")]
    OutOfOrder,
    #[error("it has sent a message that no node sends")]
    Unexpected,
    #[error("the node is silent")]
    Silent,
    #[error("the proxy does not need this node any more")]
    Unwanted,
}

impl Proxy {
    pub(super) fn on_message(&mut self, link: LinkId, message: LinkMessage) {
        if let Some(Kind::Busy(_)) = message.kind {
            return self.nodes.on_busy(link, self.now);
        }
        self.nodes.on_heard(link, self.now);
        let is_followed = self.nodes.followed() == Some(link);
        match message.kind {
            Some(Kind::Pong(pong)) => {
                self.nodes.on_pong(link, pong, self.now);
                if self.nodes.is_counting() {
                    self.enrollment.sessions.begin_count();
                }
                self.choose_node();
                for former_member in self.nodes.learn(self.now) {
                    self.close_unwanted(former_member);
                }
            }
            Some(Kind::ConfirmReply(reply)) => {
                if let Some(answer) = self.confirmations.on_reply(link, reply) {
                    self.on_reply(answer);
                }
            }
            None if is_followed => self.nodes.progress.on_partial(),
            Some(kind) if is_followed && message.incarnation == self.incarnation => {
                if let Err(why) = self.on_followed(kind) {
                    self.close(link, &why);
                }
            }
            _ => {}
        }
    }

    fn on_followed(&mut self, kind: Kind) -> Result<(), LinkError> {
        match kind {
            Kind::Feed(feed) => self.on_feed(feed)?,
            Kind::Loaded(loaded) if self.enrollment.loads.fits(&loaded) => self.on_loaded(loaded),
            Kind::Piece(piece) => {
                let fits = self.enrollment.loads.on_piece(&piece);
                if !fits {
                    return Err(LinkError::Unexpected);
                }
                self.nodes.progress.on_loaded();
            }
            Kind::RegisterReply(reply) if self.trial.is_some() => self.on_trial_reply(&reply),
            Kind::RegisterReply(reply) => self.on_register_reply(reply),
            Kind::Reply(reply) => {
                self.nodes.progress.on_answer();
                self.on_reply(requests::reply(reply)?);
            }
            _ => return Err(LinkError::Unexpected),
        }
        Ok(())
    }

    fn close(&mut self, link: LinkId, why: &LinkError) {
        self.out.push(Action::LinkClose { link, reason: why.to_string() });
        self.on_closed(link);
    }

    pub(super) fn on_closed(&mut self, link: LinkId) {
        self.confirmations.on_closed(link);
        self.nodes.on_closed(link);
        self.choose_node();
    }

    pub(super) fn close_unwanted(&mut self, link: LinkId) {
        self.close(link, &LinkError::Unwanted);
    }

    pub(super) fn send(&mut self, link: LinkId, kind: Kind) {
        self.out.push(Action::on_link(link, self.incarnation, kind));
    }

    // ---- the choice of the node ----

    pub(super) fn ping(&mut self, link: LinkId) {
        let mut ping = pb::Ping { sent_us: self.now.mono_us, ..pb::Ping::default() };
        if self.nodes.followed() == Some(link) {
            let ProxyRegistration { sessions, loads, .. } = &mut self.enrollment;
            ping.follows = true;
            ping.takes_busy = true;
            ping.clients = sessions.len() as u64;
            ping.oldest_seq = sessions.oldest_readable(self.now).0;
            ping.loaded_bytes = loads.report();
            (ping.recent_commits, ping.recent_conflicts) = sessions.recent_outcomes(self.now);
            ping.counted = sessions.report_count(self.nodes.is_counting());
        }
        if self.nodes.is_stray(self.now) {
            ping.stray.clone_from(&self.setup.name);
        }
        self.send(link, Kind::Ping(ping));
    }

    pub(super) fn check_nodes(&mut self) {
        while let Some(link) = self.nodes.dead_link(self.now) {
            self.close(link, &LinkError::Silent);
        }
        let ProxyRegistration { requests, loads, sessions, .. } = &self.enrollment;
        let bytes = |(_, ask): (_, &RequestToMaster)| {
            if let RequestToMaster::Commit(commit) = ask { commit.bytes() } else { 0 }
        };
        let forwarded =
            requests.iter().map(|(id, _)| id).find(|id| !self.confirmations.handles(*id));
        let pending = OutstandingProxyRequests {
            is_registered: self.nodes.epoch().is_some_and(|epoch| requests.is_registered(epoch)),
            oldest: [forwarded, loads.oldest()],
            is_oldest_stored: forwarded.is_some_and(|id| sessions.is_stored(id)),
            commit_bytes: requests.iter().map(bytes).sum(),
            seq: sessions.newest_visible_seq(),
        };
        self.nodes.check_progress(&pending, self.now);
        self.choose_node();
        self.poll_trial();
    }

    /// Probes the followed node if it is silent while clients wait, and changes the node if no answer comes.
    pub(super) fn watch_node(&mut self) {
        let ProxyRegistration { requests, loads, .. } = &self.enrollment;
        let clients_wait = !requests.is_empty() || loads.oldest().is_some();
        match self.nodes.watch(clients_wait, self.now).zip(self.nodes.followed()) {
            Some((WatchAction::Ask, link)) => self.ping(link),
            Some((WatchAction::Overdue { .. }, _)) => self.choose_node(),
            None => {}
        }
    }

    pub(super) fn choose_node(&mut self) {
        if !self.inherited.is_empty() {
            return;
        }
        if let Some(ChosenNode { name, why }) = self.nodes.choose(self.now) {
            slog::info!(self.setup.log, "following a node";
                "node" => name, "why" => why, "clients" => self.enrollment.sessions.len());
            self.resume();
        }
    }

    pub(super) fn resume(&mut self) {
        self.incarnation += 1;
        self.trial = None;
        self.enrollment.early.clear();
        self.enrollment.requests.start_over();
        self.enrollment.loads.start_over();
        self.confirmations.retain(|_| false);
        self.require_strict_syncs();
        self.follow();
    }

    fn require_strict_syncs(&mut self) {
        self.local_reads.reset();
        self.enrollment.sessions.require_strict_syncs();
    }

    fn follow(&mut self) {
        let Some(link) = self.nodes.followed() else { return };
        let ProxyRegistration { id, index, position, .. } = &self.enrollment;
        let FeedPosition { seq, generation, chain, commit_id, proved_from, .. } =
            position.unwrap_or_default();
        let follow = pb::Follow {
            proxy: id.0,
            enrolled: *index,
            seq: seq.0,
            generation: generation.0,
            name: self.setup.name.clone(),
            chain: chain.map(wire::put_chain).unwrap_or_default(),
            commit_id: commit_id.map(|id| id.0.to_vec().into()).unwrap_or_default(),
            proved_from: proved_from.0,
            knows_restores: true,
            piece_bytes: self.setup.piece_bytes,
        };
        self.send(link, Kind::Follow(follow));
        self.ping(link);
    }

    // ---- to the node ----

    pub(super) fn send_due(&mut self) {
        self.confirmations.retain(|id| self.enrollment.sessions.outstanding(id));
        // Without a node to send it to, the sync is repeated later like any request.
        let overdue = self.confirmations.take_overdue(self.now);
        if self.trial.is_some() {
            return;
        }
        let Some(link) = self.nodes.followed() else { return };
        if let Some(sync) = overdue {
            self.forward(link, sync);
        }
        while let Some(load) = self.enrollment.loads.take_due(&self.enrollment.sessions) {
            self.send(link, Kind::Load(load));
        }
        if self.enrollment.loads.must_report() {
            self.ping(link);
        }
        let Some(epoch) = self.nodes.epoch() else { return };
        let ProxyRegistration { id, requests, sessions, .. } = &mut self.enrollment;
        if !requests.is_registered(epoch) {
            if requests.registers(epoch, sessions, self.now) {
                self.send(link, Kind::Register(self.registration(epoch)));
            }
        } else if requests.has_due(self.now) {
            let boot = *id;
            let incarnation = self.incarnation;
            for (id, ask) in
                requests.take_due(epoch, true, self.setup.sent_again_bytes_max, sessions, self.now)
            {
                let request = RequestEnvelope { epoch, boot, incarnation, id, ask };
                if request.ask != RequestToMaster::Sync || !self.ask_voters(&request) {
                    self.forward(link, request);
                }
            }
        }
    }

    /// Sends a request to the master, through the followed node.
    fn forward(&mut self, link: LinkId, request: RequestEnvelope) {
        self.forwarded_syncs += u64::from(request.ask == RequestToMaster::Sync);
        self.send(link, Kind::Request(requests::put_request(request)));
    }

    /// Asks the master and other voters to confirm a sync. Returns false if the sync must go to the followed node
    /// instead: the sync is a repetition, or the master or a majority cannot be asked directly.
    fn ask_voters(&mut self, sync: &RequestEnvelope) -> bool {
        let candidates = self.nodes.candidates(sync.epoch, self.now);
        let round_trip_us = candidates.first().map_or(0, |master| master.round_trip_us);
        self.enrollment.sessions.set_rounds_max(confirm::rounds_max(round_trip_us));
        let Some((round, links)) = self.confirmations.begin(sync, candidates, self.now) else {
            return false;
        };
        let question = pb::Confirm { epoch: sync.epoch.0, round, proxy: sync.boot.0 };
        links.into_iter().for_each(|link| self.send(link, Kind::Confirm(question)));
        true
    }

    fn registration(&self, epoch: Epoch) -> Register {
        let ProxyRegistration { id, index, sessions, block, .. } = &self.enrollment;
        let leaves = matches!(self.stage, ProxyLifecycle::Leaving(_));
        let pools = block.pools(sessions.pools()).into_iter();
        Register {
            epoch: epoch.0,
            boot: id.0,
            pools: pools.map(|(session, oids)| wire::put_pool(session, oids)).collect(),
            told_generation: sessions.told_generation().0,
            still_cached: sessions.still_cached().map(requests::put_still_cached),
            proxy: Some(replication::Enrollment {
                incarnation: self.incarnation,
                enrolled: *index,
                leaves,
                ..replication::Enrollment::default()
            }),
        }
    }

    // ---- from the master ----

    fn on_register_reply(&mut self, reply: RegisterReply) {
        let epoch = Epoch(reply.epoch);
        // The answer to a late copy of the first registration may name another enrollment.
        let index = self.enrollment.index;
        if self.nodes.epoch() != Some(epoch)
            || reply.boot != self.enrollment.id.0
            || index != 0 && ![0, index].contains(&reply.enrolled)
        {
            return;
        }
        self.nodes.progress.on_answer();
        if reply.enrolled == 0 {
            return self.on_forgotten();
        }
        self.enrollment.index = reply.enrolled;
        if index == 0 {
            self.follow();
        }
        self.enrollment.requests.on_registered(epoch);
        let mut revoked: Vec<_> = reply.revoked.into_iter().map(wire::pool).collect();
        let revived = revoked.iter().filter(|(session, _)| *session == BLOCK_SESSION);
        let revived = Vec::from_iter(revived.flat_map(|(_, oids)| oids).copied());
        revoked.extend(self.enrollment.block.on_revived(&revived));
        self.with_view(None, |sessions, _, _, actions| sessions.revoke(&revoked, actions));
    }

    pub(super) fn on_forgotten(&mut self) {
        if matches!(self.stage, ProxyLifecycle::Leaving(_)) {
            return self.end("asked to stop");
        }
        slog::warn!(self.setup.log, "disconnecting all clients"; "why" => %CloseReason::ProxyForgotten,
            "clients" => self.enrollment.sessions.len());
        self.with_view(None, |sessions, _, _, actions| {
            sessions.end_all(&CloseReason::ProxyForgotten, actions)
        });
        self.enrollment = ProxyRegistration::new(self.enrollment.next_id(), &self.setup);
        if let Some(max_ms) = self.snapshot_ms_max {
            self.allow_snapshot_reads(max_ms);
        }
        self.cache.clear();
        self.resume();
    }

    fn on_reply(&mut self, reply: ReplyEnvelope) {
        let ProxyRegistration { requests, sessions, block, early, .. } = &mut self.enrollment;
        if !requests.awaits(reply.epoch, reply.id) {
            return;
        }
        if let MasterAnswer::Synced(seq) | MasterAnswer::Committed(seq) | MasterAnswer::Root(seq) =
            reply.answer
            && seq > sessions.newest_visible_seq()
        {
            early.insert(reply.id, (seq, reply));
            return;
        }
        let ReplyEnvelope { epoch, id, answer, .. } = reply;
        if let MasterAnswer::Synced(_) = answer {
            self.local_reads.on_sync_confirmed(id);
            requests.drop_syncs_before(id);
        }
        let mut actions = Vec::new();
        match requests.on_answer(epoch, id, answer, sessions, &mut actions) {
            Some(MasterAnswer::Oids(oids)) if block.has_asked(id) => block.on_granted(&oids),
            Some(answer) => self.with_view(None, |sessions, now, view, actions| {
                sessions.on_answer(id, &answer, now, view, actions)
            }),
            None => self.on_session_actions(actions),
        }
    }

    // ---- from the node's file ----

    fn on_feed(&mut self, feed: pb::Feed) -> Result<(), LinkError> {
        if let Some(gap) = feed.gap {
            self.on_gap(gap)?;
        }
        let ProxyRegistration { position, sessions, .. } = &mut self.enrollment;
        let position = position.as_mut().ok_or(LinkError::OutOfOrder)?;
        for change in feed.changes {
            let commit_id = wire::commit_id(&change.commit_id)?;
            if position.seq.0.checked_add(1) != Some(change.seq) {
                return Err(LinkError::OutOfOrder);
            }
            let oids: Vec<Oid> = change.oids.into_iter().map(Oid).collect();
            position.seq = Seq(change.seq);
            position.commit_id = Some(commit_id);
            position.has_root = position.has_root || oids.contains(&Oid::ROOT);
            if !mutant!(CacheKeepsChanged) {
                oids.iter().for_each(|oid| self.cache.remove(*oid));
            }
            sessions.applied(position.seq, &oids, commit_id);
        }
        position.chain = Chain::from_slice(&feed.chain);
        position.acknowledged = position.acknowledged.max(Seq(feed.acknowledged_seq));
        if let Some(packed) = feed.packed {
            let generation = Generation(packed.generation);
            let removed = requests::oid_set(&packed.removed)?;
            if generation <= position.generation {
                return Err(LinkError::OutOfOrder);
            }
            position.generation = generation;
            self.cache.remove_all(&removed);
            self.enrollment.block.on_packed();
            self.with_view(None, |sessions, _, _, actions| {
                sessions.removed(generation, &removed, actions)
            });
        }
        self.with_view(None, |sessions, now, view, actions| sessions.wake(now, view, actions));
        let ProxyRegistration { early, sessions, .. } = &mut self.enrollment;
        let visible_seq = sessions.newest_visible_seq();
        let due: Vec<_> = early.extract_if(.., |_, (seq, _)| *seq <= visible_seq).collect();
        due.into_iter().for_each(|(_, (_, reply))| self.on_reply(reply));
        Ok(())
    }

    /// Jumps to the position in a `Gap` message. The proxy's very first position also arrives in such a message.
    fn on_gap(&mut self, gap: pb::Gap) -> Result<(), LinkError> {
        let seq = Seq(gap.seq);
        let generation = Generation(gap.generation);
        let before = self.enrollment.position.unwrap_or_default();
        if seq < before.seq || generation < before.generation {
            return Err(LinkError::OutOfOrder);
        }
        let has_root = gap.has_root;
        let proved_from = before.proved_from.max(Seq(gap.proved_from));
        let after =
            FeedPosition { seq, generation, has_root, commit_id: None, proved_from, ..before };
        if self.enrollment.position.replace(after).is_some() {
            slog::warn!(self.setup.log, "the node does not remember all changes since this proxy's position: clients \
                will empty their caches"; "from_seq" => before.seq.0, "to_seq" => seq.0);
        }
        if generation > before.generation {
            self.enrollment.block.on_packed();
        }
        self.require_strict_syncs();
        if !mutant!(CacheOutlivesGap) {
            self.cache.clear();
        }
        self.with_view(None, |sessions, _, _, actions| {
            sessions.jumped(seq);
            if generation > before.generation {
                sessions.removed(generation, &Default::default(), actions);
            }
        });
        self.startup_queue.take().for_each(|input| self.on_client(input));
        Ok(())
    }

    fn on_loaded(&mut self, loaded: pb::Loaded) {
        if !loaded.failed.is_empty() {
            self.nodes.avoid_followed(self.now);
        }
        let Some((conn, arrived)) = self.enrollment.loads.on_loaded(loaded) else { return };
        self.nodes.progress.on_loaded();
        self.with_view(Some(&arrived), |sessions, now, view, actions| {
            sessions.prefetched(conn, now, view, actions)
        });
        self.cache.keep(&arrived);
    }
}
