//! How long the core waits: its fixed delays, each with its reason, and `RetryTimer`. Delays of sockets are where they
//! are used, for example in `peers::links`.
//!
//! A wrong delay makes the node slower or noisier, not unsafe, except `CREATE_CLUSTER_AFTER_MS`. What an operator may
//! want to change is not here, but in the node's configuration (`[timing]` and `[limits]`) or a setting of the cluster
//! (`control::settings`). A wait that includes syncs or round trips also gets their measured time (`failover::speed`).

use serde::{Deserialize, Serialize};

use crate::types::Now;

/// Times the repetition of an action that may have had no effect, such as a request, a proposal or a log line.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub(crate) struct RetryTimer {
    last: Option<Now>,
}

impl RetryTimer {
    /// A timer whose action was last done at `now`.
    pub fn since(now: Now) -> RetryTimer {
        RetryTimer { last: Some(now) }
    }

    /// Whether the action is due: it was never done, or was last done at least `after_ms` milliseconds ago.
    pub fn is_due(&self, after_ms: u64, now: Now) -> bool {
        self.last.is_none_or(|last| now.since_ms(last) >= after_ms)
    }

    /// Like `is_due`, but also records a due action as done now. The caller must then do it.
    pub(crate) fn take_if_due(&mut self, after_ms: u64, now: Now) -> bool {
        let due = self.is_due(after_ms, now);
        if due {
            self.last = Some(now);
        }
        due
    }

    /// Makes the action due at once.
    pub fn reset(&mut self) {
        self.last = None;
    }

    /// Whether the action was done since the last reset.
    pub(crate) fn was_done(&self) -> bool {
        self.last.is_some()
    }
}

// ---- Raft and elections ----

/// Longer syncs and round trips do not extend a time limit further.
pub const SYNC_MS_MAX: u64 = 2500;
/// See `SYNC_MS_MAX`.
pub const ROUND_TRIP_MS_MAX: u64 = 500;
/// A new Raft leader is needed: each survivor waits this long for every living node with a lower id, so that they do
/// not campaign at the same time.
pub(crate) const CAMPAIGN_STEP_MS: u64 = 30;
/// A Raft leader whose disk is stuck asks another node to lead; it asks again after this long.
pub(crate) const YIELD_AGAIN_MS: u64 = 500;
/// During an election, Raft's commit index waits this long for the next entry before it gets a record of its own.
pub(crate) const COMMIT_INDEX_WAIT_MS: u64 = 2000;
/// The controller runs after every event that concerns it, and at least this often.
pub(crate) const CONTROLLER_EVERY_US: u64 = 10_000;
/// A Raft proposal that does not show in the state after this long counts as lost, and is proposed again.
pub(crate) const PROPOSE_AGAIN_MS: u64 = 300;
/// The controller asks a voter for its position again after this long.
pub(crate) const FENCE_AGAIN_MS: u64 = 100;
/// The same for a voter that has answered, in an election that has lasted for `ELECTION_STUCK_MS`.
pub(crate) const STUCK_FENCE_AGAIN_MS: u64 = 1000;
/// An election that lasts so long probably waits for an administrator.
pub(crate) const ELECTION_STUCK_MS: u64 = 15_000;
/// What a heartbeat says about third nodes is ignored when the heartbeat is older than this.
pub(crate) const VIEW_VALID_MS: u64 = 1000;
/// Elections that are held only so that a recovered node counts again are at least this far apart, for each process.
pub(crate) const RECOVER_ELECTION_EVERY_MS: u64 = 60_000;
/// A master reports a slave as absent if the slave lacks durable data and has made no progress for this long.
pub(crate) const SLAVE_STALLED_MS: u64 = 1000;
/// A process becomes a data voter at most once in this time. Otherwise a flapping link would stop commits each time.
pub(crate) const VOTER_AGAIN_MS: u64 = 30_000;
/// A node that was asked to stop hands over first, but waits at most this long.
pub(crate) const STOP_PATIENCE_MS: u64 = 5000;
/// The longest that `STOP_PATIENCE_MS` grows to on slow disks. After 30 s, systemd kills the node.
pub(crate) const STOP_PATIENCE_MS_MAX: u64 = 20_000;

// ---- heartbeats, status and administrators' requests ----

/// A node is not ready when its master and a majority have not heard each other for this long, or its core gives no
/// status within this time. Load balancers and systemd must know it after two seconds, and a short stall must not send
/// clients away.
pub const CUT_OFF_MS: u64 = 1200;
/// For this long after the election of a new generation, nodes may still be changing their files.
pub(crate) const SWITCH_MS: u64 = 2000;
/// A readiness check waits this long for a generation switch to end.
pub const SWITCH_PATIENCE_MS: u64 = 1000;
/// A process sends each other node a pulse this often (`failover::silence`).
pub const PULSE_EVERY_MS: u64 = 50;
/// A master sends pulses this often while it has clients, since the others then suspect it sooner (`failover::watch`).
pub const BUSY_PULSE_EVERY_MS: u64 = 20;
/// A node is idle after this time without news. Until then it repeats its heartbeat at the full rate, since one may
/// have been lost.
pub(crate) const IDLE_AFTER_MS: u64 = 1000;
/// The periodic timers of a dozing node wait this long for a pulse, before they wake the node themselves.
pub(crate) const DOZE_SLACK_MS: u64 = PULSE_EVERY_MS + 10;
/// Heartbeats that carry news are sent without waiting for the interval, but at least this far apart: on a lossy link,
/// every loss would cause another heartbeat.
pub(crate) const HEARTBEAT_GAP_US_MIN: u64 = 1000;
/// A disk task that has not ended after this long, beyond the time its bytes need, means that the disk is stuck.
pub(crate) const DISK_STUCK_MS: u64 = 2000;
/// How often the free space of the disk is read.
pub const FREE_SPACE_EVERY_MS: u64 = 1000;
/// How often a node measures how far its data file can grow.
pub(crate) const FILE_GROWTH_LIMIT_EVERY_MS: u64 = 100;
/// A commit for which there is no disk space is refused after this time.
pub(crate) const NO_SPACE_REFUSAL_DELAY_MS: u64 = 200;
/// Replaces `NO_SPACE_REFUSAL_DELAY_MS` if an election can give the commit a master and voters with enough space.
pub(crate) const SPACE_ELECTION_WAIT_MS: u64 = 5000;
/// For how long the master reports a refused commit, unless there is space for it sooner.
pub(crate) const NO_SPACE_REPORTED_MS: u64 = 300_000;
/// A node's status report is sent this often, with every heartbeat that carries news, and on each new connection.
pub(crate) const REPORT_EVERY_MS: u64 = 250;
/// The same for an idle node. With the wait for its next heartbeat, the status is less than a second old.
pub(crate) const IDLE_REPORT_EVERY_MS: u64 = 750;
/// Paths and the command line of a process never change and are long: a report carries them this often, and at the
/// beginning of each connection.
pub(crate) const PROCESS_REPORT_EVERY_MS: u64 = 2000;
/// A peer that connects with a disk that the cluster does not know is logged this often.
pub(crate) const COMPLAIN_EVERY_MS: u64 = 10_000;
/// A node with a new disk forms no cluster before it has listened for this long. Members of an existing one connect
/// within this time, if they can: `peers::links` checks that its pauses are shorter.
pub const CREATE_CLUSTER_AFTER_MS: u64 = 400;
/// A node that wants to join repeats its request at least this often.
pub(crate) const NEWCOMER_MS: u64 = 10_000;
/// An administrator's request waits this long for a Raft leader: longer than an election takes, shorter than ctl waits.
pub(crate) const LEADER_WAIT_MS: u64 = 2000;
/// An administrator's request that the Raft leader has not answered is forwarded again after this long.
pub(crate) const FORWARD_AGAIN_MS: u64 = 300;
/// A tool's request for the list of files waits this long for a majority's confirmation, and for this node to catch up:
/// longer than an election takes. Then the tool asks another node.
pub(crate) const CONFIRM_COPY_MS: u64 = 2000;
/// An administrator's request that is still open after this long is dropped: ctl has given up.
pub const REQUEST_FORGOTTEN_MS: u64 = 60_000;

// ---- clients ----

/// A node compares the memory limits of the voters this often.
pub(crate) const MEMORY_LIMITS_READ_MS: u64 = 20;
/// The status shows a commit that was too large for this long. The log has at most one in this time.
pub(crate) const OVERSIZED_REPORTED_MS: u64 = 600_000;
pub(crate) const OVERSIZED_LOGGED_MS: u64 = 1000;
/// An announced commit loses its place in the queue if its sender has not repeated the announcement for this long.
pub(crate) const ANNOUNCEMENT_LASTS_MS: u64 = 3000;

/// An unanswered request to the master is sent again after this long.
pub(crate) const ASK_AGAIN_MS: u64 = 300;
/// A master that has been silent for this long gets no requests until it is heard again. During a shorter stall they
/// are still sent, so the master can answer them as soon as it continues.
pub(crate) const MASTER_GONE_MS: u64 = 10_000;
/// After a master has opened, every living node registers its sessions within this time. Only then are oids of the
/// previous master given out.
pub(crate) const REGISTER_MS: u64 = 20;
/// On a busy host, registration takes longer. While all nodes work and a registration is missing, the master waits
/// this long before it takes new oids.
pub(crate) const REGISTER_MS_MAX: u64 = 200;
/// A master asks Raft for oids only when it has been open for this long, unless a client needs some. The syncs of that
/// command would delay the commits that have waited for the master.
pub(crate) const OID_BLOCK_AFTER_MS: u64 = 10;
/// The shortest turn: a fast, nearby client has sent its data by then. The turn of a starving client grows
/// (`durus::turns`).
pub(crate) const RESERVATION_MS: u64 = 30;
/// The longest commit turn, unless it is extended for its data. Only the time after this counts against the share.
pub(crate) const COMMIT_TURN_MS_MAX: u64 = 500;
/// The master is told this often how much of a commit has arrived, if its turn depends on that.
pub(crate) const TRANSFER_REPORT_EVERY_MS: u64 = 100;
/// Such a report extends the turn by this much. A slave's data is reported three times in that time.
pub(crate) const TRANSFER_SILENCE_MS: u64 = 1000;
/// The master forgets the turns of a node or proxy that is not connected for this long. Longer than the time in which
/// an idle node reports a new proxy.
pub(crate) const SENDER_LOST_MS: u64 = IDLE_REPORT_EVERY_MS + 150;
/// A session waits at least this long for a commit turn. A delayed sync waits at most this long.
pub(crate) const COMMIT_TURN_WAIT_MS: u64 = 100;
/// A client whose attempts have failed for this long starves, even if they were few.
pub(crate) const STARVING_MS: u64 = 500;
/// A sync that comes sooner than this after the answer to another one, with nothing in between, continues its turn.
pub(crate) const SYNC_AT_ONCE_MS: u64 = 100;
/// The time that a turn allows a client between the answer to `C` and its data, beside the round trip to the master.
pub(crate) const PROMPT_MS: u64 = 10;
/// For this long after a conflict, sessions wait for each other's commits (`durus::turns`).
pub(crate) const CONTENTION_MS: u64 = 2000;
/// After a conflict, a session waits this long for the other transaction to become visible, then reads without it.
pub(crate) const CONFLICT_SHOWN_MS: u64 = 10_000;
/// Clients of an empty database wait this long for the first one to create the root object.
pub(crate) const FIRST_ROOT_WAIT_MS: u64 = 2000;
/// A loss that the replicated state does not show is reported again after this long.
pub(crate) const LOSS_AGAIN_MS: u64 = 500;

// ---- proxies ----

/// A proxy pings every node this often. A node that gets no ping reports by itself after one and a half times as long.
pub(crate) const PING_EVERY_MS: u64 = 100;
/// A proxy leaves a node that is silent for this long: sooner than the other nodes replace a master whose core hangs.
pub(crate) const NODE_SILENT_MS: u64 = 400;
/// A proxy leaves a node that answers pings, but is otherwise stuck for this long.
pub const NODE_STUCK_MS: u64 = 1000;
/// A proxy avoids a stuck node for this long.
pub(crate) const NODE_AVOIDED_MS: u64 = 10_000;
/// A proxy tolerates an unfit node for this long, because nodes learn of an election at slightly different times.
pub(crate) const NODE_UNFIT_MS: u64 = 40;
/// A proxy leaves a working node once another node has been the better choice for this long.
pub(crate) const NODE_BETTER_MS: u64 = 1000;
/// A proxy prefers the master for this long after a commit of one of its clients.
pub(crate) const PROXY_PREFERS_MASTER_MS: u64 = 60_000;
/// A proxy that finds only the master of an older epoch for this long asks whether the cluster was rolled back.
pub const OLDER_EPOCH_MS: u64 = 300;
/// A proxy that reaches only another cluster for this long disconnects its clients.
pub(crate) const STRAY_MS: u64 = 3000;
/// A proxy that starts looks this long for the cluster that it remembers, before it takes another one from its list.
pub(crate) const REMEMBERED_CLUSTER_MS: u64 = 1000;
/// A silent proxy is forgotten after this time if it keeps others from creating the root. Well below
/// `FIRST_ROOT_WAIT_MS`.
pub(crate) const ROOT_HOLDER_SILENT_MS: u64 = 500;
/// Both sides close a link on which nothing has arrived for this long.
pub(crate) const LINK_SILENT_MS: u64 = 10_000;
/// A proxy abandons a handover if its sessions do not become idle within this time. All clients wait meanwhile.
pub const HANDOVER_PATIENCE_MS: u64 = 2000;
/// A proxy asks again after this long for an object that its node is repairing.
pub(crate) const LOAD_AGAIN_MS: u64 = 20;

// ---- replication ----

/// The master announces a new committed position with its next append, if that follows within this time and no client
/// of the slave waits for the position. Waking the slave for it would delay the next commit.
pub const COMMIT_NOTICE_DELAY_US: u64 = 5000;
/// A probe for the common point of two files is repeated after this long, then after twice as long each time.
pub(crate) const PROBE_RETRY_MS: u64 = 100;
/// A new connection repeats the probe for the common point if the last probe is older than this.
pub(crate) const PROBE_PAUSE_MS: u64 = 5;
/// A slave that acknowledges nothing for this long, beyond the time that the bytes on their way need, is asked again
/// what it has.
pub(crate) const STALL_MS: u64 = 400;
/// The longest that `STALL_MS` grows to.
pub const STALL_MS_MAX: u64 = 5000;
/// How often a node syncs its record of how far its file is synced.
pub(crate) const NOTE_SYNCED_MS: u64 = 1000;

// ---- packs ----

/// How often the controller repeats to a node that it may build, or to the master that it must hold commits.
pub(crate) const PACK_TURN_AGAIN_MS: u64 = 100;
/// Once a majority has the new generation, a slave that is still building and makes progress is waited for this long.
pub(crate) const BUILDER_PATIENCE_MS: u64 = 3_600_000;
/// A master that hands over at the end of a pack holds new commits for at most this long.
pub(crate) const HOLD_COMMITS_MS: u64 = 300;
/// After `HOLD_COMMITS_MS` has run out, the master tries again after this long.
pub(crate) const HOLD_COMMITS_AGAIN_MS: u64 = 2000;
/// A job that chases the clients gets normal priority after this long at less than twice their speed.
pub(crate) const CHASE_LOSES_AFTER_MS: u64 = 1000;
/// A node keeps up with the clients while a pass of re-chaining takes no longer than this and a few syncs.
pub(crate) const SHORT_PASS_MS: u64 = 100;
/// While a node waits for the others to build, it writes and syncs its next file this often, and not with every commit.
pub(crate) const RECHAIN_SYNC_EVERY_US: u64 = 20_000;
/// How often the directory is searched for files of older generations.
pub(crate) const OLD_FILES_EVERY_MS: u64 = 5000;
/// A generation is kept for this long after a backup or a replica has read it.
pub(crate) const KEPT_FOR_READER_MS: u64 = 600_000;
/// How often a node checks whether its disk space is low.
pub(crate) const LOW_SPACE_CHECK_EVERY_MS: u64 = 100;
/// After a pack, the free space may be lower than it will be for this long, while files are being removed.
pub(crate) const SPACE_FREED_AFTER_PACK_MS: u64 = 1000;
/// While disk space is low, a file that has changed is marked again after this time at the earliest.
pub(crate) const GARBAGE_MARK_AGAIN_MS: u64 = 3000;
/// The first pause after a mark that has led to no pack, and the longest one.
pub(crate) const FRUITLESS_MARK_PAUSE_MS: u64 = 10_000;
pub(crate) const FRUITLESS_MARK_PAUSE_MS_MAX: u64 = 3_600_000;
/// How often a write that has found no space is repeated, while the space of a removed file is on its way.
pub(crate) const WRITE_AGAIN_MS: u64 = 20;

// ---- a node that is behind ----

/// If every way to reach the current generation has failed, all are tried again after this long.
pub(crate) const REBASE_AGAIN_MS: u64 = 1000;
/// The longest pause after rebases that could not write their base.
pub(crate) const REBASE_AGAIN_MS_MAX: u64 = 60_000;
/// Another node must be the better archiver for this long before it takes over from an archiver that still answers.
pub(crate) const ARCHIVER_PATIENCE_MS: u64 = 1000;
/// The same if the archiver is in sync, but not current. So one large commit or a short burst does not move the role.
pub(crate) const ARCHIVER_LAG_PATIENCE_MS: u64 = 5000;
/// For this long after a node has lost the role for its lag, it does not take the role from a current node.
pub(crate) const ARCHIVER_LAGGED_MS: u64 = 600_000;
/// A node that could not write to the archive is passed over for this long, so a dead store does not fill the history.
pub const ARCHIVE_FAILED_MS: u64 = 600_000;
/// Nobody can undo a loss, so it is reported for this long. The alert `PackmasterTransactionsLost` lasts as long.
pub(crate) const LOSS_REPORT_DURATION_US: u64 = 3_600_000_000;
/// A peer that does not answer a request for transactions within this time is replaced by the next peer.
pub(crate) const TAIL_FETCH_PATIENCE_MS: u64 = 700;
/// The node that reported the greatest position, and has not written it yet, is asked again after this long.
pub(crate) const ASK_HOLDER_AGAIN_MS: u64 = 50;
/// A peer that is opening an old file for this node is asked again after this long.
pub(crate) const ASK_OPENING_AGAIN_MS: u64 = 200;
/// A peer that is still opening the old file after this long is replaced by the next peer.
pub(crate) const OPENING_PATIENCE_MS: u64 = 600_000;
/// A peer that does not send the list of its base's blocks within this time is replaced by another peer.
pub(crate) const LIST_PATIENCE_MS: u64 = 3000;
/// A peer that has no block list yet is asked again after this long.
pub(crate) const LIST_AGAIN_MS: u64 = 300;
/// A peer that has not reported whether it has the base is asked again after this long.
pub(crate) const SOURCE_PROBE_AGAIN_MS: u64 = 700;
/// Requests to a source that sends nothing for this long count as lost. The time doubles, up to the maximum.
pub(crate) const SOURCE_PATIENCE_MS: u64 = 3000;
/// The longest that `SOURCE_PATIENCE_MS` grows to.
pub(crate) const SOURCE_PATIENCE_MS_MAX: u64 = 48_000;
/// A source that has sent a wrong block is not asked for this long; twice as long each time, up to the maximum.
pub(crate) const SOURCE_REFUSED_MS: u64 = 5000;
/// The longest that `SOURCE_REFUSED_MS` grows to.
pub(crate) const SOURCE_REFUSED_MS_MAX: u64 = 320_000;

// ---- damaged files ----

/// Pause between two checks that all files still exist under their names.
pub const FILE_CHECK_EVERY_MS: u64 = 500;
/// A file that is gone and cannot be reconstructed is logged this often.
pub(crate) const LOG_MISSING_FILE_EVERY_MS: u64 = 60_000;
/// A failed scrub is repeated after this long at the earliest, unless somebody asks for a scrub.
pub(crate) const SCRUB_AGAIN_MS: u64 = 60_000;
/// The index of a growing data file is saved at most this often.
pub const INDEX_EVERY_MS: u64 = 60_000;
/// The saved index is removed if a repair has failed, and the damage is known for this long.
pub(crate) const INDEX_WITHDRAWN_AFTER_MS: u64 = 3000;
/// While damage remains unrepaired, a node checks this often that the saved index is gone.
pub(crate) const INDEX_WITHDRAW_AGAIN_MS: u64 = 200;
/// A block that could not be repaired is tried again after this long; twice as long each time, up to the maximum.
pub(crate) const REPAIR_AGAIN_MS: u64 = 250;
/// The longest that `REPAIR_AGAIN_MS` grows to.
pub(crate) const REPAIR_AGAIN_MS_MAX: u64 = 30_000;
/// Damage that is not verified to be garbage is examined again after twice this time; twice as long each time, up to
/// the maximum. Each examination reads the whole file.
pub(crate) const EXAMINE_AGAIN_MS: u64 = 500;
/// The longest that `EXAMINE_AGAIN_MS` grows to.
pub(crate) const EXAMINE_AGAIN_MS_MAX: u64 = 600_000;
/// A block whose repair waits only for this node (a commit, a write) is looked at this often.
pub(crate) const REPAIR_SOON_MS: u64 = 20;
/// If a block is reported as damaged again this soon after it was verified or repaired, its next repair is delayed as
/// after a failed repair: the reader may be at fault.
pub(crate) const DAMAGE_RETURNS_MS: u64 = 10_000;
/// A peer that does not answer a request for a block within this time is replaced by another peer.
pub(crate) const REPAIR_PEER_TIMEOUT_MS: u64 = 2000;
/// A damaged file is reconstructed from other damaged copies if no intact copy has helped for this long.
pub(crate) const RECONSTRUCT_AFTER_MS: u64 = 2000;
/// After a failed reconstruction, the pause doubles up to this time. It is longer for a large file.
pub(crate) const RECONSTRUCT_AGAIN_MS_MAX: u64 = 8000;
/// The same if all running nodes have answered, and none has the missing bytes.
pub(crate) const HOPELESS_RECONSTRUCT_AGAIN_MS_MAX: u64 = 600_000;
/// A peer that is too busy to serve a block is asked again after this long.
pub(crate) const LENDER_BUSY_MS: u64 = 50;
/// A master whose uncommitted transactions are damaged hands over after this long.
pub(crate) const DAMAGED_MASTER_PATIENCE_MS: u64 = 1000;
/// A slave cuts off its damaged tail after this long, if the damage hides the common point with its master.
pub(crate) const DAMAGED_TAIL_PATIENCE_MS: u64 = 5000;
/// A report to an election waits this long for the repair of damage that was just found.
pub(crate) const REPAIR_BEFORE_REPORT_MS: u64 = 500;

/// A drained master whose transfer target was not elected tries again after this time. Clients wait in every attempt.
pub(crate) const DRAIN_AGAIN_MS: u64 = 5000;
/// `promote --when-idle` waits until nothing was committed for this long.
pub(crate) const IDLE_MS: u64 = 2000;
/// A promote that could not begin for this long after its time is cancelled: it must not surprise anybody hours later.
pub(crate) const SCHEDULE_MISSED_MS: u64 = 600_000;

#[cfg(test)]
mod tests {
    use super::*;

    fn at(ms: u64) -> Now {
        Now { mono_us: 1000 * ms, wall_us: 0 }
    }

    #[test]
    fn a_retry_is_due_at_first_and_after_its_delay() {
        let mut retry = RetryTimer::default();
        assert!(!retry.was_done() && retry.is_due(100, at(0)));
        assert!(retry.take_if_due(100, at(1)) && !retry.take_if_due(100, at(100)));
        assert!(retry.was_done() && retry.take_if_due(100, at(101)) && !retry.is_due(100, at(200)));
        retry.reset();
        assert!(retry.is_due(100, at(200)));
    }
}
