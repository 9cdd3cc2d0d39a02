//! Work beside clients that never pause.

use packmaster_sim::switches::{Part, Switches};
use packmaster_sim::{BusyWork, Options};

use crate::seeds::{Length, short_and_long};

short_and_long!(
    a_pack_ends,
    a_pack_with_a_low_rate_ends,
    a_pack_on_busy_processors_ends,
    a_pack_does_not_wait_for_a_slave_that_cannot_gain,
    a_pack_comes_through_restarts,
    a_rebase_ends,
    a_join_ends,
    a_promote_ends,
    a_restore_ends,
    load_meets_slow_parts_and_faults,
    copies_leave_or_await_a_slave_that_lags,
);

fn run(length: Length, work: BusyWork) {
    let total = length.run(1, 12, |seed| Options::with_busy_clients(work, seed));
    length.demand(&total, &["work beside clients that never pause"]);
}

fn a_pack_ends(length: Length) {
    run(length, BusyWork::Pack);
}

fn a_pack_with_a_low_rate_ends(length: Length) {
    run(length, BusyWork::PackAtLowRate);
}

fn a_pack_on_busy_processors_ends(length: Length) {
    run(length, BusyWork::PackOnBusyProcessors);
}

fn a_pack_does_not_wait_for_a_slave_that_cannot_gain(length: Length) {
    run(length, BusyWork::PackBesideSlowSlave);
}

fn a_pack_comes_through_restarts(length: Length) {
    let total = length.run(3, 60, |seed| Options::with_switches(Switches::pack_with_restart(seed)));
    length.demand(&total, &["restart in a phase of a pack under load"]);
}

fn a_rebase_ends(length: Length) {
    run(length, BusyWork::Rebase);
}

fn a_join_ends(length: Length) {
    run(length, BusyWork::Join);
}

fn a_promote_ends(length: Length) {
    run(length, BusyWork::Promote);
}

fn a_restore_ends(length: Length) {
    run(length, BusyWork::Restore);
}

fn load_meets_slow_parts_and_faults(length: Length) {
    let total = length.run(4, 100, |_| Options::with_switches(Switches::default()));
    let wanted = [
        "master's disk slow under load",
        "node's disk slow under load",
        "node's link slow under load",
        "proxy's link slow under load",
        "master ends under load",
        "node ends under load",
        "proxy killed under load",
        "slave unready for its lag",
        "commits wait for a node that catches up",
        "commit after a failure that was said to be survived",
    ];
    length.demand(&total, &wanted);
}

fn copies_leave_or_await_a_slave_that_lags(length: Length) {
    let total = length.run(1, 24, |seed| {
        let slave = (1 - seed / 3 % 2) as usize;
        Options::with_switches(match seed % 3 {
            0 => Switches::lagging_slave(slave, Part::Disk),
            1 => Switches::lagging_slave(slave, Part::Downlink),
            _ => Switches::lagging_slave_and_dead_one(slave),
        })
    });
    length.demand(
        &total,
        &["archiver replaced for its lag", "list after a wait for a node that lags"],
    );
}
