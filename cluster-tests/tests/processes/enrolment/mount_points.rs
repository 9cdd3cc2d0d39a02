//! A node whose disk is not mounted does not start. `deployment/test_moves.py` tries that with services and /etc/fstab.

use cluster_tests::wait;

use super::hosts::Hosts;
use super::right_database::{after, get, set, start};
use super::staging::PRODUCTION;
use crate::operation::guides::block;

const SERVED: &str = "site/shop.packmaster";
const BY_HAND: &str = "packmaster node --config etc/node.toml";

/// The guide's command, for a copy in `large`.
fn replace(directory: &str) -> String {
    let lines = block("deploy/guides/operate.md", "#### Under the same path");
    let line = lines.lines().find(|line| line.contains("replace-original")).unwrap();
    line.replace("sudo ", "")
        .replace("/mnt/large", "large")
        .replace("/var/lib/packmaster", directory)
}

/// Only this command sees `large` mounted on the directory.
fn with_disk(directory: &str, line: &str) -> String {
    format!("unshare --mount sh -ec 'mount --bind large {directory}; exec {line}'")
}

fn write_configuration(hosts: &Hosts, members: u16) {
    let data = hosts.path(0, "data");
    let mut text = format!("cluster = 'shop'\nnode = 'n1'\ndata = '{}'\n", data.display());
    for id in 1..=members {
        let [durus, peer, http] = [2971, 3971, 4971].map(|port| format!("127.0.0.1:{}", port + id));
        text += &format!(
            "[[member]]\nid = {id}\nname = 'n{id}'\ndurus = '{durus}'\npeer = '{peer}'\nhttp = '{http}'\n"
        );
    }
    hosts.type_in(0, "mkdir etc");
    std::fs::write(hosts.path(0, "etc/node.toml"), text).unwrap();
}

/// Runs the node for one commit, and returns the value before it.
fn commit_once(hosts: &mut Hosts, line: &str, value: &str) -> String {
    let node = hosts.start(0, line);
    let before = wait::until_ok("the node", || hosts.attempt(0, &get("2972")));
    hosts.type_in(0, &set("2972", &format!("'{value}'")));
    node.stop();
    before
}

#[test]
fn the_guides_move_leaves_nothing_that_starts_without_the_disk() {
    let kinds = [(PRODUCTION, SERVED, "mount its disk"), (BY_HAND, "data", "mount its disk")];
    for (line, directory, advice) in kinds {
        let Some(mut hosts) = Hosts::new() else { return };
        write_configuration(&hosts, 1);
        hosts.type_in(0, &format!("mkdir site large; {}", set("site/shop.durus", "'stock'")));
        commit_once(&mut hosts, line, "first");
        hosts.refuses(0, &replace(directory), "is not a complete copy");
        hosts.type_in(0, &format!("cp -a {directory}/. large; cp -a large stale"));
        commit_once(&mut hosts, line, "second");
        hosts.refuses(0, &replace(directory), "has commits that");
        hosts.type_in(0, &format!("cp -a {directory}/. large; rm -f large/promise data.created-*"));
        hosts.refuses(0, &replace(directory), "lacks promise");
        hosts.type_in(0, &format!("cp -a {directory}/. large; {}", replace(directory)));
        hosts.type_in(0, &replace(directory));
        hosts.refuses(0, &replace(directory).replace("large", "stale"), "has commits that");

        hosts.type_in(0, "mkdir empty");
        hosts.refuses(0, &with_disk(directory, line).replace("large", "empty"), advice);
        hosts.refuses(0, line, "is not mounted");
        hosts.refuses(
            0,
            &format!("cd {directory}/..; packmaster status --check"),
            "is not mounted",
        );
        assert_eq!(hosts.type_in(0, &format!("ls {directory}")), "");
        assert_eq!(commit_once(&mut hosts, &with_disk(directory, line), "third"), "second");

        let old = format!("{directory}.replaced1");
        hosts.type_in(0, &format!("rmdir {directory}; mv {old} {directory}"));
        hosts.type_in(0, &format!("rm {directory}.mounted-*"));
        hosts.refuses(0, line, "was replaced by its copy");
        assert_eq!(commit_once(&mut hosts, &with_disk(directory, line), "fourth"), "third");
    }
}

#[test]
fn a_disk_that_was_mounted_by_hand_is_missed_until_the_advice_is_run() {
    let Some(mut hosts) = Hosts::new() else { return };
    hosts.type_in(0, "mkdir site large");
    commit_once(&mut hosts, PRODUCTION, "old");
    hosts.type_in(0, &format!("cp -a {SERVED}/. large"));
    commit_once(&mut hosts, &with_disk(SERVED, PRODUCTION), "new");
    hosts.refuses(0, &format!("packmaster join --data {SERVED}"), "is not mounted");
    let printed = hosts.refuses(0, PRODUCTION, "is not mounted");
    hosts.type_in(0, &format!("cp -a large/. {SERVED}; {}", after(&printed, "to this path: ")));
    let _node = start(&mut hosts, 0, PRODUCTION);
    assert_eq!(hosts.type_in(0, &get("2972")), "new");
}

#[test]
fn a_single_node_by_hand_starts_over_only_after_the_printed_command() {
    let Some(mut hosts) = Hosts::new() else { return };
    write_configuration(&hosts, 1);
    let empty = commit_once(&mut hosts, BY_HAND, "first");
    hosts.refuses(0, &format!("{BY_HAND} --set data=other"), "Set `data` to that directory");
    for loss in ["mv data away; mkdir data", "rm -r data", "rm -r data data.*"] {
        hosts.type_in(0, loss);
        let printed = hosts.refuses(0, BY_HAND, "mount its disk");
        hosts.refuses(0, "packmaster cluster init --config etc/node.toml", "mount its disk");
        hosts.type_in(0, after(&printed, "an empty database: "));
        assert_eq!(commit_once(&mut hosts, BY_HAND, "again"), empty);
    }
}

#[test]
fn a_single_node_that_can_leave_no_marker_gets_its_database_only_from_cluster_init() {
    let Some(mut hosts) = Hosts::new() else { return };
    write_configuration(&hosts, 1);
    hosts.type_in(0, "mkdir -m 700 data large");
    let in_sandbox = |line: &str| {
        format!(
            "unshare --mount sh -ec 'mount --bind . .; cd \"$PWD\"; mount --bind large data; \
             mount -o remount,bind,ro .; exec {line}'"
        )
    };
    for _ in ["its first disk", "an empty one"] {
        let printed = hosts.refuses(0, &in_sandbox(BY_HAND), "can leave no marker");
        hosts.type_in(0, &in_sandbox(after(&printed, "runs the node: ")));
        commit_once(&mut hosts, &in_sandbox(BY_HAND), "first");
        assert_eq!(commit_once(&mut hosts, &in_sandbox(BY_HAND), "second"), "first");
        hosts.type_in(0, "rm -r large/*");
    }
}

#[test]
fn a_member_by_hand_starts_on_a_new_disk_but_not_without_one() {
    let Some(mut hosts) = Hosts::new() else { return };
    write_configuration(&hosts, 3);
    hosts.type_in(0, "mkdir data large");
    for _ in ["its first disk", "a new one"] {
        let node = hosts.start(0, &with_disk("data", BY_HAND));
        // The marker has a longer name until it is complete.
        let files = "ls large/identity.toml data.mounted-????????";
        wait::until_ok("the start", || hosts.attempt(0, files));
        node.stop();
        hosts.refuses(0, BY_HAND, "is not mounted");
        hosts.type_in(0, "rm -r large; mkdir large");
    }
}

#[test]
fn a_single_node_reports_a_loss_only_in_a_copy_that_lacks_a_commit() {
    for (line, directory) in [(PRODUCTION, SERVED), (BY_HAND, "data")] {
        let Some(mut hosts) = Hosts::new() else { return };
        let status = format!("packmaster status --check --data {directory}");
        write_configuration(&hosts, 1);
        hosts.type_in(0, "mkdir site");
        commit_once(&mut hosts, line, "first");
        let put_back = format!("rm -r {directory}; cp -a copy {directory}");
        hosts.type_in(0, &format!("cp -a {directory} copy"));
        let node = start(&mut hosts, 0, line);
        hosts.type_in(0, &format!("packmaster ctl pack --wait --data {directory}"));
        node.stop();

        hosts.type_in(0, &put_back);
        let node = start(&mut hosts, 0, line);
        wait::until_ok("a good check", || hosts.attempt(0, &status));
        hosts.type_in(0, &set("2972", "'second'"));
        node.stop();

        hosts.type_in(0, &put_back);
        for _ in ["the start that finds it", "the next one"] {
            let node = start(&mut hosts, 0, line);
            hosts.refuses(0, &status, "an older copy of its data");
            node.stop();
        }
    }
}
