//! A copy goes on, or its end is reported. A verdict and a time mean what the operator takes them to mean.

use std::fs;

use cluster_tests::wait;

use super::hosts::{APP, Hosts, SERVE};
use super::right_database::{get, set};

/// What to put before a command, so that its clock is that of `set_clock`. None without libfaketime.
fn with_clock(hosts: &Hosts) -> Option<String> {
    let library = crate::copies::wrong_clocks::library()?;
    set_clock(hosts, 0);
    Some(format!(
        "env LD_PRELOAD={} FAKETIME_TIMESTAMP_FILE='{}' FAKETIME_CACHE_DURATION=1 FAKETIME_DONT_FAKE_MONOTONIC=1",
        library.display(),
        hosts.path(APP, "clock").display()
    ))
}

fn set_clock(hosts: &Hosts, days: u32) {
    let new = hosts.path(APP, "clock.new");
    fs::write(&new, format!("+{days}d\n")).unwrap();
    fs::rename(new, hosts.path(APP, "clock")).unwrap();
}

#[test]
fn every_kind_of_copy_takes_a_packed_object_of_70_mib() {
    let Some(mut hosts) = Hosts::new() else { return };
    let _node = hosts.serve();
    hosts.type_in(0, &set("2972", "os.urandom(70 << 20)"));
    hosts.type_in(
        0,
        "packmaster ctl pack --wait; packmaster ctl backup first; packmaster ctl backup - >second",
    );
    hosts.type_in(0, "packmaster replicate -s first -d third --archive archive");
    hosts.type_in(0, "packmaster replicate -s archive:archive -d fourth");
    hosts.type_in(
        0,
        "packmaster shelf verify first; for copy in second third fourth; do cmp first $copy; done",
    );
    assert!(fs::metadata(hosts.path(0, "first")).unwrap().len() > 70 << 20);
}

#[test]
fn a_nightly_backup_that_has_never_worked_is_a_problem_until_one_works() {
    let Some(mut hosts) = Hosts::new() else { return };
    let Some(clock) = with_clock(&hosts) else { return };
    let backup = format!("{clock} packmaster ctl backup backups --keep 7");
    let is_reported =
        |hosts: &Hosts| hosts.type_in(0, "packmaster status --json").contains("backup_failing");
    let first = hosts.start(0, &format!("{clock} {SERVE}"));
    hosts.wait_healthy(0, 1);
    hosts.refuses(0, &backup, "not a directory");
    assert!(!is_reported(&hosts), "one failure may be a mistyped path");
    let stored = "grep -q 'not a directory' site.packmaster/backup-attempts";
    wait::until_ok("the stored attempt", || hosts.attempt(0, stored));
    first.stop();

    set_clock(&hosts, 1);
    let _second = hosts.start(0, &format!("{clock} {SERVE}"));
    hosts.wait_healthy(0, 1);
    hosts.refuses(0, &backup, "not a directory");
    wait::until("the problem", || is_reported(&hosts).then_some(()));
    hosts.refuses(0, "packmaster status --check", "none has ever succeeded");
    hosts.type_in(0, &format!("mkdir backups; {backup}"));
    assert!(!is_reported(&hosts));
}

#[test]
fn a_follower_outlives_its_first_certificate() {
    let Some(mut hosts) = Hosts::new() else { return };
    let Some(clock) = with_clock(&hosts) else { return };
    let mut node = hosts.start(0, &format!("{clock} {SERVE}"));
    hosts.wait_healthy(0, 1);
    let join = hosts.type_in(0, "packmaster invite --operator --name ann");
    hosts.type_in(APP, &format!("{join} --data ann"));
    let address = hosts.wait_healthy(0, 1).nodes[0].addresses.peer.clone();
    let follow =
        format!("{clock} packmaster replicate -s node:{address} -d replica --follow --tls ann/tls");
    let _follower = hosts.start(APP, &follow);
    for days in [0, 200, 390] {
        let before = fs::read(hosts.path(APP, "ann/tls/cert.pem")).unwrap();
        set_clock(&hosts, days);
        // The follower must connect anew.
        node.stop();
        node = hosts.start(0, &format!("{clock} {SERVE}"));
        hosts.wait_until(0, "a master", |status| status.master.is_some());
        hosts.type_in(0, &set("2972", &days.to_string()));
        wait::until_ok("the commit in the replica", || {
            hosts.attempt(APP, &format!("cp replica copy; test $({}) = {days}", get("copy")))
        });
        wait::until("a renewal, if it is due", || {
            let is_renewed = fs::read(hosts.path(APP, "ann/tls/cert.pem")).unwrap() != before;
            (is_renewed == (days > 0)).then_some(())
        });
    }
}

#[test]
fn a_closed_pipe_changes_no_verdict() {
    let Some(mut hosts) = Hosts::new() else { return };
    let _node = hosts.serve();
    hosts.type_in(0, &set("2972", "os.urandom(100000)"));
    hosts.type_in(0, "packmaster ctl backup good; head -c 50000 good >short; cp good flipped");
    crate::support::standby::flip(&hosts.path(0, "flipped"), 50_000);
    let mut failing = 0;
    for command in [
        "shelf verify good --restore-check",
        "shelf verify short",
        "shelf verify flipped",
        "shelf log short",
        "shelf log flipped",
        "shelf salvage flipped saved",
        "shelf history good 0",
        "config example",
        "ctl history",
    ] {
        let status = |output: &str| {
            let run = format!("subprocess.call('packmaster {command}'.split(), stdout={output})");
            let pipe = "import os, subprocess; r, w = os.pipe(); os.close(r)";
            hosts.type_in(0, &format!("python -c \"{pipe}; print({run})\""))
        };
        let verdict = status("subprocess.DEVNULL");
        assert_eq!(status("w"), verdict, "{command}");
        failing += usize::from(verdict != "0");
    }
    assert_eq!(failing, 5);
}

#[test]
fn a_time_needs_its_zone_unless_the_host_has_utc_and_printed_times_can_be_pasted() {
    let Some(mut hosts) = Hosts::new() else { return };
    let _node = hosts.serve();
    hosts.type_in(0, &set("2972", "'good'"));
    let wall = hosts.type_in(0, "TZ=EST5 date '+%F %T.%6N'");
    hosts.type_in(0, &format!("{}; packmaster ctl backup backup", set("2972", "'bad'")));
    let commands = [
        "ctl history --since",
        "ctl backup old --at-time",
        "ctl promote n1 --at",
        "shelf log backup --until",
    ];
    // The second zone agrees with UTC in winter.
    for (zone, command) in ["EST5", "GMT0BST,M3.5.0/1,M10.5.0"].iter().cycle().zip(commands) {
        hosts.refuses(0, &format!("TZ={zone} packmaster {command} '{wall}'"), "needs a zone");
    }
    hosts.refuses(
        0,
        &format!("TZ=CET-1CEST packmaster ctl history --since '{wall}'"),
        "needs a zone",
    );
    hosts.type_in(0, &format!("TZ=UTC0 packmaster ctl history --since '{wall}'"));

    let restore = "TZ=EST5 packmaster ctl restore --yes --at-time";
    let refusal = hosts.refuses(0, &format!("{restore} '{wall}'"), "For UTC, write");
    let local = refusal.split([' ', '\n']).find_map(|word| word.strip_suffix("-05:00.")).unwrap();
    let commits = hosts.type_in(0, "packmaster ctl history --commits");
    let time_of_bad = commits.lines().last().unwrap().split_whitespace().nth(1).unwrap();
    for (time, value) in [(&*format!("{local}-05:00"), "good"), (time_of_bad, "bad")] {
        hosts.type_in(0, &format!("packmaster ctl backup {value} --at-time {time}"));
        assert_eq!(hosts.type_in(0, &get(value)), value);
    }
    let history = hosts.type_in(0, "packmaster ctl history");
    let decided = history.lines().nth(2).unwrap().split_whitespace().nth(1).unwrap();
    hosts.type_in(0, &format!("TZ=EST5 packmaster ctl history --since {decided}"));
}

#[test]
fn an_unfinished_restore_is_not_replaced_by_an_empty_database() {
    let Some(hosts) = Hosts::new() else { return };
    for leftover in ["shop.durus.packmaster.part", "shop.durus.restoring"] {
        hosts.type_in(0, &format!("touch {leftover}"));
        let printed = hosts.refuses(0, "packmaster serve --file shop.durus", "has not finished");
        hosts.type_in(0, printed.rsplit_once("instead: ").unwrap().1);
        assert_eq!(hosts.type_in(0, "ls | grep -c shop || true"), "0");
    }
}
