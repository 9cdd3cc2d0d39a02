//! How a session loads objects.

pub(super) mod loads;
pub(crate) mod read_ahead;
pub(super) mod snapshots;
