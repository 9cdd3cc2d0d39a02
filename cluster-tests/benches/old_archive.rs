//! What the age of an archive in S3 costs a node, a verification and a restore.
//! Options: `--seconds`, the limit of each step (60 by default).
//!
//! A single node has had a commit every 10 s, and a pack every 15 days or never. The store is the mock, which computes
//! the old pieces. All ages of one kind have a data file of the same size, so that only the archive differs. Each step
//! runs once. The last line of the output has all figures as JSON.

use std::process::{Command, Stdio};
use std::thread::sleep;
use std::time::{Duration, Instant};

use cluster_tests::child::Running;
use cluster_tests::journal::median;
use cluster_tests::mock_s3::{Site, URL, Verb, piece_range};
use cluster_tests::wait;
use serde::Serialize;
use serde_json::json;

use crate::support::Options;
use crate::support::large::memory_mib;

pub const PARTS: &[&str] =
    &["day", "months", "years", "day-packed", "months-packed", "years-packed"];

/// The ages of the parts, in days.
const DAYS: [usize; 3] = [1, 90, 1095];
const PIECES_PER_DAY: usize = 8640;
const DAYS_BETWEEN_PACKS: usize = 15;
const PAGE_DELAY: Duration = Duration::from_millis(200);
/// A node that has fetched no page for this long has ended its listing.
const QUIET: Duration = Duration::from_secs(10);
const STATUS_ROUNDS: usize = 9;

/// The peak memory of a process that lists the archive, and how far it has come within the limit.
#[derive(Serialize)]
struct Peak {
    mib: f64,
    seconds: f64,
    has_ended: bool,
    /// With repetitions.
    listed_pieces: usize,
    read_objects: usize,
}

#[derive(Serialize)]
struct Row {
    part: &'static str,
    pieces: usize,
    verify: Peak,
    restore: Peak,
    /// None if no upload has begun within the limit.
    upload_after_start_s: Option<f64>,
    upload_after_pack_s: Option<f64>,
    status_ms: f64,
    node_mib: f64,
    node_after_listing: Peak,
}

pub fn run(options: &Options) {
    let limit = Duration::from_secs_f64(options.seconds(60.0));
    let archives =
        [false, true].into_iter().flat_map(|is_packed| DAYS.map(|days| (days, is_packed)));
    let wanted = PARTS.iter().zip(archives).filter(|(part, _)| options.wants(part));
    let rows = Vec::from_iter(wanted.map(|(part, (days, is_packed))| {
        let folder_days_max = if is_packed { DAYS_BETWEEN_PACKS } else { DAYS[2] };
        let folders = days.div_ceil(folder_days_max);
        let pieces = days * PIECES_PER_DAY;
        println!("{part}: {days} days, {pieces} pieces, folders: {folders}");
        let base_bytes = folder_days_max * PIECES_PER_DAY;
        let site = Site::with_old_archive(folders, pieces / folders, base_bytes);
        let row = measure(site, part, pieces, limit);
        print_row(&row, limit);
        row
    }));
    println!(
        "{}",
        json!({ "benchmark": "old_archive", "limit_s": limit.as_secs_f64(), "rows": rows })
    );
}

fn measure(mut site: Site, part: &'static str, pieces: usize, limit: Duration) -> Row {
    // These come first, since the newest folder is small after the pack.
    let [verify, restore] =
        [format!("archive verify {URL}"), format!("replicate -s archive:{URL} -d restored.durus")]
            .map(|words| peak_of_command(&site, site.command(&words), limit));

    site.s3.bucket().page_delay = PAGE_DELAY;
    let started = reset_counts(&site);
    site.launch(0);
    site.commit(2);
    let upload_after_start_s = seconds_until_upload(&site, started, limit, |_| true);
    let status_ms = median(Vec::from_iter((0..STATUS_ROUNDS).map(|_| {
        let began = Instant::now();
        site.cluster.ctl(&["status"]).done();
        began.elapsed().as_secs_f64() * 1e3
    })));
    let (old, asked) = (site.s3.bucket().folders(), Instant::now());
    site.cluster.ctl(&["pack", "--wait"]).done();
    let is_new = |key: &str| !old.iter().any(|folder| key.starts_with(folder));
    let upload_after_pack_s = seconds_until_upload(&site, asked, limit, is_new);
    let pid = site.cluster.pids()[0] as u32;
    let node_mib = memory_mib(pid, "VmHWM:").expect("the node runs");

    site.s3.bucket().page_delay = Duration::ZERO;
    let since = Instant::now();
    let node_after_listing = watch(&site, pid, since, limit, || {
        let bucket = site.s3.bucket();
        let last_page = bucket.log.iter().rfind(|request| request.verb == Verb::List);
        last_page.map_or(since, |page| page.at.max(since)).elapsed() >= QUIET
    });
    site.cluster.finish();
    Row {
        part,
        pieces,
        verify,
        restore,
        upload_after_start_s,
        upload_after_pack_s,
        status_ms,
        node_mib,
        node_after_listing,
    }
}

/// Returns the present time.
fn reset_counts(site: &Site) -> Instant {
    let mut bucket = site.s3.bucket();
    bucket.log.clear();
    bucket.listed_old_pieces = 0;
    Instant::now()
}

/// The time until the PUT of a piece whose key `is_meant`.
fn seconds_until_upload(
    site: &Site,
    since: Instant,
    limit: Duration,
    is_meant: impl Fn(&str) -> bool,
) -> Option<f64> {
    wait::within(limit, || {
        let bucket = site.s3.bucket();
        let mut puts = bucket.log.iter().filter(|request| request.verb == Verb::Put);
        let upload = puts.find(|put| piece_range(&put.key).is_some() && is_meant(&put.key))?;
        Some((upload.at - since).as_secs_f64())
    })
}

/// Runs a command until it ends, or kills it at the limit.
fn peak_of_command(site: &Site, mut command: Command, limit: Duration) -> Peak {
    let began = reset_counts(site);
    let mut child = Running::start(command.stdin(Stdio::null()).stdout(Stdio::null()));
    watch(site, child.id(), began, limit, || {
        let exit = child.try_wait().expect("query packmaster");
        assert!(exit.is_none_or(|exit| exit.success()), "{command:?} has failed");
        exit.is_some()
    })
}

fn watch(
    site: &Site,
    pid: u32,
    began: Instant,
    limit: Duration,
    mut is_done: impl FnMut() -> bool,
) -> Peak {
    let (mut mib, mut has_ended) = (0.0_f64, false);
    while !has_ended && began.elapsed() < limit {
        sleep(Duration::from_millis(20));
        mib = mib.max(memory_mib(pid, "VmHWM:").unwrap_or(0.0));
        has_ended = is_done();
    }
    let bucket = site.s3.bucket();
    let (listed_pieces, read_objects) = (bucket.listed_old_pieces, bucket.count(Verb::Get));
    Peak { mib, seconds: began.elapsed().as_secs_f64(), has_ended, listed_pieces, read_objects }
}

fn print_row(row: &Row, limit: Duration) {
    let time = |seconds: Option<f64>| {
        seconds.map_or(format!("none within {limit:?}"), |seconds| format!("{seconds:.1} s"))
    };
    let peak = |peak: &Peak| {
        let Peak { mib, seconds, read_objects, .. } = peak;
        let end = if peak.has_ended { "ended" } else { "only a sample: stopped" };
        let percent = peak.listed_pieces as f64 * 100.0 / row.pieces as f64;
        format!(
            "{mib:.0} MiB ({end} after {seconds:.0} s; listed {percent:.0} %, read {read_objects} objects)"
        )
    };
    let lines = [
        ("first upload after a start", time(row.upload_after_start_s)),
        ("first upload after a pack", time(row.upload_after_pack_s)),
        ("a status", format!("{:.0} ms", row.status_ms)),
        ("the node until then", format!("{:.0} MiB", row.node_mib)),
        ("the node after its listing", peak(&row.node_after_listing)),
        ("archive verify", peak(&row.verify)),
        ("a restore", peak(&row.restore)),
    ];
    for (what, figure) in lines {
        println!("  {what:<28}{figure}");
    }
}
