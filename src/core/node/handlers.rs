//! The handlers of a node. Each is a state machine with its own state, and none calls another one. To notify another
//! handler, a handler emits an `Event`, which the router delivers.
//!
//! * `role`: master, slave or neither, and the master's answers to other nodes.
//! * `clients`: the Durus clients of this node, and what they ask of the master.
//! * `proxies`: the proxies that are connected to this node.
//! * `generations`: packs, and the ways in which a node that is behind reaches the current generation.
//! * `leader`: the decisions of this node while it is the Raft leader.
//! * `repair` repairs damaged blocks, and `reconstruct` a damaged file from the damaged files of others.
//! * `scrub` verifies the whole file, and `file_check` checks that the files still exist.
//! * `indexer` saves the index by which the next start opens a large file.
//! * `heartbeats` exchanges heartbeats. `admin` answers administrators, and `copies` answers tools that copy files.

pub(super) mod admin;
pub(super) mod clients;
pub(super) mod copies;
pub(super) mod file_check;
pub(super) mod generations;
pub(super) mod heartbeats;
pub(super) mod indexer;
pub(super) mod leader;
pub(super) mod proxies;
pub(super) mod reconstruct;
pub(super) mod repair;
pub(super) mod role;
pub(super) mod scrub;
