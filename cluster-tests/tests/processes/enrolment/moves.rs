//! A node's directory moves to another disk, and the advice follows what the files show. `deployment/test_moves.py`
//! tries all ways, with services.

use super::hosts::{APP, Hosts};
use super::right_database::{after, get, set, start};
use super::staging::{
    PRODUCTION, commit_and_archive, production, wait_for_check, wait_for_problem,
};
use crate::operation::guides::block;

const IN_LARGE: &str =
    "env -C site packmaster serve --file shop.durus --data ../large/shop.packmaster";
const REPLACE: &str = "packmaster ctl copy replace-original --data large/shop.packmaster";

/// Production is stopped, and `large` has a copy of its directory.
fn copied() -> Option<Hosts> {
    let mut hosts = Hosts::new()?;
    production(&mut hosts).stop();
    hosts.type_in(0, "mkdir large; cp -a site/shop.packmaster large");
    Some(hosts)
}

#[test]
fn the_guide_moves_a_node_and_the_node_can_move_back() {
    let Some(mut hosts) = copied() else { return };
    let lines = block("deploy/guides/operate.md", "#### Under a new path");
    let replace = lines.lines().find(|line| line.contains("replace-original")).unwrap();
    let replace =
        replace.replace("sudo ", "").replace("/mnt/large/packmaster", "large/shop.packmaster");
    assert!(hosts.type_in(0, &replace).contains("can be deleted"));
    let node = start(&mut hosts, 0, IN_LARGE);
    commit_and_archive(&hosts, "2972", "large");
    node.stop();

    // Like `rsync -a`, this leaves the marker.
    hosts.type_in(0, "cp -a large/shop.packmaster site; test -e site/shop.packmaster/removed");
    hosts.type_in(0, "packmaster ctl copy replace-original --data site/shop.packmaster");
    hosts.refuses(0, IN_LARGE, "was replaced by its copy");
    let _node = start(&mut hosts, 0, PRODUCTION);
    assert_eq!(hosts.type_in(0, &get("2972")), "large");
    commit_and_archive(&hosts, "2972", "back");
    wait_for_check(&hosts, "site");
}

#[test]
fn the_status_advises_the_twin_that_has_the_commits_of_the_other() {
    for rename in [":", "mv site/shop.packmaster site/shop.packmaster.old"] {
        let Some(mut hosts) = copied() else { return };
        hosts.type_in(0, rename);
        let node = start(&mut hosts, 0, IN_LARGE);
        hosts.type_in(
            0,
            &format!("{}; packmaster ctl pack --wait --data large/*", set("2972", "'large'")),
        );
        let found = hosts.attempt(0, "cd site; packmaster status");
        assert!(
            found
                .as_ref()
                .map_or_else(|why| why.contains("runs in another directory"), |_| rename != ":"),
            "{found:?}"
        );
        node.stop();
        let printed = hosts.refuses(0, "cd site; packmaster status", "has all commits of");
        assert_eq!(printed.matches("packmaster join").count(), 1, "{printed}");
        assert!(after(&printed, "To start it: ").ends_with("large/shop.packmaster'"), "{printed}");

        hosts.type_in(0, "mv large unmounted");
        let printed = hosts.refuses(0, "cd site; packmaster status", "mount its disk");
        assert!(printed.lines().next().unwrap().contains("is missing"), "{printed}");
        hosts.type_in(0, "mv unmounted large");

        let other = start(
            &mut hosts,
            0,
            "env -C site packmaster join --data \"$(cd site; echo shop.packmaster*)\"",
        );
        wait_for_problem(&hosts, "site", "has commits that this node lacks");
        hosts.type_in(0, &set("2972", "'other'"));
        other.stop();
        let printed = hosts.refuses(0, "cd site; packmaster status", "none is known");
        assert_eq!(printed.matches("packmaster join").count(), 2, "{printed}");
        hosts.refuses(0, REPLACE, "do not copy one over the other");
    }
}

#[test]
fn a_copy_at_the_address_of_its_original_is_advised_to_replace_it() {
    let Some(mut hosts) = Hosts::new() else { return };
    let node = production(&mut hosts);
    let _proxy = hosts.proxy(0);
    node.stop();
    hosts.type_in(0, "mkdir large; cp -a site/shop.packmaster large");
    let _node = start(&mut hosts, 0, IN_LARGE);
    hosts.type_in(0, &wait_for_problem(&hosts, "large", "is a copy of").1);
    assert_eq!(hosts.type_in(APP, &get("2972")), "order");
    commit_and_archive(&hosts, "2972", "large");
}

#[test]
fn damage_in_the_original_leaves_its_commits_unknown_and_a_torn_end_does_not() {
    let file = "site/shop.packmaster/current.durus";
    for has_started in [false, true] {
        let Some(mut hosts) = copied() else { return };
        let node = start(&mut hosts, 0, PRODUCTION);
        hosts.type_in(0, &format!("{}; {}", set("2972", "'lost'"), set("2972", "'intact'")));
        node.stop();
        let end_of_copy = "$(stat -Lc %s large/shop.packmaster/current.durus)";
        hosts.type_in(
            0,
            &format!("head -c 400 /dev/zero | dd of={file} bs=1 seek={end_of_copy} conv=notrunc"),
        );
        if has_started {
            let node = hosts.start(0, PRODUCTION);
            wait_for_problem(&hosts, "site", "neither votes nor acknowledges");
            node.stop();
        }
        let printed = hosts.refuses(0, REPLACE, "the original is damaged");
        let printed = hosts.type_in(0, after(&printed, "any such commits: "));
        assert!(printed.contains("Keep it") && !printed.contains("deleted"), "{printed}");
    }
    let Some(hosts) = copied() else { return };
    hosts.type_in(0, &format!("printf '\\0\\0\\0\\0\\0\\0\\1\\0torn' >>{file}"));
    assert!(hosts.type_in(0, REPLACE).contains("can be deleted"));
}

#[test]
fn a_copy_without_its_raft_log_replaces_nothing() {
    let Some(hosts) = copied() else { return };
    hosts.type_in(0, "rm large/shop.packmaster/raft-*");
    hosts.refuses(0, REPLACE, "is an incomplete copy");
}

#[test]
fn an_answer_ends_the_record_of_a_copy_whose_original_is_gone() {
    let Some(mut hosts) = copied() else { return };
    start(&mut hosts, 0, IN_LARGE).stop();
    hosts.type_in(0, "tar -cf old.tar site/shop.packmaster; rm -r site/shop.packmaster");
    let _node = start(&mut hosts, 0, IN_LARGE);
    let (_, advice) = wait_for_problem(&hosts, "large", "which is gone");
    wait_for_check(&hosts, "large");
    assert!(hosts.type_in(0, "cd large; packmaster status").contains("replace-original"));
    assert!(hosts.type_in(0, &advice).contains("not compared"));
    hosts.type_in(0, "tar -xf old.tar");
    commit_and_archive(&hosts, "2972", "large");
    wait_for_check(&hosts, "site");
}

#[test]
fn an_original_on_a_read_only_disk_is_replaced_without_a_marker() {
    let Some(mut hosts) = copied() else { return };
    let old = "site/shop.packmaster";
    let printed = hosts
        .type_in(0, &format!("unshare --mount sh -ec 'mount -o bind,ro {old} {old}; {REPLACE}'"));
    assert!(printed.contains("Unmount its disk"), "{printed}");
    let printed = hosts.refuses(0, "cd site; packmaster status", "To start it: ");
    assert!(after(&printed, "To start it: ").contains("large/"), "{printed}");
    let _node = start(&mut hosts, 0, IN_LARGE);
    commit_and_archive(&hosts, "2972", "large");
    wait_for_check(&hosts, "site");
}
