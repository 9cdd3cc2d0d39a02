//! The data directory before the core uses it. `prepare` locks it, checks its `identity`, carries out a rescue or
//! a `salvage` that was decided, and imports a file. `admission` refuses a directory that must not start,
//! `import_mark` keeps a single node from importing twice, and `last_commit` lets it notice an older copy.

pub(super) mod admission;
pub(super) mod believed_time;
pub mod identity;
pub mod import_mark;
pub(super) mod last_commit;
pub mod prepare;
pub mod salvage;
pub mod stock_writes;
