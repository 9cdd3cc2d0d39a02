//! What becomes of the CA key and of certificates when members are removed and disks are replaced.

use cluster_tests::wait;
use packmaster_core::admin::model::Status;

use super::hosts::{APP, Hosts};

fn holders(status: &Status) -> Vec<String> {
    status.authority.clone().unwrap_or_default().holders
}

fn serial(status: &Status, node: &str) -> String {
    status.node(node).unwrap().certificate.clone().unwrap().serial.unwrap()
}

/// Succeeds if the revocation list of n2 has this serial number.
fn find_revoked(hosts: &Hosts, serial: &str) -> Result<String, String> {
    let list = "openssl crl -in site-n2.packmaster/tls/crl.pem -noout -text";
    hosts.attempt(1, &format!("{list} | grep -i {}", serial.trim_start_matches('0')))
}

#[test]
fn the_last_holder_passes_the_key_on_when_it_is_removed() {
    let Some(mut hosts) = Hosts::new() else { return };
    let [mut first, _second, _third] = hosts.three_nodes();
    let before = hosts.wait_healthy(1, 3);
    hosts.refuses(1, "packmaster ctl member remove n1", "survives no failure");
    let remove = "packmaster ctl member remove n1 --force --reason test";
    let planned = hosts.type_in(1, &format!("{remove} --dry-run"));
    assert!(planned.contains("would first pass the CA key on"), "{planned}");
    hosts.type_in(1, "test ! -e site-n2.packmaster/authority");

    let printed = hosts.type_in(1, &format!("{remove} --wait"));
    assert!(printed.contains("revoked automatically"), "{printed}");
    assert!(first.wait_ended().success());
    assert_eq!(holders(&hosts.wait_healthy(1, 2)).len(), 1);
    hosts.type_in(1, "packmaster invite --proxy");
    wait::until_ok("the revocation", || find_revoked(&hosts, &serial(&before, "n1")));
}

#[test]
fn a_node_is_removed_by_a_command_that_asks_only_that_node() {
    let Some(mut hosts) = Hosts::new() else { return };
    let [_first, mut second, mut third] = hosts.three_nodes();
    let remove = "packmaster ctl member remove --force --reason test --wait";
    hosts.type_in(0, "packmaster ctl promote n1");
    // While elections are paused, the member stays, so this command finds it leaving.
    hosts.type_in(2, "packmaster ctl pause; packmaster ctl member remove n3 --force --reason test");
    hosts.wait_until(2, "its role", |status| status.node("n3").unwrap().role == "leaving");
    let mut repeated = hosts.start(2, &format!("{remove} n3"));
    repeated.wait_for_text("n3 is leaving already");
    hosts.type_in(0, "packmaster ctl resume");
    assert!(repeated.wait_ended().success(), "{}", repeated.text());
    assert!(repeated.text().contains("n3 is no longer a member"), "{}", repeated.text());
    assert!(third.wait_ended().success());
    hosts.refuses(2, "packmaster leave --yes", "was removed from its cluster");

    hosts.wait_healthy(0, 2);
    let exports = hosts.type_in(APP, &hosts.type_in(0, "packmaster invite --role admin"));
    let only_second = format!("--node {}", hosts.net.address(1));
    let printed = hosts.type_in(APP, &format!("{exports}; {remove} n2 {only_second}"));
    assert!(printed.contains("n2 is no longer a member"), "{printed}");
    assert!(second.wait_ended().success());
}

#[test]
fn the_last_holder_is_not_removed_while_it_is_down() {
    let Some(mut hosts) = Hosts::new() else { return };
    let [first, second, _third] = hosts.three_nodes_with_shipped_timing();
    hosts.wait_until(1, "the report of n1", |status| holders(status) == ["n1"]);
    drop(first);
    let wait_for_successor = |hosts: &Hosts| {
        hosts.wait_until(1, "another master", |status| {
            let is_serving = status.nodes.iter().filter(|node| node.in_step).count() == 2;
            is_serving && !status.nodes[0].answering
        })
    };
    wait_for_successor(&hosts);
    hosts.refuses(
        1,
        "packmaster ctl member remove n1 --dry-run",
        "n1 has the only copy of the CA key",
    );

    // A node that has started since knows nothing about n1.
    second.stop();
    let _second = hosts.start(1, "packmaster join");
    wait_for_successor(&hosts);
    let refusal = hosts.refuses(
        1,
        "packmaster ctl member remove n1",
        "n1 may have the only copy of the CA key",
    );
    let commands = refusal.split_once("gone for good: ").unwrap().1;
    hosts.type_in(1, commands.split_once(" && ").unwrap().0);
    assert!(hosts.wait_until(1, "a status", |_| true).node("n1").is_none());
}

#[test]
#[ignore = "the long run"]
fn long_run_two_holders_that_are_removed_at_once_leave_the_key_behind() {
    let Some(mut hosts) = Hosts::new() else { return };
    let _nodes = (hosts.three_nodes_with_shipped_timing(), hosts.join(0, APP));
    hosts.wait_healthy(0, 4);
    hosts.type_in(0, "packmaster ctl authority --copy-to n2");
    std::thread::scope(|scope| {
        for (host, name) in [(2, "n1"), (APP, "n2")] {
            let line = format!(
                "packmaster ctl member remove {name} --force --reason test --wait --timeout 60s"
            );
            let hosts = &hosts;
            scope.spawn(move || hosts.type_in(host, &line));
        }
    });
    hosts.wait_healthy(2, 2);
    hosts.type_in(2, "packmaster invite --proxy");
}

#[test]
#[ignore = "the long run"]
fn long_run_a_replaced_disk_loses_its_certificate_unless_the_new_disk_uses_it() {
    let Some(mut hosts) = Hosts::new() else { return };
    let [_first, _second, third] = hosts.three_nodes_with_shipped_timing();
    let old = serial(&hosts.wait_healthy(0, 3), "n3");
    let replace = "packmaster ctl member replace n3 --wait --timeout 60s";

    drop(third);
    hosts.type_in(2, "cd site-n3.packmaster; GLOBIGNORE=tls:packmaster.toml; rm -r -- *");
    let third = hosts.start(2, "packmaster join");
    hosts.type_in(0, replace);
    let disk = hosts.wait_healthy(0, 3).nodes[2].disk_id.clone().unwrap();
    let ledger = "site.packmaster/tls/ledger.json";
    wait::until_ok("n1 to note the new disk", || {
        hosts.attempt(0, &format!("grep {disk} {ledger}"))
    });
    assert_eq!(hosts.type_in(0, &format!("grep -c '\"revoked\": \\[\\]' {ledger}")), "1");

    drop(third);
    hosts.type_in(2, "rm -r site-n3.packmaster");
    let join = hosts.type_in(0, "packmaster invite --name n3");
    let _third = hosts.start(2, &join);
    assert!(hosts.type_in(0, replace).contains("old disk is revoked automatically"));
    wait::until_ok("the revocation", || find_revoked(&hosts, &old));
    let new = serial(&hosts.wait_healthy(0, 3), "n3");
    assert!(new != old && find_revoked(&hosts, &new).is_err());
}

#[test]
fn a_node_that_was_down_forms_a_majority_with_a_member_that_it_has_never_seen() {
    let Some(mut hosts) = Hosts::new() else { return };
    let [mut first, second, third] = hosts.three_nodes_with_shipped_timing();
    third.stop();
    let _fourth = hosts.join(0, APP);
    hosts.wait_until(1, "the new voter", |status| {
        status.node("n4").is_some_and(|node| node.has_its_role())
    });
    hosts.type_in(1, "packmaster ctl member remove n1 --force --reason test --wait");
    first.wait_ended();
    let writers = hosts.writers(APP, "w");
    drop(second);
    let _third = hosts.start(2, "packmaster join");
    hosts.wait_until(2, "the present members", |status| status.node("n4").is_some());
    writers.wait_for_commits();
    hosts.check(writers, 2, "--port=2972");
}
