//! Disks that fill together, while nobody asks for a pack.

use packmaster_sim::Options;

use crate::seeds::{Length, short_and_long};

short_and_long!(the_cluster_packs_before_garbage_fills_its_disks);

fn the_cluster_packs_before_garbage_fills_its_disks(length: Length) {
    let wanted = ["pack for low space", "restart while the disks fill"];
    length.all_happen(&Options::with_filling_disks(), 6, &wanted);
}
