//! A client links an object again that a pack drops or has dropped.

use packmaster_proto::admin::admin_request::Verb;
use packmaster_proto::admin::{Pack, PackVerb};
use packmaster_sim::disk::BuildDefect;
use packmaster_sim::scenario::{MessageKind, Scenario, Setup, millis, seconds};

/// The client that unlinks the object and links it again, and its node.
const HOLDER: usize = 0;

scenario!(
    /// The seal reaches the Raft leader during the next pack of the same epoch, which completes with its own seal.
    #[seeds(20, may_miss = 0)]
    fn a_cancelled_packs_late_seal_is_refused(setup: &mut Setup) {
        let cluster = setup.start_voters(3);
        cluster.commit(6);
        // A master that leads Raft proposes to itself, so there would be no message to hold back.
        let [leader] = cluster.leader_and_followers();
        cluster.move_master_from(leader);
        cluster.unlink_object(HOLDER);
        cluster.hold(MessageKind::Seals);
        cluster.start_pack();
        cluster.wait_for_held_message();
        cluster.cancel_pack();
        cluster.link_object(HOLDER);
        let pack = cluster.start_pack();
        cluster.wait_until("the master packs again", |cluster| {
            !cluster.ledger().says(cluster.master()).phase.is_empty()
        });
        cluster.release_held();
        cluster.wait_for_seal(pack);
        cluster.wait_for_switch(pack);
        cluster.commit(2);
        cluster.wait_for_equal_files();
        cluster.expect_branches(&["generation switch"]);
    }
);

scenario!(
    #[seeds(4, may_miss = 0)]
    fn a_link_to_a_removed_object_is_refused(setup: &mut Setup) {
        let cluster = setup.start_voters(3);
        cluster.commit(6);
        cluster.unlink_object(HOLDER);
        cluster.pack();
        cluster.begin_link_without_load(HOLDER);
        cluster.wait_for_refusal(HOLDER);
        cluster.commit(2);
        cluster.wait_for_equal_files();
        cluster.expect_branches(&["generation switch"]);
    }
);

scenario!(
    #[seeds(4, may_miss = 0)]
    fn a_link_to_garbage_is_refused_once_the_pack_is_sealed(setup: &mut Setup) {
        let cluster = setup.start_voters(3);
        cluster.commit(6);
        cluster.unlink_object(HOLDER);
        cluster.hold(MessageKind::Bases);
        let pack = cluster.start_pack();
        cluster.wait_for_held_message();
        cluster.begin_link_without_load(HOLDER);
        cluster.wait_for_refusal(HOLDER);
        cluster.release_held();
        cluster.wait_for_switch(pack);
        cluster.commit(2);
        cluster.wait_for_equal_files();
        cluster.expect_branches(&["generation switch"]);
    }
);

scenario!(
    #[seeds(4, may_miss = 0)]
    fn a_refused_link_stays_refused_after_the_pack_is_cancelled(setup: &mut Setup) {
        let cluster = setup.start_voters(3);
        cluster.commit(6);
        // The commit must travel as a message between nodes.
        cluster.move_master_from(HOLDER);
        cluster.unlink_object(HOLDER);
        cluster.hold(MessageKind::Bases);
        cluster.start_pack();
        cluster.wait_for_held_message();
        cluster.keep_copies(MessageKind::Commits);
        cluster.begin_link_without_load(HOLDER);
        cluster.wait_for_refusal(HOLDER);
        cluster.cancel_pack();
        cluster.lose_held();
        let commits = cluster.take_copies();
        cluster.send(commits);
        cluster.pass(seconds(1));
        cluster.commit(2);
        cluster.wait_for_equal_files();
        cluster.expect_branches(&["pack cancelled by request"]);
    }
);

scenario!(
    /// The new master does not know what the sealed pack drops, and accepts the link. The next pack keeps the object.
    #[seeds(4, may_miss = 0)]
    fn an_election_cancels_a_sealed_pack(setup: &mut Setup) {
        let cluster = setup.start_voters(3);
        cluster.commit(6);
        cluster.move_master_from(HOLDER);
        cluster.unlink_object(HOLDER);
        cluster.hold(MessageKind::Bases);
        let pack = cluster.start_pack();
        cluster.wait_for_held_message();
        let master = cluster.master();
        cluster.kill(master);
        cluster.wait_for_successor(master);
        cluster.begin_link_without_load(HOLDER);
        cluster.wait_for_client(HOLDER);
        cluster.release_held();
        cluster.bring_back(master);
        cluster.wait_for_switch(pack);
        cluster.commit(2);
        cluster.wait_for_equal_files();
        cluster.expect_branches(&["pack cancelled by an election", "generation switch"]);
    }
);

scenario!(
    #[seeds(4, may_miss = 0)]
    fn the_mark_waits_for_a_link_that_is_not_committed_yet(setup: &mut Setup) {
        let cluster = setup.start_voters(3);
        cluster.commit(6);
        cluster.unlink_object(HOLDER);
        cluster.wait_for_equal_files();
        cluster.hold_replication();
        cluster.begin_link_without_load(HOLDER);
        cluster.wait_for_stored_commit(HOLDER);
        cluster.start_pack();
        cluster.pass(millis(100));
        cluster.release_held();
        cluster.pass(seconds(3));
        cluster.commit(2);
        cluster.wait_for_equal_files();
        cluster.expect_branches(&["pack started"]);
    }
);

scenario!(
    #[seeds(4, may_miss = 0)]
    fn a_link_during_the_mark_extends_it(setup: &mut Setup) {
        let cluster = setup.start_voters(3);
        cluster.commit(6);
        cluster.unlink_object(HOLDER);
        cluster.set("pack.rate", "1B");
        let pack = cluster.start_pack();
        let is_marking =
            |cluster: &Scenario| cluster.ledger().says(cluster.master()).phase == "mark";
        cluster.wait_until("the master marks", is_marking);
        cluster.begin_link_without_load(HOLDER);
        cluster.wait_for_client(HOLDER);
        cluster.expect("the mark outlasts the commit", is_marking(cluster));
        cluster.set("pack.rate", "default");
        cluster.wait_for_switch(pack);
        cluster.commit(2);
        cluster.wait_for_equal_files();
        cluster.expect_branches(&["generation switch"]);
    }
);

scenario!(
    /// Only one node has the file with that state. It fails for good while the others fetch its base.
    #[seeds(4, may_miss = 0)]
    fn a_restore_ends_when_no_node_offers_its_base(setup: &mut Setup) {
        let cluster = setup.start_voters(3);
        cluster.commit(8);
        cluster.pack();
        cluster.wait_for_equal_files();
        let [master, other, builder] = cluster.master_and_slaves();
        [master, other].into_iter().for_each(|node| cluster.remove_file(node, "g00000001.durus"));
        cluster.pass(seconds(1));
        cluster.hold(MessageKind::Fetches);
        cluster.start_restore(4);
        cluster.wait_for_held_message();
        cluster.pass(millis(500));
        cluster.kill(builder);
        cluster.release_held();
        cluster.pass(seconds(2));
        cluster.expect("the restore outlives its builder", cluster.ledger().is_packing());
        let has_ended =
            cluster.happens_within(seconds(25), |cluster| !cluster.ledger().is_packing());
        cluster.require(has_ended, "violated RestoreEnds: it waits for a base that no node offers");
        cluster.bring_back(builder);
        cluster.pack();
    }
);

scenario!(
    /// The master must fetch the base, and both builders restart before it has done so.
    #[seeds(4, may_miss = 0)]
    fn a_restore_comes_through_restarts_of_its_builders(setup: &mut Setup) {
        let cluster = setup.start_voters(3);
        cluster.commit(6);
        cluster.wait_for_equal_files();
        let [master, slaves @ ..] = cluster.master_and_slaves::<3>();
        cluster.spoil_next_build(master, BuildDefect::Hidden);
        cluster.hold(MessageKind::Fetches);
        cluster.start_restore(2);
        cluster.wait_for_held_message();
        for slave in slaves {
            cluster.pass(seconds(2));
            cluster.kill_for(slave, millis(100));
        }
        cluster.release_held();
        let is_restored = cluster.happens_within(seconds(25), |cluster| cluster.generation() == 2);
        cluster.require(is_restored, "violated RestoreEnds: no builder offers its base again");
        cluster.commit(2);
    }
);

scenario!(
    /// The slaves have lost the file with that state, so they would fetch the master's base without comparing it.
    #[seeds(3, may_miss = 0)]
    fn the_only_builder_of_a_restore_notices_its_wrong_base(setup: &mut Setup) {
        let cluster = setup.start_voters(3);
        cluster.commit(8);
        cluster.pack();
        let [master, slaves @ ..] = cluster.master_and_slaves::<3>();
        slaves.into_iter().for_each(|slave| cluster.remove_file(slave, "g00000001.durus"));
        cluster.spoil_next_build(master, BuildDefect::Hidden);
        cluster.wait_for_equal_files();
        cluster.pass(seconds(1));
        cluster.start_restore(4);
        cluster.wait_until("the restore begins", |cluster| cluster.ledger().is_packing());
        cluster.wait_until("the restore ends", |cluster| !cluster.ledger().is_packing());
        cluster.commit(3);
        cluster.expect("nothing is restored", cluster.generation() == 2);
    }
);

scenario!(
    #[seeds(3, may_miss = 0)]
    fn a_master_that_finds_its_base_wrong_hands_over(setup: &mut Setup) {
        let cluster = setup.start_voters(3);
        cluster.commit(6);
        let master = cluster.master();
        cluster.spoil_next_build(master, BuildDefect::FlippedBit);
        cluster.start_pack();
        let is_packed = cluster.happens_within(seconds(8), |cluster| cluster.generation() == 2);
        cluster.require(is_packed, "violated PackSucceeds: two right bases are not enough");
        cluster.wait_for_equal_files();
        cluster.pass(seconds(2));
        cluster.require(
            cluster.has_problem(cluster.master(), "pack_result_differs", master),
            "violated WrongBaseIsTold: the rebase has ended the problem",
        );
    }
);

scenario!(
    /// The request reaches the Raft leader when another request has cancelled its pack, and the next pack has begun.
    #[seeds(4, may_miss = 0)]
    fn a_late_cancel_spares_the_next_pack(setup: &mut Setup) {
        let verb = |verb: PackVerb| Verb::Pack(Pack { verb: verb.into() });
        let cluster = setup.start_voters(3);
        cluster.commit(6);
        cluster.set("pack.rate", "1B");
        let [leader, follower] = cluster.leader_and_followers();
        let pack = cluster.start_pack();
        cluster.pass(millis(100));
        cluster.hold(MessageKind::Forwarded);
        let late_cancel = cluster.begin_request(follower, verb(PackVerb::Cancel));
        cluster.wait_for_held_message();
        cluster.request(leader, verb(PackVerb::Cancel));
        cluster.request(leader, verb(PackVerb::Start));
        cluster.release_held();
        cluster.wait_for_answer(late_cancel);
        cluster.set("pack.rate", "default");
        cluster.wait_for_switch(pack);
        cluster
            .expect_branches(&["pack cancelled by request", "an administrator's request refused"]);
    }
);
