//! The rules that several parts must agree on: who may become master, whether there is space for a pack, which older
//! files stay.
//!
//! The controller acts on them, a dry run answers by them, and the status explains them. No other code decides these.

pub mod catch_up;
pub mod commit_space;
pub mod disk_space;
pub mod eligible;
pub mod failed_packs;
pub mod gain;
pub mod keep;
pub(crate) mod leftovers;
pub mod links;
pub mod low_space;
pub(crate) mod pack_ready;
pub mod pack_room;
pub mod pack_start;
pub mod patience;
pub mod quorums;
pub mod retry_pause;
pub mod way_back;
