//! The metrics that come from the status: about this node, and what it knows of the cluster.

use packmaster_core::admin::model::words::NodeRole;
use packmaster_core::admin::model::{
    NodeAnomalyStatus, NodePackProgress, NodeStatus, RebaseStatus, Status, Verdict,
};
use packmaster_proto::control::OddityKind;

use packmaster_core::admin::status::backups::Backups;

use super::Exposition;
use crate::metrics;
use crate::telemetry::page::parse_rfc3339_us;

pub fn add_status_metrics(status @ Status { claims, .. }: &Status, out: &mut Exposition) {
    add_cluster_metrics(status, out);
    metrics! { out;
        "claim", "1 for each claim of the status, with its state: proved, disproved or unknown.",
            for (claim, state) in claims.by_name() => {"claim": claim, "state": state.as_str()} true;
    }
    add_backup_metrics(&status.backups, out);
    if let Some(own) = status.own_node() {
        add_own_node_metrics(status, own, out);
    }
    let learners = status.nodes.iter().filter(|node| node.is(NodeRole::Learner));
    // Several proxies may have certificates with the same name. The earliest expiry is reported.
    let mut certificates =
        Vec::from_iter(status.proxies.connected.iter().flat_map(|proxy| &proxy.certificate));
    certificates.sort();
    certificates.dedup_by_key(|certificate| &certificate.name);
    let proxies =
        certificates.iter().map(|certificate| (&certificate.name, certificate.expires_seconds));
    let disbelieved = |node: &NodeStatus| -> u64 {
        let is_own = |case: &&NodeAnomalyStatus| {
            case.is(OddityKind::Number) && case.seen_by == status.answered_by
        };
        node.disbelieved.iter().filter(is_own).map(|case| case.times).sum()
    };
    metrics! { out;
        "peer_seen_seconds", "Seconds since a member was last heard from.",
            for node in &status.nodes => {"node": &node.name} node.seen_ms_ago.map(|ms| ms as f64 / 1000.0);
        "peer_lag_seconds", "Age of the oldest commit that a member lacks.",
            for node in &status.nodes => {"node": &node.name} node.lag.seconds;
        "learner_in_step", "1: a learner answers, and follows the master.",
            for node in learners => {"node": &node.name} node.in_step;
        "peer_certificate_expires_seconds", "When the certificate of a proxy expires, in seconds since 1970.",
            for (name, expires) in proxies => {"proxy": name} expires;
        "disbelieved_total", "Implausible messages in a member's name that this node ignored.",
            for node in &status.nodes => {"node": &node.name} disbelieved(node);
        "peer_disk_full", "1: a member's disk is full.",
            for node in &status.nodes => {"node": &node.name} status.has_full_disk(&node.name);
    }
    if let Some(pack) = &status.pack {
        add_pack_metrics(&pack.nodes, out);
    }
}

fn add_backup_metrics(backups: &Backups, out: &mut Exposition) {
    let archive = backups.archive.as_ref();
    metrics! { out;
        "backup_age_seconds", "Age of the last `ctl backup` of the present state." => backups.last_backup_seconds_ago;
        "archive_interval_seconds", "The setting archive.every, if the cluster has an archive."
            => archive.map(|archive| archive.every_seconds);
        "archive_behind_seconds", "The archive has every commit that is older than this."
            => archive.and_then(|archive| archive.behind_seconds);
        "archive_oldest_seconds", "The oldest state in the archive, in seconds since 1970."
            => archive.and_then(|archive| Some(parse_rfc3339_us(archive.reaches_back_to.as_deref())? / 1_000_000));
        "archive_verified_age_seconds", "Time since all of the archive was last read back and found intact."
            => archive.and_then(|archive| archive.verified_seconds_ago);
        "archive_failing", "1: the last update, verification or pruning of the archive has failed." =>
            archive.map(|archive| archive.error.is_some());
        "archive_damaged", "1: objects of the archive are missing or damaged." =>
            archive.map(|archive| archive.fault.is_some());
        "archive_gap", "1: some points in time within the archive cannot be restored." =>
            archive.map(|archive| archive.gap.is_some());
    }
}

fn add_pack_metrics(nodes: &[NodePackProgress], out: &mut Exposition) {
    let phases = || nodes.iter().map(|node| (node, node.phase_name()));
    metrics! { out;
        "pack_done_bytes", "Bytes read and written in this phase of the pack.",
            for (node, phase) in phases() => {"node": &node.name, "phase": phase} node.done_bytes;
        "pack_expected_bytes", "Estimated bytes of the whole phase.",
            for (node, phase) in phases() => {"node": &node.name, "phase": phase} node.total_bytes;
        "pack_bytes_per_second", "Rate in this phase of the pack.",
            for (node, phase) in phases() => {"node": &node.name, "phase": phase} node.bytes_per_s;
        "pack_left_seconds", "Remaining time of the phase at the present rate.",
            for (node, phase) in phases() => {"node": &node.name, "phase": phase} node.seconds_left;
    }
}

fn add_cluster_metrics(status: &Status, out: &mut Exposition) {
    let verdict = match status.verdict {
        Verdict::Healthy => 0u8,
        Verdict::Degraded => 1,
        Verdict::Unavailable => 2,
    };
    let now = &status.durability_now;
    metrics! { out;
        "verdict", "0 healthy, 1 degraded, 2 unavailable, as this node sees it." => verdict;
        "epoch", "The newest epoch." => status.epoch;
        "generation", "The current generation of the cluster."
            => status.generation.as_ref().map_or(0, |newest| newest.number);
        "survives_failures", "How many more nodes may fail without stopping commits." => status.survives_failures;
        "paused", "1: no automatic elections." => status.paused;
        "packing", "1: a pack is in progress." => status.pack.is_some();
        "transactions_at_risk", "Acknowledged transactions that would be lost if the master failed."
            => status.if_master_died.transactions_at_risk;
        "only_on_master_transactions", "Acknowledged transactions that no majority is known to have."
            => now.only_on_master;
        "only_on_master_seconds", "Age of the oldest acknowledged commit that no majority is known to have."
            => now.only_on_master_ms as f64 / 1000.0;
        "commits_wait_seconds", "How long commits have waited for every voter." => now.waits_ms as f64 / 1000.0;
        "lost_transactions_total", "Upper bound for all acknowledged transactions lost so far."
            => now.lost_transactions;
        "held_back_bytes", "Most bytes that any node keeps only for lagging members or the archive."
            => status.held_back.as_ref().map_or(0, |held| held.bytes);
        "decisions_total", "Number of decisions made so far." => status.decisions;
        "problem", "1 for each problem that the status lists at present.", for problem in &status.problems => {
            "code": &problem.code,
            "severity": problem.severity.as_str(),
            "subject": problem.subject.as_deref().unwrap_or_default()
        } true;
    }
    out.family("packmaster_durability", "The cluster setting as a label; the value is always 1.");
    out.sample(&[("setting", &status.durability)], 1.0);
}

fn add_own_node_metrics(status: &Status, own: &NodeStatus, out: &mut Exposition) {
    out.family("packmaster_node_info", "Which node this is; the value is always 1.");
    let NodeStatus { name, version, lag, disk, rot, files, .. } = own;
    out.sample(&[("cluster", &status.cluster), ("node", name), ("version", version)], 1.0);
    metrics! { out;
        "is_master", "1: this node is the serving master." => status.master.as_ref() == Some(&own.name);
        "is_raft_leader", "1: this node leads Raft." => own.is_raft_leader();
        "in_step", "1: this node is the serving master or is in sync with it." => own.in_step;
        "quarantined", "1: the acknowledgements of this node do not count." => own.quarantined.is_some();
        "failing", "1: this node reports a failure, such as a full disk." => own.failing.is_some();
        "eligible", "1: this node could become master." => own.eligible;
        "durable_seq", "Newest transaction on this node's disk." => own.durable_seq;
        "committed_seq", "Newest transaction known to be committed." => own.committed_seq;
        "lag_transactions", "Transactions behind the newest known commit." => lag.transactions;
        "lag_bytes", "Bytes behind the newest known commit." => lag.bytes;
        "lag_seconds", "Age of the oldest commit that this node is known to lack." => lag.seconds;
        "clients", "Connected Durus clients, with those of the proxies that follow this node." => own.clients;
        "file_bytes", "Size of the database file." => disk.file_bytes;
        "garbage_bytes", "Estimated bytes of the file that a pack would remove." => disk.garbage_bytes;
        "pack_needs_bytes", "Free disk space that a pack needs." => disk.pack_needs_bytes;
        "disk_free_bytes", "Free space on the disk of the file." => disk.free_bytes;
        "verified_seq", "The file was verified up to this transaction."
            => own.verified.as_ref().map_or(0, |verified| verified.seq);
        "rebase_fetched_bytes_total", "File data that rebases have fetched from other nodes." => own.fetched_bytes;
        "repair_fetched_bytes_total", "File data that repairs have fetched from other nodes." => own.repair_bytes;
        "rot_blocks_found_total", "Damaged 4 KiB blocks that reads have found." => rot.found_blocks;
        "rot_blocks_repaired_total", "Damaged blocks that were repaired." => rot.repaired_blocks;
        "rot_tables_mended_total", "Intact blocks whose stored checksum was wrong and was repaired."
            => rot.vouched_blocks;
        "rot_blocks_unrepaired", "Damaged blocks that are not repaired yet."
            => rot.unrepaired.iter().map(|bad| bad.blocks).sum::<u64>();
        "files_restored_total", "Files restored after they were removed, renamed or replaced while this process ran."
            => files.restored;
        "data_file_nameless", "1: the data file was deleted and cannot be recreated." => files.nameless.is_some();
        "certificate_expires_seconds", "When the certificate of this node expires, in seconds since 1970."
            => own.certificate.as_ref().map(|certificate| certificate.expires_seconds);
    }
    add_rebase_metrics(&own.rebases, out);
}

fn add_rebase_metrics(rebases: &RebaseStatus, out: &mut Exposition) {
    let methods = [("local", rebases.local), ("tail", rebases.tail), ("base", rebases.base)];
    let now = rebases.now.as_ref();
    metrics! { out;
        "rebases_total", "Completed rebases since the start, by method.",
            for (method, tally) in methods => {"method": method} tally.finished;
        "rebase_wire_bytes_total", "File data fetched from other nodes since the start, by method.",
            for (method, tally) in methods => {"method": method} tally.wire_bytes;
        "rebase_reused_bytes_total", "Bytes of bases that were reused from an interrupted fetch."
            => rebases.reused_bytes;
        "rebase_refused_bytes_total", "Bytes of bases from other nodes that did not match their hashes."
            => rebases.refused_bytes;
        "rebase_given_bytes_total", "Bytes of bases that were sent to other nodes." => rebases.given_bytes;
        "rebasing", "1: a rebase is in progress." => now.is_some();
        "rebase_progress_bytes", "Bytes done in the present step of the rebase." => now.map(|now| now.bytes);
        "rebase_progress_expected_bytes", "All bytes of the present step of the rebase."
            => now.and_then(|now| now.total_bytes);
        "rebase_bytes_per_second", "Present rate of the rebase." => now.and_then(|now| now.bytes_per_second);
        "rebase_left_seconds", "Remaining time of the present step at this rate."
            => now.and_then(|now| now.seconds_left);
    }
}
