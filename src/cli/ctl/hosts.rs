//! Commands that decide who belongs to a cluster.

pub(super) mod authority;
pub(super) mod invite;
pub(super) mod member;
