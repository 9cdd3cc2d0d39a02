//! What administrators see and do, and whether the guides describe it.

pub mod advice;
pub mod arm;
pub mod compat;
pub mod deploy;
pub mod documents;
pub mod guides;
pub mod hooks;
pub mod incidents;
pub mod input;
pub mod maintenance;
pub mod problems;
pub mod readiness;
pub mod recorder;
pub mod status;
pub mod telemetry;
pub mod terminal;
pub mod upgrade;
