//! A client holds an oid that an election, a pack or a restore could give to another object, or is passed a new one.

use packmaster_sim::client::{Order, RowTask};
use packmaster_sim::scenario::{MessageKind, Receivers, Scenario, Setup, millis, seconds};

const ADD_ROW: RowTask = RowTask::Add { bytes: 0 };
/// The client that creates objects before the pack.
const CREATOR: usize = 0;
/// The client that gets their oids after the pack.
const HEIR: usize = 1;
const NODES: usize = 3;
const PROXY: usize = NODES;

scenario!(
    /// The old master's client holds unused oids above all those in the file, and its node cannot register them.
    #[seeds(4, may_miss = 0)]
    fn a_new_master_spares_the_oids_of_a_node_that_is_cut_off(setup: &mut Setup) {
        let cluster = setup.start_voters(3);
        let master = cluster.master();
        // The client creates the root, and asks for more oids than it needs.
        cluster.commit_through(master, 1);
        cluster.cut_off(master);
        let successor = cluster.wait_for_successor(master);
        cluster.commit_rows(successor, ADD_ROW);
        cluster
            .expect("the first client keeps its oids", cluster.client(master).connection.is_some());
        cluster.bring_back(master);
        cluster.commit_rows(master, ADD_ROW);
        cluster.wait_for_equal_files();
    }
);

scenario!(
    /// The client has created an object under the oid of a removed one, which the restore brings back.
    #[seeds(4, may_miss = 0)]
    fn a_restore_that_takes_an_oid_back_disconnects_clients(setup: &mut Setup) {
        let cluster = setup.start_voters(3);
        reuse_an_oid_and_restore_a_row(cluster, 0);
        cluster.commit_through(HEIR, 2);
        cluster.wait_for_equal_files();
    }
);

scenario!(
    /// The client was given the oid of a removed object, and uses it only after the restore has brought that one back.
    #[seeds(4, may_miss = 0)]
    fn an_unused_oid_does_not_overwrite_a_restored_object(setup: &mut Setup) {
        let cluster = setup.start_voters(3);
        // Higher holes are given out first, so the client uses the oid of the later row before the restore.
        reuse_an_oid_and_restore_a_row(cluster, 1);
        cluster.commit_rows(HEIR, ADD_ROW);
        cluster.wait_for_equal_files();
    }
);

scenario!(
    /// The client has been told of the pack, so its cache no longer has the row. Its application still does.
    #[seeds(4, may_miss = 0)]
    fn a_kept_object_keeps_its_oid_through_a_reload_and_a_promote(setup: &mut Setup) {
        let cluster = setup.with_proxy().start_voters(NODES);
        let (keeper, oid) = keep_a_removed_row(cluster);
        cluster.reload_proxy();
        cluster.pass(seconds(1));
        cluster.move_master_from(cluster.master());
        add_rows_until_the_keeper_has_left(cluster, keeper, oid);
    }
);

scenario!(
    /// No node knows any more which pack has removed the row.
    #[seeds(4, may_miss = 0)]
    fn a_kept_object_keeps_its_oid_if_the_nodes_forget_their_packs(setup: &mut Setup) {
        let cluster = setup.with_proxy().start_voters(NODES);
        let (keeper, oid) = keep_a_removed_row(cluster);
        for node in 0..NODES {
            cluster.kill_for(node, millis(100));
            cluster.remove_file(node, "removed-oids");
        }
        add_rows_until_the_keeper_has_left(cluster, keeper, oid);
    }
);

scenario!(
    /// The restore discards the commit of the row. The slaves get that commit only afterwards, without its objects.
    #[seeds(4, may_miss = 0)]
    fn a_restore_holds_back_an_oid_that_the_slaves_never_saw(setup: &mut Setup) {
        let cluster = setup.start_voters(NODES);
        let [keeper, heir] = cluster.master_and_slaves();
        cluster.commit_through(keeper, 1);
        cluster.commit_rows(keeper, ADD_ROW);
        cluster.pass(millis(300));
        let (generation, earlier_oid) = (cluster.generation(), cluster.newest_object());
        cluster.hold_replication();
        cluster.begin_rows(keeper, ADD_ROW);
        cluster.wait_for_held_message();
        cluster.start_restore(1);
        cluster.wait_until("the restore ends", |cluster| cluster.generation() > generation);
        cluster.lose_held();
        cluster.wait_for_client(keeper);
        cluster.expect("the row is acknowledged", cluster.newest_object() != earlier_oid);
        cluster.pass(seconds(1));
        cluster.promote(heir);
        cluster.pass(seconds(5));
        (0..3).for_each(|_| cluster.commit_rows(heir, ADD_ROW));
        cluster.expect("the keeper is connected", cluster.client(keeper).connection.is_some());
    }
);

scenario!(
    /// The worker's node gets the new object only after the worker has asked for it.
    #[seeds(4, may_miss = 0)]
    fn an_acknowledged_object_is_not_missing_at_a_slave(setup: &mut Setup) {
        let cluster = setup.start_voters(NODES);
        let [master, slave] = cluster.master_and_slaves();
        cluster.commit_through(master, 1);
        cluster.commit_through(slave, 1);
        cluster.hold_to(Receivers::Only(slave), MessageKind::Appends);
        cluster.commit_rows(master, ADD_ROW);
        cluster.begin_load_of_newest_object(slave);
        cluster.pass(millis(100));
        cluster.release_held();
        cluster.wait_for_client(slave);
    }
);

/// Returns the only client that has stayed connected, which is one of the proxy, and the oid of the row.
fn keep_a_removed_row(cluster: &mut Scenario) -> (usize, u64) {
    cluster.commit_through(CREATOR, 1);
    cluster.commit_rows(CREATOR, ADD_ROW);
    let oid = cluster.newest_object();
    let keeper = cluster.add_client(PROXY);
    cluster.commit_rows(keeper, RowTask::Read(0));
    cluster.commit_rows(CREATOR, RowTask::DropAll);
    cluster.commit_rows(CREATOR, ADD_ROW);
    cluster.hang_up(CREATOR);
    cluster.pack();
    cluster.pass(seconds(1));
    cluster.begin_step(keeper, Order::Sync);
    cluster.wait_for_client(keeper);
    (keeper, oid)
}

fn add_rows_until_the_keeper_has_left(cluster: &mut Scenario, keeper: usize, oid: u64) {
    cluster.pass(seconds(5));
    cluster.commit_rows(HEIR, ADD_ROW);
    cluster.expect("the keeper is connected", cluster.client(keeper).connection.is_some());
    cluster.hang_up(keeper);
    cluster.pass(seconds(1));
    cluster.commit_rows(CREATOR, ADD_ROW);
    cluster.require(
        cluster.client(CREATOR).has_or_had_oid(oid),
        "OidsAreReused: after the keeper has left",
    );
}

/// A pack removes a row and so many later ones. [`HEIR`] gets all their oids, and uses one. Then a restore brings the
/// first row back.
fn reuse_an_oid_and_restore_a_row(cluster: &mut Scenario, later_rows: usize) {
    cluster.commit_through(CREATOR, 1);
    cluster.commit_rows(CREATOR, ADD_ROW);
    let states_until_row = count_states(cluster);
    (0..later_rows).for_each(|_| cluster.commit_rows(CREATOR, ADD_ROW));
    cluster.commit_rows(CREATOR, RowTask::DropAll);
    // Only oids below that of a live object are holes.
    cluster.commit_rows(CREATOR, ADD_ROW);
    cluster.dismiss_clients();
    cluster.pack();
    // Holes are given out when all nodes have registered that their clients know of the pack.
    cluster.pass(seconds(1));
    cluster.commit_rows(HEIR, ADD_ROW);
    let session = session_of_heir(cluster);
    let generation = cluster.generation();
    let later_states = count_states(cluster) - states_until_row;
    cluster.start_restore(later_states);
    cluster.wait_until("the row is restored", |cluster| {
        cluster.generation() > generation && cluster.has_equal_files()
    });
    cluster.pass(seconds(1));
    cluster.expect("the client has lost its session", session_of_heir(cluster) != session);
}

/// Waits until the master has announced its last commit, and counts the states that a restore can name.
fn count_states(cluster: &mut Scenario) -> usize {
    cluster.pass(millis(300));
    cluster.ledger().past_states().len()
}

fn session_of_heir(cluster: &Scenario) -> Option<usize> {
    cluster.client(HEIR).connection.as_ref().map(|connection| connection.session)
}
