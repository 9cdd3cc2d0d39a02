//! What clients have in their caches, and how they learn that it has changed.

pub(super) mod generation_counts;
pub(super) mod invalidating;
pub(super) mod invalidations;
pub(super) mod positions;
pub(super) mod stateless;
