//! Members that return with an old state, and disks that are lost beside a witness (`sim/src/world/away.rs`).

use packmaster_sim::Options;

use crate::seeds::{Length, short_and_long};

const SEEDS: u64 = 12;

short_and_long!(
    a_learner_returns_after_disks_were_replaced,
    a_learner_returns_after_members_were_added_and_removed,
    a_voter_of_five_returns_after_disks_were_replaced,
    a_witness_or_a_voter_beside_it_returns_after_disks_were_replaced,
    a_disk_is_lost_beside_a_witness_under_each_durability
);

fn a_learner_returns_after_disks_were_replaced(length: Length) {
    let wanted = [
        "member off for long",
        "member cut off for long",
        "accuser from a lost history believed",
        "stored quarantine disproved",
    ];
    length.all_happen(&Options::with_member_away(3, 1), 2 * SEEDS, &wanted);
}

fn a_learner_returns_after_members_were_added_and_removed(length: Length) {
    length.all_happen(
        &Options::with_member_away(3, 2),
        SEEDS,
        &["members changed behind a member"],
    );
}

fn a_voter_of_five_returns_after_disks_were_replaced(length: Length) {
    let wanted = ["rejoin behind a member", "all start together after a disk has changed"];
    length.all_happen(&Options::with_member_away(5, 0), 2 * SEEDS, &wanted);
}

fn a_witness_or_a_voter_beside_it_returns_after_disks_were_replaced(length: Length) {
    let options = Options { witness: true, ..Options::with_member_away(5, 0) };
    length.all_happen(&options, SEEDS, &["member off for long"]);
}

fn a_disk_is_lost_beside_a_witness_under_each_durability(length: Length) {
    for durability in ["all", "majority", "local"] {
        let wanted = ["master's disk lost beside a witness", "disk reset beside a witness"];
        length.all_happen(&Options::with_disk_lost_beside_witness(durability), 3 * SEEDS, &wanted);
    }
}
