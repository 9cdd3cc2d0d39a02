//! An administrator adds and removes voters.

use packmaster_proto::admin::AddMember;
use packmaster_proto::admin::admin_request::Verb;
use packmaster_proto::control::Lane;
use packmaster_sim::scenario::{Setup, millis, seconds};

scenario!(
    #[seeds(4, may_miss = 0)]
    fn a_needed_voter_stays_until_the_absent_one_is_removed(setup: &mut Setup) {
        let cluster = setup.changing_members().start_voters(3);
        cluster.commit(6);
        cluster.wait_for_equal_files();
        let [master, absent, needed] = cluster.master_and_slaves();
        cluster.kill(absent);
        cluster.pass(seconds(2));
        cluster.force_removal(needed, master);
        let elections = cluster.elections_within(seconds(25));
        cluster.require(
            elections == 0,
            "violated RemovalKeepsMajority: an election for a voter that cannot leave",
        );
        cluster.force_removal(absent, master);
        cluster.wait_for_exit(needed);
    }
);

scenario!(
    /// The third voter runs and takes part in Raft, but gets no transactions.
    #[seeds(4, may_miss = 0)]
    fn a_needed_voter_stays_while_another_one_is_not_in_sync(setup: &mut Setup) {
        let cluster = setup.changing_members().detecting_stalls().start_voters(3);
        cluster.commit(6);
        cluster.wait_for_equal_files();
        let [master, behind, needed] = cluster.master_and_slaves();
        cluster.stall_lane(master, behind, Lane::Live);
        cluster.commit_through(master, 2);
        cluster.pass(seconds(8));
        cluster.force_removal(needed, master);
        let elections = cluster.elections_within(seconds(15));
        cluster.require(
            elections == 0,
            "violated RemovalKeepsMajority: an election for a voter that cannot leave",
        );
        let is_told = cluster.has_problem(master, "removal_waiting", needed);
        cluster
            .require(is_told, "violated StatusIsTrue: the status does not say why a removal waits");
        cluster.end_stall(master, behind);
        cluster.wait_for_exit(needed);
        // The last checks stall the master, which two voters could not replace.
        let fourth = cluster.add_learner();
        cluster.make_voter(fourth, master);
        cluster.pass(seconds(3));
    }
);

scenario!(
    /// The last voter has the removal on its disk by then, and needs no other vote.
    #[seeds(4, may_miss = 0)]
    fn the_last_voter_may_lose_its_power_when_the_other_one_has_left(setup: &mut Setup) {
        let cluster = setup.changing_members().start_voters(3);
        cluster.commit(6);
        cluster.wait_for_equal_files();
        let [last, first, second] = cluster.leader_and_followers();
        cluster.force_removal(first, last);
        cluster.wait_for_exit(first);
        cluster.pass(millis(1500));
        cluster.slow_down_disk(last, 40);
        cluster.force_removal(second, last);
        cluster.wait_for_exit(second);
        cluster.power_off_for(last, millis(1500));
    }
);

scenario!(
    /// The two running nodes are a majority of the old voters. But the one with the longer log counts by the new ones.
    #[seeds(4, may_miss = 0)]
    fn a_started_node_votes_if_one_peer_needs_it(setup: &mut Setup) {
        let cluster = setup.changing_members().start_voters(3);
        cluster.commit(6);
        let fourth = cluster.add_learner();
        let [leader, behind, started] = cluster.leader_and_followers();
        // The first command sets the role, and the second one changes Raft's voters.
        let change = cluster.raft_index() + 2;
        cluster.lose_raft_messages(move |to, raft| {
            to == behind || (to == started && raft.commit >= change)
        });
        cluster.make_voter(fourth, leader);
        cluster.pass(seconds(1));
        cluster.kill(fourth);
        cluster.kill(started);
        cluster.wait_until("the leader steps down", |cluster| cluster.leader().is_none());
        cluster.stop_losing_raft_messages();
        cluster.bring_back(started);
        let has_leader = cluster.happens_within(seconds(15), |cluster| cluster.leader().is_some());
        cluster.require(
            has_leader,
            "violated MajorityElects: three of four voters run, and elect no Raft leader",
        );
    }
);

scenario!(
    /// The voters that the learner knows would need the started node. The present ones do not.
    #[seeds(4, may_miss = 0)]
    fn an_outdated_learner_does_not_end_the_wait_for_the_raft_log(setup: &mut Setup) {
        let cluster = setup.changing_members().start_voters(4);
        cluster.commit(6);
        let learner = cluster.add_learner();
        let [leader, removed, started] = cluster.leader_and_followers();
        cluster.lose_raft_messages(move |to, _| to == learner);
        cluster.force_removal(removed, leader);
        cluster.wait_for_exit(removed);
        cluster.kill(started);
        cluster.set("pack.rate", "1MiB");
        cluster.lose_raft_messages(move |to, _| to == learner || to == started);
        cluster.bring_back(started);
        let votes =
            cluster.happens_within(seconds(3), |cluster| cluster.ledger().says(started).votes);
        cluster.require(
            !votes,
            "violated ProvedFirst: a node votes without the log, although there is a leader",
        );
        cluster.stop_losing_raft_messages();
    }
);

scenario!(
    /// Raft takes no proposal while its leader waits for a successor.
    #[seeds(4, may_miss = 0)]
    fn a_leaving_leader_hands_over_to_a_voter_that_has_the_log(setup: &mut Setup) {
        let cluster = setup.changing_members().start_voters(5);
        cluster.commit(6);
        cluster.wait_for_equal_files();
        let [leader] = cluster.leader_and_followers();
        let others = cluster.nodes_except(&[leader]);
        let behind = others[0];
        if cluster.master() != others[1] {
            cluster.promote(others[1]);
        }
        cluster.pass(seconds(2));
        cluster.lose_raft_messages(move |to, raft| to == behind && !raft.entries.is_empty());
        cluster.force_removal(leader, leader);
        let has_left = cluster.happens_within(seconds(20), |cluster| !cluster.is_running(leader));
        cluster.require(
            has_left,
            "violated Liveness: the leader waits for a successor that lacks the log",
        );
        cluster.stop_losing_raft_messages();
    }
);

scenario!(
    /// It has been turned away before, and pauses between its calls.
    #[seeds(6, may_miss = 0)]
    fn an_added_node_answers_at_once(setup: &mut Setup) {
        let cluster = setup.changing_members().start_voters(3);
        cluster.commit(3);
        cluster.pass(seconds(3));
        let master = cluster.master();
        cluster.request(
            master,
            Verb::AddMember(AddMember { node: "n4".into(), ..Default::default() }),
        );
        cluster.pass(millis(300));
        let answers = cluster.status_json(master)["nodes"][3]["answering"] == true;
        cluster.require(answers, "violated WorkHarmsNobody: a node that joins is taken for down");
        cluster.pass(seconds(3));
    }
);
