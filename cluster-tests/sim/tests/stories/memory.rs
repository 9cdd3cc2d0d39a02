//! Commits that need much memory.

use packmaster_proto::admin::Promote;
use packmaster_proto::admin::admin_request::Verb;
use packmaster_sim::scenario::{MessageKind, Scenario, Setup, millis, seconds};

const PROXY: usize = 3;
const LONG_BYTES: usize = 30_000;
/// The memory for one long commit, but not for two.
const ROOM: u64 = 50_000;

/// Returns the client when it has sent the commit's data.
fn send_commit(
    cluster: &mut Scenario,
    through: usize,
    counter: usize,
    padding_bytes: usize,
) -> usize {
    let client = cluster.add_client(through);
    cluster.begin_large_commit(client, counter, padding_bytes);
    cluster.wait_until("the commit is sent", |cluster| {
        cluster.client(client).awaits_commit().is_some()
    });
    client
}

scenario!(
    /// A short commit of the same proxy goes to the same masters, and is stored in the end.
    #[seeds(4, may_miss = 0)]
    fn a_commit_kills_only_a_few_masters(setup: &mut Setup) {
        let cluster = setup.with_proxy().start_voters(3);
        cluster.commit(6);
        let before = cluster.acknowledged_commits();
        cluster.let_commits_kill_masters(LONG_BYTES);
        let [deadly, short] = [(); 2].map(|()| cluster.add_client(PROXY));
        cluster.commit_together(&[(deadly, LONG_BYTES), (short, 0)]);
        cluster.happens_within(seconds(25), |cluster| cluster.client(deadly).connection.is_none());
        cluster.hang_up(deadly);
        cluster.pass(seconds(5));
        cluster.require(
            cluster.killed_masters() <= 3,
            "violated CommitKillsFew: a fourth master has died",
        );
        let is_stored = cluster.acknowledged_commits() == before + 1;
        cluster.require(is_stored, "violated CommitKillsFew: the short commit was abandoned too");
        cluster.expect_branches(&["commit abandoned"]);
    }
);

scenario!(
    #[seeds(4, may_miss = 0)]
    fn a_commit_kills_no_further_master_when_its_client_has_left(setup: &mut Setup) {
        let cluster = setup.with_proxy().start_voters(3);
        cluster.commit(6);
        cluster.let_commits_kill_masters(LONG_BYTES);
        let client = send_commit(cluster, PROXY, 0, LONG_BYTES);
        cluster.hang_up(client);
        cluster.pass(seconds(10));
        cluster.expect("a master dies", cluster.killed_masters() > 0);
        cluster.require(
            cluster.killed_masters() <= 1,
            "violated CommitKillsFew: it is sent again for nobody",
        );
    }
);

scenario!(
    /// That voter is down, and would have to fetch the commit later.
    #[seeds(4, may_miss = 0)]
    fn a_commit_must_fit_the_smallest_voter(setup: &mut Setup) {
        let cluster = setup
            .with_proxy()
            .with_memory_for_commits_of(&[ROOM / 2, ROOM])
            .never_master(0)
            .start_voters(3);
        cluster.commit(6);
        cluster.kill(0);
        cluster.pass(seconds(3));
        let before = cluster.acknowledged_commits();
        for through in [1, 2, PROXY] {
            let client = send_commit(cluster, through, 0, LONG_BYTES);
            cluster.wait_until("the commit ends", |cluster| {
                cluster.client(client).awaits_commit().is_none()
            });
            cluster.hang_up(client);
        }
        let is_refused =
            cluster.acknowledged_commits() == before && cluster.commits_received(LONG_BYTES) == 0;
        cluster.require(is_refused, "violated CommitsFitMemory: a commit is too long for a voter");
        cluster.bring_back(0);
    }
);

scenario!(
    /// One of them waits in the proxy, and one for the master.
    #[seeds(4, may_miss = 0)]
    fn long_commits_take_turns_and_a_short_one_passes_them(setup: &mut Setup) {
        let cluster = setup.with_proxy().with_memory_for_commits_of(&[ROOM; 4]).start_voters(3);
        cluster.commit(6);
        let [_, slave] = cluster.master_and_slaves();
        let [first, second, third, short] =
            [PROXY, PROXY, slave, PROXY].map(|host| cluster.add_client(host));
        let before = cluster.commits_received(0);
        cluster.pass(seconds(2));
        cluster.commit_together(&[
            (first, LONG_BYTES),
            (second, LONG_BYTES),
            (third, LONG_BYTES),
            (short, 0),
        ]);
        cluster.hold(MessageKind::Appends);
        cluster.pass(millis(200));
        let long_count = cluster.commits_received(LONG_BYTES);
        cluster.require(
            long_count == 1,
            "violated CommitsFitMemory: the master must have one long commit at a time",
        );
        let has_short = cluster.commits_received(0) > before + long_count;
        cluster.require(has_short, "violated CommitsFitMemory: a short commit waits for long ones");
        cluster.release_held();
        let have_all_come =
            cluster.happens_within(seconds(2), |cluster| cluster.commits_received(LONG_BYTES) >= 3);
        cluster.require(have_all_come, "violated Liveness: a long commit gets no room");
    }
);

scenario!(
    /// The proxy, and then a slave, die while their commit is the next to get the room.
    #[seeds(4, may_miss = 0)]
    fn a_sender_that_has_died_keeps_no_room(setup: &mut Setup) {
        let cluster = setup
            .with_proxy()
            .with_shipped_wait_limit()
            .with_memory_for_commits_of(&[ROOM; 4])
            .start_voters(3);
        cluster.commit(6);
        let [_, survivor, slave] = cluster.master_and_slaves();
        for doomed in [PROXY, slave] {
            cluster.pass(seconds(2));
            let [first, second] = [survivor, doomed].map(|host| cluster.add_client(host));
            let before = cluster.commits_received(LONG_BYTES);
            cluster.prepare_commits(&[(first, LONG_BYTES), (second, LONG_BYTES)]);
            cluster.hold(MessageKind::Appends);
            for client in [first, second] {
                cluster.send_prepared_commit(client);
                cluster.pass(millis(100));
            }
            if doomed == PROXY {
                cluster.kill_proxy()
            } else {
                cluster.kill(doomed)
            }
            cluster.hang_up(second);
            cluster.release_held();
            cluster.wait_for_client(first);
            cluster.expect(
                "only the first commit arrives",
                cluster.commits_received(LONG_BYTES) == before + 1,
            );

            let third = send_commit(cluster, survivor, 2, LONG_BYTES);
            let has_come = cluster.happens_within(seconds(4), |cluster| {
                cluster.commits_received(LONG_BYTES) > before + 1
            });
            cluster.require(
                has_come,
                "violated CommitsFitMemory: a long commit waits for a dead sender",
            );
            cluster.wait_for_client(third);
        }
        cluster.bring_back(slave);
    }
);

scenario!(
    /// The owner's turn delays the rival's commit, which takes all the room at their node. The owner sends its data
    /// during a handover. So it waits for room before its turn begins at the new master.
    #[seeds(4, may_miss = 0)]
    fn a_turn_at_a_new_master_ends_if_its_client_waits_for_room(setup: &mut Setup) {
        let cluster = setup.with_memory_for_commits_of(&[ROOM; 3]).start_voters(3);
        cluster.commit(6);
        let [_, successor, home] = cluster.master_and_slaves();
        let [owner, rival] = [(); 2].map(|()| cluster.add_client(home));
        cluster.pass(seconds(2));
        cluster.prepare_commits(&[(owner, 0)]);
        cluster.begin_large_commit(rival, 0, 0);
        cluster.wait_for_client(rival);
        cluster.send_prepared_commit(owner);
        cluster.wait_for_refusal(owner);

        cluster.prepare_commits(&[(rival, LONG_BYTES)]);
        cluster.prepare_commits(&[(owner, LONG_BYTES)]);
        cluster.send_prepared_commit(rival);
        cluster.pass(millis(20));
        cluster.hold(MessageKind::Acks);
        let promote = Promote { node: format!("n{}", successor + 1), ..Promote::default() };
        cluster.begin_request(cluster.master(), Verb::Promote(promote));
        cluster.pass(millis(100));
        cluster.send_prepared_commit(owner);
        cluster.pass(millis(10));
        cluster
            .expect("the turn delays the rival", cluster.client(rival).awaits_commit().is_some());
        cluster.release_held();
        let has_ended = cluster
            .happens_within(millis(150), |cluster| cluster.client(rival).awaits_commit().is_none());
        cluster.require(has_ended, "violated WaitsHaveCauses: two clients wait for each other");
    }
);
