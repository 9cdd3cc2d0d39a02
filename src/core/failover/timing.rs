//! The time limits of failure detection, elections and packs, with their defaults.

use serde::{Deserialize, Serialize};

use crate::control::State;
use crate::policy::patience;

/// Time limits, in milliseconds unless the name says otherwise. Safety depends on none of them. Those that wait for
/// syncs and round trips are extended by the measured time of these (`speed`).
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Timing {
    /// Time between two heartbeats of a node.
    pub beat_ms: u64,
    /// A node that a majority has not heard from for this long counts as dead.
    pub silence_ms: u64,
    /// A master or Raft leader whose pulses have been punctual for this long is replaced sooner (`failover::silence`).
    /// None: never.
    pub silence_adapts_after_ms: Option<u64>,
    /// A link that carries heartbeats but no data for this long is stalled (`failover::flow`).
    pub stall_ms: u64,
    /// Length of a Raft tick.
    pub raft_tick_ms: u64,
    /// The first member waits this many ticks for a silent Raft leader before it starts an election, and each further
    /// one 3 more. If the leader's process has ended, `delays::CAMPAIGN_STEP_MS` counts instead.
    pub raft_election_ticks: u64,
    /// An elected master that has transferred almost nothing for this long and is not open is replaced.
    pub open_timeout_ms: u64,
    /// A transfer rate below this counts as "almost nothing" for `open_timeout_ms`.
    pub opening_bytes_per_s_min: u64,
    /// A disk that writes fewer bytes per second than this is considered stuck.
    pub disk_bytes_per_s_min: u64,
    /// A promote is cancelled when its target has not come closer to the master's position for this long.
    pub promote_patience_ms: u64,
    /// How long an election waits for more voters that seem alive, once a majority has reported. For the target of a
    /// promote it waits up to `open_timeout_ms`.
    pub report_grace_ms: u64,
    /// How long a pack waits for slower nodes once a majority is ready.
    pub straggler_ms: u64,
    /// A pack that an election cancelled starts again when the new master has been open for this long.
    pub pack_again_ms: u64,
    /// The first pause of automatic packs after a failure. While disk space is low, it is the longest one.
    pub pack_failed_ms: u64,
    /// When disk space is low, a pack must free at least this many bytes (`policy::low_space`). None: nodes do not
    /// watch their space, which would change the runs of simulated seeds.
    pub pack_gain_bytes_min: Option<u64>,
    /// A proxy that no node has heard for this long is forgotten, so that oids can be reused again.
    pub proxy_forgotten_ms: u64,
    /// The state is saved as a snapshot after this many applied Raft entries.
    pub raft_compact_every: u64,
    /// Whether heartbeats carry the clock, latencies and recent counts. It changes their length, and with that the runs
    /// of simulated seeds.
    pub reports_times: bool,
}

impl Timing {
    /// The limit for the master's silence during a pack that was interrupted before. None: the usual limits apply.
    pub(crate) fn silence_limit_during_pack_ms(&self, state: &State) -> Option<u64> {
        if state.pack().is_none() || mutant!(PackWithoutPatience) {
            return None;
        }
        let interruptions =
            patience::count_pack_interruptions(state.history().map(|entry| &*entry.kind_name));
        Some(patience::extended_silence_limit_ms(interruptions)?.max(self.silence_ms))
    }
}

impl Default for Timing {
    fn default() -> Timing {
        Timing {
            beat_ms: 50,
            silence_ms: 500,
            silence_adapts_after_ms: Some(10_000),
            stall_ms: 2500,
            raft_tick_ms: 25,
            raft_election_ticks: 16,
            open_timeout_ms: 2000,
            opening_bytes_per_s_min: 8 << 10,
            disk_bytes_per_s_min: 8 << 20,
            promote_patience_ms: 5000,
            report_grace_ms: 150,
            straggler_ms: 10_000,
            pack_again_ms: 1000,
            pack_failed_ms: 600_000,
            pack_gain_bytes_min: Some(4 << 20),
            proxy_forgotten_ms: 600_000,
            raft_compact_every: 512,
            reports_times: true,
        }
    }
}
