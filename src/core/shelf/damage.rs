//! Locates damage in a file, gets past it, and repairs it.

pub(super) mod bad_base;
pub(super) mod damage_map;
pub(super) mod end_tip;
pub mod reconstruct;
pub(super) mod repair;
pub(super) mod suspect_blocks;
pub mod truncated;
pub(crate) mod unwritten;
