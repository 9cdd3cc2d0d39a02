//! What a token lets in, and what it does not.

use std::fs;
use std::time::{Duration, Instant};

use cluster_tests::wait;
use packmaster_proto::entry::Token;
use packmaster_server::enrolment::token;

use super::hosts::{APP, Hosts};

fn changed(line: &str, change: impl FnOnce(&mut Token)) -> String {
    let mut token = token::decode(line).unwrap();
    change(&mut token);
    format!("packmaster join {} --data other", token::encode(&token))
}

#[test]
fn wrong_used_expired_and_withdrawn_tokens_are_refused() {
    let Some(mut hosts) = Hosts::new() else { return };
    let first = hosts.serve();
    let line = hosts.type_in(0, "packmaster invite");
    hosts.refuses(1, &line[..line.len() - 3], "incomplete or mistyped");
    hosts.refuses(
        1,
        &changed(&line, |token| token.authority = vec![0; 32].into()),
        "does not have the CA",
    );
    hosts.refuses(1, &changed(&line, |token| token.issuer = "n9".into()), "it is not n9");
    hosts.refuses(1, &line.replace("join", "proxy --join"), "use it with `packmaster join`");
    assert!(
        hosts.type_in(0, "packmaster invite --list").contains("open"),
        "the secret was not sent"
    );

    // Refusals take turns, so they cannot be faster than this.
    let (wrong, began) =
        (changed(&line, |token| token.secret = vec![7; 16].into()), Instant::now());
    let refusals =
        hosts.type_in(1, &format!("for i in 1 2 3 4 5 6 7 8 9 10; do {wrong}$i 2>&1 & done; wait"));
    assert!(
        refusals.matches("is not known").count() == 10 && began.elapsed().as_secs() >= 2,
        "{refusals}"
    );

    fs::write(hosts.path(1, "token"), format!("{line}\r\n")).unwrap();
    let second = hosts.start(1, "packmaster join - <token");
    second.wait_for_text("has joined");
    hosts.refuses(2, &line, "was used already");
    assert!(!hosts.path(2, "site-n2.packmaster").exists());
    hosts.refuses(1, "packmaster invite --withdraw n2", "member remove n2");

    let withdrawn = hosts.type_in(1, "packmaster invite --learner");
    hosts.type_in(1, "packmaster invite --withdraw n3");
    hosts.refuses(2, &withdrawn, "was withdrawn");
    let expired = hosts.type_in(0, "packmaster invite --witness --expires-in 1s");
    wait::until_ok("the token to expire", || {
        hosts.attempt(1, "packmaster invite --list | grep expired")
    });
    hosts.refuses(2, &expired, "expired at");

    let exports = hosts.type_in(APP, &hosts.type_in(0, "packmaster invite --operator --name ann"));
    hosts.type_in(APP, &format!("{exports}; packmaster ctl backup ann.durus"));
    let refusal = hosts.attempt(APP, &format!("{exports}; packmaster invite")).unwrap_err();
    assert!(refusal.contains("needs the role admin"), "{refusal}");

    let told = hosts.type_in(
        0,
        "packmaster status --json; packmaster ctl history; packmaster invite --list; cat \
        site.packmaster/tls/*.json",
    );
    let arguments = fs::read_to_string(format!("/proc/{}/cmdline", second.pid())).unwrap();
    assert!(![told, arguments, first.text(), second.text()].concat().contains("pm1_"));
    hosts.type_in(0, "! grep -r 'PRIVATE KEY' site.packmaster/authority --exclude=ca.key");
}

#[test]
fn learners_and_witnesses_get_their_roles() {
    let Some(mut hosts) = Hosts::new() else { return };
    let _nodes = (hosts.serve(), hosts.join(0, 1));
    let mut more = Vec::new();
    for (host, role) in [(2, "witness"), (APP, "learner")] {
        hosts.type_in(
            0,
            &format!("packmaster invite --{role} >'{}'", hosts.path(host, "token").display()),
        );
        more.push(hosts.start(host, "packmaster join --token-file token"));
        more.last().unwrap().wait_for_text(&format!("as a {role}, and is in sync"));
    }
    assert_eq!(hosts.wait_healthy(0, 4).survives_failures, 1);
}

#[test]
fn a_join_is_interrupted_at_each_step_and_repeated() {
    let Some(mut hosts) = Hosts::new() else { return };
    let first = hosts.serve();
    let writers = hosts.writers(0, "w");
    let line = hosts.type_in(0, "packmaster invite");
    // The node that has made the invitation is killed as well.
    drop(first);
    hosts.start(1, &line).wait_for_text("waiting for n1");
    let first = hosts.serve();
    for step in ["tls/cert.pem", "packmaster.toml", "identity.toml", "promise"] {
        let (_joining, path) =
            (hosts.start(1, &line), hosts.path(1, "site-n2.packmaster").join(step));
        wait::until_ok_every(Duration::from_millis(1), step, || {
            path.metadata().map_err(|error| error.to_string())
        });
    }
    drop(first);
    let (_second, _first) = (hosts.start(1, &line), hosts.start(0, super::hosts::SERVE));
    hosts.wait_healthy(1, 2);
    writers.wait_for_commits();
    hosts.check(writers, 1, "--port=2972");
}
