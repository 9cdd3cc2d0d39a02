//! Reports the activity of this node's clients to administrators, for `ctl top` (`durus::activity`).

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use packmaster_proto::admin::NameClient;
use packmaster_proto::control::{CommitLatency, TurnStall};
use packmaster_proto::proxy::{Counted, CountedClient, Ping};
use serde::{Deserialize, Serialize};

use crate::admin::listings::top::{
    ActivityCounts, AwaitedClient, COUNT_MS_MAX, NodeActivityReport, ROWS_MAX, TopClient,
    TopObject, WaitingClient, class_of,
};
use crate::admin::{data_reply, refusal};
use crate::delays::NODE_SILENT_MS;
use crate::durus::TurnWait;
use crate::durus::activity::{ActivityCounters, ClientCounts};
use crate::durus::waits::{Wait, WaitCause, WaitTally, decode_client_name};
use crate::milestones::{self, Milestone};
use crate::node::handlers::clients::DurusClientHandler;
use crate::node::state::Context;
use crate::types::{LinkId, Now};

/// Greatest number of requests that wait for one count.
const WAITING_REQUESTS_MAX: usize = 16;
/// Greatest number of record bytes that are read to find the classes of the listed objects.
const CLASS_LOOKUP_BYTES_MAX: usize = 4 << 20;
/// Greatest number of clients in each list of a count. Clients come and go, so `clients_max` does not limit them.
const CLIENTS_MAX: usize = 8192;
/// The status names a client for some time if one of its turns has kept others waiting for this long.
const STALL_US_MIN: u64 = 100_000;
const STALL_REPORTED_MS: u64 = 10_000;

/// A count of the clients' activity that is in progress (`ctl top`).
#[derive(Serialize, Deserialize)]
pub(super) struct ActivitySamplingRun {
    started_at: Now,
    duration_ms: u32,
    /// The shell's number and the id of each request.
    waiting_requests: Vec<(u64, u64)>,
    /// The clients of proxies, by their links and connections. Connection 0 has what a proxy has not listed.
    proxy_rows: BTreeMap<(LinkId, u64), TopClient>,
    /// The number of each proxy's clients, and when it has reported that. It may follow another node by now.
    client_counts_by_proxy: BTreeMap<LinkId, (u64, Now)>,
    /// By name: the sum of the waits for a client's turns, and the longest one, in microseconds.
    waits_by_client: BTreeMap<String, (u64, u64)>,
    masters_waits: WaitTally,
}

impl ActivitySamplingRun {
    fn add_proxy_clients(&mut self, link: LinkId, proxy: &str, counted: &Counted) {
        let Counted { commits, conflicts, loads, written_bytes, .. } = *counted;
        let from = format!("proxy {proxy}");
        let mut rest =
            CountedClient { connection: 0, from, commits, conflicts, loads, written_bytes };
        for client in counted.clients.iter().take(ROWS_MAX).filter(|client| client.connection > 0) {
            if self.proxy_rows.len() < CLIENTS_MAX
                || self.proxy_rows.contains_key(&(link, client.connection))
            {
                self.add_to_proxy_row(link, client).proxy = Some(proxy.to_owned());
                rest.commits = rest.commits.saturating_sub(client.commits);
                rest.conflicts = rest.conflicts.saturating_sub(client.conflicts);
                rest.loads = rest.loads.saturating_sub(client.loads);
                rest.written_bytes = rest.written_bytes.saturating_sub(client.written_bytes);
            }
        }
        if [rest.commits, rest.conflicts, rest.loads] != [0; 3] {
            self.add_to_proxy_row(link, &rest);
        }
    }

    fn add_to_proxy_row(&mut self, link: LinkId, client: &CountedClient) -> &mut TopClient {
        let row = self.proxy_rows.entry((link, client.connection)).or_default();
        row.connection = client.connection;
        if !client.from.is_empty() {
            row.from = Some(decode_client_name(&client.from).to_string());
        }
        let [commits, conflicts, loads] =
            [client.commits, client.conflicts, client.loads].map(u64::from);
        row.counts += ActivityCounts { commits, conflicts, loads };
        row.written_bytes = row.written_bytes.saturating_add(client.written_bytes);
        row
    }
}

impl DurusClientHandler {
    /// Begins a count, or joins the one in progress.
    pub fn on_top_request(&mut self, request: u64, id: u64, for_ms: u32, cx: &mut Context) {
        let counting = self.activity_sampling.get_or_insert_with(|| {
            self.sessions.start_counting_activity();
            ActivitySamplingRun {
                started_at: cx.now,
                duration_ms: for_ms.clamp(1, COUNT_MS_MAX),
                waiting_requests: Vec::new(),
                proxy_rows: BTreeMap::new(),
                client_counts_by_proxy: BTreeMap::new(),
                waits_by_client: BTreeMap::new(),
                masters_waits: WaitTally::default(),
            }
        });
        if counting.waiting_requests.len() < WAITING_REQUESTS_MAX {
            counting.waiting_requests.push((request, id))
        } else {
            let why = "too many `ctl top` commands are running; try again later";
            cx.answer_request(request, refusal(id, why))
        }
    }

    pub fn is_sampling_activity(&self) -> bool {
        self.activity_sampling.is_some()
    }

    /// `waits` gives the clients that this node keeps waiting as master. It is called only during a count.
    pub fn count_masters_waits(&mut self, waits: impl FnOnce() -> Vec<Wait>, now: Now) {
        if let Some(run) = &mut self.activity_sampling {
            run.masters_waits.observe(waits(), now);
        }
    }

    pub fn memory_waits(&self) -> Vec<Wait> {
        self.sessions.memory_waits()
    }

    /// Adds the activity in a proxy's ping: the clients of a proxy that follows this node count like the node's own.
    pub fn add_proxy_activity(&mut self, link: LinkId, name: &str, ping: &Ping, cx: &Context) {
        self.sessions.add_proxy_commit_times(ping, cx.now);
        if let Some(measured) = &ping.measured {
            milestones::record_milestone(Milestone::Proxied(Box::new(measured.clone())));
        }
        let Some(counting) = &mut self.activity_sampling else { return };
        let Some(counted) = &ping.counted else { return };
        counting.client_counts_by_proxy.insert(link, (ping.clients.min(u32::MAX.into()), cx.now));
        counting.add_proxy_clients(link, name, counted);
        self.sessions.add_proxy_counts(counted);
    }

    pub fn name_client(&mut self, client: &NameClient, cx: &Context) {
        let node = cx.control.member(cx.setup.id).map_or(&cx.setup.me.name, |me| &me.name);
        self.sessions.name_client(client, &format!("on {node}"));
    }

    /// On the master: counts a wait for the metrics, the status and `ctl top`.
    pub fn on_turn_awaited(&mut self, wait: TurnWait, cx: &Context) {
        milestones::record_turn_wait(wait.kind, wait.added_us);
        let client = name_for_people(&wait.client_name);
        if let Some(run) = &mut self.activity_sampling
            && (run.waits_by_client.len() < CLIENTS_MAX || run.waits_by_client.contains_key(client))
        {
            let (total_us, longest_us) = run.waits_by_client.entry(client.to_owned()).or_default();
            *total_us += wait.added_us;
            *longest_us = wait.longest_us.max(*longest_us);
        }
        let longest_us = self.longest_recent_wait(cx).map_or(STALL_US_MIN, |it| it.longest_us);
        if wait.longest_us >= longest_us {
            self.longest_turn_stall = Some((wait, cx.now));
        }
    }

    fn longest_recent_wait(&self, cx: &Context) -> Option<&TurnWait> {
        let (wait, at) = self.longest_turn_stall.as_ref()?;
        (cx.now.since_ms(*at) < STALL_REPORTED_MS).then_some(wait)
    }

    pub fn recent_turn_stall(&self, cx: &Context) -> Option<TurnStall> {
        let wait = self.longest_recent_wait(cx)?;
        Some(TurnStall {
            client: name_for_people(&wait.client_name).to_owned(),
            ms: wait.longest_us / 1000,
        })
    }

    pub(super) fn answer_top_when_sampled(&mut self, cx: &mut Context) {
        let is_over = |run: &mut ActivitySamplingRun| {
            cx.now.since_ms(run.started_at) >= run.duration_ms.into()
        };
        let Some(mut run) = self.activity_sampling.take_if(is_over) else { return };
        let mut activity = self.sessions.stop_counting_activity();
        let (clients_waiting_for_disk, waiting_clients) =
            longest_waits([&mut run.masters_waits, &mut activity.memory_waits])
                .into_iter()
                .partition(|row| row.waits_for == WaitCause::MasterDisk);
        let mut top = NodeActivityReport {
            node: cx.control.member_name(cx.setup.id),
            seconds: cx.now.since_ms(run.started_at) as f64 / 1000.0,
            connected: self.session_count() as u64,
            objects: busiest_objects(&activity, cx),
            waiting_clients,
            clients_waiting_for_disk,
            ..NodeActivityReport::default()
        };
        for (conn, client) in activity.counts_by_client {
            let ClientCounts { commits, conflicts, loads, written_bytes, from, .. } = client;
            let counts = ActivityCounts { commits, conflicts, loads };
            top.total += counts;
            top.clients.push(TopClient {
                connection: conn.0,
                from,
                proxy: None,
                counts,
                written_bytes,
            });
        }
        let following = run
            .client_counts_by_proxy
            .values()
            .filter(|(_, at)| cx.now.since_ms(*at) < NODE_SILENT_MS);
        top.connected += following.map(|(clients, _)| clients).sum::<u64>();
        for row in run.proxy_rows.into_values() {
            top.total += row.counts;
            top.clients.push(row);
        }
        top.clients.sort_by_key(|client| Reverse(client.counts.sum()));
        top.clients.truncate(ROWS_MAX);
        let awaited = |(client, (total_wait_us, longest_wait_us))| AwaitedClient {
            client,
            total_wait_us,
            longest_wait_us,
        };
        let mut awaited_clients = Vec::from_iter(run.waits_by_client.into_iter().map(awaited));
        awaited_clients.sort_by_key(|client| Reverse(client.total_wait_us));
        awaited_clients.truncate(ROWS_MAX);
        top.awaited_clients = awaited_clients;
        for (request, id) in run.waiting_requests {
            cx.answer_request(request, data_reply(id, &top));
        }
    }

    pub fn recent_outcome_counts(&self, cx: &Context) -> (u64, u64) {
        self.sessions.recent_outcomes(cx.now)
    }

    /// The recent mean latency of commits, for this node's report.
    pub fn commit_latency(&self, cx: &Context) -> Option<CommitLatency> {
        self.sessions.commit_latency(cx.now).filter(|_| cx.setup.timing.reports_times)
    }
}

/// A node also forgets the name of a client that has left.
fn name_for_people(name: &str) -> &str {
    if name.is_empty() { "a client that has left" } else { name }
}

fn longest_waits(tallies: [&mut WaitTally; 2]) -> Vec<WaitingClient> {
    let row = |(wait, total_wait_us): (Wait, u64)| WaitingClient {
        client: name_for_people(&wait.client).to_owned(),
        waits_for: wait.cause,
        awaited_client: wait.awaited_client.map(|name| name_for_people(&name).to_owned()),
        total_wait_us,
    };
    let mut rows = Vec::from_iter(tallies.into_iter().flat_map(WaitTally::take_sums).map(row));
    rows.sort_by_key(|row| Reverse(row.total_wait_us));
    rows.truncate(ROWS_MAX);
    rows
}

fn busiest_objects(activity: &ActivityCounters, cx: &Context) -> Vec<TopObject> {
    let ActivityCounters { conflicts, loads_by_oid, writes_by_oid, .. } = activity;
    let mut listed = BTreeSet::new();
    let mut rows = Vec::new();
    let mut read_bytes = 0;
    let tallies = [conflicts, loads_by_oid, writes_by_oid];
    for oid in tallies.into_iter().flat_map(|tally| tally.most_frequent(ROWS_MAX)) {
        if !listed.insert(oid) {
            continue;
        }
        let record = if read_bytes < CLASS_LOOKUP_BYTES_MAX {
            cx.file.shelf().load_cached(oid).ok().flatten()
        } else {
            None
        };
        read_bytes += record.as_ref().map_or(0, |record| record.len());
        let counts = ActivityCounts {
            commits: writes_by_oid.count_of(oid),
            conflicts: conflicts.count_of(oid),
            loads: loads_by_oid.count_of(oid),
        };
        let class = record.and_then(|record| class_of(&record));
        rows.push(TopObject { oid: oid.0, class, counts });
    }
    rows
}
