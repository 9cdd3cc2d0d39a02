//! A cluster that is left alone for years, in accelerated time.
//!
//! A fortnight is an amount of commits. It ends when the pack that it may have caused has ended, since a real fortnight
//! is longer than any pack. After each month, libfaketime moves the clocks of all hosts. So what has a daily budget,
//! like the verification of the archive, gets one budget in a month, and catches up in single days at the end.
//!
//! Marks and packs are not accelerated, and a commit that waits for one is refused after 5 s. So the commits of a
//! fortnight come in bursts, and each burst waits until the status shows that no pack runs, and that the
//! next one fits.

use std::fs;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use cluster_tests::disks::SmallDisk;
use cluster_tests::fixture::print;
use cluster_tests::python::Workload;
use cluster_tests::wait::{self, LONG_LIMIT};
use packmaster_core::admin::model::{DiskStatus, Status, Verdict};

use super::hosts::{APP, Hosts, SERVE, Terminal};

/// Durus stores this many random bytes in a record of 128 KiB.
const PIECE_BYTES: u64 = 107_700;
/// The live data is 20 MiB.
const LIVE_PIECES: u64 = 160;
/// The size for which the README promises that garbage never fills a disk: four times the live data plus 32 MiB.
const DISK_MIB: u32 = 112;
/// What data files can use of a disk, beside the node's reserve, its small files and the commits of other clients.
const USABLE_BYTES: u64 = (DISK_MIB as u64 - 7) << 20;
const MONTHS: u64 = 24;
const FORTNIGHTS_IN_MONTH: u64 = 2;
const DAYS_IN_MONTH: u64 = 31;
const BURSTS_IN_FORTNIGHT: u64 = 6;
const PIECES_IN_BURST: u64 = 28;
/// A burst waits for this much space beside what a pack needs: more than twice its length, since it adds to both the
/// file and the pack. The nodes must make that much room by themselves.
const ROOM_FOR_BURST_BYTES: u64 = 8 << 20;
/// Reading a daily budget of 256 MiB at the default `scrub.rate` takes 16 s.
const QUIET_DAY: Duration = Duration::from_secs(20);
/// The codes of the problems that say that disk space is lacking.
const SPACE_PROBLEMS: [&str; 5] =
    ["no_space_for_pack", "disk_too_small", "pack_needed", "disk_full", "commits_refused"];

/// Three nodes on small disks and a proxy, with one clock.
struct Site {
    /// The process of each host, while it runs.
    processes: [Option<Terminal>; APP + 1],
    disks: Vec<SmallDisk>,
    hosts: Hosts,
    /// What to put before a command, so that it reads the time from `clock_file`.
    with_clock: String,
    clock_file: PathBuf,
    /// How many pieces stay in the database.
    slots: u64,
    stored_pieces: u64,
}

impl Site {
    /// None if this machine lacks something.
    fn create(slots: u64) -> Option<Site> {
        let hosts = Hosts::new()?;
        let library = crate::copies::wrong_clocks::library()?;
        let disks: Result<_, _> =
            (0..APP).map(|host| SmallDisk::mount(&hosts.path(host, ""), DISK_MIB)).collect();
        let disks = disks.map_err(|why| print(&format!("SKIPPED: years: no small disks: {why}")));
        let clock_file = hosts.path(APP, "clock");
        let with_clock = format!(
            "env LD_PRELOAD={} FAKETIME_TIMESTAMP_FILE='{}' FAKETIME_CACHE_DURATION=1 FAKETIME_DONT_FAKE_MONOTONIC=1",
            library.display(),
            clock_file.display()
        );
        let mut site = Site {
            processes: Default::default(),
            disks: disks.ok()?,
            hosts,
            with_clock,
            clock_file,
            slots,
            stored_pieces: 0,
        };
        site.set_clock(0);
        site.boot(0);
        site.hosts.wait_healthy(0, 1);
        for host in 1..APP {
            let join = site.hosts.type_in(0, "packmaster invite");
            site.start(host, &join).wait_for_text("has joined");
        }
        site.hosts.wait_healthy(0, APP);
        // An election would cancel a pack.
        (0..APP).for_each(|host| site.processes[host].take().unwrap().stop());
        for host in 0..APP {
            site.hosts.configure_steady(host);
            site.boot(host);
        }
        site.hosts.wait_healthy(0, APP);
        let join = site.hosts.type_in(0, "packmaster invite --proxy");
        site.start(APP, &join).wait_for_text("following a node");
        site.hosts.wait_healthy(0, APP);
        Some(site)
    }

    fn start(&mut self, host: usize, line: &str) -> &Terminal {
        let process = self.hosts.start(host, &format!("{} {line}", self.with_clock));
        self.processes[host].insert(process)
    }

    fn boot(&mut self, host: usize) {
        let process = self.start(host, if host == 0 { SERVE } else { "packmaster join" });
        if host == APP {
            process.wait_for_text("following a node");
        }
    }

    /// Kills the processes of these hosts together, and starts them again.
    fn reboot(&mut self, hosts: &[usize]) {
        hosts.iter().for_each(|host| self.processes[*host] = None);
        hosts.iter().for_each(|host| self.boot(*host));
        for host in 0..APP {
            self.hosts.wait_healthy(host, APP);
        }
    }

    fn set_clock(&self, days: u64) {
        let new = self.clock_file.with_extension("new");
        fs::write(&new, format!("+{days}d\n")).unwrap();
        fs::rename(new, &self.clock_file).unwrap();
    }

    /// Runs `aging.py`, and returns how many pieces it has stored or checked.
    fn run_client(&self, options: &[&str]) -> u64 {
        let slots = format!("--slots={}", self.slots);
        let size = format!("--size={PIECE_BYTES}");
        let first = format!("--first={}", self.stored_pieces);
        let arguments = [&[slots.as_str(), &size, &first], options].concat();
        let client = Workload::start_on(&self.hosts.net.command(APP), "aging.py", &arguments);
        client.finish_within(LONG_LIMIT)["pieces"].as_u64().unwrap()
    }

    /// Fails if a commit is refused.
    fn store(&mut self, pieces: u64) {
        let count = format!("--count={pieces}");
        self.stored_pieces += self.run_client(&["--port=2972", "--pace=0.02", &count]);
    }

    fn store_fortnight(&mut self) {
        for _ in 0..BURSTS_IN_FORTNIGHT {
            self.hosts.wait_until_within(0, "room for a burst", LONG_LIMIT, |status| {
                status.pack.is_none()
                    && status.nodes.iter().all(|node| has_room_for_burst(&node.disk))
            });
            self.store(PIECES_IN_BURST);
        }
    }

    fn check_pieces(&self, source: &str) {
        assert_eq!(self.run_client(&[source, "--check"]), self.slots.min(self.stored_pieces));
    }

    /// The first status in which all nodes are in sync and no pack runs.
    fn status_at_rest(&self) -> Status {
        self.hosts.wait_until_within(0, "the end of the pack", LONG_LIMIT, |status| {
            status.verdict == Verdict::Healthy && status.pack.is_none()
        })
    }

    /// Moves the clocks from `today` on, day by day, until a verification has read the archive that exists today.
    fn let_verification_catch_up(&self, today: u64) {
        for days in 1..=DAYS_IN_MONTH {
            self.set_clock(today + days);
            let day_ends = Instant::now() + QUIET_DAY;
            while Instant::now() < day_ends {
                let archive = self.status_at_rest().backups.archive.unwrap();
                if archive.verified_seconds_ago.is_some_and(|ago| ago < (days * 86_400) as f64) {
                    return;
                }
            }
        }
        panic!("the archive was not verified in a month: {:?}", self.status_at_rest().backups);
    }

    fn first_archived_seq(&self) -> Result<u64, String> {
        let listed = self.hosts.attempt(APP, "packmaster archive list archive --output json")?;
        let listed: serde_json::Value = serde_json::from_str(&listed).unwrap();
        Ok(listed["ranges"][0]["first_seq"].as_u64().unwrap())
    }

    fn wait_until_check_passes(&self) {
        wait::until_ok("a status without problems", || {
            self.hosts.attempt(0, "packmaster status --check")
        });
    }
}

/// Whether the disk has room for a burst beside the file and the space that the node reports as needed for a pack.
fn has_room_for_burst(disk: &DiskStatus) -> bool {
    disk.file_bytes + disk.pack_needs_bytes + ROOM_FOR_BURST_BYTES <= USABLE_BYTES
}

fn committed_seq(status: &Status) -> u64 {
    status.nodes.iter().map(|node| node.committed_seq).max().unwrap()
}

fn space_problems(status: &Status) -> Vec<&str> {
    let codes = status.problems.iter().map(|problem| problem.code.as_str());
    codes.filter(|code| SPACE_PROBLEMS.contains(code)).collect()
}

#[test]
#[ignore = "the long run"]
fn long_run_two_years_alone_lose_no_commit_and_never_lack_space() {
    let Some(mut site) = Site::create(LIVE_PIECES) else { return };
    let archive = site.hosts.path(APP, "archive");
    let set = "packmaster ctl config set";
    site.hosts.type_in(
        0,
        &format!("{set} archive.url '{}'; {set} archive.keep 90days", archive.display()),
    );
    site.store(LIVE_PIECES);
    let writers = site.hosts.paced_writers(APP, "w", 0.2);

    let mut month_end_seqs = Vec::new();
    for month in 1..=MONTHS {
        for _ in 0..FORTNIGHTS_IN_MONTH {
            site.store_fortnight();
            let status = site.status_at_rest();
            assert_eq!(space_problems(&status), [""; 0], "month {month}: {}", status.summary);
        }
        month_end_seqs.push(committed_seq(&site.status_at_rest()));
        site.set_clock(month * DAYS_IN_MONTH);
        match month % 4 {
            0 => site.reboot(&[0, 1, 2, APP]),
            host => site.reboot(&[host as usize - 1]),
        }
        writers.wait_for_commits();
    }

    assert!(site.stored_pieces >= 50 * LIVE_PIECES);
    site.let_verification_catch_up(MONTHS * DAYS_IN_MONTH);
    site.wait_until_check_passes();
    site.check_pieces("--port=2972");
    site.hosts.check(writers, APP, "--port=2972");
    let status = site.status_at_rest();
    for node in &status.nodes {
        assert!(node.certificate.as_ref().unwrap().days_left > 0, "{}", node.name);
    }

    // The 90 days that are kept begin after the commits of the third month from the end, and before those of the last.
    let [.., expired_seq, _, kept_seq, _] = month_end_seqs[..] else { unreachable!() };
    wait::until_ok("an archive that begins 90 days ago", || match site.first_archived_seq()? {
        seq if expired_seq < seq && seq <= kept_seq => Ok(()),
        seq => Err(format!("it begins at {seq}, and the months end at {month_end_seqs:?}")),
    });
    let committed_seq = committed_seq(&status);
    site.hosts.wait_until(0, "the last commit in the archive", |status| {
        status.backups.archive.as_ref().is_some_and(|archive| archive.seq >= committed_seq)
    });
    site.hosts.type_in(APP, "packmaster replicate -s archive:archive -d restored.durus");
    site.check_pieces(&format!("--file={}", site.hosts.path(APP, "restored.durus").display()));
}

#[test]
#[ignore = "the long run"]
fn long_run_data_that_outgrows_the_disks_is_reported_while_a_pack_still_fits() {
    // No piece is ever replaced.
    let Some(mut site) = Site::create(u64::MAX) else { return };
    let status = loop {
        site.store(8);
        let status = site.status_at_rest();
        if !space_problems(&status).is_empty() {
            break status;
        }
    };
    assert!(space_problems(&status).iter().all(|code| *code == "disk_too_small"), "{status:?}");
    let problem = status.problems.iter().find(|problem| problem.code == "disk_too_small").unwrap();
    assert!(problem.text.contains("per day") && problem.text.contains("time left"), "{problem:?}");
    assert!(status.nodes.iter().all(|node| node.generation == 1), "no pack would have helped");
    site.hosts.refuses(0, "packmaster status --check", "Disk space is low");

    // The advice shows the disk, and says to enlarge it.
    assert!(problem.advice.contains("enlarge its disk"), "{problem:?}");
    let host = problem.subject.as_ref().unwrap()[1..].parse::<usize>().unwrap() - 1;
    site.hosts.type_in(host, &problem.advice);
    site.hosts.type_in(0, "packmaster ctl pack --wait");
    site.disks.iter().for_each(|disk| disk.resize(4 * DISK_MIB));
    site.wait_until_check_passes();
    site.store(LIVE_PIECES);
    site.check_pieces("--port=2972");
}
