//! A cluster's archive in stores that differ from the usual one. The store is a bucket in memory, on loopback.

use std::fs;
use std::sync::MutexGuard;

use cluster_tests::cluster::{Builder, Cluster};
use cluster_tests::mock_s3::{Bucket, Fault, MockS3, Request, Verb};
use serde_json::Value;

use crate::copies::lost_archive::{follow_advice, oldest_time};
use crate::copies::own_archive::{archived, set, wait_archive};

type Script = fn(&Request) -> Option<Fault>;

/// A node that reads its keys from a file.
struct Site {
    cluster: Cluster,
    s3: MockS3,
}

impl Site {
    /// A single node whose archive has two folders, and was verified.
    fn start(script: Script) -> Site {
        let mut site = Site { cluster: Builder::default().nodes(1).prepare(), s3: MockS3::start() };
        site.bucket().set_script(script);
        site.write_key("first");
        let mut command = site.s3.command("");
        command.env_remove("AWS_ACCESS_KEY_ID").env_remove("AWS_SECRET_ACCESS_KEY");
        command.env("AWS_SHARED_CREDENTIALS_FILE", site.cluster.dir().join("keys"));
        site.cluster.launch_by(0, command);
        site.cluster.wait_healthy();
        set(&site.cluster, "archive.every", "1s");
        set(&site.cluster, "archive.url", "s3://bucket/shop");
        archived(&site.cluster, 1);
        site.cluster.ctl(&["pack", "--wait"]).done();
        archived(&site.cluster, 2);
        site.wait("a verification", |archive| archive["verified"].is_string());
        site
    }

    fn write_key(&self, key: &str) {
        let text = format!("[default]\naws_access_key_id = {key}\naws_secret_access_key = dummy\n");
        fs::write(self.cluster.dir().join("keys"), text).unwrap();
    }

    fn bucket(&self) -> MutexGuard<'_, Bucket> {
        self.s3.bucket()
    }

    #[track_caller]
    fn wait(&self, what: &str, is_so: impl Fn(&Value) -> bool) -> Value {
        wait_archive(&self.cluster, what, is_so)
    }

    #[track_caller]
    fn wait_text(&self, field: &str, text: &str) -> Value {
        self.wait(text, |archive| archive[field].as_str().is_some_and(|said| said.contains(text)))
    }
}

#[test]
fn object_lock_new_keys_and_the_removal_of_single_objects_need_no_setting() {
    let site = Site::start(|request| {
        let is_unchecked = request.verb == Verb::Put && !request.has_checksum();
        is_unchecked
            .then_some(Fault::Error(400, "Content-MD5 OR x-amz-checksum- HTTP header is required"))
    });
    // Another store refuses the checksums. The next term of the archiver does not know of the first one.
    site.bucket().set_script(|request| {
        let is_denied = request.verb == Verb::Delete || request.has_checksum();
        is_denied.then_some(Fault::Error(403, "AccessDenied"))
    });
    set(&site.cluster, "archive.keep", "1s");
    archived(&site.cluster, 3);
    site.wait_text("error", "cannot remove old folders");
    assert_eq!(site.cluster.metric(0, "packmaster_archive_failing"), Some(1));

    site.bucket().set_script(|request| {
        (request.access_key() != "second").then_some(Fault::Error(400, "ExpiredToken"))
    });
    site.write_key("second");
    archived(&site.cluster, 4);
    site.wait("the removal", |archive| {
        let is_removed = !site.bucket().keys().iter().any(|key| key.contains("-n000001-"));
        is_removed && archive["error"].is_null() && archive["fault"].is_null()
    });
    site.cluster.finish();
}

#[test]
fn an_idle_archive_sends_no_requests_and_an_emptied_one_begins_again_with_a_fault() {
    let site = Site::start(|_| None);
    // Each update makes the archive less behind.
    let (mut requests, mut behind, mut quiet_updates) = (0, 0.0, 0);
    site.cluster.wait_for("five updates without a request", |_| {
        let now = site.wait("the status", |_| true)["behind_seconds"].as_f64()?;
        quiet_updates += u32::from(now < std::mem::replace(&mut behind, now));
        let before = std::mem::replace(&mut requests, site.bucket().log.len());
        quiet_updates *= u32::from(before == requests);
        (quiet_updates >= 5).then_some(())
    });

    site.bucket().clear();
    archived(&site.cluster, 3);
    site.wait_text("fault", "a new copy was started");
    let archive = site.wait("its verification", |archive| archive["verified"].is_string());
    assert!(archive["fault"].is_string() && !site.bucket().keys().is_empty(), "{archive}");
    follow_advice(&site.cluster, &archive);
    site.cluster.finish();
}

#[test]
fn a_bucket_that_comes_back_empty_gets_the_generations_that_were_kept_for_it() {
    let site = Site::start(|_| None);
    site.bucket().set_script(|_| Some(Fault::Error(404, "NoSuchBucket")));
    site.bucket().clear();
    for n in [3, 4] {
        crate::support::standby::put(site.cluster.nodes[0].durus, n);
        site.cluster.ctl(&["pack", "--wait"]).done();
    }
    site.bucket().clear_script();
    archived(&site.cluster, 5);
    let folders = site.bucket().folders();
    assert_eq!(folders.len(), 3, "one for each of the generations 2 to 4: {folders:?}");
    site.cluster.finish();
}

#[test]
fn objects_in_a_cold_storage_class_are_a_fault_and_not_vouched_for() {
    let site = Site::start(|_| None);
    let before = site.wait("its reach", |archive| archive["reaches_back_to"].is_string());
    // Lifecycle rules may spare small objects, or take the whole folder.
    const COLD: Fault = Fault::Error(403, "InvalidObjectState");
    fn is_old(request: &Request) -> bool {
        request.verb == Verb::Get && request.key.contains("-n000001-")
    }
    let pieces: Script =
        |request| (is_old(request) && request.key.contains("/0000")).then_some(COLD);
    let folder: Script = |request| is_old(request).then_some(COLD);
    set(&site.cluster, "scrub.every", "2s");
    for script in [pieces, folder] {
        site.bucket().set_script(script);
        site.wait_text("fault", "Glacier");
        site.wait("a shorter reach", |archive| oldest_time(archive) > oldest_time(&before));
        assert_eq!(site.cluster.metric(0, "packmaster_archive_damaged"), Some(1));
        site.bucket().clear_script();
        site.wait("all of it", |archive| {
            archive["fault"].is_null() && archive["reaches_back_to"] == before["reaches_back_to"]
        });
    }
    site.cluster.finish();
}

#[test]
fn a_bucket_over_its_quota_is_pruned_and_then_gets_the_new_generation() {
    let site = Site::start(|_| None);
    let has_oldest = || site.bucket().keys().iter().any(|key| key.contains("-n000001-"));
    site.bucket().set_script(|request| {
        (request.verb == Verb::Put).then_some(Fault::Error(403, "QuotaExceeded"))
    });
    site.cluster.ctl(&["pack", "--wait"]).done();
    site.wait_text("error", "QuotaExceeded");
    assert!(has_oldest());
    set(&site.cluster, "archive.keep", "1s");
    site.wait("the removal", |_| !has_oldest());

    site.bucket().clear_script();
    archived(&site.cluster, 3);
    site.wait("a sound archive", |archive| {
        archive["error"].is_null() && archive["fault"].is_null()
    });
    site.cluster.finish();
}
