//! Works on a data directory while no node runs on it: its owner (`identity`), the first members (`founders`), the
//! `import` of a file, and transactions that were cut off (`orphans`). `files` lists what a directory has.
//!
//! After most disks are lost, `survivor` reads what is left of one node, `survivors` chooses among them, and `rescue`
//! creates a new cluster from the chosen node.

pub mod files;
pub mod founders;
pub mod identity;
pub mod import;
pub mod orphans;
pub mod rescue;
pub mod survivor;
pub mod survivors;
