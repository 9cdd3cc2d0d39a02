//! After a power failure, a host comes up from a snapshot, while the nodes that know better are down.

use std::time::Duration;

use cluster_tests::wait;
use packmaster_core::admin::model::{Status, Verdict};
use packmaster_core::delays::OLDER_EPOCH_MS;

use super::hosts::{APP, Hosts, SERVE, Terminal};
use super::right_database::{get, set};

/// Returns the copy's node and the proxy. The value is `early` in the copy, and `late` on the two stopped nodes.
fn come_up_from_snapshot(hosts: &mut Hosts) -> (Terminal, Terminal) {
    let first = hosts.serve();
    let proxy = hosts.proxy(0);
    hosts.type_in(APP, &set("2972", "'early'"));
    first.stop();
    hosts.type_in(0, "cp -a . ../snapshot");
    let nodes = [hosts.serve(), hosts.join(0, 1), hosts.join(0, 2)];
    hosts.wait_healthy(0, 3);
    hosts.type_in(APP, &set("2972", "'late'"));
    hosts.wait_until(0, "equal files", |status| {
        status.nodes.iter().all(|node| node.seq == status.nodes[0].seq)
    });
    drop(nodes);
    hosts.type_in(0, "rm -r ./*; mv ../snapshot/* .");
    (hosts.start(0, SERVE), proxy)
}

/// Returns the command with which the proxy would accept the copy.
fn wait_for_refusal(hosts: &Hosts) -> String {
    wait::until_ok("the proxy's refusal", || {
        let printed =
            hosts.attempt(APP, "packmaster proxy status").expect_err("the proxy is ready");
        let line = printed.lines().find(|line| line.contains("accept-rollback"));
        line.map(|line| line.trim_start_matches("next").to_owned()).ok_or_else(|| printed.clone())
    })
}

fn has_problem(status: &Status, code: &str) -> bool {
    status.problems.iter().any(|problem| problem.code == code)
}

#[test]
fn the_proxy_refuses_the_copy_and_the_cluster_keeps_its_commits_as_an_orphan() {
    let Some(mut hosts) = Hosts::new() else { return };
    let (copy, proxy) = come_up_from_snapshot(&mut hosts);
    let status = hosts.wait_until(0, "a doubt", |status| has_problem(status, "members_outdated"));
    assert!(!status.summary.contains("is safe"), "{}", status.summary);
    wait_for_refusal(&hosts);
    drop(proxy);
    let _proxy = hosts.start(APP, "packmaster proxy --config */*.toml");
    wait_for_refusal(&hosts);
    hosts.attempt(0, &set("2972", "'refused'")).expect_err("the commit is taken");
    hosts.type_in(0, &hosts.advice(0, "accept-loss"));
    hosts.type_in(0, &set("2972", "'alone'"));

    let others = [1, 2].map(|host| hosts.start(host, "packmaster join"));
    let status = hosts.wait_until(1, "the loss", |status| has_problem(status, "transactions_lost"));
    assert!(
        status.summary.contains("(up to 1)") && !status.summary.contains("is safe"),
        "{}",
        status.summary
    );
    assert_eq!(hosts.type_in(APP, &get("2972")), "late");

    wait::until_ok("a stored sign", || hosts.attempt(1, "ls */sign-copy-1-1"));
    drop((copy, others));
    let _others = [1, 2].map(|host| hosts.start(host, "packmaster join"));
    let status = hosts.wait_until(1, "a master", |status| status.verdict == Verdict::Degraded);
    assert!(
        has_problem(&status, "transactions_lost") && !status.summary.contains("is safe"),
        "{}",
        status.summary
    );
    let _copy = hosts.start(0, SERVE);

    hosts.type_in(1, &hosts.advice(1, "member replace n1"));
    hosts.wait_healthy(0, 3);
    wait::until_ok("the end of the sign", || hosts.attempt(1, "! ls */sign-copy-*"));
    assert_eq!(hosts.type_in(0, &get("2972")), "late");
    let orphan = hosts.type_in(0, "ls */orphans | grep forked");
    hosts.type_in(1, &format!("packmaster ctl orphans export {orphan} alone.durus"));
    assert_eq!(hosts.type_in(1, &get("alone.durus")), "alone");
}

#[test]
fn the_proxy_serves_the_copy_on_an_administrators_word() {
    let Some(mut hosts) = Hosts::new() else { return };
    let (_copy, proxy) = come_up_from_snapshot(&mut hosts);
    hosts.wait_until(0, "a doubt", |status| has_problem(status, "members_outdated"));
    let accept = wait_for_refusal(&hosts);
    hosts.type_in(APP, &accept);
    hosts.type_in(APP, &accept);
    hosts.type_in(0, &hosts.advice(0, "accept-loss"));
    assert_eq!(hosts.type_in(APP, &get("2972")), "early");

    proxy.stop();
    let proxy = hosts.start(APP, "packmaster proxy --config */*.toml");
    proxy.wait_for_text("following a node");
    assert_eq!(hosts.type_in(APP, &get("2972")), "early");
    hosts.wait_healthy(0, 1);

    drop(proxy);
    hosts.wait_until(0, "a warning", |status| has_problem(status, "no_proxy_left"));
    hosts.refuses(0, "packmaster status --check", "No proxy is connected");
}

#[test]
fn the_doubt_outlasts_the_proxy_and_a_new_member_of_the_copy_does_not_end_it() {
    let Some(mut hosts) = Hosts::new() else { return };
    let (copy, proxy) = come_up_from_snapshot(&mut hosts);
    hosts.wait_until(0, "a doubt", |status| has_problem(status, "members_outdated"));
    drop(proxy);
    hosts.type_in(1, "rm -r ./*");
    let second = hosts.start(1, &hosts.type_in(0, "packmaster invite"));
    second.wait_for_text("a second cluster");
    hosts.refuses(0, "packmaster status --check", "members that were added later");

    copy.stop();
    let _copy = hosts.start(0, SERVE);
    second.wait_for_text("missing commits");
    hosts.type_in(0, &hosts.advice(0, "accept-loss"));
    second.wait_for_text("has joined");
    let third = hosts.start(2, "packmaster join");
    let status = hosts.wait_until(0, "a doubt", |status| has_problem(status, "members_outdated"));
    assert!(!status.next.concat().contains("member add"), "{:?}", status.next);
    drop(third);
    let _proxy = hosts.start(APP, "packmaster proxy --config */*.toml");
    wait_for_refusal(&hosts);
    std::thread::sleep(Duration::from_millis(5 * OLDER_EPOCH_MS));
    wait_for_refusal(&hosts);
}

#[test]
fn a_loss_that_only_the_proxy_can_notice_is_reported() {
    let Some(mut hosts) = Hosts::new() else { return };
    let [first, second, third] = hosts.three_nodes_with_shipped_timing();
    let _proxy = hosts.proxy(0);
    hosts.type_in(APP, &set("2972", "'early'"));
    second.stop();
    hosts.type_in(1, "cp -a . ../snapshot");
    drop(third);
    let second = hosts.start(1, "packmaster join");
    hosts.wait_until(0, "a majority", |status| status.verdict == Verdict::Degraded);
    hosts.type_in(APP, &set("2972", "'late'"));
    drop((first, second));
    hosts.type_in(1, "rm -r ./*; mv ../snapshot/* .");

    let others = [1, 2].map(|host| hosts.start(host, "packmaster join"));
    hosts.wait_until(2, "the loss", |status| has_problem(status, "transactions_lost"));
    others.into_iter().for_each(Terminal::stop);
    let _others = [1, 2].map(|host| hosts.start(host, "packmaster join"));
    hosts.wait_until(2, "the loss after a restart", |status| {
        has_problem(status, "transactions_lost")
    });
    let _first = hosts.start(0, SERVE);
    let orphan = wait::until_ok("an orphan", || hosts.attempt(0, "ls */orphans | grep 'orphan$'"));
    hosts.type_in(1, &format!("packmaster ctl orphans export {orphan} lost.durus"));
    assert_eq!(hosts.type_in(1, &get("lost.durus")), "late");
}
