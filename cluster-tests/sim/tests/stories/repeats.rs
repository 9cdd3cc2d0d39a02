//! A node repeats a request.

use std::time::Duration;

use packmaster_proto::admin::admin_request::Verb;
use packmaster_proto::admin::{Pack, PackVerb};
use packmaster_sim::disk::FreeSpace;
use packmaster_sim::scenario::{MessageKind, Setup, millis, seconds};

/// Time in which a node repeats a request several times, or reports its free space.
const SEVERAL_REPEATS: Duration = seconds(3);
/// Makes a commit so large that a node asks about it before sending it again.
const PADDING_BYTES: usize = 3000;
/// Leaves a commit so small that it is repeated as a whole.
const REPEATED_PADDING_BYTES: usize = 1000;

scenario!(
    /// A majority has the commit, but with durability `all` the client gets its answer only when the voter is back.
    /// Meanwhile its node asks about the commit, and the whole commit reaches the master again.
    #[seeds(4, may_miss = 0)]
    fn a_question_about_a_commit_waits_for_all_voters(setup: &mut Setup) {
        let cluster = setup.start_voters(3);
        cluster.commit(6);
        let [_, absent, client] = cluster.master_and_slaves();
        cluster.set_durability_all();
        // Later entries record in each log that the setting is committed, so the voter restarts with it.
        cluster.fill_raft_log_to(cluster.raft_index() + 2);
        cluster.pass(seconds(1));
        cluster.kill(absent);
        cluster.keep_copies(MessageKind::Commits);
        cluster.begin_large_commit(client, 0, PADDING_BYTES);
        cluster.pass(SEVERAL_REPEATS);
        let commits = cluster.take_copies();
        cluster.send(commits);
        cluster.pass(millis(100));
        cluster.bring_back(absent);
        cluster.commit(2);
        cluster.wait_for_equal_files();
        cluster.expect_branches(&["commit waited for all"]);
    }
);

scenario!(
    /// The node's repeated questions about the commit all arrive at once.
    #[seeds(4, may_miss = 0)]
    fn a_lost_commit_is_sent_again_only_once(setup: &mut Setup) {
        let cluster = setup.start_voters(3);
        cluster.commit(6);
        let [_, client] = cluster.master_and_slaves();
        cluster.hold(MessageKind::Commits);
        cluster.begin_large_commit(client, 0, PADDING_BYTES);
        cluster.wait_for_held_message();
        cluster.lose_held();
        cluster.hold(MessageKind::Commits);
        cluster.pass(SEVERAL_REPEATS);
        cluster.release_held();
        cluster.wait_for_client(client);
        cluster.commit(2);
        cluster.wait_for_equal_files();
    }
);

scenario!(
    /// No election can replace that master, so a slave and a proxy keep the commits of clients that have left.
    #[seeds(4, may_miss = 0)]
    fn nothing_is_repeated_to_a_master_that_is_gone(setup: &mut Setup) {
        const PROXY: usize = 3;
        let cluster = setup.with_proxy().start_voters(3);
        cluster.commit(6);
        let [master, slave, absent] = cluster.master_and_slaves();
        let clients = [slave, PROXY].map(|through| cluster.add_client(through));
        cluster.prepare_commits(&clients.map(|client| (client, REPEATED_PADDING_BYTES)));
        cluster.kill(absent);
        cluster.kill(master);
        clients.into_iter().for_each(|client| cluster.send_prepared_commit(client));
        cluster.pass(seconds(1));
        let are_sent =
            clients.iter().all(|client| cluster.client(*client).awaits_commit().is_some());
        cluster.expect("the commits are sent", are_sent);
        clients.into_iter().for_each(|client| cluster.hang_up(client));
        cluster.pass(SEVERAL_REPEATS);
        cluster.require_rest();
        cluster.bring_back(master);
        cluster.bring_back(absent);
        cluster.commit(3);
        cluster.wait_for_equal_files();
    }
);

scenario!(
    /// The request arrives again when the reason for the refusal has passed.
    #[seeds(4, may_miss = 0)]
    fn a_refused_request_for_a_pack_stays_refused(setup: &mut Setup) {
        let cluster = setup.start_voters(3);
        cluster.commit(6);
        cluster.keep_copies(MessageKind::Forwarded);
        cluster.set_free_space_everywhere(FreeSpace::Little);
        cluster.pass(SEVERAL_REPEATS);
        let [_, follower] = cluster.leader_and_followers();
        cluster.request(follower, Verb::Pack(Pack { verb: PackVerb::Start.into() }));
        cluster.set_free_space_everywhere(FreeSpace::Enough);
        cluster.pass(SEVERAL_REPEATS);
        let requests = cluster.take_copies();
        cluster.send(requests);
        cluster.pass(seconds(2));
        cluster.commit(2);
        cluster.wait_for_equal_files();
        cluster.expect_branches(&["an administrator's request refused"]);
    }
);

scenario!(
    /// The master has no majority, so it keeps the commit of its client that has left.
    #[seeds(2, may_miss = 0)]
    fn no_link_is_probed_for_a_client_that_has_left(setup: &mut Setup) {
        let cluster = setup.start_voters(5);
        cluster.commit(6);
        let [master, _, lost @ ..] = cluster.master_and_slaves::<5>();
        let client = cluster.add_client(master);
        cluster.prepare_commits(&[(client, REPEATED_PADDING_BYTES)]);
        lost.into_iter().for_each(|node| cluster.kill(node));
        cluster.send_prepared_commit(client);
        cluster.pass(seconds(1));
        (0..=client).for_each(|client| cluster.hang_up(client));
        cluster.pass(SEVERAL_REPEATS);
        cluster.require_long_rest();
        lost.into_iter().for_each(|node| cluster.bring_back(node));
        cluster.commit(2);
    }
);
