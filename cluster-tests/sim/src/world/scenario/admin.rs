//! What an administrator does in a story.

use std::time::Duration;

use packmaster_core::admin::status::readiness::is_ready;
use packmaster_proto::admin::admin_request::Verb;
use packmaster_proto::admin::{
    ConfigSet, Pack, PackVerb, Promote, RemoveMember, SetMember, SetPause,
};
use packmaster_proto::control::MemberChange;

use super::{PATIENCE, Scenario, as_us, millis};
use crate::disk::Error;

/// The state before a pack, by which a story recognizes the pack's progress.
#[derive(Clone, Copy)]
pub struct StartedPack {
    generation_before: u64,
    seals_before: u64,
}

impl Scenario {
    /// Sends any request to a node, and waits for the answer.
    pub fn request(&mut self, through: usize, verb: Verb) {
        let request = self.begin_request(through, verb);
        self.wait_for_answer(request);
    }

    /// Sends any request to a node, and returns its number.
    pub fn begin_request(&mut self, through: usize, verb: Verb) -> u64 {
        self.world.ask(through, verb)
    }

    pub fn wait_for_answer(&mut self, request: u64) {
        self.wait_until("the request is answered", |cluster| {
            cluster.world.askers.is_answered(request)
        });
    }

    /// Whether the status of the node `asked` has this problem about the node `subject`.
    pub fn has_problem(&self, asked: usize, code: &str, subject: usize) -> bool {
        let mut problems =
            self.world.read_status(asked).into_iter().flat_map(|report| report.problems);
        problems.any(|problem| problem.code == code && problem.subject == Some(name_of(subject)))
    }

    /// The status of a running node, as `ctl status --output json` prints it.
    pub fn status_json(&self, asked: usize) -> serde_json::Value {
        serde_json::to_value(self.world.read_status(asked)).expect("a status is JSON")
    }

    pub fn says_ready(&self, node: usize) -> bool {
        self.world.read_status(node).is_some_and(|report| is_ready(&report).is_ok())
    }

    pub fn promote(&mut self, node: usize) {
        // The present master knows the epoch, so its request is not refused.
        let promote = Promote { node: name_of(node), ..Promote::default() };
        self.world.ask(self.master(), Verb::Promote(promote));
        self.wait_until("the promoted node is master", |cluster| {
            cluster.master() == node && cluster.ledger().says(node).is_master
        });
    }

    /// Promotes another node if this one is master.
    pub fn move_master_from(&mut self, node: usize) {
        let [master, slave] = self.master_and_slaves();
        if master == node {
            self.promote(slave);
        }
    }

    pub fn set_durability_local(&mut self) {
        self.request_setting("durability", "local");
        self.wait_until("durability is local", |cluster| cluster.world.local_at.is_some());
    }

    pub fn set_durability_all(&mut self) {
        self.request_setting("durability", "all");
        self.wait_until("durability is all", |cluster| cluster.world.all_since.is_some());
    }

    pub fn set(&mut self, name: &str, value: &str) {
        let setting = ConfigSet { name: name.into(), value: value.into() };
        self.request(self.reachable_node(), Verb::ConfigSet(setting));
    }

    /// Adds the spare host as a learner, and returns it.
    pub fn add_learner(&mut self) -> usize {
        let spare = self.world.options.nodes;
        self.world.add_spare(spare, "learner");
        self.pass(millis(1000));
        spare
    }

    /// Asks that a learner becomes a voter, and does not wait.
    pub fn make_voter(&mut self, node: usize, through: usize) {
        let change = Some(MemberChange { role: Some("voter".into()), ..MemberChange::default() });
        self.world.ask(
            through,
            Verb::SetMember(SetMember { node: name_of(node), change, ..SetMember::default() }),
        );
    }

    /// Asks for the removal of a member, and does not wait.
    pub fn force_removal(&mut self, node: usize, through: usize) {
        let remove = RemoveMember { node: name_of(node), force: true, ..RemoveMember::default() };
        self.world.ask(through, Verb::RemoveMember(remove));
    }

    // ---- machines ----

    /// Nodes that start from here on save an index even of a small file.
    pub fn configure_saved_indexes(&mut self) {
        self.world.options.indexes = true;
    }

    /// Proxies that start from here on let a transaction read the state of its sync for so long.
    pub fn configure_snapshot_reads(&mut self, limit: Duration) {
        self.world.options.snapshot_reads_ms = Some(limit.as_millis() as u64);
    }

    /// The node's next read for a peer returns bytes from another place, and no checksum notices that.
    pub fn misread_for_peer(&mut self, node: usize) {
        self.world.hosts[node].medium.lock().arm(Error::AstrayForPeer, 0);
    }

    pub fn has_had_disk_error(&self, node: usize) -> bool {
        self.world.hosts[node].medium.lock().hurt().is_some()
    }

    // ---- the Raft log ----

    /// Asks for one Raft command: it pauses elections, or resumes them. Returns the number of the request.
    pub fn toggle_pause(&mut self, through: usize) -> u64 {
        self.is_paused = !self.is_paused;
        let pause = SetPause { paused: self.is_paused, ..SetPause::default() };
        self.world.ask(through, Verb::SetPause(pause))
    }

    /// The index of the last command in the Raft log.
    pub fn raft_index(&self) -> u64 {
        self.world.commands.iter().map(|(_, index)| *index).max().unwrap_or(0)
    }

    /// Toggles the pause until the Raft log has this index.
    pub fn fill_raft_log_to(&mut self, index: u64) {
        let end_us = self.world.now + 2 * as_us(PATIENCE);
        while self.raft_index() < index && self.world.now < end_us {
            let request = self.toggle_pause(self.reachable_node());
            // If the same request were repeated before the last one is applied, it would have no effect.
            self.happens_within(millis(300), |cluster| cluster.world.askers.is_answered(request));
        }
        self.expect("the Raft log has grown", self.raft_index() >= index);
    }

    // ---- packs ----

    /// Starts a pack, and waits for its switch.
    pub fn pack(&mut self) {
        let pack = self.start_pack();
        self.wait_for_switch(pack);
    }

    pub fn start_pack(&mut self) -> StartedPack {
        let generation_before = self.generation();
        let pack = StartedPack { generation_before, seals_before: self.seals() };
        self.world.ask(self.reachable_node(), Verb::Pack(Pack { verb: PackVerb::Start.into() }));
        pack
    }

    /// Waits until the seal of the new generation is agreed.
    pub fn wait_for_seal(&mut self, pack: StartedPack) {
        self.wait_until("the pack is sealed", |cluster| cluster.seals() > pack.seals_before);
    }

    /// Waits until every node that is not absent is in a new generation.
    pub fn wait_for_switch(&mut self, pack: StartedPack) {
        self.wait_until("the nodes are in a new generation", |cluster| {
            cluster.generations().all(|generation| generation > pack.generation_before)
        });
    }

    /// Asks to discard so many transactions, and does not wait.
    pub fn start_restore(&mut self, transactions: usize) {
        self.world.ask_for_restore(self.reachable_node(), transactions);
    }

    /// Cancels the pack, and waits until no node takes part in it.
    pub fn cancel_pack(&mut self) {
        self.world.ask(self.reachable_node(), Verb::Pack(Pack { verb: PackVerb::Cancel.into() }));
        self.wait_until("the pack is cancelled", |cluster| !cluster.ledger().is_packing());
    }

    /// The newest generation that a node has.
    pub fn generation(&self) -> u64 {
        self.generations().max().unwrap_or(0)
    }

    fn seals(&self) -> u64 {
        self.world.sometimes.get("pack sealed").copied().unwrap_or(0)
    }

    fn generations(&self) -> impl Iterator<Item = u64> {
        let files = self.present_nodes().map(|node| self.ledger().current(node));
        files.map(|file| file.map_or(0, |(generation, _)| generation))
    }

    fn request_setting(&mut self, name: &str, value: &str) {
        let setting = ConfigSet { name: name.into(), value: value.into() };
        self.world.ask(self.reachable_node(), Verb::ConfigSet(setting));
    }

    fn reachable_node(&self) -> usize {
        self.present_nodes().find(|node| self.is_running(*node)).unwrap_or(0)
    }

    fn present_nodes(&self) -> impl Iterator<Item = usize> {
        (0..self.world.options.nodes).filter(|node| !self.absent.contains(node))
    }
}

fn name_of(node: usize) -> String {
    format!("n{}", node + 1)
}
