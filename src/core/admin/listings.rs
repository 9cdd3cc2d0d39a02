//! What administrators can ask for beside the status.

pub mod config;
pub mod generations;
pub mod history;
pub(crate) mod new_files;
pub(super) mod past;
pub mod top;
