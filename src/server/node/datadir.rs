//! The data directory before the core uses it. `prepare` locks it, checks its `identity`, carries out a rescue or
//! a `salvage` that was decided, and imports a file. `admission` refuses a directory that must not start, and
//! `import_mark` keeps a single node from importing twice.

pub(super) mod admission;
pub(super) mod believed_time;
pub mod identity;
pub mod import_mark;
pub mod prepare;
pub mod salvage;
pub mod stock_writes;
