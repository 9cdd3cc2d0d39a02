//! What the clients do in a story. A client that has been given a certain task does no random work afterwards.

use std::time::Duration;

use super::{Scenario, millis};
use crate::client::{Client, Order, RowTask};

/// Time for clients to finish and leave. A client of a node that is cut off does not finish.
const LEAVE_TIME: Duration = millis(500);
/// Time for an answer to reach the client's node after the master's disk has the commit.
const ANSWER_TIME: Duration = millis(30);
/// The ids of added clients begin here, above those of the final checks.
const ADDED_CLIENT_IDS: u64 = 2000;

impl Scenario {
    /// The clients do random work until this many more commits are acknowledged. Then they leave.
    pub fn commit(&mut self, count: u64) {
        self.keep_committing(count);
        self.dismiss_clients();
    }

    /// Like [`Scenario::commit`], but the clients continue.
    pub fn keep_committing(&mut self, count: u64) {
        for client in 0..self.world.clients.len() {
            if self.world.clients[client].quiet {
                self.world.clients[client].quiet = false;
                self.world.turn(client, 1000 + 100 * client as u64);
            }
        }
        let wanted = self.acknowledged_commits() + count;
        self.wait_until("the commits are acknowledged", |cluster| {
            cluster.acknowledged_commits() >= wanted
        });
    }

    pub fn dismiss_clients(&mut self) {
        self.world.clients.iter_mut().for_each(|client| client.quiet = true);
        self.happens_within(LEAVE_TIME, |cluster| {
            cluster.world.clients.iter().all(|client| client.connection.is_none())
        });
    }

    /// One client changes a counter so many times, and stays connected.
    pub fn commit_through(&mut self, client: usize, count: u64) {
        (0..count).for_each(|_| self.begin_commit(client));
        self.wait_for_client(client);
    }

    /// The client begins to change a counter.
    pub fn begin_commit(&mut self, client: usize) {
        self.wake(client).change();
    }

    /// The client begins to change this counter, and pads it with so many bytes.
    pub fn begin_large_commit(&mut self, client: usize, counter: usize, padding_bytes: usize) {
        let client = self.wake(client);
        client.large = padding_bytes;
        client.change_counter(counter);
    }

    /// A further client connects to the node, and begins to change this counter.
    pub fn begin_commit_of_new_client(&mut self, node: usize, counter: usize) {
        let client = self.add_client(node);
        self.wake(client).change_counter(counter);
    }

    /// A further client of this node or proxy. It connects when it gets a task.
    pub fn add_client(&mut self, node: usize) -> usize {
        let index = self.world.clients.len();
        let mut client = Client::new(ADDED_CLIENT_IDS + index as u64);
        client.probing = Some(node);
        self.world.clients.push(client);
        index
    }

    /// The client connects, and sends nothing but its greeting.
    pub fn connect(&mut self, client: usize) {
        self.wake(client).await_orders();
        self.wait_until("the client connects", |cluster| {
            cluster.client(client).connection.is_some()
        });
    }

    /// A connected client begins one step of a transaction.
    pub fn begin_step(&mut self, client: usize, step: Order) {
        self.wake(client).order(step);
    }

    /// The client does this in a transaction of its own, and stays connected.
    pub fn commit_rows(&mut self, client: usize, task: RowTask) {
        self.begin_rows(client, task);
        self.wait_for_client(client);
    }

    /// Like [`Scenario::commit_rows`], and does not wait.
    pub fn begin_rows(&mut self, client: usize, task: RowTask) {
        self.wake(client).work_on_rows(task);
    }

    /// The client loads the newest object of any client, without a sync before it.
    pub fn begin_load_of_newest_object(&mut self, client: usize) {
        let oid = self.newest_object();
        self.wake(client).recall(oid);
    }

    pub fn newest_object(&self) -> u64 {
        self.world.book.newest_object.expect("a client has created an object")
    }

    /// Each client changes a counter of its own, with so much padding. They send their data at the same time.
    pub fn commit_together(&mut self, clients_and_paddings: &[(usize, usize)]) {
        self.prepare_commits(clients_and_paddings);
        clients_and_paddings.iter().for_each(|(client, _)| self.send_prepared_commit(*client));
    }

    /// Like `commit_together`, but each client stops before it sends its data.
    pub fn prepare_commits(&mut self, clients_and_paddings: &[(usize, usize)]) {
        for (counter, &(client, padding_bytes)) in clients_and_paddings.iter().enumerate() {
            self.begin_large_commit(client, counter, padding_bytes);
            self.wait_until("the client may send its data", |cluster| {
                cluster.client(client).is_about_to_send_data()
            });
            // This cancels its next turn.
            self.world.clients[client].turn += 1;
        }
    }

    pub fn send_prepared_commit(&mut self, client: usize) {
        self.world.client_turn(client);
    }

    /// The client closes its connection, even inside a commit, and stays away.
    pub fn hang_up(&mut self, client: usize) {
        self.world.hang_up(client);
        self.world.clients[client].quiet = true;
        self.world.clients[client].large = 0;
    }

    /// From here on, a commit of this length kills each master that gets it from another process.
    pub fn let_commits_kill_masters(&mut self, bytes_min: usize) {
        self.world.memory.deadly_bytes = Some(bytes_min);
    }

    pub fn killed_masters(&self) -> usize {
        self.world.memory.killed_masters
    }

    /// How many commits of at least this length masters have got from other processes.
    pub fn commits_received(&self, bytes_min: usize) -> usize {
        self.world.memory.arrivals.iter().filter(|bytes| **bytes >= bytes_min).count()
    }

    /// While appends are held back, the client's commit gets as far as the master's disk.
    pub fn commit_without_majority(&mut self, client: usize) {
        self.begin_commit(client);
        self.wait_for_stored_commit(client);
        self.expect("the appends of the commit are held back", self.has_held_message());
        self.pass(ANSWER_TIME);
    }

    /// Waits until a disk has the commit whose answer the client awaits.
    pub fn wait_for_stored_commit(&mut self, client: usize) {
        self.wait_until("a disk has the unanswered commit", |cluster| {
            let tag = cluster.client(client).awaits_commit();
            tag.is_some_and(|tag| cluster.ledger().tags.contains_key(&tag))
        });
    }

    /// The client removes the last link to an object, and keeps the object in its cache.
    pub fn unlink_object(&mut self, client: usize) {
        self.wake(client).unlink();
        self.wait_for_client(client);
    }

    /// The client links that object again. The story expects that the commit is acknowledged.
    pub fn link_object(&mut self, client: usize) {
        let wanted = self.acknowledged_commits() + 1;
        let has_object = self.world.clients[client].link_again();
        self.wait_for_client(client);
        self.expect(
            "the object is linked again",
            has_object && self.acknowledged_commits() == wanted,
        );
    }

    /// The client begins to link that object again, and does not load it.
    pub fn begin_link_without_load(&mut self, client: usize) {
        self.world.clients[client].link_unloaded();
    }

    /// Waits until all tasks of the client are carried out or refused.
    pub fn wait_for_client(&mut self, client: usize) {
        self.wait_until("the client is done", |cluster| cluster.client(client).plans_are_done());
    }

    /// Like [`Scenario::wait_for_client`]. The story expects that a commit is refused.
    pub fn wait_for_refusal(&mut self, client: usize) {
        let before = self.world.book.refused;
        self.wait_for_client(client);
        self.expect("the commit is refused", self.world.book.refused > before);
    }

    pub fn client(&self, client: usize) -> &Client {
        &self.world.clients[client]
    }

    pub fn acknowledged_commits(&self) -> u64 {
        self.world.book.acked
    }

    pub(super) fn wake(&mut self, client: usize) -> &mut Client {
        self.world.turn(client, 1000);
        self.world.clients[client].quiet = false;
        &mut self.world.clients[client]
    }
}
