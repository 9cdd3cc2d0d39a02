//! Commands that decide who belongs to a cluster.

pub(super) mod authority;
pub(super) mod copy;
pub(super) mod invite;
pub(super) mod member;
