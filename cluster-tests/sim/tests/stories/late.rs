//! A promise, a proof or a request comes late.

use packmaster_proto::admin::admin_request::Verb;
use packmaster_proto::admin::{ConfigApply, ConfigSet};
use packmaster_sim::scenario::{MessageKind, Setup, millis, seconds};

scenario!(
    /// The other two voters open the epoch, and the new master's first append finds the promise still unwritten.
    #[seeds(4, may_miss = 0)]
    fn a_slave_acknowledges_nothing_before_its_promise_is_durable(setup: &mut Setup) {
        let cluster = setup.start_voters(3);
        cluster.commit(3);
        let [leader, slow, other] = cluster.leader_and_followers();
        cluster.move_master_from(slow);
        for _ in 0..4 {
            cluster.slow_down_disk(slow, 1);
            cluster.wait_for_equal_files();
            cluster.pass(seconds(1));
            cluster.slow_down_disk(slow, 1000);
            cluster.promote(if cluster.master() == leader { other } else { leader });
            cluster.pass(seconds(1));
        }
        cluster.slow_down_disk(slow, 1);
    }
);

scenario!(
    /// Nobody can tell it whether its disk was reset, however long it waits.
    #[seeds(3, may_miss = 0)]
    fn a_node_that_starts_cut_off_takes_no_part(setup: &mut Setup) {
        let cluster = setup.start_voters(3);
        cluster.commit(3);
        let [_, slave] = cluster.master_and_slaves();
        cluster.cut_off(slave);
        cluster.kill_for(slave, millis(10));
        cluster.pass(seconds(3));
        cluster.bring_back(slave);
        cluster.commit(2);
    }
);

scenario!(
    /// The request reaches the Raft leader when another one has changed the setting.
    #[seeds(3, may_miss = 0)]
    fn a_late_setting_does_not_undo_a_newer_one(setup: &mut Setup) {
        let set = |value: &str| {
            Verb::ConfigSet(ConfigSet { name: "keep.generations".into(), value: value.into() })
        };
        let cluster = setup.start_voters(3);
        cluster.commit(3);
        let [leader, follower] = cluster.leader_and_followers();
        cluster.hold(MessageKind::Forwarded);
        let late = cluster.begin_request(follower, set("3"));
        cluster.wait_for_held_message();
        cluster.request(leader, set("2"));
        cluster.release_held();
        cluster.wait_for_answer(late);
        cluster.expect_branches(&["an administrator's request refused"]);
    }
);

scenario!(
    /// The second setting of a file has changed before the request reaches the Raft leader.
    #[seeds(3, may_miss = 0)]
    fn a_late_file_of_settings_changes_none_of_them(setup: &mut Setup) {
        let apply = |pairs: [(&str, &str); 2]| {
            let set =
                |(name, value): (&str, &str)| ConfigSet { name: name.into(), value: value.into() };
            Verb::ConfigApply(ConfigApply { settings: pairs.map(set).into() })
        };
        let cluster = setup.start_voters(3);
        cluster.commit(3);
        let [leader, follower] = cluster.leader_and_followers();
        cluster.hold(MessageKind::Forwarded);
        let late = cluster.begin_request(follower, apply([("keep.age", "1h"), ("turn.max", "3s")]));
        cluster.wait_for_held_message();
        cluster.request(leader, apply([("pack.hours", "1-2"), ("turn.max", "2s")]));
        cluster.release_held();
        cluster.wait_for_answer(late);
        cluster.request(follower, apply([("pack.hours", "2-3"), ("turn.max", "4s")]));
        cluster.commit(2);
        cluster.expect_branches(&["an administrator's request refused"]);
    }
);
