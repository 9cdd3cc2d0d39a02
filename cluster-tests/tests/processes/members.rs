//! Members that join and leave, and members that lose their disk or get an older copy of it.

mod join;
mod old_state;
mod ways_back;
mod witness;

use std::assert_matches;
use std::fs;
use std::io::BufRead;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use cluster_tests::binary::packmaster;
use cluster_tests::child::{Limited, Running};
use cluster_tests::client::{Client, Loaded, record};
use cluster_tests::cluster::{Builder, Cluster};
use cluster_tests::fixture::{Fixture, Place};

fn commit(cluster: &Cluster, i: usize, data: &[u8]) {
    let mut client = Client::connect(cluster.nodes[i].durus).unwrap();
    client.sync().unwrap();
    if let Loaded::NoSuchObject = client.load(0).unwrap() {
        client.new_oids(1).unwrap();
    }
    client.commit(&[(0, record(0, data, &[]))]).unwrap();
}

fn root(cluster: &Cluster, i: usize) -> Loaded {
    Client::connect(cluster.nodes[i].durus).unwrap().load(0).unwrap()
}

#[track_caller]
fn wait_back(cluster: &Cluster) {
    cluster.wait_for("all nodes to be in step", |cluster| {
        cluster.try_status().ok().filter(|status| status.is_healthy() && status.is_level())
    });
}

/// Moves the data directory of a stopped node to another name.
fn put_aside(cluster: &Cluster, i: usize, name: &str) -> PathBuf {
    let aside = cluster.dir().join(name);
    fs::rename(&cluster.nodes[i].data, &aside).unwrap();
    aside
}

/// Copies the data directory of a stopped node.
fn snapshot(cluster: &Cluster, i: usize) -> PathBuf {
    let older = cluster.dir().join("older");
    cluster
        .type_line(&format!("cp -a {} {}", cluster.nodes[i].data.display(), older.display()))
        .done();
    older
}

fn put_back(cluster: &Cluster, i: usize, from: &Path) {
    let _ = fs::remove_dir_all(&cluster.nodes[i].data);
    fs::rename(from, &cluster.nodes[i].data).unwrap();
}

/// The slave's disk is lost, and the status says what to type. Later its old disk returns, which needs the same
/// command.
#[test]
fn a_new_disk_takes_the_place_of_a_lost_one() {
    let mut cluster = Cluster::start();
    let master = cluster.master();
    let (slave, other) = ((master + 1) % 3, (master + 2) % 3);
    let name = cluster.nodes[slave].name.clone();
    commit(&cluster, master, b"before");
    cluster.ctl(&["pack", "--wait"]).done();
    cluster.kill(slave);
    let old = put_aside(&cluster, slave, "old");
    commit(&cluster, master, b"without it");
    cluster.wait_missed(slave);

    let early = cluster.ctl(&["member", "replace", &name]);
    assert!(early.code == Some(1) && early.stderr.contains("does not answer"), "{early:?}");
    cluster.launch(slave);
    let typed = cluster.advice(other, &format!("ctl member replace {name}"));
    let verify = cluster.ctl_on(slave, &["verify", "--wait"]);
    assert!(verify.code == Some(1), "{verify:?}");
    let told = cluster.type_line(&format!("{typed} --dry-run")).done().stdout;
    assert!(told.contains("would be admitted"), "{told}");
    cluster.type_line(&typed).done();
    wait_back(&cluster);
    let again = cluster.ctl(&["member", "replace", &name]);
    assert!(again.code == Some(0) && again.stdout.contains("\"changed\": false"), "{again:?}");

    // The new disk counts: without another node, it is needed for every commit.
    cluster.kill(other);
    commit(&cluster, master, b"with the new disk");
    cluster.launch(other);
    wait_back(&cluster);

    cluster.kill(slave);
    put_aside(&cluster, slave, "new");
    put_back(&cluster, slave, &old);
    cluster.launch(slave);
    let typed = cluster.advice(other, &format!("ctl member replace {name}"));
    cluster.type_line(&typed).done();
    wait_back(&cluster);
    assert_eq!(root(&cluster, slave), root(&cluster, master));
    let list = cluster.ctl(&["member", "list"]).done().json();
    assert_eq!(list.as_array().map(Vec::len), Some(3), "{list}");
    cluster.finish();
}

/// A suspended voter stands for an election, during which no voter is in step either.
#[test]
#[ignore = "the long run"]
fn long_run_the_command_for_a_new_disk_waits_until_the_others_are_in_step() {
    let mut cluster = Builder::default().shipped_timing().nodes(5).start();
    let master = cluster.master();
    let (lost, late) = ((master + 1) % 5, (master + 2) % 5);
    cluster.kill(lost);
    put_aside(&cluster, lost, "old");
    cluster.launch(lost);
    let name = cluster.nodes[lost].name.clone();
    cluster.advice(master, &format!("ctl member replace {name}"));
    cluster.stop(late);
    let is_behind = format!("{} is not in sync", cluster.nodes[late].name);
    cluster.wait_for("a refusal", |cluster| {
        let tried = cluster.ctl(&["member", "replace", &name, "--dry-run", "--timeout", "1s"]);
        (tried.code == Some(1) && tried.stderr.contains(&is_behind)).then_some(())
    });

    let mut line = cluster.shell(&format!("packmaster ctl member replace {name} --timeout 90s"));
    let mut typed = Running::start(line.stdout(Stdio::null()).stderr(Stdio::piped()));
    let mut said = typed.take_stderr().lines();
    let first = said.next().unwrap().unwrap();
    assert!(first.starts_with("not yet"), "{first}");
    cluster.cont(late);
    assert!(typed.status_in_time().unwrap().success(), "{:?}", said.collect::<Vec<_>>());
    wait_back(&cluster);
    cluster.finish();
}

/// With `--wait`, the command may be typed before the node has started.
#[test]
fn the_command_for_a_new_disk_waits_for_its_first_heartbeat() {
    let mut cluster = Cluster::start();
    commit(&cluster, 0, b"before");
    let master = cluster.master();
    let lost = (master + 1) % 3;
    cluster.kill(lost);
    put_aside(&cluster, lost, "old");
    cluster.wait_missed(lost);
    let (name, asked) = (&cluster.nodes[lost].name, cluster.nodes[master].peer);
    let line =
        format!("exec packmaster ctl member replace {name} --wait --timeout 90s --node {asked}");
    let mut typed =
        Running::start(cluster.shell(&line).stdout(Stdio::null()).stderr(Stdio::piped()));
    let mut said = typed.take_stderr().lines();
    let first = said.next().unwrap().unwrap();
    assert!(first.starts_with("not yet"), "{first}");
    cluster.launch(lost);
    assert!(typed.status_in_time().unwrap().success(), "{:?}", said.collect::<Vec<_>>());
    wait_back(&cluster);
    assert_eq!(root(&cluster, lost), root(&cluster, master));
    cluster.finish();
}

/// Two of three nodes lose their disks, and start before the third one.
#[test]
fn new_disks_form_no_cluster_beside_a_survivor() {
    let mut cluster = Builder::default().shipped_timing().start();
    commit(&cluster, 0, b"kept");
    cluster.wait_level();
    for i in 0..3 {
        cluster.terminate(i);
    }
    let kept = [1, 2].map(|i| put_aside(&cluster, i, &format!("kept{i}")));
    for i in [1, 2] {
        cluster.launch(i);
    }
    let status = cluster.wait_for("both to see each other", |cluster| {
        let status = cluster.try_status_of(1).ok()?;
        status.node("n3").answering.then_some(status)
    });
    assert!(status.master.is_none() && status.node("n2").state.starts_with("new: "), "{status:#?}");
    cluster.launch(0);
    for _ in 0..20 {
        let status =
            cluster.wait_for("the survivor to answer", |cluster| cluster.try_status_of(0).ok());
        assert!(status.master.is_none() && status.node("n1").seq > 0, "{status:#?}");
        std::thread::sleep(std::time::Duration::from_millis(100));
    }
    for (i, dir) in [1, 2].into_iter().zip(&kept) {
        cluster.terminate(i);
        put_back(&cluster, i, dir);
        cluster.launch(i);
    }
    wait_back(&cluster);
    assert_ne!(root(&cluster, 1), Loaded::NoSuchObject);
    cluster.finish();
}

#[test]
fn data_is_not_called_safe_while_the_majority_includes_an_older_copy() {
    let mut cluster = Cluster::start();
    cluster.terminate(2);
    let older = snapshot(&cluster, 2);
    // The next elections need the promise of n3.
    cluster.kill(0);
    for _ in 0..2 {
        cluster.kill(1);
        [1, 2].into_iter().for_each(|i| cluster.launch(i));
        cluster.wait_for("a master", |cluster| {
            cluster.try_status_of(1).ok().filter(|status| status.node("n3").in_step)
        });
        commit(&cluster, 1, b"newer");
        cluster.kill(2);
    }
    cluster.kill(1);
    put_back(&cluster, 2, &older);
    [1, 2].into_iter().for_each(|i| cluster.launch(i));
    cluster.wait_for("the status to name the copy", |cluster| {
        let shown = cluster.type_line("packmaster ctl status").stdout;
        shown.find("data depends on missing nodes").and(shown.find("node_quarantined: n3"))
    });
    cluster.launch(0);
    cluster.wait_healthy();
    cluster.finish();
}

/// As after restoring a snapshot of a virtual machine. The node fetches only what the copy lacks.
#[test]
fn an_older_copy_of_a_directory_comes_back_by_itself() {
    let mut cluster = Cluster::start();
    let master = cluster.master();
    let slave = (master + 1) % 3;
    commit(&cluster, master, &vec![7; 1 << 20]);
    cluster.wait_level();
    cluster.kill(slave);
    let older = snapshot(&cluster, slave);
    cluster.launch(slave);
    cluster.wait_healthy_at(slave);
    // The copy lacks the promise of this election, and the commit.
    cluster.ctl(&["promote", &cluster.nodes[(master + 2) % 3].name]).done();
    commit(&cluster, master, b"newer");
    cluster.wait_level();

    cluster.kill(slave);
    put_back(&cluster, slave, &older);
    cluster.launch(slave);
    // Its file may catch up before it notices what its Raft log lacks.
    cluster.wait_logged(slave, "lacks what this node has reported", 1);
    // It does not read its file twice.
    cluster.wait_logged(slave, "starting again with the verified file", 1);
    cluster.wait_logged(slave, "takes part again", 1);
    wait_back(&cluster);
    assert_eq!(root(&cluster, slave), root(&cluster, master));
    cluster.finish();
}

/// Waits until exactly these nodes are members, and all of them are in step.
#[track_caller]
fn wait_members(cluster: &Cluster, names: &[&str]) {
    cluster.wait_for("the members to change", |cluster| {
        let status = cluster.try_status().ok().filter(|status| status.is_healthy())?;
        let now: Vec<&str> = status.nodes.iter().map(|node| node.name.as_str()).collect();
        let settled = |role: &str| ["master", "slave"].contains(&role);
        (now == names && status.nodes.iter().all(|node| settled(&node.role))).then_some(())
    });
}

/// Types what the status suggests for a node that asks to join.
fn add(cluster: &mut Cluster, i: usize) {
    cluster.launch(i);
    let name = cluster.nodes[i].name.clone();
    let typed = cluster.advice(cluster.running()[0], &format!("ctl member add {name}"));
    cluster.type_line(&format!("{typed} --dry-run")).done();
    cluster.type_line(&typed).done();
}

fn remove(cluster: &mut Cluster, i: usize) {
    let name = cluster.nodes[i].name.clone();
    cluster.ctl(&["member", "remove", &name, "--force", "--reason", "test"]).done();
    assert!(cluster.wait_ended(i).success(), "a removed node ends without an error");
}

/// Every host is replaced, one after the other, while stock clients commit and pack. At the end, no first member is
/// left.
#[test]
#[ignore = "the long run"]
fn long_run_three_nodes_become_five_and_three_others_stay() {
    let place = |nodes: [usize; 4], packs| Place { host: nodes[0], nodes: nodes.to_vec(), packs };
    let clients =
        [place([0, 3, 4, 5], false), place([1, 4, 5, 3], true), place([2, 5, 3, 4], false)];
    let mut fixture = Fixture::start("members", Builder::default().spares(3), &clients, 41);
    add(&mut fixture.cluster, 3);
    wait_members(&fixture.cluster, &["n1", "n2", "n3", "n4"]);
    add(&mut fixture.cluster, 4);
    wait_members(&fixture.cluster, &["n1", "n2", "n3", "n4", "n5"]);
    fixture.add_client(&place([4, 5, 3, 2], false));
    // Five nodes survive the loss of two, and a restarted one knows the new members although its configuration does
    // not.
    let master = fixture.cluster.master();
    let others: Vec<usize> = (0..5).filter(|i| *i != master).take(2).collect();
    for &i in &others {
        fixture.harm(i);
        fixture.cluster.kill(i);
    }
    fixture.wait_for_commits("commits with three of five", 20);
    others.iter().for_each(|i| fixture.cluster.launch(*i));
    wait_members(&fixture.cluster, &["n1", "n2", "n3", "n4", "n5"]);
    others.iter().for_each(|i| fixture.healed(*i));

    for i in [0, 1] {
        fixture.harm(i);
        remove(&mut fixture.cluster, i);
    }
    wait_members(&fixture.cluster, &["n3", "n4", "n5"]);
    add(&mut fixture.cluster, 5);
    wait_members(&fixture.cluster, &["n3", "n4", "n5", "n6"]);
    fixture.harm(2);
    remove(&mut fixture.cluster, 2);
    wait_members(&fixture.cluster, &["n4", "n5", "n6"]);
    let late = fixture.cluster.ctl(&["member", "remove", "n1"]);
    assert!(late.code == Some(0) && late.stdout.contains("\"changed\": false"), "{late:?}");
    fixture.wait_for_commits("commits without any first member", 20);
    // All nodes restart at once, each with a configuration that lists former members.
    for i in 3..6 {
        fixture.harm(i);
        fixture.cluster.kill(i);
    }
    (3..6).for_each(|i| fixture.cluster.launch(i));
    wait_members(&fixture.cluster, &["n4", "n5", "n6"]);
    (3..6).for_each(|i| fixture.healed(i));
    fixture.finish();
}

/// The configuration of the first node lists only itself. (Regression: after the loss of its disk, it began a second
/// cluster, and acknowledged commits in it.)
#[test]
fn one_node_grows_loses_its_disk_and_stays_alone_again() {
    let mut cluster = Builder::default().nodes(1).spares(2).start();
    commit(&cluster, 0, b"alone");
    add(&mut cluster, 1);
    add(&mut cluster, 2);
    wait_members(&cluster, &["n1", "n2", "n3"]);
    cluster.kill(0);
    let old = put_aside(&cluster, 0, "old");
    commit(&cluster, 1, b"without the first");
    cluster.launch(0);
    let typed = cluster.advice(1, "ctl member replace n1");
    cluster.type_line(&format!("{typed} --wait")).done();
    let now = root(&cluster, 0);
    assert_matches!(&now, Loaded::Record(it) if it.ends_with(b"without the first"));
    wait_members(&cluster, &["n1", "n2", "n3"]);

    // A node that was down while it was removed learns of it when it starts.
    cluster.kill(2);
    cluster.ctl(&["member", "remove", "n3", "--force", "--reason", "test", "--wait"]).done();
    cluster.launch(2);
    assert!(cluster.wait_ended(2).success());
    cluster.ctl(&["member", "remove", "n2", "--force", "--reason", "test", "--wait"]).done();
    assert!(cluster.wait_ended(1).success());
    commit(&cluster, 0, b"alone again");
    wait_members(&cluster, &["n1"]);
    fs::remove_dir_all(old).unwrap();
    cluster.finish();
}

#[test]
fn a_learner_serves_clients_and_delays_no_commit() {
    let mut cluster = Builder::default().spares(1).start();
    cluster.launch(3);
    let typed = cluster.advice(0, "ctl member add n4");
    cluster.type_line(&format!("{typed} --role learner --wait")).done();
    let status = cluster.status();
    let learner = status.node("n4");
    assert!(learner.role == "learner" && learner.in_step, "{status:#?}");
    commit(&cluster, 3, b"through the learner");
    cluster.stop(3);
    commit(&cluster, 0, b"without it");
    cluster.cont(3);
    cluster.ctl(&["member", "remove", "n4", "--wait"]).done();
    assert!(cluster.wait_ended(3).success());
    wait_members(&cluster, &["n1", "n2", "n3"]);
    cluster.finish();
}

/// The host of a slave is replaced by another one. Only its own configuration is edited.
#[test]
fn a_node_moves_while_clients_commit() {
    let place = |nodes: [usize; 3]| Place { host: nodes[0], nodes: nodes.to_vec(), packs: false };
    let clients = [place([0, 1, 2]), place([1, 2, 0]), place([2, 0, 1])];
    let mut fixture = Fixture::start("moved member", Builder::default(), &clients, 43);
    let (master, [moved, other]) = fixture.slaves();
    let name = fixture.cluster.nodes[moved].name.clone();
    fixture.harm(moved);
    fixture.cluster.terminate(moved);
    fixture.cluster.move_ports(moved, &[moved]);
    fixture.cluster.launch(moved);
    let peer = fixture.cluster.nodes[moved].peer;
    let typed = fixture.cluster.advice(master, &format!("ctl member set {name} --peer {peer}"));
    fixture.cluster.type_line(&format!("{typed} --reason moved --wait")).done();
    fixture.cluster.wait_healthy();
    fixture.healed(moved);
    // The moved node counts, also for a node that has its old address in the configuration.
    for i in [other, master] {
        fixture.harm(i);
        fixture.cluster.kill(i);
        fixture.wait_for_commits("commits with the moved node", 20);
        fixture.cluster.launch(i);
        fixture.cluster.wait_healthy();
        fixture.healed(i);
    }
    let list = fixture.cluster.ctl(&["member", "list"]).done().stdout;
    let node = &fixture.cluster.nodes[moved];
    assert!(
        [node.peer, node.durus, node.http].iter().all(|it| list.contains(&it.to_string())),
        "{list}"
    );
    let history = fixture.cluster.ctl(&["history"]).done().stdout;
    assert!(history.contains("Reason: moved"), "{history}");
    fixture.finish();
}

/// With TLS nobody has to type anything.
#[test]
fn a_certificate_proves_who_has_moved() {
    let mut cluster = Builder::default().tls().start();
    let moved = (cluster.master() + 1) % 3;
    cluster.terminate(moved);
    cluster.move_ports(moved, &[moved]);
    cluster.launch(moved);
    cluster.wait_healthy_at(moved);
    commit(&cluster, moved, b"moved");
    cluster.finish();
}

/// All nodes get new addresses at once, so no majority can agree on them before the nodes find each other. The second
/// time, the replicated state has addresses that are not those of the first configuration.
#[test]
fn all_nodes_move_at_once_and_again() {
    let mut cluster = Cluster::start();
    for round in ["once", "again"] {
        (0..3).for_each(|i| _ = cluster.terminate(i));
        (0..3).for_each(|i| cluster.move_ports(i, &[0, 1, 2]));
        (0..3).for_each(|i| cluster.launch(i));
        cluster.wait_healthy();
        commit(&cluster, 0, round.as_bytes());
        cluster.wait_for("the new addresses to be agreed", |cluster| {
            let list = cluster.ctl(&["member", "list"]).done().stdout;
            cluster.nodes.iter().all(|node| list.contains(&node.peer.to_string())).then_some(())
        });
    }
    cluster.finish();
}

/// The master becomes a learner and a voter again, under load.
#[test]
#[ignore = "the long run"]
fn long_run_a_master_becomes_a_learner_and_a_voter_again() {
    let place = |nodes: [usize; 3]| Place { host: nodes[0], nodes: nodes.to_vec(), packs: false };
    let clients = [place([0, 1, 2]), place([1, 2, 0]), place([2, 0, 1])];
    let mut fixture = Fixture::start("changed roles", Builder::default(), &clients, 47);
    let master = fixture.cluster.master();
    let name = fixture.cluster.nodes[master].name.clone();
    let learner = ["member", "set", &name, "--role", "learner"];
    let refused = fixture.cluster.ctl(&learner);
    assert!(refused.stderr.contains("or use --force"), "{refused:?}");
    fixture
        .cluster
        .ctl(&[&learner[..], &["--force", "--reason", "test", "--wait"]].concat())
        .done();
    fixture.wait_for_commits("commits with a learner", 20);
    fixture.harm(master);
    fixture.cluster.kill(master);
    fixture.wait_for_commits("commits without the learner", 20);
    fixture.cluster.launch(master);
    fixture.cluster.wait_healthy();
    fixture.healed(master);
    assert_eq!(fixture.cluster.wait_healthy().node(&name).role, "learner");
    fixture.cluster.ctl(&["member", "set", &name, "--role", "voter", "--wait"]).done();
    wait_members(&fixture.cluster, &["n1", "n2", "n3"]);
    fixture.finish();
}
