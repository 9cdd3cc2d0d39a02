//! Enough disks are reset to snapshots that they form a majority. No commit may vanish without a word of the status.

use cluster_tests::wait;
use packmaster_core::admin::model::{Status, Verdict};

use super::hosts::{APP, Hosts, SERVE, Terminal};
use super::right_database::{get, set};
use crate::operation::guides::block;

fn take_snapshot(hosts: &Hosts, host: usize) {
    hosts.type_in(host, &format!("cp -a . ../snapshot-{host}"));
}

fn reset(hosts: &Hosts, host: usize) {
    hosts.type_in(host, &format!("rm -rf ./* .*.exited-*; mv ../snapshot-{host}/* ."));
}

fn start(hosts: &mut Hosts, host: usize) -> Terminal {
    hosts.start(host, if host == 0 { SERVE } else { "packmaster join" })
}

fn wait_for_problem(hosts: &Hosts, host: usize, code: &str) -> Status {
    let status = hosts.wait_until(host, code, |status| {
        status.problems.iter().any(|problem| problem.code == code)
    });
    assert!(!status.summary.contains("is safe"), "{}", status.summary);
    status
}

#[test]
fn a_proxy_reports_that_the_cluster_has_gone_back_to_an_earlier_epoch() {
    let Some(mut hosts) = Hosts::new() else { return };
    let node = hosts.serve();
    let _proxy = hosts.proxy(0);
    hosts.type_in(APP, &set("2972", "'early'"));
    node.stop();
    take_snapshot(&hosts, 0);
    for _ in 0..4 {
        let node = hosts.serve();
        hosts.type_in(APP, &set("2972", "'late'"));
        node.stop();
    }
    reset(&hosts, 0);

    let _node = hosts.serve();
    wait_for_problem(&hosts, 0, "commits_missing");
    hosts.refuses(0, "packmaster status --check", "a proxy has seen");
}

#[test]
fn commits_of_a_majority_that_had_forgotten_its_history_are_reported_when_they_are_cut_off() {
    let Some(mut hosts) = Hosts::new() else { return };
    hosts.three_nodes_with_shipped_timing().into_iter().for_each(Terminal::stop);
    (0..3).for_each(|host| take_snapshot(&hosts, host));

    // n2 and n3 commit in a later epoch. Then the data file of n3 is all that remains of that.
    let others = [1, 2].map(|host| start(&mut hosts, host));
    hosts.wait_until(1, "a master", |status| status.verdict == Verdict::Degraded);
    hosts.type_in(1, &set("2972", "'lost'"));
    others.into_iter().for_each(Terminal::stop);
    hosts.type_in(2, "cp */current.durus ../later.durus");
    (1..3).for_each(|host| reset(&hosts, host));
    hosts.type_in(2, "cat ../later.durus >$(echo */current.durus)");
    for _ in 0..3 {
        let others = [0, 1].map(|host| start(&mut hosts, host));
        hosts.wait_until(1, "a master", |status| status.verdict == Verdict::Degraded);
        hosts.type_in(1, &set("2972", "'kept'"));
        others.into_iter().for_each(Terminal::stop);
    }
    let _others = [0, 1].map(|host| start(&mut hosts, host));
    hosts.wait_until(1, "a master", |status| status.verdict == Verdict::Degraded);
    let third = start(&mut hosts, 2);

    wait_for_problem(&hosts, 0, "transactions_lost");
    let orphan = wait::until_ok("an orphan", || {
        hosts.attempt(2, "ls */sign-cut-* >&2; ls */orphans | grep 'orphan$'")
    });
    hosts.type_in(0, &format!("packmaster ctl orphans export {orphan} lost.durus"));
    assert_eq!(hosts.type_in(0, &get("lost.durus")), "lost");
    third.stop();
    let _third = start(&mut hosts, 2);
    wait_for_problem(&hosts, 2, "transactions_lost");
}

#[test]
fn a_node_with_another_history_is_named_and_returns_by_the_advice() {
    let Some(mut hosts) = Hosts::new() else { return };
    let [first, second] = [hosts.serve(), hosts.join(0, 1)];
    let witness = hosts.start(2, &hosts.type_in(0, "packmaster invite --witness"));
    hosts.wait_healthy(0, 3);
    hosts.type_in(0, "packmaster ctl authority --copy-to n2");
    witness.stop();
    take_snapshot(&hosts, 2);
    drop(second);
    let witness = start(&mut hosts, 2);
    hosts.wait_until(0, "a master alone", |status| status.verdict == Verdict::Degraded);
    hosts.type_in(0, &set("2972", "'lost'"));
    drop((first, witness));
    reset(&hosts, 2);
    let _others = [1, 2].map(|host| start(&mut hosts, host));
    hosts.wait_until(1, "a master alone", |status| status.verdict == Verdict::Degraded);
    hosts.type_in(1, &set("2972", "'kept'"));

    let mut first = start(&mut hosts, 0);
    let status = wait_for_problem(&hosts, 1, "old_copy");
    assert!(!status.next.concat().contains("df -h"), "{:?}", status.next);
    wait_for_problem(&hosts, 0, "node_excluded");
    hosts.type_in(0, &hosts.advice(1, "another history"));
    first.wait_ended();
    hosts.type_in(0, "mkdir ../aside; mv ./* ../aside");
    // n1 may have followed the new master before it noticed the other history. Then it has cut off its commit.
    if hosts.attempt(0, "ls ../aside/*/orphans/*.orphan").is_ok() {
        hosts.type_in(0, "ls ../aside/*/sign-cut-*");
    } else {
        hosts.type_in(0, "cp ../aside/*/current.durus old.durus");
        assert_eq!(hosts.type_in(0, &get("old.durus")), "lost");
    }
    let _first = hosts.start(0, &hosts.type_in(1, "packmaster invite --name n1"));
    hosts.type_in(1, &hosts.advice(1, "member replace n1"));
    hosts.wait_healthy(1, 3);
    assert_eq!(hosts.type_in(0, &get("2972")), "kept");
}

#[test]
fn a_later_member_names_the_copies_that_do_not_know_it() {
    let Some(mut hosts) = Hosts::new() else { return };
    let nodes = [hosts.serve(), hosts.join(0, 1)];
    hosts.wait_healthy(0, 2);
    nodes.into_iter().for_each(Terminal::stop);
    (0..2).for_each(|host| take_snapshot(&hosts, host));
    let nodes = [0, 1].map(|host| start(&mut hosts, host));
    hosts.wait_healthy(0, 2);
    let third = hosts.join(0, 2);
    hosts.wait_healthy(0, 3);
    drop((nodes, third));
    (0..2).for_each(|host| reset(&hosts, host));
    let _copies = [0, 1].map(|host| start(&mut hosts, host));
    hosts.wait_healthy(0, 2);
    hosts.type_in(0, &set("2972", "'alone'"));

    let _third = start(&mut hosts, 2);
    let status =
        hosts.wait_until(2, "the cause", |status| status.summary.contains("runs on an old copy"));
    let advice = status.next.concat();
    assert!(!advice.contains("member add") && !advice.contains("member remove"), "{advice}");
    hosts.type_in(0, &hosts.advice(0, "backup old-copy.durus"));
    assert_eq!(hosts.type_in(0, &get("old-copy.durus")), "alone");
}

#[test]
fn the_guide_readmits_a_snapshot_from_before_the_first_invitation() {
    let Some(mut hosts) = Hosts::new() else { return };
    hosts.serve().stop();
    take_snapshot(&hosts, 0);
    let [first, _second, _third] = hosts.three_nodes_with_shipped_timing();
    hosts.type_in(0, "packmaster ctl authority --copy-to n2");
    hosts.type_in(0, &set("2972", "'late'"));
    first.stop();
    reset(&hosts, 0);
    let _copy = hosts.serve();
    hosts.type_in(0, &set("2972", "'alone'"));

    hosts.advice(1, "If it runs already, see \"A node runs on an old copy\"");
    let open_port = block("deploy/guides/trouble.md", "from before the first invitation");
    // n1 stops serving as soon as the others reach it, which may be before it has answered.
    _ = hosts.attempt(0, &open_port);
    wait_for_problem(&hosts, 1, "transactions_lost");
    hosts.type_in(1, &hosts.advice(1, "member replace n1"));
    hosts.wait_healthy(1, 3);
    assert_eq!(hosts.type_in(0, &get("2972")), "late");
}
