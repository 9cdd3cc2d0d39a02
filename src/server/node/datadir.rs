//! The data directory before the core uses it. `prepare` locks it, checks its `identity`, carries out a rescue or
//! a `salvage` that was decided, and imports a file. `admission` refuses a directory that must not start,
//! and `last_commit` lets a single node notice an older copy.

pub(super) mod admission;
pub(super) mod believed_time;
pub mod early_import;
pub mod identity;
pub mod last_commit;
pub mod prepare;
pub mod salvage;
pub mod stock_writes;
