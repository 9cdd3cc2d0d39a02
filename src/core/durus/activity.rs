//! Statistics of client activity, for `ctl top` and the status. No decision depends on them.
//!
//! Clients and objects are counted only while an administrator asks. A stock client finds most conflicts itself, and
//! does not say which object caused them. So a conflict is blamed on all objects that were in the client's cache and
//! had changed.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::mem::take;

use packmaster_proto::proxy::{Counted, CountedClient, HotObject};
use roaring::RoaringTreemap;
use serde::{Deserialize, Serialize};

use super::sessions::Sessions;
use super::sessions::wait_state::CommitInFlight;
use super::waits::WaitTally;
use crate::types::{ConnId, Now, Oid};

/// Greatest number of objects in one tally.
const TALLIED_OBJECTS_MAX: usize = 4096;
/// Greatest number of clients in one count. Clients come and go, so `clients_max` does not limit them.
const COUNTED_CLIENTS_MAX: usize = 8192;
/// A proxy lists this many clients in each ping.
const REPORTED_CLIENTS_MAX: usize = 100;
/// Greatest number of objects that one command adds to a tally.
const COUNTED_OIDS_MAX: usize = 256;
/// Outcomes are counted in periods of this length.
const OUTCOMES_PERIOD_US: u64 = 5_000_000;

/// Finds the most frequent objects in bounded memory (Misra and Gries). A count is too low by at most the sum of all
/// counts divided by `TALLIED_OBJECTS_MAX`.
#[derive(Default, Serialize, Deserialize)]
pub struct FrequentOids(BTreeMap<Oid, u64>);

impl FrequentOids {
    fn add(&mut self, oids: impl IntoIterator<Item = Oid>) {
        self.add_counts(oids.into_iter().map(|oid| (oid, 1)));
    }

    fn add_counts(&mut self, counts: impl Iterator<Item = (Oid, u32)>) {
        for (oid, count) in counts.take(COUNTED_OIDS_MAX).filter(|(_, count)| *count > 0) {
            *self.0.entry(oid).or_default() += u64::from(count);
            if self.0.len() > TALLIED_OBJECTS_MAX {
                let least = *self.0.values().min().expect("it is full");
                self.0.values_mut().for_each(|count| *count -= least);
                self.0.retain(|_, count| *count > 0);
            }
        }
    }

    pub fn count_of(&self, oid: Oid) -> u64 {
        self.0.get(&oid).copied().unwrap_or(0)
    }

    /// The `count` most frequent objects, the most frequent first.
    pub fn most_frequent(&self, count: usize) -> Vec<Oid> {
        let mut oids: Vec<Oid> = self.0.keys().copied().collect();
        oids.sort_by_cached_key(|oid| Reverse(self.0[oid]));
        oids.truncate(count);
        oids
    }
}

/// The activity of one client during a counting run.
#[derive(Default, Serialize, Deserialize)]
pub struct ClientCounts {
    pub commits: u64,
    pub conflicts: u64,
    pub loads: u64,
    pub written_bytes: u64,
    /// Where the client comes from. It is set when the client leaves, or the count ends.
    pub from: Option<String>,
    /// The objects in the client's cache that were last reported to it as invalid.
    last_invalidated_oids: Vec<Oid>,
    /// The master has refused the client's commit. The next invalidations show which objects caused that.
    was_commit_refused: bool,
}

/// The statistics of one counting run.
#[derive(Default, Serialize, Deserialize)]
pub struct ActivityCounters {
    pub counts_by_client: BTreeMap<ConnId, ClientCounts>,
    pub conflicts: FrequentOids,
    pub loads_by_oid: FrequentOids,
    pub writes_by_oid: FrequentOids,
    /// The waits for the memory of this process, and on a node also for that of its proxies.
    pub memory_waits: WaitTally,
}

impl ActivityCounters {
    /// The counts of a client. Clients beyond the limit are counted together as connection 0.
    fn client_counts_mut(&mut self, conn: ConnId) -> &mut ClientCounts {
        let fits = self.counts_by_client.len() < COUNTED_CLIENTS_MAX
            || self.counts_by_client.contains_key(&conn);
        self.counts_by_client.entry(if fits { conn } else { ConnId(0) }).or_default()
    }

    pub(super) fn on_client_left(&mut self, conn: ConnId, from: String) {
        if let Some(client) = self.counts_by_client.get_mut(&conn) {
            client.from = Some(from);
        }
    }

    /// Counts a load. `is_invalid` says whether an object has changed since the client's transaction began: a conflict.
    pub(super) fn on_load(
        &mut self,
        conn: ConnId,
        oids: &[Oid],
        is_invalid: impl FnMut(&Oid) -> bool,
    ) {
        let invalid = oids.iter().copied().take(COUNTED_OIDS_MAX).find(is_invalid);
        let client = self.client_counts_mut(conn);
        client.loads += oids.len() as u64;
        client.conflicts += u64::from(invalid.is_some());
        self.conflicts.add(invalid);
        self.loads_by_oid.add(oids.iter().copied());
    }

    pub(super) fn on_invalidations_sent(
        &mut self,
        conn: ConnId,
        invalid: &RoaringTreemap,
        cached: &RoaringTreemap,
    ) {
        let changed: Vec<Oid> = (invalid & cached).iter().take(COUNTED_OIDS_MAX).map(Oid).collect();
        let client = self.client_counts_mut(conn);
        if take(&mut client.was_commit_refused) {
            self.conflicts.add(changed)
        } else {
            client.last_invalidated_oids = changed
        }
    }

    /// Counts an abort: the client has begun a commit, but sent no data after it received the invalidations.
    pub(super) fn count_aborted_commit(&mut self, conn: ConnId) {
        let client = self.client_counts_mut(conn);
        let changed = take(&mut client.last_invalidated_oids);
        client.conflicts += u64::from(!changed.is_empty());
        self.conflicts.add(changed);
    }

    pub(super) fn count_refused_commit(&mut self, conn: ConnId) {
        let client = self.client_counts_mut(conn);
        client.conflicts += 1;
        client.was_commit_refused = true;
    }

    pub(super) fn count_stored_commit(&mut self, conn: ConnId, commit: &CommitInFlight) {
        let client = self.client_counts_mut(conn);
        client.commits += 1;
        client.written_bytes += commit.data_bytes;
        self.writes_by_oid.add(commit.records.iter().map(|(oid, _)| *oid));
    }
}

/// How the transactions of one period have ended.
#[derive(Clone, Copy, Default, Serialize, Deserialize)]
pub(super) struct PeriodOutcomeCounts {
    period_number: u64,
    pub commits: u64,
    pub conflicts: u64,
}

/// The outcomes of the present period and the one before it. They are counted even if no administrator asks.
#[derive(Default, Serialize, Deserialize)]
pub(super) struct RecentOutcomeCounts([PeriodOutcomeCounts; 2]);

impl RecentOutcomeCounts {
    pub(super) fn current_period_mut(&mut self, now: Now) -> &mut PeriodOutcomeCounts {
        let period_number = now.mono_us / OUTCOMES_PERIOD_US;
        let period = &mut self.0[(period_number % 2) as usize];
        if period.period_number != period_number {
            *period = PeriodOutcomeCounts { period_number, ..PeriodOutcomeCounts::default() };
        }
        period
    }
}

impl Sessions {
    /// The numbers of commits and of conflicts in the last one to two periods.
    pub fn recent_outcomes(&self, now: Now) -> (u64, u64) {
        let present = now.mono_us / OUTCOMES_PERIOD_US;
        let recent = self.outcomes.0.iter().filter(|period| period.period_number + 1 >= present);
        recent.fold((0, 0), |sum, period| (sum.0 + period.commits, sum.1 + period.conflicts))
    }

    pub fn start_counting_activity(&mut self) {
        self.activity_counters.get_or_insert_default();
    }

    /// On a proxy: what was counted since the last call. Ends the count if it is not wanted any more.
    pub fn take_activity_report(&mut self, is_wanted: bool) -> Option<Counted> {
        self.activity_counters.take_if(|_| !is_wanted);
        self.add_idle_clients_and_names();
        let ActivityCounters {
            counts_by_client,
            conflicts,
            loads_by_oid: loads,
            writes_by_oid,
            memory_waits,
        } = self.activity_counters.as_deref_mut()?;
        let short = |count: u64| u32::try_from(count).unwrap_or(u32::MAX);
        let tallies = [writes_by_oid, conflicts, loads].map(take);
        let each_max = COUNTED_OIDS_MAX / tallies.len();
        let hot: BTreeSet<_> = tallies.iter().flat_map(|all| all.most_frequent(each_max)).collect();
        let objects = hot.into_iter().map(|oid| {
            let [commits, conflicts, loads] =
                tallies.each_ref().map(|tally| short(tally.count_of(oid)));
            HotObject { oid: oid.0, commits, conflicts, loads }
        });
        let take_counts = |(conn, client): (&ConnId, &mut ClientCounts)| CountedClient {
            connection: conn.0,
            from: client.from.clone().unwrap_or_default(),
            commits: short(take(&mut client.commits)),
            conflicts: short(take(&mut client.conflicts)),
            loads: short(take(&mut client.loads)),
            written_bytes: take(&mut client.written_bytes),
        };
        let mut clients = Vec::from_iter(counts_by_client.iter_mut().map(take_counts));
        counts_by_client.retain(|conn, _| self.sessions.contains_key(conn));
        let sum =
            |of: fn(&CountedClient) -> u32| short(clients.iter().map(of).map(u64::from).sum());
        let sums = Counted {
            commits: sum(|client| client.commits),
            conflicts: sum(|client| client.conflicts),
            loads: sum(|client| client.loads),
            written_bytes: clients.iter().map(|client| client.written_bytes).sum(),
            objects: objects.collect(),
            memory_waits: memory_waits.take_memory_waits(),
            clients: Vec::new(),
        };
        clients.sort_by_key(|it| {
            Reverse([it.commits, it.conflicts, it.loads].map(u64::from).iter().sum::<u64>())
        });
        clients.truncate(REPORTED_CLIENTS_MAX);
        Some(Counted { clients, ..sums })
    }

    fn add_idle_clients_and_names(&mut self) {
        let Some(mut activity) = self.activity_counters.take() else { return };
        self.sessions.keys().for_each(|conn| _ = activity.client_counts_mut(*conn));
        for (conn, client) in &mut activity.counts_by_client {
            client.from = self.client_origin(*conn).or(client.from.take());
        }
        self.activity_counters = Some(activity);
    }

    pub(super) fn count_memory_waits(&mut self, now: Now) {
        let waits = self.activity_counters.is_some().then(|| self.memory_waits());
        if let Some((activity, waits)) = self.activity_counters.as_mut().zip(waits) {
            activity.memory_waits.observe(waits, now);
        }
    }

    /// On a node: adds the objects and the waits that a proxy has counted.
    pub fn add_proxy_counts(&mut self, Counted { objects, memory_waits, .. }: &Counted) {
        let Some(activity) = &mut self.activity_counters else { return };
        activity.memory_waits.add_memory_waits(memory_waits);
        let by = |count: fn(&HotObject) -> u32| {
            objects.iter().map(move |object| (Oid(object.oid), count(object)))
        };
        activity.writes_by_oid.add_counts(by(|object| object.commits));
        activity.conflicts.add_counts(by(|object| object.conflicts));
        activity.loads_by_oid.add_counts(by(|object| object.loads));
    }

    /// Stops counting and returns the result, which also lists idle clients.
    pub fn stop_counting_activity(&mut self) -> ActivityCounters {
        self.add_idle_clients_and_names();
        *self.activity_counters.take().unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use super::super::testing::*;
    use super::*;

    #[test]
    fn a_scan_neither_fills_the_memory_nor_hides_a_hot_object() {
        let mut tally = FrequentOids::default();
        (100..50_100).for_each(|oid| tally.add([Oid(if oid % 100 == 0 { 7 } else { oid })]));
        assert!(tally.0.len() <= TALLIED_OBJECTS_MAX);
        assert_eq!(tally.most_frequent(1), [Oid(7)]);
        assert!((488..=500).contains(&tally.count_of(Oid(7))));
    }

    #[test]
    fn each_kind_of_conflict_is_blamed_on_its_object() {
        let mut node = Node::with_two();
        node.sessions.start_counting_activity();
        node.send(A, &load(1));
        node.others_change(&[1, 5]);
        node.send(A, b"C\0\0\0\0");
        node.send(B, &load(5));
        node.send(A, &[b"C", &commit_data(&[(2, record(2, b"x"))])[..]].concat());
        let _answers = (node.sent(A), node.sent(B));
        let (id, _) = node.commit_id();
        node.others_change(&[2, 6]);
        node.conflict(id, &[]);
        node.send(A, b"S");
        node.sync_all();
        let counted = node.sessions.stop_counting_activity();
        assert_eq!([1, 5, 2, 6].map(|oid| counted.conflicts.count_of(Oid(oid))), [1, 1, 1, 0]);
        assert_eq!([A, B].map(|conn| counted.counts_by_client[&conn].conflicts), [2, 1]);
        let at = |mono_us| node.sessions.recent_outcomes(Now { mono_us, wall_us: 0 });
        assert_eq!([0, u64::MAX].map(at), [(0, 3), (0, 0)]);
    }
}
