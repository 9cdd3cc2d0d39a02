//! Certificates renew themselves and are revoked, and the authority outlives its host.

use std::collections::BTreeSet;
use std::fs;

use cluster_tests::disks::SlowDisk;
use cluster_tests::wait;
use packmaster_core::admin::model::Status;

use super::hosts::{APP, Hosts, advises_nothing};

const CERT: &str = "packmaster cert --dir site.packmaster/authority";

fn certificate(status: &Status, node: &str) -> Option<(String, i64)> {
    let certificate = status.node(node)?.certificate.clone()?;
    Some((certificate.serial?, certificate.days_left))
}

#[test]
#[ignore = "the long run"]
fn long_run_certificates_renew_themselves_unless_revoked() {
    let Some(mut hosts) = Hosts::new() else { return };
    let [_first, second, mut third] = hosts.three_nodes_with_shipped_timing();
    let (proxy, before) = (hosts.proxy(0), certificate(&hosts.wait_healthy(0, 3), "n2").unwrap());
    second.stop();
    let tls = hosts.path(1, "site-n2.packmaster/tls");
    hosts.type_in(
        0,
        &format!(
            "{CERT} node n2 --days 20; cp site.packmaster/authority/node-n2/{{cert,key}}.pem '{}'",
            tls.display()
        ),
    );
    let second = hosts.start(1, "packmaster join");
    hosts.wait_until(0, "the renewal", |status| {
        certificate(status, "n2").is_some_and(|now| now.0 != before.0 && now.1 > 300)
    });

    hosts.type_in(0, &format!("{CERT} revoke n2; {CERT} revoke proxy1"));
    proxy.wait_for_text("was revoked");
    second.wait_for_text("was revoked");
    let invite = hosts.advice(1, "packmaster invite --name n2");
    drop(second);
    let line = hosts.type_in(0, &invite);
    let _second = hosts.start(1, &line);
    hosts.wait_healthy(1, 3);

    hosts.type_in(1, "packmaster ctl member remove n3 --force --reason test --wait");
    assert!(third.wait_ended().success());
    // It comes back with an empty directory, but with its certificate.
    hosts.type_in(2, "find site-n3.packmaster -mindepth 1 -maxdepth 1 ! -name tls ! -name packmaster.toml -exec rm -r \
        {} +");
    hosts.start(2, "packmaster join").wait_for_text("have revoked its certificate");
    assert_eq!(hosts.wait_healthy(0, 2).next.concat().matches("n3").count(), 0);
}

#[test]
#[ignore = "the long run"]
fn long_run_a_copy_of_the_authority_outlives_the_first_host() {
    let Some(mut hosts) = Hosts::new() else { return };
    let [first, _second, _third] = hosts.three_nodes_with_shipped_timing();
    let copy = hosts.advice(0, "alone has the key");
    hosts.type_in(2, &copy);
    hosts.wait_until(0, "the copy", advises_nothing);
    let serial = certificate(&hosts.wait_healthy(0, 3), "n1").unwrap().0;

    drop(first);
    hosts.wait_until(2, "another master", |status| {
        status.master.as_ref().is_some_and(|master| master != "n1")
    });
    let _fourth = hosts.join(2, APP);
    let removed = hosts.type_in(2, "packmaster ctl member remove n1 --wait");
    assert!(removed.contains("may still have the CA key"), "{removed}");
    hosts.wait_healthy(APP, 3);
    let listed = format!(
        "openssl crl -in site-n4.packmaster/tls/crl.pem -noout -text | grep -i {}",
        serial.trim_start_matches('0')
    );
    wait::until_ok("the revocation", || hosts.attempt(APP, &listed));
}

#[test]
#[ignore = "the long run"]
fn long_run_a_lost_authority_is_replaced_while_clients_commit() {
    let Some(mut hosts) = Hosts::new() else { return };
    let ([first, second, _third], _proxy) =
        (hosts.three_nodes_with_shipped_timing(), hosts.proxy(0));
    let writers = hosts.writers(APP, "w");
    let old = hosts.type_in(0, "packmaster invite --role admin");
    let exports = hosts.type_in(0, &old);
    drop(first);
    hosts.wait_until(1, "the loss", |status| !status.nodes[0].answering && status.master.is_some());
    hosts.refuses(1, "packmaster ctl authority --replace", "member remove n1");
    hosts.wait_until(1, "the warning", |status| {
        status.summary.contains("No running member has the CA key")
    });
    let refusal = hosts.refuses(1, "packmaster invite", "Only if the key is lost: ");
    hosts.type_in(1, refusal.split_once("is lost: ").unwrap().1);

    let refusal = hosts.attempt(0, &format!("{exports}; packmaster status")).unwrap_err();
    assert!(refusal.contains("trusted CA"), "{refusal}");
    for file in [
        hosts.path(2, "site-n3.packmaster/tls/ca.pem"),
        hosts.path(APP, "site-proxy1.proxy/tls/ca.pem"),
    ] {
        let trusted = || fs::read_to_string(&file).unwrap();
        wait::until_ok("one authority", || {
            if trusted().matches("BEGIN").count() == 1 { Ok(()) } else { Err(trusted()) }
        });
    }
    // The directory of n1 is still there, and cannot learn that n1 was removed.
    let join = hosts.type_in(2, "packmaster invite");
    hosts.refuses(0, &join, "the cluster has another CA now");
    let fourth = hosts.start(0, &format!("{join} --data fourth --port 2972"));
    fourth.wait_for_text("has joined");
    hosts.wait_healthy(0, 3);
    drop(second);
    writers.wait_for_commits();
    hosts.check_undisturbed(writers, 0);
}

#[test]
fn two_holders_share_names_and_revoke_what_the_other_has_issued() {
    let Some(mut hosts) = Hosts::new() else { return };
    let [first, _second, third] = hosts.three_nodes();
    hosts.refuses(2, "packmaster ctl authority --copy-to n9", "no member has the name");
    hosts.refuses(0, "packmaster ctl authority --revoke n1", "alone has the CA key");
    assert!(
        hosts.type_in(0, "packmaster ctl authority --copy-to n2").contains("n1, n2 have its key")
    );
    let invite = |host| {
        let json = hosts.type_in(host, "packmaster invite --proxy --json");
        serde_json::from_str::<serde_json::Value>(&json).unwrap()["name"]
            .as_str()
            .unwrap()
            .to_owned()
    };
    let names = std::thread::scope(|scope| {
        let threads = [0, 1, 0, 1, 0, 1].map(|host| scope.spawn(move || invite(host)));
        BTreeSet::from(threads.map(|thread| thread.join().unwrap()))
    });
    assert_eq!(names.len(), 6, "{names:?}");
    let shells = ["ann", "bob"].map(|name| {
        let exports = hosts.type_in(
            APP,
            &hosts.type_in(0, &format!("packmaster invite --role admin --name {name}")),
        );
        format!("{exports}; packmaster status")
    });
    shells.iter().for_each(|status| _ = hosts.type_in(APP, status));

    // Neither revoking nor inviting needs a majority.
    drop((first, third));
    hosts.wait_until(1, "the loss", |status| {
        status.nodes.iter().filter(|node| node.answering).count() == 1
    });
    assert!(hosts.type_in(1, "packmaster invite --list").contains("bob"));
    assert!(invite(1).ends_with("-n2"), "n1 may be giving out the next plain name");
    hosts.type_in(1, "packmaster invite --name n3; packmaster ctl authority --revoke ann");
    hosts.type_in(1, "packmaster cert --dir site-n2.packmaster/authority revoke bob");
    for status in &shells {
        wait::until_ok("the revocation", || match hosts.attempt(APP, status) {
            Err(refusal) if refusal.contains("was revoked") => Ok(()),
            Ok(printed) | Err(printed) => Err(printed),
        });
    }
}

#[test]
fn a_copy_of_the_key_that_cannot_be_used_is_named_and_replaced() {
    let Some(mut hosts) = Hosts::new() else { return };
    let _nodes = (hosts.serve(), hosts.join(0, 1));
    let copy = hosts.path(1, "site-n2.packmaster/authority");
    // Only the files that never change: n1 may be replacing its list of names in that directory.
    hosts.type_in(
        0,
        &format!(
            "mkdir -m 700 new; cp site.packmaster/authority/ca.{{key,pem}} new; chmod 644 new/ca.key; mv new '{}'",
            copy.display()
        ),
    );
    hosts.wait_until(0, "the reason", |status| {
        status.summary.contains("can be read by other users")
    });
    hosts.type_in(0, &hosts.advice(0, "alone has the key"));
    hosts.wait_until(0, "no warning", |status| {
        advises_nothing(status) && !status.summary.contains("CA key")
    });
}

#[test]
fn an_invitation_waits_for_a_key_holder_that_pauses() {
    let Some(mut hosts) = Hosts::new() else { return };
    let (first, _second) = (hosts.serve(), hosts.join(0, 1));
    hosts.advice(1, "alone has the key");
    let pid = first.pid();
    hosts.type_in(0, &format!("kill -STOP {pid}"));
    hosts.wait_until(1, "the silence", |status| !status.nodes[0].answering);
    let line = hosts.type_in(1, &format!("(sleep 0.5; kill -CONT {pid}) & packmaster invite"));
    assert!(line.starts_with("packmaster join "), "{line}");
}

#[test]
#[ignore = "the long run"]
fn long_run_the_key_is_copied_to_a_member_with_a_slow_disk() {
    let Some(mut hosts) = Hosts::new() else { return };
    let (_first, disk) = (hosts.serve(), SlowDisk::make(hosts.path(1, "delay")).unwrap());
    let variables = disk.environment().map(|(name, path)| format!("{name}='{}'", path.display()));
    let join = hosts.type_in(0, "packmaster invite");
    let second = hosts.start(1, &format!("env {} {join}", variables.join(" ")));
    second.wait_for_text("Ready: ");
    let copy = hosts.advice(0, "alone has the key");
    disk.set_ms(500);
    assert!(hosts.type_in(0, &copy).contains("n1, n2 have its key"));
}

#[test]
#[ignore = "the long run"]
fn long_run_a_revoked_member_stays_out_although_the_ca_is_replaced_at_once() {
    let Some(mut hosts) = Hosts::new() else { return };
    let [first, _second, _third] = hosts.three_nodes_with_shipped_timing();
    let commands = ["--copy-to n2", "--revoke n1", "--replace"]
        .map(|option| format!("packmaster ctl authority {option}"));
    let printed = hosts.type_in(2, &commands.join("; "));
    hosts.wait_until(2, "a cluster without n1", |status| {
        !status.nodes[0].answering && status.master.as_ref().is_some_and(|master| master != "n1")
    });
    hosts.refuses(2, "packmaster ctl authority --revoke n2", "commits would stop");
    assert!(printed.contains("packmaster invite --name n1"), "{printed}");
    let join = hosts.type_in(2, &hosts.advice(2, "packmaster invite --name n1"));
    first.stop();
    let _first = hosts.start(0, &join);
    hosts.wait_healthy(2, 3);
}

#[test]
#[ignore = "the long run"]
fn long_run_whoever_a_new_ca_leaves_behind_is_pointed_to_an_invitation() {
    let Some(mut hosts) = Hosts::new() else { return };
    let _first = hosts.serve();
    drop(hosts.proxy(0));
    hosts.type_in(0, "packmaster invite --operator --name ann");
    let printed = hosts.type_in(0, "packmaster ctl authority --replace 2>&1");
    assert!(printed.contains("packmaster invite --name ann --role operator"), "{printed}");

    let invite = "packmaster invite --name proxy1 --role proxy";
    hosts.start(APP, "packmaster join").wait_for_text(invite);
    let join = hosts.type_in(0, invite);
    hosts.start(APP, &join).wait_for_text("following a node");
}

#[test]
fn an_interrupted_copy_of_the_key_is_completed_at_the_next_start() {
    let Some(mut hosts) = Hosts::new() else { return };
    let (_first, second) = (hosts.serve(), hosts.join(0, 1));
    drop(second);
    let incoming = hosts.path(1, "site-n2.packmaster/authority.new");
    hosts.type_in(
        0,
        &format!(
            "mkdir -m 700 '{0}'; cp -p site.packmaster/authority/ca.key '{0}'",
            incoming.display()
        ),
    );
    let _second = hosts.start(1, "packmaster join");
    hosts.wait_until(0, "a second holder", |status| {
        status.authority.as_ref().is_some_and(|authority| authority.holders == ["n1", "n2"])
    });
    assert!(!incoming.exists());
}

#[test]
#[ignore = "the long run"]
fn long_run_a_forwarded_request_without_an_answer_has_an_unknown_outcome() {
    let Some(mut hosts) = Hosts::new() else { return };
    let (_first, disk) = (hosts.serve(), SlowDisk::make(hosts.path(1, "delay")).unwrap());
    let variables = disk.environment().map(|(name, path)| format!("{name}='{}'", path.display()));
    let join = hosts.type_in(0, "packmaster invite");
    let second = hosts.start(1, &format!("env {} {join}", variables.join(" ")));
    second.wait_for_text("Ready: ");
    let copy = hosts.advice(0, "alone has the key");
    // Storing the key takes four syncs or more, and the sender waits for 42 s.
    disk.set_ms(15_000);
    let copy = copy.split_once("  #").unwrap().0;
    let printed = hosts.type_in(0, &format!("{copy} --timeout 60s 2>&1 || echo \"exit $?\""));
    assert!(
        printed.contains("may still be carried out") && printed.ends_with("exit 4"),
        "{printed}"
    );
}
