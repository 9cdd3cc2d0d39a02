//! Two data nodes and a witness.

use std::assert_matches;

use super::ways_back::{follow_advice, rescue, under_load};
use super::*;

fn wait_alone(cluster: &Cluster, alone: usize) {
    cluster.wait_for("one node to continue alone", |cluster| {
        let status = cluster.try_status_of(alone).ok()?;
        let is_master = status.master.as_ref() == Some(&cluster.nodes[alone].name);
        let is_alone = ["no second copy", "wait only for the master's disk"]
            .iter()
            .any(|words| status.summary.contains(words));
        (is_master && is_alone && status.survives_failures == 0).then_some(())
    });
}

#[test]
fn any_one_node_can_be_lost_while_clients_commit_and_pack() {
    let mut fixture = under_load("witness", Builder::default().witness(), 2, true);
    assert_eq!(fixture.cluster.wait_healthy().survives_failures, 1);
    let refused = fixture.cluster.ctl(&["member", "remove", "n3"]);
    assert!(refused.stderr.contains("without n3 it survives no failure"), "{refused:?}");
    for lost in ["master", "slave", "witness", "disk of the master"] {
        let master = fixture.cluster.master();
        let i = match lost {
            "slave" => 1 - master,
            "witness" => 2,
            _ => master,
        };
        fixture.harm(i);
        fixture.cluster.kill(i);
        fixture.wait_for_commits(&format!("commits without the {lost}"), 20);
        if lost != "witness" {
            wait_alone(&fixture.cluster, 1 - i);
        }
        if lost.starts_with("disk") {
            put_aside(&fixture.cluster, i, "lost");
            fixture.cluster.nodes[i].forget_import();
        }
        fixture.cluster.launch(i);
        if lost.starts_with("disk") {
            fixture.cluster.type_line(&fixture.cluster.advice(2, "member replace")).done();
        }
        fixture.cluster.wait_for("two copies", |cluster| {
            cluster.try_status_of(2).ok().filter(|status| status.survives_failures == 1)
        });
        fixture.healed(i);
    }
    let witness = &fixture.cluster.nodes[2];
    assert!(fs::metadata(witness.file()).unwrap().len() < 1000, "a witness keeps no data");
    assert!(Client::connect(witness.durus).and_then(|mut client| client.sync()).is_err());
    fixture.finish();
}

/// The slave and the witness are a majority in Raft, but the slave lacks a commit.
#[test]
fn a_dropped_voter_is_not_elected_unless_the_loss_is_accepted() {
    let mut cluster = Builder::default().shipped_timing().witness().start();
    let master = cluster.master();
    let slave = 1 - master;
    commit(&cluster, master, b"on both");
    cluster.wait_level();
    cluster.stop(slave);
    commit(&cluster, master, b"on the master alone");
    wait_alone(&cluster, master);
    cluster.kill(slave);
    cluster.kill(master);
    // The slave's disk does not show that it was dropped.
    cluster.kill(2);
    let shown = cluster.ctl(&["rescue", "show", cluster.nodes[slave].data.to_str().unwrap()]);
    assert_eq!(shown.done().json()["loss"]["accept_loss"], "unknown");

    [slave, 2].into_iter().for_each(|i| cluster.launch(i));
    let status = cluster.wait_for("the slave to learn that it was dropped", |cluster| {
        let status = cluster.try_status_of(slave).ok()?;
        (status.raft_leader.is_some() && status.summary.contains("no second copy"))
            .then_some(status)
    });
    assert_eq!((&*status.verdict, &status.master), ("unavailable", &None));
    let forced = cluster.ctl(&["promote", &cluster.nodes[slave].name, "--force"]);
    assert_eq!(forced.code, Some(1), "{forced:?}");
    put_aside(&cluster, master, "lost");
    rescue(&mut cluster, slave);
    assert_matches!(root(&cluster, master), Loaded::Record(it) if it.ends_with(b"on both"));
    cluster.finish();
}

/// (Regression: the slave was elected alone, and the master cut the commit off when it came back.)
#[test]
fn the_witness_remembers_what_a_rolled_back_disk_has_forgotten() {
    let mut cluster = Builder::default().witness().start();
    let master = cluster.master();
    let slave = 1 - master;
    commit(&cluster, master, b"old");
    cluster.ctl(&["verify", "--wait"]).done();
    cluster.wait_level();
    cluster.stop(slave);
    let older = snapshot(&cluster, slave);
    cluster.cont(slave);
    // If the copy has taken long, the master has gone on without the slave.
    cluster.wait_level();
    commit(&cluster, master, b"acknowledged");
    let seq = cluster.status_of(master).nodes[master].seq;
    cluster.wait_for("the witness to hear of the commit", |cluster| {
        cluster.try_status_of(2).ok().filter(|it| it.nodes[master].committed_seq >= seq)
    });
    [master, slave].into_iter().for_each(|i| cluster.stop(i));
    [master, slave].into_iter().for_each(|i| cluster.kill(i));
    put_back(&cluster, slave, &older);
    cluster.launch(slave);
    cluster.wait_for("the slave to notice", |cluster| {
        cluster.try_status_of(slave).ok()?.nodes[slave].state.find("quarantined")
    });
    cluster.launch(master);
    wait_back(&cluster);
    assert_matches!(root(&cluster, slave), Loaded::Record(it) if it.ends_with(b"acknowledged"));
    cluster.finish();
}

/// The returning node starts itself again, which must also work after an upgrade has replaced its program.
#[test]
fn what_was_given_up_is_kept_if_its_disk_returns() {
    let mut cluster = Builder::default().witness().start();
    let master = cluster.master();
    let slave = 1 - master;
    commit(&cluster, master, b"on both");
    cluster.wait_level();
    cluster.kill(slave);
    commit(&cluster, master, b"given up");
    wait_alone(&cluster, master);
    let early = cluster.ctl(&["promote", &cluster.nodes[slave].name, "--accept-loss"]);
    assert!(early.stderr.contains("nothing needs to be discarded"), "{early:?}");
    cluster.kill(master);
    // The node has to start again by itself below. Before that, its program is replaced, as by the upgrade of a
    // package.
    let program = cluster.dir().join("packmaster");
    let install = format!("install {} {}", packmaster().display(), program.display());
    cluster.type_line(&install).done();
    cluster.launch_by(slave, Command::new(&program));
    cluster.advice(slave, "--accept-loss");
    cluster.type_line(&install).done();
    let typed = cluster.advice(2, "--accept-loss");
    assert!(cluster.type_line(&typed).done().stdout.contains("would be lost"));
    cluster.type_line(&typed.replace("--dry-run", "")).done();
    assert_matches!(root(&cluster, slave), Loaded::Record(it) if it.ends_with(b"on both"));
    commit(&cluster, slave, b"afterwards");
    cluster.launch(master);
    assert_eq!(follow_advice(&cluster, slave), 1);
    assert_eq!(root(&cluster, master), root(&cluster, slave));
    cluster
        .type_line(&format!(
            "grep -r 'given up' {}/orphans/g*",
            cluster.nodes[master].data.display()
        ))
        .done();
    cluster.finish();
}

/// (Regressions: the learner's commits were given up, and a suspended master went on beside the new one.)
#[test]
fn no_loss_is_accepted_while_a_learner_has_more_or_the_master_may_run() {
    let mut cluster = Builder::default().witness().spares(1).start();
    let master = cluster.master();
    let slave = 1 - master;
    cluster.launch(3);
    (0..3).for_each(|i| _ = cluster.advice(i, "member add n4"));
    cluster.ctl(&["member", "add", "n4", "--role", "learner", "--wait"]).done();
    cluster.kill(slave);
    commit(&cluster, 3, b"also on the learner");
    wait_alone(&cluster, master);
    cluster.stop(master);
    cluster.launch(slave);
    let is_refused = |cluster: &Cluster, why: &str, flags: &[&str]| {
        let verb = [&["promote", &cluster.nodes[slave].name, "--accept-loss"], flags].concat();
        cluster.wait_for(why, |cluster| {
            let answer = cluster.ctl_on(2, &verb);
            assert_ne!(answer.code, Some(0), "{answer:?}");
            answer.stderr.find(why)
        });
    };
    is_refused(&cluster, "n4 has commits", &[]);
    is_refused(&cluster, "n4 has commits", &["--force"]);
    cluster.kill(3);
    is_refused(&cluster, "repeat this with --force", &[]);
    cluster.cont(master);
    cluster.launch(3);
    wait_back(&cluster);
    cluster.finish();
}

/// (Regression: nobody was elected, although the other node had everything.)
#[test]
fn with_durability_all_the_other_node_is_elected_when_the_disk_of_the_master_is_replaced() {
    let mut cluster = Builder::default().shipped_timing().witness().start();
    cluster.ctl(&["config", "set", "durability", "all"]).done();
    for all_restart in [false, true] {
        let master = cluster.master();
        let data = format!("acknowledged; all restart: {all_restart}");
        commit(&cluster, master, data.as_bytes());
        let stopped = if all_restart { vec![0, 1, 2] } else { vec![master] };
        stopped.iter().for_each(|i| cluster.kill(*i));
        put_aside(&cluster, master, &format!("lost-{all_restart}"));
        stopped.iter().for_each(|i| cluster.launch(*i));
        let typed = cluster.advice(2, "member replace");
        cluster.type_line(&format!("{typed} --timeout 60s")).done();
        wait_back(&cluster);
        assert_matches!(
            root(&cluster, master),
            Loaded::Record(found) if found.ends_with(data.as_bytes())
        );
    }
    cluster.finish();
}

#[test]
fn with_durability_all_the_advice_brings_commits_back_after_the_master_is_killed() {
    let mut cluster = Builder::default().shipped_timing().witness().start();
    cluster.ctl(&["config", "set", "durability", "all"]).done();
    let master = cluster.master();
    let slave = 1 - master;
    commit(&cluster, master, b"on both nodes");
    cluster.kill(master);
    cluster.type_line(&cluster.advice(2, "durability majority")).done();
    wait_alone(&cluster, slave);
    assert_matches!(
        root(&cluster, slave),
        Loaded::Record(found) if found.ends_with(b"on both nodes")
    );
    commit(&cluster, slave, b"alone");
    cluster.launch(master);
    wait_back(&cluster);
    cluster.finish();
}
