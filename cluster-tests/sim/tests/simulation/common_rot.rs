//! The same bytes rot on all running nodes, or on the only voter.

use packmaster_sim::Options;

use crate::seeds::{Length, short_and_long};

short_and_long!(
    common_rot_on_three_nodes_is_packed_away_unless_it_is_live,
    common_rot_beside_a_witness_is_packed_away_unless_it_is_live,
    common_rot_on_a_single_node_is_packed_away_unless_it_is_live
);

fn common_rot_on_three_nodes_is_packed_away_unless_it_is_live(length: Length) {
    let wanted = [
        "common rot in live data",
        "common rot in garbage",
        "master cut off beside common rot",
        "a node catches up past common rot",
    ];
    length.all_happen(&Options::with_common_rot(), 22, &wanted);
}

fn common_rot_beside_a_witness_is_packed_away_unless_it_is_live(length: Length) {
    let wanted = [
        "common rot in garbage",
        "rot in a sole voter's garbage",
        "a node catches up past common rot",
    ];
    length.all_happen(&Options { witness: true, ..Options::with_common_rot() }, 10, &wanted);
}

fn common_rot_on_a_single_node_is_packed_away_unless_it_is_live(length: Length) {
    let wanted = ["common rot in live data", "rot in a sole voter's garbage"];
    length.all_happen(
        &Options { nodes: 1, records: true, ..Options::with_common_rot() },
        4,
        &wanted,
    );
}
