//! Nodes, links and files that fail.

pub mod damaged_everywhere;
pub mod damaged_garbage;
pub mod displaced;
pub mod durability;
pub mod failover;
pub mod lagging;
pub mod late_commands;
pub mod lost_files;
pub mod real_faults;
pub mod reimport;
pub mod rescue;
pub mod rot;
pub mod salvage;
pub mod saved_index;
pub mod slow_lines;
pub mod slow_master;
pub mod stalls;
pub mod torn_ends;
pub mod truncated_alone;
pub mod vanished_files;
