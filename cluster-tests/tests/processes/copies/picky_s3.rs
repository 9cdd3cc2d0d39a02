//! A cluster's archive in stores that differ from the usual one. The store is a bucket in memory, on loopback.

use std::collections::BTreeMap;
use std::fs;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::process::Command;
use std::sync::{Arc, Mutex, MutexGuard};

use cluster_tests::binary::packmaster;
use cluster_tests::cluster::{Builder, Cluster};
use serde_json::Value;

use crate::copies::lost_archive::{follow_advice, oldest_time};
use crate::copies::own_archive::{archived, set, wait_archive};

/// Gets the head of a request in lower case, and may return a status and an error code.
type Refusal = fn(&str) -> Option<(u16, &'static str)>;

#[derive(Default)]
struct Bucket {
    objects: BTreeMap<String, Vec<u8>>,
    requests: usize,
    refusal: Option<Refusal>,
}

impl Bucket {
    fn answer(&mut self, head: &str, body: Vec<u8>) -> (u16, Vec<u8>) {
        self.requests += 1;
        let error =
            |(status, code)| (status, format!("<Error><Code>{code}</Code></Error>").into_bytes());
        if let Some(refusal) = self.refusal.and_then(|refusal| refusal(&head.to_ascii_lowercase()))
        {
            return error(refusal);
        }
        let [verb, path] = [0, 1].map(|nth| head.split(' ').nth(nth).unwrap());
        match (verb, path.strip_prefix("/bucket/")) {
            ("GET", None) => {
                let prefix = path
                    .split("prefix=")
                    .nth(1)
                    .unwrap()
                    .split('&')
                    .next()
                    .unwrap()
                    .replace("%2F", "/");
                let item = |(key, bytes): (&String, &Vec<u8>)| {
                    let time = "<LastModified>2026-01-01T00:00:00Z</LastModified>";
                    format!(
                        "<Contents><Key>{key}</Key><Size>{}</Size>{time}</Contents>",
                        bytes.len()
                    )
                };
                let items = String::from_iter(
                    self.objects.iter().filter(|(key, _)| key.starts_with(&prefix)).map(item),
                );
                return (200, format!("<ListBucketResult>{items}</ListBucketResult>").into_bytes());
            }
            ("GET", Some(key)) => {
                return self
                    .objects
                    .get(key)
                    .map_or(error((404, "NoSuchKey")), |bytes| (200, bytes.clone()));
            }
            ("PUT", Some(key)) => _ = self.objects.insert(key.to_owned(), body),
            ("DELETE", Some(key)) => _ = self.objects.remove(key),
            // Such as the removal of several objects at once.
            _ => return error((400, "NotImplemented")),
        }
        (200, Vec::new())
    }
}

fn serve(stream: TcpStream, bucket: &Mutex<Bucket>) -> Option<()> {
    let mut reader = BufReader::new(&stream);
    let mut head = String::new();
    while !head.ends_with("\r\n\r\n") {
        reader.read_line(&mut head).ok().filter(|len| *len > 0)?;
    }
    let length = head.lines().find_map(|line| line.strip_prefix("content-length: ")?.parse().ok());
    let mut body = vec![0; length.unwrap_or(0)];
    reader.read_exact(&mut body).ok()?;
    let (status, body) = bucket.lock().unwrap().answer(&head, body);
    let headers =
        "ETag: \"1\"\r\nLast-Modified: Thu, 01 Jan 2026 00:00:00 GMT\r\nConnection: close";
    let head = format!("HTTP/1.1 {status} \r\nContent-Length: {}\r\n{headers}\r\n\r\n", body.len());
    (&stream).write_all(&[head.as_bytes(), &body].concat()).ok()
}

struct Site {
    cluster: Cluster,
    bucket: Arc<Mutex<Bucket>>,
}

impl Site {
    /// A single node whose archive has two folders, and was verified.
    fn start(refusal: Option<Refusal>) -> Site {
        let bucket = Arc::new(Mutex::new(Bucket { refusal, ..Bucket::default() }));
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let mut site =
            Site { cluster: Builder::default().nodes(1).prepare(), bucket: bucket.clone() };
        site.write_key("first");
        let mut command = Command::new(packmaster());
        command
            .env_clear()
            .env("AWS_ENDPOINT", format!("http://{}", listener.local_addr().unwrap()));
        command
            .env("AWS_ALLOW_HTTP", "true")
            .env("AWS_SHARED_CREDENTIALS_FILE", site.cluster.dir().join("keys"));
        std::thread::spawn(move || {
            listener.incoming().flatten().for_each(|stream| _ = serve(stream, &bucket))
        });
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
        self.bucket.lock().unwrap()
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
    let site = Site::start(Some(|head| {
        let is_unchecked = head.starts_with("put") && !head.contains("x-amz-checksum-");
        is_unchecked.then_some((400, "Content-MD5 OR x-amz-checksum- HTTP header is required"))
    }));
    // Another store refuses the checksums. The next term of the archiver does not know of the first one.
    site.bucket().refusal = Some(|head| {
        let is_denied = head.starts_with("delete") || head.contains("x-amz-checksum-");
        is_denied.then_some((403, "AccessDenied"))
    });
    set(&site.cluster, "archive.keep", "1s");
    archived(&site.cluster, 3);
    site.wait_text("error", "cannot remove old folders");
    assert_eq!(site.cluster.metric(0, "packmaster_archive_failing"), Some(1));

    site.bucket().refusal =
        Some(|head| (!head.contains("credential=second/")).then_some((400, "ExpiredToken")));
    site.write_key("second");
    archived(&site.cluster, 4);
    site.wait("the removal", |archive| {
        let is_removed = !site.bucket().objects.keys().any(|key| key.contains("-n000001-"));
        is_removed && archive["error"].is_null() && archive["fault"].is_null()
    });
    site.cluster.finish();
}

#[test]
fn an_idle_archive_sends_no_requests_and_an_emptied_one_begins_again_with_a_fault() {
    let site = Site::start(None);
    // Each update makes the archive less behind.
    let (mut requests, mut behind, mut quiet_updates) = (0, 0.0, 0);
    site.cluster.wait_for("five updates without a request", |_| {
        let now = site.wait("the status", |_| true)["behind_seconds"].as_f64()?;
        quiet_updates += u32::from(now < std::mem::replace(&mut behind, now));
        let before = std::mem::replace(&mut requests, site.bucket().requests);
        quiet_updates *= u32::from(before == requests);
        (quiet_updates >= 5).then_some(())
    });

    site.bucket().objects.clear();
    archived(&site.cluster, 3);
    site.wait_text("fault", "a new copy was started");
    let archive = site.wait("its verification", |archive| archive["verified"].is_string());
    assert!(archive["fault"].is_string() && !site.bucket().objects.is_empty(), "{archive}");
    follow_advice(&site.cluster, &archive);
    site.cluster.finish();
}

#[test]
fn a_bucket_that_comes_back_empty_gets_the_generations_that_were_kept_for_it() {
    let site = Site::start(None);
    site.bucket().refusal = Some(|_| Some((404, "NoSuchBucket")));
    site.bucket().objects.clear();
    for n in [3, 4] {
        crate::support::standby::put(site.cluster.nodes[0].durus, n);
        site.cluster.ctl(&["pack", "--wait"]).done();
    }
    site.bucket().refusal = None;
    archived(&site.cluster, 5);
    let folder = |key: &String| key.rsplit_once('/').unwrap().0.to_owned();
    let folders = std::collections::BTreeSet::from_iter(site.bucket().objects.keys().map(folder));
    assert_eq!(folders.len(), 3, "one for each of the generations 2 to 4: {folders:?}");
    site.cluster.finish();
}

#[test]
fn objects_in_a_cold_storage_class_are_a_fault_and_not_vouched_for() {
    let site = Site::start(None);
    let before = site.wait("its reach", |archive| archive["reaches_back_to"].is_string());
    // Lifecycle rules may spare small objects, or take the whole folder.
    fn is_old(head: &str) -> bool {
        head.lines()
            .next()
            .is_some_and(|line| line.starts_with("get /bucket/") && line.contains("-n000001-"))
    }
    let pieces: Refusal =
        |head| (is_old(head) && head.contains("/0000")).then_some((403, "InvalidObjectState"));
    let folder: Refusal = |head| is_old(head).then_some((403, "InvalidObjectState"));
    set(&site.cluster, "scrub.every", "2s");
    for refusal in [pieces, folder] {
        site.bucket().refusal = Some(refusal);
        site.wait_text("fault", "Glacier");
        site.wait("a shorter reach", |archive| oldest_time(archive) > oldest_time(&before));
        assert_eq!(site.cluster.metric(0, "packmaster_archive_damaged"), Some(1));
        site.bucket().refusal = None;
        site.wait("all of it", |archive| {
            archive["fault"].is_null() && archive["reaches_back_to"] == before["reaches_back_to"]
        });
    }
    site.cluster.finish();
}

#[test]
fn a_bucket_over_its_quota_is_pruned_and_then_gets_the_new_generation() {
    let site = Site::start(None);
    let has_oldest = || site.bucket().objects.keys().any(|key| key.contains("-n000001-"));
    site.bucket().refusal = Some(|head| head.starts_with("put").then_some((403, "QuotaExceeded")));
    site.cluster.ctl(&["pack", "--wait"]).done();
    site.wait_text("error", "QuotaExceeded");
    assert!(has_oldest());
    set(&site.cluster, "archive.keep", "1s");
    site.wait("the removal", |_| !has_oldest());

    site.bucket().refusal = None;
    archived(&site.cluster, 3);
    site.wait("a sound archive", |archive| {
        archive["error"].is_null() && archive["fault"].is_null()
    });
    site.cluster.finish();
}
