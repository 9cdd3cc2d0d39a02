//! The only voter, which no other node corrects, and its learner.

use packmaster_sim::scenario::{Setup, millis, seconds};

const VOTER: usize = 0;

scenario!(
    /// The next process leads the same term again, and gets another command at the same index.
    #[seeds(6, may_miss = 0)]
    fn a_sole_voter_dies_before_its_term_is_stored(setup: &mut Setup) {
        let cluster = setup.start_voter_and_learner();
        cluster.kill_for(VOTER, millis(10));
        cluster.wait_until("the voter starts", |cluster| cluster.is_running(VOTER));
        cluster.slow_down_disk(VOTER, 100_000);
        cluster.wait_until("the voter leads", |cluster| cluster.leader() == Some(VOTER));
        cluster.toggle_pause(VOTER);
        cluster.pass(millis(300));
        cluster.power_off_for(VOTER, millis(10));
        cluster.pass(seconds(2));
        cluster.commit(2);
    }
);
