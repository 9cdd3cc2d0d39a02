//! Nodes that start without knowing of changes of the members (`sim/src/world/missed_changes.rs`).

use packmaster_sim::{MissedChanges, Options};

use crate::seeds::{Length, short_and_long};

short_and_long!(
    any_majority_of_the_voters_elects_a_leader,
    a_disk_that_is_reset_to_former_members_rejoins
);

fn any_majority_of_the_voters_elects_a_leader(length: Length) {
    let options =
        |seed| Options::with_missed_changes(1 + seed as usize % 4, MissedChanges::NeverReceived);
    let wanted = [
        "a new voter has missed that it votes",
        "the running voters are a minority of the founders",
    ];
    length.demand(&length.run(8, 200, options), &wanted);
}

fn a_disk_that_is_reset_to_former_members_rejoins(length: Length) {
    let options = Options::with_missed_changes(3, MissedChanges::DiskReset);
    length.all_happen(&options, 12, &["disk reset to former members"]);
}
