//! A node's directory moves to another disk, and the advice follows what the files show. `deployment/test_moves.py`
//! tries all ways, with services.

use super::hosts::{APP, Hosts, Terminal};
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
fn a_backup_of_a_replaced_directory_does_not_start_at_its_path() {
    let Some(mut hosts) = copied() else { return };
    hosts.type_in(0, &format!("cp -a site/shop.packmaster backup; {REPLACE}"));
    hosts.type_in(0, "rm -r site/shop.packmaster; mv backup site/shop.packmaster");
    let mut node = hosts.start(0, PRODUCTION);
    node.wait_for_text("was replaced by its copy");
    assert_eq!(node.wait_ended().code(), Some(1));
}

#[test]
fn a_directory_that_has_moved_can_be_mounted_on_its_former_path() {
    let Some(mut hosts) = copied() else { return };
    hosts.type_in(0, REPLACE);
    let mount = "mount --bind large/shop.packmaster site/shop.packmaster";
    for mounts in [mount.to_owned(), format!("{mount}; mount -t tmpfs tmpfs large")] {
        let line = format!("unshare --mount sh -ec '{mounts}; exec {PRODUCTION}'");
        let node = start(&mut hosts, 0, &line);
        assert_eq!(hosts.type_in(0, &get("2972")), "order");
        node.stop();
    }
}

#[test]
fn leave_keeps_the_link_of_another_database_at_the_path_of_its_file() {
    let Some(mut hosts) = copied() else { return };
    hosts.type_in(0, &format!("rm -r site/*; {}", set("site/shop.durus", "'other'")));
    let _other = start(&mut hosts, 0, PRODUCTION);
    let marker = hosts.type_in(0, "ls site/shop.durus.imported-*");
    hosts.type_in(0, &format!("{REPLACE}; test -e {marker}"));
    let leave = "packmaster leave --data large/shop.packmaster";
    hosts.refuses(0, &format!("{leave} site/shop.durus"), "already exists");
    hosts.type_in(0, &format!("test -L site/shop.durus; {leave} stock.durus"));
    assert_eq!(hosts.type_in(0, &get("stock.durus")), "order");
}

#[test]
fn at_another_path_nothing_starts_whatever_has_become_of_the_original() {
    let old = "site/shop.packmaster";
    for fate in [
        ":".to_owned(),
        format!("mv {old} {old}.old"),
        format!("rm -r {old}"),
        "rm -r site/*".into(),
    ] {
        let Some(mut hosts) = copied() else { return };
        hosts.type_in(0, &fate);
        let by_configuration = "packmaster node --config large/shop.packmaster/packmaster.toml";
        for line in [
            by_configuration,
            "cd large; packmaster join",
            "cd large; packmaster status",
            "cd large; packmaster leave",
        ] {
            hosts.refuses(0, line, "ctl copy new-database --data");
        }
        hosts.type_in(
            0,
            after(&hosts.refuses(0, IN_LARGE, "was moved or copied"), "If it has moved: "),
        );
        let node = start(&mut hosts, 0, IN_LARGE);
        commit_and_archive(&hosts, "2972", "large");
        wait_for_check(&hosts, "site");
        assert!(hosts.type_in(0, "readlink site/shop.durus").ends_with("/large/shop.packmaster"));
        node.stop();
        let printed = hosts.refuses(0, "cd site; packmaster status", "To start it: ");
        assert!(after(&printed, "To start it: ").ends_with("large/shop.packmaster'"), "{printed}");
    }
}

#[test]
fn a_move_needs_an_accepted_loss_if_the_recorded_path_shows_later_commits() {
    let old = "site/shop.packmaster";
    let other =
        "cp -a site/shop.packmaster other; packmaster ctl copy replace-original --data other";
    for (commits, fate, says) in [
        (true, format!("rm -r {old}"), "has had later commits"),
        (false, other.to_owned(), "was replaced by its copy"),
        (false, other.replace("cp -a", "mv"), "was replaced by its copy"),
    ] {
        let Some(mut hosts) = copied() else { return };
        if commits {
            let node = start(&mut hosts, 0, PRODUCTION);
            hosts.type_in(0, &set("2972", "'later'"));
            node.stop();
        }
        hosts.type_in(0, &fate);
        hosts.type_in(0, after(&hosts.refuses(0, REPLACE, says), "any such commits: "));
        let _node = start(&mut hosts, 0, IN_LARGE);
        commit_and_archive(&hosts, "2972", "large");
    }
}

#[test]
fn a_whole_site_with_its_proxy_moves_by_the_printed_commands() {
    let Some(mut hosts) = Hosts::new() else { return };
    let node = production(&mut hosts);
    let proxy = hosts.proxy(0);
    [proxy, node].into_iter().for_each(Terminal::stop);
    hosts.type_in(0, "mv site moved");
    hosts.type_in(APP, "mv *.proxy moved.proxy");
    let serve = PRODUCTION.replace("site", "moved");
    let _running = [(0, &*serve), (APP, "packmaster proxy --config moved.proxy/packmaster.toml")]
        .map(|(host, line)| {
            let answer =
                after(&hosts.refuses(host, line, "was moved or copied"), "If it has moved: ")
                    .to_owned();
            hosts.type_in(host, &format!("{answer}; {answer}"));
            let terminal = hosts.start(host, line);
            terminal.wait_for_text("Ready: ");
            terminal
        });
    assert_eq!(hosts.type_in(APP, &get("2972")), "order");
    commit_and_archive(&hosts, "2972", "moved");
    wait_for_check(&hosts, "moved");
    assert_eq!(hosts.type_in(0, "ls moved/*.imported-* | wc -l; test ! -e site"), "1");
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
fn a_copy_with_an_unwritten_file_replaces_nothing() {
    let Some(hosts) = copied() else { return };
    let files =
        "promise packmaster.toml tls/cert.pem tls/key.pem tls/enrolment.json authority/ca.key";
    for name in files.split(' ') {
        let file = format!("large/shop.packmaster/{name}");
        hosts.type_in(0, &format!("cp -p {file} saved; truncate -s 0 {file}"));
        hosts.refuses(0, REPLACE, "is an incomplete copy");
        hosts.type_in(0, &format!("truncate -r saved {file}"));
        hosts.refuses(0, REPLACE, "is an incomplete copy");
        hosts.type_in(0, &format!("mv saved {file}"));
    }
    hosts.type_in(0, "mv large/shop.packmaster/tls/cert.pem saved");
    hosts.refuses(0, REPLACE, "is an incomplete copy");
    hosts.type_in(0, "mv saved large/shop.packmaster/tls/cert.pem");
    assert!(hosts.type_in(0, REPLACE).contains("can be deleted"));
}

#[test]
fn a_copy_with_an_incomplete_data_file_becomes_no_database() {
    let Some(hosts) = copied() else { return };
    let line = "packmaster ctl copy new-database --data large/shop.packmaster";
    let file = "large/shop.packmaster/$(readlink large/shop.packmaster/current.durus)";
    hosts.type_in(0, &format!("cp -p {file} saved"));
    for change in ["truncate -s -100", "truncate -s 20", "truncate -s 0", "truncate -r saved", "rm"]
    {
        hosts.type_in(0, &format!("{change} {file}"));
        hosts.refuses(0, line, "make the copy again");
    }
    hosts.type_in(0, &format!("mv saved {file}"));
    assert!(hosts.type_in(0, line).contains("is now a database of its own"));
}

#[test]
fn a_copy_without_its_configuration_does_not_pass_for_its_original() {
    let Some(hosts) = copied() else { return };
    hosts.type_in(0, "cp -a site staging; rm staging/shop.packmaster/packmaster.toml");
    let serve = "env -C staging packmaster serve --file shop.durus";
    let refused = hosts.refuses(0, serve, "is an incomplete copy of");
    hosts.type_in(0, refused.rsplit("this command: ").next().unwrap().lines().next().unwrap());
    hosts.refuses(0, serve, "ctl copy new-database");
}

#[test]
fn a_copy_without_its_raft_log_replaces_nothing() {
    let Some(hosts) = copied() else { return };
    hosts.type_in(0, "rm large/shop.packmaster/raft-*");
    hosts.refuses(0, REPLACE, "is an incomplete copy");
}

#[test]
fn an_original_that_comes_back_does_not_start() {
    let Some(mut hosts) = copied() else { return };
    hosts.type_in(0, "tar -cf old.tar site/shop.packmaster; rm -r site/shop.packmaster");
    assert!(hosts.type_in(0, REPLACE).contains("nothing was compared"));
    hosts.type_in(0, "tar -xf old.tar");
    hosts.refuses(0, PRODUCTION, "was replaced by its copy");
    let _node = start(&mut hosts, 0, IN_LARGE);
    commit_and_archive(&hosts, "2972", "large");
    wait_for_check(&hosts, "site");
}

#[test]
fn an_original_on_a_read_only_disk_is_marked_beside_its_directory() {
    let Some(mut hosts) = copied() else { return };
    let old = "site/shop.packmaster";
    let printed = hosts
        .type_in(0, &format!("unshare --mount sh -ec 'mount -o bind,ro {old} {old}; {REPLACE}'"));
    assert!(printed.contains("no longer starts"), "{printed}");
    hosts.refuses(0, PRODUCTION, "was replaced by its copy");
    let printed = hosts.refuses(0, "cd site; packmaster status", "To start it: ");
    assert!(after(&printed, "To start it: ").contains("large/"), "{printed}");
    let _node = start(&mut hosts, 0, IN_LARGE);
    commit_and_archive(&hosts, "2972", "large");
    wait_for_check(&hosts, "site");
}
