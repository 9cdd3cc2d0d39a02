//! Another program fills one disk, and then all of them.

use packmaster_sim::Options;

use crate::seeds::{Length, short_and_long};

short_and_long!(full_disks_stop_only_commits);

fn full_disks_stop_only_commits(length: Length) {
    let total = length.run(4, 8, |seed| match seed % 4 {
        0 => Options::with_full_disks(),
        1 => Options { proxies: 1, records: true, ..Options::with_full_disks() },
        2 => Options { nodes: 1, ..Options::with_full_disks() },
        _ => Options { witness: true, ..Options::with_full_disks() },
    });
    length.demand(&total, &["commits beside a full disk", "commits refused on full disks"]);
}
