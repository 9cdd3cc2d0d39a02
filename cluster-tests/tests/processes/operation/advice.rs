//! The commands that `ctl status` suggests. Each test brings a cluster into the state in which a command is suggested,
//! types it exactly as printed, and checks that it solves the problem.

use std::fs;

use cluster_tests::child::Running;
use cluster_tests::client::{Client, Loaded, record};
use cluster_tests::cluster::{Builder, Cluster};
use packmaster_core::admin::advice::{Advice, NodeLocation};

/// A rate that makes a pack last until the test lifts it, and the size of an object that the pack must copy.
const SLOW_PACK: &str = "4KiB";
const LARGE: usize = 1 << 20;

/// Waits until the status of node `asked` suggests a command that contains `says`, and returns that line.
pub fn line(cluster: &Cluster, asked: usize, says: &str) -> String {
    cluster.wait_for(says, |cluster| {
        let status = cluster.try_status_of(asked).ok()?;
        status.next.into_iter().find(|line| line.contains(says))
    })
}

/// The master and the two slaves.
fn roles(cluster: &Cluster) -> (usize, usize, usize) {
    let master = cluster.master();
    (master, (master + 1) % 3, (master + 2) % 3)
}

/// Commits a new root through node `i`.
pub fn has_commits(cluster: &Cluster, i: usize, data: &[u8]) {
    let mut client = Client::connect(cluster.nodes[i].durus).unwrap();
    client.sync().unwrap();
    if let Loaded::NoSuchObject = client.load(0).unwrap() {
        client.new_oids(1).unwrap();
    }
    client.commit(&[(0, record(0, data, &[]))]).unwrap();
}

#[test]
fn advice_starts_a_node_that_does_not_answer() {
    let mut cluster = Builder::default().shipped_timing().start();
    let (master, slave, other) = roles(&cluster);
    let name = cluster.nodes[slave].name.clone();

    cluster.kill(slave);
    let start = line(&cluster, master, "so it is not running");
    assert!(start.starts_with("packmaster node --config /"), "{start}");
    cluster.launch_typed(slave, &start);
    cluster.wait_healthy();

    cluster.stop(slave);
    let restart = line(&cluster, master, &format!("{name} does not answer: it hangs"));
    assert!(restart.starts_with("packmaster serve --stop --data /"), "{restart}");
    cluster.launch_typed(slave, &restart);
    cluster.wait_healthy();

    cluster.kill(slave);
    cluster.kill(other);
    cluster.launch(other);
    line(&cluster, other, &start);
    cluster.launch(slave);
    cluster.wait_healthy();

    // No running process has heard the frozen node.
    cluster.stop(slave);
    [master, other].into_iter().for_each(|i| cluster.kill(i));
    [master, other].into_iter().for_each(|i| cluster.launch(i));
    let ask = line(&cluster, other, &format!("{name} does not answer, and has not"));
    let peer = cluster.nodes[slave].peer.to_string();
    assert!(ask.starts_with(&format!("packmaster status --node {peer}  #")), "{ask}");
    cluster.kill(slave);
    let answer = cluster.type_line(&ask);
    assert!(answer.code != Some(0) && answer.stderr.contains(&peer), "{answer:?}");
    cluster.launch(slave);
    cluster.wait_healthy();
    cluster.type_line(&ask).done();
    cluster.finish();
}

/// (Regressions: the cluster seemed to survive its master, and a node that was cut off advised to kill the majority.)
#[test]
#[ignore = "the long run"]
fn long_run_a_broken_network_is_named_and_no_node_is_to_be_killed() {
    let cluster = Builder::default().shipped_timing().lines().prefer(0).start();
    if cluster.master() != 0 {
        cluster.ctl(&["promote", "n1"]).done();
        cluster.wait_healthy();
    }
    let ways = [(1, 2), (2, 1), (0, 2), (2, 0)];
    ways[..2].iter().for_each(|(from, to)| cluster.lines().stall(*from, *to));
    cluster.type_line(&line(&cluster, 0, "n2 and n3 cannot reach each other")).done();
    let status = cluster.ctl_on(0, &["status"]).done().json();
    assert!(
        status["survives_failures"] == 0 && status["if_master_died"]["winner"].is_null(),
        "{status}"
    );
    assert!(cluster.ctl_on(0, &["what-if", "kill", "n1"]).done().json()["master"].is_null());

    ways[2..].iter().for_each(|(from, to)| cluster.lines().stall(*from, *to));
    cluster.type_line(&line(&cluster, 2, "n1 does not answer the node that was asked")).done();
    assert!(!cluster.status_of(2).next.concat().contains("kill"));
    ways.iter().for_each(|(from, to)| cluster.lines().resume(*from, *to));
    cluster.wait_healthy();
    cluster.finish();
}

#[test]
fn advice_resumes_elections_and_commits() {
    let mut cluster = Cluster::start();
    let (master, slave, other) = roles(&cluster);

    cluster.ctl(&["pause"]).done();
    let resume = line(&cluster, master, "automatic failover is off");
    let paused = cluster.status_of(master);
    assert_eq!((paused.verdict.as_str(), paused.survives_failures), ("degraded", 0), "{paused:#?}");
    let option = format!("--node {}", cluster.nodes[master].peer);
    let printed = cluster.type_line(&format!("packmaster status {option}")).done().stdout;
    assert!(printed.contains(&format!("next    packmaster ctl resume {option}")), "{printed}");
    cluster.type_line(&resume).done();
    cluster.wait_healthy();

    cluster.ctl(&["config", "set", "durability", "all"]).done();
    cluster.kill(slave);
    let go_on = line(&cluster, master, "commits continue without");
    cluster.type_line(&go_on).done();
    has_commits(&cluster, master, b"without it");
    cluster.kill(other);
    let history = line(&cluster, master, "shows what happened");
    let told = cluster.type_line(&history).done().stdout;
    assert!(told.contains("durability"), "{told}");
    cluster.launch(slave);
    cluster.launch(other);
    cluster.wait_healthy();
    cluster.finish();
}

#[test]
fn advice_shows_packs_and_kept_files() {
    let mut cluster = Cluster::start();
    let (master, slave, other) = roles(&cluster);
    has_commits(&cluster, master, &vec![7; LARGE]);
    cluster.ctl(&["config", "set", "pack.rate", SLOW_PACK]).done();
    cluster.ctl(&["pack"]).done();
    let follow = line(&cluster, other, "follow the pack");
    let shown = cluster.dir().join("shown");
    let said = || fs::read_to_string(&shown).unwrap();
    let mut following = cluster.shell(&format!("exec {follow}"));
    following.stdout(fs::File::create(&shown).unwrap());
    let _following = Running::start(&mut following);
    cluster.wait_for("the command to follow the pack", |_| said().find("\npack "));
    cluster.ctl(&["config", "set", "pack.rate", "default"]).done();
    cluster.wait_for("the command to show its end", |_| said().find(" · generation 2 · "));
    assert_eq!(cluster.wait_healthy().generation.map(|it| it.number), Some(2));

    cluster.kill(slave);
    // One older file is kept in any case.
    for _ in 0..2 {
        cluster.ctl(&["pack", "--wait"]).done();
    }
    let list = line(&cluster, master, "shows which older files are kept");
    let told = cluster.type_line(&list).done().stdout;
    assert!(told.contains(&cluster.nodes[slave].name), "{told}");
    cluster.launch(slave);
    cluster.wait_healthy();
    cluster.finish();
}

#[test]
fn advice_promotes_the_preferred_node() {
    let cluster = Builder::default().prefer(1).start();
    if cluster.master() == 1 {
        cluster.ctl(&["promote", "n1"]).done();
    }
    let asked = cluster.master();
    let home = line(&cluster, asked, "has priority 5 and is in sync");
    cluster.type_line(&home).done();
    assert_eq!(cluster.wait_healthy().master.as_deref(), Some("n2"));
    cluster.finish();
}

#[test]
fn advice_restores_lost_files() {
    let mut cluster = Cluster::start();
    let (master, slave, other) = roles(&cluster);
    has_commits(&cluster, master, b"something");
    cluster.wait_level();

    // Most nodes have lost their Raft log, so none of them can be helped by the others.
    let data = [slave, other].map(|i| cluster.nodes[i].data.clone());
    let kept = data[0].with_extension("kept");
    [slave, other].into_iter().for_each(|i| cluster.kill(i));
    cluster.type_line(&format!("cp -a {} {}", data[0].display(), kept.display())).done();
    for dir in &data {
        for log in ["raft-a.log", "raft-b.log"] {
            fs::remove_file(dir.join(log)).unwrap();
        }
    }
    [slave, other].into_iter().for_each(|i| cluster.launch(i));
    let name = cluster.nodes[slave].name.clone();
    let stop = line(&cluster, master, &format!("{name} has lost votes or promises"));
    cluster.type_line(&stop).done();
    cluster.wait_ended(slave);
    fs::rename(&data[0], data[0].with_extension("aside")).unwrap();
    fs::rename(&kept, &data[0]).unwrap();
    let (_, start) =
        stop.split_once("and start the node: ").expect("the line says how to start the node");
    cluster.launch_typed(slave, start);

    cluster.wait_for("the node to count", |cluster| {
        cluster.try_status_of(slave).ok()?.is_healthy().then_some(())
    });

    // A recovery ends with an election. Without the pause, it would be over before anybody could read the status.
    cluster.type_line("packmaster ctl pause").done();
    cluster.kill(slave);
    fs::remove_file(fs::canonicalize(cluster.nodes[slave].file()).unwrap()).unwrap();
    cluster.launch(slave);
    let watch = line(&cluster, master, "recovers automatically");
    let shown = cluster.dir().join("shown");
    let mut watching = cluster.shell(&format!("exec {watch}"));
    let mut watching = Running::start(watching.stdout(fs::File::create(&shown).unwrap()));
    cluster.wait_for("the command to show the recovery", |_| {
        assert_eq!(watching.try_wait().unwrap(), None, "{watch} has ended");
        fs::read_to_string(&shown).unwrap().find("recovering")
    });
    drop(watching);
    cluster.type_line(&line(&cluster, master, "ctl resume")).done();
    cluster.wait_for("the node to count again", |cluster| {
        cluster.try_status().ok()?.is_healthy().then_some(())
    });
    cluster.finish();
}

/// The test that types this suggestion, or why no test does.
fn proof(advice: &Advice) -> Result<&'static str, &'static str> {
    match advice {
        Advice::Start { .. } | Advice::Restart { .. } | Advice::AskIt { .. } => {
            Ok("advice_starts_a_node_that_does_not_answer")
        }
        Advice::Resume | Advice::GoOnWithMajority { .. } | Advice::ReadHistory => {
            Ok("advice_resumes_elections_and_commits")
        }
        Advice::AskHowFar { .. } => Ok("operation/status.rs, a_starting_node_says_how_far_it_is"),
        Advice::RenewProxyCertificate { .. } => {
            Ok("security/certificates.rs, proxies_and_administrators_are_warned")
        }
        Advice::RenewAuthority { .. } => {
            Ok("security/certificates.rs, a_chain_ends_with_its_earliest_certificate")
        }
        Advice::InviteAgain { .. } => {
            Ok("enrolment/authority.rs, certificates_renew_themselves_unless_revoked")
        }
        Advice::CopyAuthority { .. } => {
            Ok("enrolment/authority.rs, a_copy_of_the_authority_outlives_the_first_host")
        }
        Advice::ReplaceAuthority { .. } => {
            Ok("enrolment/authority.rs, a_lost_authority_is_replaced_while_clients_commit")
        }
        Advice::ResumeNode { .. } | Advice::UndoDrain { .. } => Ok("maintenance.rs"),
        Advice::FollowPack | Advice::ListGenerations => Ok("advice_shows_packs_and_kept_files"),
        Advice::PromoteBetter { .. } => Ok("advice_promotes_the_preferred_node"),
        Advice::ReplaceDisk { .. } => {
            Ok("processes/members.rs, a_new_disk_takes_the_place_of_a_lost_one")
        }
        Advice::SetAddress { .. } => Ok("processes/members.rs, a_node_moves_while_clients_commit"),
        Advice::AcceptLoss { .. } => {
            Ok("members/witness.rs, what_was_given_up_is_kept_if_its_disk_returns")
        }
        Advice::Rescue { .. } => Ok("members/ways_back.rs, a_majority_is_lost"),
        Advice::AddMember { .. } => {
            Ok("processes/members.rs, three_nodes_become_five_and_three_others_stay")
        }
        Advice::PutDirectoryBack { .. } | Advice::Watch { .. } => Ok("advice_restores_lost_files"),
        Advice::LookAtDisk { .. } | Advice::FreeSpaceToStart { .. } => {
            Ok("real_faults.rs, full_disk")
        }
        Advice::KeepRunning { .. } | Advice::LookAtDirectory { .. } => {
            Err("no test fills a disk so that a removed file cannot be restored")
        }
        Advice::FreeSpaceToPack { .. } => Err("the same command as for a full disk"),
        Advice::ReadLog { .. } => Ok("a_broken_network_is_named_and_no_node_is_to_be_killed"),
        Advice::CheckClock { .. } => {
            Err("it only shows the time; monitoring/page.py has a wrong clock")
        }
        Advice::PackAgain { .. } => Ok("incidents.rs, a_failed_pack_says_why_and_what_to_do"),
        Advice::CancelPack { .. } => {
            Err("no test makes one node fail during a pack that continues")
        }
        Advice::MeasureDisk { .. } => Err("vmstat is not installed on every machine"),
        Advice::FindConflicts { .. } => Ok("incidents.rs, a_storm_of_conflicts_points_at_ctl_top"),
        Advice::RepairFromBackup { .. } => {
            Ok("incidents.rs, the_same_damage_on_all_nodes_is_repaired_from_a_backup")
        }
        Advice::PackPastDamage { .. } | Advice::Salvage { .. } => {
            Ok("damaged_garbage.rs, damaged_live_data_stops_packs_until_it_is_replaced")
        }
        Advice::VerifyFile { .. } => Err("no test makes a sound disk build a wrong base"),
        Advice::RenewCertificate { .. } => {
            Ok("security.rs, an_expired_member_keeps_its_connections")
        }
        Advice::CheckConfiguration { .. } => {
            Ok("security.rs, renewed_certificates_are_used_without_losing_a_connection")
        }
        Advice::LookAtKernelLog { .. } => Err("dmesg is not permitted on every machine"),
    }
}

#[test]
fn every_advice_is_tested_or_has_a_reason_not_to_be() {
    let at = || NodeLocation {
        name: "n3".into(),
        host: "host3".into(),
        peer: "host3:3972".into(),
        process: None,
    };
    let why = || "why".to_string();
    let all = [
        Advice::FreeSpaceToStart { at: at(), why: why() },
        Advice::Start { at: at() },
        Advice::Restart { at: at() },
        Advice::AskIt { at: at() },
        Advice::Watch { at: at() },
        Advice::PutDirectoryBack { at: at() },
        Advice::ReplaceDisk { at: at() },
        Advice::SetAddress { at: at(), peer: "host4:3972".into() },
        Advice::AddMember { name: "n4".into(), peer: "host4:3972".into() },
        Advice::VerifyFile { at: at(), why: why() },
        Advice::KeepRunning { at: at(), why: why() },
        Advice::LookAtDirectory { at: at(), why: why() },
        Advice::LookAtDisk { at: at(), why: why() },
        Advice::LookAtKernelLog { at: at(), why: why() },
        Advice::RenewCertificate { at: at(), directory: "/etc/packmaster/tls".into(), why: why() },
        Advice::CheckConfiguration { at: at(), why: why() },
        Advice::FreeSpaceToPack { at: at(), why: why() },
        Advice::GoOnWithMajority { away: "n3".into() },
        Advice::AcceptLoss { name: "n2".into() },
        Advice::Rescue { peer: "host3:3972".into() },
        Advice::ReadLog { name: "n3".into(), why: why() },
        Advice::CheckClock { at: at(), ahead_s: 60 },
        Advice::PackAgain { why: why() },
        Advice::AskHowFar { at: at() },
        Advice::RenewProxyCertificate { name: why(), days_left: 2 },
        Advice::RenewAuthority { at: at(), why: why() },
        Advice::InviteAgain { at: at(), why: why() },
        Advice::CopyAuthority { at: at(), to: at() },
        Advice::ReplaceAuthority { why: why() },
        Advice::MeasureDisk { at: at(), ms: 300 },
        Advice::FindConflicts { percent: 80 },
        Advice::RepairFromBackup { at: at() },
        Advice::PackPastDamage { at: at() },
        Advice::Salvage { at: at() },
        Advice::ReadHistory,
        Advice::Resume,
        Advice::ResumeNode { name: "n3".into() },
        Advice::UndoDrain { name: "n3".into() },
        Advice::CancelPack { name: "n3".into(), phase: why() },
        Advice::FollowPack,
        Advice::ListGenerations,
        Advice::PromoteBetter { name: "n3".into(), priority: 5 },
    ];
    let mut typed = 0;
    for advice in &all {
        typed += usize::from(proof(advice).is_ok());
        let told = proof(advice).unwrap_or_else(|why| why);
        println!("suggestion: {:60} {told}", advice.command());
    }
    println!("suggestions: {typed} of {} kinds are tested", all.len());
    assert!(typed * 3 >= all.len() * 2, "most suggestions must be tested");
}
