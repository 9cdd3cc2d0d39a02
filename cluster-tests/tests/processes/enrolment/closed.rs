//! Who gets in by default, in a terminal and by hand: another user of the host, another host, and a removed member.

use std::fs;

use cluster_tests::wait;
use packmaster_core::admin::model::Status;
use packmaster_core::admin::problems::Problem;

use super::hosts::{APP, Hosts};
use super::right_database::{after, as_nobody, get, set, start};

const REMOVE: &str = "packmaster ctl member remove n1 --force --reason test --wait";
const PRIVATE: &str = "packmaster serve --file site.durus --address site.sock --umask 077";
const NOBODY: &str = "setpriv --reuid=65534 --regid=65534 --clear-groups";

fn find_problem(status: &Status, code: &str) -> Option<Problem> {
    status.problems.iter().find(|problem| problem.code == code).cloned()
}

pub(super) fn wait_for_problem(hosts: &Hosts, host: usize, code: &str) -> Problem {
    let status = hosts.wait_until(host, code, |status| find_problem(status, code).is_some());
    hosts.refuses(host, "packmaster status --check", "");
    find_problem(&status, code).unwrap()
}

pub(super) fn wait_for_check(hosts: &Hosts, host: usize) {
    wait::until_ok("a good check", || hosts.attempt(host, "packmaster status --check"));
}

/// Follows the advice for the two voters that a removal leaves.
pub(super) fn keep_one_voter(hosts: &Hosts) {
    let advice = hosts.advice(1, "--role learner");
    let command = advice.split('`').find(|part| part.ends_with("--role learner")).unwrap();
    hosts.type_in(1, &format!("{command} --wait"));
}

fn ca_keys(hosts: &Hosts, host: usize) -> String {
    hosts.type_in(host, "find . -name ca.key")
}

fn is_port_open(hosts: &Hosts, from: usize, address: &str, port: u16) -> bool {
    hosts.attempt(from, &format!(": </dev/tcp/{address}/{port}")).is_ok()
}

/// Increments a counter with a stock client, and prints it.
fn count_at(socket: &str) -> String {
    format!(
        "python -c \"from durus.connection import Connection; from durus.client_storage import ClientStorage
c = Connection(ClientStorage(address='{socket}')); c.root['n'] = c.root.get('n', 0) + 1; c.commit()
print(c.root['n'])\""
    )
}

#[test]
fn a_cluster_in_terminals_admits_no_other_host_and_no_removed_member() {
    let Some(mut hosts) = Hosts::new() else { return };
    let [mut first, _second, _third] = hosts.three_nodes();
    let address = hosts.net.address(0).to_string();
    assert!(
        !is_port_open(&hosts, APP, &address, 2972) && is_port_open(&hosts, 0, "127.0.0.1", 2972)
    );
    hosts.refuses(APP, &format!("packmaster status --node {address}"), "only connections with TLS");
    hosts.type_in(0, "cp -a site.packmaster/authority site.packmaster/authority.replaced-1");

    let printed = hosts.type_in(1, REMOVE);
    assert!(printed.contains("n1 has deleted its copy of the CA key"), "{printed}");
    assert_eq!(ca_keys(&hosts, 0), "");
    let status = hosts.wait_until(1, "a status", |_| true);
    assert!(find_problem(&status, "ca_key_left").is_none(), "{}", status.summary);
    hosts.type_in(1, "packmaster invite --proxy");
    assert!(first.wait_ended().success());
    keep_one_voter(&hosts);
    wait_for_check(&hosts, 2);
    let backup =
        format!("packmaster ctl --node {} --tls site.packmaster/tls status", hosts.net.address(1));
    wait::until_ok("the revocation", || match hosts.attempt(0, &backup) {
        Err(refusal) if refusal.contains("revoked") => Ok(()),
        Ok(printed) | Err(printed) => Err(printed),
    });
}

#[test]
fn a_key_on_a_host_that_was_down_is_a_problem_until_its_node_deletes_it() {
    let Some(mut hosts) = Hosts::new() else { return };
    let [first, second, _third] = hosts.three_nodes_with_shipped_timing();
    hosts.type_in(0, "packmaster ctl authority --copy-to n2");
    hosts.refuses(1, "packmaster ctl authority --destroyed n1", "n1 is a member");
    first.stop();
    // A node that has started since has never heard from n1.
    second.stop();
    let _second = hosts.start(1, "packmaster join");
    hosts.wait_until(1, "a master", |status| {
        status.nodes.iter().filter(|it| it.in_step).count() == 2
    });
    hosts.type_in(1, REMOVE);
    for host in [1, 2] {
        assert_eq!(wait_for_problem(&hosts, host, "ca_key_left").subject.unwrap(), "n1");
        assert!(hosts.type_in(host, "packmaster ctl authority").contains("former disk of n1"));
    }

    // Its node cannot delete a key to which it has only a link.
    hosts
        .type_in(0, "mv site.packmaster/authority vault; ln -s ../vault site.packmaster/authority");
    let mut returned = hosts.start(0, "packmaster serve --file site.durus");
    returned.wait_ended();
    assert!(returned.text().contains("authority is a link"), "{}", returned.text());
    wait_for_problem(&hosts, 1, "ca_key_left");

    hosts.type_in(0, "rm site.packmaster/authority; mv vault site.packmaster/authority");
    hosts.refuses(0, "packmaster serve --file site.durus", "was removed from its cluster");
    assert_eq!(ca_keys(&hosts, 0), "");
    keep_one_voter(&hosts);
    [1, 2].into_iter().for_each(|host| wait_for_check(&hosts, host));
}

#[test]
fn a_removed_node_keeps_the_only_key_until_the_ca_is_replaced() {
    let Some(mut hosts) = Hosts::new() else { return };
    let [first, _second, _third] = hosts.three_nodes_with_shipped_timing();
    hosts.type_in(0, "packmaster cert --dir site.packmaster/authority admin next --role admin");
    let enter = format!(
        "packmaster ctl --node {} --tls site.packmaster/authority/admin-next status",
        hosts.net.address(1)
    );
    first.stop();
    hosts.wait_until(1, "a master", |status| {
        status.nodes.iter().filter(|it| it.in_step).count() == 2
    });
    assert!(hosts.type_in(1, REMOVE).contains("A disk of n1 may still have the CA key"));
    let mut returned = hosts.start(0, "packmaster serve --file site.durus");
    returned.wait_ended();
    assert!(returned.text().contains("no remaining voter has confirmed"), "{}", returned.text());
    hosts.type_in(0, &enter);

    hosts.type_in(1, &wait_for_problem(&hosts, 1, "ca_key_left").advice);
    keep_one_voter(&hosts);
    [1, 2].into_iter().for_each(|host| wait_for_check(&hosts, host));
    assert!(hosts.attempt(0, &enter).is_err());
}

#[test]
fn a_replaced_disk_with_the_key_is_a_problem_until_it_is_declared_destroyed() {
    let Some(mut hosts) = Hosts::new() else { return };
    let [_first, second, _third] = hosts.three_nodes_with_shipped_timing();
    hosts.type_in(0, "packmaster ctl authority --copy-to n2");
    drop(second);
    hosts.type_in(1, "rm -r site-n2.packmaster");
    let join = hosts.type_in(0, "packmaster invite --name n2");
    let _second = hosts.start(1, &join);
    let printed = hosts.type_in(0, "packmaster ctl member replace n2 --wait --timeout 60s");
    assert!(printed.contains("The old disk has a copy of the CA key"), "{printed}");
    let advice = wait_for_problem(&hosts, 2, "ca_key_left").advice;
    hosts.refuses(2, "packmaster ctl authority --destroyed n9", "no former disk");
    let declare = after(&advice, "instead: ").replace('`', "");
    for _ in 0..2 {
        assert!(!hosts.type_in(2, &declare).contains("former disk"));
    }
    (0..3).for_each(|host| wait_for_check(&hosts, host));
}

#[test]
fn hosts_that_join_a_private_database_get_private_sockets() {
    let Some(mut hosts) = Hosts::new() else { return };
    let _first = start(&mut hosts, 0, PRIVATE);
    let second = hosts.join(0, 1);
    hosts.type_in(0, "packmaster ctl authority --copy-to n2");
    let long =
        format!("{} --data {}", hosts.type_in(1, "packmaster invite --proxy"), "x".repeat(99));
    hosts.refuses(APP, &long, "is too long");
    let proxy = hosts.start(APP, long.split_once(" --data").unwrap().0);
    proxy.wait_for_text("following a node");
    for (nth, (host, terminal)) in [(1, &second), (APP, &proxy)].into_iter().enumerate() {
        let socket =
            after(&terminal.text(), "can connect, at ").split(". To").next().unwrap().to_owned();
        assert_eq!(hosts.type_in(host, &count_at(&socket)), (nth + 1).to_string());
        assert_eq!(hosts.type_in(host, &format!("stat -c %a '{socket}'")), "700");
        assert_eq!(hosts.type_in(host, "ss -Hlnt 'sport != :3972 and sport != :4972'"), "");
    }

    // The socket moves with its directory.
    second.stop();
    hosts.type_in(1, "mv site-n2.packmaster n2; packmaster ctl copy replace-original --data n2");
    let _second = hosts.start(1, "packmaster join --data n2");
    wait::until_ok("the moved socket", || hosts.attempt(1, &count_at("n2/durus.sock")));

    let asked = format!("{} --port 2972", hosts.type_in(0, "packmaster invite"));
    let third = hosts.start(2, &asked);
    third.wait_for_text("has joined");
    hosts.type_in(2, &set("2972", "1"));
    hosts.wait_healthy(0, 3);
    wait_for_check(&hosts, 0);

    // A node that has asked for its port invites to a private database all the same.
    hosts.type_in(0, "packmaster ctl authority --copy-to n3");
    let join = format!("{} --data other", hosts.type_in(2, "packmaster invite --proxy"));
    hosts.start(APP, &join).wait_for_text("The database is private");
}

#[test]
fn serve_opens_a_private_database_only_if_it_is_given_a_port() {
    let Some(mut hosts) = Hosts::new() else { return };
    start(&mut hosts, 0, PRIVATE).stop();
    let as_before = start(&mut hosts, 0, "packmaster serve --file site.durus");
    assert_eq!(hosts.type_in(0, &count_at("site.sock")), "1");
    assert!(!is_port_open(&hosts, 0, "127.0.0.1", 2972));
    as_before.stop();
    let _open = start(&mut hosts, 0, "packmaster serve --file site.durus --port 2972");
    hosts.type_in(0, &set("2972", "1"));
}

#[test]
fn a_rescue_lists_the_keys_of_the_lost_disks_only() {
    let Some(mut hosts) = Hosts::new() else { return };
    let [first, second, third] = hosts.three_nodes_with_shipped_timing();
    hosts.type_in(0, &format!("{}; packmaster ctl authority --copy-to n2", set("2972", "1")));
    drop((second, third));
    first.stop();
    hosts.type_in(0, "packmaster ctl rescue apply site.packmaster --accept-loss unknown");
    let _first = hosts.start(0, "packmaster join");
    hosts.wait_until(0, "only the disk of n2", |status| {
        status.authority.as_ref().is_some_and(|authority| authority.former_holders == ["n2"])
    });
}

#[test]
fn default_ports_beside_a_private_node_are_a_problem_until_they_are_closed_or_named() {
    let Some(mut hosts) = Hosts::new() else { return };
    let [first, second, third] = hosts.three_nodes_with_shipped_timing();
    let proxy = hosts.proxy(0);
    first.stop();
    let _first = hosts.start(0, "packmaster join --listen \"$PWD/site.sock\"");
    let is_open = |problem: &&Problem| problem.code == "private_database_open";
    let status = hosts.wait_until(0, "three open hosts", |status| {
        status.problems.iter().filter(is_open).count() == 3
    });
    hosts.refuses(0, "packmaster status --check", "every user of its host");
    hosts.type_in(APP, &set("2972", "1"));
    let join_for = |name: &str| {
        let mut open = status.problems.iter().filter(is_open);
        let problem = open.find(|it| it.subject.as_ref().unwrap().starts_with(name)).unwrap();
        format!("packmaster join {}", after(&problem.advice, "packmaster join "))
    };

    second.stop();
    let _second = hosts.start(1, &join_for("n2"));
    proxy.stop();
    let _proxy = hosts.start(APP, &join_for("proxy1"));
    third.stop();
    let _third = hosts.start(2, "packmaster join --port 2972");
    wait::until_ok("the proxy", || hosts.attempt(APP, &count_at("site-proxy1.proxy/durus.sock")));
    hosts.wait_healthy(0, 3);
    wait_for_check(&hosts, 0);
    assert!(
        !is_port_open(&hosts, 1, "127.0.0.1", 2972)
            && !is_port_open(&hosts, APP, "127.0.0.1", 2972)
    );
    assert_eq!(hosts.type_in(2, &get("2972")), "1");
    for host in [1, APP] {
        assert_eq!(hosts.type_in(host, "stat -c %a */durus.sock"), "700");
    }

    // The database stays private without its first node.
    let inherited = "grep '\"has_joined_private\": true' */tls/enrolment.json";
    wait::until_ok("n2 to note that", || hosts.attempt(1, inherited));
    hosts.type_in(1, REMOVE);
    hosts.wait_until(2, "a private database", |status| status.nodes.len() == 2 && status.private);
}

#[test]
fn the_copy_of_a_private_database_is_private() {
    let Some(mut hosts) = Hosts::new() else { return };
    start(&mut hosts, 0, PRIVATE).stop();
    let printed = hosts
        .type_in(0, "cp -a site.packmaster copy; packmaster ctl copy new-database --data copy");
    assert!(printed.contains("copy/durus.sock"), "{printed}");
    let _copy = start(&mut hosts, 0, "packmaster join --data copy");
    assert_eq!(hosts.type_in(0, &count_at("copy/durus.sock")), "1");
    assert!(!is_port_open(&hosts, 0, "127.0.0.1", 2980));
}

#[test]
fn a_node_that_is_configured_by_hand_admits_no_other_user_and_no_other_host() {
    let Some(mut hosts) = Hosts::new() else { return };
    let Some(nobody) = as_nobody(&hosts) else { return };
    hosts.type_in(0, "packmaster config single --file site.durus >site.toml");
    let node_line = "packmaster node --config site.toml";
    let node = hosts.start(0, node_line);
    wait_for_check(&hosts, 0);
    let backup = format!("{nobody} ctl --node 127.0.0.1:3972 backup open/$RANDOM.durus");
    hosts.refuses(0, &backup, "has no role on this host");
    let address = hosts.net.address(0).to_string();
    assert!([2972, 3972, 4972].iter().all(|port| !is_port_open(&hosts, APP, &address, *port)));
    hosts.type_in(0, &format!("{NOBODY} bash -c ': </dev/tcp/127.0.0.1/2972'"));

    // Earlier releases have created no marker.
    node.stop();
    fs::remove_file(hosts.path(0, "site.packmaster/checks-users")).unwrap();
    let node = hosts.start(0, &format!("{node_line} --set tls.mode=unprotected"));
    wait_for_check(&hosts, 0);
    hosts.type_in(0, &backup);
    node.stop();
    let node = hosts.start(0, node_line);
    let advice = wait_for_problem(&hosts, 0, "peer_port_unchecked").advice;
    hosts.type_in(0, &backup);
    hosts.type_in(0, advice.split_once(" && ").unwrap().0);
    node.stop();
    let _node = hosts.start(0, node_line);
    wait_for_check(&hosts, 0);
    hosts.refuses(0, &backup, "has no role on this host");
}

#[test]
fn a_socket_of_systemd_that_other_hosts_reach_is_a_problem_until_their_networks_are_listed() {
    let Some(mut hosts) = Hosts::new() else { return };
    hosts.serve().stop();
    let activated = |host: &str, options: &str| {
        format!(
            "python -c \"import os, socket, sys; s = socket.create_server(('{host}', 2972)); os.dup2(s.fileno(), 3)
os.set_inheritable(3, True); os.environ.update(LISTEN_PID=str(os.getpid()), LISTEN_FDS='1')
os.execvp('packmaster', sys.argv)\" node --config site.packmaster/packmaster.toml {options}"
        )
    };
    let node = start(&mut hosts, 0, &activated("0.0.0.0", ""));
    assert!(wait_for_problem(&hosts, 0, "client_port_open").text.contains("0.0.0.0:2972"));
    node.stop();
    for (host, options) in [("127.0.0.1", ""), ("0.0.0.0", "--set listen.allow.durus=10.0.0.0/8")] {
        let node = start(&mut hosts, 0, &activated(host, options));
        wait_for_check(&hosts, 0);
        node.stop();
    }
}
