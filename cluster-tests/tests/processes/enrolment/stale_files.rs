//! Older files of a data directory are put beside its newer generations, which have the only copy of a commit.

use packmaster_core::admin::model::Status;

use super::hosts::{Hosts, Terminal};
use super::right_database::{get, set};

const PACK: &str = "packmaster ctl pack --wait";

fn is_set_aside(status: &Status) -> bool {
    status.problems.iter().any(|problem| problem.code == "data_file_set_aside")
}

/// The value is `early` in the copy `../old`, and `late` in the third generation of the stopped node.
fn copy_and_pack_twice(hosts: &mut Hosts) {
    let node = hosts.serve();
    hosts.type_in(0, &set("2972", "'early'"));
    node.stop();
    hosts.type_in(0, "cp -a site.packmaster ../old");
    let node = hosts.serve();
    hosts.type_in(0, &format!("{PACK}; {PACK}"));
    hosts.type_in(0, &set("2972", "'late'"));
    node.stop();
}

fn serve_and_wait_for_problem(hosts: &mut Hosts) -> Terminal {
    let node = hosts.serve();
    hosts.wait_until(0, "a file that is set aside", is_set_aside);
    hosts.refuses(0, "packmaster status --check", "cannot account for");
    node
}

#[test]
fn newer_generations_beside_an_old_copy_are_set_aside_and_the_advice_restores_them() {
    let Some(mut hosts) = Hosts::new() else { return };
    copy_and_pack_twice(&mut hosts);
    hosts.type_in(0, "cp -a ../old/. site.packmaster/");
    let node = serve_and_wait_for_problem(&mut hosts);
    assert_eq!(hosts.type_in(0, &get("2972")), "early");

    // The node uses the same seqs and generations again.
    hosts.type_in(0, "packmaster ctl accept-loss");
    for _ in 0..4 {
        hosts.type_in(0, &set("2972", "'other'"));
        hosts.type_in(0, PACK);
    }
    node.stop();
    let _node = serve_and_wait_for_problem(&mut hosts);
    let list = hosts.type_in(0, "packmaster ctl orphans list");
    assert_eq!(list.matches("may have acknowledged commits").count(), 2, "{list}");

    let advice = hosts.advice(0, "orphans show");
    let shown = hosts.type_in(0, &advice);
    assert!(shown.contains("generation 3") && shown.contains("a commit of 0 ("), "{shown}");
    for command in shown.lines().filter_map(|line| line.strip_prefix("next: ")) {
        hosts.type_in(0, &command.replace("--dry-run", "--yes"));
    }
    assert_eq!(hosts.type_in(0, &get("2972")), "late");

    let (_, end) = advice.split_once("with: ").expect("the command that ends the problem");
    hosts.type_in(0, &end.replace("OTHER_DIRECTORY", ".."));
    hosts.wait_until(0, "the end of the problem", |status| !is_set_aside(status));
}

#[test]
fn a_link_that_was_put_back_loses_nothing() {
    let Some(mut hosts) = Hosts::new() else { return };
    copy_and_pack_twice(&mut hosts);
    hosts.type_in(0, "cp -a ../old/current.durus ../old/g*.durus site.packmaster/");
    let _node = hosts.serve();
    assert_eq!(hosts.type_in(0, &get("2972")), "late");
    assert!(!is_set_aside(&hosts.wait_healthy(0, 1)));
}

#[test]
fn a_later_generation_that_cannot_be_read_is_set_aside() {
    let Some(mut hosts) = Hosts::new() else { return };
    hosts.serve().stop();
    hosts.type_in(0, "echo damaged >site.packmaster/g00000002-0a1b2c3d.durus");
    let _node = serve_and_wait_for_problem(&mut hosts);
    let shown = hosts.type_in(0, &hosts.advice(0, "orphans show"));
    assert!(shown.contains("It is not known what it has"), "{shown}");
}
