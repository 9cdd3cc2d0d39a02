//! No client makes progress, so nothing but the processes themselves can end a wait.

use packmaster_proto::admin::Promote;
use packmaster_proto::admin::admin_request::Verb;
use packmaster_sim::disk::LostFile;
use packmaster_sim::scenario::{MessageKind, Receivers, Setup, millis, seconds};

scenario!(
    /// The node has all transactions before the epoch start is committed. No transaction follows.
    #[seeds(3, may_miss = 0)]
    fn a_node_that_has_caught_up_during_an_election_recovers(setup: &mut Setup) {
        let cluster = setup.start_voters(3);
        cluster.commit(6);
        cluster.wait_for_equal_files();
        let [master, recovering, other] = cluster.master_and_slaves();
        let last_seq = cluster.last_seq(master);
        cluster.lose_file(recovering, LostFile::Promise, millis(100));
        cluster.hold_to(Receivers::Only(master), MessageKind::Appends);
        let promote = Promote { node: format!("n{}", other + 1), ..Promote::default() };
        cluster.begin_request(master, Verb::Promote(promote));
        cluster.wait_until("the node has the epoch start", |cluster| {
            cluster.last_seq(recovering) > last_seq
        });
        cluster.pass(millis(50));
        cluster.expect("the node still recovers", cluster.is_recovering(recovering));
        cluster.release_held();
        let has_recovered =
            cluster.happens_within(seconds(10), |cluster| !cluster.is_recovering(recovering));
        cluster.require(has_recovered, "violated RecoversAsSaid: the node waits for a commit");
    }
);

scenario!(
    /// Without a position in the feed, the new program has no sessions, and so nothing that is due.
    #[seeds(3, may_miss = 0)]
    fn a_proxy_that_is_reloaded_without_a_master_sleeps(setup: &mut Setup) {
        let cluster = setup.with_proxy().start_voters(3);
        cluster.commit(2);
        (0..3).for_each(|node| cluster.kill(node));
        cluster.kill_proxy();
        cluster.pass(millis(500));
        let client = cluster.add_client(3);
        cluster.begin_commit(client);
        for _ in 0..3 {
            cluster.pass(millis(500));
            cluster.reload_proxy();
        }
        let events = cluster.events_within(seconds(1));
        cluster.require(events < 1000, "violated IdleIsCheap: the proxy wakes up without end");
        (0..3).for_each(|node| cluster.bring_back(node));
        cluster.wait_for_client(client);
        cluster.expect_branches(&["session handed over"]);
    }
);

scenario!(
    /// `StatusIsTrue` judges the claim meanwhile.
    #[seeds(2, may_miss = 0)]
    fn a_proxy_behind_a_firewall_survives_no_failure(setup: &mut Setup) {
        let cluster = setup.with_proxy().start_voters(3);
        cluster.commit(1);
        cluster.dismiss_clients();
        for (only_node, has_problem) in [(Some(1), true), (None, false)] {
            cluster.let_proxy_reach_only(only_node);
            cluster.pass(seconds(30));
            let problems = cluster.status_json(2)["problems"].to_string();
            cluster.require(problems.contains("proxy_reaches_one_node") == has_problem, &problems);
        }
    }
);
