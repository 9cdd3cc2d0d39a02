//! Earlier states are restored, and a node uploads to the archive, under all faults.

use packmaster_sim::Options;

use crate::seeds::{Length, short_and_long};

short_and_long!(
    states_are_restored_under_faults,
    five_nodes_are_restored_under_faults,
    no_restore_spreads_a_wrong_base,
    one_wrong_clock_dates_no_commit_and_removes_no_way_back
);

fn states_are_restored_under_faults(length: Length) {
    length.all_happen(&Options::with_restores(), 24, &["restore", "archiver replaced"]);
}

fn five_nodes_are_restored_under_faults(length: Length) {
    length.all_happen(&Options { nodes: 5, ..Options::with_restores() }, 8, &["restore"]);
}

fn no_restore_spreads_a_wrong_base(length: Length) {
    let wanted = ["restore", "own wrong base discarded"];
    length.all_happen(&Options::with_wrong_restores(), 8, &wanted);
}

fn one_wrong_clock_dates_no_commit_and_removes_no_way_back(length: Length) {
    length.all_happen(&Options::with_wrong_clock(), 8, &["clock jumped far", "several ways back"]);
}
