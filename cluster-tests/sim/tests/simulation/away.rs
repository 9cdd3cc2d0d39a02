//! Members that return with an old state, and disks that are lost beside a witness (`sim/world/away.rs`).

use packmaster_sim::Options;

use super::all_happen;

const SEEDS: u64 = 12;

#[test]
fn a_learner_returns_after_disks_were_replaced() {
    let wanted = [
        "member off for long",
        "member cut off for long",
        "accuser from a lost history believed",
        "stored quarantine disproved",
    ];
    all_happen(&Options::with_member_away(3, 1), 2 * SEEDS, &wanted);
}

#[test]
fn a_learner_returns_after_members_were_added_and_removed() {
    all_happen(&Options::with_member_away(3, 2), SEEDS, &["members changed behind a member"]);
}

#[test]
fn a_voter_of_five_returns_after_disks_were_replaced() {
    let wanted = ["rejoin behind a member", "all start together after a disk has changed"];
    all_happen(&Options::with_member_away(5, 0), 2 * SEEDS, &wanted);
}

#[test]
fn a_witness_or_a_voter_beside_it_returns_after_disks_were_replaced() {
    let options = Options { witness: true, ..Options::with_member_away(5, 0) };
    all_happen(&options, SEEDS, &["member off for long"]);
}

#[test]
fn a_disk_is_lost_beside_a_witness_under_each_durability() {
    for durability in ["all", "majority", "local"] {
        let wanted = ["master's disk lost beside a witness", "disk reset beside a witness"];
        all_happen(&Options::with_disk_lost_beside_witness(durability), SEEDS, &wanted);
    }
}
