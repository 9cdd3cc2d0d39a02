//! A restore of many small objects from a distant S3.
//! Options: `--objects`, `--rounds`.
//!
//! The server is the mock, which here waits 20 ms before each answer. Each restore is paired with the time that
//! one request after the other would take, from a sample of 100. The archive is built from its format document.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::process::Stdio;
use std::time::{Duration, Instant};

use cluster_tests::child::{Limited, Running};
use cluster_tests::client::record;
use cluster_tests::journal::median;
use cluster_tests::mock_s3::{Bucket, MockS3, encode_object};
use packmaster_core::shelf::testing::plain_file;
use packmaster_core::types::Chain;
use serde_json::{Value, json};
use sha1::{Digest, Sha1};

use crate::support::large::memory_mib;
use crate::support::{Options, WORK_LIMIT};

const DELAY: Duration = Duration::from_millis(20);
const SAMPLE: usize = 100;
const FOLDER: &str = "v2-t0001-n000001-plain-0000000000000000-0000000000000000";

pub fn run(options: &Options) {
    let (count, runs) = (options.objects.unwrap_or(10_000) as usize, options.rounds(5));
    let server = MockS3::start();
    server.bucket().page_delay = DELAY;
    server.bucket().object_delay = DELAY;
    let file = write_archive(&mut server.bucket(), count);
    let keys = Vec::from_iter(server.bucket().keys().into_iter().take(SAMPLE));
    let (mut restores, mut ratios, mut peaks) = (Vec::new(), Vec::new(), Vec::new());
    for _ in 0..runs {
        let serial = one_by_one(server.address, &keys) * count as f64 / keys.len() as f64;
        let (seconds, peak_mib) = restore(&server, &file);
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

/// Stores a plain file with this many transactions of 2 KiB, in one object for each. Returns the file.
fn write_archive(bucket: &mut Bucket, count: usize) -> Vec<u8> {
    let mut put = |name: &str, header: Value, payload: &[u8]| {
        let key = format!("{FOLDER}/{name}");
        bucket.put(&key, encode_object(&key, header, payload));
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
    file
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
fn restore(server: &MockS3, file: &[u8]) -> (f64, f64) {
    let dir = tempfile::tempdir().expect("create a directory");
    let mut command = server.command("bench");
    command.args(["replicate", "-s", "archive:s3://bucket", "-d", "restored.durus"]);
    command.current_dir(dir.path()).stdout(Stdio::null());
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
