//! Each problem is listed while its cause exists, and decides the result of `status --check`.

use packmaster_proto::control::proxy_trouble::Cause;
use packmaster_proto::control::{
    ArchiveDirectory, ArchiveReport, Archiver, CaKeyDisk, CatchUpReport, Chase, Decision,
    DirectoryAccess, EnrolmentReport, Exposure, FilesReport, LostEnd, Outrun, ProxyTrouble,
    TailLost, UnseenTail, UnseenTails,
};

use super::*;
use crate::admin::events::{EventDetector, EventKind};
use crate::admin::problems::Severity;
use crate::control::ARCHIVE_URL;
use crate::types::Now;

const HOUR_US: u64 = 3_600_000_000;

fn codes(view: &ClusterView) -> Vec<String> {
    status(view).problems.into_iter().map(|problem| problem.code).collect()
}

fn report(view: &mut ClusterView, id: u64) -> &mut NodeReport {
    edit(view, id).report_mut()
}

/// Gives the cluster an archive that is up to date and verified, and returns the report about it.
fn archive(view: &mut ClusterView) -> &mut ArchiveReport {
    let now_us = view.now_wall_us;
    view.sketch().settings.insert(ARCHIVE_URL.into(), "/share/shop".into());
    view.sketch().settings_changed.insert(ARCHIVE_URL.into(), 9);
    view.sketch().history = vec![Decision { index: 9, wall_us: now_us, ..Default::default() }];
    report(view, 3).archive.insert(ArchiveReport {
        url_changed: 9,
        current_wall_us: now_us,
        verified_wall_us: now_us,
        ..Default::default()
    })
}

/// Makes the cluster one that issues its own certificates, with the CA key on these nodes.
fn enrol(view: &mut ClusterView, holders: &[u64]) {
    for id in 1..=3 {
        let has_key = holders.contains(&id);
        report(view, id).enrolment =
            Some(EnrolmentReport { has_key, is_certified: true, ..Default::default() });
    }
}

fn exposure(view: &mut ClusterView, id: u64) -> &mut Exposure {
    let process = Process { pid: 7, data_dir: "/d".into(), ..Process::default() };
    report(view, id).process.insert(process).exposure.get_or_insert_default()
}

fn notice(view: &mut ClusterView, kind: OddityKind, age_ms: u64) {
    let oddity =
        Disbelief { node: 1, kind: kind.into(), age_ms, what: "odd".into(), times: 1, cause: None };
    report(view, 3).disbeliefs = vec![oddity];
}

fn troubled_proxy(view: &mut ClusterView, cause: Cause) {
    for id in 1..=3 {
        let trouble =
            ProxyTrouble { name: "web1".into(), cause: cause.into(), ..Default::default() };
        report(view, id).troubled_proxies = vec![trouble];
    }
}

fn outrun(chase: Chase) -> Outrun {
    let (own_bytes_per_s, clients_bytes_per_s, gap_bytes) = (1 << 20, 3 << 20, 20 << 20);
    Outrun { chase: chase.into(), own_bytes_per_s, clients_bytes_per_s, gap_bytes }
}

#[test]
fn a_node_that_cannot_gain_is_named_with_both_rates() {
    let mut view = cluster(3);
    edit(&mut view, 3).outrun = Some(outrun(Chase::MasterFile));
    let problem = &status(&view).problems[0];
    let text = "n3 cannot catch up with the master: it advances by 1.0 MiB/s, and clients write 3.0 MiB/s. It is \
        about 20.0 MiB behind.";
    assert_eq!((problem.subject.as_deref(), &problem.text[..]), (Some("n3"), text));
    silence(&mut view, 3);
    assert!(!codes(&view).contains(&"falling_behind".to_owned()));
}

type Damage = fn(&mut ClusterView);

/// Causes that leave the verdict healthy, and the one problem that each of them gives.
const BESIDE_THE_VERDICT: &[(&str, Damage)] = &[
    ("archive_failing", |view| archive(view).error = "refused".into()),
    ("archive_failing", |view| archive(view).prune_error = "refused".into()),
    ("archive_failing", |view| archive(view).diverged_folder = "v2-t0001".into()),
    ("directory_copied", |view| {
        enrol(view, &[1]);
        archive(view).error = "not written".into();
        report(view, 1).enrolment.as_mut().unwrap().copy_of = "/srv/site/shop.packmaster".into();
    }),
    ("archive_damaged", |view| archive(view).fault = "a piece is missing".into()),
    ("archive_behind", |view| archive(view).current_wall_us -= HOUR_US),
    ("archive_behind", |view| {
        archive(view).current_wall_us = 0;
        view.now_wall_us += HOUR_US;
    }),
    ("archive_unverified", |view| archive(view).verified_wall_us -= 91 * 24 * HOUR_US),
    ("archive_gap", |view| {
        let archive = archive(view);
        archive.gap = "between 1 and 2".into();
        archive.gap_found_wall_us = archive.current_wall_us;
    }),
    ("archive_taken_back", |view| {
        let archive = archive(view);
        archive.displaced_writer = "n1 on the host db1, in /srv/n1".into();
        archive.taken_back_wall_us = archive.current_wall_us;
    }),
    ("archive_not_shared", |view| {
        archive(view);
        report(view, 1).is_archive_unseen = true;
    }),
    ("backup_refused", |view| {
        let (wall_us, why) = (view.now_wall_us, "/backup has 1 B free".into());
        report(view, 2).refused_backup =
            Some(packmaster_proto::control::RefusedBackup { wall_us, why });
    }),
    ("backup_failing", |view| {
        let (first_wall_us, wall_us) = (view.now_wall_us, view.now_wall_us + 24 * HOUR_US);
        view.now_wall_us = wall_us;
        let why = "/backup is not a directory".into();
        report(view, 2).backup_attempts = Some(packmaster_proto::control::BackupAttempts {
            first_wall_us,
            wall_us,
            failed_wall_us: wall_us,
            why,
        });
    }),
    ("backup_old", |view| report(view, 1).backup_wall_us = 1),
    ("ca_key_missing", |view| enrol(view, &[])),
    ("ca_key_left", |view| {
        enrol(view, &[1, 2]);
        let disk = CaKeyDisk { disk_id: "0123".into(), name: "n4".into() };
        for id in 1..=3 {
            report(view, id).enrolment.as_mut().unwrap().key_disks = vec![disk.clone()];
        }
    }),
    ("client_port_open", |view| exposure(view, 2).open_socket_of_systemd = "[::]:2972".into()),
    ("client_port_open", |view| exposure(view, 2).open_to_all_pods = "0.0.0.0:2972".into()),
    ("peer_port_unchecked", |view| exposure(view, 2).unchecked_peer_port = "[::1]:3972".into()),
    ("private_database_open", |view| {
        enrol(view, &[1, 2]);
        report(view, 1).enrolment.as_mut().unwrap().passes_privacy_on = true;
        exposure(view, 1).has_only_sockets = true;
        exposure(view, 2).has_default_port = true;
    }),
    ("certificate_expiring", |view| {
        let expires_s = view.now_wall_us / 1_000_000 + 86_400;
        report(view, 1).certificate = Some(CertificateReport { expires_s, ..Default::default() });
    }),
    ("socket_lost", |view| report(view, 3).lost_socket = "/run/s: no directory".into()),
    ("clock_wrong", |view| report(view, 3).wall_us = HOUR_US),
    ("disk_slow", |view| report(view, 3).slow_disk_ms = 300),
    ("falling_behind", |view| edit(view, 3).outrun = Some(outrun(Chase::PackedFile))),
    ("falling_behind", |view| report(view, 3).outruns = vec![outrun(Chase::Archive)]),
    ("pack_slow", |view| {
        view.sketch().pack = Some(PackState { started_wall_us: 1, ..Default::default() })
    }),
    ("data_file_removed", |view| {
        report(view, 3).files = Some(FilesReport { nameless: "full".into(), ..Default::default() });
    }),
    ("transactions_lost", |view| {
        view.sketch().losses =
            vec![TailLost { at_wall_us: view.now_wall_us, ..Default::default() }];
    }),
    ("transactions_maybe_lost", |view| {
        let tails = vec![UnseenTail {
            node: 2,
            is_over: true,
            gone_wall_us: view.now_wall_us,
            ..Default::default()
        }];
        view.sketch().unseen_tails = Some(UnseenTails { tails });
    }),
    ("learner_not_in_sync", |view| {
        view.sketch().members.push(Member { id: 4, role: "learner".into(), ..Default::default() });
    }),
    ("duplicate_node", |view| notice(view, OddityKind::Stranger, 0)),
    ("configuration_differs", |view| notice(view, OddityKind::Configuration, 0)),
    ("proxy_not_ready", |view| troubled_proxy(view, Cause::NoData)),
    ("proxy_reaches_one_node", |view| {
        view.sketch().proxies.insert(5, 1);
        report(view, 1).proxies = vec![packmaster_proto::control::ProxyReport {
            id: 5,
            name: "web1".into(),
            reached: vec!["n1".into()],
            sole_node_ms: 20_000,
            ..Default::default()
        }];
    }),
    ("proxy_of_other_cluster", |view| report(view, 3).stray_proxies = vec!["web1".into()]),
];

#[test]
fn an_imported_file_that_a_service_cannot_retire_is_named_and_does_not_fail_the_check() {
    let mut view = cluster(3);
    enrol(&mut view, &[1, 2, 3]);
    report(&mut view, 1).enrolment.as_mut().unwrap().original_unretired = "/srv/shop.durus".into();
    assert_eq!(codes(&view), ["original_file_in_place"]);
    assert_eq!(render::exit_code_and_line(&status(&view)).0, 0);
}

#[test]
fn the_check_fails_and_says_why_although_the_verdict_is_healthy() {
    for (code, cause) in BESIDE_THE_VERDICT {
        let mut view = cluster(3);
        cause(&mut view);
        assert_eq!(codes(&view), [*code]);
        let status = status(&view);
        let problem = &status.problems[0];
        assert_eq!(status.verdict, Verdict::Healthy, "{code}");
        assert_eq!(
            render::exit_code_and_line(&status),
            (1, format!("Needs attention: {}", problem.text))
        );
        assert!(problem.advice.contains("  # "), "{problem:?}");
        assert_eq!(status.next.first(), Some(&problem.advice), "{code}");
        let text = render::short_status(&super::status(&view));
        assert!(text.starts_with("Healthy but NEEDS ATTENTION"), "{text}");
        assert!(text.contains(&format!(" {code}: ")), "{text}");
    }
}

#[test]
fn missing_commits_make_a_node_unavailable_and_the_restore_is_advised_before_the_acceptance() {
    let mut view = cluster(1);
    let lost_end = Some(LostEnd { evidence: vec![Default::default()], ..Default::default() });
    report(&mut view, 1).files = Some(FilesReport { lost_end, ..Default::default() });
    edit(&mut view, 1).lacks_commits = true;
    assert_eq!(codes(&view), ["commits_missing", "unavailable"]);
    let status = status(&view);
    assert_eq!(status.verdict, Verdict::Unavailable);
    assert!(
        status.next[0].starts_with("packmaster ctl restore --from BACKUP"),
        "{:?}",
        status.next
    );
    assert!(status.next[1].starts_with("packmaster ctl accept-loss"), "{:?}", status.next);
}

#[test]
fn a_member_that_takes_itself_for_a_single_node_with_missing_commits_stops_no_cluster() {
    let mut view = cluster(3);
    let lost_end = Some(LostEnd { evidence: vec![Default::default()], ..Default::default() });
    report(&mut view, 3).files = Some(FilesReport { lost_end, ..Default::default() });
    edit(&mut view, 3).lacks_commits = true;
    assert!(!codes(&view).iter().any(|code| code == "commits_missing"));
    assert_ne!(status(&view).verdict, Verdict::Unavailable);
}

#[test]
fn a_verdict_that_is_not_healthy_has_a_problem_that_explains_it() {
    let causes: [(&str, u8, Damage); 8] = [
        ("unavailable", 2, |view| view.sketch().fencing = Some(FenceCommand::default())),
        ("node_down", 1, |view| silence(view, 3)),
        ("node_not_in_sync", 1, |view| edit(view, 3).in_step = false),
        ("node_quarantined", 1, |view| edit(view, 3).quarantined = Some("its log is gone".into())),
        ("node_failing", 1, |view| edit(view, 3).failing = "its disk hangs".into()),
        ("no_raft_leader", 1, |view| view.raft_leader = None),
        ("failover_paused", 1, |view| view.sketch().paused = true),
        ("certificate_invalid", 1, |view| report(view, 3).certificate = Some(Default::default())),
    ];
    for (code, exit_status, cause) in causes {
        let mut view = cluster(3);
        cause(&mut view);
        assert_eq!(codes(&view), [code]);
        let status = status(&view);
        assert_eq!(render::exit_code_and_line(&status), (exit_status, status.summary.clone()));
    }
}

#[test]
fn the_check_succeeds_if_nobody_has_to_act() {
    let causes: [Damage; 8] = [
        |_| {},
        |view| exposure(view, 2).has_default_port = true,
        |view| enrol(view, &[1]),
        |view| _ = archive(view),
        // A new archive has time for its first upload and verification.
        |view| *archive(view) = ArchiveReport { url_changed: 9, ..Default::default() },
        |view| notice(view, OddityKind::Unprotected, 0),
        |view| notice(view, OddityKind::Number, 0),
        |view| {
            troubled_proxy(view, Cause::Silent);
            view.sketch().proxies.insert(5, 1);
            let other = packmaster_proto::control::ProxyReport {
                id: 5,
                name: "web2".into(),
                ..Default::default()
            };
            report(view, 1).proxies = vec![other];
        },
    ];
    for cause in causes {
        let mut view = cluster(3);
        cause(&mut view);
        let status = status(&view);
        assert_eq!(render::exit_code_and_line(&status), (0, status.summary.clone()));
    }
}

#[test]
fn a_notice_ends_with_its_cause() {
    let mut view = cluster(3);
    notice(&mut view, OddityKind::Stranger, 60_000);
    view.sketch().lost_transactions = 4;
    view.sketch().losses =
        vec![TailLost { at_wall_us: view.now_wall_us - 2 * HOUR_US, ..Default::default() }];
    archive(&mut view).gap = "between 1 and 2".into();
    assert_eq!(status(&view).summary, status(&cluster(3)).summary);
    assert_eq!(codes(&view), [""; 0]);

    // A node that is down cannot withdraw what it has reported.
    notice(&mut view, OddityKind::TurnsAway, 0);
    assert_eq!(codes(&view), ["connection_refused"]);
    silence(&mut view, 3);
    assert_eq!(codes(&view), ["node_down"]);
}

#[test]
fn a_remedy_comes_before_a_suggestion() {
    let mut view = cluster(3);
    enrol(&mut view, &[1]);
    archive(&mut view).error = "refused".into();
    let status = status(&view);
    assert!(status.next.len() == 2 && status.next[0] == status.problems[0].advice, "{status:?}");
}

#[test]
fn other_versions_are_understood() {
    let mut view = cluster(3);
    archive(&mut view).error = "refused".into();
    let mut json = serde_json::to_value(status(&view)).unwrap();
    json["problems"][0]["severity"] = "dire".into();
    let newer: Status = serde_json::from_value(json).unwrap();
    assert_eq!(newer.problems[0].severity, Severity::Warning);
}

#[test]
fn hooks_learn_of_a_problem_that_lasts_and_of_its_end() {
    let well = cluster(3);
    let mut failing = cluster(3);
    archive(&mut failing).error = "refused".into();
    let mut fenced = cluster(3);
    fenced.sketch().fencing = Some(FenceCommand::default());
    let mut detector = EventDetector::default();
    for (second, view, wanted) in [
        (0, &failing, ""),
        (1, &well, ""),
        (2, &failing, ""),
        (4, &failing, ""),
        (5, &failing, "archive_failing began"),
        (6, &well, ""),
        (9, &failing, ""),
        (10, &fenced, ""),
        (20, &fenced, "unavailable began"),
        (21, &well, ""),
        (24, &well, "archive_failing ended, unavailable ended"),
        (30, &well, ""),
    ] {
        let now = Now { mono_us: second * 1_000_000, wall_us: second * 1_000_000 };
        let mut found = Vec::new();
        for event in detector.detect_events(&status(view), &[], now) {
            let json = serde_json::to_value(&event).unwrap();
            assert_eq!(json.get("code").is_some(), event.event == EventKind::Problem, "{json}");
            found.extend(event.problem.map(|problem| format!("{} {}", problem.code, event.state)));
        }
        assert_eq!(found.join(", "), wanted, "at {second} s");
    }
}

#[test]
fn the_advice_about_an_archive_directory_depends_on_what_all_nodes_find() {
    use DirectoryAccess::{
        Creatable, Denied, InUse, NoParent, NotCreatable, NotWritable, OutsideSandbox, Writable,
    };

    let (yes, no) = (Some(true), Some(false));
    for (found, uids, can_use, advice) in [
        ([InUse, Writable, Creatable], [7, 8, 9], [yes, None, None], ""),
        ([NotCreatable; 3], [7, 7, 7], [no; 3], "sudo install -d -m 700 -o 7 /share/shop  # "),
        ([NotCreatable; 3], [7, 8, 7], [no; 3], "packmaster service --common-user  # "),
        ([InUse, Denied, InUse], [7, 8, 7], [yes, no, yes], "packmaster service --common-user  # "),
        ([Denied; 3], [7, 7, 7], [no; 3], "namei -l /share/shop  # "),
        (
            [NotWritable; 3],
            [7, 7, 7],
            [no; 3],
            "packmaster ctl config set archive.url /share/shop/",
        ),
        (
            [Writable, NotCreatable, InUse],
            [7, 7, 7],
            [None, no, yes],
            "ls -ld /share  # on the hosts of n2:",
        ),
        (
            [NotCreatable, NotCreatable, NoParent],
            [7, 7, 7],
            [no; 3],
            "ls -ld /share  # on the hosts of n3:",
        ),
        (
            [Denied, OutsideSandbox, Denied],
            [7, 7, 7],
            [no; 3],
            "packmaster service  # on the hosts of n2:",
        ),
    ] {
        let mut view = cluster(3);
        archive(&mut view);
        for (id, (access, uid)) in (1..).zip(found.into_iter().zip(uids)) {
            let check =
                ArchiveDirectory { url_changed: 9, access: access.into(), uid, is_service: true };
            report(&mut view, id).archive_directory = Some(check);
        }
        let shown = status(&view);
        assert_eq!(Vec::from_iter(shown.nodes.iter().map(|node| node.can_use_archive)), can_use);
        let printed =
            String::from_iter(shown.problems.iter().map(|problem| problem.advice.as_str()));
        assert!(printed.starts_with(advice), "{found:?}: {printed}");
        assert_eq!(printed.is_empty(), advice.is_empty(), "{found:?}: {printed}");

        // What a node has found at a former path says nothing about the present one.
        view.sketch().settings_changed.insert(ARCHIVE_URL.into(), 10);
        assert!(!codes(&view).contains(&"archive_not_shared".to_owned()));
    }
}

#[test]
fn a_node_that_has_never_heard_a_copy_learns_of_its_commits_from_another_node() {
    let mut view = cluster(3);
    silence(&mut view, 3);
    assert_eq!(codes(&view), ["node_down"]);
    report(&mut view, 2).met_copies =
        vec![packmaster_proto::control::MetCopy { node: 3, lone_commits: Some(7) }];
    assert_eq!(codes(&view), ["transactions_lost", "old_copy", "node_down"]);
}

#[test]
fn two_voters_are_a_problem_after_a_removal_or_when_no_third_follows() {
    const JOINED: (&str, u64) = ("member", 2);
    const LEARNER_JOINED: (&str, u64) = ("member added", 3);
    const REMOVED: (&str, u64) = ("member", 4);
    for (decisions, minutes, is_problem) in [
        (&[JOINED][..], 14, false),
        (&[JOINED], 15, true),
        (&[JOINED, LEARNER_JOINED], 0, false),
        (&[JOINED, REMOVED], 0, true),
        (&[JOINED, ("member leaves", 4)], 0, true),
        (&[JOINED, REMOVED, LEARNER_JOINED], 0, true),
        (&[REMOVED, JOINED], 0, false),
        (&[], 0, true),
    ] {
        let mut view = cluster(2);
        let wall_us = view.now_wall_us - minutes * 60_000_000;
        let decision = |(what, node): &(&str, u64)| Decision {
            what: what.to_string(),
            node: *node,
            wall_us,
            ..Default::default()
        };
        view.sketch().history = decisions.iter().map(decision).collect();
        assert_eq!(codes(&view) == ["two_voters"], is_problem, "{decisions:?}, {minutes}");
        let (exit_code, line) = render::exit_code_and_line(&status(&view));
        assert_eq!(
            (exit_code == 1, line.contains("only voters")),
            (is_problem, is_problem),
            "{line}"
        );
    }
}

#[test]
fn a_commit_limit_that_the_memory_may_not_hold_is_named() {
    use packmaster_proto::control::{MemoryLimit, Process};
    for (commit_bytes, expected) in [(25, &[][..]), (26, &["commit_limit_high"])] {
        let mut view = cluster(3);
        let memory = Some(MemoryLimit { bytes: 100, commit_bytes, ..Default::default() }.into());
        report(&mut view, 2).process = Some(Process { memory, ..Default::default() });
        assert_eq!(codes(&view), expected);
    }
}

#[test]
fn an_archive_that_is_behind_names_the_slow_part() {
    let explained = |lagging: &[u64], waits_for_disk| {
        let mut view = cluster(3);
        archive(&mut view).current_wall_us -= HOUR_US;
        view.sketch().archiver = Some(Archiver { node: 3, index: 9 });
        let report = CatchUpReport { is_behind: true, waits_for_disk, ..Default::default() };
        lagging.iter().for_each(|id| edit(&mut view, *id).catch_up = Some(report));
        let mut problems = status(&view).problems.into_iter();
        format!("{:?}", problems.find(|problem| problem.code == "archive_behind").unwrap())
    };
    assert!(explained(&[2], true).contains("connection to the store"));
    for (waits_for_disk, part) in
        [(true, "its disk is slow"), (false, "its link to the master is slow")]
    {
        let problem = explained(&[3], waits_for_disk);
        assert!(problem.contains("n3, which writes it") && problem.contains(part), "{problem}");
        assert!(!problem.contains("store"), "{problem}");
    }
}
