//! Unequal disks that another program shares, under bursts of garbage.

use packmaster_sim::{Crowding, Options};

use crate::seeds::{Length, short_and_long};

short_and_long!(
    bursts_leave_the_room_for_a_pack,
    a_small_slave_stops_no_pack_and_gets_back_in_sync,
    a_master_without_room_hands_over,
    a_returning_node_waits_for_a_base,
    a_joining_node_gets_the_pack_that_it_needs,
    orphans_are_saved_before_a_file_is_given_up,
    no_file_is_given_up_beside_a_lost_voter,
    commits_resume_on_enlarged_disks,
    older_files_stay_while_they_fit,
    commits_cross_the_line_while_paused,
    commits_cross_the_line_if_no_pack_helps,
);

fn run(length: Length, crowding: Crowding) {
    length.run(1, 6, |_| Options::with_crowded_disks(crowding));
}

fn bursts_leave_the_room_for_a_pack(length: Length) {
    let options = Options::with_crowded_disks(Crowding::Bursts);
    length
        .run(2, 8, |seed| Options { nodes: if seed % 4 == 1 { 1 } else { 3 }, ..options.clone() });
}

fn a_small_slave_stops_no_pack_and_gets_back_in_sync(length: Length) {
    run(length, Crowding::SmallSlave);
}

fn a_master_without_room_hands_over(length: Length) {
    run(length, Crowding::SmallMaster);
}

fn a_returning_node_waits_for_a_base(length: Length) {
    run(length, Crowding::Return);
}

fn a_joining_node_gets_the_pack_that_it_needs(length: Length) {
    let options = Options::with_crowded_disks(Crowding::Join);
    length
        .run(2, 6, |seed| Options { nodes: if seed % 2 == 1 { 1 } else { 3 }, ..options.clone() });
}

fn orphans_are_saved_before_a_file_is_given_up(length: Length) {
    run(length, Crowding::Orphans);
}

fn no_file_is_given_up_beside_a_lost_voter(length: Length) {
    run(length, Crowding::LostVoter);
}

fn commits_resume_on_enlarged_disks(length: Length) {
    run(length, Crowding::Enlargement);
}

fn older_files_stay_while_they_fit(length: Length) {
    run(length, Crowding::History);
}

fn commits_cross_the_line_while_paused(length: Length) {
    run(length, Crowding::Pause);
}

fn commits_cross_the_line_if_no_pack_helps(length: Length) {
    run(length, Crowding::NoGarbage);
}
