//! The status of the cluster as one node sees it: a pure function of what that node knows.

pub mod authority;
pub mod backups;
pub mod catch_up;
pub mod certificate;
pub(super) mod claims;
pub(crate) mod durability;
pub(super) mod exclusion;
mod hosts;
pub(super) mod lag;
pub mod maintenance;
pub mod proxies;
pub mod readiness;
pub(super) mod safety;
pub(super) mod summary;

use packmaster_proto::control::{
    Beat, DamageContent, FilesReport, QuarantineCause, RebaseMethod, RebaseProgress, Rebases, Rot,
    Scrubbing,
};

pub(crate) use self::exclusion::is_shut_out;
use self::lag::{compute_lag, reported_position, reported_tip};
use self::safety::check_eligible;
use self::summary::{Place, Summary};
use super::listings::generations;
use super::model::words::{NodeRole, anomaly_kind_name};
use super::model::{
    Addresses, CorruptionStatus, DamageExaminationStatus, DiskStatus, ElectionPhaseStatus,
    GenerationStatus, LastRebase, MissingFilesStatus, NEW_DISK_STATE, NodeAnomalyStatus,
    NodePackProgress, NodeStatus, PackStatus, PromoteStatus, RebaseMethodStatus, RebaseStatus,
    RunningRebaseStatus, ScrubStatus, Status, SupportedVersions, UnrepairedBlocks,
    VerifiedPosition,
};
use super::view::ClusterView;
use super::{advice, non_empty, problems, rfc3339, to_hex};
use crate::control::{ElectionPhase, GenerationRecord, Member, Pack, Role};
use crate::policy::catch_up::CatchUp;
use crate::policy::disk_space;
use crate::policy::eligible::undrained;
use crate::policy::pack_ready::confirms_readiness;
use crate::storage::task::disputed_base_name;
use crate::types::{Generation, NodeId};

/// Version of the JSON's layout.
const STATUS_JSON_VERSION: u32 = 1;

/// The status, computed from `view` alone.
pub fn status(view: &ClusterView) -> Status {
    let mut status = status_with_configured_members(view);
    if status.grounds.exclusion.is_some() && !status.knows_members() {
        status.nodes.retain(|node| exclusion::has_heard_of(view, NodeId(node.id)));
    }
    status
}

/// In this status, a node without a Raft log also lists the members that it knows only from its configuration.
pub(crate) fn status_with_configured_members(view: &ClusterView) -> Status {
    let state = &view.state;
    let link_names = |ends: [NodeId; 2]| ends.map(|id| view.name(id));
    let restore = state.restoring();
    let master_beat = view.serving_master().and_then(|master| view.fresh_beat(master));
    let mut status = Status {
        version: STATUS_JSON_VERSION,
        cluster: view.cluster.clone(),
        verdict: safety::health_verdict(view),
        summary: String::new(),
        survives_failures: safety::tolerable_failure_count(view),
        epoch: state.epoch().0,
        generation: state.generation().map(generation_status),
        master: view.serving_master().map(|id| view.name(id)),
        raft_leader: view.raft_leader.map(|id| view.name(id)),
        durability: view.durability.clone(),
        durability_now: durability::durability_status(view),
        paused: state.paused(),
        maintenance: maintenance::maintenance_status(view),
        pack: state.pack().map(|pack| pack_status(view, pack)),
        pack_again: state.pack_again().map(|pack| pack.asked_by.clone()),
        promote: promote_status(view),
        if_master_died: safety::predict_failover(view),
        proxies: proxies::proxies_status(view),
        held_back: generations::files_kept_for_lagging_members(view),
        nodes: state.members().map(|member| node_status(view, member)).collect(),
        next: Vec::new(),
        answered_by: view.name(view.own),
        readiness: readiness::readiness_inputs(view),
        phase: election_phase(view),
        cluster_id: state.cluster_ids().last().map(|id| to_hex(id)),
        broken_links: view.broken_links().into_iter().map(link_names).collect(),
        decisions: state.decision_count(),
        command_level: state.command_level(),
        authority: authority::authority_status(view),
        private: authority::private_member(view).is_some(),
        backups: backups::backup_status(view),
        restoring: restore.and_then(|restore| Some(restore.source.as_ref()?.what.clone())),
        problems: Vec::new(),
        explanation: String::new(),
        steps: Vec::new(),
        proxy_versions: proxies::proxy_versions(view),
        database_empty: master_beat.is_some_and(|beat| beat.blank),
        claims: Default::default(),
        grounds: Default::default(),
        catch_up: catch_up::catch_up_status(view),
        pack_waits: view.leaders_report().and_then(|report| non_empty(&report.pack_waits)),
    };
    (status.claims, status.grounds) = claims::assess(view, &status);
    let summary =
        Summary { view, status: &status, claims: status.claims, grounds: &status.grounds };
    (status.summary, status.explanation) =
        (summary.line(Place::Alone), summary.line(Place::BelowHeadline));
    let advice = advice::advice(view, &status);
    problems::add_problems_to_status(&mut status, view, &advice);
    status
}

fn promote_status(view: &ClusterView) -> Option<PromoteStatus> {
    let report = view.leaders_report()?.promote.as_ref()?;
    Some(PromoteStatus {
        id: report.id,
        node: view.name(NodeId(report.target)),
        asked_by: report.asked_by.clone(),
        lacks_bytes: report.lacks_bytes,
        called_off: non_empty(&report.called_off),
    })
}

fn election_phase(view: &ClusterView) -> ElectionPhaseStatus {
    match view.state.phase() {
        ElectionPhase::None => ElectionPhaseStatus::None,
        ElectionPhase::Fencing { .. } => ElectionPhaseStatus::Fencing,
        ElectionPhase::Elected { opened: false } => ElectionPhaseStatus::Elected,
        ElectionPhase::Elected { opened: true } => ElectionPhaseStatus::Open,
    }
}

fn generation_status(record: &GenerationRecord) -> GenerationStatus {
    GenerationStatus {
        number: record.number.0,
        base_hash: to_hex(&record.base_hash.0),
        cut_seq: record.cut_seq.0,
        since: rfc3339(record.since_wall_us),
    }
}

fn node_status(view: &ClusterView, member: &Member) -> NodeStatus {
    let id = member.id;
    let empty_beat = Beat::default();
    let beat = view.beat(id).unwrap_or(&empty_beat);
    let tip = reported_tip(beat);
    let answering = view.fresh_beat(id).is_some();
    let maintenance = view.state.maintenance();
    let fit = check_eligible(view, member).and_then(|()| undrained(id, &member.name, maintenance));
    let latency = beat.report().commit_latency.as_ref().zip(view.heard.get(&id));
    let quarantined =
        beat.quarantined.as_ref().map(|quarantine| match beat.report().sole_voter_copy {
            // The usual remedy does not apply: such a copy does not come back by itself.
            Some(_) => format!("{}. Keep its data directory", quarantine.in_short()),
            None => quarantine.why.clone(),
        });
    let quarantined = quarantined.or_else(|| forgotten_promise_text(view, id));
    NodeStatus {
        name: member.name.clone(),
        role: role_name(view, member),
        state: node_state_text(view, id),
        epoch: beat.promised,
        generation: reported_position(beat).generation,
        seq: tip.seq,
        offset: tip.offset,
        chain: to_hex(&tip.chain),
        tip_epoch: tip.epoch,
        durable_seq: tip.seq,
        committed_seq: beat.committed_seq,
        lag: if view.state.is_witness(id) {
            Default::default()
        } else {
            compute_lag(view, id, beat)
        },
        verified: verified_position(view, beat),
        scrub: beat.report().scrub.as_ref().map(scrub_status),
        eligible: fit.is_ok(),
        why_not: fit.err().map(|why| why.to_string()),
        raft: raft_role_name(view, id).to_owned(),
        clients: if answering { beat.report().clients } else { 0 },
        commit_latency_ms: latency.map(|(latency, _)| latency.mean_us as f64 / 1000.0),
        commit_latency_age_ms: latency
            .map(|(latency, heard)| latency.age_ms.saturating_add(heard.age_ms)),
        commit_times: latency.map_or_default(|(latency, _)| latency.into()),
        disk: disk_status(beat),
        seen_ms_ago: view.heard.get(&id).map(|heard| heard.age_ms),
        version: beat.report().version.clone(),
        formats: supported_versions(beat),
        addresses: Addresses {
            durus: member.durus.clone(),
            peer: view.unrecorded_own_peer.as_ref().unwrap_or(&member.peer).clone(),
            http: member.http.clone(),
        },
        answering,
        in_step: view.in_step(id),
        written_seq: beat.written_seq,
        priority: member.priority,
        quarantined,
        failing: non_empty(&beat.failing),
        stopped: view.why_stopped(id).map(str::to_owned),
        fetched_bytes: beat.report().fetched_bytes,
        repair_bytes: beat.report().repair_bytes,
        rebase: non_empty(&beat.report().rebase),
        rebases: beat.report().rebases.as_ref().map_or_default(rebase_status),
        odd_build: differing_base_message(view, member),
        disbelieved: anomalies_about_node(view, id),
        rot: beat.rot.as_deref().map_or_default(|found| corruption_status(view, found)),
        files: beat.report().files.as_ref().map_or_default(missing_files_status),
        id: id.0,
        disk_id: member.disk_uuid.map(|uuid| to_hex(&uuid)),
        raft_voter: view.state.raft_voters().contains(&id),
        has_no_votes: beat.rejoins,
        may_be_master: member.may_be_master && member.role == Role::Voter,
        tip_time: super::exact_rfc3339(beat.report().tip_wall_us),
        certificate: certificate::certificate(view, id),
        duplicate_address: view.duplicate_addresses.get(&id).cloned(),
        can_use_archive: problems::archive_directory::can_use_directory(view, beat.report()),
        data_dir: beat.report().process.as_ref().and_then(|process| non_empty(&process.data_dir)),
    }
}

/// Says that another node remembers a later promise than this member's disk has. The member itself takes no part, but
/// believes that claim only when a Raft leader has sent it the log.
fn forgotten_promise_text(view: &ClusterView, id: NodeId) -> Option<String> {
    let beat = view.fresh_beat(id).filter(|beat| !beat.takes_part && !beat.rejoins)?;
    let claims =
        view.fresh_beats().flat_map(|(_, other)| &other.views).filter(|claim| claim.node == id.0);
    let promised = claims.map(|claim| claim.promised).max()?;
    (view.raft_leader.is_none() && promised > beat.promised).then(|| {
        format!(
            "its disk is out of date: it has promised epoch {promised}, but remembers only {}",
            beat.promised
        )
    })
}

fn scrub_status(scrub: &Scrubbing) -> ScrubStatus {
    let percent = f64::from(scrub.permille) / 10.0;
    ScrubStatus { running: scrub.running, percent, found: non_empty(&scrub.found) }
}

fn disk_status(beat: &Beat) -> DiskStatus {
    let Beat { file_bytes, free_bytes, garbage_bytes, .. } = *beat;
    let pack_needs_bytes = disk_space::needed_for_pack_on_node(beat);
    DiskStatus { file_bytes, free_bytes, garbage_bytes, pack_needs_bytes }
}

fn supported_versions(beat: &Beat) -> Option<SupportedVersions> {
    let report = beat.report().process.as_ref()?.formats?;
    Some(SupportedVersions {
        protocol_oldest: report.protocol_oldest,
        protocol_newest: report.protocol_newest,
        directory: report.directory,
    })
}

fn missing_files_status(report: &FilesReport) -> MissingFilesStatus {
    MissingFilesStatus {
        restored: report.restored,
        nameless: non_empty(&report.nameless),
        failed: non_empty(&report.failed),
    }
}

fn verified_position(view: &ClusterView, beat: &Beat) -> Option<VerifiedPosition> {
    let at = rfc3339(beat.report().verified_wall_us)?;
    let ago_us = view.now_wall_us.saturating_sub(beat.report().verified_wall_us);
    let seconds_ago = (ago_us / 1000) as f64 / 1000.0;
    Some(VerifiedPosition { seq: beat.report().verified_seq, at: Some(at), seconds_ago })
}

fn corruption_status(view: &ClusterView, found: &Rot) -> CorruptionStatus {
    let unrepaired = found.bad.iter().map(|bad| UnrepairedBlocks {
        generation: bad.generation,
        offset: bad.offset,
        blocks: bad.blocks,
        why: bad.why.clone(),
        waits_for: bad.waits_for.iter().map(|id| view.name(NodeId(*id))).collect(),
        content: match bad.content() {
            DamageContent::NotExamined => DamageExaminationStatus::Unknown,
            DamageContent::Repairing => DamageExaminationStatus::Repairing,
            DamageContent::Examining => DamageExaminationStatus::Examining,
            DamageContent::Garbage => DamageExaminationStatus::Garbage,
            DamageContent::Needed => DamageExaminationStatus::Needed,
        },
    });
    CorruptionStatus {
        found_blocks: found.found_blocks,
        repaired_blocks: found.repaired_blocks,
        vouched_blocks: found.vouched_blocks,
        unrepaired: unrepaired.collect(),
    }
}

fn differing_base_message(view: &ClusterView, member: &Member) -> Option<String> {
    if let Some((_, odd)) = view.state.outvoted_builds().find(|(node, _)| *node == member.id) {
        return Some(format!(
            "for generation {} it built base {}, but two other nodes built a different one: check or replace its disk \
             and memory",
            odd.generation,
            to_hex(&odd.base_hash.0)
        ));
    }
    let discarded = view.beat(member.id)?.report().discarded_base?;
    let generation = Generation(discarded.generation);
    Some(if discarded.is_disputed {
        format!(
            "for generation {generation} it built a different file than the cluster uses, and keeps it as {}. If \
             there was only one voter, the cluster's file may be the wrong one: compare them as in \"A pack builds a \
             wrong file\" in guides/trouble.md",
            disputed_base_name(generation)
        )
    } else {
        format!(
            "for generation {generation} it built a wrong file, and discarded it, so no data has changed. Test its \
             memory and its disk even if its present file is intact, and then pack again"
        )
    })
}

fn anomalies_about_node(view: &ClusterView, id: NodeId) -> Vec<NodeAnomalyStatus> {
    let mut anomalies = Vec::new();
    for (by, heard) in &view.heard {
        let reports = heard.beat.report().disbeliefs.iter().filter(|oddity| oddity.node == id.0);
        anomalies.extend(reports.map(|oddity| NodeAnomalyStatus {
            seen_by: view.name(*by),
            kind: anomaly_kind_name(oddity.kind()).to_owned(),
            what: oddity.what.clone(),
            seconds_ago: oddity.age_ms.saturating_add(heard.age_ms) as f64 / 1000.0,
            times: oddity.times,
        }));
    }
    anomalies
}

fn rebase_status(report: &Rebases) -> RebaseStatus {
    let method = |method: RebaseMethod| {
        let tally = report.methods.iter().find(|tally| tally.method() == method);
        tally.map_or(RebaseMethodStatus::default(), |tally| RebaseMethodStatus {
            finished: tally.finished,
            wire_bytes: tally.wire_bytes,
        })
    };
    let last = LastRebase {
        method: rebase_method_name(report.last()).to_owned(),
        generation: report.last_generation,
        wire_bytes: report.last_bytes,
        seconds: report.last_ms as f64 / 1000.0,
    };
    RebaseStatus {
        local: method(RebaseMethod::Local),
        tail: method(RebaseMethod::Tail),
        base: method(RebaseMethod::Base),
        reused_bytes: report.reused_bytes,
        refused_bytes: report.refused_bytes,
        given_bytes: report.given_bytes,
        last: (report.last() != RebaseMethod::NoMethod).then_some(last),
        now: report.now.as_ref().map(running_rebase_status),
    }
}

fn running_rebase_status(now: &RebaseProgress) -> RunningRebaseStatus {
    let known = |number: u64| Some(number).filter(|number| *number > 0);
    let share = |total: u64| now.done_bytes.min(total) as f64 / total as f64;
    RunningRebaseStatus {
        method: rebase_method_name(now.method()).to_owned(),
        generation: now.generation,
        doing: now.doing.clone(),
        bytes: now.done_bytes,
        total_bytes: known(now.total_bytes),
        share: known(now.total_bytes).map(share),
        bytes_per_second: known(now.bytes_per_s),
        seconds_left: known(now.bytes_per_s).map(|_| now.left_ms as f64 / 1000.0),
    }
}

fn rebase_method_name(method: RebaseMethod) -> &'static str {
    match method {
        RebaseMethod::NoMethod => "none",
        RebaseMethod::Local => "local",
        RebaseMethod::Tail => "tail",
        RebaseMethod::Base => "base",
    }
}

fn role_name(view: &ClusterView, member: &Member) -> String {
    let elected = view.mastership().is_some_and(|elect| elect.master == member.id);
    let role = match member.role {
        _ if elected => NodeRole::Master,
        _ if view.state.is_leaving(member.id) => NodeRole::Leaving,
        Role::Learner if is_data_or_raft_voter(view, member.id) => NodeRole::BecomingLearner,
        Role::Voter if is_dropped_voter(view, member.id) => NodeRole::Dropped,
        Role::Voter if !view.state.voters().contains(&member.id) => NodeRole::Joining,
        Role::Voter => NodeRole::Slave,
        _ => return member.role.name().to_owned(),
    };
    role.name().to_owned()
}

/// Whether this voter was dropped: the others continue without it, with the help of a witness.
fn is_dropped_voter(view: &ClusterView, id: NodeId) -> bool {
    view.state.may_shrink()
        && view.state.raft_voters().contains(&id)
        && !view.state.voters().contains(&id)
}

fn is_data_or_raft_voter(view: &ClusterView, id: NodeId) -> bool {
    view.state.voters().contains(&id) || view.state.raft_voters().contains(&id)
}

/// A node's most important state, for people. Long reasons are shortened; other fields and the advice are complete.
fn node_state_text(view: &ClusterView, id: NodeId) -> String {
    if let Some(why) = view.why_stopped(id).filter(|_| id != view.own) {
        return format!("stopped: {why}");
    }
    if view.other_disks.contains_key(&id) || (id == view.own && view.awaits_admission()) {
        return NEW_DISK_STATE.to_owned();
    }
    if view.is_member_starting(id) {
        return "starting".to_owned();
    }
    if view.has_other_database_at(id) {
        return "another database, or a node with another CA, runs at its address".to_owned();
    }
    if view.refused.contains(&id) && id != view.own {
        return "down: its port refuses connections".to_owned();
    }
    let Some(beat) = view.fresh_beat(id) else {
        return match view.heard.get(&id) {
            Some(heard) => format!("no answer for {:.1} s", heard.age_ms as f64 / 1000.0),
            None => "has not reported yet".to_owned(),
        };
    };
    if let Some(quarantine) = &beat.quarantined {
        return match quarantine.cause() {
            QuarantineCause::Recovering if view.has_unrepairable_file(id) => {
                "damaged, and no other node can repair its file".to_owned()
            }
            QuarantineCause::Recovering => "recovering lost data".to_owned(),
            QuarantineCause::AwaitsEpoch => "recovering, counts from the next epoch on".to_owned(),
            _ => format!("quarantined: {}", quarantine.in_short()),
        };
    }
    if let Some(why) = forgotten_promise_text(view, id) {
        return format!("quarantined: {why}");
    }
    if !beat.failing.is_empty() {
        return format!("failing: {}", beat.failing);
    }
    if beat.leaving {
        return "stopping".to_owned();
    }
    if let Some(bad) = beat.rot.as_ref().and_then(|found| found.bad.first()) {
        return format!("damaged: {} block{}", bad.blocks, if bad.blocks == 1 { "" } else { "s" });
    }
    if let Some(master) = view.stalled_from_master(id) {
        return format!("data does not flow between it and {}", view.name(master));
    }
    // A slave's own word for this changes with each commit in flight. Its row must agree with the summary.
    if view.in_step(id) && ["in step", "catching up"].contains(&beat.report().state.as_str()) {
        let words = match view.catch_up(id) {
            CatchUp::CatchingUp(_) => "catching up",
            CatchUp::FallingBehind(_) => "falling behind",
            CatchUp::Current { .. } | CatchUp::NotFollowing => "in step",
        };
        return words.to_owned();
    }
    if !beat.report().state.is_empty() {
        return beat.report().state.clone();
    }
    if !beat.takes_part {
        return "comparing its disk with what the others remember".to_owned();
    }
    let words = match (view.serving_master() == Some(id), view.in_step(id)) {
        (true, _) => "open",
        (false, true) => "in step",
        (false, false) => "not in step",
    };
    words.to_owned()
}

fn raft_role_name(view: &ClusterView, id: NodeId) -> &'static str {
    match view.fresh_beat(id) {
        None => "down",
        Some(_) if view.raft_leader == Some(id) => "leader",
        // This node's own heartbeat may be older than what it last heard from Raft.
        Some(beat) if beat.raft_leader == 0 && id != view.own => "candidate",
        Some(_) if id == view.own && view.raft_leader.is_none() => "candidate",
        Some(_) => "follower",
    }
}

fn pack_status(view: &ClusterView, pack: &Pack) -> PackStatus {
    // The master normally builds last, so the switch begins when the master is ready.
    let master = view.state.mastership().map(|elect| elect.master);
    let is_switching =
        view.state.pending_election().is_some_and(|fence| fence.switch_pack_id == pack.id);
    let ready = Vec::from_iter(pack.ready.iter().copied().filter(|id| is_ready(view, pack, *id)));
    let is_built = ready.len() >= view.majority() && master.is_some_and(|id| ready.contains(&id));
    let phase = match pack.mark_result {
        None => "mark",
        Some(_) if is_switching || is_built => "switch",
        Some(_) => "build",
    };
    let seal = pack.mark_result.as_ref();
    PackStatus {
        generation: pack.generation.0,
        phase: phase.to_owned(),
        since: rfc3339(pack.started_wall_us),
        asked_by: pack.asked_by.clone(),
        pack_seq: seal.map(|seal| seal.mark_start_seq.0),
        cut_seq: seal.map(|seal| seal.cut_seq.0),
        dead_objects: seal.map(|seal| seal.dead_count),
        base_hash: pack.base_hash.map(|hash| to_hex(&hash.0)),
        base_bytes: (pack.base_len != 0).then_some(pack.base_len),
        nodes: view
            .state
            .data_members()
            .map(|member| node_pack_progress(view, pack, member))
            .collect(),
    }
}

fn is_ready(view: &ClusterView, pack: &Pack, id: NodeId) -> bool {
    let confirms =
        |beat| pack.base_hash.is_some_and(|hash| confirms_readiness(beat, pack.id.0, &hash.0));
    pack.ready.contains(&id) && view.fresh_beat(id).is_some_and(confirms)
}

fn node_pack_progress(view: &ClusterView, pack: &Pack, member: &Member) -> NodePackProgress {
    let id = member.id;
    let beat = view.fresh_beat(id);
    let report = beat.and_then(|beat| beat.pack.as_ref()).filter(|report| report.pack == pack.id.0);
    let (phase, permille) = match report {
        _ if is_ready(view, pack, member.id) => ("ready", 1000),
        Some(progress) => (progress.phase.as_str(), progress.permille),
        None if beat.is_none() => ("unknown", 0),
        None => ("waiting", 0),
    };
    // A node that is ready only follows, and has no progress to show.
    let report = if phase == "ready" { None } else { report };
    let (done_bytes, total) =
        report.map_or((0, 0), |progress| (progress.done_bytes, progress.total_bytes));
    let bytes_per_s = report.map_or(0, |progress| progress.bytes_per_s);
    let net_bytes_per_s = bytes_per_s.saturating_sub(report.map_or(0, |it| it.added_bytes_per_s));
    let tenths_left =
        total.saturating_sub(done_bytes).saturating_mul(10).checked_div(net_bytes_per_s);
    let seconds_left = tenths_left.map(|tenths| tenths as f64 / 10.0);
    NodePackProgress {
        name: member.name.clone(),
        phase: phase.to_owned(),
        percent: f64::from(permille.min(1000)) / 10.0,
        done_bytes,
        total_bytes: (total != 0).then_some(total),
        bytes_per_s,
        seconds_left: if total == 0 { None } else { seconds_left },
    }
}

#[cfg(test)]
mod tests;
