//! A single node that once had more commits takes none, until it has them again or their loss is accepted.

use cluster_tests::wait;
use packmaster_core::admin::model::{Status, Verdict};
use packmaster_server::node::datadir::last_commit::{accept_loss, lacks_last_commit_of};

use super::hosts::{APP, Hosts, SERVE, Terminal};
use super::right_database::{get, set, start};
use super::staging::{archived, commit_and_archive};

const DATA: &str = "site.packmaster";
/// Only the marker shows this.
const OLD_DIRECTORY: &str = "rm -r site.packmaster; cp -a ../snapshot site.packmaster";
/// Nothing on the node's disk shows this.
const OLD_DISK: &str = "rm -rf site.packmaster .*.exited-*; cp -a ../snapshot site.packmaster";
const OLD_FILE: &str = "cp ../snapshot/current.durus site.packmaster/current.durus";
const RIGHT_DIRECTORY: &str = "rm -r site.packmaster; cp -a ../right site.packmaster";

fn commit(hosts: &Hosts, host: usize, value: &str) {
    hosts.type_in(host, &set("2972", &format!("'{value}'")));
}

/// Stops the node. Its value is `early` in ../snapshot. `lose` commits `late`, which is in ../right.
fn prepare(hosts: &mut Hosts, node: Terminal, lose: impl Fn(&Hosts)) {
    commit(hosts, 0, "early");
    node.stop();
    hosts.type_in(0, &format!("cp -a {DATA} ../snapshot"));
    let node = hosts.serve();
    lose(hosts);
    node.stop();
    hosts.type_in(0, &format!("cp -a {DATA} ../right"));
}

fn prepared() -> Option<Hosts> {
    let mut hosts = Hosts::new()?;
    let node = hosts.serve();
    prepare(&mut hosts, node, |hosts| commit(hosts, 0, "late"));
    Some(hosts)
}

fn prepared_with_archive(after_commit: &str) -> Option<Hosts> {
    let mut hosts = Hosts::new()?;
    let node = hosts.serve();
    hosts.type_in(0, "packmaster ctl config set archive.every 1s");
    hosts.type_in(0, "packmaster ctl config set archive.url \"$PWD/archive\"");
    commit_and_archive(&hosts, "2972", "first");
    prepare(&mut hosts, node, |hosts| {
        hosts.type_in(0, after_commit);
        commit_and_archive(hosts, "2972", "late");
    });
    Some(hosts)
}

fn put_back(hosts: &mut Hosts, how: &str) -> Terminal {
    hosts.type_in(0, how);
    hosts.serve()
}

fn assert_stopped(hosts: &Hosts, evidence: &str) {
    assert_stopped_with(hosts, evidence, "early");
}

fn assert_stopped_with(hosts: &Hosts, evidence: &str, value: &str) {
    let status = hosts.wait_until(0, evidence, |status: &Status| {
        status.problems.iter().any(|it| it.code == "commits_missing" && it.text.contains(evidence))
    });
    assert_eq!(status.verdict, Verdict::Unavailable);
    hosts.attempt(0, &set("2972", "'refused'")).expect_err("the commit is taken");
    hosts.refuses(0, "packmaster ctl pack", "missing commits");
    hosts.refuses(0, "packmaster leave", "missing commits");
    hosts.refuses(0, "packmaster ctl backup . --keep 1", "--allow-stale");
    assert_eq!(hosts.type_in(0, &get("2972")), value);
}

fn assert_continues_with(hosts: &Hosts, value: &str) {
    wait::until_ok("a good check", || hosts.attempt(0, "packmaster status --check"));
    assert_eq!(hosts.type_in(0, &get("2972")), value);
    commit(hosts, 0, "later");
}

fn accept(hosts: &Hosts) {
    hosts.type_in(0, &hosts.advice(0, "accept-loss"));
}

#[test]
fn an_older_directory_takes_no_commits_until_the_right_one_is_back() {
    let Some(mut hosts) = prepared() else { return };
    // The exit of the first copy leaves the marker for the second one.
    for how in [OLD_DIRECTORY, OLD_DIRECTORY, "rm .*.exited-*"] {
        let node = put_back(&mut hosts, how);
        assert_stopped(&hosts, "when it last exited");
        node.stop();
    }
    let _node = put_back(&mut hosts, RIGHT_DIRECTORY);
    assert_continues_with(&hosts, "late");
}

/// The running node puts its files back into a new directory. This is what `mv` to another disk does.
fn move_directory_away(hosts: &Hosts, node: &Terminal) {
    let pid = node.pid();
    hosts.type_in(
        0,
        &format!("kill -STOP {pid}; cp -a {DATA} ../aside; rm -r {DATA}; kill -CONT {pid}"),
    );
    let files = format!("cd {DATA}; ls current.durus synced raft-a.log identity.toml");
    wait::until_ok("the node has put its files back", || hosts.attempt(0, &files));
}

#[test]
fn an_older_directory_that_is_moved_away_under_its_node_still_takes_no_commits() {
    let Some(mut hosts) = prepared() else { return };
    let node = put_back(&mut hosts, OLD_DIRECTORY);
    assert_stopped(&hosts, "when it last exited");
    move_directory_away(&hosts, &node);
    node.stop();
    let _node = put_back(&mut hosts, "rm .*.exited-*");
    assert_stopped(&hosts, "when it last exited");
}

#[test]
fn a_directory_that_was_moved_away_under_its_node_lacks_the_later_commits() {
    let Some(mut hosts) = Hosts::new() else { return };
    let node = hosts.serve();
    commit(&hosts, 0, "early");
    move_directory_away(&hosts, &node);
    commit(&hosts, 0, "late");
    node.stop();
    let _node = put_back(&mut hosts, &format!("rm -r {DATA}; mv ../aside {DATA}"));
    assert_stopped(&hosts, "when it last exited");
}

#[test]
fn an_older_site_that_displaces_a_running_node_takes_no_commits() {
    let Some(mut hosts) = Hosts::new() else { return };
    let in_site = format!("env -C site {SERVE}");
    hosts.type_in(0, "mkdir site");
    let node = start(&mut hosts, 0, &in_site);
    commit(&hosts, 0, "early");
    node.stop();
    hosts.type_in(0, "cp -a site old");
    let mut node = start(&mut hosts, 0, &in_site);
    commit(&hosts, 0, "late");
    let pid = node.pid();
    hosts.type_in(0, &format!("kill -STOP {pid}; mv site right; mv old site; kill -CONT {pid}"));
    assert_eq!(node.wait_ended().code(), Some(1));

    let node = hosts.start(0, &in_site);
    wait::until_ok("the node", || hosts.attempt(0, &get("2972")));
    hosts.attempt(0, &set("2972", "'refused'")).expect_err("the commit is taken");
    hosts.refuses(0, "cd site; packmaster status --check", "when it last exited");
    node.stop();
    hosts.type_in(0, "mv site old; mv right site");
    let _node = start(&mut hosts, 0, &in_site);
    assert_eq!(hosts.type_in(0, &get("2972")), "late");
    commit(&hosts, 0, "later");
}

#[test]
fn an_older_file_takes_no_commits_until_the_right_one_is_back() {
    let Some(mut hosts) = prepared() else { return };
    hosts.type_in(0, &format!("rm .*.exited-*; {OLD_FILE}"));
    // The epoch starts make the file longer than the right one.
    for _ in 0..4 {
        let _node = hosts.serve();
        assert_stopped(&hosts, "bytes or more");
    }
    let _node = put_back(&mut hosts, "cp ../right/current.durus site.packmaster/current.durus");
    assert_continues_with(&hosts, "late");
}

#[test]
fn the_raft_log_shows_an_older_file_that_has_come_with_its_length() {
    let Some(mut hosts) = prepared() else { return };
    hosts.serve().stop();
    let _node =
        put_back(&mut hosts, &format!("rm .*.exited-*; cp ../snapshot/synced {DATA}; {OLD_FILE}"));
    assert_stopped(&hosts, "bytes or more");
    accept(&hosts);
    assert_continues_with(&hosts, "early");
}

#[test]
fn a_file_from_before_a_pack_continues_by_the_advice() {
    let Some(mut hosts) = prepared_with_archive(":") else { return };
    let node = hosts.serve();
    hosts.type_in(0, "packmaster ctl pack --wait");
    node.stop();
    hosts.type_in(0, OLD_FILE);
    let _node = hosts.start(0, SERVE);
    hosts.type_in(0, &hosts.advice(0, "saved.durus"));
    accept(&hosts);
    assert_continues_with(&hosts, "early");
    hosts.type_in(0, "packmaster ctl restore --from saved.durus --yes");
    assert_continues_with(&hosts, "late");
    commit_and_archive(&hosts, "2972", "restored");
}

#[test]
fn starts_that_are_lost_stop_nothing() {
    let Some(mut hosts) = Hosts::new() else { return };
    let node = hosts.serve();
    let _proxy = hosts.proxy(0);
    prepare(&mut hosts, node, |hosts| assert_eq!(hosts.type_in(APP, &get("2972")), "early"));
    for how in [":", OLD_FILE, OLD_DIRECTORY] {
        let node = put_back(&mut hosts, how);
        wait::until_ok("the proxy", || hosts.attempt(APP, &get("2972")));
        hosts.wait_healthy(0, 1);
        node.stop();
    }
}

#[test]
fn an_acceptance_covers_earlier_commits_and_no_later_ones() {
    let Some(mut hosts) = prepared_with_archive(":") else { return };
    let node = put_back(&mut hosts, &format!("mv archive away; {OLD_DIRECTORY}"));
    assert_stopped(&hosts, "when it last exited");
    accept(&hosts);
    // The marker stays as it is, and the archive comes back.
    drop(node);
    let node = put_back(&mut hosts, "rm -rf archive; mv away archive");
    assert_continues_with(&hosts, "early");
    commit_and_archive(&hosts, "2972", "accepted");
    hosts.type_in(0, "ls archive/*-t0001-*/head archive/*-t0002-*");

    hosts.type_in(0, "rm -r ../snapshot ../right");
    prepare(&mut hosts, node, |hosts| commit_and_archive(hosts, "2972", "late"));
    let _node = put_back(&mut hosts, OLD_DISK);
    assert_stopped(&hosts, "the archive goes");
}

#[test]
fn the_archive_stays_as_it_is_and_a_restore_from_it_brings_the_commits() {
    for work in [":", "packmaster ctl pack --wait"] {
        let Some(mut hosts) = prepared_with_archive(work) else { return };
        let objects = hosts.type_in(0, "find archive -type f | sort | xargs sha1sum");
        let _node = put_back(&mut hosts, OLD_DISK);
        assert_stopped(&hosts, "the archive goes");
        hosts.refuses(0, "packmaster ctl copy take-back-archive", "missing commits");
        // A restore that does not bring them ends nothing.
        hosts.type_in(0, &set("other.durus", "'early'"));
        hosts.type_in(0, "packmaster ctl restore --from other.durus --yes");
        assert_stopped(&hosts, "the archive goes");
        assert_eq!(hosts.type_in(0, "find archive -type f | sort | xargs sha1sum"), objects);

        hosts
            .type_in(0, &hosts.advice(0, "restore --from").replacen("restore", "restore --yes", 1));
        assert_continues_with(&hosts, "late");
        commit_and_archive(&hosts, "2972", "restored");
        assert_eq!(archived(&hosts).unwrap(), "restored");
    }
}

#[test]
fn a_proxy_that_the_copy_does_not_know_shows_the_loss() {
    let Some(mut hosts) = Hosts::new() else { return };
    let node = hosts.serve();
    hosts.proxy(0).stop();
    prepare(&mut hosts, node, |hosts| commit(hosts, 0, "late"));
    let node = hosts.serve();
    let _proxy = hosts.start(APP, "packmaster join");
    wait::until_ok("the proxy", || hosts.attempt(APP, &get("2972")));
    node.stop();

    let node = put_back(&mut hosts, OLD_DISK);
    assert_stopped(&hosts, "a proxy has seen");
    hosts.attempt(APP, &set("2972", "'refused'")).expect_err("the commit is taken");
    drop(node);
    let node = put_back(&mut hosts, RIGHT_DIRECTORY);
    wait::until_ok("the proxy", || hosts.attempt(APP, &set("2972", "'right'")));
    node.stop();

    let _node = put_back(&mut hosts, OLD_DISK);
    assert_stopped(&hosts, "a proxy has seen");
    accept(&hosts);
    wait::until_ok("the proxy", || hosts.attempt(APP, &set("2972", "'accepted'")));
    assert_continues_with(&hosts, "accepted");
}

/// Both directories have equally many commits, and no file of the copy has its last one any more.
#[test]
fn the_marker_shows_a_commit_of_a_copy_when_the_original_is_back() {
    let Some(mut hosts) = prepared() else { return };
    let node = put_back(&mut hosts, OLD_DISK);
    commit(&hosts, 0, "other");
    hosts.type_in(0, "packmaster ctl pack --wait && packmaster ctl pack --wait");
    wait::until_ok("the end of the first file", || {
        hosts.attempt(0, &format!("test ! -e {DATA}/g00000001.durus"))
    });
    node.stop();
    // The copy itself lacks nothing.
    let node = hosts.serve();
    wait::until_ok("a good check", || hosts.attempt(0, "packmaster status --check"));
    node.stop();

    let _node = put_back(&mut hosts, RIGHT_DIRECTORY);
    assert_stopped_with(&hosts, "when it last exited", "late");
}

/// Both directories have equally many commits, and the copy has ended with the start of an epoch.
#[test]
fn a_proxy_shows_a_commit_of_a_copy_when_the_original_is_back() {
    let Some(mut hosts) = Hosts::new() else { return };
    let node = hosts.serve();
    hosts.proxy(0).stop();
    prepare(&mut hosts, node, |hosts| commit(hosts, 0, "late"));
    let node = put_back(&mut hosts, OLD_DISK);
    let _proxy = hosts.start(APP, "packmaster join");
    wait::until_ok("the proxy", || hosts.attempt(APP, &get("2972")));
    commit(&hosts, APP, "other");
    node.stop();
    let node = hosts.serve();
    assert_eq!(wait::until_ok("the proxy", || hosts.attempt(APP, &get("2972"))), "other");
    node.stop();

    let _node = put_back(&mut hosts, &format!("rm .*.exited-*; {RIGHT_DIRECTORY}"));
    assert_stopped_with(&hosts, "a proxy has seen", "late");
}

#[test]
fn a_stand_in_of_release_0_9_counts_if_it_has_later_commits() {
    let Some(mut hosts) = prepared() else { return };
    let record =
        |name, path| format!(r#"{OLD_DISK}; echo "\"$PWD/../{name}\"" >{DATA}{path}stand-in.json"#);
    for path in ["/tls/", "."] {
        let node = put_back(&mut hosts, &record("right", path));
        assert_stopped(&hosts, "it has run in");
        node.stop();
    }
    let _node = put_back(&mut hosts, &record("snapshot", "."));
    assert_continues_with(&hosts, "early");
}

#[test]
fn the_loss_in_a_stopped_copy_is_found_and_accepted() {
    let Some(mut hosts) = prepared() else { return };
    let place = std::path::PathBuf::from(hosts.type_in(0, "pwd"));
    let [data, snapshot, right] = [DATA, "../snapshot", "../right"].map(|name| place.join(name));
    assert!(lacks_last_commit_of(&snapshot, &data) && !lacks_last_commit_of(&right, &data));
    hosts.type_in(0, "mv .*.exited-* ..");
    assert!(lacks_last_commit_of(&snapshot, &data));
    hosts.type_in(0, &format!("mv ../.*.exited-* .; {OLD_DIRECTORY}"));
    accept_loss(&data).unwrap();
    drop(hosts.serve());
    let _node = hosts.serve();
    assert_continues_with(&hosts, "early");
}
