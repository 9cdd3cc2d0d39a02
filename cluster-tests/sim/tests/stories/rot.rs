//! The bases of all running nodes are damaged, each in another block.

use packmaster_proto::admin::Verify;
use packmaster_proto::admin::admin_request::Verb;
use packmaster_sim::client::COUNTERS;
use packmaster_sim::scenario::{Scenario, Setup, seconds};

const CHECKED_BLOCK_BYTES: usize = 4096;

scenario!(
    /// A repair asks the other node for the list of the base's blocks, which neither can compute. Afterwards, a node
    /// that returns needs that list.
    #[seeds(2, may_miss = 0)]
    fn a_damaged_base_is_listed_again_only_after_its_repair(setup: &mut Setup) {
        let cluster = setup.start_voters(3);
        cluster.commit(6);
        let [first, second, absent] = cluster.master_and_slaves();
        cluster.kill(absent);
        store_several_blocks(cluster);
        // Without the older file, the absent node cannot build the base itself.
        cluster.set("keep.bytes", "1B");
        cluster.pack();
        // Only checksums of full blocks are saved. So more is appended, until the base's last block is full.
        store_several_blocks(cluster);
        // A node has the list only in its memory.
        for node in [first, second] {
            cluster.stop(node);
            cluster.bring_back(node);
            cluster.pass(seconds(3));
        }
        for (block, node) in [first, second].into_iter().enumerate() {
            cluster.rot_bit(node, block * CHECKED_BLOCK_BYTES + 2000);
            cluster.begin_request(node, Verb::Verify(Verify {}));
        }
        cluster.wait_until("both bases are repaired", |cluster| {
            cluster.times_logged("damaged blocks are repaired") >= 2
        });
        let failures = cluster.times_logged("the blocks of a base can't be listed");
        cluster.expect("both nodes fail to list their bases", failures >= 2);
        cluster.require(
            failures <= 2,
            "violated ComesToRest: a node reads its damaged base for each request",
        );

        cluster.bring_back(absent);
        let has_file = cluster.happens_within(seconds(20), Scenario::has_equal_files);
        cluster.require(has_file, "violated Liveness: no node serves its repaired base");
    }
);

fn store_several_blocks(cluster: &mut Scenario) {
    let client = cluster.master();
    for counter in 0..COUNTERS {
        cluster.begin_large_commit(client, counter, 5000);
        cluster.wait_for_client(client);
    }
}
