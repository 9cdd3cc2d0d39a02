//! A member runs on a disk that is not admitted yet.

use packmaster_sim::scenario::{Setup, millis, seconds};

scenario!(
    /// The leader tells that disk the state of the cluster, whose history is long.
    #[seeds(2, may_miss = 0)]
    fn a_disk_that_waits_for_its_admission_costs_little(setup: &mut Setup) {
        let cluster = setup.start_voters(3);
        cluster.commit(3);
        cluster.fill_raft_log_to(cluster.raft_index() + 250);
        let [_, slave] = cluster.master_and_slaves();
        cluster.lose_disk(slave, millis(200));
        cluster.pass(seconds(3));
        cluster.require_rest();
        cluster.follow_advice_of(cluster.master());
    }
);

scenario!(
    /// The last heartbeat from the old disk says why its process has ended, and none from the new disk counts.
    #[seeds(3, may_miss = 0)]
    fn a_new_disk_in_place_of_a_full_one_is_admitted(setup: &mut Setup) {
        let cluster = setup.start_voters(3);
        cluster.commit(3);
        let [master, slave] = cluster.master_and_slaves();
        // That heartbeat is often lost with the connection.
        for _ in 0..20 {
            cluster.wait_for_equal_files();
            cluster.pass(seconds(1));
            cluster.prepare_commits(&[(master, 8000)]);
            cluster.refuse_writes_for(slave, millis(100));
            cluster.send_prepared_commit(master);
            cluster.wait_for_exit(slave);
            cluster.pass(millis(8));
            if cluster.is_shown_as_stopped(master, slave) {
                break;
            }
            cluster.wait_until("the slave starts", |cluster| cluster.is_running(slave));
        }
        cluster.lose_disk(slave, millis(500));
        cluster.pass(millis(100));
        cluster.expect("the slave has said why", cluster.is_shown_as_stopped(master, slave));
        cluster.pass(millis(1500));
        cluster.follow_advice_of(master);
    }
);

scenario!(
    /// Its configuration lists only the founders. One of them is gone, and the other one dies.
    #[seeds(4, may_miss = 0)]
    fn a_new_disk_refers_to_a_member_that_it_does_not_know(setup: &mut Setup) {
        let cluster = setup.changing_members().start_voters(3);
        cluster.commit(3);
        let [master, wiped, removed] = cluster.master_and_slaves();
        let later = cluster.add_learner();
        cluster.make_voter(later, master);
        cluster.pass(seconds(3));
        cluster.force_removal(removed, master);
        cluster.wait_for_exit(removed);
        cluster.pass(seconds(3));
        cluster.lose_disk(wiped, millis(200));
        cluster.pass(millis(300));
        cluster.wait_until("the new disk is seen", |cluster| {
            cluster.advised_command(master, "member replace").is_some()
        });
        cluster.kill(master);
        cluster.pass(seconds(4));
        let summary = cluster.status_json(wiped)["summary"].to_string();
        cluster.require(
            summary.contains(&format!("ask n{}.", later + 1)),
            &format!("violated AdviceHeals: the running member is not named: {summary}"),
        );
        let futile = cluster.advised_command(wiped, "ctl member");
        cluster.require(futile.is_none(), &format!("violated AdviceHeals: {futile:?} cannot work"));
        cluster.bring_back(master);
        cluster.follow_advice_of(wiped);
    }
);
