//! Nodes start by their saved index, also with files that were damaged while they were down.

use packmaster_sim::Options;

use crate::seeds::{Length, short_and_long};

const BY_INDEX: &str = "start by the saved index";

short_and_long!(
    nodes_start_by_their_index_under_faults,
    damaged_files_of_all_nodes_heal_in_spite_of_their_indexes,
    a_single_node_starts_by_its_index,
    proxies_read_earlier_states_while_indexes_change
);

fn nodes_start_by_their_index_under_faults(length: Length) {
    let wanted = [BY_INDEX, "saved index made again", "missed commits read beside the core"];
    length.all_happen(&Options::with_indexes(), 30, &wanted);
}

fn damaged_files_of_all_nodes_heal_in_spite_of_their_indexes(length: Length) {
    let options = Options { indexes: true, ..Options::with_all_damaged() };
    length.all_happen(&options, 30, &[BY_INDEX]);
}

fn a_single_node_starts_by_its_index(length: Length) {
    length.all_happen(
        &Options { nodes: 1, clients: 2, ..Options::with_indexes() },
        10,
        &[BY_INDEX],
    );
}

fn proxies_read_earlier_states_while_indexes_change(length: Length) {
    length.all_happen(&Options { indexes: true, ..Options::with_proxies() }, 16, &[BY_INDEX]);
}
