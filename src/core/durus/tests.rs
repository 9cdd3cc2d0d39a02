//! Tests of sessions and commits together, on the node of `testing`.

mod close;
mod commit;
mod delayed_syncs;
mod memory;
mod missing;
mod pace;
mod positions;
mod read_ahead;
mod referenced;
mod session;
mod snapshots;
