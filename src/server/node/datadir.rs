//! The data directory before the core uses it. `prepare` locks it, checks its `identity`, carries out a rescue or
//! a `salvage` that was decided, and imports a file. `import_mark` keeps a single node from importing twice, and
//! `creation_mark` from beginning empty twice.

pub(super) mod believed_time;
pub mod creation_mark;
pub mod identity;
pub mod import_mark;
pub mod prepare;
pub mod salvage;
