use super::*;
use crate::admin::listings::history::{Decision, History};
use crate::admin::model::{
    Certainty, Claims, DataSafety, ElectionPhaseStatus, GenerationStatus, Grounds, IfMasterDied,
    NodeAnomalyStatus, NodePackProgress, NodeStatus, PackStatus, PassedOverCandidate, Status,
    Verdict,
};
use crate::admin::render::glance;

/// The status with its broken lines joined. Each of them must fit.
fn status(told: &Status) -> String {
    let text = super::render_full_status(told);
    assert!(text.lines().all(|line| line.chars().count() <= 80), "{text}");
    text.replace("\n        ", " ")
}

fn node(name: &str) -> NodeStatus {
    let json = serde_json::json!({
        "name": name, "role": "slave", "state": "in step", "epoch": 7, "generation": 3,
        "seq": 12, "offset": 99, "chain": "", "durable_seq": 12, "committed_seq": 12,
        "lag": {"transactions": 0, "bytes": 0, "seconds": 0.0}, "verified": null,
        "eligible": true, "why_not": null, "raft": "follower", "clients": 2,
        "disk": {"file_bytes": 1536, "free_bytes": 17}, "seen_ms_ago": 12, "version": "0.1.0",
        "addresses": {"durus": "h:2972", "peer": "h:3972", "http": "h:4972"},
        "answering": true, "in_step": true, "written_seq": 12, "priority": 0,
        "quarantined": null, "failing": null, "fetched_bytes": 0, "rebase": null
    });
    serde_json::from_value(json).unwrap()
}

fn three() -> Status {
    let generation =
        GenerationStatus { number: 3, base_hash: "ab".repeat(20), cut_seq: 10, since: None };
    Status {
        cluster_id: None,
        readiness: Default::default(),
        broken_links: Vec::new(),
        command_level: 0,
        backups: Default::default(),
        restoring: None,
        problems: Vec::new(),
        authority: None,
        private: false,
        version: 1,
        cluster: "shop".into(),
        verdict: Verdict::Healthy,
        summary: "Healthy: all is well.".into(),
        survives_failures: 1,
        epoch: 7,
        generation: Some(generation),
        master: Some("n1".into()),
        raft_leader: Some("n2".into()),
        durability: "majority".into(),
        durability_now: Default::default(),
        paused: false,
        maintenance: Default::default(),
        pack: None,
        pack_again: None,
        promote: None,
        proxies: Default::default(),
        held_back: None,
        if_master_died: IfMasterDied {
            winner: Some("n2".into()),
            transactions_at_risk: 0,
            others: vec![PassedOverCandidate {
                name: "n3".into(),
                why: "it is shutting down".into(),
            }],
        },
        nodes: vec![node("n1"), node("n2"), node("n3")],
        next: vec!["packmaster ctl pack".into()],
        answered_by: "n2".into(),
        phase: ElectionPhaseStatus::Open,
        decisions: 3,
        explanation: "All is well.".into(),
        steps: vec![crate::next_step::ctl("pack", "frees space")],
        proxy_versions: Vec::new(),
        database_empty: false,
        claims: Claims {
            commits_are_safe: Certainty::Proved,
            takes_commits: Certainty::Proved,
            survives_failure: Certainty::Proved,
            has_successor: Certainty::Proved,
            members_are_current: Certainty::Proved,
        },
        grounds: Grounds { data: DataSafety::OnMajority, ..Grounds::default() },
        catch_up: Vec::new(),
        pack_waits: None,
    }
}

#[test]
fn a_healthy_status_has_ten_lines_at_most() {
    let mut told =
        Status { steps: Vec::new(), summary: "Healthy: all is well. ".repeat(6), ..three() };
    told.nodes.extend([node("n4"), node("n5")]);
    told.proxies.silent = 1;
    let text = short_status(&told);
    assert!(
        text.lines().count() <= 10 && text.contains("epoch 7") && text.contains("n5"),
        "{text}"
    );
    told.verdict = Verdict::Degraded;
    assert_eq!(short_status(&told), super::render_full_status(&told));
}

#[test]
fn the_status_shows_everything_important() {
    let text = status(&three());
    for part in [
        "Healthy: all is well.\n",
        "shop, as n2 sees it · master n1 · epoch 7",
        "generation 3 (abababab, cut at 10)",
        "raft leader n2",
        "1.5 KiB",
        "if n1 died, n2 would take over, and no acknowledged commit would be lost",
        "n3: it is shutting down",
        "next    packmaster ctl pack",
    ] {
        assert!(text.contains(part), "{part} is missing in\n{text}");
    }
    assert!(!text.contains("PAUSED"));
    assert!(!text.contains('\x1b'), "no colours where there is no terminal");
}

#[test]
fn pause_risk_and_dead_nodes_stand_out() {
    let mut told = three();
    told.paused = true;
    told.if_master_died.transactions_at_risk = 4;
    told.nodes[2].answering = false;
    told.nodes[2].in_step = false;
    told.nodes[2].seen_ms_ago = Some(61_000);
    let text = status(&told);
    for part in ["PAUSED  no automatic", "4 ACKNOWLEDGED COMMITS would be LOST", " 61 s "] {
        assert!(text.contains(part), "{part} is missing in\n{text}");
    }
    assert!(one_line_status(&told).contains("n3 down · PAUSED"), "{}", one_line_status(&told));
    told.nodes[1].in_step = false;
    assert!(one_line_status(&told).contains("n2 not in sync · n3"), "{}", one_line_status(&told));
    told.nodes[1].lag.transactions = 7;
    assert!(one_line_status(&told).contains("n2 7 tx behind · n3"), "{}", one_line_status(&told));
}

#[test]
fn the_first_line_says_whether_data_is_safe_and_what_to_run() {
    let first = |told: &Status| status(told).lines().next().unwrap().to_owned();
    let mut told = three();
    (told.verdict, told.nodes[0].answering) = (Verdict::Degraded, false);
    let start = crate::next_step::run("systemctl start packmaster.service", "n1 does not answer");
    told.steps = vec![start.on("10.0.0.1")];
    assert_eq!(
        first(&told),
        "DEGRADED, data is safe. Run on 10.0.0.1: systemctl start packmaster.service"
    );
    (told.verdict, told.nodes[1].answering) = (Verdict::Unavailable, false);
    (told.claims, told.grounds.data) = (Claims::default(), DataSafety::Unconfirmed);
    told.nodes[1].name = "database-7.frankfurt.example.com".into();
    (told.nodes[1].seq, told.nodes[1].state) = (12_345_678_901, "failing: it is slow ".repeat(9));
    assert_eq!(first(&told), "UNAVAILABLE here, data depends on missing nodes. See `next` below.");
    assert!(status(&told).contains("12345678901"));
    (told.verdict, told.durability, told.steps) = (Verdict::Healthy, "local".into(), vec![]);
    (told.claims.takes_commits, told.grounds.data) = (Certainty::Proved, DataSafety::AtRisk);
    assert_eq!(glance::headline(&told, 80), "Healthy, newest commits AT RISK. Nothing to do.");
}

#[test]
fn open_peer_ports_are_named() {
    let mut told = three();
    let open = |by: &str| NodeAnomalyStatus {
        seen_by: by.into(),
        kind: "unprotected".into(),
        what: "0.0.0.0:3972".into(),
        seconds_ago: 9.0,
        times: 1,
    };
    told.nodes[0].disbelieved.push(open("n1"));
    told.nodes[2].disbelieved.push(open("n3"));
    crate::admin::problems::add_problems_to_status(&mut told, &Default::default(), &[]);
    let text = status(&told);
    assert!(
        text.contains("peer_port_open: Anyone who can connect to the peer ports of n1, n3"),
        "{text}"
    );
}

#[test]
fn a_cluster_without_master_or_generation_renders() {
    let mut told = three();
    told.master = None;
    told.generation = None;
    let text = status(&told);
    assert!(text.contains("master NONE") && text.contains("none yet"), "{text}");
    assert!(one_line_status(&told).contains("master none"));
}

fn pack() -> PackStatus {
    let node = |name: &str, phase: &str, percent| NodePackProgress {
        name: name.into(),
        phase: phase.into(),
        percent,
        done_bytes: 0,
        total_bytes: None,
        bytes_per_s: 0,
        seconds_left: None,
    };
    let at_work = NodePackProgress {
        done_bytes: 41 << 20,
        total_bytes: Some(100 << 20),
        bytes_per_s: 12_300_000,
        seconds_left: Some(5.0),
        ..node("n2", "build", 41.3)
    };
    PackStatus {
        generation: 4,
        phase: "build".into(),
        since: None,
        asked_by: "automatic, garbage share 52 % >= 50 %".into(),
        pack_seq: Some(1),
        cut_seq: Some(2),
        dead_objects: Some(40),
        base_hash: None,
        base_bytes: None,
        nodes: vec![node("n1", "waiting", 0.0), at_work],
    }
}

#[test]
fn a_pack_has_a_line_and_a_row_for_each_node() {
    let mut told = three();
    told.pack = Some(pack());
    let text = status(&told);
    for part in [
        "pack    to generation 4, build, 40 objects dropped (asked for by: automatic, garbage share 52 % >= 50 %)",
        "n1     waiting",
        "41.0 MiB",
        "100.0 MiB",
        "41%",
        "11.7 MiB/s",
        "5 s",
    ] {
        assert!(text.contains(part), "{part} is missing in\n{text}");
    }
    assert_eq!(pack_nodes_line(&pack()), "n1 waiting, n2 build 41% at 11.7 MiB/s, 5 s left");
}

#[test]
fn garbage_and_files_kept_for_others_are_shown() {
    let mut told = three();
    told.nodes[0].disk.garbage_bytes = 630;
    told.held_back = Some(crate::admin::listings::generations::RetainedFiles {
        by: vec!["n2".into(), "n3".into()],
        generations: 2,
        bytes: 3 << 20,
    });
    let text = status(&told);
    assert!(text.contains("garbage about 41 %"), "{text}");
    let kept = "kept    older generations for n2 and n3, which may need them: 2 files, 3.0 MiB";
    assert!(text.contains(kept), "{text}");
}

fn decisions() -> History {
    let decision = |number, what: &str, waited| Decision {
        raft_index: None,
        number,
        time: Some("2026-01-01T00:00:00Z".into()),
        epoch: 4,
        what: what.into(),
        why: "n1 is dead: its port refuses. ".repeat(5),
        asked_by: "automatic".into(),
        node: Some("n2".into()),
        clients_waited_ms: waited,
    };
    let decisions = vec![decision(8, "fence", None), decision(9, "opened", Some(81.5))];
    History { version: 1, cluster: "shop".into(), decisions }
}

#[test]
fn history_is_short_and_explain_is_full() {
    let text = history(&decisions(), true);
    assert!(text.contains("81.5 ms") && text.contains('…'), "{text}");
    assert!(!history(&decisions(), false).contains('…'), "it may be searched");
    let text = explain_decision(&decisions(), 9);
    assert_eq!(text.matches("dead:").count(), 5, "{text}");
    assert!(text.contains("clients waited 81.5 ms"), "{text}");
    assert!(text.contains("      8  2026-01-01T00:00:00Z  fence n2\n"), "{text}");
    assert!(text.contains(">     9"), "{text}");
    assert!(explain_decision(&decisions(), 5).contains("decision 5 is not in the history"));
    let empty = History { decisions: vec![], ..decisions() };
    assert_eq!(history(&empty, true), "nothing was decided yet\n");
}

#[test]
fn units_are_for_people() {
    assert_eq!(bytes(17), "17 B");
    assert_eq!(bytes(1536), "1.5 KiB");
    assert_eq!(bytes(5 << 40), "5.0 TiB");
    assert_eq!(bytes(u64::MAX), "16384.0 PiB");
    assert_eq!(milliseconds(2345.0), "2.3 s");
    assert_eq!(format_ms_whole(999), "999 ms");
    assert_eq!(format_ms_whole(7_200_000), "2 h");
    assert_eq!(shorten("äöü", 2), "ä…");
}

#[test]
fn the_check_codes_are_those_of_monitoring_plugins() {
    let codes = [Verdict::Healthy, Verdict::Degraded, Verdict::Unavailable].map(check_code);
    assert_eq!(codes, [0, 1, 2]);
}

#[test]
fn no_table_breaks_a_name() {
    for name in ["packmaster-0", "shop-production-packmaster-in-zone-b-0"] {
        let mut told = three();
        told.nodes[0].name = name.into();
        told.nodes[1].state =
            format!("fetching a long and slow base from {name}, and waiting for its disk");
        let full = super::render_full_status(&told);
        for text in [full, members(&told).set_width(60).to_string()] {
            assert!(
                text.contains(&format!("\n {name} ")) && text.contains(&format!(" {name},")),
                "{text}"
            );
        }
    }
}
