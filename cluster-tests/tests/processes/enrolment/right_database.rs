//! Commands reach the database that is meant, and only for the users who may have it.

use cluster_tests::fixture::print;

use super::hosts::{Hosts, SERVE, Terminal};

/// A command that sets the value in a file, or through a server if `place` is a port.
pub(super) fn set(place: &str, value: &str) -> String {
    python(place, &format!("c.root['v'] = {value}; c.commit()"))
}

pub(super) fn get(place: &str) -> String {
    python(place, "print(c.root.get('v'))")
}

fn python(place: &str, code: &str) -> String {
    let storage = match place.parse::<u16>() {
        Ok(port) => format!("ClientStorage(port={port})"),
        Err(_) => format!("'{place}'"),
    };
    format!(
        "python -c \"import os; from durus.connection import Connection; from durus.client_storage import ClientStorage
c = Connection({storage}); {code}\""
    )
}

pub(super) fn start(hosts: &mut Hosts, host: usize, line: &str) -> Terminal {
    let node = hosts.start(host, line);
    node.wait_for_text("serving as master");
    node
}

pub(super) fn after<'a>(printed: &'a str, words: &str) -> &'a str {
    printed.split_once(words).unwrap_or_else(|| panic!("{printed}")).1.lines().next().unwrap()
}

/// Returns the beginning of a command that runs the program as `nobody`. None unless the tests run as root.
pub(super) fn as_nobody(hosts: &Hosts) -> Option<&'static str> {
    if !rustix::process::geteuid().is_root() {
        print("SKIPPED: users of a host: only root can become another user");
        return None;
    }
    hosts.type_in(
        0,
        "chmod 755 . ..; install \"$(command -v packmaster)\" program; mkdir -m 777 open",
    );
    Some("setpriv --reuid=65534 --regid=65534 --clear-groups ./program")
}

fn give_nobody(hosts: &Hosts, role: &str) {
    let path = hosts.path(0, "site.packmaster/packmaster.toml");
    let text = std::fs::read_to_string(&path).unwrap();
    assert!(!text.contains("[ctl]"), "{text}");
    std::fs::write(path, format!("{text}\n[ctl]\n{role} = [\"65534\"]\n")).unwrap();
}

#[test]
fn other_users_have_their_role_on_the_loopback_port_and_at_other_members() {
    let Some(mut hosts) = Hosts::new() else { return };
    let Some(nobody) = as_nobody(&hosts) else { return };
    let node = hosts.serve();
    let by_port = format!("{nobody} ctl --node 127.0.0.1:3972");
    hosts.refuses(0, &format!("{by_port} status"), "has no role on this host");
    hosts.refuses(
        0,
        &format!("{nobody} replicate -s node:127.0.0.1:3972 -d open/copy"),
        "has no role",
    );
    let proxy =
        hosts.start(0, &format!("{nobody} proxy --nodes 127.0.0.1:3972 --listen 127.0.0.1:5000"));
    proxy.wait_for_text("has no role on this host");
    drop(proxy);
    let proxy = hosts.start(0, "packmaster proxy --nodes 127.0.0.1:3972 --listen 127.0.0.1:5000");
    proxy.wait_for_text("following a node");
    hosts.type_in(
        0,
        &format!("{}; packmaster ctl --node 127.0.0.1:3972 backup copy.durus", set("5000", "1")),
    );
    drop(proxy);
    node.stop();

    give_nobody(&hosts, "viewers");
    let _node = hosts.serve();
    hosts.type_in(0, &format!("{by_port} status"));
    hosts.refuses(0, &format!("{by_port} backup open/copy.durus"), "has the role viewer");
    let _second = hosts.join(0, 1);
    hosts.wait_healthy(0, 2);
    let printed = hosts.refuses(0, &format!("{nobody} ctl verify n2"), "has the role viewer");
    assert!(printed.contains("nobody@"), "{printed}");
}

#[test]
fn a_members_host_reaches_all_members_without_a_certificate() {
    let Some(mut hosts) = Hosts::new() else { return };
    let _nodes = hosts.three_nodes_with_shipped_timing();
    for command in ["verify --wait", "log", "orphans list", "top --for 1s", "support"] {
        let printed = hosts.type_in(2, &format!("packmaster ctl {command} 2>&1"));
        assert!(!printed.contains("only connections with TLS"), "{command}: {printed}");
    }
    assert!(hosts.type_in(2, "packmaster ctl log n1 --lines 1000").contains("made an invitation"));
}

#[test]
fn two_databases_with_one_name_on_one_host_are_told_apart() {
    let Some(mut hosts) = Hosts::new() else { return };
    let line = |name| format!("packmaster serve --file {name}/data.durus --address {name}/socket");
    let [blog, shop] = ["blog", "shop"].map(|name| {
        hosts.type_in(
            0,
            &format!("mkdir {name}; {}", set(&format!("{name}/data.durus"), &format!("'{name}'"))),
        );
        start(&mut hosts, 0, &line(name))
    });
    for name in ["blog", "shop"] {
        let saved =
            format!("cd {name}; packmaster ctl backup copy.durus >&2; {}", get("copy.durus"));
        assert_eq!(hosts.type_in(0, &saved), name);
    }
    let printed = hosts.refuses(0, "packmaster ctl backup copy.durus", "several clusters");
    assert!(printed.contains("shop/data.packmaster"), "{printed}");

    let invite = |name| {
        let line = format!("cd {name}; packmaster invite --role admin --name ann");
        hosts.type_in(0, &line)
    };
    hosts.type_in(1, &invite("blog"));
    hosts.refuses(1, &invite("shop"), "keys of another cluster");

    shop.stop();
    let printed = hosts.attempt(0, "cd shop; packmaster ctl backup second.durus").unwrap_err();
    drop(blog);
    let _shop = start(&mut hosts, 0, after(&printed, "does not run. To start it: "));
}

#[test]
fn an_imported_file_is_not_served_again_by_a_slightly_different_command() {
    let Some(mut hosts) = Hosts::new() else { return };
    hosts.type_in(
        0,
        &format!("mkdir other; ln -s ../site.durus other; {}", set("site.durus", "'stale'")),
    );
    let node = start(&mut hosts, 0, "packmaster serve --file site.durus --data disk/site");
    hosts.type_in(0, &set("2972", "'new'"));
    node.stop();
    for file in ["site.durus", "other/site.durus", "other/../site.durus"] {
        let printed =
            hosts.refuses(0, &format!("packmaster serve --file {file}"), "lacks all commits");
        let node = start(&mut hosts, 0, after(&printed, "To serve it: "));
        assert_eq!(hosts.type_in(0, &get("2972")), "new");
        node.stop();
    }
    hosts.type_in(0, "mv disk unmounted");
    hosts.type_in(0, "mv site.durus.before-packmaster renamed.durus");
    for file in ["site.durus --data disk/site", "site.durus", "other/site.durus", "renamed.durus"] {
        hosts.refuses(0, &format!("packmaster serve --file {file}"), "mount its disk");
    }
}

#[test]
fn the_copy_of_a_first_start_that_has_failed_is_not_served_once_the_file_is_newer() {
    let Some(mut hosts) = Hosts::new() else { return };
    hosts.type_in(0, &set("site.durus", "'monday'"));
    // Each address is free, so only the node finds out that it cannot have both.
    hosts.refuses(0, &format!("{SERVE} --http 0.0.0.0:2972"), "2972");
    hosts.type_in(0, &set("site.durus", "'friday'"));
    let printed = hosts.refuses(0, SERVE, "has never served");
    hosts.type_in(0, after(&printed, "command after you run: "));
    let _node = hosts.serve();
    assert_eq!(hosts.type_in(0, &get("2972")), "friday");
}

#[test]
fn leave_tries_the_disk_first_and_serve_comes_back_from_the_old_name() {
    let Some(mut hosts) = Hosts::new() else { return };
    hosts.type_in(0, &set("site.durus", "os.urandom(2000000)"));
    let _nodes = (hosts.serve(), hosts.join(0, 1));
    let limited = "trap '' XFSZ; ulimit -f 1000; packmaster leave --yes";
    assert!(hosts.attempt(0, limited).unwrap_err().contains("the cluster continues to run"));
    hosts.wait_healthy(0, 2);

    hosts.type_in(
        0,
        &format!("packmaster leave site.durus --yes; {}", set("site.durus", "'stock'")),
    );
    let printed = hosts.refuses(0, SERVE, "`packmaster leave` has written");
    hosts.type_in(0, after(&printed, "name, first run: "));
    let _node = start(&mut hosts, 0, SERVE);
    assert_eq!(hosts.type_in(0, &get("2972")), "stock");
    hosts.type_in(0, "test -L site.durus; ls site.durus.before-packmaster{,-2}");
}

#[test]
fn a_database_that_was_never_written_goes_back_to_stock_durus_and_returns() {
    let Some(mut hosts) = Hosts::new() else { return };
    let _empty = hosts.serve();
    hosts.type_in(0, "packmaster leave stock.durus");
    hosts.type_in(0, &set("stock.durus", "'stock'"));
    let printed = hosts.refuses(0, "packmaster shelf verify stock.durus", "next: ");
    let _node = start(&mut hosts, 0, after(&printed, "next: "));
    assert_eq!(hosts.type_in(0, &get("2972")), "stock");
}

#[test]
fn commands_after_leave_do_not_reach_another_cluster_on_the_host() {
    let Some(mut hosts) = Hosts::new() else { return };
    let line = |name| format!("packmaster serve --file {name}/data.durus --address {name}/socket");
    let _nodes = ["blog", "shop"].map(|name| {
        hosts.type_in(0, &format!("mkdir {name}; {}", set(&format!("{name}/data.durus"), "1")));
        start(&mut hosts, 0, &line(name))
    });
    let join = hosts.type_in(0, "cd blog; packmaster invite --proxy");
    hosts.type_in(0, "mkdir app");
    let proxy = hosts.start(0, &format!("env -C app {join}"));
    proxy.wait_for_text("Ready: ");
    hosts.type_in(0, "cd blog; packmaster leave");
    for command in ["status --check", "ctl pause", "invite"] {
        hosts.refuses(0, &format!("env -C app packmaster {command}"), "no node of its cluster");
    }
    hosts.refuses(0, "env -C app packmaster leave", "found no node");
    proxy.stop();
    hosts.type_in(0, &set("blog/data-stock.durus", "'later'"));
    assert!(hosts.type_in(0, "env -C blog packmaster leave").contains("has left already"));
    hosts.type_in(0, ": >blog/data-stock.durus");
    for command in ["status", "ctl pause", "invite", "leave other.durus", "leave"] {
        hosts.refuses(0, &format!("env -C blog packmaster {command}"), "`packmaster leave` has");
    }
    assert!(!hosts.wait_healthy(0, 1).paused);
}

#[test]
fn the_advice_for_a_lost_majority_works_without_a_certificate() {
    let Some(mut hosts) = Hosts::new() else { return };
    let [first, _second, third] = hosts.three_nodes_with_shipped_timing();
    drop((first, third));
    let printed = hosts.type_in(1, &hosts.advice(1, "packmaster ctl rescue show"));
    assert!(printed.contains("n2 has the most data"), "{printed}");
}

#[test]
fn a_rescue_tells_its_own_cluster_from_another_on_the_host() {
    let Some(mut hosts) = Hosts::new() else { return };
    let first = hosts.serve();
    let second = hosts.join(0, 1);
    hosts.wait_healthy(0, 2);
    second.stop();
    first.stop();
    hosts.type_in(0, &format!("mkdir other; {}", set("other/site.durus", "1")));
    let address = hosts.net.address(0);
    let _other = start(&mut hosts, 0, &format!("env -C other {SERVE} --advertise {address}"));
    let lost = hosts.path(1, "site-n2.packmaster");
    let show = format!("packmaster ctl rescue show '{}'", lost.display());
    hosts.refuses(0, &show, "cannot be asked");
}

#[test]
fn a_rescue_finds_a_master_on_the_host_that_has_moved_to_another_port() {
    let Some(mut hosts) = Hosts::new() else { return };
    let first = hosts.serve();
    first.stop();
    hosts.type_in(0, "cp -a site.packmaster old");
    let _moved = start(&mut hosts, 0, &format!("{SERVE} --peer 127.0.0.1:3999"));
    let apply = "packmaster ctl rescue apply old --accept-loss unknown";
    hosts.refuses(0, apply, "no rescue is needed");
}

#[test]
fn commands_for_a_stopped_node_do_not_advise_starting_it() {
    let Some(mut hosts) = Hosts::new() else { return };
    hosts.serve().stop();
    hosts.refuses(0, "packmaster status", "To start it");
    for command in ["rescue show site.packmaster", "salvage site.packmaster --dry-run"] {
        let printed = hosts.type_in(0, &format!("packmaster ctl {command} 2>&1"));
        assert!(!printed.contains("To start it"), "{printed}");
    }
    hosts.refuses(0, "packmaster ctl rescue show 127.0.0.1:3972", "data directories of stopped");
}

#[test]
fn join_waits_for_an_inviter_that_is_starting() {
    let Some(mut hosts) = Hosts::new() else { return };
    let node = hosts.serve();
    let join = hosts.type_in(0, "packmaster invite --role viewer");
    node.stop();
    // With this note, a number and its CRC-32C, the start waits for free space.
    let (note, needed) = (hosts.path(0, "site.packmaster/room"), (1u64 << 60).to_be_bytes());
    std::fs::write(&note, [&needed[..], &0x085e_bb3e_u32.to_be_bytes()].concat()).unwrap();
    let starting = hosts.start(0, SERVE);
    starting.wait_for_text("the disk is full");
    let mut joining = hosts.start(1, &join);
    joining.wait_for_text("waiting for n1 (it is starting)");
    drop(starting);
    std::fs::remove_file(note).unwrap();
    let _node = hosts.serve();
    assert!(joining.wait_ended().success(), "{}", joining.text());
}

#[test]
fn serve_neither_forks_a_node_nor_takes_another_file_with_the_same_name() {
    let Some(mut hosts) = Hosts::new() else { return };
    hosts.type_in(
        0,
        "mkdir x y; for d in x y; do python -c \"from durus.connection import Connection; \
        Connection('$d/db.durus')\"; done",
    );
    let node = hosts.start(0, "packmaster serve --file x/db.durus --data data");
    node.wait_for_text("serving as master");
    node.stop();
    hosts.type_in(0, "touch -d 2020-01-01 y/db.durus");
    hosts.refuses(0, "packmaster serve --file y/db.durus --data data", "has the data of");
    hosts.refuses(0, "packmaster serve --file data", "To start that node");
    let refusal =
        hosts.refuses(0, "packmaster serve --file data/current.durus", "To start that node");
    hosts.start(0, refusal.split_once("that node: ").unwrap().1).wait_for_text("serving as master");
}

#[test]
fn a_directory_that_appears_under_an_empty_node_is_left_as_it_is() {
    let Some(mut hosts) = Hosts::new() else { return };
    let real = hosts.serve();
    hosts.writers(0, "w").wait_for_commits();
    real.stop();
    hosts.type_in(0, "mv site.packmaster unmounted; rm site.durus.created-*");
    let mut empty = hosts.serve();
    let sums = "sha1sum g*.durus raft* identity* promise";
    let before = hosts.type_in(0, &format!("cd unmounted; {sums}"));
    // As a mount does, in one step.
    let pid = empty.pid();
    hosts.type_in(0, &format!("kill -STOP {pid}; mv site.packmaster covered; mv unmounted site.packmaster; kill -CONT \
        {pid}"));
    assert!(
        !empty.wait_ended().success()
            && empty.text().contains("another node's directory has appeared")
    );
    assert_eq!(hosts.type_in(0, &format!("cd site.packmaster; {sums}")), before);
}

#[test]
fn replicate_fails_once_a_node_has_taken_the_place_of_its_source() {
    let Some(mut hosts) = Hosts::new() else { return };
    hosts.type_in(0, &set("shop.durus", "'stock'"));
    hosts.type_in(
        0,
        "printf '#!/bin/sh\\nfor last; do :; done; exec sh -c \"$last\"' >ssh; chmod +x ssh",
    );
    let lines = ["-d here.durus", "-d there.durus -n db1 --ssh ./ssh"]
        .map(|rest| format!("packmaster replicate -s shop.durus {rest}"));
    lines.iter().for_each(|line| _ = hosts.type_in(0, line));
    let mut node = start(&mut hosts, 0, "packmaster serve --file shop.durus");
    hosts.type_in(0, &set("2972", "'order'"));
    hosts.refuses(0, &format!("{} --follow", lines[0]), "no longer the database");
    hosts.refuses(0, &lines[1], "no longer the database");
    let printed = hosts.refuses(0, &lines[0], "no longer the database");
    let source = after(&printed, "replicate it with ");
    hosts.type_in(0, &format!("packmaster replicate {source} -d here.durus"));
    assert_eq!(hosts.type_in(0, &get("here.durus")), "order");

    hosts.refuses(0, "packmaster status >/dev/full", "No space left");

    let live = format!("packmaster replicate {source} -d here.durus");
    hosts.type_in(0, &format!("packmaster ctl pack --wait; {live}"));
    for option in ["", "--rebase"] {
        let printed = hosts.refuses(0, &format!("{} {option}", lines[0]), "no longer the database");
        assert!(!printed.contains("--rebase"), "{printed}");
    }
    assert_eq!(hosts.type_in(0, &get("here.durus")), "order");
    hosts.type_in(0, "packmaster leave");
    node.wait_ended();
    hosts.refuses(0, &live, "its node has left");
}

#[test]
fn replicate_fails_on_a_file_that_stays_in_place_until_it_is_confirmed() {
    let Some(mut hosts) = Hosts::new() else { return };
    let replicate = "packmaster replicate -s shop.durus -d here.durus";
    hosts.type_in(
        0,
        &format!(
            "{}; packmaster config single --file shop.durus >node.toml",
            set("shop.durus", "'stock'")
        ),
    );
    start(&mut hosts, 0, "packmaster node --config node.toml").stop();
    hosts.refuses(0, replicate, "no longer the database");
    hosts.type_in(0, &set("shop.durus", "'stock again'"));
    let printed = hosts.refuses(0, replicate, "no longer the database");
    hosts.type_in(0, &format!("{}; {replicate}", after(&printed, "use the file: ")));
    assert_eq!(hosts.type_in(0, &get("here.durus")), "stock again");
}
