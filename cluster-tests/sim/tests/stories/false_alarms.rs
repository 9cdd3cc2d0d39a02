//! The cluster is right in each of these situations, which a checker could take for a violation.

use packmaster_proto::admin::AddMember;
use packmaster_proto::admin::admin_request::Verb;
use packmaster_proto::control::Lane;
use packmaster_proto::control::peer_message::Kind;
use packmaster_sim::scenario::{MessageCopy, MessageKind, Setup, millis, seconds};

scenario!(
    /// FailoverInSteps allows a round trip for that.
    #[seeds(3, may_miss = 0)]
    fn a_slave_lacks_the_last_append_of_a_failed_master(setup: &mut Setup) {
        let cluster = setup.for_slow_links().start_voters(3);
        cluster.commit(6);
        let [leader] = cluster.leader_and_followers();
        cluster.move_master_from(leader);
        cluster.set_round_trip(millis(300));
        cluster.pass(seconds(15));
        let [master, ahead, behind] = cluster.master_and_slaves();
        cluster.commit_through(master, 1);
        cluster.begin_commit(master);
        cluster.stall_lane(master, behind, Lane::Live);
        cluster.wait_until("only one slave has the commit", |cluster| {
            cluster.last_seq(ahead) > cluster.last_seq(behind)
        });
        cluster.fail_master_and_time_failover();
    }
);

scenario!(
    /// The last checks must not count on that master, although its role does not show the removal.
    #[seeds(2, may_miss = 0)]
    fn the_removal_of_a_master_waits_for_a_pack(setup: &mut Setup) {
        let cluster = setup.changing_members().start_voters(4);
        cluster.commit(6);
        let master = cluster.master();
        cluster.set("pack.rate", "1B");
        cluster.start_pack();
        cluster.pass(millis(500));
        cluster.force_removal(master, master);
        cluster.pass(seconds(2));
        cluster.expect("the removal waits", cluster.has_problem(master, "removal_waiting", master));
        // The master now leaves during the last checks.
        cluster.set("pack.rate", "default");
    }
);

scenario!(
    /// The voter sends no append in its first epoch. A learner joins during the election at the end of a pack.
    #[seeds(3, may_miss = 0)]
    fn a_node_that_was_alone_knows_its_earlier_commits(setup: &mut Setup) {
        let voter = 0;
        let cluster = setup.start_single_node();
        cluster.pass(seconds(3));
        cluster.keep_copies(MessageKind::Appends);
        cluster.keep_committing(20);
        let elections = cluster.elections();
        cluster.start_pack();
        cluster.wait_until("the switch begins", |cluster| cluster.elections() > elections);
        cluster.slow_down_disk(voter, 400);
        let add = AddMember { node: "n2".into(), role: "learner".into(), ..AddMember::default() };
        // The request is refused while Raft has another decision to commit.
        for _ in 0..10 {
            cluster.begin_request(voter, Verb::AddMember(add.clone()));
            cluster.pass(millis(10));
        }
        cluster.pass(seconds(1));
        cluster.slow_down_disk(voter, 1);
        cluster.dismiss_clients();
        let is_of_earlier_epoch = |copy: &mut MessageCopy| match copy.content() {
            Some(Kind::Append(append)) => append
                .commit
                .as_ref()
                .is_some_and(|commit| (1..append.epoch).contains(&commit.epoch)),
            _ => false,
        };
        let is_announced = cluster.take_copies().first_mut().is_some_and(is_of_earlier_epoch);
        cluster.expect("the first append announces a commit of an earlier epoch", is_announced);
    }
);

scenario!(
    /// A new voter waits for the pack, so the pack must gain on the clients.
    #[seeds(2, may_miss = 0)]
    fn a_single_node_grows_during_a_pack_beside_clients(setup: &mut Setup) {
        let (voter, learner) = (0, 1);
        let cluster = setup.start_voter_and_learner();
        cluster.keep_committing(20);
        let pack = cluster.start_pack();
        cluster.wait_for_seal(pack);
        cluster.pass(millis(3));
        cluster.expect("the pack is in progress", cluster.generation() == 1);
        cluster.make_voter(learner, voter);
        cluster.wait_for_switch(pack);
        cluster.wait_until("the new voter counts", |cluster| cluster.ledger().is_voter(learner));
        cluster.dismiss_clients();
    }
);

scenario!(
    /// A waiting client makes all nodes probe their links. A probe must not delay the pulses behind it so much that
    /// the nodes become more patient with their master.
    #[seeds(4, may_miss = 0)]
    fn probes_on_fast_links_do_not_delay_the_next_failover(setup: &mut Setup) {
        let cluster = setup.with_speeds().for_slow_links().start_voters(4);
        cluster.commit(3);
        let [master, slave] = cluster.master_and_slaves();
        cluster.pass(seconds(3));
        cluster.stall_lane(master, slave, Lane::Live);
        cluster.pass(millis(1500));
        cluster.end_stall(master, slave);
        cluster.pass(millis(1500));
        cluster.freeze_for(master, millis(1500));
        let elections = cluster.elections_within(millis(120));
        cluster.require(elections > 0, "violated SilenceAdapts: probes have delayed a failover");
        cluster.pass(seconds(3));
    }
);
