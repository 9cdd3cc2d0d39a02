//! The status vouches only for an archive that is there, and that the present key opens.

use std::fs;

use cluster_tests::cluster::{Builder, Cluster};
use serde_json::Value;

use crate::copies::archive_encrypted::{PUBLIC, SECRET};
use crate::copies::own_archive::{archived, set, wait_archive};
use crate::copies::restore::restore;
use crate::support::standby::{Standby, put};

fn start(nodes: usize) -> (Cluster, Standby) {
    let (cluster, standby) = (Builder::default().nodes(nodes).start(), Standby::new(None));
    set(&cluster, "archive.every", "1s");
    set(&cluster, "archive.url", standby.path("archive").to_str().unwrap());
    archived(&cluster, 1);
    wait_archive(&cluster, "a verification", |archive| archive["verified"].is_string());
    (cluster, standby)
}

/// How far back the archive reaches. The texts of times cannot be compared, since they omit trailing zeros.
pub fn oldest_time(archive: &Value) -> Option<std::time::SystemTime> {
    archive["reaches_back_to"].as_str().map(|time| humantime::parse_rfc3339(time).unwrap())
}

/// Runs the command at the end of the fault.
pub fn follow_advice(cluster: &Cluster, archive: &Value) {
    let fault = archive["fault"].as_str().unwrap();
    cluster.type_line(&fault[fault.rfind("packmaster ctl").unwrap()..]).done();
    wait_archive(cluster, "a sound archive", |archive| {
        archive["fault"].is_null() && archive["verified"].is_string()
    });
}

#[test]
fn no_node_begins_a_second_archive_while_the_directory_is_away_also_after_a_restart() {
    let (mut cluster, standby) = start(3);
    let (archive, away) = (standby.path("archive"), standby.path("away"));
    let is_missing = |archive: &Value| {
        archive["fault"].is_string()
            && ["behind_seconds", "reaches_back_to", "verified"]
                .iter()
                .all(|key| archive[key].is_null())
    };
    standby.wait_for("the nodes to store the report", || {
        cluster.nodes.iter().all(|node| {
            fs::read(node.data.join("archive-state"))
                .is_ok_and(|bytes| bytes.windows(4).any(|text| text == b"v2-t"))
        })
    });
    (0..3).for_each(|node| cluster.kill(node));
    fs::rename(&archive, &away).unwrap();
    (0..3).for_each(|node| cluster.launch(node));
    cluster.wait_healthy();
    put(cluster.nodes[0].durus, 2);
    (0..3).for_each(|node| cluster.wait_logged(node, "Mount it on every node", 1));
    wait_archive(&cluster, "the fault", is_missing);
    assert!(!archive.exists());
    let is_unseen = |cluster: &Cluster| cluster.ctl(&["status"]).stdout.contains("not visible to");
    cluster.wait_for("all nodes to miss it", |cluster| {
        cluster.ctl(&["status"]).stdout.contains("not visible to n1, n2, n3").then_some(())
    });

    fs::rename(&away, &archive).unwrap();
    cluster.wait_for("all nodes to see it", |cluster| (!is_unseen(cluster)).then_some(()));
    archived(&cluster, 3);
    wait_archive(&cluster, "no fault", |archive| archive["fault"].is_null());
    assert_eq!(standby.restored("archive", ""), 3);

    fs::rename(&archive, &away).unwrap();
    follow_advice(&cluster, &wait_archive(&cluster, "the fault", is_missing));
    assert_eq!(standby.restored("archive", ""), 3);
    cluster.wait_level();
    cluster.finish();
}

#[test]
fn the_loss_of_the_oldest_folder_is_a_fault_until_it_is_back_or_accepted() {
    let (cluster, standby) = start(1);
    // So the folder is usually back before the writer has seen that it was gone.
    set(&cluster, "archive.every", "4s");
    let before =
        wait_archive(&cluster, "its reach", |archive| archive["reaches_back_to"].is_string());
    cluster.ctl(&["pack", "--wait"]).done();
    archived(&cluster, 2);
    let oldest = standby.objects("archive")[0].parent().unwrap().to_owned();
    let lose = || {
        fs::rename(&oldest, standby.path("gone")).unwrap();
        wait_archive(&cluster, "the loss", |archive| {
            archive["fault"].as_str().is_some_and(|fault| fault.contains("is gone"))
                && oldest_time(archive) > oldest_time(&before)
        })
    };
    lose();
    fs::rename(standby.path("gone"), &oldest).unwrap();
    wait_archive(&cluster, "no fault", |archive| archive["fault"].is_null());

    // The folder comes back in a later term of the archiver, which has never seen it.
    lose();
    set(&cluster, "archive.every", "1s");
    archived(&cluster, 3);
    archived(&cluster, 4);
    fs::rename(standby.path("gone"), &oldest).unwrap();
    wait_archive(&cluster, "no fault", |archive| archive["fault"].is_null());
    follow_advice(&cluster, &lose());
    cluster.finish();
}

#[test]
fn a_new_key_gets_a_full_copy_and_the_list_names_the_key_of_each_range() {
    let (cluster, standby) = start(1);
    let other = "age1qmmmdglh5xgycg3v4j3cht558xrg65cpacthxu7vg4ch5l2rug4syxksa0";
    for (n, key) in [(2, other), (3, PUBLIC)] {
        set(&cluster, "archive.recipient", key);
        cluster.wait_logged(0, "a new full copy begins", n - 1);
        archived(&cluster, n as u32);
    }
    fs::write(standby.path("key"), SECRET).unwrap();
    assert_eq!(standby.restored("archive", "--identity key"), 3);
    let listed = standby.run("packmaster archive list archive").done();
    let places = ["not encrypted", other, PUBLIC].map(|text| listed.find(text).expect(&listed));
    assert!(places.is_sorted(), "{listed}");
    cluster.finish();
}

#[test]
fn the_archive_has_the_moments_between_the_last_commit_and_a_restore() {
    let (cluster, standby) = start(1);
    let (early, _) = archived(&cluster, 2);
    archived(&cluster, 3);
    let quiet = humantime::format_rfc3339_micros(std::time::SystemTime::now());
    restore(&cluster, &["--at-seq", &early.to_string()]);
    archived(&cluster, 4);
    assert_eq!(standby.restored("archive", &format!("--at-time {quiet}")), 3);
    cluster.finish();
}
