//! The connections of clients: where each client connects, and when its bytes arrive.

use bytes::Bytes;
use packmaster_core::node::Input;
use packmaster_core::types::ConnId;

use super::events::ClientInput;
use super::waits::naming_input;
use super::{Event, World};
use crate::SlowJob;
use crate::client::Next;
use crate::client_log::Tag;
use crate::ledger::tag_text;

/// A commit that took longer than this has waited for a node, in microseconds.
const WAITED_US: u64 = 300_000;

impl World {
    /// Schedules the client's next turn, and cancels any other.
    pub(super) fn turn(&mut self, client: usize, after_us: u64) {
        self.clients[client].turn += 1;
        let turn = self.clients[client].turn;
        self.at(after_us, Event::ClientTurn { client, turn });
    }

    pub(super) fn client_turn(&mut self, client: usize) {
        if self.clients[client].connection.is_none() {
            if self.clients[client].quiet {
                return;
            }
            let node = match self.clients[client].probing {
                Some(node) => node,
                None if self.scenario.is_some() => client % self.hosts.len(),
                None if self.options.proxies > 0 && self.rng.chance(750) => {
                    self.hosts.len() + self.rng.index(self.options.proxies)
                }
                // A spare would let them wait until it joins.
                None if self.options.busy.is_some() => self.rng.index(self.options.nodes),
                None => self.rng.index(self.hosts.len()),
            };
            self.connect(client, node);
            return;
        }
        self.perhaps_large(client);
        let next = self.clients[client].next(&mut self.rng, &mut self.book);
        match next {
            Next::Say(bytes) => {
                if let Some(tag) = self.clients[client].awaits_commit() {
                    let text = tag_text(&tag);
                    self.sent_at.insert(tag, self.now);
                    self.trace.line(format_args!("c{} sends {text}", self.clients[client].id));
                }
                if self.clients[client].awaits_sync() {
                    let top = self.ledger.committed_top.map_or(0, |(seq, _)| seq);
                    self.clients[client].committed_before = top;
                    self.clients[client].sync_sent = Some(self.ledger.message_clock());
                }
                if let Some(pace) = &mut self.clients[client].pace {
                    pace.asked_us = self.now;
                }
                self.say(client, bytes);
                if self.clients[client].is_idle() {
                    // The client expects no answer to this message, so schedule its next turn now.
                    let after = self.rng.delay(500, 20_000);
                    self.turn(client, after);
                }
            }
            Next::Think => {
                if self.clients[client].is_idle() {
                    let after = self.rng.delay(500, 200_000);
                    self.turn(client, after);
                }
            }
            Next::Leave => {
                if self.rng.chance(500) {
                    self.say(client, b".".to_vec());
                }
                self.hang_up(client);
            }
        }
    }

    pub(super) fn connect(&mut self, client: usize, node: usize) {
        let conn = self.conns_made + 1;
        let there = match node.checked_sub(self.hosts.len()) {
            Some(proxy) => self.connect_to_proxy(proxy, client, conn),
            None => self.hosts[node]
                .process
                .as_mut()
                .map(|process| process.conns.insert(conn, client))
                .is_some(),
        };
        if !there {
            let after = self.rng.between(10_000, 100_000);
            self.turn(client, after);
            return;
        }
        self.conns_made += 1;
        let id = self.clients[client].id;
        self.trace.line(format_args!("c{id} connects to n{} as {conn}", node + 1));
        if node < self.hosts.len() {
            self.put(node, Input::ClientOpened { conn: ConnId(conn), access: Default::default() });
        }
        if matches!(self.options.slow_job, Some(SlowJob::Uploads | SlowJob::Dies))
            || self.options.crowding.is_some()
            || self.queues.held_bytes_max.is_some()
        {
            match node.checked_sub(self.hosts.len()) {
                Some(proxy) => self.put_proxy(proxy, naming_input(conn, client)),
                None => self.put(node, naming_input(conn, client)),
            }
        }
        let hello = self.clients[client].connected(node, conn, &mut self.book);
        if let Some(max_staleness_us) =
            self.options.max_staleness_us.filter(|_| node >= self.hosts.len())
        {
            self.book.allow_local_reads(node, max_staleness_us);
        }
        if let Some(pace) = &mut self.clients[client].pace {
            pace.asked_us = self.now;
        }
        self.say(client, hello);
    }

    pub(super) fn say(&mut self, client: usize, bytes: Vec<u8>) {
        let after = self.rng.delay(30, 1000);
        let mut parts = self.parts(bytes);
        if let [(_, bytes)] = &mut parts[..]
            && bytes.len() > 1
            && self.rng.chance(150)
        {
            // The network delivers the message in two parts.
            let rest = bytes.split_off(self.rng.between(1, bytes.len() as u64) as usize);
            parts.push((self.rng.delay(10, 3000), rest));
        }
        for (takes_us, part) in parts {
            self.send_to_node(client, after + takes_us, ClientInput::Bytes(part));
        }
    }

    /// Sends `said` to the client's node or proxy. The connection preserves the order of what is sent.
    fn send_to_node(&mut self, client: usize, after_us: u64, said: ClientInput) {
        let now = self.now;
        let Some(connection) = &self.clients[client].connection else { return };
        let (node, conn) = (connection.node, connection.conn);
        let after = self.clients[client].departure(now, after_us);
        let event = match node.checked_sub(self.hosts.len()) {
            Some(proxy) => World::said_to_proxy(proxy, conn, said),
            None => Event::ToNode { node, life: self.hosts[node].life, conn, said },
        };
        self.at(after, event);
    }

    pub(super) fn hang_up(&mut self, client: usize) {
        let Some(connection) = &self.clients[client].connection else { return };
        let conn = connection.conn;
        self.trace.line(format_args!("c{} hangs up {conn}", self.clients[client].id));
        // The node cannot know from the end of a client's data whether the client still reads. It finds out when it
        // sends something.
        let said = if self.rng.chance(500) { ClientInput::Finished } else { ClientInput::Gone };
        self.send_to_node(client, 4000, said);
        self.disconnected(client);
    }

    /// Ends the connections of all clients of proxies, which would otherwise wait for an hour. The proxies notice it.
    pub(super) fn reset_clients_of_proxies(&mut self) {
        for client in 0..self.clients.len() {
            if self.clients[client].connection.iter().any(|it| it.node >= self.hosts.len()) {
                self.send_to_node(client, 4000, ClientInput::Gone);
                self.disconnected(client);
            }
        }
    }

    pub(super) fn disconnected(&mut self, client: usize) {
        self.clients[client].closed(&mut self.book);
        let after = self.rng.delay(1000, 300_000);
        self.turn(client, after);
    }

    pub(super) fn arrive_at_node(&mut self, node: usize, life: u64, conn: u64, said: ClientInput) {
        if self.hosts[node].life != life || self.hosts[node].process.is_none() {
            return;
        }
        if !self.process(node).conns.contains_key(&conn) {
            return;
        }
        match said {
            said if self.process(node).unread.contains_key(&conn) => {
                self.process(node).unread.entry(conn).or_default().push(said);
            }
            ClientInput::Bytes(bytes) => {
                self.put(node, Input::ClientData { conn: ConnId(conn), bytes: bytes.into() });
            }
            ClientInput::Finished => {
                self.count("client that has ended its side");
                self.put(node, Input::ClientFinished { conn: ConnId(conn) });
            }
            ClientInput::Gone => {
                self.process(node).conns.remove(&conn);
                self.put(node, Input::ClientClosed { conn: ConnId(conn) });
            }
        }
    }

    /// Notifies the node that the client has received everything that was sent to it.
    pub(super) fn drained(&mut self, node: usize, life: u64, conn: u64) {
        let there = self.hosts[node].life == life && self.hosts[node].process.is_some();
        if there && self.process(node).conns.contains_key(&conn) {
            self.put(node, Input::ClientDrained { conn: ConnId(conn) });
        }
    }

    pub(super) fn client_send(&mut self, node: usize, conn: ConnId, bytes: Bytes) {
        let Some(&client) = self.process(node).conns.get(&conn.0) else { return };
        self.answer_client(node, client, conn, bytes);
    }

    /// Sends an answer to a client. `node` may be a proxy, which must never acknowledge what only one disk has.
    pub(super) fn answer_client(&mut self, node: usize, client: usize, conn: ConnId, bytes: Bytes) {
        let is_node = node < self.hosts.len();
        let current = self.clients[client].connection.as_ref().is_some_and(|c| c.conn == conn.0);
        if !current && is_node {
            // The client is gone, so the connection is reset.
            let (life, after) = (self.hosts[node].life, self.rng.delay(60, 2000));
            self.at(after, Event::ToNode { node, life, conn: conn.0, said: ClientInput::Gone });
        }
        if current
            && let Some(tag) = self.clients[client].awaits_commit()
            && bytes.first() == Some(&b'O')
        {
            let sent_at = self.sent_at.get(&tag).copied().unwrap_or(0);
            let local = is_node && self.local_at.is_some_and(|at| at >= sent_at);
            let (seq, alone) = self.ledger.on_acknowledged(node, &tag, local);
            if self.all_since.is_some_and(|since| since < sent_at) {
                self.ledger.has_everybody(&tag, seq);
                self.count("acknowledged by all");
                if self.now - sent_at > WAITED_US {
                    self.count("commit waited for all");
                }
            }
            self.message_meter.slow_commits += u64::from(self.now - sent_at > WAITED_US);
            if alone {
                self.count("acknowledged by the master alone");
            } else {
                self.claims.on_acknowledged_by_majority(seq, tag, self.now);
            }
            // A longer commit would wait for the large one, since it uses the same lane.
            let is_small = 2 * self.clients[client].sending_bytes < self.small_commit_max;
            if self.watched == Some(client) && is_small {
                self.slowest_us = self.slowest_us.max(self.now - sent_at);
                self.check_small_commit(sent_at);
            }
            self.proxies.have_acknowledged.extend(node.checked_sub(self.hosts.len()));
            self.note_large(client);
            self.note_carried(&tag);
            self.book.acknowledged(&tag, seq, local, alone);
            self.trace.line(format_args!(
                "n{} acknowledges {} at seq {seq}",
                node + 1,
                tag_text(&tag)
            ));
        }
        if current && self.clients[client].awaits_sync() {
            let is_strict = is_node || self.options.max_staleness_us.is_none();
            if let Some(sent) = self.clients[client].sync_sent.filter(|_| is_strict) {
                self.ledger.check_sync_confirmed(node, sent);
            }
            if is_node {
                self.answers_sync(node, client);
            }
        }
        let after = self.rng.delay(30, 1000);
        let after = after + self.taken_us(client, bytes.len());
        // A connection keeps its order.
        let after = after.max(1);
        self.at_in_order(
            client,
            after,
            Event::ToClient { client, conn: conn.0, bytes: Some(bytes) },
        );
    }

    /// Checks that the file from which a sync is answered has everything that was committed when the client asked.
    /// Pending disk tasks may still add what is missing.
    fn answers_sync(&mut self, node: usize, client: usize) {
        let process = self.process(node);
        if !process.disk_busy && process.tasks.is_empty() {
            self.ledger.is_on_committed(node, self.clients[client].committed_before);
        }
    }

    /// Counts commits during which there was an election.
    fn note_carried(&mut self, tag: &Tag) {
        let Some(since) = self.sent_at.remove(tag) else { return };
        let fence = self.fences.iter().rev().take_while(|(at, _)| *at > since).last();
        match fence {
            Some((_, true)) => self.count("commit carried over by a promote"),
            Some((_, false)) => self.count("commit carried over by another election"),
            None => {}
        }
    }

    /// Schedules an answer. Answers to one client arrive in the order in which they were sent.
    pub(super) fn at_in_order(&mut self, client: usize, after_us: u64, event: Event) {
        let now = self.now;
        let after = self.clients[client].arrival(now, after_us);
        self.at(after, event);
    }

    pub(super) fn arrive_at_client(&mut self, client: usize, conn: u64, bytes: Option<Bytes>) {
        let current = self.clients[client].connection.as_ref().is_some_and(|c| c.conn == conn);
        if !current {
            return;
        }
        match bytes {
            None => {
                self.trace.line(format_args!("c{} finds {conn} closed", self.clients[client].id));
                self.disconnected(client);
            }
            Some(bytes) => {
                let missing_loads = self.book.missing_loads;
                let awaited_oids = self.clients[client].awaits_oids();
                let answered = self.clients[client].received(&bytes, &mut self.book);
                if self.book.missing_loads > missing_loads {
                    self.count("load of a missing object");
                }
                let answered = answered
                    .unwrap_or_else(|why| panic!("client c{}: {why}", self.clients[client].id));
                self.check_oids(client);
                if awaited_oids {
                    self.check_kept_objects(client);
                }
                if answered && let Some(pace) = &mut self.clients[client].pace {
                    pace.waits_us.push(self.now - pace.asked_us);
                    let after = self.rng.delay(20, 2000);
                    self.turn(client, after + self.clients[client].rest_us);
                } else if answered {
                    let after = if self.rng.chance(40) {
                        self.rng.between(10_000, 400_000)
                    } else {
                        self.rng.delay(20, 20_000)
                    };
                    self.turn(client, after + self.clients[client].rest_us);
                }
            }
        }
    }

    fn has_live_session(&self, client: usize) -> bool {
        self.clients[client].connection.as_ref().is_some_and(|connection| {
            if let Some(proxy) = connection.node.checked_sub(self.hosts.len()) {
                return self.lives_in_proxy(proxy, connection.conn);
            }
            let process = self.hosts[connection.node].process.as_ref();
            process.is_some_and(|process| process.conns.contains_key(&connection.conn))
        })
    }

    /// Checks that no two live sessions were given the same oid.
    fn check_oids(&self, client: usize) {
        for other in (0..self.clients.len()).filter(|other| *other != client) {
            if let Some(oid) = self.clients[client].shares_oid(&self.clients[other])
                && self.has_live_session(client)
                && self.has_live_session(other)
            {
                let (one, two) = (self.clients[client].id, self.clients[other].id);
                panic!("violated OidUnique: oid {oid} was given to c{one} and to c{two}");
            }
        }
    }

    /// Checks that the client was not given the oid of an object that a live session has kept.
    fn check_kept_objects(&self, client: usize) {
        for keeper in 0..self.clients.len() {
            if let Some(oid) = self.clients[client].was_given_oid_kept_by(&self.clients[keeper])
                && self.has_live_session(client)
                && self.has_live_session(keeper)
            {
                let (given, keeper) = (self.clients[client].id, self.clients[keeper].id);
                panic!("violated KeptObjectStays: c{given} gets oid {oid}, which c{keeper} keeps");
            }
        }
    }
}
