//! What must stay bounded: the attempts of a commit, and the effects of late heartbeats.

use packmaster_sim::Options;

use crate::seeds::{Length, short_and_long};

short_and_long!(
    a_large_commit_gets_through_beside_fast_writers_of_the_same_object,
    late_heartbeats_of_ended_processes_cause_no_election
);

fn a_large_commit_gets_through_beside_fast_writers_of_the_same_object(length: Length) {
    let wanted =
        ["large commit stored after conflicts", "commits have waited for a client that hangs"];
    length.all_happen(&Options::with_starving(), 16, &wanted);
}

fn late_heartbeats_of_ended_processes_cause_no_election(length: Length) {
    length.all_happen(
        &Options::with_late_beats(),
        12,
        &["late heartbeats of a master that does not lead Raft"],
    );
}
