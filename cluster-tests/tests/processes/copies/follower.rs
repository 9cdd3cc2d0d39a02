//! A replica is current or says that it is not, never gives up on its own database, and notices foreign changes.

use std::fs;
use std::process::Command;
use std::time::Duration;

use cluster_tests::binary::{RELEASE_0_2, release};
use cluster_tests::child::Limited;
use cluster_tests::cluster::{Builder, Cluster};
use cluster_tests::fixture::print;
use cluster_tests::stock;
use packmaster_sim::chaincheck::check_file;
use rustix::process::Signal;

use crate::support::common::python;
use crate::support::standby::{Standby, flip, put, signal};

fn pack(cluster: &Cluster, n: u32) {
    put(cluster.nodes[0].durus, n);
    cluster.ctl(&["pack", "--wait"]).done();
}

/// Otherwise the node keeps the files for the replica.
fn keep_no_older_files(cluster: &Cluster) {
    cluster.ctl(&["config", "set", "keep.bytes", "1B"]).done();
}

#[test]
#[ignore = "the long run"]
fn long_run_a_follower_goes_on_after_packs_whose_files_are_gone() {
    let (cluster, standby) = (Builder::default().nodes(1).start(), Standby::new(None));
    let (node, source) =
        (&cluster.nodes[0], format!("-s node:{} --archive archive", cluster.nodes[0].peer));
    keep_no_older_files(&cluster);
    put(node.durus, 0);
    let follower = standby.follow(&source, &[]);
    standby.wait_same(&node.file());
    signal(&follower, Signal::STOP);
    (1..=20).for_each(|n| pack(&cluster, n));
    put(node.durus, 21);
    signal(&follower, Signal::CONT);
    standby.wait_same(&node.file());
    signal(&follower, Signal::TERM);
    let mut follower = follower;
    follower.status_in_time().expect("wait for the follower");
    // The same between two runs.
    (22..=25).for_each(|n| pack(&cluster, n));
    let told = standby.run(&format!("packmaster replicate -d replica.durus {source}")).done();
    assert!(told.contains("the node no longer has the commits after seq"), "{told}");
    assert_eq!((standby.n("replica.durus"), standby.restored("archive", "")), (25, 25));
    assert!(!standby.path("replica.durus.aside-1").exists(), "{}", standby.log());
    assert!(standby.run("packmaster archive list archive").done().contains("gap: seq"));
    cluster.finish();
}

#[test]
fn a_follower_of_a_stock_file_goes_on_after_two_packs() {
    let standby = Standby::new(None);
    standby.put("site.durus", 0);
    let follower = standby.follow("-s site.durus --archive archive --archive-every 100ms", &[]);
    standby.wait_same(&standby.path("site.durus"));
    signal(&follower, Signal::STOP);
    for n in 1..=2 {
        standby.put("site.durus", n);
        standby.pack("site.durus");
    }
    standby.put("site.durus", 3);
    signal(&follower, Signal::CONT);
    standby.wait_same(&standby.path("site.durus"));
    let restores =
        || standby.run("rm -f back.durus; packmaster replicate -s archive:archive -d back.durus");
    standby.wait_for("the archive", || restores().code == Some(0) && standby.n("back.durus") == 3);
}

#[test]
fn another_cluster_of_the_same_name_is_not_taken_for_missed_packs() {
    let [one, other] = [(); 2].map(|()| Builder::default().nodes(1).start());
    let standby = Standby::new(None);
    put(one.nodes[0].durus, 100);
    (1..=4).for_each(|n| pack(&other, n));
    let run = |cluster: &Cluster| {
        standby.run(&format!("packmaster replicate -s node:{} -d r", cluster.nodes[0].peer))
    };
    run(&one).done();
    assert_eq!((run(&other).code, standby.n("r")), (Some(5), 100));
    one.finish();
    other.finish();
}

#[test]
fn a_follower_leaves_its_node_and_needs_a_majority() {
    let (mut cluster, standby) = (Builder::default().shipped_timing().start(), Standby::new(None));
    put(cluster.nodes[0].durus, 1);
    let source = format!("-s node:{}", cluster.nodes[0].peer);
    let follower = standby.follow(&source, &[]);
    standby.wait_same(&cluster.nodes[0].file());
    cluster.kill(0);
    put(cluster.nodes[1].durus, 2);
    standby.wait_same(&cluster.nodes[1].file());
    cluster.kill(1);
    standby.wait_for("the loss of the majority", || standby.metric("source_up") == Some(0.0));
    drop(follower);

    let line = format!(
        "packmaster replicate -s node:{} -d lone.durus --output json",
        cluster.nodes[2].peer
    );
    let refusal = standby.run(&line).refused("no node provides a current copy");
    assert!(!standby.path("lone.durus").exists());
    let told = standby.run(refusal.advice()).done();
    assert!(
        told.contains(r#""stale":true"#) && told.contains("may lack the commits of the last"),
        "{told}"
    );
    assert_eq!(standby.n("lone.durus"), 2);
    cluster.finish();
}

#[test]
#[ignore = "the long run"]
fn long_run_a_changed_replica_is_noticed_and_mended() {
    let standby = Standby::new(None);
    let (plain, chained) = (standby.path("plain.durus"), standby.path("chained.durus"));
    python(&format!(
        "import os\n\
         from durus.connection import Connection\n\
         from durus.file_storage import FileStorage\n\
         c = Connection(FileStorage({plain:?}))\n\
         c.get_root()['ballast'] = os.urandom(2_000_000)\n\
         c.commit()\n\
         c.pack()"
    ));
    standby.put("plain.durus", 1);
    fs::copy(&plain, &chained).expect("copy");
    standby.run("packmaster shelf adopt chained.durus").done();
    let replica = standby.path("replica.durus");
    for source in [&plain, &chained] {
        let line = format!("packmaster replicate -s {} -d replica.durus", source.display());
        standby.run(&line).done();
        let len = fs::metadata(source).expect("measure").len();
        for offset in [3, 12, 100_000, len - 500_000, len - 3] {
            flip(&replica, offset);
            let told = standby.run(&line).done();
            assert!(told.contains("was damaged or changed"), "offset {offset}: {told}");
            assert!(fs::read(&replica).ok() == fs::read(source).ok(), "offset {offset}: {told}");
        }
        assert!(standby.run(&line).done().contains("already in sync"));
        let _follower = standby.follow(&format!("-s {}", source.display()), &[]);
        standby.wait_for("the first round", || standby.metric("source_up") == Some(1.0));
        flip(&replica, 100_000);
        standby.wait_same(source);
    }
    assert_eq!(check_file(&replica).tip().seq, 0);
}

#[test]
fn a_commit_into_the_replica_is_not_taken_for_the_sources() {
    let standby = Standby::new(None);
    let line = "packmaster replicate -s site.durus -d replica.durus --archive archive";
    standby.put("site.durus", 1);
    standby.run(line).done();
    standby.put("replica.durus", 2);
    let refusal = standby.run(line);
    assert!(
        refusal.code == Some(5) && refusal.text.contains("something else has added"),
        "{refusal:?}"
    );
    standby.run(refusal.advice()).done();
    assert_eq!((standby.n("replica.durus"), standby.restored("archive", "")), (1, 1));
}

#[test]
fn a_link_to_the_replica_stays_one() {
    let standby = Standby::new(None);
    let line = "packmaster replicate -s site.durus -d link";
    standby.put("site.durus", 1);
    standby.run(&format!("ln -s share/replica.durus link; {line}")).refused("is a link");
    standby.run("mkdir share; cp site.durus share/replica.durus").done();
    standby.put("site.durus", 2);
    standby.pack("site.durus");
    standby.run(line).done();
    assert!(standby.path("link").is_symlink() && standby.n("share/replica.durus") == 2);
}

/// Its note does not name the cluster, and all clusters that began empty have the same first base.
#[test]
#[ignore = "the long run"]
fn long_run_a_replica_of_release_0_2_follows_only_its_own_cluster_through_missed_packs() {
    let Some(old) = release(RELEASE_0_2) else {
        return print("SKIPPED: upgrade: this checkout lacks the commit of the previous release");
    };
    let mut cluster = Builder::default().nodes(1).old_release(&old).start();
    let standby = Standby::new(None);
    let words = |cluster: &Cluster| {
        format!("replicate -s node:{} -d r --archive archive", cluster.nodes[0].peer)
    };
    put(cluster.nodes[0].durus, 0);
    let mut command = Command::new(old);
    stock::run(command.args(words(&cluster).split(' ')).current_dir(standby.path("")))
        .expect("run 0.2.0");
    cluster.upgrade_all_at_once();
    keep_no_older_files(&cluster);
    (1..=3).for_each(|n| pack(&cluster, n));
    // Clusters that are formed within a second of each other look alike.
    std::thread::sleep(Duration::from_secs(1));
    let other = Builder::default().nodes(1).start();
    (1..=3).for_each(|n| pack(&other, 100 + n));
    assert_eq!(standby.run(&format!("packmaster {}", words(&other))).code, Some(5));
    standby.run(&format!("packmaster {}", words(&cluster))).done();
    assert_eq!((standby.n("r"), standby.restored("archive", "")), (3, 3));
    cluster.finish();
    other.finish();
}
