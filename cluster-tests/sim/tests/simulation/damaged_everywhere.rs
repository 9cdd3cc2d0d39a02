//! SoundIsEnough: all nodes stop, and all their files are damaged; or the disk of the only voter is. PowerFailureHeals:
//! their files only look damaged.

use packmaster_sim::Options;

use crate::seeds::{Length, short_and_long};

const SOUND: &str = "all files damaged, and every byte is sound somewhere";
const RESTORED: &str = "node starts again with its restored file";
const SAYS_WHY: &str = "cluster that cannot heal says why";

short_and_long!(
    damaged_files_of_all_nodes_restore_each_other,
    damaged_files_beside_a_witness_restore_each_other,
    damaged_files_of_a_single_node_are_restored_or_kept,
    damaged_files_of_the_only_voter_are_restored_or_named,
    power_failures_of_all_nodes_need_no_operator
);

fn power_failures_of_all_nodes_need_no_operator(length: Length) {
    length.demand(&length.run(5, 100, Options::with_blackouts), &["hole in unsynced data"]);
}

fn damaged_files_of_all_nodes_restore_each_other(length: Length) {
    length.all_happen(&Options::with_all_damaged(), 30, &[SOUND, RESTORED, SAYS_WHY]);
}

fn damaged_files_beside_a_witness_restore_each_other(length: Length) {
    length.all_happen(
        &Options { witness: true, ..Options::with_all_damaged() },
        20,
        &[SOUND, RESTORED],
    );
}

fn damaged_files_of_a_single_node_are_restored_or_kept(length: Length) {
    let options = Options { nodes: 1, clients: 2, ..Options::with_all_damaged() };
    // Without a second file, only about one seed in ten has damage that can be repaired.
    length.all_happen(&options, 120, &[SOUND, RESTORED, SAYS_WHY]);
}

fn damaged_files_of_the_only_voter_are_restored_or_named(length: Length) {
    let options = Options { damages_sole_voter: true, faults_ms: 4000, ..Options::with_witness() };
    let damaged = "disk of a node damaged that may be the only voter";
    length.all_happen(&options, 30, &[damaged, RESTORED, SAYS_WHY]);
}
