//! `serve`, `invite`, `join` and `leave`, on hosts with a network between them.

mod addresses;
mod authority;
mod closed;
mod console;
mod displaced;
mod expiry;
mod hosts;
mod incident;
mod lost_directory;
mod memory;
mod mishaps;
mod missing_commits;
mod mount_points;
mod moves;
mod old_copy;
mod old_file;
mod operator;
mod outgrown;
mod oversight;
mod permissions;
mod pipes;
mod random_hosts;
mod removal;
mod reset_disks;
mod right_database;
mod serve;
mod slow_disks;
mod staging;
mod stale_files;
mod stock_writes;
mod stopped_copies;
mod switched;
mod tokens;
mod twice;
mod upgrade;
mod used_host;
mod years;

use std::fs;

use cluster_tests::wait;

use hosts::{APP, Hosts};

use crate::operation::guides::block;

/// These hosts have no systemd, so the lines run in terminals, as the README allows. With PACKMASTER_WHEEL, they use
/// that wheel, installed as the guide says. `deployment/test_systems.py` runs the lines as they are printed.
#[test]
fn the_five_lines_of_the_readme_survive_the_first_host() {
    let Some(mut hosts) = Hosts::new() else { return };
    let text = block("README.md", "## Install").replace("sudo ", "").replace(" --service", "");
    let lines = Vec::from_iter(text.lines().map(|line| line.split("  #").next().unwrap().trim()));
    let [_, serve, invite, join, proxy] = lines[..] else { panic!("{text}") };
    if let Ok(wheel) = std::env::var("PACKMASTER_WHEEL") {
        // The hosts do not reach a package index.
        let script = format!("cp \"$0\" .\n{}", block("deploy/guides/install.md", "## The wheel"));
        let mut shell = std::process::Command::new("bash");
        cluster_tests::stock::run(
            shell.args(["-ec", &script, &wheel]).current_dir(hosts.path(APP, "")),
        )
        .unwrap();
        hosts.bin = hosts.path(APP, "venv/bin");
    }

    let stock = hosts.start(0, "python -m durus -s --file site.durus --port 2972");
    wait::until_ok("the stock server", || hosts.attempt(0, ": </dev/tcp/127.0.0.1/2972"));
    let before = hosts.writers(0, "stock");
    hosts.refuses(0, serve, "a Durus server has it open");
    assert!(!hosts.path(0, "site.packmaster").exists());
    drop(stock);
    let original = fs::read(hosts.path(0, "site.durus")).unwrap();

    let first = hosts.start(0, serve);
    first.wait_for_text("a dead link takes its place");
    before.wait_for_commits();
    let direct = hosts.writers(0, "direct");
    let mut others = Vec::new();
    for host in [1, 2] {
        let printed = hosts.type_in(0, invite);
        assert_eq!(join.replace("TOKEN", printed.rsplit(' ').next().unwrap()), printed);
        others.push(hosts.start(host, &printed));
        others[host - 1].wait_for_text("as a voter, and is in sync");
        let summary = hosts.wait_healthy(0, host + 1).summary;
        assert_eq!(summary.contains("Two voters are not safer than one"), host == 1, "{summary}");
    }
    let printed = hosts.type_in(0, &format!("{invite} --proxy"));
    let beside = hosts.start(APP, &proxy.replace("TOKEN", printed.rsplit(' ').next().unwrap()));
    beside.wait_for_text("connect to 127.0.0.1:2972");
    beside.wait_for_text("following a node");
    let proxied = hosts.writers(APP, "proxied");
    hosts.check_undisturbed(direct, 0);

    for host in 0..APP {
        let address = hosts.net.address(host);
        hosts.refuses(
            APP,
            &format!("packmaster status --node {address}"),
            "only connections with TLS",
        );
        for port in [2972, 4972] {
            hosts.refuses(APP, &format!("bash -c ': </dev/tcp/{address}/{port}'"), "refused");
        }
    }
    hosts.refuses(0, "packmaster status --node 127.0.0.1", "refused");

    hosts.net.cut_off(0, &[1, 2, APP]);
    drop(first);
    proxied.wait_for_commits();
    hosts.check(before, 1, "--port=2972");
    assert!(original == fs::read(hosts.path(0, "site.durus.before-packmaster")).unwrap());

    hosts.net.heal();
    let _first = hosts.start(0, serve);
    hosts.wait_healthy(0, 3);
    proxied.wait_for_commits();
    hosts.check_undisturbed(proxied, 0);
}
