//! Members that return with an old state.

use std::assert_matches;

use super::*;

const ACCUSED: &str = "knows another disk under its id";
const LEARNER: usize = 3;

fn with_learner() -> Cluster {
    let mut cluster = Builder::default().spares(1).start();
    commit(&cluster, 0, b"before");
    cluster.launch(LEARNER);
    cluster.ctl(&["member", "add", "n4", "--role", "learner", "--wait"]).done();
    cluster
}

fn replace_disk(cluster: &mut Cluster, i: usize) -> PathBuf {
    let name = cluster.nodes[i].name.clone();
    cluster.kill(i);
    cluster.wait_missed(i);
    let old = put_aside(cluster, i, &format!("old-{name}"));
    cluster.launch(i);
    cluster.ctl_on(2, &["member", "replace", &name, "--wait"]).done();
    old
}

/// (Regression: both voters believed the learner, and stayed quarantined for good.)
#[test]
fn a_learner_that_knows_replaced_disks_accuses_nobody_and_catches_up() {
    let mut cluster = with_learner();
    cluster.kill(LEARNER);
    [0, 1].into_iter().for_each(|i| _ = replace_disk(&mut cluster, i));
    // No node is left whose disk the learner knows.
    cluster.kill(2);
    commit(&cluster, 0, b"meanwhile");
    cluster.launch(LEARNER);
    cluster.wait_for("the learner to be in step", |cluster| {
        cluster.try_status_of(0).ok().filter(|status| status.node("n4").in_step)
    });
    assert_eq!(root(&cluster, LEARNER), root(&cluster, 0));
    assert!((0..2).all(|i| !cluster.nodes[i].log_text().contains(ACCUSED)));

    // This is what 0.2.0 has left behind.
    for i in [0, 1] {
        cluster.kill(i);
        fs::write(cluster.nodes[i].data.join("amnesiac"), "").unwrap();
    }
    (0..3).for_each(|i| cluster.launch(i));
    wait_back(&cluster);
    assert_matches!(root(&cluster, 2), Loaded::Record(found) if found.ends_with(b"meanwhile"));
    cluster.finish();
}

/// The voters go back to before a replacement, and then make more decisions than the learner has seen.
#[test]
#[ignore = "the long run"]
fn long_run_a_learner_is_believed_by_a_majority_that_was_rolled_back() {
    let mut cluster = with_learner();
    (0..3).for_each(|i| cluster.kill(i));
    let copy = |i: usize| {
        let copy = cluster.dir().join(format!("copy{i}"));
        let data = cluster.nodes[i].data.display();
        cluster.type_line(&format!("cp -a {data} {}", copy.display())).done();
        copy
    };
    let copies = [0, 1, 2].map(copy);
    (0..3).for_each(|i| cluster.launch(i));
    wait_back(&cluster);
    replace_disk(&mut cluster, 0);
    wait_back(&cluster);
    (0..4).for_each(|i| cluster.kill(i));

    for (i, copy) in copies.iter().enumerate() {
        put_back(&cluster, i, copy);
        cluster.launch(i);
    }
    cluster.master();
    for seconds in 1..=60 {
        cluster.wait_for("a decision", |cluster| {
            let set = cluster.ctl(&["config", "set", "keep.age", &format!("{seconds}s")]);
            set.code.filter(|code| *code == 0)
        });
    }
    cluster.launch(LEARNER);
    cluster.wait_for("the accusation to be believed", |cluster| {
        cluster.nodes[0].log_text().find(ACCUSED)
    });
    (0..4).for_each(|i| cluster.kill(i));
}
