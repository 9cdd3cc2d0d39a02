//! Large commits under memory limits, with proxies and random faults.

use packmaster_sim::Options;

use crate::seeds::{Length, short_and_long};

short_and_long!(large_commits_get_their_room_under_faults);

fn large_commits_get_their_room_under_faults(length: Length) {
    let wanted = ["commit that arrives as a draft", "large transaction acknowledged"];
    length.all_happen(&Options::with_memory_limits(), 20, &wanted);
}
