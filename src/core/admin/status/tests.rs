//! Tests of situations that an administrator meets.

use packmaster_proto::control::{
    BadBlocks, CertificateReport, Disbelief, Elect, FenceCommand, GenerationRecord, Member,
    NodeReport, OddBuild, OddityKind, PackProgress, PackSeal, PackState, Process, Quarantine,
    QuarantineCause, SpaceReport,
};
use packmaster_proto::replication::{Position, Tip};

use super::*;
use crate::admin::model::{Lag, Verdict};
use crate::admin::render;
use crate::admin::view::LastBeat;

const SILENCE_MS: u64 = 500;

fn beat(seq: u64) -> Beat {
    let tip = Tip { epoch: 7, seq, offset: 10 * seq, chain: vec![0xab; 20].into() };
    let position = Position { generation: 2, base_hash: vec![9; 20].into(), tip: Some(tip) };
    Beat {
        boot: 77,
        promised: 7,
        position: Some(position),
        written_seq: seq,
        committed_seq: seq,
        in_step: true,
        takes_part: true,
        file_bytes: 1 << 20,
        free_bytes: 1 << 30,
        raft_leader: 2,
        report: Some(Box::new(NodeReport {
            version: "0.1.0".into(),
            tip_wall_us: 1_700_000_000_000_000 + 1_000_000 * seq,
            ..Default::default()
        })),
        ..Default::default()
    }
}

/// Nodes 1 to `count`. Node 1 is the open master of epoch 7, all are at seq 100, and node 2 answers.
fn cluster(count: u64) -> ClusterView {
    let members = (1..=count).map(|id| Member {
        id,
        name: format!("n{id}"),
        role: "voter".into(),
        may_be_master: true,
        peer: format!("host{id}:3972"),
        ..Default::default()
    });
    let current = GenerationRecord {
        number: 2,
        base_hash: vec![9; 20].into(),
        cut_seq: 50,
        since_wall_us: 1_700_000_000_000_000,
        ..Default::default()
    };
    let elect = Elect {
        epoch: 7,
        master: 1,
        boot: 77,
        voters: (1..=count).collect(),
        ..Default::default()
    };
    let mut view = ClusterView {
        cluster: "test".into(),
        own: NodeId(2.min(count)),
        durability: "majority".into(),
        raft_leader: Some(NodeId(2)),
        silence_ms: SILENCE_MS,
        now_wall_us: beat(100).report().tip_wall_us,
        ..Default::default()
    };
    view.sketch().members = members.collect();
    view.sketch().generations = vec![current];
    view.sketch().mastership = Some(elect);
    view.sketch().opened = true;
    view.sketch().epoch = 7;
    view.heard =
        (1..=count).map(|id| (NodeId(id), LastBeat { beat: beat(100), age_ms: 12 })).collect();
    edit(&mut view, 1).open = true;
    view
}

fn edit(view: &mut ClusterView, id: u64) -> &mut Beat {
    &mut view.heard.get_mut(&NodeId(id)).unwrap().beat
}

fn silence(view: &mut ClusterView, id: u64) {
    view.heard.get_mut(&NodeId(id)).unwrap().age_ms = SILENCE_MS + 2700;
}

fn why(status: &Status, name: &str) -> String {
    let others = &status.if_master_died.others;
    others.iter().find(|other| other.name == name).map(|other| other.why.clone()).unwrap()
}

#[test]
fn all_in_step_is_healthy() {
    let status = status(&cluster(3));
    assert_eq!(status.verdict, Verdict::Healthy);
    assert_eq!(status.survives_failures, 1);
    assert_eq!(status.master.as_deref(), Some("n1"));
    assert_eq!(status.raft_leader.as_deref(), Some("n2"));
    assert_eq!(status.phase, ElectionPhaseStatus::Open);
    assert_eq!(status.answered_by, "n2");
    assert_eq!(status.if_master_died.winner.as_deref(), Some("n2"));
    assert!(why(&status, "n3").contains("comes first by number"));
    assert!(status.summary.starts_with("Healthy: n1 is master"), "{}", status.summary);
    assert!(
        status.summary.ends_with("The cluster survives one more failure."),
        "{}",
        status.summary
    );
    assert_eq!(status.next, Vec::<String>::new());
    let row = status.node("n1").unwrap();
    assert_eq!(
        (row.role.as_str(), row.state.as_str(), row.raft.as_str()),
        ("master", "open", "follower")
    );
    assert_eq!(row.chain, "ab".repeat(20));
    assert_eq!(status.node("n2").unwrap().raft, "leader");
    assert_eq!(status.node("n3").unwrap().state, "in step");
    let generation = status.generation.unwrap();
    assert_eq!(generation.since.as_deref(), Some("2023-11-14T22:13:20Z"));
}

/// (Regression: "all nodes are in sync", while a whole second site was cut off.)
#[test]
fn the_first_line_names_learners_that_are_not_in_step() {
    let mut view = cluster(5);
    view.sketch().mastership.as_mut().unwrap().voters.truncate(3);
    view.sketch().raft_voters = vec![1, 2, 3];
    view.sketch().members[3..].iter_mut().for_each(|member| member.role = "learner".into());
    let summary = status(&view).summary;
    assert!(summary.contains("all nodes are in sync") && !summary.contains("learner"), "{summary}");
    silence(&mut view, 5);
    let summary = status(&view).summary;
    assert!(
        summary.starts_with(
            "Healthy: n1 is master, all voters are in sync, but the learner n5 is not."
        ),
        "{summary}"
    );
    edit(&mut view, 4).in_step = false;
    let summary = status(&view).summary;
    assert!(summary.contains("but the learners n4, n5 are not"), "{summary}");
}

#[test]
fn five_nodes_survive_two_failures() {
    assert_eq!(status(&cluster(5)).survives_failures, 2);
}

#[test]
fn a_single_node_is_healthy_and_survives_no_failure() {
    let status = status(&cluster(1));
    assert_eq!((status.verdict, status.survives_failures), (Verdict::Healthy, 0));
    assert_eq!(status.if_master_died.winner, None);
    assert!(status.summary.contains("There is no redundancy"), "{}", status.summary);
}

#[test]
fn a_dead_slave_degrades_and_keeps_its_row() {
    let mut view = cluster(3);
    silence(&mut view, 3);
    view.refused.insert(NodeId(3));
    let status = status(&view);
    assert_eq!((status.verdict, status.survives_failures), (Verdict::Degraded, 0));
    let row = status.node("n3").unwrap();
    assert_eq!((row.raft.as_str(), row.answering, row.eligible), ("down", false, false));
    assert_eq!((row.seq, row.seen_ms_ago), (100, Some(SILENCE_MS + 2700)));
    assert!(row.state.starts_with("down"), "{}", row.state);
    assert_eq!(why(&status, "n3"), "it does not answer");
    assert_eq!(status.if_master_died.winner, None, "one of three is no majority");
    assert!(why(&status, "n2").contains("too few voters"));
    assert!(status.summary.contains("n3 is not in sync"), "{}", status.summary);
    assert!(status.next[0].contains("host3"), "{:?}", status.next);
}

/// The reason that a process reports last is shown until the next process reports.
#[test]
fn a_node_that_stopped_because_its_disk_was_full_is_shown_as_such() {
    let mut view = cluster(3);
    let word = "no space on its disk: it needs 4194399 bytes and 0 are free; it stopped at noon";
    edit(&mut view, 3).stopped = word.into();
    edit(&mut view, 3).failing = word.into();
    silence(&mut view, 3);
    view.refused.insert(NodeId(3));
    let told = status(&view);
    assert_eq!(told.node("n3").unwrap().state, format!("stopped: {word}"));
    assert!(
        told.next[0].starts_with("df -h  # on host3: n3 has stopped: no space"),
        "{:?}",
        told.next
    );
    edit(&mut view, 3).stopped.clear();
    assert!(status(&view).node("n3").unwrap().state.starts_with("down"));
}

#[test]
fn a_refusing_port_counts_at_once_and_silence_after_a_time() {
    let mut view = cluster(3);
    view.refused.insert(NodeId(3));
    assert_eq!(status(&view).verdict, Verdict::Degraded);
    let mut view = cluster(3);
    silence(&mut view, 3);
    let told = status(&view);
    assert_eq!(told.node("n3").unwrap().state, "no answer for 3.2 s");
    view.heard.remove(&NodeId(3));
    let told = status(&view);
    let row = told.node("n3").unwrap();
    assert_eq!((row.state.as_str(), row.seen_ms_ago), ("has not reported yet", None));
}

#[test]
fn a_silent_master_is_no_master() {
    let mut view = cluster(3);
    silence(&mut view, 1);
    let status = status(&view);
    assert_eq!((status.verdict, status.master.as_deref()), (Verdict::Unavailable, None));
    assert!(status.summary.contains("n1 is master but does not answer"), "{}", status.summary);
    assert!(status.summary.contains("n2 hears from 2 of the 3 nodes"), "{}", status.summary);
    assert_eq!(status.if_master_died.winner.as_deref(), Some("n2"), "it is about to take over");
    assert!(status.next.iter().any(|command| command.contains("ctl history")));
}

#[test]
fn a_master_without_its_majority_is_unavailable() {
    let mut view = cluster(3);
    edit(&mut view, 2).in_step = false;
    silence(&mut view, 3);
    let status = status(&view);
    assert_eq!(status.verdict, Verdict::Unavailable);
    assert!(status.summary.contains("needs 2 voters in sync and has only 1"), "{}", status.summary);
}

#[test]
fn phases_of_an_election_are_distinguished() {
    let mut view = cluster(3);
    view.sketch().opened = false;
    edit(&mut view, 1).open = false;
    let told = status(&view);
    assert_eq!((told.phase, told.verdict), (ElectionPhaseStatus::Elected, Verdict::Unavailable));
    assert!(told.summary.contains("does not take commits yet"), "{}", told.summary);

    view.sketch().fencing = Some(FenceCommand { epoch: 8, ..Default::default() });
    view.sketch().epoch = 8;
    let told = status(&view);
    assert_eq!((told.phase, told.epoch), (ElectionPhaseStatus::Fencing, 8));
    assert!(told.summary.contains("the election for epoch 8 has begun"), "{}", told.summary);
    assert_eq!(told.node("n1").unwrap().role, "slave", "fenced out");

    view.sketch().fencing = None;
    view.sketch().mastership = None;
    let told = status(&view);
    assert_eq!(told.phase, ElectionPhaseStatus::None);
    assert!(told.summary.contains("no master was elected yet"), "{}", told.summary);
}

#[test]
fn the_masters_successor_on_the_same_disk_is_not_the_master() {
    let mut view = cluster(3);
    edit(&mut view, 1).boot = 78;
    assert_eq!(status(&view).verdict, Verdict::Unavailable);
}

#[test]
fn quarantined_and_failing_nodes_do_not_count() {
    let mut view = cluster(3);
    let quarantine = |why: &str| {
        let cause = QuarantineCause::Contradicted.into();
        Some(Quarantine { cause, why: why.into() })
    };
    edit(&mut view, 3).quarantined = quarantine("chain mismatch at 512");
    let told = status(&view);
    assert_eq!(told.verdict, Verdict::Degraded);
    let row = told.node("n3").unwrap();
    assert_eq!(row.state, "quarantined: chain mismatch at 512");
    assert_eq!(row.quarantined.as_deref(), Some("chain mismatch at 512"));
    // The table shows the cause only. The whole text stands below it.
    let why =
        "its log (a and b) is gone (byte 9: bad): it cannot know its votes. Restore the directory";
    edit(&mut view, 3).quarantined = quarantine(why);
    let told = status(&view);
    let row = told.node("n3").unwrap();
    assert_eq!(row.state, "quarantined: its log (a and b) is gone (byte 9: bad)");
    assert_eq!(row.quarantined.as_deref(), Some(why));
    assert!(row.why_not.as_ref().unwrap().ends_with(why) && told.next[0].ends_with(why));
    assert!(row.why_not.as_ref().unwrap().contains("quarantined"));
    assert!(told.next[0].starts_with("packmaster ctl verify n3 --wait"), "{:?}", told.next);

    // Nobody has to do anything.
    let cause = QuarantineCause::Recovering.into();
    let why = "recovering: its file was damaged".into();
    edit(&mut view, 3).quarantined = Some(Quarantine { cause, why });
    let told = status(&view);
    let row = told.node("n3").unwrap();
    assert_eq!(row.state, "recovering lost data");
    assert_eq!(row.why_not.as_deref(), Some("it is recovering: its file was damaged"));

    let mut view = cluster(3);
    edit(&mut view, 3).failing = "disk full".into();
    assert_eq!(status(&view).node("n3").unwrap().state, "failing: disk full");
    assert!(!status(&view).node("n3").unwrap().in_step);
}

#[test]
fn the_greatest_position_wins_then_the_priority() {
    let mut view = cluster(3);
    edit(&mut view, 2).position.as_mut().unwrap().tip.as_mut().unwrap().seq = 98;
    let told = status(&view);
    assert_eq!(told.if_master_died.winner.as_deref(), Some("n3"));
    assert_eq!(why(&told, "n2"), "it is 2 transactions behind n3");
    let lag = told.node("n2").unwrap().lag;
    assert_eq!(lag.transactions, 2);

    let mut view = cluster(3);
    view.sketch().members[2].priority = 5;
    let told = status(&view);
    assert_eq!(told.if_master_died.winner.as_deref(), Some("n3"));
    assert!(told.next[0].contains("ctl promote n3"), "{:?}", told.next);
}

#[test]
fn lag_has_transactions_bytes_and_seconds() {
    let mut view = cluster(3);
    *edit(&mut view, 3) = beat(97);
    edit(&mut view, 3).report_mut().lag_bytes = 4096;
    // At first, only the time of the newest transaction is known.
    view.now_wall_us = beat(100).report().tip_wall_us + 3_000_000;
    let lag = status(&view).node("n3").unwrap().lag;
    assert_eq!((lag.transactions, lag.bytes, lag.seconds), (3, 4096, 3.0));
    assert_eq!(status(&view).node("n1").unwrap().lag, Lag::default());
}

#[test]
fn no_node_takes_over_if_only_the_master_may_be_master() {
    let mut view = cluster(3);
    view.sketch().members[1].may_be_master = false;
    view.sketch().members[2].may_be_master = false;
    let status = status(&view);
    assert_eq!((status.verdict, status.survives_failures), (Verdict::Healthy, 0));
    assert_eq!(status.if_master_died.winner, None);
    assert!(why(&status, "n2").contains("may_be_master"));
}

#[test]
fn local_durability_shows_the_possible_loss() {
    let mut view = cluster(3);
    view.durability = "local".into();
    edit(&mut view, 1).position.as_mut().unwrap().tip.as_mut().unwrap().seq = 104;
    edit(&mut view, 1).acknowledged_seq = 104;
    edit(&mut view, 1).report_mut().alone_ms = 35;
    let told = status(&view);
    assert_eq!(told.if_master_died.transactions_at_risk, 4);
    assert!(told.summary.contains("4 acknowledged commits"), "{}", told.summary);
    let now = &told.durability_now;
    assert_eq!((now.only_on_master, now.only_on_master_ms), (4, 35));
    let text = render::render_details(&status(&view), 200);
    assert!(text.contains("LOST if mastership moves"), "{text}");
    assert!(
        text.contains("4 transactions are only on the master now, the oldest for 35 ms"),
        "{text}"
    );
    // Even without any slave the master acknowledges commits.
    let mut alone = view.clone();
    alone.own = NodeId(1);
    alone.heard.retain(|node, _| *node == NodeId(1));
    let told = status(&alone);
    assert!(told.summary.contains("commits are only on the master"), "{}", told.summary);
    assert!(!told.summary.contains("commits wait"), "{}", told.summary);
    // Acknowledged transactions stay at risk.
    view.durability = "majority".into();
    assert_eq!(status(&view).if_master_died.transactions_at_risk, 4);
}

#[test]
fn losses_are_shown_with_the_file_that_has_the_data() {
    let mut view = cluster(3);
    view.sketch().lost_transactions = 4;
    view.sketch().losses = vec![packmaster_proto::control::TailLost {
        node: 3,
        epoch: 5,
        transactions: 4,
        after_seq: 80,
        to_seq: 84,
        kept: "orphans/g00000002-seq81-84-abababab.orphan".into(),
        at_wall_us: 1_700_000_000_000_000,
        ..Default::default()
    }];
    let told = status(&view);
    assert!(
        told.summary.contains("Up to 4 acknowledged transactions were LOST"),
        "{}",
        told.summary
    );
    let text = render::render_details(&status(&view), 200);
    assert!(text.contains("saved on n3 in orphans/g00000002-seq81-84-abababab.orphan"), "{text}");
}

#[test]
fn with_durability_all_the_awaited_node_and_the_remedy_are_shown() {
    let mut view = cluster(3);
    view.durability = "all".into();
    silence(&mut view, 3);
    let told = status(&view);
    assert_eq!(told.verdict, Verdict::Unavailable);
    assert!(told.summary.starts_with("Commits wait for n3: durability is all"), "{}", told.summary);
    let typed = "packmaster ctl config set durability majority";
    assert!(told.next.iter().any(|command| command.starts_with(typed)), "{:?}", told.next);
    // The node answers, but its disk hangs.
    let mut view = cluster(3);
    view.durability = "all".into();
    edit(&mut view, 1).report_mut().waits_for = vec![2];
    edit(&mut view, 1).report_mut().waits_ms = 2500;
    let told = status(&view);
    assert!(told.summary.starts_with("Commits wait for n2 (for 2.5 s)"), "{}", told.summary);
    // The master is down as well.
    silence(&mut view, 1);
    assert!(status(&view).summary.contains("n1 is master but does not answer"));
}

#[test]
fn durability_all_stops_at_the_next_failure() {
    let mut view = cluster(3);
    view.durability = "all".into();
    let status = status(&view);
    assert_eq!(status.survives_failures, 0);
    assert!(status.summary.contains("on every voter"), "{}", status.summary);
}

#[test]
fn pause_stands_out() {
    let mut view = cluster(3);
    view.sketch().paused = true;
    let status = status(&view);
    assert!(status.summary.starts_with("PAUSED"), "{}", status.summary);
    assert_eq!((status.verdict, status.survives_failures), (Verdict::Degraded, 0));
    assert_eq!(status.if_master_died.winner, None);
    assert_eq!(why(&status, "n2"), "elections are paused; otherwise it would take over");
    assert!(status.next.iter().any(|command| command.starts_with("packmaster ctl resume")));
}

#[test]
fn a_disk_without_space_for_a_pack_is_reported_early() {
    let mut view = cluster(3);
    edit(&mut view, 2).free_bytes = 1 << 20;
    let (capacity_bytes, live_bytes) = (2 << 20, 1 << 20);
    edit(&mut view, 2).pack_space =
        Some(SpaceReport { capacity_bytes, live_bytes, ..Default::default() });
    let status = status(&view);
    assert!(status.next[0].contains("1.0 MiB free"), "{:?}", status.next);
}

#[test]
fn a_pack_is_shown_by_node() {
    let mut view = cluster(3);
    let seal = PackSeal { pack_seq: 90, cut_seq: 95, dead_count: 40, ..Default::default() };
    let base_hash = bytes::Bytes::from(vec![3; 20]);
    let pack = PackState {
        id: 8,
        base_hash: base_hash.clone(),
        generation: 3,
        started_wall_us: 1_700_000_000_000_000,
        asked_by: "dba@host".into(),
        seal: Some(seal),
        ready: vec![3],
        ..Default::default()
    };
    view.sketch().pack = Some(pack);
    let progress = PackProgress {
        pack: 8,
        base_hash,
        generation: 3,
        phase: "build".into(),
        permille: 413,
        ..Default::default()
    };
    edit(&mut view, 2).pack = Some(progress.clone());
    assert_eq!(status(&view).pack.unwrap().nodes[2].phase, "waiting", "it has restarted");
    let rechaining = PackProgress {
        phase: "rechain".into(),
        done_bytes: 1000,
        total_bytes: 9000,
        bytes_per_s: 500,
        added_bytes_per_s: 300,
        ..progress
    };
    let mut busy = view.clone();
    edit(&mut busy, 2).pack = Some(rechaining.clone());
    assert_eq!(status(&busy).pack.unwrap().nodes[1].seconds_left, Some(40.0));
    edit(&mut view, 3).pack = Some(rechaining);
    let status = status(&view);
    let pack = status.pack.unwrap();
    assert_eq!((pack.generation, pack.phase.as_str(), pack.dead_objects), (3, "build", Some(40)));
    let told: Vec<_> = pack.nodes.iter().map(|node| (node.phase.as_str(), node.percent)).collect();
    assert_eq!(told, [("waiting", 0.0), ("build", 41.3), ("ready", 100.0)]);
    assert!(status.next.iter().any(|command| command.contains("status --watch")));
}

/// The pack continues without the node. Afterwards only this text shows that its disk is faulty.
#[test]
fn a_node_whose_base_was_outvoted_is_named() {
    let mut view = cluster(3);
    let base_hash = vec![0xcd; 20].into();
    view.sketch().odd_builds = vec![OddBuild { node: 3, generation: 2, base_hash, wall_us: 1 }];
    let status = status(&view);
    let told = status.node("n3").unwrap().odd_build.as_deref().unwrap();
    assert!(told.starts_with("for generation 2 it built base cdcd"), "{told}");
    assert_eq!(status.node("n2").unwrap().odd_build, None);
    let next = &status.next[0];
    assert!(
        next.starts_with("packmaster ctl verify n3 --wait  # on host3: n3 is suspect"),
        "{next}"
    );
    assert!(next.ends_with("check or replace its disk and memory"), "{next}");
}

#[test]
fn unrepaired_damage_is_shown_and_excludes_the_node_from_elections() {
    let mut view = cluster(3);
    let why = "n1: no answer for 2000 ms".to_string();
    let bad = BadBlocks {
        generation: 2,
        offset: 12288,
        blocks: 1,
        why,
        waits_for: vec![1, 3],
        content: 0,
    };
    edit(&mut view, 2).rot = Some(Box::new(Rot {
        found_blocks: 3,
        repaired_blocks: 2,
        vouched_blocks: 0,
        bad: vec![bad],
    }));
    let found = status(&view);
    assert_eq!(found.verdict, Verdict::Degraded);
    let node = found.node("n2").unwrap();
    let text = "the block at offset 12288 of generation 2 does not match; waiting for n1, n3 (n1: no answer for 2000 \
                ms)";
    assert_eq!(node.state, "damaged: 1 block");
    assert!(found.next[0].ends_with(text));
    assert!(!node.eligible && node.why_not.as_deref().unwrap().starts_with("its file is damaged"));
    assert_eq!((node.rot.found_blocks, node.rot.repaired_blocks), (3, 2));
    assert!(found.next.iter().any(|it| it.starts_with("dmesg  # on host2: n2 has a damaged file")));
    // Nothing depends on the file of an older generation.
    edit(&mut view, 2).rot.as_mut().unwrap().bad[0].generation = 1;
    assert!(status(&view).node("n2").unwrap().eligible);
}

#[test]
fn an_old_generation_must_rebase_before_it_may_win() {
    let mut view = cluster(3);
    edit(&mut view, 2).position.as_mut().unwrap().generation = 1;
    edit(&mut view, 2).in_step = false;
    let status = status(&view);
    assert!(status.node("n2").unwrap().why_not.as_ref().unwrap().contains("must rebase first"));
    // Reports of different files are not counted together.
    let fate = status.if_master_died;
    assert_eq!((fate.winner.as_deref(), fate.others[0].name.as_str()), (None, "n3"));
}

#[test]
fn an_empty_view_has_a_status() {
    let told = status(&ClusterView::default());
    assert_eq!((told.verdict, told.nodes.len(), told.epoch), (Verdict::Unavailable, 0, 0));
}

#[test]
fn the_json_has_every_promised_field() {
    let mut view = cluster(3);
    edit(&mut view, 3).report_mut().verified_wall_us = 1_700_000_000_000_000;
    let json = serde_json::to_value(status(&view)).unwrap();
    for field in [
        "version",
        "cluster",
        "verdict",
        "summary",
        "survives_failures",
        "epoch",
        "generation",
        "master",
        "raft_leader",
        "durability",
        "paused",
        "pack",
        "if_master_died",
        "nodes",
        "next",
    ] {
        assert!(json.get(field).is_some(), "{field}");
    }
    assert_eq!(json["verdict"], "healthy");
    for field in ["number", "base_hash", "cut_seq", "since"] {
        assert!(json["generation"].get(field).is_some(), "{field}");
    }
    for field in ["winner", "transactions_at_risk"] {
        assert!(json["if_master_died"].get(field).is_some(), "{field}");
    }
    for field in [
        "name",
        "role",
        "state",
        "epoch",
        "generation",
        "seq",
        "offset",
        "chain",
        "durable_seq",
        "committed_seq",
        "lag",
        "verified",
        "eligible",
        "why_not",
        "raft",
        "clients",
        "disk",
        "seen_ms_ago",
        "version",
        "addresses",
    ] {
        assert!(json["nodes"][0].get(field).is_some(), "{field}");
    }
    assert_eq!(json["nodes"][2]["verified"]["at"], "2023-11-14T22:13:20Z");
    for field in ["transactions", "bytes", "seconds"] {
        assert!(json["nodes"][0]["lag"].get(field).is_some(), "{field}");
    }
    for field in ["file_bytes", "free_bytes"] {
        assert!(json["nodes"][0]["disk"].get(field).is_some(), "{field}");
    }
    for field in ["durus", "peer", "http"] {
        assert!(json["nodes"][0]["addresses"].get(field).is_some(), "{field}");
    }
    let read: Status = serde_json::from_value(json).unwrap();
    assert_eq!(read, status(&view), "what ctl reads is what a node wrote");
}

#[test]
fn rebases_are_shown_by_method() {
    use packmaster_proto::control::RebaseTally;
    let mut view = cluster(3);
    assert_eq!(status(&view).node("n3").unwrap().rebases, RebaseStatus::default());
    let base = RebaseTally { method: RebaseMethod::Base.into(), finished: 0, wire_bytes: 400 };
    let local = RebaseTally { method: RebaseMethod::Local.into(), finished: 2, wire_bytes: 0 };
    let now = RebaseProgress {
        method: RebaseMethod::Base.into(),
        generation: 4,
        doing: "fetch".into(),
        done_bytes: 500,
        total_bytes: 2000,
        bytes_per_s: 0,
        left_ms: 0,
    };
    let told = Rebases {
        methods: vec![local, base],
        now: Some(now),
        last: RebaseMethod::Local.into(),
        last_generation: 3,
        last_ms: 1500,
        reused_bytes: 100,
        ..Rebases::default()
    };
    edit(&mut view, 3).report_mut().rebases = Some(told);
    let told = status(&view).node("n3").unwrap().rebases.clone();
    assert_eq!((told.local.finished, told.tail.finished, told.base.finished), (2, 0, 0));
    assert_eq!((told.base.wire_bytes, told.reused_bytes), (400, 100));
    let last = told.last.unwrap();
    assert_eq!((last.method.as_str(), last.generation, last.seconds), ("local", 3, 1.5));
    let now = told.now.unwrap();
    assert_eq!((now.share, now.total_bytes), (Some(0.25), Some(2000)));
    assert_eq!((now.bytes_per_second, now.seconds_left), (None, None), "not known yet");
}

/// A master that was suspended continues, and its first heartbeat is from its old epoch.
/// (Regression: the status said "healthy" until a node with an older disk was quarantined.)
#[test]
fn a_node_that_checks_its_disk_does_not_count() {
    let mut view = cluster(3);
    edit(&mut view, 3).takes_part = false;
    let status = status(&view);
    assert_eq!((status.verdict, status.survives_failures), (Verdict::Degraded, 0));
    let state = &status.node("n3").unwrap().state;
    assert_eq!(state, "comparing its disk with what the others remember");
}

#[test]
fn a_node_in_an_older_epoch_is_not_in_step() {
    let mut view = cluster(3);
    edit(&mut view, 3).promised = 6;
    let status = status(&view);
    assert_eq!(status.verdict, Verdict::Degraded);
    assert!(!status.nodes[2].in_step && status.nodes[1].in_step);
}

/// A master that was suspended reads the others' heartbeats before it has applied Raft's decisions.
#[test]
fn a_master_whose_slaves_are_in_a_later_epoch_is_unavailable() {
    let mut view = cluster(3);
    view.own = NodeId(1);
    for id in [2, 3] {
        edit(&mut view, id).promised = 8;
    }
    let status = status(&view);
    assert_eq!(status.verdict, Verdict::Unavailable);
    assert!(!status.nodes[1].in_step && !status.nodes[2].in_step);
}

#[test]
fn without_a_raft_leader_no_failure_is_survived() {
    let mut view = cluster(3);
    view.raft_leader = None;
    let told = status(&view);
    assert_eq!((told.verdict, told.survives_failures), (Verdict::Degraded, 0));
    assert!(told.summary.contains("there is no Raft leader"), "{}", told.summary);
    // A single node needs no Raft leader.
    let mut view = cluster(1);
    view.raft_leader = None;
    assert_eq!(status(&view).verdict, Verdict::Healthy);
}

/// The node had reported before that it lacks nothing.
#[test]
fn a_stopped_node_is_behind_by_what_was_written_since() {
    let mut view = cluster(3);
    for id in [1, 2] {
        *edit(&mut view, id) = Beat { open: id == 1, ..beat(300) };
    }
    silence(&mut view, 3);
    let wall_us = beat(101).report().tip_wall_us;
    edit(&mut view, 1).report_mut().lacking =
        vec![packmaster_proto::control::Lacking { node: 3, seq: 101, wall_us }];
    view.now_wall_us = wall_us + 500_000_000;
    let lag = status(&view).node("n3").unwrap().lag;
    assert_eq!((lag.transactions, lag.bytes, lag.seconds), (200, 2000, 500.0));
}

#[test]
fn certificates_that_expire_are_named_with_the_remedy() {
    let mut view = cluster(3);
    let now_s = 1_700_000_000;
    view.now_wall_us = now_s * 1_000_000;
    let certified = |expires_s, revoked, unused: &str| CertificateReport {
        expires_s,
        file: "/etc/packmaster/tls/cert.pem".into(),
        revoked,
        unused: unused.into(),
        ..Default::default()
    };
    edit(&mut view, 3).report_mut().certificate = Some(certified(now_s + 29 * 86_400, false, ""));
    let told = status(&view);
    assert_eq!(told.verdict, Verdict::Healthy);
    let it = told.node("n3").unwrap().certificate.clone().unwrap();
    assert_eq!((it.days_left, it.expires_seconds, it.wrong), (29, now_s + 29 * 86_400, None));
    let wanted = "packmaster cert renew n3  # ";
    let line = |told: &Status| told.next.first().cloned().unwrap_or_default();
    assert!(line(&told).starts_with(wanted) && line(&told).contains("expires in 29 days"));
    assert!(line(&told).contains("certs/node-n3 to /etc/packmaster/tls on "), "{}", line(&told));
    assert!(
        render::render_full_status(&status(&view))
            .contains("The certificate of n3 expires in 29 days.\n")
    );

    for (certificate, wrong, starts) in [
        (certified(now_s - 1, false, ""), "the certificate of n3 has expired", wanted),
        (certified(now_s + 9_999_999, true, ""), "the certificate of n3 was revoked", wanted),
        (
            certified(now_s + 9_999_999, false, "no key"),
            "n3 cannot be replaced by the changed files (no key)",
            "packmaster config check",
        ),
    ] {
        edit(&mut view, 3).report_mut().certificate = Some(certificate);
        let told = status(&view);
        assert_eq!(told.verdict, Verdict::Degraded);
        assert!(told.summary.contains(wrong), "{}", told.summary);
        assert!(line(&told).starts_with(starts), "{}", line(&told));
    }
    // The others refuse its new connections.
    edit(&mut view, 3).report_mut().certificate = Some(certified(now_s - 1, false, ""));
    silence(&mut view, 3);
    assert!(line(&status(&view)).starts_with(wanted));

    // A node that was revoked runs. To restart it would not help.
    let (node, what) = (3, "its certificate was revoked".to_owned());
    let kind = OddityKind::TurnsAway.into();
    let refused = Disbelief { node, what, kind, ..Disbelief::default() };
    edit(&mut view, 1).report_mut().disbeliefs = vec![refused];
    let report = edit(&mut view, 3).report_mut();
    report.certificate = None;
    report.process = Some(Process { pid: 7, config: "/n3.toml".into(), ..Process::default() });
    let told = line(&status(&view));
    let wanted =
        "packmaster config check /n3.toml  # on host3: n3 has a problem: n1 cannot connect to it";
    assert!(told.starts_with(wanted), "{told}");
}

mod catch_up;
mod claims;
mod events;

mod problems;

mod signs;
mod steps;

/// In the first seconds of a new cluster, the status must not advise to restore every data directory.
#[test]
fn new_nodes_are_not_said_to_have_lost_their_votes() {
    let says_lost = |promised_by_n3| {
        let mut view = cluster(3);
        (view.sketch().mastership, view.sketch().opened, view.sketch().epoch) = (None, false, 0);
        view.raft_leader = None;
        view.own = NodeId(3);
        for (id, heard) in &mut view.heard {
            let promised = if id.0 == 3 { promised_by_n3 } else { 0 };
            let is_new = promised == 0;
            heard.beat = Beat { promised, rejoins: is_new, raft_blank: is_new, ..Beat::default() };
        }
        status(&view).next.iter().any(|line| line.contains("has lost votes"))
    };
    assert!(!says_lost(0));
    assert!(says_lost(7), "n3 remembers a cluster, so two disks are lost");
}
