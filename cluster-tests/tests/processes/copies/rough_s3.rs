//! What a real store does to a cluster's archive: outages, pages without keys, and the keys of other programs.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use cluster_tests::cluster::Builder;
use cluster_tests::mock_s3::{Fault, Site, URL};

use crate::copies::own_archive::set;

/// Commits `n`, and waits until the archive has it. Fails at the first error or fault.
#[track_caller]
fn archive_without_error(site: &Site, n: u32) {
    let seq = site.commit(n);
    site.cluster.wait_for("the commit in the archive", |_| {
        let archive = site.archive();
        assert!(archive["error"].is_null() && archive["fault"].is_null(), "{archive}");
        (archive["seq"].as_u64() >= Some(seq)).then_some(())
    });
}

#[test]
fn pages_without_keys_are_not_taken_for_silence() {
    // Together they take longer than the 20 s after which a silent server is given up.
    const EMPTY_PAGES: usize = 110;
    let mut site = Site::start(Builder::default().nodes(1), 0);
    site.cluster.terminate(0);
    let mut bucket = site.s3.bucket();
    (bucket.page_entries, bucket.page_delay) = (10, Duration::from_millis(200));
    let removed = bucket.folders()[0].replace("-n000001-", "-n000000-");
    for nth in 0..EMPTY_PAGES * bucket.page_entries {
        bucket.put_delete_marker(&format!("{removed}{nth:015}"));
    }
    drop(bucket);
    site.launch(0);
    archive_without_error(&site, 2);
    site.check_restore(URL);
    site.cluster.finish();
}

/// In the keys, FOLDER stands for the first folder of the archive.
fn foreign_keys_stop_nothing_and_stay(keys: &[&str]) {
    let mut site = Site::start(Builder::default().nodes(1), 0);
    site.cluster.terminate(0);
    let folder = site.s3.bucket().folders().remove(0);
    let keys = keys.iter().map(|key| format!("shop/{key}").replace("shop/FOLDER/", &folder));
    let keys = Vec::from_iter(keys);
    keys.iter().for_each(|key| site.s3.bucket().put(key, b"foreign".into()));
    site.launch(0);
    archive_without_error(&site, 2);
    site.check_restore(URL);

    site.cluster.ctl(&["pack", "--wait"]).done();
    archive_without_error(&site, 3);
    set(&site.cluster, "archive.keep", "1s");
    site.cluster.wait_for("the removal of the first folder", |_| {
        let is_left = |key: &String| key.starts_with(&folder) && !keys.contains(key);
        (!site.s3.bucket().keys().iter().any(is_left)).then_some(())
    });
    archive_without_error(&site, 4);
    site.check_restore(URL);
    for key in &keys {
        assert_eq!(site.s3.bucket().get(key), Some(b"foreign".into()), "{key:?}");
    }
    site.cluster.finish();
}

#[test]
fn foreign_keys_beside_the_folders_stop_nothing_and_stay() {
    foreign_keys_stop_nothing_and_stay(&["a//b", "/c", "Icon\r", "../d", "notes/e", "z\r/f"]);
}

#[test]
fn foreign_keys_inside_a_folder_stop_nothing_and_stay() {
    foreign_keys_stop_nothing_and_stay(&["FOLDER/a//b", "FOLDER//c", "FOLDER/Icon\r", "FOLDER/z"]);
}

#[test]
fn foreign_keys_that_begin_like_a_folder_stop_nothing_and_stay() {
    foreign_keys_stop_nothing_and_stay(&["v2-t0001//x", "v2-t0001\r", "v2-t0001-n000001\r/x"]);
}

#[test]
fn foreign_keys_that_begin_like_an_object_stop_nothing_and_stay() {
    foreign_keys_stop_nothing_and_stay(&["FOLDER/0\r", "FOLDER/0//x", "FOLDER/head\r"]);
}

#[test]
fn uploads_resume_after_an_outage_although_the_node_with_a_wrong_key_has_tried_last() {
    let site = Site::start(Builder::default(), 0);
    // The master is the last choice as the archiver, so nothing has shown its key so far.
    let wrong_key = site.cluster.nodes[site.cluster.master()].name.clone();
    let is_down = Arc::new(AtomicBool::new(true));
    site.s3.bucket().log.clear();
    site.s3.bucket().set_script({
        let (is_down, wrong_key) = (is_down.clone(), wrong_key.clone());
        move |request| {
            if is_down.load(Ordering::Relaxed) {
                return Some(Fault::Error(503, "ServiceUnavailable"));
            }
            (request.access_key() == wrong_key).then_some(Fault::Error(403, "InvalidAccessKeyId"))
        }
    });
    site.commit(2);
    site.cluster.wait_for("all nodes to try, and the one with the wrong key last", |cluster| {
        let is_archiver = site.archive()["node"] == wrong_key;
        let log = &site.s3.bucket().log;
        let has_tried = |name: &str| log.iter().any(|request| request.access_key == name);
        (is_archiver && cluster.nodes.iter().all(|node| has_tried(&node.name))).then_some(())
    });
    is_down.store(false, Ordering::Relaxed);
    site.wait_archived(site.commit(3));
    site.cluster.wait_level();
    site.check_restore(URL);
    site.cluster.finish();
}
