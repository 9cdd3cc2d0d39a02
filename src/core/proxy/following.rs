//! The proxy's side of its links: what it sends, and what it does with the answers.

use packmaster_proto::proxy::LinkMessage;
use packmaster_proto::proxy::link_message::Kind;
use packmaster_proto::replication::{Register, RegisterReply};
use packmaster_proto::{proxy as pb, replication};

use super::cache::FeedPosition;
use super::nodes::{ChosenNode, OutstandingProxyRequests};
use super::{Proxy, ProxyLifecycle, ProxyRegistration, confirm};
use crate::durus::progress::Moving;
use crate::durus::{BLOCK_SESSION_ID, CloseReason, MasterAnswer, RequestToMaster};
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
    #[error("the proxy has left this node during an upload")]
    LeftDuringUpload,
}

impl Proxy {
    pub(super) fn on_message(&mut self, link: LinkId, message: LinkMessage) {
        if let Some(Kind::Busy(_)) = message.kind {
            return self.nodes.on_keepalive(link, self.now);
        }
        self.nodes.on_message_received(link, self.now);
        let is_followed = self.nodes.followed_link() == Some(link);
        match message.kind {
            Some(Kind::Pong(pong)) => {
                if self.nodes.on_pong(link, pong, self.now) {
                    self.on_backlog_moved();
                }
                if self.nodes.wants_activity_statistics() {
                    self.enrollment.sessions.start_counting_activity();
                }
                self.choose_node_to_follow();
                for former_member in self.nodes.adopt_reported_members(self.now) {
                    self.close_unwanted_link(former_member);
                }
            }
            Some(Kind::ConfirmReply(reply)) => {
                if let Some(answer) = self.sync_confirmer.on_reply(link, reply) {
                    self.on_master_reply(answer);
                }
            }
            None if is_followed => self.on_followed_node_data(true),
            Some(kind) if is_followed && message.incarnation == self.incarnation => {
                self.on_followed_node_data(matches!(kind, Kind::Piece(_)));
                if let Err(why) = self.on_followed_node_message(kind) {
                    self.close_link(link, &why);
                }
            }
            _ => {}
        }
    }

    fn on_transfer_progress(&mut self, moving: Moving) {
        self.call_sessions(None, |sessions, now, _, out| {
            sessions.on_transfer_progress(moving, now, out)
        });
    }

    fn on_followed_node_data(&mut self, is_part: bool) {
        if self.nodes.on_followed_node_data(is_part, self.now) {
            self.on_backlog_moved();
        }
    }

    fn on_backlog_moved(&mut self) {
        self.on_transfer_progress(Moving::Link {
            crossed_until_us: self.nodes.received_until_us(),
        });
    }

    fn on_followed_node_message(&mut self, kind: Kind) -> Result<(), LinkError> {
        match kind {
            Kind::Feed(feed) => self.on_feed(feed)?,
            Kind::Loaded(loaded) if self.enrollment.loads.has_all_pieces_before(&loaded) => {
                self.on_load_reply(loaded)
            }
            Kind::Piece(piece) => {
                if !self.enrollment.loads.on_record_piece(&piece) {
                    return Err(LinkError::Unexpected);
                }
                self.nodes.awaited_answers.on_loaded();
                self.on_transfer_progress(Moving::Record);
            }
            Kind::RegisterReply(reply) if self.rollback_probe.is_some() => {
                self.on_epoch_reset_probe_reply(&reply)
            }
            Kind::RegisterReply(reply) => self.on_register_reply(reply),
            Kind::Reply(reply) => {
                self.nodes.awaited_answers.on_answer();
                let reply = requests::decode_reply(reply)?;
                if reply.id == 0 || reply.answer == MasterAnswer::StillWaiting {
                    self.nodes.awaited_answers.on_request_held_by_master();
                }
                self.enrollment.requests.note_progress(&reply, self.now);
                if let MasterAnswer::Progress { stalled_id } = reply.answer {
                    self.nodes.on_progress_notice(self.now);
                    self.on_transfer_progress(Moving::Commits { stalled_id });
                }
                self.on_master_reply(reply);
            }
            _ => return Err(LinkError::Unexpected),
        }
        Ok(())
    }

    fn close_link(&mut self, link: LinkId, why: &LinkError) {
        self.actions.push(Action::LinkClose { link, reason: why.to_string() });
        self.on_link_closed(link);
    }

    pub(super) fn on_link_closed(&mut self, link: LinkId) {
        self.sync_confirmer.on_link_closed(link);
        self.nodes.on_link_closed(link);
        self.choose_node_to_follow();
    }

    pub(super) fn close_unwanted_link(&mut self, link: LinkId) {
        self.close_link(link, &LinkError::Unwanted);
    }

    pub(super) fn send(&mut self, link: LinkId, kind: Kind) {
        self.actions.push(Action::link_send(link, self.incarnation, kind));
    }

    // ---- the choice of the node ----

    pub(super) fn ping(&mut self, link: LinkId) {
        let mut ping = pb::Ping { sent_us: self.now.mono_us, ..pb::Ping::default() };
        if self.nodes.followed_link() == Some(link) {
            let ProxyRegistration { sessions, loads, .. } = &mut self.enrollment;
            ping.follows = true;
            ping.oversized_commit = sessions.take_oversized_commit().map(Box::new);
            ping.slow_commit = sessions.take_slow_commit();
            ping.reached = self.nodes.reached_names(self.now);
            ping.takes_busy = true;
            ping.clients = sessions.len() as u64;
            ping.oldest_seq = sessions.oldest_readable_seq(self.now).0;
            ping.loaded_bytes = loads.acknowledge_received_bytes();
            (ping.recent_commits, ping.recent_conflicts) = sessions.recent_outcomes(self.now);
            ping.counted = sessions.take_activity_report(self.nodes.wants_activity_statistics());
        }
        if self.snapshot_age_limit_ms.is_some() && !mutant!(SnapshotOnlyAtFollowedNode) {
            let ProxyRegistration { sessions, feed_position, .. } = &self.enrollment;
            ping.snapshots_from_seq =
                feed_position.map(|_| sessions.oldest_readable_seq(self.now).0);
        }
        let (origin, _) = self.nodes.cluster_id_and_epoch();
        ping.seen =
            self.last_seen.clone().map(|seen| Box::new(pb::SeenTransaction { origin, ..seen }));
        if self.nodes.reaches_only_other_cluster(self.now) {
            ping.stray.clone_from(&self.setup.name);
        }
        self.send(link, Kind::Ping(ping));
    }

    pub(super) fn check_links_and_progress(&mut self) {
        while let Some(link) = self.nodes.find_silent_link(self.now) {
            self.close_link(link, &LinkError::Silent);
        }
        let ProxyRegistration { requests, loads, sessions, .. } = &self.enrollment;
        let bytes = |(_, ask): (_, &RequestToMaster)| {
            if let RequestToMaster::Commit(commit) = ask { commit.bytes() } else { 0 }
        };
        let is_forwarded = |id: &u64| !self.sync_confirmer.is_confirming_request(*id);
        let forwarded = requests.iter().map(|(id, _)| id).find(is_forwarded);
        let pending = OutstandingProxyRequests {
            is_registered: self.nodes.epoch().is_some_and(|epoch| requests.is_registered(epoch)),
            oldest_request_and_load_ids: [forwarded, loads.oldest_load_id()],
            is_oldest_commit_stored: forwarded.is_some_and(|id| sessions.is_commit_visible(id)),
            pending_commit_bytes: requests.iter().map(bytes).sum::<u64>() * self.byte_scale,
            feed_seq: sessions.newest_visible_seq(),
        };
        self.nodes.avoid_followed_if_stuck(&pending, self.now);
        self.choose_node_to_follow();
        self.poll_epoch_reset_probe();
    }

    /// Probes the followed node if it is silent while clients wait, and changes the node if no answer comes.
    pub(super) fn probe_followed_node(&mut self) {
        let ProxyRegistration { requests, loads, .. } = &self.enrollment;
        let clients_wait = !requests.is_empty() || loads.oldest_load_id().is_some();
        match self.nodes.poll_watchdog(clients_wait, self.now).zip(self.nodes.followed_link()) {
            Some((WatchAction::Ask, link)) => self.ping(link),
            Some((WatchAction::Overdue { .. }, _)) => self.choose_node_to_follow(),
            None => {}
        }
    }

    pub(super) fn choose_node_to_follow(&mut self) {
        if !self.inherited_client_input.is_empty() {
            return;
        }
        let oldest_seq = self.enrollment.sessions.oldest_snapshot_seq(self.now);
        self.nodes.set_has_costly_turn(self.enrollment.sessions.has_costly_turn(self.now));
        self.nodes.set_snapshots(oldest_seq.zip(self.snapshot_age_limit_ms));
        if let Some(ChosenNode { name, why, lacks_snapshot, link_with_upload }) =
            self.nodes.choose_node_to_follow(self.now)
        {
            slog::info!(self.setup.log, "following a node";
                "node" => name, "why" => why, "clients" => self.enrollment.sessions.len());
            if lacks_snapshot {
                self.enrollment.sessions.on_node_lacks_snapshots(self.now);
            }
            self.restart_following();
            if let Some(link) = link_with_upload {
                self.close_link(link, &LinkError::LeftDuringUpload);
            }
        }
    }

    pub(super) fn restart_following(&mut self) {
        self.incarnation += 1;
        self.rollback_probe = None;
        self.enrollment.replies_ahead_of_feed.clear();
        self.enrollment.requests.mark_all_as_unsent();
        self.enrollment.loads.requeue_sent_loads();
        self.sync_confirmer.retain_wanted_rounds(|_| false);
        self.require_master_syncs();
        self.send_follow_request();
    }

    fn require_master_syncs(&mut self) {
        self.staleness_tracker.reset();
        self.enrollment.sessions.require_master_syncs();
    }

    fn send_follow_request(&mut self) {
        let Some(link) = self.nodes.followed_link() else { return };
        let ProxyRegistration { id, index, feed_position, .. } = &self.enrollment;
        let FeedPosition { seq, generation, chain, commit_id, proved_from, .. } =
            feed_position.unwrap_or_default();
        let follow = pb::Follow {
            proxy: id.0,
            enrolled: *index,
            seq: seq.0,
            generation: generation.0,
            name: self.setup.name.clone(),
            chain: chain.map_or_default(wire::put_chain),
            commit_id: commit_id.map_or_default(|id| id.0.to_vec().into()),
            proved_from: proved_from.0,
            knows_restores: true,
            version: String::new(),
            piece_bytes: self.setup.piece_bytes,
        };
        self.send(link, Kind::Follow(follow));
        self.ping(link);
    }

    // ---- to the node ----

    pub(super) fn send_due_loads_and_requests(&mut self) {
        self.sync_confirmer
            .retain_wanted_rounds(|id| self.enrollment.sessions.is_request_outstanding(id));
        // Without a node to send it to, the sync is repeated later like any request.
        let overdue = self.sync_confirmer.take_overdue_sync(self.now);
        if self.rollback_probe.is_some() {
            return;
        }
        let Some(link) = self.nodes.followed_link() else { return };
        self.enrollment.sessions.set_cluster_memory_limit(self.nodes.cluster_memory_limit());
        if let Some(sync) = overdue {
            self.forward_to_master(link, sync);
        }
        while let Some(load) = self.enrollment.loads.take_next_to_send(&self.enrollment.sessions) {
            self.send(link, Kind::Load(load));
        }
        if self.enrollment.loads.is_acknowledgement_due() {
            self.ping(link);
        }
        let Some(epoch) = self.nodes.epoch() else { return };
        let ProxyRegistration { id, requests, sessions, .. } = &mut self.enrollment;
        requests.set_received_until_us(self.nodes.received_until_us());
        if !requests.is_registered(epoch) {
            if requests.take_registration_due(epoch, sessions, self.now) {
                self.send(link, Kind::Register(self.build_register_message(epoch)));
            }
        } else if requests.may_have_due_requests(self.now) {
            let boot = *id;
            let incarnation = self.incarnation;
            let bytes_max = self.setup.sent_again_bytes_max;
            let due = requests.take_due(epoch, true, bytes_max, sessions, self.now);
            for (id, ask) in &due {
                // A short commit is repeated with its records, and a long one only by its id.
                if matches!(ask, RequestToMaster::Commit(commit) if commit.bytes() > bytes_max) {
                    sessions.on_link_needed_again(*id, self.now);
                }
            }
            for (id, ask) in due {
                let request = RequestEnvelope { epoch, boot, incarnation, id, ask };
                if request.ask != RequestToMaster::Sync || !self.start_sync_confirmation(&request) {
                    self.forward_to_master(link, request);
                }
            }
        }
    }

    /// Sends a request to the master, through the followed node.
    fn forward_to_master(&mut self, link: LinkId, request: RequestEnvelope) {
        self.forwarded_sync_count += u64::from(request.ask == RequestToMaster::Sync);
        self.send(link, Kind::Request(requests::encode_request(request)));
    }

    /// Asks the master and other voters to confirm a sync. Returns false if the sync must go to the followed node
    /// instead: the sync is a repetition, or the master or a majority cannot be asked directly.
    fn start_sync_confirmation(&mut self, sync: &RequestEnvelope) -> bool {
        let candidates = self.nodes.sync_confirm_candidates(sync.epoch, self.now);
        let round_trip_us = candidates.first().map_or(0, |master| master.round_trip_us);
        let rounds_max = confirm::concurrent_rounds_max(round_trip_us);
        self.enrollment.sessions.set_concurrent_syncs_max(rounds_max);
        let Some((round, links)) = self.sync_confirmer.begin(sync, candidates, self.now) else {
            return false;
        };
        let question = pb::Confirm { epoch: sync.epoch.0, round, proxy: sync.boot.0 };
        links.into_iter().for_each(|link| self.send(link, Kind::Confirm(question)));
        true
    }

    fn build_register_message(&self, epoch: Epoch) -> Register {
        let ProxyRegistration { id, index, sessions, oid_pool, .. } = &self.enrollment;
        let leaves = matches!(self.lifecycle, ProxyLifecycle::Leaving(_));
        let pools = oid_pool.oids_to_register(sessions.unused_oids_by_session()).into_iter();
        Register {
            epoch: epoch.0,
            boot: id.0,
            pools: pools.map(|(session, oids)| wire::put_pool(session, oids)).collect(),
            oldest_generation: sessions.oldest_connection_generation().0,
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
        let is_other = index != 0 && ![0, index].contains(&reply.enrolled);
        if self.nodes.epoch() != Some(epoch) || reply.boot != self.enrollment.id.0 || is_other {
            return;
        }
        self.nodes.awaited_answers.on_answer();
        if reply.enrolled == 0 {
            return self.on_enrollment_ended();
        }
        self.enrollment.index = reply.enrolled;
        if index == 0 {
            self.send_follow_request();
        }
        let mut actions = Vec::new();
        self.enrollment.requests.on_registered(&reply, &mut self.enrollment.sessions, &mut actions);
        self.on_session_actions(actions);
        let mut revoked: Vec<_> = reply.revoked.into_iter().map(wire::pool).collect();
        let revived = revoked.iter().filter(|(session, _)| *session == BLOCK_SESSION_ID);
        let revived = Vec::from_iter(revived.flat_map(|(_, oids)| oids).copied());
        revoked.extend(self.enrollment.oid_pool.remove_revived_oids(&revived));
        self.call_sessions(None, |sessions, _, _, actions| sessions.revoke(&revoked, actions));
    }

    pub(super) fn on_enrollment_ended(&mut self) {
        if matches!(self.lifecycle, ProxyLifecycle::Leaving(_)) {
            return self.exit_with_reason("asked to stop");
        }
        slog::warn!(self.setup.log, "disconnecting all clients"; "why" => %CloseReason::ProxyForgotten,
            "clients" => self.enrollment.sessions.len());
        self.end_all_sessions(&CloseReason::ProxyForgotten);
        let mut next = ProxyRegistration::new(self.enrollment.next_proxy_id(), &self.setup);
        next.sessions = next.sessions.with_client_names_of(&self.enrollment.sessions);
        self.enrollment = next;
        self.set_memory_limit(self.memory_limit.clone());
        if let Some(max_ms) = self.snapshot_age_limit_ms {
            self.allow_snapshot_reads(max_ms);
        }
        self.cache.clear();
        self.restart_following();
    }

    fn on_master_reply(&mut self, reply: ReplyEnvelope) {
        let ProxyRegistration { requests, sessions, oid_pool, replies_ahead_of_feed, .. } =
            &mut self.enrollment;
        if !requests.is_answer_awaited(reply.epoch, reply.id) {
            return;
        }
        if let MasterAnswer::Synced(seq) | MasterAnswer::Committed(seq) | MasterAnswer::Root(seq) =
            reply.answer
            && seq > sessions.newest_visible_seq()
        {
            let id = reply.id;
            if replies_ahead_of_feed.insert(id, (seq, reply)).is_none() {
                sessions.on_link_needed_again(id, self.now);
            }
            return;
        }
        let ReplyEnvelope { epoch, id, answer, .. } = reply;
        if let MasterAnswer::Synced(_) = answer {
            self.staleness_tracker.on_sync_confirmed(id);
            requests.drop_syncs_before(id);
        }
        let mut actions = Vec::new();
        match requests.on_answer(epoch, id, answer, sessions, &mut actions) {
            Some(MasterAnswer::Oids(oids)) if oid_pool.is_refill_request(id) => {
                oid_pool.on_refill_granted(&oids)
            }
            Some(answer) => self.call_sessions(None, |sessions, now, view, actions| {
                sessions.on_master_answer(id, &answer, now, view, actions)
            }),
            None => self.on_session_actions(actions),
        }
    }

    // ---- from the node's file ----

    /// The start of an epoch replaces no commit, since only a commit tells two histories of equal length apart.
    fn remember_last_commit(&mut self, feed: &pb::Feed) {
        let has_objects = |change: &pb::Change| !change.oids.is_empty();
        let may_have_commit = feed.gap.is_some() || feed.changes.iter().any(has_objects);
        if feed.last.is_some() && (may_have_commit || self.last_seen.is_none()) {
            let is_commit = feed.changes.last().is_some_and(has_objects);
            self.last_seen =
                Some(pb::SeenTransaction { last: feed.last, is_commit, ..Default::default() });
        }
    }

    fn on_feed(&mut self, feed: pb::Feed) -> Result<(), LinkError> {
        self.remember_last_commit(&feed);
        if let Some(gap) = feed.gap {
            self.on_feed_gap(gap)?;
        }
        let ProxyRegistration { feed_position: position, sessions, .. } = &mut self.enrollment;
        let position = position.as_mut().ok_or(LinkError::OutOfOrder)?;
        for change in feed.changes {
            let commit_id = wire::decode_commit_id(&change.commit_id)?;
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
            sessions.on_transaction_visible(position.seq, &oids, commit_id);
        }
        position.chain = Chain::from_slice(&feed.chain);
        if let Some(last) = &feed.last {
            sessions.set_newest_transaction(last.into());
        }
        position.acknowledgeable_seq = position.acknowledgeable_seq.max(Seq(feed.acknowledged_seq));
        if let Some(packed) = feed.packed {
            let generation = Generation(packed.generation);
            let removed = requests::decode_oid_set(&packed.removed)?;
            if generation <= position.generation {
                return Err(LinkError::OutOfOrder);
            }
            position.generation = generation;
            self.cache.remove_oids(&removed);
            self.enrollment.oid_pool.drop_free_oids_after_pack();
            self.call_sessions(None, |sessions, _, _, actions| {
                sessions.on_objects_packed_away(generation, &removed, actions)
            });
        }
        self.call_sessions(None, |sessions, now, view, out| sessions.wake_waiters(now, view, out));
        let ProxyRegistration { replies_ahead_of_feed, sessions, .. } = &mut self.enrollment;
        let visible_seq = sessions.newest_visible_seq();
        let due: Vec<_> =
            replies_ahead_of_feed.extract_if(.., |_, (seq, _)| *seq <= visible_seq).collect();
        due.into_iter().for_each(|(_, (_, reply))| self.on_master_reply(reply));
        Ok(())
    }

    /// Jumps to the position in a `Gap` message. The proxy's very first position also arrives in such a message.
    fn on_feed_gap(&mut self, gap: pb::Gap) -> Result<(), LinkError> {
        let seq = Seq(gap.seq);
        let generation = Generation(gap.generation);
        let before = self.enrollment.feed_position.unwrap_or_default();
        if seq < before.seq || generation < before.generation {
            return Err(LinkError::OutOfOrder);
        }
        let has_root = gap.has_root;
        let proved_from = before.proved_from.max(Seq(gap.proved_from));
        let after =
            FeedPosition { seq, generation, has_root, commit_id: None, proved_from, ..before };
        if self.enrollment.feed_position.replace(after).is_some() {
            slog::warn!(self.setup.log, "the node does not remember all changes since this proxy's position: clients \
                will empty their caches"; "from_seq" => before.seq.0, "to_seq" => seq.0);
        }
        if generation > before.generation {
            self.enrollment.oid_pool.drop_free_oids_after_pack();
        }
        self.require_master_syncs();
        if !mutant!(CacheOutlivesGap) {
            self.cache.clear();
        }
        self.call_sessions(None, |sessions, _, _, actions| {
            sessions.on_visible_seq_jumped(seq);
            if generation > before.generation {
                sessions.on_objects_packed_away(generation, &Default::default(), actions);
            }
        });
        self.startup_queue.take_inputs().for_each(|input| self.on_client_input(input));
        Ok(())
    }

    fn on_load_reply(&mut self, loaded: pb::Loaded) {
        if !loaded.failed.is_empty() {
            self.nodes.avoid_followed(self.now);
        }
        let Some((conn, arrived)) = self.enrollment.loads.on_load_reply(loaded) else { return };
        self.nodes.awaited_answers.on_loaded();
        self.call_sessions(Some(&arrived), |sessions, now, view, actions| {
            sessions.on_prefetched(conn, now, view, actions)
        });
        self.cache.insert_loaded_records(&arrived);
    }
}
