//! What monitoring and administrators must be able to see, and what must not alarm them.

use std::assert_matches;

use cluster_tests::wait;

use super::hosts::{APP, Hosts};

#[test]
fn a_check_that_cannot_ask_prints_one_line_and_exits_with_3() {
    let Some(hosts) = Hosts::new() else { return };
    for options in ["", "--node 127.0.0.1", "--node 127.0.0.1 --tls missing", "--config missing"] {
        let line = format!("packmaster status --check --timeout 1s {options} || echo $?");
        let printed = hosts.type_in(0, &line);
        let lines = Vec::from_iter(printed.lines());
        assert_matches!(lines[..], [line, "3"] if line.starts_with("Unknown: "), "{printed}");
    }
    assert_eq!(hosts.type_in(0, "packmaster status --check --all || echo $?"), "2");
}

#[test]
fn the_switch_of_a_pack_is_not_called_unavailable() {
    let Some(mut hosts) = Hosts::new() else { return };
    hosts.type_in(0, super::serve::WRITE);
    let _nodes = hosts.three_nodes();
    let printed = hosts.type_in(
        1,
        "(until [ -e packed ]; do packmaster status --check || true; done) &
        trap 'touch packed; wait' EXIT
        for pack in 1 2 3 4; do packmaster ctl pack --wait >&2; done",
    );
    assert!(printed.contains("Healthy") && !printed.contains("Unavailable"), "{printed}");
}

#[test]
fn a_proxy_shows_its_version_and_is_listed_until_it_is_revoked() {
    let Some(mut hosts) = Hosts::new() else { return };
    let (_first, _second, proxy) = (hosts.serve(), hosts.join(0, 1), hosts.proxy(0));
    hosts.type_in(APP, &hosts.type_in(0, "packmaster invite --operator --name ann"));
    let version = env!("CARGO_PKG_VERSION");
    for command in ["status", "ctl upgrade check"] {
        let line = format!("packmaster {command} | grep 'prox.*{version}'");
        wait::until_ok("the proxy's version", || hosts.attempt(1, &line));
    }
    proxy.stop();
    hosts.type_in(1, "packmaster ctl member remove n1 --force --reason retired --wait");
    let listed = hosts.type_in(1, "packmaster ctl authority");
    assert!(listed.ends_with("revoke them: proxy1"), "{listed}");
    hosts.type_in(1, "packmaster ctl authority --revoke proxy1");
    assert!(!hosts.type_in(1, "packmaster ctl authority").contains("proxy1"));
}
