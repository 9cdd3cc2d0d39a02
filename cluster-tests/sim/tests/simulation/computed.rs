//! Clients use a stateless object without loading it, under all faults, with proxies and restores.

use packmaster_sim::Options;

use crate::seeds::{Length, short_and_long};

short_and_long!(no_computed_value_is_stale);

fn no_computed_value_is_stale(length: Length) {
    let wanted = ["computed value used without its source", "restore", "generation switch"];
    length.all_happen(&Options::with_computed_values(), 12, &wanted);
}
