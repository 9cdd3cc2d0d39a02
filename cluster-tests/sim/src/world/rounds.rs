//! Steps the processes as the real run loop does it, and carries out their actions.

use std::collections::BTreeMap;

use packmaster_core::node::ExitCause;
use packmaster_core::node::{Action, Input, PollTiming};
use packmaster_core::pack::JobRateLimiter;
use packmaster_core::replication::quorum::Durability;
use packmaster_proto::admin;
use packmaster_proto::admin::Outcome;
use packmaster_proto::admin::admin_request::Verb;

use super::machines::CoreRoundTimer;
use super::proxies::Direction;
use super::words::describe;
use super::{Event, World, copies, idle};

/// Of 1,000 inputs, this many end their round although more inputs are waiting.
const ROUND_ENDS_PERMILLE: u64 = 200;

impl World {
    /// Records which durability the nodes use, since that determines what an acknowledgement means.
    fn note_durability(&mut self) {
        let running = self.hosts.iter().filter_map(|host| host.process.as_ref());
        let settings: Vec<Durability> = running.map(|process| process.core.durability()).collect();
        if settings.contains(&Durability::Local) {
            self.local_at = Some(self.now);
            let promises = (0..self.hosts.len()).map(|node| self.ledger.promise(node));
            self.claims.lossy_epochs.extend(promises);
        }
        self.all_ever |= settings.contains(&Durability::All);
        if settings.iter().all(|setting| *setting == Durability::All) {
            _ = self.all_since.get_or_insert(self.now)
        } else {
            self.all_since = None
        }
    }

    pub(super) fn put(&mut self, node: usize, mut input: Input) {
        self.receive_commit(node, &mut input);
        if let Some(process) = &mut self.hosts[node].process {
            process.inbox.push_back(input);
            let after = self.rng.delay(5, 600);
            self.wake_soon(node, after);
        }
    }

    pub(super) fn wake_soon(&mut self, node: usize, after_us: u64) {
        let at = self.now + after_us;
        let life = self.hosts[node].life;
        let Some(process) = &mut self.hosts[node].process else { return };
        if !process.busy && process.wake_at.is_none_or(|known| known > at || known <= self.now) {
            process.wake_at = Some(at);
            self.at(after_us, Event::Wake { node, life });
        }
    }

    /// One round of the run loop: all waiting inputs, then a tick if it is due, then the resulting actions.
    pub(super) fn wake(&mut self, node: usize) {
        let now = self.now;
        let clocks = self.hosts[node].clocks;
        let trace = self.trace.clone();
        let mut round = CoreRoundTimer::new(self.options.physics.is_some());
        let process = self.hosts[node].process.as_mut().expect("checked above");
        if process.wake_at != Some(now) {
            return;
        }
        process.wake_at = None;
        let started_us = process.started_us;
        let deadline = process.core.deadline();
        let (mut out, mut shared_polls) = (Vec::new(), 0);
        while let Some(input) = process.inbox.pop_front() {
            if let Input::Admin { message, .. } = &input {
                self.askers.taken(message.id, process.core.seen(message));
            }
            let at = clocks.at(process.advance_to(now + round.took_us), started_us);
            // A real round may end after any input, since it takes only what has arrived.
            let next = process.inbox.front().filter(|_| !self.rng.chance(ROUND_ENDS_PERMILLE));
            let poll = input.poll_before(next);
            shared_polls += u64::from(poll == PollTiming::Later);
            let is_of_client = matches!(input, Input::ClientData { .. });
            round.step(process, at, input, poll, &mut out);
            if is_of_client
                && !matches!(out.last(), Some(Action::Exit { .. } | Action::StartAgain { .. }))
            {
                idle::check_is_awake(process.core.deadline(), at);
            }
        }
        if shared_polls > 0 {
            World::add(
                &mut self.sometimes,
                "input that shares its poll with the next one",
                shared_polls,
            );
        }
        if out.len() > 10_000 {
            let mut kinds: BTreeMap<String, usize> = BTreeMap::new();
            for action in &out {
                let kind = match action {
                    Action::Send { to, message } => {
                        format!(
                            "to {to} {}",
                            format!("{message:?}").chars().take(60).collect::<String>()
                        )
                    }
                    Action::ClientSend { .. } => "client send".into(),
                    Action::Disk { .. } => "disk".into(),
                    _ => "other".into(),
                };
                *kinds.entry(kind).or_default() += 1;
            }
            kinds.retain(|_, count| *count > 100);
            trace.line(format_args!(
                "n{} has {} actions in one round: {kinds:?}",
                node + 1,
                out.len()
            ));
            panic!("violated Liveness: node {} has {} actions in one round", node + 1, out.len());
        }
        let at = clocks.at(process.advance_to(now + round.took_us), started_us);
        if at.mono_us >= process.core.deadline() {
            round.step(process, at, Input::Tick, PollTiming::Now, &mut out);
            if let Some(watch) = &mut self.idle_watch {
                *watch.timer_wake_ups.entry(node).or_default() += 1;
            }
        }
        process.round_us = if round.is_felt() { round.took_us } else { 0 };
        if round.is_felt() {
            process.busy = true;
            let was_due = deadline <= clocks.at(now, started_us).mono_us;
            self.note_round(&round, !was_due && deadline <= at.mono_us);
            let life = self.hosts[node].life;
            return self.at(round.took_us, Event::Stepped { node, life, actions: out });
        }
        self.stepped(node, out);
    }

    /// Ends a round: performs its actions, and schedules the next round.
    pub(super) fn stepped(&mut self, node: usize, out: Vec<Action>) {
        let (now, clocks) = (self.now, self.hosts[node].clocks);
        let process = self.process(node);
        process.busy = false;
        let mono_us = clocks.at(now, process.started_us).mono_us;
        let wait = if process.inbox.is_empty() {
            process.core.deadline().saturating_sub(mono_us)
        } else {
            0
        };
        let wait = clocks.until_mono(wait.min(2_000_000));
        self.wake_soon(node, wait.clamp(20, 1_000_000));
        self.note_durability();
        let life = self.hosts[node].life;
        for action in out {
            if self.hosts[node].life != life {
                break;
            }
            self.act(node, action);
        }
    }

    pub(super) fn act(&mut self, node: usize, action: Action) {
        let life = self.hosts[node].life;
        match action {
            Action::Send { to, message } => self.send(node, to.0 as usize - 1, message),
            Action::ClientSend { conn, bytes } => self.client_send(node, conn, bytes),
            Action::LinkSend { link, message } => {
                if let Some(packmaster_proto::proxy::link_message::Kind::Piece(_)) = message.kind {
                    self.count("piece of a long record");
                }
                self.send_on_link(link, Direction::ToProxy, message)
            }
            Action::LinkClose { link, reason } => self.close_link(link, &reason),
            Action::ClientRead { conn, on } => self.read_client(node, conn.0, on),
            Action::ClientDrain { conn } => {
                self.count("client that had to take its answers first");
                let after = self.rng.delay(30, 3000).max(self.until_taken(node, conn.0));
                self.at(after, Event::Drained { node, life, conn: conn.0 });
            }
            Action::ClientClose { conn, reason, limit } => {
                let Some(client) = self.process(node).conns.remove(&conn.0) else { return };
                self.is_fair_close(client, &reason, limit);
                self.trace.line(format_args!(
                    "n{} closes c{}: {reason}",
                    node + 1,
                    self.clients[client].id
                ));
                let after = self.rng.delay(50, 2000);
                self.at(after, Event::ToClient { client, conn: conn.0, bytes: None });
            }
            Action::Prefetch { conn, read } => {
                self.count(match conn.0 >> 62 {
                    1 => "missed commits read beside the core",
                    _ => "load that waited for the disk",
                });
                let after = self.rng.delay(50, 20_000);
                self.at(after, Event::Prefetch { node, life, conn, read });
            }
            Action::AdminReply { request: super::restores::TURN, reply } => {
                self.on_archive_orders(node, &reply)
            }
            Action::AdminReply { request: super::busy::LIST_REQUEST, reply } => {
                self.on_busy_list_reply(node, &reply)
            }
            Action::AdminReply { reply, .. } if copies::is_copy(reply.id) => {
                self.on_copy_reply(node, &reply)
            }
            Action::AdminReply { reply, .. } => {
                self.open_requests.remove(&reply.id);
                self.trace.line(format_args!(
                    "n{} replies: {:?} {}",
                    node + 1,
                    reply.outcome(),
                    reply.message
                ));
                self.count(match reply.outcome() {
                    Outcome::Done => "an administrator's request done",
                    Outcome::Refused => "an administrator's request refused",
                    Outcome::Unknown => "an administrator told that it is not known",
                    Outcome::Elsewhere => "an administrator sent to another node",
                });
                self.on_balancer_reply(&reply);
                self.on_status(&reply);
                self.note_promise(&reply);
                self.on_soundness_status(&reply);
                self.on_maintenance_status(node, &reply);
                if self.askers.on_reply(&reply) {
                    let read = self.ask(node, Verb::History(admin::History { number: 0 }));
                    self.askers.reads(read, reply.id);
                }
                self.last_reply = Some(admin::AdminReply::clone(&reply));
            }
            Action::Disk { task, work } => {
                self.trace.line(format_args!("n{} disk {task}: {}", node + 1, describe(&work)));
                self.process(node).tasks.push((task, work));
                self.check_background_is_bounded(node);
                self.check_disk_queue(node);
                self.disk_next(node);
            }
            Action::RaftPersist { number, record } => {
                self.note_commands(node, &record);
                self.process(node).records.push_back((number, record));
                self.raft_next(node);
            }
            Action::RaftLook => {
                let after = self.rng.delay(20, 3000);
                self.at(after, Event::RaftLook { node, life });
            }
            Action::Job { job, work } => {
                self.process(node).jobs.insert(job, (work, JobRateLimiter::default()));
                let after =
                    self.job_step_us(node, 0, true).unwrap_or_else(|| self.rng.delay(100, 20_000));
                self.at(after, Event::JobStep { node, life, job });
            }
            Action::CancelJob { job } => {
                if let Some((work, _)) = self.process(node).jobs.remove(&job) {
                    let disk = self.hosts[node].disk.clone().expect("a running node has a disk");
                    work.abandon(&*disk);
                    self.look(node);
                }
            }
            Action::JobRates(rates) => self.process(node).job_rates = rates,
            Action::Free(large) => drop(large),
            Action::Connect { members, last_node, .. } => {
                self.hosts[node].last_node = last_node;
                self.connect_members(node, &members);
            }
            Action::StartAgain { reason } => {
                self.trace.line(format_args!("n{} starts again: {reason}", node + 1));
                let is_restored =
                    self.hosts[node].disk.as_ref().map(|disk| disk.exists("restored"));
                self.count(match is_restored {
                    Some(Ok(true)) => "node starts again with its restored file",
                    _ if reason.contains("outdated file") => "node starts again without its file",
                    _ if reason.contains("verifies all of it") => {
                        "node starts again to verify its whole file"
                    }
                    _ => "node that begins with an empty Raft log, since its disk is too old",
                });
                self.finish(node);
                let down_us = self.rng.between(1000, 100_000);
                self.dies(node, false, down_us);
            }
            Action::Exit { reason, cause } => {
                let failed = cause == ExitCause::Failed;
                assert!(
                    !reason.contains("older than the cluster's"),
                    "violated KnownToAll: node {}: {reason}",
                    node + 1
                );
                let hurt = self.hosts[node].medium.lock().hurt();
                assert!(
                    !failed || hurt.is_some(),
                    "violated: node {} gives up although its disk had no error: {reason}",
                    node + 1
                );
                if failed {
                    let hurt = hurt.expect("checked above");
                    self.trace.line(format_args!("n{} dies of {hurt}: {reason}", node + 1));
                    self.count(match hurt {
                        "a failed sync" => "death of an fsync error",
                        "no space" => "death of a full disk",
                        _ => "death of another disk error",
                    });
                    let (power, down_us) =
                        (self.rng.chance(300), self.rng.between(10_000, 1_500_000));
                    return self.dies(node, power, down_us);
                }
                self.trace.line(format_args!("n{} exits: {reason}", node + 1));
                if reason.contains("was removed from the cluster") {
                    self.count("removed member that ends");
                    self.hosts[node].refused = true;
                }
                self.finish(node);
                self.count("clean stop");
                let down_us = self.hosts[node].stop_down_us;
                self.dies(node, false, down_us);
            }
        }
    }
}
