//! A node reports the twin that has run in its place, until it is known what that twin is.

use super::hosts::Hosts;
use super::right_database::{after, get, set, start};
use super::staging::{PRODUCTION, wait_for_check, wait_for_problem};

const IN_LARGE: &str = "packmaster join --data large/shop.packmaster";
/// As a service starts it.
const OLD_NODE: &str = "packmaster node --config site/shop.packmaster/packmaster.toml";
const CHECK: &str = "cd site; packmaster status --check";

/// The copy in `large` has run at the address of the stopped original, while `lines` were run.
fn after_a_run_of_the_copy(lines: &str) -> Option<Hosts> {
    let mut hosts = Hosts::new()?;
    hosts.type_in(0, &format!("mkdir site large; {}", set("site/shop.durus", "'stock'")));
    start(&mut hosts, 0, PRODUCTION).stop();
    hosts.type_in(0, "cp -a site/shop.packmaster large");
    let copy = start(&mut hosts, 0, IN_LARGE);
    hosts.type_in(0, lines);
    copy.stop();
    Some(hosts)
}

#[test]
fn a_newer_twin_fails_the_check_until_it_replaces_the_node() {
    let Some(mut hosts) = after_a_run_of_the_copy(&set("2972", "'order'")) else { return };
    let _old = start(&mut hosts, 0, OLD_NODE);
    let (_, advice) = wait_for_problem(&hosts, "site", "has commits that this node lacks");
    hosts.refuses(0, CHECK, "is another directory of");
    let printed = hosts.type_in(0, &advice);
    let _new = start(&mut hosts, 0, after(&printed, "To start it: "));
    assert_eq!(hosts.type_in(0, &get("2972")), "order");
    wait_for_check(&hosts, "site");
}

#[test]
fn commits_packs_and_restarts_do_not_end_the_problem_but_an_answer_does() {
    let Some(mut hosts) = after_a_run_of_the_copy(&set("2972", "'test'")) else { return };
    let old = start(&mut hosts, 0, OLD_NODE);
    hosts.type_in(0, &format!("{}; cd site; packmaster ctl pack --wait", set("2972", "'order'")));
    old.stop();
    let _old = start(&mut hosts, 0, OLD_NODE);
    let (_, advice) = wait_for_problem(&hosts, "site", "may have commits that this node lacks");
    hosts.type_in(0, &format!("{}; rm -r large", after(&advice, "run this instead: ")));
    wait_for_check(&hosts, "site");
}

#[test]
fn a_missing_twin_is_not_taken_for_an_older_one() {
    let Some(mut hosts) = after_a_run_of_the_copy(&set("2972", "'order'")) else { return };
    hosts.type_in(0, "mv large unmounted");
    let _old = start(&mut hosts, 0, OLD_NODE);
    let (_, advice) = wait_for_problem(&hosts, "site", "cannot be compared");
    hosts.refuses(0, CHECK, "is another directory of");
    hosts.type_in(0, after(&advice, "are not needed: "));
    wait_for_check(&hosts, "site");
}

#[test]
fn a_twin_without_commits_of_its_own_is_forgotten() {
    let Some(mut hosts) = after_a_run_of_the_copy(":") else { return };
    let _old = start(&mut hosts, 0, OLD_NODE);
    cluster_tests::wait::until_ok("no record", || {
        hosts.attempt(0, "! ls site/*/tls/stand-in.json")
    });
    hosts.type_in(0, "rm -r large");
    wait_for_check(&hosts, "site");
}
