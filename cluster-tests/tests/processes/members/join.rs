//! Nodes without a list of members: `packmaster cluster init`, and `join`.

use cluster_tests::cluster::{Certificates, Ctl};

use super::*;

fn init(cluster: &Cluster, i: usize) -> Ctl {
    let config = cluster.dir().join(format!("{}.toml", cluster.nodes[i].name));
    cluster.type_line(&format!("packmaster cluster init --config {}", config.display()))
}

#[test]
fn one_node_forms_the_cluster_and_the_others_join_in_any_order() {
    let mut cluster = Builder::default().join().tls().prepare();
    for i in [1, 2] {
        cluster.launch(i);
        cluster.wait_for("the node to wait", |cluster| {
            cluster.nodes[i].log_text().find("cluster init")
        });
    }
    init(&cluster, 0).done();
    assert!(init(&cluster, 0).done().stdout.contains("belongs to the cluster already"));
    cluster.launch(0);
    cluster.wait_healthy();
    commit(&cluster, 0, b"first");
    for name in ["n3", "n2"] {
        let typed = cluster.advice(0, &format!("member add {name}"));
        cluster.type_line(&format!("{typed} --wait")).done();
    }
    wait_members(&cluster, &["n1", "n3", "n2"]);
    let id = cluster.wait_level().cluster_id.expect("a cluster has an id");

    // The first node loses its Raft log, and with it all knowledge of the others.
    cluster.kill(0);
    for name in ["raft-a.log", "raft-b.log"] {
        fs::remove_file(cluster.nodes[0].data.join(name)).unwrap();
    }
    cluster.launch(0);
    wait_back(&cluster);

    // It loses its disk, and starts while no other node runs.
    cluster.kill(0);
    put_aside(&cluster, 0, "lost");
    assert!(init(&cluster, 0).stderr.contains("exists already"));
    [1, 2].into_iter().for_each(|i| cluster.kill(i));
    cluster.launch(0);
    cluster
        .wait_for("the node to wait", |cluster| cluster.nodes[0].log_text().find("cluster init"));
    [1, 2].into_iter().for_each(|i| cluster.launch(i));
    cluster.master();
    commit(&cluster, 1, b"second");
    let typed = cluster.advice(1, "member replace n1");
    cluster.type_line(&format!("{typed} --wait")).done();
    assert_eq!(cluster.wait_level().cluster_id, Some(id));
    assert_eq!(root(&cluster, 0), root(&cluster, 1));

    // A renamed node loses its disk, and its configuration still has the former name.
    cluster.ctl(&["member", "set", "n2", "--name", "db2", "--wait"]).done();
    cluster.nodes[1].name = "db2".into();
    cluster.terminate(1);
    cluster.wait_for("n1 to miss the node", |cluster| {
        cluster.try_status_of(0).ok().filter(|status| !status.is_healthy())
    });
    put_aside(&cluster, 1, "renamed");
    cluster.launch(1);
    assert_eq!(super::ways_back::follow_advice(&cluster, 0), 1);
    cluster.finish();
}

#[test]
fn the_suggested_command_adds_a_node_with_the_role_in_its_configuration() {
    let mut cluster = Builder::default().nodes(2).join().prepare();
    let config = cluster.dir().join("n2.toml");
    let text = fs::read_to_string(&config).unwrap();
    fs::write(&config, format!("role = 'learner'\n{text}")).unwrap();
    assert!(init(&cluster, 1).stderr.contains("must be a voter"));
    init(&cluster, 0).done();
    [0, 1].into_iter().for_each(|i| cluster.launch(i));
    let typed = cluster.advice(0, "member add n2");
    cluster.type_line(&format!("{typed} --wait")).done();
    assert_eq!(cluster.wait_healthy().nodes[1].role, "learner");
    cluster.finish();
}

/// (Regression: it outlived the program that had started it.)
#[test]
fn a_node_that_waits_for_its_cluster_ends_with_its_standard_input() {
    let mut cluster = Builder::default().join().prepare();
    // The standard input of the harness's nodes has ended from the start.
    let mut command = Command::new("sh");
    command.args(["-c", r#"exec "$0" "$@" --exit-with-stdin"#]).arg(packmaster());
    cluster.launch_by(0, command);
    assert_eq!(cluster.wait_ended(0).code(), Some(1), "{}", cluster.nodes[0].log_text());
}

/// (Regression: both sides went on acknowledging commits.)
#[test]
fn a_copy_from_before_the_cluster_grew_stops_when_a_member_reaches_it() {
    let mut cluster = Builder::default().nodes(1).spares(2).start();
    commit(&cluster, 0, b"alone");
    cluster.terminate(0);
    let older = snapshot(&cluster, 0);
    cluster.launch(0);
    cluster.wait_healthy();
    [1, 2].into_iter().for_each(|i| add(&mut cluster, i));
    wait_members(&cluster, &["n1", "n2", "n3"]);
    (0..3).for_each(|i| cluster.kill(i));
    put_back(&cluster, 0, &older);
    cluster.launch(0);
    cluster.wait_healthy();
    [1, 2].into_iter().for_each(|i| cluster.launch(i));
    cluster.wait_for("the copy to stop", |cluster| {
        cluster.try_status_of(0).ok()?.node("n1").state.find("quarantined")
    });
    cluster.wait_logged(0, "start the node with an empty one", 1);
    assert!(cluster.advice(1, "runs on an old copy").contains("member replace n1"));
    commit(&cluster, 1, b"without the copy");
    let own_advice = cluster.wait_for("the copy to name a node to ask", |cluster| {
        let advice = cluster.try_status_of(0).ok()?.next.join("\n");
        advice.contains("what to do about n1").then_some(advice)
    });
    assert!(!own_advice.contains("rescue") && !own_advice.contains("member add"), "{own_advice}");
    cluster.kill(0);
    assert!(!cluster.nodes[0].log_text().contains("starts again with an empty Raft log"));
    put_aside(&cluster, 0, "copy");
    cluster.wait_for("a master", |cluster| cluster.try_status().ok()?.master);
    cluster.launch(0);
    cluster.type_line(&cluster.advice(1, "n1 has another disk")).done();
    wait_members(&cluster, &["n1", "n2", "n3"]);
    cluster.finish();
}

#[test]
fn a_renamed_member_keeps_its_old_certificate_until_it_starts_with_the_new_name() {
    let mut cluster = Builder::default().tls().start();
    let taken = cluster.ctl(&["member", "set", "n3", "--name", "n2"]);
    assert!(taken.stderr.contains("another member has the name"), "{taken:?}");
    cluster.ctl(&["member", "set", "n3", "--name", "db3", "--wait"]).done();
    let config = cluster.dir().join("n3.toml");
    let old = fs::read_to_string(&config).unwrap();
    cluster.nodes[2].name = "db3".into();
    for is_edited in [false, true] {
        cluster.terminate(2);
        if is_edited {
            fs::write(&config, old.replace("\"n3\"", "\"db3\"")).unwrap();
            cluster.protect(2, &Certificates::open(&cluster.dir().join("certs")), "required");
        }
        cluster.launch(2);
        cluster.wait_healthy_at(2);
        wait_members(&cluster, &["n1", "n2", "db3"]);
        commit(&cluster, 2, b"renamed");
    }
    cluster.wait_for("the old name to be free", |cluster| {
        cluster
            .ctl(&["member", "set", "n2", "--name", "n3", "--dry-run"])
            .code
            .filter(|code| *code == 0)
    });
    cluster.terminate(2);
    fs::write(&config, old).unwrap();
    cluster.launch(2);
    cluster.wait_for("the old certificate to be refused", |cluster| {
        cluster.nodes[0].log_text().find("not of node db3")
    });
    cluster.kill(2);
}

/// (Regression: each process asked under another disk, so the node had a new disk as soon as it was added.)
#[test]
fn a_node_that_restarts_while_it_is_added_keeps_its_disk() {
    let mut cluster = Builder::default().join().prepare();
    init(&cluster, 0).done();
    cluster.launch(0);
    cluster.wait_healthy();
    let add_while_down = |cluster: &mut Cluster, i: usize| {
        cluster.launch(i);
        let typed = cluster.advice(0, &format!("member add {}", cluster.nodes[i].name));
        cluster.kill(i);
        cluster.type_line(&typed).done();
        typed
    };
    add_while_down(&mut cluster, 1);
    cluster.launch(1);
    wait_members(&cluster, &["n1", "n2"]);

    // An emptied directory is another disk. Then the wait ends, too, and names the way on.
    let typed = add_while_down(&mut cluster, 2);
    put_aside(&cluster, 2, "lost");
    cluster.launch(2);
    let waited = cluster.type_line(&format!("{typed} --wait"));
    assert_eq!(waited.code, Some(1), "{waited:?}");
    let way_on = waited.stderr.find("packmaster ctl member replace").expect("a command");
    cluster.type_line(waited.stderr[way_on..].trim()).done();
    wait_members(&cluster, &["n1", "n2", "n3"]);
    cluster.finish();
}
