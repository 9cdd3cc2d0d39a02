//! `ComesToRest`: once faults, clients and pending work have ended, the cluster does only its periodic work.
//!
//! That work is:
//!
//! * **Messages:** heartbeats with their reports, Raft's heartbeats and their answers, and a master's empty appends and
//!   their answers. Pulses and the pings of proxies are not messages between nodes, and are not counted.
//! * **Reads:** the check of the small files, twice a second. The Raft log is read back every ten minutes, and the
//!   scrub has a daily budget, so neither comes twice in a run.
//!
//! None of it needs an election or a Raft command.

use packmaster_proto::control::PeerMessage;
use packmaster_proto::control::peer_message::Kind;
use prost::Message;

use super::World;

/// The cluster must stay within the bounds for this long: longer than the first pause of any retry in a simulation.
const REST_SECONDS: u64 = 3;
/// Time for pending work. A pack may wait 10 s for a slow node.
const PENDING_WORK_US: u64 = 90_000_000;
/// The bounds for each second.
const READ_BYTES_PER_NODE_MAX: u64 = 20 << 10;
const HEARTBEAT_BYTES_PER_LINK_MAX: u64 = 32 << 10;
const OTHER_BYTES_PER_LINK_MAX: u64 = 2 << 10;

/// What all nodes together have done.
#[derive(Clone, Copy, Debug, Default)]
pub struct Work {
    pub read_bytes: u64,
    pub heartbeat_bytes: u64,
    pub other_sent_bytes: u64,
    pub elections: usize,
    pub proposals: usize,
    /// How often a master has begun to hold commits for a mark or a pack.
    pub waits_for_space: u64,
}

impl Work {
    pub fn since(self, before: Work) -> Work {
        Work {
            read_bytes: self.read_bytes - before.read_bytes,
            heartbeat_bytes: self.heartbeat_bytes - before.heartbeat_bytes,
            other_sent_bytes: self.other_sent_bytes - before.other_sent_bytes,
            elections: self.elections - before.elections,
            proposals: self.proposals - before.proposals,
            waits_for_space: self.waits_for_space - before.waits_for_space,
        }
    }

    fn is_only_periodic(&self, nodes: u64) -> bool {
        let link_seconds = nodes * (nodes - 1) * REST_SECONDS;
        self.elections == 0
            && self.proposals == 0
            && self.read_bytes <= READ_BYTES_PER_NODE_MAX * nodes * REST_SECONDS
            && self.heartbeat_bytes <= HEARTBEAT_BYTES_PER_LINK_MAX * link_seconds
            && self.other_sent_bytes <= OTHER_BYTES_PER_LINK_MAX * link_seconds
    }
}

/// Counts the part of the work that shows in messages.
#[derive(Default)]
pub(super) struct MessageMeter {
    counted: Work,
    are_commits_held: bool,
}

impl MessageMeter {
    pub(super) fn on_send(&mut self, message: &PeerMessage) {
        let bytes = message.encoded_len() as u64;
        let Some(Kind::Beat(beat)) = &message.kind else {
            return self.counted.other_sent_bytes += bytes;
        };
        self.counted.heartbeat_bytes += bytes;
        if beat.open {
            let holds_commits = beat.pack_space.is_some_and(|space| space.holds_commits);
            self.counted.waits_for_space += u64::from(holds_commits && !self.are_commits_held);
            self.are_commits_held = holds_commits;
        }
    }
}

impl World {
    pub(super) fn work(&self) -> Work {
        Work {
            read_bytes: self.hosts.iter().map(|host| host.medium.lock().read_bytes).sum(),
            elections: self.fences.len(),
            proposals: self.commands.len(),
            ..self.message_meter.counted
        }
    }

    pub(super) fn check_comes_to_rest(&mut self) {
        self.clients.iter_mut().for_each(|client| client.quiet = true);
        let deadline = self.now + PENDING_WORK_US + self.backlog_us();
        let nodes = self.hosts.len() as u64;
        let mut before = self.work();
        let mut rests_since = self.now;
        while self.now < rests_since + REST_SECONDS * 1_000_000 {
            self.until(self.now + 250_000, |_| false);
            let work = self.work().since(before);
            if !work.is_only_periodic(nodes) {
                let ms = (self.now - rests_since) / 1000;
                assert!(
                    self.now < deadline,
                    "violated ComesToRest: long after the last client, {ms} ms take {work:?};{}",
                    self.ledger.describe()
                );
                before = self.work();
                rests_since = self.now;
            }
        }
    }
}
