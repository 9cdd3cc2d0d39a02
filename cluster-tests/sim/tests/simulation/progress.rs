//! Data stops while heartbeats pass.

use packmaster_sim::{Options, StallScenario};

use crate::seeds::{Length, short_and_long};

short_and_long!(
    a_master_whose_data_does_not_flow_is_replaced,
    a_slave_whose_data_does_not_flow_is_not_in_step,
    no_election_is_held_that_would_not_help,
    a_pack_ends_although_the_master_pauses,
    a_failover_ends_although_syncs_and_round_trips_are_slow,
    obstacles_among_other_faults_lose_nothing
);

/// Three nodes, two nodes and a witness, or five nodes.
fn of_any_size(hindrance: StallScenario, seed: u64) -> Options {
    let nodes = if seed % 4 == 2 { 5 } else { 3 };
    Options { nodes, witness: seed % 4 == 1, ..Options::with_hindrance(hindrance) }
}

fn a_master_whose_data_does_not_flow_is_replaced(length: Length) {
    let total = length.run(2, 12, |seed| of_any_size(StallScenario::Master, seed));
    let wanted = [
        "long messages are lost",
        "one lane stalls",
        "connections are unusable",
        "connections work in one direction",
        "the stalled master leads Raft",
        "election: stall",
    ];
    length.demand(&total, &wanted);
    length.all_happen(
        &Options::with_hindrance(StallScenario::IdleMaster),
        4,
        &["idle master replaced"],
    );
}

fn a_slave_whose_data_does_not_flow_is_not_in_step(length: Length) {
    let total = length.run(1, 6, |seed| of_any_size(StallScenario::Slave, seed));
    length.demand(&total, &["stalled slave not in step"]);
}

fn no_election_is_held_that_would_not_help(length: Length) {
    let hindrances =
        [StallScenario::Everybody, StallScenario::LocalMaster, StallScenario::SlowLine];
    let total = length.run(3, 6, |seed| Options::with_hindrance(hindrances[seed as usize % 3]));
    let wanted = [
        "no election that cannot help",
        "local master kept while it acknowledges",
        "slow line tolerated",
    ];
    length.demand(&total, &wanted);
}

fn a_pack_ends_although_the_master_pauses(length: Length) {
    let total = length.run(1, 4, |seed| of_any_size(StallScenario::Pauses, seed));
    length.demand(&total, &["pack cancelled by an election", "pack ends in spite of pauses"]);
}

fn a_failover_ends_although_syncs_and_round_trips_are_slow(length: Length) {
    let total = length.run(6, 80, |seed| Options {
        nodes: if seed % 8 == 2 { 5 } else { 3 },
        witness: seed % 8 == 1,
        ..Options::with_slow_failover()
    });
    let wanted = [
        "slow failover",
        "slow failover with the Raft leader",
        "speed changes during a failover",
        "pack in a slow world",
    ];
    length.demand(&total, &wanted);
}

fn obstacles_among_other_faults_lose_nothing(length: Length) {
    let total = length
        .run(2, 16, |seed| Options { proxies: seed as usize % 2, ..Options::with_obstacles() });
    length.demand(&total, &["election: stall"]);
    // A node with a new disk connects to the witness before it knows that as a member.
    let options = Options { witness: true, ..Options::with_member_away(5, 0) };
    length.run(0, 2, |_| options.clone());
}
