//! `ctl top`: every node counts for some seconds what its clients do, and ctl adds that up.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::thread;
use std::time::Duration;

use packmaster_core::admin::listings::top::{
    ActivityCounts, AwaitedClient, COUNT_MS_MAX, NodeActivityReport, ROWS_MAX, TopObject,
    WaitingClient,
};
use packmaster_core::admin::model::NodeStatus;
use packmaster_core::admin::model::words::NodeRole;
use packmaster_core::admin::render::shell::printable;
use packmaster_core::admin::render::{bytes, milliseconds, plain_table};
use packmaster_core::admin::status::proxies::clients;
use packmaster_core::durus::waits::WaitCause;
use packmaster_proto::admin::Top;
use packmaster_proto::admin::admin_request::Verb;
use packmaster_server::errln;

use super::record::client_for_member;
use crate::client::{Client, Failure, refused};
use crate::ctl::CtlOutput;

#[derive(Debug, clap::Args)]
#[command(after_help = "\
A conflict is blamed on every object that was in the client's cache and had changed.
`packmaster shelf show FILE OID` prints an object. The nodes count only for this command.
If another count runs, also of an interrupted command, this command shows that one, whatever its length.
Example: packmaster ctl top --for 10s")]
pub struct Args {
    /// How long to count, at most 30s
    #[arg(long = "for", value_name = "TIME", default_value = "2s", value_parser = count_ms)]
    for_ms: u32,
    /// Rows in each table
    #[arg(long, value_name = "N", default_value_t = 5,
        value_parser = clap::value_parser!(u8).range(1..=ROWS_MAX as i64))]
    rows: u8,
}

fn count_ms(text: &str) -> anyhow::Result<u32> {
    let ms = u32::try_from(packmaster_core::parse::duration(text)?.as_millis()).ok();
    ms.filter(|ms| (1..=COUNT_MS_MAX).contains(ms))
        .ok_or_else(|| anyhow::anyhow!("give a time from 1ms to 30s"))
}

pub(in crate::ctl) fn run(client: &Client, args: &Args) -> Result<CtlOutput, Failure> {
    let status = client.status()?;
    let ask = |node: &NodeStatus| -> Result<NodeActivityReport, Failure> {
        if !node.answering {
            return Err(refused(&node.state));
        }
        // The request may join somebody else's longer count. Only `change` waits that long.
        let patience = client.timeout() + Duration::from_millis(COUNT_MS_MAX.into());
        let client = client_for_member(client, &status, node).with_timeout(patience);
        serde_json::from_slice(&client.change(Verb::Top(Top { for_ms: args.for_ms }))?.json)
            .map_err(refused)
    };
    let mut tops = Vec::new();
    let mut awaited = Vec::new();
    let mut waiting = Vec::new();
    let mut missing = Vec::new();
    thread::scope(|scope| {
        let serving = status.nodes.iter().filter(|node| !node.is(NodeRole::Witness));
        let threads: Vec<_> = serving.map(|node| (node, scope.spawn(|| ask(node)))).collect();
        for (node, thread) in threads {
            match thread.join().expect("a request does not panic") {
                Ok(mut top) => {
                    awaited.append(&mut top.awaited_clients);
                    waiting.append(&mut top.waiting_clients);
                    waiting.append(&mut top.clients_waiting_for_disk);
                    tops.push(top);
                }
                Err(why) => {
                    let why = printable(why.to_string().lines().next().unwrap_or_default());
                    errln!("{} is not counted: {why}", node.name);
                    missing.push(&node.name);
                }
            }
        }
    });
    if tops.is_empty() {
        let why = "no node has reported counts: see `packmaster status`";
        return Err(Failure::Unreachable(why.into()));
    }
    let objects = sum_object_counts(&tops);
    // After an election, two nodes have counted as master.
    awaited.sort_by_key(|client| Reverse(client.total_wait_us));
    waiting.sort_by_key(|client| Reverse(client.total_wait_us));
    let json = serde_json::json!({"version": 1, "cluster": status.cluster, "nodes": tops, "objects": objects,
        "awaited_clients": awaited, "waiting_clients": waiting, "missing": missing});
    let rows = args.rows.into();
    let text = render_report(&tops, &objects, rows)
        + &render_waiting_clients(&waiting, rows)
        + &render_awaited_clients(&awaited, rows);
    Ok(CtlOutput { text, json, exit_code: 0 })
}

/// The objects' counts summed over all nodes, with the most conflicts first.
fn sum_object_counts(tops: &[NodeActivityReport]) -> Vec<TopObject> {
    let mut all = BTreeMap::new();
    for object in tops.iter().flat_map(|top| &top.objects) {
        let sum =
            all.entry(object.oid).or_insert(TopObject { oid: object.oid, ..TopObject::default() });
        sum.counts += object.counts;
        sum.class = sum.class.take().or_else(|| object.class.clone());
    }
    let mut all: Vec<TopObject> = all.into_values().collect();
    all.sort_by_key(|object| Reverse((object.counts.conflicts, object.counts.sum())));
    all
}

fn render_report(tops: &[NodeActivityReport], objects: &[TopObject], rows: usize) -> String {
    let mut total = ActivityCounts::default();
    tops.iter().for_each(|top| total += top.total);
    let ActivityCounts { commits, conflicts, loads } = total;
    let seconds = tops.iter().map(|top| top.seconds).fold(0.0, f64::max);
    let connected: u64 = tops.iter().map(|top| top.connected).sum();
    let connected = clients(connected);
    let mut out = format!(
        "in the last {seconds:.1} s: {connected}, {commits} commits, {conflicts} conflicts, {loads} loads"
    );
    out += &render_busiest_clients(tops, rows);
    let by = |count: fn(&ActivityCounts) -> u64| {
        let mut hot: Vec<&TopObject> =
            objects.iter().filter(|object| count(&object.counts) > 0).collect();
        hot.sort_by_key(|object| Reverse(count(&object.counts)));
        hot.into_iter().take(rows).map(|object| {
            let class = object.class.clone().unwrap_or("?".into());
            (format!("oid {}", object.oid), object.counts, class)
        })
    };
    out + &render_objects("by conflicts", by(|counts| counts.conflicts))
        + &render_objects("by loads", by(|counts| counts.loads))
}

/// A name comes last, and stays in one line, so that it can be searched for and copied.
fn render_busiest_clients(tops: &[NodeActivityReport], rows: usize) -> String {
    // A proxy that changes its node is counted by both.
    let mut sums: BTreeMap<_, (ActivityCounts, u64)> = BTreeMap::new();
    for (top, client) in tops.iter().flat_map(|top| top.clients.iter().map(move |it| (top, it))) {
        let from = client.from.as_deref().unwrap_or("other clients");
        let name = match client.proxy.as_deref() {
            Some(proxy) => {
                format!("{from} at proxy {}", proxy.split_once(" (").map_or(proxy, |it| it.0))
            }
            None => format!("{from} on {}", top.node),
        };
        let (counts, written_bytes) = sums.entry((name, client.connection)).or_default();
        *counts += client.counts;
        *written_bytes = written_bytes.saturating_add(client.written_bytes);
    }
    let mut clients = Vec::from_iter(sums);
    clients.sort_by_key(|(_, (counts, _))| Reverse(counts.sum()));
    let lines = clients.into_iter().take(rows).map(|((name, _), (counts, written_bytes))| {
        let (ActivityCounts { commits, conflicts, loads }, written) =
            (counts, bytes(written_bytes));
        format!("\n{commits:>8} {conflicts:>10} {loads:>8} {written:>10}  {}", printable(&name))
    });
    match String::from_iter(lines) {
        lines if lines.is_empty() => lines,
        lines => format!("\n\n commits  conflicts    loads    written  busiest clients{lines}"),
    }
}

/// The clients that have waited, and for what. Returns an empty text if there are none.
fn render_waiting_clients(waiting: &[WaitingClient], rows: usize) -> String {
    let mut table = plain_table();
    table.set_width(80).set_header(["waiting clients", "in all", "waited for"]);
    for WaitingClient { client, waits_for, awaited_client, total_wait_us } in
        waiting.iter().take(rows)
    {
        let other = printable(awaited_client.as_deref().unwrap_or_default());
        let cause = match waits_for {
            WaitCause::Turn => format!("the turn of {other}"),
            WaitCause::Memory => format!("memory, used by {other}"),
            WaitCause::LargeCommit => format!("the large commit of {other}"),
            WaitCause::DiskSpace => "disk space".to_owned(),
            WaitCause::Handover => "a handover to another master".to_owned(),
            WaitCause::MasterDisk => "the master's disk".to_owned(),
        };
        table.add_row([printable(client), milliseconds(*total_wait_us as f64 / 1000.0), cause]);
    }
    if table.is_empty() {
        return String::new();
    }
    let more = match waiting.len().saturating_sub(rows) {
        0 => String::new(),
        count => format!("\nand {count} more: --rows shows them"),
    };
    format!("\n\n{}{more}", table.trim_fmt())
}

/// The clients for whose turns others have waited. Returns an empty text if there are none.
fn render_awaited_clients(awaited: &[AwaitedClient], rows: usize) -> String {
    let mut table = plain_table();
    table.set_width(80).set_header(["others waited for the turns of", "in all", "at most"]);
    for AwaitedClient { client, total_wait_us, longest_wait_us } in awaited.iter().take(rows) {
        let [total, longest] =
            [total_wait_us, longest_wait_us].map(|us| milliseconds(*us as f64 / 1000.0));
        table.add_row([printable(client), total, longest]);
    }
    if table.is_empty() { String::new() } else { format!("\n\n{}", table.trim_fmt()) }
}

/// Renders one table. Returns an empty text if there are no rows.
fn render_objects(
    first: &str,
    rows: impl Iterator<Item = (String, ActivityCounts, String)>,
) -> String {
    let mut table = plain_table();
    table.set_width(80).set_header([first, "commits", "conflicts", "loads", "class"]);
    // A long class name is wrapped at its dots.
    table.column_iter_mut().skip(4).for_each(|column| _ = column.set_delimiter('.'));
    for (first, ActivityCounts { commits, conflicts, loads }, last) in rows {
        let [commits, conflicts, loads] =
            [commits, conflicts, loads].map(|count| count.to_string());
        table.add_row([printable(&first), commits, conflicts, loads, printable(&last)]);
    }
    if table.is_empty() { String::new() } else { format!("\n\n{}", table.trim_fmt()) }
}
