//! The archiver and the copies of a busy world with an archive. One tool for each node asks it for lists, and waits as
//! a backup does that can reach no other node. The disks tell which node lags, and not the measure of the product.
//!
//! * **ArchiverIsCurrent:** a node that is far behind stays the archiver for at most 10 s while the others are well.
//! * **ArchiverStays:** a node that has lost the role for its lag does not take it back from a node that is well.
//! * **CopiesOutlastLag:** while the master and a majority are well, a node that is far behind says that it lags. Any
//!   node gives a list within 5 s of having what was committed 5 s after the first request.
//! * **CopyIsCurrent** holds for these lists too.

use std::collections::{BTreeMap, BTreeSet};

use packmaster_core::node::Input;
use packmaster_proto::admin::admin_request::Verb;
use packmaster_proto::admin::{AdminReply, AdminRequest, ListFiles, Outcome};

use super::SECOND_US;
use crate::world::World;

/// The request number of the tools, above those of the copiers.
pub(in crate::world) const LIST_REQUEST: u64 = 1 << 41;
/// A node is far behind if it is slower than the clients, and lacks what was committed this long ago.
const FAR_BEHIND_US: u64 = 10 * SECOND_US;
const REPLACED_WITHIN_US: u64 = 10 * SECOND_US;
/// For the master's answers, and for the commits that were under way at the request.
const CONFIRMED_WITHIN_US: u64 = 5 * SECOND_US;
const TOOL_REST_US: u64 = SECOND_US;

#[derive(Default)]
pub(super) struct BusyCopies {
    /// What was committed at each look.
    committed_seqs: BTreeMap<u64, u64>,
    tools: BTreeMap<usize, Tool>,
    archiver: Option<usize>,
    archiver_lags_since: Option<u64>,
    /// The nodes that have lost the role while they were far behind.
    replaced: BTreeSet<usize>,
    /// The numbers of elections and of Raft's terms at the last look. A new leader has forgotten who has lagged.
    upheavals: (usize, usize),
}

#[derive(Default)]
struct Tool {
    wait: Option<Wait>,
    rests_until_us: u64,
    /// Every other wait ends at the first refusal, so that the node has tickets which nobody uses.
    is_impatient: bool,
}

#[derive(Clone, Copy)]
struct Wait {
    began_us: u64,
    life: u64,
    acknowledged_seq: u64,
    /// Since when the node has had all that the list can need.
    has_goal_since: Option<u64>,
    /// There was an election, or more was wrong than the speed of this node.
    is_excused: bool,
}

impl World {
    pub(super) fn look_at_copies(&mut self) {
        if !self.options.archives {
            return;
        }
        let (committed_seq, upheavals) =
            (self.committed_seq(), (self.fences.len(), self.raft_leaders.len()));
        let copies = &mut self.busy.copies;
        copies.committed_seqs.insert(self.now, committed_seq);
        if std::mem::replace(&mut copies.upheavals, upheavals) != upheavals {
            copies.replaced.clear();
            copies.archiver_lags_since = None;
            let waits = copies.tools.values_mut().filter_map(|tool| tool.wait.as_mut());
            waits.for_each(|wait| wait.is_excused = true);
        }
        self.check_archiver();
        (0..self.options.data_nodes()).for_each(|node| self.tool_turn(node));
    }

    /// What was committed at the last look before this time.
    fn committed_at(&self, at_us: u64) -> u64 {
        self.busy.copies.committed_seqs.range(..=at_us).next_back().map_or(0, |(_, seq)| *seq)
    }

    /// Whether the node has the master's generation, and has not been down.
    fn follows_master(&self, node: usize) -> bool {
        self.has_reached(node, 0) && !self.is_down(node)
    }

    fn is_far_behind(&self, node: usize) -> bool {
        let rate = self.disk_rate(node).min(self.link_rate((self.last_master(), node)));
        let old_seq = self.committed_at(self.now.saturating_sub(FAR_BEHIND_US));
        self.follows_master(node)
            && rate < self.load().bytes_per_s
            && !self.has_reached(node, old_seq)
    }

    fn are_master_and_majority_well(&self) -> bool {
        let is_well = |node| !self.is_hindered(node);
        is_well(self.last_master()) && self.is_majority(is_well)
    }

    // ---- the archiver ----

    fn check_archiver(&mut self) {
        let Some(archiver) = self.only_archiver() else { return };
        let former = self.busy.copies.archiver.replace(archiver);
        if let Some(former) = former.filter(|former| *former != archiver) {
            self.check_new_archiver(former, archiver);
        }
        if !self.is_far_behind(archiver) || !self.are_master_and_majority_well() {
            self.busy.copies.archiver_lags_since = None;
            return;
        }
        let since = *self.busy.copies.archiver_lags_since.get_or_insert(self.now);
        assert!(
            self.now - since <= REPLACED_WITHIN_US,
            "violated ArchiverIsCurrent: n{} is far behind, and still the archiver",
            archiver + 1
        );
    }

    fn check_new_archiver(&mut self, former: usize, archiver: usize) {
        assert!(
            !self.busy.copies.replaced.contains(&archiver) || self.is_hindered(former),
            "violated ArchiverStays: n{} has lagged, and takes the role back from n{}",
            archiver + 1,
            former + 1
        );
        self.busy.copies.archiver_lags_since = None;
        // The link of a node that is cut off may have stalled, and a pack makes a node rebase. Both are not lag.
        let is_disk_slow = self.disk_rate(former) < self.load().bytes_per_s;
        let is_link_fast = self.link_rate((self.last_master(), former)) == self.usual_speeds().line;
        let is_late = !self.has_reached(former, self.committed_at(self.now - 2 * SECOND_US));
        let is_only_late = self.follows_master(former) && !self.ledger.is_packing();
        if is_disk_slow && is_link_fast && is_late && is_only_late {
            self.busy.copies.replaced.insert(former);
            self.count("archiver replaced for its lag");
        }
    }

    // ---- the tools ----

    fn tool_turn(&mut self, node: usize) {
        let (life, runs) = (self.hosts[node].life, self.hosts[node].process.is_some());
        let tool = self.busy.copies.tools.entry(node).or_default();
        tool.wait.take_if(|wait| wait.life != life || !runs);
        let (wait, is_rested) = (tool.wait, self.now >= tool.rests_until_us);
        let wait = match wait {
            Some(wait) => self.check_wait(node, wait),
            None if runs && is_rested => self.begin_wait(node),
            None => return,
        };
        self.busy.copies.tools.entry(node).or_default().wait = Some(wait);
    }

    fn begin_wait(&mut self, node: usize) -> Wait {
        self.ask_for_list(node, 0);
        let kept = self.book.sent.values().filter(|sent| !sent.alone);
        Wait {
            began_us: self.now,
            life: self.hosts[node].life,
            acknowledged_seq: kept.map(|sent| sent.seq).max().unwrap_or(0),
            has_goal_since: None,
            is_excused: false,
        }
    }

    fn ask_for_list(&mut self, node: usize, ticket: u64) {
        let verb = Some(Verb::ListFiles(ListFiles { ticket, ..ListFiles::default() }));
        let message = AdminRequest { id: LIST_REQUEST, verb, ..AdminRequest::default() };
        self.put(node, Input::Admin { request: LIST_REQUEST, message });
    }

    fn check_wait(&self, node: usize, mut wait: Wait) -> Wait {
        wait.is_excused |= !self.follows_master(node) || !self.are_master_and_majority_well();
        let goal_at_us = wait.began_us + CONFIRMED_WITHIN_US;
        if self.now >= goal_at_us && self.has_reached(node, self.committed_at(goal_at_us)) {
            let since = *wait.has_goal_since.get_or_insert(self.now);
            assert!(
                wait.is_excused || self.now - since <= CONFIRMED_WITHIN_US,
                "violated CopiesOutlastLag: n{} has all commits from before the request, and gives no list",
                node + 1
            );
        }
        wait
    }

    pub(in crate::world) fn on_busy_list_reply(&mut self, node: usize, reply: &AdminReply) {
        let Some(tool) = self.busy.copies.tools.get_mut(&node) else { return };
        let Some(wait) = tool.wait else { return };
        if let Some(lag) = reply.list_lag.as_ref().filter(|_| !tool.is_impatient) {
            return self.ask_for_list(node, lag.ticket);
        }
        let rests_until_us = self.now + TOOL_REST_US;
        *tool = Tool { wait: None, rests_until_us, is_impatient: !tool.is_impatient };
        if reply.outcome() == Outcome::Done {
            assert!(
                self.ledger.last_seq(node) >= wait.acknowledged_seq,
                "violated CopyIsCurrent: n{} gives a list without seq {}, which was acknowledged before the request",
                node + 1,
                wait.acknowledged_seq
            );
            if self.now - wait.began_us > CONFIRMED_WITHIN_US {
                self.count("list after a wait for a node that lags");
            }
        } else if reply.list_lag.is_none() {
            assert!(
                wait.is_excused || !self.is_far_behind(node),
                "violated CopiesOutlastLag: n{} is far behind, and says: {}",
                node + 1,
                reply.message
            );
        }
    }
}
