//! What nodes tell load balancers, in simulated time.

use packmaster_sim::Options;

use crate::seeds::{Length, short_and_long};

short_and_long!(
    nodes_that_are_cut_off_say_no_and_a_pack_changes_nothing,
    a_master_that_is_cut_off_says_no_with_durability_local,
    beside_a_witness_only_a_sole_voter_stays_ready_alone
);

fn nodes_that_are_cut_off_say_no_and_a_pack_changes_nothing(length: Length) {
    let wanted =
        ["a master said no", "a slave said no", "cut in one direction", "cut in both directions"];
    length.all_happen(&Options::with_cuts(), 9, &wanted);
    length.all_happen(&Options { nodes: 5, ..Options::with_cuts() }, 6, &["a master said no"]);
}

fn a_master_that_is_cut_off_says_no_with_durability_local(length: Length) {
    let options = Options { durability: Some("local"), ..Options::with_cuts() };
    length.all_happen(&options, 6, &["a master said no"]);
}

fn beside_a_witness_only_a_sole_voter_stays_ready_alone(length: Length) {
    let options = Options { witness: true, ..Options::with_cuts() };
    length.all_happen(&options, 9, &["a master said no", "a sole voter stayed ready"]);
}
