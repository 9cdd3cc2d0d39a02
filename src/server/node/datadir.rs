//! The data directory before the core uses it. `prepare` locks it, checks its `identity`, carries out a rescue or
//! a `salvage` that was decided, and imports a file. `import_mark` keeps a single node from importing twice, and
//! `enrolment::creation_mark` from beginning empty twice. `markers` reads both for commands.

pub(super) mod believed_time;
pub mod identity;
pub mod import_mark;
pub mod markers;
pub mod prepare;
pub mod salvage;
pub mod stock_writes;
