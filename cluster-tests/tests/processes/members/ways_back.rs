//! Every state of a node or a cluster has a way out: an automatic one, or a command that the status names. Each test
//! makes one state while stock clients commit, types what the status says, and checks the clients' history. Damage,
//! moves, clones, full disks and imported files are tested in other modules.

use std::assert_matches;

use cluster_tests::damage;

use super::*;

/// A cluster with a client at each of its first `data_nodes`.
pub fn under_load(name: &str, builder: Builder, data_nodes: usize, packs: bool) -> Fixture {
    let place = |host: usize| {
        let nodes = (0..data_nodes).map(|i| (host + i) % data_nodes).collect();
        Place { host, nodes, packs: packs && host == 0 }
    };
    Fixture::start(name, builder, &(0..data_nodes).map(place).collect::<Vec<_>>(), 53)
}

/// Types the commands for new disks that the status of node `asked` suggests, until the cluster survives a failure
/// again. Returns how many were needed.
pub fn follow_advice(cluster: &Cluster, asked: usize) -> usize {
    let mut typed = 0;
    cluster.wait_for("a whole cluster", |cluster| {
        let status = cluster.try_status_of(asked).ok()?;
        let line = status.next.iter().find(|line| line.contains("ctl member replace"));
        if let Some(line) = line.filter(|_| status.master.is_some()) {
            cluster.type_line(&line.replacen("  #", " --wait #", 1)).done();
            typed += 1;
        }
        (status.is_healthy() && status.survives_failures == 1).then_some(typed)
    })
}

/// Follows the advice of a running survivor through a rescue, and starts the other nodes.
pub fn rescue(cluster: &mut Cluster, survivor: usize) {
    let apply = cluster.wait_for("the command for a rescue", |cluster| {
        let shown = cluster.type_line(&cluster.advice(survivor, "rescue show")).done().stdout;
        Some(shown.split_once("next: ")?.1.trim().to_owned())
    });
    let is_chosen = |i: &usize| apply.contains(cluster.nodes[*i].data.to_str().unwrap());
    let chosen = (0..3).find(is_chosen).expect("the command names a directory");
    cluster.terminate(chosen);
    cluster.type_line(&apply).done();
    let running = cluster.running();
    (0..3).filter(|i| !running.contains(i)).for_each(|i| cluster.launch(i));
    assert_eq!(follow_advice(cluster, chosen), 2);
}

/// Kills the master, lets `harm` do something to it, and starts it. The way back must take that many commands.
fn master_comes_back(name: &str, commands: usize, harm: impl FnOnce(&mut Fixture, usize)) {
    let mut fixture = under_load(name, Builder::default().shipped_timing(), 3, false);
    let (master, [other, _]) = fixture.slaves();
    fixture.harm(master);
    fixture.cluster.kill(master);
    fixture.cluster.nodes[master].forget_import();
    fixture.wait_for_commits("commits without the old master", 10);
    harm(&mut fixture, master);
    fixture.cluster.launch(master);
    match commands {
        0 => _ = fixture.cluster.wait_healthy(),
        _ => assert_eq!(follow_advice(&fixture.cluster, other), commands),
    }
    fixture.healed(master);
    fixture.finish();
}

fn lose(cluster: &Cluster, i: usize, names: &[&str]) {
    names.iter().for_each(|name| fs::remove_file(cluster.nodes[i].data.join(name)).unwrap());
}

const IDENTITY: [&str; 2] = ["identity.toml", "identity-copy.toml"];
const RAFT_LOG: [&str; 2] = ["raft-a.log", "raft-b.log"];

/// Every combination of a lost identity, Raft log, promise and data. Only a disk that has nothing but data, or nothing,
/// needs a command.
#[test]
#[ignore = "the long run"]
fn long_run_any_of_its_files_are_lost() {
    let mut fixture = under_load("lost files", Builder::default().shipped_timing(), 3, false);
    for row in 0..16 {
        let (master, [other, _]) = fixture.slaves();
        fixture.harm(master);
        fixture.cluster.kill(master);
        fixture.cluster.nodes[master].forget_import();
        fixture.wait_for_commits("commits without the old master", 3);
        let cluster = &mut fixture.cluster;
        let file = fs::read_link(cluster.nodes[master].file()).unwrap();
        let is_foreign = row >= 0b1110;
        let identity = if is_foreign { &IDENTITY[..] } else { &IDENTITY[..1] };
        let parts =
            [&[file.to_str().unwrap(), "current.durus"][..], &["promise"], &RAFT_LOG, identity];
        (0..4).filter(|bit| row & 1 << bit != 0).for_each(|bit| lose(cluster, master, parts[bit]));
        cluster.launch(master);
        assert_eq!(follow_advice(cluster, other), usize::from(is_foreign), "row {row:04b}");
        cluster.wait_healthy();
        fixture.healed(master);
    }
    fixture.finish();
}

#[test]
fn the_host_is_lost() {
    let mut cluster = Cluster::start();
    commit(&cluster, 0, b"before");
    cluster.terminate(2);
    put_aside(&cluster, 2, "lost");
    cluster.move_ports(2, &[2]);
    cluster.launch(2);
    cluster.wait_for("the others to miss it", |cluster| {
        (0..2)
            .all(|i| cluster.try_status_of(i).is_ok_and(|it| it.nodes[2].state.contains("down")))
            .then_some(())
    });
    let peer = cluster.nodes[2].peer.to_string();
    cluster.ctl(&["member", "replace", "n3", "--peer", &peer, "--wait"]).done();
    assert_eq!(root(&cluster, 2), root(&cluster, 0));
    cluster.finish();
}

#[test]
#[ignore = "the long run"]
fn long_run_the_disk_is_rolled_back() {
    master_comes_back("rolled back", 0, |fixture, i| {
        let older = snapshot(&fixture.cluster, i);
        fixture.cluster.launch(i);
        fixture.cluster.wait_healthy();
        fixture.wait_for_commits("commits that the copy lacks", 20);
        fixture.cluster.kill(i);
        put_back(&fixture.cluster, i, &older);
    });
}

#[test]
#[ignore = "the long run"]
fn long_run_the_identity_is_lost() {
    master_comes_back("lost identity", 1, |Fixture { cluster, .. }, i| {
        lose(cluster, i, &IDENTITY);
        cluster.launch(i);
        assert!(!cluster.wait_ended(i).success());
        assert!(cluster.nodes[i].log_text().contains("move the directory away"));
        put_aside(cluster, i, "away");
    });
}

#[test]
#[ignore = "the long run"]
fn long_run_a_new_disk_is_let_in_by_the_setting_once_the_old_one_has_been_silent() {
    master_comes_back("automatic replacement", 0, |fixture, i| {
        fixture.cluster.ctl(&["config", "set", "repair.replaced_disk", "automatic"]).done();
        put_aside(&fixture.cluster, i, "lost");
        fixture.cluster.launch(i);
        fixture.cluster.advice((i + 1) % 3, "member replace");
        fixture.wait_for_commits("commits while the new disk waits", 50);
        assert!(!fixture.cluster.ctl(&["history"]).done().stdout.contains("disk replaced"));
        fixture.cluster.kill(i);
        fixture.cluster.ctl(&["config", "set", "repair.replace_after", "0s"]).done();
    });
}

#[test]
#[ignore = "the long run"]
fn long_run_the_disk_is_from_another_cluster_with_the_same_name_and_the_same_data() {
    master_comes_back("other cluster", 1, |Fixture { cluster, .. }, i| {
        let mut twin = Builder::default().import(&cluster.nodes[i].file()).start();
        assert_ne!(twin.wait_level().cluster_id, cluster.status().cluster_id);
        twin.terminate(i);
        put_back(cluster, i, &twin.nodes[i].data);
        drop(twin);
        cluster.launch(i);
        cluster.wait_for("the status to name it", |cluster| {
            let summary = cluster.try_status_of((i + 1) % 3).ok()?.summary;
            summary.find("another cluster of the same name")
        });
        cluster.terminate(i);
        put_aside(cluster, i, "away");
    });
}

/// Kills all nodes, the master last, so that it has every commit. Then lets `harm` do something, and starts them.
fn all_restart(name: &str, harm: impl FnOnce(&Cluster, [usize; 2])) -> (Fixture, usize) {
    let mut fixture = under_load(name, Builder::default(), 3, false);
    let (master, slaves) = fixture.slaves();
    for i in [slaves[0], slaves[1], master] {
        fixture.harm(i);
        if i == master {
            _ = fixture.cluster.terminate(i)
        } else {
            fixture.cluster.kill(i)
        }
        fixture.cluster.nodes[i].forget_import();
    }
    harm(&fixture.cluster, slaves);
    (0..3).for_each(|i| fixture.cluster.launch(i));
    (fixture, master)
}

#[test]
#[ignore = "the long run"]
fn long_run_most_files_are_damaged_and_nothing_is_missing() {
    let (fixture, _) = all_restart("most damaged", |cluster, slaves| {
        for file in slaves.map(|i| cluster.nodes[i].file()) {
            damage::cut_torn_end(&file);
            damage::flip(&file, damage::tail(&file) + 60);
        }
    });
    fixture.finish();
}

fn is_rescued(name: &str, harm: impl FnOnce(&Cluster, [usize; 2])) {
    let (mut fixture, survivor) = all_restart(name, harm);
    for i in 0..3 {
        fixture.cluster.wait_for("the node to answer", |cluster| cluster.try_status_of(i).ok());
    }
    rescue(&mut fixture.cluster, survivor);
    fixture.finish();
}

/// `ctl rescue show` must not count running nodes with empty disks as whole.
#[test]
#[ignore = "the long run"]
fn long_run_a_majority_is_lost() {
    is_rescued("lost majority", |cluster, slaves| {
        slaves.into_iter().for_each(|i| _ = put_aside(cluster, i, &format!("lost{i}")));
    });
}

/// Nodes that have lost their data, but still have a Raft leader, must join the rescued cluster.
#[test]
#[ignore = "the long run"]
fn long_run_most_data_files_are_lost() {
    is_rescued("two recovering", |cluster, slaves| {
        slaves.into_iter().for_each(|i| lose(cluster, i, &["g00000001.durus"]));
    });
}

#[test]
#[ignore = "the long run"]
fn long_run_all_raft_logs_are_lost() {
    is_rescued("no Raft logs", |cluster, _| (0..3).for_each(|i| lose(cluster, i, &RAFT_LOG)));
}

#[test]
#[ignore = "the long run"]
fn long_run_all_data_is_lost_and_a_backup_takes_its_place() {
    let mut cluster = Cluster::start();
    commit(&cluster, 0, b"in the backup");
    cluster.wait_level();
    let (data, backup) =
        (cluster.nodes[0].data.display().to_string(), cluster.dir().join("backup"));
    cluster.ctl(&["backup", backup.to_str().unwrap()]).done();
    (0..3).for_each(|i| cluster.kill(i));
    (0..3).for_each(|i| lose(&cluster, i, &["g00000001.durus"]));
    let show = format!("packmaster ctl rescue show {data}");
    assert!(cluster.type_line(&show).done().stdout.contains("put a backup in place"));
    cluster
        .type_line(&format!("cp --remove-destination {} {data}/current.durus", backup.display()))
        .done();
    let shown = cluster.type_line(&show).done().stdout;
    cluster.type_line(shown.split_once("next: ").expect("a command").1).done();
    (0..3).for_each(|i| cluster.launch(i));
    assert_eq!(follow_advice(&cluster, 0), 2);
    assert_matches!(root(&cluster, 2), Loaded::Record(it) if it.ends_with(b"in the backup"));
    cluster.finish();
}
