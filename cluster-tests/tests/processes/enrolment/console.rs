//! What `serve` and `join` print in a terminal, and without one.

use super::hosts::{APP, Hosts, SERVE};

/// Runs `line` with a pseudo-terminal as its standard output and standard error. It is killed with its parent.
fn in_terminal(line: &str) -> String {
    format!("python -c 'import pty, sys; pty.spawn(sys.argv[1:])' setpriv --pdeathsig KILL {line}")
}

#[test]
fn a_terminal_gets_a_few_lines_that_end_in_ready() {
    let Some(mut hosts) = Hosts::new() else { return };
    let first = hosts.start(0, &in_terminal(SERVE));
    first.wait_for_text("Ready: n1 serves site on 127.0.0.1:2972.");
    let printed = first.text();
    // A node warns whenever a busy machine holds it up.
    let lines = printed.lines().filter(|line| !line.contains("main loop busy for a long time"));
    assert!(lines.count() <= 4 && !printed.contains("node is up"), "{printed}");
    assert!(hosts.type_in(0, "packmaster ctl log").contains("node is up"));

    let second = hosts.start(1, &hosts.type_in(0, "packmaster invite"));
    second.wait_for_text("Ready: n2 serves site on");
    second.wait_for_text("node is up");
    let proxy = hosts.start(APP, &in_terminal(&hosts.type_in(0, "packmaster invite --proxy")));
    proxy.wait_for_text("Ready: the proxy serves site on");
    assert!(!proxy.text().contains("following a node"), "{}", proxy.text());

    // Warnings still reach the terminal.
    hosts.type_in(0, "echo written >site.durus");
    first.wait_for_text("warning: ");
}

#[test]
fn mistakes_are_refused_before_they_are_saved_and_a_restart_is_quiet() {
    let Some(mut hosts) = Hosts::new() else { return };
    hosts.refuses(0, &format!("{SERVE} --logfile missing/log"), "does not exist");
    let _first = hosts.serve();
    let join = hosts.type_in(0, "packmaster invite");
    assert!(hosts.type_in(0, &format!("{join} --port 2972")).contains("has joined already, as n1"));
    hosts.refuses(0, &format!("{join} --port 2972 --data site-n2.packmaster"), "is in use");
    let second = hosts.start(0, &format!("{join} --port 2973"));
    second.wait_for_text("Ready: n2");
    second.stop();

    let again = hosts.start(0, &join);
    again.wait_for_text("Ready: n2");
    assert!(!again.text().contains("cannot be renewed"), "{}", again.text());
}
