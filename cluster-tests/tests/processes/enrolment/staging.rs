//! A copy of a site never touches its original: not its data, its archive, its backups or its proxies.

use cluster_tests::wait;
use packmaster_core::admin::model::Status;

use super::hosts::{APP, Hosts, Terminal};
use super::right_database::{after, get, set, start};
use crate::operation::guides::block;

pub(super) const PRODUCTION: &str = "env -C site packmaster serve --file shop.durus";
const STAGING: &str = "env -C staging packmaster serve --file shop.durus --port 2980";

/// A site that has been packed once, with an archive whose value is `order`.
pub(super) fn production(hosts: &mut Hosts) -> Terminal {
    hosts.type_in(0, &format!("mkdir site archive; {}", set("site/shop.durus", "'stock'")));
    let node = start(hosts, 0, PRODUCTION);
    for setting in ["pack.hours 1-2", "archive.every 1s", "archive.url \"$PWD/archive\""] {
        hosts.type_in(0, &format!("packmaster ctl config set {setting}"));
    }
    commit_and_archive(hosts, "2972", "first");
    hosts.type_in(0, "packmaster ctl pack --wait");
    commit_and_archive(hosts, "2972", "order");
    node
}

pub(super) fn archived(hosts: &Hosts) -> Result<String, String> {
    let restore = "rm -f back.durus*; packmaster replicate -s archive:archive -d back.durus >&2";
    hosts.attempt(0, &format!("{restore}; {}", get("back.durus")))
}

pub(super) fn commit_and_archive(hosts: &Hosts, port: &str, value: &str) {
    hosts.type_in(0, &set(port, &format!("'{value}'")));
    wait::until_ok(value, || {
        archived(hosts).and_then(|found| if found == value { Ok(()) } else { Err(found) })
    });
}

/// Returns the text of the problem, and its advice.
pub(super) fn wait_for_problem(hosts: &Hosts, place: &str, says: &str) -> (String, String) {
    wait::until_ok(says, || {
        let json = hosts.attempt(0, &format!("cd {place}; packmaster status --json"))?;
        let mut problems = serde_json::from_str::<Status>(&json).unwrap().problems.into_iter();
        problems
            .find(|problem| problem.text.contains(says))
            .map(|problem| (problem.text, problem.advice))
            .ok_or(json)
    })
}

pub(super) fn wait_for_check(hosts: &Hosts, place: &str) {
    wait::until_ok("a good check", || {
        hosts.attempt(0, &format!("cd {place}; packmaster status --check"))
    });
}

/// Runs lines of which the last one starts a node.
fn run_guide(hosts: &mut Hosts, after: &str) -> Terminal {
    let lines = block("deploy/guides/backup.md", after);
    let (first, last) = lines.rsplit_once('\n').unwrap();
    hosts.type_in(0, first);
    start(hosts, 0, last)
}

#[test]
fn the_guide_makes_a_staging_copy_in_both_ways() {
    let Some(mut hosts) = Hosts::new() else { return };
    let mut node = Some(production(&mut hosts));
    for way in ["## Make a staging copy", "### Copy the whole site"] {
        let staging = run_guide(&mut hosts, way);
        assert_eq!(hosts.type_in(0, &get("2980")), "order");
        hosts.type_in(0, &set("2980", "'test'"));
        wait_for_check(&hosts, "staging");
        hosts.refuses(0, "cmp {site,staging}/shop.packmaster/tls/ca.pem", "differ");
        staging.stop();
        hosts.type_in(0, "rm -r staging");
        node.take().into_iter().for_each(Terminal::stop);
    }
    let _production = start(&mut hosts, 0, PRODUCTION);
    commit_and_archive(&hosts, "2972", "later");
}

#[test]
fn a_copy_serves_only_after_it_has_become_a_new_database() {
    let Some(mut hosts) = Hosts::new() else { return };
    let _production = production(&mut hosts);
    hosts.type_in(0, "mkdir backups; packmaster ctl backup backups");
    hosts.copy_while_running(0, "site", "staging");
    let advice =
        after(&hosts.refuses(0, STAGING, "was moved or copied"), "and the proxies: ").to_owned();
    for command in [
        "status --check",
        "invite --proxy",
        "ctl backup ../backups --keep 1",
        "ctl copy take-back-archive",
    ] {
        hosts.refuses(0, &format!("cd staging; packmaster {command}"), "was moved or copied");
    }
    hosts.type_in(0, &advice);
    assert!(hosts.type_in(0, &advice).contains("already"));
    let _staging = start(&mut hosts, 0, &STAGING.replace(" --port 2980", ""));
    hosts.type_in(0, &set("2980", "'test'"));
    hosts.refuses(0, "packmaster status", "--data '");
    hosts.refuses(0, "cd site; packmaster ctl copy new-database", "may be the original");
    hosts.refuses(0, "cd site; packmaster ctl copy replace-original", "not a copy");

    let in_staging =
        |command| format!("cd site; packmaster {command} --data ../staging/shop.packmaster");
    let restored = hosts.type_in(0, &in_staging("ctl restore --yes --from ../backups/*"));
    assert_eq!(hosts.type_in(0, &get("2980")), "order");
    hosts.type_in(
        0,
        &format!("cd site; packmaster ctl {} --yes", after(&restored, "packmaster ctl ")),
    );
    assert!(!hosts.type_in(0, &in_staging("status")).contains("--data ../"));

    wait_for_check(&hosts, "staging");
    assert_eq!(hosts.type_in(0, &get("2980")), "test");
    let settings =
        hosts.type_in(0, "cd staging; packmaster ctl pack --wait; packmaster ctl config show");
    assert!(settings.contains("1-2") && !settings.contains("/archive"), "{settings}");
    assert_eq!(
        hosts.type_in(
            0,
            "cd staging; packmaster ctl backup ../backups --keep 1 >&2; ls ../backups | wc -l"
        ),
        "2"
    );
    commit_and_archive(&hosts, "2972", "later");
}

#[test]
fn a_new_database_does_not_start_on_the_address_of_its_original() {
    let Some(mut hosts) = Hosts::new() else { return };
    production(&mut hosts).stop();
    let printed =
        hosts.type_in(0, "cp -a site staging; cd staging; packmaster ctl copy new-database");
    assert!(printed.contains("--port 2980"), "{printed}");
    let printed = hosts.refuses(0, "cd staging; packmaster status", "To start it: ");
    let _staging = start(&mut hosts, 0, after(&printed, "To start it: "));
    let _production = start(&mut hosts, 0, PRODUCTION);
    hosts.type_in(0, &set("2980", "'test'"));
    assert_eq!(hosts.type_in(0, &get("2972")), "order");
}

#[test]
fn a_start_completes_a_new_database_that_was_interrupted() {
    let Some(mut hosts) = Hosts::new() else { return };
    production(&mut hosts).stop();
    // The command fails at this file, when the data file has its new name and the old CA is gone.
    hosts.type_in(0, "cp -a site staging; mkdir staging/shop.packmaster/tls/cert.pem.new");
    hosts.refuses(0, "cd staging; packmaster ctl copy new-database", "tls/cert.pem");
    hosts.type_in(0, "rmdir staging/shop.packmaster/tls/cert.pem.new");
    let _staging = start(&mut hosts, 0, STAGING);
    assert_eq!(hosts.type_in(0, &get("2980")), "order");
    wait_for_check(&hosts, "staging");
}

#[test]
fn a_copy_replaces_only_a_stopped_original_without_further_commits() {
    let Some(mut hosts) = Hosts::new() else { return };
    let node = production(&mut hosts);
    let _proxy = hosts.proxy(0);
    let replace = |place| format!("cd {place}; packmaster ctl copy replace-original");
    hosts.copy_while_running(0, "site", "early");
    commit_and_archive(&hosts, "2972", "later");
    hosts.copy_while_running(0, "site", "new");
    hosts.refuses(0, &replace("new"), "must be stopped");
    hosts.type_in(0, "packmaster ctl pack --wait");
    node.stop();
    hosts.refuses(0, &replace("early"), "has commits");

    hosts.type_in(0, &replace("new"));
    hosts.type_in(0, &replace("new"));
    let _new = start(&mut hosts, 0, "packmaster node --config new/shop.packmaster/packmaster.toml");
    assert_eq!(hosts.type_in(APP, &get("2972")), "later");
    commit_and_archive(&hosts, "2972", "new");
    hosts.refuses(0, PRODUCTION, "was replaced by its copy");
    hosts.refuses(0, &replace("early"), "new/shop.packmaster");
}

/// There the copy has the path of its original.
fn on_another_host(line: &str) -> String {
    format!(
        "unshare --mount --uts sh -ec 'python -c \"import socket; socket.sethostname(\\\"far\\\")\"; \
         mount --bind staging site; cd site; exec {line}'"
    )
}

fn staging_on_another_host() -> String {
    on_another_host("packmaster serve --file shop.durus --port 2980")
}

#[test]
fn a_copy_on_another_host_and_its_original_keep_the_backups_of_each_other() {
    let Some(mut hosts) = Hosts::new() else { return };
    hosts.type_in(0, "mkdir site backups");
    let _production = start(&mut hosts, 0, PRODUCTION);
    hosts.copy_while_running(0, "site", "staging");
    let _staging = start(&mut hosts, 0, &staging_on_another_host());
    for (round, work) in [":", ":", "packmaster ctl pack --wait", ":"].iter().enumerate() {
        for (place, port) in [("site", "2972"), ("staging", "2980")] {
            hosts.type_in(0, &set(port, &format!("'{place} {round}'")));
            hosts.type_in(
                0,
                &format!("cd {place}; {work}; packmaster ctl backup ../backups --keep 1"),
            );
        }
        let files = hosts.type_in(0, "ls backups/*");
        let mut values = Vec::from_iter(files.lines().map(|file| hosts.type_in(0, &get(file))));
        values.sort();
        assert_eq!(values, [format!("site {round}"), format!("staging {round}")]);
    }
}

#[test]
fn a_backup_that_names_no_database_does_not_go_among_those_of_another() {
    let Some(mut hosts) = Hosts::new() else { return };
    let node = production(&mut hosts);
    hosts.type_in(
        0,
        "mkdir backups staging; packmaster ctl backup backups; cp backups/* staging/shop.durus",
    );
    node.stop();
    let _staging = start(&mut hosts, 0, STAGING);
    for place in ["backups --keep 7", "backups/monday.durus"] {
        hosts.refuses(0, &format!("packmaster ctl backup {place}"), "name it with --data");
    }
    assert_eq!(hosts.type_in(0, "ls backups | wc -l"), "1");
    hosts.type_in(0, "packmaster ctl backup backups --data staging/shop.packmaster");
    hosts.refuses(0, "packmaster ctl backup backups", "name it with --data");
}

#[test]
fn the_archive_is_taken_back_from_a_copy_on_another_host() {
    let Some(mut hosts) = Hosts::new() else { return };
    let production = production(&mut hosts);
    hosts.copy_while_running(0, "site", "staging");
    // An original that looks at the archive before its restart takes it back by itself.
    let look_every = "packmaster ctl config set --data site/shop.packmaster archive.every";
    hosts.type_in(0, &format!("{look_every} 1h"));
    let elsewhere = staging_on_another_host();
    let staging = start(&mut hosts, 0, &elsewhere);
    commit_and_archive(&hosts, "2980", "test");
    hosts.type_in(0, "cd staging; packmaster ctl config set archive.keep 1s");
    staging.wait_for_text("the former archive.keep still applies");
    production.stop();
    let _production = start(&mut hosts, 0, PRODUCTION);
    hosts.type_in(0, &format!("{look_every} 1s"));
    let (_, advice) = wait_for_problem(&hosts, "site", "on the host far, in /");
    assert!(
        hosts
            .type_in(0, "packmaster archive list archive")
            .contains("last written by n1 on the host far")
    );

    hosts.type_in(0, &format!("cd site; {advice}"));
    assert_eq!(archived(&hosts).unwrap(), "order");
    hosts.type_in(0, "ls archive/*-n000001-*/*");
    wait_for_problem(&hosts, "staging", "site/shop.packmaster");
    // After a restart the copy's file looks like a continuation, and after packs nothing contradicts it.
    staging.stop();
    for work in [":".to_owned(), format!("{}; packmaster ctl pack --wait", set("2980", "'more'"))] {
        let staging = start(&mut hosts, 0, &elsewhere);
        staging.wait_for_text("another history");
        hosts.type_in(0, &format!("cd staging; {work}"));
        staging.stop();
    }
    let staging = start(&mut hosts, 0, &elsewhere);
    staging.wait_for_text("another history");
    commit_and_archive(&hosts, "2972", "later");
    wait_for_check(&hosts, "site");
    hosts.type_in(0, &on_another_host("packmaster ctl copy new-database --from-another-host"));
    wait_for_check(&hosts, "staging");
}

#[test]
fn what_a_copy_archives_just_before_its_idle_original_stops_is_no_loss() {
    let Some(mut hosts) = Hosts::new() else { return };
    let production = production(&mut hosts);
    hosts.copy_while_running(0, "site", "staging");
    // The original does not look at the archive again.
    hosts.type_in(0, "packmaster ctl config set archive.every 1h --data site/shop.packmaster");
    let staging = start(&mut hosts, 0, &staging_on_another_host());
    commit_and_archive(&hosts, "2980", "test");
    [staging, production].into_iter().for_each(Terminal::stop);
    let _production = start(&mut hosts, 0, PRODUCTION);
    wait_for_problem(&hosts, "site", "on the host far, in /");
    hosts.type_in(0, &set("2972", "'later'"));
}

#[test]
fn an_archive_that_fails_for_another_reason_is_not_taken_back() {
    let Some(mut hosts) = Hosts::new() else { return };
    let _production = production(&mut hosts);
    hosts.type_in(0, &format!("mv archive gone; touch archive; {}", set("2972", "'later'")));
    wait_for_problem(&hosts, "site", "The archive has an error");
    hosts.refuses(0, "packmaster ctl copy take-back-archive", "no copy has taken the archive");
}

#[test]
fn the_copy_of_a_member_is_refused_with_commands_that_work() {
    let Some(mut hosts) = Hosts::new() else { return };
    let _nodes = [hosts.serve(), hosts.join(0, 1)];
    hosts.type_in(0, &set("2972", "'order'"));
    hosts.type_in(1, "mkdir staging");
    hosts.copy_while_running(1, "site-n2.packmaster", "staging/site-n2.packmaster");
    for command in ["node --config */packmaster.toml", "ctl copy new-database"] {
        hosts.refuses(1, &format!("cd staging; packmaster {command}"), "several members");
    }
    hosts.refuses(1, "cd staging; packmaster ctl pause", "was moved or copied");
    let printed = hosts.refuses(1, "cd staging; packmaster join --port 2980", "several members");
    make_advised_staging(&mut hosts, 1, &printed);
}

fn make_advised_staging(hosts: &mut Hosts, host: usize, printed: &str) {
    let backup = after(printed, "staging database:\n");
    hosts.type_in(host, &format!("cd staging; {backup}"));
    let _staging =
        start(hosts, host, &format!("env -C staging {}", after(printed, &format!("{backup}\n"))));
    assert_eq!(hosts.type_in(host, &get("2980")), "order");
    assert!(hosts.type_in(host, "cd staging; packmaster status --json").contains("127.0.0.1:2980"));
}

#[test]
fn a_copied_marker_does_not_lead_to_the_database_of_the_original() {
    for first in [":".to_owned(), set("site/shop.durus", "'stock'")] {
        let Some(mut hosts) = Hosts::new() else { return };
        hosts.type_in(0, &format!("mkdir -p site/logs; {first}"));
        let _production = start(&mut hosts, 0, &format!("{PRODUCTION} --data ../disk/shop"));
        hosts.type_in(0, &format!("{}; cp -a site staging", set("2972", "'order'")));
        for place in ["staging", "staging/logs"] {
            for command in ["ctl pause", "leave", "serve --stop"] {
                hosts.refuses(0, &format!("cd {place}; packmaster {command}"), "was not copied");
            }
        }
        let printed = hosts.refuses(0, STAGING, "was not copied");
        make_advised_staging(&mut hosts, 0, &printed);
    }
}

#[test]
fn the_copy_of_a_node_that_is_configured_by_hand_does_not_fall_back_to_its_port() {
    let Some(mut hosts) = Hosts::new() else { return };
    hosts.type_in(0, "mkdir site; packmaster config single --file site/shop.durus >node.toml");
    let _production = start(&mut hosts, 0, "packmaster node --config node.toml");
    hosts.copy_while_running(0, "site", "staging");
    hosts.refuses(0, "cd staging; packmaster ctl pause", "configured by hand");
}

#[test]
fn a_restore_that_is_refused_can_be_repeated() {
    let Some(mut hosts) = Hosts::new() else { return };
    let _production = production(&mut hosts);
    let restore = "env -C staging packmaster serve --restore ../archive --host ''";
    hosts.type_in(0, "mkdir staging");
    for (mistake, cause) in [
        ("--port 2972", "2972"),
        ("--port 2980 --logfile no/log", "--logfile"),
        ("--port 2980 --data /proc/x", "--data"),
    ] {
        assert!(!hosts.refuses(0, &format!("{restore} {mistake}"), cause).contains("Restored"));
        assert_eq!(hosts.type_in(0, "ls -A staging"), "");
    }
    // That is what a command leaves which is killed after its download.
    hosts.type_in(0, "cp back.durus staging/archive.durus; touch staging/archive.durus.restoring");
    start(&mut hosts, 0, &format!("{restore} --port 2980")).wait_for_text("were written by n1");
    let invite = "cd site; packmaster invite --proxy --name web";
    hosts.refuses(0, &format!("{invite} >/dev/full"), "output cannot be written");
    hosts.type_in(0, invite);
    hosts.refuses(0, "packmaster backup /backup", "packmaster ctl backup");
}

#[test]
fn a_site_with_a_proxy_is_copied_without_a_way_to_production() {
    let Some(mut hosts) = Hosts::new() else { return };
    hosts.type_in(0, "mkdir site");
    let _production = start(&mut hosts, 0, PRODUCTION);
    let join = hosts.type_in(0, "packmaster invite --proxy");
    hosts.start(0, &format!("{join} --data site/web --listen @web")).wait_for_text("Ready: ");
    hosts.copy_while_running(0, "site", "staging");
    for command in ["join --data . --listen @test", "proxy --config packmaster.toml", "ctl pause"] {
        hosts.refuses(0, &format!("cd staging/web; packmaster {command}"), "was moved or copied");
    }
    hosts.type_in(0, "cd staging; packmaster ctl copy new-database; rm -r web");
    let _staging = start(&mut hosts, 0, STAGING);
    let join = hosts.type_in(0, "cd staging; packmaster invite --proxy");
    let proxy = hosts.start(APP, &join);
    proxy.wait_for_text("Ready: ");
    hosts.type_in(APP, &set("2972", "'test'"));
    assert_eq!(["2972", "2980"].map(|port| hosts.type_in(0, &get(port))), ["None", "test"]);
}

#[test]
fn a_copy_that_only_links_to_the_original_is_refused() {
    for (prepare, copy) in
        [("mkdir disk; ln -s \"$PWD/disk\" site/shop.packmaster", "cp -a"), (":", "cp -al")]
    {
        let Some(mut hosts) = Hosts::new() else { return };
        hosts.type_in(0, &format!("mkdir site; {prepare}"));
        let production = start(&mut hosts, 0, PRODUCTION);
        wait::until_ok("a copy", || {
            hosts.attempt(0, &format!("rm -rf staging; {copy} site staging"))
        });
        for command in ["ctl pause", "ctl pause --data shop.packmaster", "serve --stop", "leave"] {
            hosts.attempt(0, &format!("cd staging; packmaster {command}")).expect_err(command);
        }
        production.stop();
        hosts.attempt(0, STAGING).expect_err(STAGING);
        hosts.refuses(
            0,
            "packmaster ctl copy new-database --data staging/shop.packmaster",
            "a link",
        );
    }
}
