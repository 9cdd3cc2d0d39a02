//! The status in the format of Prometheus: gauges for this node, and for what it knows about the cluster.

use std::fmt::Write;

use crate::admin::model::{
    Disbelieved, FilesStatus, NodeStatus, PackNode, RebaseStatus, RotStatus, Status, Verdict,
};
use crate::node::step_times::Times;

/// Prometheus text exposition format 0.0.4.
pub fn text(status: &Status) -> String {
    let mut out = Exposition::default();
    cluster(status, &mut out);
    if let Some(own) = status.own() {
        node(status, own, &mut out);
    }
    out.family("packmaster_peer_seen_seconds", "Seconds since a member was last heard from.");
    for node in &status.nodes {
        if let Some(ms) = node.seen_ms_ago {
            out.labelled("packmaster_peer_seen_seconds", "node", &node.name, ms as f64 / 1000.0);
        }
    }
    out.family(
        "packmaster_disbelieved",
        "Implausible messages in a member's name that this node ignored.",
    );
    for node in &status.nodes {
        let is_own = |it: &&Disbelieved| it.kind == "number" && it.seen_by == status.answered_by;
        let own = node.disbelieved.iter().filter(is_own);
        let times: u64 = own.map(|it| it.times).sum();
        out.labelled("packmaster_disbelieved", "node", &node.name, times as f64);
    }
    if let Some(pack) = &status.pack {
        packing(&pack.nodes, &mut out);
    }
    out.0
}

/// The pack in progress, with the phase of each node.
fn packing(nodes: &[PackNode], out: &mut Exposition) {
    type Value = fn(&PackNode) -> Option<f64>;
    let families: [(&str, &str, Value); 4] = [
        (
            "packmaster_pack_done_bytes",
            "Bytes read and written in this phase of the pack.",
            |node| Some(node.done_bytes as f64),
        ),
        ("packmaster_pack_total_bytes", "Estimated bytes of the whole phase.", |node| {
            node.total_bytes.map(|bytes| bytes as f64)
        }),
        ("packmaster_pack_bytes_per_second", "Rate in this phase of the pack.", |node| {
            Some(node.bytes_per_s as f64)
        }),
        (
            "packmaster_pack_left_seconds",
            "Remaining time of the phase at the present rate.",
            |node| node.seconds_left,
        ),
    ];
    for (name, help, value) in families {
        out.family(name, help);
        for node in nodes {
            if let Some(value) = value(node) {
                let phase = node.phase.split(':').next().unwrap_or_default();
                let labels = format!("node=\"{}\",phase=\"{}\"", escape(&node.name), escape(phase));
                let _ = writeln!(out.0, "{name}{{{labels}}} {value}");
            }
        }
    }
}

fn cluster(status: &Status, out: &mut Exposition) {
    let verdict = match status.verdict {
        Verdict::Healthy => 0,
        Verdict::Degraded => 1,
        Verdict::Unavailable => 2,
    };
    let generation = status.generation.as_ref().map_or(0, |generation| generation.number);
    out.gauge("verdict", "0 healthy, 1 degraded, 2 unavailable, as this node sees it.", verdict);
    out.gauge("epoch", "The newest epoch.", status.epoch);
    out.gauge("generation", "The current generation of the cluster.", generation);
    out.gauge(
        "survives_failures",
        "How many more nodes may fail without stopping commits.",
        status.survives_failures,
    );
    out.gauge("paused", "1: no automatic elections.", u8::from(status.paused));
    out.gauge("packing", "1: a pack is in progress.", u8::from(status.pack.is_some()));
    let risk = status.if_master_died.transactions_at_risk;
    out.gauge(
        "transactions_at_risk",
        "Acknowledged transactions that would be lost if the master failed.",
        risk,
    );
    let now = &status.durability_now;
    out.family("packmaster_durability", "The cluster setting as a label; the value is always 1.");
    out.labelled("packmaster_durability", "setting", &status.durability, 1.0);
    let name = "only_on_master_transactions";
    out.gauge(
        name,
        "Acknowledged transactions that no majority is known to have.",
        now.only_on_master,
    );
    let seconds = now.only_on_master_ms as f64 / 1000.0;
    out.gauge(
        "only_on_master_seconds",
        "How long this has been true of the oldest of them.",
        seconds,
    );
    let seconds = now.waits_ms as f64 / 1000.0;
    out.gauge("commits_wait_seconds", "How long commits have waited for every voter.", seconds);
    let lost = now.lost_transactions;
    out.gauge(
        "lost_transactions",
        "Upper bound for all acknowledged transactions lost so far.",
        lost,
    );
    let held = status.held_back.as_ref();
    out.gauge(
        "held_back_bytes",
        "Older generations that are kept only for members that are behind.",
        held.map_or(0, |held| held.bytes),
    );
    out.gauge("decisions", "Number of decisions made so far.", status.decisions);
}

fn node(status: &Status, own: &NodeStatus, out: &mut Exposition) {
    let is_master = status.master.as_ref() == Some(&own.name);
    out.family("packmaster_node_info", "Which node and version this is.");
    let labels = format!("node=\"{}\",version=\"{}\"", escape(&own.name), escape(&own.version));
    let _ = writeln!(out.0, "packmaster_node_info{{{labels}}} 1");
    out.gauge("is_master", "1: this node is the open master.", u8::from(is_master));
    out.gauge("is_raft_leader", "1: this node leads Raft.", u8::from(own.raft == "leader"));
    out.gauge("in_step", "1: this node is the open master or follows it.", u8::from(own.in_step));
    out.gauge(
        "quarantined",
        "1: the acknowledgements of this node do not count.",
        u8::from(own.quarantined.is_some()),
    );
    out.gauge(
        "failing",
        "1: this node reports a failure, such as a full disk.",
        u8::from(own.failing.is_some()),
    );
    out.gauge("eligible", "1: this node could become master.", u8::from(own.eligible));
    out.gauge("durable_seq", "Newest transaction on this node's disk.", own.durable_seq);
    out.gauge("committed_seq", "Newest transaction known to be committed.", own.committed_seq);
    out.gauge(
        "lag_transactions",
        "Transactions behind the newest known commit.",
        own.lag.transactions,
    );
    out.gauge("lag_bytes", "Bytes behind the newest known commit.", own.lag.bytes);
    out.gauge("lag_seconds", "Seconds behind the newest known commit.", own.lag.seconds);
    out.gauge("clients", "Connected Durus clients.", own.clients);
    out.gauge("file_bytes", "Size of the database file.", own.disk.file_bytes);
    out.gauge(
        "garbage_bytes",
        "Estimated bytes of the file that a pack would remove.",
        own.disk.garbage_bytes,
    );
    out.gauge("pack_needs_bytes", "Free disk space that a pack needs.", own.disk.pack_needs_bytes);
    out.gauge("disk_free_bytes", "Free space on the disk of the file.", own.disk.free_bytes);
    let verified = own.verified.as_ref().map_or(0, |verified| verified.seq);
    out.gauge("verified_seq", "The file was verified up to this transaction.", verified);
    out.gauge(
        "rebase_fetched_bytes",
        "File data that rebases have fetched from other nodes.",
        own.fetched_bytes,
    );
    if let Some(certificate) = &own.certificate {
        out.gauge(
            "certificate_expires_seconds",
            "When the certificate of this node expires, in seconds since 1970.",
            certificate.expires_seconds,
        );
    }
    rot(&own.rot, out);
    files(&own.files, out);
    rebases(&own.rebases, out);
}

fn rot(rot: &RotStatus, out: &mut Exposition) {
    let counters = [
        ("rot_blocks_found_total", "Damaged 4 KiB blocks that reads have found.", rot.found_blocks),
        ("rot_blocks_repaired_total", "Damaged blocks that were repaired.", rot.repaired_blocks),
        (
            "rot_tables_mended_total",
            "Blocks that were right, while their stored checksum was wrong.",
            rot.vouched_blocks,
        ),
    ];
    for (name, help, value) in counters {
        out.counter(name, help, value);
    }
    let bad: u64 = rot.unrepaired.iter().map(|bad| bad.blocks).sum();
    out.gauge("rot_blocks_unrepaired", "Damaged blocks that are not repaired yet.", bad);
}

fn files(files: &FilesStatus, out: &mut Exposition) {
    let help =
        "Files restored after they were removed, renamed or replaced while this process ran.";
    out.counter("files_restored_total", help, files.restored);
    let nameless = u64::from(files.nameless.is_some());
    out.gauge(
        "data_file_nameless",
        "1: the data file was removed and cannot be restored.",
        nameless,
    );
}

fn rebases(rebases: &RebaseStatus, out: &mut Exposition) {
    let methods = [("local", rebases.local), ("tail", rebases.tail), ("base", rebases.base)];
    out.family("packmaster_rebases", "Completed rebases since the start, by method.");
    for (method, tally) in methods {
        out.labelled("packmaster_rebases", "method", method, tally.finished as f64);
    }
    out.family(
        "packmaster_rebase_wire_bytes",
        "File data fetched from other nodes since the start, by method.",
    );
    for (method, tally) in methods {
        out.labelled("packmaster_rebase_wire_bytes", "method", method, tally.wire_bytes as f64);
    }
    let reused = rebases.reused_bytes;
    out.gauge(
        "rebase_reused_bytes",
        "Bytes of bases that were reused from an interrupted fetch.",
        reused,
    );
    let refused = rebases.refused_bytes;
    out.gauge(
        "rebase_refused_bytes",
        "Bytes of bases from other nodes that did not match their hashes.",
        refused,
    );
    out.gauge(
        "rebase_given_bytes",
        "Bytes of bases that were sent to other nodes.",
        rebases.given_bytes,
    );
    let now = rebases.now.as_ref();
    out.gauge("rebasing", "1: a rebase is in progress.", u8::from(now.is_some()));
    let Some(now) = now else { return };
    out.gauge("rebase_progress_bytes", "Bytes done in the present step of the rebase.", now.bytes);
    if let Some(total) = now.total_bytes {
        out.gauge(
            "rebase_progress_total_bytes",
            "All bytes of the present step of the rebase.",
            total,
        );
    }
    if let Some(rate) = now.bytes_per_second {
        out.gauge("rebase_bytes_per_second", "Present rate of the rebase.", rate);
    }
    if let Some(left) = now.seconds_left {
        out.gauge("rebase_seconds_left", "Remaining time of the present step at this rate.", left);
    }
}

/// The limits: key, value (a count, bytes or seconds), and how often each was exceeded since the process started.
pub fn limits(all: &[(&'static str, f64, u64)]) -> String {
    let mut out = Exposition::default();
    const LIMIT: &str = "packmaster_limit";
    const HITS: &str = "packmaster_limit_hits_total";
    out.family(LIMIT, "A key of [limits] in the configuration: a count, bytes, or seconds.");
    for (key, value, _) in all {
        out.labelled(LIMIT, "limit", key, *value);
    }
    let help = "How often the limit closed a connection since this process started.";
    let _ = writeln!(out.0, "# HELP {HITS} {help}\n# TYPE {HITS} counter");
    for (key, _, hits) in all {
        out.labelled(HITS, "limit", key, *hits as f64);
    }
    out.0
}

/// How many connections each port has denied since the process started.
pub fn denied(all: &[(&'static str, u64)]) -> String {
    let mut out = Exposition::default();
    const DENIED: &str = "packmaster_denied_connections_total";
    let help =
        "Connections that were refused for their address, their certificate or their greeting.";
    let _ = writeln!(out.0, "# HELP {DENIED} {help}\n# TYPE {DENIED} counter");
    for (port, count) in all {
        out.labelled(DENIED, "port", port, *count as f64);
    }
    out.0
}

/// How long the steps of the core took, by kind of input.
pub fn steps(all: &[(&'static str, Times)]) -> String {
    let mut out = Exposition::default();
    const LONGEST: &str = "packmaster_step_longest_seconds";
    const TOO_LONG: &str = "packmaster_steps_over_10ms_total";
    out.family(LONGEST, "Longest step of the core since this process started, by its input.");
    for (input, times) in all {
        out.labelled(LONGEST, "input", input, times.longest.as_secs_f64());
    }
    let help =
        "Steps of the core that took longer than 10 ms, during which a node does nothing else.";
    let _ = writeln!(out.0, "# HELP {TOO_LONG} {help}\n# TYPE {TOO_LONG} counter");
    for (input, times) in all {
        out.labelled(TOO_LONG, "input", input, times.too_long as f64);
    }
    out.0
}

#[derive(Default)]
struct Exposition(String);

impl Exposition {
    fn family(&mut self, name: &str, help: &str) {
        // Writing to a String cannot fail.
        let _ = writeln!(self.0, "# HELP {name} {help}\n# TYPE {name} gauge");
    }

    /// Counts since the process started.
    fn counter(&mut self, name: &str, help: &str, value: u64) {
        let name = format!("packmaster_{name}");
        let _ = writeln!(self.0, "# HELP {name} {help}\n# TYPE {name} counter\n{name} {value}");
    }

    fn gauge(&mut self, name: &str, help: &str, value: impl std::fmt::Display) {
        let name = format!("packmaster_{name}");
        self.family(&name, help);
        let _ = writeln!(self.0, "{name} {value}");
    }

    fn labelled(&mut self, name: &str, label: &str, of: &str, value: f64) {
        let _ = writeln!(self.0, "{name}{{{label}=\"{}\"}} {value}", escape(of));
    }
}

fn escape(label: &str) -> String {
    label.replace('\\', "\\\\").replace('"', "\\\"").replace('\n', "\\n")
}
