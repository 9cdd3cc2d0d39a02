//! What clients have in their caches, and how they learn that it has changed.

pub(super) mod invalidating;
pub(super) mod invalidations;
pub(super) mod stateless;
pub(super) mod still_cached;
