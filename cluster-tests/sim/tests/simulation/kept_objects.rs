//! Clients load objects that they have kept and oids that others have passed to them, under all faults.

use packmaster_sim::Options;

use crate::seeds::{Length, short_and_long};

short_and_long!(no_client_gets_the_wrong_object);

fn no_client_gets_the_wrong_object(length: Length) {
    let wanted = ["load of a missing object", "generation switch"];
    length.all_happen(&Options::with_passed_oids(), 12, &wanted);
    let stale = Options { max_staleness_us: Some(500_000), ..Options::with_passed_oids() };
    length.all_happen(&stale, 6, &wanted);
    let snapshots = Options { snapshot_reads_ms: Some(2000), ..Options::with_passed_oids() };
    length.all_happen(&snapshots, 6, &wanted);
}
