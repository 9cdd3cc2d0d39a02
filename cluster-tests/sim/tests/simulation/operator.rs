//! An operator follows the advice of the status (`sim/src/world/operator.rs`).

use packmaster_sim::Options;

use crate::seeds::{Length, short_and_long};

short_and_long!(
    the_advice_heals_mishaps,
    the_advice_heals_random_faults,
    a_proxy_waits_for_the_operators_word
);

/// A Raft leader that left the voters handed over to a node with a new disk, which waited for a command of that leader.
#[test]
fn a_leader_does_not_hand_over_to_a_new_disk() {
    let seed = 893_001_444;
    assert_eq!(packmaster_sim::run(seed, &Options::of_mishaps(seed)).violation, None);
}

fn the_advice_heals_mishaps(length: Length) {
    let wanted = [
        "operator starts a node",
        "operator admits a disk",
        "operator removes a member",
        "operator changes a setting",
        "operator must decide",
        "restart before the operator acts",
        "promised successor took over",
        "replaced disk returns",
    ];
    length.demand(&length.run(7, 100, Options::of_mishaps), &wanted);
}

fn the_advice_heals_random_faults(length: Length) {
    length.all_happen(&Options::with_operator(), 30, &["operator admits a disk"]);
}

fn a_proxy_waits_for_the_operators_word(length: Length) {
    length.all_happen(
        &Options::with_return_to_single_node(),
        12,
        &["proxies refused former voters"],
    );
}
