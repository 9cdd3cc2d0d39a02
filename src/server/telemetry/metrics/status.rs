//! The metrics that come from the status: about this node, and what it knows of the cluster.

use packmaster_core::admin::model::{
    Disbelieved, FilesStatus, NodeStatus, PackNode, RebaseStatus, RotStatus, Status, Verdict,
};

use super::Exposition;

pub fn put(status: &Status, out: &mut Exposition) {
    cluster(status, out);
    if let Some(own) = status.own() {
        node(status, own, out);
    }
    out.family("packmaster_peer_seen_seconds", "Seconds since a member was last heard from.");
    for node in &status.nodes {
        if let Some(ms) = node.seen_ms_ago {
            out.sample(&[("node", &node.name)], ms as f64 / 1000.0);
        }
    }
    out.family(
        "packmaster_disbelieved_total",
        "Implausible messages in a member's name that this node ignored.",
    );
    for node in &status.nodes {
        let is_own = |it: &&Disbelieved| it.kind == "number" && it.seen_by == status.answered_by;
        let own = node.disbelieved.iter().filter(is_own);
        let times: u64 = own.map(|it| it.times).sum();
        out.sample(&[("node", &node.name)], times as f64);
    }
    if let Some(pack) = &status.pack {
        packing(&pack.nodes, out);
    }
    out.family("packmaster_peer_disk_full", "1: a member has stopped because its disk is full.");
    for node in &status.nodes {
        out.sample(&[("node", &node.name)], u8::from(node.stopped.is_some()));
    }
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
        ("packmaster_pack_expected_bytes", "Estimated bytes of the whole phase.", |node| {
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
                out.sample(&[("node", &node.name), ("phase", phase)], value);
            }
        }
    }
}

fn cluster(status: &Status, out: &mut Exposition) {
    let verdict = match status.verdict {
        Verdict::Healthy => 0u8,
        Verdict::Degraded => 1,
        Verdict::Unavailable => 2,
    };
    let generation = status.generation.as_ref().map_or(0, |generation| generation.number);
    out.single("verdict", "0 healthy, 1 degraded, 2 unavailable, as this node sees it.", verdict);
    out.single("epoch", "The newest epoch.", status.epoch);
    out.single("generation", "The current generation of the cluster.", generation);
    out.single(
        "survives_failures",
        "How many more nodes may fail without stopping commits.",
        status.survives_failures,
    );
    out.single("paused", "1: no automatic elections.", u8::from(status.paused));
    out.single("packing", "1: a pack is in progress.", u8::from(status.pack.is_some()));
    let risk = status.if_master_died.transactions_at_risk;
    out.single(
        "transactions_at_risk",
        "Acknowledged transactions that would be lost if the master failed.",
        risk,
    );
    let now = &status.durability_now;
    out.family("packmaster_durability", "The cluster setting as a label; the value is always 1.");
    out.sample(&[("setting", &status.durability)], 1.0);
    let name = "only_on_master_transactions";
    out.single(
        name,
        "Acknowledged transactions that no majority is known to have.",
        now.only_on_master,
    );
    let seconds = now.only_on_master_ms as f64 / 1000.0;
    out.single(
        "only_on_master_seconds",
        "How long this has been true of the oldest of them.",
        seconds,
    );
    let seconds = now.waits_ms as f64 / 1000.0;
    out.single("commits_wait_seconds", "How long commits have waited for every voter.", seconds);
    let lost = now.lost_transactions;
    out.single(
        "lost_transactions_total",
        "Upper bound for all acknowledged transactions lost so far.",
        lost,
    );
    let held = status.held_back.as_ref();
    out.single(
        "held_back_bytes",
        "Older generations that are kept only for members that are behind.",
        held.map_or(0, |held| held.bytes),
    );
    out.single("decisions_total", "Number of decisions made so far.", status.decisions);
}

fn node(status: &Status, own: &NodeStatus, out: &mut Exposition) {
    let is_master = status.master.as_ref() == Some(&own.name);
    out.family("packmaster_node_info", "Which node this is; the value is always 1.");
    out.sample(&[("cluster", &status.cluster), ("node", &own.name)], 1.0);
    out.single("is_master", "1: this node is the open master.", u8::from(is_master));
    out.single("is_raft_leader", "1: this node leads Raft.", u8::from(own.raft == "leader"));
    out.single("in_step", "1: this node is the open master or follows it.", u8::from(own.in_step));
    out.single(
        "quarantined",
        "1: the acknowledgements of this node do not count.",
        u8::from(own.quarantined.is_some()),
    );
    out.single(
        "failing",
        "1: this node reports a failure, such as a full disk.",
        u8::from(own.failing.is_some()),
    );
    out.single("eligible", "1: this node could become master.", u8::from(own.eligible));
    out.single("durable_seq", "Newest transaction on this node's disk.", own.durable_seq);
    out.single("committed_seq", "Newest transaction known to be committed.", own.committed_seq);
    out.single(
        "lag_transactions",
        "Transactions behind the newest known commit.",
        own.lag.transactions,
    );
    out.single("lag_bytes", "Bytes behind the newest known commit.", own.lag.bytes);
    out.single("lag_seconds", "Seconds behind the newest known commit.", own.lag.seconds);
    out.single("clients", "Connected Durus clients.", own.clients);
    out.single("file_bytes", "Size of the database file.", own.disk.file_bytes);
    out.single(
        "garbage_bytes",
        "Estimated bytes of the file that a pack would remove.",
        own.disk.garbage_bytes,
    );
    out.single("pack_needs_bytes", "Free disk space that a pack needs.", own.disk.pack_needs_bytes);
    out.single("disk_free_bytes", "Free space on the disk of the file.", own.disk.free_bytes);
    let verified = own.verified.as_ref().map_or(0, |verified| verified.seq);
    out.single("verified_seq", "The file was verified up to this transaction.", verified);
    out.single(
        "rebase_fetched_bytes_total",
        "File data that rebases have fetched from other nodes.",
        own.fetched_bytes,
    );
    if let Some(certificate) = &own.certificate {
        out.single(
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
        out.single(name, help, value);
    }
    let bad: u64 = rot.unrepaired.iter().map(|bad| bad.blocks).sum();
    out.single("rot_blocks_unrepaired", "Damaged blocks that are not repaired yet.", bad);
}

fn files(files: &FilesStatus, out: &mut Exposition) {
    let help =
        "Files restored after they were removed, renamed or replaced while this process ran.";
    out.single("files_restored_total", help, files.restored);
    let nameless = u64::from(files.nameless.is_some());
    out.single(
        "data_file_nameless",
        "1: the data file was removed and cannot be restored.",
        nameless,
    );
}

fn rebases(rebases: &RebaseStatus, out: &mut Exposition) {
    let methods = [("local", rebases.local), ("tail", rebases.tail), ("base", rebases.base)];
    out.family("packmaster_rebases_total", "Completed rebases since the start, by method.");
    for (method, tally) in methods {
        out.sample(&[("method", method)], tally.finished as f64);
    }
    out.family(
        "packmaster_rebase_wire_bytes_total",
        "File data fetched from other nodes since the start, by method.",
    );
    for (method, tally) in methods {
        out.sample(&[("method", method)], tally.wire_bytes as f64);
    }
    let reused = rebases.reused_bytes;
    out.single(
        "rebase_reused_bytes_total",
        "Bytes of bases that were reused from an interrupted fetch.",
        reused,
    );
    let refused = rebases.refused_bytes;
    out.single(
        "rebase_refused_bytes_total",
        "Bytes of bases from other nodes that did not match their hashes.",
        refused,
    );
    out.single(
        "rebase_given_bytes_total",
        "Bytes of bases that were sent to other nodes.",
        rebases.given_bytes,
    );
    let now = rebases.now.as_ref();
    out.single("rebasing", "1: a rebase is in progress.", u8::from(now.is_some()));
    let Some(now) = now else { return };
    out.single("rebase_progress_bytes", "Bytes done in the present step of the rebase.", now.bytes);
    if let Some(total) = now.total_bytes {
        out.single(
            "rebase_progress_expected_bytes",
            "All bytes of the present step of the rebase.",
            total,
        );
    }
    if let Some(rate) = now.bytes_per_second {
        out.single("rebase_bytes_per_second", "Present rate of the rebase.", rate);
    }
    if let Some(left) = now.seconds_left {
        out.single("rebase_left_seconds", "Remaining time of the present step at this rate.", left);
    }
}
