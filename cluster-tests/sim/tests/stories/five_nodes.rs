//! A master and one slave have a transaction that is cut off later. With three nodes, they would be a majority.

use packmaster_proto::control::peer_message::Kind;
use packmaster_sim::scenario::{MessageKind, Receivers, Setup, millis, seconds};

scenario!(
    /// A second master cuts the transaction off the slave's file. The first master keeps it, and is elected again. If
    /// it believed the slave's old acknowledgement, it would conclude that the slave has forgotten something.
    #[seeds(20, may_miss = 0)]
    fn an_acknowledgement_of_an_earlier_epoch_does_not_count(setup: &mut Setup) {
        let cluster = setup.start_voters(5);
        cluster.commit(6);
        cluster.wait_for_equal_files();
        let [first, slave, others @ ..] = cluster.master_and_slaves::<5>();
        cluster.hold_to(Receivers::AllBut(slave), MessageKind::Appends);
        cluster.keep_copies(MessageKind::Acks);
        cluster.commit_without_majority(first);
        let acknowledgements = cluster.take_copies();
        let seq = cluster.last_seq(first);

        // The other nodes elect one of them. No node gets its epoch start.
        cluster.cut_off(first);
        cluster.cut_off(slave);
        cluster.lose_held();
        cluster.hold(MessageKind::Appends);
        cluster.wait_until("another node is master", |cluster| others.contains(&cluster.master()));
        let second = cluster.master();

        // The second master makes the slave cut its file back, but sends it nothing new.
        cluster.hold_to(Receivers::AllBut(slave), MessageKind::Appends);
        cluster.reconnect(slave, &others);
        cluster.wait_for_cut_back(slave);
        cluster.hold(MessageKind::Appends);
        cluster.wait_until("the slave loses the commit", |cluster| cluster.last_seq(slave) < seq);

        // The first master counts as alive again. It must not reach the second, which would cut its file back too.
        cluster.reconnect(first, &cluster.nodes_except(&[second]));
        cluster.pass(millis(400));
        cluster.kill(second);
        cluster.lose_held();
        cluster.hold_to(Receivers::Only(slave), MessageKind::Appends);
        let third = cluster.wait_for_successor(second);
        cluster.expect("the first master is elected again", third == first);
        cluster.expect("the slave still lacks the commit", cluster.last_seq(slave) < seq);

        cluster.send(acknowledgements);
        cluster.pass(seconds(3));
        cluster.release_held();
        cluster.bring_back(second);
        cluster.commit(2);
        cluster.wait_for_equal_files();
        cluster.expect_branches(&["orphan made"]);
    }
);

scenario!(
    /// The slave rejects the position as implausible, and so it can cut the transaction off.
    #[seeds(4, may_miss = 0)]
    fn a_committed_position_far_ahead_is_not_believed(setup: &mut Setup) {
        let cluster = setup.start_voters(5);
        cluster.commit(6);
        cluster.wait_for_equal_files();
        let [master, slave] = cluster.master_and_slaves();
        cluster.hold_to(Receivers::AllBut(slave), MessageKind::Appends);
        cluster.keep_copies(MessageKind::Appends);
        cluster.commit_without_majority(master);
        let mut appends = cluster.take_copies();
        appends.retain(|copy| copy.receiver() == slave);
        for copy in &mut appends {
            if let Some(Kind::Append(append)) = copy.content() {
                append.commit.iter_mut().for_each(|commit| commit.seq += 1 << 40);
            }
        }
        cluster.send(appends);
        cluster.pass(millis(40));
        cluster.cut_off(master);
        cluster.cut_off(slave);
        cluster.lose_held();
        cluster.wait_for_successor(master);
        cluster.bring_back(master);
        cluster.bring_back(slave);
        cluster.commit(2);
        cluster.wait_for_equal_files();
        cluster.expect_branches(&["number not believed", "orphan made"]);
    }
);
