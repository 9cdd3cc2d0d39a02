//! The Raft log of one node falls behind those of the others.

use packmaster_proto::control::peer_message::Kind;
use packmaster_sim::scenario::{MessageKind, Scenario, Setup, millis, seconds};

scenario!(
    /// The node that was asked hears of the next leader before it gets the entry that has carried the request out.
    /// That leader would refuse the request, since a later one has undone it.
    #[seeds(4, may_miss = 0)]
    fn a_request_that_was_carried_out_does_not_go_to_the_next_leader(setup: &mut Setup) {
        let cluster = setup.start_voters(3);
        cluster.commit(6);
        let [leader, asked, other] = cluster.leader_and_followers();
        cluster.lose_raft_messages(move |to, raft| {
            to == asked && (!raft.entries.is_empty() || raft.snapshot.is_some())
        });
        let index = cluster.raft_index();
        for through in [asked, other] {
            cluster.toggle_pause(through);
            cluster.pass(millis(300));
        }
        cluster.expect("both requests are carried out", cluster.raft_index() >= index + 2);
        replace_leader(cluster, leader);
        cluster.pass(seconds(1));
        cluster.stop_losing_raft_messages();
        cluster.pass(seconds(1));
        // The checker compares the answers with the history after each change.
        cluster.set("pack.rate", "1MiB");
        cluster.commit(2);
        cluster.wait_for_equal_files();
    }
);

scenario!(
    /// A snapshot arrives again with a wrong index. A node that took it would ignore all later entries. With the
    /// longest log it would then win the next election, and committed commands would be lost.
    #[seeds(4, may_miss = 0)]
    fn a_snapshot_with_an_index_far_ahead_is_not_believed(setup: &mut Setup) {
        let cluster = setup.compacting_every(4).start_voters(3);
        cluster.commit(6);
        let [leader] = cluster.leader_and_followers();
        let node = cluster.nodes_except(&[cluster.master(), leader])[0];
        cluster.kill(node);
        cluster.fill_raft_log_to(cluster.raft_index() + 12);
        cluster.keep_copies(MessageKind::Raft);
        cluster.bring_back(node);
        cluster.pass(seconds(1));
        let mut snapshots = cluster.take_copies();
        snapshots.retain_mut(|copy| {
            let Some(Kind::Raft(raft)) = copy.content() else { return false };
            raft.snapshot.iter_mut().for_each(|snapshot| snapshot.index += 1 << 40);
            raft.snapshot.is_some()
        });
        cluster.expect("the leader has sent a snapshot", !snapshots.is_empty());
        cluster.send(snapshots);
        cluster.pass(millis(300));
        cluster.set("pack.rate", "1MiB");
        replace_leader(cluster, leader);
        cluster.pass(seconds(1));
        cluster.commit(2);
        cluster.wait_for_equal_files();
        cluster.expect_branches(&["number not believed"]);
    }
);

/// The leader is down until the others have elected another one.
fn replace_leader(cluster: &mut Scenario, leader: usize) {
    cluster.kill(leader);
    cluster.wait_until("another node leads Raft", |cluster| {
        cluster.leader().is_some_and(|next| next != leader)
    });
    cluster.bring_back(leader);
}
