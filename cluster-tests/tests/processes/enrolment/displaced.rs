//! A node of `serve` also has its certificates, its configuration and perhaps its log in the data directory.

use super::hosts::{Hosts, SERVE};
use super::right_database::{get, set, start};
use crate::faults::displaced::{assert_unchanged, snapshot};

#[test]
fn a_displaced_node_writes_no_log_ledger_or_marker_into_the_other_directory() {
    let Some(mut hosts) = Hosts::new() else { return };
    start(&mut hosts, 0, SERVE).stop();
    let line = "packmaster node --config site.packmaster/packmaster.toml --set \
        log.file=\"$PWD/site.packmaster/node.log\"";
    let mut node = hosts.start(0, line);
    hosts.wait_healthy(0, 1);
    hosts.type_in(0, &set("2972", "'order'"));
    // The order to become a new database is not meant for the running node, which it would stop.
    let pid = node.pid();
    hosts.type_in(
        0,
        &format!(
            "kill -STOP {pid}; ln site.packmaster/node.log log; cp -a site.packmaster other; rm -r site.packmaster; \
             mv other site.packmaster; cd site.packmaster; rm -f node.log tls/ledger.json; touch new-database"
        ),
    );
    let other = hosts.path(0, "site.packmaster");
    let before = snapshot(&other);
    hosts.type_in(0, &format!("kill -HUP {pid}; kill -CONT {pid}"));
    for words in ["Unmount that directory or move it away", "cannot open the log file"] {
        cluster_tests::wait::until_ok(words, || {
            assert_unchanged(&other, &before);
            hosts.attempt(0, &format!("kill -HUP {pid}; grep '{words}' log"))
        });
    }
    assert_eq!(hosts.type_in(0, &get("2972")), "order");
    assert!(node.is_running());
    hosts.refuses(0, "packmaster status --check", "Do not stop it");

    hosts.type_in(0, &format!("kill {pid}"));
    assert_eq!(node.wait_ended().code(), Some(1));
    assert_unchanged(&other, &before);
}
