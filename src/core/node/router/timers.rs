//! Calculates when the core must be called although there is no input.

use super::Core;
use crate::node::state::{consensus, local_file};

/// Returns when a timer is due, in microseconds of the monotonic clock. None if there is nothing to wait for.
type Deadline = fn(&Core) -> Option<u64>;

/// All timers, each with the shortest time until the next call, in microseconds. That pause keeps work that is due but
/// cannot be done yet from being retried at once.
const TIMERS: [(Deadline, u64); 16] = [
    (|core| core.has_more_work.then_some(0), 0),
    (|core| Some(core.cx.raft.tick_due_us() + core.cx.peers.timer_slack_us()), 0),
    (|core| consensus::next_campaign_us(&core.cx), 0),
    (
        |core| {
            Some(core.heartbeat_sender.next_heartbeat_us(&core.cx) + core.cx.peers.timer_slack_us())
        },
        0,
    ),
    (|core| core.cx.peers.health().master_check_due_us(), 0),
    (|core| core.clients.next_client_deadline_us(&core.cx), 0),
    (|core| Some(core.proxies.next_poll_us()?.saturating_add(core.cx.peers.timer_slack_us())), 0),
    (|core| core.role.as_open_master()?.is_building_large_commit().then_some(0), 0),
    (|core| core.clients.next_master_request_us(), 1000),
    (|core| local_file::rechain_due_us(&core.cx), 1000),
    (|core| core.role.as_open_master()?.waiting_clients_due_us(), 1000),
    (|core| core.role.as_master()?.replicator()?.next_send_to_slaves_us(&core.cx), 0),
    (|core| core.scrub.scrub_deadline_us(&core.cx), 5000),
    (|core| core.generations.next_block_request_us(), 5000),
    (|core| core.repair.repair_due_us(&core.cx), 1000),
    (|core| Some(core.file_checker.next_check_due_us()), 0),
];

/// The next deadline. It is never in the past, because the run loop takes a late call as a sign of a suspended process.
pub(super) fn next_due_us(core: &Core) -> u64 {
    let now_us = core.cx.now.mono_us;
    let due = |(due_us, pause_us): &(Deadline, u64)| Some(due_us(core)?.max(now_us + pause_us));
    TIMERS.iter().filter_map(due).min().unwrap_or(u64::MAX)
}
