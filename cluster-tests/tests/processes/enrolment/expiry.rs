//! Hosts that were off until their certificates expired, and clocks that were wrong.

use cluster_tests::wait;

use super::hosts::{APP, Hosts, SERVE, Terminal};

const JOIN: &str = "packmaster join";

/// What to put before a command, so that its clock is ahead. None without libfaketime.
fn clock(days: i32) -> Option<String> {
    let library = crate::copies::wrong_clocks::library()?;
    Some(format!(
        "env LD_PRELOAD={} FAKETIME={days:+}d FAKETIME_DONT_FAKE_MONOTONIC=1",
        library.display()
    ))
}

#[test]
fn the_holder_of_the_key_starts_after_a_year_and_after_a_wrong_clock() {
    let Some((mut hosts, _)) = Hosts::new().zip(clock(0)) else { return };
    // The CA is created under a clock that is ahead.
    for (days, is_renewed) in [(30, false), (0, false), (430, true), (0, false), (-400, false)] {
        let node = hosts.start(0, &format!("{} {SERVE}", clock(days).unwrap()));
        node.wait_for_text("serving as master");
        assert_eq!(node.text().contains("has been renewed"), is_renewed, "{}", node.text());
        node.stop();
    }
    let _nodes = (hosts.serve(), hosts.join(0, 1));
    let replace = hosts.start(1, "packmaster ctl authority --replace");
    replace.wait_for_text("step 2 of 3");
}

#[test]
fn a_cluster_comes_back_after_a_year_without_the_member_that_was_removed() {
    let Some((mut hosts, later)) = Hosts::new().zip(clock(400)) else { return };
    let nodes = hosts.three_nodes_with_shipped_timing();
    let fourth = hosts.join(0, APP);
    hosts.wait_healthy(0, 4);
    drop(fourth);
    hosts.type_in(0, "packmaster ctl member remove n4 --wait");
    wait::until_ok("the revocation", || hosts.attempt(1, "test -e site-n2.packmaster/tls/crl.pem"));
    nodes.into_iter().for_each(Terminal::stop);

    let _others = [1, 2].map(|host| hosts.start(host, &format!("{later} {JOIN}")));
    let advice = hosts.advice(1, "no running member has the CA key");
    assert!(advice.contains("Start the member that has the key"), "{advice}");
    let mut removed = hosts.start(APP, &format!("{later} {JOIN}"));
    let _first = hosts.start(0, &format!("{later} {SERVE}"));
    let status = hosts.wait_healthy(1, 3);
    assert!(status.nodes.iter().all(|node| node.certificate.is_some()));
    assert!(
        removed.wait_ended().success() && removed.text().contains("was removed from its cluster")
    );
    hosts.refuses(APP, JOIN, "was removed from its cluster");
}

/// The procedure of the guide.
#[test]
fn a_cluster_comes_back_after_a_year_without_its_ca_key() {
    let Some((mut hosts, later)) = Hosts::new().zip(clock(400)) else { return };
    let nodes = hosts.three_nodes_with_shipped_timing();
    let writers = hosts.writers(1, "w");
    drop(nodes);
    let [_second, third] = [1, 2].map(|host| hosts.start(host, &format!("{later} {JOIN}")));
    let guide =
        crate::operation::guides::block("deploy/guides/security.md", "### The CA key is lost");
    let lines = Vec::from_iter(guide.lines().map(|line| line.split("  #").next().unwrap().trim()));
    let [replace, invite, join, remove] = lines[..] else { panic!("{guide}") };

    let advice = hosts.advice(1, "no running member has the CA key");
    assert!(!hosts.wait_until(1, "a status", |_| true).next[0].contains("--replace"));
    hosts.refuses(1, &advice, replace);
    assert!(hosts.type_in(1, replace).contains(invite));
    hosts.advice(1, invite);
    let token = hosts.type_in(1, invite).rsplit(' ').next().unwrap().to_owned();
    third.stop();
    let _third = hosts
        .start(2, &format!("{later} {}", join.replace("TOKEN", &token).replace(" --service", "")));
    writers.wait_for_commits();
    hosts.type_in(1, remove);
    hosts.wait_healthy(1, 2);
    hosts.check(writers, 2, "--port=2972");
}

#[test]
#[ignore = "the long run"]
fn long_run_a_clock_that_is_far_ahead_is_named_and_nothing_is_replaced() {
    let Some((mut hosts, later)) = Hosts::new().zip(clock(400)) else { return };
    let [first, _second, third] = hosts.three_nodes_with_shipped_timing();
    let check = |hosts: &Hosts, host, wrong: &str| {
        hosts.advice(host, &format!("{wrong} has a clock that differs from the others by +3"));
        let all = hosts.wait_until(host, "a status", |_| true).next.concat();
        assert!(["--replace", "invite --name"].iter().all(|words| !all.contains(words)), "{all}");
    };
    third.stop();
    let third = hosts.start(2, &format!("{later} {JOIN}"));
    (0..3).for_each(|host| check(&hosts, host, "n3"));
    for command in ["invite", "ctl authority --replace --force"] {
        hosts.refuses(2, &format!("packmaster {command}"), "400 days behind that of n3");
    }
    third.stop();
    let _third = hosts.start(2, JOIN);
    hosts.wait_healthy(0, 3);

    // The holder of the key renews its own certificate, and refuses those of the others.
    first.stop();
    let _first = hosts.start(0, &format!("{later} {SERVE}"));
    check(&hosts, 1, "n1");
}

#[test]
fn a_node_that_is_alone_with_an_expired_certificate_doubts_its_clock() {
    let Some((mut hosts, later)) = Hosts::new().zip(clock(400)) else { return };
    drop((hosts.serve(), hosts.join(0, 1)));
    let _second = hosts.start(1, &format!("{later} {JOIN}"));
    hosts.advice(1, "If the clock is wrong, correct it");
    assert!(!hosts.type_in(1, "packmaster status --json").contains("--replace"));
}

#[test]
#[ignore = "the long run"]
fn long_run_a_proxy_is_renewed_in_time_and_after_its_expiry_unless_it_is_revoked() {
    let Some((mut hosts, _)) = Hosts::new().zip(clock(0)) else { return };
    let start = |hosts: &mut Hosts, days| {
        let later = clock(days).unwrap();
        let node = hosts.start(0, &format!("{later} {SERVE}"));
        (node, hosts.start(APP, &format!("{later} {JOIN}")))
    };
    drop((hosts.serve(), hosts.proxy(0)));
    for days in [200, 700] {
        let (_node, proxy) = start(&mut hosts, days);
        proxy.wait_for_text("the certificate was renewed");
        proxy.wait_for_text("following a node");
        if days == 700 {
            hosts.type_in(0, "packmaster ctl authority --revoke proxy1");
        }
    }
    let (_node, proxy) = start(&mut hosts, 1200);
    proxy.wait_for_text("was revoked");
    assert!(!proxy.text().contains("was renewed"), "{}", proxy.text());
}
