//! All disks are put back from snapshots under living proxies, beside the usual faults.

use packmaster_sim::Options;

use crate::seeds::{Length, short_and_long};

short_and_long!(
    disks_are_put_back_beside_a_witness,
    rotten_disks_are_put_back,
    proxies_follow_a_cluster_that_was_put_back_to_an_earlier_epoch,
    no_proxy_carries_a_lost_history_into_a_cluster_that_was_put_back,
    no_proxy_carries_a_lost_history_into_a_single_node_that_was_put_back
);

fn no_proxy_carries_a_lost_history_into_a_cluster_that_was_put_back(length: Length) {
    let wanted = [
        "acknowledged commit given up",
        "proxy's position disproved",
        "proxy's position not proved",
        "proxy ahead of the master, or with lost oids",
    ];
    length.all_happen(&Options::with_rollbacks(), 24, &wanted);
}

fn no_proxy_carries_a_lost_history_into_a_single_node_that_was_put_back(length: Length) {
    let options = Options { nodes: 1, ..Options::with_rollbacks() };
    length.all_happen(
        &options,
        16,
        &["acknowledged commit given up", "client of a forgotten proxy"],
    );
}

fn proxies_follow_a_cluster_that_was_put_back_to_an_earlier_epoch(length: Length) {
    let options = Options { loses_epochs: true, ..Options::with_rollbacks() };
    length.all_happen(&options, 16, &["proxy finds an earlier epoch"]);
}

fn disks_are_put_back_beside_a_witness(length: Length) {
    let options = Options { witness: true, ..Options::with_rollbacks() };
    length.all_happen(
        &options,
        16,
        &["acknowledged commit given up", "snapshot of a sole voter beside a witness"],
    );
}

fn rotten_disks_are_put_back(length: Length) {
    length.all_happen(
        &Options::with_rotten_rollbacks(),
        16,
        &["acknowledged commit given up", "snapshot of a damaged disk"],
    );
}
