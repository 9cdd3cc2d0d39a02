//! Decides who should be master, and when that must change.
//!
//! `health` is what this node hears from the others. `controller` runs on the Raft leader: from the replicated state,
//! the health and the voters' reports it decides which command to propose next, and says why. Failover, promote,
//! generation switch, a master's restart and the first election are one procedure: fence, collect reports from a
//! majority, elect the greatest position. `packs` is the controller's part for packs, and `progress` says how long it
//! waits for something. `flow` finds links that carry heartbeats but no data, and `stalls` acts on them.
//! `speed` extends time limits for slow disks and long round trips, and `slow_master` relieves a master whose disk is
//! too slow for the clients.
//!
//! Safety does not depend on this module. The compare-and-set of the commands, the voters' promises and the quorum
//! provide it.

mod archiver;
pub mod controller;
pub mod election;
#[cfg(test)]
pub(crate) mod fixture;
pub mod flow;
pub mod health;
mod hold_down;
mod maintenance;
mod members;
mod packs;
mod processes;
pub(crate) mod progress;
mod promote;
mod recovered;
pub(crate) mod silence;
pub(crate) mod slow_master;
pub(crate) mod speed;
mod stalls;
mod timing;
pub(crate) mod unseen_tails;
mod view;
pub(crate) mod watch;
