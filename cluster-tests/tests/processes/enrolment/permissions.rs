//! Files that a node may not read are not taken for lost.

use cluster_tests::wait;

use super::hosts::Hosts;
use super::right_database::{as_nobody, set, start};

#[test]
fn a_key_with_a_wrong_mode_is_not_taken_for_lost() {
    let Some(mut hosts) = Hosts::new() else { return };
    let _nodes = (hosts.serve(), hosts.join(0, 1));
    hosts.type_in(0, "chmod 644 site.packmaster/authority/ca.key");
    for host in [0, 1] {
        assert!(hosts.advice(host, "cannot use its copy of the CA key").contains("chmod 600"));
        let status = hosts.wait_healthy(host, 2);
        assert!(!status.next.concat().contains("--replace"), "{:?}", status.next);
        for command in ["invite", "ctl authority --replace"] {
            let refusal =
                hosts.refuses(host, &format!("packmaster {command}"), "cannot use its copy");
            assert!(!refusal.contains("--replace"), "{refusal}");
        }
    }
    hosts.refuses(
        1,
        "packmaster ctl member remove n1 --force --reason test",
        "the mode of its files",
    );
    hosts.type_in(0, "chmod 600 site.packmaster/authority/ca.key; packmaster invite");
}

#[test]
fn a_directory_of_another_user_is_not_taken_for_missing() {
    let Some(mut hosts) = Hosts::new() else { return };
    let Some(nobody) = as_nobody(&hosts) else { return };
    hosts.type_in(
        0,
        "python -c \"from durus.connection import Connection; Connection('site.durus').commit()\"",
    );
    hosts.type_in(0, "chmod 644 site.durus; mkdir -m 700 closed; cp site.durus closed");
    hosts.serve().stop();
    start(&mut hosts, 0, "packmaster serve --file new.durus --data closed/new").stop();
    hosts.type_in(0, "chmod 644 new.durus.created-*");
    hosts.type_in(0, "cp -a site.packmaster copy; chown -R 65534 copy; chmod 0 copy/current.durus");
    for command in [
        "ctl rescue show copy",
        "ctl salvage copy",
        "shelf repair copy/current.durus",
        "serve --file site.durus",
        "serve --file closed/site.durus --data open/data",
        "serve --file new.durus",
        "join --data site.packmaster",
        "ctl rescue show site.packmaster",
        "ctl salvage site.packmaster",
    ] {
        let refusal = hosts.refuses(0, &format!("{nobody} {command}"), "ermission denied");
        for advice in ["rm ", "remove", "missing", "lost", "empty"] {
            assert!(!refusal.contains(advice), "{command}: {refusal}");
        }
    }
}

#[test]
fn root_leaves_no_file_that_locks_the_owner_out() {
    let Some(mut hosts) = Hosts::new() else { return };
    let Some(nobody) = as_nobody(&hosts) else { return };
    let serve = "serve --file open/shop.durus";
    let node = start(&mut hosts, 0, &format!("{nobody} {serve}"));
    hosts.type_in(0, &set("2972", "1"));
    node.stop();
    let data = "open/shop.packmaster";
    for command in
        [serve, &format!("join --data {data}"), &format!("node --config {data}/packmaster.toml")]
    {
        hosts.refuses(0, &format!("packmaster {command}"), "runuser -u nobody");
    }
    hosts.type_in(
        0,
        &format!("for name in a b c; do cp -a {data} open/$name; done; rm open/?/lock"),
    );
    for command in [
        "ctl copy new-database --data open/a",
        "ctl rescue apply open/c --accept-loss 0",
        "ctl copy replace-original --data open/b",
        "leave --data open/b open/stock.durus",
    ] {
        assert_eq!(
            hosts.type_in(0, &format!("packmaster {command} >&2; find open/* -user root")),
            "",
            "{command}"
        );
    }
    start(&mut hosts, 0, &format!("{nobody} join --data open/a"));
}

#[test]
fn a_user_stops_a_frozen_node_that_proc_hides() {
    let Some(mut hosts) = Hosts::new() else { return };
    let Some(nobody) = as_nobody(&hosts) else { return };
    // This is too long for the address of a socket.
    let data = format!("open/{}", "long".repeat(30));
    let mut node =
        start(&mut hosts, 0, &format!("{nobody} serve --file open/shop.durus --data {data}"));
    let lines = format!(
        "mount -t proc -o hidepid=2 proc /proc; {nobody} status; kill -STOP {}; {nobody} serve --stop --data {data}",
        node.pid()
    );
    hosts.type_in(0, &format!("unshare --mount sh -ec '{lines}'"));
    assert!(!node.is_running());
}

/// The unit of the nightly backup has such a sandbox.
#[test]
fn a_command_finds_its_node_although_a_sandbox_covers_the_directory() {
    let Some(mut hosts) = Hosts::new() else { return };
    let Some(nobody) = as_nobody(&hosts) else { return };
    let _node = start(&mut hosts, 0, &format!("{nobody} serve --file open/shop.durus"));
    let data = "open/shop.packmaster";
    let lines = format!("mount -t tmpfs -o mode=0 none {data}; {nobody} status --data {data}");
    hosts.type_in(0, &format!("unshare --mount sh -ec '{lines}'"));
}

#[test]
fn a_user_who_cannot_see_the_original_may_call_it_a_copy_but_not_a_safe_move() {
    let Some(mut hosts) = Hosts::new() else { return };
    let Some(nobody) = as_nobody(&hosts) else { return };
    hosts.type_in(0, "mkdir -m 700 closed");
    let _original = start(&mut hosts, 0, "packmaster serve --file closed/shop.durus");
    let serve = format!("{nobody} serve --file open/staging/shop.durus --port 2980");
    let in_staging = |command| format!("{nobody} {command} --data open/staging/shop.packmaster");
    hosts.copy_while_running(0, "closed", "open/staging");
    hosts.type_in(0, "chown -R 65534 open/staging");
    hosts.refuses(0, &serve, "was moved or copied");
    hosts.refuses(0, &in_staging("ctl copy replace-original"), "permission denied");
    hosts.type_in(0, &in_staging("ctl copy new-database"));
    let _staging = start(&mut hosts, 0, &serve);
    wait::until_ok("a good check", || hosts.attempt(0, &in_staging("status --check")));
}
