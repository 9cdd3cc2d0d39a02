//! A restore of many small objects from a distant S3.
//! Options: `--objects`, `--rounds`.
//!
//! The server is a stand-in in memory that waits 20 ms before each answer. Each restore is paired with the time that
//! one request after the other would take, from a sample of 100. The archive is built from its format document.

use std::collections::BTreeMap;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::ops::Bound;
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::time::{Duration, Instant};

use cluster_tests::binary::packmaster;
use cluster_tests::child::{Limited, Running};
use cluster_tests::client::record;
use cluster_tests::journal::median;
use packmaster_core::shelf::testing::plain_file;
use packmaster_core::types::Chain;
use serde_json::{Value, json};
use sha1::{Digest, Sha1};

use crate::support::large::memory_mib;
use crate::support::{Options, WORK_LIMIT};

const DELAY: Duration = Duration::from_millis(20);
const SAMPLE: usize = 100;
const FOLDER: &str = "v2-t0001-n000001-plain-0000000000000000-0000000000000000";

type Objects = BTreeMap<String, Vec<u8>>;

pub fn run(options: &Options) {
    let (count, runs) = (options.objects.unwrap_or(10_000) as usize, options.rounds(5));
    let (file, objects) = archive(count);
    let keys: Vec<String> = objects.keys().take(SAMPLE).cloned().collect();
    let server = serve(objects);
    let (mut restores, mut ratios, mut peaks) = (Vec::new(), Vec::new(), Vec::new());
    for _ in 0..runs {
        let serial = one_by_one(server, &keys) * count as f64 / keys.len() as f64;
        let (seconds, peak_mib) = restore(server, &file);
        println!("restore {seconds:.2} s, {peak_mib:.0} MiB; one request at a time {serial:.0} s");
        restores.push(seconds);
        ratios.push(serial / seconds);
        peaks.push(peak_mib);
    }
    let [seconds, ratio, peak] = [restores, ratios, peaks].map(median);
    println!(
        "{count} objects, medians: {seconds:.2} s, 1/{ratio:.0} of the serial time, {peak:.0} MiB"
    );
}

/// A plain file with this many transactions of 2 KiB, and its archive with one object for each.
fn archive(count: usize) -> (Vec<u8>, Objects) {
    let mut objects = Objects::new();
    let mut put = |name: &str, mut header: Value, payload: &[u8]| {
        (header["name"], header["encoding"]) =
            (json!(format!("{FOLDER}/{name}")), json!("identity"));
        let body = [format!("packmaster archive 2\n{header}\n").as_bytes(), payload].concat();
        objects.insert(format!("{FOLDER}/{name}"), [&body[..], &Sha1::digest(&body)].concat());
    };
    let (mut file, mut from, mut parent) = (plain_file(&[], &[]), 0, Chain::ZERO);
    for nth in 0..count {
        let record = record(0, format!("{nth:2048}").as_bytes(), &[]);
        for number in [record.len() + 16, record.len() + 8, 0] {
            file.extend((number as u64).to_be_bytes());
        }
        file.extend(record);
        let hash = Chain(Sha1::digest([&parent.0, &file[from..]].concat()).into());
        let name = format!("{from:015}-{:015}-{parent}-{hash}", file.len());
        let header = json!({"state": {"end": file.len()}, "current_us": 0, "piece": name});
        put(&name, header.clone(), &file[from..]);
        put("head", header, &[]);
        (from, parent) = (file.len(), hash);
    }
    (file, objects)
}

fn serve(objects: Objects) -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").expect("listen");
    let (address, objects) = (listener.local_addr().expect("an address"), Arc::new(objects));
    std::thread::spawn(move || {
        for mut stream in listener.incoming().flatten() {
            let objects = objects.clone();
            let mut lines = BufReader::new(stream.try_clone().expect("share the socket")).lines();
            std::thread::spawn(move || {
                while let Some(Ok(request)) = lines.next() {
                    lines
                        .by_ref()
                        .map_while(Result::ok)
                        .take_while(|line| !line.is_empty())
                        .count();
                    let body = answer(&objects, request.split(' ').nth(1).expect("a path"));
                    let head = format!(
                        "HTTP/1.1 200 OK\r\nContent-Length: {}\r\nETag: \"x\"\r\n\
                         Last-Modified: Thu, 01 Jan 2026 00:00:00 GMT\r\n\r\n",
                        body.len()
                    );
                    std::thread::sleep(DELAY);
                    // The client may have ended.
                    let _ = stream.write_all(&[head.as_bytes(), &body].concat());
                }
            });
        }
    });
    address
}

fn answer(objects: &Objects, path: &str) -> Vec<u8> {
    let Some((_, query)) = path.split_once('?') else {
        return objects[path.trim_start_matches("/bucket/")].clone();
    };
    let after = query.split('&').find_map(|pair| pair.strip_prefix("continuation-token="));
    let after = after.unwrap_or_default().replace("%2F", "/");
    let page: Vec<_> =
        objects.range((Bound::Excluded(after), Bound::Unbounded)).take(1000).collect();
    let mut xml = "<ListBucketResult>".to_owned();
    for (key, bytes) in &page {
        let (len, time) = (bytes.len(), "<LastModified>2026-01-01T00:00:00Z</LastModified>");
        xml += &format!("<Contents><Key>{key}</Key><Size>{len}</Size>{time}</Contents>");
    }
    if let Some((last, _)) = page.get(999) {
        xml += &format!("<NextContinuationToken>{last}</NextContinuationToken>");
    }
    (xml + "</ListBucketResult>").into_bytes()
}

/// Seconds for fetching these objects over one connection.
fn one_by_one(server: SocketAddr, keys: &[String]) -> f64 {
    let mut stream = BufReader::new(TcpStream::connect(server).expect("connect"));
    let began = Instant::now();
    for key in keys {
        let request = format!("GET /bucket/{key} HTTP/1.1\r\n\r\n");
        stream.get_mut().write_all(request.as_bytes()).expect("ask");
        let head =
            stream.by_ref().lines().map_while(Result::ok).take_while(|line| !line.is_empty());
        let len = head.filter_map(|line| line.strip_prefix("Content-Length: ")?.parse().ok()).max();
        stream.read_exact(&mut vec![0; len.expect("a length")]).expect("read the object");
    }
    began.elapsed().as_secs_f64()
}

/// Seconds, and the peak of resident memory in MiB.
fn restore(server: SocketAddr, file: &[u8]) -> (f64, f64) {
    let dir = tempfile::tempdir().expect("create a directory");
    let mut command = Command::new(packmaster());
    command.args(["replicate", "-s", "archive:s3://bucket", "-d", "restored.durus"]);
    command.current_dir(dir.path()).env_clear().stdout(Stdio::null());
    command.env("AWS_ENDPOINT", format!("http://{server}")).env("AWS_ALLOW_HTTP", "true");
    command.env("AWS_ACCESS_KEY_ID", "bench").env("AWS_SECRET_ACCESS_KEY", "bench");
    let (began, mut peak_mib) = (Instant::now(), 0.0_f64);
    let mut child = Running::start(&mut command);
    while child.try_wait().expect("query packmaster").is_none() {
        assert!(began.elapsed() < WORK_LIMIT, "the restore does not end");
        peak_mib = peak_mib.max(memory_mib(child.id(), "VmHWM:").unwrap_or(0.0));
        std::thread::sleep(Duration::from_millis(5));
    }
    let seconds = began.elapsed().as_secs_f64();
    assert!(child.status_in_time().expect("wait for packmaster").success());
    assert!(std::fs::read(dir.path().join("restored.durus")).expect("read the result") == file);
    (seconds, peak_mib)
}
