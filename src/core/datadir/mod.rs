//! A data directory while no node runs on it: whose it is (`identity`), the first members (`founders`), the `import` of
//! a file, and what was cut off (`orphans`).
//!
//! After most disks are lost, `survivor` reads what is left of one node, `survivors` chooses among them, and `rescue`
//! begins a new cluster with the chosen one.

pub mod founders;
pub mod identity;
pub mod import;
pub mod orphans;
pub mod rescue;
pub mod survivor;
pub mod survivors;
