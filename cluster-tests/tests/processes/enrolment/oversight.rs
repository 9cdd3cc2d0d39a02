//! What monitoring and administrators must be able to see, and what must not alarm them.

use super::hosts::Hosts;

#[test]
fn a_check_that_cannot_ask_prints_one_line_and_exits_with_3() {
    let Some(hosts) = Hosts::new() else { return };
    for options in ["", "--node 127.0.0.1", "--node 127.0.0.1 --tls missing", "--config missing"] {
        let line = format!("packmaster status --check --timeout 1s {options} || echo $?");
        let printed = hosts.type_in(0, &line);
        let lines = Vec::from_iter(printed.lines());
        assert!(matches!(lines[..], [line, "3"] if line.starts_with("Unknown: ")), "{printed}");
    }
    assert_eq!(hosts.type_in(0, "packmaster status --check --all || echo $?"), "2");
}

#[test]
fn the_switch_of_a_pack_is_not_called_unavailable() {
    let Some(mut hosts) = Hosts::new() else { return };
    let nodes = hosts.three_nodes();
    let _nodes = hosts.restart_steady(nodes);
    let printed = hosts.type_in(
        1,
        "(until [ -e packed ]; do packmaster status --check || true; done) &
        trap 'touch packed; wait' EXIT
        for pack in 1 2 3 4; do packmaster ctl pack --wait >&2; done",
    );
    assert!(printed.contains("Healthy") && !printed.contains("Unavailable"), "{printed}");
}
