//! The commands that need no cluster of the user.

pub mod bench_tool;
pub mod crashed_tools;
pub mod drill;
pub mod playground;
pub mod shelf_commands;
pub mod shelf_interop;
pub mod sqlite_import;
mod work_files;
