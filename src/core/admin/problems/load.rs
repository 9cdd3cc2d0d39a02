//! Packs that do not finish, and signs of overload.

use packmaster_proto::control::{Chase, Outrun, TurnStall};

use super::{Facts, Finding, lag};
use crate::admin::advice::{Advice, advise_on_endless_pack};
use crate::admin::model::NodeStatus;
use crate::admin::render::glance::recent_latency_ms;
use crate::admin::render::{format_ms_whole, milliseconds};
use crate::admin::status::catch_up::awaited_voter;
use crate::durus::COMMITS_IN_MEMORY;
use crate::durus::memory::describe_oversized;
use crate::failover::slow_master::is_recent_handover;
use crate::next_step::{ctl, printable};
use crate::policy::catch_up::{CatchUp, SlowPart};
use crate::policy::gain::Shortfall;
use crate::types::bytes_text;

/// The limit of the alert `PackmasterPackSlow`.
const SLOW_PACK_THRESHOLD_MS: u64 = 6 * 3_600_000;
/// The limit of the alert `PackmasterSlowCommits`.
const SLOW_COMMIT_THRESHOLD_MS: f64 = 250.0;

pub(super) fn find_interrupted_pack(facts: &Facts<'_>) -> Vec<Finding> {
    let text = "A pack cannot finish, because elections keep interrupting it.";
    let finding = |advice: Advice| Finding::new(text, advice.step()).omit_from_summary();
    Vec::from_iter(advise_on_endless_pack(facts.view).map(finding))
}

pub(super) fn find_slow_pack(facts: &Facts<'_>) -> Vec<Finding> {
    let Some(pack) = facts.view.state.pack() else { return Vec::new() };
    let age_ms = facts.view.now_wall_us.saturating_sub(pack.started_wall_us) / 1000;
    if pack.started_wall_us == 0 || age_ms < SLOW_PACK_THRESHOLD_MS {
        return Vec::new();
    }
    let is_cancel = |advice: &Advice| matches!(advice, Advice::CancelPack { .. });
    let text = format!("The pack has run for {}.", format_ms_whole(age_ms));
    vec![Finding::new(text, facts.advice_or(is_cancel, Advice::FollowPack.step()))]
}

/// One finding for each node, since a subject occurs only once in a kind.
pub(super) fn find_outrun_work(facts: &Facts<'_>) -> Vec<Finding> {
    // The rates are those of the last minute. No client writes while commits wait.
    let awaited = awaited_voter(facts.view).map(|(id, _)| id.0);
    let findings = facts.view.fresh_beats().filter_map(|(member, beat)| {
        let outrun = beat
            .outrun
            .as_ref()
            .filter(|_| awaited != Some(member.id.0))
            .or(beat.report().outruns.first())?;
        let slow_part = CatchUp::measured(beat).backlog().map(|backlog| backlog.slow_part);
        Some(describe_outrun(&member.name, outrun, slow_part).about(&member.name))
    });
    findings.collect()
}

fn describe_outrun(name: &str, outrun: &Outrun, slow_part: Option<SlowPart>) -> Finding {
    let faster_node = format!("give {name} a faster disk or network");
    let faster_jobs = format!("give {name} a faster disk");
    let (what, remedy) = match outrun.chase() {
        Chase::MasterFile => (
            format!("{name} cannot catch up with the master"),
            slow_part.map_or(faster_node, |part| lag::remedy(name, part)),
        ),
        Chase::Rebase => (
            format!("{name} fetches the master's file more slowly than it grows"),
            format!("raise limits.fetch_bytes_per_s_max if it is set, or {faster_node}"),
        ),
        Chase::PackedFile => {
            (format!("The pack on {name} cannot catch up with new commits"), faster_jobs)
        }
        Chase::Archive => (
            format!("The archive, which {name} writes, cannot catch up with new commits"),
            "use a faster store, or a faster network to it".to_owned(),
        ),
        Chase::SavedIndex => {
            (format!("The saved index of {name} cannot catch up with new commits"), faster_jobs)
        }
        Chase::Unknown => (format!("{name} cannot catch up with new commits"), faster_node),
    };
    let (rates, gap) = (Shortfall::of(outrun).rates_text(), bytes_text(outrun.gap_bytes));
    Finding::new(
        format!("{what}: {rates}. It is about {gap} behind."),
        lag::advise_on_overload(&remedy),
    )
}

pub(super) fn find_failed_pack(facts: &Facts<'_>) -> Vec<Finding> {
    let remedies = facts.advice.iter().filter(|advice| matches!(advice, Advice::PackAgain { .. }));
    remedies.map(|advice| Finding::new("The last pack has failed.", advice.step())).collect()
}

pub(super) fn find_slow_disks(facts: &Facts<'_>) -> Vec<Finding> {
    let finding = |advice: &Advice| {
        let Advice::MeasureDisk { at, .. } = advice else { return None };
        Some(
            Finding::new(format!("The disk of {} is slow.", at.name), advice.step())
                .about(&at.name),
        )
    };
    facts.advice.iter().filter_map(finding).collect()
}

pub(super) fn find_slow_master(facts: &Facts<'_>) -> Vec<Finding> {
    let view = facts.view;
    let Some(master) = view.serving_master() else { return Vec::new() };
    let Some(beat) = view.fresh_beat(master).filter(|beat| beat.commits_wait_for_disk) else {
        return Vec::new();
    };
    let name = view.name(master);
    let rate = match beat.disk_bytes_per_s {
        0 => String::new(),
        bytes => format!(", which writes {}/s", bytes_text(bytes)),
    };
    let leader = view.raft_leader.and_then(|id| view.fresh_beat(id));
    let stays = match leader.map_or("", |beat| &beat.report().slow_master_stays) {
        "" => String::new(),
        why => format!(" {name} does not hand over, because {}.", printable(why)),
    };
    let text = format!("Commits keep waiting for the disk of the master {name}{rate}.{stays}");
    let why = format!(
        "shows which clients write. The waits end when they write less. Otherwise {}",
        lag::remedy(&name, SlowPart::Disk)
    );
    vec![Finding::new(text, ctl("top", why)).about(&name).suggest()]
}

/// The cluster has helped itself, so this is no warning.
pub(super) fn find_replaced_slow_master(facts: &Facts<'_>) -> Vec<Finding> {
    let view = facts.view;
    let handover = view.state.history().rfind(|decision| {
        let age_us = view.now_wall_us.abs_diff(decision.wall_us);
        is_recent_handover(decision.kind(), &decision.asked_by, age_us)
    });
    Vec::from_iter(handover.map(|decision| {
        let text = format!(
            "In the last hour, a master has handed over. The reason was: {}.",
            printable(&decision.why)
        );
        Finding::new(text, ctl("history", "shows when, and which node took over"))
            .omit_from_summary()
    }))
}

/// The status knows only the last second, and one large commit is slow too. So this is no warning.
pub(super) fn find_slow_commits(facts: &Facts<'_>) -> Vec<Finding> {
    let finding = |node: &NodeStatus| {
        let ms = recent_latency_ms(node).filter(|ms| *ms > SLOW_COMMIT_THRESHOLD_MS)?;
        let text = format!("Commits through {} take {ms:.0} ms.", node.name);
        let why = "logs which part of each commit is slow";
        let advice = ctl("log --room commits --level debug --for 1m", why);
        Some(Finding::new(text, advice).about(&node.name).omit_from_summary())
    };
    facts.status.nodes.iter().filter_map(finding).collect()
}

/// Turns are how slow clients get through. So this is no warning.
pub(super) fn find_awaited_turns(facts: &Facts<'_>) -> Vec<Finding> {
    let finding = |TurnStall { client, ms }: &TurnStall| {
        let text = format!(
            "Other clients have waited {} for a turn of {client}.",
            milliseconds(*ms as f64)
        );
        let advice = ctl("top", "shows the clients that others wait for");
        Finding::new(text, advice).about(client).omit_from_summary()
    };
    let stalls = facts.view.fresh_beats().filter_map(|(_, beat)| beat.report().turn_stall.as_ref());
    stalls.map(finding).collect()
}

/// The cluster works, and one client could cause this at will. So this is no warning.
pub(super) fn find_oversized_commit(facts: &Facts<'_>) -> Vec<Finding> {
    let commits =
        facts.view.fresh_beats().filter_map(|(_, beat)| beat.report().oversized_commit.as_ref());
    let finding = |commit| {
        let text = format!(
            "In the last 10 minutes, a commit of {}. Split it, or raise that memory limit.",
            describe_oversized(commit)
        );
        Finding::new(text, ctl("log", "shows when commits were refused for their size"))
    };
    commits.max_by_key(|commit| commit.bytes).map(finding).into_iter().collect()
}

/// An administrator has chosen that value, so this is no warning.
pub(super) fn find_high_commit_limits(facts: &Facts<'_>) -> Vec<Finding> {
    let findings = facts.view.fresh_beats().filter_map(|(member, beat)| {
        let limit = beat.report().process.as_ref()?.memory.as_ref()?;
        if limit.commit_bytes <= limit.bytes / COMMITS_IN_MEMORY {
            return None;
        }
        let name = &member.name;
        let [allowed, memory] = [limit.commit_bytes, limit.bytes].map(bytes_text);
        let text = format!(
            "{name} allows commits of {allowed} (limits.transaction_bytes_max), and may be killed at its memory limit \
             of {memory}."
        );
        let why = "shows whether masters have died. If so, remove that key or raise the limit";
        Some(Finding::new(text, ctl("history", why)).about(name))
    });
    findings.collect()
}

/// The status knows only the last seconds, and bursts of conflicts are normal. So this is no warning.
pub(super) fn find_many_conflicts(facts: &Facts<'_>) -> Vec<Finding> {
    let finding = |advice: &Advice| {
        let Advice::FindConflicts { percent } = advice else { return None };
        let text = format!("{percent} % of recent transactions ended in a conflict.");
        Some(Finding::new(text, advice.step()).omit_from_summary())
    };
    facts.advice.iter().filter_map(finding).collect()
}
