//! A playbook names the state that it wants, runs again, and learns whether anything has changed.

use std::fs;

use cluster_tests::wait;
use serde_json::Value;

use super::closed::keep_one_voter;
use super::hosts::{APP, Hosts, SERVE};

#[track_caller]
fn changed(hosts: &Hosts, host: usize, command: &str) -> Value {
    let printed = hosts.type_in(host, &format!("packmaster {command} --json"));
    let report: Value = serde_json::from_str(&printed).expect(&printed);
    report["changed"].clone()
}

#[track_caller]
fn run_twice(hosts: &Hosts, host: usize, commands: &[&str]) {
    for command in commands {
        let reports = [(); 2].map(|()| changed(hosts, host, command));
        assert_eq!(reports, [true, false], "{command}");
    }
}

fn has_problem(hosts: &Hosts, code: &str, is_wanted: bool) {
    hosts.wait_until(0, code, |status| {
        status.problems.iter().any(|problem| problem.code == code) == is_wanted
    });
}

#[test]
fn every_command_that_sets_a_state_runs_twice() {
    let Some(mut hosts) = Hosts::new() else { return };
    let _nodes = hosts.three_nodes();
    let _proxy = hosts.proxy(0);
    let writers = hosts.writers(APP, "app");
    let master = hosts.wait_healthy(0, 3).master.unwrap();
    assert_eq!(changed(&hosts, 0, &format!("ctl promote {master}")), false);
    changed(&hosts, 0, "ctl promote n1");
    hosts.wait_healthy(0, 3);
    fs::write(hosts.path(0, "settings.toml"), "[pack]\nrate = '20MiB'\nhours = '22-5'").unwrap();
    assert_eq!(changed(&hosts, 0, "invite --name spare"), true);
    let commands = [
        "ctl promote n2",
        "ctl promote n3 --at 2099-01-01T00:00:00Z",
        "ctl promote n3 --cancel",
        "ctl pause",
        "ctl resume",
        "ctl drain n3",
        "ctl drain n3 --undo",
        "ctl config set keep.age 2h",
        "ctl config set keep.age default",
        "ctl config apply settings.toml",
        "ctl authority --copy-to n2",
        "invite --withdraw spare",
        "ctl member set n3 --priority 5",
        "ctl member set n3 --name db3",
        "ctl member set db3 --role learner --force --reason test --wait",
        "ctl member remove db3 --wait",
    ];
    run_twice(&hosts, 0, &commands);
    let of_removed = ["ctl drain db3 --undo", "ctl resume db3", "ctl promote db3 --cancel"];
    let of_nothing = ["ctl pack --cancel", "ctl accept-loss", "ctl restore --release"];
    for command in of_removed.into_iter().chain(of_nothing) {
        assert_eq!(changed(&hosts, 0, command), false, "{command}");
    }
    hosts.refuses(0, "packmaster ctl member remove n9", "n9");
    hosts.check_undisturbed(writers, 0);

    // The removal has left two voters.
    has_problem(&hosts, "two_voters", true);
    hosts.refuses(0, "packmaster status --check", "are the only voters");
    hosts.advice(0, "invite --witness");
    keep_one_voter(&hosts);
    has_problem(&hosts, "two_voters", false);

    hosts.refuses(0, "packmaster ctl drain n9 --undo", "n9");
    let master = usize::from(hosts.wait_healthy(0, 2).master.unwrap() == "n2");
    run_twice(&hosts, master, &["leave --yes stock.durus"]);
    hosts.refuses(master, "touch other; packmaster leave other", "`packmaster leave` has written");
    run_twice(&hosts, APP, &["cert init shop"]);
}

#[test]
fn a_file_of_settings_is_applied_whole_or_not_at_all() {
    let Some(mut hosts) = Hosts::new() else { return };
    let _node = hosts.serve();
    let config = |words: &str| hosts.type_in(0, &format!("packmaster ctl config {words}"));
    assert!(config("set keep.bytes 20GiB").contains("20GiB"));
    config("get >all.toml");
    assert_eq!(changed(&hosts, 0, "ctl config apply all.toml"), false);

    fs::write(hosts.path(0, "bad.toml"), "pack.hours = '1-2'\npack.rate = 20").unwrap();
    hosts.refuses(0, "packmaster ctl config apply bad.toml", "20MiB");
    hosts.refuses(0, "packmaster ctl config set keep.bytes 20", "unit");
    assert_eq!(config("get"), config("get | cmp - all.toml && cat all.toml"));

    fs::write(hosts.path(0, "good.toml"), "pack.hours = '1-2'\npack.rate = '20MiB'").unwrap();
    assert_eq!(config("diff good.toml").lines().count(), 2);
    config("apply - <good.toml");
    let values = ["pack.hours", "pack.rate", "keep.bytes"].map(|it| config(&format!("get {it}")));
    assert_eq!(values, ["1-2", "20MiB", "20GiB"]);
    run_twice(&hosts, 0, &["serve --file site.durus --stop"]);
}

#[test]
fn a_host_stays_one_member_and_keeps_its_edits() {
    let Some(mut hosts) = Hosts::new() else { return };
    let first = hosts.start(0, &format!("{SERVE} --http 127.0.0.1:5000"));
    hosts.wait_healthy(0, 1);
    let join = hosts.type_in(0, "packmaster invite") + " --http 127.0.0.1:5000";
    let second = hosts.start(1, &join);
    second.wait_for_text("has joined");
    let proxy = hosts.proxy(0);

    // New tokens, in another directory, while the processes run and after they have stopped.
    let again = [(1, "packmaster invite"), (APP, "packmaster invite --proxy")]
        .map(|(host, invite)| (host, hosts.type_in(0, invite)));
    for (host, command) in &again {
        let printed = hosts.type_in(*host, &format!("mkdir -p other; cd other; {command}"));
        assert!(printed.contains("has joined already"), "{printed}");
    }
    hosts.refuses(APP, "packmaster join --data site-proxy1.proxy --port 2980", "stop it");
    second.stop();
    hosts.refuses(1, &format!("cd other; {}", again[0].1), "add --data");
    [proxy, first].into_iter().for_each(|process| process.stop());
    for host in [0, 1] {
        hosts.type_in(host, "sed -i s/127.0.0.1:5000/127.0.0.1:5001/ */packmaster.toml");
    }
    let _first = hosts.start(0, "packmaster serve --file site.durus --http 127.0.0.1:5000");
    let second = hosts.start(1, &format!("{} --http 127.0.0.1:5000", again[0].1));
    second.wait_for_text("the edit stays");
    let _proxy = hosts.start(APP, &again[1].1);
    hosts.wait_healthy(0, 2);
    for (host, port) in [(0, 5001), (1, 5001), (0, 2972), (APP, 2972)] {
        wait::until_ok("a port", || hosts.attempt(host, &format!(": </dev/tcp/127.0.0.1/{port}")));
    }
    assert_eq!(hosts.type_in(1, "ls -d *.packmaster"), "site-n2.packmaster");
    assert_eq!(hosts.type_in(APP, "ls -d *.proxy"), "site-proxy1.proxy");

    let _third = hosts.start(1, &format!("{} --port 2982", again[0].1));
    hosts.wait_healthy(0, 3);
}
