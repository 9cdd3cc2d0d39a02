//! `serve` creates no second database where a node has been.

use std::fs;

use cluster_tests::wait;

use super::hosts::{APP, Hosts, SERVE, Terminal};
use super::right_database::{after, as_nobody, get, set, start};

const START_OVER: &str = "To start over with an empty database: ";
const MEMBER_WAS_HERE: &str = "a member of an existing cluster seems to have run here";

fn names_on(hosts: &Hosts, host: usize) -> String {
    hosts.type_in(host, "ls -A")
}

#[test]
fn a_node_that_began_without_a_file_waits_for_its_directory() {
    let Some(mut hosts) = Hosts::new() else { return };
    let line = "packmaster serve --file site.durus --data disk/n1";
    let node = start(&mut hosts, 0, line);
    hosts.type_in(0, &set("2972", "'orders'"));
    node.stop();

    let printed = hosts.refuses(0, "packmaster serve --file site.durus", "To serve it: ");
    // As in a directory of 0.4.0, which gets its marker at the next start.
    hosts.type_in(0, "rm site.durus.created-*");
    start(&mut hosts, 0, after(&printed, "To serve it: ")).stop();

    hosts.type_in(0, "mv disk unmounted; mkdir disk");
    for options in ["", "--data disk/n1", "--data elsewhere"] {
        hosts.refuses(
            0,
            &format!("packmaster serve --file site.durus {options}"),
            "mount its disk",
        );
    }
    hosts.refuses(0, "packmaster join --data disk/n1", "mount its disk");
    assert_eq!(hosts.type_in(0, "ls -A disk"), "");
    hosts.type_in(0, "rmdir disk; mv unmounted disk");
    let node = start(&mut hosts, 0, line);
    assert_eq!(hosts.type_in(0, &get("2972")), "orders");
    node.stop();

    // Only the configuration and the certificates are left.
    hosts.type_in(0, "find disk/n1 -maxdepth 1 ! -type d ! -name packmaster.toml -delete");
    hosts.refuses(0, "packmaster join --data disk/n1", "has no database");
    hosts.refuses(0, "packmaster node --config disk/n1/packmaster.toml", START_OVER);

    hosts.type_in(0, "rm -r disk");
    let printed = hosts.refuses(0, line, START_OVER);
    hosts.type_in(0, after(&printed, START_OVER));
    let _node = start(&mut hosts, 0, line);
    assert_eq!(hosts.type_in(0, &get("2972")), "None");
}

#[test]
fn a_file_inside_the_data_directory_has_its_marker_outside() {
    let Some(mut hosts) = Hosts::new() else { return };
    let line = "packmaster serve --file volume/site.durus --data volume";
    hosts.type_in(0, &format!("mkdir -m 700 volume; {}", set("volume/site.durus", "'orders'")));
    start(&mut hosts, 0, line).stop();
    hosts.type_in(0, "mv volume unmounted; mkdir -m 700 volume");
    hosts.refuses(0, line, "mount its disk");

    // A backup may take the place of the lost database.
    hosts.type_in(0, &set("volume/site.durus", "'backup'"));
    hosts.type_in(0, after(&hosts.refuses(0, line, "mount its disk"), "of that database: "));
    let _node = start(&mut hosts, 0, line);
    assert_eq!(hosts.type_in(0, &get("2972")), "backup");
}

#[test]
fn a_file_in_a_read_only_place_has_its_marker_beside_the_data_directory() {
    let Some(mut hosts) = Hosts::new() else { return };
    let Some(nobody) = as_nobody(&hosts) else { return };
    hosts.type_in(0, &format!("{}; chmod 644 site.durus", set("site.durus", "'stale'")));
    let line = format!("{nobody} serve --file site.durus --data open/n1");
    start(&mut hosts, 0, &line).stop();
    hosts.type_in(0, "rm -r open/n1; mv site.durus unmounted");
    hosts.refuses(0, &line, START_OVER);
    hosts.type_in(0, "mv unmounted site.durus");
    let printed = hosts.refuses(0, &line, "lacks all commits");
    hosts.type_in(0, after(&printed, "of that database: "));
    start(&mut hosts, 0, &line);
}

/// Repeats `serve` until a member reaches it in time, which a busy machine can prevent.
fn wait_until_held_back(hosts: &mut Hosts, line: &str) {
    wait::until_ok("a refusal", || {
        let serve = hosts.start(0, line);
        let has_refused = wait::until_ok("the end of listening", || {
            let text = serve.text();
            let has_refused = text.contains(MEMBER_WAS_HERE);
            if has_refused || text.contains("Ready: ") { Ok(has_refused) } else { Err(text) }
        });
        drop(serve);
        if has_refused {
            return Ok(());
        }
        hosts.type_in(
            0,
            "rm -rf site.* *.imported-*; [ ! -L old.durus ] || mv old.durus.* old.durus",
        );
        Err("a database was created".to_owned())
    });
}

#[test]
fn without_a_marker_members_hold_back_only_a_node_without_commits() {
    let Some(mut hosts) = Hosts::new() else { return };
    let (first, second) = (hosts.serve(), hosts.join(0, 1));
    first.stop();
    hosts.type_in(0, "rm -r site.*");
    wait_until_held_back(&mut hosts, SERVE);
    assert_eq!(names_on(&hosts, 0), "");
    hosts.type_in(0, &set("old.durus", "'stale'"));
    wait_until_held_back(&mut hosts, "packmaster serve --file old.durus --data site.packmaster");
    assert_eq!(names_on(&hosts, 0), "old.durus");

    // With no member in reach, nobody can know.
    second.stop();
    let line = format!("{SERVE} --advertise {}", hosts.net.address(0));
    let other = start(&mut hosts, 0, &line);
    hosts.type_in(0, &set("2972", "'other'"));
    let _second = hosts.start(1, "packmaster join");
    hosts.wait_until(1, "the other database", |status| {
        status.node("n1").is_some_and(|node| node.state.starts_with("another database"))
    });
    hosts.advice(1, "A lost disk");
    hosts.wait_until(1, "the problem", |status| {
        let mut down = status.problems.iter().filter(|problem| problem.code == "node_down");
        down.any(|problem| problem.text.contains("another database"))
    });
    hosts.advice(0, "A lost disk");
    hosts.refuses(0, "packmaster status --check", "a second database");
    other.stop();
    hosts.wait_until(1, "its end", |status| status.nodes[0].state.starts_with("down"));
    let _other = start(&mut hosts, 0, &line);
    assert_eq!(hosts.type_in(0, &get("2972")), "other");
}

#[test]
fn other_callers_do_not_hold_back_a_new_database() {
    let Some(mut hosts) = Hosts::new() else { return };
    let callers = "import socket, ssl, subprocess
context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
context.check_hostname, context.minimum_version = False, ssl.TLSVersion.TLSv1_3
def connect(): return socket.create_connection(('127.0.0.1', 3972), 1)
print('calling', flush=True)
while True:
    subprocess.run('packmaster ctl --node 127.0.0.1:3972 --timeout 200ms status'.split(), capture_output=True)
    for call in connect, lambda: connect().send(b'GET / HTTP/1.0'), lambda: context.wrap_socket(connect()):
        try: call()
        except OSError: pass";
    fs::write(hosts.path(0, "callers.py"), callers).unwrap();
    let callers = hosts.start(0, "python callers.py");
    callers.wait_for_text("calling");
    start(&mut hosts, 0, SERVE);
}

/// Brings n1 back on an empty disk, with the commands of "A lost disk".
fn replace_first_node(hosts: &mut Hosts) -> Terminal {
    let join = wait::until_ok("an invitation", || hosts.attempt(1, "packmaster invite --name n1"));
    let node = hosts.start(0, &join);
    let replace = hosts.advice(1, "member replace n1");
    let next = hosts.wait_until(1, "a status", |_| true).next;
    hosts.wait_until(1, "the problem of the new disk", |status| {
        status.problems.iter().any(|problem| problem.text.starts_with("n1 runs on a new disk"))
    });
    assert!(!next.iter().any(|line| line.starts_with("packmaster invite")), "{next:?}");
    hosts.type_in(1, &replace);
    hosts.wait_healthy(0, 3);
    node
}

#[test]
#[ignore = "the long run"]
fn long_run_the_first_node_returns_on_a_new_disk_although_it_had_the_only_ca_key() {
    let Some(mut hosts) = Hosts::new() else { return };
    let ([first, _second, _third], _proxy) =
        (hosts.three_nodes_with_shipped_timing(), hosts.proxy(0));
    let writers = hosts.writers(APP, "w");
    drop(first);
    hosts.type_in(0, "rm -r site.packmaster");
    hosts.refuses(0, SERVE, "A lost disk");
    hosts.wait_until(1, "the loss", |status| !status.nodes[0].answering && status.master.is_some());
    hosts.type_in(1, "packmaster ctl authority --replace --force");
    let _first = replace_first_node(&mut hosts);
    writers.wait_for_commits();
    hosts.check(writers, 0, "--port=2972");
}

#[test]
fn a_serve_that_fails_leaves_nothing_behind() {
    let Some(mut hosts) = Hosts::new() else { return };
    hosts.type_in(0, &set("site.durus", "'orders'"));
    let mistakes = [
        ("--http 198.51.100.1:4972", "no network interface"),
        ("--logfile .", "is a directory"),
        ("--address missing/socket", "its directory does not exist"),
        ("--address socket --owner no-such-user", "no-such-user"),
    ];
    let line = "packmaster serve --file site.durus --data disk/n1";
    for (option, cause) in mistakes {
        hosts.refuses(0, &format!("{line} {option}"), cause);
        assert_eq!(names_on(&hosts, 0), "site.durus");
    }
    start(&mut hosts, 0, &format!("{line} --advertise 127.0.0.1")).stop();
    let saved = || hosts.type_in(0, "cat disk/n1/packmaster.toml");
    let before = saved();
    for (option, cause) in mistakes {
        hosts.refuses(0, &format!("{line} {option}"), cause);
        assert_eq!(saved(), before);
    }
}

#[test]
fn a_new_disk_says_what_to_run_and_where_and_raises_no_false_alarm() {
    let Some(mut hosts) = Hosts::new() else { return };
    let [_first, _second, third] = hosts.three_nodes_with_shipped_timing();
    drop(third);
    hosts.type_in(2, "rm -r site-n3.packmaster");
    let join = hosts.type_in(0, "packmaster invite --name n3");
    let third = hosts.start(2, &join);
    let command = "packmaster ctl member replace n3 --wait";
    third.wait_for_text(&format!("next: {command}"));
    let status =
        hosts.wait_until(2, "the real verdict", |status| status.verdict.as_str() == "degraded");
    assert!(status.master.is_some() && status.broken_links.is_empty(), "{status:?}");
    assert!(status.next[0].contains("member replace n3  # on the host of n"), "{:?}", status.next);
    hosts.type_in(0, command);
    third.wait_for_text("Ready: ");
}

#[test]
fn a_serve_that_is_killed_while_it_listens_for_members_leaves_no_database() {
    let Some(mut hosts) = Hosts::new() else { return };
    hosts.type_in(0, &set("site.durus", "'old'"));
    let script = "packmaster serve --file site.durus & until [ -e site.packmaster/import.partial ] || \
        [ -e site.packmaster/packmaster.toml ]; do sleep 0.01; done; kill -9 $!; wait $! || true; ls site.packmaster";
    let left = hosts.type_in(0, script);
    // The configuration follows the listening. Only a machine that stalls for seconds lets it come that far.
    if left.contains("packmaster.toml") {
        return;
    }
    assert!(!left.lines().any(|name| name.ends_with(".durus")), "{left}");
    hosts.type_in(0, &set("site.durus", "'new'"));
    let _node = start(&mut hosts, 0, SERVE);
    assert_eq!(hosts.type_in(0, &get("2972")), "new");
}
