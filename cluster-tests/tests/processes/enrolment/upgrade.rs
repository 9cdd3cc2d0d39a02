//! A cluster that `serve` and `join` of an earlier release have made.

use cluster_tests::binary::{PREVIOUS, RELEASE_0_3, release};
use cluster_tests::fixture::print;
use cluster_tests::wait;

use super::hosts::{APP, Hosts, SERVE, advises_nothing};

#[test]
#[ignore = "the long run"]
fn long_run_a_cluster_of_serve_and_join_is_upgraded_in_place() {
    upgrade_in_place(PREVIOUS);
}

#[test]
#[ignore = "the long run"]
fn long_run_the_directories_and_tokens_of_release_0_3_keep_working() {
    upgrade_in_place(RELEASE_0_3);
}

fn upgrade_in_place(created_by: (&str, &str)) {
    let Some(old) = release(created_by) else {
        return print("SKIPPED: upgrade: this checkout lacks the commit of the previous release");
    };
    let Some(mut hosts) = Hosts::new() else { return };
    let new = std::mem::replace(&mut hosts.bin, old.parent().unwrap().to_owned());
    let ([first, second, third], _proxy) =
        (hosts.three_nodes_with_shipped_timing(), hosts.proxy(0));
    let writers = hosts.writers(APP, "w");
    if created_by == RELEASE_0_3 {
        copy_the_authority_by_hand(&hosts);
    } else {
        hosts.type_in(0, "packmaster ctl authority --copy-to n2");
    }
    hosts.wait_until(0, "the copy", advises_nothing);
    let ann = hosts.type_in(APP, &hosts.type_in(0, "packmaster invite --role admin --name ann"));
    let open = hosts.type_in(0, "packmaster invite --operator --name bob");
    hosts.type_in(1, "packmaster invite --learner");

    hosts.bin = new;
    first.stop();
    let _first = hosts.start(0, SERVE);
    hosts.wait_healthy(0, 3);
    hosts.type_in(APP, &open);
    assert!(hosts.type_in(0, "packmaster invite --json").contains("\"n5\""), "n2 has invited n4");
    let listed = hosts.type_in(0, "packmaster invite --list");
    assert!(["ann", "n4", "n5"].iter().all(|name| listed.matches(name).count() == 1), "{listed}");
    hosts.type_in(0, "packmaster invite --withdraw n4");
    if created_by == RELEASE_0_3 {
        hosts.refuses(0, "packmaster ctl authority --copy-to n3", "upgrade it first");
    }

    let mut upgraded = Vec::new();
    for (host, node) in [(1, second), (2, third)] {
        node.stop();
        upgraded.push(hosts.start(host, "packmaster join"));
        hosts.wait_until(0, "the new version", |status| status.nodes[host].version != created_by.0);
        hosts.wait_healthy(0, 3);
    }
    hosts.type_in(2, "packmaster ctl authority --revoke ann");
    wait::until_ok("the revocation", || {
        match hosts.attempt(APP, &format!("{ann}; packmaster status")) {
            Err(refusal) if refusal.contains("was revoked") => Ok(()),
            Ok(printed) | Err(printed) => Err(printed),
        }
    });
    writers.wait_for_commits();
    hosts.check_undisturbed(writers, 0);
}

/// From n1 to n2, as the guide of 0.3.0 says.
fn copy_the_authority_by_hand(hosts: &Hosts) {
    // n1 may be replacing its ledger, which makes `cp` fail. n2 writes into its copy as soon as that has the key.
    hosts.type_in(
        0,
        &format!(
            "umask 077; new=$PWD/new; mkdir new; cd site.packmaster/authority; GLOBIGNORE='ledger.*'
            cp -rp * \"$new\"; cat ledger.json >\"$new/ledger.json\"; mv \"$new\" '{}'",
            hosts.path(1, "site-n2.packmaster/authority").display()
        ),
    );
}
