//! Checks that a healthy cluster answers every request of an administrator, whichever node was asked, and whenever.

use packmaster_core::delays::REQUEST_FORGOTTEN_MS;
use packmaster_proto::admin::admin_request::Verb;
use packmaster_proto::admin::{NoteHook, Promote};

use super::World;

/// How long `ctl` waits for an answer, in microseconds.
const ANSWERED_WITHIN_US: u64 = 10_000_000;
/// In this many of 1,000 runs, a node is restarted at the end.
const RESTART_PERMILLE: u64 = 300;
/// The longest time until one direction between two nodes is connected after that restart, in microseconds.
const DIAL_US_MAX: u64 = 300_000;

/// An unanswered request, and the process that received it.
pub(super) struct OpenRequest {
    node: usize,
    life: u64,
    asked_us: u64,
    changes_members: bool,
}

impl World {
    pub(super) fn note_request(&mut self, request: u64, node: usize, verb: &Verb) {
        if self.hosts[node].process.is_some() {
            let changes_members =
                matches!(verb, Verb::AddMember(_) | Verb::RemoveMember(_) | Verb::SetMember(_));
            let open = OpenRequest {
                node,
                life: self.hosts[node].life,
                asked_us: self.now,
                changes_members,
            };
            self.open_requests.insert(request, open);
        }
    }

    /// Whether a running process may still pass on a request that changes the members.
    pub(super) fn is_member_request_open(&self) -> bool {
        self.open_requests.values().any(|open| {
            open.changes_members
                && self.hosts[open.node].life == open.life
                && self.now < open.asked_us.max(self.repaired_at) + ANSWERED_WITHIN_US
        })
    }

    /// Checks that the now healthy cluster answers all open requests, including those made during the faults.
    pub(super) fn check_answered(&mut self) {
        let end = self.now + ANSWERED_WITHIN_US;
        let is_owed = |world: &World, open: &OpenRequest| {
            world.hosts[open.node].life == open.life
                && world.takes_part(open.node)
                && end < open.asked_us + REQUEST_FORGOTTEN_MS * 1000
        };
        let owed = self.open_requests.iter().filter(|(_, open)| is_owed(self, open));
        let owed: Vec<u64> = owed.map(|(request, _)| *request).collect();
        for request in owed {
            let is_done = |world: &mut World| {
                world.open_requests.get(&request).is_none_or(|open| !is_owed(world, open))
            };
            if !self.until(end, is_done) {
                let OpenRequest { node, asked_us, .. } = self.open_requests[&request];
                panic!(
                    "violated RequestsAnswered: node {} has not answered request {request} after {} ms, in a healthy \
                     cluster",
                    node + 1,
                    (self.now - asked_us) / 1000
                );
            }
        }
    }

    /// Restarts a node of the healthy cluster, and sends it requests while its connections come up one by one.
    pub(super) fn last_restart(&mut self) {
        let (nodes, all_well) = (self.hosts.len(), self.hosts.iter().all(|host| !host.damaged));
        let node = self.rng.index(nodes);
        if !all_well || !self.takes_part(node) || !self.rng.chance(RESTART_PERMILLE) {
            return;
        }
        self.dies(node, false, 0);
        for peer in (0..nodes).filter(|peer| *peer != node) {
            for (from, to) in [(node, peer), (peer, node)] {
                self.link(from, to).dials_at = self.now + self.rng.below(DIAL_US_MAX);
            }
        }
        self.start(node);
        // The Raft log answers the first request, and the leader itself the second.
        self.ask(node, Verb::NoteHook(NoteHook::default()));
        let promote = Promote { node: "n1".into(), dry_run: true, ..Promote::default() };
        self.ask(node, Verb::Promote(promote));
        self.count("request just after a start");
        self.check_answered();
        self.rest_equal();
    }
}
